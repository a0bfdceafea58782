//! Where a request of HTTP goes by what it says: rules of routes, and which of them holds.
//!
//! The words and the order of precedence are the Gateway API's (`HTTPRoute`, `gateway.networking.k8s.io/v1`). A route is valid by
//! construction: whoever reads one, from a manifest or from a message, holds it to [`valid`]. Of several rules that match,
//! the most special one holds, whatever file it is from; [`Routes`] and [`ServiceRoutes`] have them in that order.
//!
//! A route is for requests from outside, by the gateway that takes them, or for those of the own cluster's clients to a
//! service (Gateway API for mesh, "GAMMA"), or for both.

mod callers;
mod host;
mod limit;
mod path;
mod processor;
mod service;
mod table;
pub mod valid;

use std::sync::Arc;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use crate::authorization::external::ExternalAuthorizer;
use crate::name::{Label, NamespacedName, ServiceName};
use crate::rules::text::TextMatch;

pub use callers::Callers;
pub use host::{HostError, HostPattern};
pub use limit::{LIMITS_MAX, RateLimit};
pub use path::{PathMatch, PathRewrite};
pub use processor::{PROCESSORS_MAX, Processed, Processor};
pub use service::{
    ByNamespace, ByService, MATCHES_PER_SERVICE_MAX, PortRoutes, ServiceRoute, ServiceRoutes, TEXT_PER_SERVICE_MAX,
    TooLarge, changed,
};
pub use table::{Matched, Request, Routes};

/// Parents of one route, as the Gateway API has it.
pub const PARENTS_MAX: usize = 32;
/// Rules of one route, as the Gateway API has it.
pub const RULES_MAX: usize = 16;
/// Rules of one VirtualService.
pub const VIRTUAL_RULES_MAX: usize = 256;
/// Matches of one rule.
pub const MATCHES_MAX: usize = 64;
/// Headers, and parameters, of one match.
pub const CONDITIONS_MAX: usize = 16;
/// Backends of one rule.
pub const BACKENDS_MAX: usize = 16;
/// Host names of one route.
pub const HOSTNAMES_MAX: usize = 16;
/// Statuses after which a rule sends a request again, and entries of each list of [`Cors`].
pub const LIST_MAX: usize = 64;
/// Further attempts that a rule can ask for.
pub const RETRIES_MAX: u32 = 5;
/// The most that a backend can weigh.
pub const WEIGHT_MAX: u32 = 1_000_000;

/// Rules for hosts.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HttpRoute {
    /// What it is for.
    pub parents: Vec<Parent>,
    /// The hosts; none means all. Of a service's, only those of a TLSRoute have a meaning.
    pub hostnames: Vec<HostPattern>,
    /// What to do with requests.
    pub rules: Arc<[Rule]>,
    /// When it was created, in seconds since the Unix epoch; `i64::MAX` if unknown. Between equal matches, the older route
    /// has precedence.
    pub created: i64,
    /// The service, if it is the route's only parent. Clients that follow the route call this service in any case.
    pub only_parent: Option<ServiceName>,
    /// The Gateway objects that take it, if there are such objects. Policies can be about them.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub gateways: Vec<NamespacedName>,
    /// Whether the first rule that matches holds, as in Istio, and not the most special one.
    #[serde(default)]
    pub in_order: bool,
    /// What to do with requests from outside, if that is something else.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub ingress_rules: Option<Arc<[Rule]>>,
    /// The namespaces whose clients follow it where they call a service; `None` for all.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub clients: Option<Arc<[Label]>>,
    /// Rules for connections, beside those for requests.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub connections: Vec<ConnectionRule>,
}

/// A rule for connections whose bytes pass unread.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ConnectionRule {
    /// The ports of services that it is for; none means all.
    pub ports: Vec<u16>,
    /// The server names that clients ask for in their TLS handshake; none means any connection.
    pub hosts: Vec<HostPattern>,
    /// Where they go: one rule.
    pub rules: Arc<[Rule]>,
}

/// What a route is for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(untagged)]
pub enum Parent {
    /// What comes to a gateway from outside.
    Gateway {
        /// The gateway's name.
        gateway: String,
        /// One of its listeners; none means all.
        section: Option<Scheme>,
    },
    /// Requests of the own cluster's clients to a service. If the service is in another namespace, the route applies only to clients in the
    /// route's namespace: otherwise, its author could redirect the requests of others.
    Service {
        /// The service.
        service: ServiceName,
        /// One of its ports; none means all.
        port: Option<u16>,
    },
}

/// How a client speaks HTTP: each is a listener of a gateway, of that name.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum Scheme {
    /// In the clear.
    Http,
    /// Over TLS.
    Https,
}

impl Scheme {
    /// As URIs have it.
    #[must_use]
    pub fn text(self) -> &'static str {
        match self {
            Self::Http => "http",
            Self::Https => "https",
        }
    }

    /// The port that an authority without one means.
    #[must_use]
    pub fn default_port(self) -> u16 {
        match self {
            Self::Http => 80,
            Self::Https => 443,
        }
    }
}

impl HttpRoute {
    /// All rules, also those for requests from outside and for connections.
    pub fn all_rules(&self) -> impl Iterator<Item = &Rule> {
        let connections = self.connections.iter().flat_map(|one| one.rules.iter());
        self.rules.iter().chain(self.ingress_rules.iter().flat_map(|rules| rules.iter())).chain(connections)
    }

    /// The services that it is for. One may come twice.
    pub fn services(&self) -> impl Iterator<Item = &ServiceName> {
        self.parents.iter().filter_map(|parent| match parent {
            Parent::Service { service, .. } => Some(service),
            Parent::Gateway { .. } => None,
        })
    }
}

/// What is done with requests that match.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Rule {
    /// It holds where one of these does.
    pub matches: Vec<Match>,
    /// What is changed in requests.
    pub request_headers: HeaderChange,
    /// What is changed in responses.
    pub response_headers: HeaderChange,
    /// What the request's path becomes.
    pub rewrite: Option<PathRewrite>,
    /// What the request's host becomes.
    pub host: Option<String>,
    /// Where requests go.
    pub action: Action,
    /// How long a request may take until its response has begun. None: as long as it takes.
    pub timeout: Option<Duration>,
    /// The same for each attempt.
    pub attempt_timeout: Option<Duration>,
    /// When a request is sent again. None: as usual.
    pub retry: Option<Retry>,
    /// Which pages of other origins may use the responses. None: the application says it.
    pub cors: Option<Arc<Cors>>,
    /// Services that get copies of requests (`RequestMirror`). The weight is the share of copied requests, out of [`WEIGHT_MAX`].
    pub mirrors: Vec<Backend>,
    /// What goes wrong on purpose.
    #[serde(default)]
    pub fault: Option<Arc<Fault>>,
    /// How many requests it lets through.
    #[serde(default)]
    pub limits: Arc<[RateLimit]>,
    /// Who decides which requests it lets through (`ExternalAuth`).
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub authorizer: Option<Arc<ExternalAuthorizer>>,
    /// Services that change requests and responses.
    #[serde(default, skip_serializing_if = "is_empty")]
    pub processors: Arc<[Processor]>,
}

fn is_empty(processors: &Arc<[Processor]>) -> bool {
    processors.is_empty()
}

impl Rule {
    /// A rule that does nothing but that.
    #[must_use]
    pub fn new(matches: Vec<Match>, action: Action) -> Self {
        Self {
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
        }
    }

    /// The first form of rules that can express it ([`FORM`](crate::rules::FORM)).
    #[must_use]
    pub fn form(&self) -> u32 {
        let is_regex = |condition: &Condition| matches!(condition.value, TextMatch::Regex(_));
        let has_regex =
            |one: &Match| matches!(one.path, PathMatch::Regex(_)) || one.headers.iter().chain(&one.query).any(is_regex);
        let changes = |backend: &Backend| backend.headers.is_some();
        let is_of_istio =
            |one: &Match| !one.without.is_empty() || one.port.is_some() || matches!(one.path, PathMatch::Start(_));
        if !self.processors.is_empty() {
            return 5;
        }
        if self.fault.is_some()
            || !self.limits.is_empty()
            || self.authorizer.is_some()
            || matches!(self.action, Action::Respond(_))
            || matches!(self.rewrite, Some(PathRewrite::Replace(_)))
            || self.matches.iter().any(is_of_istio)
            || self.backends().any(|backend| backend.subset.is_some() || backend.port == CALLED_PORT)
        {
            return 3;
        }
        let is_later = self.host.is_some()
            || self.attempt_timeout.is_some()
            || self.retry.is_some()
            || self.cors.is_some()
            || !self.mirrors.is_empty()
            || self.matches.iter().any(has_regex)
            || matches!(&self.action, Action::Forward(backends) if backends.iter().any(changes));
        if is_later { 2 } else { 0 }
    }

    /// The backends of requests and of their copies.
    pub fn backends(&self) -> impl Iterator<Item = &Backend> {
        let forwarded = match &self.action {
            Action::Forward(backends) => backends.as_slice(),
            Action::Redirect(_) | Action::Respond(_) => &[],
        };
        forwarded.iter().chain(&self.mirrors)
    }

    /// The same, mutable.
    pub fn backends_mut(&mut self) -> impl Iterator<Item = &mut Backend> {
        let forwarded = match &mut self.action {
            Action::Forward(backends) => backends.as_mut_slice(),
            Action::Redirect(_) | Action::Respond(_) => &mut [],
        };
        forwarded.iter_mut().chain(&mut self.mirrors)
    }

    /// The backend that a request gets whose random number is `random`. None if none weighs anything, or the rule does not forward.
    #[must_use]
    pub fn backend(&self, random: u64) -> Option<&Backend> {
        let Action::Forward(backends) = &self.action else { return None };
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

/// Faults that test how clients deal with them. Shares are out of [`WEIGHT_MAX`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Fault {
    /// How long requests wait before they are sent, and which share of them.
    pub delay: Option<(Duration, u32)>,
    /// The status that requests get in place of a response, and which share of them.
    pub abort: Option<(u16, u32)>,
}

/// When a request is sent again.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Retry {
    /// How often at most.
    pub attempts: u32,
    /// After which statuses, whatever the method is. 504 stands for an attempt that took too long, and 502 for one without a response.
    pub codes: Vec<u16>,
    /// The shortest pause before each.
    pub pause: Duration,
}

/// Which pages of other origins may use the responses (the Fetch standard's CORS protocol).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Cors {
    /// The origins. `*` means all.
    pub origins: Vec<TextMatch>,
    /// Whether pages may send cookies and other credentials.
    pub credentials: bool,
    /// Methods that they may use. `*` means all.
    pub methods: Vec<String>,
    /// Headers that they may send. `*` means all.
    pub headers: Vec<String>,
    /// Headers that they may read. `*` means all.
    pub exposed: Vec<String>,
    /// How long a browser may remember this, in seconds.
    pub max_age: u32,
}

/// Where requests go.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Action {
    /// To one of these, by weight. To none if all weigh nothing.
    Forward(Vec<Backend>),
    /// Back to the client, with another location.
    Redirect(Redirect),
    /// Nowhere: this is the response.
    Respond(DirectResponse),
}

/// A response that a rule gives itself.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DirectResponse {
    /// Its status.
    pub status: u16,
    /// Its body.
    pub body: String,
}

/// Stands for the port that the client called; if the backend has only one port, for that one.
pub const CALLED_PORT: u16 = 0;

/// A service that requests go to.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Backend {
    /// Which.
    pub service: ServiceName,
    /// Its port, or [`CALLED_PORT`].
    pub port: u16,
    /// A part of its instances; none means all.
    #[serde(default)]
    pub subset: Option<Label>,
    /// Its part of all weights is its part of the requests.
    pub weight: u32,
    /// What is changed for it, beside what the rule changes.
    pub headers: Option<Arc<BackendHeaders>>,
}

/// What is changed for one backend.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct BackendHeaders {
    /// In requests.
    pub request: HeaderChange,
    /// In responses.
    pub response: HeaderChange,
}

impl Backend {
    /// A backend that gets requests as they are.
    #[must_use]
    pub fn new(service: ServiceName, port: u16, weight: u32) -> Self {
        Self { service, port, subset: None, weight, headers: None }
    }

    /// What stands for a backend that is not valid: no such service exists, so that its part of the requests gets 500.
    ///
    /// # Panics
    /// Never: the name is valid.
    #[must_use]
    pub fn invalid(weight: u32) -> Self {
        let service = "isthmus-system/invalid-backend".parse().expect("the name is valid");
        Self::new(service, 1, weight)
    }
}

/// What a request has to be, all of it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Match {
    /// Its path.
    pub path: PathMatch,
    /// Its method.
    pub method: Option<String>,
    /// Its headers, by lower-case name.
    pub headers: Vec<Condition>,
    /// Parameters of its query.
    pub query: Vec<Condition>,
    /// Headers that it must not have.
    #[serde(default)]
    pub without: Vec<Condition>,
    /// The port that was called.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub port: Option<u16>,
    /// The workloads that it is for; `None` for all. Sidecars only get matches that are for their workload, and without this.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub callers: Option<Arc<Callers>>,
}

impl Default for Match {
    fn default() -> Self {
        let path = PathMatch::Prefix("/".to_owned());
        let (headers, query, without) = Default::default();
        Self { path, method: None, headers, query, without, port: None, callers: None }
    }
}

/// A name and the value that it has to have.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Condition {
    /// The name.
    pub name: String,
    /// The value.
    pub value: TextMatch,
}

/// A header that is written.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Field {
    /// Its name.
    pub name: String,
    /// Its value.
    pub value: String,
}

/// What is changed in headers. Names are in lower case.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct HeaderChange {
    /// Written in place of what is there.
    pub set: Vec<Field>,
    /// Written beside what is there.
    pub add: Vec<Field>,
    /// Taken out.
    pub remove: Vec<String>,
}

/// Where a client is sent.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Redirect {
    /// Another scheme.
    pub scheme: Option<Scheme>,
    /// Another host.
    pub host: Option<String>,
    /// The port. None: that of `scheme` if it says one, else the listener's.
    pub port: Option<u16>,
    /// Another path.
    pub path: Option<PathRewrite>,
    /// 301, 302, 303, 307 or 308.
    pub status: u16,
}

#[cfg(test)]
mod tests;
