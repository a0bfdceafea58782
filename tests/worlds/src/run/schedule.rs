//! Values in the order of their times. Those with equal times keep the order in which they were added.

use std::cmp::Ordering;
use std::collections::BinaryHeap;

pub(super) struct Schedule<T> {
    entries: BinaryHeap<Entry<T>>,
    added: u64,
}

struct Entry<T> {
    /// The bits of the time, which sort like a time that is not negative, and the entry's number.
    order: (u64, u64),
    value: T,
}

impl<T> Default for Schedule<T> {
    fn default() -> Self {
        Self { entries: BinaryHeap::new(), added: 0 }
    }
}

impl<T> Schedule<T> {
    pub(super) fn add(&mut self, at: f64, value: T) {
        self.added += 1;
        self.entries.push(Entry { order: (at.to_bits(), self.added), value });
    }

    pub(super) fn len(&self) -> usize {
        self.entries.len()
    }

    pub(super) fn retain(&mut self, keeps: impl Fn(&T) -> bool) {
        self.entries.retain(|entry| keeps(&entry.value));
    }

    pub(super) fn first(&self) -> Option<(f64, &T)> {
        self.entries.peek().map(|entry| (f64::from_bits(entry.order.0), &entry.value))
    }

    pub(super) fn pop(&mut self) -> Option<T> {
        self.entries.pop().map(|entry| entry.value)
    }

    pub(super) fn pop_before(&mut self, limit: f64) -> Option<(f64, T)> {
        let (at, _) = self.first().filter(|(at, _)| *at < limit)?;
        Some((at, self.pop()?))
    }
}

impl<T> Ord for Entry<T> {
    fn cmp(&self, other: &Self) -> Ordering {
        other.order.cmp(&self.order)
    }
}

impl<T> PartialOrd for Entry<T> {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl<T> PartialEq for Entry<T> {
    fn eq(&self, other: &Self) -> bool {
        self.order == other.order
    }
}

impl<T> Eq for Entry<T> {}
