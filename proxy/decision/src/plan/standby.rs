//! Decides whether calls may go to a standby: a cluster with a lower priority, or with a share of 0.
//!
//! A standby is often a second database, so no retry, hedge or ejection may reach it by chance. A data plane therefore
//! balances over a copy of the service without the closed clusters, and only [`decide_standby`] opens one.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::node::NodeId;
use isthmus_model::service::{Endpoint, TrafficClaim};
use isthmus_model::view::{ClusterSteering, RemoteBackend, RemoteCluster, Service};

use super::steered::cluster_sort_key;
use super::{Upstream, UpstreamKey, WHOLE, remote};

/// The round trips added to the stated delay. The first call to an idle cluster behind NAT takes five and a half.
const STANDBY_ROUND_TRIPS: u32 = 6;
/// The most clusters of one service that a gateway is asked to contact. Each costs a health stream for a minute.
const ASKED_CLUSTERS_MAX: usize = 4;

/// The reason why calls skip a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum SkipReason {
    /// The call failed over earlier, and is still open. The other reasons say more, and so sort later.
    OpenCall,
    /// The cluster reports that it has no healthy instance.
    NoInstance,
    /// All of its instances are ejected because they hang or fail every call.
    Failing,
    /// Attempts on all paths to its instances have failed for the [`standby_delay`].
    Unreachable,
    /// Its applications have refused all connections for that time.
    Refusing,
    /// Clients give up its calls, and a single call tests whether another cluster answers sooner.
    HangProbe,
}

/// A data plane's message to its gateway about a cluster that its calls skip. A cluster of `None` is the local one.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SkipNotice {
    /// The called service.
    pub service: ServiceName,
    /// The skipped cluster. The gateway watches it, so that its report is current.
    pub skipped: Option<ClusterName>,
    /// The standby that got a call instead, and why. Absent while calls only wait for the cluster's report.
    pub failover: Option<(Option<ClusterName>, SkipReason)>,
}

/// A cluster that offers the called port.
#[derive(Clone, Debug, PartialEq, Eq)]
struct ExporterState {
    /// `None` is the local cluster.
    cluster: Option<Arc<RemoteCluster>>,
    steering: ClusterSteering,
    skip_reason: Option<SkipReason>,
    is_open: bool,
    /// Whether the cluster would get calls that now go to another priority, or nowhere.
    is_skipped: bool,
}

impl ExporterState {
    fn name(&self) -> Option<&ClusterName> {
        self.cluster.as_ref().map(|cluster| &cluster.name)
    }

    fn rank(&self) -> u16 {
        TrafficClaim::rank(self.steering.claim)
    }
}

/// The clusters that may get the calls to one port of a service, best rank first.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct StandbyDecision(Vec<ExporterState>);

/// Opens the best priority that has a cluster without a reason to skip it. `observed`
/// returns the reason that the caller itself has found for a cluster. A gateway that counts as down is no reason: that
/// takes only a few missed heartbeats.
pub fn decide_standby(
    service: &Service,
    port: u16,
    observed: impl Fn(Option<&ClusterName>) -> Option<SkipReason>,
) -> StandbyDecision {
    let mut exporters: Vec<ExporterState> = exporters(service, port).collect();
    exporters.sort_by_key(ExporterState::rank);
    for exporter in &mut exporters {
        exporter.skip_reason = exporter.skip_reason.or_else(|| observed(exporter.name()));
    }

    let prefers_local = service.steering().is_some_and(|steering| steering.prefers_local);
    let evacuated = exporters.iter().map(|exporter| exporter.steering.evacuated_permille);
    let bounds: BTreeSet<u32> = evacuated.filter(|permille| *permille > 0).chain([WHOLE]).collect();
    for bound in bounds {
        open_for_slice(&mut exporters, bound, prefers_local);
    }
    StandbyDecision(exporters)
}

/// Opens the clusters for the slice of the calls that avoids clusters evacuated by at least `bound` per mille.
fn open_for_slice(exporters: &mut [ExporterState], bound: u32, prefers_local: bool) {
    let sort_key = |exporter: &ExporterState| cluster_sort_key(&exporter.steering, bound);
    let is_preferred = |exporter: &ExporterState| {
        prefers_local && exporter.cluster.is_none() && exporter.steering.evacuated_permille < bound
    };
    let available = || exporters.iter().filter(|exporter| exporter.skip_reason.is_none());
    let active = available().map(sort_key).min();
    let stays_local = available().any(is_preferred);
    let is_unreachable = |exporter: &ExporterState| exporter.skip_reason == Some(SkipReason::Unreachable);
    let first_unreachable = exporters.iter().filter(|exporter| is_unreachable(exporter)).map(sort_key).min();

    for exporter in exporters {
        let is_active = active.is_some_and(|(_, rank)| rank == exporter.rank());
        let is_ahead = active.is_none_or(|active| sort_key(exporter) < active);
        // A failed cluster stays open for the calls that test its recovery. One without a healthy instance does not,
        // because a retry would reach a former primary as the last resort.
        let has_instance = exporter.skip_reason != Some(SkipReason::NoInstance);
        let is_fallback = active.is_none() || (has_instance && (is_ahead || is_preferred(exporter)));
        // If the caller's own network has failed, the site that answers first afterwards must not win a race.
        let awaits_probe = is_unreachable(exporter) && first_unreachable < Some(sort_key(exporter));
        exporter.is_open |= is_active || (is_fallback && !awaits_probe);
        exporter.is_skipped |= is_ahead && !is_active && !stays_local;
    }
}

impl StandbyDecision {
    /// Whether `cluster` may get calls.
    #[must_use]
    pub fn is_open(&self, cluster: Option<&ClusterName>) -> bool {
        self.0.iter().any(|exporter| exporter.is_open && exporter.name() == cluster)
    }

    /// Whether a closed cluster could take calls, so that a call without a way has a decision to wait for.
    #[must_use]
    pub fn has_closed_standby(&self) -> bool {
        self.0.iter().any(|exporter| !exporter.is_open && exporter.skip_reason.is_none())
    }

    /// Returns `service` without the closed clusters.
    #[must_use]
    pub fn restrict(&self, service: &Service) -> Service {
        let mut open = service.clone();
        open.remotes.retain(|remote| self.is_open(Some(&remote.cluster.name)));
        // A plan has the local instances of a federated service only if they are exported.
        open.federated = true;
        open.exported_here = self.is_open(None);
        // A call waits for the standby instead of using an instance that fails its health check as the last resort.
        if self.has_closed_standby() {
            let checked = |one: &Endpoint| Endpoint { ready: one.has_healthy_port(), ..one.clone() };
            open.endpoints = service.endpoints.iter().map(checked).collect();
        }
        open
    }

    /// Returns the best cluster that a call to `cluster` skips, and why. `None` if `cluster` is not its standby.
    #[must_use]
    pub fn skipped_for(&self, cluster: Option<&ClusterName>) -> Option<(Option<&ClusterName>, SkipReason)> {
        let rank = self.0.iter().find(|exporter| exporter.name() == cluster)?.rank();
        let skipped = self.0.iter().find(|exporter| exporter.is_skipped && exporter.rank() < rank)?;
        Some((skipped.name(), skipped.skip_reason?))
    }

    /// Returns the clusters that are skipped on a report which may be outdated, because no health stream brings it.
    pub fn clusters_to_ask(&self) -> impl Iterator<Item = &RemoteCluster> {
        let empty = self.0.iter().filter(|one| one.is_skipped && one.skip_reason == Some(SkipReason::NoInstance));
        let first = empty.filter_map(|exporter| exporter.cluster.as_deref()).take(ASKED_CLUSTERS_MAX);
        first.filter(|cluster| !cluster.gateways.values().any(|gateway| gateway.has_health_stream))
    }

    /// Whether one of these clusters may still answer: the gateway has not failed to reach it.
    #[must_use]
    pub fn awaits_report(&self) -> bool {
        self.clusters_to_ask().flat_map(|cluster| cluster.gateways.values()).any(|gateway| gateway.reach != Reach::Down)
    }
}

fn healthy_endpoints(service: &Service, port: u16) -> impl Iterator<Item = &Endpoint> {
    let serving = service.endpoints.iter().filter(move |one| !one.secondary && one.ports.contains_key(&port));
    serving.filter(move |endpoint| endpoint.is_healthy_on(port))
}

/// Lists the clusters that offer `port` and that a decision may open, all closed.
fn exporters(service: &Service, port: u16) -> impl Iterator<Item = ExporterState> {
    let steering = service.steering().filter(|_| service.uses_export_steering(port));
    service.exporters(port).map(move |remote| {
        let has_instance = match remote {
            Some(remote) => remote.capacity.ready > 0,
            None => healthy_endpoints(service, port).next().is_some(),
        };
        let name = remote.map(|remote| &remote.cluster.name);
        ExporterState {
            steering: steering.map(|steering| steering.for_cluster(name)).unwrap_or_default(),
            cluster: remote.map(|remote| remote.cluster.clone()),
            skip_reason: (!has_instance).then_some(SkipReason::NoInstance),
            is_open: false,
            is_skipped: false,
        }
    })
}

/// Returns the time for which all attempts at a cluster at this `round_trip` must fail before its standby opens.
#[must_use]
pub fn standby_delay(service: &Service, round_trip: Duration) -> Duration {
    service.stated_standby_delay() + round_trip * STANDBY_ROUND_TRIPS
}

/// Lists each healthy instance of `cluster` through each of its gateways, also through those that count as down. The
/// gateways alternate, so that the beginning of the list has them all.
#[must_use]
pub fn paths_to_instances(service: &Service, port: u16, cluster: Option<&ClusterName>) -> Vec<Upstream> {
    let Some(cluster) = cluster else {
        return healthy_endpoints(service, port).cloned().map(Upstream::Local).collect();
    };
    let mut paths = Vec::new();
    for backend in service.remotes.iter().filter(|remote| remote.cluster.name == *cluster) {
        for node in backend.cluster.gateways.keys() {
            paths.extend(destinations_through(service, port, backend, *node).into_iter().enumerate());
        }
    }
    paths.sort_by_key(|(position, _)| *position);

    let mut listed = BTreeSet::<UpstreamKey>::new();
    paths.into_iter().map(|(_, path)| path).filter(|path| listed.insert(path.key(port))).collect()
}

/// Lists the destinations that `backend` would have if `node` were its only gateway.
fn destinations_through(service: &Service, port: u16, backend: &RemoteBackend, node: NodeId) -> Vec<Upstream> {
    let mut narrowed = backend.clone();
    Arc::make_mut(&mut narrowed.cluster).gateways.retain(|other, _| *other == node);
    let candidates = remote::remote_candidates(service, port, 0, &narrowed, &|_| true);
    let mut destinations: Vec<_> =
        candidates.into_iter().filter(|one| one.ready > 0).map(|one| one.destination).collect();

    // A dial needs the other gateways too, to tell whether they share a load balancer.
    let whole = Arc::new(backend.clone());
    for destination in &mut destinations {
        if let Upstream::Remote { backend, .. } = destination {
            backend.clone_from(&whole);
        }
    }
    destinations
}

#[cfg(test)]
mod tests;
