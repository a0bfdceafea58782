//! The filter `CORS`.

use isthmus_model::rules::http::{Cors, LIST_MAX, valid};
use isthmus_model::rules::text::TextMatch;

use super::super::FieldError;
use super::manifest::CorsSpec;
use super::{at_most, checked};

/// The default `maxAge` in seconds, as in the Gateway API.
const MAX_AGE_DEFAULT: u32 = 5;

pub(super) fn read(spec: CorsSpec) -> Result<Cors, FieldError> {
    at_most("cors.allowOrigins", spec.allow_origins.len(), LIST_MAX)?;
    let origins = spec.allow_origins.into_iter().map(origin).collect::<Result<_, _>>()?;
    Ok(Cors {
        origins,
        credentials: spec.allow_credentials.unwrap_or(false),
        methods: tokens("cors.allowMethods", spec.allow_methods)?,
        headers: tokens("cors.allowHeaders", spec.allow_headers)?,
        exposed: tokens("cors.exposeHeaders", spec.expose_headers)?,
        max_age: spec.max_age.unwrap_or(MAX_AGE_DEFAULT),
    })
}

fn tokens(field: &str, all: Vec<String>) -> Result<Vec<String>, FieldError> {
    at_most(field, all.len(), LIST_MAX)?;
    all.into_iter().map(|one| checked(field, &one, valid::token(&one)).map(|()| one)).collect()
}

/// Parses an origin: `https://www.example.com`, `https://*.example.com` for all subdomains, or `*` for all origins.
fn origin(text: String) -> Result<TextMatch, FieldError> {
    let wrong = || {
        let reason = format!("cors.allowOrigins: {text:?}: write https://www.example.com, https://*.example.com or *");
        FieldError::about(&text, reason)
    };
    if text == "*" {
        return Ok(TextMatch::Exact(text));
    }
    checked("cors.allowOrigins", &text, valid::value(&text))?;
    // Browsers write origins in lower case, and without default ports.
    let lower = text.to_ascii_lowercase();
    let (scheme, host) = lower.split_once("://").ok_or_else(wrong)?;
    let host = match scheme {
        "https" => host.strip_suffix(":443").unwrap_or(host),
        "http" => host.strip_suffix(":80").unwrap_or(host),
        _ => host,
    };
    let (is_wildcard, rest) = host.strip_prefix('*').map_or((false, host), |rest| (true, rest));
    let is_plain = |text: &str| {
        !text.is_empty() && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"+-.:".contains(&byte))
    };
    if !is_plain(scheme) || !(is_plain(rest) || is_wildcard && rest.is_empty()) {
        return Err(wrong());
    }
    if !is_wildcard {
        return Ok(TextMatch::Exact(format!("{scheme}://{host}")));
    }
    let escaped = |text: &str| text.replace('.', r"\.").replace('+', r"\+");
    let regex = format!("{}://.+{}", escaped(scheme), escaped(rest));
    checked("cors.allowOrigins", &text, valid::regex(&regex)).map(TextMatch::Regex)
}
