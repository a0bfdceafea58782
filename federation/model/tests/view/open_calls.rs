//! Tests the rules for open calls: to an instance that is in several services, and on the caller's side.

use isthmus_model::access::reauthorization::{
    EstablishedCall, ExportBan, RoutedDestination, crossed_border, export_ban,
};
use isthmus_model::rules::authorization::{AccessRequest, AccessRules, AuthzAction, AuthzRule, Caller};
use isthmus_model::rules::residency::ResidencyRule;
use isthmus_model::rules::selector::Selector;

use super::*;

fn add_policy(view: &mut View, name: &str, rules: AccessRules) {
    let name = name.to_owned().try_into().expect("a name");
    view.authorizations.insert(name, AuthorizationPolicy::new(vec![Selector::All], Arc::new(rules)));
}

#[test]
fn only_a_deny_ends_a_call_whose_instance_has_left_one_of_its_services() {
    let instance = endpoint(21);
    let services = ["shop/db", "shop/db-headless"].map(service);
    let mut world = World::new();
    world.runs("shop/db", true, std::slice::from_ref(&instance));
    world.runs("shop/db-headless", true, std::slice::from_ref(&instance));
    let mut view = View::clone(Builder::new(world.sources()).view());
    add_policy(&mut view, "shop/allow-nobody", AccessRules { action: AuthzAction::Allow, rules: Vec::new() });

    let access = AccessRequest {
        caller: Caller::default(),
        destination: None,
        server_name: None,
        services: &services,
        port: 80,
        http: None,
    };
    let call = EstablishedCall::at_instance(None, Some(&instance.workload), instance.address, access);
    assert!(call.revocation(&view).is_some());

    // The policy that allowed the call may have selected the instance by this service.
    view.services.remove(&services[0]);
    assert_eq!(call.revocation(&view), None);

    let deny_all = AccessRules { action: AuthzAction::Deny, rules: vec![AuthzRule::default()] };
    add_policy(&mut view, "shop/deny-all", deny_all);
    assert!(call.revocation(&view).is_some());
}

#[test]
fn next_view_has_the_export_rule_that_bans_a_withdrawn_export() {
    let mut world = World::new();
    world.join(introduction("far", "gw-1", "eu-1", 2));
    world.export("far", "shop/db", http());
    let mut builder = Builder::new(world.sources());
    assert_eq!(export_ban(builder.view(), &service("shop/db"), &cluster("far")), None);

    let scope = "shop".parse().expect("a scope");
    world.apply("us-east", Command::SetExporters { scope, clusters: [cluster("us-east")].into() });
    let view = builder.build_if_changed(world.sources()).expect("a change");
    assert_eq!(export_ban(&view, &service("shop/db"), &cluster("far")), Some(ExportBan::Rule));
    assert_eq!(export_ban(&view, &service("pay/db"), &cluster("far")), None);
}

#[test]
fn border_allows_the_members_that_its_rule_names_and_no_external_host() {
    let mut world = World::new();
    let rule = ResidencyRule {
        name: "home".parse().expect("a label"),
        namespaces: BTreeSet::from(["pay".parse().expect("a label")]),
        services: BTreeSet::new(),
        regions: BTreeSet::new(),
        clusters: BTreeSet::from(["near".parse().expect("a pattern")]),
    };
    world.residency = Arc::new(DataResidency::new(vec![rule]).expect("within the limits"));
    let mut builder = Builder::new(world.sources());
    world.join(introduction("near", "gw-1", "us-east-2", 2));
    world.join(introduction("far", "gw-1", "eu-1", 3));
    let view = builder.build_if_changed(world.sources()).expect("a change");

    let is_crossed =
        |name, destination: RoutedDestination<'_>| crossed_border(&view, &[service(name)], destination).is_some();
    assert!(!is_crossed("pay/api", RoutedDestination::Cluster(&cluster("near"))));
    assert!(is_crossed("pay/api", RoutedDestination::Cluster(&cluster("far"))));
    assert!(is_crossed("pay/api", RoutedDestination::ExternalHost));
    assert!(!is_crossed("shop/api", RoutedDestination::ExternalHost));
}
