//! Generates the text of the nftables rules.

use std::net::{IpAddr, SocketAddr};
use std::ops::RangeInclusive;

use ipnet::IpNet;
use isthmus_settings::sidecar::{INBOUND_PORT, METRICS_PORT, OUTBOUND_PORT, SidecarListeners};

use super::RedirectArgs;
use crate::net::original_source::{CALLER_LOOPBACK_RANGE, PRIVATE_FIRST_OCTETS};
use crate::net::redirect_check;

/// Destinations that `--all` leaves out: link-local ones, which have the metadata and identity services of clouds and
/// node-local DNS, and the addresses of those services in the IPv6 networks of AWS and Google Cloud.
const NODE_LOCAL: [&str; 4] = ["169.254.0.0/16", "fe80::/10", "fd00:ec2::/112", "fd20:ce::254/128"];
/// The usual priority of destination NAT, at which container engines publish ports. The first translation of a
/// connection wins, and among equal priorities the newest chain is first.
const DSTNAT: i32 = -100;
const GATEWAY_PRIORITY: i32 = DSTNAT - 5;
/// Precedes the gateway's chains, so that on a shared machine the sidecar gets the machine's own calls.
const MACHINE_PRIORITY: i32 = DSTNAT - 10;
/// The priority of the source NAT chain: before the usual 100, at which container engines masquerade loopback
/// addresses.
const SOURCE_PRIORITY: i32 = 90;
/// The rule by which a sidecar notices that the table is there ([`redirect_check::watch_rules`]).
const PRESENCE_TEST: &str = "oifname \"lo\" ip ttl 1 udp length 8 drop";

fn nat_chain(hook: &str, priority: i32, rules: &[String]) -> String {
    let rules: String = rules.iter().map(|rule| format!("    {rule}\n")).collect();
    format!("  chain {hook} {{\n    type nat hook {hook} priority {priority}; policy accept;\n{rules}  }}\n")
}

/// Returns the chains that redirect every port of the local `networks` to the gateway's `port`.
pub(super) fn gateway_chains(networks: &[IpNet], port: u16) -> String {
    let rules = rules_for_networks(networks, &format!("meta l4proto tcp dnat to :{port}"));
    nat_chain("output", GATEWAY_PRIORITY, &rules) + &nat_chain("prerouting", GATEWAY_PRIORITY, &rules)
}

/// Returns the chains of a pod.
pub(super) fn pod_chains(args: &RedirectArgs) -> String {
    let users = args.uid.join(", ");
    let back = redirect_check::PORT;
    let test = |hop_limit| format!("meta skuid {{ {users} }} {hop_limit} 1 meta l4proto tcp redirect to :{back}");
    let mut out = Vec::from(["ip ttl", "ip6 hoplimit"].map(test));
    out.push(PRESENCE_TEST.to_owned());
    out.extend(user_exemption_rules(&args.uid));
    out.push("oifname \"lo\" return".to_owned());
    let skipped = NODE_LOCAL.iter().map(|network| network.parse().expect("a network")).chain(args.skip_to.clone());
    out.extend(rules_for_networks(&skipped.collect::<Vec<IpNet>>(), "return"));
    out.extend(rule_for_ports(&args.skip_to_port, "return"));
    let outbound = format!("meta l4proto tcp redirect to :{OUTBOUND_PORT}");
    out.extend(if args.to.is_empty() { vec![outbound] } else { rules_for_networks(&args.to, &outbound) });
    let own = [OUTBOUND_PORT, INBOUND_PORT, METRICS_PORT].map(|port| port..=port);
    let mut into = Vec::from_iter(rule_for_ports(&[&own[..], &args.skip_port].concat(), "return"));
    into.push(format!("meta l4proto tcp redirect to :{INBOUND_PORT}"));
    nat_chain("output", DSTNAT, &out) + &nat_chain("prerouting", DSTNAT, &into)
}

/// Returns the nftables chains for a machine, as opposed to a pod. `sidecar` is set if the command was given the
/// sidecar's configuration.
pub(super) fn machine_chains(args: &RedirectArgs, sidecar: Option<&SidecarListeners>) -> String {
    let (outbound, inbound) =
        sidecar.map_or((OUTBOUND_PORT, INBOUND_PORT), |own| (own.outbound.port(), own.inbound.port()));
    let ports: Vec<_> = args.port.iter().map(|port| *port..=*port).collect();

    let mut out = Vec::from_iter((!ports.is_empty()).then(|| PRESENCE_TEST.to_owned()));
    out.extend(user_exemption_rules(&args.uid));
    out.extend(rules_for_networks(&args.to, &format!("meta l4proto tcp redirect to :{outbound}")));
    let mut into = Vec::from_iter(sidecar.and_then(|sidecar| outbound_sources_rule(&args.to, sidecar)));
    // Exempt service addresses from the inbound redirect: on a gateway's machine they are local addresses too.
    into.extend(rules_for_networks(&args.to, "return"));
    // Use DNAT to the sidecar's address. `redirect` would target the incoming interface, such as a bridge, where the
    // sidecar does not listen.
    if let Some(own) = sidecar.map(|sidecar| sidecar.inbound).filter(|own| !own.ip().is_unspecified()) {
        into.extend(
            rule_for_ports(&ports, &redirect_statement(own))
                .into_iter()
                .flat_map(|rule| rules_for_networks(&[own.ip().into()], &rule)),
        );
    }
    // Match only local addresses: other addresses belong to containers and virtual machines on this machine.
    into.extend(
        rule_for_ports(&ports, &format!("redirect to :{inbound}")).map(|rule| format!("fib daddr type local {rule}")),
    );
    nat_chain("output", MACHINE_PRIORITY, &out) + &nat_chain("prerouting", MACHINE_PRIORITY, &into)
}

/// Returns the rule that redirects calls from `outbound_sources` to `networks`. It covers only the listener's IP
/// family, because NAT cannot change the family.
fn outbound_sources_rule(networks: &[IpNet], sidecar: &SidecarListeners) -> Option<String> {
    let listener = sidecar.outbound_sources_address()?;
    let family = nft_family(listener.ip());
    let from = network_set(family, &sidecar.outbound_sources)?;
    let to = network_set(family, networks)?;
    Some(format!("{family} saddr {from} {family} daddr {to} meta l4proto tcp {}", redirect_statement(listener)))
}

/// Returns the source NAT chain that restores the caller's address on connections from `users` to the application
/// ([`crate::net::original_source`]).
pub(super) fn source_nat_chain(users: &[String]) -> String {
    let [first, last] = CALLER_LOOPBACK_RANGE;
    let users = users.join(", ");
    let stand_ins = format!("meta skuid {{ {users} }} ip saddr {first}-{last} ip daddr != 127.0.0.0/8");
    let restore =
        |byte| format!("oifname \"lo\" {stand_ins} ip ttl {byte} snat ip to ip saddr & 0.255.255.255 | {byte}.0.0.0");
    let mut rules = Vec::from(PRIVATE_FIRST_OCTETS.map(restore));
    // Drop such packets outside loopback. With `route_localnet`, which Podman sets, they would reach a container that
    // cannot reply.
    rules.push(format!("oifname != \"lo\" {stand_ins} drop"));
    nat_chain("postrouting", SOURCE_PRIORITY, &rules)
}

fn user_exemption_rules(users: &[String]) -> impl Iterator<Item = String> {
    users.iter().map(|user| format!("meta skuid {user} return"))
}

fn redirect_statement(listener: SocketAddr) -> String {
    match listener.ip() {
        any if any.is_unspecified() => format!("redirect to :{}", listener.port()),
        own => format!("dnat {} to {listener}", nft_family(own)),
    }
}

fn nft_family(address: IpAddr) -> &'static str {
    if address.is_ipv4() { "ip" } else { "ip6" }
}

/// Returns the set of the networks of one family, unless there are none.
fn network_set(wanted: &str, networks: &[IpNet]) -> Option<String> {
    let own: Vec<_> = networks.iter().filter(|one| nft_family(one.addr()) == wanted).map(ToString::to_string).collect();
    (!own.is_empty()).then(|| format!("{{ {} }}", own.join(", ")))
}

fn rules_for_networks(networks: &[IpNet], verdict: &str) -> Vec<String> {
    let rule = |family| Some(format!("{family} daddr {} {verdict}", network_set(family, networks)?));
    ["ip", "ip6"].into_iter().filter_map(rule).collect()
}

fn rule_for_ports(ports: &[RangeInclusive<u16>], verdict: &str) -> Option<String> {
    let text = |range: &RangeInclusive<u16>| match range.clone().into_inner() {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first}-{last}"),
    };
    let ports: Vec<String> = ports.iter().map(text).collect();
    (!ports.is_empty()).then(|| format!("tcp dport {{ {} }} {verdict}", ports.join(", ")))
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    fn rules_for_args(args: &[&str]) -> String {
        let args = RedirectArgs::parse_from([&["redirect"], args].concat());
        if args.all { pod_chains(&args) } else { machine_chains(&args, None) }
    }

    #[test]
    fn machine_rules_redirect_only_listed_networks_and_ports() {
        let rules = rules_for_args(&[
            "--to",
            "10.11.0.0/16,fd00::/64,10.12.0.1",
            "--port",
            "9080",
            "--uid",
            "7,isthmus-sidecar",
        ]);
        let expected = "  chain output {
    type nat hook output priority -110; policy accept;
    oifname \"lo\" ip ttl 1 udp length 8 drop
    meta skuid 7 return
    meta skuid isthmus-sidecar return
    ip daddr { 10.11.0.0/16, 10.12.0.1/32 } meta l4proto tcp redirect to :15001
    ip6 daddr { fd00::/64 } meta l4proto tcp redirect to :15001
  }
  chain prerouting {
    type nat hook prerouting priority -110; policy accept;
    ip daddr { 10.11.0.0/16, 10.12.0.1/32 } return
    ip6 daddr { fd00::/64 } return
    fib daddr type local tcp dport { 9080 } redirect to :15006
  }
";
        assert_eq!(rules, expected);
    }

    #[test]
    fn pod_rules_redirect_all_tcp_except_sidecar_ports_and_exclusions() {
        let rules = rules_for_args(&["--all", "--skip-port", "22", "--skip-to-port", "5432"]);
        for line in [
            "ip daddr { 169.254.0.0/16 } return",
            "ip6 daddr { fe80::/10, fd00:ec2::/112, fd20:ce::254/128 } return",
            "tcp dport { 5432 } return",
            "meta l4proto tcp redirect to :15001",
            "tcp dport { 15001, 15006, 15022, 22 } return",
            "meta l4proto tcp redirect to :15006",
        ] {
            assert!(rules.contains(line), "{line}: {rules}");
        }
    }
}
