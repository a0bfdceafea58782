//! Matches that apply only to requests from selected workloads.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use super::{HttpRoute, Match, RouteRule};
use crate::name::Label;
use crate::name::spiffe::WorkloadName;

/// Workloads with a sidecar, as Istio's `sourceNamespace` and `sourceLabels` select them.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct CallerSelector {
    /// Their namespace; `None` for any.
    pub namespace: Option<Label>,
    /// Labels that their pods have.
    pub labels: BTreeMap<String, String>,
    /// The addresses of the pods with these labels, looked up when the catalog is built.
    pub addresses: BTreeSet<IpAddr>,
}

impl CallerSelector {
    /// Whether the workload at this address is selected.
    #[must_use]
    pub fn matches(&self, workload: Option<&WorkloadName>, address: Option<IpAddr>) -> bool {
        let is_there =
            self.namespace.as_ref().is_none_or(|own| workload.is_some_and(|workload| workload.namespace == *own));
        is_there && (self.labels.is_empty() || address.is_some_and(|address| self.addresses.contains(&address)))
    }
}

/// Maps every match of the rules through `change`. Drops matches for which it returns `None`, and rules that are left
/// without matches.
pub(super) fn with_matches(rules: &[RouteRule], change: impl Fn(&Match) -> Option<Match>) -> Arc<[RouteRule]> {
    let changed = rules
        .iter()
        .map(|rule| RouteRule { matches: rule.matches.iter().filter_map(&change).collect(), ..rule.clone() });
    changed.filter(|rule| !rule.matches.is_empty()).collect()
}

/// Whether any match is restricted to selected callers.
pub(super) fn has_caller_match(rules: &[RouteRule]) -> bool {
    rules.iter().flat_map(|rule| &rule.matches).any(|one| one.callers.is_some())
}

impl HttpRoute {
    /// Whether any of the route's matches is restricted to selected callers.
    fn selects_callers(&self) -> bool {
        has_caller_match(&self.rules) || self.connections.iter().any(|one| has_caller_match(&one.rules))
    }

    /// Looks up the addresses of the workloads that its matches select by labels. `None` if there is nothing to look
    /// up.
    #[must_use]
    pub fn with_callers(&self, look_up: impl Fn(&CallerSelector) -> BTreeSet<IpAddr>) -> Option<Self> {
        if !self.selects_callers() {
            return None;
        }
        let found = |one: &Match| {
            let by_labels = one.callers.as_deref().filter(|callers| !callers.labels.is_empty());
            let Some(callers) = by_labels else { return Some(one.clone()) };
            let callers = CallerSelector { addresses: look_up(callers), ..callers.clone() };
            Some(Match { callers: Some(Arc::new(callers)), ..one.clone() })
        };
        let mut route = self.clone();
        route.rules = with_matches(&route.rules, found);
        for connection in &mut route.connections {
            connection.rules = with_matches(&connection.rules, found);
        }
        Some(route)
    }
}
