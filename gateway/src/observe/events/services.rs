//! Detects failovers in the view and export changes in the registry, without I/O.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_api::{EventKey, EventKind, Severity};
use isthmus_decision::plan::standby::decide_standby;
use isthmus_decision::plan::{OVERPROVISIONING_PERMILLE, WHOLE, cluster_shares};
use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::service::{AppProtocol, Capacity, Endpoint, TrafficClaim};
use isthmus_model::value::map::key;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{ClusterSteering, RemoteBackend, Service, Steering};

use super::Observations;
use super::roles::ClusterRoles;
use crate::observe::state::GatewaySnapshot;
use crate::sidecars::live::Observation;

/// The maximum number of clusters that an event's message lists.
const LISTED_CLUSTERS_MAX: usize = 3;

/// The grace period for a new export's instances to become ready, so that a first deployment is not reported as a
/// failover.
const NEW_EXPORT_GRACE: Duration = Duration::from_secs(120);
/// The least grace period, within which the view has the new export.
const NEW_EXPORT_GRACE_MIN: Duration = Duration::from_secs(3);
/// How long a health report may lack a registered export. That covers an election. Without a quorum, the export stays
/// registered, and its calls fail.
const UNREPORTED_GRACE: Duration = Duration::from_secs(30);

/// Tracks the services that have failed over or are unavailable.
#[derive(Default)]
pub(super) struct ServiceEvents {
    states: BTreeMap<ServiceName, Observations>,
    /// The creation time of each export whose instances are still starting. The cluster is `None` if the whole service
    /// is new.
    starting: BTreeMap<(ServiceName, Option<ClusterName>), UnixMillis>,
    /// Since when each service has had an export that its cluster's health report lacks. The report may come without
    /// changing the view, so these services are evaluated at each update.
    unreported: BTreeMap<ServiceName, UnixMillis>,
    /// The services that may select a role, such as a database's primary.
    roles: BTreeMap<ServiceName, ClusterRoles>,
}

impl ServiceEvents {
    /// Begins with the present state. `failed` are the services and clusters of the failovers that went on before.
    pub(super) fn from_snapshot(now: &GatewaySnapshot, failed: Vec<(ServiceName, ClusterName)>) -> Self {
        let mut services = Self::default();
        let failed = Vec::from_iter(failed.into_iter().filter(|(name, _)| now.snapshot.services.contains_key(name)));
        for (name, cluster) in failed.clone() {
            services.roles.entry(name).or_default().restore_loss(cluster);
        }
        for name in now.snapshot.services.keys() {
            services.evaluate(now, name);
            services.resume_grace_periods(now, name);
        }
        // A recorded failover shows that the export's grace period has ended.
        for (name, cluster) in failed {
            services.starting.remove(&(name, Some(cluster)));
        }
        services
    }

    /// Continues the grace periods of the exports that were created shortly before this gateway started.
    fn resume_grace_periods(&mut self, now: &GatewaySnapshot, name: &ServiceName) {
        let Some(exports) = now.registry.exports().get(name) else { return };
        let first = exports.iter().map(|(_, export)| (None, export.since)).min();
        let each = exports.iter().map(|(cluster, export)| (Some(cluster.clone()), export.since));
        for (cluster, since) in each.chain(first) {
            if since <= now.now && now.now.since(since) < NEW_EXPORT_GRACE {
                self.starting.insert((name.clone(), cluster), since);
            }
        }
    }

    /// Re-evaluates the services that changed between the snapshots, and returns events for their changed exports and
    /// roles.
    pub(super) fn update(&mut self, before: &GatewaySnapshot, now: &GatewaySnapshot) -> Observations {
        // Do this before updating `states`: it needs the previous states, which were valid until now.
        self.expire_grace_periods(now.now);
        let mut changed: BTreeSet<_> = self.unreported.keys().cloned().collect();
        changed.extend(before.snapshot.services.diff(&now.snapshot.services).map(|change| key(change).clone()));
        let mut changes = Observations::new();
        for name in &changed {
            changes.extend(self.evaluate(now, name));
        }

        let were = before.registry.exports();
        let are = now.registry.exports();
        for name in were.changed_services(are) {
            let exporters = are.get(name).into_iter().flat_map(|offers| offers.iter()).map(|(cluster, _)| cluster);
            let added = exporters.filter(|cluster| were.get(name).is_none_or(|offers| offers.get(cluster).is_none()));
            let added = added.cloned().map(Some).chain(were.get(name).is_none().then_some(None));
            self.starting.extend(added.map(|cluster| ((name.clone(), cluster), now.now)));
            changes.extend(export_changes(before, now, name));
        }
        changes
    }

    pub(super) fn current_observations(&self) -> impl Iterator<Item = (EventKey, Observation)> {
        self.states.iter().flat_map(|(name, states)| {
            states
                .clone()
                .into_iter()
                .filter(|(key, _)| !self.starting.contains_key(&(name.clone(), key.cluster.clone())))
        })
    }

    fn expire_grace_periods(&mut self, now: UnixMillis) {
        self.starting.retain(|(name, cluster), at| {
            let mut keys = self.states.get(name).into_iter().flat_map(Observations::keys);
            let is_unready =
                self.unreported.contains_key(name) || keys.any(|key| key.cluster.is_none() || key.cluster == *cluster);
            now.since(*at) < if is_unready { NEW_EXPORT_GRACE } else { NEW_EXPORT_GRACE_MIN }
        });
    }

    /// Updates the states of a service, and returns an event for each cluster that has handed over its role.
    fn evaluate(&mut self, now: &GatewaySnapshot, name: &ServiceName) -> Observations {
        let service = now.snapshot.services.get(name).filter(|service| service.federated);
        if service.is_some_and(|service| service.remotes.iter().any(|remote| is_unreported(now, name, remote))) {
            self.unreported.entry(name.clone()).or_insert(now.now);
        } else {
            self.unreported.remove(name);
        }

        let awaits_reports = self.unreported.get(name).is_some_and(|since| now.now.since(*since) < UNREPORTED_GRACE);
        let mut offers = service.map(|service| capacities(now, service, awaits_reports)).unwrap_or_default();
        let selection = service.and_then(|service| RoleSelection::of(now, service));
        let handovers = match service.zip(selection) {
            Some((service, selection)) => self.leave_out_replicas(service, selection, &mut offers, now.now),
            None => {
                self.roles.remove(name);
                Observations::new()
            }
        };

        let states = service.and_then(|service| observe_service(now, service, &offers));
        match states.filter(|states| !states.is_empty()) {
            Some(states) => self.states.insert(name.clone(), states),
            None => self.states.remove(name),
        };
        handovers
    }

    /// Removes the clusters of replicas from `offers` while another cluster serves. Returns the handovers.
    fn leave_out_replicas(
        &mut self,
        service: &Service,
        selection: RoleSelection,
        offers: &mut Vec<ClusterCapacity<'_>>,
        now: UnixMillis,
    ) -> Observations {
        let serving: BTreeMap<_, _> = offers.iter().map(|offer| (offer.cluster, offer.ready() > 0)).collect();
        let ready = offers.iter().map(ClusterCapacity::ready).fold(0, u32::saturating_add);
        let has_replicas = ready == 1 || (ready > 1 && selection == RoleSelection::Declared);
        let name = &service.name;
        let roles = self.roles.entry(name.clone()).or_default();
        let is_remote = |cluster: &ClusterName| service.remotes.iter().any(|remote| remote.cluster.name == *cluster);
        roles.retain(|cluster| serving.contains_key(cluster) || is_remote(cluster));
        let handed_over = roles.update(&serving, has_replicas, now);
        if has_replicas {
            // A former primary's cluster that is down stays a failover until it reports that it has no primary.
            offers.retain(|offer| offer.capacity.ready > 0 || !roles.is_replica(offer.cluster));
        }

        let successors = serving.iter().filter(|(_, serves)| **serves).map(|(cluster, _)| cluster);
        handed_over
            .iter()
            .map(|left| handover_event(name, left, &join_truncated(successors.clone(), " and ")))
            .collect()
    }
}

/// The evidence that a service selects instances by their role, so that a healthy cluster can have none.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RoleSelection {
    /// The local Service has `close-connections`.
    Declared,
    /// This cluster only imports the service, and exports do not carry that option. The service has a TCP port, and so
    /// counts as a database while it has exactly one ready instance.
    Possible,
}

impl RoleSelection {
    fn of(now: &GatewaySnapshot, service: &Service) -> Option<Self> {
        // Priorities and shares say where the calls belong.
        if service.steering().is_some_and(Steering::has_claims) {
            return None;
        }
        if now.source.catalog.services.contains_key(&service.name) {
            return service.closes_connections().then_some(Self::Declared);
        }
        // A port without a protocol is mostly HTTP, and a hidden failover is worse than a needless alert.
        let has_tcp = service.ports.iter().any(|port| port.protocol == AppProtocol::Tcp);
        (has_tcp && service.remotes.len() > 1).then_some(Self::Possible)
    }
}

fn handover_event(service: &ServiceName, left: &ClusterName, to: &str) -> (EventKey, Observation) {
    let key = EventKey { detail: format!("handover to {to}"), ..event_key(service, EventKind::Failover, Some(left)) };
    let seen = Observation::new(Severity::Notice, format!("calls went to {to} instead of {left}"));
    (key, Observation { cause: Some(format!("an instance in {to} took over")), ..seen })
}

/// A cluster's instances of a service.
#[derive(Clone, Copy)]
struct ClusterCapacity<'a> {
    cluster: &'a ClusterName,
    capacity: Capacity,
    /// The port that `capacity` refers to, if that port has fewer ready instances than the service as a whole.
    port: Option<u16>,
    is_down: bool,
}

impl ClusterCapacity<'_> {
    /// The number of instances that can take calls.
    fn ready(&self) -> u32 {
        if self.is_down { 0 } else { self.capacity.ready }
    }

    /// The percentage of its calls that the cluster cannot take.
    fn spillover_percent(&self) -> u32 {
        let Capacity { ready, total } = self.capacity;
        let able = OVERPROVISIONING_PERMILLE * u64::from(ready) / u64::from(total.max(1));
        if self.is_down { 100 } else { WHOLE.saturating_sub(u32::try_from(able).unwrap_or(WHOLE)) / 10 }
    }

    fn describe_health(&self) -> String {
        let Capacity { ready, total } = self.capacity;
        let port = self.port.map(|port| format!(" on port {port}")).unwrap_or_default();
        if self.is_down { "no gateway answers".to_owned() } else { format!("{ready} of {total} instances ready{port}") }
    }
}

fn is_down(remote: &RemoteBackend) -> bool {
    remote.cluster.gateways.values().all(|gateway| gateway.reach == Reach::Down)
}

/// Whether the cluster's health reports lack a service that the registry lists. Reports and registry travel apart, so
/// the export is just being created or withdrawn, and has not lost its instances.
fn is_unreported(now: &GatewaySnapshot, name: &ServiceName, remote: &RemoteBackend) -> bool {
    let mut reports = remote.cluster.gateways.keys().filter_map(|id| now.peers.get(id));
    remote.capacity.total == 0
        && !is_down(remote)
        && !reports.any(|report| report.reach == Reach::Up && report.services.get(name) == Some(&remote.capacity))
}

/// Returns the local cluster's capacity. Each port is probed separately, so the port with the fewest healthy instances
/// is used.
fn local_capacity<'a>(service: &Service, cluster: &'a ClusterName) -> ClusterCapacity<'a> {
    let count = |is_meant: &dyn Fn(&Endpoint) -> bool| {
        u32::try_from(service.endpoints.iter().filter(|one| is_meant(one)).count()).unwrap_or(u32::MAX)
    };
    let ready = count(&Endpoint::has_healthy_port);
    let total = count(&|one| service.counts_endpoint(one));
    let silent = BTreeSet::from_iter(service.endpoints.iter().flat_map(|one| &one.silent));
    let worst = silent
        .into_iter()
        .map(|port| (count(&|one| one.is_healthy_on(*port)), *port))
        .min()
        .filter(|(left, _)| *left < ready);
    ClusterCapacity {
        cluster,
        capacity: Capacity { ready: worst.map_or(ready, |(left, _)| left), total },
        port: worst.map(|(_, port)| port),
        is_down: false,
    }
}

/// Lists the other clusters' capacities. It leaves out a cluster that is down and declared as `may_be_off`, and one
/// whose report is awaited.
fn remote_capacities<'a>(
    now: &GatewaySnapshot,
    service: &'a Service,
    awaits_reports: bool,
) -> impl Iterator<Item = ClusterCapacity<'a>> {
    let reported =
        service.remotes.iter().filter(move |one| !(awaits_reports && is_unreported(now, &service.name, one)));
    let all = reported.map(|one| ClusterCapacity {
        cluster: &one.cluster.name,
        capacity: one.capacity,
        port: None,
        is_down: is_down(one),
    });
    all.filter(|one| !(one.is_down && now.registry.terms_of(one.cluster).may_be_off))
}

/// Lists the capacities of the clusters that offer a service, the local one first.
fn capacities<'a>(now: &'a GatewaySnapshot, service: &'a Service, awaits_reports: bool) -> Vec<ClusterCapacity<'a>> {
    let own = &now.config.cluster;
    let here = (service.exported_here || service.has_failed_over()).then(|| local_capacity(service, own));
    here.into_iter().chain(remote_capacities(now, service, awaits_reports)).collect()
}

fn observe_service(now: &GatewaySnapshot, service: &Service, offers: &[ClusterCapacity<'_>]) -> Option<Observations> {
    let own = &now.config.cluster;
    let here = offers.first().filter(|offer| offer.cluster == own);
    offers.iter().find(|offer| offer.spillover_percent() > 0)?;
    if offers.iter().all(|offer| offer.spillover_percent() == 100) {
        let cause = join_truncated(
            offers.iter().map(|offer| format!("{} in {}", offer.describe_health(), offer.cluster)),
            ", ",
        );
        return Some(
            [unavailable_event(service, None, Severity::Bad, "no cluster could take its calls".to_owned(), cause)]
                .into(),
        );
    }
    let port = here.and_then(|here| here.port).or_else(|| Some(service.offered_ports().next()?.port))?;
    let shares = cluster_shares(service, port, own);
    let usual = cluster_shares(&with_gateways_up(service), port, own);
    // A standby does not open because gateways count as down. Callers decide that, and report it.
    let decision = decide_standby(service, port, |_| None);
    let awaits_callers = shares.keys().any(|cluster| !decision.is_open((cluster != own).then_some(cluster)));
    let standing = |cluster: &ClusterName| {
        service.steering().map(|all| all.for_cluster((cluster != own).then_some(cluster))).unwrap_or_default()
    };
    let state = |offer: &ClusterCapacity<'_>| {
        // An unreachable cluster has its own event. Treat it as down for this service only if local calls went to it;
        // otherwise use its last reported capacity.
        let offer = ClusterCapacity {
            is_down: offer.is_down && !awaits_callers && usual.contains_key(offer.cluster),
            ..*offer
        };
        let left = offer.cluster;
        let percent = offer.spillover_percent();
        let ClusterSteering { claim, evacuated_permille } = standing(offer.cluster);
        if percent == 0 || evacuated_permille == WHOLE {
            return None;
        }
        let others = offers
            .iter()
            .filter(|other| other.cluster != left && other.spillover_percent() < 100)
            .map(|other| other.cluster);
        if claim.is_some()
            && others.clone().any(|other| TrafficClaim::rank(standing(other).claim) < TrafficClaim::rank(claim))
        {
            let what = format!("the standby {left} could not have taken over");
            return (percent == 100)
                .then(|| unavailable_event(service, Some(left), Severity::Notice, what, offer.describe_health()));
        }
        let (from, to) = if left == own || offer.is_down {
            (own, join_truncated(others.filter(|other| shares.contains_key(*other)), " and "))
        } else {
            // The remote cluster's own rules choose the destination, so list every cluster that it may call.
            let open = now.registry.service_exports_visible_to(left, &service.name)?;
            (left, join_truncated(others.filter(|other| open.get(other).is_some()), " or "))
        };
        if to.is_empty() {
            let what = format!("no other cluster was allowed to take the calls from {from}");
            return (percent == 100)
                .then(|| unavailable_event(service, Some(left), Severity::Bad, what, offer.describe_health()));
        }
        let keeps_calls = offers
            .iter()
            .all(|other| other.cluster == left || !decision.is_open((other.cluster != own).then_some(other.cluster)));
        if percent < 100 && keeps_calls {
            return None;
        }
        let stays = left == own && !service.fails_over() && !service.cluster_ips.addresses.is_empty();
        let cause = offer.describe_health() + if stays { "; its local name does not fail over" } else { "" };
        Some(failover_event(
            &service.name,
            TrafficShift { portion: Portion::Percent(percent), from, left, to: &to, cause },
        ))
    };
    Some(offers.iter().filter_map(state).collect())
}

fn unavailable_event(
    service: &Service,
    cluster: Option<&ClusterName>,
    severity: Severity,
    message: String,
    cause: String,
) -> (EventKey, Observation) {
    (
        event_key(&service.name, EventKind::Unavailable, cluster),
        Observation { severity, what: message, cause: Some(cause), affected_percent: 100 },
    )
}

fn with_gateways_up(service: &Service) -> Service {
    let mut service = service.clone();
    for remote in service.remotes.iter_mut().filter(|remote| is_down(remote)) {
        Arc::make_mut(&mut remote.cluster).gateways.values_mut().for_each(|gateway| gateway.reach = Reach::Up);
    }
    service
}

/// The part of the calls that a failover moves.
#[derive(Clone, Copy)]
pub(super) enum Portion {
    Single,
    Some,
    Most,
    Percent(u32),
}

impl Portion {
    /// The words before "calls" in a message.
    fn quantifier(self) -> String {
        match self {
            Self::Single => "single ".to_owned(),
            Self::Some => "some ".to_owned(),
            Self::Most => "most ".to_owned(),
            Self::Percent(100) => String::new(),
            Self::Percent(percent) => format!("{percent} % of the "),
        }
    }

    /// The percentage that it stands for at least.
    fn least_percent(self) -> u32 {
        match self {
            Self::Single => 0,
            Self::Some => 1,
            Self::Most => 50,
            Self::Percent(percent) => percent,
        }
    }
}

/// A failover: calls that originate in cluster `from` avoid cluster `left`, and go to the clusters in `to`.
pub(super) struct TrafficShift<'a> {
    pub(super) portion: Portion,
    pub(super) from: &'a ClusterName,
    pub(super) left: &'a ClusterName,
    pub(super) to: &'a str,
    pub(super) cause: String,
}

pub(super) fn failover_event(
    service: &ServiceName,
    TrafficShift { portion, from, left, to, cause }: TrafficShift<'_>,
) -> (EventKey, Observation) {
    let quantifier = portion.quantifier();
    let instead = if from == left { String::new() } else { format!(" instead of {left}") };
    let what = match to == from.as_str() {
        true => format!("{quantifier}calls from {from} stayed there instead of going to {left}"),
        false => format!("{quantifier}calls from {from} went to {to}{instead}"),
    };
    (
        EventKey { detail: from.to_string(), ..event_key(service, EventKind::Failover, Some(left)) },
        Observation { severity: Severity::Notice, what, cause: Some(cause), affected_percent: portion.least_percent() },
    )
}

/// Returns an event for each changed export of a service. The service's first export is skipped, because it moves no
/// calls.
fn export_changes(before: &GatewaySnapshot, now: &GatewaySnapshot, name: &ServiceName) -> Observations {
    let claims = |at: &GatewaySnapshot| -> BTreeMap<_, _> {
        let offers = at.registry.exports().get(name).into_iter().flat_map(|offers| offers.iter());
        offers.map(|(cluster, offer)| (cluster.clone(), offer.export.traffic_claim())).collect()
    };
    let were = claims(before);
    let are = claims(now);
    let change = |cluster: &ClusterName| {
        let (severity, detail) = match (were.get(cluster), are.get(cluster)) {
            (was, is) if was == is || were.is_empty() => return None,
            (_, None) => (Severity::Notice, "withdrew its export".to_owned()),
            (None, Some(None)) => (Severity::Good, "exported it too".to_owned()),
            (None, Some(Some(is))) => (Severity::Good, format!("exported it too, with {is}")),
            (Some(_), Some(None)) => (Severity::Good, "removed its share or priority".to_owned()),
            (Some(None), Some(Some(is))) => (Severity::Good, format!("set {is}")),
            (Some(Some(was)), Some(Some(is))) => (Severity::Good, format!("changed {was} to {is}")),
        };
        let seen = Observation::new(severity, format!("{cluster} {detail}"));
        Some((EventKey { detail, ..event_key(name, EventKind::ExportChanged, Some(cluster)) }, seen))
    };
    BTreeSet::from_iter(were.keys().chain(are.keys())).into_iter().filter_map(change).collect()
}

fn event_key(service: &ServiceName, kind: EventKind, cluster: Option<&ClusterName>) -> EventKey {
    EventKey { service: Some(service.clone()), kind, cluster: cluster.cloned(), detail: String::new() }
}

/// Joins the first `LISTED_CLUSTERS_MAX` items, and appends "others" if there are more.
pub(super) fn join_truncated(mut all: impl Iterator<Item = impl ToString>, between: &str) -> String {
    let mut named: Vec<String> = all.by_ref().take(LISTED_CLUSTERS_MAX).map(|one| one.to_string()).collect();
    named.extend(all.next().map(|_| "others".to_owned()));
    named.join(between)
}

#[cfg(test)]
mod tests;
