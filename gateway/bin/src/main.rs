//! The binary `isthmus`: the command line, with the gateway and the demo as further commands.

use std::process::ExitCode;

use isthmus_cli::gateway::{self, Startup};
use isthmus_cli::{CliError, Extension, Logged};
use isthmus_gateway::warnings::RecentWarnings;

#[derive(Debug, clap::Subcommand)]
enum Commands {
    /// Run a cluster's gateway
    #[command(after_help = gateway::EXAMPLES)]
    Gateway(Logged<gateway::Args>),
    #[cfg(feature = "demo")]
    #[command(flatten)]
    Demo(isthmus_demo::Commands),
}

impl Extension for Commands {
    fn run(self) -> Result<(), CliError> {
        match self {
            Self::Gateway(Logged { args, log }) => {
                log.start(|| RecentWarnings)?;
                let Startup { config, join, pod } = args.read()?;
                Ok(isthmus_gateway::app::run(config, join, pod)?)
            }
            #[cfg(feature = "demo")]
            Self::Demo(command) => command.run(),
        }
    }
}

fn main() -> ExitCode {
    isthmus_cli::main::<Commands>()
}
