//! The state that all machines of a world share: the network, the time, and the event log.

use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_identity::clock;
use isthmus_settings::registry::Timing;
use isthmus_tests::wan::VirtualWan;
use parking_lot::Mutex;
use tokio::time::Instant;

/// The reference clock from which all machines' clocks derive.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Noon {
    at: Instant,
    is: SystemTime,
}

impl Noon {
    /// Starts at the real time, because certificates are validated against the real date.
    pub(crate) fn now() -> Self {
        Self { at: Instant::now(), is: SystemTime::now() }
    }

    /// The time on a correct clock.
    pub(crate) fn time(&self) -> SystemTime {
        self.is + self.at.elapsed() + clock::SIMULATED_OFFSET.get()
    }

    /// Milliseconds of virtual time since the start.
    pub(crate) fn elapsed_ms(&self) -> u128 {
        self.at.elapsed().as_millis()
    }
}

/// The event log. The same seed gives the same lines. Clones share them.
#[derive(Clone, Debug)]
pub(crate) struct EventLog {
    noon: Noon,
    lines: Arc<Mutex<Vec<String>>>,
    aloud: bool,
}

impl EventLog {
    fn begin(noon: Noon) -> Self {
        Self { noon, lines: Arc::default(), aloud: std::env::var_os("SIM_ALOUD").is_some() }
    }

    /// Adds a line.
    pub(crate) fn record(&self, what: impl std::fmt::Display) {
        let line = format!("{:>9} ms  {what}", self.noon.elapsed_ms());
        if self.aloud {
            eprintln!("{line}");
        }
        self.lines.lock().push(line);
    }

    /// Returns the whole log.
    pub(crate) fn text(&self) -> String {
        self.lines.lock().join("\n")
    }
}

/// The environment of all machines. Clones share it.
#[derive(Clone)]
pub(crate) struct Setting {
    pub(crate) wan: VirtualWan,
    pub(crate) noon: Noon,
    pub(crate) events: EventLog,
    /// Raft's timeouts.
    pub(crate) timing: Timing,
    /// Entries after which registries' logs are compacted.
    pub(crate) entries_per_snapshot: NonZeroU64,
    /// Whether gateways renew their certificates, and apply their registry's trusted roots and denied keys.
    pub(crate) follows_trust: bool,
    /// Whether hosts record their roles and revisions. These records grow with the length of a run.
    pub(crate) records_history: bool,
}

/// So few that a gateway which was away for some seconds needs a snapshot.
const ENTRIES_PER_SNAPSHOT: NonZeroU64 = NonZeroU64::new(50).expect("not zero");

impl Setting {
    /// Creates an environment whose clock starts at the current time.
    pub(crate) fn new(wan: VirtualWan) -> Self {
        let noon = Noon::now();
        Self {
            wan,
            noon,
            events: EventLog::begin(noon),
            timing: Timing::default(),
            entries_per_snapshot: ENTRIES_PER_SNAPSHOT,
            follows_trust: false,
            records_history: true,
        }
    }
}
