//! The machine's configuration of name resolution. It is read for each lookup, because DHCP and VPNs change it.

use std::collections::BTreeSet;
use std::fs::read_to_string;
use std::net::{IpAddr, SocketAddr, ToSocketAddrs};
use std::time::Duration;

use nix::ifaddrs::getifaddrs;
use tokio::sync::Semaphore;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

const DNS_PORT: u16 = 53;
/// The most servers that are asked, as in libc (`MAXNS`).
const SERVERS_MAX: usize = 3;
/// The sources in `nsswitch.conf` that know no names of other machines beyond `/etc/hosts` and the DNS servers.
const PLAIN_SOURCES: [&str; 3] = ["files", "dns", "myhostname"];
/// The timeout of a lookup by libc, with the wait for its turn.
const LIBC_TIMEOUT: Duration = Duration::from_secs(3);

/// Limits the concurrent lookups by libc. Each takes a thread of the blocking pool, which also writes the registry.
static LIBC_LOOKUPS: Semaphore = Semaphore::const_new(16);

/// The machine's configuration for one name.
#[derive(Debug, Default)]
pub(crate) struct SystemSettings {
    /// The name's addresses in `/etc/hosts`, where a pod's `hostAliases` are too.
    pub(crate) listed: BTreeSet<IpAddr>,
    pub(crate) servers: Vec<SocketAddr>,
    /// Whether libc has further sources of names, such as mDNS, LDAP or systemd-resolved.
    pub(crate) has_other_sources: bool,
    pub(crate) is_ipv6_only: bool,
}

impl SystemSettings {
    /// Reads the files. Blocks.
    pub(crate) fn read(name: &str) -> Self {
        let read = |path| read_to_string(path).unwrap_or_default();
        let servers = name_servers(&read("/etc/resolv.conf"));
        Self {
            listed: listed_addresses(&read("/etc/hosts"), name),
            // libc has a default server, and also knows addresses with a zone, such as `fe80::1%eth0`.
            has_other_sources: servers.is_empty() || has_other_sources(&read("/etc/nsswitch.conf")),
            servers,
            is_ipv6_only: is_ipv6_only(&machine_addresses()),
        }
    }
}

/// Returns the words of each line, without comments.
fn lines(text: &str) -> impl Iterator<Item = impl Iterator<Item = &str>> {
    text.lines().map(|line| line.split(['#', ';']).next().unwrap_or_default().split_whitespace())
}

fn name_servers(resolv_conf: &str) -> Vec<SocketAddr> {
    let listed = lines(resolv_conf).filter_map(|mut words| {
        words.next().filter(|keyword| *keyword == "nameserver")?;
        Some(SocketAddr::new(words.next()?.parse().ok()?, DNS_PORT))
    });
    listed.take(SERVERS_MAX).collect()
}

fn listed_addresses(hosts: &str, name: &str) -> BTreeSet<IpAddr> {
    let listed = lines(hosts).filter_map(|mut words| {
        let address = words.next()?;
        words.find(|alias| alias.trim_end_matches('.').eq_ignore_ascii_case(name))?;
        address.parse().ok()
    });
    listed.collect()
}

fn has_other_sources(nsswitch: &str) -> bool {
    lines(nsswitch).any(|mut words| {
        words.next() == Some("hosts:") && words.any(|word| !word.contains('=') && !PLAIN_SOURCES.contains(&word))
    })
}

/// Returns the addresses of the machine's interfaces.
#[must_use]
pub fn machine_addresses() -> Vec<IpAddr> {
    let own = getifaddrs().into_iter().flatten().filter_map(|interface| {
        let address = interface.address?;
        let ipv4 = address.as_sockaddr_in().map(|ipv4| ipv4.ip().into());
        ipv4.or_else(|| Some(address.as_sockaddr_in6()?.ip().into()))
    });
    own.collect()
}

/// Whether a machine has a usable address of IPv6, and none of IPv4 (RFC 3493 §6.1, `AI_ADDRCONFIG`).
fn is_ipv6_only(own: &[IpAddr]) -> bool {
    let mut usable = own.iter().filter(|address| match address {
        IpAddr::V4(ipv4) => !ipv4.is_loopback() && !ipv4.is_link_local(),
        IpAddr::V6(ipv6) => !ipv6.is_loopback() && !ipv6.is_unicast_link_local(),
    });
    usable.clone().next().is_some() && usable.all(IpAddr::is_ipv6)
}

/// Returns the addresses that libc finds for `name`. Empty after any failure.
pub(crate) async fn ask_libc(name: &str) -> BTreeSet<IpAddr> {
    // The trailing dot keeps libc from trying its search domains.
    let absolute = format!("{name}.");
    let asking = async {
        let turn = LIBC_LOOKUPS.acquire().await;
        let found = spawn_blocking(move || {
            // The permit is held until the thread finishes, even if the caller has stopped waiting.
            let _turn = turn;
            (absolute, 0).to_socket_addrs()
        });
        found.await.ok()?.ok()
    };
    timeout(LIBC_TIMEOUT, asking).await.ok().flatten().into_iter().flatten().map(|found| found.ip()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn servers_are_read_in_order_up_to_the_limit() {
        let text = "# nameserver 10.0.0.9\nsearch shop.svc\nnameserver 10.0.0.2 ; first\r\nnameserver fe80::1%eth0\n\
                    nameserver\tfd00::2\nnameserver 10.0.0.3\nnameserver 10.0.0.4\n";
        let servers: Vec<String> = name_servers(text).iter().map(ToString::to_string).collect();
        assert_eq!(servers, ["10.0.0.2:53", "[fd00::2]:53", "10.0.0.3:53"]);
    }

    #[test]
    fn hosts_file_matches_whole_names_outside_comments() {
        let text = "10.0.0.1 other.example # db.example\n10.0.0.2 a DB.example.\n10.0.0.3 db.example.org\nfd00::4 db.example\n";
        let found: Vec<String> = listed_addresses(text, "db.example").iter().map(ToString::to_string).collect();
        assert_eq!(found, ["10.0.0.2", "fd00::4"]);
    }

    #[test]
    fn only_routable_addresses_decide_the_family() {
        for (own, expected) in
            [("127.0.0.1 ::1", false), ("10.0.0.1 fd00::1", false), ("127.0.0.1 169.254.172.2 fd00::1", true)]
        {
            let addresses: Vec<IpAddr> = own.split(' ').map(|address| address.parse().expect("an address")).collect();
            assert_eq!(is_ipv6_only(&addresses), expected, "{own}");
        }
    }

    #[test]
    fn libc_is_needed_only_for_sources_beyond_files_and_dns() {
        assert!(!has_other_sources("passwd: files ldap\nhosts:  files myhostname dns [NOTFOUND=return] # mdns\n"));
        assert!(!has_other_sources(""));
        assert!(has_other_sources("hosts: files resolve [!UNAVAIL=return] dns\n"));
    }
}
