//! A destination that was chosen for one attempt.

use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::traffic::CircuitBreaker;

use super::RequestRank;
use super::candidates::Candidate;
use crate::call_kind::CallKind;
use crate::endpoint::{CountedTicket, EndpointHandle, EndpointTable};
use crate::plan::{Upstream, UpstreamKey};
use crate::progress::CallProfile;

/// A destination chosen for one attempt. It counts as load there until it is dropped, and belongs to the balancer that
/// has chosen it.
#[derive(Debug)]
pub struct Choice {
    pub(super) candidate: Arc<Candidate>,
    pub(super) proximity: Proximity,
    pub(super) rank: RequestRank,
    _in_flight: CountedTicket,
    pub(super) purpose: AttemptPurpose,
    /// The kind under which the attempt is recorded in the comparison of clusters, if they are compared.
    pub(super) compared_kind: Option<CallKind>,
    /// Set if a standby depends on the destination's progress.
    pub(super) watched: Option<WatchedCall>,
    /// The destination that is suspected of hanging, if this attempt was diverted from it as a probe.
    pub(super) suspect: Option<EndpointHandle>,
    /// When the wait for the response began.
    pub(super) waiting_since: Instant,
    /// The time to the response headers, in seconds, kept until the response ends.
    pub(super) header_latency_secs: Option<f32>,
    /// Whether this attempt's latency goes into the latency average.
    pub(super) is_timed: bool,
    /// Whether the response has begun.
    pub(super) has_response: bool,
}

/// The standing of an attempt's outcome as evidence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum AttemptPurpose {
    Ordinary,
    /// The call returns to destinations that have failed it. Until this one takes it, a failure is no news.
    Revisit,
    /// The attempt only connects, and the kernel accepts connections even for a hung application.
    DryRun,
}

/// A call as a destination's record of progress sees it.
#[derive(Clone, Copy, Debug)]
pub(super) struct WatchedCall {
    /// `None` for a health check.
    pub(super) profile: Option<CallProfile>,
    pub(super) kind: CallKind,
}

impl Choice {
    pub(super) fn new(
        candidate: Arc<Candidate>,
        proximity: Proximity,
        endpoints: &EndpointTable,
        now: Instant,
    ) -> Self {
        Self {
            _in_flight: endpoints[&candidate.endpoint].in_flight.issue(),
            candidate,
            proximity,
            rank: RequestRank::default(),
            purpose: AttemptPurpose::Ordinary,
            compared_kind: None,
            watched: None,
            suspect: None,
            waiting_since: now,
            header_latency_secs: None,
            is_timed: true,
            has_response: false,
        }
    }

    /// The chosen upstream.
    #[must_use]
    #[inline]
    pub fn destination(&self) -> &Upstream {
        &self.candidate.upstream
    }

    /// The destination's key.
    #[must_use]
    #[inline]
    pub fn key(&self) -> &UpstreamKey {
        self.candidate.key()
    }

    /// The limits of the service's circuit breaker.
    #[must_use]
    #[inline]
    pub fn limits(&self) -> &CircuitBreaker {
        &self.candidate.policy.traffic.limits
    }

    /// The attempt's standing if the destination is overloaded.
    #[must_use]
    #[inline]
    pub fn rank(&self) -> RequestRank {
        self.rank
    }

    /// Whether the destination's progress is recorded, so that each answer on a TCP connection matters.
    #[must_use]
    #[inline]
    pub fn is_watched(&self) -> bool {
        self.watched.is_some()
    }

    /// When the wait for the response began.
    #[must_use]
    #[inline]
    pub fn waiting_since(&self) -> Instant {
        self.waiting_since
    }

    /// Restarts the latency measurement. The time to open a session does not count, because later requests find it
    /// open.
    #[inline]
    pub fn restart_timer(&mut self, now: Instant) {
        self.waiting_since = now;
    }

    /// Excludes this attempt from the latency average. An upload's duration depends on its size and its client, and
    /// would make the balancer avoid the destination for seconds.
    #[inline]
    pub fn ignore_latency(&mut self) {
        self.is_timed = false;
    }

    pub(super) fn endpoint(&self) -> &EndpointHandle {
        &self.candidate.endpoint
    }

    pub(super) fn time_waited(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.waiting_since)
    }
}
