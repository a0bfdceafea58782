//! ServiceEntries (`networking.istio.io/v1`): hosts outside the federation.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use isthmus_model::name::{CLUSTERSET_ZONE, Label};
use isthmus_model::rules::external::{
    ADDRESSES_MAX, ExternalEndpoint, ExternalHost, ExternalPort, HOSTS_MAX, is_external,
};
use isthmus_model::rules::http::{HostPattern, valid};
use isthmus_model::rules::server_tls::NAMES_MAX;
use isthmus_model::service::selection::Labels;
use isthmus_model::service::{AppProtocol, PORTS_PER_SERVICE_MAX};
use serde::{Deserialize, Serialize};

use super::istio::{WorkloadSelector, export_to};
use super::service::port_number;
use super::workload_entry::WorkloadEntrySpec;
use super::{FieldError, ISTIO_TLS_LABEL, ReadOptions};
use crate::problem::ProblemCause;

/// The manifest.
pub(crate) type Manifest = super::Manifest<Spec>;

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
pub(crate) struct Spec {
    hosts: Vec<String>,
    #[serde(default)]
    addresses: Vec<String>,
    ports: Vec<PortSpec>,
    /// It decides whether Istio uses mutual TLS. Here only the instances of Services get that.
    location: Option<Location>,
    #[serde(default)]
    resolution: Resolution,
    #[serde(default)]
    endpoints: Vec<WorkloadEntrySpec>,
    workload_selector: Option<WorkloadSelector>,
    #[serde(default)]
    export_to: Vec<String>,
    #[serde(default)]
    subject_alt_names: Vec<String>,
}

impl Spec {
    /// Whether its instances may have sidecars, with which Istio would use mutual TLS.
    fn may_have_sidecars(&self) -> bool {
        let has_one =
            |one: &WorkloadEntrySpec| one.service_account.is_some() || one.labels.contains_key(ISTIO_TLS_LABEL.0);
        matches!(self.location, Some(Location::MeshInternal))
            && (self.workload_selector.is_some() || self.endpoints.iter().any(has_one))
    }
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Location {
    MeshExternal,
    MeshInternal,
}

#[derive(Clone, Copy, Default, PartialEq, Eq, Deserialize, Serialize)]
#[serde(rename_all = "SCREAMING_SNAKE_CASE")]
enum Resolution {
    #[default]
    None,
    Static,
    Dns,
    DnsRoundRobin,
    DynamicDns,
}

#[derive(Deserialize, Serialize)]
#[serde(rename_all = "camelCase", deny_unknown_fields)]
struct PortSpec {
    number: i32,
    name: Option<String>,
    protocol: Option<String>,
    target_port: Option<i32>,
}

/// A ServiceEntry, before workloads and rules are added to it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct EntryRecord {
    pub(crate) entry: ExternalHost,
    /// The labels of each of its endpoints, by which subsets select them.
    pub(crate) labels: Vec<Labels>,
    /// The labels of the workloads that are its endpoints.
    pub(crate) selector: Option<Labels>,
    /// The numbers of its ports, by name.
    pub(crate) port_names: BTreeMap<String, u16>,
    /// The names that its servers' certificates have, unless a DestinationRule lists others.
    pub(crate) server_names: Vec<String>,
}

/// Validates a ServiceEntry.
///
/// # Errors
/// The first error found.
pub(crate) fn convert(
    manifest: Manifest,
    namespace: &Label,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<EntryRecord, FieldError> {
    let spec = manifest.spec;
    for (field, found, least, most) in [
        ("hosts", spec.hosts.len(), 1, HOSTS_MAX),
        ("ports", spec.ports.len(), 1, PORTS_PER_SERVICE_MAX),
        ("endpoints", spec.endpoints.len(), 0, ADDRESSES_MAX),
        ("addresses", spec.addresses.len(), 0, ADDRESSES_MAX),
        ("subjectAltNames", spec.subject_alt_names.len(), 0, NAMES_MAX),
    ] {
        if found < least || found > most {
            return Err(FieldError::about(
                field,
                format!("spec.{field} has {found} entries; {least} to {most} are allowed"),
            ));
        }
    }
    if rules.has_istio && spec.may_have_sidecars() {
        let reason = "MESH_INTERNAL: its instances are called in plaintext, which STRICT mode refuses: \
                      let a Service select them instead";
        warnings.push(FieldError::about("MESH_INTERNAL", reason).with_cause(ProblemCause::PlaintextEntry));
    }
    let has_servers = !spec.endpoints.is_empty() || spec.workload_selector.is_some();
    match spec.resolution {
        Resolution::Static if !has_servers && spec.addresses.is_empty() => {
            return Err(FieldError::about("STATIC", "resolution STATIC needs endpoints"));
        }
        Resolution::None if !spec.endpoints.is_empty() => {
            return Err(FieldError::about("endpoints", "endpoints are for resolution STATIC or DNS"));
        }
        _ => {}
    }
    let mut ports = BTreeMap::new();
    let mut port_names = BTreeMap::new();
    for written in spec.ports {
        let Some(port) = port(&written, warnings)? else { continue };
        let number = port.number;
        port_names.extend(written.name.map(|name| (name, number)));
        if ports.insert(number, port).is_some() {
            return Err(FieldError::about(number.to_string(), format!("port {number} is there twice")));
        }
    }
    let endpoints = spec.endpoints.iter().map(|one| endpoint(one, &port_names, rules, warnings));
    let entry = ExternalHost {
        hosts: spec.hosts.iter().map(|text| host(text)).collect::<Result<_, _>>()?,
        ports: ports.into_values().collect(),
        endpoints: endpoints.collect::<Result<_, _>>()?,
        virtual_addresses: spec.addresses.iter().map(|text| network(text)).collect::<Result<_, _>>()?,
        keeps_address: !has_servers && matches!(spec.resolution, Resolution::None | Resolution::Static),
        allow_loopback: rules.allow_loopback,
        namespace: Some(namespace.clone()),
        clients: clients(&spec.export_to, namespace, rules, warnings)?,
        ..ExternalHost::default()
    };
    let (server_names, others): (Vec<_>, Vec<_>) =
        spec.subject_alt_names.into_iter().partition(|name| valid::host(name).is_ok());
    for name in others {
        warnings.push(FieldError::about(
            &name,
            format!("subjectAltNames: {name:?} has no effect: only host names are compared"),
        ));
    }
    let labels = spec.endpoints.into_iter().map(|one| one.labels).collect();
    Ok(EntryRecord {
        entry,
        labels,
        selector: spec.workload_selector.map(|selector| selector.labels),
        port_names,
        server_names,
    })
}

/// Returns the namespaces to whose clients the entry applies. Only trusted namespaces may export to others, because
/// clients send their requests, including passwords and tokens, to the entry's addresses.
fn clients(
    exported: &[String],
    namespace: &Label,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<Option<Arc<[Label]>>, FieldError> {
    let clients = export_to(exported, namespace)?;
    if rules.trusted.contains(namespace) {
        return Ok(clients);
    }
    let is_for_own = clients.as_ref().is_none_or(|clients| clients.contains(namespace));
    let is_for_others = clients.as_ref().is_some_and(|clients| clients.iter().any(|client| client != namespace));
    if is_for_others || (clients.is_none() && !exported.is_empty()) {
        let reason = format!(
            "exportTo: only clients in {namespace} follow it: for others, write it in isthmus-system, or list {namespace} in \
             `trusted_namespaces` of gateway.yaml"
        );
        warnings.push(FieldError::about("exportTo", reason));
    }
    Ok(Some(is_for_own.then(|| namespace.clone()).into_iter().collect()))
}

/// Parses an external host. Rejects federation names, which are not external, and single labels, which are short names.
fn host(text: &str) -> Result<HostPattern, FieldError> {
    let host: HostPattern =
        text.to_ascii_lowercase().parse().map_err(|error| FieldError::about(text, format!("hosts: {error}")))?;
    let (HostPattern::Exact(name) | HostPattern::Below(name)) = &host;
    let own = name == CLUSTERSET_ZONE || name.ends_with(&format!(".{CLUSTERSET_ZONE}"));
    if own || name.parse::<Label>().is_ok() {
        let reason =
            format!("hosts: {text:?}: write a whole name of two labels or more, and none of {CLUSTERSET_ZONE}");
        return Err(FieldError::about(text, reason));
    }
    Ok(host)
}

/// Reads a port; `None` if it is for UDP, which is not redirected.
fn port(spec: &PortSpec, warnings: &mut Vec<FieldError>) -> Result<Option<ExternalPort>, FieldError> {
    let number = port_number("spec.ports.number", spec.number)?;
    let target = spec.target_port.map(|port| port_number("spec.ports.targetPort", port)).transpose()?;
    let written = spec.protocol.as_deref().unwrap_or_default();
    // The names are those of Istio's `pkg/config/protocol`.
    let protocol = match written.to_ascii_uppercase().as_str() {
        "HTTP" | "GRPC-WEB" => AppProtocol::Http,
        "HTTP2" | "GRPC" => AppProtocol::Http2,
        "" | "HTTPS" | "HTTP_PROXY" | "TLS" | "TCP" | "MONGO" | "MYSQL" | "REDIS" => AppProtocol::Tcp,
        "UDP" => {
            warnings.push(FieldError::about(written, format!("port {number}/UDP is left out: only TCP is proxied")));
            return Ok(None);
        }
        _ => {
            let reason = format!("spec.ports.protocol: {written:?}: use HTTP, HTTP2, GRPC, HTTPS, TLS or TCP");
            return Err(FieldError::about(written, reason));
        }
    };
    Ok(Some(ExternalPort { number, target: target.unwrap_or(number), protocol, ..ExternalPort::default() }))
}

fn endpoint(
    spec: &WorkloadEntrySpec,
    port_names: &BTreeMap<String, u16>,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<ExternalEndpoint, FieldError> {
    spec.report_unused(warnings);
    let text = spec.address.to_ascii_lowercase();
    let why = match text.parse::<IpAddr>() {
        Ok(address) if is_external(address, rules.allow_loopback) => None,
        Ok(_) => Some("is a loopback or reserved address, or that of a metadata service"),
        Err(_) => valid::host(&text).err().map(|_| "is neither an IP address nor a host name"),
    };
    if let Some(why) = why {
        return Err(FieldError::about(&spec.address, format!("endpoints: {:?} {why}", spec.address)));
    }
    let ports = spec.ports.iter().map(|(name, own)| {
        let unknown = || FieldError::about(name, format!("endpoints.ports: spec.ports has none named {name:?}"));
        Ok((*port_names.get(name).ok_or_else(unknown)?, port_number("endpoints.ports", *own)?))
    });
    let ports: BTreeMap<u16, u16> = ports.collect::<Result<_, FieldError>>()?;
    Ok(ExternalEndpoint { address: text, ports: ports.into_iter().collect() })
}

fn network(text: &str) -> Result<IpNet, FieldError> {
    let network = text.parse::<IpAddr>().map(IpNet::from).or_else(|_| text.parse());
    network.map_err(|_| FieldError::about(text, format!("addresses: {text:?} is neither an address nor a network")))
}

#[cfg(test)]
mod tests {
    use isthmus_model::rules::tenancy::TrustedNamespaces;
    use serde_json::{Value, json};

    use super::super::{Object, ObjectKey, ObjectKind, check};
    use super::*;

    fn read(spec: Value) -> Result<ExternalHost, String> {
        let manifest = json!({
            "apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry",
            "metadata": {"name": "payments", "namespace": "shop"}, "spec": spec,
        });
        let namespace = "shop".parse().expect("valid");
        let key = ObjectKey { kind: ObjectKind::ServiceEntry, namespace, name: "payments".to_owned() };
        let checked = check(&key, &manifest, &ReadOptions::default(), &mut Vec::new());
        checked.map_err(|remark| remark.reason).map(|object| match object {
            Object::ServiceEntry(record) => record.entry,
            other => panic!("{other:?}"),
        })
    }

    #[test]
    fn typical_service_entry_is_converted() {
        let entry = read(json!({
            "hosts": ["api.example.com", "*.example.org"], "location": "MESH_EXTERNAL", "resolution": "DNS",
            "ports": [{"number": 443, "name": "https", "protocol": "TLS"}, {"number": 80, "protocol": "HTTP", "targetPort": 8080}],
        }));
        let entry = entry.expect("valid");
        assert_eq!(entry.hosts.len(), 2);
        assert_eq!(
            entry.ports,
            [
                ExternalPort { number: 80, target: 8080, protocol: AppProtocol::Http, ..ExternalPort::default() },
                ExternalPort { number: 443, target: 443, protocol: AppProtocol::Tcp, ..ExternalPort::default() },
            ]
        );
        let fixed = read(json!({
            "hosts": ["db.example.com"], "ports": [{"number": 5432}], "resolution": "STATIC",
            "endpoints": [{"address": "192.0.2.7"}],
        }));
        assert_eq!(fixed.expect("valid").endpoints, ["192.0.2.7".to_owned().into()]);
    }

    #[test]
    fn only_trusted_namespaces_can_export_entries_to_other_namespaces() {
        let platform = TrustedNamespaces::Listed(["shop".parse().expect("valid")].into());
        for (exported, trusted, expected, warns) in [
            (json!([]), &TrustedNamespaces::default(), Some("shop"), false),
            (json!(["."]), &TrustedNamespaces::default(), Some("shop"), false),
            (json!(["*"]), &TrustedNamespaces::default(), Some("shop"), true),
            (json!(["books"]), &TrustedNamespaces::default(), Some(""), true),
            (json!(["~"]), &TrustedNamespaces::default(), Some(""), false),
            (json!([]), &platform, None, false),
            (json!(["*"]), &TrustedNamespaces::All, None, false),
            (json!([".", "books"]), &platform, Some("shop books"), false),
        ] {
            let rules = ReadOptions { trusted: trusted.clone(), ..ReadOptions::default() };
            let own = "shop".parse().expect("valid");
            let mut warnings = Vec::new();
            let exported: Vec<String> = serde_json::from_value(exported).expect("a list");
            let clients = clients(&exported, &own, &rules, &mut warnings).expect("valid");
            let clients = clients.map(|all| all.iter().map(Label::as_str).collect::<Vec<_>>().join(" "));
            assert_eq!((clients.as_deref(), !warnings.is_empty()), (expected, warns), "{exported:?} {trusted:?}");
        }
    }

    #[test]
    fn overly_broad_or_invalid_entries_are_rejected() {
        let with = |field: &str, value: Value| {
            let mut spec = json!({"hosts": ["api.example.com"], "ports": [{"number": 443, "protocol": "TLS"}]});
            spec[field] = value;
            spec
        };
        let resolved = |endpoints| {
            let mut spec = with("endpoints", endpoints);
            spec["resolution"] = "DNS".into();
            spec
        };
        for (spec, expected) in [
            (with("hosts", json!(["*"])), "not a host name"),
            (with("hosts", json!(["*.com"])), "two labels or more"),
            (with("hosts", json!(["localhost"])), "two labels or more"),
            (with("hosts", json!(["169.254.169.254"])), "not a host name"),
            (with("hosts", json!(["reviews.shop.svc.clusterset.local"])), "none of clusterset.local"),
            (with("hosts", json!([])), "1 to 64 are allowed"),
            (with("ports", json!([])), "1 to 64 are allowed"),
            (with("ports", json!([{"number": 0}])), "between 1 and 65535"),
            (with("ports", json!([{"number": 80}, {"number": 80}])), "twice"),
            (with("ports", json!([{"number": 80, "protocol": "QUIC"}])), "use HTTP"),
            (with("resolution", json!("STATIC")), "needs endpoints"),
            (with("endpoints", json!([{"address": "192.0.2.7"}])), "for resolution STATIC"),
            (resolved(json!([{"address": "169.254.169.254"}])), "metadata service"),
            (resolved(json!([{"address": "127.0.0.1"}])), "loopback"),
            (with("exportTo", json!(["Shop"])), "exportTo"),
        ] {
            let error = read(spec.clone()).expect_err(expected);
            assert!(error.contains(expected), "{spec}: {error}");
        }
    }
}
