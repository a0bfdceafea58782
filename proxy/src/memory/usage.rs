//! Decides how much a stream may buffer, and whether new work is admitted. Pure.

/// The most bytes that one buffer of a stream may hold, unless its link needs a larger window.
pub(crate) const ALLOWANCE_MAX: usize = 1024 * 1024;
/// The least bytes that one buffer of a stream may hold, so that every stream can go on: one page.
pub(crate) const ALLOWANCE_MIN: usize = 4 * 1024;
/// The allowance once the budget is spent, unless the container is nearly full: one frame of HTTP/2.
const SPENT_BUDGET_ALLOWANCE: usize = 16 * 1024;
/// A stream may take this fraction of the free memory, so that those that block one after the other never take all of
/// it.
const FREE_PARTS: usize = 16;
/// The blocked streams share this fraction of the budget. Those that blocked first keep their larger shares until they
/// are read, so together they can hold several times as much.
const BLOCKED_PARTS: usize = 6;
/// The estimated bytes of a stream without its buffers: tasks, TLS, and the kernel's two sockets.
pub(super) const STREAM_COST: usize = 24 * 1024;
/// The bytes of the limit that are kept free for errors of the estimate and for the program's code. A 32nd of the limit
/// is added, and the sum is at most a quarter of it.
const MARGIN_BASE: usize = 32 << 20;

/// The memory of the process at one moment.
#[derive(Clone, Copy, Debug)]
pub(crate) struct MemoryUsage {
    /// The container's limit in bytes, or the size to assume without one.
    pub(crate) size: usize,
    /// The bytes in the container besides [`load`](Self::load). `None` without a limit.
    pub(crate) other: Option<isize>,
    /// The bytes in the buffers of all streams.
    pub(crate) buffered: usize,
    /// The number of connections and HTTP/2 streams that clients have opened.
    pub(crate) open: usize,
    /// The number of streams whose receivers accept no data.
    pub(crate) blocked: usize,
    /// The number of HTTP/2 streams that receive bulk data, blocked or not.
    pub(crate) transfers: usize,
}

impl MemoryUsage {
    /// The bytes that all streams may buffer. The rest is for connections, the catalog, and the kernel.
    pub(crate) fn budget(&self) -> usize {
        self.size / 8 * 3
    }

    /// The part of the budget that grown windows may take, and likewise the copies of uploads that are kept for
    /// retries.
    pub(crate) fn optional_budget(&self) -> usize {
        self.budget() / 3
    }

    pub(crate) fn is_budget_spent(&self) -> bool {
        self.buffered >= self.budget() || self.is_full()
    }

    /// The bytes that a stream may buffer as long as its receiver keeps up.
    pub(crate) fn flowing_allowance(&self) -> usize {
        self.part_of(self.budget())
    }

    /// The bytes that a stream may buffer while its receiver does not keep up. A stream that holds more waits, and so
    /// the largest slow down first. Such streams stop at half of the budget, and leave the rest to those that flow.
    pub(crate) fn allowance(&self) -> usize {
        let share = self.budget() / BLOCKED_PARTS / self.blocked.max(1);
        share.min(self.part_of(self.budget() / 2)).max(ALLOWANCE_MIN)
    }

    /// The bytes that each of many flowing transfers may have in flight. They can all block before a smaller window
    /// reaches their senders.
    pub(crate) fn transfer_allowance(&self) -> usize {
        let flowing = self.transfers.saturating_sub(self.blocked).max(1);
        (self.budget() / 2 / flowing).clamp(SPENT_BUDGET_ALLOWANCE, ALLOWANCE_MAX)
    }

    /// One stream's part of what is left of `budget`, and of the container.
    fn part_of(&self, budget: usize) -> usize {
        let by_budget = (budget.saturating_sub(self.buffered) / FREE_PARTS).max(SPENT_BUDGET_ALLOWANCE);
        by_budget.min(self.spare() / FREE_PARTS).clamp(ALLOWANCE_MIN, ALLOWANCE_MAX)
    }

    pub(crate) fn admits_stream(&self) -> bool {
        self.spare() > 0
    }

    /// The bytes that would be left if every open stream blocked in both directions, with the least allowance.
    fn spare(&self) -> usize {
        self.headroom().saturating_sub(self.open * 2 * ALLOWANCE_MIN)
    }

    /// Whether only the margin is left.
    pub(crate) fn is_full(&self) -> bool {
        self.headroom() == 0
    }

    /// The estimated bytes that streams take. Allocations are larger than the data in them, by up to a half.
    pub(super) fn load(&self) -> usize {
        self.buffered + self.buffered / 2 + self.open * STREAM_COST
    }

    /// The bytes that streams may still take. They always get as much as the margin: if a catalog or an application
    /// fills the container, refusing a few calls would save nothing.
    pub(super) fn headroom(&self) -> usize {
        let Some(other) = self.other else { return usize::MAX };
        let margin = (MARGIN_BASE + self.size / 32).min(self.size / 4);
        let for_streams = (self.size - margin).saturating_add_signed(-other).max(margin);
        for_streams.saturating_sub(self.load())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MIB: usize = 1 << 20;
    const IDLE: MemoryUsage =
        MemoryUsage { size: 256 * MIB, other: Some(10 << 20), buffered: 0, open: 0, blocked: 0, transfers: 0 };

    /// Admits `count` streams at most, each of which blocks at once with all that it may hold.
    fn block_streams(mut usage: MemoryUsage, count: usize) -> MemoryUsage {
        while usage.open < count && usage.admits_stream() {
            usage.open += 1;
            usage.buffered += usage.allowance();
            usage.blocked += 1;
        }
        usage
    }

    #[test]
    fn few_blocked_streams_slow_nothing_down() {
        let usage = block_streams(IDLE, 16);
        assert_eq!((usage.allowance(), usage.flowing_allowance()), (ALLOWANCE_MAX, ALLOWANCE_MAX));
    }

    #[test]
    fn many_blocked_streams_leave_flowing_ones_their_allowance() {
        let usage = block_streams(IDLE, 2_000);
        assert!(usage.allowance() < 64 * 1024 && !usage.is_budget_spent(), "{usage:?}");
        assert_eq!(usage.flowing_allowance(), ALLOWANCE_MAX);
    }

    #[test]
    fn allowance_follows_the_limit() {
        let allowance = |size| MemoryUsage { size, blocked: 256, ..IDLE }.allowance() >> 10;
        assert_eq!([64 * MIB, 256 * MIB, 1024 * MIB].map(allowance), [16, 64, 256]);
    }

    #[test]
    fn streams_are_refused_before_the_limit_however_they_come() {
        for size in [64 * MIB, 256 * MIB, 1024 * MIB] {
            let one_by_one = block_streams(MemoryUsage { size, ..IDLE }, usize::MAX);

            let mut together = MemoryUsage { size, ..IDLE };
            while together.admits_stream() {
                together.open += 1;
            }
            while together.blocked < together.open {
                together.buffered += together.allowance();
                together.blocked += 1;
            }

            for usage in [one_by_one, together] {
                assert!(10 * MIB + usage.load() < size, "{usage:?}");
                assert!(usage.open >= 800 * size / IDLE.size, "{usage:?}");
            }
        }
    }

    #[test]
    fn nothing_is_refused_without_a_limit() {
        let usage = block_streams(MemoryUsage { other: None, ..IDLE }, 50_000);
        assert!(usage.open == 50_000 && usage.admits_stream() && !usage.is_full());
    }

    #[test]
    fn container_that_something_else_fills_still_serves_a_usual_load() {
        let usage = MemoryUsage { other: Some(250 << 20), open: 500, ..IDLE };
        assert!(usage.admits_stream() && usage.flowing_allowance() == ALLOWANCE_MAX);
        assert!(!MemoryUsage { open: 2_000, ..usage }.admits_stream());
    }
}
