//! `isthmus demo`: three clusters on this machine, each with its own processes, files and addresses; and `isthmus
//! sample-app`, their application ([`sample`]).
//!
//! [`layout`] assigns addresses and paths, [`files`] writes the configuration, [`programs`] has the command lines,
//! [`start`] starts everything in order, and [`processes`] stops it. [`check`] is the smoke test. The demo uses only an
//! operator's tools: the same commands, configuration files, tokens and admin socket.

mod admin;
mod check;
mod claim;
mod document;
mod files;
mod guide;
mod http;
mod layout;
mod notice;
mod patience;
mod processes;
mod programs;
pub mod sample;
mod start;
mod state_dir;
mod visitors;

use std::path::PathBuf;
use std::time::{Duration, Instant};

use anyhow::{Context, bail};
use claim::DemoLock;
use isthmus_cli::{CliError, Extension, Logged};
use layout::{CLUSTERS, Layout};
use notice::{notice, print};
use processes::Fleet;
use programs::Executables;
use state_dir::StateDir;
use tokio::runtime::Runtime;
use tokio::signal::unix::{Signal, SignalKind, signal};

/// The examples in the help of `isthmus demo`.
const EXAMPLES: &str = "\
Examples:
  # Three clusters until Ctrl-C, and what to try with them
  isthmus demo
  # The same with a state that is kept, and found again by the next start
  isthmus demo --state-dir ./demo
  # A smoke test: join, resolve and call, then stop
  isthmus demo --check";

/// The lowest third octet: machines use lower ones themselves.
const ADDRESS_BLOCK_MIN: i64 = 11;
/// The highest third octet: three clusters have to fit below 255.
const ADDRESS_BLOCK_MAX: i64 = 250;

/// The commands that this crate adds.
#[derive(Debug, clap::Subcommand)]
pub enum DemoCommands {
    /// Run a service of the sample bookshop
    #[command(after_help = sample::EXAMPLES)]
    SampleApp(Logged<sample::Args>),
    /// Run three clusters with a sample application on this machine
    #[command(after_help = EXAMPLES)]
    Demo(Args),
}

impl Extension for DemoCommands {
    fn run(self) -> Result<(), CliError> {
        match self {
            Self::SampleApp(Logged { args, log }) => {
                log.start(std::io::sink)?;
                Ok(Runtime::new()?.block_on(sample::run(args))?)
            }
            Self::Demo(args) => Ok(Runtime::new()?.block_on(run(args))?),
        }
    }
}

/// Where the demo is, and what it does.
#[derive(Clone, Debug, clap::Args)]
pub struct Args {
    /// Where its state goes and stays; default: a new directory that is removed at the end
    #[arg(long, value_name = "DIR")]
    state_dir: Option<PathBuf>,
    /// Check that names resolve and calls arrive, then stop
    #[arg(long)]
    check: bool,
    /// Use 127.0.N.0/24 and 127.N.0.0/16, and the two blocks that follow, so that demos can run side by side
    #[arg(
        long,
        value_name = "N",
        default_value_t = 11,
        value_parser = clap::value_parser!(u8).range(ADDRESS_BLOCK_MIN..=ADDRESS_BLOCK_MAX)
    )]
    address_block: u8,
}

/// Runs the demo until a signal stops it, or until the check is over.
///
/// # Errors
/// When the start or the check fails. No process is left behind either way.
pub async fn run(args: Args) -> anyhow::Result<()> {
    let mut stop = StopSignals::listen()?;
    let programs = Executables::find()?;
    let directory = StateDir::open(args.state_dir)?;
    let layout = Layout::new(directory.path(), args.address_block);
    let claim = DemoLock::take(&layout).inspect_err(|_| directory.discard())?;
    let fleet = Fleet::default();
    notice(format_args!("{CLUSTERS} clusters, state in {}", layout.dir.display()));
    let ended = tokio::select! {
        ended = Box::pin(run_demo(&layout, &fleet, &programs, args.check)) => ended,
        name = stop.recv() => stopped(name, args.check),
    };
    fleet.stop().await;
    drop(claim);
    directory.close(ended.is_err());
    ended
}

/// Reports the signal `name`. An interrupted check counts as failed.
fn stopped(name: &str, check: bool) -> anyhow::Result<()> {
    notice(format_args!("{name}, stopping"));
    if check { bail!("the check was interrupted by {name}") } else { Ok(()) }
}

async fn run_demo(layout: &Layout, fleet: &Fleet, programs: &Executables, check: bool) -> anyhow::Result<()> {
    let ready = bring_up(layout, fleet, programs).await?;
    if check {
        return Box::pin(check::run(layout, fleet, ready)).await;
    }
    print(guide::render(layout, fleet, programs, ready))?;
    let deaths = async {
        loop {
            let death = fleet.death().await?;
            notice(death);
        }
    };
    tokio::select! {
        ended = deaths => ended,
        () = visitors::visit(layout) => Ok(()),
    }
}

/// Starts everything and returns the time that took.
async fn bring_up(layout: &Layout, fleet: &Fleet, programs: &Executables) -> anyhow::Result<Duration> {
    let begun = Instant::now();
    document::remove(layout)?;
    files::write(layout)?;
    tokio::select! {
        started = start::start(layout, fleet, programs) => started?,
        death = fleet.death() => {
            let death = death?;
            bail!("{death}\n{}", death.log_tail());
        }
    }
    let ready = begun.elapsed();
    document::write(layout, fleet, ready)?;
    Ok(ready)
}

/// The signals that end the demo.
struct StopSignals {
    interrupt: Signal,
    terminate: Signal,
    hangup: Signal,
}

impl StopSignals {
    fn listen() -> anyhow::Result<Self> {
        let listen = |kind| signal(kind).context("cannot listen for signals");
        Ok(Self {
            interrupt: listen(SignalKind::interrupt())?,
            terminate: listen(SignalKind::terminate())?,
            hangup: listen(SignalKind::hangup())?,
        })
    }

    async fn recv(&mut self) -> &'static str {
        tokio::select! {
            _ = self.interrupt.recv() => "SIGINT",
            _ = self.terminate.recv() => "SIGTERM",
            _ = self.hangup.recv() => "SIGHUP",
        }
    }
}
