//! Replaces the membership in a data directory.
//!
//! A gateway joins again in a subdirectory, and keeps its current files until that join succeeds. `node.json` is always
//! moved last, so that each step can be repeated after a crash.

use std::fs;
use std::io::ErrorKind;
use std::path::Path;

use isthmus_model::value::time::UnixMillis;

use super::{DataDir, DataDirError};

const NEXT_MEMBERSHIP_DIR: &str = "membership.next";
const OLD_MEMBERSHIP_DIR: &str = "membership.old";

/// Treats `NotFound` as success, and adds `path` to any other error.
fn ignore_not_found(path: &Path, result: std::io::Result<()>) -> Result<(), DataDirError> {
    match result {
        Err(source) if source.kind() != ErrorKind::NotFound => {
            Err(DataDirError::Io { path: path.display().to_string(), source })
        }
        _ => Ok(()),
    }
}

impl DataDir {
    /// Moves the registry, the keys and `node.json` into a subdirectory `lost-<time>`.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn archive_membership(&self, now: UnixMillis) -> Result<(), DataDirError> {
        self.move_membership(&self.path.join(format!("lost-{}", now.0)))
    }

    /// Opens the staging subdirectory that a gateway uses when it joins again.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn open_next_membership(&self) -> Result<Self, DataDirError> {
        Self::open(&self.path.join(NEXT_MEMBERSHIP_DIR))
    }

    /// Installs the staged membership, if its join is complete. Only the most recently replaced membership is kept.
    ///
    /// # Errors
    /// [`DataDirError::Io`].
    pub fn adopt_next_membership(&self) -> Result<(), DataDirError> {
        let next = Self { path: self.path.join(NEXT_MEMBERSHIP_DIR) };
        let replaced = self.path.join(OLD_MEMBERSHIP_DIR);
        if !next.node_file().exists() {
            return Ok(());
        }
        if self.node_file().exists() {
            ignore_not_found(&replaced, fs::remove_dir_all(&replaced))?;
            self.move_membership(&replaced)?;
        }
        next.move_membership(&self.path)?;
        ignore_not_found(&next.path, fs::remove_dir_all(&next.path))
    }

    fn move_membership(&self, to: &Path) -> Result<(), DataDirError> {
        Self::open(to)?;
        for path in [
            self.registry_path(),
            self.identity_path(),
            self.next_identity(),
            self.sealing_key(),
            self.seeds_path(),
            self.protocols_path(),
            self.protocol_times_path(),
            self.node_file(),
        ] {
            ignore_not_found(&path, fs::rename(&path, to.join(path.file_name().unwrap_or_default())))?;
        }
        ignore_not_found(to, fs::File::open(to).and_then(|directory| directory.sync_all()))
    }
}
