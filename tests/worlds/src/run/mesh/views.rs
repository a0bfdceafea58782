//! Each region's gateway: it probes its instances, reports to the other gateways, and builds its view with the model's
//! own builder.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;

use isthmus_decision::endpoint::Roster;
use isthmus_model::fixture;
use isthmus_model::health::{PeerHealth, Reach};
use isthmus_model::name::ServiceName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::token::TokenId;
use isthmus_model::service::{AppProtocol, Endpoint, Export, LocalService, ServicePort};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Builder, Service, Site, ViewSources};

use super::{CLUSTERS, MeshEvent};
use crate::run::Run;
use crate::world::{REGION_NAMES, World};

pub(super) const PORT: u16 = 80;
const SIDECAR_PORT: u16 = 15_006;
/// The period of a gateway's probes, and the time in which it gives up on a silent machine: four probes that time out.
const PROBE_INTERVAL: f64 = 0.5;
const SILENCE_NOTICED_AFTER: f64 = 4.0;
/// The time that a report takes beyond the network's.
const REPORT_DELAY: f64 = 0.02;

pub(super) struct Gateway {
    sources: ViewSources,
    builder: Builder,
    /// The services of the current view.
    pub(super) services: Vec<Arc<Service>>,
}

/// The address of an instance. It has the instance's number.
fn address_of(instance: usize) -> IpAddr {
    Ipv4Addr::from(0x0A00_0000 + instance as u32).into()
}

pub(super) fn instance_at(address: IpAddr) -> usize {
    let IpAddr::V4(address) = address else { unreachable!("instances have addresses of IPv4") };
    (address.to_bits() - 0x0A00_0000) as usize
}

pub(super) fn sidecar_address(instance: usize) -> SocketAddr {
    SocketAddr::new(address_of(instance), SIDECAR_PORT)
}

fn node_of(region: usize) -> NodeId {
    fixture::FOUNDER + region as NodeId
}

fn service_name(service: usize) -> ServiceName {
    format!("shop/service-{service}").parse().expect("a valid name")
}

fn ports(world: &World, service: usize) -> Vec<ServicePort> {
    let protocol = if world.services[service].pool.is_some() { AppProtocol::Tcp } else { AppProtocol::Http };
    vec![ServicePort { name: None, port: PORT, protocol }]
}

/// Returns a registry in which each region is a cluster that exports all services.
fn registry(world: &World) -> Registry {
    let mut registry = Registry::default();
    let mut apply = |origin: usize, command| {
        let entry = RegistryEntry::new(CLUSTERS[origin].clone(), UnixMillis(1), command);
        registry.apply(&entry).expect("a legal command");
    };

    for (region, name) in REGION_NAMES.iter().enumerate().take(world.regions.len()) {
        let key = region as u8 + 1;
        let newcomer = fixture::introduction(name, "gw-1", name, key);
        if region == 0 {
            apply(0, fixture::found("acme.mesh".parse().expect("a valid domain"), newcomer));
        } else {
            let id = TokenId::from_random([key; 8]);
            let secret_hash = Digest([0; 32]);
            let grant = fixture::join(name);
            let gateway = newcomer.gateway.clone();
            let root = Digest([fixture::ROOT; 32]);
            apply(
                0,
                Command::MintToken {
                    id: id.clone(),
                    secret_hash,
                    grant,
                    expires_at: UnixMillis(u64::MAX),
                    gateway,
                    root,
                },
            );
            apply(0, Command::RedeemToken { id, secret_hash, newcomer, from: None });
            apply(0, fixture::issue(node_of(region), key, fixture::ROOT));
        }

        for service in 0..world.services.len() {
            let export = Export { ports: ports(world, service), terminated: true, ..Export::default() };
            apply(region, Command::SetExport { service: service_name(service), export });
        }
    }
    registry
}

/// Returns the sources of a gateway with the default settings, which has no services and has heard of no peer.
fn view_sources(site: Site, registry: Arc<Registry>) -> ViewSources {
    ViewSources {
        site: Arc::new(site),
        registry,
        catalog: Arc::default(),
        peers: Arc::default(),
        targets: Arc::default(),
        health: Arc::default(),
        history: Default::default(),
        vip_range: None,
        ingress: None,
        health_path: None,
        pod_networks: Arc::default(),
        has_flat_network: false,
        has_brownout_failover: true,
        has_overload_protection: true,
        residency: Arc::default(),
        forwarders: Arc::default(),
        agreement: Default::default(),
        shut_out: None,
        silences: Arc::default(),
    }
}

impl Run<'_> {
    pub(super) fn start_gateways(&mut self) {
        let registry = Arc::new(registry(self.world));
        let regions = 0..self.world.regions.len();
        for region in regions.clone() {
            let site = Site {
                federation: "acme.mesh".parse().expect("a valid domain"),
                cluster: CLUSTERS[region].clone(),
                locality: REGION_NAMES[region].parse().expect("a letter is a region's name"),
            };
            let sources = view_sources(site, registry.clone());
            self.mesh.gateways.push(Gateway { builder: Builder::new(sources.clone()), sources, services: Vec::new() });
            (0..self.world.services.len()).for_each(|service| self.list_instances(region, service));
            self.publish_view(region);
        }

        for from in regions.clone() {
            regions.clone().filter(|to| *to != from).for_each(|to| self.receive_report(from, to));
        }
    }

    /// Lets the gateway of an instance learn of a change by its next probe.
    pub(in crate::run) fn gateway_notices(&mut self, instance: usize) {
        if self.has_mesh() {
            let is_silent = self.instances[instance].is_silent;
            let delay = if is_silent { SILENCE_NOTICED_AFTER } else { PROBE_INTERVAL - self.now % PROBE_INTERVAL };
            self.mesh_event(delay, MeshEvent::Probe(instance));
        }
    }

    pub(super) fn probe(&mut self, number: usize) {
        let instance = &self.instances[number];
        let region = instance.region;
        let service = instance.service;

        // Gateways probe sidecars and HTTP ports, but no databases.
        let is_http = self.world.services[service].pool.is_none();
        let has_sidecar = self.world.regions[region].servers_have_sidecars;
        let probed = [
            (sidecar_address(number), has_sidecar && instance.is_silent),
            (SocketAddr::new(address_of(number), PORT), is_http && !instance.is_listening),
        ];
        let unresponsive = &mut Arc::make_mut(&mut self.mesh.gateways[region].sources.health).unresponsive;
        for (address, has_failed) in probed {
            if has_failed {
                unresponsive.insert(address);
            } else {
                unresponsive.remove(&address);
            }
        }

        self.list_instances(region, service);
        if self.publish_view(region) {
            for other in (0..self.world.regions.len()).filter(|other| *other != region) {
                let delay = REPORT_DELAY + self.world.round_trips[region][other] / 2.0;
                self.mesh_event(delay, MeshEvent::Report(region, other));
            }
        }
    }

    /// Writes the listed instances of `service` into the catalog of `region`.
    fn list_instances(&mut self, region: usize, service: usize) {
        let endpoint = |instance| Endpoint {
            address: address_of(instance),
            ports: BTreeMap::from([(PORT, PORT)]),
            sidecar_port: self.world.regions[region].servers_have_sidecars.then_some(SIDECAR_PORT),
            workload: "shop/server".parse().expect("a valid name"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let listed = self.deployments[service][region].clone().filter(|instance| self.instances[*instance].is_listed);
        let endpoints = listed.map(endpoint).collect();
        let local =
            LocalService { ports: ports(self.world, service), endpoints, exported: true, ..LocalService::default() };

        let catalog = &mut self.mesh.gateways[region].sources.catalog;
        if catalog.services.get(&service_name(service)) != Some(&local) {
            Arc::make_mut(catalog).services.insert(service_name(service), local);
        }
    }

    pub(super) fn receive_report(&mut self, from: usize, to: usize) {
        let view = self.mesh.gateways[from].builder.view();
        let report = PeerHealth {
            reach: Reach::Up,
            heard_at: Some(UnixMillis(1)),
            services: view.offered.clone(),
            sidecars: view.offered_sidecars.clone(),
            servers: view.offered_servers.clone(),
            round_trip: Some(std::time::Duration::from_secs_f64(self.world.round_trips[from][to])),
            ..PeerHealth::default()
        };
        Arc::make_mut(&mut self.mesh.gateways[to].sources.peers).insert(node_of(from), report);
        self.publish_view(to);
    }

    /// Builds the next view of `region`, and gives it to its proxies. Returns whether it has changed.
    fn publish_view(&mut self, region: usize) -> bool {
        let now = self.mesh.instant(self.now);
        let gateway = &mut self.mesh.gateways[region];
        let mut history = gateway.sources.history.clone();
        history.record(None, &gateway.sources, UnixMillis((self.now * 1e3) as u64));
        gateway.sources.history = history;
        let Some(view) = gateway.builder.build_if_changed(gateway.sources.clone()) else { return false };

        let services = (0..self.world.services.len()).map(|service| view.services[&service_name(service)].clone());
        let before = std::mem::replace(&mut gateway.services, services.collect());
        for proxy in self.mesh.proxies.iter_mut().filter(|proxy| proxy.region == region) {
            let service = &gateway.services[proxy.service];
            if !Arc::ptr_eq(service, &before[proxy.service]) {
                proxy.balancer.note_version(service, now);
                proxy.balancer.remove_departed(Some(&Roster::of(service)), now);
            }
        }
        true
    }
}
