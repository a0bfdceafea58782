//! Views built from a registry of three clusters, seen from `us-east`.

mod balancing;
mod direct;
mod incremental;
mod instances;
mod open_calls;
mod probes;
mod residency;
mod saved_catalogs;
mod servers;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use ipnet::IpNet;
use isthmus_decision::plan::{UpstreamKey, plan};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::fixture::{self, ROOT, introduction};
use isthmus_model::health::Reach;
use isthmus_model::health::ReplicaFreshness;
use isthmus_model::health::{LocalHealth, PeerHealth, PeerTable};
use isthmus_model::name::locality::Proximity;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::Introduction;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::outcome::Outcome;
use isthmus_model::registry::token::{Grant, TokenId};
use isthmus_model::rules::authorization::AuthorizationPolicy;
use isthmus_model::rules::http::RouteTable;
use isthmus_model::rules::residency::DataResidency;
use isthmus_model::service::headless::{NamedInstance, NamedInstances};
use isthmus_model::service::selection::Selection;
use isthmus_model::service::selection::{SidecarGroups, SidecarId};
use isthmus_model::service::{
    AppProtocol, Endpoint, Export, ExportedOptions, HealthCheck, LocalService, PORTS_PER_SERVICE_MAX, TunnelRules,
};
use isthmus_model::service::{Capacity, ServicePort};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::*;

const NEVER: UnixMillis = UnixMillis(u64::MAX);

/// Owned copies of all sources of a view.
struct World {
    site: Arc<Site>,
    registry: Registry,
    catalog: LocalCatalog,
    peers: PeerTable,
    health: LocalHealth,
    vip_range: Option<IpNet>,
    agreement: ReplicaFreshness,
    residency: Arc<DataResidency>,
    clock: u64,
}

fn cluster(name: &str) -> ClusterName {
    name.parse().expect("a cluster name")
}

fn service(name: &str) -> ServiceName {
    name.parse().expect("a service name")
}

fn port(number: u16, protocol: AppProtocol, name: &str) -> ServicePort {
    ServicePort { name: Some(name.parse().expect("a label")), port: number, protocol }
}

fn export(ports: &[ServicePort]) -> Export {
    Export {
        ports: ports.to_vec(),
        identities: BTreeSet::from(["shop/reviews".parse().expect("a workload")]),
        ..Export::default()
    }
}

fn http() -> Export {
    export(&[port(9080, AppProtocol::Http, "http")])
}

fn endpoint(host: u8) -> Endpoint {
    Endpoint {
        address: [127, 0, 11, host].into(),
        ports: BTreeMap::from([(9080, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/reviews".parse().expect("a workload"),
        ready: true,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    }
}

impl World {
    fn new() -> Self {
        let founder = introduction("us-east", "gw-1", "us-east-1/a", 1);
        let site = Site {
            federation: "acme.mesh".parse().expect("a domain"),
            cluster: founder.cluster.clone(),
            locality: founder.locality.clone(),
        };
        let mut world = Self {
            site: Arc::new(site),
            registry: Registry::default(),
            catalog: LocalCatalog::default(),
            peers: PeerTable::new(),
            health: LocalHealth::default(),
            vip_range: Some("127.11.0.0/16".parse().expect("a range")),
            agreement: ReplicaFreshness::default(),
            residency: Arc::default(),
            clock: 0,
        };
        let federation = world.site.federation.clone();
        world.apply("us-east", fixture::found(federation, founder));
        world
    }

    fn apply(&mut self, origin: &str, command: Command) -> Outcome {
        self.clock += 1;
        let entry = RegistryEntry::new(cluster(origin), UnixMillis(self.clock), command);
        self.registry.apply(&entry).expect("a legal command")
    }

    fn join(&mut self, newcomer: Introduction) -> NodeId {
        self.join_with(fixture::join(newcomer.cluster.as_str()), newcomer)
    }

    fn join_with(&mut self, grant: Grant, newcomer: Introduction) -> NodeId {
        let key = newcomer.requests.gateway_key.0[0];
        let id = TokenId::from_random([key; 8]);
        let secret_hash = Digest([0; 32]);
        let gateway = newcomer.gateway.clone();
        self.apply(
            "us-east",
            Command::MintToken {
                id: id.clone(),
                secret_hash,
                grant,
                expires_at: NEVER,
                gateway,
                root: Digest([ROOT; 32]),
            },
        );
        match self.apply("us-east", Command::RedeemToken { id, secret_hash, newcomer, from: None }) {
            Outcome::Admitted { node } => {
                self.apply("us-east", fixture::issue(node, key, ROOT));
                node
            }
            other => unreachable!("a redemption admits: {other:?}"),
        }
    }

    fn export(&mut self, origin: &str, name: &str, export: Export) {
        self.apply(origin, Command::SetExport { service: service(name), export });
    }

    fn runs(&mut self, name: &str, exported: bool, endpoints: &[Endpoint]) {
        let ports = vec![port(9080, AppProtocol::Http, "http")];
        let local = LocalService { ports, endpoints: endpoints.into(), exported, ..LocalService::default() };
        self.catalog.services.insert(service(name), local);
    }

    fn hears(&mut self, node: NodeId, reach: Reach, name: &str, ready: u32, total: u32) {
        let peer = self.peers.entry(node).or_default();
        peer.reach = reach;
        peer.heard_at = Some(UnixMillis(1));
        peer.services.insert(service(name), Capacity { ready, total });
    }

    fn sources(&self) -> ViewSources {
        ViewSources {
            site: self.site.clone(),
            registry: Arc::new(self.registry.clone()),
            catalog: Arc::new(self.catalog.clone()),
            peers: Arc::new(self.peers.clone()),
            health: Arc::new(self.health.clone()),
            history: Default::default(),
            vip_range: self.vip_range,
            ingress: Some("public".into()),
            pod_networks: Arc::new([("127.0.11.0/24".parse().expect("a network"), cluster("us-west"))]),
            has_flat_network: false,
            has_brownout_failover: true,
            has_overload_protection: true,
            health_path: None,
            residency: self.residency.clone(),
            shut_out: None,
            silences: Default::default(),
            forwarders: Arc::default(),
            agreement: self.agreement.clone(),
            targets: Default::default(),
        }
    }

    fn build(&self) -> View {
        self.sources().build(7)
    }
}

fn service_of(view: &View, name: &str) -> Arc<Service> {
    view.services.get(&service(name)).expect("in the view").clone()
}

#[test]
fn remotes_are_sorted_by_proximity_and_then_by_name() {
    let mut world = World::new();
    for (name, locality, key) in [
        ("a-far", "eu-1/a", 2),
        ("b-region", "us-east-1/b", 3),
        ("d-zone", "us-east-1/a", 4),
        ("c-zone", "us-east-1/a", 5),
    ] {
        world.join(introduction(name, "gw-1", locality, key));
        world.export(name, "shop/reviews", http());
    }
    let reviews = service_of(&world.build(), "shop/reviews");
    let order: Vec<&str> = reviews.remotes.iter().map(|remote| remote.cluster.name.as_str()).collect();
    assert_eq!(order, ["c-zone", "d-zone", "b-region", "a-far"]);
    assert_eq!(reviews.remotes[0].cluster.proximity, Proximity::SameZone);
    assert_eq!(reviews.remotes[3].cluster.proximity, Proximity::OtherRegion);
}

#[test]
fn ports_of_all_exports_are_merged_and_the_oldest_wins_a_conflict() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    // The younger export comes from the cluster whose name sorts first.
    world.export("us-west", "shop/reviews", export(&[port(80, AppProtocol::Http, "web")]));
    let younger = [port(80, AppProtocol::Tcp, "raw"), port(70, AppProtocol::Tcp, "old")];
    world.export("us-east", "shop/reviews", export(&younger));
    let reviews = service_of(&world.build(), "shop/reviews");
    assert_eq!(reviews.ports, [port(70, AppProtocol::Tcp, "old"), port(80, AppProtocol::Http, "web")]);
    assert_eq!(reviews.remotes[0].ports, [80], "a backend has the ports that it offers itself");
}

/// Per-request checks do not run on a TCP port, so another cluster must not turn a local HTTP port into one.
#[test]
fn older_remote_tcp_export_does_not_change_a_local_http_port() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/reviews", export(&[port(9080, AppProtocol::Tcp, "raw")]));
    world.export("us-east", "shop/reviews", http());
    world.runs("shop/reviews", true, &[endpoint(10)]);
    let reviews = service_of(&world.build(), "shop/reviews");
    assert_eq!(reviews.ports, [port(9080, AppProtocol::Http, "raw")]);
}

/// Other clusters' exports neither add to nor remove from the ports that local callers reach in the local cluster.
#[test]
fn local_only_ports_are_kept_but_have_no_global_name() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/reviews", export(&[port(80, AppProtocol::Http, "web")]));
    world.runs("shop/reviews", false, &[endpoint(10)]);
    let view = world.build();
    let reviews = service_of(&view, "shop/reviews");
    let numbers: Vec<u16> = reviews.ports.iter().map(|port| port.port).collect();
    assert_eq!(numbers, [80, 9080]);
    assert!(matches!(view.find_service(&reviews.name, 9080), Lookup::Service(..)));
    for (port, exists) in [(80, true), (9080, false)] {
        let found = view.find_host("reviews.shop.svc.clusterset.local", port, None);
        assert_eq!(matches!(found, Lookup::Service(..)), exists, "{port}");
    }
}

#[test]
fn cluster_ip_calls_fail_over_only_if_enabled_and_no_local_instance_is_ready() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/reviews", http());
    for (fails_over, ready, elsewhere) in [(true, false, true), (true, true, false), (false, false, false)] {
        world.runs("shop/reviews", true, &[Endpoint { ready, ..endpoint(10) }]);
        let name = service("shop/reviews");
        world.catalog.services.get_mut(&name).expect("it runs").options.fails_over = fails_over;
        let reviews = service_of(&world.build(), "shop/reviews").for_extent(Extent::Cluster);
        assert_eq!(!reviews.remotes.is_empty(), elsewhere, "{fails_over} {ready}");
    }
}

#[test]
fn cluster_without_overload_protection_keeps_only_fixed_limits() {
    use isthmus_model::service::ConcurrencyLimit::{self, Adaptive, Off};

    let fixed = ConcurrencyLimit::fixed(8).expect("within bounds");
    let mut world = World::new();
    world.runs("shop/reviews", true, &[endpoint(10)]);
    for (stated, has_overload_protection, expected) in
        [(Adaptive, true, Adaptive), (Adaptive, false, Off), (Off, true, Off), (fixed, false, fixed)]
    {
        world.catalog.services.get_mut(&service("shop/reviews")).expect("it runs").options.concurrency_limit = stated;
        let view = ViewSources { has_overload_protection, ..world.sources() }.build(1);
        assert_eq!(service_of(&view, "shop/reviews").options.local.concurrency_limit, expected);
    }
}

#[test]
fn a_call_to_the_address_of_a_pod_with_istios_sidecar_keeps_its_mutual_tls() {
    let mut world = World::new();
    let pod = Endpoint { sidecar_port: None, istio_ports: [9080].into(), ..endpoint(10) };
    world.runs("shop/db", false, std::slice::from_ref(&pod));
    let view = world.build();
    let (db, _) = view.instance_at((pod.address, 8080).into()).expect("it is in a mesh");
    assert_eq!(db.for_extent(db.extent_of(pod.address)).endpoints[..], [pod]);
}

#[test]
fn merged_ports_are_bounded() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let many = |base: u16| -> Vec<ServicePort> {
        (0..PORTS_PER_SERVICE_MAX as u16).map(|n| port(base + n, AppProtocol::Tcp, "p")).collect()
    };
    world.export("us-east", "shop/reviews", export(&many(1_000)));
    world.export("us-west", "shop/reviews", export(&many(2_000)));
    assert_eq!(service_of(&world.build(), "shop/reviews").ports.len(), PORTS_PER_SERVICE_MAX);
}

#[test]
fn vips_come_from_the_local_range_and_map_back_to_their_service() {
    let mut world = World::new();
    world.export("us-east", "shop/reviews", http());
    world.runs("shop/internal", false, &[endpoint(21)]);
    let view = world.build();
    let vip = service_of(&view, "shop/reviews").vip.expect("an exported service has one");
    assert_eq!(vip, IpAddr::from([127, 11, 0, 1]));
    assert_eq!(view.vips.get(&vip), Some(&service("shop/reviews")));
    assert_eq!(service_of(&view, "shop/internal").vip, None);
    assert_eq!(view.vips.len(), 1);

    world.vip_range = None;
    assert!(world.build().vips.is_empty(), "without a range there are no addresses");
}

#[test]
fn withdrawn_export_and_its_vip_leave_the_view() {
    let mut world = World::new();
    world.export("us-east", "shop/reviews", http());
    world.apply("us-east", Command::WithdrawExport { service: service("shop/reviews") });
    let view = world.build();
    assert!(view.services.is_empty() && view.vips.is_empty());

    // The service may keep running locally, unknown to other clusters.
    world.runs("shop/reviews", false, &[endpoint(21)]);
    let reviews = service_of(&world.build(), "shop/reviews");
    assert!(!reviews.federated && reviews.vip.is_none());
}

#[test]
fn federated_flag_follows_the_registry_and_exported_here_the_local_catalog() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/theirs", http());
    world.export("us-east", "shop/ours", http());
    world.runs("shop/ours", true, &[endpoint(21)]);
    world.runs("shop/internal", false, &[endpoint(22)]);
    world.runs("shop/unagreed", true, &[endpoint(23)]);
    let view = world.build();
    let flags = |name| {
        let service = service_of(&view, name);
        (service.federated, service.exported_here)
    };
    assert_eq!(flags("shop/theirs"), (true, false));
    assert_eq!(flags("shop/ours"), (true, true));
    assert_eq!(flags("shop/internal"), (false, false));
    assert_eq!(flags("shop/unagreed"), (false, true), "the name exists once the registry agreed");
    assert_eq!(service_of(&view, "shop/internal").ports.len(), 1, "the own ports, where nobody offers any");
    assert!(service_of(&view, "shop/ours").remotes.is_empty(), "the own cluster is no remote");
}

#[test]
fn remote_capacity_defaults_to_one_instance_until_a_health_report() {
    let mut world = World::new();
    let first = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let second = world.join(introduction("us-west", "gw-2", "us-west-2", 3));
    world.export("us-west", "shop/reviews", http());
    let capacity = |world: &World| service_of(&world.build(), "shop/reviews").remotes[0].capacity;
    assert_eq!(capacity(&world), Capacity { ready: 1, total: 1 });
    world.hears(first, Reach::Up, "shop/reviews", 1, 4);
    assert_eq!(capacity(&world), Capacity { ready: 1, total: 4 });
    world.hears(second, Reach::Up, "shop/reviews", 3, 4);
    assert_eq!(capacity(&world), Capacity { ready: 3, total: 4 }, "of two views of one cluster, the better");
    world.hears(second, Reach::Down, "shop/reviews", 3, 4);
    assert_eq!(capacity(&world), Capacity { ready: 1, total: 4 }, "what it told may be old");
    world.hears(first, Reach::Down, "shop/reviews", 1, 4);
    assert_eq!(capacity(&world), Capacity { ready: 3, total: 4 }, "nothing known is forgotten");
}

#[test]
fn a_service_missing_from_a_health_report_has_no_capacity() {
    let mut world = World::new();
    let west = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/reviews", http());
    world.hears(west, Reach::Up, "shop/other", 3, 3);
    assert_eq!(service_of(&world.build(), "shop/reviews").remotes[0].capacity, Capacity::default());
}

#[test]
fn view_has_gateway_reachability_and_cluster_membership() {
    let mut world = World::new();
    let first = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let second = world.join(introduction("us-west", "gw-2", "us-west-2", 3));
    world.hears(first, Reach::Down, "shop/reviews", 1, 1);
    let view = world.build();
    let west = &view.clusters[&cluster("us-west")];
    assert_eq!(west.gateways[&first].reach, Reach::Down);
    assert_eq!(west.gateways[&second].reach, Reach::Unknown);
    let is_gateway_down = |of: &str, gateway| view.is_gateway_down(&cluster(of), west.gateways[gateway].east_west);
    assert!(is_gateway_down("us-west", &first) && !is_gateway_down("us-west", &second), "down, and not heard of yet");
    assert!(
        !is_gateway_down("nowhere", &first) && view.is_gateway_down(&cluster("us-west"), ([192, 0, 2, 1], 1).into())
    );
    assert!(view.is_member(&cluster("us-east")) && view.is_member(&cluster("us-west")));
    assert!(!view.is_member(&cluster("nowhere")));
    assert_eq!(&*view.roots, [vec![0xde, 0xad, ROOT]]);
    assert_eq!((view.generation, view.coverage), (7, Coverage::Complete));
}

#[test]
fn only_identities_listed_in_the_export_are_accepted_as_servers() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/reviews", http());
    let may = |world: &World, id: &str| {
        service_of(&world.build(), "shop/reviews").remotes[0].accepts_server_identity(&id.parse().expect("an identity"))
    };
    assert!(may(&world, "spiffe://us-west.acme.mesh/ns/shop/sa/reviews"));
    assert!(!may(&world, "spiffe://us-west.acme.mesh/ns/shop/sa/ratings"));
    assert!(!may(&world, "spiffe://us-east.acme.mesh/ns/shop/sa/reviews"));
    assert!(!may(&world, "spiffe://us-west.acme.mesh/gateway/gw-1"));
    world.export("us-west", "shop/reviews", Export { terminated: true, ..http() });
    assert!(may(&world, "spiffe://us-west.acme.mesh/gateway/gw-1"));
    assert!(!may(&world, "spiffe://us-east.acme.mesh/gateway/gw-1"));
}

#[test]
fn export_lists_a_service_account_that_only_the_hundredth_instance_has() {
    let instance = |host| {
        let workload = if host < 100 { "shop/reviews" } else { "shop/canary" }.parse().expect("a workload");
        Endpoint { workload, sidecar_port: Some(15006), ..endpoint(host) }
    };
    let service = LocalService { endpoints: (1..=100).map(instance).collect(), ..LocalService::default() };
    let identities: Vec<String> = service.to_export().identities.iter().map(ToString::to_string).collect();
    assert_eq!(identities, ["shop/canary", "shop/reviews"]);
}
