//! Closes the standbys of the active sites that the local cluster cannot call.
//!
//! A standby is often a second database, which must not get writes while other callers use the first. Other callers
//! learn from their own calls that a site is lost. This cluster has only reports:
//!
//! | the site cannot be called because | its standby opens if it is wholly evacuated, or |
//! | --- | --- |
//! | data residency excludes it | currently reports no healthy instance |
//! | its `export-to` leaves this cluster out | does so, or has been silent for the standby's delay and a margin |
//! | this cluster is [shut out](ShutOut) | never |

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;

use super::Confinement;
use crate::health::{Reach, ShutOut};
use crate::name::{ClusterName, ServiceName};
use crate::registry::departure::DepartureKind;
use crate::registry::exports::{ExportsByCluster, RegisteredExport};
use crate::rules::traffic::WHOLE_PERMILLE;
use crate::service::TrafficClaim;
use crate::view::{RemoteBackend, RemoteCluster, Service, Steering, View, ViewSources};

/// The time by which a silence must exceed the standby's delay. A health stream breaks sooner than calls fail, and
/// after a restart it resumes later than they do.
const SILENCE_MARGIN: Duration = Duration::from_secs(10);

/// A cluster and its export.
pub(in crate::view) type ClusterExport<'a> = (&'a ClusterName, &'a Arc<RegisteredExport>);

/// An active site whose `export-to` leaves the local cluster out.
struct HiddenSite {
    backend: RemoteBackend,
    /// Whether it has been silent for so long that its callers have left it.
    is_lost: bool,
}

/// The reasons, besides data residency, why the local cluster cannot call a service's active sites.
pub(in crate::view) struct UncallableSites {
    hidden: Vec<HiddenSite>,
    shut_out: Option<ShutOut>,
}

impl ViewSources {
    /// Returns the clusters with exports whose gateways are all down, and that no watched gateway hears from either.
    #[must_use]
    pub fn silent_clusters(&self) -> BTreeSet<ClusterName> {
        let watched = self.peers.values().filter(|peer| peer.has_health_stream());
        let reports: Vec<_> = watched.filter_map(|peer| peer.links.as_deref()).collect();
        let mut silent = BTreeSet::new();
        let mut heard = BTreeSet::from([&self.site.cluster]);
        for (id, node) in self.registry.members() {
            let is_down = self.peers.get(id).is_some_and(|peer| peer.reach == Reach::Down);
            if is_down && !reports.iter().any(|report| report.connected.contains_key(id)) {
                silent.insert(&node.cluster);
            } else {
                heard.insert(&node.cluster);
            }
        }
        let exporters =
            silent.difference(&heard).filter(|cluster| self.registry.exports().of_cluster(cluster).is_some());
        exporters.map(|&cluster| cluster.clone()).collect()
    }

    /// Returns why no other cluster accepts this gateway, from its own status or from the registry.
    pub(in crate::view) fn why_shut_out(&self) -> Option<ShutOut> {
        let own = &self.site.cluster;
        let departure = self.registry.departed().get(own).filter(|_| !self.registry.is_member(own));
        let departed = departure.map(|departure| match departure.manner {
            DepartureKind::Fenced { .. } => ShutOut::Fenced,
            DepartureKind::Left => ShutOut::Removed,
        });
        departed.or(self.shut_out)
    }

    /// Returns the local export of a standby that is not yet among the `offers` of the registry, as in a new cluster or
    /// after a fence. Without its priority, the local instances would take the calls as the nearest ones.
    pub(in crate::view) fn unregistered_standby(
        &self,
        name: &ServiceName,
        offers: &ExportsByCluster,
    ) -> Option<RegisteredExport> {
        let own = &self.site.cluster;
        let claim = self.catalog.services.get(name)?.settings.as_ref()?.claim?;
        let rank = |offer: &Arc<RegisteredExport>| TrafficClaim::rank(offer.export.traffic_claim());
        let is_standby = offers.values().any(|offer| rank(offer) < TrafficClaim::rank(Some(claim)));
        let is_ruled_out = self.registry.exporters_of(name).is_some_and(|exporters| !exporters.contains(own));
        if !is_standby || is_ruled_out || offers.get(own).is_some() {
            return None;
        }

        let newest = offers.values().map(|offer| offer.since).max()?;
        Some(RegisteredExport {
            export: self.catalog.export_of(name)?,
            since: newest.saturating_add(Duration::from_millis(1)),
        })
    }

    /// Lets a cluster that is shut out go on alone, if its operator has removed the export's priority or share. The
    /// registry cannot learn of that change.
    pub(in crate::view) fn apply_removed_claim(&self, name: &ServiceName, steering: &mut Steering) {
        let Some(own) = steering.own.as_mut().filter(|own| own.claim.is_some()) else { return };
        let is_removed = || self.catalog.export_of(name).is_some_and(|export| export.traffic_claim().is_none());
        if self.why_shut_out().is_some() && is_removed() {
            own.claim = None;
            steering.prefers_local = true;
        }
    }

    /// Returns the exports that the local cluster may not call, and that outrank one of the `callable` ones.
    pub(in crate::view) fn hidden_active_exports(
        &self,
        name: &ServiceName,
        callable: &ExportsByCluster,
    ) -> Vec<ClusterExport<'_>> {
        let rank = |offer: &Arc<RegisteredExport>| TrafficClaim::rank(offer.export.traffic_claim());
        let last_rank = callable.values().map(rank).max().unwrap_or(0);
        let all = self.registry.exports().get(name).into_iter().flat_map(ExportsByCluster::iter);
        all.filter(|&(cluster, offer)| rank(offer) < last_rank && callable.get(cluster).is_none()).collect()
    }

    pub(in crate::view) fn uncallable_sites(
        &self,
        service: &Service,
        hidden: &[ClusterExport<'_>],
        clusters: &OrdMap<ClusterName, Arc<RemoteCluster>>,
    ) -> UncallableSites {
        let lost_after = service.stated_standby_delay() + SILENCE_MARGIN;
        let hidden = hidden.iter().filter_map(|&(cluster, offer)| {
            Some(HiddenSite {
                backend: self.remote_backend(&service.name, clusters.get(cluster)?, offer),
                is_lost: self.silences.get(cluster).is_some_and(|silence| *silence >= lost_after),
            })
        });
        UncallableSites {
            hidden: hidden.collect(),
            shut_out: service.steering.as_ref().and_then(|_| self.why_shut_out()),
        }
    }

    /// Returns the services of `view`, which was built from `before`, whose standbys may have opened or closed because
    /// of a silence or of this gateway's standing.
    pub(in crate::view) fn services_with_changed_standbys<'a>(
        &self,
        before: &Self,
        view: &'a View,
    ) -> Vec<&'a ServiceName> {
        let has_new_standing = self.why_shut_out() != before.why_shut_out();
        if !has_new_standing && self.silences == before.silences {
            return Vec::new();
        }
        let affected = view.services.values().filter(|service| {
            if has_new_standing { service.steering.is_some() } else { service.confinement.is_some() }
        });
        affected.map(|service| &service.name).collect()
    }
}

impl UncallableSites {
    pub(super) fn is_empty(&self) -> bool {
        self.hidden.is_empty() && self.shut_out.is_none()
    }

    /// Closes the clusters that have a worse priority than a site which cannot be called and may serve others.
    /// `allowed` and `excluded` are the service's remotes, as data residency divides them.
    pub(super) fn close_standbys(
        &self,
        confinement: &mut Confinement,
        steering: &Steering,
        allowed: &[&RemoteBackend],
        excluded: &[&RemoteBackend],
    ) {
        let standing = |remote: &RemoteBackend| steering.for_cluster(Some(&remote.cluster.name));
        let rank = |remote: &RemoteBackend| TrafficClaim::rank(standing(remote).claim);
        let local_rank = steering.own.filter(|_| !steering.prefers_local).map(|own| TrafficClaim::rank(own.claim));
        let Some(last_rank) = allowed.iter().map(|remote| rank(remote)).chain(local_rank).max() else { return };

        let is_shut_out = self.shut_out.is_some();
        let excluded = excluded.iter().map(|&remote| (remote, None));
        let hidden = self.hidden.iter().map(|site| (&site.backend, Some(site)));
        let refusing = allowed.iter().filter(|_| is_shut_out).map(|&remote| (remote, None));

        let mut serving_rank = last_rank;
        for (remote, hidden) in excluded.chain(hidden).chain(refusing) {
            if standing(remote).evacuated_permille >= WHOLE_PERMILLE || rank(remote) >= last_rank {
                continue;
            }
            let cluster = &remote.cluster;
            confinement.active_sites.insert(cluster.name.clone());
            confinement.shut_out = self.shut_out;

            let is_report_current = cluster.gateways.values().any(|gateway| gateway.has_health_stream);
            let is_down = (is_report_current && remote.capacity.ready == 0) || hidden.is_some_and(|site| site.is_lost);
            if is_shut_out || !is_down {
                serving_rank = serving_rank.min(rank(remote));
                confinement.unexported.extend(hidden.map(|_| cluster.name.clone()));
            }
        }

        let standbys = allowed.iter().filter(|remote| rank(remote) > serving_rank);
        confinement.closed_standbys = standbys.map(|remote| remote.cluster.name.clone()).collect();
        confinement.is_local_closed = local_rank.is_some_and(|rank| rank > serving_rank);
    }
}
