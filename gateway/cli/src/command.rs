//! The commands, and the function that runs each.
//!
//! The grammar is `isthmus NOUN VERB [NAME]`, with a singular noun. `list` and `show` read, `create` and `delete` are
//! opposites, and the same command with `--undo` reverts any other change. Commands that kubectl, istioctl or linkerd
//! also have are single words: `install`, `check`, `top`, `tap`.

use std::path::PathBuf;

use clap::Subcommand;

use crate::asker::Asker;
use crate::{
    CliError, access_log, audit, backup, ca, cluster, completion, config, credential, csr, dashboard, diagnose, event,
    explain, export_rule, graph, init, kube, problem, registry, service, setup, sidecar, status, tap, token, top,
};

#[derive(Debug, Subcommand)]
pub(crate) enum Command {
    /// Install, change or upgrade the gateways of a Kubernetes cluster
    #[command(visible_alias = "upgrade", after_help = kube::install::EXAMPLES)]
    Install(kube::install::Args),
    /// Find problems in an installation or in manifests
    #[command(after_help = kube::check::EXAMPLES)]
    Check(kube::check::Args),
    /// Add sidecars to a manifest, where the webhook cannot do it
    #[command(after_help = kube::inject::EXAMPLES)]
    Inject(kube::inject::Args),
    /// Print the Kubernetes manifests of a sample bookshop
    #[command(after_help = kube::sample::EXAMPLES)]
    Sample(kube::sample::Args),
    /// Plan the move of a Kubernetes cluster from Istio or Linkerd
    #[command(subcommand, after_help = kube::migrate::EXAMPLES)]
    Migrate(kube::migrate::Command),
    /// Let a Kubernetes cluster leave, and remove its gateways
    #[command(after_help = kube::uninstall::EXAMPLES)]
    Uninstall(kube::uninstall::Args),
    /// Prepare a federation's first gateway with your own root CA
    #[command(after_help = init::EXAMPLES)]
    Init(init::Args),
    /// Set up a gateway or a sidecar on this machine, without Kubernetes
    #[command(after_help = setup::EXAMPLES)]
    Setup(setup::Args),
    /// Show the status of the gateway and its federation
    #[command(after_help = status::EXAMPLES)]
    Status,
    /// Show who calls whom now: rates, errors and durations
    #[command(after_help = top::EXAMPLES)]
    Top(top::Args),
    /// Show which services depend on which
    #[command(after_help = graph::EXAMPLES)]
    Graph(graph::Args),
    /// Show the requests that a service gets, as they come
    #[command(after_help = tap::EXAMPLES)]
    Tap(tap::Args),
    /// Explain why a workload can or cannot reach a service
    #[command(after_help = explain::EXAMPLES)]
    Explain(explain::Args),
    /// Print the dashboard's address; with --context, serve it here
    #[command(after_help = dashboard::EXAMPLES)]
    Dashboard(dashboard::Args),
    /// Write the data for a bug report to a file
    #[command(after_help = diagnose::EXAMPLES)]
    Diagnose(diagnose::Args),
    /// List, test, evacuate or remove clusters, and set their roles
    #[command(subcommand, after_help = cluster::EXAMPLES)]
    Cluster(cluster::Command),
    /// List services, show where their calls go, or add one on machines
    #[command(subcommand, after_help = service::EXAMPLES)]
    Service(service::Command),
    /// List the cluster's sidecars, or show their views
    #[command(subcommand, after_help = sidecar::EXAMPLES)]
    Sidecar(sidecar::Command),
    /// List the problems of the cluster's manifests and gateways
    #[command(subcommand, after_help = problem::EXAMPLES)]
    Problem(problem::Command),
    /// List the failovers and other changes of the last week
    #[command(subcommand, after_help = event::EXAMPLES)]
    Event(event::Command),
    /// Log more of a service's requests for a while
    #[command(subcommand, after_help = access_log::EXAMPLES)]
    AccessLog(access_log::Command),
    /// Manage the tokens that let clusters join and sidecars attach
    #[command(subcommand, after_help = token::EXAMPLES)]
    Token(token::Command),
    /// Create reusable join secrets for clusters that are built from Git
    #[command(subcommand, after_help = credential::EXAMPLES)]
    Credential(credential::Command),
    /// Restrict which clusters may export a namespace or a service
    #[command(subcommand, after_help = export_rule::EXAMPLES)]
    ExportRule(export_rule::Command),
    /// List the changes of membership and trust
    #[command(subcommand, after_help = audit::EXAMPLES)]
    Audit(audit::Command),
    /// Back up the registry and the root's key, or restore them
    #[command(subcommand, after_help = backup::EXAMPLES)]
    Backup(backup::Command),
    /// Show the registry's replicas, or take over when most are lost
    #[command(subcommand, after_help = registry::EXAMPLES)]
    Registry(registry::Command),
    /// Show, create and replace the federation's root of trust
    #[command(subcommand, after_help = ca::EXAMPLES)]
    Ca(ca::Command),
    /// List, sign and import certificate requests, for an offline root
    #[command(subcommand, after_help = csr::EXAMPLES)]
    Csr(csr::Command),
    /// Check or show a gateway's configuration file
    #[command(subcommand, after_help = config::EXAMPLES)]
    Config(config::Command),
    /// Print completions for a shell
    #[command(after_help = completion::EXAMPLES)]
    Completion {
        /// The shell
        shell: completion::Shell,
    },
    /// Write the manual's pages for man
    #[command(after_help = completion::MAN_EXAMPLES)]
    Man(completion::ManArgs),
    /// Connect standard input and output with the admin socket, for --context
    #[command(hide = true)]
    AdminRelay {
        /// The gateway's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

impl Command {
    /// Whether the command works on this machine's files, so that `--context` does not apply.
    pub(crate) fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Init(_)
                | Self::Setup(_)
                | Self::Config(_)
                | Self::Completion { .. }
                | Self::Man(_)
                | Self::AdminRelay { .. }
        )
    }

    /// Whether the command defaults to the kubeconfig's current context when `--context` is absent.
    pub(crate) fn uses_current_context(&self) -> bool {
        matches!(self, Self::Install(_) | Self::Uninstall(_) | Self::Migrate(_))
            || matches!(self, Self::Check(args) if args.file.is_none() && !args.is_on_machine)
    }

    /// Whether the command names or lists services or workloads, so that `-n` applies.
    pub(crate) fn takes_namespace(&self) -> bool {
        match self {
            Self::Setup(args) => args.takes_namespace(),
            Self::Token(command) => command.takes_namespace(),
            _ => matches!(
                self,
                Self::Migrate(_)
                    | Self::Top(_)
                    | Self::Graph(_)
                    | Self::Tap(_)
                    | Self::Explain(_)
                    | Self::Service(_)
                    | Self::Sidecar(_)
                    | Self::Problem(_)
                    | Self::Event(_)
                    | Self::Cluster(cluster::Command::TestFailover(_))
                    | Self::AccessLog(_)
            ),
        }
    }

    /// Whether the command may ask a gateway for something that is audited, so that `--reason` applies.
    pub(crate) fn takes_reason(&self) -> bool {
        use cluster::Command::{List, SetAddress, Test, TestFailover};
        match self {
            Self::Cluster(command) => !matches!(command, List | Test { .. } | TestFailover(_) | SetAddress { .. }),
            Self::Token(command) => !matches!(command, token::Command::List),
            Self::ExportRule(command) => !matches!(command, export_rule::Command::List),
            _ => matches!(
                self,
                Self::Install(_)
                    | Self::Uninstall(_)
                    | Self::Tap(_)
                    | Self::AccessLog(_)
                    | Self::Backup(backup::Command::Create { .. })
                    | Self::Registry(registry::Command::Takeover(_) | registry::Command::Follow(_))
                    | Self::Ca(ca::Command::Rotate(_) | ca::Command::SetKeepers { .. })
                    | Self::Csr(csr::Command::Import(_) | csr::Command::Renew(_))
            ),
        }
    }

    /// Runs the command. `context` is the value of `--context`, and `describe` returns all commands of the binary.
    pub(crate) fn run(
        self,
        asker: &Asker,
        context: Option<&str>,
        describe: fn() -> clap::Command,
    ) -> Result<(), CliError> {
        let output = asker.output;
        match self {
            Self::Install(args) => block_on(kube::install::run(context, args)),
            Self::Check(args) => block_on(kube::check::run(asker, context, args)),
            Self::Inject(args) => block_on(kube::inject::run(&asker.client, &args)),
            Self::Sample(args) => block_on(kube::sample::run(asker, context, args)),
            Self::Migrate(kube::migrate::Command::Plan) => block_on(kube::migrate::run(asker, context)),
            Self::Uninstall(args) => block_on(kube::uninstall::run(context, args)),
            Self::Init(args) => init::run(&args, output),
            Self::Setup(args) => block_on(setup::run(asker, args)),

            Self::Status => block_on(asker.show("/v1/status?services=true", status::table)),
            Self::Top(args) => block_on(top::run(asker, &args)),
            Self::Graph(args) => block_on(graph::run(asker, &args)),
            Self::Tap(args) => block_on(tap::run(asker, args)),
            Self::Explain(args) => block_on(explain::run(asker, args)),
            Self::Dashboard(args) => block_on(dashboard::run(asker, context, &args)),
            Self::Diagnose(args) => block_on(diagnose::run(asker, &args)),
            Self::Cluster(command) => block_on(cluster::run(asker, command)),
            Self::Service(command) => block_on(service::run(asker, command)),
            Self::Sidecar(command) => block_on(sidecar::run(asker, command)),
            Self::Problem(problem::Command::List) => block_on(problem::list(asker, context)),
            Self::Event(event::Command::List(args)) => block_on(event::list(asker, &args)),
            Self::AccessLog(access_log::Command::Enable(args)) => block_on(access_log::enable(asker, args)),
            Self::Token(command) => block_on(token::run(asker, command)),
            Self::Credential(command) => block_on(credential::run(asker, command)),
            Self::ExportRule(command) => block_on(export_rule::run(asker, command)),
            Self::Audit(audit::Command::List) => block_on(asker.show("/v1/audit", audit::table)),
            Self::Backup(command) => block_on(backup::run(asker, context, command)),
            Self::Registry(command) => block_on(registry::run(asker, context, command)),
            Self::Ca(command) => block_on(ca::run(asker, command)),
            Self::Csr(command) => block_on(csr::run(asker, command)),
            Self::Config(command) => config::run(&command, output),
            Self::Completion { shell } => completion::run(shell, describe()),
            Self::Man(args) => completion::write_man(&args, describe()),
            Self::AdminRelay { config } => block_on(kube::relay_admin(&config)),
        }
    }
}

fn block_on(command: impl Future<Output = Result<(), CliError>>) -> Result<(), CliError> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()?.block_on(command)
}
