//! The rules of a VirtualService.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::{Label, NamespacedName};
use isthmus_model::rules::http::valid::{self, Invalid};
use isthmus_model::rules::http::{
    BACKENDS_MAX, BackendHeaders, CALLED_PORT, Cors, DirectResponse, FaultInjection, HeaderChange, HeaderField,
    LIST_MAX, MATCHES_MAX, PathRewrite, RETRIES_MAX, Redirect, RedirectPort, Retry, RouteAction, RouteBackend,
    RouteRule, Scheme, WEIGHT_MAX,
};

use super::super::istio::{Percent, StringMatch, duration, service_of};
use super::super::{FieldError, label};
use super::manifest::{
    AbortSpec, CorsSpec, DelaySpec, DelegateSpec, DestinationSpec, FaultSpec, HttpRule, MatchSpec, RedirectSpec,
    RegexRewriteSpec, RetrySpec, RewriteSpec, Weighted,
};
use super::{MESH, matches};

/// The `retryOn` conditions that need no rule: failures that are always retried on another endpoint, and conditions on
/// headers of Envoy's.
const ALWAYS_OR_NEVER: [&str; 7] = [
    "connect-failure",
    "refused-stream",
    "reset-before-request",
    "http3-post-connect-failure",
    "envoy-ratelimited",
    // The status codes are listed beside these.
    "retriable-status-codes",
    "retriable-headers",
];
/// The gRPC statuses in `retryOn`, with their numbers.
const GRPC_CODES: [(&str, u8); 5] =
    [("cancelled", 1), ("deadline-exceeded", 4), ("resource-exhausted", 8), ("internal", 13), ("unavailable", 14)];
/// The rest of Istio's default for `retryOn` (`core/route/retry/retry.go`).
const RETRY_ON_DEFAULT: &str = "unavailable,cancelled";

/// Converts a validation error into an error that names the field and its value.
pub(super) fn checked<T>(field: &str, text: &str, value: Result<T, Invalid>) -> Result<T, FieldError> {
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
    pub(super) fn of(named: Option<&[String]>, outside: &[&String]) -> Result<Self, FieldError> {
        let Some(named) = named.filter(|named| !named.is_empty()) else {
            return Ok(Self { in_mesh: true, outside: true });
        };
        // A gateway can be written with its namespace in one place, and without it in the other.
        let is_named = |gateway: &&String| named.iter().any(|one| one.rsplit('/').next() == gateway.rsplit('/').next());
        if outside.iter().any(&is_named) && !outside.iter().all(&is_named) {
            let reason = "match.gateways names only some of the gateways: write a VirtualService for each gateway";
            return Err(FieldError::about("gateways", reason));
        }
        // A delegate has no gateways but those of the VirtualService that names it.
        let outside =
            outside.iter().any(is_named) || (outside.is_empty() && named.iter().any(|gateway| gateway != MESH));
        Ok(Self { in_mesh: named.iter().any(|gateway| gateway == MESH), outside })
    }
}

/// Reads a rule. `outside` are the VirtualService's gateways. Also returns the clients that each match applies to.
pub(super) fn read(
    mut spec: HttpRule,
    outside: &[&String],
    namespace: &Label,
    warnings: &mut Vec<FieldError>,
) -> Result<(RouteRule, Vec<Clients>), FieldError> {
    let delegate = spec.delegate.take().map(|to| delegate(to, &spec, namespace)).transpose()?;
    at_most("match", spec.matches.len(), MATCHES_MAX)?;
    if spec.matches.is_empty() {
        spec.matches.push(MatchSpec::default());
    }
    let clients = spec.matches.iter().map(|one| Clients::of(one.gateways.as_deref(), outside));
    let clients = clients.collect::<Result<Vec<_>, _>>()?;
    let matches = spec.matches.into_iter().map(matches::read).collect::<Result<Vec<_>, _>>()?;
    let mut action = match (spec.redirect, spec.direct_response) {
        (Some(redirect), _) => RouteAction::Redirect(self::redirect(redirect)?),
        (None, Some(response)) => {
            let body = response.body.map(|body| body.string).unwrap_or_default();
            checked("directResponse.status", &response.status.to_string(), valid::response(response.status))?;
            checked("directResponse.body", "body", valid::body(&body))?;
            RouteAction::Respond(DirectResponse { status: response.status, body })
        }
        (None, None) => RouteAction::Forward(forward(spec.route, namespace)?),
    };
    let mut headers = spec.headers;
    let authority = headers.take_host();
    let (request_headers, response_headers) = headers.read()?;
    if let RouteAction::Forward(backends) = &mut action {
        let own = backends.iter_mut().filter_map(|backend| backend.headers.as_mut());
        own.for_each(|own| yield_to(&request_headers, &mut Arc::make_mut(own).request));
    }
    let share = spec.mirror_percentage.or(spec.mirror_percent.map(|value| Percent { value }));
    let first = spec.mirror.map(|destination| (destination, share));
    let mirrors = first.into_iter().chain(spec.mirrors.into_iter().map(|spec| (spec.destination, spec.percentage)));
    let mirrors = mirrors.map(|(destination, share)| {
        let weight = share.map_or(Ok(WEIGHT_MAX), |share| share.share("mirrors.percentage"))?;
        read_backend(destination, namespace, weight)
    });
    let mirrors = mirrors.collect::<Result<Vec<_>, _>>()?;
    at_most("mirrors", mirrors.len(), BACKENDS_MAX)?;
    let (rewrite, host) = rewrite(spec.rewrite)?;
    if let Some(host) = &authority {
        checked("headers.request.set.host", host, valid::authority(host))?;
    }
    let limit = |field, text: Option<String>| text.map(|text| duration(field, &text)).transpose();
    let retries = spec.retries.as_ref().filter(|retries| retries.attempts > 0);
    let attempt = retries.and_then(|retries| retries.per_try_timeout.clone());
    let rule = RouteRule {
        request_headers,
        response_headers,
        rewrite,
        host: host.or(authority),
        timeout: limit("timeout", spec.timeout)?.filter(|timeout| !timeout.is_zero()),
        attempt_timeout: limit("retries.perTryTimeout", attempt)?.filter(|timeout| !timeout.is_zero()),
        retry: spec.retries.map(|retries| retry(retries, warnings)).transpose()?,
        cors: spec.cors_policy.map(|spec| cors(spec, warnings)).transpose()?.map(Arc::new),
        mirrors,
        fault: spec.fault.map(read_fault).transpose()?.map(Arc::new),
        delegate,
        ..RouteRule::new(matches, action)
    };
    Ok((rule, clients))
}

fn delegate(to: DelegateSpec, rule: &HttpRule, own: &Label) -> Result<Arc<NamespacedName>, FieldError> {
    if !rule.route.is_empty() || rule.redirect.is_some() || rule.direct_response.is_some() {
        return Err(FieldError::about(
            "delegate",
            "delegate: the rule cannot have route, redirect or directResponse too",
        ));
    }
    let namespace = to.namespace.map(|namespace| label("delegate.namespace", &namespace)).transpose()?;
    Ok(Arc::new(NamespacedName { namespace: namespace.unwrap_or_else(|| own.clone()), name: to.name }))
}

/// Removes the changes of a destination that its rule overrides. Envoy applies the rule's last, and a data plane first.
fn yield_to(of_rule: &HeaderChange, own: &mut HeaderChange) {
    let writes = |fields: &[HeaderField], name: &String| fields.iter().any(|field| field.name == *name);
    let stays = |field: &HeaderField| !writes(&of_rule.set, &field.name) && !of_rule.remove.contains(&field.name);
    own.set.retain(stays);
    own.add.retain(stays);
    own.remove.retain(|name| !writes(&of_rule.set, name));
}

pub(super) fn forward(route: Vec<Weighted>, namespace: &Label) -> Result<Vec<RouteBackend>, FieldError> {
    at_most("route", route.len(), BACKENDS_MAX)?;
    let is_only = route.len() == 1;
    let backends = route.into_iter().map(|Weighted { destination, weight, headers }| {
        // A single destination gets all requests, whatever its weight is.
        let weight = if is_only { 1 } else { weight.unwrap_or_default() };
        checked("route.weight", &weight.to_string(), valid::weight(weight))?;
        let (request, response) = headers.read()?;
        let headers = BackendHeaders { request, response };
        let headers = (headers != BackendHeaders::default()).then(|| Arc::new(headers));
        Ok(RouteBackend { headers, ..read_backend(destination, namespace, weight)? })
    });
    backends.collect()
}

/// Returns the backend for a destination: a Service, or an external host.
fn read_backend(spec: DestinationSpec, namespace: &Label, weight: u32) -> Result<RouteBackend, FieldError> {
    let DestinationSpec { host, subset, port } = spec;
    let port = port.map_or(CALLED_PORT, |port| port.number);
    let backend = match (service_of(&host, namespace), host.to_ascii_lowercase().parse()) {
        (Some(service), _) => RouteBackend::new(service, port, weight),
        (None, Ok(host)) => RouteBackend::external(&host, namespace, port, weight),
        (None, Err(error)) => return Err(FieldError::about(host, format!("destination.host: {error}"))),
    };
    Ok(RouteBackend { subset: subset.map(|subset| label("destination.subset", &subset)).transpose()?, ..backend })
}

fn redirect(spec: RedirectSpec) -> Result<Redirect, FieldError> {
    let RedirectSpec { uri, authority, port, derive_port, scheme, redirect_code } = spec;
    let derived_port = match derive_port.as_deref() {
        Some("FROM_REQUEST_PORT") => RedirectPort::Listener,
        None | Some("FROM_PROTOCOL_DEFAULT") if authority.is_some() => RedirectPort::Scheme,
        None | Some("FROM_PROTOCOL_DEFAULT") => RedirectPort::Host,
        Some(other) => {
            let reason = format!("redirect.derivePort: {other:?}: use FROM_PROTOCOL_DEFAULT or FROM_REQUEST_PORT");
            return Err(FieldError::about(other, reason));
        }
    };
    let scheme = match scheme.as_deref() {
        None => None,
        Some("http") => Some(Scheme::Http),
        Some("https") => Some(Scheme::Https),
        Some(other) => return Err(FieldError::about(other, format!("redirect.scheme: {other:?}: use http or https"))),
    };
    let authority =
        authority.as_ref().map(|text| checked("redirect.authority", text, valid::authority(text))).transpose()?;
    let port = port.filter(|port| *port > 0).or(authority.and_then(|(_, port)| port));
    let host = authority.map(|(host, _)| host.to_owned());
    if let Some(uri) = &uri {
        checked("redirect.uri", uri, valid::path(uri))?;
    }
    let status = redirect_code.unwrap_or(301);
    checked("redirect.redirectCode", &status.to_string(), valid::status(status))?;
    Ok(Redirect { scheme, host, port, derived_port, path: uri.map(PathRewrite::Full), status })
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
        checked("rewrite.authority", host, valid::authority(host))?;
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
    let mut codes = Vec::<u16>::new();
    let mut grpc_codes = Vec::new();
    let words = spec.retry_on.filter(|words| !words.is_empty()).unwrap_or_else(|| RETRY_ON_DEFAULT.to_owned());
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
            (word, _) if GRPC_CODES.iter().any(|(name, _)| *name == word) => {
                grpc_codes.extend(GRPC_CODES.iter().filter(|(name, _)| *name == word).map(|(_, code)| *code));
            }
            (word, _) if ALWAYS_OR_NEVER.contains(&word) => {}
            (word, _) => {
                let known = "5xx, gateway-error, reset, retriable-4xx, and statuses such as 503 or unavailable";
                return Err(FieldError::about(
                    word,
                    format!("retries.retryOn: {word} is not known; known are {known}"),
                ));
            }
        }
    }
    codes.sort_unstable();
    codes.dedup();
    grpc_codes.sort_unstable();
    grpc_codes.dedup();
    at_most("retries.retryOn", codes.len(), LIST_MAX)?;
    let pause = spec.backoff.map_or(Ok(Duration::ZERO), |text| duration("retries.backoff", &text))?;
    Ok(Retry { attempts: spec.attempts.min(RETRIES_MAX), codes, grpc_codes, pause })
}

fn read_fault(spec: FaultSpec) -> Result<FaultInjection, FieldError> {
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
    Ok(FaultInjection { delay: spec.delay.map(delay).transpose()?, abort: spec.abort.map(abort).transpose()? })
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
