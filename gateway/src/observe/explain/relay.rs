//! Finds the calls that need a lost cluster as their relay. The dry run cannot, because that relay still works.

use std::collections::BTreeSet;

use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::rules::http::{RouteAction, RouteBackend};
use isthmus_model::view::{RemoteBackend, Service};

use super::StepResult::{self, Bad, Untried};
use super::{Facts, listed};

impl Facts<'_> {
    /// Returns the clusters that get a share of calls like the explained one.
    pub(super) fn serving_clusters(&self) -> BTreeSet<ClusterName> {
        let names = self.dry_run_result.iter().flat_map(|result| &result.serving_clusters);
        names.filter_map(|name| name.parse().ok()).collect()
    }

    /// Returns a finding if the lost cluster is the only way to all clusters that would serve one of the backends.
    pub(super) fn check_relays(&self) -> Option<StepResult> {
        let lost = self.asked.without.as_ref()?;
        let serving = self.serving_clusters();
        let is_cut_off = |cluster: &&ClusterName| self.now.sole_relay_to(cluster) == Some(lost);
        let is_for_one_cluster = self.asked.host.as_ref().is_some_and(|host| *host != self.asked.to.host());

        self.routed_services().into_iter().find_map(|service| {
            let ready = self.ready_clusters(service).filter(|cluster| *cluster != lost);
            let candidates = ready.filter(|cluster| !is_for_one_cluster || serving.contains(*cluster));
            let (cut_off, reached): (Vec<_>, Vec<_>) = candidates.partition(is_cut_off);
            let serves = |cluster: &&ClusterName| serving.contains(*cluster);
            if !cut_off.iter().any(serves) || reached.iter().any(serves) {
                return None;
            }

            let cut_off = listed(cut_off.iter());
            let text = format!("{} reaches {cut_off} only through {lost}", self.own_cluster());
            if reached.is_empty() {
                let remedy = format!(
                    "open a direct path to {cut_off}, or add a second relay that both can dial: see docs/how-to/nat.md"
                );
                return Some(Bad(text, remedy));
            }
            Some(Untried(format!("{text}; the calls would go on to {}, which was not tried", listed(reached.iter()))))
        })
    }

    /// Returns the services or subsets among which the call's rule chooses, or else the called service.
    fn routed_services(&self) -> Vec<&Service> {
        let Some(RouteAction::Forward(backends)) = self.applied_rule().map(|rule| rule.action) else {
            return Vec::from_iter(self.called());
        };
        let find = |backend: &RouteBackend| {
            let service = self.now.snapshot.services.get(&backend.service)?;
            Some(&**backend.subset.as_ref().and_then(|name| service.subsets.get(name)).unwrap_or(service))
        };
        backends.iter().filter(|backend| backend.weight > 0).filter_map(find).collect()
    }

    fn ready_clusters<'a>(&'a self, service: &'a Service) -> impl Iterator<Item = &'a ClusterName> {
        let is_up = |remote: &RemoteBackend| remote.cluster.gateways.values().any(|one| one.reach != Reach::Down);
        let remotes = service.remotes.iter().filter(move |remote| remote.capacity.ready > 0 && is_up(remote));
        let has_own = service.endpoints.iter().any(|endpoint| endpoint.has_healthy_port());
        has_own.then(|| self.own_cluster()).into_iter().chain(remotes.map(|remote| &remote.cluster.name))
    }
}
