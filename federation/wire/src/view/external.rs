//! The hosts outside the federation, and the limits on a workload's calls.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::rules::external::{
    ADDRESSES_MAX, EGRESS_HOSTS_MAX, ENTRIES_MAX, Egress, EgressHost, ExternalEndpoint, ExternalHost, ExternalHosts,
    ExternalPort, HOSTS_MAX, LAYERS_MAX,
};
use isthmus_model::rules::http::valid;
use isthmus_model::rules::subsets::SUBSETS_MAX;
use isthmus_model::service::PORTS_PER_SERVICE_MAX;
use isthmus_model::view::View;

use super::authorization::network;
use super::routes::{self, checked, host};
use super::{decode, encode, server_tls, traffic};
use crate::control;
use crate::error::WireError;
use crate::field;

const HOSTS: &str = "external_hosts.hosts";
const PORTS: &str = "external_hosts.ports";
const ADDRESSES: &str = "external_hosts.addresses";
const EGRESS: &str = "external_hosts.egress";

pub(super) fn encode(view: &View) -> control::ExternalHosts {
    // An entry of the client's namespace can also be in the layer for all namespaces; it is sent once.
    let mut seen = HashSet::new();
    let entries = view.outside.entries().filter(|(_, entry)| seen.insert(Arc::as_ptr(entry)));
    let egress_host = |one: &EgressHost| control::EgressHost {
        namespace: text(one.namespace.as_ref()),
        is_own: one.is_own,
        host: text(one.host.as_ref()),
        port: one.port.map_or(0, u32::from),
    };
    control::ExternalHosts {
        entries: entries.map(|(layer, entry)| entry_of(layer, entry)).collect(),
        egress: view.egress.as_deref().map(|Egress { registry_only, hosts }| control::Egress {
            registry_only: *registry_only,
            hosts: hosts.iter().map(egress_host).collect(),
        }),
    }
}

fn text(value: Option<&impl ToString>) -> String {
    value.map(ToString::to_string).unwrap_or_default()
}

fn entry_of(layer: usize, entry: &ExternalHost) -> control::ExternalHost {
    let ExternalHost {
        hosts,
        ports,
        endpoints,
        virtual_addresses,
        keeps_address,
        allow_loopback,
        namespace,
        routes,
        subsets,
        // A sidecar gets only the entries that its workload may use.
        clients: _,
    } = entry;

    let port = |port: &ExternalPort| control::ExternalPort {
        number: port.number.into(),
        target: port.target.into(),
        protocol: encode::protocol(port.protocol).into(),
        tls: port.tls.as_deref().map(server_tls::encode),
        traffic: port.traffic.as_deref().and_then(traffic::encode),
    };
    let endpoint = |ExternalEndpoint { address, ports }: &ExternalEndpoint| control::ExternalEndpoint {
        address: address.clone(),
        ports: ports.iter().map(|(called, own)| (u32::from(*called), u32::from(*own))).collect(),
    };
    let subsets = subsets.iter().map(|(name, subset)| control::ExternalSubset {
        name: name.to_string(),
        ports: subset.ports.iter().map(port).collect(),
        endpoints: subset.endpoints.iter().map(endpoint).collect(),
    });
    control::ExternalHost {
        layer: u32::try_from(layer).unwrap_or(u32::MAX),
        hosts: hosts.iter().map(ToString::to_string).collect(),
        ports: ports.iter().map(port).collect(),
        endpoints: endpoints.iter().map(endpoint).collect(),
        virtual_addresses: virtual_addresses.iter().map(ToString::to_string).collect(),
        keeps_address: *keeps_address,
        allow_loopback: *allow_loopback,
        namespace: text(namespace.as_ref()),
        routes: routes::encode(routes),
        subsets: subsets.collect(),
    }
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

pub(super) fn decode_egress(message: &control::ExternalHosts) -> Result<Option<Arc<Egress>>, WireError> {
    let Some(control::Egress { registry_only, hosts }) = &message.egress else { return Ok(None) };
    field::count(EGRESS, hosts.len(), EGRESS_HOSTS_MAX)?;
    let hosts = hosts.iter().map(|one| {
        Ok(EgressHost {
            namespace: decode::optional(&one.namespace, |text| field::name(EGRESS, text))?,
            is_own: one.is_own,
            host: decode::optional(&one.host, |text| host(EGRESS, text))?,
            port: Some(field::port(EGRESS, one.port)?).filter(|port| *port != 0),
        })
    });
    Ok(Some(Arc::new(Egress { registry_only: *registry_only, hosts: hosts.collect::<Result<_, WireError>>()? })))
}

fn entry(record: &control::ExternalHost) -> Result<ExternalHost, WireError> {
    field::count(HOSTS, record.hosts.len(), HOSTS_MAX)?;
    field::count(ADDRESSES, record.virtual_addresses.len(), ADDRESSES_MAX)?;
    field::count("external_hosts.subsets", record.subsets.len(), SUBSETS_MAX)?;
    let servers = servers(&record.ports, &record.endpoints)?;
    let subset = |one: &control::ExternalSubset| {
        Ok((field::name("external_hosts.subsets", &one.name)?, Arc::new(self::servers(&one.ports, &one.endpoints)?)))
    };
    Ok(ExternalHost {
        hosts: record.hosts.iter().map(|text| host(HOSTS, text)).collect::<Result<_, _>>()?,
        virtual_addresses: record
            .virtual_addresses
            .iter()
            .map(|text| network(ADDRESSES, text))
            .collect::<Result<_, _>>()?,
        keeps_address: record.keeps_address,
        allow_loopback: record.allow_loopback,
        namespace: decode::optional(&record.namespace, |text| field::name("external_hosts.namespace", text))?,
        routes: routes::decode(&record.routes)?,
        subsets: record.subsets.iter().map(subset).collect::<Result<_, WireError>>()?,
        ports: servers.ports,
        endpoints: servers.endpoints,
        clients: None,
    })
}

/// Returns an entry with only ports and endpoints.
fn servers(
    ports: &[control::ExternalPort],
    endpoints: &[control::ExternalEndpoint],
) -> Result<ExternalHost, WireError> {
    field::count(PORTS, ports.len(), PORTS_PER_SERVICE_MAX)?;
    field::count(ADDRESSES, endpoints.len(), ADDRESSES_MAX)?;
    let port = |record: &control::ExternalPort| {
        Ok(ExternalPort {
            number: field::port(PORTS, record.number)?,
            target: field::port(PORTS, record.target)?,
            protocol: decode::protocol(PORTS, record.protocol)?,
            tls: record.tls.as_ref().map(server_tls::decode).transpose()?,
            traffic: record.traffic.as_ref().map(|policy| traffic::decode(Some(policy))).transpose()?,
        })
    };
    let endpoint = |control::ExternalEndpoint { address, ports }: &control::ExternalEndpoint| {
        field::count(PORTS, ports.len(), PORTS_PER_SERVICE_MAX)?;
        if address.parse::<IpAddr>().is_err() {
            checked(ADDRESSES, valid::host(address))?;
        }
        let ports = ports.iter().map(|(called, own)| Ok((field::port(PORTS, *called)?, field::port(PORTS, *own)?)));
        let ports: BTreeMap<u16, u16> = ports.collect::<Result<_, WireError>>()?;
        Ok(ExternalEndpoint { address: address.clone(), ports: ports.into_iter().collect() })
    };
    Ok(ExternalHost {
        ports: ports.iter().map(port).collect::<Result<_, WireError>>()?,
        endpoints: endpoints.iter().map(endpoint).collect::<Result<_, WireError>>()?,
        ..ExternalHost::default()
    })
}
