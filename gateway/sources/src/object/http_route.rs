//! HTTPRoutes (`gateway.networking.k8s.io/v1`), which route ingress requests and the requests of local clients to a
//! service.
//!
//! An unsupported field rejects the whole route, and the error names the field: a rule without one of its conditions
//! would match more than it says. In a filter, it closes the rule (`closed.rs`).

mod closed;
pub(crate) mod connections;
mod cors;
mod external_auth;
mod filter;
pub(crate) mod grpc;
mod manifest;
mod parent;
pub(super) mod rule_name;

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::http::valid::{self, Invalid};
use isthmus_model::rules::http::{
    BACKENDS_MAX, CONDITIONS_MAX, HOSTNAMES_MAX, HostError, HostPattern, HttpRoute, LIST_MAX, MATCHES_MAX, Match,
    NameValueMatch, PARENTS_MAX, PathMatch, RETRIES_MAX, RULES_MAX, Retry, RouteAction, RouteBackend, RouteRule,
};
use isthmus_model::rules::text::TextMatch;

use manifest::{BackendRef, MatchSpec, NamedValue, RetrySpec, RuleSpec, Spec, Timeouts, TypedValue};
use rule_name::rule_name;

use super::{FieldError, ReadOptions, label};
use crate::problem::ProblemCause;

pub(crate) use closed::read_with_closed_rules;
pub(crate) use manifest::Manifest;

/// Validates the HTTPRoute `name`.
///
/// # Errors
/// The first error found.
pub(crate) fn convert(
    manifest: Manifest,
    name: &NamespacedName,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<HttpRoute, FieldError> {
    let created = manifest.created();
    read(manifest.spec, name, rules, warnings).map(|route| HttpRoute { created, ..route })
}

fn hosts(given: &[String]) -> Result<Vec<HostPattern>, FieldError> {
    at_most("spec.hostnames", given.len(), HOSTNAMES_MAX)?;
    let wrong = |host: &String, error: HostError| FieldError::about(host, format!("spec.hostnames: {error}"));
    given.iter().map(|host| host.parse().map_err(|error| wrong(host, error))).collect()
}

fn read(
    spec: Spec<RuleSpec>,
    name: &NamespacedName,
    rules: &ReadOptions,
    warnings: &mut Vec<FieldError>,
) -> Result<HttpRoute, FieldError> {
    let Spec { parent_refs, hostnames, rules: given } = spec;
    let namespace = &name.namespace;
    at_most("spec.parentRefs", parent_refs.len(), PARENTS_MAX)?;
    at_most("spec.rules", given.len(), RULES_MAX)?;
    let mut parents = Vec::new();
    let asked = parent_refs.len();
    for parent in parent_refs {
        parents.extend(parent::read(parent, namespace, rules, warnings)?);
    }
    let hostnames = hosts(&hostnames)?;
    let given = given.into_iter().enumerate().map(|(position, spec)| {
        let name = Some(rule_name(name, spec.name.as_deref(), position));
        read_rule(spec, namespace, warnings).map(|rule| RouteRule { name, ..rule })
    });
    let given = given.collect::<Result<_, _>>()?;
    let mut route = HttpRoute { parents, hostnames, rules: given, ..HttpRoute::default() };
    let first = route.parent_services().next().cloned();
    let is_all = asked == route.parents.len()
        && route.parent_services().filter(|one| Some(*one) == first.as_ref()).count() == asked;
    route.only_parent = first.filter(|_| is_all);
    check_for_services(&route, warnings)?;
    Ok(route)
}

/// Rejects or warns about settings that cannot work, or have no effect, in a route for services.
fn check_for_services(route: &HttpRoute, warnings: &mut Vec<FieldError>) -> Result<(), FieldError> {
    if route.parent_services().next().is_none() {
        return Ok(());
    }
    if !route.hostnames.is_empty() && route.parent_services().count() == route.parents.len() {
        let reason = "spec.hostnames have no effect: a service's requests are routed whatever host they name";
        warnings.push(FieldError::about("hostnames", reason));
    }
    let mut methods = route.rules.iter().flat_map(|rule| &rule.matches).map(|one| one.method.as_deref());
    if methods.any(|method| method == Some("CONNECT")) {
        let reason = "matches.method: CONNECT to a service opens a connection, which no route is asked about: the rule \
                      would never hold";
        return Err(FieldError::about("CONNECT", reason));
    }
    Ok(())
}

fn at_most(field: &str, found: usize, max: usize) -> Result<(), FieldError> {
    let last = field.rsplit('.').next().unwrap_or(field);
    if found <= max {
        Ok(())
    } else {
        Err(FieldError::about(last, format!("{field} has {found} entries, {max} are allowed")))
    }
}

/// Converts a validation error into an error that names the field and its value.
fn checked<T>(field: &str, text: &str, value: Result<T, Invalid>) -> Result<T, FieldError> {
    value.map_err(|error| FieldError::about(text, format!("{field}: {text:?}: {error}")))
}

fn read_rule(spec: RuleSpec, namespace: &Label, warnings: &mut Vec<FieldError>) -> Result<RouteRule, FieldError> {
    at_most("rules.matches", spec.matches.len(), MATCHES_MAX)?;
    at_most("rules.backendRefs", spec.backend_refs.len(), BACKENDS_MAX)?;
    if spec.session_persistence.is_some() {
        let reason = "rules.sessionPersistence is not supported: use a DestinationRule with consistentHash";
        return Err(FieldError::about("sessionPersistence", reason));
    }
    let matches = spec.matches.into_iter().map(condition).collect::<Result<Vec<_>, _>>()?;
    let backends = spec.backend_refs.into_iter().map(|mut spec| {
        let weight = spec.weight.unwrap_or(1);
        checked("backendRefs.weight", &weight.to_string(), valid::weight(weight))?;
        let headers = filter::read_backend_filters(std::mem::take(&mut spec.filters))?.map(Arc::new);
        let effect = "its share of the traffic fails, requests with 500";
        Ok(RouteBackend { headers, ..read_backend(spec, namespace, weight, effect, warnings) })
    });
    let backends = backends.collect::<Result<Vec<_>, _>>()?;
    let matches = if matches.is_empty() { vec![Match::default()] } else { matches };
    let timeouts = spec.timeouts.unwrap_or(Timeouts { request: None, backend_request: None });
    let limit = |field, text: Option<String>| text.map(|text| duration(field, &text)).transpose().map(Option::flatten);
    let mut rule = RouteRule {
        timeout: limit("timeouts.request", timeouts.request)?,
        attempt_timeout: limit("timeouts.backendRequest", timeouts.backend_request)?,
        retry: spec.retry.map(|spec| retry(spec, warnings)).transpose()?,
        ..RouteRule::new(matches, RouteAction::Forward(backends))
    };
    if rule.timeout.is_some_and(|timeout| rule.attempt_timeout > Some(timeout)) {
        let reason = "timeouts.backendRequest: an attempt cannot take longer than the request";
        return Err(FieldError::about("backendRequest", reason));
    }
    filter::apply(spec.filters, namespace, &mut rule, warnings)?;
    Ok(rule)
}

fn retry(spec: RetrySpec, warnings: &mut Vec<FieldError>) -> Result<Retry, FieldError> {
    at_most("retry.codes", spec.codes.len(), LIST_MAX)?;
    for code in &spec.codes {
        checked("retry.codes", &code.to_string(), valid::failure(*code))?;
    }
    let attempts = spec.attempts.unwrap_or(1);
    if attempts > RETRIES_MAX {
        let reason = format!("retry.attempts: {attempts}: a request is sent again {RETRIES_MAX} times at most");
        warnings.push(FieldError::about(attempts.to_string(), reason));
    }
    let pause = spec.backoff.map(|text| duration("retry.backoff", &text)).transpose()?.flatten();
    Ok(Retry {
        attempts: attempts.min(RETRIES_MAX),
        codes: spec.codes,
        grpc_codes: Vec::new(),
        pause: pause.unwrap_or_default(),
    })
}

fn condition(spec: MatchSpec) -> Result<Match, FieldError> {
    at_most("matches.headers", spec.headers.len(), CONDITIONS_MAX)?;
    at_most("matches.queryParams", spec.query_params.len(), CONDITIONS_MAX)?;
    let path = spec.path.map(path).transpose()?.unwrap_or_else(|| Match::default().path);
    let headers = spec.headers.into_iter().map(|header| named(header, "matches.headers", valid::header));
    let parameter = |name: &str| valid::parameter(name).map(|()| name.to_owned());
    let query = spec.query_params.into_iter().map(|one| named(one, "matches.queryParams", parameter));
    if let Some(method) = &spec.method {
        checked("matches.method", method, valid::method(method))?;
    }
    Ok(Match {
        path,
        method: spec.method,
        headers: headers.collect::<Result<_, _>>()?,
        query: query.collect::<Result<_, _>>()?,
        ..Match::default()
    })
}

fn path(spec: TypedValue) -> Result<PathMatch, FieldError> {
    let value = spec.value.unwrap_or_else(|| "/".to_owned());
    let plain = |value: String| checked("matches.path", &value, valid::path(&value)).map(|()| value);
    match spec.r#type.as_deref() {
        None | Some("PathPrefix") => plain(value).map(PathMatch::Prefix),
        Some("Exact") => plain(value).map(PathMatch::Exact),
        Some("RegularExpression") => checked("matches.path", &value, valid::regex(&value)).map(PathMatch::Regex),
        Some(other) => {
            let reason = format!("matches.path.type: {other:?}: use Exact, PathPrefix or RegularExpression");
            Err(FieldError::about(other, reason))
        }
    }
}

fn named(
    spec: NamedValue,
    field: &str,
    name: impl Fn(&str) -> Result<String, Invalid>,
) -> Result<NameValueMatch, FieldError> {
    let NamedValue { r#type, name: given, value } = spec;
    let wrong = |error: Invalid| FieldError::about(&given, format!("{field}: the value of {given:?}: {error}"));
    valid::value(&value).map_err(wrong)?;
    let value = match r#type.as_deref() {
        None | Some("Exact") => TextMatch::Exact(value),
        Some("RegularExpression") => TextMatch::Regex(valid::regex(&value).map_err(wrong)?),
        Some(other) => {
            let reason = format!("{field}.type: {other:?}: use Exact or RegularExpression");
            return Err(FieldError::about(other, reason));
        }
    };
    Ok(NameValueMatch { name: checked(field, &given, name(&given))?, value })
}

/// Reads a backend. An invalid one is replaced by [`RouteBackend::invalid`], and reported with its `effect`.
fn read_backend(
    spec: BackendRef,
    route_namespace: &Label,
    weight: u32,
    effect: &str,
    warnings: &mut Vec<FieldError>,
) -> RouteBackend {
    match service(spec, route_namespace) {
        Ok((service, port)) => RouteBackend::new(service, port, weight),
        Err(error) => {
            let reason = format!("{}; {effect}", error.reason);
            warnings.push(FieldError { reason, ..error }.with_cause(ProblemCause::InvalidBackend));
            RouteBackend::invalid(weight)
        }
    }
}

fn service(spec: BackendRef, own: &Label) -> Result<(ServiceName, u16), FieldError> {
    let group = spec.group.as_deref().unwrap_or("");
    let kind = spec.kind.as_deref().unwrap_or("Service");
    if !matches!((group, kind), ("" | "core", "Service") | ("multicluster.x-k8s.io", "ServiceImport")) {
        return Err(FieldError::about(
            &spec.name,
            format!("backendRefs: {kind} {}: use Service or ServiceImport", spec.name),
        ));
    }
    // ReferenceGrants are checked later, when the catalog is built.
    let namespace = spec.namespace.map(|namespace| label("backendRefs.namespace", &namespace)).transpose()?;
    let name = label("backendRefs.name", &spec.name)?;
    let Some(port) = spec.port.filter(|port| valid::port(*port).is_ok()) else {
        return Err(FieldError::about(&spec.name, format!("backendRefs: {} needs a port", spec.name)));
    };
    let namespace = namespace.unwrap_or_else(|| own.clone());
    Ok((ServiceName { namespace, name }, port))
}

/// Parses a Gateway API duration (GEP-2257). Returns `None` for zero, which means no limit.
fn duration(field: &str, text: &str) -> Result<Option<Duration>, FieldError> {
    let wrong = || FieldError::about(text, format!("{field}: {text:?} is not a duration: write 10s, 500ms or 1m30s"));
    let mut rest = text;
    let mut sum = Duration::ZERO;
    while !rest.is_empty() {
        let digits = rest.len() - rest.trim_start_matches(|c: char| c.is_ascii_digit()).len();
        let (number, unit) = rest.split_at(digits);
        let number: u64 = if digits <= 5 { number.parse().map_err(|_| wrong())? } else { return Err(wrong()) };
        let units: [(&str, u64); 4] = [("ms", 1), ("s", 1_000), ("m", 60_000), ("h", 3_600_000)];
        let (name, millis) = units.into_iter().find(|(name, _)| unit.starts_with(name)).ok_or_else(wrong)?;
        sum += Duration::from_millis(number * millis);
        rest = &unit[name.len()..];
    }
    if text.is_empty() {
        return Err(wrong());
    }
    checked(field, text, valid::timeout(sum))?;
    Ok((!sum.is_zero()).then_some(sum))
}

#[cfg(test)]
mod tests;
