//! Names the clusters whose health a gateway needs at once, because a service's calls go there or would go there next.

use std::collections::BTreeSet;
use std::sync::Arc;

use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::service::Capacity;
use isthmus_model::view::{RemoteBackend, Service};

use super::plan;

/// The number of failover clusters that are watched per service, in addition to the clusters that serve its calls.
const FAILOVER_CLUSTERS_MAX: usize = 3;

/// Returns the clusters to watch for a called service: the first clusters in its failover order, and a few clusters
/// with no gateway known to be up. Active sites that data residency excludes are watched too, because only a current
/// report opens their standby.
#[must_use]
pub fn failover_clusters(service: &Service) -> BTreeSet<ClusterName> {
    let of_subsets = service.subsets.values().flat_map(|subset| &subset.confinement);
    let active_sites: BTreeSet<&ClusterName> =
        service.confinement.iter().chain(of_subsets).flat_map(|confinement| &confinement.active_sites).collect();

    let mut clusters = callable_failover_clusters(service);
    clusters.extend(active_sites.into_iter().take(FAILOVER_CLUSTERS_MAX).cloned());
    clusters
}

fn callable_failover_clusters(service: &Service) -> BTreeSet<ClusterName> {
    if service.remotes.len() <= FAILOVER_CLUSTERS_MAX {
        return service.remotes.iter().map(|remote| remote.cluster.name.clone()).collect();
    }
    let has_no_gateway_up =
        |remote: &&RemoteBackend| !remote.cluster.gateways.values().any(|gateway| gateway.reach == Reach::Up);
    let recovered = |remote: &RemoteBackend| {
        let mut remote = RemoteBackend { capacity: Capacity { ready: 1, total: 1 }, ..remote.clone() };
        Arc::make_mut(&mut remote.cluster).gateways.values_mut().for_each(|gateway| gateway.reach = Reach::Up);
        remote
    };
    let if_recovered = Service {
        remotes: service.remotes.iter().filter(has_no_gateway_up).map(recovered).collect(),
        ..service.clone()
    };
    [service, &if_recovered].into_iter().flat_map(first_failover_clusters).collect()
}

fn first_failover_clusters(service: &Service) -> BTreeSet<ClusterName> {
    let mut clusters = BTreeSet::new();
    let levels = service.ports.iter().flat_map(|port| plan(service, port.port, None, |_| true).levels);
    for destination in levels.flat_map(|level| level.destinations) {
        clusters.extend(destination.cluster().cloned());
        if clusters.len() == FAILOVER_CLUSTERS_MAX {
            break;
        }
    }
    clusters
}
