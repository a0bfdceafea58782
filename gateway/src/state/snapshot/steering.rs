//! The plan of an evacuation, and the problems with wishes for where calls go.

use isthmus_api as api;
use isthmus_federation::raft::protocol::STEERING;
use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::traffic::LocalityShare;
use isthmus_sources::{Kind, ObjectKey};

use super::GatewaySnapshot;

impl GatewaySnapshot {
    /// Compares the instances that `cluster` has of each of its exports with those that could take their calls. `None`
    /// if it is no member.
    pub(crate) fn evacuation_plan(&self, cluster: &ClusterName) -> Option<api::EvacuationPlan> {
        let evacuated = |cluster: &ClusterName| self.registry.evacuated().get(cluster).copied().unwrap_or(0);
        let takes_calls = |other: &&ClusterName| *other != cluster && evacuated(other) < 100;
        let members = self.registry.clusters();
        let service = |name: &ServiceName| {
            let others = self.registry.substitutes(cluster, name, &members).into_iter().filter(takes_calls);
            let ready_elsewhere = others.map(|other| self.ready_in(other, name)).fold(0, u32::saturating_add);
            api::EvacuatedService { service: name.clone(), ready: self.ready_in(cluster, name), ready_elsewhere }
        };
        let services = self.registry.exports_of(cluster).keys().map(service).collect();
        let plan = api::EvacuationPlan { cluster: cluster.clone(), evacuated_percent: evacuated(cluster), services };
        self.snapshot.is_member(cluster).then_some(plan)
    }

    /// The ready instances of a service in a cluster, whether or not this cluster imports it.
    fn ready_in(&self, cluster: &ClusterName, name: &ServiceName) -> u32 {
        if *cluster == self.config.cluster {
            return self.snapshot.offered.get(name).map_or(0, |capacity| capacity.ready);
        }
        let gateways = self.snapshot.clusters.get(cluster).into_iter().flat_map(|known| known.gateways.keys());
        let reports = gateways.filter_map(|id| self.peers.get(id)).filter(|peer| peer.reach == Reach::Up);
        reports.filter_map(|peer| Some(peer.services.get(name)?.ready)).max().unwrap_or(0)
    }

    /// Returns the DestinationRules that name a locality without a cluster, and the exports whose steering has to wait.
    pub(super) fn steering_problems(&self) -> Vec<api::Problem> {
        let catalog = &self.source.catalog;
        let localities =
            || self.snapshot.clusters.values().map(|cluster| &cluster.locality).chain([&self.config.locality]);
        let is_unknown = |share: &&LocalityShare| localities().all(|locality| share.rank(locality).is_none());
        let unknown = catalog.named_localities.iter().filter_map(|(rule, named)| {
            let LocalityShare { region, zone, .. } = named.iter().find(is_unknown)?;
            let place: Vec<&str> = region.iter().chain(zone).map(|label| label.as_str()).collect();
            let reason = format!(
                "localityLbSetting names {}, where the federation has no cluster: compare it with `isthmus cluster list`",
                place.join("/")
            );
            let key = ObjectKey { kind: Kind::DestinationRule, namespace: rule.namespace.clone(), name: rule.name.clone() };
            Some(api::Problem::about(key.to_string(), "warning", &reason))
        });
        let must_wait = !self.is_spoken(STEERING);
        let steering = must_wait.then(|| catalog.services.iter()).into_iter().flatten();
        let waiting = steering.filter(|(_, local)| local.settings.as_ref().is_some_and(|settings| settings.steers()));
        let reason =
            "its share, priority or cluster name has no effect until every gateway has version 0.3.0, and was heard";
        unknown
            .chain(waiting.map(|(name, _)| api::Problem::about(format!("service {name}"), "warning", reason)))
            .collect()
    }
}
