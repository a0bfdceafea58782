//! `isthmus ca`: the root of trust, its replacement, and its key where that is offline, with the files that go there
//! and come back.

mod import;
mod pending;
mod root;
mod rotate;
mod sign;
mod status;

use std::fs;
use std::io::{Read as _, Write as _};
use std::path::Path;

use clap::Subcommand;
use isthmus_api::ca_files::{CaFile, Entry, FILE_BYTES_MAX};
use isthmus_api::{Clusters, ca as api};
use isthmus_model::name::{ClusterName, FederationDomain};

use super::client::unreadable;
use super::root_source::{RootArgs, RootSource};
use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus ca status
  isthmus ca rotate
  # On the machine that keeps the root's key, once
  isthmus ca root --federation acme.mesh --out root
  # At a gateway: what waits for the root, as a file for that machine
  isthmus ca pending --export requests.json
  # There: look at it, and sign
  isthmus ca sign --root-dir root --requests requests.json --out signed.json
  # At a gateway: bring the answer
  isthmus ca import signed.json";

const KEEPERS_EXAMPLES: &str = "\
By default, every cluster can get a vote in the registry, and every gateway that votes can open the root's key, and
with it act as any cluster. Needs the Unix socket of a gateway in a cluster that administers the federation.

Examples:
  isthmus ca keepers us-east eu-central
  isthmus ca keepers --voters";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the roots of trust, and how far a change of root is
    #[command(after_help = status::EXAMPLES)]
    Status,
    /// Replace the root of trust by a new one, while traffic goes on
    #[command(after_help = rotate::EXAMPLES)]
    Rotate(rotate::Args),
    /// Name the clusters that keep the root's key
    #[command(after_help = KEEPERS_EXAMPLES)]
    Keepers {
        /// Which ones, at least two if you can; all others lose it. Three or more also vote alone in the registry
        #[arg(required_unless_present = "voters")]
        clusters: Vec<ClusterName>,
        /// Let every gateway that votes keep it, as at first
        #[arg(long, conflicts_with = "clusters")]
        voters: bool,
    },
    /// Make a root and keep its key in a directory of this machine
    #[command(after_help = root::EXAMPLES)]
    Root(root::Args),
    /// List the gateways that wait for the root to certify them
    #[command(after_help = pending::EXAMPLES)]
    Pending(pending::Args),
    /// Sign requests from a file with a root's key in a directory; asks no gateway
    #[command(after_help = sign::EXAMPLES)]
    Sign(sign::Args),
    /// Bring signed certificates to the federation
    #[command(after_help = import::EXAMPLES)]
    Import(import::Args),
}

/// Gives a federation that was just founded the root that the flags name, unless it has it.
pub(super) async fn use_root(asker: &Asker, flags: RootArgs, federation: &FederationDomain) -> Result<(), CliError> {
    let key = match flags.read(federation)? {
        RootSource::Unsaid | RootSource::New => return Ok(()),
        RootSource::Own(root) => root.digest(),
        RootSource::Offline(root) => root.key(),
    };
    let known: api::Ca =
        serde_json::from_value(asker.client.get("/v1/ca").await?).map_err(|error| unreadable(&error))?;
    if known.rotation.is_none() && known.roots.iter().any(|root| root.key == key) {
        return Ok(());
    }
    let members: Clusters =
        serde_json::from_value(asker.client.get("/v1/clusters").await?).map_err(|error| unreadable(&error))?;
    if members.clusters.len() > 1 {
        let why = "the federation has another root. To replace it in all clusters, use `isthmus ca rotate`";
        return Err(CliError::Failed(why.to_owned()));
    }
    rotate::run(asker, rotate::Args::to(flags)).await
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::Status => asker.show("/v1/ca", status::table).await,
        Command::Rotate(args) => rotate::run(asker, args).await,
        Command::Keepers { clusters, voters: _ } => {
            let request = api::KeepersRequest { clusters: clusters.into_iter().collect() };
            let answer = asker.client.post("/v1/ca/keepers", &request).await?;
            asker.print(answer, |answer: &api::KeepersSet| match answer.changed {
                true => "changed. Unless the root is offline, its key is sealed to the new keepers within seconds. If you do not \
                         trust a cluster that had it, replace the root: isthmus ca rotate\n"
                    .to_owned(),
                false => "unchanged\n".to_owned(),
            })
        }
        Command::Root(args) => root::run(&args, asker.output),
        Command::Pending(args) => pending::run(asker, &args).await,
        Command::Sign(args) => sign::run(&args, asker.output),
        Command::Import(args) => import::run(asker, &args).await,
    }
}

/// How many gateways, in words.
fn gateways(count: usize) -> String {
    if count == 1 { "1 gateway".to_owned() } else { format!("{count} gateways") }
}

/// A failure that names the file.
pub(super) fn failed(path: &Path, error: impl std::fmt::Display) -> CliError {
    CliError::Failed(format!("{}: {error}", path.display()))
}

/// Reads a file of entries within its bound.
pub(super) fn read<T: Entry>(path: &Path) -> Result<CaFile<T>, CliError> {
    let mut text = Vec::new();
    let file = fs::File::open(path).map_err(|error| failed(path, error))?;
    // One byte more than may be, so that a file that is too long is told from one that fits.
    let limit = u64::try_from(FILE_BYTES_MAX).unwrap_or(u64::MAX).saturating_add(1);
    file.take(limit).read_to_end(&mut text).map_err(|error| failed(path, error))?;
    CaFile::parse(&text).map_err(|error| failed(path, error))
}

/// Writes a file of entries, whole or not at all.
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
