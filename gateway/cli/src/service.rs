//! `isthmus service`.

mod create;
mod list;
mod show;
mod update;

use clap::Subcommand;

use crate::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
`create` and `delete` need a gateway on this machine that reads manifests. On Kubernetes, Services and
ServiceExports do the same.

Examples:
  isthmus service list -n shop
  isthmus service show shop/reviews
  isthmus service create shop/reviews --port 9080 --health /healthz
  isthmus service delete shop/reviews";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// List services, and the clusters that offer them
    #[command(after_help = list::EXAMPLES)]
    List,
    /// Show the endpoints of a service, and the share of requests that each gets
    #[command(after_help = show::EXAMPLES)]
    Show(show::Args),
    /// Offer a service, or change one that this command has created
    #[command(after_help = create::EXAMPLES)]
    Create(create::Args),
    /// Withdraw a service that `isthmus service create` has created
    #[command(after_help = create::DELETE_EXAMPLES)]
    Delete {
        /// Its name: namespace/name, or a name in the namespace of -n, or else in `default`
        service: String,
    },
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::List => asker.list("/v1/services", "services", &["name"], list::table).await,
        Command::Show(args) => show::run(asker, &args).await,
        Command::Create(args) => create::create(asker, args).await,
        Command::Delete { service } => create::delete(asker, &service).await,
    }
}
