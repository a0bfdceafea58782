//! The commands that contain the data plane, which needs Linux.

use isthmus_cli::gateway::{self, NodeAgentArgs, Startup};
use isthmus_cli::{CliError, Extension, Logged};
use isthmus_gateway::kube::node_agent;
use isthmus_gateway::observe::warnings::RecentWarnings;
use isthmus_proxy::memory::Allocator;

#[global_allocator]
static ALLOCATOR: Allocator = Allocator;

const PROXY_EXAMPLES: &str = "\
Examples:
  isthmus --admin unix:PATH token create --workload shop/reviews --ttl 720h > token
  printf 'token_file: token\\nworkload_address: 10.0.7.21\\n' > sidecar.yaml
  isthmus proxy --config sidecar.yaml --check
  isthmus proxy --config sidecar.yaml
  curl -x http://10.0.7.21:15001 http://reviews.shop.svc.clusterset.local:9080/";

#[derive(Debug, clap::Subcommand)]
pub(crate) enum LinuxCommands {
    /// Run a workload's sidecar
    #[command(after_help = PROXY_EXAMPLES)]
    Proxy(isthmus_proxy::app::Args),
    /// Run a cluster's gateway
    #[command(after_help = gateway::EXAMPLES)]
    Gateway(Logged<gateway::Args>),
    #[command(hide = true, about = "Redirect the pods of a Kubernetes node to their sidecars; the chart runs it")]
    NodeAgent(Logged<NodeAgentArgs>),
    #[cfg(feature = "demo")]
    #[command(flatten)]
    Demo(isthmus_demo::DemoCommands),
}

impl Extension for LinuxCommands {
    fn run(self) -> Result<(), CliError> {
        match self {
            Self::Proxy(args) => Ok(isthmus_proxy::app::run(args)?),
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
