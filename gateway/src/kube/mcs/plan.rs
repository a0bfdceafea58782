//! Computes the objects that a cluster should have for the federation's services. Pure.
//!
//! | object | namespace | purpose |
//! | --- | --- | --- |
//! | Service `i-…`, without selector | the gateways' | its ClusterIP is the service's clusterset address |
//! | EndpointSlice `i-…` | the gateways' | sends that address's traffic to the gateways, at a port that identifies the service |
//! | ServiceImport | the service's | announces the service to people and other software (KEP-1645) |
//! | EndpointSlices `isthmus-…` | the service's | announce its endpoints, one slice for each exporting cluster |
//!
//! A headless service has only the last two, and its slices have the addresses of its instances.
//!
//! A ClusterIP in the gateways' own namespace needs no permissions in other namespaces, and adds no environment
//! variables to the pods there. The gateways write the slice themselves, because the cluster's endpoint controller
//! writes only about 20 slices a second in total, and a gateway's restart changes one slice for every service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;

use isthmus_config::kube::NAMESPACE;
use isthmus_identity::sha256;
use isthmus_model::catalog::Imports;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::exports::{Exports, Offers};
use isthmus_model::registry::import::ImportedService;
use isthmus_model::service::headless::NamedInstance;
use serde_json::{Value, json};

use super::objects::{Family, gateway_slice, import_status, mcs_slice, service, service_import, slice_ports};

/// The gateways' ports for services, below Linux's ephemeral port range.
const PORTS: RangeInclusive<u16> = 16_384..=32_767;

/// An object's kind, namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Place {
    pub(super) kind: Kind,
    pub(super) namespace: String,
    pub(super) name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Kind {
    Service,
    EndpointSlice,
    ServiceImport,
}

/// An object's desired state.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Wanted {
    pub(super) object: Value,
    /// The value of its status subresource.
    pub(super) status: Option<Value>,
}

/// The ports that services have on the gateways.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    ports: BTreeMap<(ServiceName, u16), u16>,
    last: u16,
}

impl Assigned {
    /// Adopts the ports that the cluster's Services have, and forgets services that are not exported any more. If two
    /// leaders gave one port to two services, the second service gets another.
    fn learn(&mut self, imports: &Imports, exports: &Exports) {
        self.ports.retain(|(service, _), _| exports.contains_key(service) && !imports.services.contains_key(service));
        let mut taken: BTreeSet<u16> = self.ports.values().copied().collect();
        for (name, import) in &imports.services {
            for (port, assigned) in import.ports.iter().filter(|(_, assigned)| PORTS.contains(assigned)) {
                if taken.insert(*assigned) {
                    self.ports.insert((name.clone(), *port), *assigned);
                }
            }
        }
        self.last = self.last.max(taken.last().copied().unwrap_or(0));
    }

    /// Returns the gateways' port for a service port. Ports are assigned in turn, so that none is reused soon. `None`
    /// if all are taken.
    fn port(&mut self, service: &ServiceName, port: u16) -> Option<u16> {
        let key = (service.clone(), port);
        if let Some(assigned) = self.ports.get(&key) {
            return Some(*assigned);
        }
        let taken: BTreeSet<u16> = self.ports.values().copied().collect();
        let (first, end) = (*PORTS.start(), *PORTS.end());
        let next = self.last.saturating_add(1).max(first);
        let free = (next..=end).chain(first..next).find(|port| !taken.contains(port))?;
        self.last = free;
        self.ports.insert(key, free);
        Some(free)
    }
}

/// The instances of a headless service that can be told apart by their addresses.
#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Headless {
    pub(super) instances: BTreeMap<ClusterName, Vec<NamedInstance>>,
    /// The number of instances that are omitted because this cluster uses their address too.
    pub(super) hidden: usize,
}

/// The inputs from which the objects are derived.
#[derive(Clone, Copy)]
pub(super) struct PlanInputs<'a> {
    pub(super) exports: &'a Exports,
    pub(super) imports: &'a Imports,
    /// The gateways that accept connections.
    pub(super) gateways: &'a BTreeSet<IpAddr>,
    pub(super) headless: &'a BTreeMap<ServiceName, Headless>,
}

/// All objects that the cluster should have.
pub(super) fn objects(known: PlanInputs<'_>, assigned: &mut Assigned) -> BTreeMap<Place, Wanted> {
    let PlanInputs { exports, imports, .. } = known;
    assigned.learn(imports, exports);
    let mut objects = BTreeMap::new();
    let accepted = exports.iter().filter(|(name, _)| imports.namespaces.contains_key(&name.namespace));
    for (name, offers) in accepted {
        let imported = ImportedService::from_exports(offers);
        if imported.settings.headless {
            add_headless(
                &mut objects,
                name,
                offers,
                &imported,
                known.headless.get(name).unwrap_or(&Headless::default()),
            );
        } else {
            add_service(&mut objects, name, offers, &imported, known, assigned);
        }
    }
    objects
}

fn add(objects: &mut BTreeMap<Place, Wanted>, kind: Kind, namespace: &str, name: String, object: Value) {
    let place = Place { kind, namespace: namespace.to_owned(), name };
    objects.insert(place, Wanted { object, status: None });
}

fn add_import(objects: &mut BTreeMap<Place, Wanted>, name: &ServiceName, object: Value, status: Value) {
    let (namespace, name) = (name.namespace.to_string(), name.name.to_string());
    let place = Place { kind: Kind::ServiceImport, namespace, name };
    objects.insert(place, Wanted { object, status: Some(status) });
}

/// The objects of a service with an address.
fn add_service(
    objects: &mut BTreeMap<Place, Wanted>,
    name: &ServiceName,
    offers: &Offers,
    imported: &ImportedService,
    PlanInputs { imports, gateways, .. }: PlanInputs<'_>,
    assigned: &mut Assigned,
) {
    let derived = derived_name(name);
    let ports = imported.ports.iter();
    let numbered: BTreeMap<u16, u16> =
        ports.filter_map(|port| Some((port.port, assigned.port(name, port.port)?))).collect();
    if numbered.is_empty() {
        let reason = if imported.ports.is_empty() { "NoTcpPorts" } else { "PortsExhausted" };
        let status = import_status(offers, Err((reason, "the service has no address: only TCP ports have one")));
        return add_import(objects, name, service_import(name, imported, &[], &[]), status);
    }
    let service = service(name, &derived, &numbered, imported);
    add(objects, Kind::Service, NAMESPACE, derived.clone(), service);
    // The other objects need the Service's ClusterIP, so they wait until it is assigned.
    let Some(import) = imports.services.get(name).filter(|import| !import.addresses.is_empty()) else { return };
    for family in Family::of_all(gateways) {
        let slice_name = format!("{derived}-{}", family.short());
        let slice = gateway_slice(&derived, &slice_name, family, gateways, import);
        add(objects, Kind::EndpointSlice, NAMESPACE, slice_name, slice);
    }
    let families: Vec<Family> = import.addresses.iter().map(Family::of).collect();
    let object = service_import(name, imported, &import.addresses, &families);
    add_import(objects, name, object, import_status(offers, Ok(String::new())));
    for (cluster, _) in offers.iter() {
        for address in &import.addresses {
            let slice_name = format!("isthmus-{}", short_hash(&format!("{name} {cluster} {address}")));
            let endpoints = vec![json!({ "addresses": [address], "conditions": { "ready": true } })];
            let ports = slice_ports(&imported.ports, |port| port);
            let slice = mcs_slice(name, cluster, &slice_name, Family::of(address), endpoints, ports);
            add(objects, Kind::EndpointSlice, name.namespace.as_str(), slice_name, slice);
        }
    }
}

/// Adds the objects of a headless service.
fn add_headless(
    objects: &mut BTreeMap<Place, Wanted>,
    name: &ServiceName,
    offers: &Offers,
    imported: &ImportedService,
    headless: &Headless,
) {
    let addresses = headless.instances.values().flatten().map(|instance| instance.address).collect();
    let families: Vec<Family> = Family::of_all(&addresses).into_iter().collect();
    let hidden = match headless.hidden {
        0 => String::new(),
        hidden => format!("{hidden} instances of other clusters are left out: this cluster uses their addresses too"),
    };
    add_import(objects, name, service_import(name, imported, &[], &families), import_status(offers, Ok(hidden)));
    for (cluster, instances) in &headless.instances {
        for family in &families {
            let of_family: Vec<&NamedInstance> =
                instances.iter().filter(|instance| Family::of(&instance.address) == *family).collect();
            let Some(first) = of_family.first() else { continue };
            // All endpoints of a slice share its ports, so the first instance's are used.
            let ports = slice_ports(&imported.ports, |port| first.ports.get(&port).copied().unwrap_or(port));
            let slice_name = format!("isthmus-{}", short_hash(&format!("{name} {cluster} {}", family.short())));
            let endpoints = of_family.iter().map(|instance| {
                json!({
                    "addresses": [instance.address],
                    "hostname": instance.hostname,
                    "conditions": { "ready": true },
                })
            });
            let slice = mcs_slice(name, cluster, &slice_name, *family, endpoints.collect(), ports);
            add(objects, Kind::EndpointSlice, name.namespace.as_str(), slice_name, slice);
        }
    }
}

fn short_hash(text: &str) -> String {
    sha256(text.as_bytes()).to_string().chars().take(16).collect()
}

/// The name of the Service that gives a service its address.
fn derived_name(service: &ServiceName) -> String {
    format!("i-{}", short_hash(&service.to_string()))
}
