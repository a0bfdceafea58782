//! Rate limits of rules.

use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Match;

/// Limits that one rule can have.
pub const LIMITS_MAX: usize = 16;

/// How many requests are let through in a period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    /// Rules whose limits have the same name share one count.
    pub name: String,
    /// Which requests count.
    pub of: Match,
    /// Only those of clients in all of these networks. A workload beside its sidecar is in none.
    pub networks: Vec<IpNet>,
    /// Headers of which each value has a count of its own. Requests without them do not count.
    pub per_headers: Vec<String>,
    /// Whether each client address has a count of its own.
    pub per_address: bool,
    /// How many.
    pub requests: u32,
    /// In which time.
    pub period: Duration,
    /// Whether all gateways and sidecars of the federation let this many through together, and not each of them.
    #[serde(default)]
    pub federated: bool,
}

impl RateLimit {
    /// The namespace of its policy, with which its name begins.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.name.split_once('/').map_or("", |(namespace, _)| namespace)
    }
}
