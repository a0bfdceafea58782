//! Rate limits of rules.

use std::time::Duration;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use super::Match;

/// Maximum number of rate limits in one rule.
pub const LIMITS_MAX: usize = 16;

/// A limit on the number of requests admitted per period.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RateLimit {
    /// The limit's name. Limits with the same name share one counter, even across rules.
    pub name: String,
    /// The requests that count against the limit.
    pub of: Match,
    /// Only clients in all of these networks count. A sidecar's own workload is in no network.
    pub networks: Vec<IpNet>,
    /// Headers whose values each get a separate counter. Requests without them do not count.
    pub per_headers: Vec<String>,
    /// Whether each client address has a separate counter.
    pub per_address: bool,
    /// The requests allowed per period.
    pub requests: u32,
    /// The length of the period.
    pub period: Duration,
    /// Whether the limit applies to all gateways and sidecars of the federation together, rather than to each.
    #[serde(default)]
    pub federated: bool,
}

impl RateLimit {
    /// Returns the namespace of the limit's policy, which is the prefix of its name.
    #[must_use]
    pub fn namespace(&self) -> &str {
        self.name.split_once('/').map_or("", |(namespace, _)| namespace)
    }
}
