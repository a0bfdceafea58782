//! Tests how the results of probes decide the health of instances.

use isthmus_model::service::HealthProtocol;

use super::*;

#[test]
fn probe_results_set_endpoint_health_per_port() {
    let mut world = World::new();
    world.runs("shop/reviews", true, &[endpoint(21), endpoint(22), endpoint(23)]);
    let unchanged = service_of(&world.build(), "shop/reviews");
    assert!(Arc::ptr_eq(&unchanged.endpoints, &world.catalog.services[&service("shop/reviews")].endpoints));

    world.health.unresponsive.insert(([127, 0, 11, 21], 15006).into());
    world.health.unresponsive.insert(([127, 0, 11, 22], 8080).into());
    world.health.unresponsive.insert(([127, 0, 11, 23], 9080).into());
    let reviews = service_of(&world.build(), "shop/reviews");
    let answers: Vec<bool> = reviews.endpoints.iter().map(|endpoint| endpoint.is_healthy_on(9080)).collect();
    assert_eq!(answers, [false, false, true], "9080 is the service's port, nobody listens there");
    assert!(reviews.endpoints.iter().all(|endpoint| endpoint.ready), "a probe is a hint");
}

#[test]
fn an_instance_is_healthy_only_in_the_services_whose_check_it_has_passed() {
    let mut world = World::new();
    let check = |world: &mut World, name: &str, path: &str, closes_connections| {
        world.runs(name, true, &[endpoint(21), endpoint(22)]);
        let local = &mut world.catalog.services[&service(name)];
        let every = std::time::Duration::from_secs(1);
        let protocol = HealthProtocol { path: Some(path.to_owned()), ..HealthProtocol::default() };
        local.health = Some(Arc::new(HealthCheck { protocol, port: None, every, healthy: 2, unhealthy: 3 }));
        local.options.tunnels = Some(Arc::new(TunnelRules { closes_connections, ..TunnelRules::default() }));
        [21, 22].map(|host| (local.health_check_key(&service(name), &endpoint(host)).expect("a check"), ()))
    };
    let [primary, _] = check(&mut world, "shop/db", "/primary", true);
    let [_, replica] = check(&mut world, "shop/db-read", "/replica", false);
    let mut builder = Builder::new(world.sources());
    let mut states = |world: &World| {
        builder.build_if_changed(world.sources());
        let state = |one: &Endpoint| {
            if one.is_healthy_on(9080) {
                "healthy"
            } else if one.ready {
                "last resort"
            } else {
                "out"
            }
        };
        ["shop/db", "shop/db-read"].map(|name| [0, 1].map(|at| state(&service_of(builder.view(), name).endpoints[at])))
    };
    assert_eq!(states(&world), [["healthy"; 2]; 2], "on Kubernetes, readiness decides");
    world.health.passed = Some(OrdMap::new());
    assert_eq!(states(&world), [["out"; 2], ["last resort"; 2]], "no check has run");
    world.health.passed = Some([primary, replica].into_iter().collect());
    assert_eq!(states(&world), [["healthy", "out"], ["last resort", "healthy"]]);
    check(&mut world, "shop/db", "/leader", true);
    assert_eq!(states(&world)[0], ["out"; 2], "the result was for another path");
}

#[test]
fn dual_stack_pod_is_one_instance_at_the_address_that_passes_probes() {
    let mut world = World::new();
    world.runs("shop/reviews", true, &[endpoint(21), endpoint(22), endpoint(23)]);
    let address = |last: u8| IpAddr::from([127, 0, 11, last]);
    let mut local = world.catalog.services[&service("shop/reviews")].clone();
    local.dual_stack.insert(address(22), address(21));
    world.catalog.services.insert(service("shop/reviews"), local);
    let addresses = |world: &World| -> Vec<IpAddr> {
        let endpoints = service_of(&world.build(), "shop/reviews").endpoints.clone();
        endpoints.iter().filter(|endpoint| !endpoint.secondary).map(|endpoint| endpoint.address).collect()
    };
    assert_eq!(addresses(&world), [address(21), address(23)]);
    world.health.unresponsive.insert((address(21), 8080).into());
    assert_eq!(addresses(&world), [address(22), address(23)]);
}
