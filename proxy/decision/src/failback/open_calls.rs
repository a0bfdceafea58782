//! Failback of open calls: a connection or stream that has failed over to a standby ends when the active site is back.
//! Otherwise a pool would write to the standby for good, while new connections write to the active site.
//!
//! A change of priorities is no failover, and ends no call.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{Service, Steering, View};

/// How long the active site must have been back without interruption. A site that flaps ends no call.
pub const ACTIVE_SITE_STABLE_AFTER: Duration = Duration::from_secs(30);
/// The time after the active site's return at which a call ends even if it awaits an answer.
pub const FAILBACK_DEADLINE: Duration = Duration::from_secs(300);

/// The priorities of a service's clusters when a call opened.
#[derive(Clone, Debug)]
pub struct OpeningPriorities(Option<Arc<Steering>>);

impl OpeningPriorities {
    /// Records the priorities of `service`. `None` if a call to it cannot be at a standby: no export has a priority or
    /// a share, or the call names a pod or a cluster.
    #[must_use]
    pub fn of(service: &Service) -> Option<Self> {
        let may_fail_over = service.options.standby_connections.is_some() && service.is_split_across_clusters();
        may_fail_over.then(|| Self(service.steering.clone()))
    }

    /// Lists the clusters of the present `service` that a call in `cluster` has skipped, best first, whether or not
    /// they are healthy. `None` is the local cluster.
    ///
    /// A cluster that has moved ahead since the opening was not skipped: a change of priorities is no failover. One
    /// whose export was missing then was, as after a drain. An evacuated cluster is not listed until that has ended.
    #[must_use]
    pub fn skipped_sites<'a>(
        &self,
        service: &'a Service,
        port: u16,
        cluster: Option<&ClusterName>,
    ) -> Vec<Option<&'a ClusterName>> {
        let Some(steering) = service.steering().filter(|_| service.uses_export_steering(port)) else {
            return Vec::new();
        };
        let remotes = service.remotes.iter().filter(|remote| remote.ports.contains(&port));
        let has_local = service.has_local_offer();
        let uncallable = service.confinement.iter().flat_map(|confinement| &confinement.active_sites);
        let others = remotes.map(|remote| &remote.cluster.name).chain(uncallable);
        let mut sites: Vec<_> = others.map(Some).chain(has_local.then_some(None)).collect();
        let is_preferred = cluster.is_none() && steering.prefers_local;
        if is_preferred || !sites.contains(&cluster) {
            return Vec::new();
        }

        let is_ahead = |by: &Steering, site: Option<&ClusterName>| rank(by, site) < rank(by, cluster);
        sites.retain(|site| {
            is_ahead(steering, *site)
                && self.0.as_deref().is_none_or(|then| is_ahead(then, *site))
                && steering.for_cluster(*site).evacuated_permille == 0
        });
        sites.sort_by_key(|site| rank(steering, *site));
        // A subset has a backend for each variant of a cluster.
        sites.dedup();
        sites
    }
}

/// Whether `cluster` is closed to new calls for one of the `skipped` sites that this cluster may not call, and which
/// is known to be up. No probe can reach such a site. Its silence closes the standby too, but ends no call.
#[must_use]
pub fn is_uncallable_site_back(
    view: &View,
    service: &Service,
    cluster: Option<&ClusterName>,
    skipped: &[Option<&ClusterName>],
) -> bool {
    let Some(confinement) = service.confinement.as_ref().filter(|by| by.is_closed(cluster)) else { return false };
    let uncallable = skipped.iter().flatten().filter(|site| confinement.active_sites.contains(**site));
    let mut gateways = uncallable.filter_map(|site| view.clusters.get(*site)).flat_map(|site| site.gateways.values());
    gateways.any(|gateway| gateway.has_health_stream)
}

fn rank(steering: &Steering, cluster: Option<&ClusterName>) -> u16 {
    TrafficClaim::rank(steering.for_cluster(cluster).claim)
}
