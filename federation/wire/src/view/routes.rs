//! Conversion of a service's routes, which its clients' data planes apply.

mod redirect;

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::rules::http::valid::{self, Invalid};
use isthmus_model::rules::http::{
    BACKENDS_MAX, BackendHeaders, CHANGES_MAX, CONDITIONS_MAX, Cors, DirectResponse, FaultInjection, HOSTNAMES_MAX,
    HeaderChange, HeaderField, HostError, HostPattern, LIMITS_MAX, LIST_MAX, MATCHES_MAX, MATCHES_PER_SERVICE_MAX,
    Match, NameValueMatch, PARENTS_MAX, PROCESSORS_MAX, PathMatch, PathRewrite, RateLimit, Retry, RouteAction,
    RouteBackend, RouteRule, ServiceRoute, ServiceRoutes, VIRTUAL_RULES_MAX,
};
use isthmus_model::rules::telemetry::is_operation_name;
use isthmus_model::rules::text::TextMatch;

use super::authorization::{authorizer, authorizer_of, network};
use super::processors::{processor, processor_of};
use crate::control::{self, http_match, http_rule, path_rewrite, text_match};
use crate::error::WireError;
use crate::field;

pub(super) fn encode(routes: &ServiceRoutes) -> Vec<control::HttpRoute> {
    let route = |route: &ServiceRoute| control::HttpRoute {
        ports: route.ports.iter().map(|port| u32::from(*port)).collect(),
        rules: route.rules.iter().map(encode_rule).collect(),
        for_connections: route.server_names.is_some(),
        server_names: route.server_names.iter().flat_map(|names| names.iter()).map(ToString::to_string).collect(),
        in_order: route.in_order,
    };
    routes.routes().iter().map(route).collect()
}

fn encode_rule(rule: &RouteRule) -> control::HttpRule {
    let timeout = rule.timeout.map_or(0, millis);
    control::HttpRule {
        name: rule.name.as_deref().unwrap_or_default().to_owned(),
        matches: rule.matches.iter().map(match_of).collect(),
        request_headers: change_of(&rule.request_headers),
        response_headers: change_of(&rule.response_headers),
        rewrite: rule.rewrite.as_ref().map(rewrite_of),
        action: Some(match &rule.action {
            RouteAction::Forward(backends) => http_rule::Action::Forward(control::HttpBackends {
                backends: backends.iter().map(encode_backend).collect(),
            }),
            RouteAction::Redirect(redirect) => http_rule::Action::Redirect(redirect::encode(redirect)),
            RouteAction::Respond(DirectResponse { status, body }) => {
                http_rule::Action::Respond(control::HttpResponse { status: (*status).into(), body: body.clone() })
            }
        }),
        timeout,
        host: rule.host.clone().unwrap_or_default(),
        attempt_timeout: rule.attempt_timeout.map_or(0, millis),
        retry: rule.retry.as_ref().map(|retry| control::HttpRetry {
            attempts: retry.attempts,
            codes: retry.codes.iter().map(|code| u32::from(*code)).collect(),
            grpc_codes: retry.grpc_codes.clone(),
            pause: millis(retry.pause),
        }),
        cors: rule.cors.as_ref().map(|cors| control::HttpCors {
            origins: cors.origins.iter().map(text_of).collect(),
            credentials: cors.credentials,
            methods: cors.methods.clone(),
            headers: cors.headers.clone(),
            exposed: cors.exposed.clone(),
            max_age: cors.max_age,
        }),
        mirrors: rule.mirrors.iter().map(encode_backend).collect(),
        fault: rule.fault.as_deref().map(|FaultInjection { delay, abort }| {
            let (delay, delayed) = delay.unwrap_or_default();
            let (status, aborted) = abort.unwrap_or_default();
            control::HttpFault { delay: millis(delay), delayed, status: status.into(), aborted }
        }),
        limits: rule.limits.iter().map(limit_of).collect(),
        authorizer: rule.authorizer.as_deref().map(authorizer_of),
        processors: rule.processors.iter().map(processor_of).collect(),
    }
}

fn limit_of(limit: &RateLimit) -> control::HttpLimit {
    control::HttpLimit {
        name: limit.name.clone(),
        of: Some(match_of(&limit.of)),
        networks: limit.networks.iter().map(ToString::to_string).collect(),
        per_headers: limit.per_headers.clone(),
        per_address: limit.per_address,
        requests: limit.requests,
        period: millis(limit.period),
        federated: limit.federated,
    }
}

pub(super) fn millis(duration: Duration) -> u64 {
    u64::try_from(duration.as_millis()).unwrap_or(u64::MAX)
}

fn text_of(text: &TextMatch) -> control::TextMatch {
    control::TextMatch {
        of: Some(match text {
            TextMatch::Exact(text) => text_match::Of::Exact(text.clone()),
            TextMatch::Regex(regex) => text_match::Of::Regex(regex.to_string()),
        }),
    }
}

fn match_of(condition: &Match) -> control::HttpMatch {
    control::HttpMatch {
        path: Some(match &condition.path {
            PathMatch::Exact(path) => http_match::Path::Exact(path.clone()),
            PathMatch::Prefix(path) => http_match::Path::Prefix(path.clone()),
            PathMatch::Start(path) | PathMatch::StartInAnyCase(path) => http_match::Path::Start(path.clone()),
            PathMatch::Regex(regex) => http_match::Path::Regex(regex.to_string()),
        }),
        start_in_any_case: if let PathMatch::StartInAnyCase(path) = &condition.path {
            path.clone()
        } else {
            String::new()
        },
        method: condition.method.clone().unwrap_or_default(),
        headers: condition.headers.iter().map(encode_condition).collect(),
        query: condition.query.iter().map(encode_condition).collect(),
        without: condition.without.iter().map(encode_condition).collect(),
        port: condition.port.map_or(0, u32::from),
    }
}

fn encode_condition(NameValueMatch { name, value }: &NameValueMatch) -> control::HttpCondition {
    let is_regex = matches!(value, TextMatch::Regex(_));
    control::HttpCondition { name: name.clone(), value: value.text().to_owned(), is_regex }
}

pub(super) fn encode_header_field(field: &HeaderField) -> control::HttpField {
    control::HttpField { name: field.name.clone(), value: field.value.clone() }
}

fn change_of(change: &HeaderChange) -> Option<control::HeaderChange> {
    (*change != HeaderChange::default()).then(|| control::HeaderChange {
        set: change.set.iter().map(encode_header_field).collect(),
        add: change.add.iter().map(encode_header_field).collect(),
        remove: change.remove.clone(),
        has_variables: change.has_variables,
    })
}

fn rewrite_of(rewrite: &PathRewrite) -> control::PathRewrite {
    control::PathRewrite {
        to: Some(match rewrite {
            PathRewrite::Full(path) => path_rewrite::To::Full(path.clone()),
            PathRewrite::Prefix(path) => path_rewrite::To::Prefix(path.clone()),
            PathRewrite::Replace(replacement) => path_rewrite::To::Replace(control::Replacement {
                finds: replacement.finds().to_owned(),
                text: replacement.text().to_owned(),
            }),
        }),
    }
}

fn encode_backend(backend: &RouteBackend) -> control::HttpBackend {
    let headers = backend.headers.as_deref();
    control::HttpBackend {
        service: backend.service.to_string(),
        external: backend.external.as_deref().unwrap_or_default().to_owned(),
        port: backend.port.into(),
        subset: backend.subset.as_ref().map(ToString::to_string).unwrap_or_default(),
        weight: backend.weight,
        request_headers: headers.and_then(|headers| change_of(&headers.request)),
        response_headers: headers.and_then(|headers| change_of(&headers.response)),
    }
}

/// Decodes routes, with the same validation as for manifests.
pub(super) fn decode(records: &[control::HttpRoute]) -> Result<ServiceRoutes, WireError> {
    // Each route has at least one match.
    field::count("services.routes", records.len(), MATCHES_PER_SERVICE_MAX)?;
    Ok(ServiceRoutes::new(records.iter().map(route).collect::<Result<_, _>>()?)?)
}

fn route(record: &control::HttpRoute) -> Result<ServiceRoute, WireError> {
    field::count("services.routes.ports", record.ports.len(), PARENTS_MAX)?;
    field::count("services.routes.rules", record.rules.len(), VIRTUAL_RULES_MAX)?;
    let ports = record.ports.iter().map(|port| valid_port("services.routes.ports", *port));
    let ports: BTreeSet<u16> = ports.collect::<Result<_, _>>()?;
    let rules: Arc<[RouteRule]> = record.rules.iter().map(decode_rule).collect::<Result<_, _>>()?;
    field::count("services.routes.server_names", record.server_names.len(), HOSTNAMES_MAX)?;
    let server_names = record.server_names.iter().map(|name| host("services.routes.server_names", name));
    let server_names: Arc<[HostPattern]> = server_names.collect::<Result<_, _>>()?;
    let server_names = record.for_connections.then_some(server_names);
    Ok(ServiceRoute {
        ports: ports.into_iter().collect(),
        rules,
        server_names,
        in_order: record.in_order,
        clients: None,
    })
}

pub(super) fn host(field: &'static str, text: &str) -> Result<HostPattern, WireError> {
    checked(field, text.parse().map_err(|_: HostError| Invalid::Host))
}

/// Adds the field's path to a validation error.
pub(super) fn checked<T>(field: &'static str, value: Result<T, Invalid>) -> Result<T, WireError> {
    value.map_err(|source| WireError::Route { field, source })
}

fn decode_rule(record: &control::HttpRule) -> Result<RouteRule, WireError> {
    if record.matches.is_empty() {
        return Err(WireError::Missing { field: "services.routes.rules.matches" });
    }
    field::count("services.routes.rules.matches", record.matches.len(), MATCHES_MAX)?;
    let timeout = timeout("services.routes.rules.timeout", record.timeout)?;
    let attempt_timeout = self::timeout("services.routes.rules.attempt_timeout", record.attempt_timeout)?;
    let host = Some(&record.host).filter(|host| !host.is_empty());
    if let Some(host) = host {
        checked("services.routes.rules.host", valid::authority(host))?;
    }
    let action = match &record.action {
        Some(http_rule::Action::Forward(to)) => {
            RouteAction::Forward(decode_backends("services.routes.rules.backends", &to.backends)?)
        }
        Some(http_rule::Action::Redirect(to)) => RouteAction::Redirect(redirect::decode(to)?),
        Some(http_rule::Action::Respond(response)) => RouteAction::Respond(respond(response)?),
        None => return Err(WireError::Missing { field: "services.routes.rules.action" }),
    };
    // An invalid name costs only the rule's series, and not the routes of the service.
    let name = Some(record.name.as_str()).filter(|name| !name.is_empty() && is_operation_name(name));
    Ok(RouteRule {
        name: name.map(Arc::from),
        matches: record.matches.iter().map(condition).collect::<Result<_, _>>()?,
        request_headers: change("services.routes.rules.request_headers", record.request_headers.as_ref())?,
        response_headers: change("services.routes.rules.response_headers", record.response_headers.as_ref())?,
        rewrite: record.rewrite.as_ref().map(|to| rewrite("services.routes.rules.rewrite", to)).transpose()?,
        host: host.cloned(),
        action,
        timeout,
        attempt_timeout,
        retry: record.retry.as_ref().map(retry).transpose()?,
        cors: record.cors.as_ref().map(cors).transpose()?.map(Arc::new),
        mirrors: decode_backends("services.routes.rules.mirrors", &record.mirrors)?,
        fault: record.fault.as_ref().map(decode_fault).transpose()?.map(Arc::new),
        limits: limits(&record.limits)?,
        authorizer: record.authorizer.as_ref().map(authorizer).transpose()?.map(Arc::new),
        processors: {
            field::count("services.routes.rules.processors", record.processors.len(), PROCESSORS_MAX)?;
            record.processors.iter().map(processor).collect::<Result<_, _>>()?
        },
        delegate: None,
    })
}

fn limits(records: &[control::HttpLimit]) -> Result<Arc<[RateLimit]>, WireError> {
    const LIMITS: &str = "services.routes.rules.limits";
    field::count(LIMITS, records.len(), LIMITS_MAX)?;
    let limit = |record: &control::HttpLimit| {
        field::count(LIMITS, record.networks.len().max(record.per_headers.len()), CONDITIONS_MAX)?;
        checked(LIMITS, valid::value(&record.name))?;
        Ok(RateLimit {
            name: record.name.clone(),
            of: condition(record.of.as_ref().ok_or(WireError::Missing { field: LIMITS })?)?,
            networks: record.networks.iter().map(|text| network(LIMITS, text)).collect::<Result<_, _>>()?,
            per_headers: record
                .per_headers
                .iter()
                .map(|name| checked(LIMITS, valid::header(name)))
                .collect::<Result<_, _>>()?,
            per_address: record.per_address,
            requests: record.requests,
            period: timeout(LIMITS, record.period)?.unwrap_or_default(),
            federated: record.federated,
        })
    };
    records.iter().map(limit).collect()
}

fn respond(record: &control::HttpResponse) -> Result<DirectResponse, WireError> {
    const RESPOND: &str = "services.routes.rules.respond";
    let status = field::port(RESPOND, record.status)?;
    checked(RESPOND, valid::response(status))?;
    checked(RESPOND, valid::body(&record.body))?;
    Ok(DirectResponse { status, body: record.body.clone() })
}

fn decode_fault(record: &control::HttpFault) -> Result<FaultInjection, WireError> {
    const FAULT: &str = "services.routes.rules.fault";
    for share in [record.delayed, record.aborted] {
        checked(FAULT, valid::weight(share))?;
    }
    let delay = timeout(FAULT, record.delay)?.map(|delay| (delay, record.delayed));
    let status = field::port(FAULT, record.status)?;
    if status != 0 {
        checked(FAULT, valid::response(status))?;
    }
    Ok(FaultInjection { delay, abort: (status != 0).then_some((status, record.aborted)) })
}

/// Decodes a timeout in milliseconds; `None` for 0.
fn timeout(field: &'static str, millis: u64) -> Result<Option<Duration>, WireError> {
    let timeout = Duration::from_millis(millis);
    checked(field, valid::timeout(timeout))?;
    Ok((!timeout.is_zero()).then_some(timeout))
}

fn retry(record: &control::HttpRetry) -> Result<Retry, WireError> {
    const CODES: &str = "services.routes.rules.retry.codes";
    field::count(CODES, record.codes.len().max(record.grpc_codes.len()), LIST_MAX)?;
    let code = |code: &u32| {
        let code = field::port(CODES, *code)?;
        checked(CODES, valid::failure(code)).map(|()| code)
    };
    checked("services.routes.rules.retry.attempts", valid::retries(record.attempts))?;
    Ok(Retry {
        attempts: record.attempts,
        codes: record.codes.iter().map(code).collect::<Result<_, _>>()?,
        grpc_codes: record.grpc_codes.clone(),
        pause: timeout("services.routes.rules.retry.pause", record.pause)?.unwrap_or_default(),
    })
}

fn cors(record: &control::HttpCors) -> Result<Cors, WireError> {
    const ORIGINS: &str = "services.routes.rules.cors.origins";
    field::count(ORIGINS, record.origins.len(), LIST_MAX)?;
    let tokens = |field: &'static str, all: &[String]| {
        field::count(field, all.len(), LIST_MAX)?;
        all.iter().map(|one| checked(field, valid::token(one)).map(|()| one.clone())).collect::<Result<_, WireError>>()
    };
    let origin = |record: &control::TextMatch| match &record.of {
        Some(text_match::Of::Exact(text)) => text_match(ORIGINS, text, false),
        Some(text_match::Of::Regex(text)) => text_match(ORIGINS, text, true),
        None => Err(WireError::Missing { field: ORIGINS }),
    };
    Ok(Cors {
        origins: record.origins.iter().map(origin).collect::<Result<_, _>>()?,
        credentials: record.credentials,
        methods: tokens("services.routes.rules.cors.methods", &record.methods)?,
        headers: tokens("services.routes.rules.cors.headers", &record.headers)?,
        exposed: tokens("services.routes.rules.cors.exposed", &record.exposed)?,
        max_age: record.max_age,
    })
}

fn text_match(field: &'static str, text: &str, is_regex: bool) -> Result<TextMatch, WireError> {
    checked(field, valid::value(text))?;
    if is_regex {
        checked(field, valid::regex(text)).map(TextMatch::Regex)
    } else {
        Ok(TextMatch::Exact(text.to_owned()))
    }
}

fn condition(record: &control::HttpMatch) -> Result<Match, WireError> {
    const PATH: &str = "services.routes.rules.matches.path";
    const HEADERS: &str = "services.routes.rules.matches.headers";
    const QUERY: &str = "services.routes.rules.matches.query";
    let path = match &record.path {
        _ if !record.start_in_any_case.is_empty() => {
            PathMatch::StartInAnyCase(valid_path(PATH, &record.start_in_any_case)?)
        }
        Some(http_match::Path::Exact(path)) => PathMatch::Exact(valid_path(PATH, path)?),
        Some(http_match::Path::Prefix(path)) => PathMatch::Prefix(valid_path(PATH, path)?),
        Some(http_match::Path::Start(path)) => PathMatch::Start(valid_path(PATH, path)?),
        Some(http_match::Path::Regex(regex)) => PathMatch::Regex(checked(PATH, valid::regex(regex))?),
        None => return Err(WireError::Missing { field: PATH }),
    };
    let method = Some(&record.method).filter(|method| !method.is_empty());
    if let Some(method) = method {
        checked("services.routes.rules.matches.method", valid::method(method))?;
    }
    let parameter = |name: &str| valid::parameter(name).map(|()| name.to_owned());
    Ok(Match {
        path,
        method: method.cloned(),
        headers: conditions(HEADERS, &record.headers, valid::condition)?,
        query: conditions(QUERY, &record.query, parameter)?,
        without: conditions(HEADERS, &record.without, valid::condition)?,
        port: Some(field::port("services.routes.rules.matches.port", record.port)?).filter(|port| *port != 0),
        callers: None,
    })
}

fn valid_path(field: &'static str, path: &str) -> Result<String, WireError> {
    checked(field, valid::path(path)).map(|()| path.to_owned())
}

fn valid_port(field: &'static str, port: u32) -> Result<u16, WireError> {
    let port = field::port(field, port)?;
    checked(field, valid::port(port)).map(|()| port)
}

fn conditions(
    field: &'static str,
    records: &[control::HttpCondition],
    name: impl Fn(&str) -> Result<String, Invalid>,
) -> Result<Vec<NameValueMatch>, WireError> {
    field::count(field, records.len(), CONDITIONS_MAX)?;
    let read = records.iter().map(|record| {
        let value = text_match(field, &record.value, record.is_regex)?;
        Ok(NameValueMatch { name: checked(field, name(&record.name))?, value })
    });
    read.collect()
}

pub(super) fn decode_header_fields(
    field: &'static str,
    records: &[control::HttpField],
) -> Result<Vec<HeaderField>, WireError> {
    let read = records.iter().map(|record| {
        checked(field, valid::value(&record.value))?;
        Ok(HeaderField { name: checked(field, valid::writable(&record.name))?, value: record.value.clone() })
    });
    read.collect()
}

fn change(field: &'static str, record: Option<&control::HeaderChange>) -> Result<HeaderChange, WireError> {
    let Some(record) = record else { return Ok(HeaderChange::default()) };
    field::count(field, record.set.len() + record.add.len() + record.remove.len(), CHANGES_MAX)?;
    let remove = record.remove.iter().map(|name| checked(field, valid::writable(name)));
    Ok(HeaderChange {
        set: decode_header_fields(field, &record.set)?,
        add: decode_header_fields(field, &record.add)?,
        remove: remove.collect::<Result<_, _>>()?,
        has_variables: record.has_variables,
    })
}

fn rewrite(field: &'static str, record: &control::PathRewrite) -> Result<PathRewrite, WireError> {
    match &record.to {
        Some(path_rewrite::To::Full(path)) => valid_path(field, path).map(PathRewrite::Full),
        Some(path_rewrite::To::Prefix(path)) => valid_path(field, path).map(PathRewrite::Prefix),
        Some(path_rewrite::To::Replace(control::Replacement { finds, text })) => {
            checked(field, valid::replacement(finds, text)).map(PathRewrite::Replace)
        }
        None => Err(WireError::Missing { field }),
    }
}

fn decode_backends(field: &'static str, records: &[control::HttpBackend]) -> Result<Vec<RouteBackend>, WireError> {
    field::count(field, records.len(), BACKENDS_MAX)?;
    records.iter().map(decode_backend).collect()
}

fn decode_backend(record: &control::HttpBackend) -> Result<RouteBackend, WireError> {
    checked("services.routes.rules.backends.weight", valid::weight(record.weight))?;
    Ok(RouteBackend {
        service: field::name("services.routes.rules.backends.service", &record.service)?,
        external: match record.external.as_str() {
            "" => None,
            text => Some(host("services.routes.rules.backends.external", text)?.to_string().into()),
        },
        port: field::port("services.routes.rules.backends.port", record.port)?,
        subset: match record.subset.as_str() {
            "" => None,
            subset => Some(field::name("services.routes.rules.backends.subset", subset)?),
        },
        weight: record.weight,
        headers: backend_headers(record)?.map(Arc::new),
    })
}

fn backend_headers(record: &control::HttpBackend) -> Result<Option<BackendHeaders>, WireError> {
    let headers = BackendHeaders {
        request: change("services.routes.rules.backends.request_headers", record.request_headers.as_ref())?,
        response: change("services.routes.rules.backends.response_headers", record.response_headers.as_ref())?,
    };
    Ok((headers != BackendHeaders::default()).then_some(headers))
}
