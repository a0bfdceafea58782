//! Backups of the registry: on an operator's request, or written to a directory on a schedule.

use std::fs::{self};
use std::io::{self};
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use isthmus_api::time::moment;
use isthmus_config::BackupSchedule;
use isthmus_federation::backup::{self, Author, BackupError, write_file};
use isthmus_identity::{Recipient, clock};
use isthmus_model::name::Label;

use crate::observe::state::AdminState;

const EXTENSION: &str = "backup";
/// The interval between checks whether a backup is due.
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// Creates a backup, encrypted for `recipient`. A large registry takes seconds.
///
/// # Errors
/// [`BackupError`].
pub(crate) fn seal(state: &AdminState, recipient: Recipient) -> Result<Vec<u8>, BackupError> {
    let registry = state.registry.borrow().clone();
    let status = state.status.borrow().clone();
    let author = Author {
        cluster: &state.config.cluster,
        gateway: &state.config.gateway,
        node: status.node,
        opening_key: &state.opening_key,
        stale_since: status.stale_since,
    };
    backup::create(&registry, &author, recipient, SystemTime::now().into())
}

/// Writes scheduled backups until dropped. A gateway that does not hold the root's key writes none.
pub(crate) async fn keep(state: AdminState, schedule: BackupSchedule) {
    let mut last_error = String::new();
    loop {
        let state = state.clone();
        let schedule = schedule.clone();
        let written = tokio::task::spawn_blocking(move || {
            write_next(&schedule, &state.config.gateway, || seal(&state, schedule.recipient))
        })
        .await;
        match written.unwrap_or_else(|error| Err(error.to_string())) {
            Ok(Some(file)) => {
                tracing::info!(file = %file.display(), "wrote a backup of the registry");
                last_error.clear();
            }
            Ok(None) => {}
            Err(reason) if reason == last_error => {}
            Err(reason) => {
                tracing::warn!(reason, "cannot write a backup of the registry");
                last_error = reason;
            }
        }
        clock::pause(LOOK_INTERVAL).await;
    }
}

/// Writes a backup if the last one is old enough, and deletes the oldest beyond `schedule.keep`.
fn write_next(
    schedule: &BackupSchedule,
    gateway: &Label,
    seal: impl FnOnce() -> Result<Vec<u8>, BackupError>,
) -> Result<Option<PathBuf>, String> {
    let directory = &schedule.directory;
    let failed = |error: io::Error| format!("{}: {error}", directory.display());
    fs::create_dir_all(directory).map_err(failed)?;
    let mut files = backups(directory).map_err(failed)?;
    // A modification time may be in the future, if the clock was ahead when the file was written.
    let age = |at: SystemTime| at.elapsed().unwrap_or_else(|ahead| ahead.duration());
    let mut ages = files.iter().filter_map(|file| Some(age(fs::metadata(file).ok()?.modified().ok()?)));
    if ages.any(|age| age < schedule.every) {
        return Ok(None);
    }
    let sealed = match seal() {
        Err(error @ (BackupError::NotKeeper { .. } | BackupError::NotFounded)) => {
            tracing::debug!(%error, "no scheduled backup is written here");
            return Ok(None);
        }
        sealed => sealed.map_err(|error| error.to_string())?,
    };
    // Some file systems forbid colons in names. The name includes the gateway's, as gateways may share the directory.
    let at = moment(SystemTime::now().into()).replace(':', "-");
    let file = directory.join(format!("{at}-{gateway}.{EXTENSION}"));
    write_file(&file, &sealed).map_err(failed)?;
    files.push(file.clone());
    let surplus = files.len().saturating_sub(schedule.keep);
    files.iter().take(surplus).try_for_each(fs::remove_file).map_err(failed)?;
    Ok(Some(file))
}

/// Lists the backups in a directory, oldest first. Their names begin with the time.
fn backups(directory: &Path) -> io::Result<Vec<PathBuf>> {
    let files = fs::read_dir(directory)?.map(|entry| Ok(entry?.path()));
    let mut files = files.collect::<io::Result<Vec<PathBuf>>>()?;
    files.retain(|file| file.extension().is_some_and(|extension| extension == EXTENSION));
    files.sort();
    Ok(files)
}

#[cfg(test)]
mod tests {
    use isthmus_identity::OpeningKey;

    use super::*;

    #[test]
    fn the_newest_backups_are_kept() {
        let directory = tempfile::tempdir().expect("a directory");
        let recipient = Recipient(OpeningKey::generate().expect("made").public());
        let directory = directory.path().join("backups");
        let schedule = BackupSchedule { recipient, every: Duration::ZERO, keep: 2, directory: directory.clone() };
        fs::create_dir_all(&directory).expect("created");
        for name in ["2020-01-01T00-00-00Z.backup", "2020-01-02T00-00-00Z.backup", "notes.txt"] {
            fs::write(directory.join(name), "").expect("written");
        }
        let gateway = "gw-1".parse().expect("a name");
        let written = write_next(&schedule, &gateway, || Ok(Vec::new())).expect("written").expect("it is due");
        let kept = backups(&directory).expect("readable");
        assert_eq!(kept, [directory.join("2020-01-02T00-00-00Z.backup"), written]);
        assert!(directory.join("notes.txt").exists());
        let daily = BackupSchedule { every: Duration::from_secs(3600), ..schedule };
        assert_eq!(write_next(&daily, &gateway, || unreachable!("the last one is new")), Ok(None));
    }
}
