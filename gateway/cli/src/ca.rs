//! `isthmus ca`: the root of trust and its replacement.

mod create;
mod rotate;
mod show;

use clap::Subcommand;
use isthmus_api::{Clusters, ca as api};
use isthmus_model::name::{ClusterName, FederationDomain};

use super::client::unreadable;
use super::root_source::{RootArgs, RootSource};
use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus ca show
  isthmus ca rotate
  # On the machine that keeps the root's key, once
  isthmus ca create --federation acme.mesh --out root";

const KEEPERS_EXAMPLES: &str = "\
A keeper can open the root's key, and with it act as any cluster. By default, the clusters' roles say which ones do.
Needs the Unix socket of a gateway in a cluster that administers the federation.

Examples:
  isthmus ca set-keepers us-east eu-central
  isthmus ca set-keepers --undo";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show the roots of trust and the progress of a rotation
    #[command(after_help = show::EXAMPLES)]
    Show,
    /// Replace the root of trust without interrupting traffic
    #[command(after_help = rotate::EXAMPLES)]
    Rotate(rotate::Args),
    /// Name the clusters that keep the root's key
    #[command(after_help = KEEPERS_EXAMPLES)]
    SetKeepers {
        /// The clusters, at least two if you can; all others lose it. Three or more also vote alone in the registry
        #[arg(required_unless_present = "undo")]
        clusters: Vec<ClusterName>,
        /// Let the clusters' roles decide, which is the default
        #[arg(long, conflicts_with = "clusters")]
        undo: bool,
    },
    /// Make a root whose key is in a directory of this machine, or in an HSM or a KMS
    #[command(after_help = create::EXAMPLES)]
    Create(create::Args),
}

/// Rotates a newly founded federation to the root that the flags name, unless it already has that root.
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
        Command::Show => asker.show("/v1/ca", show::table).await,
        Command::Rotate(args) => rotate::run(asker, args).await,
        Command::SetKeepers { clusters, undo: _ } => {
            let request = api::KeepersRequest { clusters: clusters.into_iter().collect() };
            let answer = asker.client.post("/v1/ca/keepers", &request).await?;
            asker.print(answer, |answer: &api::KeepersSet| match answer.changed {
                true => "changed. Unless the root is offline, its key is sealed to the new keepers within seconds. If you do not \
                         trust a cluster that had it, replace the root: isthmus ca rotate\n"
                    .to_owned(),
                false => "unchanged\n".to_owned(),
            })
        }
        Command::Create(args) => create::run(&args, asker.output),
    }
}
