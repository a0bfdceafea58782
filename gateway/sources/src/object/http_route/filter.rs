//! The filters of rules and backends.

use std::collections::BTreeSet;
use std::sync::Arc;

use isthmus_model::name::Label;
use isthmus_model::rules::http::{
    BACKENDS_MAX, BackendHeaders, CHANGES_MAX, HeaderChange, HeaderField, PathRewrite, Redirect, RouteAction,
    RouteBackend, RouteRule, Scheme, WEIGHT_MAX, valid,
};

use super::super::FieldError;
use super::manifest::{Fraction, MirrorSpec, Modifier, NamedValue, PathModifier, RedirectSpec, RouteFilterSpec};
use super::{at_most, checked, cors, external_auth, read_backend};

/// Applies filters to a rule.
pub(super) fn apply(
    filters: Vec<RouteFilterSpec>,
    namespace: &Label,
    rule: &mut RouteRule,
    warnings: &mut Vec<FieldError>,
) -> Result<(), FieldError> {
    let kinds = check_unique_types(&filters)?;
    for filter in filters {
        match filter {
            RouteFilterSpec::RequestHeaderModifier { request_header_modifier: spec } => {
                rule.request_headers = change(spec, "filters.requestHeaderModifier")?;
            }
            RouteFilterSpec::ResponseHeaderModifier { response_header_modifier: spec } => {
                rule.response_headers = change(spec, "filters.responseHeaderModifier")?;
            }
            RouteFilterSpec::RequestRedirect { request_redirect: spec } => {
                if matches!(&rule.action, RouteAction::Forward(backends) if !backends.is_empty()) {
                    return Err(FieldError::about("RequestRedirect", "a rule that redirects has no backendRefs"));
                }
                rule.action = RouteAction::Redirect(redirect(spec)?);
            }
            RouteFilterSpec::UrlRewrite { url_rewrite: spec } => {
                if let Some(host) = &spec.hostname {
                    checked("urlRewrite.hostname", host, valid::host(host))?;
                }
                rule.host = spec.hostname;
                rule.rewrite = spec.path.map(rewritten).transpose()?;
            }
            RouteFilterSpec::RequestMirror { request_mirror: spec } => {
                rule.mirrors.push(read_mirror(spec, namespace, warnings)?)
            }
            RouteFilterSpec::Cors { cors: spec } => rule.cors = Some(Arc::new(cors::read(spec)?)),
            RouteFilterSpec::ExternalAuth { external_auth: spec } => {
                rule.authorizer = Some(Arc::new(external_auth::read(spec, namespace, warnings)?));
            }
        }
    }
    at_most("filters.requestMirror", rule.mirrors.len(), BACKENDS_MAX)?;
    if let Some(other) = ["URLRewrite", "RequestMirror"].iter().find(|other| kinds.contains(*other))
        && kinds.contains("RequestRedirect")
    {
        let reason =
            format!("{other}: a rule that redirects sends requests nowhere: remove this filter, or RequestRedirect");
        return Err(FieldError::about(*other, reason));
    }
    Ok(())
}

/// Returns the filter types. Each may occur only once, except `RequestMirror`.
fn check_unique_types(filters: &[RouteFilterSpec]) -> Result<BTreeSet<&'static str>, FieldError> {
    let mut kinds = BTreeSet::new();
    match filters.iter().map(RouteFilterSpec::name).find(|kind| !kinds.insert(*kind) && *kind != "RequestMirror") {
        Some(twice) => Err(FieldError::about(twice, format!("filters: {twice} is there twice"))),
        None => Ok(kinds),
    }
}

/// Returns the header changes that a backend's filters make.
pub(super) fn read_backend_filters(filters: Vec<RouteFilterSpec>) -> Result<Option<BackendHeaders>, FieldError> {
    check_unique_types(&filters)?;
    let mut headers = BackendHeaders::default();
    for filter in filters {
        match filter {
            RouteFilterSpec::RequestHeaderModifier { request_header_modifier: spec } => {
                headers.request = change(spec, "backendRefs.filters.requestHeaderModifier")?;
            }
            RouteFilterSpec::ResponseHeaderModifier { response_header_modifier: spec } => {
                headers.response = change(spec, "backendRefs.filters.responseHeaderModifier")?;
            }
            other => {
                let other = other.name();
                let reason = format!(
                    "backendRefs.filters.type: {other}: use it in the rule's filters; a backend can change headers only"
                );
                return Err(FieldError::about(other, reason));
            }
        }
    }
    Ok((headers != BackendHeaders::default()).then_some(headers))
}

/// Reads a mirror backend. Its weight is the share of requests that are mirrored.
fn read_mirror(
    spec: MirrorSpec,
    namespace: &Label,
    warnings: &mut Vec<FieldError>,
) -> Result<RouteBackend, FieldError> {
    let MirrorSpec { backend_ref, percent, fraction } = spec;
    if backend_ref.weight.is_some() || !backend_ref.filters.is_empty() {
        let reason = "requestMirror.backendRef has neither weight nor filters: use requestMirror.percent";
        return Err(FieldError::about("requestMirror", reason));
    }
    let (part, whole) = match (percent, fraction) {
        (None, None) => (1, 1),
        (Some(percent), None) => (percent, 100),
        (None, Some(Fraction { numerator, denominator })) => (numerator, denominator.unwrap_or(100)),
        (Some(_), Some(_)) => {
            return Err(FieldError::about("fraction", "requestMirror: use either percent or fraction"));
        }
    };
    let share =
        (u64::from(part) * u64::from(WEIGHT_MAX)).checked_div(whole.into()).and_then(|share| u32::try_from(share).ok());
    let Some(share) = share.filter(|_| part <= whole) else {
        return Err(FieldError::about(
            "requestMirror",
            format!("requestMirror: {part} of {whole} is not a valid share: use 0 to 100 percent"),
        ));
    };
    Ok(read_backend(backend_ref, namespace, share, "it gets no copies of requests", warnings))
}

/// Reads a header to set or add.
fn read_header(spec: NamedValue, field: &str) -> Result<HeaderField, FieldError> {
    let NamedValue { r#type, name, value } = spec;
    if r#type.is_some() {
        return Err(FieldError::about(&name, format!("{field}: {name:?} is written as it is: it has no type")));
    }
    let valued = valid::value(&value);
    valued.map_err(|error| FieldError::about(&name, format!("{field}: the value of {name:?}: {error}")))?;
    Ok(HeaderField { name: checked(field, &name, valid::writable(&name))?, value })
}

fn change(spec: Modifier, field: &str) -> Result<HeaderChange, FieldError> {
    at_most(field, spec.set.len() + spec.add.len() + spec.remove.len(), CHANGES_MAX)?;
    let fields = |all: Vec<NamedValue>| all.into_iter().map(|one| read_header(one, field)).collect::<Result<_, _>>();
    let remove = spec.remove.iter().map(|name| checked(field, name, valid::writable(name)));
    let remove = remove.collect::<Result<_, _>>()?;
    Ok(HeaderChange { set: fields(spec.set)?, add: fields(spec.add)?, remove, has_variables: false })
}

fn redirect(spec: RedirectSpec) -> Result<Redirect, FieldError> {
    let scheme = match spec.scheme.as_deref() {
        None => None,
        Some("http") => Some(Scheme::Http),
        Some("https") => Some(Scheme::Https),
        Some(other) => {
            return Err(FieldError::about(other, format!("requestRedirect.scheme: {other:?}: use http or https")));
        }
    };
    if let Some(host) = &spec.hostname {
        checked("requestRedirect.hostname", host, valid::host(host))?;
    }
    let status = spec.status_code.unwrap_or(302);
    checked("requestRedirect.statusCode", &status.to_string(), valid::status(status))?;
    let path = spec.path.map(rewritten).transpose()?;
    Ok(Redirect {
        scheme,
        host: spec.hostname,
        port: spec.port.filter(|port| *port > 0),
        derived_port: Default::default(),
        path,
        status,
    })
}

fn rewritten(spec: PathModifier) -> Result<PathRewrite, FieldError> {
    let valid = |path: String| checked("path", &path, valid::path(&path)).map(|()| path);
    match (spec.r#type.as_str(), spec.replace_full_path, spec.replace_prefix_match) {
        ("ReplaceFullPath", Some(path), None) => Ok(PathRewrite::Full(valid(path)?)),
        ("ReplacePrefixMatch", None, Some(path)) if path.is_empty() => Ok(PathRewrite::Prefix("/".to_owned())),
        ("ReplacePrefixMatch", None, Some(path)) => Ok(PathRewrite::Prefix(valid(path)?)),
        (other, ..) => {
            let reason =
                "path.type: use ReplaceFullPath with replaceFullPath, or ReplacePrefixMatch with replacePrefixMatch";
            Err(FieldError::about(other, reason))
        }
    }
}
