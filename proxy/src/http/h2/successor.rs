//! Moves one direction of a running stream to a new stream, its *successor*, on another session between the same two
//! data planes. Neither the pipeline nor the application notices.
//!
//! 1. Both ends have agreed on [`SESSION_ALPN`], and have derived the session's key from its TLS secrets.
//! 2. The caller [chooses](super::transfers) a transfer, and sends a request on another session that names the key and
//!    the stream: a GET for the response's data, or a POST for the request's.
//! 3. The called side accepts it with 200, if it has that session with the same identity. Otherwise nothing changes.
//! 4. The writer ends the old stream with a trailer, and sends the rest in the successor, with the real trailers or a
//!    reset. The reader follows when it gets to that trailer.
//!
//! Applications can send neither the request nor the trailer, because their `x-isthmus-` fields are stripped.
//!
//! The request is not sent again.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use h2::{RecvStream, SendStream};
use http::{HeaderMap, HeaderName, HeaderValue, Method, Request, Response, StatusCode, Uri};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::value::digest::Digest;
use parking_lot::Mutex;
use tokio::time::timeout;
use tokio_rustls::rustls::ConnectionCommon;

use super::client::Sender;
use super::data::DataReader;
use super::flow::LONG_STREAM_BYTES;
use super::transfers::{SessionTransfers, TransferDirection, TransferId};
use super::window::Inflow;
use super::writer::DataWriter;

/// The ALPN protocol of a session whose streams can move: HTTP/2 with the additions of this module.
pub const SESSION_ALPN: &[u8] = b"isthmus-h2";
/// The label from which a session's key is derived (RFC 8446 §7.5).
const KEY_LABEL: &[u8] = b"EXPERIMENTAL isthmus session key";
/// The target of a successor's request. Its host names no service.
const TARGET: &str = "https://successor.isthmus/";
const HOST: &str = "successor.isthmus";
/// The field that names the old stream: its session's key, a space, and its ID.
const PREDECESSOR: HeaderName = HeaderName::from_static("x-isthmus-predecessor");
/// The trailer that ends a stream whose data goes on in its successor.
const MOVED: HeaderName = HeaderName::from_static("x-isthmus-moved");
/// How long an upload waits for its successor to be accepted: as long as a dial may take.
const ACCEPT_TIMEOUT: Duration = Duration::from_secs(8);

/// A guard that counts a successor as an open stream of its session.
pub(crate) type StreamSlot = Arc<dyn Send + Sync>;

/// Returns the key of a session, if both ends can move its streams.
pub(crate) fn session_key<Side>(tls: &ConnectionCommon<Side>) -> Option<Digest> {
    if tls.alpn_protocol() != Some(SESSION_ALPN) {
        return None;
    }
    tls.export_keying_material([0; 32], KEY_LABEL, None).ok().map(Digest)
}

pub(super) fn moved_trailers() -> HeaderMap {
    HeaderMap::from_iter([(MOVED, HeaderValue::from_static("1"))])
}

pub(super) fn is_moved(trailers: &HeaderMap) -> bool {
    trailers.contains_key(MOVED)
}

/// The result of a request for a successor.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum MoveOutcome {
    Moved,
    /// The peer does not read the upload yet. Its headers may still be queued on the old session.
    TooEarly,
    /// The new session leads to another process than the old one.
    Misdirected,
    /// The transfer has ended, or the new session has failed.
    Failed,
}

impl MoveOutcome {
    fn of_refusal(status: StatusCode) -> Self {
        match status {
            StatusCode::TOO_EARLY => Self::TooEarly,
            StatusCode::MISDIRECTED_REQUEST => Self::Misdirected,
            _ => Self::Failed,
        }
    }
}

/// The caller's end of a session whose streams can move. It does not keep the session open.
#[derive(Clone)]
pub(crate) struct MovableSession {
    pub(super) inflow: Arc<Inflow>,
    pub(crate) transfers: Arc<SessionTransfers>,
}

impl MovableSession {
    /// Moves a transfer to the session of `target`. The future must not be dropped, because the peer may have moved its
    /// end already.
    pub(crate) async fn move_transfer(&self, id: TransferId, target: Sender, slot: StreamSlot) -> MoveOutcome {
        let (requests, inflow) = target.into_parts();
        if inflow.transfers().is_none() {
            return MoveOutcome::Misdirected;
        }
        let outcome = match id.direction {
            TransferDirection::Incoming => self.move_download(id.stream, requests, &inflow, slot).await,
            TransferDirection::Outgoing => self.move_upload(id.stream, requests, &inflow, slot).await,
        };
        outcome.unwrap_or(MoveOutcome::Failed)
    }

    async fn move_download(
        &self,
        stream: u32,
        mut requests: SendRequest<Bytes>,
        inflow: &Arc<Inflow>,
        slot: StreamSlot,
    ) -> Option<MoveOutcome> {
        // Register the successor before the request is sent: the old stream's trailer may arrive before the response.
        let mut reader = self.inflow.expect_successor(stream)?;
        let (response, _) = requests.send_request(self.request(Method::GET, stream)?, true).ok()?;
        let response = tokio::select! {
            response = response => response.ok()?,
            () = reader.closed() => return None,
        };
        if response.status() != StatusCode::OK {
            return Some(MoveOutcome::of_refusal(response.status()));
        }
        reader.send(DataReader::successor(response.into_body(), inflow, slot)).ok()?;
        Some(MoveOutcome::Moved)
    }

    async fn move_upload(
        &self,
        stream: u32,
        mut requests: SendRequest<Bytes>,
        inflow: &Arc<Inflow>,
        slot: StreamSlot,
    ) -> Option<MoveOutcome> {
        let (response, outgoing) = requests.send_request(self.request(Method::POST, stream)?, false).ok()?;
        let response = timeout(ACCEPT_TIMEOUT, response).await.ok()?.ok()?;
        if response.status() != StatusCode::OK {
            return Some(MoveOutcome::of_refusal(response.status()));
        }
        let meter = inflow.meter(Some(LONG_STREAM_BYTES));
        let successor = DataWriter::successor(outgoing, inflow, meter, slot, Some(response.into_body()));
        self.transfers.take_writer(stream)?.send(successor).ok()?;
        Some(MoveOutcome::Moved)
    }

    fn request(&self, method: Method, stream: u32) -> Option<Request<()>> {
        let predecessor = format!("{} {stream}", self.transfers.key);
        Request::builder().method(method).uri(Uri::from_static(TARGET)).header(PREDECESSOR, predecessor).body(()).ok()
    }
}

/// The response of an upload's successor. It ends with the upload's reader, and the caller keeps the session until then.
struct UploadReceipt(SendStream<Bytes>);

impl Drop for UploadReceipt {
    fn drop(&mut self) {
        // Fails if the stream was reset, which the caller knows.
        let _ = self.0.send_data(Bytes::new(), true);
    }
}

/// The sessions that a data plane serves and whose streams can move, by key, each with its caller.
#[derive(Default)]
pub(crate) struct ServedSessions(Mutex<HashMap<Digest, (SpiffeId, Arc<Inflow>)>>);

/// The called end of a session whose streams can move. Dropping it removes the session from [`ServedSessions`].
pub(crate) struct SuccessorAcceptor {
    sessions: Arc<ServedSessions>,
    pub(super) key: Digest,
    caller: SpiffeId,
}

impl SuccessorAcceptor {
    /// `caller` is the verified identity of the session's peer.
    pub(crate) fn new(sessions: Arc<ServedSessions>, key: Digest, caller: SpiffeId) -> Self {
        Self { sessions, key, caller }
    }

    /// Lets successors on other sessions find the streams of this one.
    pub(super) fn register(&self, inflow: &Arc<Inflow>) {
        self.sessions.0.lock().insert(self.key, (self.caller.clone(), inflow.clone()));
    }

    pub(super) fn is_successor(request: &Request<RecvStream>) -> bool {
        request.uri().authority().is_some_and(|authority| authority.as_str() == HOST)
    }

    /// Answers the request of a successor, which has arrived on the session of `inflow`.
    pub(super) fn accept(
        &self,
        request: Request<RecvStream>,
        mut respond: SendResponse<Bytes>,
        inflow: &Arc<Inflow>,
        slot: StreamSlot,
    ) {
        let status = match self.find_predecessor(request.headers()) {
            None => StatusCode::MISDIRECTED_REQUEST,
            Some((session, stream)) if request.method() == Method::POST => match session.expect_successor(stream) {
                Some(reader) => {
                    if let Ok(response) = respond.send_response(Response::new(()), false) {
                        let slot = Arc::new((UploadReceipt(response), slot));
                        // If the reader has ended meanwhile, this resets the successor.
                        drop(reader.send(DataReader::successor(request.into_body(), inflow, slot)));
                    }
                    return;
                }
                None => StatusCode::TOO_EARLY,
            },
            Some((session, stream)) => match session.transfers().and_then(|all| all.take_writer(stream)) {
                Some(writer) => {
                    if let Ok(outgoing) = respond.send_response(Response::new(()), false) {
                        // If the writer has ended meanwhile, this resets the successor.
                        drop(writer.send(DataWriter::successor(outgoing, inflow, None, slot, None)));
                    }
                    return;
                }
                None => StatusCode::GONE,
            },
        };
        let mut response = Response::new(());
        *response.status_mut() = status;
        if let Err(error) = respond.send_response(response, true) {
            tracing::debug!(%error, "the request of a successor was not answered");
        }
    }

    /// Returns the session and the stream that `headers` name, if that session has the same caller.
    fn find_predecessor(&self, headers: &HeaderMap) -> Option<(Arc<Inflow>, u32)> {
        let (key, stream) = headers.get(PREDECESSOR)?.to_str().ok()?.split_once(' ')?;
        let key = Digest::try_from(key.to_owned()).ok()?;
        let sessions = self.sessions.0.lock();
        let (_, session) = sessions.get(&key).filter(|(caller, _)| *caller == self.caller)?;
        Some((session.clone(), stream.parse().ok()?))
    }
}

impl Drop for SuccessorAcceptor {
    fn drop(&mut self) {
        // It is dropped after the lock is released.
        let _session = self.sessions.0.lock().remove(&self.key);
    }
}

#[cfg(test)]
mod tests;
