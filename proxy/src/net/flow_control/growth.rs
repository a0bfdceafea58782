//! Auto-tunes the flow-control windows of a session between clusters to its link's bandwidth-delay product.
//!
//! A stream carries at most one window per round trip. The session measures how many bytes its readers consume per
//! round trip, as TCP does for its receive buffer, and enlarges the window to match. Unread data is ignored, so a
//! blocked reader causes no growth.

use std::time::Duration;

use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

use super::STREAM_WINDOW;

/// The largest window: 1 Gbit/s at 80 ms. By default, Linux keeps at most 4 MiB of a connection in flight.
pub(crate) const WINDOW_MAX: u32 = 16 * STREAM_WINDOW;
/// A window holds this many round trips of data. `h2` sends window updates in steps of a third, and the rest is
/// headroom for TCP to speed up.
const ROUND_TRIPS_PER_WINDOW: u128 = 3;
/// The delay before an oversized window shrinks, because another transfer often follows immediately.
const SHRINK_DELAY: Duration = Duration::from_secs(5);
/// How long the minimum RTT is used as the link's RTT, as in BBR. Longer samples include the session's own queueing
/// delay.
const MIN_RTT_LIFETIME: Duration = Duration::from_secs(10);
/// A session that carries fewer bytes than this between two pings causes no queueing delay.
const BUSY_BYTES_MIN: u64 = 64 * 1024;

/// The part of the memory budget that is reserved for grown windows.
pub(crate) static BUDGET: Budget = Budget::new();

/// The bytes that sessions have added to their windows.
pub(crate) struct Budget(Mutex<WindowBudgetUsage>);

struct WindowBudgetUsage {
    bytes: u64,
    /// The number of sessions that need more than the default window. Each is entitled to an equal share of the growth
    /// budget.
    sessions: u64,
}

impl Budget {
    const fn new() -> Self {
        Self(Mutex::new(WindowBudgetUsage { bytes: 0, sessions: 0 }))
    }

    fn lock(&self) -> MutexGuard<'_, WindowBudgetUsage> {
        self.0.lock()
    }
}

/// A session's measurements between two answers to its pings.
#[derive(Clone, Copy)]
pub(crate) struct BdpSample {
    /// The bytes that the session's readers consumed during `elapsed`.
    pub(crate) bytes: u64,
    pub(crate) elapsed: Duration,
    pub(crate) round_trip: Duration,
    /// The number of streams that may hold unread data.
    pub(crate) buffering_streams: u64,
}

impl BdpSample {
    /// Whether a transfer is under way.
    pub(crate) fn is_busy(&self) -> bool {
        self.bytes >= BUSY_BYTES_MIN
    }
}

/// Computes how many bytes one session adds to each stream's window. Returns the reserved bytes to the budget on drop.
pub(crate) struct WindowGrowth<'a> {
    budget: &'a Budget,
    min_rtt: Option<(Duration, Instant)>,
    /// The extra window bytes that the link needs, and when it last needed that many.
    wanted: Option<(u32, Instant)>,
    /// The most extra window bytes granted since the streams last had no unread data. Shrinking a window does not free
    /// buffered data.
    peak: u32,
    reserved: u64,
}

impl<'a> WindowGrowth<'a> {
    pub(crate) fn new(budget: &'a Budget) -> Self {
        Self { budget, min_rtt: None, wanted: None, peak: 0, reserved: 0 }
    }

    /// Whether the session holds or wants a part of the budget, and so needs further samples.
    pub(crate) fn is_active(&self) -> bool {
        self.wanted.is_some() || self.reserved > 0
    }

    /// Processes `sample`, and returns the number of bytes to add to each stream's window. All sessions together add at
    /// most `growth_max` bytes.
    pub(crate) fn update(&mut self, sample: BdpSample, growth_max: u64, now: Instant) -> u32 {
        let needed = self.needed_growth(sample, now);
        let kept = self.wanted.filter(|(wanted, at)| *wanted > needed && now - *at < SHRINK_DELAY);
        let wanted = kept.or((needed > 0).then_some((needed, now)));
        if wanted.is_none() && !self.is_active() {
            return 0;
        }
        let mut spent = self.budget.lock();
        spent.sessions = spent.sessions + u64::from(wanted.is_some()) - u64::from(self.wanted.is_some());
        spent.bytes -= self.reserved;
        self.wanted = wanted;
        let holders = sample.buffering_streams.max(1);
        let allowed = (growth_max / spent.sessions.max(1)).min(growth_max.saturating_sub(spent.bytes)) / holders;
        let granted = wanted.map_or(0, |(wanted, _)| wanted.min(u32::try_from(allowed).unwrap_or(u32::MAX)));
        // Round down to a multiple of `STREAM_WINDOW`, because each change costs a SETTINGS frame.
        let granted = granted - granted % STREAM_WINDOW;
        self.peak = if sample.buffering_streams == 0 { granted } else { self.peak.max(granted) };
        self.reserved = u64::from(self.peak) * holders;
        spent.bytes += self.reserved;
        granted
    }

    fn needed_growth(&mut self, sample: BdpSample, now: Instant) -> u32 {
        let stands =
            |(shortest, at): &(Duration, Instant)| *shortest < sample.round_trip && now - *at < MIN_RTT_LIFETIME;
        let shortest = self.min_rtt.filter(|shortest| sample.is_busy() && stands(shortest));
        let (round_trip, _) = *self.min_rtt.insert(shortest.unwrap_or((sample.round_trip, now)));
        let bytes = ROUND_TRIPS_PER_WINDOW * u128::from(sample.bytes) * round_trip.as_micros()
            / sample.elapsed.as_micros().max(1);
        let window = u32::try_from(bytes).unwrap_or(WINDOW_MAX).clamp(STREAM_WINDOW, WINDOW_MAX);
        window.next_power_of_two() - STREAM_WINDOW
    }
}

impl Drop for WindowGrowth<'_> {
    fn drop(&mut self) {
        if self.is_active() {
            let mut spent = self.budget.lock();
            spent.bytes -= self.reserved;
            spent.sessions -= u64::from(self.wanted.is_some());
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: u32 = STREAM_WINDOW;
    const GROWTH_MAX: u64 = 32 << 20;

    /// Returns a sample of one second at `mbit` Mbit/s, with an RTT of `millis`.
    fn one_second_sample(mbit: u64, millis: u64, buffering_streams: u64) -> BdpSample {
        let round_trip = Duration::from_millis(millis);
        BdpSample { bytes: mbit * 125_000, elapsed: Duration::from_secs(1), round_trip, buffering_streams }
    }

    #[test]
    fn window_grows_with_bandwidth_delay_product_up_to_the_limit() {
        let added = |mbit, millis| {
            WindowGrowth::new(&Budget::new()).update(one_second_sample(mbit, millis, 0), GROWTH_MAX, Instant::now())
                / MIB
        };
        assert_eq!([added(20, 80), added(1_000, 1), added(0, 800)], [0; 3]);
        assert_eq!([added(72, 80), added(250, 80), added(10_000, 200)], [3, 7, 15]);
    }

    #[test]
    fn queueing_delay_does_not_grow_the_window() {
        let budget = Budget::new();
        let now = Instant::now();
        let mut growth = WindowGrowth::new(&budget);
        assert_eq!(growth.update(one_second_sample(0, 80, 0), GROWTH_MAX, now), 0);
        assert_eq!(growth.update(one_second_sample(20, 900, 0), GROWTH_MAX, now + Duration::from_secs(1)), 0);
        // A real increase of the link's RTT is detected while the session is idle.
        assert_eq!(growth.update(one_second_sample(0, 900, 0), GROWTH_MAX, now + Duration::from_secs(2)), 0);
        assert_eq!(growth.update(one_second_sample(20, 900, 0), GROWTH_MAX, now + Duration::from_secs(3)), 7 * MIB);
    }

    #[test]
    fn idle_window_shrinks_after_the_shrink_delay() {
        let budget = Budget::new();
        let now = Instant::now();
        let mut growth = WindowGrowth::new(&budget);
        growth.update(one_second_sample(250, 80, 0), GROWTH_MAX, now);
        assert_eq!(growth.update(one_second_sample(0, 80, 0), GROWTH_MAX, now + SHRINK_DELAY / 2), 7 * MIB);
        assert_eq!(growth.update(one_second_sample(0, 80, 0), GROWTH_MAX, now + SHRINK_DELAY), 0);
        assert!(!growth.is_active() && budget.lock().bytes == 0);
    }

    #[test]
    fn sessions_get_equal_shares_of_the_budget() {
        let budget = Budget::new();
        let now = Instant::now();
        let mut all: Vec<WindowGrowth<'_>> = (0..8).map(|_| WindowGrowth::new(&budget)).collect();
        let mut round = || {
            all.iter_mut()
                .map(|one| one.update(one_second_sample(1_000, 200, 0), GROWTH_MAX, now) / MIB)
                .collect::<Vec<_>>()
        };
        assert_eq!(round(), [15, 15, 2, 0, 0, 0, 0, 0]);
        assert_eq!(round(), [4; 8]);
        drop(all);
        let spent = budget.lock();
        assert_eq!((spent.bytes, spent.sessions), (0, 0));
    }

    #[test]
    fn readers_that_stop_after_a_fast_start_stay_within_the_budget() {
        let budget = Budget::new();
        let mut now = Instant::now();
        let mut blocked = Vec::new();
        let mut held = 0;
        for _ in 0..100 {
            let mut growth = WindowGrowth::new(&budget);
            held += u64::from(growth.update(one_second_sample(1_000, 200, 0), GROWTH_MAX, now));
            now += SHRINK_DELAY;
            assert_eq!(growth.update(one_second_sample(0, 200, 1), GROWTH_MAX, now), 0);
            blocked.push(growth);
        }
        assert_eq!(held, GROWTH_MAX);
    }
}
