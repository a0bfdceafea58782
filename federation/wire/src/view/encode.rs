//! Model to message. Infallible: the model is valid by construction.

use std::net::SocketAddr;

use isthmus_model::health::{Reach, ReplicaFreshness};
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_model::service::selection::VariantId;
use isthmus_model::service::{AppProtocol, ClusterTrust, Endpoint, ServicePort};
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{GatewayEndpoint, InstancesByCluster, Members, RemoteBackend, RemoteCluster, Service, View};

use super::decode::RemoteClusters;
use super::{export_to, options, residency, routes, steering, traffic};
use crate::{control, instances, sidecars};

pub(super) fn clusters(clusters: &RemoteClusters) -> control::Clusters {
    control::Clusters { clusters: clusters.values().map(|record| cluster(record)).collect() }
}

fn cluster(cluster: &RemoteCluster) -> control::Cluster {
    control::Cluster {
        name: cluster.name.to_string(),
        locality: cluster.locality.to_string(),
        is_untrusted: cluster.trust != ClusterTrust::Trusted,
        is_self_named: cluster.trust == ClusterTrust::SelfNamed,
        gateways: cluster.gateways.iter().map(|(node, record)| gateway_endpoint(node, record)).collect(),
    }
}

fn gateway_endpoint(node: &NodeId, gateway: &GatewayEndpoint) -> control::Gateway {
    let reach = match gateway.reach {
        Reach::Unknown => control::Reach::Unknown,
        Reach::Up => control::Reach::Up,
        Reach::Down => control::Reach::Down,
    };
    control::Gateway {
        node: *node,
        name: gateway.name.to_string(),
        east_west: gateway.east_west.to_string(),
        is_indirect: gateway.is_indirect,
        is_refusing: gateway.is_refusing,
        fallbacks: gateway.fallbacks.iter().map(ToString::to_string).collect(),
        reach: reach.into(),
        lacks_health_stream: !gateway.has_health_stream,
        supports_affinity: true,
        can_select_sidecar: true,
    }
}

pub(super) fn roots(view: &View) -> control::Roots {
    control::Roots {
        der: view.roots.to_vec(),
        denied: view.denied.iter().map(|key| key.0.to_vec()).collect(),
        departures: view.departures.iter().map(departure).collect(),
        restored_at: view.epoch.restored_at.0,
        revision: view.epoch.revision,
    }
}

fn departure((cluster, at): (&ClusterName, &UnixMillis)) -> control::Departure {
    control::Departure { cluster: cluster.to_string(), at: at.0 }
}

pub(super) fn control_ports(ports: &[SocketAddr]) -> control::ControlPorts {
    control::ControlPorts { addresses: ports.iter().map(ToString::to_string).collect() }
}

pub(super) fn replica_freshness(agreement: &ReplicaFreshness) -> control::Agreement {
    control::Agreement {
        leader: agreement.leader.as_ref().map(ToString::to_string).unwrap_or_default(),
        // Zero means "not stale", so the Unix epoch itself is sent as 1 ms.
        stale_since: agreement.stale_since.map_or(0, |at| at.0.max(1)),
    }
}

/// Encodes a service. The pattern has no `..`, so that a new field cannot be forgotten.
pub(super) fn service(service: &Service) -> control::Service {
    let Service {
        name,
        vip,
        cluster_ips,
        named_clusters,
        ports,
        contested_ports,
        federated,
        exported_here,
        export_to,
        is_private,
        endpoints,
        remotes,
        confinement,
        traffic,
        routes,
        headless,
        options,
        portable_affinity,
        is_terminating,
        steering,
        // `counts_endpoint` and `known_subsets` read these.
        in_transition: _,
        subsets: _,
        // Only gateways use these.
        host_addresses: _,
        consumer_routes: _,
        consumer_traffic: _,
        aliased_instances: _,
        // Only the copies that a data plane derives use these.
        instance: _,
        alias: _,
        alternatives: _,
        diverted: _,
        balancing: _,
        subset: _,
    } = service;

    control::Service {
        name: name.to_string(),
        vip: vip.map(|vip| vip.to_string()).unwrap_or_default(),
        ports: ports.iter().map(port).collect(),
        federated: *federated,
        exported_here: *exported_here,
        export_to: export_to.as_deref().map(export_to::encode),
        endpoints: endpoints.iter().map(|one| endpoint(service, one)).collect(),
        remotes: remotes.iter().map(remote).collect(),
        confinement: confinement.as_deref().map(residency::encode),
        traffic: traffic::encode(traffic),
        routes: routes::encode(routes),
        cluster_ips: cluster_ips.addresses.iter().map(ToString::to_string).collect(),
        headless: headless.as_ref().map(self::headless),
        has_portable_affinity: portable_affinity.is_some(),
        is_terminating: *is_terminating,
        contested_ports: contested_ports.iter().copied().map(u32::from).collect(),
        steering: steering.as_deref().map(steering::encode),
        named_clusters: named_clusters.iter().map(steering::encode_named_cluster).collect(),
        is_private: *is_private,
        subsets: service.known_subsets().iter().map(|(name, members)| subset(name, members)).collect(),
        ..options::encode(options)
    }
}

fn subset(name: &Label, subset: &Members) -> control::Subset {
    let elsewhere = subset.elsewhere.iter().map(|part| control::RemoteVariant {
        cluster: part.cluster.to_string(),
        variant: part.variant.map(|VariantId(id)| id),
        ready: part.capacity.ready,
        total: part.capacity.total,
    });
    control::Subset {
        name: name.to_string(),
        addresses: subset.addresses.iter().map(ToString::to_string).collect(),
        traffic: traffic::encode(&subset.traffic),
        elsewhere: elsewhere.collect(),
        confinement: subset.confinement.as_deref().map(residency::encode),
    }
}

fn headless(clusters: &InstancesByCluster) -> control::Headless {
    let clusters = clusters.iter().map(|(cluster, known)| control::ClusterInstances {
        cluster: cluster.to_string(),
        instances: instances::encode(known),
    });
    control::Headless { clusters: clusters.collect() }
}

pub(super) fn protocol(protocol: AppProtocol) -> control::AppProtocol {
    match protocol {
        AppProtocol::Tcp => control::AppProtocol::Tcp,
        AppProtocol::Http => control::AppProtocol::Http,
        AppProtocol::Http2 => control::AppProtocol::Http2,
        AppProtocol::Detect => control::AppProtocol::Detect,
    }
}

fn port(port: &ServicePort) -> control::Port {
    control::Port {
        name: port.name.as_ref().map(ToString::to_string).unwrap_or_default(),
        port: port.port.into(),
        protocol: protocol(port.protocol).into(),
    }
}

fn endpoint(service: &Service, endpoint: &Endpoint) -> control::Endpoint {
    control::Endpoint {
        address: endpoint.address.to_string(),
        ports: endpoint.ports.iter().map(|(service, app)| (u32::from(*service), u32::from(*app))).collect(),
        sidecar_port: endpoint.sidecar_port.map_or(0, u32::from),
        istio_ports: endpoint.istio_ports.iter().map(|port| u32::from(*port)).collect(),
        workload: endpoint.workload.to_string(),
        ready: endpoint.ready && endpoint.silent.is_empty(),
        secondary: !service.counts_endpoint(endpoint),
        place: endpoint.place.as_deref().unwrap_or_default().to_owned(),
        silent: endpoint.silent.iter().filter(|_| endpoint.ready).map(|port| u32::from(*port)).collect(),
    }
}

fn remote(remote: &RemoteBackend) -> control::Remote {
    control::Remote {
        cluster: remote.cluster.name.to_string(),
        ports: remote.ports.iter().map(|port| u32::from(*port)).collect(),
        identities: remote.identities.iter().map(ToString::to_string).collect(),
        gateway_terminates_tls: remote.gateway_terminates_tls,
        ready: remote.capacity.ready,
        total: remote.capacity.total,
        sidecars: sidecars::encode(&remote.sidecars),
    }
}
