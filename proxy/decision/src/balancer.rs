//! The calling side of one service: chooses the destination of each attempt, and learns from its end.
//!
//! A shell runs a call like this:
//!
//! 1. It [chooses](LoadBalancer::choose) until it gets an attempt, and waits in between as it is told.
//! 2. If the attempt gets no response, it reports that with [`record_failure`](LoadBalancer::record_failure), and
//!    chooses again. While the attempt's session is stalled, [`decide_stall`](LoadBalancer::decide_stall) says what to
//!    do.
//! 3. Otherwise it [records](LoadBalancer::record) the response, and drops the [`Choice`] when that has ended.
//!
//! After each of these it takes the [effects](LoadBalancer::take_effects).

mod call;
mod candidates;
mod choice;
mod choose;
mod comparisons;
mod gate;
mod inquiry;
mod plans;
mod rank;
mod record;
mod select;
mod stall;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::{Arc, Weak};
use std::time::{Duration, Instant};

pub use call::{CallProperties, CallState, Environment, NextStep, PROMPT_FAILURE_TIME_MAX};
pub use choice::Choice;
use comparisons::PortComparison;
use gate::GateState;
pub use gate::probes::{OutageProbe, ProbeAnswer, ProbeRound};
pub use inquiry::Inquiry;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::service::Topology;
use isthmus_model::service::affinity::portable_address_hash;
use isthmus_model::view::Service;
pub use plans::REMOTE_SIDECARS_MAX;
use plans::{CachedPlan, PlanKey};
use rank::RegularParts;
pub use rank::RequestRank;
pub use record::AttemptObservation;
pub use stall::{SessionRace, StallAction, StalledAttempt};

use crate::call_kind::CallKind;
use crate::comparison::ComparisonKey;
use crate::endpoint::{EndpointTable, Roster, TicketCounter};
use crate::outcome::FailureKind;
use crate::plan::UpstreamKey;
use crate::plan::standby::{SkipNotice, SkipReason};
use crate::retry::RetryTokens;

/// The data plane whose calls are balanced.
#[derive(Clone, Debug, Default)]
pub struct CallingProxy {
    /// The zone and node of its clients.
    pub place: Topology,
    /// A random number that selects its subset of many sidecars, and is the affinity key of its own workload.
    pub seed: u64,
    /// The address of its own workload.
    pub address: Option<IpAddr>,
}

impl CallingProxy {
    /// Returns the portable hash of a client's address; `None` stands for the own workload.
    #[must_use]
    pub fn portable_client_key(&self, client: Option<IpAddr>) -> u64 {
        client.or(self.address).map_or(self.seed, portable_address_hash)
    }
}

/// A consequence of a decision, which the shell carries out.
#[derive(Debug)]
pub enum BalancerEffect {
    /// A destination was ejected for this time.
    Ejected(UpstreamKey, EjectionCause, Duration),
    /// An ejected destination gets calls again.
    Readmitted {
        /// The destination.
        destination: UpstreamKey,
        /// Whether it had completed no calls.
        has_hung: bool,
    },
    /// Calls skip a cluster for this reason, or no longer do. `None` is the local cluster.
    ClusterSkipped(Option<ClusterName>, Option<SkipReason>),
    /// The gateway is to learn that calls skip a cluster.
    Notice(SkipNotice),
    /// A comparison has [results to exchange](LoadBalancer::take_report).
    ReportDue(ComparisonKey),
    /// The paths to a cluster are to be probed.
    ProbeOutage(Box<OutageProbe>),
    /// The proxy of a destination is to be asked whether it completes calls.
    Inquire(Inquiry),
    /// A call has gone to an open session instead of this destination. If a dial to it runs, its end is to be recorded.
    Displaced(Box<Choice>),
}

/// The reason for an ejection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EjectionCause {
    /// Failures, of which this was the last.
    Failure(FailureKind),
    /// Another destination answers the calls that are abandoned here.
    Hang,
    /// The destination's own proxy reports that it completes no calls.
    NoProgress,
}

/// The balancing state of one service, or of a subset or port that is balanced separately.
#[derive(Debug)]
pub struct LoadBalancer {
    service: ServiceName,
    proxy: CallingProxy,
    endpoints: EndpointTable,
    plans: BTreeMap<PlanKey, Arc<CachedPlan>>,
    regular_parts: BTreeMap<PlanKey, RegularParts>,
    comparisons: BTreeMap<u16, PortComparison>,
    /// The state of each port whose calls may skip a cluster only by a decision.
    gates: BTreeMap<u16, GateState>,
    /// The latest version of the service, and when it was received.
    latest: Option<(Weak<Service>, Instant)>,
    /// Counts ejections, readmissions and removals. A plan made at an older count is stale.
    generation: u64,
    /// One bit per [`CallKind`], set if the server has sent data first on a connection of that kind.
    server_first_kinds: u64,
    budget: RetryTokens,
    /// The calls that have been retried and are still open, for the circuit breaker.
    retries: TicketCounter,
    effects: Vec<BalancerEffect>,
}

impl LoadBalancer {
    /// Creates a balancer without any history.
    #[must_use]
    pub fn new(service: &Service, port: u16, proxy: CallingProxy, now: Instant) -> Self {
        Self {
            service: service.name.clone(),
            proxy,
            endpoints: EndpointTable::default(),
            plans: BTreeMap::new(),
            regular_parts: BTreeMap::new(),
            comparisons: BTreeMap::new(),
            gates: BTreeMap::new(),
            latest: None,
            generation: 0,
            server_first_kinds: 0,
            budget: RetryTokens::new(&service.traffic_policy(port).retries, now),
            retries: TicketCounter::default(),
            effects: Vec::new(),
        }
    }

    /// Returns the effects since the last time. Most calls have none.
    #[inline]
    pub fn take_effects(&mut self) -> Option<Vec<BalancerEffect>> {
        (!self.effects.is_empty()).then(|| std::mem::take(&mut self.effects))
    }

    /// Notes that `service` has arrived in a new view.
    pub fn note_version(&mut self, service: &Arc<Service>, now: Instant) {
        self.latest = Some((Arc::downgrade(service), now));
    }

    /// Forgets the destinations that have left the service. `roster` is `None` if the view lacks the service.
    pub fn remove_departed(&mut self, roster: Option<&Roster<'_>>, now: Instant) {
        if self.endpoints.remove_departed(roster, now) {
            // A cached plan must not go on with a state that the table lacks.
            self.generation += 1;
        }
        self.remove_unused_comparisons();
    }

    /// Lists the ejected destinations, each with its remaining ejection time.
    pub fn ejections(&self, now: Instant) -> impl Iterator<Item = (&UpstreamKey, Duration)> {
        self.endpoints
            .iter()
            .filter_map(move |(key, state)| Some((key, state.outlier.ejected_until()?.checked_duration_since(now)?)))
    }

    /// Whether the destination `key` is ejected.
    #[must_use]
    pub fn is_ejected(&self, key: &UpstreamKey, now: Instant) -> bool {
        self.endpoints.get(key).is_some_and(|state| !state.outlier.is_usable(now))
    }

    /// Whether servers are known to speak first on connections of this kind.
    #[must_use]
    pub fn expects_greeting(&self, kind: CallKind) -> bool {
        self.server_first_kinds & kind.bit() != 0
    }
}
