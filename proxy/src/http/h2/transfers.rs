//! Lists the bulk transfers of a session between clusters, and chooses those that move to sessions of their own
//! ([`successor`](super::successor)).
//!
//! Transfers on one TCP connection share a congestion window, so on a lossy link they get the rate of one. A transfer
//! is one direction of a stream, because each direction has its own congestion window.

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use isthmus_model::value::digest::Digest;
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::time::Instant;

use super::flow::{COUNTED_CHUNK_MIN, LONG_STREAM_BYTES};
use super::pacing::TransferPacer;
use super::writer::DataWriter;

/// The bytes after which a stream without a declared length is listed. Eight streams that share a lossy connection
/// need a second for them, and ten for [`LONG_STREAM_BYTES`].
const LISTED_AFTER_BYTES: usize = 32 * 1024;
/// How long a transfer lasts before it may move: about the time that a dial takes.
const AGE_MIN: Duration = Duration::from_millis(250);
/// The pause after which a transfer counts as idle. On a slow connection, it waits a second or two for its turn.
const PAUSE_MAX: Duration = Duration::from_secs(3);
/// The delay of pings that shows that the connection limits its transfers. Its buffers hold 256 KiB at least, which
/// take this long at 20 Mbit/s.
const QUEUE_DELAY_MIN: Duration = Duration::from_millis(100);
/// The send queue of a transfer that has just begun beside others, in bytes: one TLS record. Queued data cannot move,
/// and a lossy connection drains only some 200 kB a second.
const SHARED_QUEUE_MIN: u64 = 16 * 1024;
/// That queue grows to this fraction of the bytes sent, so that a fast connection soon has large frames again.
const SHARED_QUEUE_PARTS: u64 = 8;

/// The direction of a transfer, as this end of the session sees it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum TransferDirection {
    Incoming,
    Outgoing,
}

/// One direction of one stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) struct TransferId {
    pub(super) direction: TransferDirection,
    pub(super) stream: u32,
}

struct ListedTransfer {
    began: Instant,
    active_at: Instant,
    bytes: u64,
    /// The length that the message declares.
    length: Option<u64>,
    is_chosen: bool,
    /// Hands an outgoing transfer its successor.
    writer: Option<oneshot::Sender<Box<DataWriter>>>,
}

/// The round trips of a session's pings, which wait behind its data in both directions.
#[derive(Default)]
struct PingTimes {
    shortest: Option<Duration>,
    last: Duration,
    unanswered_since: Option<Instant>,
}

impl PingTimes {
    fn queue_delay(&self, now: Instant) -> Duration {
        let waited = self.unanswered_since.map_or(Duration::ZERO, |sent| now - sent);
        self.shortest.map_or(Duration::ZERO, |shortest| self.last.max(waited).saturating_sub(shortest))
    }
}

/// The transfers of a session whose two ends can move them.
pub(crate) struct SessionTransfers {
    /// The secret by which a successor names the session.
    pub(super) key: Digest,
    listed: Mutex<BTreeMap<TransferId, ListedTransfer>>,
    /// The number of outgoing transfers in `listed`.
    outgoing: AtomicUsize,
    pings: Mutex<PingTimes>,
    /// Notified when a transfer makes progress beside another.
    shared_progress: Notify,
    pacer: Mutex<TransferPacer>,
    /// Notified when writers wait for a ping.
    pub(super) ping_needed: Notify,
}

impl SessionTransfers {
    pub(super) fn new(key: Digest) -> Arc<Self> {
        Arc::new(Self {
            key,
            listed: Mutex::default(),
            outgoing: AtomicUsize::new(0),
            pings: Mutex::default(),
            shared_progress: Notify::new(),
            pacer: Mutex::default(),
            ping_needed: Notify::new(),
        })
    }

    /// Lists a transfer until the result is dropped. `length` is the length that its message declares.
    pub(super) fn list(self: &Arc<Self>, id: TransferId, length: Option<u64>) -> TransferState {
        let is_outgoing = id.direction == TransferDirection::Outgoing;
        let (writer, successor) = is_outgoing.then(oneshot::channel).unzip();
        let now = Instant::now();
        let transfer = ListedTransfer { began: now, active_at: now, bytes: 0, length, is_chosen: false, writer };
        self.listed.lock().insert(id, transfer);
        self.outgoing.fetch_add(usize::from(is_outgoing), Ordering::Relaxed);
        self.record_progress(id, 0);
        TransferState::Listed(Box::new(TransferEntry { session: self.clone(), id, bytes: 0, successor }))
    }

    fn record_progress(&self, id: TransferId, bytes: u64) {
        let mut listed = self.listed.lock();
        if let Some(transfer) = listed.get_mut(&id) {
            transfer.bytes = bytes;
            transfer.active_at = Instant::now();
        }
        if listed.len() > 1 {
            self.shared_progress.notify_one();
        }
    }

    pub(super) fn record_ping(&self, sent: Instant) {
        self.pings.lock().unanswered_since = Some(sent);
        self.pacer.lock().record_ping();
    }

    pub(crate) fn record_round_trip(&self, round_trip: Duration) {
        let mut pings = self.pings.lock();
        self.pacer.lock().record_answer(round_trip.saturating_sub(pings.shortest.unwrap_or_default()));
        let shortest = pings.shortest.map_or(round_trip, |shortest| shortest.min(round_trip));
        *pings = PingTimes { shortest: Some(shortest), last: round_trip, unanswered_since: None };
    }

    /// Waits until a transfer has made progress beside another.
    pub(crate) async fn wait_for_shared_progress(&self) {
        self.shared_progress.notified().await;
    }

    /// Returns up to `count_max` transfers that should move. Each is returned only once.
    pub(crate) fn choose(&self, count_max: usize, now: Instant) -> Vec<TransferId> {
        if self.pings.lock().queue_delay(now) < QUEUE_DELAY_MIN {
            return Vec::new();
        }
        let mut listed = self.listed.lock();
        let directions = [TransferDirection::Incoming, TransferDirection::Outgoing];
        let competing = directions.into_iter().flat_map(|direction| competing(&listed, direction, now));
        let chosen: Vec<TransferId> = competing.take(count_max).collect();
        for (id, transfer) in listed.iter_mut() {
            transfer.is_chosen |= chosen.contains(id);
        }
        chosen
    }

    pub(crate) fn is_listed(&self, id: TransferId) -> bool {
        self.listed.lock().contains_key(&id)
    }

    /// Returns the way to the writer of `stream`, if that is a transfer without a successor.
    pub(super) fn take_writer(&self, stream: u32) -> Option<oneshot::Sender<Box<DataWriter>>> {
        self.listed.lock().get_mut(&TransferId { direction: TransferDirection::Outgoing, stream })?.writer.take()
    }
}

/// Returns the transfers in `direction` that would gain from a move. The one that is furthest ahead stays, because it
/// has the most data queued.
fn competing(
    listed: &BTreeMap<TransferId, ListedTransfer>,
    direction: TransferDirection,
    now: Instant,
) -> Vec<TransferId> {
    let active = || {
        listed.iter().filter(move |(id, transfer)| id.direction == direction && now - transfer.active_at <= PAUSE_MAX)
    };
    let volume = active().map(|(_, transfer)| transfer.length.unwrap_or(transfer.bytes)).fold(0, u64::saturating_add);
    if volume < LONG_STREAM_BYTES {
        return Vec::new();
    }

    let unchosen = || active().filter(|(_, transfer)| !transfer.is_chosen);
    let stays = unchosen().max_by_key(|(_, transfer)| transfer.bytes).map(|(id, _)| id);
    let lasts = |transfer: &ListedTransfer| {
        let is_near_end = transfer.length.is_some_and(|all| all.saturating_sub(transfer.bytes) < LONG_STREAM_BYTES);
        now - transfer.began >= AGE_MIN && !is_near_end
    };
    unchosen().filter(|(id, transfer)| Some(*id) != stays && lasts(transfer)).map(|(id, _)| *id).collect()
}

/// Whether one direction of a stream is a transfer.
pub(super) enum TransferState {
    /// It cannot move.
    Fixed,
    /// It has carried only so many bytes, and has allocated nothing.
    Small(usize),
    Listed(Box<TransferEntry>),
}

/// A transfer's entry in its session's list.
pub(super) struct TransferEntry {
    session: Arc<SessionTransfers>,
    id: TransferId,
    bytes: u64,
    successor: Option<oneshot::Receiver<Box<DataWriter>>>,
}

impl TransferState {
    /// Counts a chunk of `len` bytes. Returns whether the stream has to be listed.
    pub(super) fn count_chunk(&mut self, len: usize) -> bool {
        match self {
            Self::Small(bytes) if len >= COUNTED_CHUNK_MIN => {
                *bytes += len;
                return *bytes >= LISTED_AFTER_BYTES;
            }
            Self::Listed(entry) if len >= COUNTED_CHUNK_MIN => {
                entry.bytes += len as u64;
                entry.session.record_progress(entry.id, entry.bytes);
            }
            _ => {}
        }
        false
    }

    /// Whether a further chunk of `len` bytes would make the stream a transfer.
    pub(super) fn is_listed_by(&self, len: usize) -> bool {
        matches!(self, Self::Small(bytes) if len >= COUNTED_CHUNK_MIN && bytes + len >= LISTED_AFTER_BYTES)
    }

    /// Whether this outgoing transfer shares its session with another.
    pub(super) fn is_shared(&self) -> bool {
        matches!(self, Self::Listed(entry) if entry.session.outgoing.load(Ordering::Relaxed) > 1)
    }

    /// The most bytes that an outgoing transfer should queue.
    pub(super) fn queue_max(&self) -> usize {
        match self {
            Self::Listed(entry) if self.is_shared() => {
                usize::try_from((entry.bytes / SHARED_QUEUE_PARTS).max(SHARED_QUEUE_MIN)).unwrap_or(usize::MAX)
            }
            _ => usize::MAX,
        }
    }

    /// Ready if the session's [pacer](super::pacing) lets the transfer send.
    pub(super) fn poll_pacer(&self, cx: &Context<'_>) -> Poll<()> {
        let Self::Listed(entry) = self else { return Poll::Ready(()) };
        let room = entry.session.pacer.lock().poll_room(entry.id.stream, cx);
        if room.is_pending() {
            entry.session.ping_needed.notify_one();
        }
        room
    }

    pub(super) fn record_paced(&self, len: usize) {
        if let Self::Listed(entry) = self {
            entry.session.pacer.lock().record_sent(len);
        }
    }

    /// Returns the successor of an outgoing transfer, or has the task woken when there is one.
    pub(super) fn poll_successor(&mut self, cx: &mut Context<'_>) -> Option<Box<DataWriter>> {
        let Self::Listed(entry) = self else { return None };
        let Poll::Ready(successor) = Pin::new(entry.successor.as_mut()?).poll(cx) else { return None };
        entry.successor = None;
        successor.ok()
    }
}

impl Drop for TransferEntry {
    fn drop(&mut self) {
        self.session.listed.lock().remove(&self.id);
        if self.id.direction == TransferDirection::Outgoing {
            // Under the lock, so that a transfer which begins meanwhile does not lose its waker.
            let mut pacer = self.session.pacer.lock();
            if self.session.outgoing.fetch_sub(1, Ordering::Relaxed) == 1 {
                pacer.restart();
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::TransferDirection::{Incoming, Outgoing};
    use super::*;

    const MIB: usize = 1 << 20;
    const ROUND_TRIP: Duration = Duration::from_millis(80);

    /// A session whose last ping has waited behind its data for `delay`.
    fn session(delay: Duration) -> Arc<SessionTransfers> {
        let session = SessionTransfers::new(Digest([0; 32]));
        session.record_round_trip(ROUND_TRIP);
        session.record_round_trip(ROUND_TRIP + delay);
        session
    }

    fn transfer(
        session: &Arc<SessionTransfers>,
        direction: TransferDirection,
        stream: u32,
        len: usize,
    ) -> TransferState {
        let mut transfer = session.list(TransferId { direction, stream }, None);
        transfer.count_chunk(len);
        transfer
    }

    fn chosen(session: &SessionTransfers, count_max: usize) -> Vec<u32> {
        session.choose(count_max, Instant::now()).iter().map(|id| id.stream).collect()
    }

    #[tokio::test(start_paused = true)]
    async fn all_lasting_transfers_but_the_furthest_are_chosen_once() {
        let session = session(QUEUE_DELAY_MIN);
        let _open = [(1, 0), (3, MIB), (5, 0), (7, 0)].map(|(stream, len)| transfer(&session, Incoming, stream, len));
        assert!(chosen(&session, 8).is_empty(), "they may end at once");
        advance(AGE_MIN).await;
        assert_eq!(chosen(&session, 2), [1, 5]);
        assert_eq!(chosen(&session, 8), [7]);
        assert!(chosen(&session, 8).is_empty());
    }

    #[tokio::test(start_paused = true)]
    async fn transfers_stay_until_a_ping_is_late() {
        let session = session(QUEUE_DELAY_MIN / 2);
        let _open = [(1, MIB), (3, 0)].map(|(stream, len)| transfer(&session, Outgoing, stream, len));
        advance(AGE_MIN).await;
        assert!(chosen(&session, 8).is_empty());
        session.record_ping(Instant::now());
        advance(ROUND_TRIP + QUEUE_DELAY_MIN).await;
        assert_eq!(chosen(&session, 8), [3]);
    }

    #[tokio::test(start_paused = true)]
    async fn idle_opposite_small_and_ending_transfers_stay() {
        let session = session(QUEUE_DELAY_MIN);
        let _idle = transfer(&session, Incoming, 1, MIB);
        advance(PAUSE_MAX).await;
        let _busy = transfer(&session, Incoming, 3, 2 * MIB);
        let _small = [3, 5].map(|stream| transfer(&session, Outgoing, stream, 64 << 10));
        let mut ending = session.list(TransferId { direction: Incoming, stream: 7 }, Some(MIB as u64));
        ending.count_chunk(MIB - 1_000);
        advance(AGE_MIN).await;
        assert!(chosen(&session, 8).is_empty());
    }

    #[tokio::test]
    async fn queue_is_short_only_while_a_young_transfer_shares_its_session() {
        let session = session(Duration::ZERO);
        let young = transfer(&session, Outgoing, 1, 0);
        assert_eq!(young.queue_max(), usize::MAX);
        let old = transfer(&session, Outgoing, 3, 8 * MIB);
        assert_eq!([young.queue_max(), old.queue_max()], [16 << 10, MIB]);
        drop(old);
        assert_eq!(young.queue_max(), usize::MAX);
    }
}
