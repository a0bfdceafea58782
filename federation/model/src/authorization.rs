//! Who may call what, by the rules of the cluster where a call lands.
//!
//! The words and the order are Istio's (`AuthorizationPolicy`, `security.istio.io/v1`): a request that a policy denies is denied;
//! otherwise, where policies allow anything, one of them has to allow it; otherwise it may. All of that comes after the default
//! ([`crate::membership`]), which no rule here can loosen.
//!
//! An unknown value, such as the address of a caller in another cluster, equals none of the values that a rule lists, and an `ALLOW` policy
//! that excludes values does not match it. For bytes, conditions about requests hold in `DENY` policies only. If applications can read a path
//! in several ways, one reading is enough for a denial, and a permission needs all.
//!
//! Rules are valid by construction as far as their texts go ([`Pattern`]); whoever reads them from elsewhere asks
//! [`AccessRules::check`] for their bounds.
//!
//! Policies protect applications behind a sidecar, or behind a gateway that terminates TLS. Clients of the same cluster reach an instance
//! without a sidecar directly, so that no policy applies to them there. Istio does not protect workloads outside its mesh either.

pub mod external;
mod judge;
mod pattern;
mod reading;

use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::name::{Label, NamespacedName, ServiceName};
use crate::spiffe::WorkloadName;

use external::ExternalAuthorizer;
pub use judge::{AccessRequest, Denial, HttpRequest, Permitted, judge};
pub use pattern::{PATTERN_BYTES_MAX, Pattern, PatternError};

/// The first form of rules with policies that only log.
pub const AUDIT_FORM: u32 = 4;
/// Rules, sources, operations and values of one policy, together: each request may be compared with all of them.
pub const SIZE_MAX: usize = 4_096;

/// A policy, and whom it is about.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorizationPolicy {
    /// It is about the workloads that one of these selects.
    pub selects: Vec<Selector>,
    /// What it says.
    pub says: Arc<AccessRules>,
}

/// Workloads of the own cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    /// All. A sidecar's view has only policies that are about its workload, and all of them as this.
    All,
    /// Those of a namespace.
    Namespace(Label),
    /// Workloads with this service account.
    Workload(WorkloadName),
    /// The instances of a service, by whatever name they are called.
    Service(ServiceName),
    /// Requests from outside that come by a route of this Gateway.
    Gateway(NamespacedName),
    /// All requests from outside.
    Ingress,
}

/// What becomes of requests that match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Action {
    /// They may, and of those that no such policy allows none may.
    Allow,
    /// They may not, whatever else allows them.
    Deny,
    /// A service decides about them, unless another policy denies them.
    Custom(Arc<ExternalAuthorizer>),
    /// They are logged, and otherwise judged as if the policy were not there.
    Audit,
}

/// What a policy says. Without rules it matches nothing: such a one that allows lets nobody in.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRules {
    /// What becomes of requests that one of the rules matches.
    pub action: Action,
    /// The rules.
    pub rules: Vec<Rule>,
}

/// What a request has to be.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// From one of these; none means from anybody.
    pub from: Vec<Source>,
    /// For one of these; none means for anything.
    pub to: Vec<Operation>,
    /// All of these.
    #[serde(default)]
    pub when: Vec<Condition>,
}

/// The caller. All fields have to match. A caller without an identity matches no permission that has a condition here, and every denial that
/// only has exclusions. Gateways forward requests of such callers and are judged like them, unless `principals` name the gateway.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Source {
    /// The caller's SPIFFE ID.
    pub principals: ValueMatch<Pattern>,
    /// The namespace of the workload that calls. A gateway has none.
    pub namespaces: ValueMatch<Pattern>,
    /// The cluster that vouches for the caller.
    pub clusters: ValueMatch<Pattern>,
    /// The caller's address. It is known of callers in the own cluster, and of clients of this gateway.
    #[serde(default)]
    pub addresses: ValueMatch<IpNet>,
    /// The address of the client for whom a gateway calls; else the caller's.
    #[serde(default)]
    pub client_addresses: ValueMatch<IpNet>,
    /// The issuer and subject of the request's token.
    #[serde(default)]
    pub token_principals: ValueMatch<Pattern>,
}

/// What is called. All fields have to match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Operation {
    /// The service by which the workload is called.
    pub services: ValueMatch<ServiceName>,
    /// The port on which the application listens.
    pub ports: ValueMatch<u16>,
    /// The method of a request of HTTP. A websocket is asked for by GET.
    pub methods: ValueMatch<Pattern>,
    /// Its path, in canonical form and without the query.
    pub paths: ValueMatch<Pattern>,
    /// Its host, with or without the port.
    #[serde(default)]
    pub hosts: ValueMatch<Pattern>,
}

/// A further condition.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Condition {
    /// The caller.
    Source(Source),
    /// What is called.
    Operation(Operation),
    /// A property of the request.
    Text(Property, ValueMatch<Pattern>),
    /// The address of the workload that is called.
    Destination(ValueMatch<IpNet>),
}

/// A property of a request whose value is text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Property {
    /// A header, by its lower-case name.
    Header(String),
    /// The server name of the TLS handshake.
    ServerName,
    /// The region of the caller's cluster.
    Region,
    /// A claim of the request's token, by the names that lead to it.
    Claim(Vec<String>),
}

/// One of some values, and none of others.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueMatch<T> {
    /// One of these; none means any.
    pub any_of: Vec<T>,
    /// None of these.
    pub none_of: Vec<T>,
}

impl<T> Default for ValueMatch<T> {
    fn default() -> Self {
        Self { any_of: Vec::new(), none_of: Vec::new() }
    }
}

impl<T> ValueMatch<T> {
    /// One of these.
    #[must_use]
    pub fn of(values: impl IntoIterator<Item = T>) -> Self {
        Self { any_of: values.into_iter().collect(), none_of: Vec::new() }
    }

    /// None of these.
    #[must_use]
    pub fn not(values: impl IntoIterator<Item = T>) -> Self {
        Self { any_of: Vec::new(), none_of: values.into_iter().collect() }
    }

    /// Whether it says nothing.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.any_of.is_empty() && self.none_of.is_empty()
    }

    fn holds(&self, is: impl Fn(&T) -> bool) -> bool {
        (self.any_of.is_empty() || self.any_of.iter().any(&is)) && !self.none_of.iter().any(&is)
    }

    fn values(&self) -> impl Iterator<Item = &T> {
        self.any_of.iter().chain(&self.none_of)
    }

    fn size(&self) -> usize {
        self.any_of.len() + self.none_of.len()
    }
}

/// A policy that is too large.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has {0} rules, sources, operations and values; {SIZE_MAX} together are possible: split it")]
pub struct TooLarge(pub usize);

impl AccessRules {
    /// Whether it is within its bounds.
    ///
    /// # Errors
    /// [`TooLarge`].
    pub fn check(&self) -> Result<(), TooLarge> {
        let size = self.rules.iter().map(Rule::size).sum();
        if size <= SIZE_MAX { Ok(()) } else { Err(TooLarge(size)) }
    }

    /// Whether any of its rules asks for a path.
    #[must_use]
    pub fn is_about_paths(&self) -> bool {
        self.rules.iter().flat_map(Rule::operations).any(|operation| !operation.paths.is_any())
    }

    /// The first form of rules that can express it ([`FORM`](crate::rules::FORM)).
    #[must_use]
    pub fn form(&self) -> u32 {
        // Sidecars that do not know it do without: it protects nothing.
        if self.action == Action::Audit {
            return 1;
        }
        let is_first =
            matches!(self.action, Action::Allow | Action::Deny) && self.rules.iter().all(Rule::is_of_first_form);
        if is_first { 1 } else { 3 }
    }
}

impl Rule {
    fn size(&self) -> usize {
        let when = self.when.iter().map(Condition::size).sum::<usize>();
        1 + self.from.iter().map(Source::size).sum::<usize>()
            + self.to.iter().map(Operation::size).sum::<usize>()
            + when
    }

    fn operations(&self) -> impl Iterator<Item = &Operation> {
        let further = self.when.iter().filter_map(|condition| match condition {
            Condition::Operation(operation) => Some(operation),
            _ => None,
        });
        self.to.iter().chain(further)
    }

    /// Whether the first form of rules can express it.
    fn is_of_first_form(&self) -> bool {
        let is_first_source = |source: &Source| {
            source.addresses.is_any() && source.client_addresses.is_any() && source.token_principals.is_any()
        };
        let has_template =
            |paths: &ValueMatch<Pattern>| paths.values().any(|path| matches!(path, Pattern::Template(_)));
        let is_first_operation = |operation: &Operation| operation.hosts.is_any() && !has_template(&operation.paths);
        self.when.is_empty() && self.from.iter().all(is_first_source) && self.to.iter().all(is_first_operation)
    }
}

impl Source {
    fn size(&self) -> usize {
        let Self { principals, namespaces, clusters, addresses, client_addresses, token_principals } = self;
        let texts = principals.size() + namespaces.size() + clusters.size() + token_principals.size();
        1 + texts + addresses.size() + client_addresses.size()
    }
}

impl Operation {
    fn size(&self) -> usize {
        let Self { services, ports, methods, paths, hosts } = self;
        1 + services.size() + ports.size() + methods.size() + paths.size() + hosts.size()
    }
}

impl Condition {
    fn size(&self) -> usize {
        match self {
            Self::Source(source) => source.size(),
            Self::Operation(operation) => operation.size(),
            Self::Text(_, values) => 1 + values.size(),
            Self::Destination(values) => 1 + values.size(),
        }
    }
}

#[cfg(test)]
mod tests;
