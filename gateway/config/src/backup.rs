//! `backup`: the schedule of automatic backups.

use std::fmt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use isthmus_identity::Recipient;
use isthmus_settings::section::ConfigSection;
use serde::{Serialize, Serializer};

use super::display::quoted;
use super::duration;
use super::read::within;

/// The shortest interval: a backup of a large registry takes seconds.
const EVERY_MIN: Duration = Duration::from_secs(60);
const EVERY_MAX: Duration = Duration::from_secs(31 * 24 * 3600);
const EVERY_DEFAULT: Duration = Duration::from_secs(24 * 3600);
/// The upper bound of `keep`.
const KEEP_MAX: usize = 1_000;
const KEEP_DEFAULT: usize = 7;

/// Scheduled backups.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct BackupSchedule {
    /// The recipient that they are sealed to.
    #[serde(serialize_with = "text")]
    pub recipient: Recipient,
    /// The interval between backups.
    #[serde(with = "duration::text")]
    pub every: Duration,
    /// How many files are kept.
    pub keep: usize,
    /// The directory for the files.
    pub directory: PathBuf,
}

fn text<S: Serializer>(recipient: &Recipient, serializer: S) -> Result<S::Ok, S::Error> {
    serializer.collect_str(recipient)
}

/// Relative paths are relative to `base`. By default, backups are in the data directory.
pub(super) fn read(section: &mut ConfigSection<'_>, base: &Path, data_dir: Option<&PathBuf>) -> Option<BackupSchedule> {
    let recipient = section.required("recipient", str::parse);
    let every = section.scalar("every", within(EVERY_MIN, EVERY_MAX));
    let keep = section.scalar("keep", |text| match text.parse() {
        Ok(keep) if (1..=KEEP_MAX).contains(&keep) => Ok(keep),
        _ => Err(format!("{text:?} is out of bounds: from 1 to {KEEP_MAX} is allowed")),
    });
    let directory = section
        .scalar("directory", |text| if text.is_empty() { Err("the path is empty") } else { Ok(base.join(text)) })
        .map(|directory| directory.value);
    Some(BackupSchedule {
        recipient: recipient?,
        every: every.map_or(EVERY_DEFAULT, |every| every.value),
        keep: keep.map_or(KEEP_DEFAULT, |keep| keep.value),
        directory: directory.or_else(|| Some(data_dir?.join("backups")))?,
    })
}

impl fmt::Display for BackupSchedule {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        writeln!(f, "backup:\n  recipient: {}\n  every: {}", self.recipient, duration::format(self.every))?;
        writeln!(f, "  keep: {}\n  directory: {}", self.keep, quoted(&self.directory.to_string_lossy()))
    }
}
