//! `isthmus config`.

use std::path::{Path, PathBuf};

use clap::Subcommand;
use isthmus_config::{GatewayConfig, machine};

use super::{CliError, Output, notify, print};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus config check gateway.yaml
  isthmus config show gateway.yaml";

const CHECK_EXAMPLES: &str = "\
Prints `ok`, or every problem as file:line: message and exits with 1. Also warns about what would keep a gateway from starting on this machine:
missing directories, addresses of other machines, and ports that another program uses or a sidecar is configured for. It also reports a clock that
systemd does not synchronize.

Examples:
  isthmus config check gateway.yaml";

const SHOW_EXAMPLES: &str = "\
Examples:
  isthmus config show gateway.yaml
  isthmus config show gateway.yaml -o json | jq .listen";

#[derive(Debug, Subcommand)]
pub(super) enum Command {
    /// Report every problem in a configuration file
    #[command(after_help = CHECK_EXAMPLES)]
    Check {
        /// The configuration file
        file: PathBuf,
    },
    /// Print a configuration file with every default filled in
    #[command(after_help = SHOW_EXAMPLES)]
    Show {
        /// The configuration file
        file: PathBuf,
    },
}

pub(super) fn run(command: &Command, output: Output) -> Result<(), CliError> {
    match command {
        Command::Check { file } => check(file, output),
        Command::Show { file } => show(&GatewayConfig::load(file)?, output),
    }
}

fn check(file: &Path, output: Output) -> Result<(), CliError> {
    let loaded = GatewayConfig::load(file);
    let problems = loaded.as_ref().err().map(|error| error.problems.as_slice()).unwrap_or_default();
    // The file may be meant for another machine, so these do not make it invalid.
    let obstacles = |config| {
        let directory = file.parent().unwrap_or(Path::new("."));
        [machine::obstacles(config), machine::conflicts(config, directory)].concat()
    };
    let mut warnings = loaded.as_ref().map(obstacles).unwrap_or_default();
    let obstacles = warnings.len();
    if loaded.is_ok() && !machine::has_synchronized_clock() {
        let text =
            "systemd does not synchronize this machine's clock: if it is wrong, other gateways refuse its certificates";
        warnings.push(text.to_owned());
    }
    match output {
        Output::Json => {
            print_json(&serde_json::json!({ "ok": loaded.is_ok(), "problems": problems, "warnings": warnings }))?;
        }
        Output::Table if loaded.is_ok() => {
            print("ok\n")?;
            let (obstacles, others) = warnings.split_at(obstacles);
            for obstacle in obstacles {
                notify(format_args!("the file is valid, but on this machine the gateway would not start: {obstacle}"));
            }
            others.iter().for_each(notify);
        }
        Output::Table => {}
    }
    loaded.map(|_| ()).map_err(CliError::from)
}

fn show(config: &GatewayConfig, output: Output) -> Result<(), CliError> {
    match output {
        Output::Table => print(&config.to_string()),
        Output::Json => print_json(config),
    }
}

fn print_json(value: &impl serde::Serialize) -> Result<(), CliError> {
    let json = serde_json::to_string_pretty(value).map_err(|error| CliError::Failed(error.to_string()))?;
    print(&(json + "\n"))
}
