//! The binary `isthmus`: the command line, with the gateway and the demo as further commands.

use isthmus_cli::gateway::{self, NodeAgentArgs, Startup};
use isthmus_cli::{CliError, Extension, Logged};
use isthmus_gateway::kube::node_agent;
use isthmus_gateway::warnings::RecentWarnings;

#[derive(Debug, clap::Subcommand)]
enum Commands {
    /// Run a cluster's gateway
    #[command(after_help = gateway::EXAMPLES)]
    Gateway(Logged<gateway::Args>),
    #[command(hide = true, about = "Redirect the pods of a Kubernetes node to their sidecars; the chart runs it")]
    NodeAgent(Logged<NodeAgentArgs>),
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
            Self::NodeAgent(Logged { args, log }) => {
                log.start(|| RecentWarnings)?;
                Ok(node_agent::run(&args.node)?)
            }
            #[cfg(feature = "demo")]
            Self::Demo(command) => command.run(),
        }
    }
}

fn main() -> std::process::ExitCode {
    isthmus_cli::main::<Commands>()
}
