//! The shell around [`Scanner`]: schedules scans and publishes their results.
//!
//! inotify only triggers a scan, and the scan finds the changes, so a lost or duplicate event costs only time. A rescan
//! every [`RESCAN_INTERVAL`] makes up for lost events. A directory that cannot be watched, or is missing, is polled
//! every [`POLL_INTERVAL`].

use std::collections::BTreeSet;
use std::io;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use notify::event::{AccessKind, AccessMode};
use notify::{ErrorKind, EventKind, RecommendedWatcher, RecursiveMode, Watcher};
use tokio::sync::watch;
use tokio::task::spawn_blocking;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use crate::object::ReadOptions;
use crate::scan::Scanner;
use crate::source::{ObjectSource, SourceError, SourceState};
use crate::versions::FileVersions;

/// The time for which events are batched before a scan. A file is rarely written in one step, and a catalog change has
/// 100 ms in total to propagate everywhere.
const GATHER_INTERVAL: Duration = Duration::from_millis(20);
/// The interval between scans when no event arrives. Events are missed on network file systems, and when the kernel's
/// event queue overflows.
const RESCAN_INTERVAL: Duration = Duration::from_secs(30);
/// The polling interval for a directory that cannot be watched.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

impl ObjectSource {
    /// Reads a directory of manifests and watches it from then on. The first state is complete when this returns.
    /// `versions_file` carries the last valid versions of invalid manifests over a restart.
    ///
    /// # Errors
    /// [`SourceError::Directory`] when the directory cannot be read. Problems with its contents are reported in the
    /// state.
    pub async fn directory(
        directory: impl Into<PathBuf>,
        rules: ReadOptions,
        versions_file: Option<PathBuf>,
    ) -> Result<Self, SourceError> {
        let (events, happened) = watch::channel(());
        let watches = Watches::new(move || {
            events.send_replace(());
        });
        let versions = versions_file.map(FileVersions::load).unwrap_or_default();
        Self::start_with(directory.into(), rules, versions, watches, happened).await
    }

    async fn start_with(
        directory: PathBuf,
        rules: ReadOptions,
        versions: FileVersions,
        watches: Watches,
        happened: watch::Receiver<()>,
    ) -> Result<Self, SourceError> {
        let mut scanner = Scanner::new(directory.clone(), rules, watches, versions);
        let scanned = spawn_blocking(move || scanner.scan(true).map(|scan| (scanner, scan))).await;
        let (scanner, scan) = scanned
            .unwrap_or_else(|join| Err(io::Error::other(join)))
            .map_err(|error| SourceError::Directory { directory, error })?;
        let (publisher, state) = watch::channel(Arc::new(SourceState::first(scan)));
        let stop = CancellationToken::new();
        tokio::spawn(scan_on_events(scanner, happened, publisher, stop.clone()));
        Ok(Self::new(state, None, stop.drop_guard()))
    }
}

/// Scans after each event or when a scan is due, and publishes the result.
async fn scan_on_events(
    mut scanner: Scanner,
    mut happened: watch::Receiver<()>,
    publisher: watch::Sender<Arc<SourceState>>,
    stop: CancellationToken,
) {
    // Without a watcher there is no sender, so only the timer can trigger a scan.
    let mut watched = true;
    loop {
        let wait = next_scan(&scanner);
        tokio::select! {
            () = stop.cancelled() => return,
            changed = happened.changed(), if watched => {
                watched = changed.is_ok();
                sleep(GATHER_INTERVAL).await;
            }
            () = sleep(wait) => {}
        }
        happened.mark_unchanged();
        let scanning = spawn_blocking(move || {
            let scan = scanner.scan(false).unwrap_or_else(|error| scanner.scan_failed(&error));
            (scanner, scan)
        });
        match scanning.await {
            Ok((returned, scan)) => {
                scanner = returned;
                SourceState::publish(&publisher, scan);
            }
            Err(error) => {
                tracing::error!(%error, "the manifest directory is no longer followed: restart the gateway");
                return;
            }
        }
    }
}

fn next_scan(scanner: &Scanner) -> Duration {
    let regular = if scanner.is_watched() { RESCAN_INTERVAL } else { POLL_INTERVAL };
    let due = scanner.next_due().map(|due| due.saturating_duration_since(Instant::now()));
    due.map_or(regular, |due| due.min(regular))
}

/// The inotify watches, one for each directory that is read.
#[derive(Debug)]
pub(crate) struct Watches {
    watcher: Option<RecommendedWatcher>,
    failure: Option<String>,
    watched: BTreeSet<PathBuf>,
    /// The directories seen in the current scan.
    seen: BTreeSet<PathBuf>,
}

impl Watches {
    /// Calls `happened` whenever something happens in a watched directory.
    fn new(happened: impl Fn() + Send + 'static) -> Self {
        let handler = move |event: notify::Result<notify::Event>| {
            if event.as_ref().map_or(true, |event| is_change(event.kind)) {
                happened();
            }
        };
        let mut watches = Self { watcher: None, failure: None, watched: BTreeSet::new(), seen: BTreeSet::new() };
        match notify::recommended_watcher(handler) {
            Ok(watcher) => watches.watcher = Some(watcher),
            Err(error) => watches.record_failure(&error),
        }
        watches
    }

    /// Returns watches that behave as on a machine without inotify.
    #[cfg(test)]
    pub(crate) fn unavailable() -> Self {
        let mut watches = Self { watcher: None, failure: None, watched: BTreeSet::new(), seen: BTreeSet::new() };
        watches.record_failure(&notify::Error::new(ErrorKind::MaxFilesWatch));
        watches
    }

    fn record_failure(&mut self, error: &notify::Error) {
        self.failure = Some(format!(
            "the manifest directory cannot be watched: {error}; it is polled every second instead; \
             check fs.inotify.max_user_watches and fs.inotify.max_user_instances"
        ));
    }

    /// Returns the reason why directories cannot be watched, if any.
    pub(crate) fn failure(&self) -> Option<&str> {
        self.failure.as_deref()
    }

    /// Starts a scan. Watches that failed earlier are retried.
    pub(crate) fn begin_scan(&mut self) {
        self.seen.clear();
        if self.watcher.is_some() {
            self.failure = None;
        }
    }

    /// Watches a directory before it is read. Called again on every scan, because the directory may have been replaced
    /// by one of the same name; watching the same one twice has no effect.
    pub(crate) fn watch(&mut self, directory: &Path) {
        if let Some(watcher) = &mut self.watcher
            && self.seen.insert(directory.to_owned())
        {
            match watcher.watch(directory, RecursiveMode::NonRecursive) {
                Ok(()) => {
                    self.watched.insert(directory.to_owned());
                }
                // Already deleted: the watch on its parent reports that.
                Err(error) if matches!(error.kind, ErrorKind::PathNotFound) => {}
                Err(error) => self.record_failure(&error),
            }
        }
    }

    /// Ends a scan, and stops watching the directories that it did not see.
    pub(crate) fn finish_scan(&mut self) {
        if let Some(watcher) = &mut self.watcher {
            for gone in self.watched.difference(&self.seen) {
                // The kernel has already removed the watch of a deleted directory.
                let _ = watcher.unwatch(gone);
            }
        }
        self.watched = std::mem::take(&mut self.seen);
    }
}

/// Whether an event can indicate a change. Opening and reading, which scans do themselves, cannot.
fn is_change(kind: EventKind) -> bool {
    match kind {
        EventKind::Access(access) => matches!(access, AccessKind::Close(AccessMode::Write)),
        _ => true,
    }
}

#[cfg(test)]
mod tests;
