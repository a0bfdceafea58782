//! The record of a day. Each line is printed at once, with the time in UTC as in the processes' logs.

use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::SystemTime;

use isthmus_api::{EventKind, Events};
use isthmus_model::value::time::UnixMillis;
use serde_json::Value;

/// Counts calls and violations.
#[derive(Default)]
pub(super) struct Journal {
    calls: AtomicU64,
    violations: AtomicU64,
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

    pub(super) fn calls(&self) -> u64 {
        self.calls.load(Ordering::Relaxed)
    }

    /// Records a violation. The day goes on, so that one run shows all of them.
    pub(super) fn violation(&self, what: impl Display) {
        self.violations.fetch_add(1, Ordering::Relaxed);
        self.note(format_args!("VIOLATION: {what}"));
    }

    pub(super) fn assert_quiet(&self) {
        let violations = self.violations.load(Ordering::Relaxed);
        self.note(format_args!("{} calls, {violations} violations", self.calls()));
        assert_eq!(violations, 0, "see the lines with VIOLATION");
    }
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
