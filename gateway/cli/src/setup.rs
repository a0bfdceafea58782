//! `isthmus setup`: sets up a gateway or a sidecar on this machine, under systemd.
//!
//! Each command makes a [`SetupPlan`], which `--dry-run` shows. Every file that is written begins with [`MARK`] or has
//! a location of its own, so that `undo` can remove it.

mod gateway;
mod network;
mod plan;
mod redirection;
mod resolver;
mod sidecar;
mod undo;
mod units;

use std::io::{Read, Write};
use std::net::{IpAddr, SocketAddr, TcpStream, UdpSocket};
use std::path::Path;
use std::process::Command as Process;
use std::time::{Duration, Instant};

use clap::Subcommand;
use ipnet::IpNet;
use isthmus_identity::BearerToken;
use network::MachineNetwork;
use plan::SetupPlan;
use resolver::SystemResolver;
use serde::de::DeserializeOwned;
use serde_json::Value;

use super::{Asker, CliError, notify};

pub(super) const EXAMPLES: &str = "\
Needs root and systemd. --dry-run shows what a command would do, and changes nothing.

Examples:
  isthmus setup gateway --federation acme.mesh --cluster us-east
  isthmus setup sidecar shop/reviews --port 9080
  isthmus setup --undo
  # Also the gateway's keys and registry: only after `isthmus cluster leave`,
  # or when the federation is given up
  isthmus setup --undo --data";

/// The first line of files that `undo` removes.
const MARK: &str = "# Written by `isthmus setup`; `isthmus setup --undo` removes it.\n";
/// The part of [`MARK`] that all releases have written.
const MARK_START: &str = "# Written by `isthmus setup`; ";
/// The directory of configuration files.
const DIRECTORY: &str = "/etc/isthmus";
/// The directory of units that no package installed, and of drop-ins for packaged units.
const UNITS: &str = "/etc/systemd/system";
/// The drop-in file that extends a packaged unit.
const DROP_IN: &str = "setup.conf";
/// The timeout for a first start: a join, or a sidecar's first certificate.
const READY_WITHIN: Duration = Duration::from_secs(90);
const LOOK_EVERY: Duration = Duration::from_millis(200);
/// The number of log lines shown when a unit does not start.
const LOG_LINES: &str = "20";

#[derive(Debug, clap::Args)]
#[command(arg_required_else_help = true)]
pub(super) struct Args {
    #[command(subcommand)]
    command: Option<Command>,
    #[command(flatten)]
    undo: undo::Args,
}

impl Args {
    pub(super) fn takes_namespace(&self) -> bool {
        matches!(self.command, Some(Command::Sidecar(_)))
    }
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Run a gateway on this machine: the first of a federation, or one that joins
    #[command(after_help = gateway::EXAMPLES)]
    Gateway(gateway::Args),
    /// Run a sidecar beside an application on this machine
    #[command(after_help = sidecar::EXAMPLES)]
    Sidecar(sidecar::Args),
}

/// The arguments that gateways and sidecars share.
#[derive(Debug, clap::Args)]
struct Common {
    /// This machine's address, for other machines
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
    /// The addresses of services, which must be free in your network. The same for all machines of a cluster.
    /// By default 10.11.0.0/16, or fd69:7374:686d::/112 for IPv6
    #[arg(long, value_name = "NETWORK")]
    vip_range: Option<IpNet>,
    /// Leave this machine's DNS alone
    #[arg(long)]
    no_dns: bool,
    /// Show what would be done, and change nothing
    #[arg(long)]
    dry_run: bool,
}

/// This machine's address, and the range of virtual addresses.
#[derive(Clone, Copy)]
struct MachineAddresses {
    own: IpAddr,
    vip_range: IpNet,
}

/// The [`MachineAddresses`] that an existing configuration has.
struct ConfiguredAddresses {
    own: Option<IpAddr>,
    vip_range: Option<IpNet>,
}

impl Common {
    /// Returns the addresses from the arguments, or else from an `earlier` setup, or else by detection. `token`
    /// supplies the gateways' addresses.
    fn choose_addresses(
        &self,
        earlier: ConfiguredAddresses,
        token: Option<&BearerToken>,
    ) -> Result<MachineAddresses, CliError> {
        let gateways: Vec<IpAddr> =
            token.iter().flat_map(|token| token.addresses()).map(|contact| contact.ip()).collect();
        let prefers_ipv6 = !gateways.is_empty() && gateways.iter().all(IpAddr::is_ipv6);
        // Reuse the earlier address only if this machine still has it.
        let kept =
            earlier.own.filter(|own| !own.is_unspecified() && !own.is_loopback() && UdpSocket::bind((*own, 0)).is_ok());
        let own = self.address.or(kept).or_else(|| network::own_address(prefers_ipv6)).ok_or_else(|| {
            CliError::Usage("this machine has no route to other networks: give its address with --address".to_owned())
        })?;
        let network = MachineNetwork::read(own, SystemResolver::find().upstreams(own), gateways);
        let vip_range = network.checked_vip_range(self.vip_range.or(earlier.vip_range));
        Ok(MachineAddresses { own, vip_range: vip_range.map_err(CliError::Usage)? })
    }
}

/// Returns the value of a top-level `key` in YAML, or the first element if the value is a list.
fn yaml_value<T: DeserializeOwned>(config: &str, key: &str) -> Option<T> {
    let config: Value = serde_saphyr::from_str(config).ok()?;
    T::deserialize(config[key].get(0).unwrap_or(&config[key])).ok()
}

pub(super) async fn run(asker: &Asker, args: Args) -> Result<(), CliError> {
    match (args.command, args.undo.undo) {
        (Some(Command::Gateway(args)), false) => gateway::run(args),
        (Some(Command::Sidecar(args)), false) => sidecar::run(asker, args).await,
        (None, true) => undo::run(&args.undo),
        _ => Err(CliError::Usage("setup: give one of `gateway`, `sidecar` and --undo".to_owned())),
    }
}

/// Executes the plan, or prints it. Returns whether it was executed.
fn execute_or_print(plan: &SetupPlan, is_dry_run: bool) -> Result<bool, CliError> {
    if is_dry_run {
        super::print(&plan.to_string())?;
        return Ok(false);
    }
    if !rustix::process::geteuid().is_root() {
        return Err(CliError::Failed("only root can do this: use sudo, or --dry-run to see what it is".to_owned()));
    }
    if !Path::new("/run/systemd/system").is_dir() {
        let text = "systemd does not run here: --dry-run shows the files, and docs/how-to/gateways-on-machines.md how to start the programs";
        return Err(CliError::Failed(text.to_owned()));
    }
    // The gateway's user reads these files.
    rustix::process::umask(rustix::fs::Mode::from_raw_mode(0o022));
    plan.execute().map_err(CliError::Failed)?;
    Ok(true)
}

/// Whether `isthmus setup` has written a file.
fn is_marked(file: &Path) -> bool {
    std::fs::read_to_string(file).is_ok_and(|text| text.starts_with(MARK_START))
}

/// Whether a command succeeds.
fn is_ok(program: &str, args: &[&str]) -> bool {
    Process::new(program).args(args).output().is_ok_and(|output| output.status.success())
}

/// Prints the commands that [`start`] would run.
fn show_start(unit: &str) -> Result<(), CliError> {
    super::print(&format!("$ systemctl enable {unit}\n$ systemctl restart {unit}\n\n"))
}

/// Enables and restarts a unit, and waits until `/readyz` at `address` answers 200.
fn start(unit: &str, address: SocketAddr) -> Result<(), CliError> {
    let failed = |why: &str| {
        let log = Process::new("journalctl")
            .args(["-u", unit, "-u", "isthmus-*-redirect.service", "-n", LOG_LINES, "--no-pager", "-o", "cat"])
            .output();
        let log = log.map(|output| String::from_utf8_lossy(&output.stdout).into_owned()).unwrap_or_default();
        CliError::Failed(format!("{unit} {why}; its log ends with:\n{}", log.trim_end()))
    };
    // The unit may already be running with its previous configuration.
    if !is_ok("systemctl", &["enable", unit]) || !is_ok("systemctl", &["restart", unit]) {
        return Err(failed("does not start"));
    }
    let end = Instant::now() + READY_WITHIN;
    loop {
        let answer = ask_ready(address);
        match answer {
            Ok(answer) if answer.starts_with("HTTP/1.1 200") => return Ok(()),
            _ if Instant::now() < end => std::thread::sleep(LOOK_EVERY),
            answer => {
                let said = |text: String| text.lines().last().unwrap_or_default().to_owned();
                let said = answer.map_or_else(|error| error.to_string(), said);
                return Err(failed(&format!("is not ready after {} s: {said}", READY_WITHIN.as_secs())));
            }
        }
    }
}

fn ask_ready(address: SocketAddr) -> std::io::Result<String> {
    let mut stream = TcpStream::connect_timeout(&address, Duration::from_secs(1))?;
    stream.set_read_timeout(Some(Duration::from_secs(5)))?;
    stream.write_all(format!("GET /readyz HTTP/1.1\r\nHost: {address}\r\nConnection: close\r\n\r\n").as_bytes())?;
    let mut answer = String::new();
    stream.take(4_096).read_to_string(&mut answer)?;
    Ok(answer)
}
