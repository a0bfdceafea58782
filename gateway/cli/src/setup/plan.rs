//! Planned changes to a machine: files, then commands.

use std::fmt;
use std::fs::{self, OpenOptions, Permissions};
use std::io::{self, Write};
use std::os::unix::fs::{OpenOptionsExt, PermissionsExt, fchown};
use std::path::{Path, PathBuf};
use std::process::Command;

use super::notify;

const MODE: u32 = 0o644;
/// The mode of files with a token, which only root and the gateway's or sidecar's user read.
const SECRET_MODE: u32 = 0o640;

#[derive(Debug, Default)]
pub(super) struct SetupPlan(Vec<SetupAction>);

#[derive(Debug)]
enum SetupAction {
    Write {
        path: PathBuf,
        text: String,
        /// For a secret, the only user besides root who may read the file.
        reader: Option<&'static str>,
    },
    Create(PathBuf),
    Remove(PathBuf),
    /// Removes a directory if it is empty.
    RemoveEmpty(PathBuf),
    Run(Vec<String>),
    /// Runs a command and ignores its failure.
    Try(Vec<String>),
}

impl SetupPlan {
    /// Writes a file, with the directories above it.
    pub(super) fn write(&mut self, path: impl Into<PathBuf>, text: String) {
        self.0.push(SetupAction::Write { path: path.into(), text, reader: None });
    }

    /// Writes a file that only root and the user `reader` may read. Its text is not shown.
    pub(super) fn write_secret(&mut self, path: impl Into<PathBuf>, text: String, reader: &'static str) {
        self.0.push(SetupAction::Write { path: path.into(), text, reader: Some(reader) });
    }

    pub(super) fn create_directory(&mut self, path: impl Into<PathBuf>) {
        self.0.push(SetupAction::Create(path.into()));
    }

    /// Removes a file, or a directory with everything in it.
    pub(super) fn remove(&mut self, path: impl Into<PathBuf>) {
        self.0.push(SetupAction::Remove(path.into()));
    }

    pub(super) fn remove_empty(&mut self, path: impl Into<PathBuf>) {
        self.0.push(SetupAction::RemoveEmpty(path.into()));
    }

    /// Runs a command and ignores its failure: the unit that it stops may not exist.
    pub(super) fn try_to_run<'a>(&mut self, words: impl IntoIterator<Item = &'a str>) {
        self.0.push(SetupAction::Try(words.into_iter().map(str::to_owned).collect()));
    }

    pub(super) fn run<'a>(&mut self, words: impl IntoIterator<Item = &'a str>) {
        self.0.push(SetupAction::Run(words.into_iter().map(str::to_owned).collect()));
    }

    pub(super) fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Applies the changes in order, and prints each.
    pub(super) fn execute(&self) -> Result<(), String> {
        for change in &self.0 {
            change.make()?;
            match change {
                SetupAction::Write { path, .. } => notify(format_args!("wrote {}", path.display())),
                SetupAction::Remove(path) => notify(format_args!("removed {}", path.display())),
                SetupAction::Create(_) | SetupAction::RemoveEmpty(_) => {}
                SetupAction::Run(words) | SetupAction::Try(words) => notify(format_args!("ran {}", words.join(" "))),
            }
        }
        Ok(())
    }
}

impl SetupAction {
    fn make(&self) -> Result<(), String> {
        let failed = |path: &Path, error: io::Error| format!("{}: {error}", path.display());
        match self {
            Self::Write { path, text, reader } => write(path, text, *reader).map_err(|error| failed(path, error)),
            Self::Create(path) => fs::create_dir_all(path).map_err(|error| failed(path, error)),
            Self::Remove(path) if path.is_dir() => fs::remove_dir_all(path).map_err(|error| failed(path, error)),
            Self::Remove(path) => fs::remove_file(path).map_err(|error| failed(path, error)),
            Self::RemoveEmpty(path) => {
                // The directory may have other files, or be gone.
                let _ = fs::remove_dir(path);
                Ok(())
            }
            Self::Try(words) => Self::Run(words.clone()).make().or(Ok(())),
            Self::Run(words) => {
                let [program, args @ ..] = words.as_slice() else { return Ok(()) };
                let output = Command::new(program).args(args).output();
                let output = output.map_err(|error| format!("cannot run {program}: {error}; is it installed?"))?;
                let said = String::from_utf8_lossy(&output.stderr);
                if output.status.success() {
                    Ok(())
                } else {
                    Err(format!("`{}` failed: {}", words.join(" "), said.trim()))
                }
            }
        }
    }
}

/// Writes a file in place, without a rename, because /etc/resolv.conf can be a mount point.
fn write(path: &Path, text: &str, reader: Option<&str>) -> io::Result<()> {
    if let Some(directory) = path.parent() {
        fs::create_dir_all(directory)?;
    }
    if let Some(reader) = reader {
        return write_secret(path, text, group(reader)?);
    }
    let is_new = !path.exists();
    fs::write(path, text)?;
    if is_new { fs::set_permissions(path, Permissions::from_mode(MODE)) } else { Ok(()) }
}

/// Writes a file that only its owner and a group may read. It is private from its creation, because a process that
/// opened it earlier could read later writes.
fn write_secret(path: &Path, text: &str, group: u32) -> io::Result<()> {
    let draft = path.with_extension("draft");
    // Remove a draft that an interrupted attempt left.
    let _ = fs::remove_file(&draft);
    let mut file = OpenOptions::new().write(true).create_new(true).mode(0o600).open(&draft)?;
    fchown(&file, None, Some(group))?;
    file.set_permissions(Permissions::from_mode(SECRET_MODE))?;
    file.write_all(text.as_bytes())?;
    fs::rename(draft, path)
}

/// Returns the id of a user's primary group.
fn group(user: &str) -> io::Result<u32> {
    let output = Command::new("id").args(["-g", user]).output()?;
    let number = String::from_utf8_lossy(&output.stdout).trim().parse();
    number.map_err(|_| io::Error::other(format!("there is no user {user}")))
}

impl fmt::Display for SetupPlan {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        for change in &self.0 {
            match change {
                SetupAction::Write { path, reader: Some(_), .. } => {
                    writeln!(f, "==> {} (a token, not shown)\n", path.display())?
                }
                SetupAction::Write { path, text, .. } => writeln!(f, "==> {}\n{text}", path.display())?,
                SetupAction::Create(path) => writeln!(f, "$ mkdir -p {}\n", path.display())?,
                SetupAction::Remove(path) => writeln!(f, "$ rm -r {}\n", path.display())?,
                SetupAction::RemoveEmpty(path) => {
                    writeln!(f, "$ rmdir --ignore-fail-on-non-empty {}\n", path.display())?
                }
                SetupAction::Run(words) | SetupAction::Try(words) => writeln!(f, "$ {}\n", words.join(" "))?,
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::io::Read;
    use std::os::unix::fs::MetadataExt;

    use super::*;

    #[test]
    fn secret_is_written_to_a_new_file_with_restricted_permissions() {
        let directory = tempfile::tempdir().expect("a directory");
        let path = directory.path().join("join.token");
        fs::write(&path, "old").expect("written");
        let mut open = fs::File::open(&path).expect("there");
        let group = rustix::process::getegid().as_raw();
        write_secret(&path, "token", group).expect("written");
        let mut read = String::new();
        open.read_to_string(&mut read).expect("read");
        assert_eq!((read.as_str(), fs::read_to_string(&path).expect("there").as_str()), ("old", "token"));
        let metadata = fs::metadata(&path).expect("there");
        assert_eq!((metadata.mode() & 0o777, metadata.gid()), (SECRET_MODE, group));
        assert_eq!(fs::read_dir(directory.path()).expect("there").count(), 1);
    }
}
