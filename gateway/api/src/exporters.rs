//! Rules about which clusters may export a service.

use std::collections::BTreeSet;

use isthmus_model::name::ClusterName;
use isthmus_model::registry::command::ExportScope;
use serde::{Deserialize, Serialize};

/// A rule: `{"scope":"shop/reviews","clusters":["us-east"]}`. An empty list of clusters deletes the rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct ExportRule {
    /// A namespace, or `namespace/name` of a service.
    pub scope: ExportScope,
    /// The clusters that may export it.
    pub clusters: BTreeSet<ClusterName>,
}

/// Every rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportRules {
    /// The rules, sorted by scope.
    pub rules: Vec<ExportRule>,
}

/// The result of setting or deleting a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ExportRuleSet {
    /// False if nothing changed.
    pub changed: bool,
}
