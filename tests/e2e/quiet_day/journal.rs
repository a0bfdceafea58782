//! The record of a day. Each line is printed at once, with the time in UTC as in the processes' logs.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::SystemTime;

use isthmus_api::{EventKind, Events};
use isthmus_model::value::time::UnixMillis;
use parking_lot::Mutex;
use serde_json::Value;

use crate::reports::CallCount;

/// The clusters that have answered, by the calling site and the service.
pub(super) type CallCounts = BTreeMap<(u8, &'static str), CallCount>;

/// Counts calls and violations.
#[derive(Default)]
pub(super) struct Journal {
    calls: AtomicU64,
    violations: AtomicU64,
    answers: Mutex<CallCounts>,
    /// Whether the day has ended, so that calls may reach the standby.
    is_over: AtomicBool,
}

impl Journal {
    pub(super) fn note(&self, what: impl Display) {
        let millis = unix_millis().0;
        let seconds = millis / 1_000;
        println!(
            "{:02}:{:02}:{:02}.{:03} {what}",
            seconds / 3_600 % 24,
            seconds / 60 % 60,
            seconds % 60,
            millis % 1_000
        );
    }

    pub(super) fn count_call(&self) {
        self.calls.fetch_add(1, Ordering::Relaxed);
    }

    pub(super) fn count_answer(&self, site: u8, service: &'static str, instance: &str) {
        self.answers.lock().entry((site, service)).or_default().add(cluster_of(instance));
    }

    /// Returns the answers since the last call of this function.
    pub(super) fn take_answers(&self) -> CallCounts {
        std::mem::take(&mut self.answers.lock())
    }

    pub(super) fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Records a violation. The day goes on, so that one run shows all of them.
    pub(super) fn violation(&self, what: impl Display) {
        if self.is_over.load(Ordering::Relaxed) {
            return;
        }
        self.violations.fetch_add(1, Ordering::Relaxed);
        self.note(format_args!("VIOLATION: {what}"));
    }

    /// Ends the day, and asserts that it had no violation.
    pub(super) fn assert_quiet(&self) {
        self.is_over.store(true, Ordering::Relaxed);
        let violations = self.violations.load(Ordering::Relaxed);
        self.note(format_args!("{} calls, {violations} violations", self.calls()));
        assert_eq!(violations, 0, "see the lines with VIOLATION");
    }
}

/// Returns the cluster of an instance that calls itself `CLUSTER ADDRESS`.
pub(super) fn cluster_of(instance: &str) -> String {
    instance.split(' ').next().unwrap_or_default().to_owned()
}

/// The present time.
pub(crate) fn unix_millis() -> UnixMillis {
    SystemTime::now().into()
}

/// Describes the failovers, outages and silent sidecars in `isthmus event list` that had not ended at `since`.
pub(crate) fn failover_events(listed: Value, since: UnixMillis) -> Vec<String> {
    let Events { mut events } = serde_json::from_value(listed).expect("events");
    events.retain(|event| {
        matches!(
            event.key.kind,
            EventKind::Failover
                | EventKind::Unavailable
                | EventKind::Overload
                | EventKind::ClusterDown
                | EventKind::SidecarSilent
        )
    });
    events.retain(|event| event.ended_at.is_none_or(|ended_at| ended_at >= since));
    let described = events.into_iter().map(|event| match event.key.service {
        Some(service) => format!("{service}: {}", event.text),
        None => event.text,
    });
    described.collect()
}
