//! Sizes the receive windows of an HTTP/2 connection. Pure.
//!
//! Data stays unread when its receiver blocks: a slow client, or an application that hangs. Each stream may buffer one
//! window, and HTTP/2 sets one size for all streams of a connection. So a connection with a lasting backlog gets the
//! small allowance of blocked streams, and all others keep their windows. Those of sessions between clusters grow with
//! their link ([`growth`]).

pub(crate) mod growth;

use std::time::Duration;

use tokio::time::Instant;

use crate::memory::{ALLOWANCE_MAX, ALLOWANCE_MIN, MemoryUsage};

/// The usual receive window of one stream, in bytes: 5 Gbit/s at 1 ms. gRPC Java begins with 1 MiB, and nginx with
/// 64 KiB.
pub(crate) const STREAM_WINDOW: u32 = ALLOWANCE_MAX as u32;
/// The bytes that may be in flight on one client's connection. They also get credit if the budget is spent before they
/// arrive. gRPC Java begins with 1 MiB.
pub(crate) const CONNECTION_WINDOW: u32 = 4 * 1024 * 1024;
/// How long a backlog must last, or be gone, before the windows change. A fast reader pauses for less, and a slow one
/// has its next data within a round trip.
const BACKLOG_PATIENCE: Duration = Duration::from_millis(500);
/// The number of transfers on one connection that may be part of a burst, which could spend the budget within that
/// time. Their backlog counts at once.
const CROWD_STREAMS: usize = 3;
/// The most bytes that are added to a connection's window. HTTP/2 allows 2 GiB in all.
const CONNECTION_CREDIT_MAX: usize = 1 << 30;
/// The bytes that any connection may read while the container is full: one frame.
pub(crate) const READABLE_MIN: usize = 16 * 1024;

/// The received data of one connection.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Backlog {
    /// The bytes that its streams have not read.
    pub(crate) unread: usize,
    /// The part of them in streams whose reader has not begun. Their frames wait in `h2`, where small ones take several
    /// times their size, so they get no credit.
    pub(crate) unclaimed: usize,
    /// The bytes that have arrived since the last update. Their readers may not have run yet.
    pub(crate) fresh: usize,
    /// The number of streams that can receive data, and of those that have unread data.
    pub(crate) streams: usize,
    pub(crate) streams_with_unread: usize,
    /// The number of streams that have recently received bulk data.
    pub(crate) transfers: usize,
    /// The extra bytes that the link needs in each stream's window.
    pub(crate) growth: u32,
}

/// The limits on what the peer of a connection may send, in bytes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Windows {
    pub(crate) stream: u32,
    /// An addition to the connection's window that makes up for unread data, so that waiting streams do not block the
    /// others.
    pub(crate) connection_credit: u32,
    /// How much more may be read from the socket if the container is full. It only stops a peer that has not applied a
    /// smaller window yet, or ignores it.
    pub(crate) readable: usize,
}

/// The state from which one connection's windows follow.
#[derive(Default)]
pub(crate) struct WindowPolicy {
    is_backlogged: bool,
    /// Since when all updates have contradicted `is_backlogged`.
    contradicted_since: Option<Instant>,
    /// The least unread bytes since the budget was spent.
    unread_before_spent: usize,
    /// The least unread bytes since the container became full.
    unread_before_full: usize,
}

impl WindowPolicy {
    pub(crate) fn is_backlogged(&self) -> bool {
        self.is_backlogged
    }

    pub(crate) fn update(&mut self, backlog: Backlog, usage: &MemoryUsage, now: Instant) -> Windows {
        self.judge(backlog, usage, now);
        let mut allowance = if self.is_backlogged { usage.allowance() } else { usage.flowing_allowance() };
        if backlog.transfers >= CROWD_STREAMS {
            allowance = allowance.min(usage.transfer_allowance());
        }
        let growth = if allowance == ALLOWANCE_MAX { backlog.growth } else { 0 };

        // Without a budget, further unread data takes from the connection's window, which bounds it.
        let unread_max = if usage.is_budget_spent() { self.unread_before_spent } else { CONNECTION_CREDIT_MAX };
        let claimed = backlog.unread - backlog.unclaimed;
        self.unread_before_spent = claimed.min(unread_max);
        let credit = claimed.min(self.unread_before_spent + CONNECTION_WINDOW as usize);

        let unread_max = if usage.is_full() { self.unread_before_full } else { usize::MAX };
        self.unread_before_full = backlog.unread.min(unread_max);
        let ceiling = self.unread_before_full + READABLE_MIN + backlog.streams * 2 * ALLOWANCE_MIN;

        Windows {
            stream: stream_window(allowance) + growth,
            connection_credit: u32::try_from(credit).unwrap_or_default(),
            readable: ceiling.saturating_sub(backlog.unread),
        }
    }

    fn judge(&mut self, backlog: Backlog, usage: &MemoryUsage, now: Instant) {
        let waiting = backlog.unread.saturating_sub(backlog.fresh);
        let has_backlog = waiting >= usage.allowance() / 4;
        if has_backlog == self.is_backlogged {
            self.contradicted_since = None;
            return;
        }
        let since = *self.contradicted_since.get_or_insert(now);
        if now - since >= BACKLOG_PATIENCE || (has_backlog && backlog.streams_with_unread >= CROWD_STREAMS) {
            self.is_backlogged = has_backlog;
            self.contradicted_since = None;
        }
    }
}

/// Rounds `allowance` down to a power of two, because each change of the window costs a SETTINGS frame.
pub(crate) fn stream_window(allowance: usize) -> u32 {
    1 << allowance.ilog2()
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const CALM: MemoryUsage =
        MemoryUsage { size: 256 * MIB, other: Some(10 << 20), buffered: 0, open: 10, blocked: 0, transfers: 0 };
    /// Streams of other connections are blocked.
    const CROWDED: MemoryUsage = MemoryUsage { buffered: 50 * MIB, open: 300, blocked: 300, transfers: 340, ..CALM };
    const FULL: MemoryUsage = MemoryUsage { buffered: 220 * MIB, ..CROWDED };
    const SMALL_WINDOW: u32 = 16 * 1024;

    fn waiting(unread: usize) -> Backlog {
        Backlog { unread, streams: 1, streams_with_unread: 1, ..Backlog::default() }
    }

    /// Updates a new policy with each backlog in turn, 250 ms apart, and returns the streams' windows.
    fn stream_windows<const N: usize>(usage: MemoryUsage, backlogs: [Backlog; N]) -> [u32; N] {
        let mut policy = WindowPolicy::default();
        let mut now = Instant::now();
        backlogs.map(|backlog| {
            now += BACKLOG_PATIENCE / 2;
            policy.update(backlog, &usage, now).stream
        })
    }

    #[test]
    fn connection_whose_readers_keep_up_has_its_window_beside_blocked_streams() {
        let busy = Backlog {
            unread: 4 * MIB,
            unclaimed: 0,
            fresh: 4 * MIB,
            streams: 50,
            streams_with_unread: 50,
            transfers: 40,
            growth: 3 * STREAM_WINDOW,
        };
        assert_eq!(stream_windows(CROWDED, [busy; 5]), [4 * STREAM_WINDOW; 5]);
        let pausing = [MIB, MIB, 0, MIB, MIB].map(waiting);
        assert_eq!(stream_windows(CROWDED, pausing), [STREAM_WINDOW; 5]);
    }

    #[test]
    fn many_transfers_share_their_windows_before_any_blocks() {
        let burst = MemoryUsage { transfers: 700, ..CALM };
        let flowing = |transfers| [Backlog { transfers, ..Backlog::default() }];
        assert_eq!(stream_windows(burst, flowing(25)), [64 * 1024]);
        assert_eq!(stream_windows(burst, flowing(2)), [STREAM_WINDOW]);
    }

    #[test]
    fn lasting_backlog_shrinks_the_window_until_it_is_gone() {
        let windows = stream_windows(CROWDED, [MIB, MIB, MIB, 0, 20_000, 0, 0, 0].map(waiting));
        assert_eq!(windows.map(|window| window == SMALL_WINDOW), [false, false, true, true, true, true, true, false]);
        assert_eq!(stream_windows(CROWDED, [Backlog { streams_with_unread: 3, ..waiting(MIB) }]), [SMALL_WINDOW]);
    }

    #[test]
    fn backlog_keeps_a_grown_window_while_memory_is_plenty() {
        let slow = Backlog { growth: 7 * STREAM_WINDOW, ..waiting(8 * MIB) };
        assert_eq!(
            stream_windows(MemoryUsage { buffered: 8 * MIB, blocked: 1, ..CALM }, [slow; 4]),
            [8 * STREAM_WINDOW; 4]
        );
    }

    #[test]
    fn connection_gets_credit_for_unread_data_only_within_the_budget() {
        let mut policy = WindowPolicy::default();
        let mut credit = |unread, usage| policy.update(waiting(unread), &usage, Instant::now()).connection_credit >> 20;
        let spent = MemoryUsage { buffered: 100 * MIB, ..CROWDED };
        assert_eq!([credit(30 * MIB, CROWDED), credit(40 * MIB, spent), credit(20 * MIB, spent)], [30, 34, 20]);
        assert_eq!(credit(0, CALM), 0);
    }

    #[test]
    fn streams_that_wait_for_their_upstream_get_no_credit() {
        let backlog = Backlog { unclaimed: 3 * MIB, ..waiting(5 * MIB) };
        assert_eq!(WindowPolicy::default().update(backlog, &CALM, Instant::now()).connection_credit >> 20, 2);
    }

    #[test]
    fn full_container_stops_only_a_connection_whose_backlog_outgrows_the_smallest_windows() {
        let mut policy = WindowPolicy::default();
        let mut update =
            |unread, usage| policy.update(Backlog { streams: 100, ..waiting(unread) }, &usage, Instant::now());
        update(20 * MIB, CROWDED);
        let obedient = update(20 * MIB + 100 * ALLOWANCE_MIN, FULL);
        assert!(obedient.stream as usize == ALLOWANCE_MIN && obedient.readable > 0, "{obedient:?}");
        assert_eq!(update(21 * MIB, FULL).readable, 0);
        assert!(update(20 * MIB, FULL).readable > 0);
    }
}
