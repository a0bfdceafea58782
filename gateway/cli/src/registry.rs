//! `isthmus registry`: the status of the registry's replicas, and recovery when most of them are lost.

mod discard;
mod recover;
mod show;

use clap::Subcommand;

use super::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus registry show
  isthmus registry recover --config gateway.yaml
  isthmus registry discard --config gateway.yaml";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Show each replica's progress, and how many voters may fail
    #[command(after_help = show::EXAMPLES)]
    Show,
    /// Start the federation again on this gateway alone, when most voters are lost for good
    #[command(after_help = recover::EXAMPLES)]
    Recover(recover::Args),
    /// Put a gateway's registry aside, when the federation was restored or recovered elsewhere
    #[command(after_help = discard::EXAMPLES)]
    Discard(discard::Args),
}

pub(super) async fn run(asker: &Asker, command: Command) -> Result<(), CliError> {
    match command {
        Command::Show => asker.show("/v1/registry", show::table).await,
        Command::Discard(args) => discard::run(&args, asker.output),
        Command::Recover(args) => recover::run(&args, asker.output),
    }
}
