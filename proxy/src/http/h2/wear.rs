//! Keeps a long-lived connection below the limits that `h2` counts over its whole life. At each of them, `h2` closes
//! the connection with all its streams, and ordinary traffic reaches them in time:
//!
//! - **100 empty DATA frames,** as when flushes cross cancellations. One burst can bring them all before a replacement
//!   is ready, so they are dropped before `h2` reads them.
//! - **The budget for small DATA frames.** Only reading a frame gives its cost back, so that of a message which crosses
//!   a cancellation is lost.
//! - **Streams that are reset for the peer's errors,** as when a load balancer forwards malformed requests.
//!
//! `h2` does not expose the last two counters, so they are estimated from the frames. A connection that is *worn* by
//! them gets no new streams, and its open ones finish. `h2` does the same by itself when stream IDs run out.

use std::sync::Arc;

use bytes::Buf;
use h2::Reason;
use tokio::sync::SetOnce;

use super::frames::{FilteredStream, Frame, FrameFilter, FrameHeader, HEADER_LEN, PREFACE_LEN};
use crate::http::server::{RESETS_REMEMBERED_MAX, SHARED_RESETS_PROVOKED_MAX, SHARED_WINDOW, SMALL_FRAMES_BUDGET};
use crate::net::socket::BoxedStream;

/// Frame types and a flag (RFC 9113 §6).
const DATA: u8 = 0;
const RST_STREAM: u8 = 3;
const END_STREAM: u8 = 1;
/// The bytes of an `RST_STREAM` frame: its header and an error code.
const RESET_LEN: usize = HEADER_LEN + 4;

/// The most consecutive empty frames that are dropped: one for each stream that may just have been cancelled. Further
/// ones are a flood (CVE-2019-9518), and go to `h2`, which closes the connection.
const EMPTY_RUN_MAX: usize = RESETS_REMEMBERED_MAX;
/// `h2` charges its budget the bytes by which a DATA frame is shorter than this, and credits a longer one's excess.
const FRAME_OVERHEAD: usize = 256;
/// The lost bytes of that budget at which a connection is worn. The rest is for the streams that remain on it.
const LOST_BUDGET_MAX: usize = 4 * 1024 * 1024;
// The budget of a shared connection is half of its window.
const _: () = assert!(4 * LOST_BUDGET_MAX <= SMALL_FRAMES_BUDGET && 4 * LOST_BUDGET_MAX <= SHARED_WINDOW as usize / 2);
/// The slots for the IDs of reset streams, which have to last a round trip. They take 4 KiB from the first reset on.
const RESET_SLOTS: usize = 1_024;
/// The codes with which `h2` resets a stream for the peer's error.
const PEER_ERRORS: [Reason; 5] = [
    Reason::PROTOCOL_ERROR,
    Reason::FLOW_CONTROL_ERROR,
    Reason::STREAM_CLOSED,
    Reason::FRAME_SIZE_ERROR,
    Reason::REFUSED_STREAM,
];

/// Set once the connection is to be replaced.
pub(super) type WornSignal = Arc<SetOnce<()>>;

/// Wraps a connection that this proxy has opened.
pub(super) fn watch_client(stream: BoxedStream) -> (BoxedStream, WornSignal) {
    let meter = WearMeter::new(PREFACE_LEN, SHARED_RESETS_PROVOKED_MAX);
    let worn = meter.worn.clone();
    (Box::new(FilteredStream::new(stream, 0, meter)), worn)
}

/// Wraps a connection that this proxy serves. `error_resets_max` is the limit that `h2` has for it.
pub(super) fn watch_server(stream: BoxedStream, error_resets_max: usize) -> (BoxedStream, WornSignal) {
    let meter = WearMeter::new(0, error_resets_max);
    let worn = meter.worn.clone();
    (Box::new(FilteredStream::new(stream, PREFACE_LEN, meter)), worn)
}

/// The estimates of one connection's counters.
struct WearMeter {
    worn: WornSignal,
    /// The empty frames that were dropped since the last other frame.
    empty_run: usize,
    /// The bytes of the budget for small frames that `h2` does not get back.
    lost_budget: usize,
    /// The resets for errors until the connection is worn, at half of the limit.
    error_resets_left: usize,
    /// The IDs of recently reset streams, each in its [`reset_slot`].
    reset_streams: Vec<u32>,
    sent: ResetScanner,
}

impl WearMeter {
    /// `preface_len` is the number of outgoing bytes before the first frame.
    fn new(preface_len: usize, error_resets_max: usize) -> Self {
        Self {
            worn: WornSignal::default(),
            empty_run: 0,
            lost_budget: 0,
            error_resets_left: error_resets_max / 2,
            reset_streams: Vec::new(),
            sent: ResetScanner { skip_len: preface_len, start: [0; RESET_LEN], start_len: 0 },
        }
    }

    fn record_reset(&mut self, stream: u32, reason: Reason) {
        self.reset_streams.resize(RESET_SLOTS, 0);
        self.reset_streams[reset_slot(stream)] = stream;
        if PEER_ERRORS.contains(&reason) {
            self.error_resets_left = self.error_resets_left.saturating_sub(1);
        }
        // `h2` discards a stream's frames even before it writes the reset. One frame stands for those.
        self.lost_budget = self.lost_budget.saturating_add(FRAME_OVERHEAD);
        self.signal_if_worn();
    }

    fn record_data(&mut self, FrameHeader { len, stream, .. }: FrameHeader) {
        if len >= FRAME_OVERHEAD {
            self.lost_budget = self.lost_budget.saturating_sub(len - FRAME_OVERHEAD);
        } else if self.reset_streams.get(reset_slot(stream)) == Some(&stream) {
            self.lost_budget = self.lost_budget.saturating_add(FRAME_OVERHEAD - len);
            self.signal_if_worn();
        }
    }

    fn signal_if_worn(&self) {
        let is_worn = self.lost_budget >= LOST_BUDGET_MAX || self.error_resets_left == 0;
        if is_worn && self.worn.set(()).is_ok() {
            tracing::debug!("an HTTP/2 connection has had many resets, and is replaced");
        }
    }
}

/// Returns the slot of a stream's ID. The IDs of requests are odd.
fn reset_slot(stream: u32) -> usize {
    stream as usize / 2 % RESET_SLOTS
}

/// Whether a frame is DATA that does not end its stream. On stream 0, it is an error that `h2` has to see.
fn is_inner_data(header: FrameHeader) -> bool {
    header.kind == DATA && header.flags & END_STREAM == 0 && header.stream != 0
}

fn is_empty_data(header: FrameHeader) -> bool {
    header.len == 0 && is_inner_data(header)
}

impl FrameFilter for WearMeter {
    fn intercepts(&self, header: FrameHeader) -> bool {
        is_empty_data(header) && self.empty_run < EMPTY_RUN_MAX
    }

    fn rewrite_frame(&mut self, _: Frame) -> Option<Frame> {
        self.empty_run += 1;
        None
    }

    fn on_passed(&mut self, header: FrameHeader) {
        if is_empty_data(header) {
            return;
        }
        self.empty_run = 0;
        if is_inner_data(header) {
            self.record_data(header);
        }
    }

    fn on_written(&mut self, mut bytes: &[u8]) {
        while let Some((stream, reason)) = self.sent.next_reset(&mut bytes) {
            self.record_reset(stream, reason);
        }
    }
}

/// Finds the `RST_STREAM` frames in a connection's outgoing bytes, however writes divide them.
struct ResetScanner {
    /// The bytes until the next frame.
    skip_len: usize,
    /// The beginning of the current frame, of which `start_len` bytes were written.
    start: [u8; RESET_LEN],
    start_len: usize,
}

impl ResetScanner {
    /// Consumes `bytes` up to the end of the next reset, and returns its stream and code.
    fn next_reset(&mut self, bytes: &mut &[u8]) -> Option<(u32, Reason)> {
        loop {
            let skipped = self.skip_len.min(bytes.len());
            self.skip_len -= skipped;
            bytes.advance(skipped);

            match FrameHeader::parse(&self.start[..self.start_len]) {
                Some(header) if header.kind != RST_STREAM => {
                    self.skip_len = header.len;
                    self.start_len = 0;
                }
                Some(header) if self.start_len == RESET_LEN => {
                    self.start_len = 0;
                    return Some((header.stream, (&self.start[HEADER_LEN..]).get_u32().into()));
                }
                _ if bytes.is_empty() => return None,
                header => {
                    let wanted_len = if header.is_some() { RESET_LEN } else { HEADER_LEN };
                    let end = wanted_len.min(self.start_len + bytes.len());
                    bytes.copy_to_slice(&mut self.start[self.start_len..end]);
                    self.start_len = end;
                }
            }
        }
    }
}

#[cfg(test)]
mod tests;
