//! Selects the services and clusters between which a comparison may move calls. Explicit operator configuration takes
//! precedence.

use super::Group;
use crate::decision::plan::{LocalityPlan, Priority, Upstream, uses_export_steering};
use crate::name::ClusterName;
use crate::service::TrafficClaim;
use crate::view::{ClusterSteering, Service};

/// The maximum number of clusters tried as failover targets, nearest first. If all of them are degraded, the fault is
/// not regional, so trying more would not help.
const RECEIVERS_MAX: usize = 4;

/// Returns the service including its alternative clusters, or `None` if failover by comparison does not apply to
/// `port`.
#[must_use]
pub fn service_to_compare(service: &Service, port: u16) -> Option<&Service> {
    let whole = service.with_alternatives();
    let policy = whole.traffic_policy(port);
    let is_compared = whole.options.has_brownout_failover
        && whole.remotes.len() + usize::from(!whole.endpoints.is_empty()) > 1
        && !(whole.options.has_session_affinity || policy.affinity.is_some() || policy.outliers.is_stated)
        && whole.locality_shares(port).len() < 2
        && !traffic_claims(whole, port).any(|claim| matches!(claim, TrafficClaim::Share(_)));
    is_compared.then_some(whole)
}

fn traffic_claims(service: &Service, port: u16) -> impl Iterator<Item = TrafficClaim> {
    let steering = service.steering().filter(|_| uses_export_steering(service, port)).into_iter();
    steering
        .flat_map(|steering| steering.own.iter().chain(steering.others.values()))
        .filter_map(|standing| standing.claim)
}

/// Whether any cluster exports the service with a failover priority, or a share of 0, that applies to `port`.
#[must_use]
pub fn has_priorities(service: &Service, port: u16) -> bool {
    traffic_claims(service, port).any(|claim| matches!(claim, TrafficClaim::Priority(_) | TrafficClaim::Share(0)))
}

fn cluster_steering(service: &Service, cluster: Option<&ClusterName>) -> ClusterSteering {
    service.steering().map(|steering| steering.for_cluster(cluster)).unwrap_or_default()
}

fn cluster_rank(service: &Service, port: u16, cluster: Option<&ClusterName>) -> u16 {
    TrafficClaim::rank(cluster_steering(service, cluster).claim.filter(|_| uses_export_steering(service, port)))
}

fn level_clusters(level: &Priority) -> impl Iterator<Item = Option<&ClusterName>> {
    level.destinations.iter().map(Upstream::cluster)
}

/// Returns the clusters to which `plan` assigns traffic.
fn serving_clusters(plan: &LocalityPlan) -> impl Iterator<Item = Option<&ClusterName>> {
    plan.levels.iter().filter(|level| level.share > 0).flat_map(level_clusters)
}

/// Returns the eligible failover targets in `plan`, nearest first. Standby and evacuated clusters are excluded.
#[must_use]
pub fn shift_targets(service: &Service, port: u16, plan: &LocalityPlan) -> Vec<Group> {
    let present = || {
        plan.levels
            .iter()
            .flat_map(level_clusters)
            .filter(|cluster| cluster_steering(service, *cluster).evacuated_permille == 0)
    };
    // The local cluster may keep its own calls regardless of its priority.
    let active = serving_clusters(plan).chain(present()).map(|cluster| cluster_rank(service, port, cluster)).min();
    let prefers_local = service.steering().is_some_and(|steering| steering.prefers_local);
    let mut found: Vec<Group> = Vec::new();
    for cluster in present()
        .filter(|cluster| Some(cluster_rank(service, port, *cluster)) == active || (prefers_local && cluster.is_none()))
    {
        if found.len() < RECEIVERS_MAX && found.iter().all(|known| known.as_ref() != cluster) {
            found.push(cluster.cloned());
        }
    }
    found
}
