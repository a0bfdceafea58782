//! Answers questions about the federation's names. Pure: takes a view and a question, returns an [`DnsAnswer`].
//!
//! The names follow the multi-cluster DNS schema 1.0.0 (KEP-1645, specification.md). A name with names below it exists
//! even when it has no records itself: NODATA, not NXDOMAIN (RFC 8020). This applies to
//! `<cluster>.<service>.<namespace>.svc.clusterset.local` of a headless service, whose instances are below it; for
//! other services that name must not exist. Single clusters have their names outside that schema, below
//! `cluster.clusterset.local`.

use std::net::IpAddr;

use hickory_proto::rr::{LowerName, RecordType};
use isthmus_model::name::alias::CLUSTER_LABEL;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::service::headless::{InstanceName, NamedInstance};
use isthmus_model::view::{Coverage, Service, View};

/// The maximum length of a host name (RFC 1035 §2.3.4). An instance's name can exceed it, because four of its labels
/// are chosen by clusters.
const HOST_LEN_MAX: usize = 253;

/// The answer to a question.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum DnsAnswer {
    /// Neither under `clusterset.local` nor the reverse name of a virtual address: an upstream server may know the
    /// name.
    NotOurs,
    /// A query type that is never answered: zone transfers and other query-only types.
    Refused,
    /// The name does not exist.
    NxDomain,
    /// The name exists, without records of this type.
    NoData,
    /// The name exists or may exist, but its records are unknown here: SERVFAIL. An example is an exported service for
    /// which the cluster's range of virtual addresses is exhausted. NODATA would let clients cache our fault as a fact;
    /// after SERVFAIL a client retries, or asks another gateway.
    Unavailable,
    /// The name has records of this type.
    Records(AnswerData),
}

/// The content of an answer's records. Their owner is always the queried name.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AnswerData {
    /// The zone's SOA record.
    Soa,
    /// The zone's NS record.
    Ns,
    /// The name server's addresses of one family.
    Server(AddressFamily),
    /// The minimal answer to ANY (RFC 8482 §4.2): the name exists. Returning all records would mainly help
    /// amplification attacks.
    Exists,
    /// The version of the DNS schema.
    SchemaVersion,
    /// A service's virtual address, or its instances' addresses, as A or AAAA records.
    Addresses(Vec<IpAddr>),
    /// SRV records.
    Targets(Vec<SrvTarget>),
    /// A PTR record to a service's host name.
    Host(ServiceName),
}

/// The target of SRV records.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SrvTarget {
    /// The host name of a service or an instance.
    pub host: String,
    /// The host's address, for the additional section.
    pub address: IpAddr,
    /// The port numbers.
    pub ports: Vec<u16>,
}

/// The address family that a query asks for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddressFamily {
    /// IPv4: A records.
    V4,
    /// IPv6: AAAA records.
    V6,
}

/// Answers a question. `has_namespace` returns whether a namespace has any federated service. That needs an index over
/// all services, which the caller can keep between questions.
#[must_use]
pub fn answer(view: &View, has_namespace: impl FnOnce(&str) -> bool, name: &LowerName, kind: RecordType) -> DnsAnswer {
    if kind == RecordType::ANY {
        // The PTR lookup shows whether the name exists: it yields records or NODATA for every name that does.
        return match answer(view, has_namespace, name, RecordType::PTR) {
            DnsAnswer::Records(_) | DnsAnswer::NoData => DnsAnswer::Records(AnswerData::Exists),
            absent => absent,
        };
    }
    if is_query_only(kind) {
        return DnsAnswer::Refused;
    }
    let mut labels = name.iter().rev();
    if labels.next() != Some(b"local") || labels.next() != Some(b"clusterset") {
        return answer_reverse(view, name, kind);
    }
    let below: [Option<&[u8]>; 6] = std::array::from_fn(|_| labels.next());
    match below {
        [None, ..] => match kind {
            RecordType::SOA => DnsAnswer::Records(AnswerData::Soa),
            RecordType::NS => DnsAnswer::Records(AnswerData::Ns),
            RecordType::A => DnsAnswer::Records(AnswerData::Server(AddressFamily::V4)),
            RecordType::AAAA => DnsAnswer::Records(AnswerData::Server(AddressFamily::V6)),
            _ => DnsAnswer::NoData,
        },
        [Some(b"dns-version"), None, ..] if kind == RecordType::TXT => DnsAnswer::Records(AnswerData::SchemaVersion),
        [Some(b"dns-version" | b"svc"), None, ..] => DnsAnswer::NoData,
        [Some(b"svc"), Some(namespace), None, ..] => match std::str::from_utf8(namespace) {
            Ok(namespace) if has_namespace(namespace) => DnsAnswer::NoData,
            _ if view.coverage == Coverage::Complete => DnsAnswer::NxDomain,
            _ => DnsAnswer::Unavailable,
        },
        [Some(b"svc"), Some(namespace), Some(service), protocol, port, None] => {
            match federated_service(view, namespace, service) {
                Ok(service) => match protocol {
                    Some(cluster) if !cluster.starts_with(b"_") => answer_instance(view, service, cluster, port, kind),
                    _ => answer_service(view, service, protocol, port, kind),
                },
                Err(answer) => answer,
            }
        }
        [Some(first), cluster, namespace, service, None, _] if first == CLUSTER_LABEL.as_bytes() => {
            answer_cluster(view, has_namespace, [cluster, namespace, service], kind)
        }
        _ => DnsAnswer::NxDomain,
    }
}

/// Answers a query for `<service>.<namespace>.<cluster>` or for one of its parent domains.
fn answer_cluster(
    view: &View,
    has_namespace: impl FnOnce(&str) -> bool,
    labels: [Option<&[u8]>; 3],
    kind: RecordType,
) -> DnsAnswer {
    let [cluster, namespace, service] =
        labels.map(|label| label.map(|bytes| std::str::from_utf8(bytes).unwrap_or_default()));
    let Some(cluster) = cluster else { return DnsAnswer::NoData };
    let (Some(namespace), Some(service)) = (namespace, service) else {
        let exists =
            cluster.parse().is_ok_and(|cluster| view.is_member(&cluster)) && namespace.is_none_or(has_namespace);
        return if exists { DnsAnswer::NoData } else { DnsAnswer::NxDomain };
    };
    let service = match federated_service(view, namespace.as_bytes(), service.as_bytes()) {
        Ok(service) => service,
        Err(answer) => return answer,
    };
    let Some(named) = service.named_cluster(cluster) else { return DnsAnswer::NxDomain };
    match (named.vip, &service.headless) {
        (Some(vip), _) => answer_addresses(std::iter::once(vip), kind),
        (None, Some(_)) => {
            let there = view.distinct_instances(service).filter(|(of, _)| **of == named.cluster);
            answer_addresses(there.map(|(_, instance)| instance.address), kind)
        }
        (None, None) if matches!(kind, RecordType::A | RecordType::AAAA) => DnsAnswer::Unavailable,
        (None, None) => DnsAnswer::NoData,
    }
}

/// Whether `kind` is OPT, or one of the types 128 to 255, which RFC 6895 §3.1 reserves for queries (AXFR, IXFR, TSIG,
/// …).
fn is_query_only(kind: RecordType) -> bool {
    kind == RecordType::OPT || (128..=255).contains(&u16::from(kind))
}

/// Returns the federated service with this name, or else the answer to give: NXDOMAIN, or SERVFAIL if the view is
/// partial and may lack the service.
fn federated_service<'a>(view: &'a View, namespace: &[u8], name: &[u8]) -> Result<&'a Service, DnsAnswer> {
    let label = |bytes| std::str::from_utf8(bytes).ok()?.parse::<Label>().ok();
    let (Some(namespace), Some(name)) = (label(namespace), label(name)) else { return Err(DnsAnswer::NxDomain) };
    let name = ServiceName { namespace, name };
    match (view.services.get(&name), &view.coverage) {
        (Some(service), _) if service.federated => Ok(service),
        (None, Coverage::Partial { absent, .. }) if !absent.contains(&name) => Err(DnsAnswer::Unavailable),
        _ => Err(DnsAnswer::NxDomain),
    }
}

/// Answers for `<service>`, `<protocol>.<service>` or `<port>.<protocol>.<service>`.
fn answer_service(
    view: &View,
    service: &Service,
    protocol: Option<&[u8]>,
    port: Option<&[u8]>,
    kind: RecordType,
) -> DnsAnswer {
    let wanted: Option<&[u8]> = match (protocol, port) {
        (None, _) => None,
        (Some(b"_tcp"), None) if named_ports(service, None).next().is_some() => return DnsAnswer::NoData,
        (Some(b"_tcp"), Some([b'_', port @ ..])) if named_ports(service, Some(port)).next().is_some() => Some(port),
        _ => return DnsAnswer::NxDomain,
    };
    let targets = match (&service.headless, service.vip) {
        // Without Kubernetes, a headless service also has a virtual address.
        (headless, Some(vip)) if headless.is_none() || kind != RecordType::SRV => {
            vec![SrvTarget { host: service.name.host(), address: vip, ports: named_ports(service, wanted).collect() }]
        }
        (Some(_), _) => {
            let target = |(cluster, instance): (&ClusterName, &NamedInstance)| SrvTarget {
                host: instance_host(service, cluster, instance),
                address: instance.address,
                ports: named_ports(service, wanted).filter_map(|port| instance.ports.get(&port).copied()).collect(),
            };
            view.distinct_instances(service).map(target).collect()
        }
        (None, _) => match kind {
            RecordType::A | RecordType::AAAA if wanted.is_none() => return DnsAnswer::Unavailable,
            RecordType::SRV if named_ports(service, wanted).next().is_some() => return DnsAnswer::Unavailable,
            _ => return DnsAnswer::NoData,
        },
    };
    match kind {
        RecordType::SRV => {
            let is_valid = |target: &SrvTarget| !target.ports.is_empty() && target.host.len() <= HOST_LEN_MAX;
            let targets: Vec<SrvTarget> = targets.into_iter().filter(is_valid).collect();
            if targets.is_empty() { DnsAnswer::NoData } else { DnsAnswer::Records(AnswerData::Targets(targets)) }
        }
        _ if wanted.is_none() => answer_addresses(targets.iter().map(|target| target.address), kind),
        _ => DnsAnswer::NoData,
    }
}

/// Answers for `<cluster>.<service>` or `<hostname>.<cluster>.<service>`.
fn answer_instance(
    view: &View,
    service: &Service,
    cluster: &[u8],
    hostname: Option<&[u8]>,
    kind: RecordType,
) -> DnsAnswer {
    let is_meant = |(of, instance): &(&ClusterName, &NamedInstance)| {
        of.as_str().as_bytes() == cluster && hostname.is_none_or(|name| instance.hostname.as_str().as_bytes() == name)
    };
    let found: Vec<IpAddr> =
        view.distinct_instances(service).filter(is_meant).map(|(_, instance)| instance.address).collect();
    match hostname {
        _ if found.is_empty() => DnsAnswer::NxDomain,
        Some(_) => answer_addresses(found.into_iter(), kind),
        None => DnsAnswer::NoData,
    }
}

pub(crate) fn instance_host(service: &Service, cluster: &ClusterName, instance: &NamedInstance) -> String {
    let hostname = instance.hostname.clone();
    let cluster = cluster.clone();
    let service = service.name.clone();
    InstanceName { hostname, cluster, service }.host()
}

/// Answers with the addresses of the queried family.
fn answer_addresses(candidates: impl Iterator<Item = IpAddr>, kind: RecordType) -> DnsAnswer {
    let of_kind: Vec<IpAddr> = match kind {
        RecordType::A => candidates.filter(IpAddr::is_ipv4).collect(),
        RecordType::AAAA => candidates.filter(IpAddr::is_ipv6).collect(),
        _ => Vec::new(),
    };
    if of_kind.is_empty() { DnsAnswer::NoData } else { DnsAnswer::Records(AnswerData::Addresses(of_kind)) }
}

/// Returns the numbers of a service's named ports, restricted to the name `wanted` if given. Unnamed ports have no SRV
/// record.
fn named_ports<'a>(service: &'a Service, wanted: Option<&'a [u8]>) -> impl Iterator<Item = u16> + 'a {
    let matches = move |name: &Label| wanted.is_none_or(|wanted| name.as_str().as_bytes() == wanted);
    service.offered_ports().filter(move |port| port.name.as_ref().is_some_and(matches)).map(|port| port.port)
}

/// Answers for the reverse name of a virtual address. Every other reverse name is [`DnsAnswer::NotOurs`].
fn answer_reverse(view: &View, name: &LowerName, kind: RecordType) -> DnsAnswer {
    if kind != RecordType::PTR || name.iter().next_back() != Some(b"arpa") {
        return DnsAnswer::NotOurs;
    }
    let Ok(network) = name.parse_arpa_name() else { return DnsAnswer::NotOurs };
    let service = view.vips.get(&network.addr()).and_then(|service| view.services.get(service));
    match service {
        Some(service)
            if service.vip == Some(network.addr())
                && service.federated
                && network.prefix_len() == network.max_prefix_len() =>
        {
            DnsAnswer::Records(AnswerData::Host(service.name.clone()))
        }
        _ => DnsAnswer::NotOurs,
    }
}

#[cfg(test)]
mod tests;
