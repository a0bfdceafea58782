//! Selects the clusters to which a comparison may move calls.

use isthmus_model::name::ClusterName;
use isthmus_model::service::TrafficClaim;
use isthmus_model::view::{ClusterSteering, Service};

use super::Group;
use crate::plan::{LocalityPlan, Priority, Upstream};

/// The maximum number of clusters tried as failover targets, nearest first. If all of them are degraded, the fault is
/// not regional, so trying more would not help.
const TARGETS_MAX: usize = 4;

fn cluster_steering(service: &Service, cluster: Option<&ClusterName>) -> ClusterSteering {
    service.steering().map(|steering| steering.for_cluster(cluster)).unwrap_or_default()
}

/// Returns the cluster's rank in the failover order, lowest first.
fn cluster_rank(service: &Service, port: u16, cluster: Option<&ClusterName>) -> u16 {
    TrafficClaim::rank(service.claim_of(port, cluster))
}

fn level_clusters(level: &Priority) -> impl Iterator<Item = Option<&ClusterName>> {
    level.destinations.iter().map(Upstream::cluster)
}

/// Returns the clusters to which `plan` assigns traffic.
fn serving_clusters(plan: &LocalityPlan) -> impl Iterator<Item = Option<&ClusterName>> {
    plan.levels.iter().filter(|level| level.share > 0).flat_map(level_clusters)
}

/// Returns the clusters in `plan` that no evacuation affects, nearest first. A cluster may occur more than once.
fn unevacuated_clusters<'a>(
    service: &Service,
    plan: &'a LocalityPlan,
) -> impl Iterator<Item = Option<&'a ClusterName>> {
    let clusters = plan.levels.iter().flat_map(level_clusters);
    clusters.filter(move |cluster| cluster_steering(service, *cluster).evacuated_permille == 0)
}

/// Returns the eligible failover targets in `plan`, nearest first. Standby and evacuated clusters are excluded.
#[must_use]
pub fn shift_targets(service: &Service, port: u16, plan: &LocalityPlan) -> Vec<Group> {
    let available = serving_clusters(plan).chain(unevacuated_clusters(service, plan));
    let active_rank = available.map(|cluster| cluster_rank(service, port, cluster)).min();
    // The local cluster may keep its own calls regardless of its priority.
    let prefers_local = service.steering().is_some_and(|steering| steering.prefers_local);

    let mut targets: Vec<Group> = Vec::new();
    for cluster in unevacuated_clusters(service, plan) {
        let is_active = Some(cluster_rank(service, port, cluster)) == active_rank;
        let is_eligible = is_active || (prefers_local && cluster.is_none());
        let is_listed = targets.iter().any(|target| target.as_ref() == cluster);
        if is_eligible && !is_listed && targets.len() < TARGETS_MAX {
            targets.push(cluster.cloned());
        }
    }
    targets
}
