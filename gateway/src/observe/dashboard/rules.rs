//! The routes of a service, and the authorization policies of its local instances.

use std::collections::BTreeSet;

use isthmus_api::RuleRow;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::authorization;
use isthmus_model::rules::http::{Match, PathMatch, RouteAction, RouteBackend, RouteRule};
use isthmus_model::view::PolicyTarget;

use crate::observe::state::GatewaySnapshot;

/// The most rows in the list.
const ROWS_MAX: usize = 100;
/// The most matches that are shown per rule.
const MATCHES_SHOWN_MAX: usize = 3;

/// Lists a service's route rules and authorization policies, each with the object that defines it.
pub(super) fn rule_rows(now: &GatewaySnapshot, name: &ServiceName) -> Vec<RuleRow> {
    let routes =
        now.source.catalog.routes.iter().filter(|(_, route)| route.parent_services().any(|service| service == name));
    let routes = routes.flat_map(|(object, route)| {
        route.all_rules().map(move |rule| RuleRow {
            object: object.to_string(),
            route: rule.name.as_deref().map(str::to_owned),
            requests: describe_matches(rule),
            outcome: describe_action(rule),
        })
    });
    let endpoints = now.snapshot.services.get(name).into_iter().flat_map(|service| service.endpoints.iter());
    let policies: BTreeSet<_> = endpoints
        .flat_map(|endpoint| {
            let target = PolicyTarget::Workload(Some(&endpoint.workload), endpoint.address);
            let applied = endpoint.ports.values().flat_map(move |port| now.snapshot.access_rules_for(target, *port));
            applied.map(|policy| (policy.name, describe_access(&policy.access_rules.action)))
        })
        .collect();
    let policies = policies.into_iter().map(|(object, outcome)| RuleRow {
        object: format!("AuthorizationPolicy {object}"),
        route: None,
        requests: "as it says".to_owned(),
        outcome: outcome.to_owned(),
    });
    routes.chain(policies).take(ROWS_MAX).collect()
}

fn describe_access(action: &authorization::AuthzAction) -> &'static str {
    match action {
        authorization::AuthzAction::Allow => "may call it, and no others",
        authorization::AuthzAction::Deny => "may not call it",
        authorization::AuthzAction::Custom(_) => "another service decides",
        authorization::AuthzAction::Audit => "are logged",
        authorization::AuthzAction::DryAllow => "dry run: all others are logged",
        authorization::AuthzAction::DryDeny => "dry run: are logged",
    }
}

fn describe_matches(rule: &RouteRule) -> String {
    let shown: Vec<String> = rule.matches.iter().take(MATCHES_SHOWN_MAX).map(describe_match).collect();
    match rule.matches.len().saturating_sub(MATCHES_SHOWN_MAX) {
        0 if shown.is_empty() => "all".to_owned(),
        0 => shown.join(", or "),
        further => format!("{}, or {further} further", shown.join(", or ")),
    }
}

fn describe_match(one: &Match) -> String {
    let path = match &one.path {
        path if path.is_any() => String::new(),
        PathMatch::Exact(path) => path.clone(),
        PathMatch::Prefix(path) => format!("{}/…", path.trim_end_matches('/')),
        PathMatch::Start(path) | PathMatch::StartInAnyCase(path) => format!("{path}…"),
        PathMatch::Regex(regex) => format!("paths like {}", regex.text()),
    };
    let conditions = [("header", &one.headers), ("parameter", &one.query), ("without header", &one.without)];
    let conditions = conditions.into_iter().flat_map(|(kind, all)| {
        all.iter().map(move |condition| format!("{kind} {}: {}", condition.name, condition.value.text()))
    });
    let parts = one.method.iter().cloned().chain((!path.is_empty()).then_some(path)).chain(conditions);
    let text = parts.collect::<Vec<_>>().join(" ");
    if text.is_empty() { "all".to_owned() } else { text }
}

fn describe_action(rule: &RouteRule) -> String {
    match &rule.action {
        RouteAction::Redirect(redirect) => format!("redirected with {}", redirect.status),
        RouteAction::Respond(response) => format!("answered with {}", response.status),
        RouteAction::Forward(backends) => {
            let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
            let share = |backend: &RouteBackend| {
                let subset = backend.subset.as_ref().map(|subset| format!(" {subset}")).unwrap_or_default();
                let percent = (u64::from(backend.weight) * 100).checked_div(total).unwrap_or_default();
                format!("{}{subset} {percent} %", backend.name())
            };
            format!("to {}", backends.iter().map(share).collect::<Vec<_>>().join(", "))
        }
    }
}
