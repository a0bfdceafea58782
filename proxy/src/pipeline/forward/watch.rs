//! Reports to the balancer the outcomes that an attempt's result does not cover: the client disconnects, or the
//! response fails after its headers.

use std::sync::atomic::Ordering;

use http::Response;
use http_body::Body as _;
use isthmus_decision::balancer::AttemptObservation;
use isthmus_decision::call_kind::CallKind;
use isthmus_decision::outcome::{AttemptOutcome, HealthOutcome};
use isthmus_model::view::Service;
use tokio::time::Instant;

use super::{AttemptState, UpstreamRequest};
use crate::http::Body;
use crate::http::body::BodyError;
use crate::http::body_guard::{BodyEnd, BodyGuard};
use crate::http::replay::ClientFailureFlag;
use crate::observe::flow::grpc_status;
use crate::pipeline::context::is_dry_run;
use crate::upstream::balance::Pick;
use crate::upstream::balance::outcome::abandoned_outcome;
use crate::upstream::balance::outcome::head_outcome;
use crate::upstream::session::{Lease, SessionLiveness};

/// An attempt that waits for its response. A drop before [`mark_finished`](Self::mark_finished) means that the client
/// has disconnected, or that another attempt has won.
pub(super) struct PendingAttempt<'a> {
    pub(super) state: &'a mut AttemptState,
    outgoing: Option<&'a UpstreamRequest<'a>>,
    port: u16,
}

impl<'a> PendingAttempt<'a> {
    pub(super) fn new(state: &'a mut AttemptState, outgoing: &'a UpstreamRequest<'a>, port: u16) -> Self {
        Self { state, outgoing: Some(outgoing), port }
    }

    /// Records that the request is sent through the session of `lease`.
    pub(super) fn record_sent(&mut self, lease: &Lease) {
        self.state.pick.restart_timer(Instant::now().into_std());
        self.state.session = Some(lease.liveness().clone());
    }

    /// Whether a timeout may be the network's fault. Beside a standby, which errors can open, that holds until the
    /// request is known to have arrived: a route's timeout can be shorter than the time in which pings detect a loss.
    pub(super) fn is_timeout_unconfirmed(&self, service: &Service) -> bool {
        let session = self.state.session.as_deref();
        if !service.balancing(self.port).has_standby {
            return session.is_some_and(SessionLiveness::is_stalled);
        }
        let is_sent = self.outgoing.is_some_and(|outgoing| outgoing.is_sent.load(Ordering::Relaxed));
        !is_sent || session.is_some_and(|session| !session.confirms_delivery(self.state.pick.waiting_since().into()))
    }

    pub(super) fn mark_finished(&mut self) {
        self.outgoing = None;
    }
}

impl Drop for PendingAttempt<'_> {
    fn drop(&mut self) {
        let Some(outgoing) = self.outgoing.filter(|outgoing| !outgoing.is_detached()) else { return };
        if outgoing.is_sent.load(Ordering::Relaxed) && !outgoing.is_uploading() && !is_dry_run(outgoing.head) {
            let kind = CallKind::from_call(self.port, Some((outgoing.head.method(), outgoing.head.uri())));
            let ending = abandoned_outcome(kind, self.state.pick.waiting_since().into(), self.state.session.as_deref());
            self.state.pick.record_ending(ending);
        }
    }
}

/// An attempt whose response has begun. The response's body holds it.
pub(super) struct RespondingAttempt {
    pub(super) pick: Pick,
    /// The outcome according to the response headers. Not yet recorded, because the body may still fail.
    provisional_ending: Option<AttemptOutcome>,
    request_broke: Option<ClientFailureFlag>,
}

impl RespondingAttempt {
    /// Records the head of `response`.
    pub(super) fn new(mut pick: Pick, response: &Response<Body>, outgoing: &UpstreamRequest<'_>) -> Self {
        let ending = head_outcome(response);
        let is_final = ending.health_outcome() != HealthOutcome::Healthy
            || response.body().is_end_stream()
            || is_dry_run(outgoing.head);
        if is_final {
            pick.record_ending(ending);
        } else {
            pick.record(AttemptObservation::ResponseStarted);
        }
        Self {
            pick,
            provisional_ending: (!is_final).then_some(ending),
            request_broke: outgoing.body.client_failure_flag(),
        }
    }
}

impl BodyGuard for RespondingAttempt {
    fn on_end(&mut self, end: BodyEnd<'_>) {
        let Some(by_head) = self.provisional_ending.take() else { return };
        let ending = match end {
            BodyEnd::Trailers(trailers) => grpc_status(trailers).map_or(by_head, AttemptOutcome::Grpc),
            BodyEnd::Failed(_) if self.request_broke.as_ref().is_some_and(ClientFailureFlag::is_set) => {
                AttemptOutcome::ClientFailed
            }
            BodyEnd::Failed(error @ BodyError::Broken(_)) if !error.is_forbidden() => AttemptOutcome::ConnectionBroken,
            // A policy is not the upstream's failure, nor is an idle timeout: a stream may pause indefinitely.
            BodyEnd::Failed(_) => by_head,
        };
        self.pick.record_ending(ending);
    }
}

impl Drop for RespondingAttempt {
    fn drop(&mut self) {
        if let Some(by_head) = self.provisional_ending {
            self.pick.record_ending(by_head);
        }
    }
}
