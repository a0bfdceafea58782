//! A wide area network of network namespaces: sites with their own addresses, and a router between them that drops
//! packets.
//!
//! Unlike with a [`Link`](super::Link), each ordered pair of sites has its own path regardless of which side connects,
//! and packets are lost, so TCP itself has to detect a fault. Delay and loss need a [`Line`], because netem is not
//! available everywhere. Requires root, `ip` and `iptables`.

use std::io;
use std::net::{Ipv4Addr, Ipv6Addr};
use std::time::{Duration, Instant};

use super::Line;
use crate::harness::{NameServer, Netns};

/// The sites' own addresses, which all of a site's processes share: 10.78.SITE.0/24.
const SITES: [u8; 2] = [10, 78];
/// The links between the router and the sites: 10.79.SITE.0/30.
const LINKS: [u8; 2] = [10, 79];

const ETHERNET_HEADER: u64 = 14;

/// The network, which is removed on drop.
#[derive(Debug)]
pub struct RoutedWan {
    router: Netns,
    sites: Vec<(Netns, Option<Line>)>,
}

impl RoutedWan {
    /// Creates the network and moves the calling thread into the router's namespace, from which every site is reachable
    /// despite any faults between sites.
    ///
    /// # Errors
    /// The reason why the network cannot be set up on this machine.
    pub fn enter(sites: u8) -> Result<Self, String> {
        Self::enter_with_lines(sites, &[])
    }

    /// As [`enter`](Self::enter). The sites in `lines` reach the router over a [`Line`].
    ///
    /// # Errors
    /// The reason why the network cannot be set up on this machine.
    pub fn enter_with_lines(sites: u8, lines: &[u8]) -> Result<Self, String> {
        let router = Netns::new("router")?;
        let sites =
            (0..sites).map(|number| site(&router, number, lines.contains(&number))).collect::<Result<_, _>>()?;
        router.run("sh", &["-c", "echo 1 > /proc/sys/net/ipv4/ip_forward"])?;
        router.run("iptables", &["-L", "-n"])?;
        router.enter().map_err(|error| format!("cannot move to {}: {error}", router.name()))?;
        Ok(Self { router, sites })
    }

    /// The name of a site's namespace.
    ///
    /// # Panics
    /// When there is no such site: a mistake in the test.
    #[must_use]
    pub fn namespace(&self, site: u8) -> &str {
        self.site(site).name()
    }

    /// A site's namespace.
    ///
    /// # Panics
    /// When there is no such site: a mistake in the test.
    #[must_use]
    pub fn site(&self, site: u8) -> &Netns {
        &self.sites[usize::from(site)].0
    }

    /// A site's line to the router.
    ///
    /// # Panics
    /// When the site has none: a mistake in the test.
    #[must_use]
    pub fn line(&self, site: u8) -> &Line {
        self.sites[usize::from(site)].1.as_ref().expect("the site has a line")
    }

    /// Applies a kernel setting, as `NAME=VALUE`, at all sites.
    ///
    /// # Errors
    /// When the kernel refuses it.
    pub fn sysctl(&self, setting: &str) -> Result<(), String> {
        let (name, value) = setting.split_once('=').ok_or("a setting has a value")?;
        let write = || std::fs::write(format!("/proc/sys/{}", name.replace('.', "/")), value);
        let set = self.sites.iter().try_for_each(|(site, _)| site.within(write)?);
        set.map_err(|error| format!("{setting}: {error}"))
    }

    /// The addresses of a site, a /24.
    #[must_use]
    pub fn network(&self, site: u8) -> Ipv4Addr {
        let [first, second] = SITES;
        Ipv4Addr::new(first, second, site, 0)
    }

    /// Drops every packet from the sites `from` to the sites `to`.
    pub fn drop_packets(&self, from: &[u8], to: &[u8]) {
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (from, to))) {
            let from = interface(*from);
            let to = interface(*to);
            self.firewall(&format!("-A FORWARD -i {from} -o {to} -j DROP"));
        }
    }

    /// Drops every packet between the sites `one` and the sites `other`.
    pub fn part(&self, one: &[u8], other: &[u8]) {
        self.drop_packets(one, other);
        self.drop_packets(other, one);
    }

    /// Drops every packet between a site and the others for `length`, and blocks meanwhile. Returns an upper bound of
    /// the real length, which a busy machine extends.
    pub fn interrupt(&self, site: u8, length: Duration) -> Duration {
        let rules = ["-i", "-o"].map(|direction| format!("FORWARD {direction} {} -j DROP", interface(site)));
        let began = Instant::now();
        for rule in &rules {
            self.firewall(&format!("-I {rule}"));
        }
        std::thread::sleep(length.saturating_sub(began.elapsed()));
        for rule in &rules {
            self.firewall(&format!("-D {rule}"));
        }
        began.elapsed()
    }

    /// Puts a site behind NAT: its connections come from the router's address, and other sites cannot connect to it.
    pub fn put_behind_nat(&self, site: u8) {
        let way = interface(site);
        let sources = format!("{}/30", link_network(site));
        self.firewall(&format!("-A FORWARD -o {way} -m conntrack --ctstate NEW,INVALID -j DROP"));
        self.firewall(&format!("-t nat -A POSTROUTING -s {sources} -j MASQUERADE"));
    }

    /// Runs `iptables` with these arguments at the router, whose interface to site N is `siteN`.
    ///
    /// # Panics
    /// When the rule cannot be set.
    pub fn firewall(&self, rule: &str) {
        self.router.run("iptables", &rule.split(' ').collect::<Vec<_>>()).expect("a rule");
    }

    /// Sets a site's `/etc/hosts`. Running processes see the change only if the file had been set before they started.
    ///
    /// # Panics
    /// When the file cannot be written.
    pub fn set_hosts(&self, site: u8, hosts: &str) {
        self.site(site).set_etc_file("hosts", hosts).expect("written");
    }

    /// Starts a DNS server at the router, for the processes that start at `site` from now on.
    ///
    /// # Panics
    /// When the port is taken, or the site's `resolv.conf` cannot be written.
    pub async fn start_name_server(&self, site: u8) -> NameServer {
        let [first, second] = LINKS;
        let address = Ipv4Addr::new(first, second, site, 1);
        let settings = format!("nameserver {address}\nsearch search.example\noptions ndots:5\n");
        self.site(site).set_etc_file("resolv.conf", &settings).expect("written");
        NameServer::start((address, 53).into()).await.expect("the port is free")
    }

    /// Gives a site the IPv6 address `fd78:SITE::2`, and returns it.
    ///
    /// # Panics
    /// When the machine has no IPv6.
    pub fn add_ipv6(&self, site: u8) -> Ipv6Addr {
        let near = format!("fd78:{site}::1");
        let far = format!("fd78:{site}::2");
        let out = interface(site);
        let at_router =
            format!("echo 1 > /proc/sys/net/ipv6/conf/all/forwarding; ip addr add {near}/64 dev {out} nodad");
        self.router.run("sh", &["-ec", &at_router]).expect("IPv6");
        let at_site = format!("ip addr add {far}/64 dev wan nodad; ip -6 route add default via {near}");
        self.site(site).run("sh", &["-ec", &at_site]).expect("IPv6");
        far.parse().expect("an address")
    }

    /// Returns the total IP bytes that a site has sent and received. Only valid for a site without a [`Line`].
    ///
    /// # Errors
    /// When its counters cannot be read.
    pub fn bytes_of(&self, site: u8) -> io::Result<u64> {
        let table = self.site(site).within(|| std::fs::read_to_string("/proc/thread-self/net/dev"))??;
        let row = table.lines().find_map(|line| line.trim_start().strip_prefix("wan:")).unwrap_or_default();
        match Vec::from_iter(row.split_whitespace().filter_map(|count| count.parse::<u64>().ok()))[..] {
            [received, packets_in, _, _, _, _, _, _, sent, packets_out, ..] => {
                Ok(received + sent - ETHERNET_HEADER * (packets_in + packets_out))
            }
            _ => Err(io::ErrorKind::InvalidData.into()),
        }
    }

    /// Returns the number of established TCP connections between a site and addresses outside it.
    ///
    /// # Panics
    /// When `ss` fails.
    #[must_use]
    pub fn connections_of(&self, site: u8) -> usize {
        let own = format!("{}/24", self.network(site));
        self.site(site)
            .run("ss", &["-Htn", "state", "established", "not", "dst", &own])
            .expect("a list")
            .lines()
            .count()
    }

    /// Lets all packets pass again.
    pub fn heal(&self) {
        self.firewall("-F FORWARD");
    }
}

/// The router's interface to a site.
fn interface(site: u8) -> String {
    format!("site{site}")
}

/// The network of a site's link, from which its processes connect.
fn link_network(site: u8) -> Ipv4Addr {
    let [first, second] = LINKS;
    Ipv4Addr::new(first, second, site, 0)
}

/// Creates a site and its link to the router. Every address of the site's network is local without being configured
/// individually.
fn site(router: &Netns, number: u8, has_line: bool) -> Result<(Netns, Option<Line>), String> {
    let site = Netns::new(&format!("site{number}"))?;
    let [a, b] = SITES;
    let [c, d] = LINKS;
    let network = format!("{a}.{b}.{number}.0/24");
    let near = format!("{c}.{d}.{number}.1");
    let far = format!("{c}.{d}.{number}.2");
    let out = interface(number);
    let line = has_line.then(|| Line::start([(router, &out), (&site, "wan")])).transpose();
    let line = line.map_err(|error| format!("cannot create a TUN device: {error}"))?;
    if has_line {
        // Lengthen the transmit queues, because the emulated link reads packets in batches.
        router.run("ip", &["link", "set", &out, "txqueuelen", "10000"])?;
        site.run("ip", &["link", "set", "wan", "txqueuelen", "10000"])?;
    } else {
        router.run("ip", &["link", "add", &out, "type", "veth", "peer", "name", "wan", "netns", site.name()])?;
    }
    router.run("ip", &["addr", "add", &format!("{near}/30"), "dev", &out])?;
    router.run("ip", &["link", "set", &out, "up"])?;
    site.run("ip", &["addr", "add", &format!("{far}/30"), "dev", "wan"])?;
    site.run("ip", &["link", "set", "wan", "up"])?;
    site.run("ip", &["route", "add", "default", "via", &near])?;
    site.run("ip", &["route", "add", "local", &network, "dev", "lo"])?;
    router.run("ip", &["route", "add", &network, "via", &far])?;
    Ok((site, line))
}
