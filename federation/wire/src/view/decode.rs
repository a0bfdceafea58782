//! Decodes protobuf messages into the model's types. Every list length is bounded and every string is parsed; the first
//! error rejects the whole message.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use isthmus_model::health::{Reach, ReplicaFreshness};
use isthmus_model::links::paths::STANDBY_PATHS_MAX;
use isthmus_model::name::locality::Locality;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::registry::departure::{DENIED_MAX, DEPARTED_MAX, DepartureTimes};
use isthmus_model::registry::{Epoch, NODES_MAX};
use isthmus_model::rules::subsets::SUBSETS_MAX;
use isthmus_model::service::selection::{VARIANTS_PER_SERVICE_MAX, VariantId};
use isthmus_model::service::{
    AppProtocol, Capacity, ClusterTrust, ENDPOINTS_PER_SERVICE_MAX, Endpoint, IDENTITIES_PER_EXPORT_MAX,
    PORTS_PER_SERVICE_MAX, ServicePort,
};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{
    BalancingRules, DerivedService, GatewayEndpoint, InstancesByCluster, Members, RemoteBackend, RemoteCluster,
    RemoteVariant, Service, Site,
};

use super::{
    CLUSTER_IPS_MAX, ROOT_BYTES_MAX, ROOTS_MAX, SERVICES_PER_VIEW_MAX, export_to, options, residency, routes, steering,
    traffic,
};
use crate::error::WireError;
use crate::{control, field, instances, sidecars};

/// The other member clusters by name, as in a view.
pub(super) type RemoteClusters = OrdMap<ClusterName, Arc<RemoteCluster>>;

/// Roots and denied keys, with the registry version that they come from.
pub(super) type DecodedTrust = (Arc<[Vec<u8>]>, Arc<BTreeSet<Digest>>, Epoch);

pub(super) fn roots(roots: &control::Roots) -> Result<DecodedTrust, WireError> {
    field::count("roots.der", roots.der.len(), ROOTS_MAX)?;
    for root in &roots.der {
        if root.len() > ROOT_BYTES_MAX {
            return Err(WireError::TooLong { field: "roots.der", length: root.len(), limit: ROOT_BYTES_MAX });
        }
    }
    field::count("roots.denied", roots.denied.len(), DENIED_MAX)?;
    let key = |key: &Vec<u8>| <[u8; 32]>::try_from(key.as_slice()).map(Digest);
    let denied = roots.denied.iter().map(key).collect::<Result<BTreeSet<_>, _>>();
    let denied = denied.map_err(|_| WireError::Key { field: "roots.denied" })?;
    let epoch = Epoch { restored_at: UnixMillis(roots.restored_at), revision: roots.revision };
    Ok((roots.der.clone().into(), Arc::new(denied), epoch))
}

pub(super) fn departures(roots: &control::Roots) -> Result<Arc<DepartureTimes>, WireError> {
    field::count("roots.departures", roots.departures.len(), DEPARTED_MAX)?;
    let mut departures = DepartureTimes::new();
    for departure in &roots.departures {
        departures.insert(field::name("roots.departures", &departure.cluster)?, UnixMillis(departure.at));
    }
    Ok(Arc::new(departures))
}

pub(super) fn control_ports(ports: &control::ControlPorts) -> Result<Arc<[SocketAddr]>, WireError> {
    field::count("control_ports.addresses", ports.addresses.len(), NODES_MAX)?;
    ports.addresses.iter().map(|address| field::socket_address("control_ports.addresses", address)).collect()
}

pub(super) fn unimported_services(record: &control::Unimported) -> Result<OrdMap<ServiceName, ()>, WireError> {
    field::count("unimported", record.services.len(), SERVICES_PER_VIEW_MAX)?;
    record.services.iter().map(|name| Ok((field::name::<ServiceName>("unimported", name)?, ()))).collect()
}

pub(super) fn replica_freshness(agreement: &control::Agreement) -> Result<ReplicaFreshness, WireError> {
    Ok(ReplicaFreshness {
        leader: optional(&agreement.leader, |leader| field::name("agreement.leader", leader))?,
        stale_since: (agreement.stale_since != 0).then_some(UnixMillis(agreement.stale_since)),
    })
}

/// Decodes the full list of clusters. Unchanged clusters keep their `Arc` from `known`, so that their services need not
/// be linked again.
pub(super) fn clusters(
    message: &control::Clusters,
    site: &Site,
    known: &RemoteClusters,
) -> Result<RemoteClusters, WireError> {
    field::count("clusters", message.clusters.len(), NODES_MAX)?;
    let mut clusters = RemoteClusters::new();
    for record in &message.clusters {
        let read = cluster(record, site)?;
        let shared = known.get(&read.name).filter(|known| ***known == read).cloned();
        let name = read.name.clone();
        if clusters.insert(name, shared.unwrap_or_else(|| Arc::new(read))).is_some() {
            return Err(duplicate("clusters.name", &record.name));
        }
    }
    Ok(clusters)
}

fn cluster(record: &control::Cluster, site: &Site) -> Result<RemoteCluster, WireError> {
    field::count("clusters.gateways", record.gateways.len(), NODES_MAX)?;
    let locality: Locality = field::name("clusters.locality", &record.locality)?;
    let mut gateways = BTreeMap::new();
    for record in &record.gateways {
        if gateways.insert(record.node, gateway_endpoint(record)?).is_some() {
            return Err(duplicate("clusters.gateways.node", &record.node.to_string()));
        }
    }
    let name = field::name("clusters.name", &record.name)?;
    let trust = match (record.is_untrusted, record.is_self_named) {
        (false, _) => ClusterTrust::Trusted,
        (true, false) => ClusterTrust::Untrusted,
        (true, true) => ClusterTrust::SelfNamed,
    };
    Ok(RemoteCluster { name, trust, proximity: site.locality.proximity(&locality), locality, gateways })
}

fn gateway_endpoint(record: &control::Gateway) -> Result<GatewayEndpoint, WireError> {
    let reach = match control::Reach::try_from(record.reach) {
        Ok(control::Reach::Unknown) => Reach::Unknown,
        Ok(control::Reach::Up) => Reach::Up,
        Ok(control::Reach::Down) => Reach::Down,
        Err(_) => return Err(unknown("clusters.gateways.reach", record.reach, control::Reach::Down.into())),
    };
    field::count("clusters.gateways.fallbacks", record.fallbacks.len(), STANDBY_PATHS_MAX)?;
    let fallbacks =
        record.fallbacks.iter().map(|address| field::socket_address("clusters.gateways.fallbacks", address));
    Ok(GatewayEndpoint {
        is_indirect: record.is_indirect,
        is_refusing: record.is_refusing,
        fallbacks: fallbacks.collect::<Result<_, _>>()?,
        name: field::name("clusters.gateways.name", &record.name)?,
        east_west: field::socket_address("clusters.gateways.east_west", &record.east_west)?,
        reach,
        has_health_stream: !record.lacks_health_stream,
    })
}

/// Reads a service and links its backends to `clusters`.
pub(super) fn service(record: &control::Service, site: &Site, clusters: &RemoteClusters) -> Result<Service, WireError> {
    let name: ServiceName = field::name("services.name", &record.name)?;
    field::count("services.ports", record.ports.len(), PORTS_PER_SERVICE_MAX)?;
    field::count("services.endpoints", record.endpoints.len(), ENDPOINTS_PER_SERVICE_MAX)?;
    field::count("services.remotes", record.remotes.len(), clusters.len())?;
    field::count("services.cluster_ips", record.cluster_ips.len(), CLUSTER_IPS_MAX)?;
    let cluster_ips = record.cluster_ips.iter().map(|address| field::address("services.cluster_ips", address));
    let cluster_ips: Arc<[IpAddr]> = cluster_ips.collect::<Result<_, _>>()?;
    field::count("services.contested_ports", record.contested_ports.len(), PORTS_PER_SERVICE_MAX)?;
    let contested = record.contested_ports.iter().map(|port| field::port("services.contested_ports", *port));
    let mut offering = BTreeSet::new();
    for remote in &record.remotes {
        if !offering.insert(&remote.cluster) {
            return Err(duplicate(
                "services.remotes.cluster",
                field::text("services.remotes.cluster", &remote.cluster)?,
            ));
        }
    }
    let service = Service {
        vip: optional(&record.vip, |vip| field::address("services.vip", vip))?,
        ports: record.ports.iter().map(port).collect::<Result<_, _>>()?,
        federated: record.federated,
        exported_here: record.exported_here,
        export_to: record.export_to.as_ref().map(export_to::decode).transpose()?,
        endpoints: record.endpoints.iter().map(endpoint).collect::<Result<_, _>>()?,
        remotes: record
            .remotes
            .iter()
            .map(|record| remote_backend(&name, record, clusters))
            .collect::<Result<_, _>>()?,
        confinement: record.confinement.as_ref().map(residency::decode).transpose()?,
        traffic: traffic::decode(record.traffic.as_ref())?,
        routes: routes::decode(&record.routes)?,
        cluster_ips: cluster_ips.into(),
        headless: record.headless.as_ref().map(headless).transpose()?,
        portable_affinity: record.has_portable_affinity.then(|| site.cluster.clone()),
        is_terminating: record.is_terminating,
        is_private: record.is_private,
        contested_ports: contested.collect::<Result<_, _>>()?,
        steering: record.steering.as_ref().map(steering::decode).transpose()?,
        named_clusters: steering::decode_named_clusters(&name, &record.named_clusters)?,
        options: options::decode(record)?,
        name,
        // `with_subsets` builds these below.
        subsets: Arc::default(),
        // Only gateways use these.
        in_transition: Vec::new(),
        host_addresses: Vec::new(),
        consumer_routes: Arc::default(),
        consumer_traffic: Arc::default(),
        aliased_instances: Arc::default(),
        // Only the copies that a data plane derives use these.
        instance: None,
        alias: None,
        alternatives: None,
        diverted: DerivedService::default(),
        balancing: BalancingRules::default(),
        subset: None,
    };
    field::count("services.subsets", record.subsets.len(), SUBSETS_MAX)?;
    let subsets = record.subsets.iter().map(subset).collect::<Result<BTreeMap<Label, Members>, WireError>>()?;
    Ok(service.with_subsets(&subsets))
}

fn headless(record: &control::Headless) -> Result<InstancesByCluster, WireError> {
    field::count("services.headless.clusters", record.clusters.len(), NODES_MAX)?;
    let read = |record: &control::ClusterInstances| {
        let cluster = field::name("services.headless.clusters.cluster", &record.cluster)?;
        Ok((cluster, instances::decode(&record.instances)?))
    };
    record.clusters.iter().map(read).collect()
}

pub(super) fn protocol(field: &'static str, value: i32) -> Result<AppProtocol, WireError> {
    match control::AppProtocol::try_from(value) {
        Ok(control::AppProtocol::Tcp) => Ok(AppProtocol::Tcp),
        Ok(control::AppProtocol::Http) => Ok(AppProtocol::Http),
        Ok(control::AppProtocol::Http2) => Ok(AppProtocol::Http2),
        Ok(control::AppProtocol::Detect) => Ok(AppProtocol::Detect),
        Err(_) => Err(unknown(field, value, control::AppProtocol::Detect.into())),
    }
}

fn subset(record: &control::Subset) -> Result<(Label, Members), WireError> {
    const ADDRESSES: &str = "services.subsets.addresses";
    field::count(ADDRESSES, record.addresses.len(), ENDPOINTS_PER_SERVICE_MAX)?;
    let addresses = record.addresses.iter().map(|address| field::address(ADDRESSES, address));
    let addresses = addresses.collect::<Result<_, _>>()?;
    let traffic = traffic::decode(record.traffic.as_ref())?;
    field::count("services.subsets.elsewhere", record.elsewhere.len(), NODES_MAX * VARIANTS_PER_SERVICE_MAX)?;
    let elsewhere = record.elsewhere.iter().map(|part| {
        Ok(RemoteVariant {
            cluster: field::name("services.subsets.elsewhere.cluster", &part.cluster)?,
            variant: part.variant.map(VariantId),
            capacity: Capacity { ready: part.ready, total: part.total },
        })
    });
    let confinement = record.confinement.as_ref().map(residency::decode).transpose()?;
    let members = Members { addresses, elsewhere: elsewhere.collect::<Result<_, WireError>>()?, traffic, confinement };
    Ok((field::name("services.subsets.name", &record.name)?, members))
}

fn port(record: &control::Port) -> Result<ServicePort, WireError> {
    Ok(ServicePort {
        name: optional(&record.name, |name| field::name("services.ports.name", name))?,
        port: field::port("services.ports.port", record.port)?,
        protocol: protocol("services.ports.protocol", record.protocol)?,
    })
}

fn endpoint(record: &control::Endpoint) -> Result<Endpoint, WireError> {
    const PORTS: &str = "services.endpoints.ports";
    const SILENT: &str = "services.endpoints.silent";
    const ISTIO: &str = "services.endpoints.istio_ports";
    field::count(PORTS, record.ports.len(), PORTS_PER_SERVICE_MAX)?;
    field::count(ISTIO, record.istio_ports.len(), PORTS_PER_SERVICE_MAX)?;
    field::count(SILENT, record.silent.len(), PORTS_PER_SERVICE_MAX)?;
    let ports =
        record.ports.iter().map(|(service, app)| Ok((field::port(PORTS, *service)?, field::port(PORTS, *app)?)));
    let sidecar_port = field::port("services.endpoints.sidecar_port", record.sidecar_port)?;
    Ok(Endpoint {
        address: field::address("services.endpoints.address", &record.address)?,
        ports: ports.collect::<Result<_, WireError>>()?,
        sidecar_port: (sidecar_port != 0).then_some(sidecar_port),
        istio_ports: record.istio_ports.iter().map(|port| field::port(ISTIO, *port)).collect::<Result<_, _>>()?,
        workload: field::name("services.endpoints.workload", &record.workload)?,
        ready: record.ready || !record.silent.is_empty(),
        secondary: record.secondary,
        unconfirmed: false,
        place: Some(record.place.as_str()).filter(|place| !place.is_empty()).map(Into::into),
        labels: None,
        silent: record.silent.iter().map(|port| field::port(SILENT, *port)).collect::<Result<_, _>>()?,
    })
}

fn remote_backend(
    service: &ServiceName,
    record: &control::Remote,
    clusters: &RemoteClusters,
) -> Result<RemoteBackend, WireError> {
    field::count("services.remotes.ports", record.ports.len(), PORTS_PER_SERVICE_MAX)?;
    field::count("services.remotes.identities", record.identities.len(), IDENTITIES_PER_EXPORT_MAX)?;
    let name: ClusterName = field::name("services.remotes.cluster", &record.cluster)?;
    let Some(cluster) = clusters.get(&name) else {
        return Err(WireError::UnknownCluster { service: service.clone(), cluster: name });
    };
    let ports = record.ports.iter().map(|port| field::port("services.remotes.ports", *port));
    let identities = record.identities.iter().map(|identity| field::name("services.remotes.identities", identity));
    Ok(RemoteBackend {
        cluster: cluster.clone(),
        ports: ports.collect::<Result<_, _>>()?,
        identities: identities.collect::<Result<_, _>>()?,
        gateway_terminates_tls: record.gateway_terminates_tls,
        capacity: Capacity { ready: record.ready, total: record.total },
        variant: None,
        sidecars: sidecars::decode(&record.sidecars)?,
    })
}

/// Parses an optional string field with `read`. An empty string is `None`.
pub(super) fn optional<T>(text: &str, read: impl FnOnce(&str) -> Result<T, WireError>) -> Result<Option<T>, WireError> {
    if text.is_empty() { Ok(None) } else { read(text).map(Some) }
}

fn duplicate(field: &'static str, value: &str) -> WireError {
    WireError::Duplicate { field, value: value.to_owned() }
}

fn unknown(field: &'static str, value: i32, limit: i32) -> WireError {
    WireError::OutOfRange { field, value: value.into(), limit: limit.into() }
}
