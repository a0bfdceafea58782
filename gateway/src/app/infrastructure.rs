//! Collects the addresses of gateways, nodes and address ranges, to which no host name of an instance may lead.

use std::sync::Arc;

use isthmus_config::{GatewayConfig, is_loopback};
use isthmus_model::decision::host_access::ClusterInfrastructure;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::Registry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::inputs::SharedWatch;
use crate::kube::{InPod, Networks};
use crate::paths::publish_if_changed;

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
        collect(&config, &registry, networks)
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

fn collect(config: &GatewayConfig, registry: &Registry, networks: Networks) -> ClusterInfrastructure {
    let own = config.listen.all().into_iter().map(|(_, listener)| listener).chain(config.advertised_addresses());
    let mut infrastructure = ClusterInfrastructure {
        allows_loopback: is_loopback(config.listen.east_west.ip()),
        gateways: own.map(|address| address.ip()).collect(),
        nodes: networks.nodes,
        service_ranges: networks.services.into_iter().chain(config.vip_range).collect(),
        pod_ranges: networks.pods.into_iter().chain(config.pod_networks.keys().copied()).collect(),
        ..ClusterInfrastructure::default()
    };
    for (_, node) in registry.members() {
        let addresses =
            node.advertised.iter().filter_map(HostPort::address).chain([node.east_west]).chain(node.control);
        if node.cluster == config.cluster {
            infrastructure.gateways.extend(addresses.map(|address| address.ip()));
        } else {
            infrastructure.remote_gateways.extend(addresses);
        }
    }
    infrastructure
}
