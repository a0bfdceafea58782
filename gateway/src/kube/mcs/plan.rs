//! Computes the objects that a cluster should have for the federation's services. Pure.
//!
//! | object | namespace | purpose |
//! | --- | --- | --- |
//! | Service `i-…`, without selector | the gateways' | its ClusterIP is the service's clusterset address |
//! | EndpointSlice `i-…` | the gateways' | sends that address's traffic to the gateways, at a port that identifies the service |
//! | ServiceImport | the service's | announces the service to people and other software (KEP-1645) |
//! | EndpointSlices `isthmus-…` | the service's | announce its endpoints, one slice for each exporting cluster |
//! | EndpointSlice `i-…` | the service's | adds the gateways to a Service that fails over, for pods without a sidecar |
//!
//! A headless service has no address, and its slices have the addresses of its instances. An alias has only the first
//! two objects; those of another cluster's instance are named `i-pod-…`.
//!
//! A ClusterIP in the gateways' own namespace needs no permissions in other namespaces, and adds no environment
//! variables to the pods there. The gateways write the slice themselves, because the cluster's endpoint controller
//! writes only about 20 slices a second in total, and a gateway's restart changes one slice for every service.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::ops::RangeInclusive;
use std::sync::Arc;

use isthmus_config::kube::NAMESPACE;
use isthmus_identity::sha256;
use isthmus_model::catalog::{Import, Imports};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::exports::{Exports, ExportsByCluster};
use isthmus_model::registry::import::ImportedService;
use isthmus_model::service::ServicePort;
use isthmus_model::service::headless::NamedInstance;
use isthmus_model::view::AliasedInstance;
use serde_json::{Value, json};

use super::objects::{
    AddressTarget, Family, GatewaySlice, import_status, mcs_slice, port_name, service, service_import, slice_ports,
};

/// The gateways' ports for services, below Linux's ephemeral port range.
const PORTS: RangeInclusive<u16> = 16_384..=32_767;
/// The ports of OpenShift's machine config server, which it closes to pods.
const BLOCKED_PORTS: [u16; 2] = [22_623, 22_624];
/// The maximum number of remote instances that get a ClusterIP, and of their ports in total. The limits are a quarter
/// of a /20 (GKE's usual Service range) and a quarter of the ports that a gateway listens on.
pub(super) const INSTANCES_MAX: usize = 1_024;
const INSTANCE_PORTS_MAX: usize = 2_048;
/// The name prefix of the Services for remote instances.
pub(super) const INSTANCE_PREFIX: &str = "i-pod-";

/// An object's kind, namespace and name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct McsObjectKey {
    pub(super) kind: McsKind,
    pub(super) namespace: String,
    pub(super) name: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum McsKind {
    Service,
    EndpointSlice,
    ServiceImport,
}

/// An object's desired state.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DesiredObject {
    pub(super) object: Value,
    /// The value of its status subresource.
    pub(super) status: Option<Value>,
}

/// The ports that services have on the gateways.
#[derive(Debug, Default)]
pub(super) struct Assigned {
    ports: BTreeMap<(ServiceName, u16), u16>,
    /// The services and aliases of the last plan.
    wanted: BTreeSet<ServiceName>,
    last: u16,
    /// Whether the last plan left instances without an address.
    pub(super) is_over_limit: bool,
    /// The Service names of all instances that an export lists, whether ready or not.
    pub(super) listed_instances: BTreeSet<String>,
}

impl Assigned {
    /// Adopts the ports that the cluster's Services have, and forgets services that are not exported any more. If two
    /// leaders gave one port to two services, the second service gets another.
    fn adopt_existing_ports(&mut self, imports: &Imports) {
        let wanted = std::mem::take(&mut self.wanted);
        self.ports.retain(|(service, _), _| wanted.contains(service) && !imports.services.contains_key(service));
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
        self.wanted.insert(service.clone());
        let key = (service.clone(), port);
        if let Some(assigned) = self.ports.get(&key) {
            return Some(*assigned);
        }
        let taken: BTreeSet<u16> = self.ports.values().copied().chain(BLOCKED_PORTS).collect();
        let first = *PORTS.start();
        let end = *PORTS.end();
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
    /// The instances of other clusters that should have an address here.
    pub(super) aliased: Arc<[AliasedInstance]>,
}

/// A local Service to which the gateways are added as endpoints, so that its calls can go to other clusters.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct DivertedService {
    pub(super) ports: Vec<ServicePort>,
    /// Whether any calls should currently go to other clusters.
    pub(super) is_active: bool,
    /// Whether the gateways are listed as endpoints at all. Listing them on standby is optional, because Cilium up to
    /// 1.17 never lets a terminating endpoint become ready.
    pub(super) lists_gateways: bool,
}

/// The inputs from which the objects are derived.
#[derive(Clone, Copy)]
pub(super) struct PlanInputs<'a> {
    pub(super) exports: &'a Exports,
    pub(super) imports: &'a Imports,
    /// The gateways that accept connections.
    pub(super) gateways: &'a BTreeSet<IpAddr>,
    pub(super) headless: &'a BTreeMap<ServiceName, Headless>,
    pub(super) diverted: &'a BTreeMap<ServiceName, DivertedService>,
}

/// All objects that the cluster should have.
pub(super) fn desired_objects(known: PlanInputs<'_>, assigned: &mut Assigned) -> BTreeMap<McsObjectKey, DesiredObject> {
    let PlanInputs { exports, imports, .. } = known;
    assigned.adopt_existing_ports(imports);
    let mut objects = BTreeMap::new();
    let addressed = instances_within_limits(known.headless, assigned);
    let accepted =
        exports.iter().filter(|(name, _)| imports.namespaces.contains_key(&name.namespace) && !name.is_alias());
    assigned.listed_instances.clear();
    for (name, offers) in accepted {
        let imported = ImportedService::from_exports(offers);
        if imported.settings.headless {
            for (cluster, offer) in offers.iter() {
                let aliases = offer.export.instance_hostnames().map(|hostname| name.instance_alias(cluster, hostname));
                assigned.listed_instances.extend(aliases.map(|alias| instance_service_name(&alias)));
            }
            for instance in addressed.get(name).into_iter().flatten() {
                // Ignore a failure: the ServiceImport's status reports how many instances have no address.
                let _ =
                    add_address(&mut objects, (name, AddressTarget::Instance(instance)), &imported, known, assigned);
            }
            add_headless(
                &mut objects,
                name,
                offers,
                &imported,
                known.headless.get(name).unwrap_or(&Headless::default()),
            );
        } else {
            add_service(&mut objects, name, offers, &imported, known, assigned);
            add_aliases(&mut objects, name, offers, &imported, known, assigned);
        }
    }
    objects
}

/// Returns the instances that get an address. They are chosen round-robin across services, so that a large service
/// cannot starve a small one.
fn instances_within_limits<'a>(
    headless: &'a BTreeMap<ServiceName, Headless>,
    assigned: &mut Assigned,
) -> BTreeMap<&'a ServiceName, Vec<&'a AliasedInstance>> {
    let mut queue = Vec::new();
    for (name, Headless { aliased, .. }) in headless {
        let mut own: Vec<&AliasedInstance> = aliased.iter().filter(|instance| !instance.ports.is_empty()).collect();
        own.sort_by_key(|instance| instance.vip.is_none());
        queue.extend(own.into_iter().enumerate().map(|(turn, instance)| (turn, name, instance)));
    }
    queue.sort_by_key(|(turn, _, instance)| (*turn, instance.vip.is_none()));
    let mut addressed = BTreeMap::<_, Vec<_>>::new();
    let mut ports = 0;
    for (_, name, instance) in queue.iter().take(INSTANCES_MAX) {
        ports += instance.ports.len();
        if ports <= INSTANCE_PORTS_MAX {
            addressed.entry(*name).or_default().push(*instance);
        }
    }
    assigned.is_over_limit = queue.len() > INSTANCES_MAX || ports > INSTANCE_PORTS_MAX;
    addressed
}

fn add_object(
    objects: &mut BTreeMap<McsObjectKey, DesiredObject>,
    kind: McsKind,
    namespace: &str,
    name: String,
    object: Value,
) {
    let place = McsObjectKey { kind, namespace: namespace.to_owned(), name };
    objects.insert(place, DesiredObject { object, status: None });
}

fn add_import(objects: &mut BTreeMap<McsObjectKey, DesiredObject>, name: &ServiceName, object: Value, status: Value) {
    let namespace = name.namespace.to_string();
    let name = name.name.to_string();
    let place = McsObjectKey { kind: McsKind::ServiceImport, namespace, name };
    objects.insert(place, DesiredObject { object, status: Some(status) });
}

/// None of a service's ports could be assigned a gateway port.
struct NoPorts;

/// Adds the objects that give a service or one of its aliases an address. Returns the import once Kubernetes has
/// assigned its ClusterIP.
fn add_address<'a>(
    objects: &mut BTreeMap<McsObjectKey, DesiredObject>,
    (of, meant): (&ServiceName, AddressTarget<'_>),
    imported: &ImportedService,
    PlanInputs { imports, gateways, .. }: PlanInputs<'a>,
    assigned: &mut Assigned,
) -> Result<Option<&'a Import>, NoPorts> {
    let name = &meant.import_name(of);
    let (derived, ports): (_, Vec<u16>) = match meant {
        AddressTarget::Instance(instance) => (instance_service_name(name), instance.ports.iter().copied().collect()),
        AddressTarget::Service | AddressTarget::Alias(_) => {
            (derived_name(name), imported.ports.iter().map(|port| port.port).collect())
        }
    };
    let numbered: BTreeMap<u16, u16> =
        ports.into_iter().filter_map(|port| Some((port, assigned.port(name, port)?))).collect();
    if numbered.is_empty() {
        return Err(NoPorts);
    }
    add_object(
        objects,
        McsKind::Service,
        NAMESPACE,
        derived.clone(),
        service(of, meant, &derived, &numbered, imported),
    );
    let Some(import) = imports.services.get(name).filter(|import| !import.addresses.is_empty()) else {
        return Ok(None);
    };
    let ports = import.ports.iter().map(|(port, assigned)| (port_name(*port), *assigned)).collect();
    add_slices(
        objects,
        &GatewaySlice { namespace: NAMESPACE, service: &derived, ports, is_ready: true },
        &derived,
        gateways,
    );
    Ok(Some(import))
}

fn add_slices(
    objects: &mut BTreeMap<McsObjectKey, DesiredObject>,
    slice: &GatewaySlice<'_>,
    prefix: &str,
    gateways: &BTreeSet<IpAddr>,
) {
    for family in Family::of_all(gateways) {
        let name = format!("{prefix}-{}", family.short());
        let object = slice.to_manifest(&name, family, gateways);
        add_object(objects, McsKind::EndpointSlice, slice.namespace, name, object);
    }
}

/// Adds an address for each cluster-specific name of a service. If the Service is diverted, also adds the gateways as
/// its endpoints.
fn add_aliases(
    objects: &mut BTreeMap<McsObjectKey, DesiredObject>,
    name: &ServiceName,
    offers: &ExportsByCluster,
    imported: &ImportedService,
    known: PlanInputs<'_>,
    assigned: &mut Assigned,
) {
    let mut add_alias = |objects: &mut _, cluster| {
        add_address(objects, (name, AddressTarget::Alias(cluster)), imported, known, assigned).ok()?
    };
    for (cluster, _) in offers.iter().filter(|(_, offer)| offer.export.has_cluster_name()) {
        add_alias(objects, Some(cluster));
    }
    let Some(DivertedService { ports, is_active, lists_gateways }) = known.diverted.get(name) else {
        return;
    };
    let Some(import) = add_alias(objects, None) else { return };
    let named = |port: &ServicePort| {
        Some((port.name.as_ref().map(ToString::to_string).unwrap_or_default(), *import.ports.get(&port.port)?))
    };
    let namespace = name.namespace.as_str();
    let service = name.name.as_str();
    let ports = ports.iter().filter_map(named).collect();
    let none = BTreeSet::new();
    add_slices(
        objects,
        &GatewaySlice { namespace, service, ports, is_ready: *is_active },
        &derived_name(name),
        if *lists_gateways { known.gateways } else { &none },
    );
}

/// Adds the objects of a service with an address.
fn add_service(
    objects: &mut BTreeMap<McsObjectKey, DesiredObject>,
    name: &ServiceName,
    offers: &ExportsByCluster,
    imported: &ImportedService,
    known: PlanInputs<'_>,
    assigned: &mut Assigned,
) {
    let import = match add_address(objects, (name, AddressTarget::Service), imported, known, assigned) {
        Ok(Some(import)) => import,
        // The other objects need the Service's ClusterIP, so they wait until it is assigned.
        Ok(None) => return,
        Err(NoPorts) => {
            let reason = if imported.ports.is_empty() { "NoTcpPorts" } else { "PortsExhausted" };
            let status = import_status(
                offers,
                Err((
                    reason,
                    "the service has no address, because it has no TCP port or the gateway has no free port for it",
                )),
            );
            return add_import(objects, name, service_import(name, imported, &[], &[]), status);
        }
    };
    let families: Vec<Family> = import.addresses.iter().map(Family::of).collect();
    let object = service_import(name, imported, &import.addresses, &families);
    add_import(objects, name, object, import_status(offers, Ok(String::new())));
    for (cluster, _) in offers.iter() {
        for address in &import.addresses {
            let slice_name = format!("isthmus-{}", short_hash(&format!("{name} {cluster} {address}")));
            let endpoints = vec![json!({ "addresses": [address], "conditions": { "ready": true } })];
            let ports = slice_ports(&imported.ports, |port| port);
            let slice = mcs_slice(name, cluster, &slice_name, Family::of(address), endpoints, ports);
            add_object(objects, McsKind::EndpointSlice, name.namespace.as_str(), slice_name, slice);
        }
    }
}

/// Adds the objects of a headless service.
fn add_headless(
    objects: &mut BTreeMap<McsObjectKey, DesiredObject>,
    name: &ServiceName,
    offers: &ExportsByCluster,
    imported: &ImportedService,
    headless: &Headless,
) {
    let addresses = headless.instances.values().flatten().map(|instance| instance.address).collect();
    let families: Vec<Family> = Family::of_all(&addresses).into_iter().collect();
    let waiting = headless.aliased.iter().filter(|instance| instance.vip.is_none()).count();
    let hidden = match headless.hidden {
        0 if waiting > 0 => format!("{waiting} instances of other clusters have no address here"),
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
            add_object(objects, McsKind::EndpointSlice, name.namespace.as_str(), slice_name, slice);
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

/// The name of the Service that gives an instance's alias its address.
fn instance_service_name(alias: &ServiceName) -> String {
    format!("{INSTANCE_PREFIX}{}", short_hash(&alias.to_string()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn address_limit_is_fair_to_small_services_and_keeps_existing_addresses() {
        let service = |count: usize, ports: u16, addressed_from: usize| {
            let instance = |number| AliasedInstance {
                cluster: "us-west".parse().expect("valid"),
                hostname: format!("pod-{number}").parse().expect("valid"),
                ports: (1..=ports).collect(),
                vip: (number >= addressed_from).then_some([10, 0, 0, 1].into()),
            };
            Headless { aliased: (0..count).map(instance).collect(), ..Headless::default() }
        };
        let [large, small] = ["shop/a", "shop/db"].map(|name| name.parse::<ServiceName>().expect("valid"));
        for (ports, expected) in [(1, INSTANCES_MAX - 3), (4, (INSTANCE_PORTS_MAX - 6) / 4)] {
            let headless =
                BTreeMap::from([(large.clone(), service(2_000, ports, 900)), (small.clone(), service(3, 2, 3))]);
            let mut assigned = Assigned::default();
            let addressed = instances_within_limits(&headless, &mut assigned);
            assert_eq!((addressed[&large].len(), addressed[&small].len(), assigned.is_over_limit), (expected, 3, true));
            assert!(addressed[&large].iter().all(|instance| instance.vip.is_some()));
        }
    }
}
