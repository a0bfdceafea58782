//! String patterns of rules, as in Istio: exact, prefix (`a*`), suffix (`*a`) or presence (`*`). Paths can also be
//! templates, with `{*}` for one segment and `{**}` for any number of them. No other character is special, so a dot
//! matches only a dot.
//!
//! A pattern that could never match is rejected when it is parsed: a `DENY` rule that never matches is worse than no
//! rule.

mod normalization;

use std::fmt;

use serde::{Deserialize, Serialize};

use crate::name::spiffe::SpiffeId;
use crate::name::{Label, NameError};
use crate::rules::path;

use normalization::{NORMALIZATIONS, is_plain};

/// Maximum length of a pattern, in bytes. Path patterns are the longest.
pub const PATTERN_BYTES_MAX: usize = 1_024;
/// The prefix of every SPIFFE ID.
const SCHEME: &str = "spiffe://";
/// The beginning of a template for the SPIFFE IDs of all trust domains.
const ANY_DOMAIN: &str = "spiffe://{*}/";

/// A pattern that matches strings.
#[derive(Clone, Debug, PartialEq, Eq, Hash, Serialize, Deserialize)]
pub enum Pattern {
    /// Exactly this string.
    Exact(String),
    /// Strings with this prefix.
    Prefix(String),
    /// Strings with this suffix.
    Suffix(String),
    /// Any non-empty string.
    Any,
    /// A template of paths or SPIFFE IDs, in which `{*}` matches one segment, and `{**}` any number of them.
    Template(String),
}

/// A pattern that is malformed or could never match.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub struct PatternError(String);

impl PatternError {
    /// Creates an error in which `why` follows the quoted text: "is not a port number".
    pub fn new(text: &str, why: impl fmt::Display) -> Self {
        Self(format!("{text:?} {why}"))
    }
}

impl From<NameError> for PatternError {
    fn from(error: NameError) -> Self {
        Self(error.to_string())
    }
}

impl Pattern {
    /// Reads a pattern of SPIFFE IDs in canonical form: `spiffe://us-east.acme.mesh/ns/shop/sa/*`,
    /// `*/ns/shop/sa/reviews`.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn of_principals(text: &str) -> Result<Self, PatternError> {
        if text.starts_with(ANY_DOMAIN) {
            return check_length(text).map(|()| Self::Template(text.to_owned()));
        }
        let allowed = |text: &str| text.bytes().all(|byte| is_of_label(byte) || b".:/".contains(&byte));
        let pattern = Self::read(text)?;
        match &pattern {
            Self::Exact(exact) => drop(exact.parse::<SpiffeId>()?),
            Self::Prefix(part) if !part.starts_with(SCHEME) => {
                return Err(PatternError::new(text, "does not begin with spiffe://, as all SPIFFE IDs do"));
            }
            Self::Prefix(part) | Self::Suffix(part) if !allowed(part) => {
                return Err(PatternError::new(text, "has a character that is in no SPIFFE ID: they are in lower case"));
            }
            _ => {}
        }
        Ok(pattern)
    }

    /// Returns the pattern of SPIFFE IDs that matches the same paths in every trust domain.
    #[must_use]
    pub fn in_every_domain(&self) -> Option<Self> {
        let (_, path) = self.text().strip_prefix(SCHEME)?.split_once('/')?;
        match self {
            Self::Exact(_) => Some(Self::Suffix(format!("/{path}"))),
            Self::Prefix(_) => Some(Self::Template(format!("{ANY_DOMAIN}{path}{{**}}"))),
            Self::Suffix(_) | Self::Any | Self::Template(_) => None,
        }
    }

    /// Reads a pattern of labels: namespaces and clusters.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn of_labels(text: &str) -> Result<Self, PatternError> {
        let pattern = Self::read(text)?;
        match &pattern {
            Self::Exact(exact) => drop(exact.parse::<Label>()?),
            Self::Prefix(part) | Self::Suffix(part) if !part.bytes().all(is_of_label) => {
                return Err(PatternError::new(text, "has a character that is in no RFC 1123 label"));
            }
            _ => {}
        }
        Ok(pattern)
    }

    /// Reads a pattern of methods, which are in upper case.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn of_methods(text: &str) -> Result<Self, PatternError> {
        let pattern = Self::read(text)?;
        let allowed = |byte: u8| byte.is_ascii_uppercase() || byte.is_ascii_digit() || b"-_".contains(&byte);
        match &pattern {
            Self::Exact(part) | Self::Prefix(part) | Self::Suffix(part) if !part.bytes().all(allowed) => {
                Err(PatternError::new(text, "is not a method: HTTP methods must be in upper case"))
            }
            _ => Ok(pattern),
        }
    }

    /// Reads a pattern of paths, which must be in the canonical form in which paths are compared
    /// ([`crate::rules::path`]).
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn of_paths(text: &str) -> Result<Self, PatternError> {
        if text.contains(['{', '}']) {
            return Self::parse_template(text);
        }
        let pattern = Self::read(text)?;
        let whole = match &pattern {
            Self::Exact(part) | Self::Prefix(part) => part.clone(),
            Self::Suffix(part) if part.starts_with('/') => part.clone(),
            Self::Suffix(part) => format!("/{part}"),
            Self::Any | Self::Template(_) => return Ok(pattern),
        };
        match path::canonical(&whole) {
            Ok(canonical) if canonical == whole => Ok(pattern),
            Ok(canonical) => Err(PatternError::new(
                text,
                format_args!("matches no path: their canonical form is as in {canonical:?}"),
            )),
            Err(error) => Err(PatternError::new(text, format_args!("matches no path: {error}"))),
        }
    }

    /// Reads a case-insensitive pattern of hosts. With a colon, it matches the port too.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn of_hosts(text: &str) -> Result<Self, PatternError> {
        Self::read(&text.to_ascii_lowercase())
    }

    /// Reads a pattern of arbitrary strings, such as header values and claims.
    ///
    /// # Errors
    /// [`PatternError`].
    pub fn of_texts(text: &str) -> Result<Self, PatternError> {
        Self::read(text)
    }

    /// Reads a template. `{**}` has to be its last operator, and each operator a whole segment.
    fn parse_template(text: &str) -> Result<Self, PatternError> {
        check_length(text)?;
        let is_valid = |segment: &str| ["{*}", "{**}"].contains(&segment) || !segment.contains(['{', '}', '*']);
        let after_rest = text.split_once("{**}").map_or("", |(_, after)| after);
        if !text.split('/').all(is_valid) || after_rest.contains('{') {
            let why = "is not a path template: {*} stands for a segment, and {**}, as the last operator, for any number of them";
            return Err(PatternError::new(text, why));
        }
        let example = text.replace("{**}", "x").replace("{*}", "x");
        match path::canonical(&example) {
            Ok(canonical) if canonical == example => Ok(Self::Template(text.to_owned())),
            _ => Err(PatternError::new(text, "matches no path: write it in its canonical form")),
        }
    }

    fn read(text: &str) -> Result<Self, PatternError> {
        check_length(text)?;
        let (pattern, rest) = match (text.strip_prefix('*'), text.strip_suffix('*')) {
            (Some(""), _) => return Ok(Self::Any),
            (Some(end), _) => (Self::Suffix(end.to_owned()), end),
            (None, Some(start)) => (Self::Prefix(start.to_owned()), start),
            (None, None) => (Self::Exact(text.to_owned()), text),
        };
        if rest.contains('*') {
            return Err(PatternError::new(text, "has a * that is neither its beginning nor its end, or both"));
        }
        Ok(pattern)
    }

    /// Whether the pattern matches `text`, byte for byte.
    #[must_use]
    pub fn matches(&self, text: &str) -> bool {
        match self {
            Self::Exact(exact) => text == exact,
            Self::Prefix(start) => text.starts_with(start.as_str()),
            Self::Suffix(end) => text.ends_with(end.as_str()),
            Self::Any => !text.is_empty(),
            Self::Template(template) => matches_template(template.as_bytes(), text.as_bytes()),
        }
    }

    /// Returns the pattern's text, without a leading or trailing `*`.
    pub(super) fn text(&self) -> &str {
        match self {
            Self::Exact(text) | Self::Prefix(text) | Self::Suffix(text) | Self::Template(text) => text,
            Self::Any => "",
        }
    }

    /// Whether the pattern matches the canonical `path`: in any interpretation if `in_one`, otherwise in all.
    pub(super) fn matches_path(&self, path: &str, in_one: bool) -> bool {
        let whole = self.matches(path);
        // The shortcut needs a plain pattern too: an application may treat a plain path as equal to a pattern that is
        // not plain.
        if whole == in_one || (is_plain(path) && is_plain(self.text())) {
            return whole;
        }
        let read = |normalization: &normalization::Normalization| match self {
            Self::Exact(exact) => normalization.normalize(path) == normalization.normalize(exact),
            Self::Prefix(start) => {
                let path = normalization.normalize(path);
                let start_read = normalization.normalize(start);
                let rest = path.strip_prefix(start_read.as_slice());
                // A segment whose parameters were stripped must match as a whole segment.
                rest.is_some_and(|rest| {
                    !normalization.strips_trailing_parameters(start) || matches!(rest, [] | [b'/', ..])
                })
            }
            Self::Suffix(end) => {
                let end = normalization.normalize(end);
                !end.is_empty() && normalization.normalize(path).ends_with(&end)
            }
            Self::Any => true,
            Self::Template(template) => {
                matches_template(&normalization.normalize(template), &normalization.normalize(path))
            }
        };
        if in_one { NORMALIZATIONS.iter().any(read) } else { NORMALIZATIONS.iter().all(read) }
    }
}

impl fmt::Display for Pattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(exact) | Self::Template(exact) => f.write_str(exact),
            Self::Prefix(start) => write!(f, "{start}*"),
            Self::Suffix(end) => write!(f, "*{end}"),
            Self::Any => f.write_str("*"),
        }
    }
}

fn check_length(text: &str) -> Result<(), PatternError> {
    if text.is_empty() {
        return Err(PatternError::new(text, "is empty: write * for any"));
    }
    if text.len() > PATTERN_BYTES_MAX {
        let start = text.chars().take(64).collect::<String>();
        return Err(PatternError::new(
            &start,
            format_args!("and more: {PATTERN_BYTES_MAX} bytes at most are possible"),
        ));
    }
    Ok(())
}

/// Whether a path matches a template. The part before `{**}` needs no backtracking, so each byte is examined once.
fn matches_template(mut template: &[u8], mut path: &[u8]) -> bool {
    loop {
        if let Some(end) = template.strip_prefix(b"{**}") {
            return path.ends_with(end);
        }
        if let Some(rest) = template.strip_prefix(b"{*}") {
            let segment = path.iter().take_while(|byte| **byte != b'/').count();
            if segment == 0 {
                return false;
            }
            template = rest;
            path = &path[segment..];
            continue;
        }
        match (template, path) {
            ([], []) => return true,
            ([expected, rest @ ..], [found, others @ ..]) if expected == found => {
                template = rest;
                path = others;
            }
            _ => return false,
        }
    }
}

fn is_of_label(byte: u8) -> bool {
    byte.is_ascii_lowercase() || byte.is_ascii_digit() || byte == b'-'
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patterns_round_trip_through_parse_and_display() {
        for text in
            ["spiffe://us-east.acme.mesh/ns/shop/sa/reviews", "spiffe://us-east.acme.mesh/ns/shop/*", "*/sa/a", "*"]
        {
            assert_eq!(Pattern::of_principals(text).expect(text).to_string(), text);
        }
        for text in ["/admin", "/admin/*", "*.jpg", "*/info", "/a%2Fb", "/a;v=1*", "/"] {
            assert_eq!(Pattern::of_paths(text).expect(text).to_string(), text);
        }
        for text in ["GET", "P*", "*", "VERSION-CONTROL"] {
            assert_eq!(Pattern::of_methods(text).expect(text).to_string(), text);
        }
        for text in ["shop", "shop-*", "*-prod"] {
            assert_eq!(Pattern::of_labels(text).expect(text).to_string(), text);
        }
    }

    #[test]
    fn path_template_wildcards_match_whole_segments() {
        for (template, fitting, other) in [
            ("/a/{*}", &["/a/b"][..], &["/a", "/a/", "/a/b/c", "/b/b"][..]),
            ("/a/{*}/c", &["/a/b/c"], &["/a/c", "/a//c", "/a/b/c/d"]),
            ("/a/{**}", &["/a/", "/a/b", "/a/b/c"], &["/a", "/ab"]),
            ("/{*}/b/{**}/d", &["/a/b/c/d", "/a/b/c/c/d", "/a/b//d"], &["/a/b/d", "/a/b/c/d/e", "/a/c/c/d"]),
        ] {
            let pattern = Pattern::of_paths(template).expect(template);
            assert_eq!(pattern.to_string(), template);
            for path in fitting {
                assert!(pattern.matches(path), "{template} {path}");
            }
            for path in other {
                assert!(!pattern.matches(path), "{template} {path}");
            }
        }
        for template in
            ["/a{*}", "/{*}b", "/{**}/{*}", "/{**}/{**}", "/{a}", "/{*", "/a/*/{*}", "a/{*}", "/../{*}", "/a//{*}"]
        {
            assert!(Pattern::of_paths(template).is_err(), "{template}");
        }
        let hidden = Pattern::of_paths("/admin/{*}/keys").expect("valid");
        assert!(hidden.matches_path("/admin;x/a/keys", true) && !hidden.matches_path("/admin;x/a/keys", false));
    }

    #[test]
    fn patterns_that_can_never_match_are_rejected() {
        for text in [
            "",
            "us-east.acme.mesh/ns/shop/sa/reviews",
            "us-east.acme.mesh/*",
            "spiffe://US-EAST.acme.mesh/ns/shop/sa/reviews",
            "spiffe://us-east.acme.mesh./ns/shop/sa/reviews",
            "spiffe://us-east.acme.mesh/ns/shop/sa/reviews/",
            "spiffe://us-east.acme.mesh/ns/Shop/*",
            "spiffe://us-east.acme.mesh/*/sa/reviews",
            "**",
            "*/sa/*",
            "*/sa/rev%69ews",
        ] {
            assert!(Pattern::of_principals(text).is_err(), "{text}");
        }
        for text in
            ["admin", "/a/../b", "/a//b", "//*", "/%61dmin", "/a%2fb", "/a%", "*/../b", "*..", "/a?b", "/a b", "/a*b"]
        {
            assert!(Pattern::of_paths(text).is_err(), "{text}");
        }
        assert!(Pattern::of_methods("get").is_err() && Pattern::of_labels("Shop").is_err());
        assert!(Pattern::of_paths(&format!("/{}", "a".repeat(PATTERN_BYTES_MAX))).is_err());
        let message = Pattern::of_paths("/a//b").map_err(|error| error.to_string());
        assert_eq!(message, Err("\"/a//b\" matches no path: their canonical form is as in \"/a/b\"".to_owned()));
        let message = Pattern::of_labels("Shop").map_err(|error| error.to_string()).expect_err("in upper case");
        assert_eq!(message.matches("Shop").count(), 1, "{message}");
    }
}
