//! The calls of each service, divided by operation: the rule of a route, and the gRPC method.
//!
//! Routes are named by the configuration. A method is named by the client, who can make up any number, so it is listed
//! only after the server's response has shown that it exists. All other calls count as [`OTHER_OPERATIONS`].
//!
//! A path is never a label.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use http::uri::PathAndQuery;
use isthmus_model::name::ClusterName;
use isthmus_model::rules::telemetry::{CallCounts, Edge, OTHER_OPERATIONS, grpc_method};
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore};
use tokio::time::Instant;

use super::pairs::{CalledDestination, OutcomeCounts, Pair, PairOutcome, ReporterSide, SERIES_TTL};

/// The most combinations of service, cluster, route and method at a sidecar. Each takes about 500 bytes.
pub(crate) const OPERATIONS_OF_SIDECAR: usize = 1_000;
/// The most such combinations at a gateway.
pub(crate) const OPERATIONS_OF_GATEWAY: usize = 4_000;
/// The most such combinations of one service, so that it leaves room for the others.
const OPERATIONS_OF_SERVICE: usize = 400;
/// The most gRPC methods of one service. Large APIs have about a hundred.
const METHODS_MAX: usize = 128;
/// The most methods that have only failed. Some servers answer unknown methods with an ordinary error, and these must
/// leave room for the methods that work.
const FAILED_METHODS_MAX: usize = METHODS_MAX / 2;
/// The time after which a method with a single call gives way to a new one. Its count has been scraped by then.
const SINGLE_CALL_KEPT: Duration = Duration::from_secs(60);
/// The idle time after which a method that has only failed gives way. The gateway's history is that long.
const FAILED_METHOD_KEPT: Duration = Duration::from_secs(15 * 60);

/// The evidence that a response gives for the existence of a gRPC method, from weak to strong.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum MethodEvidence {
    None,
    /// The server answered with an error that a handler would give.
    Failed,
    /// The server answered with a message, or with OK.
    Served,
}

/// The operations of all services of a data plane.
#[derive(Debug)]
pub(crate) struct Operations {
    /// Weak, because a service's pairs hold its table.
    services: Mutex<HashMap<(ReporterSide, CalledDestination), Weak<ServiceOperations>>>,
    /// One permit for each series that may still be added.
    room: Arc<Semaphore>,
}

/// The operations of one service, as one side counts them.
#[derive(Debug)]
pub(crate) struct ServiceOperations {
    pub(crate) reporter: ReporterSide,
    pub(crate) service: CalledDestination,
    room: Arc<Semaphore>,
    table: Mutex<OperationTable>,
}

#[derive(Debug, Default)]
struct OperationTable {
    methods: HashMap<Box<str>, ListedMethod>,
    /// The gRPC calls whose method is not listed.
    unlisted: Vec<OperationSeries>,
    /// The requests that are not gRPC.
    plain: Vec<OperationSeries>,
}

#[derive(Debug)]
struct ListedMethod {
    evidence: MethodEvidence,
    /// The time from which the method gives way to a new one. `None` once it has worked and was called again.
    replaceable_at: Option<Instant>,
    series: Vec<OperationSeries>,
}

/// The calls of one method with one route and one cluster at the other end.
#[derive(Debug)]
pub(crate) struct OperationSeries {
    pub(crate) cluster: Option<ClusterName>,
    pub(crate) route: Option<Arc<str>>,
    pub(crate) outcomes: OutcomeCounts,
    /// The name in reports to the gateway, if this side reports the calls.
    edge: Option<Edge>,
    unreported: CallCounts,
    last: Instant,
    /// `None` in the series for the calls beyond the limits. A service has at most three of those for each cluster.
    _permit: Option<OwnedSemaphorePermit>,
}

/// The operation of a request in flight.
pub(crate) struct OperationCall {
    service: Arc<ServiceOperations>,
    route: Option<Arc<str>>,
    /// The target of a gRPC call.
    grpc_target: Option<PathAndQuery>,
}

impl Operations {
    pub(crate) fn new(max: usize) -> Self {
        Self { services: Mutex::default(), room: Arc::new(Semaphore::new(max)) }
    }

    /// Returns the operation of a request of `pair`, or `None` if it is not counted by operation.
    pub(crate) fn begin_call(
        &self,
        pair: &Pair,
        route: Option<Arc<str>>,
        grpc_target: Option<PathAndQuery>,
    ) -> Option<OperationCall> {
        if (route.is_none() && grpc_target.is_none()) || pair.key.is_unlisted() {
            return None;
        }
        let service = pair.operations.get_or_init(|| self.of_service(pair.key.reporter, &pair.key.service));
        Some(OperationCall { service: service.clone(), route, grpc_target })
    }

    fn of_service(&self, reporter: ReporterSide, service: &CalledDestination) -> Arc<ServiceOperations> {
        let mut services = self.services.lock();
        let known = services.entry((reporter, service.clone())).or_default();
        known.upgrade().unwrap_or_else(|| {
            let room = self.room.clone();
            let new = Arc::new(ServiceOperations { reporter, service: service.clone(), room, table: Mutex::default() });
            *known = Arc::downgrade(&new);
            new
        })
    }

    /// Returns the tables of all services, and forgets the services whose pairs are gone.
    pub(crate) fn current(&self) -> Vec<Arc<ServiceOperations>> {
        let mut services = self.services.lock();
        services.retain(|_, service| service.strong_count() > 0);
        services.values().filter_map(Weak::upgrade).collect()
    }

    /// Returns the calls since the last report.
    pub(crate) fn take_calls(&self) -> Vec<(Edge, CallCounts)> {
        let mut calls = Vec::new();
        for service in self.current() {
            for series in service.table.lock().lists().flatten() {
                let counts = std::mem::take(&mut series.unreported);
                calls.extend(series.edge.as_ref().filter(|_| counts.count > 0).map(|edge| (edge.clone(), counts)));
            }
        }
        calls
    }

    /// Removes the series that had no call for [`SERIES_TTL`].
    pub(crate) fn remove_expired(&self, now: Instant) {
        for service in self.current() {
            let mut table = service.table.lock();
            for list in table.lists() {
                list.retain(|series| now < series.last + SERIES_TTL);
            }
            table.methods.retain(|_, method| !method.series.is_empty());
        }
    }
}

impl ServiceOperations {
    /// Calls `visit` with each series and its gRPC method, which is empty for other requests.
    pub(crate) fn for_each_series(&self, mut visit: impl FnMut(&str, &OperationSeries)) {
        let table = self.table.lock();
        let listed = table.methods.iter().map(|(name, method)| (&**name, &method.series));
        for (method, list) in listed.chain([(OTHER_OPERATIONS, &table.unlisted), ("", &table.plain)]) {
            list.iter().for_each(|series| visit(method, series));
        }
    }
}

impl OperationTable {
    fn lists(&mut self) -> impl Iterator<Item = &mut Vec<OperationSeries>> {
        self.methods.values_mut().map(|method| &mut method.series).chain([&mut self.unlisted, &mut self.plain])
    }

    /// Returns the series of a method, by its label.
    fn list_of(&mut self, method: &str) -> &mut Vec<OperationSeries> {
        match self.methods.get_mut(method) {
            Some(listed) => &mut listed.series,
            None if method.is_empty() => &mut self.plain,
            None => &mut self.unlisted,
        }
    }

    /// Notes a call of the method `name`, and returns whether the method is listed.
    fn note_method(&mut self, name: &str, evidence: MethodEvidence, now: Instant) -> bool {
        if let Some(method) = self.methods.get_mut(name) {
            method.evidence = method.evidence.max(evidence);
            method.replaceable_at = (method.evidence == MethodEvidence::Failed).then(|| now + FAILED_METHOD_KEPT);
            return true;
        }
        let is_admitted = evidence != MethodEvidence::None && self.make_room(evidence, now);
        if is_admitted {
            let replaceable_at = Some(now + SINGLE_CALL_KEPT);
            self.methods.insert(name.into(), ListedMethod { evidence, replaceable_at, series: Vec::new() });
        }
        is_admitted
    }

    /// Returns whether a method with this `evidence` has room, if necessary in the place of an idle one that has no
    /// better evidence. Only a server that answers every method reaches these limits by made-up ones.
    fn make_room(&mut self, evidence: MethodEvidence, now: Instant) -> bool {
        let failed = self.methods.values().filter(|method| method.evidence == MethodEvidence::Failed).count();
        if self.methods.len() < METHODS_MAX && (evidence == MethodEvidence::Served || failed < FAILED_METHODS_MAX) {
            return true;
        }
        let gives_way =
            |method: &ListedMethod| method.evidence <= evidence && method.replaceable_at.is_some_and(|at| now >= at);
        self.methods.extract_if(|_, method| gives_way(method)).next().is_some()
    }

    fn has_room_for_series(&mut self) -> bool {
        self.lists().map(|list| list.len()).sum::<usize>() < OPERATIONS_OF_SERVICE
    }
}

impl OperationCall {
    /// Counts the request, which has ended `now`. Its duration is in `bucket`.
    pub(super) fn count(
        &self,
        pair: &Pair,
        evidence: MethodEvidence,
        outcome: PairOutcome,
        bucket: usize,
        now: Instant,
    ) {
        let mut table = self.service.table.lock();
        let method = self.grpc_target.as_ref().map_or("", |target| {
            let named = grpc_method(target.path()).filter(|name| table.note_method(name, evidence, now));
            named.unwrap_or(OTHER_OPERATIONS)
        });
        let count = |series: &mut OperationSeries| {
            series.outcomes.count(outcome);
            outcome.add_request_to(&mut series.unreported, bucket);
            series.last = now;
        };
        if let Some(series) = find_series(table.list_of(method), pair, self.route.as_deref()) {
            return count(series);
        }

        let permit = self.service.room.clone().try_acquire_owned().ok().filter(|_| table.has_room_for_series());
        let has_room = permit.is_some();
        let method = if has_room || method.is_empty() { method } else { OTHER_OPERATIONS };
        let route = self.route.as_deref().map(|route| if has_room { route } else { OTHER_OPERATIONS });
        let list = table.list_of(method);
        if let Some(series) = find_series(list, pair, route) {
            return count(series);
        }
        let mut series = OperationSeries::new(pair, route, method, permit, now);
        count(&mut series);
        list.reserve_exact(1);
        list.push(series);
    }
}

fn find_series<'a>(
    list: &'a mut [OperationSeries],
    pair: &Pair,
    route: Option<&str>,
) -> Option<&'a mut OperationSeries> {
    let cluster = &pair.key.other_end().cluster;
    list.iter_mut().find(|series| series.route.as_deref() == route && series.cluster == *cluster)
}

impl OperationSeries {
    fn new(pair: &Pair, route: Option<&str>, method: &str, permit: Option<OwnedSemaphorePermit>, now: Instant) -> Self {
        // The series has the calls of all versions, with and without mutual TLS.
        let edge = pair.key.is_reported().then(|| Edge {
            route: route.unwrap_or_default().into(),
            grpc_method: method.into(),
            version: Box::default(),
            is_mutual_tls: false,
            ..pair.edge()
        });
        Self {
            cluster: pair.key.other_end().cluster.clone(),
            route: route.map(Arc::from),
            outcomes: OutcomeCounts::default(),
            edge,
            unreported: CallCounts::default(),
            last: now,
            _permit: permit,
        }
    }
}

#[cfg(test)]
mod tests;
