//! `isthmus csr`: certificate requests for an offline root, and the files that carry requests and certificates.

mod adopt;
mod import;
mod list;
mod record;
mod renew;
mod sign;

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::Path;

use clap::Subcommand;
use isthmus_api::ca_files::{CaFile, Entry, FILE_BYTES_MAX};

use crate::{Asker, CliError, client};

pub(super) const EXAMPLES: &str = "\
Examples:
  # At a gateway: the requests, as a file for the machine with the root's key
  isthmus csr list --out requests.json
  # There: look at it, and sign
  isthmus csr sign --root-dir root --requests requests.json --out signed.json
  # At a gateway: bring the answer
  isthmus csr import signed.json
  # From a timer, where the root's key is: all three steps, for renewals only
  isthmus csr renew --root-dir root";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List the gateways that wait for the root to certify them
    #[command(after_help = list::EXAMPLES)]
    List(list::Args),
    /// Sign requests from a file with a root's key in a directory; asks no gateway
    #[command(after_help = sign::EXAMPLES)]
    Sign(sign::Args),
    /// Import signed certificates into the federation
    #[command(after_help = import::EXAMPLES)]
    Import(import::Args),
    /// Sign and import the members' renewals, without asking; for a timer
    #[command(after_help = renew::EXAMPLES)]
    Renew(renew::Args),
    /// Put the members' present keys on the record, by which `csr renew` decides
    #[command(after_help = adopt::EXAMPLES)]
    Adopt(adopt::Args),
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::List(args) => list::run(asker, &args).await,
        Command::Sign(args) => sign::run(&args, asker.output),
        Command::Import(args) => import::run(asker, &args).await,
        Command::Renew(args) => renew::run(asker, &args).await,
        Command::Adopt(args) => adopt::run(asker, &args).await,
    }
}

/// Parses a gateway's answer.
fn typed<T: serde::de::DeserializeOwned>(answer: serde_json::Value) -> Result<T, CliError> {
    serde_json::from_value(answer).map_err(|error| client::unreadable(&error))
}

/// Formats a count of gateways: `1 gateway`, `2 gateways`.
fn gateways(count: usize) -> String {
    if count == 1 { "1 gateway".to_owned() } else { format!("{count} gateways") }
}

/// A failure that names the file.
pub(super) fn failed(path: &Path, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("{}: {error}", path.display()))
}

/// Reads a file of entries, of at most [`FILE_BYTES_MAX`] bytes.
pub(super) fn read<T: Entry>(path: &Path) -> Result<CaFile<T>, CliError> {
    let mut text = Vec::new();
    let file = fs::File::open(path).map_err(|error| failed(path, error))?;
    // Read one byte over the limit to detect a file that is too long.
    let limit = u64::try_from(FILE_BYTES_MAX).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut text).map_err(|error| failed(path, error))?;
    CaFile::parse(&text).map_err(|error| failed(path, error))
}

/// Writes a file of entries atomically.
pub(super) fn write<T: Entry>(path: &Path, file: &CaFile<T>) -> Result<(), CliError> {
    let text = file.to_text().map_err(|error| failed(path, error))?;
    let mut draft = path.as_os_str().to_owned();
    draft.push(".new");
    let draft = Path::new(&draft);
    let written = fs::File::create(draft).and_then(|mut file| {
        file.write_all(text.as_bytes())?;
        file.sync_all()?;
        fs::rename(draft, path)
    });
    written.map_err(|error| failed(path, error))
}
