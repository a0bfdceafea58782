//! A wide area network of network namespaces: sites with their own addresses, and a router between them that drops
//! packets.
//!
//! Unlike with a [`Link`](super::Link), each ordered pair of sites has its own path regardless of which side connects,
//! and packets are lost, so TCP itself has to detect a fault. Delay and loss need a [`Line`], because netem is not
//! available everywhere. Requires root, `ip` and `iptables`.

use std::net::Ipv4Addr;

use super::Line;
use crate::harness::Netns;

/// The sites' own addresses, which all of a site's processes share: 10.78.SITE.0/24.
const SITES: [u8; 2] = [10, 78];
/// The links between the router and the sites: 10.79.SITE.0/30.
const LINKS: [u8; 2] = [10, 79];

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

    /// A site's namespace.
    ///
    /// # Panics
    /// When there is no such site: a mistake in the test.
    #[must_use]
    pub fn namespace(&self, site: u8) -> &str {
        self.site(site).name()
    }

    pub(super) fn site(&self, site: u8) -> &Netns {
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
    ///
    /// # Panics
    /// When the rule cannot be set.
    pub fn deafen(&self, from: &[u8], to: &[u8]) {
        for (from, to) in from.iter().flat_map(|from| to.iter().map(move |to| (from, to))) {
            let (from, to) = (interface(*from), interface(*to));
            let rule = ["-A", "FORWARD", "-i", &from, "-o", &to, "-j", "DROP"];
            self.router.run("iptables", &rule).expect("a rule");
        }
    }

    /// Drops every packet between the sites `one` and the sites `other`.
    pub fn part(&self, one: &[u8], other: &[u8]) {
        self.deafen(one, other);
        self.deafen(other, one);
    }

    /// Lets all packets pass again.
    ///
    /// # Panics
    /// When the rules cannot be removed.
    pub fn heal(&self) {
        self.router.run("iptables", &["-F", "FORWARD"]).expect("no rules");
    }
}

/// The router's interface to a site.
fn interface(site: u8) -> String {
    format!("site{site}")
}

/// Creates a site and its link to the router. Every address of the site's network is local without being configured
/// individually.
fn site(router: &Netns, number: u8, has_line: bool) -> Result<(Netns, Option<Line>), String> {
    let site = Netns::new(&format!("site{number}"))?;
    let ([a, b], [c, d]) = (SITES, LINKS);
    let network = format!("{a}.{b}.{number}.0/24");
    let (near, far) = (format!("{c}.{d}.{number}.1"), format!("{c}.{d}.{number}.2"));
    let out = interface(number);
    let line = has_line.then(|| Line::start([(router, &out), (&site, "wan")])).transpose();
    let line = line.map_err(|error| format!("cannot create a TUN device: {error}"))?;
    if has_line {
        // The line reads in batches.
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
