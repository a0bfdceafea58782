//! A source of the catalog: its published state and its lifetime.

use std::io;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::catalog::LocalCatalog;
use tokio::sync::watch;
use tokio_util::sync::DropGuard;

use crate::problem::{Problem, ProblemSeverity};
use crate::saved::FallbackCatalog;
use crate::scan::Scan;

/// The most problems that one change adds to the log; the list itself is in the state.
const PROBLEMS_LOGGED_MAX: usize = 50;

/// A directory of manifests or a Kubernetes API, watched until this is dropped.
#[derive(Debug)]
pub struct ObjectSource {
    state: watch::Receiver<Arc<SourceState>>,
    fallback: Option<FallbackCatalog>,
    _stop: DropGuard,
}

impl ObjectSource {
    pub(crate) fn new(
        state: watch::Receiver<Arc<SourceState>>,
        fallback: Option<FallbackCatalog>,
        stop: DropGuard,
    ) -> Self {
        Self { state, fallback, _stop: stop }
    }

    /// Returns the catalog that stands in for the Kubernetes API; `None` for a directory.
    #[must_use]
    pub fn fallback(&self) -> Option<FallbackCatalog> {
        self.fallback.clone()
    }

    /// Saves the catalog of the Kubernetes API for the next start.
    pub async fn save(&self) {
        if let Some(fallback) = &self.fallback {
            let catalog = self.state.borrow().catalog.clone();
            fallback.save(catalog).await;
        }
    }

    /// Returns a receiver of the state. It is marked as changed only when the catalog or the problems change.
    #[must_use]
    pub fn state(&self) -> watch::Receiver<Arc<SourceState>> {
        self.state.clone()
    }
}

/// The reason why a source could not be started.
#[derive(Debug, thiserror::Error)]
pub enum SourceError {
    /// The directory cannot be read at startup, when there is no last known state to fall back on.
    #[error("cannot read the manifest directory {}: {error}; check that it exists and is readable", directory.display())]
    Directory {
        /// The directory.
        directory: PathBuf,
        /// The I/O error.
        #[source]
        error: io::Error,
    },
    /// There is no usable configuration of a Kubernetes cluster.
    #[error("no Kubernetes cluster: {0}; run in a pod with a service account, or set KUBECONFIG")]
    Cluster(String),
}

/// The current state of a source.
#[derive(Clone, Debug)]
pub struct SourceState {
    /// The catalog. Keeps the same `Arc` while it does not change.
    pub catalog: Arc<LocalCatalog>,
    /// The problems, sorted by file and line; at most [`PROBLEMS_MAX`](crate::PROBLEMS_MAX).
    pub problems: Vec<Problem>,
    /// The number of problems beyond that limit.
    pub problems_suppressed: usize,
    /// The number of manifest files.
    pub files: usize,
    /// The time of the last scan.
    pub scanned_at: SystemTime,
    /// The time at which the Kubernetes API stopped responding. `None` while it responds.
    pub stale_since: Option<SystemTime>,
}

impl SourceState {
    /// Creates the initial state and logs its problems.
    pub(crate) fn first(scan: Scan) -> Self {
        let first = Self::new(scan);
        log_new(&[], &first.problems);
        first
    }

    fn new(scan: Scan) -> Self {
        let now = SystemTime::now();
        Self {
            catalog: scan.catalog,
            problems: scan.problems.list,
            problems_suppressed: scan.problems.suppressed,
            files: scan.files,
            scanned_at: now,
            stale_since: scan.is_stale.then_some(now),
        }
    }

    /// Whether `next` differs from this state, apart from the file count and the times.
    fn differs(&self, next: &Self) -> bool {
        let same_catalog = Arc::ptr_eq(&self.catalog, &next.catalog) || self.catalog == next.catalog;
        !same_catalog || self.problems != next.problems || self.problems_suppressed != next.problems_suppressed
    }

    /// Replaces the state. Notifies receivers only if the catalog or the problems changed.
    pub(crate) fn publish(publisher: &watch::Sender<Arc<Self>>, scan: Scan) {
        let mut next = Self::new(scan);
        publisher.send_if_modified(|state| {
            if next.stale_since.is_some() {
                next.stale_since = state.stale_since.or(next.stale_since);
            }
            let differs = state.differs(&next);
            if differs {
                log_new(&state.problems, &next.problems);
            }
            *state = Arc::new(next);
            differs
        });
    }
}

/// Logs each problem when it first appears. Both lists are sorted.
fn log_new(before: &[Problem], now: &[Problem]) {
    let mut new = now.iter().filter(|problem| before.binary_search(problem).is_err());
    for problem in new.by_ref().take(PROBLEMS_LOGGED_MAX) {
        match problem.severity {
            ProblemSeverity::Error => tracing::error!("services: {problem}"),
            ProblemSeverity::Warning => tracing::warn!("services: {problem}"),
        }
    }
    let rest = new.count();
    if rest > 0 {
        tracing::warn!(problems = rest, "services: more problems that are not logged one by one");
    }
}
