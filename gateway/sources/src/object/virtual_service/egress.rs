//! VirtualServices that lead calls to external hosts through an egress gateway.
//!
//! Such an object has rules for the sidecars, which forward to the gateway's Service, and rules for the gateway. There
//! is no egress gateway here, so sidecars follow both: each rule that leads to it is merged with the gateway's.

use std::sync::Arc;

use isthmus_model::rules::http::{ConnectionRule, Match, RouteAction, RouteRule, VIRTUAL_RULES_MAX};

use super::merge::merge_rules;

/// Whether a rule forwards only to Istio's egress gateway, which its installers call `istio-egress` or
/// `istio-egressgateway`.
pub(super) fn targets_egress_gateway(rule: &RouteRule) -> bool {
    let RouteAction::Forward(backends) = &rule.action else { return false };
    !backends.is_empty()
        && backends.iter().all(|one| {
            one.external.is_none()
                && one.service.name.as_str().split('-').any(|word| ["egress", "egressgateway"].contains(&word))
        })
}

/// Returns the sidecars' rules, with the gateway's in place of those that lead to it.
pub(super) fn inline_gateway_rules(sidecar_rules: &[RouteRule], gateway_rules: &[RouteRule]) -> Arc<[RouteRule]> {
    let at_any_port = |rule: &RouteRule| {
        let matches = rule.matches.iter().map(|one| Match { port: None, ..one.clone() });
        RouteRule { matches: matches.collect(), ..rule.clone() }
    };
    let rules = sidecar_rules.iter().flat_map(|rule| match targets_egress_gateway(rule) {
        true => gateway_rules.iter().filter_map(|next| merge_rules(rule, &at_any_port(next))).collect(),
        false => vec![rule.clone()],
    });
    rules.take(VIRTUAL_RULES_MAX).collect()
}

/// Returns a rule for connections, with the gateway's destination if it leads there.
pub(super) fn connection(own: ConnectionRule, of_gateway: &[ConnectionRule]) -> ConnectionRule {
    let overlaps = |next: &&ConnectionRule| {
        own.hosts.is_empty()
            || next.hosts.is_empty()
            || next.hosts.iter().any(|host| own.hosts.iter().any(|one| one.intersection(host).is_some()))
    };
    match of_gateway.iter().find(overlaps) {
        Some(next) => ConnectionRule { rules: inline_gateway_rules(&own.rules, &next.rules), ..own },
        None => own,
    }
}
