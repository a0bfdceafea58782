//! Tests the policies of direct calls to an instance that is in several services.

use std::net::Ipv4Addr;

use isthmus_model::rules::authorization::{AccessRules, AuthzAction};
use isthmus_model::rules::selector::Selector;

use super::*;

const INSTANCE: SocketAddr = SocketAddr::new(IpAddr::V4(Ipv4Addr::new(127, 0, 11, 21)), 8080);

fn bare(workload: &str, unconfirmed: bool) -> Endpoint {
    Endpoint { sidecar_port: None, workload: workload.parse().expect("a workload"), unconfirmed, ..endpoint(21) }
}

/// Returns the view with a policy that denies all calls of `denied`.
fn view_with_deny(world: &World, denied: &str) -> View {
    let mut view = world.sources().build(1);
    let policy = AuthorizationPolicy::deny_all(vec![Selector::TargetPorts(service(denied))]);
    view.authorizations.insert(denied.to_owned().try_into().expect("a name"), policy);
    view
}

/// Whether a sidecar in `namespace` would apply a policy to a connection that its workload makes to the instance.
fn is_guarded_by_address(view: &View, called: &str, namespace: &str) -> bool {
    let called = &view.services[&service(called)];
    let groups = DirectPolicyIndex::new(view).guarded_instances(called, Some(&namespace.parse().expect("a label")));
    let sidecar = View { guarded: OrdMap::unit(called.name.clone(), groups.into()), ..view.clone() };
    sidecar.instance_at(INSTANCE).is_some()
}

#[test]
fn neither_a_second_service_nor_the_address_bypasses_a_deny() {
    let mut world = World::new();
    world.runs("shop/db", true, &[bare("shop/db", false)]);
    world.runs("shop/alias", false, &[bare("shop/db", false)]);
    let view = view_with_deny(&world, "shop/db");

    assert!(view.direct_policies_at(&service("shop/alias"), INSTANCE).is_some());
    assert!(view.direct_policies_at(&service("shop/db"), SocketAddr::new(INSTANCE.ip(), 9187)).is_none());
    assert!(is_guarded_by_address(&view, "shop/db", "billing"));
    assert!(!is_guarded_by_address(&world.sources().build(1), "shop/db", "billing"));
}

#[test]
fn a_namespace_that_only_claims_an_address_denies_no_call_of_another() {
    let mut world = World::new();
    world.runs("shop/db", true, &[bare("shop/db", false)]);
    world.runs("team/claim", true, &[bare("team/claim", true)]);
    let view = view_with_deny(&world, "team/claim");

    assert!(view.direct_policies_at(&service("shop/db"), INSTANCE).is_none());
    assert!(view.direct_policies_at(&service("team/claim"), INSTANCE).is_some());
    assert!(!is_guarded_by_address(&view, "team/claim", "shop"));
    assert!(is_guarded_by_address(&view, "team/claim", "team"));
}

#[test]
fn the_allow_policies_of_two_namespaces_with_one_host_do_not_add_up() {
    let mut world = World::new();
    for (name, unconfirmed) in [("shop/db", false), ("team/db", true)] {
        world.runs(name, false, &[bare(name, unconfirmed)]);
        world.catalog.services[&service(name)]
            .resolved
            .insert(INSTANCE.ip(), "db.example.com".parse().expect("a host"));
        let says = Arc::new(AccessRules { action: AuthzAction::Allow, rules: Vec::new() });
        let policy = AuthorizationPolicy::new(vec![Selector::Namespace(service(name).namespace)], says);
        world.catalog.authorizations.insert(name.to_owned().try_into().expect("a name"), policy);
    }
    let view = world.sources().build(1);

    for called in ["shop/db", "team/db"] {
        let policies = view.direct_policies_at(&service(called), INSTANCE).expect("policies");
        assert_eq!(
            policies.authorizations.keys().map(ToString::to_string).collect::<Vec<_>>(),
            ["shop/db"],
            "{called}"
        );
    }
}

#[test]
fn a_public_address_of_a_host_name_is_guarded_only_by_its_service_name() {
    let address = IpAddr::from([203, 0, 113, 7]);
    let mut world = World::new();
    world.runs("shop/vendor", false, &[Endpoint { address, ..bare("shop/vendor", false) }]);
    world.catalog.services[&service("shop/vendor")]
        .resolved
        .insert(address, "api.example.com".parse().expect("a host"));
    let view = view_with_deny(&world, "shop/vendor");

    let vendor = &view.services[&service("shop/vendor")];
    let index = DirectPolicyIndex::new(&view);
    assert!(index.restricts(vendor));
    assert!(!index.guards_address(vendor, address, Some(&vendor.name.namespace)));
}
