//! Data residency: rules of a calling cluster that confine its calls to some regions and clusters.
//!
//! A rule covers the services that it lists, and the other backends of their routes. Such a backend may have callers
//! that no rule concerns, and may belong to another team, so it is not confined as a whole. The route is rewritten to
//! use a generated subset of the backend instead, which the view fills with the allowed instances. Sidecars of earlier
//! versions know subsets, and a call fails if its subset is missing.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::BitOr;
use std::sync::Arc;

use serde::Serialize;

use crate::name::{Label, ServiceName};
use crate::rules::http::{HttpRoute, RouteAction, RouteBackend, RouteRule, ServiceRoutes};
use crate::service::ClusterPattern;
use crate::service::selection::fnv;

/// The most rules of a cluster: one for each bit of a [`ResidencyMask`]. A company has one for each jurisdiction.
pub const RESIDENCY_RULES_MAX: usize = u32::BITS as usize;
/// The most entries in one list of a rule. Each cluster is compared with its patterns one by one.
pub const RESIDENCY_ENTRIES_MAX: usize = 256;
/// The longest name of a rule, which must leave room for a prefix and two numbers in the name of a generated subset.
pub const RESIDENCY_NAME_LEN_MAX: usize = 30;
/// The prefix of the names of generated subsets. A DestinationRule must not use it.
pub const RESIDENCY_PREFIX: &str = "data-residency-";

/// A rule: calls to its namespaces and services go only to the local cluster, and to its regions and clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ResidencyRule {
    /// The name that errors quote.
    pub name: Label,
    /// The namespaces whose services it covers.
    pub namespaces: BTreeSet<Label>,
    /// The single services that it covers.
    pub services: BTreeSet<ServiceName>,
    /// The allowed regions, by name or prefix.
    pub regions: BTreeSet<ClusterPattern>,
    /// The allowed clusters, by name or prefix.
    pub clusters: BTreeSet<ClusterPattern>,
}

impl ResidencyRule {
    /// Whether the rule lists `service` or its namespace.
    #[must_use]
    pub fn covers(&self, service: &ServiceName) -> bool {
        self.namespaces.contains(&service.namespace) || self.services.contains(service)
    }
}

/// A cluster's rules. A call that several of them cover must satisfy all.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
#[serde(transparent)]
pub struct DataResidency(Vec<ResidencyRule>);

/// A set of the rules of a [`DataResidency`], with one bit for each.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct ResidencyMask(u32);

impl ResidencyMask {
    pub(crate) fn is_empty(self) -> bool {
        self.0 == 0
    }

    pub(crate) fn without(self, other: Self) -> Self {
        Self(self.0 & !other.0)
    }
}

impl BitOr for ResidencyMask {
    type Output = Self;

    fn bitor(self, other: Self) -> Self {
        Self(self.0 | other.0)
    }
}

/// The rules that apply to a service because routes send it confined calls.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct RoutedResidency {
    /// The subsets to generate, by name.
    pub(crate) subsets: BTreeMap<Label, GeneratedSubset>,
    /// The rules for all calls to the service. Authorizers and processors get them, because they have no subsets. They
    /// are in the namespace of the route or policy that names them.
    pub(crate) inherited: ResidencyMask,
}

/// A subset that has only the instances that some rules allow.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) struct GeneratedSubset {
    pub(crate) rules: ResidencyMask,
    /// The subset that the route names; `None` for all instances.
    pub(crate) within: Option<Label>,
}

impl DataResidency {
    /// Returns `None` if there are more than [`RESIDENCY_RULES_MAX`] rules, or a name is longer than
    /// [`RESIDENCY_NAME_LEN_MAX`].
    #[must_use]
    pub fn new(rules: Vec<ResidencyRule>) -> Option<Self> {
        let has_short_names = rules.iter().all(|rule| rule.name.as_str().len() <= RESIDENCY_NAME_LEN_MAX);
        (rules.len() <= RESIDENCY_RULES_MAX && has_short_names).then_some(Self(rules))
    }

    /// The rules.
    #[must_use]
    pub fn rules(&self) -> &[ResidencyRule] {
        &self.0
    }

    /// Whether there is no rule.
    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Returns `route` as data planes apply it; `None` if no rule changes it.
    #[must_use]
    pub fn confine_route(&self, route: &HttpRoute) -> Option<HttpRoute> {
        RouteConfiner::new(self).confine_route(route)
    }

    pub(crate) fn select(&self, is_selected: impl Fn(&ResidencyRule) -> bool) -> ResidencyMask {
        let selected = self.0.iter().enumerate().filter(|(_, rule)| is_selected(rule));
        ResidencyMask(selected.map(|(bit, _)| 1_u32 << bit).sum())
    }

    pub(crate) fn covering(&self, service: &ServiceName) -> ResidencyMask {
        self.select(|rule| rule.covers(service))
    }

    pub(crate) fn names(&self, mask: ResidencyMask) -> impl Iterator<Item = &Label> {
        self.0.iter().enumerate().filter(move |(bit, _)| mask.0 & (1 << bit) != 0).map(|(_, rule)| &rule.name)
    }
}

impl RouteBackend {
    /// Returns the name of the residency rule, if this backend replaces an external host that the rule forbids.
    #[must_use]
    pub fn forbidding_rule(&self) -> Option<&str> {
        let rule = self.service.name.as_str().strip_prefix(RESIDENCY_PREFIX)?;
        (self.subset.as_ref() == Some(&self.service.name)).then_some(rule)
    }
}

/// Rewrites routes, and collects the subsets that they need afterwards.
pub(crate) struct RouteConfiner<'a> {
    residency: &'a DataResidency,
    pub(crate) backends: BTreeMap<ServiceName, RoutedResidency>,
}

/// The services that a route attaches to.
#[derive(Clone, Copy, Default)]
struct RouteParents<'a> {
    /// The rules that cover any of them.
    rules: ResidencyMask,
    /// The service, if there is only one.
    only: Option<&'a ServiceName>,
}

impl<'a> RouteConfiner<'a> {
    pub(crate) fn new(residency: &'a DataResidency) -> Self {
        Self { residency, backends: BTreeMap::new() }
    }

    /// Returns the rewritten route; `None` if it stays as it is.
    pub(crate) fn confine_route(&mut self, route: &HttpRoute) -> Option<HttpRoute> {
        let services: BTreeSet<&ServiceName> = route.parent_services().collect();
        let parents = RouteParents {
            rules: self.residency.select(|rule| services.iter().any(|service| rule.covers(service))),
            only: services.first().copied().filter(|_| services.len() == 1),
        };

        let mut confined = route.clone();
        let connections = confined.connections.iter_mut().chain(confined.ingress_connections.iter_mut().flatten());
        let lists =
            connections.map(|one| &mut one.rules).chain([&mut confined.rules]).chain(&mut confined.ingress_rules);
        for rules in lists {
            self.confine_rules(rules, parents);
        }
        (confined != *route).then_some(confined)
    }

    /// Returns the rewritten routes of an external host; `None` if they stay as they are.
    pub(crate) fn confine_external_routes(&mut self, routes: &ServiceRoutes) -> Option<ServiceRoutes> {
        let mut confined = routes.routes().to_vec();
        for route in &mut confined {
            self.confine_rules(&mut route.rules, RouteParents::default());
        }
        (confined != routes.routes()).then(|| confined.into())
    }

    fn confine_rules(&mut self, rules: &mut Arc<[RouteRule]>, parents: RouteParents<'_>) {
        let masks: Vec<ResidencyMask> = rules.iter().map(|rule| parents.rules | self.covering_backends(rule)).collect();
        if masks.iter().all(|mask| mask.is_empty()) {
            return;
        }

        let mut confined = rules.to_vec();
        for (rule, mask) in confined.iter_mut().zip(masks).filter(|(_, mask)| !mask.is_empty()) {
            for backend in rule.backends_mut() {
                self.confine_backend(backend, mask, parents);
            }
            let authorizer = rule.authorizer.iter().map(|authorizer| &authorizer.service);
            for service in authorizer.chain(rule.processors.iter().map(|processor| &processor.service)) {
                let routed = self.backends.entry(service.clone()).or_default();
                routed.inherited = routed.inherited | mask;
            }
        }
        *rules = confined.into();
    }

    /// Returns the residency rules that cover a backend of `rule`. Its other backends and its mirrors get the same
    /// requests, also at an ingress. A mirror to a covered service does not make the original a covered call.
    fn covering_backends(&self, rule: &RouteRule) -> ResidencyMask {
        let RouteAction::Forward(backends) = &rule.action else { return ResidencyMask::default() };
        let services = || backends.iter().filter(|backend| backend.weight > 0 && backend.external.is_none());
        self.residency.select(|residency| services().any(|backend| residency.covers(&backend.service)))
    }

    fn confine_backend(&mut self, backend: &mut RouteBackend, rules: ResidencyMask, parents: RouteParents<'_>) {
        let Some(first) = self.residency.names(rules).next() else { return };
        if backend.external.is_some() {
            // The location of an external host is unknown. Nobody can define this subset, so the call fails.
            let name = reserved_name(first.as_str());
            let service = ServiceName { namespace: backend.service.namespace.clone(), name: name.clone() };
            *backend = RouteBackend { subset: Some(name), ..RouteBackend::new(service, backend.port, backend.weight) };
            return;
        }

        // A covered service's route may name a backend that does not exist, which a ServiceEntry could stand in for.
        let needs_no_check = parents.rules.is_empty() || parents.only == Some(&backend.service);
        if needs_no_check && rules.without(self.residency.covering(&backend.service)).is_empty() {
            return;
        }

        let within = backend.subset.take();
        let hash = fnv(within.iter().flat_map(|name| name.as_str().bytes())) & u64::from(u32::MAX);
        let name = reserved_name(&format!("{first}-{:x}-{hash:08x}", rules.0));
        let routed = self.backends.entry(backend.service.clone()).or_default();
        routed.subsets.insert(name.clone(), GeneratedSubset { rules, within });
        backend.subset = Some(name);
    }
}

fn reserved_name(suffix: &str) -> Label {
    format!("{RESIDENCY_PREFIX}{suffix}").parse().expect("a rule's name is short enough")
}
