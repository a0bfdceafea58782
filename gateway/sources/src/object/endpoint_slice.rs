//! EndpointSlices: the instances behind a service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr};

use isthmus_model::name::Label;
use isthmus_model::rules::external::is_metadata_service;
use isthmus_model::service::Topology;
use k8s_openapi::api::core::v1::{EndpointAddress, Endpoints};
use k8s_openapi::api::discovery::v1::{Endpoint, EndpointConditions, EndpointPort, EndpointSlice};

use super::service::{is_tcp, port_number};
use super::{FieldError, IstioSidecar, OwnListeners, ReadOptions, label};

/// Annotation of an EndpointSlice: the port of the sidecars' inbound listeners. Absent: no sidecar.
pub const SIDECAR_PORT_ANNOTATION: &str = "isthmus.dev/sidecar-port";
/// Annotation of an EndpointSlice: the service account that its endpoints run as.
pub const SERVICE_ACCOUNT_ANNOTATION: &str = "isthmus.dev/service-account";
/// The label that ties a slice to its service.
pub(super) const SERVICE_NAME_LABEL: &str = "kubernetes.io/service-name";
/// The service account that Kubernetes gives to pods that name none.
const DEFAULT_SERVICE_ACCOUNT: &str = "default";
/// The most endpoints per slice: the API server's own limit.
const ENDPOINTS_PER_SLICE_MAX: usize = 1_000;
/// The most ports per slice: the API server's own limit.
const PORTS_PER_SLICE_MAX: usize = 100;
/// The maximum length of a node or zone name.
const PLACE_LEN_MAX: usize = 253;
/// The most addresses per endpoint: the API server's own limit.
const ADDRESSES_PER_ENDPOINT_MAX: usize = 100;

/// The parts of an EndpointSlice that the catalog needs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SliceRecord {
    /// The service that the slice belongs to, in the same namespace.
    pub(crate) service: Option<Label>,
    /// The TCP ports by name. A port without a number uses the service's number.
    pub(crate) ports: BTreeMap<Option<Label>, Option<u16>>,
    /// The sidecars' inbound port.
    pub(crate) sidecar_port: Option<u16>,
    /// Their sidecars of Istio.
    pub(crate) istio: Option<IstioSidecar>,
    /// The service account that the endpoints run as.
    pub(crate) service_account: Label,
    /// The endpoints, one per address.
    pub(crate) instances: Vec<SliceEndpoint>,
    /// The slice's labels, which apply to endpoints whose pods are not known.
    pub(crate) labels: BTreeMap<String, String>,
}

/// An address of an endpoint.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct SliceEndpoint {
    pub(crate) address: IpAddr,
    pub(crate) readiness: EndpointReadiness,
    /// The pod with this address, in the slice's namespace.
    pub(crate) pod: Option<String>,
    /// The endpoint's hostname within its service.
    pub(crate) hostname: Option<Label>,
    /// The endpoint's zone and node.
    pub(crate) place: Topology,
}

/// Whether an endpoint receives traffic.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum EndpointReadiness {
    /// Terminating and no longer serving.
    Stopped,
    /// Receives no traffic.
    Unready,
    /// Terminating but still serving: receives traffic only if no endpoint is ready (KEP-1669).
    Draining,
    /// Receives traffic.
    Ready,
}

/// Validates an EndpointSlice.
///
/// # Errors
/// The first error found. One invalid address rejects the whole slice, as in the API server.
pub(crate) fn convert(
    slice: &EndpointSlice,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<SliceRecord, FieldError> {
    let service = slice.metadata.labels.as_ref().and_then(|labels| labels.get(SERVICE_NAME_LABEL));
    if service.is_none() {
        let reason = format!("label {SERVICE_NAME_LABEL} is missing: the slice belongs to no service and is not used");
        warnings.push(FieldError::about("metadata", reason));
    }
    let service = service.map(|name| label(SERVICE_NAME_LABEL, name)).transpose()?;
    let annotations = slice.metadata.annotations.clone().unwrap_or_default();
    let sidecar_port = annotations.get(SIDECAR_PORT_ANNOTATION).map(|text| sidecar_port(text)).transpose()?;
    let ports = ports(slice.ports.as_deref().unwrap_or_default())?;
    let instances = read_endpoints(slice, rules)?;
    let numbers: Vec<_> = ports.values().copied().chain(sidecar_port.map(Some)).collect();
    if let Some(SliceEndpoint { address, .. }) =
        instances.iter().find(|instance| is_own(instance.address, &numbers, &rules.own))
    {
        let reason =
            format!("endpoint {address} has a port of the gateway itself: give the workload's own address and port");
        return Err(FieldError::about(address.to_string(), reason));
    }
    let service_account = service_account(&annotations)?;
    let labels = slice.metadata.labels.clone().unwrap_or_default();
    let istio = IstioSidecar::of(&labels, &annotations, rules);
    Ok(SliceRecord { service, ports, sidecar_port, istio, service_account, instances, labels })
}

/// Validates legacy Endpoints. Each subset is read as the EndpointSlices that Kubernetes would create from it.
///
/// # Errors
/// As [`convert`].
pub(crate) fn convert_endpoints(
    endpoints: &Endpoints,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<Vec<SliceRecord>, FieldError> {
    let mut records = Vec::new();
    for subset in endpoints.subsets.iter().flatten() {
        let ports = subset.ports.iter().flatten().map(|port| EndpointPort {
            app_protocol: port.app_protocol.clone(),
            name: port.name.clone(),
            port: Some(port.port),
            protocol: port.protocol.clone(),
        });
        let ports: Vec<EndpointPort> = ports.collect();
        let ready = subset.addresses.iter().flatten().map(|address| (address, true));
        let all = ready.chain(subset.not_ready_addresses.iter().flatten().map(|address| (address, false)));
        let (six, four): (Vec<_>, Vec<_>) = all.partition(|(address, _)| address.ip.contains(':'));
        for (family, addresses) in [("IPv4", four), ("IPv6", six)].into_iter().filter(|(_, some)| !some.is_empty()) {
            let endpoint = |(address, ready): (&EndpointAddress, bool)| Endpoint {
                addresses: vec![address.ip.clone()],
                conditions: Some(EndpointConditions { ready: Some(ready), ..EndpointConditions::default() }),
                hostname: address.hostname.clone(),
                target_ref: address.target_ref.clone(),
                ..Endpoint::default()
            };
            let mut slice = EndpointSlice {
                address_type: family.to_owned(),
                endpoints: addresses.into_iter().map(endpoint).collect(),
                metadata: endpoints.metadata.clone(),
                ports: Some(ports.clone()),
            };
            let service = endpoints.metadata.name.clone().unwrap_or_default();
            slice.metadata.labels.get_or_insert_default().insert(SERVICE_NAME_LABEL.to_owned(), service);
            records.push(convert(&slice, rules, warnings)?);
        }
    }
    Ok(records)
}

/// Whether the gateway itself listens on this address and one of these ports. A port without a number uses the
/// service's, which may be any port.
fn is_own(address: IpAddr, ports: &[Option<u16>], own: &OwnListeners) -> bool {
    let mut here = own.iter().flatten().filter(|listener| listener.ip() == address);
    here.any(|listener| ports.iter().any(|port| port.is_none_or(|port| port == listener.port())))
}

/// Returns the service account that an object's instances run as.
pub(super) fn service_account(annotations: &BTreeMap<String, String>) -> Result<Label, FieldError> {
    let account = annotations.get(SERVICE_ACCOUNT_ANNOTATION).map_or(DEFAULT_SERVICE_ACCOUNT, String::as_str);
    label(SERVICE_ACCOUNT_ANNOTATION, account)
}

fn sidecar_port(text: &str) -> Result<u16, FieldError> {
    let port = text.parse::<u16>().ok().filter(|port| *port > 0);
    let reason = || format!("annotation {SIDECAR_PORT_ANNOTATION}: {text:?} is not a port between 1 and 65535");
    port.ok_or_else(|| FieldError::about(SIDECAR_PORT_ANNOTATION, reason()))
}

fn ports(given: &[EndpointPort]) -> Result<BTreeMap<Option<Label>, Option<u16>>, FieldError> {
    if given.len() > PORTS_PER_SLICE_MAX {
        let reason = format!("ports has {} entries, {PORTS_PER_SLICE_MAX} are allowed", given.len());
        return Err(FieldError::about("ports", reason));
    }
    let mut ports = BTreeMap::new();
    for port in given.iter().filter(|port| is_tcp(port.protocol.as_deref())) {
        let name = port.name.as_deref().filter(|name| !name.is_empty());
        let number = port.port.map(|number| port_number("ports.port", number)).transpose()?;
        let parsed = name.map(|name| label("ports.name", name)).transpose()?;
        if ports.insert(parsed, number).is_some() {
            let shown = name.unwrap_or("(none)");
            return Err(FieldError::about(name.unwrap_or("ports"), format!("two ports have the name {shown}")));
        }
    }
    Ok(ports)
}

fn read_endpoints(slice: &EndpointSlice, rules: &ReadOptions) -> Result<Vec<SliceEndpoint>, FieldError> {
    if slice.endpoints.len() > ENDPOINTS_PER_SLICE_MAX {
        let reason = format!(
            "endpoints has {} entries, {ENDPOINTS_PER_SLICE_MAX} are allowed: use several slices",
            slice.endpoints.len()
        );
        return Err(FieldError::about("endpoints", reason));
    }
    let family = match slice.address_type.as_str() {
        "IPv4" => IpAddr::is_ipv4,
        "IPv6" => IpAddr::is_ipv6,
        other => return Err(FieldError::about("addressType", format!("addressType {other:?}: use IPv4 or IPv6"))),
    };
    let mut instances = Vec::with_capacity(slice.endpoints.len());
    let mut seen = BTreeSet::new();
    for endpoint in &slice.endpoints {
        if endpoint.addresses.is_empty() || endpoint.addresses.len() > ADDRESSES_PER_ENDPOINT_MAX {
            let reason = format!("an endpoint needs 1 to {ADDRESSES_PER_ENDPOINT_MAX} addresses");
            return Err(FieldError::about("addresses", reason));
        }
        for text in &endpoint.addresses {
            let address = address(text, family, &slice.address_type, rules)
                .map_err(|why| FieldError::about(text, format!("endpoint address {text:?} {why}")))?;
            if seen.insert(address) {
                let hostname = endpoint.hostname.as_ref().and_then(|name| name.parse().ok());
                let known =
                    |name: &Option<String>| name.as_deref().filter(|name| name.len() <= PLACE_LEN_MAX).map(Into::into);
                let place = Topology { zone: known(&endpoint.zone), node: known(&endpoint.node_name) };
                let readiness = readiness(endpoint);
                let pod = pod(endpoint);
                instances.push(SliceEndpoint { address, readiness, pod, hostname, place });
            }
        }
    }
    Ok(instances)
}

/// Parses an endpoint address, and rejects addresses that a gateway must not connect to.
fn address(text: &str, family: fn(&IpAddr) -> bool, expected: &str, rules: &ReadOptions) -> Result<IpAddr, String> {
    let address: IpAddr = text.parse().map_err(|_| "is not an IP address".to_owned())?;
    if address.to_canonical() != address {
        return Err(format!("is an IPv4 address in IPv6 form: write {}", address.to_canonical()));
    }
    if !family(&address) {
        return Err(format!("is not of addressType {expected}"));
    }
    let why = if address.is_unspecified() {
        "is the unspecified address: give the workload's own"
    } else if address.is_multicast() {
        "is a multicast address"
    } else if address == Ipv4Addr::BROADCAST {
        "is the broadcast address"
    } else if is_metadata_service(address) {
        "is link-local or a cloud's metadata service: never an endpoint"
    } else if address.is_loopback() && !rules.allow_loopback {
        "is a loopback address, which only a gateway on loopback accepts: give the address that other machines use"
    } else {
        return Ok(address);
    };
    Err(why.to_owned())
}

fn pod(endpoint: &Endpoint) -> Option<String> {
    endpoint.target_ref.as_ref().filter(|target| target.kind.as_deref() == Some("Pod"))?.name.clone()
}

/// Returns an endpoint's readiness. An unset `ready` means ready, unless the endpoint is terminating. An unset
/// `serving` has the value of `ready`.
fn readiness(endpoint: &Endpoint) -> EndpointReadiness {
    let EndpointConditions { ready, serving, terminating } = endpoint.conditions.clone().unwrap_or_default();
    let terminating = terminating.unwrap_or(false);
    if ready.unwrap_or(!terminating) {
        EndpointReadiness::Ready
    } else if terminating && serving.or(ready).unwrap_or(true) {
        EndpointReadiness::Draining
    } else if terminating {
        EndpointReadiness::Stopped
    } else {
        EndpointReadiness::Unready
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn slice(addresses: &[&str]) -> EndpointSlice {
        let mut slice = EndpointSlice { address_type: "IPv4".into(), ..EndpointSlice::default() };
        slice.metadata.labels = Some(BTreeMap::from([(SERVICE_NAME_LABEL.into(), "reviews".into())]));
        let addresses = addresses.iter().map(|address| (*address).to_owned()).collect();
        slice.endpoints = vec![Endpoint { addresses, ..Endpoint::default() }];
        slice
    }

    fn reduced(slice: &EndpointSlice) -> Result<SliceRecord, FieldError> {
        convert(slice, &ReadOptions::default(), &mut Vec::new())
    }

    #[test]
    fn addresses_that_are_no_workload_are_refused() {
        for (address, why) in [
            ("0.0.0.0", "unspecified"),
            ("224.0.0.1", "multicast"),
            ("255.255.255.255", "broadcast"),
            ("169.254.169.254", "link-local"),
            ("168.63.129.16", "metadata"),
            ("100.100.100.200", "metadata"),
            ("127.0.0.1", "loopback"),
            ("::ffff:169.254.169.254", "IPv4 address in IPv6 form"),
            ("fd00::1", "addressType"),
            ("reviews.example", "not an IP address"),
            ("10.0.0.1:80", "not an IP address"),
            ("010.0.0.1", "not an IP address"),
        ] {
            let error = reduced(&slice(&["10.0.0.1", address])).expect_err(address);
            assert!(error.reason.contains(why), "{address}: {error:?}");
            assert_eq!(error.about.as_deref(), Some(address));
        }
        for (address, why) in [
            ("::", "unspecified"),
            ("::1", "loopback"),
            ("fe80::1", "link-local"),
            ("fd00:ec2::254", "metadata"),
            ("fd20:ce::254", "metadata"),
            ("64:ff9b::a83f:8110", "metadata"),
            ("ff02::1", "multicast"),
        ] {
            let mut slice = slice(&[address]);
            slice.address_type = "IPv6".into();
            assert!(reduced(&slice).expect_err(address).reason.contains(why), "{address}");
        }
    }

    #[test]
    fn loopback_endpoint_is_accepted_with_allow_loopback() {
        let record = convert(
            &slice(&["127.0.11.21"]),
            &ReadOptions { allow_loopback: true, ..ReadOptions::default() },
            &mut Vec::new(),
        );
        let instance = SliceEndpoint {
            address: [127, 0, 11, 21].into(),
            readiness: EndpointReadiness::Ready,
            pod: None,
            hostname: None,
            place: Topology::default(),
        };
        assert_eq!(record.expect("allowed").instances, [instance]);
    }

    #[test]
    fn endpoint_at_the_gateways_own_port_is_rejected() {
        let mut rules = ReadOptions { allow_loopback: true, ..ReadOptions::default() };
        rules.own[0] = Some(([127, 0, 11, 1], 15_000).into());
        let verdict = |address: &str, port: Option<i32>, sidecar: Option<&str>| {
            let mut slice = slice(&["127.0.11.21", address]);
            slice.ports = Some(vec![EndpointPort { port, ..EndpointPort::default() }]);
            let sidecar = sidecar.map(|port| (SIDECAR_PORT_ANNOTATION.to_owned(), port.to_owned()));
            slice.metadata.annotations = Some(sidecar.into_iter().collect());
            convert(&slice, &rules, &mut Vec::new()).map_err(|error| error.reason)
        };
        // An application beside the gateway is an endpoint like any other.
        verdict("127.0.11.1", Some(8080), None).expect("another port");
        verdict("127.0.11.2", Some(15_000), None).expect("another address");
        verdict("127.0.11.2", None, None).expect("another address");
        for (port, sidecar) in [(Some(15_000), None), (Some(8080), Some("15000")), (None, None)] {
            let refused = verdict("127.0.11.1", port, sidecar).expect_err("the gateway's own");
            assert!(refused.contains("a port of the gateway itself"), "{refused}");
        }
    }

    #[test]
    fn conditions_are_read_as_kubernetes_reads_them() {
        for (ready, serving, terminating, expected) in [
            (None, None, None, EndpointReadiness::Ready),
            (Some(true), None, None, EndpointReadiness::Ready),
            (Some(false), None, None, EndpointReadiness::Unready),
            (Some(false), Some(true), Some(true), EndpointReadiness::Draining),
            (Some(false), Some(false), Some(true), EndpointReadiness::Stopped),
            (None, None, Some(true), EndpointReadiness::Draining),
            // publishNotReadyAddresses: the controller always reports the endpoint as ready.
            (Some(true), Some(false), Some(true), EndpointReadiness::Ready),
        ] {
            let conditions = Some(EndpointConditions { ready, serving, terminating });
            let endpoint = Endpoint { conditions, ..Endpoint::default() };
            assert_eq!(readiness(&endpoint), expected, "{ready:?} {serving:?} {terminating:?}");
        }
    }

    #[test]
    fn annotations_are_checked() {
        let mut annotated = slice(&["10.0.0.1"]);
        let mut annotate = |name: &str, value: &str| {
            annotated.metadata.annotations = Some(BTreeMap::from([(name.into(), value.into())]));
            let mut warnings = Vec::new();
            convert(&annotated, &ReadOptions::default(), &mut warnings).map(|record| (record, warnings))
        };
        let (record, _) = annotate(SIDECAR_PORT_ANNOTATION, "15006").expect("valid");
        assert_eq!((record.sidecar_port, record.service_account.as_str()), (Some(15006), "default"));
        let (record, _) = annotate(SERVICE_ACCOUNT_ANNOTATION, "reviews").expect("valid");
        assert_eq!((record.sidecar_port, record.service_account.as_str()), (None, "reviews"));
        for bad in ["0", "65536", "", "yes", "-1"] {
            assert!(annotate(SIDECAR_PORT_ANNOTATION, bad).is_err(), "{bad}");
        }
        assert!(annotate(SERVICE_ACCOUNT_ANNOTATION, "a/b").is_err());
    }

    #[test]
    fn api_server_size_limits_are_enforced() {
        let mut big = slice(&["10.0.0.1"]);
        big.endpoints = vec![big.endpoints[0].clone(); ENDPOINTS_PER_SLICE_MAX + 1];
        assert!(reduced(&big).expect_err("too many").reason.contains("use several slices"));
        assert!(reduced(&slice(&[])).is_err());
        let mut ports = slice(&["10.0.0.1"]);
        ports.ports = Some(vec![EndpointPort::default(); PORTS_PER_SLICE_MAX + 1]);
        assert!(reduced(&ports).is_err());
    }
}
