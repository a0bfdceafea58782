//! Measures the unread data of a connection, charges it to the memory budget, and applies the windows that
//! [`WindowPolicy`] chooses.

use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::Ordering::{Acquire, Relaxed, Release};
use std::sync::atomic::{AtomicBool, AtomicU32, AtomicUsize};
use std::task::Context;
use std::time::Duration;

use bytes::Bytes;
use futures_util::task::AtomicWaker;
use h2::{FlowControl, RecvStream};
use parking_lot::Mutex;
use slab::Slab;
use tokio::sync::oneshot;
use tokio::time::{Instant, Sleep, sleep};

use super::data::DataReader;
use super::flow::{SessionFlow, StreamMeter};
use super::successor::StreamSlot;
use super::transfers::SessionTransfers;
use super::transport::Http2Transport;
use crate::memory::{self, Charge, TransferCount};
use crate::net::flow_control::{Backlog, READABLE_MIN, STREAM_WINDOW, WindowPolicy, stream_window};

/// The received bytes after which the unread data is measured again.
const MEASURE_AFTER_BYTES: usize = 64 * 1024;
/// Further bytes for each stream, because a measurement visits them all.
const MEASURE_AFTER_BYTES_PER_STREAM: usize = 512;
/// The interval of measurements while data is unread or the windows are small.
const MEASURE_INTERVAL: Duration = Duration::from_millis(250);
/// A stream is a transfer while measurements find this many unread bytes in it, at least once in [`TRANSFER_LASTS`].
const TRANSFER_UNREAD_MIN: usize = 16 * 1024;
const TRANSFER_LASTS: Duration = Duration::from_secs(1);

/// The receiving side of a connection, which its streams, its transport and its pinger share.
pub(super) struct Inflow {
    /// The streams that can receive data. `h2` tells the unread bytes only for each stream.
    streams: Mutex<Slab<ReceivingStream>>,
    /// The bytes received since the last measurement.
    fresh: AtomicUsize,
    /// The limit on `fresh` while the container is full.
    readable: AtomicUsize,
    /// Whether the transport has stopped at that limit.
    is_paused: AtomicBool,
    /// The extra bytes that the link needs in each stream's window.
    growth: AtomicU32,
    connection_task: AtomicWaker,
    /// Whether any stream has expected a successor. Until then, the end of a stream takes no lock to look for one.
    has_successors: AtomicBool,
    /// The number of open streams, on the server side.
    pub(super) served_streams: AtomicUsize,
    /// The statistics of a session between clusters.
    pub(super) session: Option<Arc<SessionFlow>>,
}

struct ReceivingStream {
    flow_control: FlowControl,
    is_claimed: bool,
    is_transfer_until: Option<Instant>,
    /// The stream in which the data may go on.
    successor: Option<oneshot::Receiver<Box<DataReader>>>,
    /// Set if the stream is a successor itself.
    _slot: Option<StreamSlot>,
}

impl Inflow {
    pub(super) fn new(session: Option<Arc<SessionFlow>>) -> Arc<Self> {
        Arc::new(Self {
            streams: Mutex::default(),
            fresh: AtomicUsize::new(0),
            readable: AtomicUsize::new(READABLE_MIN),
            is_paused: AtomicBool::new(false),
            growth: AtomicU32::new(0),
            connection_task: AtomicWaker::new(),
            has_successors: AtomicBool::new(false),
            served_streams: AtomicUsize::new(0),
            session,
        })
    }

    /// Counts the unread data of `stream`, and holds `slot`, until the result is dropped.
    pub(super) fn add_stream(self: &Arc<Self>, stream: &mut RecvStream, slot: Option<StreamSlot>) -> InflowEntry {
        let flow_control = stream.flow_control().clone();
        let receiving =
            ReceivingStream { flow_control, is_claimed: false, is_transfer_until: None, successor: None, _slot: slot };
        let key = self.streams.lock().insert(receiving);
        InflowEntry { inflow: self.clone(), key, is_claimed: false }
    }

    /// Returns the session's transfers, if they can move to other sessions.
    pub(super) fn transfers(&self) -> Option<&Arc<SessionTransfers>> {
        self.session.as_ref()?.transfers.as_ref()
    }

    /// Returns the way to hand the reader of `stream` a successor, which replaces an earlier one. `None` unless the
    /// reader has begun, so that a peer cannot build chains of successors.
    pub(super) fn expect_successor(&self, stream: u32) -> Option<oneshot::Sender<Box<DataReader>>> {
        let (sender, receiver) = oneshot::channel();
        self.has_successors.store(true, Release);
        let mut streams = self.streams.lock();
        let mut claimed = streams.iter_mut().map(|(_, receiving)| receiving).filter(|receiving| receiving.is_claimed);
        let receiving = claimed.find(|receiving| receiving.flow_control.stream_id().as_u32() == stream)?;
        let replaced = receiving.successor.replace(receiver);
        // The earlier successor may be a stream of this connection, whose drop takes the lock.
        drop(streams);
        drop(replaced);
        Some(sender)
    }

    /// Returns a meter for a message of `length` bytes, if this is a session between clusters.
    pub(super) fn meter(&self, length: Option<u64>) -> Option<StreamMeter> {
        self.session.as_ref().map(|session| StreamMeter::new(session, length))
    }

    pub(super) fn count_received(&self, bytes: usize) {
        // No atomic addition is needed, because only the connection's task writes the counter.
        self.fresh.store(self.fresh.load(Relaxed) + bytes, Relaxed);
    }

    /// Whether the transport must not read. [`ReceiveWindows`] wakes its task when it may again.
    pub(super) fn pause_if_full(&self) -> bool {
        let must_pause = self.fresh.load(Relaxed) >= self.readable.load(Relaxed) && memory::usage().is_full();
        self.is_paused.store(must_pause, Relaxed);
        must_pause
    }

    pub(super) fn set_growth(&self, bytes: u32) {
        if self.growth.swap(bytes, Relaxed) != bytes {
            self.connection_task.wake();
        }
    }

    fn measure(&self, now: Instant) -> Backlog {
        let fresh = self.fresh.swap(0, Relaxed);
        let mut backlog = Backlog { fresh, growth: self.growth.load(Relaxed), ..Backlog::default() };
        for (_, stream) in self.streams.lock().iter_mut() {
            let unread = stream.flow_control.used_capacity();
            backlog.unread += unread;
            backlog.unclaimed += if stream.is_claimed { 0 } else { unread };
            backlog.streams += 1;
            backlog.streams_with_unread += usize::from(unread > 0);
            if unread >= TRANSFER_UNREAD_MIN {
                stream.is_transfer_until = Some(now + TRANSFER_LASTS);
            }
            backlog.transfers += usize::from(stream.is_transfer_until > Some(now));
        }
        backlog
    }
}

/// A stream's entry in its connection's [`Inflow`].
pub(super) struct InflowEntry {
    inflow: Arc<Inflow>,
    key: usize,
    is_claimed: bool,
}

impl InflowEntry {
    /// Returns the transfers of the stream's session, if they can move.
    pub(super) fn transfers(&self) -> Option<&Arc<SessionTransfers>> {
        self.inflow.transfers()
    }

    /// Takes the successor that the stream [expects](Inflow::expect_successor).
    pub(super) fn take_successor(&self) -> Option<oneshot::Receiver<Box<DataReader>>> {
        if !self.inflow.has_successors.load(Acquire) {
            return None;
        }
        self.inflow.streams.lock()[self.key].successor.take()
    }

    /// Notes that the stream's reader has begun.
    pub(super) fn claim(&mut self) {
        if !std::mem::replace(&mut self.is_claimed, true) {
            self.inflow.streams.lock()[self.key].is_claimed = true;
        }
    }
}

impl Drop for InflowEntry {
    fn drop(&mut self) {
        // It is dropped after the lock is released.
        let _stream = self.inflow.streams.lock().remove(self.key);
    }
}

/// The methods that the connections of `h2`'s client and server have in common.
pub(super) trait Resizable {
    /// Fails until the peer has acknowledged the previous change.
    fn set_stream_window(&mut self, bytes: u32) -> Result<(), h2::Error>;

    fn set_connection_window(&mut self, bytes: u32);
}

impl Resizable for h2::client::Connection<Http2Transport, Bytes> {
    fn set_stream_window(&mut self, bytes: u32) -> Result<(), h2::Error> {
        self.set_initial_window_size(bytes)
    }

    fn set_connection_window(&mut self, bytes: u32) {
        self.set_target_window_size(bytes);
    }
}

impl Resizable for h2::server::Connection<Http2Transport, Bytes> {
    fn set_stream_window(&mut self, bytes: u32) -> Result<(), h2::Error> {
        self.set_initial_window_size(bytes)
    }

    fn set_connection_window(&mut self, bytes: u32) {
        self.set_target_window_size(bytes);
    }
}

/// Keeps the windows of one connection. It belongs to the connection's task.
pub(super) struct ReceiveWindows {
    inflow: Arc<Inflow>,
    policy: WindowPolicy,
    /// The last measurement.
    backlog: Backlog,
    charge: Charge,
    transfers: TransferCount,
    /// The connection's window without credit, and its credit, in bytes.
    connection_window: u32,
    connection_credit: u32,
    /// The streams' window that `h2` has, and the one that it should have.
    stream_window: u32,
    wanted_stream_window: u32,
    /// Only runs while something can change without new data, so that an idle connection costs nothing.
    timer: Option<Pin<Box<Sleep>>>,
}

impl ReceiveWindows {
    pub(super) fn new(inflow: Arc<Inflow>, connection_window: u32) -> Self {
        let stream_window = stream_window(memory::usage().flowing_allowance());
        Self {
            inflow,
            policy: WindowPolicy::default(),
            backlog: Backlog::default(),
            charge: Charge::default(),
            transfers: TransferCount::default(),
            connection_window,
            connection_credit: 0,
            stream_window,
            wanted_stream_window: stream_window,
            timer: None,
        }
    }

    pub(super) fn stream_window(&self) -> u32 {
        self.stream_window
    }

    pub(super) fn connection_window(&self) -> u32 {
        self.connection_window
    }

    /// Call it whenever `connection` has been polled and is pending.
    pub(super) fn adjust(&mut self, cx: &mut Context<'_>, connection: &mut impl Resizable) {
        if self.inflow.session.is_some() {
            self.inflow.connection_task.register(cx.waker());
        }
        let has_expired = self.timer.take_if(|timer| timer.as_mut().poll(cx).is_ready()).is_some();
        if has_expired || self.is_measurement_due() {
            self.update(cx, connection);
        }

        let wanted = self.wanted_stream_window;
        if wanted != self.stream_window && connection.set_stream_window(wanted).is_ok() {
            self.stream_window = wanted;
            // `h2` sends the SETTINGS frame when it is polled again.
            cx.waker().wake_by_ref();
        }

        let may_change = self.backlog.unread > 0
            || self.backlog.transfers > 0
            || wanted < STREAM_WINDOW
            || self.policy.is_backlogged();
        if may_change && self.timer.is_none() {
            self.timer = Some(Box::pin(sleep(MEASURE_INTERVAL)));
            cx.waker().wake_by_ref();
        }
    }

    fn is_measurement_due(&self) -> bool {
        let bytes_max = MEASURE_AFTER_BYTES + self.backlog.streams * MEASURE_AFTER_BYTES_PER_STREAM;
        self.inflow.fresh.load(Relaxed) >= bytes_max
            || self.inflow.is_paused.load(Relaxed)
            || self.inflow.growth.load(Relaxed) != self.backlog.growth
    }

    fn update(&mut self, cx: &Context<'_>, connection: &mut impl Resizable) {
        let now = Instant::now();
        self.backlog = self.inflow.measure(now);
        self.transfers.set(self.backlog.transfers);
        self.charge.set(self.backlog.unread);
        let windows = self.policy.update(self.backlog, &memory::usage(), now);

        self.wanted_stream_window = windows.stream;
        if windows.connection_credit != self.connection_credit {
            self.connection_credit = windows.connection_credit;
            connection.set_connection_window(self.connection_window + self.connection_credit);
        }

        self.inflow.readable.store(windows.readable, Relaxed);
        if self.inflow.is_paused.swap(false, Relaxed) && windows.readable > 0 {
            cx.waker().wake_by_ref();
        }
    }
}
