//! Hosts outside the federation (ServiceEntries), with the rules for calls to them. Clients of a gateway may call no
//! others, and neither may a workload whose sidecar has the policy `registry_only`.

mod egress;
mod entry;

use std::collections::{BTreeMap, BTreeSet, HashMap};
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr};
use std::sync::Arc;

use crate::name::spiffe::WorkloadName;
use crate::name::{Label, NamespacedName};
use crate::rules::http::HostPattern;
use crate::rules::tenancy::is_root;
use crate::value::map::OrdMap;

pub use egress::{EGRESS_HOSTS_MAX, Egress, EgressHost, EgressPolicy};
pub use entry::{ExternalEndpoint, ExternalHost, ExternalPort};

/// Maximum number of host names in one entry.
pub const HOSTS_MAX: usize = 64;
/// Maximum number of endpoints, and of virtual addresses, in one entry.
pub const ADDRESSES_MAX: usize = 64;
/// Maximum number of entries in one cluster: a sidecar that requests them gets all in one message.
pub const ENTRIES_MAX: usize = 4_000;

/// All external hosts that a client may call. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ExternalHosts(Arc<[Arc<HostLayer>]>);

/// Entries of equal precedence. The first layer that lists a host and port wins.
#[derive(Debug, Default, PartialEq, Eq)]
struct HostLayer {
    entries: Vec<Arc<ExternalHost>>,
    exact: HashMap<String, Vec<Arc<ExternalHost>>>,
    below: HashMap<String, Vec<Arc<ExternalHost>>>,
    /// The ports at which an entry changes calls, with whether any of these is for requests.
    ruled: BTreeMap<u16, bool>,
    /// The ports of all entries.
    ports: BTreeSet<u16>,
}

/// Maximum number of layers for one client: see [`HostPrecedence`].
pub const LAYERS_MAX: usize = 5;

/// The origin of an entry, in order of precedence.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum HostPrecedence {
    /// The client's own namespace.
    Own,
    /// A root namespace.
    Root,
    /// Another namespace that the operator trusts.
    Trusted,
}

/// The result of looking up a host and port.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Permission {
    /// The host may be called on this port.
    Granted(ExternalPort, Arc<ExternalHost>),
    /// The host may be called, but only on these other ports.
    OtherPorts(Vec<u16>),
    /// The host may not be called.
    Refused,
}

/// The external hosts of a cluster, by client namespace. Namespaces without entries of their own are absent.
pub type HostsByNamespace = BTreeMap<Label, ExternalHosts>;

/// Returns the hosts that all clients may call, and the hosts for each namespace that has entries of its own.
#[must_use]
pub fn hosts_by_client_namespace(
    entries: &OrdMap<NamespacedName, Arc<ExternalHost>>,
) -> (ExternalHosts, HostsByNamespace) {
    let mut layers: BTreeMap<(Option<&Label>, HostPrecedence), Vec<Arc<ExternalHost>>> = BTreeMap::new();
    for (NamespacedName { namespace: own, .. }, entry) in entries {
        let rank = if is_root(own) { HostPrecedence::Root } else { HostPrecedence::Trusted };
        let mut add =
            |entry: &Arc<ExternalHost>, client, rank| layers.entry((client, rank)).or_default().push(entry.clone());
        let Some(clients) = &entry.clients else {
            add(entry, None, rank);
            add(entry, Some(own), HostPrecedence::Own);
            continue;
        };
        // The layer's key already names the client namespace.
        let placed = Arc::new(ExternalHost { clients: None, ..ExternalHost::clone(entry) });
        for client in clients.iter() {
            add(&placed, Some(client), if client == own { HostPrecedence::Own } else { rank });
        }
    }
    let layer = |entries: Vec<_>| Arc::new(entries.into_iter().collect::<HostLayer>());
    let layers: BTreeMap<_, _> = layers.into_iter().map(|(place, entries)| (place, layer(entries))).collect();
    let of_all = |rank| layers.get(&(None, rank));
    let of_client = |client: &Label| {
        let own = |rank| layers.get(&(Some(client), rank));
        let ranked = [
            own(HostPrecedence::Own),
            own(HostPrecedence::Root),
            of_all(HostPrecedence::Root),
            own(HostPrecedence::Trusted),
            of_all(HostPrecedence::Trusted),
        ];
        ExternalHosts(ranked.into_iter().flatten().cloned().collect())
    };
    let for_all = [of_all(HostPrecedence::Root), of_all(HostPrecedence::Trusted)];
    let clients = layers.keys().filter_map(|(client, _)| *client);
    let by_namespace = clients.map(|client| (client.clone(), of_client(client))).collect();
    (ExternalHosts(for_all.into_iter().flatten().cloned().collect()), by_namespace)
}

impl FromIterator<Arc<ExternalHost>> for HostLayer {
    fn from_iter<I: IntoIterator<Item = Arc<ExternalHost>>>(entries: I) -> Self {
        let mut all = Self::default();
        for entry in entries {
            for host in &entry.hosts {
                let known = match host {
                    HostPattern::Exact(name) => all.exact.entry(name.clone()).or_default(),
                    HostPattern::Below(name) => all.below.entry(name.clone()).or_default(),
                };
                known.push(entry.clone());
            }
            for port in entry.ports.iter().filter(|port| entry.has_rules(port)) {
                *all.ruled.entry(port.number).or_default() |= port.protocol.is_http();
            }
            all.ports.extend(entry.ports.iter().map(|port| port.number));
            all.entries.push(entry);
        }
        all
    }
}

/// Collects one list of entries per layer.
impl FromIterator<Vec<Arc<ExternalHost>>> for ExternalHosts {
    fn from_iter<I: IntoIterator<Item = Vec<Arc<ExternalHost>>>>(layers: I) -> Self {
        Self(layers.into_iter().map(|entries| Arc::new(entries.into_iter().collect())).collect())
    }
}

impl ExternalHosts {
    /// Returns all entries, each with the index of its layer.
    pub fn entries(&self) -> impl Iterator<Item = (usize, &Arc<ExternalHost>)> {
        let layers = self.0.iter().enumerate();
        layers.flat_map(|(number, layer)| layer.entries.iter().map(move |entry| (number, entry)))
    }

    /// Returns `Some` if an entry changes calls to this port, with whether any such entry takes requests there.
    #[must_use]
    pub fn rules_at(&self, port: u16) -> Option<bool> {
        self.0.iter().filter_map(|layer| layer.ruled.get(&port).copied()).max()
    }

    /// Whether an entry has this port.
    #[must_use]
    pub fn has_port(&self, port: u16) -> bool {
        self.0.iter().any(|layer| layer.ports.contains(&port))
    }

    /// Returns the entries with only the routes for the calling workload at this address.
    #[must_use]
    pub fn of_caller(&self, workload: Option<&WorkloadName>, address: Option<IpAddr>) -> Self {
        let layers = self.0.iter().map(|layer| {
            let own = |entry: &Arc<ExternalHost>| {
                Some(Arc::new(ExternalHost {
                    routes: entry.routes.of_caller(workload, address)?,
                    ..ExternalHost::clone(entry)
                }))
            };
            if layer.entries.iter().all(|entry| own(entry).is_none()) {
                return layer.clone();
            }
            Arc::new(layer.entries.iter().map(|entry| own(entry).unwrap_or_else(|| entry.clone())).collect())
        });
        Self(layers.collect())
    }

    /// Looks up whether `host`, in lower case and without a trailing dot, may be called on `port`. The most specific
    /// matching name decides.
    #[must_use]
    pub fn permits(&self, host: &str, port: u16) -> Permission {
        let exact = self.listed(|layer| layer.exact.get(host));
        let mut parents = host.match_indices('.').filter_map(|(dot, _)| host.get(dot + 1..));
        let found = exact.or_else(|| parents.find_map(|parent| self.listed(|layer| layer.below.get(parent))));
        let Some(listed) = found else { return Permission::Refused };
        for entries in &listed {
            let ports = entries.iter().flat_map(|entry| entry.ports.iter().map(move |known| (known, entry)));
            // Several entries can list a host. If one of them has settings for TLS, these apply.
            let at_port = ports.filter(|(known, _)| known.number == port);
            let granted = at_port.min_by_key(|(known, entry)| (known.tls.is_none(), !entry.has_rules(known)));
            if let Some((known, entry)) = granted {
                return Permission::Granted(known.clone(), entry.clone());
            }
        }
        let entries = listed.into_iter().flatten();
        Permission::OtherPorts(entries.flat_map(|entry| &entry.ports).map(|port| port.number).collect())
    }

    /// Returns the entries for a name, by layer. `None` if no layer has the name.
    fn listed<'a>(
        &'a self,
        find: impl Fn(&'a HostLayer) -> Option<&'a Vec<Arc<ExternalHost>>>,
    ) -> Option<Vec<&'a Vec<Arc<ExternalHost>>>> {
        let listed: Vec<_> = self.0.iter().filter_map(|layer| find(layer)).collect();
        (!listed.is_empty()).then_some(listed)
    }
}

/// Whether an address is acceptable for an external host. Third parties control DNS, so a name could resolve to a
/// loopback, link-local, cloud metadata or reserved address, which would lead inward instead of out. `allow_loopback`
/// is for a federation that runs on one machine.
#[must_use]
pub fn is_external(address: IpAddr, allow_loopback: bool) -> bool {
    if address.to_canonical().is_loopback() {
        return allow_loopback;
    }
    let is_reserved = match reached(address) {
        // 0/8, 127/8 and 240/4 (RFC 6890).
        IpAddr::V4(v4) => matches!(v4.octets()[0], 0 | 127 | 240..) || v4.is_multicast(),
        IpAddr::V6(v6) => v6.is_unspecified() || v6.is_multicast(),
    };
    !(is_reserved || is_metadata_service(address))
}

/// Whether an address belongs to a cloud's instance metadata service, which gives credentials to any caller on the
/// machine. Every address that a manifest or another member names is checked with this before anything connects to it.
#[must_use]
pub fn is_metadata_service(address: IpAddr) -> bool {
    match reached(address) {
        IpAddr::V4(v4) => v4.is_link_local() || METADATA_V4.contains(&v4),
        IpAddr::V6(v6) => {
            let amazon = matches!(v6.segments(), [0xfd00, 0xec2, ..]);
            v6.is_unicast_link_local() || amazon || METADATA_V6.contains(&v6)
        }
    }
}

/// Whether `address` is in a private range. That includes the shared addresses of RFC 6598, which clouds use for pods.
#[must_use]
pub fn is_private(address: IpAddr) -> bool {
    match address {
        IpAddr::V4(v4) => v4.is_private() || matches!(v4.octets(), [100, 64..128, ..]),
        IpAddr::V6(v6) => v6.is_unique_local(),
    }
}

/// Azure's and Alibaba's metadata addresses. Other clouds use 169.254.0.0/16.
const METADATA_V4: [Ipv4Addr; 2] = [Ipv4Addr::new(168, 63, 129, 16), Ipv4Addr::new(100, 100, 100, 200)];
/// Google's and Oracle's metadata addresses. Amazon's services use fd00:ec2::/32.
const METADATA_V6: [Ipv6Addr; 2] =
    [Ipv6Addr::new(0xfd20, 0xce, 0, 0, 0, 0, 0, 0x254), Ipv6Addr::new(0xfd00, 0xc1, 0, 0, 0, 0, 0xa9fe, 0xa9fe)];

/// Returns the address that a connection actually reaches: the embedded IPv4 address, if there is one.
pub(crate) fn reached(address: IpAddr) -> IpAddr {
    match address {
        IpAddr::V6(v6) => embedded(v6).map_or(address, IpAddr::V4),
        IpAddr::V4(_) => address,
    }
}

/// Returns the IPv4 address embedded in an IPv6 one: mapped and compatible (RFC 4291 §2.5.5), NAT64 (RFC 6052), 6to4
/// (RFC 3056).
fn embedded(v6: Ipv6Addr) -> Option<Ipv4Addr> {
    let v4 = |high: u16, low: u16| Ipv4Addr::from_bits(u32::from(high) << 16 | u32::from(low));
    match v6.segments() {
        [0, 0, 0, 0, 0, 0 | 0xffff, high, low] => Some(v4(high, low)),
        [0x64, 0xff9b, 0, 0, 0, 0, high, low] | [0x2002, high, low, ..] => Some(v4(high, low)),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::service::AppProtocol;

    fn outside(entries: &[(&[&str], &[u16])]) -> ExternalHosts {
        let entry = |(hosts, ports): &(&[&str], &[u16])| {
            let port = |number: &u16| ExternalPort {
                number: *number,
                target: *number,
                protocol: AppProtocol::Tcp,
                ..ExternalPort::default()
            };
            Arc::new(ExternalHost {
                hosts: hosts.iter().map(|host| host.parse().expect("valid")).collect(),
                ports: ports.iter().map(port).collect(),
                ..ExternalHost::default()
            })
        };
        std::iter::once(entries.iter().map(entry).collect()).collect()
    }

    #[test]
    fn external_host_entry_of_the_clients_namespace_takes_precedence() {
        let entry = |target, clients: Option<&str>| {
            let port = ExternalPort { number: 80, target, protocol: AppProtocol::Http, ..ExternalPort::default() };
            let namespaces = |clients: &str| clients.split(' ').map(|name| name.parse().expect("valid")).collect();
            let hosts = vec!["api.example.com".parse().expect("valid")];
            Arc::new(ExternalHost {
                hosts,
                ports: vec![port],
                clients: clients.map(namespaces),
                ..ExternalHost::default()
            })
        };
        let entries = [
            ("books/a", entry(1, Some("books"))),
            ("istio-system/a", entry(2, None)),
            ("platform/a", entry(3, None)),
            ("shop/a", entry(4, Some("shop"))),
            ("zoo/a", entry(5, Some("ape"))),
        ];
        let called = |entries: &[(&str, Arc<ExternalHost>)], client: &str| {
            let named = entries
                .iter()
                .map(|(name, entry)| (NamespacedName::try_from((*name).to_owned()).expect("valid"), entry.clone()));
            let (for_all, by_namespace) = hosts_by_client_namespace(&named.collect());
            let hosts = by_namespace.get(&client.parse::<Label>().expect("valid")).unwrap_or(&for_all);
            match hosts.permits("api.example.com", 80) {
                Permission::Granted(port, _) => port.target,
                _ => 0,
            }
        };
        for (client, expected) in [("shop", 4), ("books", 1), ("platform", 3), ("ape", 2), ("other", 2)] {
            assert_eq!(called(&entries, client), expected, "{client}");
        }
        let without_root = [&entries[..1], &entries[2..]].concat();
        for (client, expected) in [("shop", 4), ("ape", 5), ("other", 3)] {
            assert_eq!(called(&without_root, client), expected, "{client}");
        }
        assert_eq!([called(&entries[..1], "books"), called(&entries[..1], "shop")], [1, 0]);
    }

    #[test]
    fn unlisted_external_hosts_and_ports_are_refused() {
        let outside = outside(&[
            (&["api.example.com"], &[443]),
            (&["api.example.com"], &[8443]),
            (&["*.example.com"], &[80]),
            (&["*.deep.example.com"], &[81]),
        ]);
        let port = |host, port| match outside.permits(host, port) {
            Permission::Granted(port, _) => Ok(port.number),
            Permission::OtherPorts(ports) => Err(ports),
            Permission::Refused => Err(vec![]),
        };
        assert_eq!(port("api.example.com", 443), Ok(443));
        assert_eq!(port("api.example.com", 8443), Ok(8443), "entries of one host add up");
        assert_eq!(port("api.example.com", 80), Err(vec![443, 8443]), "the name itself counts, not those above");
        assert_eq!(port("www.example.com", 80), Ok(80));
        assert_eq!(port("a.b.example.com", 80), Ok(80));
        assert_eq!(port("a.deep.example.com", 80), Err(vec![81]));
        for host in ["example.com", "example.org", "xexample.com", "api.example.com.evil.org", "", "com", "10.0.0.1"] {
            assert_eq!(port(host, 80), Err(vec![]), "{host}");
        }
    }

    #[test]
    fn loopback_link_local_and_metadata_addresses_are_not_external() {
        for (address, expected) in [
            ("192.0.2.1", true),
            ("10.0.0.1", true),
            ("2001:db8::1", true),
            ("127.0.0.1", false),
            ("::1", false),
            ("::ffff:127.0.0.1", false),
            ("169.254.169.254", false),
            ("::ffff:169.254.169.254", false),
            ("fe80::1", false),
            ("0.0.0.0", false),
            ("0.1.2.3", false),
            ("::", false),
            ("224.0.0.1", false),
            ("255.255.255.255", false),
            ("240.0.0.1", false),
            ("168.63.129.16", false),
            ("100.100.100.200", false),
            ("fd00:ec2::254", false),
            ("fd00:ec2::23", false),
            ("fd20:ce::254", false),
            ("fd00:c1::a9fe:a9fe", false),
            ("64:ff9b::a9fe:a9fe", false),
            ("64:ff9b::c000:201", true),
            ("2002:7f00:1::", false),
            ("::127.0.0.1", false),
            ("fd00::1", true),
        ] {
            assert_eq!(is_external(address.parse().expect("an address"), false), expected, "{address}");
        }
        assert!(is_external([127, 0, 0, 1].into(), true));
    }
}
