//! Tests the rules for open calls to an instance that is in several services.

use super::*;
use crate::decision::reauthorization::EstablishedCall;
use crate::rules::authorization::{AccessRequest, AccessRules, AuthzAction, AuthzRule, Caller};
use crate::rules::selector::Selector;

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
