//! Merges a rule with one that it leads to, as Istio's `mergeHTTPRoute` does for delegates.

use isthmus_model::rules::http::{
    CONDITIONS_MAX, HeaderChange, MATCHES_MAX, Match, NameValueMatch, PathMatch, RouteRule,
};

/// Returns the rule for the requests that match both. `inner` has precedence in each setting. `None` if one of its
/// matches conflicts with all of `outer`.
pub(crate) fn merge_rules(outer: &RouteRule, inner: &RouteRule) -> Option<RouteRule> {
    let mut matches = Vec::new();
    for one in &inner.matches {
        let before = matches.len();
        matches.extend(outer.matches.iter().filter_map(|other| both(other, one)));
        if matches.len() == before || matches.len() > MATCHES_MAX {
            return None;
        }
    }
    let has_headers = [&inner.request_headers, &inner.response_headers] != [&HeaderChange::default(); 2];
    let headers = if has_headers { inner } else { outer };
    let rewriting = if inner.rewrite.is_some() || inner.host.is_some() { inner } else { outer };
    let retrying = if inner.retry.is_some() { inner } else { outer };
    Some(RouteRule {
        matches,
        request_headers: headers.request_headers.clone(),
        response_headers: headers.response_headers.clone(),
        rewrite: rewriting.rewrite.clone(),
        host: rewriting.host.clone(),
        timeout: inner.timeout.or(outer.timeout),
        attempt_timeout: retrying.attempt_timeout,
        retry: retrying.retry.clone(),
        cors: inner.cors.clone().or_else(|| outer.cors.clone()),
        mirrors: if inner.mirrors.is_empty() { &outer.mirrors } else { &inner.mirrors }.clone(),
        fault: inner.fault.clone().or_else(|| outer.fault.clone()),
        ..inner.clone()
    })
}

fn both(outer: &Match, inner: &Match) -> Option<Match> {
    let path = match (&outer.path, &inner.path) {
        (any, path) | (path, any) if any.is_any() || any == path => path,
        (PathMatch::Start(start), path @ (PathMatch::Start(text) | PathMatch::Exact(text)))
            if text.starts_with(start) =>
        {
            path
        }
        (
            outer @ PathMatch::StartInAnyCase(_),
            path @ (PathMatch::Start(text) | PathMatch::StartInAnyCase(text) | PathMatch::Exact(text)),
        ) if outer.matches(text) => path,
        _ => return None,
    };
    let all = |outer: &[NameValueMatch], inner: &[NameValueMatch]| {
        Some([outer, inner].concat()).filter(|conditions| conditions.len() <= CONDITIONS_MAX)
    };
    Some(Match {
        path: path.clone(),
        method: merge_value(outer.method.clone(), inner.method.clone()).ok()?,
        headers: all(&outer.headers, &inner.headers)?,
        query: all(&outer.query, &inner.query)?,
        without: all(&outer.without, &inner.without)?,
        port: merge_value(outer.port, inner.port).ok()?,
        callers: merge_value(outer.callers.clone(), inner.callers.clone()).ok()?,
    })
}

/// Two values that differ.
struct ValueConflict;

/// Returns the value that either match has.
fn merge_value<T: PartialEq>(outer: Option<T>, inner: Option<T>) -> Result<Option<T>, ValueConflict> {
    match (outer, inner) {
        (Some(outer), Some(inner)) if outer != inner => Err(ValueConflict),
        (outer, inner) => Ok(inner.or(outer)),
    }
}
