//! The rules that forbid destinations, as data planes need them for the calls that are open.
//!
//! A new call needs none of this, because a view's services lack the forbidden exports. But an export is also missing
//! after a drain, and a route may have changed since a call took it. Only the rules themselves tell these cases apart.

use std::collections::BTreeSet;
use std::sync::Arc;

use super::{Coverage, ResidencyVerdict, View, ViewSources};
use crate::name::{ClusterName, Label, ServiceName};
use crate::registry::Registry;
use crate::registry::command::ExportScope;
use crate::registry::exporters::ExportRules;
use crate::registry::token::ClusterRole;
use crate::rules::residency::ResidencyRule;

/// The rules that forbid destinations, apart from the clusters' trust levels.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DestinationLimits {
    /// The federation's export rules. A sidecar has those of the services that it has asked for.
    pub export_rules: ExportRules,
    /// The members that are witnesses, and so may export nothing.
    pub witnesses: BTreeSet<ClusterName>,
    /// The local cluster's rules for data residency.
    pub borders: Arc<[ResidencyBorder]>,
}

/// A rule for data residency, with its patterns resolved.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ResidencyBorder {
    /// The rule's name.
    pub rule: Label,
    /// The namespaces whose services it covers.
    pub namespaces: BTreeSet<Label>,
    /// The single services that it covers.
    pub services: BTreeSet<ServiceName>,
    /// The members that it allows.
    pub allowed: BTreeSet<ClusterName>,
}

impl ResidencyBorder {
    fn new(rule: &ResidencyRule, registry: &Registry) -> Self {
        let nodes = registry.members().map(|(_, node)| node);
        let allowed = nodes
            .filter(|node| rule.judge(registry, &node.cluster, &node.locality.region) == ResidencyVerdict::Allowed);
        Self {
            rule: rule.name.clone(),
            namespaces: rule.namespaces.clone(),
            services: rule.services.clone(),
            allowed: allowed.map(|node| node.cluster.clone()).collect(),
        }
    }

    /// Whether the rule lists `service` or its namespace.
    #[must_use]
    pub fn covers(&self, service: &ServiceName) -> bool {
        self.namespaces.contains(&service.namespace) || self.services.contains(service)
    }
}

impl View {
    /// Whether the view has `service`, or knows that it does not exist. Only then does it have its export rule.
    #[must_use]
    pub fn covers(&self, service: &ServiceName) -> bool {
        match &self.coverage {
            Coverage::Complete => true,
            Coverage::Partial { absent, .. } => self.services.contains_key(service) || absent.contains(service),
        }
    }
}

impl DestinationLimits {
    pub(super) fn new(ViewSources { registry, residency, .. }: &ViewSources) -> Arc<Self> {
        let clusters = registry.members().map(|(_, node)| &node.cluster);
        Arc::new(Self {
            export_rules: registry.export_rules().clone(),
            witnesses: clusters.filter(|cluster| registry.role_of(cluster) == ClusterRole::Witness).cloned().collect(),
            borders: residency.rules().iter().map(|rule| ResidencyBorder::new(rule, registry)).collect(),
        })
    }

    /// Returns the limits for `sources`. `before` is the registry that these are for.
    pub(super) fn next(self: &Arc<Self>, before: &Registry, sources: &ViewSources) -> Arc<Self> {
        let now = &sources.registry;
        let is_unchanged = before.federation().map(std::ptr::from_ref) == now.federation().map(std::ptr::from_ref)
            && before.nodes().ptr_eq(now.nodes())
            && before.tokens().ptr_eq(now.tokens())
            && before.export_rules().ptr_eq(now.export_rules());
        if is_unchanged { self.clone() } else { Self::new(sources) }
    }

    /// Returns the clusters that may export `service`; `None` if no rule covers it.
    #[must_use]
    pub fn exporters_of(&self, service: &ServiceName) -> Option<&BTreeSet<ClusterName>> {
        self.export_rule_of(service).map(|(_, exporters)| exporters)
    }

    fn export_rule_of(&self, service: &ServiceName) -> Option<(&ExportScope, &BTreeSet<ClusterName>)> {
        let own = self.export_rules.get_key_value(&ExportScope::Service(service.clone()));
        own.or_else(|| self.export_rules.get_key_value(&ExportScope::Namespace(service.namespace.clone())))
    }

    /// Returns the limits with only the export rules that apply to `services`.
    #[must_use]
    pub fn for_services<'a>(self: &Arc<Self>, services: impl Iterator<Item = &'a ServiceName>) -> Arc<Self> {
        if self.export_rules.is_empty() {
            return self.clone();
        }
        let rules = services.filter_map(|service| self.export_rule_of(service));
        let export_rules = rules.map(|(scope, exporters)| (scope.clone(), exporters.clone())).collect();
        Arc::new(Self { export_rules, ..Self::clone(self) })
    }
}
