//! Finds this machine's address, and checks that its network does not use the range of virtual addresses.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, UdpSocket};
use std::process::Command;

use ipnet::IpNet;
use isthmus_settings::sidecar::parse_network;
use serde::Deserialize;

/// Candidate ranges for virtual addresses, by IP family. The first is the default. The rest are suggested on a
/// conflict: the benchmarking range (RFC 2544) and private ranges.
const RANGES_V4: [&str; 4] = ["10.11.0.0/16", "198.19.0.0/16", "172.29.0.0/16", "10.211.0.0/16"];
const RANGES_V6: [&str; 2] = ["fd69:7374:686d::/112", "fd69:7374:686e::/112"];
/// The minimum prefix length of a conflicting route. Shorter prefixes are parts of a default route, as VPNs set them.
const PREFIX_MIN: u8 = 8;

/// Returns the source address of the default route, preferring IPv4 unless `prefers_ipv6`. It is found by connecting a
/// UDP socket, which sends no packet.
pub(super) fn own_address(prefers_ipv6: bool) -> Option<IpAddr> {
    // Addresses for documentation (RFC 5737, RFC 3849), to which only a default route leads.
    let four: [IpAddr; 2] = [Ipv4Addr::UNSPECIFIED.into(), Ipv4Addr::new(192, 0, 2, 1).into()];
    let six: [IpAddr; 2] = [Ipv6Addr::UNSPECIFIED.into(), Ipv6Addr::new(0x2001, 0xdb8, 0, 0, 0, 0, 0, 1).into()];
    let source = |[any, far]: [IpAddr; 2]| {
        let socket = UdpSocket::bind((any, 0)).ok()?;
        socket.connect((far, 9)).ok()?;
        Some(socket.local_addr().ok()?.ip())
    };
    // Skip link-local addresses: clouds give an IPv6-only machine a link-local IPv4 address.
    let is_routable = |address: &IpAddr| match address {
        IpAddr::V4(address) => !address.is_link_local(),
        IpAddr::V6(address) => !address.is_unicast_link_local(),
    };
    let families = if prefers_ipv6 { [six, four] } else { [four, six] };
    families.into_iter().filter_map(source).find(is_routable)
}

/// A route, as `ip -json` prints it.
#[derive(Deserialize)]
struct IpRoute {
    dst: String,
    dev: Option<String>,
    gateway: Option<IpAddr>,
}

/// The addresses and routes that this machine depends on, which the range of virtual addresses must not overlap.
pub(super) struct MachineNetwork {
    own: IpAddr,
    dns_servers: Vec<IpAddr>,
    /// The gateways that a token names.
    gateways: Vec<IpAddr>,
    routes: Vec<IpRoute>,
}

impl MachineNetwork {
    /// Reads the routing tables, which include the machine's own addresses. Finds no routes if `ip` is not installed.
    pub(super) fn read(own: IpAddr, dns_servers: Vec<IpAddr>, gateways: Vec<IpAddr>) -> Self {
        let listed = Command::new("ip").args(["-json", "route", "show", "table", "all"]).output().ok();
        let routes = listed.and_then(|output| serde_json::from_slice(&output.stdout).ok()).unwrap_or_default();
        Self { own, dns_servers, gateways, routes }
    }

    /// Returns the `chosen` range or the default, or an error if that range is in use. Never picks another range
    /// automatically: all machines of a cluster need the same range, but each sees different routes.
    pub(super) fn checked_vip_range(&self, chosen: Option<IpNet>) -> Result<IpNet, String> {
        let ranges = if self.own.is_ipv4() { &RANGES_V4[..] } else { &RANGES_V6 };
        let ranges: Vec<IpNet> = ranges.iter().map(|range| range.parse().expect("a network")).collect();
        let range = chosen.unwrap_or(ranges[0]);
        let Some(conflict) = self.find_range_conflict(range, chosen.is_some()) else { return Ok(range) };
        let free = ranges.iter().find(|other| self.find_range_conflict(**other, false).is_none());
        let example = free.map(|free| format!(", such as {free}")).unwrap_or_default();
        Err(format!(
            "{conflict}: give a --vip-range that your network does not use{example}, on all machines of the cluster"
        ))
    }

    fn find_range_conflict(&self, range: IpNet, is_chosen: bool) -> Option<String> {
        let routers: Vec<IpAddr> = self.routes.iter().filter_map(|route| route.gateway).collect();
        let needed = [
            ("this machine's address", &[self.own][..]),
            ("the DNS server", &self.dns_servers),
            ("the gateway", &self.gateways),
            ("the router", &routers),
        ];
        let in_range = needed.iter().find_map(|(what, all)| Some((what, all.iter().find(|one| range.contains(*one))?)));
        if let Some((what, address)) = in_range {
            return Some(format!("{what} {address} is in {range}"));
        }
        self.routes.iter().find_map(|route| {
            let to = parse_network(&route.dst).ok()?;
            let device = route.dev.as_deref()?;
            // A route that sends exactly the VIP range to a gateway, on this machine or another, is not a conflict.
            let is_ours =
                to == range && route.gateway.map_or(device == "lo", |next| is_chosen || self.gateways.contains(&next));
            // A wider route does not conflict with an explicitly chosen range, which the operator may have reserved
            // within that network.
            let surrounds = !is_chosen && to.prefix_len() >= PREFIX_MIN && to.contains(&range) && device != "lo";
            (!is_ours && (range.contains(&to) || surrounds))
                .then(|| format!("the route to {to} on {device} overlaps {range}"))
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn range(own: &str, dns: &str, route: &str, chosen: &str) -> String {
        let [dst, dev, gateway] = [0, 1, 2].map(|at| route.split(' ').nth(at).unwrap_or_default().to_owned());
        let network = MachineNetwork {
            own: own.parse().expect("valid"),
            dns_servers: dns.parse().into_iter().collect(),
            gateways: vec![[10, 0, 0, 5].into()],
            routes: vec![IpRoute { dst, dev: Some(dev), gateway: gateway.parse().ok() }],
        };
        network.checked_vip_range(chosen.parse().ok()).map_or_else(|error| error, |range| range.to_string())
    }

    #[test]
    fn a_range_in_use_is_refused_and_a_free_one_suggested() {
        let default = RANGES_V4[0];
        for (dns, route, chosen, expected) in [
            ("10.11.0.2", "", "", "the DNS server 10.11.0.2"),
            ("10.11.0.2", "", default, "the DNS server 10.11.0.2"),
            ("", "default eth0 10.11.0.1", "", "the router 10.11.0.1"),
            ("", "10.11.4.0/24 docker0", default, "the route to 10.11.4.0/24 on docker0"),
            ("", "10.11.0.7 lo", "", "the route to 10.11.0.7/32"),
            ("", "10.11.0.0/16 eth0 10.0.0.1", "", "the route to 10.11.0.0/16"),
            ("", "10.0.0.0/8 tun0", "", "the route to 10.0.0.0/8"),
        ] {
            let said = range("10.0.0.9", dns, route, chosen);
            assert!(said.starts_with(expected) && said.contains("such as 198.19.0.0/16"), "{said}");
        }
        for (route, chosen) in [
            ("10.11.0.0/16 lo", ""),
            ("10.11.0.0/16 eth0 10.0.0.5", ""),
            ("0.0.0.0/1 tun0", ""),
            ("10.0.0.0/8 tun0", default),
        ] {
            assert_eq!(range("10.0.0.9", "10.0.0.2", route, chosen), default, "{route}");
        }
        assert_eq!(range("2001:db8::5", "", "", ""), RANGES_V6[0]);
    }
}
