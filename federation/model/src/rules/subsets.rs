//! Subsets of a service's instances.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::Label;
use crate::rules::traffic::TrafficPolicy;
use crate::service::selection::Labels;

/// Maximum number of subsets of one service.
pub const SUBSETS_MAX: usize = 64;

/// The subsets of a service by name.
pub type Subsets = BTreeMap<Label, Subset>;

/// A subset of a service's instances.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Subset {
    /// The labels that select the instances.
    #[serde(default)]
    pub labels: Labels,
    /// The addresses of the instances in the local cluster.
    pub addresses: BTreeSet<IpAddr>,
    /// The traffic policy for requests to the subset.
    pub traffic: Arc<TrafficPolicy>,
}

/// The result of the DestinationRules that a client follows for a service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct DestinationPolicy {
    /// The traffic policy.
    pub traffic: Arc<TrafficPolicy>,
    /// The subsets.
    pub subsets: Subsets,
}
