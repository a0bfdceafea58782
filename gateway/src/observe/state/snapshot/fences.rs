//! Fences, as the cause of what otherwise looks like an outage or a missing export.

use std::cmp::Reverse;
use std::time::Duration;

use isthmus_api::time::moment;
use isthmus_api::{Departed, Problem};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::outcome::Refusal;

use super::GatewaySnapshot;

/// The most fences that are named, newest first. Those of retired clusters stay for ever.
const NAMED_MAX: usize = 5;
/// The time for which reports about a service mention another cluster's fence: a week, as long as events are kept.
const NOTED_FOR: Duration = Duration::from_secs(7 * 24 * 3600);

/// A fence that keeps calls from a service. It omits the fence's reason, which is not for the service's team.
pub(crate) struct FenceEffect {
    pub(crate) cause: String,
    pub(crate) remedy: String,
}

impl GatewaySnapshot {
    /// Whether this cluster is fenced. Mostly a member says so, because the fence ends replication before it arrives.
    pub(crate) fn is_fenced(&self) -> bool {
        matches!(self.standing.refusal, Some(Refusal::Fenced { .. }))
            || self.fences().any(|fence| fence.cluster == self.config.cluster)
    }

    fn fences(&self) -> impl Iterator<Item = Departed> {
        self.departed().into_iter().filter(|departed| departed.fenced_because.is_some())
    }

    /// Returns the newest fences of other clusters.
    pub(super) fn fenced_clusters(&self) -> Vec<Departed> {
        let mut fences = Vec::from_iter(self.fences().filter(|fence| fence.cluster != self.config.cluster));
        fences.sort_by_key(|fence| Reverse(fence.at));
        fences.truncate(NAMED_MAX);
        fences
    }

    /// Returns the problem of a fenced cluster.
    pub(super) fn own_fence_problem(&self) -> Option<String> {
        self.is_fenced().then(|| Refusal::Fenced { cluster: self.config.cluster.clone() }.to_string())
    }

    /// Returns a notice for each fenced cluster. It is no warning, because an operator has ordered it.
    pub(super) fn fence_notices(&self) -> impl Iterator<Item = Problem> {
        self.fenced_clusters().into_iter().map(|Departed { cluster, fenced_because, by, at }| {
            let why = format!(
                "{by} fenced it at {} ({}), so its calls are refused and its exports are withdrawn. Only {}",
                moment(at),
                fenced_because.unwrap_or_default(),
                self.advise_unfencing(&cluster)
            );
            Problem::about(format!("cluster {cluster}"), "notice", &why)
        })
    }

    fn advise_unfencing(&self, cluster: &ClusterName) -> String {
        format!("if {cluster} can be trusted again: `{} cluster fence {cluster} --undo`", self.administrator_command())
    }

    /// Returns the effect of this cluster's own fence on its calls to other clusters.
    pub(crate) fn own_fence(&self) -> Option<FenceEffect> {
        let own = &self.config.cluster;
        self.is_fenced().then(|| FenceEffect {
            cause: format!("{own} is fenced, so it can neither call other clusters nor export to them"),
            remedy: format!(
                "have the fence lifted with `isthmus cluster fence {own} --undo` in an administrator cluster, or join \
                 with a new token"
            ),
        })
    }

    /// Returns the fence that may be why `service` has no export or no instance.
    pub(crate) fn fence_on(&self, service: &ServiceName) -> Option<FenceEffect> {
        // The registry forgets who exported a service, but its address shows that some cluster did.
        self.registry.vips().get(service)?;
        let exporters = self.registry.exports().get(service);
        if self.is_fenced() {
            let is_only_here =
                exporters.is_some_and(|offers| offers.iter().all(|(cluster, _)| *cluster == self.config.cluster));
            return self.own_fence().filter(|_| !is_only_here);
        }
        // A service of this cluster lacks its own export or instances, whatever a fence has withdrawn.
        if exporters.is_some() || self.source.catalog.services.contains_key(service) {
            return None;
        }
        let fences = self.recent_fences();
        let unfence = self.advise_unfencing(&fences.first()?.cluster);
        let remedy = format!("if {service} runs there, run and export it in another cluster; or, {unfence}");
        Some(FenceEffect { cause: describe_withdrawal(&fences)?, remedy })
    }

    /// Describes the fence that may be why a cluster is missing among the destinations of `service`.
    pub(super) fn fence_note(&self, service: &ServiceName) -> Option<String> {
        if let Some(fence) = self.fence_on(service) {
            return Some(fence.cause);
        }
        self.registry.exports().get(service)?;
        describe_withdrawal(&self.recent_fences())
    }

    fn recent_fences(&self) -> Vec<Departed> {
        let mut fences = self.fenced_clusters();
        fences.retain(|fence| self.now.since(fence.at) < NOTED_FOR);
        fences
    }
}

fn describe_withdrawal(fences: &[Departed]) -> Option<String> {
    let names = Vec::from_iter(fences.iter().map(|fence| fence.cluster.as_str())).join(", ");
    let verb = if fences.len() == 1 { "is" } else { "are" };
    (!fences.is_empty()).then(|| format!("{names} {verb} fenced, and a fence withdraws a cluster's exports"))
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;
    use std::time::SystemTime;

    use isthmus_model::registry::command::{Command, RegistryEntry};

    use super::*;
    use crate::observe::state::fixture::World;

    #[test]
    fn fence_is_blamed_for_a_missing_export_only_for_a_week_and_never_for_a_local_service() {
        let world = World::sample();
        let mut now = world.state.read(SystemTime::now().into());
        let service: ServiceName = "shop/reviews".parse().expect("valid");
        let fence = Command::Fence { cluster: "us-west".parse().expect("valid"), why: "stolen".to_owned() };
        for command in [fence, Command::WithdrawExport { service: service.clone() }] {
            let entry = RegistryEntry::new(now.config.cluster.clone(), now.now, command);
            Arc::make_mut(&mut now.registry).apply(&entry).expect("accepted");
        }
        assert!(now.fence_on(&service).is_none(), "this cluster has the service");

        Arc::make_mut(&mut now.source).catalog = Arc::default();
        assert!(now.fence_on(&service).is_some());
        now.now = now.now.saturating_add(NOTED_FOR);
        assert!(now.fence_on(&service).is_none());
    }
}
