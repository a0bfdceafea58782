//! The command line.
//!
//! Each command has a file with its arguments and its output. Commands that query a running gateway use [`client`], and
//! print a table, or with `-o json` the API's response.
//!
//! Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the gateway's admin API could not be reached.

mod access_log;
mod actor;
mod advice;
mod asker;
mod audit;
mod backup;
mod ca;
pub mod client;
mod cluster;
mod command;
mod completion;
mod config;
mod credential;
mod csr;
mod dashboard;
mod diagnose;
mod event;
mod explain;
mod export_rule;
pub mod gateway;
mod graph;
mod help;
mod init;
mod kube;
mod logging;
mod namespace;
mod problem;
mod registry;
mod root_source;
mod service;
mod setup;
mod sidecar;
mod status;
mod table;
mod tap;
mod token;
mod top;
mod yaml_edit;

use std::error::Error;
use std::fmt::Display;
use std::io::{self, Write};
use std::path::Path;
use std::process::ExitCode;

use advice::CliTarget;
use asker::Asker;
use clap::parser::ValueSource;
use clap::{CommandFactory, FromArgMatches, Parser, Subcommand, ValueEnum};
use client::{AdminAddress, AdminClient};
use command::Command;
use isthmus_model::name::Label;
pub use logging::{LogArgs, Logged};
use namespace::Namespace;

/// A service mesh that joins clusters into one federation.
#[derive(Debug, Parser)]
#[command(name = "isthmus", version, max_term_width = 100, after_help = EXAMPLES, subcommand_required = true)]
struct Cli<E: Extension> {
    #[command(flatten)]
    global: Global,
    #[command(subcommand)]
    command: AnyCommand<E>,
}

/// A command of this crate or of the binary. [`Command`] is not generic, so that its code is compiled here, at the same
/// time as the gateway, and not afterwards in the binary.
#[derive(Debug, Subcommand)]
enum AnyCommand<E: Extension> {
    #[command(flatten)]
    Own(Box<Command>),
    #[command(flatten)]
    Extension(E),
}

/// The commands that a binary adds. They work on this machine.
pub trait Extension: Subcommand {
    /// Runs the command.
    ///
    /// # Errors
    /// [`CliError`].
    fn run(self) -> Result<(), CliError>;
}

/// The extension of a binary that adds no commands.
#[derive(Debug, Subcommand)]
pub enum NoExtension {}

impl Extension for NoExtension {
    fn run(self) -> Result<(), CliError> {
        match self {}
    }
}

const EXAMPLES: &str = "\
Most commands are a noun and a verb. `list` and `show` read, `create` and `delete` are opposites,
and --undo takes any other change back. `isthmus COMMAND --help` has options and examples.

Examples:
  isthmus demo
  isthmus install --context us-east --federation acme.mesh --cluster us-east --found
  isthmus install --context us-west --cluster us-west --join-via us-east
  isthmus --context us-west status
  isthmus --context us-west service list -n shop

Exit codes: 0 done, 1 failed, 2 wrong usage, 3 the gateway could not be reached.";

/// The help heading that separates the global options from a command's own.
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
    /// The context in the kubeconfig of the cluster to work on: a gateway in one of its pods answers, instead of
    /// --admin
    #[arg(long, global = true, value_name = "NAME", help_heading = GLOBAL)]
    context: Option<String>,
    /// The default namespace for names, and the filter for lists
    #[arg(short, long, global = true, value_name = "NAMESPACE", help_heading = GLOBAL)]
    namespace: Option<Label>,
    /// The output format
    #[arg(short, long, global = true, value_enum, default_value_t, help_heading = GLOBAL)]
    output: Output,
    /// The reason for a change, a backup or a tap, for the audit trail
    #[arg(long, global = true, value_name = "TEXT", value_parser = actor::parse_reason, help_heading = GLOBAL)]
    reason: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
enum Output {
    /// Aligned columns, for people
    #[default]
    Table,
    /// The admin API's response
    Json,
}

impl Output {
    /// Prints a command's result in this format.
    fn print(self, json: &serde_json::Value, text: &str) -> Result<(), CliError> {
        match self {
            Self::Json => print(&format!("{json:#}\n")),
            Self::Table => print(text),
        }
    }
}

/// The exit code for wrong usage.
const USAGE: u8 = 2;
/// The exit code when standard output is closed: the one that a shell reports for a process killed by SIGPIPE.
const EXIT_BROKEN_PIPE: u8 = 141;
/// The data directory of a gateway on a machine.
const GATEWAY_DATA: &str = "/var/lib/isthmus";
/// The prefix of every token.
const TOKEN_PREFIX: &str = "isthmus1.";

/// The reason a command failed.
#[derive(Debug, thiserror::Error)]
pub enum CliError {
    /// An invalid argument.
    #[error("{0}")]
    Usage(String),
    /// The admin API did not answer.
    #[error("cannot reach the gateway at {address}: {source}\n{}", .address.connection_advice(.source))]
    Unreachable {
        /// The address that was tried.
        address: AdminAddress,
        /// The I/O error.
        source: io::Error,
    },
    /// The operation failed.
    #[error("{0}")]
    Failed(String),
    /// The operation failed but may succeed later: the registry accepts no writes at present.
    #[error("{0}")]
    Unavailable(String),
    /// A configuration file with problems.
    #[error(transparent)]
    Config(#[from] isthmus_config::ConfigError),
    /// A basic I/O operation failed, such as writing to standard output.
    #[error("{0}; is standard output open, and are there file descriptors left?")]
    System(#[from] io::Error),
    /// A long-running command ended.
    #[error("{}", format_error_chain(.0.as_ref()))]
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

/// Formats an error and its causes, each once: some errors already include their cause in their text.
fn format_error_chain(error: &dyn Error) -> String {
    let causes = std::iter::successors(error.source(), |error| (*error).source()).map(ToString::to_string);
    causes.fold(error.to_string(), |text, cause| if text.contains(&cause) { text } else { format!("{text}: {cause}") })
}

/// Runs the process's command line, which has the commands of `E` too.
pub fn main<E: Extension>() -> ExitCode {
    let cli = match parse::<E>() {
        Ok(cli) => cli,
        Err(error) if error.use_stderr() => {
            // clap echoes unknown arguments, and a token may be among them.
            notify(without_tokens(error.render().to_string().trim_end()));
            return ExitCode::from(USAGE);
        }
        // clap returns `--help` and `--version` as errors too.
        Err(error) => error.exit(),
    };
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        // The reader closed the pipe (`isthmus service list | head -1`).
        Err(CliError::System(error)) if error.kind() == io::ErrorKind::BrokenPipe => ExitCode::from(EXIT_BROKEN_PIPE),
        Err(error) => {
            match &error {
                // Editors and CI jump to lines that begin with `file:line:`.
                CliError::Config(problems) => notify(problems),
                _ => notify(format_args!("isthmus: {error}")),
            }
            ExitCode::from(error.exit_code())
        }
    }
}

fn parse<E: Extension>() -> Result<Cli<E>, clap::Error> {
    let mut command = help::with_groups(Cli::<E>::command());
    let mut matches = command.try_get_matches_from_mut(std::env::args_os())?;
    let names_gateway = matches.value_source("admin") != Some(ValueSource::DefaultValue);
    let has_admin_flag = matches.value_source("admin") == Some(ValueSource::CommandLine);
    let is_status = matches.subcommand_name() == Some("status");
    let mut cli = Cli::from_arg_matches_mut(&mut matches).map_err(|error| error.format(&mut command))?;
    // Without a local gateway, `status` defaults to kubectl's current context. This is safe: the command is read-only,
    // and its output names the cluster.
    if is_status && !names_gateway && !Path::new(GATEWAY_DATA).exists() && isthmus_kubeconfig::is_configured() {
        cli.global.context.get_or_insert_with(|| isthmus_kubeconfig::current_context().unwrap_or_default());
    }
    if let AnyCommand::Own(own) = &mut cli.command
        && let Command::Check(args) = own.as_mut()
    {
        let has_gateway = names_gateway || Path::new(GATEWAY_DATA).exists();
        let prefers_gateway = has_admin_flag || (has_gateway && !isthmus_kubeconfig::is_configured());
        args.is_on_machine = cli.global.context.is_none() && prefers_gateway;
    }
    let context = cli.global.context.clone().filter(|name| !name.is_empty()).map(CliTarget::Context);
    if let Some(target) = context.or_else(|| has_admin_flag.then(|| CliTarget::Admin(cli.global.admin.to_string()))) {
        advice::TARGET.get_or_init(|| target);
    }
    Ok(cli)
}

fn run<E: Extension>(cli: Cli<E>) -> Result<(), CliError> {
    let Cli { global: Global { admin, context, output, namespace, reason }, command } = cli;
    let (is_local, takes_namespace) = match &command {
        AnyCommand::Own(command) => (command.is_local(), command.takes_namespace()),
        AnyCommand::Extension(_) => (true, false),
    };
    if context.is_some() && is_local {
        return Err(CliError::Usage(
            "--context does not apply to this command, which works on this machine".to_owned(),
        ));
    }
    if namespace.is_some() && !takes_namespace {
        return Err(CliError::Usage(
            "-n does not apply to this command, which names no service or workload".to_owned(),
        ));
    }
    if let Some(reason) = reason {
        if !matches!(&command, AnyCommand::Own(own) if own.takes_reason()) {
            return Err(CliError::Usage(
                "--reason does not apply to this command, which the audit trail does not record".to_owned(),
            ));
        }
        actor::REASON.get_or_init(|| reason);
    }
    // Add `--context` to suggested commands: this command defaults to kubectl's current context, but the suggested
    // commands do not.
    if matches!(&command, AnyCommand::Own(own) if own.uses_current_context())
        && let Some(name) = isthmus_kubeconfig::current_context()
    {
        advice::TARGET.get_or_init(|| CliTarget::Context(name));
    }
    let admin = context.clone().map_or(admin, |context| AdminAddress::Context(context, None));
    let mut client = AdminClient::new(admin);
    if let Some(namespace) = &namespace {
        client = client.about(namespace);
    }
    let asker = Asker { client, output, namespace: Namespace(namespace) };
    match command {
        AnyCommand::Own(command) => command.run(&asker, context.as_deref(), Cli::<E>::command),
        AnyCommand::Extension(command) => command.run(),
    }
}

/// Returns `text` with every token redacted to its prefix.
fn without_tokens(text: &str) -> String {
    let mut parts = text.split(TOKEN_PREFIX);
    let before = parts.next().unwrap_or_default().to_owned();
    parts.fold(before, |joined, part| {
        let secret = part.find(|c: char| c.is_whitespace() || c == '\'').unwrap_or(part.len());
        joined + TOKEN_PREFIX + "..." + part.get(secret..).unwrap_or_default()
    })
}

/// Prints a message to standard error. Write errors are ignored: a caller that closed it does not want messages.
fn notify(text: impl Display) {
    let _ = writeln!(io::stderr(), "{}", advice::with_target_flags(&text.to_string()));
}

fn print(text: &str) -> Result<(), CliError> {
    let mut out = io::stdout().lock();
    out.write_all(text.as_bytes())?;
    Ok(out.flush()?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn clap_definition_passes_debug_assert() {
        Cli::<NoExtension>::command().debug_assert();
    }

    #[test]
    fn a_cause_is_reported_once() {
        let cause = io::Error::other("the disk is full");
        let telling = CliError::System(io::Error::other("the disk is full")).to_string();
        let error = anyhow::Error::from(cause).context(telling.clone()).context("starting");
        assert_eq!(CliError::Run(error).to_string(), format!("starting: {telling}"));
    }
}
