//! Writes a backup into a file.

use std::fs::{self, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

/// Only the owner may access a backup, although it is encrypted.
const FILE_MODE: u32 = 0o600;

/// Creates a file atomically, through a temporary file. Never overwrites `path`.
///
/// # Errors
/// When `path` exists, or a file operation fails.
pub fn write_file(path: &Path, content: &[u8]) -> io::Result<()> {
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    let draft = PathBuf::from(draft);
    let mut file = OpenOptions::new().write(true).create(true).truncate(true).mode(FILE_MODE).open(&draft)?;
    let written = file.write_all(content).and_then(|()| file.sync_all());
    let linked = written.and_then(|()| match fs::hard_link(&draft, path) {
        // Unlike a rename, a hard link never overwrites. Rename is the fallback for network file systems without links.
        Err(_) if !path.exists() => fs::rename(&draft, path),
        linked => linked,
    });
    if draft.exists() {
        fs::remove_file(&draft)?;
    }
    linked
}
