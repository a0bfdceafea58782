//! `isthmus-proxy redirect`: nftables rules that redirect TCP connections through the sidecar.
//!
//! One table serves IPv4 and IPv6, and is replaced in one transaction. In a pod it redirects all connections. On a
//! machine it redirects only the given destinations and ports, because other traffic there, such as SSH, does not
//! concern the sidecar.

use std::io::{self, Write as _};
use std::ops::RangeInclusive;
use std::process::{Command, Stdio};

use clap::Parser;
use ipnet::IpNet;
use isthmus_settings::sidecar::{INBOUND_PORT, METRICS_PORT, OUTBOUND_PORT, network};

use crate::net::redirect_test;
use crate::net::source::{FIRST_BYTES, STAND_INS};

/// The table's name.
const TABLE: &str = "inet isthmus";
/// Link-local destinations, which are not redirected by `--all`: the metadata service of clouds, and node-local DNS.
const LINK_LOCAL: [&str; 2] = ["169.254.0.0/16", "fe80::/10"];

/// The connections to redirect.
#[derive(Clone, Debug, PartialEq, Eq, Parser)]
#[command(after_help = EXAMPLES)]
pub struct RedirectArgs {
    /// Redirect all TCP connections, in and out: for a pod or container of its own
    #[arg(long, conflicts_with = "port")]
    pub all: bool,
    /// Redirect outgoing connections to these networks only: the cluster's vip_range
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = network)]
    pub to: Vec<IpNet>,
    /// Redirect incoming connections to these ports: the application's
    #[arg(long, value_name = "PORT", value_delimiter = ',')]
    pub port: Vec<u16>,
    /// Users whose connections go out as they are, by number or name: the sidecar's, and that of a gateway on this machine
    #[arg(long, value_name = "UID", value_delimiter = ',', default_value = "1337", value_parser = user)]
    pub uid: Vec<String>,
    /// With --all: leave out outgoing connections to these networks
    #[arg(long, value_name = "NETWORK", value_delimiter = ',', value_parser = network)]
    pub skip_to: Vec<IpNet>,
    /// With --all: leave out outgoing connections to these ports, or ranges such as 4000-4010
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = ports)]
    pub skip_to_port: Vec<RangeInclusive<u16>>,
    /// With --all: leave out incoming connections to these ports, or ranges such as 4000-4010
    #[arg(long, value_name = "PORT", value_delimiter = ',', value_parser = ports)]
    pub skip_port: Vec<RangeInclusive<u16>>,
    /// Remove the rules
    #[arg(long, alias = "remove", exclusive = true)]
    pub undo: bool,
    /// Print the rules and change nothing
    #[arg(long, alias = "print")]
    pub dry_run: bool,
}

impl RedirectArgs {
    /// Parses a command line that begins with `redirect`.
    ///
    /// # Errors
    /// The first invalid argument.
    pub fn read(arguments: &[String]) -> Result<Self, String> {
        Self::try_parse_from(arguments).map_err(|error| error.to_string().lines().next().unwrap_or_default().to_owned())
    }
}

const EXAMPLES: &str = "\
Needs root and the program nft. The rules replace those of an earlier call.

Examples:
  # On a machine: redirect calls to virtual addresses, and clients of port 9080
  isthmus-proxy redirect --to 10.11.0.0/16 --port 9080 --uid isthmus-sidecar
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
    let (rules, sources) = match args {
        RedirectArgs { undo: true, .. } => (format!("table {TABLE}\ndelete table {TABLE}\n"), String::new()),
        RedirectArgs { all: false, to, port, .. } if to.is_empty() && port.is_empty() => {
            anyhow::bail!("what is to be redirected? Give --to and --port, or --all in a pod")
        }
        args => (rules(args), source_rules(&args.uid)),
    };
    let all = format!("{rules}{sources}");
    if args.dry_run {
        return Ok(io::stdout().write_all(all.as_bytes())?);
    }
    let Err(error) = install(&all) else { return Ok(()) };
    // Source NAT is a kernel module of its own, and the redirection works without it.
    install(&rules)?;
    Ok(writeln!(io::stderr(), "the application will not see its callers' addresses: {error}")?)
}

/// Whether the calling thread's network namespace has the rules.
#[must_use]
pub fn is_installed() -> bool {
    let mut nft = Command::new("nft");
    let listed = nft.args(["list", "table", TABLE]).stdout(Stdio::null()).stderr(Stdio::null()).status();
    listed.is_ok_and(|status| status.success())
}

fn install(rules: &str) -> anyhow::Result<()> {
    let mut nft = Command::new("nft").args(["-f", "-"]).stdin(Stdio::piped()).stderr(Stdio::piped()).spawn();
    let nft = nft.as_mut().map_err(|error| anyhow::anyhow!("cannot run nft: {error}; install the package nftables"))?;
    if let Some(mut input) = nft.stdin.take() {
        input.write_all(rules.as_bytes())?;
    }
    let mut said = String::new();
    if let Some(mut errors) = nft.stderr.take() {
        io::Read::read_to_string(&mut errors, &mut said)?;
    }
    if !nft.wait()?.success() {
        anyhow::bail!("nft refused the rules; are you root, with the capability NET_ADMIN? {}", said.trim());
    }
    Ok(())
}

/// Returns the nftables script, which replaces an earlier table atomically.
fn rules(args: &RedirectArgs) -> String {
    let mut text = format!("table {TABLE}\ndelete table {TABLE}\ntable {TABLE} {{\n");
    let mut chain = |hook: &str, lines: &[String]| {
        text.push_str(&format!("  chain {hook} {{\n    type nat hook {hook} priority -100; policy accept;\n"));
        lines.iter().for_each(|line| text.push_str(&format!("    {line}\n")));
        text.push_str("  }\n");
    };
    let to_sidecar = |port: u16| format!("redirect to :{port}");
    let test = |hop_limit| {
        let (users, back) = (args.uid.join(", "), to_sidecar(redirect_test::PORT));
        format!("meta skuid {{ {users} }} {hop_limit} 1 meta l4proto tcp {back}")
    };
    let mut out: Vec<String> = ["ip ttl", "ip6 hoplimit"].into_iter().filter(|_| args.all).map(test).collect();
    out.extend(args.uid.iter().map(|user| format!("meta skuid {user} return")));
    if args.all {
        out.push("oifname \"lo\" return".to_owned());
        let skipped = LINK_LOCAL.iter().map(|network| network.parse().expect("a network")).chain(args.skip_to.clone());
        out.extend(to_networks(&skipped.collect::<Vec<IpNet>>(), "return"));
        out.extend(to_ports(&args.skip_to_port, "return"));
    }
    let outbound = format!("meta l4proto tcp {}", to_sidecar(OUTBOUND_PORT));
    if args.all && args.to.is_empty() {
        out.push(outbound);
    } else {
        out.extend(to_networks(&args.to, &outbound));
    }
    chain("output", &out);
    let own = [OUTBOUND_PORT, INBOUND_PORT, METRICS_PORT];
    let mut into = Vec::new();
    if args.all {
        into.extend(to_ports(&[&own.map(|port| port..=port)[..], &args.skip_port].concat(), "return"));
        into.push(format!("meta l4proto tcp {}", to_sidecar(INBOUND_PORT)));
    } else {
        // On a gateway's machine, the addresses of services are local, too.
        into.extend(to_networks(&args.to, "return"));
        // Addresses that are not local belong to containers and virtual machines on this machine.
        let ports =
            to_ports(&args.port.iter().map(|port| *port..=*port).collect::<Vec<_>>(), &to_sidecar(INBOUND_PORT));
        into.extend(ports.map(|rule| format!("fib daddr type local {rule}")));
    }
    chain("prerouting", &into);
    text.push_str("}\n");
    text
}

/// Returns the rules that give the connections of `users` to the application their caller's address ([`crate::net::source`]).
fn source_rules(users: &[String]) -> String {
    let ([first, last], users) = (STAND_INS, users.join(", "));
    let rule = |byte| {
        format!(
            "    oifname \"lo\" meta skuid {{ {users} }} ip saddr {first}-{last} ip daddr != 127.0.0.0/8 ip ttl {byte} \
             snat ip to ip saddr & 0.255.255.255 | {byte}.0.0.0\n"
        )
    };
    // Before the usual priority, at which container engines masquerade loopback addresses.
    let chain = "  chain postrouting {\n    type nat hook postrouting priority 90; policy accept;\n";
    format!("table {TABLE} {{\n{chain}{}  }}\n}}\n", FIRST_BYTES.map(rule).concat())
}

fn to_networks(networks: &[IpNet], verdict: &str) -> Vec<String> {
    let families = [("ip", true), ("ip6", false)].into_iter().filter_map(|(family, is_v4)| {
        let own = networks.iter().filter(|network| network.addr().is_ipv4() == is_v4).map(ToString::to_string);
        let own: Vec<String> = own.collect();
        (!own.is_empty()).then(|| format!("{family} daddr {{ {} }} {verdict}", own.join(", ")))
    });
    families.collect()
}

fn to_ports(ports: &[RangeInclusive<u16>], verdict: &str) -> Option<String> {
    let text = |range: &RangeInclusive<u16>| match range.clone().into_inner() {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    let ports: Vec<String> = ports.iter().map(text).collect();
    (!ports.is_empty()).then(|| format!("tcp dport {{ {} }} {verdict}", ports.join(", ")))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn written(args: &[&str]) -> String {
        rules(&RedirectArgs::parse_from([&["redirect"], args].concat()))
    }

    #[test]
    fn on_a_machine_only_what_is_named_is_redirected() {
        let rules =
            written(&["--to", "10.11.0.0/16,fd00::/64,10.12.0.1", "--port", "9080", "--uid", "7,isthmus-sidecar"]);
        let expected = "table inet isthmus
delete table inet isthmus
table inet isthmus {
  chain output {
    type nat hook output priority -100; policy accept;
    meta skuid 7 return
    meta skuid isthmus-sidecar return
    ip daddr { 10.11.0.0/16, 10.12.0.1/32 } meta l4proto tcp redirect to :15001
    ip6 daddr { fd00::/64 } meta l4proto tcp redirect to :15001
  }
  chain prerouting {
    type nat hook prerouting priority -100; policy accept;
    ip daddr { 10.11.0.0/16, 10.12.0.1/32 } return
    ip6 daddr { fd00::/64 } return
    fib daddr type local tcp dport { 9080 } redirect to :15006
  }
}
";
        assert_eq!(rules, expected);
    }

    #[test]
    fn in_a_pod_everything_is_but_the_sidecars_own_ports() {
        let rules = written(&["--all", "--skip-port", "22", "--skip-to-port", "5432"]);
        for line in [
            "ip daddr { 169.254.0.0/16 } return",
            "tcp dport { 5432 } return",
            "meta l4proto tcp redirect to :15001",
            "tcp dport { 15001, 15006, 15022, 22 } return",
            "meta l4proto tcp redirect to :15006",
        ] {
            assert!(rules.contains(line), "{line}: {rules}");
        }
    }
}
