//! Services: their ports and application protocols.

use std::borrow::Cow;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::name::LABEL_LEN_MAX;
use isthmus_model::service::selection::{LABEL_TEXT_LEN_MAX, LABELS_MAX};
use isthmus_model::service::{
    AppProtocol, ConcurrencyLimit, ExportedOptions, HealthCheck, InstanceHosts, LocalOptions, OtherPort,
    PORTS_PER_SERVICE_MAX, ServicePort, TransportProtocol, TunnelRules,
};
use k8s_openapi::api::core::v1::{Service, ServicePort as PortSpec, ServiceSpec};
use k8s_openapi::apimachinery::pkg::util::intstr::IntOrString;
use serde_json::Value;

use super::{FieldError, ReadOptions, health, instance_hosts, label};

/// With the value `clusterset`, calls to the Service's own name fail over to other clusters while none of its instances
/// is ready.
const FAILOVER_ANNOTATION: &str = "isthmus.dev/failover";
const CLUSTERSET: &str = "clusterset";
/// If `true`, the instances are forward proxies, and receive CONNECT requests regardless of the other rules for their
/// requests.
const FORWARD_PROXY_ANNOTATION: &str = "isthmus.dev/forward-proxy";
/// With the value `true`, the TCP connections to an instance end when it leaves the Service.
pub(super) const CLOSE_CONNECTIONS_ANNOTATION: &str = "isthmus.dev/close-connections";
/// Lists additional pod labels that subsets in other clusters may select by.
const SUBSET_LABELS_ANNOTATION: &str = "isthmus.dev/subset-labels";
/// Configures the gateway's health checks of the instances: a path, `tcp`, or `{path: /healthz, port: 9080, every: 2s,
/// healthy: 2, unhealthy: 3}`.
pub(crate) const HEALTH_CHECK_ANNOTATION: &str = "isthmus.dev/health-check";
/// The reason why a Service of type ExternalName is invalid (KEP-1645), with the remedy.
pub const EXTERNAL_NAME_ADVICE: &str = "a Service of type ExternalName is only a DNS alias, and cannot be exported: to export its \
    host, write a Service without a selector, with the host in the annotation isthmus.dev/instance-hosts";
/// The label that subsets usually select by.
const VERSION_LABEL: &str = "version";

/// The parts of a Service that the catalog needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct ServiceRecord {
    /// The TCP ports, sorted by number.
    pub(crate) ports: Vec<ServicePort>,
    /// The Service's own labels.
    pub(crate) labels: BTreeMap<String, String>,
    /// The labels that all instances have.
    pub(crate) pod_labels: BTreeMap<String, String>,
    /// The `targetPort` of each port, if the Service has a selector, by which it also selects WorkloadEntries.
    pub(crate) targets: Option<BTreeMap<u16, String>>,
    /// The ClusterIPs, only if the Service comes from the API server: in a file, they may belong to another cluster.
    pub(crate) cluster_ips: Arc<[IpAddr]>,
    /// Its `externalIPs` and the addresses of its load balancer, likewise.
    pub(crate) external_ips: Vec<IpAddr>,
    /// The settings that also apply to the Service's imports in other clusters.
    pub(crate) settings: ExportedOptions,
    /// The options that apply only to this cluster.
    pub(crate) options: LocalOptions,
    /// The pod labels by which other clusters select subsets.
    pub(crate) subset_labels: Vec<String>,
    /// The health check of the instances.
    pub(crate) health: Option<Arc<HealthCheck>>,
    /// The instances that are known by a host name.
    pub(crate) hosts: Option<Arc<InstanceHosts>>,
}

/// Validates the fields of a Service that are used, by the rules of the API server.
///
/// # Errors
/// The first error found.
pub(crate) fn convert(
    service: &Service,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<ServiceRecord, FieldError> {
    let spec = service.spec.as_ref().ok_or_else(|| FieldError::new("spec is missing: a Service needs spec.ports"))?;
    if spec.type_.as_deref() == Some("ExternalName") {
        return Err(FieldError::about("ExternalName", EXTERNAL_NAME_ADVICE));
    }
    let given = spec.ports.as_deref().unwrap_or_default();
    if given.len() > PORTS_PER_SERVICE_MAX {
        let reason = format!("spec.ports has {} ports, {PORTS_PER_SERVICE_MAX} are allowed", given.len());
        return Err(FieldError::about("ports", reason));
    }
    let mut names = BTreeSet::new();
    let mut numbers = BTreeSet::new();
    let mut settings = settings(spec);
    let mut ports = Vec::with_capacity(given.len());
    for spec in given {
        let number = port_number("spec.ports.port", spec.port)?;
        let name = spec.name.as_deref().filter(|name| !name.is_empty());
        if name.is_none() && given.len() > 1 {
            let reason = format!("port {number} has no name: with more than one port, each needs one");
            return Err(FieldError::about(number.to_string(), reason));
        }
        if let Some(name) = name.filter(|name| !names.insert(*name)) {
            return Err(FieldError::about(name, format!("two ports have the name {name:?}")));
        }
        if !is_tcp(spec.protocol.as_deref()) {
            settings.other_ports.extend(non_tcp_port(spec, name, number, warnings)?);
            continue;
        }
        if !numbers.insert(number) {
            return Err(FieldError::about(number.to_string(), format!("port {number} is there twice")));
        }
        let protocol = app_protocol(spec, number, rules, warnings);
        ports.push(ServicePort {
            name: name.map(|name| label("spec.ports.name", name)).transpose()?,
            port: number,
            protocol,
        });
    }
    ports.sort_by_key(|port| port.port);
    let labels = service.metadata.labels.clone().unwrap_or_default();
    let pod_labels = pod_labels(service, spec);
    settings.other_ports.sort();
    let annotations = service.metadata.annotations.as_ref();
    let fails_over = fails_over(annotations, warnings);
    if bool_annotation(annotations, ExportedOptions::BROWNOUT_FAILOVER, warnings) == Some(false) {
        settings.annotations.insert(ExportedOptions::BROWNOUT_FAILOVER.to_owned(), false.to_string());
    }
    let subset_labels = subset_labels(annotations, warnings);
    let health = annotations.and_then(|annotations| annotations.get(HEALTH_CHECK_ANNOTATION));
    let health = health.map(|text| health::read(text, &ports)).transpose()?.map(Arc::new);
    let hosts = annotations.map(|annotations| instance_hosts::read(annotations, spec, &pod_labels, warnings));
    let hosts = hosts.transpose()?.flatten().map(Arc::new);
    let tunnels = tunnel_rules(given, &ports, annotations, warnings);
    let concurrency_limit = concurrency_limit(annotations, warnings);
    let options = LocalOptions { fails_over, tunnels, concurrency_limit, ..LocalOptions::default() };
    Ok(ServiceRecord {
        ports,
        targets: targets(spec),
        labels,
        pod_labels,
        cluster_ips: Arc::default(),
        external_ips: Vec::new(),
        settings,
        options,
        subset_labels,
        health,
        hosts,
    })
}

/// Reads a port whose protocol is not TCP, and reports that it is left out.
fn non_tcp_port(
    spec: &PortSpec,
    name: Option<&str>,
    port: u16,
    warnings: &mut Vec<FieldError>,
) -> Result<Option<OtherPort>, FieldError> {
    let protocol = spec.protocol.as_deref().unwrap_or_default();
    let transport = match protocol {
        "UDP" => Some(TransportProtocol::Udp),
        "SCTP" => Some(TransportProtocol::Sctp),
        _ => None,
    };
    let name = name.map(|name| label("spec.ports.name", name)).transpose()?;
    warnings.push(FieldError::about(protocol, format!("port {port}/{protocol} is left out: only TCP is proxied")));
    Ok(transport.map(|transport| OtherPort { name, port, transport }))
}

/// Returns the Service's selector. Without one, its instances have its own labels, and its name as that of their
/// application, so that policies can select services on machines.
fn pod_labels(service: &Service, spec: &ServiceSpec) -> BTreeMap<String, String> {
    spec.selector.clone().filter(|selector| !selector.is_empty()).unwrap_or_else(|| {
        let name = service.metadata.name.clone().unwrap_or_default();
        let named = ["app", "app.kubernetes.io/name"].map(|label| (label.to_owned(), name.clone()));
        named.into_iter().chain(service.metadata.labels.clone().unwrap_or_default()).collect()
    })
}

fn targets(spec: &ServiceSpec) -> Option<BTreeMap<u16, String>> {
    spec.selector.as_ref().filter(|selector| !selector.is_empty())?;
    let targets = spec.ports.iter().flatten().filter(|port| is_tcp(port.protocol.as_deref()));
    let text = |target: &IntOrString| match target {
        IntOrString::Int(number) => number.to_string(),
        IntOrString::String(name) => name.clone(),
    };
    Some(targets.filter_map(|port| Some((port.port.try_into().ok()?, text(port.target_port.as_ref()?)))).collect())
}

fn fails_over(annotations: Option<&BTreeMap<String, String>>, warnings: &mut Vec<FieldError>) -> bool {
    let extent = annotations.and_then(|annotations| annotations.get(FAILOVER_ANNOTATION));
    if let Some(other) = extent.filter(|extent| *extent != CLUSTERSET) {
        let reason = format!("annotation {FAILOVER_ANNOTATION}: {other:?} is not supported: use {CLUSTERSET:?}");
        warnings.push(FieldError::about(other, reason));
    }
    extent.is_some_and(|extent| extent == CLUSTERSET)
}

/// Returns a Service's manifest with its concurrency limit as a string. An unquoted number or boolean is the natural
/// way to write it, and would otherwise invalidate the whole Service.
pub(super) fn with_quoted_limit(manifest: &Value) -> Cow<'_, Value> {
    let limit = &manifest["metadata"]["annotations"][ConcurrencyLimit::ANNOTATION];
    if !limit.is_number() && !limit.is_boolean() {
        return Cow::Borrowed(manifest);
    }
    let mut quoted = manifest.clone();
    quoted["metadata"]["annotations"][ConcurrencyLimit::ANNOTATION] = limit.to_string().into();
    Cow::Owned(quoted)
}

fn concurrency_limit(
    annotations: Option<&BTreeMap<String, String>>,
    warnings: &mut Vec<FieldError>,
) -> ConcurrencyLimit {
    let name = ConcurrencyLimit::ANNOTATION;
    let Some(value) = annotations.and_then(|annotations| annotations.get(name)) else {
        return ConcurrencyLimit::default();
    };
    let limit = match value.as_str() {
        // Tools that follow YAML 1.1, such as Helm, turn an unquoted `off` into `false`.
        "off" | "false" => Some(ConcurrencyLimit::Off),
        "auto" | "true" => Some(ConcurrencyLimit::Adaptive),
        number => number.parse().ok().and_then(ConcurrencyLimit::fixed),
    };
    if limit.is_none() {
        let reason = format!(
            "annotation {name}: {value:?} is not supported: use \"auto\", \"off\", or a number of requests from 1 to {}",
            ConcurrencyLimit::FIXED_MAX
        );
        warnings.push(FieldError::about(value, reason));
    }
    limit.unwrap_or_default()
}

/// Reads an annotation that is `true` or `false`.
fn bool_annotation(
    annotations: Option<&BTreeMap<String, String>>,
    name: &str,
    warnings: &mut Vec<FieldError>,
) -> Option<bool> {
    let value = annotations?.get(name)?;
    let reason = || format!("annotation {name}: {value:?} is not supported: use \"true\" or \"false\"");
    value.parse().inspect_err(|_| warnings.push(FieldError::about(value, reason()))).ok()
}

fn tunnel_rules(
    given: &[PortSpec],
    ports: &[ServicePort],
    annotations: Option<&BTreeMap<String, String>>,
    warnings: &mut Vec<FieldError>,
) -> Option<Arc<TunnelRules>> {
    let mut is_on = |name| bool_annotation(annotations, name, warnings) == Some(true);
    let is_forward_proxy = is_on(FORWARD_PROXY_ANNOTATION);
    let closes_connections = is_on(CLOSE_CONNECTIONS_ANNOTATION);
    let stated = given.iter().filter(|spec| spec.app_protocol.is_some() && is_tcp(spec.protocol.as_deref()));
    let is_stated = |port: &u16| stated.clone().any(|spec| spec.port == i32::from(*port));
    let http_only =
        ports.iter().filter(|port| port.protocol.is_http()).map(|port| port.port).filter(is_stated).collect();
    let rules = TunnelRules { http_only, is_forward_proxy, closes_connections };
    (rules != TunnelRules::default()).then(|| Arc::new(rules))
}

fn subset_labels(annotations: Option<&BTreeMap<String, String>>, warnings: &mut Vec<FieldError>) -> Vec<String> {
    let mut labels = vec![VERSION_LABEL.to_owned()];
    let further = annotations.and_then(|annotations| annotations.get(SUBSET_LABELS_ANNOTATION));
    for name in further.into_iter().flat_map(|names| names.split(',')).map(str::trim).filter(|name| !name.is_empty()) {
        if labels.len() < LABELS_MAX && name.len() <= LABEL_TEXT_LEN_MAX {
            labels.push(name.to_owned());
        } else {
            let reason = format!(
                "annotation {SUBSET_LABELS_ANNOTATION}: {name:?} has no effect: {} labels with at most {LABEL_TEXT_LEN_MAX} \
                 characters each are possible",
                LABELS_MAX - 1
            );
            warnings.push(FieldError::about(name, reason));
        }
    }
    labels
}

/// Returns the settings that other clusters see besides the Service's ports.
fn settings(spec: &ServiceSpec) -> ExportedOptions {
    // The API server's own default.
    const AFFINITY_SECS: u32 = 10_800;
    let affinity = || {
        let seconds = spec.session_affinity_config.as_ref()?.client_ip.as_ref()?.timeout_seconds?;
        u32::try_from(seconds).ok()
    };
    let has_affinity = spec.session_affinity.as_deref() == Some("ClientIP");
    ExportedOptions {
        headless: spec.cluster_ip.as_deref() == Some("None"),
        affinity_secs: has_affinity.then(|| affinity().unwrap_or(AFFINITY_SECS)),
        is_node_local: spec.internal_traffic_policy.as_deref() == Some("Local"),
        traffic_distribution: spec.traffic_distribution.clone().filter(|name| name.len() <= LABEL_LEN_MAX),
        ..ExportedOptions::default()
    }
}

/// Whether a `protocol` field means TCP, its default.
pub(super) fn is_tcp(protocol: Option<&str>) -> bool {
    matches!(protocol, None | Some("TCP"))
}

/// Validates a port number from a manifest.
pub(super) fn port_number(field: &str, number: i32) -> Result<u16, FieldError> {
    let port = u16::try_from(number).ok().filter(|port| *port > 0);
    port.ok_or_else(|| FieldError::about(number.to_string(), format!("{field}: {number} is not between 1 and 65535")))
}

/// Protocols that are not HTTP, by their common and IANA names, in lower case. They are forwarded as opaque bytes.
const OPAQUE: [&str; 41] = [
    "amqp",
    "amqps",
    "cassandra",
    "cql",
    "ftp",
    "imap",
    "imaps",
    "kafka",
    "ldap",
    "ldaps",
    "mariadb",
    "memcache",
    "memcached",
    "mongo",
    "mongodb",
    "mqtt",
    "mqtts",
    "mssql",
    "mysql",
    "nats",
    "oracle",
    "pgsql",
    "pop3",
    "pop3s",
    "postgres",
    "postgresql",
    "redis",
    "rediss",
    "rtsp",
    "sftp",
    "sip",
    "smtp",
    "smtps",
    "ssh",
    "stomp",
    "tcp",
    "thrift",
    "tls",
    "https",
    "xmpp",
    "zookeeper",
];

/// Returns a port's protocol: from `appProtocol` (KEP-3726 and Istio's additions), else from the prefix of the port's
/// name, else by detection on each connection, except on ports configured as opaque. An unknown `appProtocol` is
/// carried as opaque bytes, which works for every protocol.
fn app_protocol(spec: &PortSpec, number: u16, rules: &ReadOptions, warnings: &mut Vec<FieldError>) -> AppProtocol {
    let Some(stated) = spec.app_protocol.as_deref() else {
        let undeclared = if rules.opaque_ports.contains(&number) { AppProtocol::Tcp } else { AppProtocol::Detect };
        return spec.name.as_deref().and_then(protocol_of_name).unwrap_or(undeclared);
    };
    match stated.to_ascii_lowercase().as_str() {
        "http" | "kubernetes.io/ws" | "grpc-web" => AppProtocol::Http,
        "http2" | "h2c" | "kubernetes.io/h2c" | "grpc" => AppProtocol::Http2,
        "kubernetes.io/wss" => AppProtocol::Tcp,
        other if OPAQUE.contains(&other) => AppProtocol::Tcp,
        _ => {
            let reason = format!("appProtocol {stated:?} is not known: port {} is carried as plain TCP", spec.port);
            warnings.push(FieldError::about(stated, reason));
            AppProtocol::Tcp
        }
    }
}

/// Parses a port name as Istio does: `<protocol>` or `<protocol>-<anything>`. Returns `None` if the name implies no
/// protocol.
fn protocol_of_name(name: &str) -> Option<AppProtocol> {
    if name == "grpc-web" || name.starts_with("grpc-web-") {
        return Some(AppProtocol::Http);
    }
    match name.split('-').next()? {
        "http" => Some(AppProtocol::Http),
        "http2" | "grpc" => Some(AppProtocol::Http2),
        other => OPAQUE.contains(&other).then_some(AppProtocol::Tcp),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn port(name: Option<&str>, number: i32, app_protocol: Option<&str>) -> PortSpec {
        PortSpec {
            name: name.map(Into::into),
            port: number,
            app_protocol: app_protocol.map(Into::into),
            ..PortSpec::default()
        }
    }

    fn reduce_ports(ports: Vec<PortSpec>) -> (Result<ServiceRecord, FieldError>, Vec<FieldError>) {
        let mut service = Service { spec: Some(Default::default()), ..Service::default() };
        service.spec.as_mut().expect("just set").ports = Some(ports);
        let mut warnings = Vec::new();
        let rules = ReadOptions { opaque_ports: [3306].into(), ..ReadOptions::default() };
        (convert(&service, &rules, &mut warnings), warnings)
    }

    #[test]
    fn protocol_comes_from_app_protocol_then_port_name_then_detection() {
        use AppProtocol::{Detect, Http, Http2, Tcp};
        for (name, stated, expected) in [
            (None, Some("http"), Http),
            (None, Some("kubernetes.io/h2c"), Http2),
            (None, Some("grpc"), Http2),
            (None, Some("kubernetes.io/ws"), Http),
            (None, Some("tcp"), Tcp),
            (Some("http"), Some("tcp"), Tcp),
            (Some("http"), None, Http),
            (Some("http-web"), None, Http),
            (Some("http2-web"), None, Http2),
            (Some("grpc-api"), None, Http2),
            (Some("grpc-web"), None, Http),
            (Some("tcp-db"), None, Tcp),
            (Some("mysql"), None, Tcp),
            (Some("https"), None, Tcp),
            (Some("httpx"), None, Detect),
            (Some("postgres"), None, Tcp),
            (Some("mqtt-tls"), None, Tcp),
            (Some("db"), Some("PostgreSQL"), Tcp),
            (Some("web"), None, Detect),
            (None, None, Detect),
        ] {
            let (record, warnings) = reduce_ports(vec![port(name, 80, stated)]);
            assert_eq!(record.expect("valid").ports[0].protocol, expected, "{name:?} {stated:?}");
            assert!(warnings.is_empty());
        }
        for (name, stated, expected) in [(None, None, Tcp), (Some("web"), None, Tcp), (Some("http"), None, Http)] {
            let (record, _) = reduce_ports(vec![port(name, 3306, stated)]);
            assert_eq!(record.expect("valid").ports[0].protocol, expected, "{name:?} on a port that is opaque");
        }
    }

    #[test]
    fn an_unknown_app_protocol_is_opaque_and_reported() {
        let (record, warnings) = reduce_ports(vec![port(Some("http"), 80, Some("example.com/x"))]);
        assert_eq!(record.expect("valid").ports[0].protocol, AppProtocol::Tcp);
        assert!(warnings[0].reason.contains("example.com/x"));
    }

    #[test]
    fn ports_that_the_api_server_refuses_are_refused() {
        let many = (1..=65).map(|number| port(Some(&format!("p{number}")), number, None)).collect();
        for (ports, reason) in [
            (vec![port(None, 0, None)], "between 1 and 65535"),
            (vec![port(None, 65_536, None)], "between 1 and 65535"),
            (vec![port(None, 80, None), port(Some("a"), 81, None)], "has no name"),
            (vec![port(Some("a"), 80, None), port(Some("a"), 81, None)], "two ports have the name"),
            (vec![port(Some("a"), 80, None), port(Some("b"), 80, None)], "twice"),
            (vec![port(Some("A_b"), 80, None)], "RFC 1123"),
            (many, "64 are allowed"),
        ] {
            let error = reduce_ports(ports).0.expect_err(reason);
            assert!(error.reason.contains(reason), "{error:?}");
        }
    }

    #[test]
    fn udp_is_left_out_with_a_warning_and_ports_are_sorted() {
        let mut dns = port(Some("dns"), 53, None);
        dns.protocol = Some("UDP".into());
        let (record, warnings) = reduce_ports(vec![port(Some("b"), 90, None), dns, port(Some("a"), 53, None)]);
        let numbers: Vec<u16> = record.expect("valid").ports.iter().map(|port| port.port).collect();
        assert_eq!(numbers, [53, 90]);
        assert!(warnings[0].reason.contains("53/UDP"));
    }

    #[test]
    fn headless_service_is_accepted_and_external_name_is_rejected() {
        let mut service = Service { spec: Some(Default::default()), ..Service::default() };
        let rules = ReadOptions::default();
        assert!(convert(&service, &rules, &mut Vec::new()).expect("headless without ports").ports.is_empty());
        service.spec.as_mut().expect("just set").type_ = Some("ExternalName".into());
        assert!(convert(&service, &rules, &mut Vec::new()).is_err());
    }
}
