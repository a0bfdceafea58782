//! `isthmus-proxy redirect`: nftables rules that redirect TCP connections through the sidecar, or to a gateway.
//!
//! One table serves IPv4 and IPv6, and is replaced in one transaction. In a pod it redirects all connections. On a
//! machine it redirects only the given destinations and ports, because other traffic there, such as SSH, does not
//! concern the sidecar.

mod nft;
mod rules;

use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::os::unix::net::UnixDatagram;
use std::path::PathBuf;
use std::process::{Command, Stdio};
use std::time::Duration;

use clap::Parser;
use ipnet::IpNet;
use isthmus_settings::sidecar::{SidecarListeners, parse_network};

/// The tables of a sidecar and of a gateway, which can share a machine.
const TABLE: &str = "inet isthmus";
const GATEWAY_TABLE: &str = "inet isthmus_gateway";
/// The interval at which `--hold` reads the sidecar's configuration.
const CONFIG_POLL_INTERVAL: Duration = Duration::from_millis(500);

/// The connections to redirect.
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(after_help = EXAMPLES)]
pub struct RedirectArgs {
    /// Redirect all TCP connections, in and out: for a pod or container of its own
    #[arg(long, conflicts_with = "port")]
    pub all: bool,
    /// Redirect outgoing connections to these networks only: the cluster's vip_range
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = parse_network)]
    pub to: Vec<IpNet>,
    /// Redirect incoming connections to these ports: the application's
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    pub port: Vec<u16>,
    /// Users whose connections go out as they are, by number or name: the sidecar's, and that of a gateway on this
    /// machine
    #[arg(long, value_name = "UID", value_delimiter = ',', default_value = "1337", value_parser = user)]
    pub uid: Vec<String>,
    /// With --all: leave out outgoing connections to these networks
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = parse_network)]
    pub skip_to: Vec<IpNet>,
    /// With --all: leave out outgoing connections to these ports, or ranges such as 4000-4010
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = ports)]
    pub skip_to_port: Vec<RangeInclusive<u16>>,
    /// With --all: leave out incoming connections to these ports, or ranges such as 4000-4010
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = ports)]
    pub skip_port: Vec<RangeInclusive<u16>>,
    /// The sidecar's configuration: also redirect the calls of its outbound_sources, such as containers
    #[arg(long, value_name = "FILE", conflicts_with = "all")]
    pub config: Option<PathBuf>,
    /// Redirect --to to a gateway instead of a sidecar: its vip_port
    #[arg(long, value_name = "PORT", conflicts_with_all = ["all", "port", "uid", "config"])]
    pub gateway_port: Option<u16>,
    /// Keep running, and protect the rules from reloads of the firewall; they end with this command
    #[arg(long, conflicts_with = "all")]
    pub hold: bool,
    /// Remove the rules: the sidecar's, or with --gateway-port the gateway's
    #[arg(long, conflicts_with_all = ["all", "to", "port", "uid", "config", "hold", "dry_run"])]
    pub undo: bool,
    /// Print the rules and change nothing
    #[arg(long)]
    pub dry_run: bool,
}

impl RedirectArgs {
    /// Parses a command line that begins with `redirect`.
    ///
    /// # Errors
    /// The first invalid argument.
    pub fn from_arguments(arguments: &[String]) -> Result<Self, String> {
        Self::try_parse_from(arguments).map_err(|error| error.to_string().lines().next().unwrap_or_default().to_owned())
    }
}

const EXAMPLES: &str = "\
Needs root and the program nft. The rules replace those of an earlier call.

Examples:
  # On a machine: redirect calls to virtual addresses, and clients of port 9080
  isthmus-proxy redirect --to 10.11.0.0/16 --port 9080 --uid isthmus-sidecar
  # For a gateway
  isthmus proxy redirect --to 10.11.0.0/16 --gateway-port 15003 --hold
  # In a pod
  isthmus-proxy redirect --all
  isthmus-proxy redirect --undo";

/// Validates a user name or number for use in a rule.
fn user(text: &str) -> Result<String, &'static str> {
    let is_name = |byte: u8| byte.is_ascii_alphanumeric() || matches!(byte, b'_' | b'-' | b'.');
    let is_user = !text.is_empty() && !text.starts_with('-') && text.bytes().all(is_name);
    if is_user { Ok(text.to_owned()) } else { Err("write a number or the name of a user") }
}

/// Reads a port, or a range of ports.
fn ports(text: &str) -> Result<RangeInclusive<u16>, &'static str> {
    let (first, last) = text.split_once('-').unwrap_or((text, text));
    let range = first.parse().ok().zip(last.parse().ok()).map(|(first, last)| first..=last);
    range.filter(|range| !range.is_empty()).ok_or("write a port, or the first and the last of a range: 4000-4010")
}

/// Installs, removes or prints the rules.
///
/// # Errors
/// A missing argument or program, or the error of `nft`.
pub fn run(args: &RedirectArgs) -> anyhow::Result<()> {
    let table = if args.gateway_port.is_some() { GATEWAY_TABLE } else { TABLE };
    if args.undo {
        return nft::run(&nft::delete_script(table));
    }
    let chains = NftChains::new(args)?;
    if args.dry_run {
        return Ok(io::stdout().write_all(nft::replace_script(table, &chains.all_chains()).as_bytes())?);
    }
    if args.hold {
        hold_table(args, table, chains)
    } else {
        chains.install(|text| nft::run(&nft::replace_script(table, text)))
    }
}

/// The contents of a table.
#[derive(PartialEq)]
struct NftChains {
    redirection: String,
    /// The source NAT chain. It is kept separate because it needs its own kernel module, and the redirection works
    /// without it.
    source_nat: String,
}

impl NftChains {
    fn new(args: &RedirectArgs) -> anyhow::Result<Self> {
        let is_empty = !args.all && args.to.is_empty() && args.port.is_empty();
        anyhow::ensure!(!is_empty, "nothing to redirect: give --to and --port, or --all in a pod");
        if let Some(port) = args.gateway_port {
            return Ok(Self { redirection: rules::gateway_chains(&args.to, port), source_nat: String::new() });
        }
        let sidecar = args.config.as_deref().map(SidecarListeners::load).transpose()?;
        let redirection =
            if args.all { rules::pod_chains(args) } else { rules::machine_chains(args, sidecar.as_ref()) };
        Ok(Self { redirection, source_nat: rules::source_nat_chain(&args.uid) })
    }

    fn all_chains(&self) -> String {
        format!("{}{}", self.redirection, self.source_nat)
    }

    fn install(&self, mut replace: impl FnMut(&str) -> anyhow::Result<()>) -> anyhow::Result<()> {
        let Err(error) = replace(&self.all_chains()) else { return Ok(()) };
        replace(&self.redirection)?;
        Ok(writeln!(io::stderr(), "the application will not see its callers' addresses: {error}")?)
    }
}

/// Owns the nftables table until the process ends, and updates it when the sidecar's configuration changes. Restarting
/// instead would briefly leave the application's ports unprotected.
fn hold_table(args: &RedirectArgs, table: &str, mut chains: NftChains) -> anyhow::Result<()> {
    let mut owner = nft::NftProcess::start()?;
    chains.install(|text| owner.replace_table(table, text))?;
    // systemd starts the sidecar or gateway after this message (sd_notify(3)).
    if let Some(socket) = std::env::var_os("NOTIFY_SOCKET") {
        UnixDatagram::unbound()?.send_to(b"READY=1", socket)?;
    }
    loop {
        std::thread::sleep(CONFIG_POLL_INTERVAL);
        owner.ensure_running()?;
        // Skip an invalid configuration file: the sidecar reports the error.
        let Some(changed) = NftChains::new(args).ok().filter(|next| *next != chains) else { continue };
        if let Err(error) = changed.install(|text| owner.replace_table(table, text)) {
            writeln!(io::stderr(), "cannot update the nftables rules, keeping the previous ones: {error}")?;
        }
        chains = changed;
    }
}

/// Whether the calling thread's network namespace has the rules.
#[must_use]
pub fn is_installed() -> bool {
    let mut nft = Command::new("nft");
    let listed = nft.args(["list", "table", TABLE]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    listed.is_ok_and(|status| status.success())
}
