//! HTTP routing: routes, their rules, and the choice of the rule for a request.
//!
//! The terms and the order of precedence are the Gateway API's (`HTTPRoute`, `gateway.networking.k8s.io/v1`). A route
//! is valid by construction: code that reads one from a manifest or a message checks it with [`valid`]. If several
//! rules match, the most specific wins, whichever file it comes from; [`RouteTable`] and [`ServiceRoutes`] keep them in
//! that order.
//!
//! A route applies to ingress requests at a gateway, to requests from the local cluster's clients to a service (Gateway
//! API for mesh, "GAMMA"), or to both.

pub mod authorizer;
mod backend;
mod callers;
mod host;
mod limit;
mod path;
mod processor;
mod redirect;
mod service;
mod table;
pub mod valid;
pub mod variables;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::name::{Label, NamespacedName, ServiceName};
use crate::rules::text::TextMatch;

use authorizer::ExternalAuthorizer;
pub use backend::{BackendHeaders, CALLED_PORT, RouteBackend};
pub use callers::CallerSelector;
pub use host::{HostError, HostPattern};
pub use limit::{LIMITS_MAX, RateLimit};
pub use path::{PathMatch, PathRewrite};
pub use processor::{PROCESSORS_MAX, Processed, Processor};
pub use redirect::{Redirect, RedirectPort};
pub use service::{
    ByService, MATCHES_PER_SERVICE_MAX, PortRoutes, RoutesByNamespace, RoutesTooLarge, ServiceRoute, ServiceRoutes,
    TEXT_PER_SERVICE_MAX, changed_routes,
};
pub(crate) use table::AttachedRoute;
pub use table::{MatchedRule, RoutableRequest, RouteTable};

/// Maximum number of parents of one route, as in the Gateway API.
pub const PARENTS_MAX: usize = 32;
/// Maximum number of rules in one route, as in the Gateway API.
pub const RULES_MAX: usize = 16;
/// Maximum number of rules in one `VirtualService`.
pub const VIRTUAL_RULES_MAX: usize = 256;
/// Maximum number of matches in one rule. The Gateway API allows 64.
pub const MATCHES_MAX: usize = 64;
/// Maximum number of headers, and of query parameters, in one match, as in the Gateway API.
pub const CONDITIONS_MAX: usize = 16;
/// Maximum number of headers that one [`HeaderChange`] sets, adds and removes. The Gateway API allows 16 of each.
pub const CHANGES_MAX: usize = 64;
/// The beginning of the name of a condition on a claim of the request's token. The claim's path follows: `[a][b]`.
pub const CLAIMS: &str = "@request.auth.claims";
/// Maximum number of backends in one rule. The Gateway API allows 16.
pub const BACKENDS_MAX: usize = 16;
/// Maximum number of host names in one route. The Gateway API allows 16.
pub const HOSTNAMES_MAX: usize = 16;
/// Maximum number of retry statuses in a rule, and of entries in each list of [`Cors`].
/// The Gateway API allows 64 in the lists of CORS.
pub const LIST_MAX: usize = 64;
/// Maximum number of retries that a rule can specify.
pub const RETRIES_MAX: u32 = 5;
/// Maximum weight of a backend. The Gateway API allows 1,000,000.
pub const WEIGHT_MAX: u32 = 1_000_000;

/// A route: rules for a set of hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpRoute {
    /// The gateways and services that the route attaches to.
    pub parents: Vec<Parent>,
    /// The host names; empty means all. With a service as parent, they matter only in a `TLSRoute`.
    pub hostnames: Vec<HostPattern>,
    /// The external hosts that a VirtualService is for.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub external_hosts: Vec<HostPattern>,
    /// The rules for requests.
    pub rules: Arc<[RouteRule]>,
    /// The creation time in seconds since the Unix epoch; `i64::MAX` if unknown. Between equal matches, the older route
    /// has precedence.
    pub created: i64,
    /// The service, if it is the route's only parent. Clients that follow the route call this service in any case.
    pub only_parent: Option<ServiceName>,
    /// The Gateway objects that accept the route, if there are any. Policies can target them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<NamespacedName>,
    /// Whether the first matching rule wins, as in Istio, rather than the most specific one.
    #[serde(default)]
    pub in_order: bool,
    /// The rules for ingress requests, if they differ from `rules`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_rules: Option<Arc<[RouteRule]>>,
    /// Whether the route is a VirtualService that lists gateways, even if they do not exist.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub names_gateways: bool,
    /// The namespaces whose clients use the route when they call a service; `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<Arc<[Label]>>,
    /// Rules for connections, in addition to the rules for requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connections: Vec<ConnectionRule>,
    /// The rules for connections at a gateway, if they differ from `connections`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_connections: Option<Vec<ConnectionRule>>,
}

/// A rule for opaque connections.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionRule {
    /// The service ports that the rule applies to; empty means all.
    pub ports: Vec<u16>,
    /// The TLS server names (SNI) to match; empty means any connection.
    pub hosts: Vec<HostPattern>,
    /// The single rule that selects the backends.
    pub rules: Arc<[RouteRule]>,
}

/// The gateway or service that a route attaches to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Parent {
    /// Ingress traffic at a gateway.
    Gateway {
        /// The gateway's name.
        gateway: String,
        /// One of its listeners; `None` means all.
        section: Option<Scheme>,
    },
    /// Requests from the local cluster's clients to a service. If the service is in another namespace, the route
    /// applies only to clients in the route's namespace: otherwise, its author could redirect other teams' requests.
    Service {
        /// The service.
        service: ServiceName,
        /// One of its ports; `None` means all.
        port: Option<u16>,
    },
    /// A service's port by its name. A catalog has [`Service`](Self::Service) in its place.
    #[serde(skip)]
    NamedPort(ServiceName, Label),
}

/// A URI scheme. Each is also the name of a gateway's listener.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheme {
    /// Plaintext HTTP.
    Http,
    /// HTTP over TLS.
    Https,
}

impl Scheme {
    /// Returns the scheme as written in URIs.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }

    /// Returns the port of an authority that has no explicit port.
    #[must_use]
    pub fn default_port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

impl HttpRoute {
    /// Returns all rules, including the ingress and connection rules.
    pub fn all_rules(&self) -> impl Iterator<Item = &RouteRule> {
        let connections = self.connections.iter().flat_map(|one| one.rules.iter());
        self.rules.iter().chain(self.ingress_rules.iter().flat_map(|rules| rules.iter())).chain(connections)
    }

    /// Returns the parent services, possibly with duplicates.
    pub fn parent_services(&self) -> impl Iterator<Item = &ServiceName> {
        self.parents.iter().filter_map(|parent| match parent {
            Parent::Service { service, .. } | Parent::NamedPort(service, _) => Some(service),
            Parent::Gateway { .. } => None,
        })
    }
}

/// A routing rule: its matches, and the handling of requests that match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RouteRule {
    /// The rule's name in metrics and logs: `namespace/route#rule`.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub name: Option<Arc<str>>,
    /// The rule applies if any of these matches.
    pub matches: Vec<Match>,
    /// Changes to request headers.
    pub request_headers: HeaderChange,
    /// Changes to response headers.
    pub response_headers: HeaderChange,
    /// The path rewrite.
    pub rewrite: Option<PathRewrite>,
    /// The host rewrite.
    pub host: Option<String>,
    /// The action: forward, redirect or respond.
    pub action: RouteAction,
    /// The timeout until the response has ended. `None` means no timeout.
    pub timeout: Option<Duration>,
    /// The timeout of each attempt, until its response begins.
    pub attempt_timeout: Option<Duration>,
    /// The retry policy. `None` uses the default behaviour.
    pub retry: Option<Retry>,
    /// The CORS policy. `None` leaves CORS to the application.
    pub cors: Option<Arc<Cors>>,
    /// Services that get copies of requests (`RequestMirror`). The weight is the share of copied requests, out of
    /// [`WEIGHT_MAX`].
    pub mirrors: Vec<RouteBackend>,
    /// Fault injection.
    #[serde(default)]
    pub fault: Option<Arc<FaultInjection>>,
    /// The rate limits.
    #[serde(default)]
    pub limits: Arc<[RateLimit]>,
    /// The external authorizer (`ExternalAuth`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorizer: Option<Arc<ExternalAuthorizer>>,
    /// Services that change requests and responses.
    #[serde(default, skip_serializing_if = "is_empty")]
    pub processors: Arc<[Processor]>,
    /// The VirtualService whose rules stand for this one. A catalog has those rules in its place.
    #[serde(skip)]
    pub delegate: Option<Arc<NamespacedName>>,
}

fn is_empty(processors: &Arc<[Processor]>) -> bool {
    processors.is_empty()
}

impl RouteRule {
    /// Creates a rule with only matches and an action.
    #[must_use]
    pub fn new(matches: Vec<Match>, action: RouteAction) -> Self {
        Self {
            name: None,
            matches,
            request_headers: HeaderChange::default(),
            response_headers: HeaderChange::default(),
            rewrite: None,
            host: None,
            action,
            timeout: None,
            attempt_timeout: None,
            retry: None,
            cors: None,
            mirrors: Vec::new(),
            fault: None,
            limits: Arc::default(),
            authorizer: None,
            processors: Arc::default(),
            delegate: None,
        }
    }

    /// Returns the backends, including mirrors.
    pub fn backends(&self) -> impl Iterator<Item = &RouteBackend> + Clone {
        let forwarded = match &self.action {
            RouteAction::Forward(backends) => backends.as_slice(),
            RouteAction::Redirect(_) | RouteAction::Respond(_) => &[],
        };
        forwarded.iter().chain(&self.mirrors)
    }

    /// Like [`backends`](Self::backends), but mutable.
    pub fn backends_mut(&mut self) -> impl Iterator<Item = &mut RouteBackend> {
        let forwarded = match &mut self.action {
            RouteAction::Forward(backends) => backends.as_mut_slice(),
            RouteAction::Redirect(_) | RouteAction::Respond(_) => &mut [],
        };
        forwarded.iter_mut().chain(&mut self.mirrors)
    }

    /// Picks a backend by weight, using `random`. `None` if all weights are zero, or the rule does not forward.
    #[must_use]
    pub fn pick_backend(&self, random: u64) -> Option<&RouteBackend> {
        let RouteAction::Forward(backends) = &self.action else { return None };
        let total: u64 = backends.iter().map(|backend| u64::from(backend.weight)).sum();
        let mut left = random.checked_rem(total)?;
        backends.iter().find(|backend| match left.checked_sub(u64::from(backend.weight)) {
            Some(rest) => {
                left = rest;
                false
            }
            None => true,
        })
    }
}

/// Injected faults, for testing how clients handle them. Shares are out of [`WEIGHT_MAX`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct FaultInjection {
    /// The delay before forwarding, and the share of requests that are delayed.
    pub delay: Option<(Duration, u32)>,
    /// The status returned instead of forwarding, and the share of requests that are aborted.
    pub abort: Option<(u16, u32)>,
}

/// A rule's retry policy.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// Maximum number of retries.
    pub attempts: u32,
    /// The statuses that are retried, regardless of the method. 504 includes an attempt that timed out, and 502 one
    /// without a response.
    pub codes: Vec<u16>,
    /// The values of `grpc-status` in a response's headers that are retried.
    #[serde(default)]
    pub grpc_codes: Vec<u8>,
    /// The minimum backoff before each retry.
    pub pause: Duration,
}

/// A CORS policy: the origins whose pages may use the responses (Fetch standard).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    /// The allowed origins. `*` means all.
    pub origins: Vec<TextMatch>,
    /// Whether pages may send cookies and other credentials.
    pub credentials: bool,
    /// The allowed methods. `*` means all.
    pub methods: Vec<String>,
    /// The allowed request headers. `*` means all.
    pub headers: Vec<String>,
    /// The response headers exposed to pages. `*` means all.
    pub exposed: Vec<String>,
    /// The time for which a browser may cache a preflight response, in seconds.
    pub max_age: u32,
}

/// The action of a rule.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum RouteAction {
    /// Forwards to one of these backends, by weight; to none if all weights are zero.
    Forward(Vec<RouteBackend>),
    /// Redirects the client.
    Redirect(Redirect),
    /// Responds directly.
    Respond(DirectResponse),
}

/// A fixed response that the data plane sends itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectResponse {
    /// Its status.
    pub status: u16,
    /// Its body.
    pub body: String,
}

/// Conditions on a request, all of which must be met.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Match {
    /// The path.
    pub path: PathMatch,
    /// The method.
    pub method: Option<String>,
    /// Required headers, by lower-case name, including `:method`, `:scheme`, `:path` and [`CLAIMS`].
    pub headers: Vec<NameValueMatch>,
    /// Required query parameters.
    pub query: Vec<NameValueMatch>,
    /// Headers that must not match.
    #[serde(default)]
    pub without: Vec<NameValueMatch>,
    /// The port that was called.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The calling workloads that the match applies to; `None` for all. A sidecar gets only the matches for its
    /// workload, with this field cleared.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Arc<CallerSelector>>,
}

impl Default for Match {
    fn default() -> Self {
        let path = PathMatch::Prefix("/".to_owned());
        Self {
            path,
            method: None,
            headers: Default::default(),
            query: Default::default(),
            without: Default::default(),
            port: None,
            callers: None,
        }
    }
}

/// A header or query parameter name, and its required value.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NameValueMatch {
    /// The name.
    pub name: String,
    /// The value.
    pub value: TextMatch,
}

/// A header to write.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderField {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: String,
}

/// Changes to headers. Names are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderChange {
    /// Headers that replace existing values.
    pub set: Vec<HeaderField>,
    /// Headers that are appended to existing values.
    pub add: Vec<HeaderField>,
    /// Headers to remove, before any is written.
    pub remove: Vec<String>,
    /// Whether the values contain [`variables`].
    #[serde(default)]
    pub has_variables: bool,
}

impl HeaderChange {
    /// Returns the number of changes.
    #[must_use]
    pub fn count(&self) -> usize {
        self.set.len() + self.add.len() + self.remove.len()
    }
}

#[cfg(test)]
mod tests;
