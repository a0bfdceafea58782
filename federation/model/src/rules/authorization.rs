//! Authorization policies, enforced by the cluster that receives a call.
//!
//! The terms and the evaluation order are Istio's (`AuthorizationPolicy`, `security.istio.io/v1`). A request that
//! matches a `DENY` policy is denied. Otherwise, if there are `ALLOW` policies, one of them must match. Otherwise the
//! request is allowed. The policies of a waypoint and those of the workload are two layers, and a request has to pass
//! both. All of this comes after the default check ([`crate::access::membership`]), which no rule here can
//! loosen.
//!
//! An unknown value, such as the address of a caller in another cluster, equals none of the values that a rule lists,
//! and an `ALLOW` policy that excludes values does not match it. On TCP connections, HTTP conditions count as met in
//! `DENY` policies and as unmet in `ALLOW` policies. The absence of a token is known, and meets every exclusion. If
//! applications can interpret a path in several ways, one matching interpretation is enough to deny, and all must match
//! to allow.
//!
//! Patterns are valid by construction ([`Pattern`]). Code that reads rules from an outside source checks their size
//! with [`AccessRules::check_size`].
//!
//! Policies protect applications behind a sidecar, or behind a gateway that terminates TLS. A proxy of the same cluster
//! connects to an instance without a sidecar itself, and applies its [`DirectPolicies`](crate::view::DirectPolicies).

mod caller;
mod judge;

use std::ops::Not;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::name::ServiceName;
use crate::rules::http::authorizer::ExternalAuthorizer;
use crate::rules::pattern::Pattern;
use crate::rules::selector::Selector;

pub use caller::{Caller, CallerIdentity, ClientAddress, has_ingress_account};
pub use judge::{AccessRequest, AppliedPolicy, Audited, AuthzDenial, HttpRequest, MTLS, Permitted, evaluate_policies};

/// Maximum total of rules, sources, operations and values in one policy: each request may be compared with all of them.
pub const SIZE_MAX: usize = 4_096;

/// A policy and the workloads that it applies to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthorizationPolicy {
    /// The policy applies to workloads that match any of these selectors.
    pub selects: Vec<Selector>,
    /// The policy's action and rules.
    pub says: Arc<AccessRules>,
    /// Whether the policy fails closed: it denies more than its manifest says, because that has an error.
    #[serde(default, skip_serializing_if = "Not::not")]
    pub is_broken: bool,
}

impl AuthorizationPolicy {
    /// A policy that is not broken.
    #[must_use]
    pub fn new(selects: Vec<Selector>, says: Arc<AccessRules>) -> Self {
        Self { selects, says, is_broken: false }
    }

    /// A broken policy that denies every call, in place of policies that cannot be applied.
    #[must_use]
    pub fn deny_all(selects: Vec<Selector>) -> Self {
        Self { selects, says: Arc::new(AccessRules::deny_all()), is_broken: true }
    }
}

/// The action for requests that match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AuthzAction {
    /// Allows them, and denies requests that no `ALLOW` policy matches.
    Allow,
    /// Denies them, even if another policy allows them.
    Deny,
    /// Delegates the decision to an external authorizer, unless another policy denies them.
    Custom(Arc<ExternalAuthorizer>),
    /// Logs them, without affecting the decision.
    Audit,
    /// Logs and counts the requests that [`Allow`](Self::Allow) would deny.
    DryAllow,
    /// Logs and counts the requests that [`Deny`](Self::Deny) would deny.
    DryDeny,
}

impl AuthzAction {
    /// Whether the action only logs, and protects nothing.
    #[must_use]
    pub fn only_logs(&self) -> bool {
        matches!(self, Self::Audit | Self::DryAllow | Self::DryDeny)
    }

    /// Whether a match admits the request.
    #[must_use]
    pub fn is_allow(&self) -> bool {
        matches!(self, Self::Allow | Self::DryAllow)
    }
}

/// A policy's action and rules. Without rules it matches nothing, so an empty `ALLOW` policy admits nobody.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AccessRules {
    /// The action for requests that match any rule.
    pub action: AuthzAction,
    /// The rules.
    pub rules: Vec<AuthzRule>,
}

/// The conditions under which a request matches.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthzRule {
    /// The caller must match one of these. Empty means any caller.
    pub from: Vec<AuthzSource>,
    /// The operation must match one of these. Empty means any operation.
    pub to: Vec<AuthzOperation>,
    /// Additional conditions, all of which must be met.
    #[serde(default)]
    pub when: Vec<AuthzCondition>,
}

/// Conditions on the caller, all of which must match. A caller without an identity matches no `ALLOW` rule with a
/// condition on its identity, and every `DENY` rule that has only exclusions. Gateways forward the requests of such
/// callers and are treated like them, unless a value names the gateway or its ingress ([`CallerIdentity`]).
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthzSource {
    /// The caller's SPIFFE ID.
    pub principals: ValueMatch<Pattern>,
    /// The namespace of the calling workload. A gateway has none.
    pub namespaces: ValueMatch<Pattern>,
    /// The cluster that issued the caller's identity.
    pub clusters: ValueMatch<Pattern>,
    /// The caller's address. Known for callers in the local cluster and for clients of this gateway.
    #[serde(default)]
    pub addresses: ValueMatch<IpNet>,
    /// The original client's address if the caller is a gateway, otherwise the caller's.
    #[serde(default)]
    pub client_addresses: ValueMatch<IpNet>,
    /// The issuer and subject of the request's token.
    #[serde(default)]
    pub token_principals: ValueMatch<Pattern>,
}

/// Conditions on the target of a call, all of which must match.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuthzOperation {
    /// The service by which the workload is called.
    pub services: ValueMatch<ServiceName>,
    /// The port on which the application listens.
    pub ports: ValueMatch<u16>,
    /// The HTTP method. A WebSocket handshake counts as GET.
    pub methods: ValueMatch<Pattern>,
    /// The path, in canonical form and without the query.
    pub paths: ValueMatch<Pattern>,
    /// The host, with or without the port.
    #[serde(default)]
    pub hosts: ValueMatch<Pattern>,
}

/// An additional condition of a rule (`when`).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthzCondition {
    /// A condition on the caller.
    Source(AuthzSource),
    /// A condition on the target of the call.
    Operation(AuthzOperation),
    /// A property of the request.
    Text(AuthzAttribute, ValueMatch<Pattern>),
    /// The address of the destination workload.
    Destination(ValueMatch<IpNet>),
}

/// A property of a request whose value is text.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum AuthzAttribute {
    /// A header, by its lower-case name.
    Header(String),
    /// The server name of the TLS handshake.
    ServerName,
    /// The region of the caller's cluster.
    Region,
    /// A claim of the request's token, by its path.
    Claim(Vec<String>),
}

/// Lists of included and excluded values.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ValueMatch<T> {
    /// The value must match one of these. Empty means any value.
    pub any_of: Vec<T>,
    /// The value must match none of these.
    pub none_of: Vec<T>,
}

impl<T> Default for ValueMatch<T> {
    fn default() -> Self {
        Self { any_of: Vec::new(), none_of: Vec::new() }
    }
}

impl<T> ValueMatch<T> {
    /// Matches any of `values`.
    #[must_use]
    pub fn any_of(values: impl IntoIterator<Item = T>) -> Self {
        Self { any_of: values.into_iter().collect(), none_of: Vec::new() }
    }

    /// Matches everything except `values`.
    #[must_use]
    pub fn none_of(values: impl IntoIterator<Item = T>) -> Self {
        Self { any_of: Vec::new(), none_of: values.into_iter().collect() }
    }

    /// Whether both lists are empty, so that every value matches.
    #[must_use]
    pub fn is_any(&self) -> bool {
        self.any_of.is_empty() && self.none_of.is_empty()
    }

    fn matches(&self, is_match: impl Fn(&T) -> bool) -> bool {
        (self.any_of.is_empty() || self.any_of.iter().any(&is_match)) && !self.none_of.iter().any(&is_match)
    }

    fn size(&self) -> usize {
        self.any_of.len() + self.none_of.len()
    }
}

/// A policy that is too large.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("it has {0} rules, sources, operations and values; {SIZE_MAX} together are possible: split it")]
pub struct PolicyTooLarge(pub usize);

impl AccessRules {
    /// Rules that deny every call, whatever other policies allow.
    #[must_use]
    pub fn deny_all() -> Self {
        Self { action: AuthzAction::Deny, rules: vec![AuthzRule::default()] }
    }

    /// Checks the policy's size against [`SIZE_MAX`].
    ///
    /// # Errors
    /// [`PolicyTooLarge`].
    pub fn check_size(&self) -> Result<(), PolicyTooLarge> {
        let size = self.rules.iter().map(AuthzRule::size).sum();
        if size <= SIZE_MAX { Ok(()) } else { Err(PolicyTooLarge(size)) }
    }

    /// Whether any rule has a condition on the path.
    #[must_use]
    pub fn is_about_paths(&self) -> bool {
        self.rules.iter().flat_map(AuthzRule::operations).any(|operation| !operation.paths.is_any())
    }

    /// Whether the policy may decide differently about two requests of one connection.
    #[must_use]
    pub fn needs_per_request_check(&self) -> bool {
        match self.action {
            AuthzAction::Allow | AuthzAction::Deny => self.rules.iter().any(AuthzRule::needs_per_request_check),
            AuthzAction::Custom(_) => true,
            AuthzAction::Audit | AuthzAction::DryAllow | AuthzAction::DryDeny => false,
        }
    }
}

impl AuthzRule {
    fn size(&self) -> usize {
        let when = self.when.iter().map(AuthzCondition::size).sum::<usize>();
        1 + self.from.iter().map(AuthzSource::size).sum::<usize>()
            + self.to.iter().map(AuthzOperation::size).sum::<usize>()
            + when
    }

    fn operations(&self) -> impl Iterator<Item = &AuthzOperation> {
        let further = self.when.iter().filter_map(|condition| match condition {
            AuthzCondition::Operation(operation) => Some(operation),
            _ => None,
        });
        self.to.iter().chain(further)
    }

    fn needs_per_request_check(&self) -> bool {
        let has_token = |source: &AuthzSource| !source.token_principals.is_any();
        let is_of_request = |condition: &AuthzCondition| match condition {
            AuthzCondition::Source(source) => has_token(source),
            AuthzCondition::Text(property, _) => {
                matches!(property, AuthzAttribute::Header(_) | AuthzAttribute::Claim(_))
            }
            AuthzCondition::Operation(_) | AuthzCondition::Destination(_) => false,
        };
        self.operations().any(|one| !(one.methods.is_any() && one.paths.is_any() && one.hosts.is_any()))
            || self.from.iter().any(has_token)
            || self.when.iter().any(is_of_request)
    }
}

impl AuthzSource {
    fn has_identity_condition(&self) -> bool {
        !(self.principals.is_any() && self.namespaces.is_any() && self.clusters.is_any())
    }

    fn size(&self) -> usize {
        let Self { principals, namespaces, clusters, addresses, client_addresses, token_principals } = self;
        let texts = principals.size() + namespaces.size() + clusters.size() + token_principals.size();
        1 + texts + addresses.size() + client_addresses.size()
    }
}

impl AuthzOperation {
    fn size(&self) -> usize {
        let Self { services, ports, methods, paths, hosts } = self;
        1 + services.size() + ports.size() + methods.size() + paths.size() + hosts.size()
    }
}

impl AuthzCondition {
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
