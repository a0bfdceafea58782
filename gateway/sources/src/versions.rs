//! Carries the earlier versions of invalid manifests over a restart.
//!
//! A running gateway keeps an invalid object's last valid state. Without that state, a restart would withdraw a working
//! export, and so open its standby. A starting gateway therefore replays the versions of each file that is unchanged.
//! A file that has changed meanwhile may have had a stricter valid version, so it gets no earlier ones.

use std::collections::BTreeMap;
use std::path::PathBuf;

use crate::saved::{read_json, write_json};

/// The most versions of one file: the last valid one, and some attempts to correct it.
const VERSIONS_MAX: usize = 16;
/// The most bytes in the versions of all invalid files: four versions of the largest size.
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
        if self.files.get(file).and_then(|versions| versions.last()) == Some(&version) {
            return;
        }
        let mut versions = self.files.remove(file).unwrap_or_default();
        self.is_unsaved |= is_broken || versions.len() > 1;
        if !is_broken {
            versions.clear();
        }

        versions.reserve_exact(1);
        versions.push(version);
        if versions.len() > 1 && !self.has_room_for(&versions) {
            tracing::warn!(file, "too many invalid versions to save the last valid one; correct it before a restart");
            versions.drain(..versions.len() - 1);
        }
        self.files.insert(file.to_owned(), versions);
    }

    fn has_room_for(&self, versions: &[FileVersion]) -> bool {
        let others = self.with_history().flat_map(|(_, versions)| versions);
        let size: usize = others.chain(versions).flatten().map(Vec::len).sum();
        versions.len() <= VERSIONS_MAX && size <= VERSIONS_SIZE_MAX
    }

    /// The invalid files that have earlier versions.
    fn with_history(&self) -> impl Iterator<Item = (&String, &Vec<FileVersion>)> {
        self.files.iter().filter(|(_, versions)| versions.len() > 1)
    }

    pub(crate) fn remove(&mut self, file: &str) {
        self.is_unsaved |= self.files.remove(file).is_some_and(|versions| versions.len() > 1);
    }

    /// Saves the versions of the invalid files, if they have changed. The next scan repeats a failed write.
    pub(crate) fn finish_scan(&mut self) {
        self.loaded.clear();
        let Some(path) = self.path.as_ref().filter(|_| self.is_unsaved) else { return };
        let invalid: BTreeMap<_, _> = self.with_history().collect();
        match write_json(path, &invalid) {
            Ok(()) => self.is_unsaved = false,
            Err(error) => tracing::warn!(%error, file = %path.display(), "cannot save the last valid manifests"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn size_limit_counts_all_invalid_files_and_no_valid_one() {
        let version = |byte| Ok(vec![byte; VERSIONS_SIZE_MAX / 4]);
        let mut versions = FileVersions::default();
        for (byte, is_broken) in [(0, false), (1, true)] {
            for file in ["a", "b", "c"] {
                versions.record(file, version(byte), is_broken);
            }
        }
        assert_eq!(Vec::from_iter(versions.with_history().map(|(file, _)| file.as_str())), ["a", "b"]);
    }
}
