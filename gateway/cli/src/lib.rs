//! The command line.
//!
//! Each command has a file with its arguments and its output. Commands that ask a running gateway go through
//! [`client`]; what they print is a table for people, or with `-o json` the API's own answer.
//!
//! Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the gateway's admin API could not be reached.

mod audit;
mod backup;
mod ca;
pub mod client;
mod cluster;
mod clusters;
mod completions;
mod config;
mod dashboard;
mod diagnose;
mod endpoints;
mod explain;
mod exporters;
pub mod gateway;
mod graph;
mod init;
mod kube;
mod log;
mod logging;
mod problems;
mod proxies;
mod registry;
mod root_source;
mod service;
mod services;
mod setup;
mod status;
mod table;
mod tap;
mod token;
mod top;

use std::fmt::Display;
use std::io::{self, Write};
use std::path::PathBuf;
use std::process::ExitCode;

use clap::{Parser, Subcommand, ValueEnum};
use client::{AdminAddress, AdminClient};
use isthmus_api::time;
pub use logging::{LogArgs, Logged};
use serde::de::DeserializeOwned;
use serde_json::Value;

/// Joins clusters into one federation: east-west gateway, sidecar and operator's tool in one binary.
#[derive(Debug, Parser)]
#[command(name = "isthmus", version, max_term_width = 100, after_help = EXAMPLES, subcommand_required = true)]
struct Cli<E: Extension> {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: Command<E>,
}

/// Commands that another crate adds.
pub trait Extension: Subcommand {
    /// Runs the command.
    ///
    /// # Errors
    /// [`CliError`].
    fn run(self) -> Result<(), CliError>;
}

const EXAMPLES: &str = "\
Examples:
  isthmus gateway --config gateway.yaml
  isthmus --admin unix:/var/lib/isthmus/admin.sock token create --cluster us-west --ttl 10m
  isthmus gateway --config gateway.yaml --join @join.token
  isthmus status

Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the gateway could not be reached.";

/// Set apart in every command's help from the command's own options.
const GLOBAL: &str = "Asking a gateway";

#[derive(Debug, clap::Args)]
struct Global {
    /// The gateway to ask: unix:PATH of admin.sock in its data directory, or http://HOST:PORT of its
    /// read-only admin port
    #[arg(
        long,
        global = true,
        value_name = "ADDRESS",
        env = "ISTHMUS_ADMIN",
        help_heading = GLOBAL,
        default_value = "unix:/var/lib/isthmus/admin.sock"
    )]
    admin: AdminAddress,
    /// The context in the kubeconfig of the cluster to work on: a gateway in one of its pods answers, instead of --admin
    #[arg(long, global = true, value_name = "NAME", help_heading = GLOBAL)]
    context: Option<String>,
    /// How to print answers
    #[arg(short, long, global = true, value_enum, default_value_t, help_heading = GLOBAL)]
    output: Output,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Aligned columns, for people
    #[default]
    Table,
    /// What the admin API answered
    Json,
}

#[derive(Debug, Subcommand)]
enum Command<E: Extension> {
    /// Install, change or upgrade the gateways of a Kubernetes cluster
    #[command(visible_alias = "upgrade", after_help = kube::install::EXAMPLES)]
    Install(kube::install::Args),
    /// Find what is wrong with an installation in Kubernetes, or with manifests
    #[command(after_help = kube::check::EXAMPLES)]
    Check(kube::check::Args),
    /// Add sidecars to the workloads of a manifest, where the webhook cannot do it
    #[command(after_help = kube::inject::EXAMPLES)]
    Inject(kube::inject::Args),
    /// Take a Kubernetes cluster out of the federation, and remove its gateways
    #[command(after_help = kube::uninstall::EXAMPLES)]
    Uninstall(kube::uninstall::Args),
    /// Prepare the first gateway of a federation, and choose where the root's key is
    #[command(after_help = init::EXAMPLES)]
    Init(init::Args),
    /// Set up a gateway or a sidecar on this machine, without Kubernetes
    #[command(after_help = setup::EXAMPLES)]
    #[command(subcommand)]
    Setup(setup::Command),
    #[command(flatten)]
    Extension(E),
    /// Run a workload's sidecar
    #[command(after_help = PROXY_EXAMPLES)]
    Proxy(isthmus_proxy::app::Args),
    /// Show how the gateway and its federation stand
    #[command(after_help = status::EXAMPLES)]
    Status,
    /// List the member clusters and their gateways
    #[command(after_help = clusters::EXAMPLES)]
    Clusters,
    /// List services, and the clusters that offer them
    #[command(after_help = services::EXAMPLES)]
    Services,
    /// Offer a service of this cluster, without Kubernetes
    #[command(after_help = service::EXAMPLES)]
    #[command(subcommand)]
    Service(service::Command),
    /// Show where requests for a service go
    #[command(after_help = endpoints::EXAMPLES)]
    Endpoints(endpoints::Args),
    /// List the sidecars of the cluster
    #[command(after_help = proxies::EXAMPLES)]
    Proxies(proxies::Args),
    /// Show who calls whom now: rates, errors and durations
    #[command(after_help = top::EXAMPLES)]
    Top(top::Args),
    /// Tell where the dashboard is; with --context, show it on this machine
    #[command(after_help = dashboard::EXAMPLES)]
    Dashboard(dashboard::Args),
    /// Show which services depend on which
    #[command(after_help = graph::EXAMPLES)]
    Graph(graph::Args),
    /// Tell why a workload reaches a service, or does not, and what to do
    #[command(after_help = explain::EXAMPLES)]
    Explain(explain::Args),
    /// Show the requests that a service gets, as they come
    #[command(after_help = tap::EXAMPLES)]
    Tap(tap::Args),
    /// Log more of a service's requests for a while
    #[command(after_help = log::EXAMPLES)]
    Log(log::Args),
    /// Write what a bug report needs into a file
    #[command(after_help = diagnose::EXAMPLES)]
    Diagnose(diagnose::Args),
    /// List what is wrong with the cluster's manifests
    #[command(after_help = problems::EXAMPLES)]
    Problems,
    /// Create, list and revoke the tokens that let clusters join and sidecars attach
    #[command(after_help = token::EXAMPLES)]
    #[command(subcommand)]
    Token(token::Command),
    /// Drain a cluster, let it leave, or cut it off
    #[command(after_help = cluster::EXAMPLES)]
    #[command(subcommand)]
    Cluster(cluster::Command),
    /// Say which clusters may export a namespace or a service
    #[command(after_help = exporters::EXAMPLES)]
    #[command(subcommand)]
    Exporters(exporters::Command),
    /// Show who did what to membership and trust
    #[command(after_help = audit::EXAMPLES)]
    Audit,
    /// Save the registry and the root's key, sealed to a key that is kept elsewhere
    #[command(after_help = backup::EXAMPLES)]
    #[command(subcommand)]
    Backup(backup::Command),
    /// Prepare a gateway to start the federation again from a backup
    #[command(after_help = backup::RESTORE_EXAMPLES)]
    Restore(backup::RestoreArgs),
    /// Show how the registry's replicas stand, and start it again when most of them are lost
    #[command(after_help = registry::EXAMPLES)]
    #[command(subcommand)]
    Registry(registry::Command),
    /// Show and replace the federation's root of trust, and sign where its key is offline
    #[command(after_help = ca::EXAMPLES)]
    #[command(subcommand)]
    Ca(ca::Command),
    /// Check or show a gateway's configuration file
    #[command(after_help = config::EXAMPLES)]
    #[command(subcommand)]
    Config(config::Command),
    /// Print completions for a shell
    #[command(after_help = completions::EXAMPLES)]
    Completions {
        /// The shell
        shell: completions::Shell,
    },
    /// Write the manual's pages for man
    #[command(after_help = completions::MAN_EXAMPLES)]
    Man(completions::ManArgs),
    /// Connect standard input and output with the admin socket, for --context
    #[command(hide = true)]
    AdminRelay {
        /// The gateway's configuration file
        #[arg(long, value_name = "FILE")]
        config: PathBuf,
    },
}

impl<E: Extension> Command<E> {
    /// Whether it works without a gateway that runs.
    fn is_local(&self) -> bool {
        matches!(
            self,
            Self::Init(_)
                | Self::Setup(_)
                | Self::Proxy(_)
                | Self::Extension(_)
                | Self::Restore(_)
                | Self::Registry(registry::Command::Recover(_) | registry::Command::Discard(_))
                | Self::Config(_)
                | Self::Completions { .. }
                | Self::Man(_)
                | Self::AdminRelay { .. }
        )
    }
}

const PROXY_EXAMPLES: &str = "\
Examples:
  isthmus --admin unix:PATH token create --workload shop/reviews --ttl 720h > token
  printf 'token_file: token\\nworkload_address: 10.0.7.21\\n' > sidecar.yaml
  isthmus proxy --config sidecar.yaml --check
  isthmus proxy --config sidecar.yaml
  curl -x http://10.0.7.21:15001 http://reviews.shop.svc.clusterset.local:9080/";

/// The exit code for wrong usage.
const USAGE: u8 = 2;
/// The exit code when standard output is closed: that of a process which SIGPIPE ends, as a shell tells it.
const UNREAD: u8 = 141;
/// What every token begins with.
const TOKEN_PREFIX: &str = "isthmus1.";

/// Why a command did not do what it was asked.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// An argument that cannot be what was meant.
    #[error("{0}")]
    Usage(String),
    /// Nobody answered.
    #[error("cannot reach the gateway at {address}: {source}\n{}", .address.remedy())]
    Unreachable {
        /// Where.
        address: AdminAddress,
        /// What the system said.
        source: io::Error,
    },
    /// It was tried.
    #[error("{0}")]
    Failed(String),
    /// It was tried, and may go through later: the registry takes no writes at present.
    #[error("{0}")]
    Unavailable(String),
    /// A configuration file with problems.
    #[error(transparent)]
    Config(#[from] isthmus_config::ConfigError),
    /// The system refused what every command needs, such as writing to standard output.
    #[error("{0}; is standard output open, and are there file descriptors left?")]
    System(#[from] io::Error),
    /// A long-running command ended.
    #[error("{}", causes(.0))]
    Run(#[from] anyhow::Error),
}

impl CliError {
    fn exit_code(&self) -> u8 {
        match self {
            Self::Failed(_) | Self::Unavailable(_) | Self::Config(_) | Self::System(_) | Self::Run(_) => 1,
            Self::Usage(_) => USAGE,
            Self::Unreachable { .. } => 3,
        }
    }
}

/// An error and what caused it, each said once: some errors tell their cause in their own text already.
fn causes(error: &anyhow::Error) -> String {
    error.chain().map(ToString::to_string).fold(String::new(), |told, cause| match told {
        told if told.contains(&cause) => told,
        told if told.is_empty() => cause,
        told => format!("{told}: {cause}"),
    })
}

/// Runs the process's command line, which has the commands of `E` too.
#[must_use]
pub fn main<E: Extension>() -> ExitCode {
    let cli = match Cli::<E>::try_parse() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            // Arguments that are not understood are repeated, and a token may be among them.
            tell(without_tokens(error.render().to_string().trim_end()));
            return ExitCode::from(USAGE);
        }
        // Help and version, which were asked for.
        Err(error) => error.exit(),
    };
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        // Whoever read the answer has read enough (`isthmus services | head -1`).
        Err(CliError::System(error)) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(UNREAD),
        Err(error) => {
            match &error {
                // Editors and CI jump to lines that begin with `file:line:`.
                CliError::Config(problems) => tell(problems),
                _ => tell(format_args!("isthmus: {error}")),
            }
            ExitCode::from(error.exit_code())
        }
    }
}

fn run<E: Extension>(cli: Cli<E>) -> Result<(), CliError> {
    let Cli { global, command } = cli;
    if global.context.is_some() && command.is_local() {
        return Err(CliError::Usage(
            "--context does not apply to this command, which works on this machine".to_owned(),
        ));
    }
    let admin = global.context.clone().map_or(global.admin, |context| AdminAddress::Context(context, None));
    let asker = Asker { client: AdminClient::new(admin), output: global.output };
    match command {
        Command::Install(args) => asking()?.block_on(kube::install::run(global.context.as_deref(), args)),
        Command::Check(args) => asking()?.block_on(kube::check::run(global.context.as_deref(), global.output, args)),
        Command::Inject(args) => asking()?.block_on(kube::inject::run(&asker.client, &args)),
        Command::Uninstall(args) => asking()?.block_on(kube::uninstall::run(global.context.as_deref(), args)),
        Command::AdminRelay { config } => asking()?.block_on(kube::relay_admin(&config)),
        Command::Init(args) => init::run(&args, asker.output),
        Command::Setup(command) => asking()?.block_on(setup::run(&asker, command)),
        Command::Service(command) => asking()?.block_on(service::run(&asker, command)),
        Command::Proxy(args) => Ok(isthmus_proxy::app::run(args)?),
        Command::Extension(command) => command.run(),
        Command::Status => asking()?.block_on(asker.show("/v1/status", status::table)),
        Command::Clusters => asking()?.block_on(asker.show("/v1/clusters", clusters::table)),
        Command::Services => asking()?.block_on(asker.show("/v1/services", services::table)),
        Command::Endpoints(args) => asking()?.block_on(asker.show(&args.path(), endpoints::table)),
        Command::Proxies(args) => asking()?.block_on(proxies::run(&asker, &args)),
        Command::Top(args) => asking()?.block_on(top::run(&asker, &args)),
        Command::Dashboard(args) => asking()?.block_on(dashboard::run(&asker, global.context.is_some(), &args)),
        Command::Graph(args) => asking()?.block_on(asker.show("/v1/traffic", |answer| graph::text(&args, answer))),
        Command::Explain(args) => asking()?.block_on(explain::run(&asker, args)),
        Command::Tap(args) => asking()?.block_on(tap::run(&asker, args)),
        Command::Log(args) => asking()?.block_on(log::run(&asker, args)),
        Command::Diagnose(args) => asking()?.block_on(diagnose::run(&asker, &args)),
        Command::Completions { shell } => completions::run::<E>(shell),
        Command::Man(args) => completions::write_man::<E>(&args),
        Command::Problems => asking()?.block_on(asker.show("/v1/problems", problems::table)),
        Command::Token(command) => asking()?.block_on(token::run(&asker, command)),
        Command::Cluster(command) => asking()?.block_on(cluster::run(&asker, command)),
        Command::Exporters(command) => asking()?.block_on(exporters::run(&asker, command)),
        Command::Audit => asking()?.block_on(asker.show("/v1/audit", audit::table)),
        Command::Backup(command) => asking()?.block_on(backup::run(&asker, command)),
        Command::Restore(args) => backup::restore(&args, global.output),
        Command::Registry(command) => asking()?.block_on(registry::run(&asker, command)),
        Command::Ca(command) => asking()?.block_on(ca::run(&asker, command)),
        Command::Config(command) => config::run(&command, global.output),
    }
}

/// `text` with nothing left of tokens but what they begin with.
fn without_tokens(text: &str) -> String {
    let mut parts = text.split(TOKEN_PREFIX);
    let before = parts.next().unwrap_or_default().to_owned();
    parts.fold(before, |told, part| {
        let secret = part.find(|c: char| c.is_whitespace() || c == '\'').unwrap_or(part.len());
        told + TOKEN_PREFIX + "..." + part.get(secret..).unwrap_or_default()
    })
}

/// The runtime of commands that ask one question.
fn asking() -> io::Result<tokio::runtime::Runtime> {
    tokio::runtime::Builder::new_current_thread().enable_all().build()
}

/// Asks a gateway and prints the answer.
struct Asker {
    client: AdminClient,
    output: Output,
}

impl Asker {
    async fn show<T: DeserializeOwned>(&self, path: &str, table: impl FnOnce(&T) -> String) -> Result<(), CliError> {
        let answer = self.client.get(path).await?;
        self.print(answer, table)
    }

    fn print<T: DeserializeOwned>(&self, answer: Value, table: impl FnOnce(&T) -> String) -> Result<(), CliError> {
        match self.output {
            Output::Json => print(&format!("{answer:#}\n")),
            Output::Table => {
                let typed = serde_json::from_value(answer).map_err(|error| client::unreadable(&error))?;
                print(&table(&typed))
            }
        }
    }
}

/// Says something beside the answer, on standard error. Who closed that has no use for it.
fn tell(text: impl Display) {
    let _ = writeln!(io::stderr(), "{text}");
}

fn print(text: &str) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[derive(Debug, Subcommand)]
    enum NoExtension {}

    impl Extension for NoExtension {
        fn run(self) -> Result<(), CliError> {
            match self {}
        }
    }

    #[test]
    fn the_arguments_are_consistent() {
        Cli::<NoExtension>::command().debug_assert();
    }

    #[test]
    fn a_cause_is_told_once() {
        let cause = io::Error::other("the disk is full");
        let telling = CliError::System(io::Error::other("the disk is full")).to_string();
        let error = anyhow::Error::from(cause).context(telling.clone()).context("starting");
        assert_eq!(CliError::Run(error).to_string(), format!("starting: {telling}"));
    }
}
