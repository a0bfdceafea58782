//! Data residency. The rule `home` of `us-east` covers the namespace `pay`, and allows `near` but not `far`.

mod standbys;

use isthmus_decision::plan::failover_clusters;
use isthmus_decision::plan::standby::decide_standby;
use isthmus_decision::plan::why_no_instance;
use isthmus_model::registry::terms::TermsChange;
use isthmus_model::registry::token::Invitation;
use isthmus_model::rules::http::{
    HttpRoute, Match, Parent, Processed, Processor, RouteAction, RouteBackend, RouteRule,
};
use isthmus_model::rules::residency::{RESIDENCY_NAME_LEN_MAX, RESIDENCY_RULES_MAX, ResidencyRule};
use isthmus_model::rules::subsets::{SUBSETS_MAX, Subset};
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::service::TrafficClaim::{self, Priority, Share};

use super::*;

const API: &str = "pay/api";
const OTHER: &str = "shop/reviews";
const NEAR: NodeId = 2;
const FAR: NodeId = 3;

fn rule(name: &str, regions: &[&str], clusters: &[&str]) -> ResidencyRule {
    let patterns = |all: &[&str]| all.iter().map(|text| text.parse().expect("a pattern")).collect();
    ResidencyRule {
        name: name.parse().expect("a label"),
        namespaces: BTreeSet::from(["pay".parse().expect("a label")]),
        services: BTreeSet::new(),
        regions: patterns(regions),
        clusters: patterns(clusters),
    }
}

fn claiming(claim: TrafficClaim) -> Export {
    let settings = ExportedOptions { claim: Some(claim), has_cluster_name: true, ..ExportedOptions::default() };
    Export { settings: Some(Arc::new(settings)), ..http() }
}

fn backend(name: &str) -> RouteBackend {
    RouteBackend::new(service(name), 9080, 1)
}

fn forward(backends: Vec<RouteBackend>) -> RouteRule {
    RouteRule::new(vec![Match::default()], RouteAction::Forward(backends))
}

fn of_service(name: &str) -> Parent {
    Parent::Service { service: service(name), port: None }
}

impl World {
    fn confined() -> Self {
        let mut world = Self::new();
        world.join(introduction("near", "gw-1", "us-east-2", 2));
        world.join(introduction("far", "gw-1", "eu-1", 3));
        world.set_rules(vec![rule("home", &[], &["near"])]);
        for name in [API, OTHER] {
            world.export("near", name, http());
            world.export("far", name, http());
        }
        world
    }

    fn set_rules(&mut self, rules: Vec<ResidencyRule>) {
        self.residency = Arc::new(DataResidency::new(rules).expect("within the limits"));
    }

    fn bind(&mut self, name: &str, region: Option<&str>) {
        let change = TermsChange::Region(region.map(|region| region.parse().expect("a label")));
        self.apply("us-east", Command::SetTerms { cluster: cluster(name), change });
    }

    fn route(&mut self, parent: Parent, rule: RouteRule) {
        let namespace = if parent == of_service(OTHER) { "shop" } else { "pay" };
        let route = HttpRoute { parents: vec![parent], rules: Arc::new([rule]), ..HttpRoute::default() };
        self.catalog.routes.insert(format!("HTTPRoute {namespace}/route").try_into().expect("a name"), Arc::new(route));
    }

    fn reached(&self, name: &str) -> Vec<String> {
        reached(&service_of(&self.build(), name))
    }
}

/// Returns the clusters that any attempt of a call could go to.
fn reached(service: &Service) -> Vec<String> {
    let all = plan(service, 9080, None, |_| true).levels.into_iter().flat_map(|level| level.destinations);
    let names: BTreeSet<String> = all.map(|one| one.cluster().map_or("own", ClusterName::as_str).to_owned()).collect();
    names.into_iter().collect()
}

/// Returns the clusters that each backend and mirror of `rule` reaches, as a data plane resolves them.
fn reached_by(view: &View, rule: &RouteRule) -> Vec<Vec<String>> {
    let resolve = |backend: &RouteBackend| {
        let whole = view.services.get(&backend.service)?;
        backend.subset.as_ref().map_or(Some(whole), |name| whole.subsets.get(name)).map(|found| reached(found))
    };
    rule.backends().map(|backend| resolve(backend).unwrap_or_default()).collect()
}

fn rule_of(view: &View, name: &str) -> RouteRule {
    service_of(view, name).routes.routes()[0].rules[0].clone()
}

#[test]
fn rule_removes_excluded_clusters_only_from_the_services_that_it_covers() {
    let mut world = World::confined();
    world.runs(API, true, &[endpoint(10)]);
    world.export("us-east", API, http());
    assert_eq!(world.reached(API), ["near", "own"]);
    assert_eq!(world.reached(OTHER), ["far", "near"]);

    // Callers in the excluded cluster still find the local instances.
    let view = world.build();
    assert_eq!(view.offered[&service(API)].ready, 1);
    assert!(view.is_member(&cluster("far")));

    // A call that two rules cover must satisfy both.
    let single = ResidencyRule {
        namespaces: BTreeSet::new(),
        services: BTreeSet::from([service(API), service(OTHER)]),
        ..rule("other", &[], &["far"])
    };
    world.set_rules(vec![rule("home", &[], &["near"]), single]);
    assert_eq!(world.reached(API), ["own"]);
    assert_eq!(world.reached(OTHER), ["far"]);
}

#[test]
fn shares_evacuations_trials_and_subsets_do_not_reach_an_excluded_cluster() {
    let mut world = World::confined();
    world.export("far", API, claiming(Share(990)));
    world.export("near", API, claiming(Share(10)));
    world.apply("us-east", Command::Evacuate { cluster: cluster("near"), percent: 100 });
    assert_eq!(world.reached(API), ["near"]);

    world.runs(API, false, &[endpoint(10)]);
    world.catalog.services.get_mut(&service(API)).expect("it runs").options.fails_over = true;
    let all =
        Subset { labels: Default::default(), addresses: BTreeSet::new(), traffic: TrafficPolicy::shared_default() };
    world.catalog.subsets.insert(service(API), BTreeMap::from([("all".parse().expect("a label"), all)]).into());
    let api = service_of(&world.build(), API);
    assert_eq!(reached(api.for_extent(Extent::Cluster).with_alternatives()), ["near", "own"]);
    assert_eq!(reached(&api.subsets["all"]), ["near"]);
}

#[test]
fn call_without_an_allowed_instance_finds_its_service_and_names_the_rule() {
    let mut world = World::confined();
    world.export("far", "pay/ledger", claiming(Share(1_000)));
    world.export("far", API, claiming(Share(500)));
    let view = world.build();

    for host in ["ledger.pay.svc.clusterset.local", "api.pay.far.cluster.clusterset.local"] {
        let Lookup::Service(found, _) = view.find_host(host, 9080, None) else { unreachable!("{host} exists") };
        assert!(reached(&found).is_empty(), "{host}");
        let why = why_no_instance(&found, &view.services[&found.name]);
        assert!(why.ends_with("the data_residency rule home excludes far"), "{why}");
    }
    assert!(service_of(&view, "pay/ledger").vip.is_some());
}

#[test]
fn pods_of_an_excluded_cluster_have_neither_a_name_nor_an_address() {
    let mut world = World::confined();
    let hostname: Label = "db-0".parse().expect("a label");
    let settings =
        ExportedOptions { headless: true, instances: [hostname.clone()].into(), ..ExportedOptions::default() };
    for (name, node, host) in [("near", NEAR, 30), ("far", FAR, 31)] {
        world.export(name, "pay/db", Export { settings: Some(Arc::new(settings.clone())), ..http() });
        world.hears(node, Reach::Up, "pay/db", 1, 1);
        let address = [10, 0, 0, host].into();
        let pod =
            NamedInstance { hostname: hostname.clone(), address, ports: [(9080, 9080)].into(), addressable: false };
        world.peers.get_mut(&node).expect("heard").instances.insert(service("pay/db"), [pod].into());
    }

    for has_flat_network in [false, true] {
        let view = ViewSources { has_flat_network, ..world.sources() }.build(1);
        let db = service_of(&view, "pay/db");
        assert_eq!(Vec::from_iter(db.instances().map(|(cluster, _)| cluster.as_str())), ["near"]);
        assert!(db.aliased_instances.iter().all(|instance| instance.cluster.as_str() == "near"));
        assert_eq!(view.remote_instances.len(), 1);
        assert_eq!(view.find_host("db-0.far.db.pay.svc.clusterset.local", 9080, None), Lookup::NotFound);
    }
}

#[test]
fn region_matches_only_while_it_is_bound() {
    let mut world = World::confined();
    world.set_rules(vec![rule("home", &["us-*"], &[])]);
    let mut builder = Builder::new(world.sources());
    assert!(reached(&service_of(builder.view(), API)).is_empty());

    for (region, expected) in [(Some("us-east-2"), &["near"][..]), (None, &[]), (Some("eu-1"), &[])] {
        world.bind("near", region);
        builder.build_if_changed(world.sources());
        assert_eq!(reached(&service_of(builder.view(), API)), expected, "{region:?}");
    }
}

#[test]
fn prefix_matches_only_a_name_that_an_administrator_gave() {
    let mut world = World::confined();
    world.join_with(Grant::Join(Invitation::default()), introduction("near-not", "gw-1", "eu-1", 4));
    world.export("near-not", API, http());
    world.set_rules(vec![rule("home", &[], &["ne*"])]);
    assert_eq!(world.reached(API), ["near"], "by the tokens");

    world.bind("far", Some("eu-1"));
    assert_eq!(world.reached(API), ["near"], "by the terms");

    world.set_rules(vec![rule("home", &[], &["near-not"])]);
    assert_eq!(world.reached(API), ["near-not"]);
}

#[test]
fn excluding_the_active_site_opens_no_standby() {
    let mut world = World::confined();
    world.export("far", API, claiming(Priority(1)));
    world.export("near", API, claiming(Priority(2)));
    world.export("us-east", API, claiming(Priority(3)));
    world.runs(API, true, &[endpoint(10)]);

    let view = world.build();
    let api = service_of(&view, API);
    assert!(reached(&api).is_empty());
    assert!(!decide_standby(&api, 9080, |_| None).is_open(Some(&cluster("near"))));
    assert!(failover_clusters(&api).contains("far"));

    // The names that ignore priorities still work.
    let Lookup::Service(named, _) = view.find_host("api.pay.near.cluster.clusterset.local", 9080, None) else {
        unreachable!("it has that name")
    };
    assert_eq!(reached(&named), ["near"]);
    assert_eq!(reached(&api.for_extent(Extent::Cluster)), ["own"]);

    // The standby opens when all callers skip the active site, which only a current report shows.
    for (reach, ready, is_open) in [(Reach::Up, 1, false), (Reach::Up, 0, true), (Reach::Down, 0, false)] {
        world.hears(FAR, reach, API, ready, 1);
        assert_eq!(!world.reached(API).is_empty(), is_open, "{reach:?} {ready}");
    }
    world.apply("us-east", Command::Evacuate { cluster: cluster("far"), percent: 100 });
    assert_eq!(world.reached(API), ["near", "own"]);
}

#[test]
fn excluded_site_closes_only_the_clusters_behind_it() {
    let mut world = World::confined();
    world.runs(API, true, &[endpoint(10)]);
    for (own, near, far, expected) in [
        (Some(Priority(3)), Priority(1), Priority(2), &["near"][..]),
        (Some(Priority(2)), Priority(1), Priority(2), &["near", "own"]),
        (Some(Share(0)), Share(0), Share(1_000), &[]),
        // No other cluster can take the calls from local instances whose export states nothing.
        (None, Priority(2), Priority(1), &["own"]),
    ] {
        world.export("us-east", API, own.map_or_else(http, claiming));
        world.export("near", API, claiming(near));
        world.export("far", API, claiming(far));
        assert_eq!(world.reached(API), expected, "{own:?} {near:?} {far:?}");
    }
}

#[test]
fn route_of_a_covered_service_confines_its_backends_and_mirrors_but_not_their_other_callers() {
    let mut world = World::confined();
    let mut builder = Builder::new(world.sources());
    world.route(
        of_service(API),
        RouteRule { mirrors: vec![backend(OTHER)], ..forward(vec![backend(API), backend(OTHER)]) },
    );

    let view = builder.build_if_changed(world.sources()).expect("a change");
    assert_eq!(reached_by(&view, &rule_of(&view, API)), [["near"]; 3]);
    assert_eq!(reached(&service_of(&view, OTHER)), ["far", "near"]);
    assert_eq!(view.services, world.build().services);

    // A change of instances keeps the rewritten routes.
    world.runs(OTHER, true, &[endpoint(10)]);
    let view = builder.build_if_changed(world.sources()).expect("a change");
    assert_eq!(reached_by(&view, &rule_of(&view, API))[1], ["near", "own"]);

    world.catalog.routes.clear();
    let view = builder.build_if_changed(world.sources()).expect("a change");
    assert!(service_of(&view, OTHER).subsets.is_empty());
}

#[test]
fn covered_backend_confines_the_other_backends_of_its_rule() {
    let mut world = World::confined();
    let mirrored = |to, mirror| RouteRule { mirrors: vec![backend(mirror)], ..forward(vec![backend(to)]) };

    world.route(Parent::Gateway { gateway: "public".to_owned(), section: None }, mirrored(API, OTHER));
    let view = world.build();
    let route = world.catalog.routes.values().next().expect("one");
    let confined = world.residency.confine_route(route).expect("rewritten");
    assert_eq!(reached_by(&view, &confined.rules[0]), [["near"]; 2]);
    let routes = world.catalog.routes.keys().map(|name| (name.clone(), Arc::new(confined.clone()))).collect();
    assert_eq!(view.routes, RouteTable::for_gateway(&routes, "public", None));

    // A copy for a covered service says nothing about the original.
    world.catalog.routes.clear();
    world.route(of_service(OTHER), mirrored(OTHER, API));
    let view = world.build();
    assert_eq!(reached_by(&view, &rule_of(&view, OTHER)), [vec!["far", "near"], vec!["near"]]);
}

#[test]
fn route_of_a_covered_service_reaches_no_external_host_and_no_excluded_processor() {
    let mut world = World::confined();
    let external = RouteBackend::external(&"example.com".parse().expect("a host"), &service(API).namespace, 80, 1);
    let processor = Processor {
        service: service(OTHER),
        port: 9080,
        timeout: std::time::Duration::from_secs(1),
        fail_open: false,
        request: Processed::Whole,
        response: Processed::Nothing,
    };
    world.route(of_service(API), RouteRule { processors: Arc::new([processor]), ..forward(vec![external]) });

    let rule = rule_of(&world.build(), API);
    let replaced = rule.backends().next().expect("one");
    assert_eq!((replaced.external.as_deref(), replaced.forbidding_rule()), (None, Some("home")));
    assert_eq!(world.reached(OTHER), ["near"]);
}

#[test]
fn generated_subsets_stay_within_the_limits_of_names_and_of_sidecars() {
    let mut world = World::confined();
    let longest = |number| rule(&format!("{number:0RESIDENCY_NAME_LEN_MAX$}"), &[], &["near"]);
    world.set_rules((0..RESIDENCY_RULES_MAX).map(longest).collect());
    let in_subset = RouteBackend { subset: "s0".parse().ok(), ..backend(OTHER) };
    world.route(of_service(API), forward(vec![in_subset]));

    let all =
        Subset { labels: Default::default(), addresses: BTreeSet::new(), traffic: TrafficPolicy::shared_default() };
    for (count, expected) in [(0, &[][..]), (1, &["near"]), (SUBSETS_MAX, &[])] {
        let stated = (0..count).map(|number| (format!("s{number}").parse().expect("a label"), all.clone()));
        world.catalog.subsets.insert(service(OTHER), stated.collect::<BTreeMap<_, _>>().into());
        let view = world.build();
        assert_eq!(reached_by(&view, &rule_of(&view, API)), [expected], "{count}");
        assert!(service_of(&view, OTHER).subsets.len() <= SUBSETS_MAX);
    }
}
