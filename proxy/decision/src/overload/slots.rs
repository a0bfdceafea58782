//! The requests that count against a limit.

use std::collections::{BTreeMap, VecDeque};

use super::round::RoundId;

/// An admitted request's place within the limit.
#[derive(Debug)]
pub(super) struct Slot {
    pub(super) admitted_at: f64,
    /// The round whose sample includes the request.
    pub(super) round: Option<RoundId>,
}

#[derive(Debug, Default)]
pub(super) struct Slots {
    /// By ticket, and so in the order of admission.
    occupied: BTreeMap<u64, Slot>,
    /// The ascending times until which abandoned requests are assumed to occupy a worker.
    holds: VecDeque<f64>,
}

impl Slots {
    pub(super) fn count(&self) -> u32 {
        u32::try_from(self.occupied.len() + self.holds.len()).unwrap_or(u32::MAX)
    }

    pub(super) fn occupy(&mut self, ticket: u64, round: Option<RoundId>, now: f64) {
        self.occupied.insert(ticket, Slot { admitted_at: now, round });
    }

    /// Frees a ticket's slot. `None` if it had none, or if the slot has expired.
    pub(super) fn release(&mut self, ticket: u64) -> Option<Slot> {
        self.occupied.remove(&ticket)
    }

    /// Frees the oldest slot, if it was occupied before `time`.
    pub(super) fn expire_older_than(&mut self, time: f64) -> Option<Slot> {
        let oldest = self.occupied.first_entry()?;
        (oldest.get().admitted_at < time).then(|| oldest.remove())
    }

    pub(super) fn hold_until(&mut self, time: f64) {
        let position = self.holds.partition_point(|until| *until <= time);
        self.holds.insert(position, time);
    }

    pub(super) fn end_holds(&mut self, now: f64) {
        while self.holds.pop_front_if(|until| *until <= now).is_some() {}
    }
}
