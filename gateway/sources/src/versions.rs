//! Carries the earlier versions of invalid manifests over a restart.
//!
//! A running gateway keeps an invalid object's last valid state. Without that state, a restart would withdraw a working
//! export, and so open its standby. A starting gateway therefore replays the versions of each file that is unchanged.
//! A file that has changed meanwhile may have had a stricter valid version, so it gets no earlier ones.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::saved::{read_json, write_json};

/// The most versions of one file: the last valid one, and some attempts to correct it. More restart the list.
const VERSIONS_MAX: usize = 16;
/// The most bytes in the versions of one file: four versions of the largest size.
const VERSIONS_SIZE_MAX: usize = 4 * 1024 * 1024;

/// A file's bytes, or the reason why it cannot be read.
pub(crate) type FileVersion = Result<Vec<u8>, String>;

/// The versions of each file from its last valid one on, oldest first.
#[derive(Debug, Default)]
pub(crate) struct FileVersions {
    path: Option<PathBuf>,
    files: BTreeMap<String, Vec<FileVersion>>,
    /// The versions that the previous run saved, until the first scan has ended.
    loaded: BTreeMap<String, Vec<FileVersion>>,
    is_unsaved: bool,
}

impl FileVersions {
    pub(crate) fn load(path: PathBuf) -> Self {
        let loaded: BTreeMap<_, _> = read_json(&path).unwrap_or_default();
        Self { path: Some(path), files: BTreeMap::new(), is_unsaved: !loaded.is_empty(), loaded }
    }

    /// Returns the versions that preceded `present` in the previous run.
    pub(crate) fn take_earlier(&mut self, file: &str, present: &FileVersion) -> Vec<FileVersion> {
        let mut versions = self.loaded.remove(file).unwrap_or_default();
        if versions.pop().as_ref() == Some(present) { versions } else { Vec::new() }
    }

    pub(crate) fn record(&mut self, file: &str, version: FileVersion, is_broken: bool) {
        let versions = self.files.entry(file.to_owned()).or_default();
        if versions.last() == Some(&version) {
            return;
        }
        self.is_unsaved |= is_broken || versions.len() > 1;

        versions.reserve_exact(1);
        versions.push(version);
        let size: usize = versions.iter().flatten().map(Vec::len).sum();
        if !is_broken || versions.len() > VERSIONS_MAX || size > VERSIONS_SIZE_MAX {
            versions.drain(..versions.len() - 1);
        }
    }

    pub(crate) fn remove(&mut self, file: &str) {
        self.is_unsaved |= self.files.remove(file).is_some_and(|versions| versions.len() > 1);
    }

    /// Saves the versions of the invalid files, if they have changed. The next scan repeats a failed write.
    pub(crate) fn finish_scan(&mut self) {
        self.loaded.clear();
        let Some(path) = self.path.as_ref().filter(|_| self.is_unsaved) else { return };
        let invalid: BTreeMap<_, _> = self.files.iter().filter(|(_, versions)| versions.len() > 1).collect();
        match write_json(path, &invalid) {
            Ok(()) => self.is_unsaved = false,
            Err(error) => tracing::warn!(%error, file = %path.display(), "cannot save the last valid manifests"),
        }
    }
}
