//! A request's lease on a session, and the errors of a request that got no response.

use std::error::Error;
use std::sync::Arc;
use std::sync::atomic::Ordering;

use http::{HeaderValue, Request, Response};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use tokio::sync::Notify;

use super::super::dial::Word;
use super::super::streams::Stream;
use super::Session;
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
        Self(session, stream)
    }

    /// Takes a slot within the peer's limit.
    pub(super) fn within_limit(session: Arc<Session>) -> Option<Self> {
        let stream = session.streams.try_add_stream(session.streams_max())?;
        Some(Self(session, stream))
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
        self.0.over.store(true, Ordering::Relaxed);
    }

    /// Waits for the peer's SETTINGS, which show that it accepted the session. That costs the first requests of a
    /// session a round trip.
    ///
    /// # Errors
    /// [`SendError::Refused`], if the session ends first.
    pub async fn wait_for_settings(&self) -> Result<(), SendError> {
        let mut heard = self.0.heard.clone();
        heard.wait_for(|heard| *heard == Word::Settings).await.map(drop).map_err(|_| SendError::Refused)
    }

    /// Sends a request. The peer may still refuse the session, unless [`wait_for_settings`](Self::wait_for_settings) has succeeded. `silence`
    /// is notified if the peer sends nothing for a while before it responds.
    ///
    /// # Errors
    /// A [`SendError`], which says whether the peer may have seen the request.
    pub fn send(
        &self,
        request: Request<Body>,
        silence: Option<&Notify>,
    ) -> impl Future<Output = Result<Response<Body>, SendError>> + Send {
        let sender = self.0.lock_sender().clone();
        // Outside the async block, whose future would otherwise hold the request too.
        let mut sent = sender.send(request);
        async move {
            let answered = match sent {
                Ok(ref mut exchange) => tokio::select! {
                    biased;
                    answered = &mut *exchange => answered,
                    () = self.0.pulse.fell_silent(), if silence.is_some() => {
                        silence.into_iter().for_each(Notify::notify_one);
                        exchange.await
                    }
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
        let millis = u64::try_from(self.0.opened_at.elapsed().as_millis()).unwrap_or(u64::MAX);
        self.0.idle_since.store(millis, Ordering::Relaxed);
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
