//! Rules that restrict which clusters may export a namespace or a service. Without a rule, every member may export a
//! service and so receive a share of its traffic.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::audit::Event;
use super::{Registry, limit};
use crate::command::{Outcome, Refusal};
use crate::name::{ClusterName, Label, NameError, ServiceName};
use crate::time::UnixMillis;

/// Maximum number of rules in a federation.
const RULES_MAX: usize = 10_000;

/// The namespace or service that a rule covers: `shop`, or `shop/reviews`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ExportScope {
    /// The services of a namespace that have no rule of their own.
    Namespace(Label),
    /// One service.
    Service(ServiceName),
}

impl fmt::Display for ExportScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(namespace) => namespace.fmt(f),
            Self::Service(service) => service.fmt(f),
        }
    }
}

impl FromStr for ExportScope {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if text.contains('/') { text.parse().map(Self::Service) } else { text.parse().map(Self::Namespace) }
    }
}

impl TryFrom<String> for ExportScope {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<ExportScope> for String {
    fn from(scope: ExportScope) -> Self {
        scope.to_string()
    }
}

/// The clusters that may export, by scope.
pub type ExportRules = OrdMap<ExportScope, BTreeSet<ClusterName>>;

impl Registry {
    /// Every rule.
    #[must_use]
    pub fn export_rules(&self) -> &ExportRules {
        &self.export_rules
    }

    /// The clusters that may export a service; `None` if all may.
    #[must_use]
    pub fn exporters_of(&self, service: &ServiceName) -> Option<&BTreeSet<ClusterName>> {
        // Fast path: this runs for every export, and most federations have no rules.
        if self.export_rules.is_empty() {
            return None;
        }
        let own = self.export_rules.get(&ExportScope::Service(service.clone()));
        own.or_else(|| self.export_rules.get(&ExportScope::Namespace(service.namespace.clone())))
    }

    /// Whether a cluster may export a service.
    #[must_use]
    pub fn may_export(&self, cluster: &ClusterName, service: &ServiceName) -> bool {
        self.exporters_of(service).is_none_or(|exporters| exporters.contains(cluster))
    }

    pub(super) fn check_exporter(&self, origin: &ClusterName, service: &ServiceName) -> Result<(), Refusal> {
        if self.may_export(origin, service) {
            return Ok(());
        }
        Err(Refusal::NotExporter { origin: origin.clone(), service: service.clone() })
    }

    /// Sets a rule, or removes it if `clusters` is empty. Exports that violate the resulting rules are withdrawn.
    pub(super) fn set_exporters(
        &mut self,
        origin: &ClusterName,
        scope: &ExportScope,
        clusters: &BTreeSet<ClusterName>,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_named(origin, clusters)?;
        let known = self.export_rules.get(scope);
        if known.map_or(clusters.is_empty(), |known| known == clusters) {
            return Ok(Outcome::Unchanged);
        }
        if known.is_none() && self.export_rules.len() >= RULES_MAX {
            return Err(limit("rules about who may export", RULES_MAX));
        }
        if clusters.is_empty() {
            self.export_rules.remove(scope);
        } else {
            self.export_rules.insert(scope.clone(), clusters.clone());
        }
        let offered = self.exports.iter().filter(|(service, _)| match scope {
            ExportScope::Namespace(namespace) => service.namespace == *namespace,
            ExportScope::Service(one) => *service == one,
        });
        let offered = offered.flat_map(|(service, offers)| offers.iter().map(move |(cluster, _)| (cluster, service)));
        let against = offered.filter(|(cluster, service)| !self.may_export(cluster, service));
        let against: Vec<_> = against.map(|(cluster, service)| (cluster.clone(), service.clone())).collect();
        for (cluster, service) in against {
            self.withdraw(&cluster, &service);
        }
        self.record(at, origin, Event::ExportersSet { scope: scope.clone(), clusters: clusters.clone() });
        Ok(Outcome::Changed)
    }
}
