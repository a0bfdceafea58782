//! A request's lease on a session, and the errors of a request that got no response.

use std::error::Error;
use std::sync::Arc;

use http::{HeaderValue, Request, Response};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use tokio::time::{Instant, sleep};

use super::super::dial::FirstMessage;
use super::super::stall::Suspicion;
use super::super::streams::StreamGuard;
use super::{ANSWER_POLL_INTERVAL, Session, SessionLiveness};
use crate::http::Body;
use crate::http::h2::client::Http2RequestError;
use crate::observe::Observer;
use crate::observe::pairs::{CallProtocol, CalledDestination, Pair, PairEnd};

/// A stream slot on a session, released on drop.
pub struct Lease(Arc<Session>, #[expect(dead_code, reason = "counts the request")] StreamGuard);

impl Lease {
    /// Takes a slot, even above the limit: the request then waits on the session.
    pub(super) fn new(session: Arc<Session>) -> Self {
        let stream = session.streams.add_stream();
        session.liveness.record_use();
        Self(session, stream)
    }

    /// Takes a stream slot if the session has fewer than `limit` streams.
    pub(super) fn try_new(session: Arc<Session>, limit: usize) -> Option<Self> {
        let stream = session.streams.try_add_stream(limit)?;
        session.liveness.record_use();
        Some(Self(session, stream))
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.0.liveness.has_answered_since(since)
    }

    /// The liveness monitor of the session's peer.
    pub(crate) fn liveness(&self) -> &Arc<SessionLiveness> {
        &self.0.liveness
    }

    pub(super) fn is_congested(&self) -> bool {
        self.0.is_congested()
    }

    /// Whether the peer's flow-control windows may be larger than usual, because the session has carried a long stream.
    pub(crate) fn may_have_large_windows(&self) -> bool {
        self.0.flow.as_ref().is_some_and(|flow| flow.had_long_stream())
    }

    /// The peer's identity.
    #[must_use]
    pub fn peer(&self) -> &SpiffeId {
        self.0.peer()
    }

    /// Returns the metrics of the workload pair that a request to `service` is counted in. `description` is the peer's
    /// description of its workload.
    pub(crate) fn workload_pair(
        &self,
        observer: &Observer,
        description: Option<HeaderValue>,
        protocol: CallProtocol,
        service: &ServiceName,
    ) -> Arc<Pair> {
        let called = || CalledDestination::Service(service.clone());
        let find = |description: Option<&_>| {
            observer.outbound_pair(protocol, called(), PairEnd::of_peer(self.peer(), description))
        };
        self.0.last_pair.get(description, protocol, find)
    }

    /// Returns the description of the local workload to send with the next request.
    pub(crate) fn describe_own(&self, observer: &Observer) -> Option<HeaderValue> {
        self.0.last_pair.describe_own(observer)
    }

    /// Keeps new requests off the session, because its peer announced that it will close it.
    pub fn retire(&self) {
        self.0.retire();
    }

    /// Waits for the peer's SETTINGS, which show that it accepted the session. That costs the first requests of a
    /// session a round trip.
    ///
    /// # Errors
    /// [`SessionSendError::Refused`], if the session ends first.
    pub(crate) async fn wait_for_settings(&self, suspicion: &Suspicion) -> Result<(), SessionSendError> {
        let mut heard = self.0.first_message.clone();
        let settled = async { heard.wait_for(|heard| *heard == FirstMessage::Settings).await.map(drop) };
        tokio::select! {
            biased;
            settled = settled => settled.map_err(|_| SessionSendError::Refused),
            never = self.0.liveness.report_stalls(suspicion.begin_step(false)) => match never {},
        }
    }

    /// Waits for the answer to a ping, so that a request is not lost in a session that died while it was idle.
    ///
    /// # Errors
    /// [`SessionSendError::NotSent`], if the session ends first.
    pub(crate) async fn confirm_alive(&self, suspicion: Option<&Suspicion>) -> Result<(), SessionSendError> {
        let ended = async {
            while self.0.is_open() {
                sleep(ANSWER_POLL_INTERVAL).await;
            }
        };
        tokio::select! {
            biased;
            () = self.0.liveness.ping_and_wait() => Ok(()),
            () = ended => Err(SessionSendError::NotSent("the session ended while it was idle".into())),
            Some(never) = async { Some(self.0.liveness.report_stalls(suspicion?.begin_step(false)).await) } => match never {},
        }
    }

    /// Sends a request. The peer may still refuse the session, unless [`wait_for_settings`](Self::wait_for_settings)
    /// has succeeded. If the peer becomes unresponsive before the response, that is reported to `suspicion`.
    ///
    /// # Errors
    /// A [`SessionSendError`], which says whether the peer may have seen the request.
    pub(crate) fn send(
        &self,
        request: Request<Body>,
        suspicion: Option<&Suspicion>,
    ) -> impl Future<Output = Result<Response<Body>, SessionSendError>> + Send {
        let sender = self.0.lock_sender().clone();
        // Outside the async block, whose future would otherwise hold the request too.
        let mut sent = sender.send(request);
        async move {
            let answered = match sent {
                Ok(ref mut exchange) => match suspicion {
                    Some(suspicion) => tokio::select! {
                        biased;
                        answered = exchange => answered,
                        never = self.0.liveness.report_stalls(suspicion.begin_step(true)) => match never {},
                    },
                    None => exchange.await,
                },
                Err(error) => Err(error),
            };
            answered.map_err(|error| {
                if *self.0.first_message.borrow() == FirstMessage::Refusal {
                    SessionSendError::Refused
                } else {
                    error.into()
                }
            })
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.end_stream();
    }
}

/// The underlying error.
type ErrorSource = Box<dyn Error + Send + Sync>;

/// Why no response came.
#[derive(Debug, thiserror::Error)]
pub enum SessionSendError {
    /// The connection ended before the peer took the request.
    #[error("the connection closed before the request was sent: {0}")]
    NotSent(ErrorSource),
    /// The peer refused the session, or ended it while the request waited for its settings.
    #[error("the peer refused the session; check the certificates and clocks of both sides")]
    Refused,
    /// The connection or stream failed after the request was sent, so the peer may have seen it.
    #[error("the connection broke before an answer came: {0}")]
    Broken(ErrorSource),
}

impl From<Http2RequestError> for SessionSendError {
    fn from(error: Http2RequestError) -> Self {
        match error {
            Http2RequestError::NotSent(error) => Self::NotSent(error.into()),
            Http2RequestError::Broken(error) => Self::Broken(error.into()),
            Http2RequestError::Source(error) => Self::Broken(error.into()),
        }
    }
}
