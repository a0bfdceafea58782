//! Policies that extend routes: rate limits and external processors.

use std::collections::BTreeSet;
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{DirectResponse, HttpRoute, Parent, RouteAction, RouteRule};
use isthmus_model::value::map::OrdMap;

use super::ReferenceError;
use crate::object::{LimitRecord, ObjectKey, ProcessorRecord, RouteTargets};

/// A policy for routes.
pub(super) trait RoutePolicy {
    /// The name of the feature that the policy adds to rules, for error messages.
    const WHAT: &'static str;

    fn targets(&self) -> &RouteTargets;

    fn add_to_rule(&self, rule: &mut RouteRule, route: &RouteName);

    /// Whether a policy of this kind was already added to a rule.
    fn is_in(rule: &RouteRule) -> bool;
}

impl RoutePolicy for LimitRecord {
    const WHAT: &'static str = "limits";

    fn targets(&self) -> &RouteTargets {
        &self.targets
    }

    fn add_to_rule(&self, rule: &mut RouteRule, route: &RouteName) {
        rule.limits = self.limits(route);
        if self.is_broken {
            close_rule(rule, "BackendTrafficPolicy");
        }
    }

    fn is_in(rule: &RouteRule) -> bool {
        !rule.limits.is_empty()
    }
}

impl RoutePolicy for ProcessorRecord {
    const WHAT: &'static str = "processors";

    fn targets(&self) -> &RouteTargets {
        &self.targets
    }

    fn add_to_rule(&self, rule: &mut RouteRule, _: &RouteName) {
        match &self.processors {
            Some(processors) => rule.processors = processors.clone(),
            None => close_rule(rule, "EnvoyExtensionPolicy"),
        }
    }

    fn is_in(rule: &RouteRule) -> bool {
        !rule.processors.is_empty()
    }
}

/// Has a rule respond with an error, because its policy of this `kind` is invalid.
fn close_rule(rule: &mut RouteRule, kind: &str) {
    let body = format!("the {kind} of this route is invalid");
    rule.action = RouteAction::Respond(DirectResponse { status: 500, body });
}

pub(super) type PolicyList<'a, P> = Vec<(&'a ObjectKey, &'a P)>;

/// Adds policies to the routes that they target. If several target one route, the oldest applies.
pub(super) fn attach_policies<P: RoutePolicy>(
    routes: &mut OrdMap<RouteName, Arc<HttpRoute>>,
    policies: &mut PolicyList<'_, P>,
    errors: &mut Vec<ReferenceError>,
) {
    sort_policies(policies);
    for (key, policy) in policies {
        for name in &policy.targets().routes {
            let problem = match routes.get(name) {
                None => format!("{name} does not exist, or is invalid"),
                Some(route) if has_policy::<P>(route) => format!("{name} has the {} of an older policy", P::WHAT),
                Some(route) => {
                    let rules = rules_with_policy(&route.rules, *policy, name);
                    let ingress_rules =
                        route.ingress_rules.as_ref().map(|rules| rules_with_policy(rules, *policy, name));
                    routes
                        .insert(name.clone(), Arc::new(HttpRoute { rules, ingress_rules, ..HttpRoute::clone(route) }));
                    continue;
                }
            };
            errors.push(ReferenceError::new((*key).clone(), problem));
        }
    }
}

/// Adds the policies that target gateways to the ingress rules of their routes, unless a route has its own policy.
pub(super) fn add_to_gateways<P: RoutePolicy>(
    catalog: &mut LocalCatalog,
    mut policies: PolicyList<'_, P>,
    errors: &mut Vec<ReferenceError>,
) {
    sort_policies(&mut policies);
    let mut taken = BTreeSet::new();
    for (key, policy) in policies {
        for gateway in &policy.targets().gateways {
            if !taken.insert(gateway) {
                let reason = format!("Gateway {gateway} has the {} of an older policy", P::WHAT);
                errors.push(ReferenceError::new(key.clone(), reason));
                continue;
            }
            let of_gateway = catalog
                .routes
                .iter()
                .filter(|(name, route)| !name.kind.is_for_connections() && is_taken_by(route, gateway));
            let of_gateway: Vec<_> = of_gateway.map(|(name, route)| (name.clone(), route.clone())).collect();
            if of_gateway.is_empty() && !catalog.gateways.contains_key(gateway) {
                let reason = format!("Gateway {gateway} does not exist, or has no routes");
                errors.push(ReferenceError::new(key.clone(), reason));
            }
            for (name, route) in of_gateway.into_iter().filter(|(_, route)| !has_policy::<P>(route)) {
                let rules = route.ingress_rules.as_ref().unwrap_or(&route.rules);
                let ingress_rules = Some(rules_with_policy(rules, policy, &name));
                catalog.routes.insert(name, Arc::new(HttpRoute { ingress_rules, ..HttpRoute::clone(&route) }));
            }
        }
    }
}

fn sort_policies<P: RoutePolicy>(policies: &mut PolicyList<'_, P>) {
    policies.sort_by_key(|(key, policy)| (policy.targets().created, *key));
}

fn rules_with_policy<P: RoutePolicy>(rules: &[RouteRule], policy: &P, route: &RouteName) -> Arc<[RouteRule]> {
    let add = |rule: &RouteRule| {
        let mut rule = rule.clone();
        policy.add_to_rule(&mut rule, route);
        rule
    };
    rules.iter().map(add).collect()
}

/// Whether a route is attached to a gateway. Without Gateway objects, the route itself names the only gateway.
fn is_taken_by(route: &HttpRoute, gateway: &NamespacedName) -> bool {
    let is_named = |parent: &Parent| matches!(parent, Parent::Gateway { gateway: name, .. } if *name == gateway.name);
    route.gateways.contains(gateway) || (route.gateways.is_empty() && route.parents.iter().any(is_named))
}

/// Whether a route has a policy of kind `P`.
fn has_policy<P: RoutePolicy>(route: &HttpRoute) -> bool {
    route.all_rules().any(P::is_in)
}

/// Whether a route has a rate limit.
pub(crate) fn is_limited(route: &HttpRoute) -> bool {
    has_policy::<LimitRecord>(route)
}

/// Whether a route has an external processor.
pub(crate) fn is_processed(route: &HttpRoute) -> bool {
    has_policy::<ProcessorRecord>(route)
}
