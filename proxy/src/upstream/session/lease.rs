//! A request's lease on a session, and the errors of a request that got no response.

use std::error::Error;
use std::future::pending;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use http::{HeaderValue, Request, Response};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::super::dial::FirstMessage;
use super::super::stall::StallSignal;
use super::super::streams::StreamGuard;
use super::{ANSWER_POLL_INTERVAL, Session, SessionLiveness};
use crate::http::Body;
use crate::http::h2::client::{Http2RequestError, Sender};
use crate::observe::Observer;
use crate::observe::pairs::{CallProtocol, CalledDestination, Pair, PairEnd};

/// A stream slot on a session, released on drop.
pub struct Lease {
    session: Arc<Session>,
    _stream: StreamGuard,
    /// Whether the stream carries a write, whose end extends the session's keepalive.
    is_write: AtomicBool,
}

impl Lease {
    /// Whether a request that failed with `error` may be resent on another session to the same destination. A session
    /// that its peer has refused is retired.
    pub(crate) fn may_try_another(&self, error: &SessionSendError) -> bool {
        if matches!(error, SessionSendError::Refused) {
            self.retire();
        }
        matches!(error, SessionSendError::NotSent(_))
    }

    /// Takes a slot, even above the limit: the request then waits on the session.
    pub(super) fn new(session: Arc<Session>) -> Self {
        let stream = session.streams.add_stream();
        session.liveness.record_use();
        Self { session, _stream: stream, is_write: AtomicBool::new(false) }
    }

    /// Takes a stream slot if the session has fewer than `limit` streams.
    pub(super) fn try_new(session: Arc<Session>, limit: usize) -> Option<Self> {
        let stream = session.streams.try_add_stream(limit)?;
        session.liveness.record_use();
        Some(Self { session, _stream: stream, is_write: AtomicBool::new(false) })
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.session.liveness.has_answered_since(since)
    }

    /// Releases the slot, and returns the session's first message, which may still be to come.
    pub(super) fn into_first_message(self) -> watch::Receiver<FirstMessage> {
        self.session.first_message.clone()
    }

    /// The liveness monitor of the session's peer.
    pub(crate) fn liveness(&self) -> &Arc<SessionLiveness> {
        &self.session.liveness
    }

    pub(super) fn sender(&self) -> Sender {
        self.session.lock_sender().clone()
    }

    pub(super) fn is_congested(&self) -> bool {
        self.session.is_congested()
    }

    /// Whether the peer's flow-control windows may be larger than usual, because the session has carried a long stream.
    pub(crate) fn may_have_large_windows(&self) -> bool {
        self.session.flow.as_ref().is_some_and(|flow| flow.had_long_stream())
    }

    /// The peer's identity.
    #[must_use]
    pub fn peer(&self) -> &SpiffeId {
        self.session.peer()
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
        self.session.last_pair.get(description, protocol, find)
    }

    /// Returns the description of the local workload to send with the next request.
    pub(crate) fn describe_own(&self, observer: &Observer) -> Option<HeaderValue> {
        self.session.last_pair.describe_own(observer)
    }

    /// Keeps new requests off the session, because its peer announced that it will close it.
    pub fn retire(&self) {
        self.session.retire();
    }

    /// Waits for the peer's SETTINGS, which show that it accepted the session. That costs the first requests of a
    /// session a round trip.
    ///
    /// # Errors
    /// [`SessionSendError::Refused`], if the session ends first.
    pub(crate) async fn wait_for_settings(&self, stall_signal: &StallSignal) -> Result<(), SessionSendError> {
        let mut heard = self.session.first_message.clone();
        let settled = async { heard.wait_for(|heard| *heard == FirstMessage::Settings).await.map(drop) };
        tokio::select! {
            biased;
            settled = settled => settled.map_err(|_| SessionSendError::Refused),
            never = self.session.liveness.report_stalls(stall_signal.begin_step(false)) => never,
        }
    }

    /// Waits for the answer to a ping, so that a request is not lost in a session that died while it was idle.
    ///
    /// # Errors
    /// [`SessionSendError::NotSent`], if the session ends first.
    pub(crate) async fn confirm_alive(&self, stall_signal: Option<&StallSignal>) -> Result<(), SessionSendError> {
        let ended = async {
            while self.session.is_open() {
                sleep(ANSWER_POLL_INTERVAL).await;
            }
        };
        let report_stalls = async {
            match stall_signal {
                Some(signal) => self.session.liveness.report_stalls(signal.begin_step(false)).await,
                None => pending::<!>().await,
            }
        };
        tokio::select! {
            biased;
            () = self.session.liveness.ping_and_wait() => Ok(()),
            () = ended => Err(SessionSendError::NotSent("the session ended while it was idle".into())),
            never = report_stalls => never,
        }
    }

    /// Records that the stream carries a write. The session is then kept confirmed for a while, so that the next write
    /// need not wait in [`confirm_alive`](Self::confirm_alive).
    pub(crate) fn record_write(&self) {
        self.is_write.store(true, Ordering::Relaxed);
        self.session.liveness.record_write();
    }

    /// Sends a request. The peer may still refuse the session, unless [`wait_for_settings`](Self::wait_for_settings)
    /// has succeeded. If the peer becomes unresponsive before the response, that is reported to `stall_signal`.
    ///
    /// # Errors
    /// A [`SessionSendError`], which says whether the peer may have seen the request.
    pub(crate) fn send(
        &self,
        request: Request<Body>,
        stall_signal: Option<&StallSignal>,
    ) -> impl Future<Output = Result<Response<Body>, SessionSendError>> + Send {
        let sender = self.sender();
        // Outside the async block, whose future would otherwise hold the request too.
        let mut sent = sender.send(request);
        async move {
            let answered = match sent {
                Ok(ref mut exchange) => match stall_signal {
                    Some(stall_signal) => tokio::select! {
                        biased;
                        answered = exchange => answered,
                        never = self.session.liveness.report_stalls(stall_signal.begin_step(true)) => never,
                    },
                    None => exchange.await,
                },
                Err(error) => Err(error),
            };
            answered.map_err(|error| {
                if *self.session.first_message.borrow() == FirstMessage::Refusal {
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
        if *self.is_write.get_mut() {
            self.session.liveness.record_write();
        }
        self.session.end_stream();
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
