//! Gateway API `Gateway` objects: the listeners that accept clients from outside.

use std::collections::BTreeSet;
use std::fmt;

use serde::{Deserialize, Serialize};

use crate::name::{Label, NamespacedName};
use crate::rules::RouteKind;
use crate::rules::http::{HostPattern, Scheme};

/// A gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressGateway {
    /// The creation time, in seconds since the Unix epoch.
    #[serde(default)]
    pub since: i64,
    /// Its listeners, in the object's order.
    pub listeners: Vec<IngressListener>,
}

/// A listener of a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct IngressListener {
    /// Its name.
    pub name: String,
    /// Its port.
    pub port: u16,
    /// The scheme that its clients use, or the reason why the listener is not served.
    pub scheme: Result<Scheme, Refusal>,
    /// The reason why one of its references cannot be resolved.
    pub unresolved: Option<Refusal>,
    /// The hosts that it serves; `None` for all.
    pub host: Option<HostPattern>,
    /// The kinds of routes that it accepts.
    pub kinds: Vec<RouteKind>,
    /// The namespaces whose routes it accepts; `None` for all.
    pub namespaces: Option<BTreeSet<Label>>,
    /// Secrets with certificates and keys.
    pub secrets: Vec<NamespacedName>,
    /// Whether it redirects every request to HTTPS.
    #[serde(default)]
    pub redirects: bool,
    /// The number of attached routes.
    pub routes: u32,
}

/// The reason why something is not used, as reported in an object's status.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Refusal {
    /// The machine-readable reason, one word.
    pub reason: String,
    /// The human-readable message.
    pub message: String,
}

impl Refusal {
    /// A refusal with this reason.
    #[must_use]
    pub fn new(reason: &str, message: String) -> Self {
        Self { reason: reason.to_owned(), message }
    }
}

impl fmt::Display for Refusal {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(&self.message)
    }
}
