//! Buffers a request's body for retries.

use std::collections::VecDeque;
use std::mem::take;
use std::pin::Pin;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::Bytes;
use http::HeaderMap;
use http_body::{Body as _, Frame, SizeHint};
use http_body_util::BodyExt;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::timeout;

use super::body::BodyError;
use super::body_guard::{BodyGuard, PassiveGuard};
use super::server::SHARED_FRAME_MAX;
use super::{Body, RequestBody};
use crate::memory::{self, Charge};
use crate::net::flow_control::STREAM_WINDOW;
use crate::net::flow_control::growth::WINDOW_MAX;

/// Request bodies up to this size are read before the request is sent, so that it can be sent again.
pub const REPLAYED_MAX: u64 = 64 * 1024;
/// Time limit for reading such a body: Envoy's `stream_idle_timeout`. nginx waits 60 s for each piece.
pub const REPLAYED_WITHIN: Duration = Duration::from_secs(300);

/// Bytes of a longer body that are buffered for a retry while it is sent: as many as another data plane accepts before
/// it has found an application for the request.
const REPLAY_BUFFER_MAX: usize = (STREAM_WINDOW + SHARED_FRAME_MAX) as usize;
/// The replay buffer limit in bytes for a body whose session's windows may have grown. Beyond [`REPLAY_BUFFER_MAX`],
/// bodies may use only half of what all may keep.
const GROWN_REPLAY_BUFFER_MAX: usize = WINDOW_MAX as usize;
/// Memory that a piece takes besides its bytes.
const PIECE_COST: usize = 256;
/// Pieces up to this size are copied. Otherwise they would keep the buffer into which they were read.
const COPIED_MAX: usize = 1024;

/// The bytes that all bodies keep. Beyond their part of the memory budget, further bodies are not buffered.
static ALL_KEPT: AtomicUsize = AtomicUsize::new(0);

/// A request's body across attempts.
pub enum Replay {
    /// Can be sent any number of times.
    Whole(Bytes, Option<Box<HeaderMap>>),
    /// Can be sent again as long as the part already read is buffered.
    Streamed(Arc<ReplaySource>),
}

/// A body that is read while it is sent.
pub struct ReplaySource {
    state: Mutex<ReplayState>,
    client_failed: ClientFailureFlag,
}

/// Whether the client broke off or sent an invalid body, which is not the upstream's fault. Clones share the flag.
#[derive(Clone, Default)]
pub(crate) struct ClientFailureFlag(Arc<AtomicBool>);

impl ClientFailureFlag {
    pub(crate) fn is_set(&self) -> bool {
        self.0.load(Ordering::Relaxed)
    }
}

struct ReplayState {
    /// The unread rest. `None` once nothing is to come.
    received: Option<RequestBody>,
    kept: Kept,
    /// The number of the attempt that reads the body. Earlier ones get no more data.
    attempt: u32,
    /// Whether that attempt still holds the body.
    is_lent: bool,
    /// Values that the attempt holds until its body is sent.
    held: Vec<Arc<dyn Send + Sync>>,
}

/// The part of a body that was read.
struct Kept {
    pieces: VecDeque<ReplayFrame>,
    /// The number of pieces that the current attempt has read.
    given: usize,
    /// The memory that the pieces take, and its limit, in bytes.
    cost: Charge,
    most: usize,
    /// Whether everything read so far is buffered. Otherwise only the pieces that the current attempt still needs are.
    is_whole: bool,
}

#[derive(Clone)]
enum ReplayFrame {
    Data(Bytes),
    Trailers(HeaderMap),
}

impl Kept {
    fn new(most: usize) -> Self {
        Self { pieces: VecDeque::new(), given: 0, cost: Charge::default(), most, is_whole: true }
    }

    fn next_frame(&mut self) -> Option<ReplayFrame> {
        if !self.is_whole {
            return self.pieces.pop_front();
        }
        let next = self.pieces.get(self.given).cloned();
        self.given += usize::from(next.is_some());
        next
    }

    /// Buffers the frame that the current attempt has just read.
    fn add(&mut self, frame: &Frame<Bytes>) {
        if !self.is_whole {
            return;
        }
        let piece = match (frame.data_ref(), frame.trailers_ref()) {
            (Some(data), _) if data.len() <= COPIED_MAX => ReplayFrame::Data(Bytes::copy_from_slice(data)),
            (Some(data), _) => ReplayFrame::Data(data.clone()),
            (None, trailers) => ReplayFrame::Trailers(trailers.cloned().unwrap_or_default()),
        };
        let cost = PIECE_COST + frame.data_ref().map_or(0, Bytes::len);
        self.cost.set(self.cost.bytes() + cost);
        let all = ALL_KEPT.fetch_add(cost, Ordering::Relaxed) + cost;
        let budget = memory::usage().optional_budget();
        let all_max = if self.cost.bytes() <= REPLAY_BUFFER_MAX { budget } else { budget / 2 };
        if self.cost.bytes() <= self.most && all <= all_max {
            self.pieces.push_back(piece);
            self.given += 1;
        } else {
            self.forget();
        }
    }

    /// Stops buffering, and keeps only the pieces that the current attempt still needs.
    fn forget(&mut self) {
        if std::mem::replace(&mut self.is_whole, false) {
            self.pieces.drain(..self.given);
            ALL_KEPT.fetch_sub(take(&mut self.cost).bytes(), Ordering::Relaxed);
        }
    }

    /// The buffered bytes that the current attempt still needs. `None` if there are trailers.
    fn rest(&self) -> Option<u64> {
        let given = if self.is_whole { self.given } else { 0 };
        let mut pieces = self.pieces.range(given..);
        pieces.try_fold(0, |sum, piece| match piece {
            ReplayFrame::Data(data) => Some(sum + data.len() as u64),
            ReplayFrame::Trailers(_) => None,
        })
    }
}

impl Drop for Kept {
    fn drop(&mut self) {
        self.forget();
    }
}

/// The body of one attempt.
pub struct AttemptBody {
    source: Arc<ReplaySource>,
    attempt: u32,
}

/// A handle that tells whether a client is still sending its request's body.
pub(crate) struct Upload(Weak<ReplaySource>);

impl Upload {
    pub(crate) fn is_open(&self) -> bool {
        self.0
            .upgrade()
            .is_some_and(|source| source.state.lock().received.as_ref().is_some_and(|rest| !rest.is_end_stream()))
    }
}

impl Drop for AttemptBody {
    fn drop(&mut self) {
        let mut guard = self.source.state.lock();
        let state = &mut *guard;
        if state.attempt != self.attempt {
            return;
        }
        state.is_lent = false;
        let over = state.received.take_if(|received| !state.kept.is_whole || received.is_end_stream());
        let held = take(&mut state.held);
        // Drop them outside the lock.
        drop(guard);
        drop((held, over));
    }
}

impl AttemptBody {
    /// The state that this attempt reads from, unless another one has begun.
    fn lock_if_current(&self) -> Option<MutexGuard<'_, ReplayState>> {
        Some(self.source.state.lock()).filter(|state| state.attempt == self.attempt)
    }

    pub(super) fn poll_frame(&mut self, cx: &mut Context<'_>) -> Poll<Option<Result<Frame<Bytes>, BodyError>>> {
        let Some(mut state) = self.lock_if_current() else {
            return Poll::Ready(Some(Err(BodyError::Broken("another attempt has begun".into()))));
        };
        if Arc::strong_count(&self.source) == 1 {
            // There is no further attempt.
            state.kept.forget();
        }
        match state.kept.next_frame() {
            Some(ReplayFrame::Data(data)) => return Poll::Ready(Some(Ok(Frame::data(data)))),
            Some(ReplayFrame::Trailers(trailers)) => return Poll::Ready(Some(Ok(Frame::trailers(trailers)))),
            None => {}
        }
        let Some(received) = &mut state.received else { return Poll::Ready(None) };
        let frame = ready!(Pin::new(received).poll_frame(cx));
        match &frame {
            Some(Ok(frame)) => state.kept.add(frame),
            Some(Err(_)) => {
                self.source.client_failed.0.store(true, Ordering::Relaxed);
                // Discard the buffer, or a retry would send the partial body as if it were complete.
                state.kept.forget();
            }
            None => {}
        }
        Poll::Ready(frame)
    }

    pub(super) fn gather(&mut self, cx: &mut Context<'_>) {
        if let Some(received) = self.lock_if_current().as_mut().and_then(|state| state.received.as_mut()) {
            received.buffer_small_frames(cx);
        }
    }

    pub(super) fn expects_continue(&self) -> bool {
        self.source.state.lock().received.as_ref().is_some_and(RequestBody::expects_continue)
    }

    pub(super) fn is_end_stream(&self) -> bool {
        let state = self.source.state.lock();
        state.kept.rest() == Some(0) && state.received.as_ref().is_none_or(http_body::Body::is_end_stream)
    }

    pub(super) fn size_hint(&self) -> SizeHint {
        let state = self.source.state.lock();
        let rest = state.received.as_ref().map_or_else(|| SizeHint::with_exact(0), http_body::Body::size_hint);
        let length = rest.exact().zip(state.kept.rest()).map(|(rest, kept)| rest + kept);
        length.map_or_else(SizeHint::default, SizeHint::with_exact)
    }
}

/// Charges a whole body to the memory budget. A small one is not worth the allocation.
fn charge_unless_small(body: Bytes) -> Bytes {
    if body.len() <= memory::ALLOWANCE_MIN {
        return body;
    }
    let charge = Charge::new(body.len());
    memory::charged(body, charge)
}

impl Replay {
    /// Prepares a body: a small one of known length is read whole.
    ///
    /// # Errors
    /// When the client breaks off while its body is read, or takes longer than [`REPLAYED_WITHIN`].
    pub async fn prepare(received: RequestBody) -> Result<Self, BodyError> {
        if received.is_end_stream() {
            return Ok(Self::Whole(Bytes::new(), None));
        }
        match received.size_hint().exact() {
            Some(length) if length <= REPLAYED_MAX => {
                // The codecs ensure that the body is not longer than announced.
                let collected = timeout(REPLAYED_WITHIN, received.collect()).await;
                let collected = collected.unwrap_or(Err(BodyError::Idle))?;
                let trailers = collected.trailers().cloned().map(Box::new);
                Ok(Self::Whole(charge_unless_small(collected.to_bytes()), trailers))
            }
            _ => Ok(Self::streamed(received, REPLAY_BUFFER_MAX)),
        }
    }

    /// An unbuffered body: it can be sent again until an attempt has begun to read it.
    #[must_use]
    pub fn unbuffered(received: RequestBody) -> Self {
        Self::streamed(received, 0)
    }

    fn streamed(received: RequestBody, replay_len_max: usize) -> Self {
        if received.is_end_stream() {
            return Self::Whole(Bytes::new(), None);
        }
        let state = ReplayState {
            received: Some(received),
            kept: Kept::new(replay_len_max),
            attempt: 0,
            is_lent: false,
            held: Vec::new(),
        };
        Self::Streamed(Arc::new(ReplaySource { state: Mutex::new(state), client_failed: ClientFailureFlag::default() }))
    }

    /// Raises the replay buffer's limit. With a larger flow-control window, the peer may accept more of the body before
    /// it has found an application for the request.
    pub(crate) fn expect_grown_window(&self) {
        if let Self::Streamed(source) = self {
            source.state.lock().kept.most = GROWN_REPLAY_BUFFER_MAX;
        }
    }

    /// Whether more of the body was read than [`REPLAYED_MAX`], or than is buffered.
    #[must_use]
    pub fn is_upload(&self) -> bool {
        let Self::Streamed(source) = self else { return false };
        let kept = &source.state.lock().kept;
        !kept.is_whole || kept.cost.bytes() as u64 > REPLAYED_MAX
    }

    pub(crate) fn upload(&self) -> Upload {
        Upload(if let Self::Streamed(source) = self { Arc::downgrade(source) } else { Weak::new() })
    }

    /// Whether the whole body can be sent once more.
    #[must_use]
    pub fn is_intact(&self) -> bool {
        match self {
            Self::Whole(..) => true,
            Self::Streamed(source) => source.state.lock().kept.is_whole,
        }
    }

    /// Returns the number of buffered bytes, or `None` if the body cannot be replayed.
    pub(crate) fn buffered_len(&self) -> Option<usize> {
        match self {
            Self::Whole(bytes, _) => Some(bytes.len()),
            Self::Streamed(source) => {
                Some(&source.state.lock().kept).filter(|kept| kept.is_whole).map(|kept| kept.cost.bytes())
            }
        }
    }

    /// Whether an attempt failed because the client broke off or sent an invalid body.
    #[must_use]
    pub fn has_client_failed(&self) -> bool {
        matches!(self, Self::Streamed(source) if source.client_failed.is_set())
    }

    /// Returns a flag that is set if the client aborts or sends an invalid body. `None` if the body is complete.
    pub(crate) fn client_failure_flag(&self) -> Option<ClientFailureFlag> {
        if let Self::Streamed(source) = self { Some(source.client_failed.clone()) } else { None }
    }

    /// The body for one attempt.
    #[must_use]
    pub fn lend(&self) -> Body {
        match self {
            Self::Whole(bytes, None) => Body::whole(bytes.clone()),
            Self::Whole(bytes, Some(trailers)) => Body::with_trailers(bytes.clone(), trailers.clone()),
            Self::Streamed(source) => {
                let mut state = source.state.lock();
                state.attempt += 1;
                state.is_lent = true;
                state.kept.given = 0;
                // The values of an earlier attempt, whose body may not have been dropped yet.
                let held = take(&mut state.held);
                let attempt = state.attempt;
                drop(state);
                drop(held);
                Body::lent(AttemptBody { source: source.clone(), attempt })
            }
        }
    }

    /// Attaches guards to the last attempt's response body: `held` lives until that body ends, and `place` until the
    /// request body has ended too.
    #[must_use]
    pub(crate) fn attach_guards(&self, answer: Body, held: impl BodyGuard, place: impl Send + Sync + 'static) -> Body {
        let Self::Streamed(source) = self else { return answer.with_end_observer((held, PassiveGuard(place))) };
        let place = Arc::new(place);
        let mut state = source.state.lock();
        if state.is_lent {
            state.held.push(place.clone());
        }
        drop(state);
        answer.with_end_observer((held, PassiveGuard(place)))
    }
}

#[cfg(test)]
mod tests {
    use futures_util::stream;

    use super::*;
    use crate::http::body::Made;

    const PIECE: usize = 64 * 1024;

    /// A body of `pieces` pieces and unknown length, with trailers.
    fn body(pieces: u8) -> RequestBody {
        let data = (0..pieces).map(|number| Frame::data(Bytes::from(vec![number; PIECE])));
        let trailers = HeaderMap::from_iter([(http::header::ETAG, http::HeaderValue::from_static("x"))]);
        let frames = data.chain([Frame::trailers(trailers)]).map(Ok);
        RequestBody::derived(Made::new(Box::pin(stream::iter(frames.collect::<Vec<_>>())), None), None)
    }

    async fn read(body: &mut Body, pieces: u8) {
        for number in 0..pieces {
            let frame = body.frame().await.expect("more").expect("unbroken");
            assert_eq!(frame.data_ref().expect("data")[..], [number; PIECE]);
        }
    }

    #[tokio::test]
    async fn a_body_is_replayed_until_it_exceeds_the_buffer() {
        let replay = Replay::prepare(body(40)).await.expect("a body");
        let mut first = replay.lend();
        assert!(!replay.is_upload(), "a message of unknown length may be small");
        read(&mut first, 10).await;
        assert!(replay.is_intact() && replay.is_upload());
        let mut second = replay.lend();
        assert!(first.frame().await.expect("an end").is_err(), "it is no whole body");
        drop(first);
        read(&mut second, 12).await;
        drop(second);
        let mut third = replay.lend();
        read(&mut third, 40).await;
        assert!(!replay.is_intact());
        let last = third.frame().await.expect("trailers").expect("unbroken");
        assert!(last.trailers_ref().is_some_and(|trailers| trailers.contains_key("etag")));
        assert!(third.frame().await.is_none());
    }

    #[tokio::test]
    async fn aborted_request_body_is_not_replayable() {
        let frames = [Ok(Frame::data(Bytes::from(vec![0; PIECE]))), Err(BodyError::Broken("reset".into()))];
        let received = RequestBody::derived(Made::new(Box::pin(stream::iter(frames)), None), None);
        let replay = Replay::prepare(received).await.expect("a body");
        assert!(replay.lend().collect().await.is_err());
        assert!(replay.has_client_failed() && !replay.is_intact());
    }

    #[tokio::test]
    async fn a_complete_body_is_replayed_with_its_trailers() {
        let replay = Replay::prepare(body(3)).await.expect("a body");
        for _ in 0..2 {
            let collected = replay.lend().collect().await.expect("unbroken");
            assert!(collected.trailers().is_some_and(|trailers| trailers.contains_key("etag")));
            assert_eq!(collected.to_bytes().len(), 3 * PIECE);
        }
        // Nothing is kept without need.
        drop(replay);
        let replay = Replay::unbuffered(body(3));
        assert!(replay.is_intact());
        read(&mut replay.lend(), 1).await;
        assert!(!replay.is_intact());
    }
}
