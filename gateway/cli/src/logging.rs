//! Logging to standard error, as text for people or JSON for collectors.

use std::io::Write;

use clap::ValueEnum;
use isthmus_settings::log::{SingleLineFormat, has_colours};
use tracing_subscriber::filter::LevelFilter;
use tracing_subscriber::layer::{Layer, SubscriberExt};
use tracing_subscriber::util::SubscriberInitExt;
use tracing_subscriber::{EnvFilter, fmt};

use super::CliError;

/// The default log filter. The Raft library logs each of its steps at `info`, and each message that did not reach a
/// replica at `warn` and `error`: several lines per heartbeat while one replica is down. The gateway itself logs once
/// when another is down, and when its own replica stops.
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

/// The arguments of a command that logs. Commands that only query a gateway log nothing, and the sidecar takes its log
/// settings from its configuration.
#[derive(Debug, clap::Args)]
pub struct Logged<T: clap::Args> {
    /// The command's own arguments.
    #[command(flatten)]
    pub args: T,
    /// The logging arguments.
    #[command(flatten)]
    pub log: LogArgs,
}

/// The log's filter and format.
#[derive(Clone, Debug, clap::Args)]
pub struct LogArgs {
    /// The log filter: a level (error, warn, info, debug, trace), or levels by module as in `info,isthmus_proxy=debug`
    #[arg(long, value_name = "FILTER", default_value = DEFAULT_FILTER)]
    log: String,
    /// The format of the log on standard error
    #[arg(long, value_enum, default_value_t)]
    log_format: LogFormat,
}

impl LogArgs {
    /// Starts logging, for the rest of the process. Warnings and errors are also written to `warnings`.
    ///
    /// # Errors
    /// When the filter is invalid.
    pub fn start<W: Write + 'static>(&self, warnings: fn() -> W) -> Result<(), CliError> {
        let filter = EnvFilter::try_new(&self.log);
        let filter = filter.map_err(|error| CliError::Usage(format!("--log {:?}: {error}", self.log)))?;
        let lines = SingleLineFormat { has_colours: has_colours() };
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
