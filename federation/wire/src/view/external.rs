//! The hosts outside the federation, for sidecars whose workload may call no others.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;

use isthmus_model::catalog::PORTS_PER_SERVICE_MAX;
use isthmus_model::external::{
    ADDRESSES_MAX, ENTRIES_MAX, ExternalHost, ExternalHosts, ExternalPort, HOSTS_MAX, LAYERS_MAX,
};
use isthmus_model::rules::http::valid::Invalid;

use super::{decode, encode, server_tls};
use crate::control;
use crate::error::WireError;
use crate::field;

pub(super) fn encode(hosts: &ExternalHosts) -> control::ExternalHosts {
    let port = |port: &ExternalPort| control::ExternalPort {
        number: port.number.into(),
        target: port.target.into(),
        protocol: encode::protocol(port.protocol).into(),
        tls: port.tls.as_deref().map(server_tls::encode),
    };
    let entry = |(layer, entry): (usize, &Arc<ExternalHost>)| control::ExternalHost {
        layer: u32::try_from(layer).unwrap_or(u32::MAX),
        hosts: entry.hosts.iter().map(ToString::to_string).collect(),
        ports: entry.ports.iter().map(port).collect(),
        addresses: entry.addresses.iter().map(ToString::to_string).collect(),
    };
    // An entry of the client's namespace can also be in the layer for all namespaces; it is sent once.
    let mut seen = HashSet::new();
    let entries = hosts.entries().filter(|(_, entry)| seen.insert(Arc::as_ptr(entry)));
    control::ExternalHosts { entries: entries.map(entry).collect() }
}

pub(super) fn decode(message: &control::ExternalHosts) -> Result<ExternalHosts, WireError> {
    field::count("external_hosts", message.entries.len(), ENTRIES_MAX)?;
    let mut layers: BTreeMap<u32, Vec<Arc<ExternalHost>>> = BTreeMap::new();
    for record in &message.entries {
        layers.entry(record.layer).or_default().push(Arc::new(entry(record)?));
    }
    field::count("external_hosts.layer", layers.len(), LAYERS_MAX)?;
    Ok(layers.into_values().collect())
}

fn entry(record: &control::ExternalHost) -> Result<ExternalHost, WireError> {
    const HOSTS: &str = "external_hosts.hosts";
    const PORTS: &str = "external_hosts.ports";
    const ADDRESSES: &str = "external_hosts.addresses";
    field::count(HOSTS, record.hosts.len(), HOSTS_MAX)?;
    field::count(PORTS, record.ports.len(), PORTS_PER_SERVICE_MAX)?;
    field::count(ADDRESSES, record.addresses.len(), ADDRESSES_MAX)?;
    let host = |host: &String| host.parse().map_err(|_| WireError::Route { field: HOSTS, source: Invalid::Host });
    let port = |record: &control::ExternalPort| {
        Ok(ExternalPort {
            number: field::port(PORTS, record.number)?,
            target: field::port(PORTS, record.target)?,
            protocol: decode::protocol(PORTS, record.protocol)?,
            tls: record.tls.as_ref().map(server_tls::decode).transpose()?,
        })
    };
    Ok(ExternalHost {
        hosts: record.hosts.iter().map(host).collect::<Result<_, _>>()?,
        ports: record.ports.iter().map(port).collect::<Result<_, WireError>>()?,
        addresses: record
            .addresses
            .iter()
            .map(|address| field::address(ADDRESSES, address))
            .collect::<Result<_, _>>()?,
        clients: None,
    })
}
