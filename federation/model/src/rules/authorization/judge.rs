//! Evaluates authorization policies for a request or connection.

use std::borrow::Cow;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;

use super::caller::{Caller, CallerIdentity, CallerNames, ClientAddress};
use super::{
    AccessRules, AuthzAction, AuthzAttribute, AuthzCondition, AuthzOperation, AuthzRule, AuthzSource, ValueMatch,
};
use crate::name::spiffe::SpiffeId;
use crate::name::{NamespacedName, ServiceName};
use crate::rules::authentication::VerifiedJwt;
use crate::rules::http::authorizer::ExternalAuthorizer;
use crate::rules::path::{PathError, RequestPath};
use crate::rules::pattern::Pattern;
use crate::service::ClusterTrust;

/// JWT claims whose value is a space-separated list: `scope` (RFC 8693 §4.2) and Keycloak's `permission`.
const LISTS_WITH_SPACES: [&str; 2] = ["scope", "permission"];

/// The attributes of a request or connection to authorize.
#[derive(Clone, Copy)]
pub struct AccessRequest<'a> {
    /// The caller.
    pub caller: Caller<'a>,
    /// The destination's address, if the destination is a workload.
    pub destination: Option<IpAddr>,
    /// The server name of the TLS handshake.
    pub server_name: Option<&'a str>,
    /// The possible target services: exactly one, unless only the port is known.
    pub services: &'a [ServiceName],
    /// The port of the application.
    pub port: u16,
    /// The HTTP attributes; `None` for a TCP connection.
    pub http: Option<&'a dyn HttpRequest>,
}

/// A policy that applies to the destination.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AppliedPolicy<'a> {
    /// Its name.
    pub name: &'a NamespacedName,
    /// Its action and rules.
    pub access_rules: &'a AccessRules,
    /// The waypoint at which Istio would enforce the policy; `None` if the workload enforces it.
    pub waypoint: Option<SpiffeId>,
}

/// The attributes of an HTTP request that rules can match.
pub trait HttpRequest {
    /// Returns the method.
    fn method(&self) -> &str;
    /// Returns the path as it was sent, without the query.
    fn path(&self) -> &str;
    /// Returns the lower-case host and the port. `None` if the request has no host, as with HTTP/1.0.
    fn host(&self) -> Option<(String, u16)>;
    /// Returns the values of a header, by its lower-case name.
    fn header(&self, name: &str) -> Vec<Cow<'_, str>>;
    /// Returns the request's token, if it has a valid one.
    fn token(&self) -> Option<&VerifiedJwt>;
}

/// Proof that the policies allow a request or connection. [`evaluate_policies`] returns it.
#[derive(Debug, Default, PartialEq, Eq)]
pub struct Permitted {
    path: Option<String>,
    checks: Vec<Arc<ExternalAuthorizer>>,
    audited: Option<Audited>,
    hides_requests: bool,
}

/// A policy because of which a request is logged.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Audited {
    /// The policy.
    pub policy: NamespacedName,
    /// True for a dry-run policy that would deny the request; false for a matching `AUDIT` policy.
    pub would_deny: bool,
}

impl Permitted {
    /// Merges two decisions about the same request. Keeps the normalized path if either has one.
    #[must_use]
    pub fn merge(mut self, other: Self) -> Self {
        for check in other.checks {
            if !self.checks.contains(&check) {
                self.checks.push(check);
            }
        }
        let hides_requests = self.hides_requests || other.hides_requests;
        Self { path: self.path.or(other.path), audited: self.audited.or(other.audited), hides_requests, ..self }
    }

    /// Returns the external authorizers that must also allow the request.
    #[must_use]
    pub fn checks(&self) -> &[Arc<ExternalAuthorizer>] {
        &self.checks
    }

    /// Whether the request is a CONNECT whose tunnel would let further requests bypass policies with HTTP conditions.
    #[must_use]
    pub fn hides_requests(&self) -> bool {
        self.hides_requests
    }

    /// Returns the first dry run that would deny the request, or else the first `AUDIT` policy that matched.
    #[must_use]
    pub fn audit_match(&self) -> Option<&Audited> {
        self.audited.as_ref()
    }

    /// Returns the normalized path that was authorized, to be forwarded instead of the original. Set only if rules
    /// compare paths and the original had dot segments.
    #[must_use]
    pub fn into_path(self) -> Option<String> {
        self.path
    }
}

/// The reason for a denial. Callers learn the name of the policy that denies them, but not which other callers are
/// allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum AuthzDenial {
    /// This `DENY` policy matched.
    #[error("{}", denial_message(.0))]
    Denied(NamespacedName),
    /// There are `ALLOW` policies, and none matched.
    #[error("no authorization policy at the destination allows the call")]
    NotAllowed,
    /// Policies compare paths, and the path is malformed or ambiguous.
    #[error("the destination's authorization policies cannot evaluate the request's path: {0}")]
    Path(#[from] PathError),
}

/// The name prefix of policies derived from a PeerAuthentication. It cannot collide, because Kubernetes names have no
/// slash.
pub const MTLS: &str = "mtls/";

fn denial_message(policy: &NamespacedName) -> String {
    match policy.name.strip_prefix(MTLS) {
        Some(name) => format!("PeerAuthentication {}/{name} there demands mutual TLS", policy.namespace),
        None => format!("AuthorizationPolicy {policy} there denies it"),
    }
}

/// Evaluates the policies that apply to the destination workload.
///
/// # Errors
/// The [`AuthzDenial`].
pub fn evaluate_policies<'a>(
    rules: impl IntoIterator<Item = AppliedPolicy<'a>>,
    access: &AccessRequest<'_>,
) -> Result<Permitted, AuthzDenial> {
    let rules: Vec<_> = rules.into_iter().collect();
    if rules.is_empty() {
        return Ok(Permitted::default());
    }
    // External authorizers may compare paths too.
    let about_paths = rules.iter().any(|AppliedPolicy { access_rules, .. }| match access_rules.action {
        AuthzAction::Allow | AuthzAction::Deny => access_rules.is_about_paths(),
        AuthzAction::Custom(_) => true,
        AuthzAction::Audit | AuthzAction::DryAllow | AuthzAction::DryDeny => false,
    });
    let path = access.http.filter(|_| about_paths).map(|http| RequestPath::read(http.path())).transpose()?;
    // Policies that only log never cause a path to be rejected.
    let is_audited = |says: &AccessRules| says.action.only_logs() && says.is_about_paths();
    let for_audit = access
        .http
        .filter(|_| path.is_none() && rules.iter().any(|AppliedPolicy { access_rules, .. }| is_audited(access_rules)));
    let for_audit = for_audit.and_then(|http| RequestPath::read(http.path()).ok());
    let compared_path = path.as_ref().or(for_audit.as_ref()).map(RequestPath::with_all_slashes);
    let names = CallerNames::from_identity(access.caller.identity);
    let request = AuthzRequest {
        names: names.as_ref(),
        is_connection_policy: false,
        waypoint: None,
        access,
        path: compared_path.as_deref().or(access.http.map(HttpRequest::path)),
    };
    let mut denies = rules.iter().filter(|AppliedPolicy { access_rules, .. }| access_rules.action == AuthzAction::Deny);
    if let Some(policy) = denies.find(|policy| request.for_policy(policy.name).matches(policy.access_rules)) {
        return Err(AuthzDenial::Denied(policy.name.clone()));
    }
    if request.unmatched_allow_policy(&rules, &AuthzAction::Allow).is_some() {
        return Err(AuthzDenial::NotAllowed);
    }
    let mut checks: Vec<Arc<ExternalAuthorizer>> = Vec::new();
    for AppliedPolicy { access_rules, .. } in &rules {
        if let AuthzAction::Custom(authorizer) = &access_rules.action
            && !checks.contains(authorizer)
            && request.matches(access_rules)
        {
            checks.push(authorizer.clone());
        }
    }
    let audited = request.audit_policy(&rules);
    let is_connect = access.http.is_some_and(|http| http.method() == "CONNECT");
    let hides_requests = is_connect && rules.iter().any(|policy| policy.access_rules.needs_per_request_check());
    drop(compared_path);
    Ok(Permitted { path: path.and_then(RequestPath::into_changed), checks, audited, hides_requests })
}

/// A request, prepared for comparison with rules.
#[derive(Clone, Copy)]
struct AuthzRequest<'a> {
    access: &'a AccessRequest<'a>,
    /// The caller's names; `None` if it is anonymous.
    names: Option<&'a CallerNames<'a>>,
    /// Whether the policy checks the connection's peer certificate, so that a gateway is matched by its own identity.
    is_connection_policy: bool,
    /// The waypoint whose policy has admitted the request. In Istio, that is the caller which the workload sees.
    waypoint: Option<&'a CallerNames<'a>>,
    /// The path; in canonical form with repeated slashes kept, if any rule compares paths.
    path: Option<&'a str>,
}

impl AuthzRequest<'_> {
    fn for_policy(self, policy: &NamespacedName) -> Self {
        Self { is_connection_policy: policy.name.starts_with(MTLS), ..self }
    }

    /// Returns the dry-run or `AUDIT` policy that causes the request to be logged. As in Istio
    /// (`authz/builder/builder.go`), dry-run policies are evaluated separately from enforced ones.
    fn audit_policy(&self, policies: &[AppliedPolicy<'_>]) -> Option<Audited> {
        let matching = |action| {
            policies.iter().find(|policy| policy.access_rules.action == action && self.matches(policy.access_rules))
        };
        let dry_run =
            matching(AuthzAction::DryDeny).or_else(|| self.unmatched_allow_policy(policies, &AuthzAction::DryAllow));
        let policy = dry_run.or_else(|| matching(AuthzAction::Audit))?;
        Some(Audited { policy: policy.name.clone(), would_deny: dry_run.is_some() })
    }

    /// Checks the waypoint's policies with this `action`, then the workload's. Returns the first policy of the first of
    /// these groups in which no policy matches; `None` if the request passes both.
    fn unmatched_allow_policy<'p>(
        &self,
        policies: &'p [AppliedPolicy<'p>],
        action: &AuthzAction,
    ) -> Option<&'p AppliedPolicy<'p>> {
        let layer = |of_waypoint: bool| {
            policies
                .iter()
                .filter(move |policy| policy.access_rules.action == *action && policy.waypoint.is_some() == of_waypoint)
        };
        let waypoint =
            layer(true).find(|policy| self.matches(policy.access_rules)).and_then(|policy| policy.waypoint.as_ref());
        let waypoint = waypoint.and_then(|id| CallerNames::from_identity(CallerIdentity::Workload(id)));
        let passed = AuthzRequest { waypoint: waypoint.as_ref(), ..*self };
        let at_waypoint = layer(true).next().filter(|_| waypoint.is_none());
        at_waypoint
            .or_else(|| layer(false).next().filter(|_| !layer(false).any(|policy| passed.matches(policy.access_rules))))
    }

    /// Whether any rule matches. An ambiguous case counts as a match, except in an `ALLOW` policy.
    fn matches(&self, policy_rules: &AccessRules) -> bool {
        let denies = !policy_rules.action.is_allow();
        policy_rules.rules.iter().any(|rule| self.matches_rule(rule, denies))
    }

    fn matches_rule(&self, AuthzRule { from, to, when }: &AuthzRule, denies: bool) -> bool {
        let is_vouched = |source| denies || self.may_allow_cluster(source, when);
        let is_from = |source| self.matches_source(source, denies) && is_vouched(Some(source));
        (if from.is_empty() { is_vouched(None) } else { from.iter().any(is_from) })
            && (to.is_empty() || to.iter().any(|operation| self.is_for(operation, denies)))
            && when.iter().all(|condition| self.matches_condition(condition, denies))
    }

    /// Whether a rule may allow callers from this cluster: the cluster is trusted, the rule names it explicitly, or the
    /// rule has no identity conditions.
    fn may_allow_cluster(&self, from: Option<&AuthzSource>, when: &[AuthzCondition]) -> bool {
        let trust = self.access.caller.trust;
        let Some(names) = self.names.filter(|_| trust != ClusterTrust::Trusted) else { return true };
        let further =
            when.iter().filter_map(|one| if let AuthzCondition::Source(source) = one { Some(source) } else { None });
        let mut sources = from.into_iter().chain(further).filter(|source| source.has_identity_condition()).peekable();
        sources.peek().is_none()
            || sources.any(|source| {
                names.is_cluster_named(&source.principals.any_of, &source.clusters.any_of, trust)
                    || self.waypoint.is_some_and(|waypoint| waypoint.is_named_explicitly(source))
            })
    }

    fn matches_source(&self, source: &AuthzSource, denies: bool) -> bool {
        let AuthzSource { principals, namespaces, clusters, addresses, client_addresses, token_principals } = source;
        let trust = self.access.caller.trust;
        let has_identity = match self.names {
            Some(names) if self.is_connection_policy => names.matches_certificate(source),
            Some(names) if denies && trust != ClusterTrust::Trusted && names.is_denied_as_untrusted(source, trust) => {
                true
            }
            Some(names) => names.matches(source, denies),
            None => [principals, namespaces, clusters].into_iter().all(|wanted| matches_unknown(wanted, denies)),
        };
        let has_client = match self.access.caller.client {
            ClientAddress::At(address) => is_in(client_addresses, Some(address), denies),
            ClientAddress::Hidden => matches_unknown(client_addresses, denies),
            ClientAddress::Unverified => denies || client_addresses.is_any(),
        };
        (has_identity || self.waypoint.is_some_and(|waypoint| waypoint.is_named_explicitly(source)))
            && has_client
            && is_in(addresses, self.access.caller.address, denies)
            && self.has_token(token_principals, denies)
    }

    fn is_from_region(&self, wanted: &ValueMatch<Pattern>, denies: bool) -> bool {
        let Caller { identity, trust, region, .. } = self.access.caller;
        let is_there = is_known(wanted, region, denies);
        match identity {
            CallerIdentity::Workload(_) if trust == ClusterTrust::Trusted => is_there,
            // A gateway's client may be in any region, and a region condition cannot allow an untrusted cluster.
            _ => matches_unknown(wanted, denies) || (denies && is_there),
        }
    }

    fn has_token(&self, wanted: &ValueMatch<Pattern>, denies: bool) -> bool {
        match self.access.http {
            Some(http) => has_claim(wanted, http.token().and_then(VerifiedJwt::principal).into_iter()),
            None => denies || wanted.is_any(),
        }
    }

    fn is_for(&self, AuthzOperation { services, ports, methods, paths, hosts }: &AuthzOperation, denies: bool) -> bool {
        let access = self.access;
        let of_http = match access.http {
            Some(http) => {
                let path = self.path.unwrap_or_else(|| http.path());
                is_method(methods, http.method(), denies)
                    && is_path(paths, path, denies)
                    && (hosts.is_any() || is_host(hosts, http.host(), denies))
            }
            None => denies || (methods.is_any() && paths.is_any() && hosts.is_any()),
        };
        of_http && ports.matches(|port| *port == access.port) && is_service(services, access.services, denies)
    }

    fn matches_condition(&self, condition: &AuthzCondition, denies: bool) -> bool {
        let (property, wanted) = match condition {
            AuthzCondition::Source(source) => return self.matches_source(source, denies),
            AuthzCondition::Operation(operation) => return self.is_for(operation, denies),
            AuthzCondition::Destination(wanted) => return is_in(wanted, self.access.destination, denies),
            AuthzCondition::Text(property, wanted) => (property, wanted),
        };
        match (property, self.access.http) {
            (AuthzAttribute::ServerName, _) => is_known(wanted, self.access.server_name, denies),
            (AuthzAttribute::Region, _) => self.is_from_region(wanted, denies),
            (AuthzAttribute::Header(_) | AuthzAttribute::Claim(_), None) => denies || wanted.is_any(),
            (AuthzAttribute::Header(name), Some(http)) => is_header(wanted, &http.header(name), denies),
            (AuthzAttribute::Claim(claim), Some(http)) => {
                let texts = http.token().map(|token| token.texts(claim)).unwrap_or_default();
                match claim.as_slice() {
                    [name] if LISTS_WITH_SPACES.contains(&name.as_str()) => {
                        has_claim(wanted, texts.iter().flat_map(|text| text.split(' ')))
                    }
                    _ => has_claim(wanted, texts.iter().map(String::as_str)),
                }
            }
        }
    }
}

/// Whether `text` matches `wanted`. An unknown value (`None`) matches no listed value, and also fails an `ALLOW` rule
/// that has exclusions.
fn is_known(wanted: &ValueMatch<Pattern>, text: Option<&str>, denies: bool) -> bool {
    match text {
        Some(text) => wanted.matches(|pattern| pattern.matches(text)),
        None => matches_unknown(wanted, denies),
    }
}

/// Like [`is_known`], for an address.
fn is_in(wanted: &ValueMatch<IpNet>, address: Option<IpAddr>, denies: bool) -> bool {
    match address {
        Some(address) => wanted.matches(|network| network.contains(&address.to_canonical())),
        None => matches_unknown(wanted, denies),
    }
}

/// Whether a claim matches. It can have several values, or none.
fn has_claim<'a>(wanted: &ValueMatch<Pattern>, texts: impl Iterator<Item = &'a str> + Clone) -> bool {
    wanted.matches(|pattern| texts.clone().any(|text| pattern.matches(text)))
}

fn matches_unknown<T>(wanted: &ValueMatch<T>, denies: bool) -> bool {
    wanted.is_any() || (denies && wanted.any_of.is_empty())
}

/// Whether a header matches. If it is repeated, applications read the first value, the last, or all joined by commas:
/// one matching interpretation is enough to deny, and all must match to allow. A missing header matches none of the
/// values.
fn is_header(wanted: &ValueMatch<Pattern>, fields: &[Cow<'_, str>], denies: bool) -> bool {
    let joined = (fields.len() > 1).then(|| fields.join(","));
    let readings = || fields.iter().map(|field| &**field).chain(joined.as_deref());
    let is = |pattern: &Pattern, in_one: bool| match in_one {
        true => readings().any(|reading| pattern.matches(reading)),
        false => !fields.is_empty() && readings().all(|reading| pattern.matches(reading)),
    };
    (wanted.any_of.is_empty() || wanted.any_of.iter().any(|pattern| is(pattern, denies)))
        && !wanted.none_of.iter().any(|pattern| is(pattern, !denies))
}

/// Whether the host matches, with or without its port.
fn is_host(wanted: &ValueMatch<Pattern>, host: Option<(String, u16)>, denies: bool) -> bool {
    let Some((host, port)) = host else { return matches_unknown(wanted, denies) };
    let with_port = format!("{host}:{port}");
    wanted.matches(|pattern| pattern.matches(&host) || pattern.matches(&with_port))
}

/// Whether the target service matches. If there are several candidates, one match is enough to deny, and all must match
/// to allow.
fn is_service(wanted: &ValueMatch<ServiceName>, services: &[ServiceName], denies: bool) -> bool {
    let mut matching = services.iter().map(|service| wanted.matches(|one| one == service));
    match services {
        [] => wanted.is_any() || denies,
        _ if denies => matching.any(|matching| matching),
        _ => matching.all(|matching| matching),
    }
}

/// Whether the method matches. Some applications treat a lower-case method as the upper-case one.
fn is_method(wanted: &ValueMatch<Pattern>, method: &str, denies: bool) -> bool {
    let upper = method.to_ascii_uppercase();
    let (of, not) = if denies { (upper.as_str(), method) } else { (method, upper.as_str()) };
    (wanted.any_of.is_empty() || wanted.any_of.iter().any(|pattern| pattern.matches(of)))
        && !wanted.none_of.iter().any(|pattern| pattern.matches(not))
}

fn is_path(wanted: &ValueMatch<Pattern>, path: &str, denies: bool) -> bool {
    let of = wanted.any_of.is_empty() || wanted.any_of.iter().any(|pattern| pattern.matches_path(path, denies));
    // Applications may interpret a path in several ways. An exclusion in a `DENY` rule must match all interpretations;
    // in an `ALLOW` rule, one is enough.
    of && !wanted.none_of.iter().any(|pattern| pattern.matches_path(path, !denies))
}
