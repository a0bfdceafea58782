//! The calls that this cluster's data planes have lately sent to standbys.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_decision::plan::standby::SkipNotice;
use tokio::time::Instant;

/// How long a notice describes the present. A data plane repeats it every second while such calls continue.
const NOTICE_TTL: Duration = Duration::from_secs(3);
/// The maximum number of notices: as many as the journal has ongoing events.
const NOTICES_MAX: usize = 2_000;

/// Each notice, with the time at which it was first listed after its last report.
#[derive(Default)]
pub(super) struct StandbyCalls(BTreeMap<SkipNotice, Option<Instant>>);

impl StandbyCalls {
    pub(super) fn record(&mut self, notice: SkipNotice) {
        if self.0.len() < NOTICES_MAX || self.0.contains_key(&notice) {
            self.0.insert(notice, None);
        }
    }

    /// Lists the current notices. Each is listed at least once, so that a single call becomes an event.
    pub(super) fn list(&mut self) -> Vec<SkipNotice> {
        self.0.retain(|_, listed_at| listed_at.get_or_insert_with(Instant::now).elapsed() < NOTICE_TTL);
        self.0.keys().cloned().collect()
    }
}
