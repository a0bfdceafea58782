//! The change to a CoreDNS configuration that lets the cluster's pods resolve the federation's names. Pure.
//!
//! A server block forwards `clusterset.local` to the gateways. It comes first, between two marker lines, so that
//! removing it restores the file byte for byte. Cluster API and kubeadm drop all comments when they upgrade CoreDNS, so
//! the block is also recognized by its body.

use std::net::IpAddr;
use std::sync::LazyLock;

use regex_lite::Regex;

/// The zone of the federation's names.
pub const ZONE: &str = "clusterset.local";
const BEGIN: &str = "# BEGIN isthmus: services of other clusters. `isthmus uninstall` removes this block.\n";
const END: &str = "# END isthmus\n";
/// The words of [`server_block`] in any layout, with what is left of the markers. A block without a
/// cache does not match, because anybody could have written it. The chart's admission policy has the same pattern.
const REWRITTEN_BLOCK: &str = r"(?m)^(# BEGIN isthmus.*\n)?[ \t]*clusterset[.]local(:[0-9]+)?\s+[{]\s+errors\s+(bind\s.+\s+)?forward\s+[.]\s+[0-9a-f.:]+\s+cache\s+5\s+[{]\s+serve_stale\s+50m\s+(denial\s+9984\s+5\s+0\s+)?[}]\s+[}]\s*(# END isthmus.*\n?)?";

/// The reason the file cannot be changed.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub(super) enum CorefileError {
    #[error("another server block has the zone {ZONE}: remove it, if no other software needs it")]
    ZoneIsTaken,
    #[error("there is no server block for the root zone")]
    NoRoot,
    #[error("the root zone's block has a `bind` with a block of its own: write the addresses instead")]
    Bind,
}

/// The block that forwards the zone. `listen` has the directives that say at which addresses it listens.
///
/// While no gateway responds, the cache serves stale records for 50 minutes, less than the hour after which an address
/// is reassigned. The `serve_stale` mode `verify` is omitted, because CoreDNS before 1.9.3 would not start. `denial`
/// has the default capacity and a minimum TTL of 0, so the gateways' NXDOMAIN (TTL 0) for a name that is not exported
/// yet is not cached. The chart's admission policy has the same text.
pub(super) fn server_block(port: &str, listen: &str, gateways: IpAddr) -> String {
    format!(
        "{ZONE}{port} {{\n    errors\n{listen}    forward . {gateways}\n    cache 5 {{\n        serve_stale 50m\n        denial 9984 5 0\n    }}\n}}\n"
    )
}

/// Returns the file with the gateways' block, which replaces any earlier one.
pub(super) fn with_zone(corefile: &str, gateways: IpAddr) -> Result<String, CorefileError> {
    let rest = without_zone(corefile);
    check_others(&rest)?;
    let all = parse_server_blocks(&rest);
    let named = all.iter().flat_map(|server| server.names.iter().map(move |name| (name, &server.bind)));
    let (root, bind) = named.into_iter().find(|(name, _)| zone(name) == ".").ok_or(CorefileError::NoRoot)?;
    if bind.contains(&"{") {
        return Err(CorefileError::Bind);
    }
    let port = root.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok());
    let port = port.map(|(_, port)| format!(":{port}")).unwrap_or_default();
    let listen = if bind.is_empty() { String::new() } else { format!("    bind {}\n", bind.join(" ")) };
    Ok(format!("{BEGIN}{}{END}{rest}", server_block(&port, &listen, gateways)))
}

/// Checks that no other server block has the zone: CoreDNS does not start with two blocks for one zone.
pub(super) fn check_others(corefile: &str) -> Result<(), CorefileError> {
    let mut names = self::parse_server_blocks(corefile).into_iter().flat_map(|server| server.names);
    let is_taken = names.any(|name| zone(name).eq_ignore_ascii_case(ZONE));
    if is_taken { Err(CorefileError::ZoneIsTaken) } else { Ok(()) }
}

/// Returns the file without the gateways' block.
pub(super) fn without_zone(corefile: &str) -> String {
    static PATTERN: LazyLock<Regex> = LazyLock::new(|| Regex::new(REWRITTEN_BLOCK).expect("the pattern is valid"));
    let marked = corefile.split_once(BEGIN).and_then(|(before, block)| Some((before, block.split_once(END)?.1)));
    match marked {
        Some((before, after)) => format!("{before}{after}"),
        None => PATTERN.replace(corefile, "").into_owned(),
    }
}

/// Whether the file imports server blocks from `coredns-custom`, as in AKS and k3s.
pub(super) fn has_custom_servers(corefile: &str) -> bool {
    let mut lines = corefile.lines().map(str::trim);
    lines.any(|line| line.strip_prefix("import ").is_some_and(|path| path.trim().ends_with("custom/*.server")))
}

/// A server block.
#[derive(Default)]
struct ServerBlock<'a> {
    /// The words before the opening brace: zones with their schemes and ports.
    names: Vec<&'a str>,
    /// The addresses of its `bind` directives, which node-local caches use. Empty means all addresses.
    bind: Vec<&'a str>,
}

fn parse_server_blocks(corefile: &str) -> Vec<ServerBlock<'_>> {
    let mut servers = Vec::new();
    let mut server = ServerBlock::default();
    let mut depth = 0_usize;
    for line in corefile.lines() {
        let line = line.split('#').next().unwrap_or_default().trim();
        if depth == 0 {
            // Names may be separated by commas, and stand on lines of their own before the brace.
            let names = line.split(['{', ',', ' ', '\t']);
            server.names.extend(names.filter(|name| !name.is_empty() && *name != "}"));
        } else if let Some(addresses) = line.strip_prefix("bind").filter(|rest| rest.starts_with([' ', '\t'])) {
            server.bind.extend(addresses.split_whitespace());
        }
        depth = (depth + line.matches('{').count()).saturating_sub(line.matches('}').count());
        if depth == 0 && line.ends_with('}') {
            servers.push(std::mem::take(&mut server));
        }
    }
    servers.push(server);
    servers
}

/// The zone of `dns://example.org:1053`.
fn zone(name: &str) -> &str {
    let name = name.split_once("://").map_or(name, |(_, name)| name);
    let zone = name.rsplit_once(':').filter(|(_, port)| port.parse::<u16>().is_ok()).map_or(name, |(zone, _)| zone);
    if zone == "." { zone } else { zone.strip_suffix('.').unwrap_or(zone) }
}

#[cfg(test)]
mod tests {
    use super::*;

    const GATEWAYS: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));
    /// As kubeadm writes it.
    const USUAL: &str = ".:53 {
    errors
    health {
       lameduck 5s
    }
    kubernetes cluster.local in-addr.arpa ip6.arpa {
       fallthrough in-addr.arpa ip6.arpa
    }
    forward . /etc/resolv.conf {
       max_concurrent 1000
    }
    cache 30
}
";

    #[test]
    fn adding_the_zone_is_idempotent_and_exactly_reversible() {
        for before in [USUAL, &USUAL.replace('\n', "\r\n"), USUAL.trim_end(), &format!("{USUAL}\n\n# mine")] {
            let changed = with_zone(before, GATEWAYS).expect("suitable");
            assert!(
                changed.contains("clusterset.local:53 {\n    errors\n    forward . 10.0.0.9\n    cache 5 {\n"),
                "{changed}"
            );
            assert_eq!(without_zone(&changed), before);
            assert_eq!(with_zone(&changed, GATEWAYS), Ok(changed.clone()), "a second time changes nothing");
            let moved = with_zone(&changed, [10, 0, 0, 8].into()).expect("suitable");
            assert_eq!(without_zone(&moved), before);
        }
    }

    #[test]
    fn zone_block_uses_the_port_of_the_root_zone() {
        for (root, block) in [(". {\n}\n", "clusterset.local {"), ("dns://.:1053 {\n}", "clusterset.local:1053 {")] {
            assert!(with_zone(root, GATEWAYS).expect("suitable").contains(block), "{root}");
        }
    }

    #[test]
    fn zone_block_uses_the_bind_addresses_of_a_node_local_cache() {
        let cache = "cluster.local:53 {
    errors
    bind 169.254.25.10
    forward . 10.0.0.10 {
        force_tcp
    }
}
.:53 {
    bind 169.254.20.10
    bind\t10.0.0.10
    forward . /etc/resolv.conf
}
example.org {
    bind 10.1.1.1
}
";
        let changed = with_zone(cache, GATEWAYS).expect("suitable");
        let block = "clusterset.local:53 {\n    errors\n    bind 169.254.20.10 10.0.0.10\n    forward . 10.0.0.9\n";
        assert!(changed.contains(block), "{changed}");
        assert_eq!(without_zone(&changed), cache);
        let with_block = cache.replace("bind 169.254.20.10", "bind eth0 {\n        except 10.1.1.1\n    }");
        assert_eq!(with_zone(&with_block, GATEWAYS), Err(CorefileError::Bind));
    }

    #[test]
    fn corefile_with_a_foreign_zone_block_or_without_root_zone_is_refused() {
        for taken in ["clusterset.local:53 {\n  forward . 10.1.1.1\n}", "a.org, ClusterSet.local. {\n}"] {
            assert_eq!(with_zone(&format!("{USUAL}{taken}"), GATEWAYS), Err(CorefileError::ZoneIsTaken), "{taken}");
        }
        // Some MCS controllers add the zone to the `kubernetes` plugin, and not as a server block.
        let inside = USUAL.replace("cluster.local in-addr", "cluster.local clusterset.local in-addr");
        assert!(with_zone(&inside, GATEWAYS).is_ok());
        assert_eq!(with_zone("example.org {\n}\n", GATEWAYS), Err(CorefileError::NoRoot));
    }

    #[test]
    fn own_block_is_recognized_after_the_file_was_rewritten() {
        let written = with_zone(USUAL, GATEWAYS).expect("suitable");
        let block = server_block(":53", "", GATEWAYS);
        for rewritten in [
            // As Cluster API and kubeadm write it.
            format!("{block}\n{USUAL}"),
            format!("{USUAL}{block}"),
            format!("{}{USUAL}", block.replace("    ", "\t")),
            format!("{}{USUAL}", block.replace("        denial 9984 5 0\n", "")),
            format!("{}{USUAL}", server_block("", "    bind 169.254.20.10 10.0.0.10\n", [10, 0, 0, 8].into())),
            written.replace(BEGIN, ""),
            written.replace(END, ""),
        ] {
            assert_eq!(without_zone(&rewritten), USUAL, "{rewritten}");
            assert_eq!(with_zone(&rewritten, GATEWAYS).as_ref(), Ok(&written), "{rewritten}");
        }
        assert_eq!(without_zone(&written.replace('\n', "\r\n")), USUAL.replace('\n', "\r\n"));
    }

    #[test]
    fn similar_block_of_somebody_else_is_kept() {
        let block = server_block(":53", "", GATEWAYS);
        for other in [
            block.replace("    errors\n", ""),
            block.replace("errors", "errors\n    log"),
            block.replace("10.0.0.9", "10.0.0.9 10.0.0.8"),
            block.replace("50m", "10m"),
            format!("example.org {block}"),
            "clusterset.local:53 {\n    errors\n    forward . 10.0.0.9\n}\n".to_owned(),
        ] {
            let corefile = format!("{other}{USUAL}");
            assert_eq!(without_zone(&corefile), corefile);
            assert_eq!(with_zone(&corefile, GATEWAYS), Err(CorefileError::ZoneIsTaken), "{other}");
        }
    }

    #[test]
    fn admission_policy_recognizes_the_same_blocks() {
        assert!(include_str!("../../../../deploy/chart/templates/access.yaml").contains(REWRITTEN_BLOCK));
    }

    #[test]
    fn custom_servers_are_recognised() {
        assert!(has_custom_servers("import custom/*.override\nimport custom/*.server\n"));
        assert!(has_custom_servers("  import /etc/coredns/custom/*.server"));
        assert!(!has_custom_servers(USUAL));
    }

    #[test]
    fn zone_edit_is_reversible_for_all_short_sequences_of_tokens() {
        let block = server_block(":53", "", GATEWAYS);
        let tokens = ["", ". {\n", "}\n", "{", "bind ", "#", "ü\r\n", ZONE, BEGIN, END, &block];
        let pairs = Vec::from_iter(tokens.iter().flat_map(|first| tokens.map(|second| format!("{first}{second}"))));
        let mut changed_count = 0;
        for start in &pairs {
            for end in &pairs {
                let text = format!("{start}{end}");
                let Ok(changed) = with_zone(&text, GATEWAYS) else { continue };
                assert_eq!(without_zone(&changed), without_zone(&text), "{text}");
                changed_count += 1;
            }
        }
        assert!(changed_count > 1_000, "{changed_count}");
    }
}
