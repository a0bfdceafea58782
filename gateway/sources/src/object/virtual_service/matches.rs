//! The matches of a VirtualService's rules.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_model::rules::http::valid::{self, Invalid};
use isthmus_model::rules::http::{CLAIMS, CONDITIONS_MAX, CallerSelector, Match, NameValueMatch, PathMatch};
use isthmus_model::rules::text::{TextMatch, escape};

use super::super::istio::StringMatch;
use super::super::{FieldError, label};
use super::manifest::MatchSpec;
use super::rule::{at_most, checked};

pub(super) fn read(spec: MatchSpec) -> Result<Match, FieldError> {
    let mut headers = named("match.headers", spec.headers, header)?;
    if let Some(authority) = spec.authority {
        headers.push(NameValueMatch { name: "host".to_owned(), value: authority_match(authority)? });
    }
    if let Some(scheme) = spec.scheme {
        headers.push(NameValueMatch { name: ":scheme".to_owned(), value: scheme.read("match.scheme")? });
    }
    let mut method = None;
    match spec.method.map(|method| method.read("match.method")).transpose()? {
        Some(TextMatch::Exact(usual)) if valid::method(&usual).is_ok() => method = Some(usual),
        other => headers.extend(other.map(|value| NameValueMatch { name: ":method".to_owned(), value })),
    }
    for (field, count) in [
        ("headers", headers.len()),
        ("withoutHeaders", spec.without_headers.len()),
        ("queryParams", spec.query_params.len()),
    ] {
        at_most(&format!("match.{field}"), count, CONDITIONS_MAX)?;
    }
    let parameter = |name: &str| valid::parameter(name).map(|()| name.to_owned());
    Ok(Match {
        path: spec.uri.map(|uri| path(uri, spec.ignore_uri_case)).transpose()?.unwrap_or(Match::default().path),
        method,
        headers,
        query: named("match.queryParams", spec.query_params, parameter)?,
        without: named("match.withoutHeaders", spec.without_headers, header)?,
        port: spec.port,
        callers: callers(spec.source_namespace, spec.source_labels)?,
    })
}

/// Returns the source workloads that a match applies to; `None` for all.
pub(super) fn callers(
    namespace: Option<String>,
    labels: BTreeMap<String, String>,
) -> Result<Option<Arc<CallerSelector>>, FieldError> {
    // In Istio, an empty namespace means unset.
    let namespace = namespace.filter(|namespace| !namespace.is_empty());
    let namespace = namespace.map(|namespace| label("match.sourceNamespace", &namespace)).transpose()?;
    let selects = namespace.is_some() || !labels.is_empty();
    Ok(selects.then(|| Arc::new(CallerSelector { namespace, labels, ..CallerSelector::default() })))
}

/// Validates the name of a header, a pseudo-header, or a claim, whose path is written `.a.b` or `[a][b]`.
fn header(name: &str) -> Result<String, Invalid> {
    match name.strip_prefix(CLAIMS).and_then(|path| path.strip_prefix('.')) {
        Some(path) => valid::condition(&format!("{CLAIMS}[{}]", path.replace('.', "]["))),
        None => valid::condition(if name == ":authority" { "host" } else { name }),
    }
}

fn named(
    field: &str,
    all: BTreeMap<String, StringMatch>,
    name: impl Fn(&str) -> Result<String, Invalid>,
) -> Result<Vec<NameValueMatch>, FieldError> {
    let condition = |(given, value): (String, StringMatch)| {
        Ok(NameValueMatch { name: checked(field, &given, name(&given))?, value: value.read(field)? })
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
        StringMatch { exact: Some(path), .. } => valid(path).map(PathMatch::Exact),
        StringMatch { prefix: Some(path), .. } if path.is_empty() || path == "/" => Ok(Match::default().path),
        StringMatch { prefix: Some(path), .. } if ignores_case => {
            // Also try upper case, the canonical form of percent-escapes. A prefix that is not a valid path falls back
            // to a regex.
            let start = [path.clone(), path.to_ascii_uppercase()].into_iter().find(|one| valid::path(one).is_ok());
            start.map_or_else(
                || regex(&format!("(?i:{}).*", escape(&path))),
                |start| Ok(PathMatch::StartInAnyCase(start)),
            )
        }
        StringMatch { prefix: Some(path), .. } => valid(path).map(PathMatch::Start),
        StringMatch { regex: Some(text), .. } => regex(&text),
        _ => Ok(Match::default().path),
    }
}
