//! The rules of a VirtualService.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::Label;
use isthmus_model::rules::http::valid::{self, Invalid};
use isthmus_model::rules::http::{
    Action, BACKENDS_MAX, Backend, BackendHeaders, CALLED_PORT, CONDITIONS_MAX, Callers, Condition, Cors,
    DirectResponse, Fault, LIST_MAX, MATCHES_MAX, Match, PathMatch, PathRewrite, RETRIES_MAX, Redirect, Retry, Rule,
    Scheme, WEIGHT_MAX,
};
use isthmus_model::rules::text::{TextMatch, escape};

use super::super::istio::{Percent, StringMatch, duration, service_of};
use super::super::{FieldError, label};
use super::MESH;
use super::manifest::{
    AbortSpec, CorsSpec, DelaySpec, Destination, FaultSpec, HttpRule, MatchSpec, RedirectSpec, RegexRewriteSpec,
    RetrySpec, RewriteSpec, Weighted,
};

/// The `retryOn` conditions that are accepted and ignored: failures that are always retried on another endpoint, and
/// gRPC statuses, which are never retried.
const ALWAYS_OR_NEVER: [&str; 12] = [
    "connect-failure",
    "refused-stream",
    "reset-before-request",
    "http3-post-connect-failure",
    "cancelled",
    "deadline-exceeded",
    "internal",
    "resource-exhausted",
    "unavailable",
    "envoy-ratelimited",
    // The status codes are listed beside these.
    "retriable-status-codes",
    "retriable-headers",
];

/// Converts a validation error into an error that names the field and its value.
fn checked<T>(field: &str, text: &str, value: Result<T, Invalid>) -> Result<T, FieldError> {
    value.map_err(|error| FieldError::about(text, format!("{field}: {text:?}: {error}")))
}

pub(super) fn at_most(field: &str, count: usize, limit: usize) -> Result<(), FieldError> {
    if count <= limit {
        return Ok(());
    }
    Err(FieldError::about(field, format!("{field} has {count} entries, {limit} at most are possible")))
}

/// The clients that a match applies to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(super) struct Clients {
    /// Workloads with a sidecar, and other callers of services.
    pub(super) in_mesh: bool,
    /// External clients, at the ingress.
    pub(super) outside: bool,
}

impl Clients {
    /// `named` are the gateways of a match, and `outside` those of its VirtualService.
    fn of(named: Option<&[String]>, outside: &[&String]) -> Result<Self, FieldError> {
        let Some(named) = named.filter(|named| !named.is_empty()) else {
            return Ok(Self { in_mesh: true, outside: true });
        };
        let is_named = |gateway: &&String| named.contains(*gateway);
        if outside.iter().any(&is_named) && !outside.iter().all(&is_named) {
            let reason = "match.gateways names only some of the gateways: write a VirtualService for each gateway";
            return Err(FieldError::about("gateways", reason));
        }
        Ok(Self { in_mesh: named.iter().any(|gateway| gateway == MESH), outside: outside.iter().any(is_named) })
    }
}

/// Reads a rule. `outside` are the VirtualService's gateways. Also returns the clients that each match applies to.
pub(super) fn read(
    mut spec: HttpRule,
    outside: &[&String],
    namespace: &Label,
    warnings: &mut Vec<FieldError>,
) -> Result<(Rule, Vec<Clients>), FieldError> {
    if spec.delegate.is_some() {
        let reason = "delegate is not supported: copy the rules of the other VirtualService into this one";
        return Err(FieldError::about("delegate", reason));
    }
    at_most("match", spec.matches.len(), MATCHES_MAX)?;
    if spec.matches.is_empty() {
        spec.matches.push(MatchSpec::default());
    }
    let clients = spec.matches.iter().map(|one| Clients::of(one.gateways.as_deref(), outside));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    let matches = spec.matches.into_iter().map(condition).collect::<Result<Vec<_>, _>>()?;
    let action = match (spec.redirect, spec.direct_response) {
        (Some(redirect), _) => Action::Redirect(self::redirect(redirect)?),
        (None, Some(response)) => {
            let body = response.body.map(|body| body.string).unwrap_or_default();
            checked("directResponse.status", &response.status.to_string(), valid::response(response.status))?;
            checked("directResponse.body", "body", valid::body(&body))?;
            Action::Respond(DirectResponse { status: response.status, body })
        }
        (None, None) => Action::Forward(forward(spec.route, namespace, warnings)?),
    };
    let mut headers = spec.headers;
    let authority = headers.take_host();
    let (request_headers, response_headers) = headers.read()?;
    let share = spec.mirror_percentage.or(spec.mirror_percent.map(|value| Percent { value }));
    let first = spec.mirror.map(|destination| (destination, share));
    let mirrors = first.into_iter().chain(spec.mirrors.into_iter().map(|spec| (spec.destination, spec.percentage)));
    let mirrors = mirrors.map(|(destination, share)| {
        let weight = share.map_or(Ok(WEIGHT_MAX), |share| share.share("mirrors.percentage"))?;
        backend(destination, namespace, weight, warnings)
    });
    let mirrors = mirrors.collect::<Result<Vec<_>, _>>()?;
    at_most("mirrors", mirrors.len(), BACKENDS_MAX)?;
    let (rewrite, host) = rewrite(spec.rewrite)?;
    if let Some(host) = &authority {
        checked("headers.request.set.host", host, valid::host(host))?;
    }
    let limit = |field, text: Option<String>| text.map(|text| duration(field, &text)).transpose();
    let retries = spec.retries.as_ref().filter(|retries| retries.attempts > 0);
    let attempt = retries.and_then(|retries| retries.per_try_timeout.clone());
    let rule = Rule {
        request_headers,
        response_headers,
        rewrite,
        host: host.or(authority),
        timeout: limit("timeout", spec.timeout)?.filter(|timeout| !timeout.is_zero()),
        attempt_timeout: limit("retries.perTryTimeout", attempt)?.filter(|timeout| !timeout.is_zero()),
        retry: spec.retries.map(|retries| retry(retries, warnings)).transpose()?,
        cors: spec.cors_policy.map(|spec| cors(spec, warnings)).transpose()?.map(Arc::new),
        mirrors,
        fault: spec.fault.map(fault).transpose()?.map(Arc::new),
        ..Rule::new(matches, action)
    };
    Ok((rule, clients))
}

fn condition(spec: MatchSpec) -> Result<Match, FieldError> {
    if spec.scheme.is_some() {
        let reason = "match.scheme is not supported: write an HTTPRoute with parentRefs.sectionName";
        return Err(FieldError::about("scheme", reason));
    }
    let count = spec.headers.len() + usize::from(spec.authority.is_some());
    for (field, count) in
        [("headers", count), ("withoutHeaders", spec.without_headers.len()), ("queryParams", spec.query_params.len())]
    {
        at_most(&format!("match.{field}"), count, CONDITIONS_MAX)?;
    }
    let mut headers = named("match.headers", spec.headers, valid::header)?;
    if let Some(authority) = spec.authority {
        headers.push(Condition { name: "host".to_owned(), value: authority_match(authority)? });
    }
    let parameter = |name: &str| valid::parameter(name).map(|()| name.to_owned());
    let method = match spec.method {
        None => None,
        Some(StringMatch { exact: Some(method), .. }) => {
            checked("match.method", &method, valid::method(&method))?;
            Some(method)
        }
        Some(_) => return Err(FieldError::about("method", "match.method: only exact is supported")),
    };
    Ok(Match {
        path: spec.uri.map(|uri| path(uri, spec.ignore_uri_case)).transpose()?.unwrap_or(Match::default().path),
        method,
        headers,
        query: named("match.queryParams", spec.query_params, parameter)?,
        without: named("match.withoutHeaders", spec.without_headers, valid::header)?,
        port: spec.port,
        callers: callers(spec.source_namespace, spec.source_labels)?,
    })
}

/// Returns the source workloads that a match applies to; `None` for all.
pub(super) fn callers(
    namespace: Option<String>,
    labels: BTreeMap<String, String>,
) -> Result<Option<Arc<Callers>>, FieldError> {
    // In Istio, an empty namespace means unset.
    let namespace = namespace.filter(|namespace| !namespace.is_empty());
    let namespace = namespace.map(|namespace| label("match.sourceNamespace", &namespace)).transpose()?;
    let selects = namespace.is_some() || !labels.is_empty();
    Ok(selects.then(|| Arc::new(Callers { namespace, labels, ..Callers::default() })))
}

fn named(
    field: &str,
    all: BTreeMap<String, StringMatch>,
    name: impl Fn(&str) -> Result<String, Invalid>,
) -> Result<Vec<Condition>, FieldError> {
    let condition = |(given, value): (String, StringMatch)| {
        Ok(Condition { name: checked(field, &given, name(&given))?, value: value.read(field)? })
    };
    all.into_iter().map(condition).collect()
}

/// Reads a match on the request's host. An exact match ignores the port.
fn authority_match(spec: StringMatch) -> Result<TextMatch, FieldError> {
    let regex = match spec {
        StringMatch { exact: Some(exact), .. } => format!("(?i:{})(:[0-9]+)?", escape(&exact)),
        other => return other.read("match.authority"),
    };
    checked("match.authority", &regex, valid::regex(&regex)).map(TextMatch::Regex)
}

fn path(spec: StringMatch, ignores_case: bool) -> Result<PathMatch, FieldError> {
    const FIELD: &str = "match.uri";
    let valid = |path: String| checked(FIELD, &path, valid::path(&path)).map(|()| path);
    let regex = |text: &str| checked(FIELD, text, valid::regex(text)).map(PathMatch::Regex);
    match spec {
        StringMatch { exact: Some(path), .. } if ignores_case => regex(&format!("(?i:{})", escape(&path))),
        StringMatch { prefix: Some(path), .. } if ignores_case => regex(&format!("(?i:{}).*", escape(&path))),
        StringMatch { exact: Some(path), .. } => valid(path).map(PathMatch::Exact),
        StringMatch { prefix: Some(path), .. } if path == "/" => Ok(Match::default().path),
        StringMatch { prefix: Some(path), .. } => valid(path).map(PathMatch::Start),
        StringMatch { regex: Some(text), .. } => regex(&text),
        _ => Ok(Match::default().path),
    }
}

pub(super) fn forward(
    route: Vec<Weighted>,
    namespace: &Label,
    warnings: &mut Vec<FieldError>,
) -> Result<Vec<Backend>, FieldError> {
    at_most("route", route.len(), BACKENDS_MAX)?;
    let is_only = route.len() == 1;
    let backends = route.into_iter().map(|Weighted { destination, weight, headers }| {
        // A single destination gets all requests, whatever its weight is.
        let weight = if is_only { 1 } else { weight.unwrap_or_default() };
        checked("route.weight", &weight.to_string(), valid::weight(weight))?;
        let (request, response) = headers.read()?;
        let headers = BackendHeaders { request, response };
        let headers = (headers != BackendHeaders::default()).then(|| Arc::new(headers));
        Ok(Backend { headers, ..backend(destination, namespace, weight, warnings)? })
    });
    backends.collect()
}

/// Returns the backend for a destination. If the host is external, its share of the requests gets 500.
fn backend(
    spec: Destination,
    namespace: &Label,
    weight: u32,
    warnings: &mut Vec<FieldError>,
) -> Result<Backend, FieldError> {
    let Destination { host, subset, port } = spec;
    let Some(service) = service_of(&host, namespace) else {
        let reason =
            format!("destination.host: {host:?} is no Service of this cluster: its share of the requests gets 500");
        warnings.push(FieldError::about(host, reason));
        return Ok(Backend::invalid(weight));
    };
    let subset = subset.map(|subset| label("destination.subset", &subset)).transpose()?;
    Ok(Backend { subset, ..Backend::new(service, port.map_or(CALLED_PORT, |port| port.number), weight) })
}

fn redirect(spec: RedirectSpec) -> Result<Redirect, FieldError> {
    let RedirectSpec { uri, authority, port, derive_port, scheme, redirect_code } = spec;
    if derive_port.is_some() {
        return Err(FieldError::about("derivePort", "redirect.derivePort is not supported: use redirect.port"));
    }
    let scheme = match scheme.as_deref() {
        None => None,
        Some("http") => Some(Scheme::Http),
        Some("https") => Some(Scheme::Https),
        Some(other) => return Err(FieldError::about(other, format!("redirect.scheme: {other:?}: use http or https"))),
    };
    if let Some(host) = &authority {
        checked("redirect.authority", host, valid::host(host))?;
    }
    if let Some(uri) = &uri {
        checked("redirect.uri", uri, valid::path(uri))?;
    }
    let status = redirect_code.unwrap_or(301);
    checked("redirect.redirectCode", &status.to_string(), valid::status(status))?;
    Ok(Redirect { scheme, host: authority, port, path: uri.map(PathRewrite::Full), status })
}

fn rewrite(spec: Option<RewriteSpec>) -> Result<(Option<PathRewrite>, Option<String>), FieldError> {
    let Some(RewriteSpec { uri, authority, uri_regex_rewrite }) = spec else { return Ok((None, None)) };
    if uri.is_some() && uri_regex_rewrite.is_some() {
        return Err(FieldError::about("uriRegexRewrite", "rewrite: use either uri or uriRegexRewrite"));
    }
    if let Some(uri) = &uri {
        checked("rewrite.uri", uri, valid::path(uri))?;
    }
    if let Some(host) = &authority {
        checked("rewrite.authority", host, valid::host(host))?;
    }
    let replacement = uri_regex_rewrite.map(|RegexRewriteSpec { finds, rewrite }| {
        checked("rewrite.uriRegexRewrite", &finds, valid::replacement(&finds, &rewrite)).map(PathRewrite::Replace)
    });
    Ok((uri.map(PathRewrite::Prefix).or(replacement.transpose()?), authority))
}

fn retry(spec: RetrySpec, warnings: &mut Vec<FieldError>) -> Result<Retry, FieldError> {
    for (field, value) in [
        ("retryRemoteLocalities", &spec.retry_remote_localities),
        ("retryIgnorePreviousHosts", &spec.retry_ignore_previous_hosts),
    ] {
        if value.is_some() {
            let reason = format!("retries.{field} has no effect: another instance is chosen if there is one");
            warnings.push(FieldError::about(field, reason));
        }
    }
    if spec.attempts > RETRIES_MAX {
        let reason =
            format!("retries.attempts: {}: a request is sent again {RETRIES_MAX} times at most", spec.attempts);
        warnings.push(FieldError::about(spec.attempts.to_string(), reason));
    }
    let mut codes: Vec<u16> = Vec::new();
    // By default, Istio retries only requests that no upstream received. These are always retried on another endpoint.
    let words = spec.retry_on.unwrap_or_default();
    for word in words.split(',').map(str::trim).filter(|word| !word.is_empty()) {
        match (word, word.parse()) {
            (_, Ok(code)) => {
                checked("retries.retryOn", word, valid::failure(code))?;
                codes.push(code);
            }
            // 502 represents a request without a response, and 504 a timeout.
            ("5xx", _) => codes.extend(500..=511),
            ("gateway-error", _) => codes.extend([502, 503, 504]),
            ("reset", _) => codes.push(502),
            ("retriable-4xx", _) => codes.push(409),
            (word, _) if ALWAYS_OR_NEVER.contains(&word) => {}
            (word, _) => {
                let known = "5xx, gateway-error, reset, retriable-4xx, and statuses such as 503";
                return Err(FieldError::about(
                    word,
                    format!("retries.retryOn: {word} is not known; known are {known}"),
                ));
            }
        }
    }
    codes.sort_unstable();
    codes.dedup();
    at_most("retries.retryOn", codes.len(), LIST_MAX)?;
    let pause = spec.backoff.map_or(Ok(Duration::ZERO), |text| duration("retries.backoff", &text))?;
    Ok(Retry { attempts: spec.attempts.min(RETRIES_MAX), codes, pause })
}

fn fault(spec: FaultSpec) -> Result<Fault, FieldError> {
    let share = |field, share: Option<Percent>| share.map_or(Ok(0), |share| share.share(field));
    let delay = |DelaySpec { fixed_delay, exponential_delay, percentage, percent }| {
        let Some(fixed) = fixed_delay.filter(|_| exponential_delay.is_none()) else {
            return Err(FieldError::about("delay", "fault.delay: use fixedDelay"));
        };
        let percentage = percentage.or(percent.map(|value| Percent { value }));
        Ok((duration("fault.delay.fixedDelay", &fixed)?, share("fault.delay.percentage", percentage)?))
    };
    let abort = |AbortSpec { http_status, grpc_status, percentage }| {
        let Some(status) = http_status.filter(|_| grpc_status.is_none()) else {
            let reason = "fault.abort: use httpStatus, from which gRPC clients get the corresponding status";
            return Err(FieldError::about("abort", reason));
        };
        checked("fault.abort.httpStatus", &status.to_string(), valid::response(status))?;
        Ok((status, share("fault.abort.percentage", percentage)?))
    };
    Ok(Fault { delay: spec.delay.map(delay).transpose()?, abort: spec.abort.map(abort).transpose()? })
}

fn cors(spec: CorsSpec, warnings: &mut Vec<FieldError>) -> Result<Cors, FieldError> {
    if spec.unmatched_preflights.is_some_and(|value| value != "IGNORE") {
        let reason = "corsPolicy.unmatchedPreflights has no effect: the application gets no preflight requests";
        warnings.push(FieldError::about("unmatchedPreflights", reason));
    }
    let origins =
        spec.allow_origin.into_iter().map(|exact| StringMatch { exact: Some(exact), ..StringMatch::default() });
    let origins: Vec<StringMatch> = origins.chain(spec.allow_origins).collect();
    at_most("corsPolicy.allowOrigins", origins.len(), LIST_MAX)?;
    let tokens = |field: &str, all: Vec<String>| {
        at_most(field, all.len(), LIST_MAX)?;
        all.into_iter().map(|one| checked(field, &one, valid::token(&one)).map(|()| one)).collect::<Result<_, _>>()
    };
    let max_age = spec.max_age.map(|text| duration("corsPolicy.maxAge", &text)).transpose()?.unwrap_or_default();
    Ok(Cors {
        origins: origins.into_iter().map(|origin| origin.read("corsPolicy.allowOrigins")).collect::<Result<_, _>>()?,
        credentials: spec.allow_credentials,
        methods: tokens("corsPolicy.allowMethods", spec.allow_methods)?,
        headers: tokens("corsPolicy.allowHeaders", spec.allow_headers)?,
        exposed: tokens("corsPolicy.exposeHeaders", spec.expose_headers)?,
        max_age: u32::try_from(max_age.as_secs()).unwrap_or(u32::MAX),
    })
}
