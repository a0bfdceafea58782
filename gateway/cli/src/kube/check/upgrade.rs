//! Names the callers whose calls pass a policy today, and will be bound by it after the gateways' upgrade.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::{Backend, Calls, RuleRow, ServicePage, Services, Status, TrafficReport};
use isthmus_model::name::ServiceName;
use isthmus_model::rules::authorization::MTLS;
use isthmus_model::service::InstanceHosts;
use k8s_openapi::api::core::v1::Service;
use kube::{Api, ResourceExt};

use super::{CheckFinding, Installation, warning_finding};
use crate::CliError;
use crate::table::printable;

/// The most services that are looked at. Each takes two requests.
const SERVICES_MAX: usize = 200;

impl Installation {
    /// Finds the recent calls within the cluster to instances without a sidecar that have policies.
    pub(super) async fn check_direct_calls(&self, status: &Status) -> Result<Vec<CheckFinding>, CliError> {
        let mut findings = Vec::new();
        if status.applies_direct_policies {
            return Ok(findings);
        }
        let report: TrafficReport = self.ask("/v1/traffic?history=true").await?;
        let Services { services, .. } = self.ask("/v1/services").await?;
        let is_own_export = |backend: &Backend| backend.exported && backend.cluster == status.cluster;
        let exported = services.into_iter().filter(|service| service.backends.iter().any(is_own_export));
        let exported: BTreeSet<_> = exported.map(|service| service.name).collect();

        for (name, callers) in direct_callers(&report.calls, status.cluster.as_str()).into_iter().take(SERVICES_MAX) {
            // The service may have been deleted since its calls.
            let Ok(page) = self.ask::<ServicePage>(&format!("/v1/overview/services/{name}")).await else { continue };
            let services: Api<Service> = Api::namespaced(self.client.clone(), name.namespace.as_str());
            let service = services.get(name.name.as_str()).await;
            let has_hosts = service.is_ok_and(|service| service.annotations().contains_key(InstanceHosts::ANNOTATION));
            let is_exported = exported.contains(&name);
            findings.extend(finding(&name, &callers, &binding_policies(&page.rules, is_exported, has_hosts)));
        }
        Ok(findings)
    }
}

/// Returns the callers in `cluster` that reach its own instances without mutual TLS, by service.
fn direct_callers<'a>(calls: &'a [Calls], cluster: &str) -> BTreeMap<ServiceName, BTreeSet<&'a str>> {
    let mut callers: BTreeMap<_, BTreeSet<_>> = BTreeMap::new();
    for row in calls.iter().filter(|row| !row.mutual_tls && row.cluster.as_deref() == Some(cluster)) {
        let is_local = row.source_cluster.as_deref().is_none_or(|source| source == cluster);
        let service = row.service.as_deref().and_then(|name| name.parse::<ServiceName>().ok());
        if let Some(service) = service.filter(|_| is_local) {
            callers.entry(service).or_default().insert(row.source.as_deref().unwrap_or("clients of the gateways"));
        }
    }
    callers
}

/// Returns the policies among a service's `rules` that will bind its own cluster. The outcomes are those of 0.5.0.
fn binding_policies(rules: &[RuleRow], is_exported: bool, has_hosts: bool) -> Vec<&str> {
    let binds = |rule: &&RuleRow| match rule.outcome.as_str() {
        "may not call it" | "another service decides" => is_exported || has_hosts,
        "may call it, and no others" => has_hosts,
        _ => false,
    };
    let names = rules.iter().filter(binds).filter_map(|rule| rule.object.strip_prefix("AuthorizationPolicy "));
    names.filter(|name| !name.contains(&format!("/{MTLS}"))).collect()
}

fn finding(service: &ServiceName, callers: &BTreeSet<&str>, policies: &[&str]) -> Option<CheckFinding> {
    let callers = callers.iter().copied().collect::<Vec<_>>().join(", ");
    let what = format!(
        "after the upgrade, the AuthorizationPolicy {} also binds the calls to {service} from this cluster: {callers}",
        policies.join(", ")
    );
    let remedy =
        "before the upgrade, let the policies admit the callers that must go on: see docs/reference/policies.md";
    (!policies.is_empty()).then(|| warning_finding(printable(&what), remedy))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_plaintext_calls_within_the_cluster_are_direct() {
        let row = |source: &str, source_cluster: &str, cluster: &str, mutual_tls| Calls {
            source: Some(source.to_owned()),
            source_cluster: Some(source_cluster.to_owned()),
            service: Some("shop/db".to_owned()),
            cluster: Some(cluster.to_owned()),
            mutual_tls,
            ..Calls::default()
        };
        let calls = [
            row("shop/direct", "east", "east", false),
            row("shop/to-a-sidecar", "east", "east", true),
            row("shop/remote", "west", "east", false),
            row("shop/elsewhere", "east", "west", false),
        ];
        let callers: Vec<_> = direct_callers(&calls, "east").into_values().flatten().collect();
        assert_eq!(callers, ["shop/direct"]);
    }

    #[test]
    fn an_allow_will_bind_only_host_names_and_strict_nothing() {
        let rule = |name: &str, outcome: &str| RuleRow {
            object: format!("AuthorizationPolicy shop/{name}"),
            route: None,
            requests: String::new(),
            outcome: outcome.to_owned(),
        };
        let rules = [
            rule("deny", "may not call it"),
            rule("allow", "may call it, and no others"),
            rule("mtls/strict", "may not call it"),
        ];
        assert_eq!(binding_policies(&rules, true, false), ["shop/deny"]);
        assert_eq!(binding_policies(&rules, false, true), ["shop/deny", "shop/allow"]);
        assert!(binding_policies(&rules, false, false).is_empty());
    }
}
