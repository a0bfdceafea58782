//! Replaces the rules of VirtualServices that `delegate` with the rules of the VirtualServices that they name, as
//! Istio's `model/virtualservice.go` does.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::rules::http::{HttpRoute, RouteRule, VIRTUAL_RULES_MAX};
use isthmus_model::rules::tenancy::{SharedLimit, is_exported};
use isthmus_model::rules::{RouteKind, RouteName};
use isthmus_model::value::map::OrdMap;

use super::ReferenceError;
use super::grants::ReferenceGrants;
use crate::object::ObjectKey;
use crate::object::virtual_service::merge::merge_rules;

/// Limits the rules copied from delegates. A delegating rule of a few bytes expands to all rules of its delegate, and
/// each copy takes a kilobyte or more.
const RULE_COPY_LIMIT: SharedLimit = SharedLimit { limit: 20_000, unit: "rules of delegates" };

type RoutesByName = OrdMap<RouteName, Arc<HttpRoute>>;

pub(super) fn resolve(routes: &mut RoutesByName, grants: &ReferenceGrants<'_>, errors: &mut Vec<ReferenceError>) {
    let written = routes.clone();
    let roots = written.iter().filter(|(_, route)| route.all_rules().any(|rule| rule.delegate.is_some()));
    let copies = |root: &RouteName, route: &HttpRoute| {
        let delegates = route.all_rules().filter_map(|rule| find_delegate(&written, root, rule.delegate.as_deref()?));
        delegates.map(|(_, delegate)| delegate.rules.len()).sum::<usize>()
    };
    let admitted =
        RULE_COPY_LIMIT.admit(roots.clone().map(|(name, route)| (&name.name.namespace, name, copies(name, route))));
    // A delegate needs its own ReferenceGrants. Otherwise it could use the permissions of the root VirtualService.
    let mut permitted: BTreeMap<&RouteName, Arc<[RouteRule]>> = BTreeMap::new();
    for (name, route) in roots {
        let mut reasons = BTreeSet::new();
        let mut resolve = |rules: &[RouteRule], is_at_gateway: bool| {
            let rules_of = |named: &NamespacedName| {
                let Some((key, delegate)) = find_delegate(&written, name, named) else {
                    return Err(format!("{named} must be a VirtualService without hosts, exported to this namespace"));
                };
                if !admitted.contains(name) {
                    return Err(RULE_COPY_LIMIT.left_out(&name.name.namespace));
                }
                let own = delegate.ingress_rules.as_ref().filter(|_| is_at_gateway).unwrap_or(&delegate.rules);
                Ok(match is_at_gateway && route.names_gateways {
                    true => {
                        permitted.entry(key).or_insert_with(|| grants.restrict_backends(key, None, own, errors)).clone()
                    }
                    false => own.clone(),
                })
            };
            expand_delegates(rules, rules_of, &mut reasons)
        };
        let rules = resolve(&route.rules, false);
        let ingress_rules =
            Some(resolve(route.ingress_rules.as_ref().unwrap_or(&route.rules), true)).filter(|own| *own != rules);
        routes.insert(name.clone(), Arc::new(HttpRoute { rules, ingress_rules, ..HttpRoute::clone(route) }));
        errors.extend(reasons.into_iter().map(|reason| ReferenceError::new(ObjectKey::of_route(name), reason)));
    }
}

/// Returns the VirtualService `name`, if `root` may delegate to it.
fn find_delegate<'a>(
    routes: &'a RoutesByName,
    root: &RouteName,
    name: &NamespacedName,
) -> Option<(&'a RouteName, &'a Arc<HttpRoute>)> {
    routes.get_key_value(&RouteName { kind: RouteKind::Virtual, name: name.clone() }).filter(|(_, route)| {
        route.parents.is_empty()
            && route.external_hosts.is_empty()
            && is_exported(route.clients.as_deref(), Some(&root.name.namespace))
    })
}

/// Replaces each delegating rule with its delegate's rules. `rules_of` returns a delegate's rules, or the reason why
/// the delegate cannot be used.
fn expand_delegates(
    rules: &[RouteRule],
    mut rules_of: impl FnMut(&NamespacedName) -> Result<Arc<[RouteRule]>, String>,
    reasons: &mut BTreeSet<String>,
) -> Arc<[RouteRule]> {
    let mut resolved = Vec::new();
    for root in rules {
        match root.delegate.as_deref().map(|name| (name, rules_of(name))) {
            None => resolved.push(root.clone()),
            Some((_, Err(reason))) => drop(reasons.insert(format!("delegate: the rule is skipped, because {reason}"))),
            Some((name, Ok(inner))) => {
                for (number, rule) in inner.iter().enumerate() {
                    match merge_rules(root, rule).filter(|rule| rule.delegate.is_none()) {
                        Some(rule) => resolved.push(rule),
                        None => drop(reasons.insert(format!(
                            "delegate: http[{number}] of {name} is skipped: it delegates again, or its match is not within the root rule's match"
                        ))),
                    }
                }
            }
        }
        if resolved.len() > VIRTUAL_RULES_MAX {
            reasons.insert(format!("delegate: only the first {VIRTUAL_RULES_MAX} rules of all delegates are used"));
            resolved.truncate(VIRTUAL_RULES_MAX);
            break;
        }
    }
    resolved.into()
}
