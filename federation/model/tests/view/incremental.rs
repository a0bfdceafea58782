//! An incrementally built view equals the one built from scratch.

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::authorization::{AccessRules, AuthorizationPolicy, AuthzAction};
use isthmus_model::rules::http::{HttpRoute, Match, Parent, PathMatch, RouteAction as HttpAction, RouteRule};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::traffic::{CircuitBreaker, TrafficPolicy};
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_model::service::selection::SidecarGroup;
use isthmus_model::service::{ExportedOptions, TrafficClaim};
use proptest::prelude::*;

use super::*;

const CLUSTERS: [&str; 4] = ["us-east", "us-west", "eu-central", "ap-south"];
/// Enough for maps of several nodes.
const SERVICES: u8 = 60;

/// An event at a gateway of `us-east`.
#[derive(Clone, Debug)]
enum Step {
    Agreed(&'static str, Box<Command>),
    Joins(&'static str, u8),
    Runs(u8, bool, Vec<u8>),
    Stops(u8),
    /// An authorization policy is added or removed.
    Guards(u8, bool),
    /// A service's traffic policy is set, or reset to the default.
    Treats(u8, Option<usize>),
    /// The route with this number is set for these services, with a path of this length, or is removed.
    Routes(u8, Option<(Vec<u8>, usize)>),
    Hears(NodeId, Box<PeerHealth>),
    Forgets(NodeId),
    Fails(u8),
    Answers(u8),
    Leads(Option<&'static str>),
    /// The registry is replaced by a snapshot from another replica, and shares no structure with the previous one.
    Installed,
    Nothing,
}

fn name(number: u8) -> ServiceName {
    service(&format!("shop/s{number}"))
}

/// Returns the settings of service `number`, which are the same in every cluster. Some services are headless, and some
/// have a share.
fn settings(number: u8) -> Option<Arc<ExportedOptions>> {
    let headless = number.is_multiple_of(3);
    let has_cluster_name = number.is_multiple_of(5);
    let claim = number.is_multiple_of(4).then_some(TrafficClaim::Share(300));
    let settings = ExportedOptions { headless, claim, has_cluster_name, ..ExportedOptions::default() };
    (settings != ExportedOptions::default()).then(|| Arc::new(settings))
}

/// An instance at an address that the local cluster may use too.
fn instance(number: u8) -> NamedInstance {
    let hostname = format!("s{number}").parse().expect("a label");
    NamedInstance {
        hostname,
        address: [127, 0, 11, 20 + number % 8].into(),
        ports: [(9080, 8080)].into(),
        addressable: false,
    }
}

fn any_cluster() -> impl Strategy<Value = &'static str> {
    prop::sample::select(&CLUSTERS[..])
}

fn any_agreed() -> impl Strategy<Value = Command> {
    let set = (0..SERVICES, 1..4_u16, any::<bool>()).prop_map(|(number, ports, raw)| {
        let protocol = if raw { AppProtocol::Tcp } else { AppProtocol::Http };
        let ports: Vec<ServicePort> = (0..ports).map(|n| port(80 + n, protocol, "p")).collect();
        let export = Export { settings: settings(number), ..export(&ports) };
        Command::SetExport { service: name(number), export }
    });
    let moved =
        (1..6_u64, 1..3_u8, prop::option::of(1..3_u16), any::<bool>()).prop_map(|(node, host, control, near)| {
            let control = control.map(|port| ([127, 0, 0, 1], port).into());
            let locality = if near { "us-east-1/b" } else { "eu-1/a" }.parse().expect("a locality");
            Command::UpdateNode {
                node,
                east_west: ([127, 0, 9, host], 15443).into(),
                control,
                locality,
                advertised: Vec::new(),
            }
        });
    let membership = (any_cluster(), 0..6_u8, any::<bool>()).prop_map(|(name, kind, flag)| {
        let cluster = cluster(name);
        match kind {
            0 => Command::Drain { cluster, draining: flag },
            1 => Command::Leave { cluster },
            2 => Command::Fence { cluster, why: "because".to_owned() },
            3 => Command::Unfence { cluster },
            _ => Command::Evacuate { cluster, percent: if flag { 50 } else { 0 } },
        }
    });
    prop_oneof![
        6 => set,
        3 => (0..SERVICES).prop_map(|number| Command::WithdrawExport { service: name(number) }),
        1 => moved,
        2 => membership,
        1 => Just(Command::StartRotation { root: fixture::root(0xbb, [fixture::FOUNDER]) }),
        1 => Just(Command::AbortRotation),
    ]
}

fn any_health() -> impl Strategy<Value = PeerHealth> {
    let reach = prop_oneof![Just(Reach::Unknown), Just(Reach::Up), Just(Reach::Down)];
    let services = prop::collection::btree_map(0..SERVICES, 0..3_u32, 0..4);
    (reach, prop::option::weighted(0.8, 1..3_u64), services).prop_map(|(reach, heard_at, services)| {
        let reported = |(number, ready): (&u8, &u32)| -> (ServiceName, NamedInstances) {
            (name(*number), (0..*ready).map(|_| instance(*number)).collect())
        };
        let instances: OrdMap<ServiceName, NamedInstances> =
            services.iter().filter(|(_, ready)| **ready > 0).map(reported).collect();
        let capacity = |(number, ready)| (name(number), Capacity { ready, total: 3 });
        let services = services.into_iter().map(capacity).collect();
        let sidecars = |(name, instances): (&ServiceName, &NamedInstances)| -> (ServiceName, SidecarGroups) {
            let ids = (0..instances.len() as u64).map(SidecarId).collect();
            (name.clone(), Arc::new([SidecarGroup { variant: None, ids }]))
        };
        let sidecars = instances.iter().map(sidecars).collect();
        PeerHealth { reach, heard_at: heard_at.map(UnixMillis), services, instances, sidecars, ..PeerHealth::default() }
    })
}

/// A route for a few services, so that several routes share a service and some name services that do not exist.
fn any_route() -> impl Strategy<Value = (u8, Option<(Vec<u8>, usize)>)> {
    let services = prop::collection::vec((SERVICES - 24)..(SERVICES - 16), 0..3);
    (0..4_u8, prop::option::weighted(0.7, (services, 1..3_usize)))
}

fn any_step() -> impl Strategy<Value = Step> {
    prop_oneof![
        8 => (any_cluster(), any_agreed()).prop_map(|(origin, command)| Step::Agreed(origin, Box::new(command))),
        2 => (any_cluster(), 2..6_u8).prop_map(|(name, key)| Step::Joins(name, key)),
        3 => (0..SERVICES, any::<bool>(), prop::collection::vec(20..24_u8, 0..3))
            .prop_map(|(number, exported, hosts)| Step::Runs(number, exported, hosts)),
        1 => (0..SERVICES).prop_map(Step::Stops),
        1 => (0..3_u8, any::<bool>()).prop_map(|(number, guards)| Step::Guards(number, guards)),
        1 => (0..SERVICES, prop::option::of(1..3_usize)).prop_map(|(number, limit)| Step::Treats(number, limit)),
        3 => any_route().prop_map(|(number, route)| Step::Routes(number, route)),
        4 => (1..6_u64, any_health()).prop_map(|(node, health)| Step::Hears(node, Box::new(health))),
        1 => (1..6_u64).prop_map(Step::Forgets),
        1 => (20..24_u8).prop_map(Step::Fails),
        1 => (20..24_u8).prop_map(Step::Answers),
        1 => prop::option::of(any_cluster()).prop_map(Step::Leads),
        1 => Just(Step::Installed),
        1 => Just(Step::Nothing),
    ]
}

fn route_name(text: &str) -> RouteName {
    let name = NamespacedName { namespace: name(0).namespace, name: text.to_owned() };
    RouteName { kind: RouteKind::Http, name }
}

/// A route attached to some services and to a gateway.
fn route_for(services: &[u8], length: usize) -> HttpRoute {
    let parent =
        |number: &u8| Parent::Service { service: name(*number), port: number.is_multiple_of(2).then_some(9080) };
    let gateway = Parent::Gateway { gateway: "public".to_owned(), section: None };
    let path = PathMatch::Prefix(format!("/{}", "a".repeat(length)));
    let rule = RouteRule::new(vec![Match { path, ..Match::default() }], HttpAction::Forward(Vec::new()));
    let parents = services.iter().map(parent).chain([gateway]).collect();
    HttpRoute { parents, rules: Arc::from([rule]), ..HttpRoute::default() }
}

impl World {
    /// Three clusters, each of which exports some services.
    fn of_three() -> Self {
        let mut world = Self::new();
        for (name, locality, key) in [("us-west", "us-west-2/a", 2), ("eu-central", "eu-1/a", 3)] {
            world.join(introduction(name, "gw-1", locality, key));
        }
        for number in 0..SERVICES - 20 {
            world.export(CLUSTERS[usize::from(number % 3)], &format!("shop/s{number}"), http());
        }
        world
    }

    /// Applies a step. Commands that the registry refuses have no effect.
    fn go(&mut self, step: Step) {
        match step {
            Step::Agreed(origin, command) => {
                self.clock += 1;
                let entry = RegistryEntry::new(cluster(origin), UnixMillis(self.clock), *command);
                // A refusal changes nothing, and refusals are tested elsewhere.
                let _ = self.registry.apply(&entry);
            }
            Step::Joins(name, key) => {
                let known = self.registry.nodes().values().any(|node| node.keys().any(|it| it.0[0] == key));
                let denied = self.registry.denied().contains_key(&Digest([key; 32]));
                if !known && !denied && !self.registry.tokens().contains_key(&TokenId::from_random([key; 8])) {
                    self.join(introduction(name, &format!("gw-{key}"), "us-east-1/b", key));
                }
            }
            Step::Runs(number, exported, hosts) => {
                let hosts: BTreeSet<u8> = hosts.into_iter().collect();
                let endpoints: Vec<Endpoint> = hosts.into_iter().map(endpoint).collect();
                self.runs(&format!("shop/s{number}"), exported, &endpoints);
                if let Some(local) = self.catalog.services.get_mut(&name(number)) {
                    local.settings = settings(number);
                }
            }
            Step::Stops(number) => drop(self.catalog.services.remove(&name(number))),
            Step::Guards(number, guards) => {
                let name = NamespacedName { namespace: name(number).namespace, name: format!("p{number}") };
                let says = Arc::new(AccessRules { action: AuthzAction::Allow, rules: Vec::new() });
                match guards {
                    true => drop(self.catalog.authorizations.insert(name, AuthorizationPolicy::new(Vec::new(), says))),
                    false => drop(self.catalog.authorizations.remove(&name)),
                }
            }
            Step::Treats(number, None) => drop(self.catalog.traffic.remove(&name(number))),
            Step::Treats(number, Some(requests)) => {
                let limits = CircuitBreaker { requests, ..CircuitBreaker::default() };
                let policy = TrafficPolicy { limits, ..TrafficPolicy::default() };
                self.catalog.traffic.insert(name(number), Arc::new(policy));
            }
            Step::Routes(number, route) => {
                let key = route_name(&format!("r{number}"));
                match route {
                    Some((services, length)) => {
                        drop(self.catalog.routes.insert(key, Arc::new(route_for(&services, length))))
                    }
                    None => drop(self.catalog.routes.remove(&key)),
                }
            }
            Step::Hears(node, health) => drop(self.peers.insert(node, *health)),
            Step::Forgets(node) => drop(self.peers.remove(&node)),
            Step::Fails(host) => {
                self.health.unresponsive.insert(([127, 0, 11, host], 8080).into());
            }
            Step::Answers(host) => {
                self.health.unresponsive.remove(&([127, 0, 11, host], 8080).into());
            }
            Step::Leads(leader) => self.agreement.leader = leader.map(cluster),
            Step::Installed => {
                let text = serde_json::to_string(&self.registry).expect("a registry is JSON");
                self.registry = serde_json::from_str(&text).expect("and reads back");
            }
            Step::Nothing => {}
        }
    }
}

proptest! {
    #[test]
    fn incrementally_updated_view_equals_a_full_rebuild(steps in prop::collection::vec(any_step(), 0..40)) {
        let mut world = World::of_three();
        let mut builder = Builder::new(world.sources());
        let mut last = builder.view().clone();
        for step in steps {
            let label = format!("{step:?}");
            world.go(step);
            let whole = world.sources().build(last.generation);
            let Some(next) = builder.build_if_changed(world.sources()) else {
                prop_assert_eq!(&whole, &*last, "after {}", label);
                continue;
            };
            prop_assert_ne!(&whole, &*last, "after {}", label);
            prop_assert_eq!(&View { generation: last.generation + 1, ..whole }, &*next, "after {}", label);
            for (name, service) in &last.services {
                let moved = next.services.get(name).is_some_and(|it| it == service && !Arc::ptr_eq(it, service));
                prop_assert!(!moved, "{} is as before {}, but elsewhere", name, label);
            }
            last = next;
        }
    }
}

fn at(view: &View, host: u8) -> Vec<String> {
    view.services_at([127, 0, 11, host].into()).map(|service| service.name.to_string()).collect()
}

#[test]
fn lookup_of_services_by_address_follows_endpoint_changes() {
    let mut world = World::new();
    world.runs("shop/reviews", true, &[endpoint(21), endpoint(22)]);
    world.runs("shop/internal", false, &[endpoint(21)]);
    let mut builder = Builder::new(world.sources());
    let view = builder.view().clone();
    assert_eq!(at(&view, 21), ["shop/internal", "shop/reviews"]);
    assert_eq!(at(&view, 22), ["shop/reviews"]);
    assert!(at(&view, 20).is_empty() && at(&view, 23).is_empty());

    world.runs("shop/reviews", true, &[endpoint(23)]);
    let view = builder.build_if_changed(world.sources()).expect("news");
    assert_eq!(at(&view, 21), ["shop/internal"]);
    assert!(at(&view, 22).is_empty());
    assert_eq!(at(&view, 23), ["shop/reviews"]);
}

#[test]
fn traffic_policy_of_a_service_follows_the_local_catalog() {
    let mut world = World::of_three();
    let limits = CircuitBreaker { requests: 1, ..CircuitBreaker::default() };
    world.catalog.traffic.insert(name(1), Arc::new(TrafficPolicy { limits, ..TrafficPolicy::default() }));
    let mut builder = Builder::new(world.sources());
    let requests = |view: &View, number| view.services[&name(number)].traffic.limits.requests;
    let view = builder.view().clone();
    assert_eq!((requests(&view, 1), requests(&view, 2)), (1, CircuitBreaker::default().requests));
    world.catalog.traffic.remove(&name(1));
    let view = builder.build_if_changed(world.sources()).expect("news");
    assert_eq!(requests(&view, 1), CircuitBreaker::default().requests);
}

#[test]
fn route_change_rebuilds_only_the_affected_services() {
    let mut world = World::of_three();
    let named = route_name;
    world.catalog.routes.insert(named("b"), Arc::new(route_for(&[1, 2], 1)));
    let mut builder = Builder::new(world.sources());
    let routes = |view: &View, number| view.services[&name(number)].routes.routes().len();
    let view = builder.view().clone();
    assert_eq!((routes(&view, 1), routes(&view, 2), routes(&view, 3)), (1, 1, 0));
    world.catalog.routes.insert(named("a"), Arc::new(route_for(&[2, 3], 2)));
    let next = builder.build_if_changed(world.sources()).expect("news");
    assert_eq!((routes(&next, 1), routes(&next, 2), routes(&next, 3)), (1, 2, 1));
    assert!(Arc::ptr_eq(&view.services[&name(1)], &next.services[&name(1)]));
    // A route's host names apply only at a gateway, so its services are unchanged.
    let mut other = route_for(&[2, 3], 2);
    other.hostnames = vec!["a.example".parse().expect("valid")];
    world.catalog.routes.insert(named("a"), Arc::new(other));
    let same = builder.build_if_changed(world.sources()).expect("news for the gateway");
    assert!((0..4).all(|number| Arc::ptr_eq(&next.services[&name(number)], &same.services[&name(number)])));
    world.catalog.routes.remove(&named("b"));
    let next = builder.build_if_changed(world.sources()).expect("news");
    assert_eq!((routes(&next, 1), routes(&next, 2), routes(&next, 3)), (0, 1, 1));
}

#[test]
fn a_policy_applies_to_the_workloads_that_it_selects() {
    let mut world = World::new();
    world.runs("shop/reviews", true, &[endpoint(21)]);
    let builder = Builder::new(world.sources());
    let mut view = View::clone(builder.view());
    let workload = |text: &str| text.parse().expect("a workload");
    for (number, selector) in [
        Selector::All,
        Selector::Namespace("shop".parse().expect("a label")),
        Selector::Workload(workload("shop/reviews")),
        Selector::Service(service("shop/reviews")),
        Selector::Gateway("edge/public".to_owned().try_into().expect("a name")),
        Selector::Ingress,
    ]
    .into_iter()
    .enumerate()
    {
        let name = NamespacedName { namespace: "shop".parse().expect("a label"), name: format!("p{number}") };
        let says = Arc::new(AccessRules { action: AuthzAction::Deny, rules: Vec::new() });
        view.authorizations.insert(name, AuthorizationPolicy::new(vec![selector], says));
    }
    let about = |text, host| {
        let name = workload(text);
        let rules = view.access_rules_for(PolicyTarget::Workload(Some(&name), [127, 0, 11, host].into()), 80);
        rules.map(|policy| policy.name.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(about("shop/reviews", 21), ["p0", "p1", "p2", "p3"]);
    assert_eq!(about("shop/ratings", 22), ["p0", "p1"]);
    assert_eq!(about("bank/reviews", 21), ["p0", "p3"]);
    assert_eq!(about("bank/vault", 22), ["p0"]);
    let at_ingress = |gateway: &str| {
        let gateways = [gateway.to_owned().try_into().expect("a name")];
        let rules = view.access_rules_for(PolicyTarget::Ingress(&gateways), 80);
        rules.map(|policy| policy.name.name.clone()).collect::<Vec<_>>()
    };
    assert_eq!(
        (at_ingress("edge/public"), at_ingress("edge/other")),
        (vec!["p4".to_owned(), "p5".to_owned()], vec!["p5".to_owned()])
    );
}

#[test]
fn advertised_capacity_reflects_exports_and_probe_results() {
    let mut world = World::new();
    world.runs("shop/reviews", true, &[endpoint(21), endpoint(22)]);
    world.runs("shop/internal", false, &[endpoint(21)]);
    world.health.unresponsive.insert(([127, 0, 11, 21], 8080).into());
    let mut builder = Builder::new(world.sources());
    let view = builder.view().clone();
    let offered: Vec<_> = view.offered.iter().map(|(name, capacity)| (name.to_string(), *capacity)).collect();
    assert_eq!(offered, [("shop/reviews".to_owned(), Capacity { ready: 1, total: 2 })]);
    world.runs("shop/reviews", false, &[endpoint(21), endpoint(22)]);
    assert!(builder.build_if_changed(world.sources()).expect("news").offered.is_empty());
}

#[test]
fn only_exported_services_have_portable_affinity() {
    let mut world = World::new();
    world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    world.export("us-west", "shop/remote", http());
    world.export("us-west", "shop/namesake", http());
    for (name, exported) in [("shop/own", true), ("shop/private", false), ("shop/namesake", false)] {
        world.runs(name, exported, &[]);
    }
    let portable = |view: &View, extent| -> Vec<String> {
        let switched = view.services.values().filter(|one| one.for_extent(extent).portable_affinity.is_some());
        switched.map(|one| one.name.name.to_string()).collect()
    };

    let view = Builder::new(world.sources()).view().clone();
    assert_eq!(portable(&view, Extent::Clusterset), ["namesake", "own", "remote"]);
    assert_eq!(portable(&view, Extent::Cluster), ["own", "remote"]);
}
