//! A request's lease on a session, and the errors of a request that got no response.

use std::error::Error;
use std::sync::Arc;

use http::{HeaderValue, Request, Response};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use tokio::time::{Instant, sleep};

use super::super::dial::Word;
use super::super::streams::Stream;
use super::super::suspicion::Suspicion;
use super::{ANSWERED_EVERY, Pulse, Session};
use crate::http::Body;
use crate::http::h2::client::NoResponse;
use crate::observe::Observer;
use crate::observe::pairs::{Called, End, Pair, Protocol};

/// A stream slot on a session, released on drop.
pub struct Lease(Arc<Session>, #[expect(dead_code, reason = "counts the request")] Stream);

impl Lease {
    /// Takes a slot, even above the limit: the request then waits on the session.
    pub(super) fn new(session: Arc<Session>) -> Self {
        let stream = session.streams.add_stream();
        session.pulse.record_use();
        Self(session, stream)
    }

    /// Takes a stream slot if the session has fewer than `limit` streams.
    pub(super) fn within(session: Arc<Session>, most: usize) -> Option<Self> {
        let stream = session.streams.try_add_stream(most)?;
        session.pulse.record_use();
        Some(Self(session, stream))
    }

    pub(super) fn has_answered_since(&self, since: Instant) -> bool {
        self.0.pulse.has_answered_since(since)
    }

    /// The liveness monitor of the session's peer.
    pub(crate) fn pulse(&self) -> &Arc<Pulse> {
        &self.0.pulse
    }

    pub(super) fn is_congested(&self) -> bool {
        self.0.is_congested()
    }

    /// Whether the peer's flow-control windows may be larger than usual, because the session has carried a long stream.
    pub(crate) fn may_have_grown(&self) -> bool {
        self.0.flow.as_ref().is_some_and(|flow| flow.was_long())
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
        protocol: Protocol,
        service: &ServiceName,
    ) -> Arc<Pair> {
        let called = || Called::Service(service.clone());
        let find =
            |description: Option<&_>| observer.outgoing(protocol, called(), End::of_peer(self.peer(), description));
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
    /// [`SendError::Refused`], if the session ends first.
    pub(crate) async fn wait_for_settings(&self, suspicion: &Suspicion) -> Result<(), SendError> {
        let mut heard = self.0.heard.clone();
        let settled = async { heard.wait_for(|heard| *heard == Word::Settings).await.map(drop) };
        tokio::select! {
            biased;
            settled = settled => settled.map_err(|_| SendError::Refused),
            never = self.0.pulse.report(suspicion.of_step(false)) => match never {},
        }
    }

    /// Waits for the answer to a ping, so that a request is not lost in a session that died while it was idle.
    ///
    /// # Errors
    /// [`SendError::NotSent`], if the session ends first.
    pub(crate) async fn confirm(&self, suspicion: Option<&Suspicion>) -> Result<(), SendError> {
        let ended = async {
            while self.0.is_open() {
                sleep(ANSWERED_EVERY).await;
            }
        };
        tokio::select! {
            biased;
            () = self.0.pulse.confirm() => Ok(()),
            () = ended => Err(SendError::NotSent("the session ended while it was idle".into())),
            Some(never) = async { Some(self.0.pulse.report(suspicion?.of_step(false)).await) } => match never {},
        }
    }

    /// Sends a request. The peer may still refuse the session, unless [`wait_for_settings`](Self::wait_for_settings)
    /// has succeeded. If the peer becomes unresponsive before the response, that is reported to `suspicion`.
    ///
    /// # Errors
    /// A [`SendError`], which says whether the peer may have seen the request.
    pub(crate) fn send(
        &self,
        request: Request<Body>,
        suspicion: Option<&Suspicion>,
    ) -> impl Future<Output = Result<Response<Body>, SendError>> + Send {
        let sender = self.0.lock_sender().clone();
        // Outside the async block, whose future would otherwise hold the request too.
        let mut sent = sender.send(request);
        async move {
            let answered = match sent {
                Ok(ref mut exchange) => match suspicion {
                    Some(suspicion) => tokio::select! {
                        biased;
                        answered = exchange => answered,
                        never = self.0.pulse.report(suspicion.of_step(true)) => match never {},
                    },
                    None => exchange.await,
                },
                Err(error) => Err(error),
            };
            answered.map_err(
                |error| if *self.0.heard.borrow() == Word::Refusal { SendError::Refused } else { error.into() },
            )
        }
    }
}

impl Drop for Lease {
    fn drop(&mut self) {
        self.0.end_stream();
    }
}

/// The underlying error.
type Cause = Box<dyn Error + Send + Sync>;

/// Why no response came.
#[derive(Debug, thiserror::Error)]
pub enum SendError {
    /// The connection ended before the peer took the request.
    #[error("the connection closed before the request was sent: {0}")]
    NotSent(Cause),
    /// The peer refused the session, or ended it while the request waited for its settings.
    #[error("the peer refused the session; check the certificates and clocks of both sides")]
    Refused,
    /// The connection or stream failed after the request was sent, so the peer may have seen it.
    #[error("the connection broke before an answer came: {0}")]
    Broken(Cause),
}

impl From<NoResponse> for SendError {
    fn from(error: NoResponse) -> Self {
        match error {
            NoResponse::NotSent(error) => Self::NotSent(error.into()),
            NoResponse::Broken(error) => Self::Broken(error.into()),
            NoResponse::Source(error) => Self::Broken(error.into()),
        }
    }
}
