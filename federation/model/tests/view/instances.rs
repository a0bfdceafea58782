//! The instances of headless services in other clusters.

use isthmus_model::catalog::{Import, Imports};

use super::*;

#[test]
fn an_instance_of_another_cluster_is_reached_through_its_gateway() {
    let mut world = World::new();
    let west = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let settings = Some(Arc::new(ExportedOptions { headless: true, ..ExportedOptions::default() }));
    world.export("us-west", "shop/db", Export { settings, ..http() });
    world.hears(west, Reach::Up, "shop/db", 2, 2);
    let instance = |number: u8| NamedInstance {
        hostname: format!("db-{number}").parse().expect("a label"),
        address: [127, 0, 11, number].into(),
        ports: [(9080, 8080)].into(),
        addressable: false,
    };
    let reported = [instance(30), instance(31)].into();
    world.peers.get_mut(&west).expect("heard").instances.insert(service("shop/db"), reported);
    // The local cluster has an instance at the second address.
    world.runs("shop/reviews", false, &[endpoint(31)]);
    let view = world.build();
    let address = |number: u8| SocketAddr::from(([127, 0, 11, number], 8080));
    let (db, port) = view.instance_at(address(30)).expect("it is there");
    assert_eq!((db.name.to_string().as_str(), port.port), ("shop/db", 9080));
    let unknown = ViewSources { pod_networks: Arc::default(), ..world.sources() }.build(7);
    assert_eq!(unknown.instance_at(address(30)), None, "its cluster alone says so");
    assert_eq!(unknown.elsewhere_at(address(30).ip()).count(), 0);
    let there = db.for_extent(db.extent_of(address(30).ip()));
    let plan = plan(&there, 9080, None, |_| true);
    let keys: Vec<UpstreamKey> =
        plan.levels.iter().flat_map(|level| &level.destinations).map(|to| to.key(9080)).collect();
    let gateway = view.clusters["us-west"].gateways[&west].east_west;
    assert_eq!(
        keys,
        [UpstreamKey::Remote(cluster("us-west"), gateway, Selection::Instance("db-30".parse().expect("a label")))]
    );
    assert_eq!(view.elsewhere_at(address(30).ip()).count(), 1);
    assert_eq!(view.elsewhere_at(address(31).ip()).count(), 0, "nobody could tell the two apart");
    let host = "db-30.us-west.db.shop.svc.clusterset.local";
    assert!(
        matches!(view.find_host(host, 8080, None), Lookup::Service(found, _) if found.instance == Some(address(30).ip()))
    );
    assert_eq!(view.find_host("db-9.us-west.db.shop.svc.clusterset.local", 8080, None), Lookup::NotFound);
}

#[test]
fn remote_instance_keeps_its_vip_when_its_real_address_changes() {
    let mut world = World::new();
    let west = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let db = service("shop/db");
    let hostname = "db-0";
    let instances = [hostname.parse().expect("a label")].into();
    let settings = Some(Arc::new(ExportedOptions { headless: true, instances, ..ExportedOptions::default() }));
    world.export("us-west", "shop/db", Export { settings, ..http() });
    world.hears(west, Reach::Up, "shop/db", 1, 1);
    world.runs("shop/reviews", false, &[endpoint(31)]);
    let sources = |world: &mut World, number: u8| {
        let hostname = hostname.parse().expect("a label");
        let address = [127, 0, 11, number].into();
        let instance = NamedInstance { hostname, address, ports: [(9080, 8080)].into(), addressable: false };
        world.peers.get_mut(&west).expect("heard").instances.insert(db.clone(), [instance].into());
        ViewSources { pod_networks: Arc::default(), ..world.sources() }
    };
    let addresses =
        |view: &View| view.distinct_instances(&view.services[&db]).map(|(_, one)| one.address).collect::<Vec<_>>();
    let mut builder = Builder::new(sources(&mut world, 30));
    let [vip] = addresses(builder.view())[..] else { panic!("one instance") };
    assert!(world.vip_range.is_some_and(|range| range.contains(&vip)) && builder.view().services[&db].vip != Some(vip));
    builder.build_if_changed(sources(&mut world, 31));
    assert_eq!(addresses(builder.view()), [vip], "a local pod has the real address too");
    let found = builder.view().find_remote_instance(&db, (vip, 8080).into());
    assert!(matches!(found, Lookup::Service(_, port) if port.port == 9080));
    let flat = ViewSources { has_flat_network: true, ..sources(&mut world, 30) }.build(1);
    assert_eq!(addresses(&flat), [IpAddr::from([127, 0, 11, 30])]);

    // In Kubernetes, the instance's DNS name resolves only after the cluster has assigned it an address.
    let mut imports = Imports { namespaces: OrdMap::unit(db.namespace.clone(), ()), ..Imports::default() };
    world.catalog.imports = Some(imports.clone());
    builder.build_if_changed(sources(&mut world, 31));
    assert!(addresses(builder.view()).is_empty() && builder.view().aliased_services.contains_key(&db));
    let assigned = vec![IpAddr::from([10, 96, 0, 7])];
    let alias = db.instance_alias(&cluster("us-west"), &hostname.parse().expect("a label"));
    imports.services.insert(alias, Arc::new(Import { addresses: assigned.clone(), ..Import::default() }));
    world.catalog.imports = Some(imports);
    builder.build_if_changed(sources(&mut world, 31));
    assert_eq!(addresses(builder.view()), assigned);
}

#[test]
fn unnamed_remote_pod_keeps_its_real_address_unless_in_the_vip_range() {
    let mut world = World::new();
    let west = world.join(introduction("us-west", "gw-1", "us-west-2", 2));
    let db = service("shop/db");
    let instances = ["db-0".parse().expect("a label")].into();
    let settings = Some(Arc::new(ExportedOptions { headless: true, instances, ..ExportedOptions::default() }));
    world.export("us-west", "shop/db", Export { settings, ..http() });
    world.hears(west, Reach::Up, "shop/db", 2, 2);
    let real = IpAddr::from([127, 0, 11, 30]);
    let virtual_one = world.vip_range.expect("a range").addr();
    let reported = [("127-0-11-30", real), ("127-0-11-31", virtual_one)].map(|(hostname, address)| NamedInstance {
        hostname: hostname.parse().expect("a label"),
        address,
        ports: [(9080, 8080)].into(),
        addressable: false,
    });
    world.peers.get_mut(&west).expect("heard").instances.insert(db.clone(), reported.into());
    let view = ViewSources { pod_networks: Arc::default(), ..world.sources() }.build(1);
    assert_eq!(view.services[&db].instances().map(|(_, one)| one.address).collect::<Vec<_>>(), [real]);
}
