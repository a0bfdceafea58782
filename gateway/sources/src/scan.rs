//! One scan of the directory: finds the files that changed since the last scan, and updates the catalog.
//!
//! Blocking; the shell runs it on a blocking thread. Only files whose [`Stamp`] changed are read.

use std::collections::BTreeMap;
use std::fs::{self, File, OpenOptions};
use std::io::{self, Read};
use std::os::unix::fs::OpenOptionsExt;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use isthmus_model::catalog::LocalCatalog;
use rustix::fs::OFlags;

use crate::document::{self, ParsedFile};
use crate::index::FileStability;
use crate::manifests::Manifests;
use crate::object::ReadOptions;
use crate::problem::{PROBLEMS_MAX, Problem, ProblemSeverity, Problems};
use crate::versions::{FileVersion, FileVersions};
use crate::walk::{self, ManifestFile, Stamp};
use crate::watch::Watches;

/// The maximum size of one file in bytes: of the same order as the API server's limit for one object (etcd's 1.5 MiB).
pub(crate) const FILE_SIZE_MAX: u64 = 1024 * 1024;
/// The most files read. An application has tens; a whole cluster dumped with one object per file has thousands.
pub(crate) const FILES_MAX: usize = 10_000;
/// The maximum size of all files together, in bytes. Bounds the memory that the objects can take.
pub(crate) const TOTAL_SIZE_MAX: u64 = 64 * 1024 * 1024;
/// The time for which a file with missing or broken objects is assumed to be half written. Long enough for a copy or an
/// editor, and short for a user who waits for the error.
pub(crate) const SETTLE_GRACE: Duration = Duration::from_millis(200);
/// A file read this soon after its last change may change again within the resolution of its timestamps (a kernel tick,
/// at most 10 ms) and look the same, so the next scan reads it again.
const STAMP_DISTRUST: Duration = Duration::from_millis(50);

/// The state of the directory between two scans.
#[derive(Debug)]
pub(crate) struct Scanner {
    root: PathBuf,
    rules: ReadOptions,
    watches: Watches,
    known: BTreeMap<String, ScannedFile>,
    versions: FileVersions,
    manifests: Manifests,
    /// The result of the last join, and whether the manifests have changed since.
    joined: (Arc<LocalCatalog>, Problems),
    stale: bool,
    /// Whether the last scan found no directory.
    lost: bool,
}

/// A file as it was last read.
#[derive(Debug, Default)]
struct ScannedFile {
    /// The file's stamp, or `None` if the next scan must read it.
    stamp: Option<Stamp>,
    /// The time since which part of the file has been deferred, if any is.
    unsettled_since: Option<Instant>,
}

impl ScannedFile {
    /// Whether the file's grace period has ended.
    fn is_due(&self, now: Instant) -> bool {
        self.unsettled_since.is_some_and(|since| now.saturating_duration_since(since) >= SETTLE_GRACE)
    }
}

/// The result of a scan.
#[derive(Debug)]
pub(crate) struct Scan {
    pub(crate) catalog: Arc<LocalCatalog>,
    pub(crate) problems: Problems,
    pub(crate) files: usize,
    /// Whether the Kubernetes API is not responding.
    pub(crate) is_stale: bool,
}

impl Scanner {
    pub(crate) fn new(root: PathBuf, rules: ReadOptions, watches: Watches, versions: FileVersions) -> Self {
        let known = BTreeMap::new();
        let manifests = Manifests::new(rules.trusted.clone());
        Self { root, rules, watches, known, versions, manifests, joined: Default::default(), stale: false, lost: false }
    }

    /// Whether changes are detected by inotify, without polling.
    pub(crate) fn is_watched(&self) -> bool {
        !self.lost && self.watches.failure().is_none()
    }

    /// Returns the time at which a file's grace period ends, so that a scan is due even without an event.
    pub(crate) fn next_due(&self) -> Option<Instant> {
        self.known.values().filter_map(|known| known.unsettled_since).min().map(|since| since + SETTLE_GRACE)
    }

    /// Scans the directory. Files in the first scan get no grace period.
    ///
    /// # Errors
    /// When the directory cannot be read. Nothing has changed in that case.
    pub(crate) fn scan(&mut self, first: bool) -> io::Result<Scan> {
        let now = Instant::now();
        let result = self.scan_directory(now, first);
        self.stop_waiting(now);
        result
    }

    fn scan_directory(&mut self, now: Instant, first: bool) -> io::Result<Scan> {
        let before = directory_id(&self.root)?;
        self.watches.begin_scan();
        let listing = walk::list(&self.root, &mut |directory| self.watches.watch(directory))?;
        self.watches.finish_scan();
        let mut problems = listing.problems;
        let files = self.read_changed(listing.files, now, first, &mut problems);
        // Files that are missing because the directory was replaced or unmounted during the scan must not count as
        // deleted.
        if directory_id(&self.root)? != before {
            return Err(io::Error::other("it was replaced while it was read"));
        }
        self.forget_deleted(&files);
        self.versions.finish_scan();
        if self.stale {
            self.joined = self.manifests.build_catalog();
            self.stale = false;
        }
        self.lost = false;
        if let Some(reason) = self.watches.failure() {
            problems.push(PROBLEMS_MAX, Problem { severity: ProblemSeverity::Warning, ..Problem::of_source(reason) });
        }
        Ok(self.finish_scan(problems))
    }

    /// Returns the result of a scan that could not read the directory: the previous state, with the error as a problem.
    pub(crate) fn scan_failed(&mut self, error: &io::Error) -> Scan {
        self.lost = true;
        let reason = format!(
            "the manifest directory {} cannot be read: {error}; the last known state stays",
            self.root.display()
        );
        let mut problems = Problems::default();
        problems.push(PROBLEMS_MAX, Problem::of_source(&reason));
        self.finish_scan(problems)
    }

    /// Combines the problems of the directory and of its objects. They are sorted, so that equal states have equal
    /// lists.
    fn finish_scan(&self, mut problems: Problems) -> Scan {
        problems.extend(PROBLEMS_MAX, &self.joined.1);
        problems.list.sort();
        Scan { catalog: self.joined.0.clone(), problems, files: self.known.len(), is_stale: false }
    }

    /// Reads the changed files, within the limits. Known files come first, so that a flood of new files cannot displace
    /// them. Returns the names of all existing files, sorted.
    fn read_changed(
        &mut self,
        files: Vec<ManifestFile>,
        now: Instant,
        first: bool,
        problems: &mut Problems,
    ) -> Vec<String> {
        let (known, new): (Vec<ManifestFile>, Vec<ManifestFile>) =
            files.into_iter().partition(|file| self.known.contains_key(&file.name));
        let mut count = 0;
        let mut bytes = 0;
        let mut names = Vec::with_capacity(known.len() + new.len());
        for file in known.into_iter().chain(new) {
            names.push(file.name.clone());
            count += 1;
            bytes += file.stamp.size.min(FILE_SIZE_MAX);
            if count > FILES_MAX || bytes > TOTAL_SIZE_MAX {
                let reason =
                    format!("not read: the limit of {FILES_MAX} files or {TOTAL_SIZE_MAX} bytes in all is reached");
                problems.push(PROBLEMS_MAX, Problem::of_file(&file.name, &reason));
                continue;
            }
            self.refresh_file(&file, now, first);
        }
        names.sort_unstable();
        names
    }

    /// Reads a file if it changed or its grace period has ended.
    fn refresh_file(&mut self, file: &ManifestFile, now: Instant, first: bool) {
        let known = self.known.entry(file.name.clone()).or_default();
        let settled = first || known.is_due(now);
        if known.stamp == Some(file.stamp) && !known.is_due(now) {
            return;
        }
        let unsettled_since = known.unsettled_since.unwrap_or(now);

        let (stamp, version) = match read_file(&file.path) {
            Ok((stamp, bytes)) => (stamp, Ok(bytes)),
            Err(reason) => (Some(file.stamp), Err(reason)),
        };
        for earlier in self.versions.take_earlier(&file.name, &version) {
            self.apply_version(&file.name, earlier, FileStability::Final);
        }
        let patience = if settled { FileStability::Final } else { FileStability::Settling };
        let deferred = self.apply_version(&file.name, version, patience);

        let scanned = ScannedFile { stamp, unsettled_since: deferred.then_some(unsettled_since) };
        self.known.insert(file.name.clone(), scanned);
        self.stale = true;
    }

    /// Returns whether part of the version was deferred.
    fn apply_version(&mut self, name: &str, version: FileVersion, patience: FileStability) -> bool {
        let reading = match &version {
            Ok(bytes) => parse(name, bytes, &self.rules),
            Err(reason) => ParsedFile::unreadable(name, reason),
        };
        let is_broken = reading.is_broken();
        let deferred = self.manifests.update(name, reading, patience);
        if !deferred {
            self.versions.record(name, version, is_broken);
        }
        deferred
    }

    /// Resets files whose grace period has ended but which this scan could not reach. They are read once they are
    /// reachable; otherwise the next scan would be due immediately, in a busy loop.
    fn stop_waiting(&mut self, now: Instant) {
        for known in self.known.values_mut().filter(|known| known.is_due(now)) {
            *known = ScannedFile::default();
        }
    }

    /// Removes deleted files. A file that exists but was not listed (its directory became unreadable, or a limit was
    /// reached) keeps its last valid state.
    fn forget_deleted(&mut self, names: &[String]) {
        let missing = self.known.keys().filter(|name| names.binary_search(name).is_err());
        let deleted: Vec<String> = missing.filter(|name| is_deleted(&self.root.join(name))).cloned().collect();
        for name in &deleted {
            self.known.remove(name);
            self.manifests.remove(name);
            self.versions.remove(name);
            self.stale = true;
        }
    }
}

/// Returns the device and inode that identify the directory.
fn directory_id(root: &Path) -> io::Result<(u64, u64)> {
    use std::os::unix::fs::MetadataExt;
    fs::metadata(root).map(|metadata| (metadata.dev(), metadata.ino()))
}

fn is_deleted(path: &Path) -> bool {
    match fs::symlink_metadata(path) {
        Ok(metadata) => metadata.is_dir(),
        Err(error) => matches!(error.kind(), io::ErrorKind::NotFound | io::ErrorKind::NotADirectory),
    }
}

/// Returns the bytes of a file and their stamp, which is `None` if it might not reveal the next change. The file is
/// opened non-blocking and checked again once open, so that a FIFO that has replaced it since the listing cannot block.
pub(crate) fn read_file(path: &Path) -> Result<(Option<Stamp>, Vec<u8>), String> {
    let unreadable = |error: io::Error| format!("cannot be read: {error}");
    let flags = i32::try_from((OFlags::NONBLOCK | OFlags::NOFOLLOW).bits()).unwrap_or(0);
    let file: File = OpenOptions::new().read(true).custom_flags(flags).open(path).map_err(unreadable)?;
    let metadata = file.metadata().map_err(unreadable)?;
    if !metadata.is_file() {
        return Err("not a regular file: it is not read".to_owned());
    }
    let too_large = || format!("over {FILE_SIZE_MAX} bytes: split it; it is not read");
    if metadata.len() > FILE_SIZE_MAX {
        return Err(too_large());
    }
    let mut bytes = Vec::with_capacity(usize::try_from(metadata.len()).unwrap_or(0));
    file.take(FILE_SIZE_MAX + 1).read_to_end(&mut bytes).map_err(unreadable)?;
    if bytes.len() as u64 > FILE_SIZE_MAX {
        return Err(too_large());
    }
    let stamp = Stamp::of(&metadata);
    Ok((is_old(stamp).then_some(stamp), bytes))
}

/// Whether the file has been unchanged for longer than the resolution of its timestamps.
fn is_old(stamp: Stamp) -> bool {
    let (seconds, nanos) = stamp.changed;
    let changed = Duration::new(u64::try_from(seconds).unwrap_or(0), u32::try_from(nanos).unwrap_or(0));
    let now = SystemTime::now().duration_since(SystemTime::UNIX_EPOCH).unwrap_or_default();
    now.checked_sub(changed).is_some_and(|age| age > STAMP_DISTRUST)
}

/// Parses a file. Catches panics of the third-party YAML parser, so that one hostile file cannot end the watch of all
/// the others.
fn parse(name: &str, bytes: &[u8], rules: &ReadOptions) -> ParsedFile {
    catch_unwind(AssertUnwindSafe(|| document::read(name, bytes, rules)))
        .unwrap_or_else(|_| ParsedFile::unreadable(name, "the YAML parser crashed: simplify the file"))
}

#[cfg(test)]
mod tests;
