//! Finds certificates that expire soon and should have been renewed.

use std::collections::BTreeSet;
use std::time::{Duration, SystemTime};

use isthmus_api::CaRequests;
use isthmus_api::ca::Ca;
use isthmus_api::time::moment;
use isthmus_identity::{ROOT_VALIDITY_LEFT_MIN, certificate_summary};
use isthmus_model::value::time::UnixMillis;
use k8s_openapi::api::core::v1::Secret;
use kube::api::{ApiResource, DynamicObject, GroupVersionKind, ListParams};
use kube::{Api, Client, ResourceExt};
use tokio_rustls::rustls::pki_types::CertificateDer;
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::{CheckFinding, error_finding, warning_finding};
use crate::kube::statuses::own_classes;

const DAY: Duration = Duration::from_secs(24 * 60 * 60);
/// Holders of a root's key in the registry sign within seconds. A request that waits this long needs an operator.
const SIGNED_WITHIN: Duration = Duration::from_secs(60 * 60);
/// A public certificate this close to expiry is not being renewed automatically: ACME clients renew 30 days ahead.
const PUBLIC_LEFT_MIN: Duration = DAY.saturating_mul(14);

/// Checks the root's and the gateways' certificates. `command` turns a subcommand into a full command line.
pub(super) fn of_federation(
    ca: &Ca,
    requests: &CaRequests,
    now: SystemTime,
    command: impl Fn(&str) -> String,
) -> Vec<CheckFinding> {
    let mut findings = Vec::new();
    let root = ca.roots.iter().find(|root| root.signs).and_then(|root| root.not_after);
    if let Some(end) = root.filter(|end| *end < UnixMillis::from(now + ROOT_VALIDITY_LEFT_MIN)) {
        findings.push(expiry_finding("the federation's root certificate", end, now, command("ca rotate")));
    }
    let waiting =
        || requests.requests.iter().filter(|request| Duration::from_millis(request.waiting_ms) > SIGNED_WITHIN);
    if let Some(end) = waiting().filter_map(|request| request.certificates_end).min() {
        let what = format!("the first of {} gateway certificates that wait for the root's key", waiting().count());
        let remedy = if requests.offline { "csr list --out requests.json" } else { "ca show" };
        findings.push(expiry_finding(&what, end, now, command(remedy)));
    }
    findings
}

/// Checks the certificates that Gateways present to external clients. Skips Secrets that the user may not read.
pub(super) async fn check_listeners(client: &Client, now: SystemTime) -> Vec<CheckFinding> {
    let resource = GroupVersionKind::gvk("gateway.networking.k8s.io", "v1", "Gateway");
    let gateways: Api<DynamicObject> = Api::all_with(client.clone(), &ApiResource::from_gvk(&resource));
    let gateways = gateways.list(&ListParams::default()).await.map(|list| list.items).unwrap_or_default();
    let classes = own_classes(client).await;
    let own = gateways.iter().filter(|gateway| classes.contains(&gateway.data["spec"]["gatewayClassName"]));
    let named: BTreeSet<(String, String)> = own.flat_map(secrets).collect();
    let mut findings = Vec::new();
    for (namespace, name) in named {
        let secret = Api::<Secret>::namespaced(client.clone(), &namespace).get_opt(&name).await.ok().flatten();
        let chain = secret.and_then(|secret| secret.data?.remove("tls.crt"));
        let leaf = chain.and_then(|chain| CertificateDer::from_pem_slice(&chain.0).ok());
        let end = leaf.and_then(|leaf| certificate_summary(&leaf).ok()).map(|(_, end)| end);
        if let Some(end) = end.filter(|end| *end < now + PUBLIC_LEFT_MIN) {
            let remedy = format!("renew it, and replace tls.crt and tls.key in Secret {name}");
            findings.push(expiry_finding(
                &format!("the certificate in Secret {namespace}/{name}"),
                end.into(),
                now,
                remedy,
            ));
        }
    }
    findings
}

/// Returns the Secrets in a Gateway's `certificateRefs`.
fn secrets(gateway: &DynamicObject) -> Vec<(String, String)> {
    let listeners = gateway.data["spec"]["listeners"].as_array().into_iter().flatten();
    let references = listeners.flat_map(|listener| listener["tls"]["certificateRefs"].as_array().into_iter().flatten());
    let namespace = gateway.namespace().unwrap_or_default();
    references
        .filter_map(|secret| {
            Some((secret["namespace"].as_str().unwrap_or(&namespace).to_owned(), secret["name"].as_str()?.to_owned()))
        })
        .collect()
}

fn expiry_finding(certificate_name: &str, expires_at: UnixMillis, now: SystemTime, remedy: String) -> CheckFinding {
    if expires_at <= UnixMillis::from(now) {
        error_finding(format!("{certificate_name} ended at {}", moment(expires_at)), remedy)
    } else {
        warning_finding(format!("{certificate_name} ends at {}", moment(expires_at)), remedy)
    }
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::super::format_finding;
    use super::*;

    #[test]
    fn expiry_is_reported_in_time() {
        let now = SystemTime::UNIX_EPOCH + 1_000 * DAY;
        let millis = |days: u32| UnixMillis::from(SystemTime::UNIX_EPOCH + days * DAY).0;
        let zeros = "0".repeat(64);
        let reported = |root_ends, waits: Duration, gateway_ends| {
            let root = json!({ "key": zeros, "subject": "", "not_after": millis(root_ends), "signs": true, "custody": "offline", "keepers": [] });
            let ca = json!({ "roots": [root], "rotation": null, "outdated_tokens": 0 });
            let keys = json!({ "gateway_key": zeros, "gateway": "", "authority_key": zeros, "authority": "" });
            let request = json!({
                "node": 1, "cluster": "us-east", "gateway": "gw-1", "since": 0, "waiting_ms": waits.as_secs() * 1_000,
                "certificates_end": millis(gateway_ends), "requests": keys,
            });
            let requests = json!({ "federation": "acme.mesh", "root": zeros, "offline": true, "requests": [request] });
            let ca = serde_json::from_value(ca).expect("valid");
            let requests = serde_json::from_value(requests).expect("valid");
            let findings = of_federation(&ca, &requests, now, |command| format!("isthmus {command}"));
            findings.iter().map(format_finding).collect::<String>()
        };
        assert_eq!(reported(2_000, SIGNED_WITHIN, 1_001), "", "it was only just asked for");
        let root = reported(1_100, Duration::ZERO, 1_001);
        assert!(root.starts_with("warning: the federation's root certificate ends at 1973-01-05"), "{root}");
        assert!(root.ends_with("isthmus ca rotate\n"), "{root}");
        assert!(reported(2_000, DAY, 1_020).starts_with("warning: the first of 1 gateway certificates"));
        assert!(reported(2_000, DAY, 999).starts_with("error:"));
    }
}
