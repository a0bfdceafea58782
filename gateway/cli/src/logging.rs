//! Where the log goes: to standard error, as text for people or JSON for collectors.

use std::io::Write;

use clap::ValueEnum;
use isthmus_proxy::log::{Lines, has_colours};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

use super::CliError;

/// What is logged by default. The Raft library tells every step of its own at `info`, and every message that did
/// not reach a replica at `warn` and `error`: several lines for each heartbeat, as long as one replica is down.
/// The gateway itself says once when another is down, and when its own replica stopped.
const DEFAULT_FILTER: &str = "info,openraft=error,openraft::replication=off,kube_client=off,kube_runtime=off";

/// The form of the log.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, ValueEnum)]
pub(super) enum LogFormat {
    /// A line for people.
    #[default]
    Text,
    /// A JSON object a line.
    Json,
}

/// The arguments of a command that logs. Commands that only ask a gateway have nothing to log, and the sidecar
/// has its own way: its configuration.
#[derive(Debug, clap::Args)]
pub struct Logged<T: clap::Args> {
    /// The command's own.
    #[command(flatten)]
    pub args: T,
    /// Those of the log.
    #[command(flatten)]
    pub log: LogArgs,
}

/// What to log, and how.
#[derive(Clone, Debug, clap::Args)]
pub struct LogArgs {
    /// What to log: a level (error, warn, info, debug, trace), or levels by module as in
    /// `info,isthmus_proxy=debug`
    #[arg(long, value_name = "FILTER", default_value = DEFAULT_FILTER)]
    log: String,
    /// How to write the log to standard error
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
}

impl LogArgs {
    /// Starts logging, for the rest of the process. Warnings and errors are also written to `warnings`.
    ///
    /// # Errors
    /// A filter that is none.
    pub fn start<W: Write + 'static>(&self, warnings: fn() -> W) -> Result<(), CliError> {
        let filter = EnvFilter::try_new(&self.log);
        let filter = filter.map_err(|error| CliError::Usage(format!("--log {:?}: {error}", self.log)))?;
        let lines = Lines { has_colours: has_colours() };
        let log = fmt::layer().with_writer(move || lines);
        let log = match self.log_format {
            LogFormat::Text => log.with_ansi(lines.has_colours).boxed(),
            LogFormat::Json => log.json().boxed(),
        };
        let warnings = fmt::layer().with_ansi(false).with_writer(warnings).with_filter(LevelFilter::WARN);
        let started = tracing_subscriber::registry().with(filter).with(log).with(warnings).try_init();
        started.map_err(|error| CliError::Failed(format!("logging: {error}")))
    }
}
