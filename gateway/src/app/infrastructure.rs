//! Collects the addresses of gateways, nodes and address ranges, to which no host name of an instance may lead.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use isthmus_config::{GatewayConfig, is_loopback};
use isthmus_model::catalog::host_access::ClusterInfrastructure;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::Registry;
use isthmus_resolver::machine_addresses;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::inputs::SharedWatch;
use crate::kube::{InPod, Networks};
use crate::peering::paths::publish_if_changed;

/// Follows these addresses until `shutdown`.
pub(super) fn watch_infrastructure(
    config: Arc<GatewayConfig>,
    mut registry: SharedWatch<Registry>,
    pod: Option<&InPod>,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> SharedWatch<ClusterInfrastructure> {
    let mut networks = pod.map_or_else(|| watch::Sender::default().subscribe(), |pod| pod.networks.clone());
    let read = move |registry: &mut SharedWatch<Registry>, networks: &mut watch::Receiver<Networks>| {
        let registry = registry.borrow_and_update().clone();
        let networks = networks.borrow_and_update().clone();
        collect(&config, &registry, networks, machine_addresses)
    };
    let (publish, infrastructure) = watch::channel(Arc::new(read(&mut registry, &mut networks)));
    let following = async move {
        loop {
            tokio::select! {
                Ok(()) = registry.changed() => {}
                Ok(()) = networks.changed() => {}
                else => return,
            }
            publish_if_changed(&publish, read(&mut registry, &mut networks));
        }
    };
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(following));
    infrastructure
}

fn collect(
    config: &GatewayConfig,
    registry: &Registry,
    networks: Networks,
    machine_addresses: impl FnOnce() -> Vec<IpAddr>,
) -> ClusterInfrastructure {
    let listeners = config.listen.all().map(|(_, listener)| listener);
    let own = listeners.into_iter().chain(config.advertised_addresses());
    let mut infrastructure = ClusterInfrastructure {
        allows_loopback: is_loopback(config.listen.east_west.ip()),
        gateways: own.map(|address| address.ip()).collect(),
        nodes: networks.nodes,
        service_ranges: networks.services.into_iter().chain(config.vip_range).collect(),
        pod_ranges: networks.pods.into_iter().chain(config.pod_networks.keys().copied()).collect(),
        ..ClusterInfrastructure::default()
    };
    if listeners.iter().any(|listener| listener.ip().is_unspecified()) {
        infrastructure.gateways.extend(machine_addresses());
    }
    for (_, node) in registry.members() {
        let addresses =
            node.advertised.iter().filter_map(HostPort::address).chain([node.east_west]).chain(node.control);
        if node.cluster == config.cluster {
            infrastructure.gateways.extend(addresses.map(|address| address.ip()));
        } else {
            // The registry lacks their other ports, such as the forward proxy's. Most gateways have the same ones.
            let with_all_ports = |address: SocketAddr| {
                listeners.map(|listener| SocketAddr::new(address.ip(), listener.port())).into_iter().chain([address])
            };
            infrastructure.remote_gateways.extend(addresses.flat_map(with_all_ports));
        }
    }
    infrastructure
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::state::fixture::World;

    #[test]
    fn gateways_are_known_by_all_their_addresses_and_ports() {
        let world = World::sample();
        let registry = world.registry.lock().clone();
        let mut config = GatewayConfig::clone(&world.state.config);
        let machine = IpAddr::from([192, 0, 2, 2]);
        let known = |config: &GatewayConfig| collect(config, &registry, Networks::default(), || vec![machine]);
        assert!(!known(&config).gateways.contains(&machine), "the gateway does not listen there");
        assert!(known(&config).remote_gateways.iter().any(|address| address.port() == config.listen.egress.port()));

        config.listen.metrics.set_ip([0, 0, 0, 0].into());
        assert!(known(&config).gateways.contains(&machine));
    }
}
