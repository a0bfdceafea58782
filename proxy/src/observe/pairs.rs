//! Pairs of workloads, and their counts.

mod table;

use std::borrow::Cow;
use std::ops::AddAssign;
use std::sync::atomic::AtomicU64;
use std::sync::{Arc, OnceLock, Weak};
use std::time::{Duration, SystemTime};

use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::telemetry::{CallCounts, DURATION_BOUNDS, PASSTHROUGH};
use parking_lot::{Mutex, MutexGuard};
pub(crate) use table::Pairs;
use tokio::time::Instant;

use super::operations::ServiceOperations;
use super::peer::WorkloadNames;

/// The most pairs at a sidecar. Each takes about 1 kB.
pub(crate) const PAIRS_OF_SIDECAR: usize = 1_000;
/// The most pairs at a gateway.
pub(crate) const PAIRS_OF_GATEWAY: usize = 20_000;
/// The most distinct outcomes per pair. Further ones are counted by status class.
const OUTCOMES_MAX: usize = 16;
/// The time for which a slow request stays a pair's exemplar while faster ones follow: a usual scrape interval.
const EXEMPLAR_LASTS: Duration = Duration::from_secs(60);
/// The time for which a pair, or another series with names in its labels, is kept without traffic.
pub(crate) const SERIES_TTL: Duration = Duration::from_secs(24 * 3600);
/// Upper bounds of the lengths of bodies, in bytes.
pub(crate) const LENGTH_BOUNDS: [f64; 8] = [1.0, 10.0, 1e2, 1e3, 1e4, 1e5, 1e6, 1e7];

/// The end that reports a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum ReporterSide {
    Source,
    Destination,
}

/// The protocol of a call.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub(crate) enum CallProtocol {
    Http,
    Grpc,
    Tcp,
}

/// The service that a client called.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) enum CalledDestination {
    /// No known service.
    #[default]
    Unknown,
    Service(ServiceName),
    /// An external host, as its ServiceEntry names it. A name that the client wrote would let it make any number of
    /// series.
    External(Arc<str>),
    /// An address that is not the federation's.
    Passthrough,
}

impl CalledDestination {
    /// Returns `namespace/name` or the external host; empty if it is unknown.
    pub(crate) fn name(&self) -> String {
        match self {
            Self::Service(service) => service.to_string(),
            Self::External(host) => host.to_string(),
            Self::Passthrough => PASSTHROUGH.to_owned(),
            Self::Unknown => String::new(),
        }
    }

    /// Returns the host as Istio names it, if it is known.
    pub(crate) fn host(&self) -> Option<Cow<'_, str>> {
        match self {
            Self::Service(service) => Some(format!("{}.{}.svc.cluster.local", service.name, service.namespace).into()),
            Self::External(host) => Some(host.as_ref().into()),
            Self::Passthrough | Self::Unknown => None,
        }
    }

    /// Returns the name of Istio's cluster for a call, such as `outbound|PORT||HOST`.
    pub(crate) fn upstream_cluster(&self, is_client: bool, port: u16) -> String {
        match self.host() {
            _ if !is_client => format!("inbound|{port}||"),
            Some(host) => format!("outbound|{port}||{host}"),
            None => if *self == Self::Passthrough { PASSTHROUGH } else { "-" }.to_owned(),
        }
    }
}

/// One end of a call. Unknown parts are `None`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Hash)]
pub(crate) struct PairEnd {
    pub(crate) cluster: Option<ClusterName>,
    /// The identity in its certificate; `None` for plaintext.
    pub(crate) id: Option<SpiffeId>,
    pub(crate) names: Option<WorkloadNames>,
}

/// The labels that a pair's series share.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub(crate) struct PairKey {
    pub(crate) reporter: ReporterSide,
    pub(crate) protocol: CallProtocol,
    pub(crate) source: PairEnd,
    pub(crate) destination: PairEnd,
    pub(crate) service: CalledDestination,
}

impl PairKey {
    /// The end that is not this data plane.
    pub(super) fn other_end(&self) -> &PairEnd {
        match self.reporter {
            ReporterSide::Source => &self.destination,
            ReporterSide::Destination => &self.source,
        }
    }

    fn remove_other_names(&mut self) {
        match self.reporter {
            ReporterSide::Source => self.destination.names = None,
            ReporterSide::Destination => self.source.names = None,
        }
    }

    /// The other end's identity and names, if it has both.
    fn other_workload(&self) -> Option<(&SpiffeId, &WorkloadNames)> {
        let other = self.other_end();
        other.id.as_ref().zip(other.names.as_ref())
    }

    /// The other end's cluster, if that is not the own one.
    fn foreign_cluster(&self) -> Option<&ClusterName> {
        let source = self.source.cluster.as_ref();
        let destination = self.destination.cluster.as_ref();
        let (other, own) = match self.reporter {
            ReporterSide::Source => (destination, source),
            ReporterSide::Destination => (source, destination),
        };
        other.filter(|other| own != Some(*other))
    }

    /// Whether both ends have a certificate.
    pub(crate) fn is_mutual_tls(&self) -> bool {
        self.source.id.is_some() && self.destination.id.is_some()
    }

    /// Whether this is the overflow key, shared by all pairs that are not listed.
    pub(crate) fn is_unlisted(&self) -> bool {
        self.source == PairEnd::default() && self.destination == PairEnd::default()
    }

    /// Returns the overflow key for this reporter and protocol.
    fn unlisted(&self) -> Self {
        Self {
            source: PairEnd::default(),
            destination: PairEnd::default(),
            service: CalledDestination::Unknown,
            ..*self
        }
    }
}

/// The outcome of a request or connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct PairOutcome {
    /// The HTTP status; 0 if no response began, and for connections.
    pub(crate) code: u16,
    /// The status of gRPC calls.
    pub(crate) grpc_status: Option<u8>,
    /// Envoy's response flag; `-` if there was no failure.
    pub(crate) flag: &'static str,
}

/// Counts by outcome. Beyond [`OUTCOMES_MAX`], outcomes are counted by status class.
#[derive(Clone, Debug, Default)]
pub(crate) struct OutcomeCounts(pub(crate) Vec<(PairOutcome, u64)>);

impl OutcomeCounts {
    pub(super) fn count(&mut self, mut outcome: PairOutcome) {
        let is_full = self.0.len() >= OUTCOMES_MAX;
        if is_full && !self.0.iter().any(|(known, _)| *known == outcome) {
            let grpc_status = outcome.grpc_status.map(|status| if status == 0 { 0 } else { 2 });
            outcome = PairOutcome { code: outcome.code / 100 * 100, grpc_status, flag: super::flow::NONE };
        }
        match self.0.iter_mut().find(|(known, _)| *known == outcome) {
            Some((_, count)) => *count += 1,
            None => self.0.push((outcome, 1)),
        }
    }
}

/// A pair of workloads and its counts.
#[derive(Debug)]
pub(crate) struct Pair {
    pub(crate) key: PairKey,
    counts: Mutex<PairCounts>,
    /// The bytes of TCP connections: from the client, and to it.
    pub(crate) bytes: [AtomicU64; 2],
    /// The port of the pair's first logged call, and the access log fields that were cached for it.
    pub(crate) line: OnceLock<(u16, Box<str>)>,
    /// The routes and gRPC methods of the service, from the first call that has one. They live as long as its pairs.
    pub(super) operations: OnceLock<Arc<ServiceOperations>>,
}

#[derive(Clone, Debug)]
pub(crate) struct PairCounts {
    /// The number of finished requests or connections, by outcome.
    pub(crate) outcomes: OutcomeCounts,
    /// Connections that began.
    pub(crate) opened: u64,
    pub(crate) milliseconds: Distribution<{ DURATION_BOUNDS.len() }>,
    /// Body lengths: of requests, and of responses.
    pub(crate) lengths: [Distribution<{ LENGTH_BOUNDS.len() }>; 2],
    /// The counts since the last report to the gateway.
    pub(crate) unreported: CallCounts,
    last: Instant,
    /// Whether the service was deleted after the last traffic.
    is_service_deleted: bool,
}

/// A histogram: a count for each bucket (not cumulative), and one for values above the last bound.
#[derive(Clone, Debug)]
pub(crate) struct Distribution<const BOUNDS: usize> {
    pub(crate) within: [u64; BOUNDS],
    pub(crate) above: u64,
    pub(crate) sum: f64,
    pub(crate) exemplar: Option<Exemplar>,
}

/// The trace of one request in a distribution.
#[derive(Clone, Debug)]
pub(crate) struct Exemplar {
    pub(crate) trace: u128,
    pub(crate) value: f64,
    pub(crate) at: SystemTime,
}

impl<const BOUNDS: usize> AddAssign for Distribution<BOUNDS> {
    fn add_assign(&mut self, other: Self) {
        self.within.iter_mut().zip(other.within).for_each(|(sum, more)| *sum += more);
        self.above += other.above;
        self.sum += other.sum;
        // Scrapers drop an exemplar that is older than the previous one.
        self.exemplar = [self.exemplar.take(), other.exemplar].into_iter().flatten().max_by_key(|exemplar| exemplar.at);
    }
}

impl<const BOUNDS: usize> Distribution<BOUNDS> {
    const EMPTY: Self = Self { within: [0; BOUNDS], above: 0, sum: 0.0, exemplar: None };

    /// Counts a value, and returns the number of its bucket.
    fn add(&mut self, bounds: &[f64; BOUNDS], value: f64) -> usize {
        let place = bounds.iter().position(|bound| value <= *bound);
        *place.map_or(&mut self.above, |place| &mut self.within[place]) += 1;
        self.sum += value;
        place.unwrap_or(BOUNDS)
    }
}

impl Pair {
    fn new(key: PairKey) -> Self {
        let counts = PairCounts {
            outcomes: OutcomeCounts::default(),
            opened: 0,
            milliseconds: Distribution::EMPTY,
            lengths: [const { Distribution::EMPTY }; 2],
            unreported: CallCounts::default(),
            last: Instant::now(),
            is_service_deleted: false,
        };
        Self {
            key,
            counts: Mutex::new(counts),
            bytes: Default::default(),
            line: OnceLock::new(),
            operations: OnceLock::new(),
        }
    }

    pub(crate) fn lock_counts(&self) -> MutexGuard<'_, PairCounts> {
        self.counts.lock()
    }

    /// Counts a request that ends `now`, with the lengths of its body and of the response's. Returns the number of
    /// its duration's bucket.
    pub(crate) fn count_request(&self, now: Instant, took: Duration, outcome: PairOutcome, lengths: [u64; 2]) -> usize {
        let mut counts = self.lock_counts();
        counts.note_traffic(now);
        counts.outcomes.count(outcome);
        let bucket = counts.milliseconds.add(&DURATION_BOUNDS, took.as_secs_f64() * 1e3);
        outcome.add_request_to(&mut counts.unreported, bucket);
        for (distribution, length) in counts.lengths.iter_mut().zip(lengths) {
            #[expect(clippy::cast_precision_loss, reason = "sums of lengths are read as floating-point numbers")]
            distribution.add(&LENGTH_BOUNDS, length as f64);
        }
        bucket
    }

    /// Records a counted request's trace as the exemplar, which links a slow bucket to a trace. The slowest is kept for
    /// [`EXEMPLAR_LASTS`].
    pub(crate) fn note_trace(&self, trace: u128, took: Duration) {
        let new = Exemplar { trace, value: took.as_secs_f64() * 1e3, at: SystemTime::now() };
        let mut counts = self.lock_counts();
        let is_fresh = |known: &Exemplar| new.at.duration_since(known.at).is_ok_and(|age| age < EXEMPLAR_LASTS);
        if !counts.milliseconds.exemplar.as_ref().is_some_and(|known| known.value > new.value && is_fresh(known)) {
            counts.milliseconds.exemplar = Some(new);
        }
    }

    /// Counts a connection that has begun.
    pub(crate) fn count_opened(&self) {
        let mut counts = self.lock_counts();
        counts.note_traffic(Instant::now());
        counts.opened += 1;
        counts.unreported.count = counts.unreported.count.saturating_add(1);
    }

    /// Counts a connection that has ended.
    pub(crate) fn count_closed(&self, flag: &'static str) {
        let mut counts = self.lock_counts();
        counts.note_traffic(Instant::now());
        let outcome = PairOutcome { code: 0, grpc_status: None, flag };
        counts.outcomes.count(outcome);
        if flag != super::flow::NONE {
            outcome.add_fault_to(&mut counts.unreported);
        }
    }
}

impl PairCounts {
    fn note_traffic(&mut self, now: Instant) {
        self.last = now;
        self.is_service_deleted = false;
    }
}

/// A cache of the pair of a connection's last call, for destinations of which only the cluster is known. Most
/// connections call one service, so one lookup suffices. The reference is weak, so that an idle connection keeps no
/// pair in the table.
#[derive(Debug, Default)]
pub(crate) struct LastPair(Mutex<Weak<Pair>>);

impl LastPair {
    /// Returns the pair of a call; `find` looks it up if it differs from the last one.
    pub(crate) fn get(
        &self,
        protocol: CallProtocol,
        service: &CalledDestination,
        destination: &PairEnd,
        find: impl FnOnce() -> Arc<Pair>,
    ) -> Arc<Pair> {
        let mut last = self.0.lock();
        let is_same =
            |key: &PairKey| key.protocol == protocol && key.service == *service && key.destination == *destination;
        if let Some(pair) = last.upgrade().filter(|pair| is_same(&pair.key)) {
            return pair;
        }

        let pair = find();
        *last = Arc::downgrade(&pair);
        pair
    }
}

#[cfg(test)]
mod tests;
