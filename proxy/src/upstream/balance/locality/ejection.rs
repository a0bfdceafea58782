//! Limits ejections for errors, because the requests themselves may cause the errors, on all instances alike.

use std::sync::Arc;

use isthmus_decision::comparison::scope;
use isthmus_model::rules::traffic::OutlierDetection;
use isthmus_model::view::Service;
use tokio::time::Instant;

use super::PortBalancer;

/// How ejections for errors are limited for one service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum EjectionLimit {
    /// Ejections shift traffic only among a cluster's instances, and do not lower the cluster's health. Only the
    /// comparison of clusters moves calls between clusters.
    WithinCluster,
    /// An ejection may cause failover to a standby, so only a destination that fails all calls is ejected.
    OnlyDead,
    /// The policy's share of all destinations: Istio's `maxEjectionPercent`.
    Share,
}

impl EjectionLimit {
    pub(super) fn for_service_port(service: &Service, port: u16) -> Self {
        if scope::has_priorities(service, port) && !service.traffic_policy(port).outliers.is_stated {
            Self::OnlyDead
        } else if service.steering().is_none() && scope::service_to_compare(service, port).is_some() {
            Self::WithinCluster
        } else {
            Self::Share
        }
    }
}

impl PortBalancer {
    /// Whether one more ejection would exceed [`EjectionLimit::Share`].
    pub(super) fn is_at_ejection_limit(&self, policy: &OutlierDetection, now: Instant) -> bool {
        let targets = self.targets.lock();
        let all = || targets.values().filter(|target| !target.is_gateway());
        let ejected = all().filter(|target| !target.is_usable(now)).count() as u64;
        // Count only the usable targets that a load-balancing plan still references. Ejected targets are never in a
        // plan, so all of them are counted.
        let planned = all().filter(|target| target.is_usable(now) && Arc::strong_count(target) > 1).count() as u64;
        (ejected + 1) * 1_000 > u64::from(policy.share_max_permille) * (ejected + planned)
    }
}
