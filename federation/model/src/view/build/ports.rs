//! Merges the ports of a service's exports.

use std::collections::BTreeMap;

use crate::registry::exports::ExportsByCluster;
use crate::service::{PORTS_PER_SERVICE_MAX, ServicePort};

/// The union, by number, of the ports of all exports and of the local service, so that local calls do not depend on
/// other clusters' exports. The oldest export decides a port's name and protocol. A local port keeps its own protocol,
/// however, because the protection of local instances depends on it.
pub(super) fn merge_ports(offers: &ExportsByCluster, local_ports: &[ServicePort]) -> Vec<ServicePort> {
    let find_own = |port: &ServicePort| local_ports.iter().find(|own| own.port == port.port);
    let mut ports: BTreeMap<u16, &ServicePort> = BTreeMap::new();
    for port in offers.oldest_first().into_iter().flat_map(|(_, offer)| &offer.export.ports) {
        ports.entry(port.port).or_insert(port);
    }
    let others = ports.values().filter(|port| find_own(port).is_none()).map(|port| port.port);
    let surplus: Vec<u16> = others.skip(PORTS_PER_SERVICE_MAX.saturating_sub(local_ports.len())).collect();
    ports.retain(|port, _| !surplus.contains(port));
    for port in local_ports {
        ports.entry(port.port).or_insert(port);
    }
    let protocol = |port: &ServicePort| find_own(port).unwrap_or(port).protocol;
    ports.into_values().map(|port| ServicePort { protocol: protocol(port), ..port.clone() }).collect()
}

/// Returns the ports that are TCP or undeclared in the merged `ports`, but that some cluster exports as HTTP.
pub(super) fn protocol_conflict_ports(offers: &ExportsByCluster, ports: &[ServicePort]) -> Vec<u16> {
    let exported = || offers.values().flat_map(|offer| &offer.export.ports);
    let opaque = ports.iter().filter(|port| !port.protocol.is_http()).map(|port| port.port);
    opaque.filter(|port| exported().any(|other| other.port == *port && other.protocol.is_http())).collect()
}
