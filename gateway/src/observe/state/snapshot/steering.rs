//! The effects of a cluster's evacuation or loss, and the problems with traffic steering settings.

use std::collections::BTreeSet;

use isthmus_api as api;
use isthmus_config::CatalogSource;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::exports::ExportsByCluster;
use isthmus_model::rules::traffic::LocalityShare;
use isthmus_model::service::TrafficClaim;
use isthmus_sources::{ObjectKey, ObjectKind};

use super::GatewaySnapshot;
use super::paths::RelayDependencies;

/// The most services with a closed standby that are reported, and the most clusters that such a report names.
const CLOSED_STANDBYS_MAX: usize = 100;
const LISTED_CLUSTERS_MAX: usize = 20;

impl GatewaySnapshot {
    /// For each export of `cluster`, compares its ready instances with the instances elsewhere that could take over the
    /// calls. Returns `None` if `cluster` is not a member.
    pub(crate) fn evacuation_plan(&self, cluster: &ClusterName) -> Option<api::EvacuationPlan> {
        let evacuated = |cluster: &ClusterName| self.registry.evacuated_clusters().get(cluster).copied().unwrap_or(0);
        let members = self.registry.clusters();
        let services = self.export_capacity_without(cluster, &members, |other| evacuated(other) < 100);

        let is_confined = |name: &&ServiceName| {
            let mut others = self.registry.substitute_exporters(cluster, name, &members).into_iter();
            others.any(|other| !self.residency_allows_move(name, cluster, other))
        };
        let stranded = services.iter().filter(|one| one.ready_elsewhere == 0).map(|one| &one.service);
        let confined = stranded.filter(is_confined).cloned().collect();

        let plan = api::EvacuationPlan {
            cluster: cluster.clone(),
            evacuated_percent: evacuated(cluster),
            services,
            confined,
            overloads: Vec::new(),
        };
        self.snapshot.is_member(cluster).then_some(plan)
    }

    /// Returns, for each cluster with ready instances or indispensable relays, the exports that its loss would leave
    /// unavailable or overloaded.
    pub(crate) fn cluster_loss_impacts(&self) -> Vec<api::ClusterLoss> {
        let members = self.registry.clusters();
        let relays = RelayDependencies::of(self);
        let loss = |cluster: &&ClusterName| {
            let only_through = self.exports_behind_relays(cluster, &relays);
            // Include evacuated clusters, because they take calls again when no other cluster is left.
            let is_reached = |other: &ClusterName| !relays.is_cut_off(cluster, &self.config.cluster, other);
            let mut services = self.export_capacity_without(cluster, &members, is_reached);
            services.retain(|one| one.ready > 0);
            let is_lost =
                |one: &&api::EvacuatedService| one.ready_elsewhere == 0 || only_through.contains(&one.service);
            let only_there = services.iter().filter(is_lost).map(|one| one.service.clone()).collect();
            (!services.is_empty() || !only_through.is_empty()).then(|| api::ClusterLoss {
                cluster: (*cluster).clone(),
                only_there,
                only_through: only_through.into_iter().collect(),
                overloaded: services.into_iter().filter(|one| one.overload_factor(100).is_some()).collect(),
            })
        };
        members.iter().filter_map(loss).collect()
    }

    /// Returns the services that are ready outside `lost`, but only where some caller needs that cluster's relays.
    fn exports_behind_relays(&self, lost: &ClusterName, relays: &RelayDependencies<'_>) -> BTreeSet<ServiceName> {
        let mut exported = BTreeSet::new();
        for cluster in relays.clusters_behind(lost) {
            exported.extend(self.registry.exports_of(cluster).keys().cloned());
        }

        let callers = relays.known_callers(lost);
        exported.retain(|name| {
            callers.iter().any(|caller| {
                let Some(offers) = self.registry.service_exports_visible_to(caller, name) else { return false };
                let others = offers.iter().map(|(cluster, _)| cluster).filter(|cluster| *cluster != lost);
                let allowed = others.filter(|other| self.residency_allows_move(name, lost, other));
                let mut ready = allowed.filter(|other| self.count_ready_instances(other, name) > 0).peekable();
                ready.peek().is_some() && ready.all(|other| relays.is_cut_off(lost, caller, other))
            })
        });
        exported
    }

    fn export_capacity_without(
        &self,
        cluster: &ClusterName,
        members: &BTreeSet<&ClusterName>,
        takes_calls: impl Fn(&ClusterName) -> bool,
    ) -> Vec<api::EvacuatedService> {
        let service = |name: &ServiceName| {
            let others = self.registry.substitute_exporters(cluster, name, members).into_iter().filter(|other| {
                *other != cluster && takes_calls(other) && self.residency_allows_move(name, cluster, other)
            });
            let ready_elsewhere =
                others.map(|other| self.count_ready_instances(other, name)).fold(0, u32::saturating_add);
            api::EvacuatedService {
                service: name.clone(),
                ready: self.count_ready_instances(cluster, name),
                ready_elsewhere,
            }
        };
        self.registry.exports_of(cluster).keys().map(service).collect()
    }

    /// Whether data residency lets this cluster's calls to a service move `from` one cluster `to` another. Calls that
    /// cannot be at the first one are those of other clusters, whose rules are unknown here.
    fn residency_allows_move(&self, name: &ServiceName, from: &ClusterName, to: &ClusterName) -> bool {
        let confinement = self.snapshot.services.get(name).and_then(|service| service.confinement.as_deref());
        let may_call = |cluster: &ClusterName| {
            let remote = Some(cluster).filter(|cluster| **cluster != self.config.cluster);
            confinement.is_none_or(|by| {
                !by.excluded.contains(cluster) && !by.unexported.contains(cluster) && !by.is_closed(remote)
            })
        };
        may_call(to) || !may_call(from)
    }

    /// The ready instances of a service in a cluster, whether or not this cluster imports it.
    fn count_ready_instances(&self, cluster: &ClusterName, name: &ServiceName) -> u32 {
        if *cluster == self.config.cluster {
            return self.snapshot.offered.get(name).map_or(0, |capacity| capacity.ready);
        }
        let gateways = self.snapshot.clusters.get(cluster).into_iter().flat_map(|known| known.gateways.keys());
        let reports = gateways.filter_map(|id| self.peers.get(id)).filter(|peer| peer.reach == Reach::Up);
        reports.filter_map(|peer| Some(peer.services.get(name)?.ready)).max().unwrap_or(0)
    }

    /// Returns a warning for each service whose standby admits callers that its active site leaves out. Both sites and
    /// these callers get it.
    fn closed_standby_problems(&self) -> impl Iterator<Item = api::Problem> {
        let own = &self.config.cluster;
        let members = self.registry.clusters();
        let problems = self.registry.exports().iter().filter_map(move |(name, offers)| {
            let has_claim = offers.values().any(|offer| offer.export.traffic_claim().is_some());
            if offers.len() < 2 || !has_claim {
                return None;
            }

            let is_exporter = offers.get(own).is_some();
            let callers = members.iter().copied().filter(|caller| is_exporter || *caller == own);
            let callers: Vec<_> = callers.filter(|caller| self.may_call_only_standbys(caller, name)).collect();
            let active_rank = best_rank(offers)?;
            let active =
                offers.iter().filter(|(_, offer)| TrafficClaim::rank(offer.export.traffic_claim()) == active_rank);
            let why = format!(
                "the export-to of {} leaves out {}, whose calls fail: a standby stays closed while the active site is \
                 up. Give all exports the same export-to",
                list_clusters(active.map(|(cluster, _)| cluster).collect()),
                list_clusters(callers.clone()),
            );
            (!callers.is_empty()).then(|| api::Problem::about(format!("service {name}"), "warning", &why))
        });
        problems.take(CLOSED_STANDBYS_MAX)
    }

    fn may_call_only_standbys(&self, caller: &ClusterName, name: &ServiceName) -> bool {
        let Some(callable) = self.registry.service_exports_visible_to(caller, name) else { return false };
        let prefers_local = callable.get(caller).is_some_and(|own| own.export.traffic_claim().is_none())
            && self.registry.exporters_of(name).is_none();
        !prefers_local && best_rank(&callable) > self.registry.exports().get(name).and_then(best_rank)
    }

    /// Returns problems for DestinationRules that name a locality without a cluster, sidecars that ignore an
    /// evacuation, and exports whose steering settings need a gateway upgrade or have no effect.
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
            let key = ObjectKey { kind: ObjectKind::DestinationRule, namespace: rule.namespace.clone(), name: rule.name.clone() };
            Some(api::Problem::about(key.to_string(), "warning", &reason))
        });
        let is_api = matches!(self.config.source, CatalogSource::Api(_));
        unknown
            .chain(self.closed_standby_problems())
            .chain(is_api.then(|| headless_claims(catalog)).into_iter().flatten())
            .collect()
    }
}

fn best_rank(offers: &ExportsByCluster) -> Option<u16> {
    offers.values().map(|offer| TrafficClaim::rank(offer.export.traffic_claim())).min()
}

fn list_clusters(clusters: Vec<&ClusterName>) -> String {
    let further = clusters.len().saturating_sub(LISTED_CLUSTERS_MAX);
    let listed = Vec::from_iter(clusters.into_iter().take(LISTED_CLUSTERS_MAX).map(ClusterName::as_str)).join(", ");
    if further == 0 { listed } else { format!("{listed} and {further} more") }
}

/// Returns a warning for each headless Service of Kubernetes whose export has a share or a priority. Its clients choose
/// a pod themselves, so they would write to a standby.
fn headless_claims(catalog: &LocalCatalog) -> impl Iterator<Item = api::Problem> {
    const REASON: &str = "its share or priority has no effect on Kubernetes, because the name of a headless Service \
                          returns the pods of all clusters: export a Service with a cluster IP for these calls";
    let claimed = catalog.services.iter().filter(|(_, local)| {
        local.settings.as_ref().is_some_and(|settings| settings.headless && settings.claim.is_some())
    });
    claimed.map(|(name, _)| api::Problem::about(format!("service {name}"), "warning", REASON))
}

#[cfg(test)]
mod tests {
    use isthmus_model::service::{ExportedOptions, LocalService};
    use isthmus_model::value::map::OrdMap;

    use super::*;

    #[test]
    fn priority_of_a_headless_service_is_reported() {
        let priority = Some(TrafficClaim::Priority(2));
        for (headless, claim, expected) in [(true, priority, 1), (true, None, 0), (false, priority, 0)] {
            let settings = ExportedOptions { headless, claim, ..ExportedOptions::default() };
            let service = LocalService { settings: Some(settings.into()), ..LocalService::default() };
            let services = OrdMap::unit("shop/db".parse().expect("valid"), service);
            assert_eq!(headless_claims(&LocalCatalog { services, ..LocalCatalog::default() }).count(), expected);
        }
    }
}
