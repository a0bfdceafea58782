//! The requests that wait for a slot.
//!
//! Within a criticality, requests are served in order until they are due. A due request is refused if it may be, and is
//! overdue otherwise. Its caller will probably leave soon, so it gets a slot only if no other request wants it, newest
//! first, or once its caller has proved to be patient.

use std::collections::VecDeque;

use super::{Arrival, Criticality, WaiterId};
use crate::switches::Heuristic;

/// The most bytes of waiting requests. Their bodies stay unread, and more would fill an HTTP/2 connection's window of
/// 4 MiB, so that no admitted request on it could send its own.
const QUEUE_BYTES_MAX: u64 = 2 << 20;
/// The bytes that a request counts as: at least the first, which limits the queue to 4,096 requests, and the second if
/// its length is unknown, as with gRPC.
const REQUEST_BYTES_MIN: u64 = 512;
const REQUEST_BYTES_UNKNOWN: u64 = 1_024;

#[derive(Debug)]
pub(super) struct Waiter {
    pub(super) id: WaiterId,
    pub(super) arrival: Arrival,
    pub(super) arrived_at: f64,
    pub(super) due_at: f64,
}

impl Waiter {
    fn bytes(&self) -> u64 {
        self.arrival.body_len.map_or(REQUEST_BYTES_UNKNOWN, |len| len.clamp(REQUEST_BYTES_MIN, QUEUE_BYTES_MAX / 2))
    }
}

/// The requests of one criticality.
#[derive(Debug, Default)]
struct Lane {
    /// Sorted by `due_at`.
    fresh: VecDeque<Waiter>,
    overdue: VecDeque<Waiter>,
}

#[derive(Debug, Default)]
pub(super) struct WaitQueue {
    lanes: [Lane; Criticality::ALL.len()],
    /// A request that gets no slot, to measure its caller's patience.
    canary: Option<Waiter>,
    bytes: u64,
}

impl WaitQueue {
    pub(super) fn is_empty(&self) -> bool {
        self.bytes == 0
    }

    /// Whether any request could take a slot.
    pub(super) fn has_candidates(&self) -> bool {
        self.bytes > self.canary.as_ref().map_or(0, Waiter::bytes)
    }

    /// Whether a request fits. A quarter of the queue is reserved for regular requests.
    pub(super) fn has_room_for(&self, waiter: &Waiter) -> bool {
        let may_fill = waiter.arrival.criticality == Criticality::Regular || !Heuristic::RegularReserve.is_on();
        self.bytes + waiter.bytes() <= if may_fill { QUEUE_BYTES_MAX } else { QUEUE_BYTES_MAX / 4 * 3 }
    }

    /// Counts the requests that would be served before a new one.
    pub(super) fn count_ahead(&self, criticality: Criticality) -> usize {
        self.lanes[..=criticality as usize].iter().map(|lane| lane.fresh.len()).sum()
    }

    pub(super) fn push(&mut self, waiter: Waiter) {
        self.bytes += waiter.bytes();
        let fresh = &mut self.lanes[waiter.arrival.criticality as usize].fresh;
        let position = fresh.partition_point(|other| other.due_at <= waiter.due_at);
        fresh.insert(position, waiter);
    }

    pub(super) fn push_overdue(&mut self, waiter: Waiter) {
        self.bytes += waiter.bytes();
        self.lanes[waiter.arrival.criticality as usize].overdue.push_back(waiter);
    }

    pub(super) fn oldest_overdue(&self) -> Option<&Waiter> {
        let firsts = self.lanes.iter().filter_map(|lane| lane.overdue.front());
        firsts.min_by(|one, other| one.arrived_at.total_cmp(&other.arrived_at))
    }

    pub(super) fn pop_due(&mut self, now: f64) -> Option<Waiter> {
        let due = self.lanes.iter_mut().find_map(|lane| lane.fresh.pop_front_if(|first| first.due_at < now));
        self.count_out(due)
    }

    /// Removes the request that gets the next slot.
    pub(super) fn pop_next(&mut self, has_outwaited: impl Fn(&Waiter) -> bool) -> Option<Waiter> {
        let promising = |lane: &mut Lane| {
            lane.overdue.pop_front_if(|first| has_outwaited(first)).or_else(|| lane.fresh.pop_front())
        };
        let next = self.lanes.iter_mut().find_map(promising);
        let pop_overdue = if Heuristic::OverdueNewestFirst.is_on() { VecDeque::pop_back } else { VecDeque::pop_front };
        let next = next.or_else(|| self.lanes.iter_mut().find_map(|lane| pop_overdue(&mut lane.overdue)));
        self.count_out(next)
    }

    pub(super) fn remove(&mut self, id: WaiterId) -> Option<Waiter> {
        let remove_from = |list: &mut VecDeque<Waiter>| list.remove(list.iter().position(|waiter| waiter.id == id)?);
        let removed = self.canary.take_if(|canary| canary.id == id).or_else(|| {
            self.lanes.iter_mut().flat_map(|lane| [&mut lane.overdue, &mut lane.fresh]).find_map(remove_from)
        });
        self.count_out(removed)
    }

    fn count_out(&mut self, removed: Option<Waiter>) -> Option<Waiter> {
        removed.inspect(|waiter| self.bytes -= waiter.bytes())
    }

    pub(super) fn canary(&self) -> Option<&Waiter> {
        self.canary.as_ref()
    }

    pub(super) fn set_canary(&mut self, waiter: Waiter) {
        self.bytes += waiter.bytes();
        self.canary = Some(waiter);
    }

    /// Makes the canary the oldest of the overdue requests.
    pub(super) fn release_canary(&mut self) {
        if let Some(canary) = self.canary.take() {
            self.lanes[canary.arrival.criticality as usize].overdue.push_front(canary);
        }
    }
}
