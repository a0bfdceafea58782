//! Objects of one namespace must not affect another namespace's workloads, clients, ingress or external hosts.

use isthmus_model::registry::Registry;
use isthmus_model::rules::http::Parent;
use isthmus_model::view::{PolicyTarget, Site, View, ViewSources};
use proptest::prelude::*;
use proptest::sample::subsequence;

use super::*;
use crate::kube::gateways::INGRESS;
use crate::problem::PROBLEMS_MAX;

pub(super) const SHOP: &str = include_str!("tenancy/shop.yaml");
const OTHER: &str = include_str!("tenancy/other.yaml");
const HOST: &str = "shop.example.com";

/// The view of a cluster with the objects of `shop` and newer objects of another namespace. The ingress is defined by
/// Gateways or by gateway.yaml.
fn view(namespace: &str, others: &[Value], has_gateways: bool) -> (View, Arc<LocalCatalog>) {
    let ingress = (!has_gateways).then(|| "public".to_owned());
    let options = ReadOptions { has_gateways, ingress, ..ReadOptions::default() };
    let shop = objects(SHOP).into_iter().map(|object| created(&object, "shop", 1, &options));
    let catalog = index(shop.chain(others.iter().map(|object| created(object, namespace, 2, &options)))).catalog();
    (view_of(&catalog, has_gateways), catalog)
}

pub(super) fn view_of(catalog: &Arc<LocalCatalog>, has_gateways: bool) -> View {
    let site = Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us".parse().expect("valid"),
        locality: "us".parse().expect("valid"),
    };
    let sources = ViewSources {
        site: Arc::new(site),
        registry: Arc::new(Registry::default()),
        catalog: catalog.clone(),
        peers: Arc::default(),
        health: Arc::default(),
        history: Default::default(),
        vip_range: None,
        ingress: Some(if has_gateways { INGRESS } else { "public" }.into()),
        pod_networks: Arc::default(),
        has_flat_network: false,
        has_brownout_failover: true,
        has_overload_protection: true,
        health_path: None,
        residency: Default::default(),
        shut_out: None,
        silences: Default::default(),
        forwarders: Arc::default(),
        agreement: Default::default(),
        targets: Default::default(),
    };
    sources.build(1)
}

/// All state that affects the traffic of `shop`.
fn of_shop(others: (&str, &[Value]), has_gateways: bool) -> Vec<String> {
    let (view, catalog) = view(others.0, others.1, has_gateways);
    let policies = |target: PolicyTarget<'_>| {
        let rules: Vec<_> = view.access_rules_for(target, 8080).collect();
        let tokens: Vec<_> = view.jwt_rules_for(target, 8080).collect();
        let telemetry: Vec<_> = view.telemetry_for(target).collect();
        format!("{rules:?} {tokens:?} {telemetry:?} {:?} {:?}", view.plugins_for(target), view.egress_for(target))
    };
    let workload = "shop/default".parse().expect("valid");
    let at_workload = policies(PolicyTarget::Workload(Some(&workload), [10, 0, 0, 1].into()));
    let from_outside = catalog.routes.values().filter(|route| {
        route.parents.iter().any(|parent| matches!(parent, Parent::Gateway { .. }))
            && route.hostnames.iter().any(|host| host.exact_name() == Some(HOST))
            // Other Gateways have other addresses.
            && (!has_gateways || route.gateways.iter().any(|gateway| gateway.namespace == workload.namespace))
    });
    let at_ingress: Vec<_> =
        from_outside.map(|route| (route, policies(PolicyTarget::Ingress(&route.gateways)))).collect();
    assert!(!at_ingress.is_empty(), "shop has requests from outside");
    let hosts = view.outside_by_namespace.get(&workload.namespace).unwrap_or(&view.outside);
    let outside = ["api.example.com", "db.example.com"].map(|host| [80, 443].map(|port| hosts.permits(host, port)));
    let service = view.service("shop", "reviews").expect("it is there");
    let routes = service.consumer_routes.get(&workload.namespace).unwrap_or(&service.routes).routes();
    let called = (routes, &service.traffic, service.known_subsets(), &service.endpoints, service.exported_here);
    let own = view
        .ingress_ports
        .iter()
        .filter(|(name, _)| name.gateway.as_ref().is_some_and(|own| own.namespace == workload.namespace));
    let tables = own.filter_map(|(_, port)| Some(&port.chain_for_host(HOST)?.routes)).chain([&view.routes]);
    let passed: Vec<_> = tables.filter_map(|routes| routes.find_passthrough_rule(HOST)).collect();
    vec![at_workload, format!("{at_ingress:?} {:?}", passed), format!("{outside:?}"), format!("{called:?}")]
}

#[test]
fn fixture_covers_every_catalog_kind() {
    let tried: BTreeSet<ObjectKind> = objects(OTHER).iter().filter_map(kind_of).collect();
    assert_eq!(tried, CATALOG_KINDS.iter().map(|(.., kind)| *kind).collect(), "add the kind to other.yaml");
}

#[test]
fn object_in_one_namespace_does_not_affect_another() {
    let alone = [false, true].map(|has_gateways| of_shop(("other", &[]), has_gateways));
    // Without their Service, many objects would select nothing.
    let (with_service, all): (Vec<Value>, Vec<Value>) =
        objects(OTHER).into_iter().partition(|object| kind_of(object).is_some_and(ObjectKind::is_of_service));
    for object in all {
        let written = [with_service.clone(), vec![object.clone()]].concat();
        let results = |namespace| [false, true].map(|has_gateways| of_shop((namespace, &written), has_gateways));
        assert_eq!(results("other"), alone, "{object}");
        let reaches = object["metadata"]["labels"]["reaches"] == "as-operator";
        assert!(!reaches || results("isthmus-system") != alone, "the test would not notice {object}");
    }
}

proptest! {
    #![proptest_config(ProptestConfig::with_cases(64))]

    #[test]
    fn combined_objects_in_one_namespace_do_not_affect_another(written in subsequence(objects(OTHER), 1..=objects(OTHER).len()), has_gateways: bool) {
        prop_assert_eq!(of_shop(("other", &written), has_gateways), of_shop(("other", &[]), has_gateways));
    }
}

#[test]
fn the_problems_of_one_namespace_hide_none_of_another() {
    let invalid = |namespace, number: usize| {
        let metadata = json!({"name": format!("n{number}")});
        let object =
            json!({"apiVersion": "networking.istio.io/v1", "kind": "ServiceEntry", "metadata": metadata, "spec": {}});
        created(&object, namespace, 1, &ReadOptions::default())
    };
    let problems =
        index((0..PROBLEMS_MAX).map(|number| invalid("other", number)).chain([invalid("shop", 0)])).problems();
    let of_shop =
        problems.list.iter().flat_map(|problem| &problem.object).filter(|key| key.namespace.as_str() == "shop");
    assert_eq!((of_shop.count(), problems.list.len(), problems.suppressed), (1, PROBLEMS_MAX, 1));
}
