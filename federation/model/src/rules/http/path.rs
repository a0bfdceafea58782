//! Path matches and path rewrites.

use serde::{Deserialize, Serialize};

use crate::rules::path::{after_segments, strip_canonical_prefix};
use crate::rules::text::{Regex, Replacement};

/// A condition on the canonical path ([`crate::rules::path`]).
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathMatch {
    /// Exactly this path.
    Exact(String),
    /// A prefix of whole segments.
    Prefix(String),
    /// A plain string prefix, as in Istio.
    Start(String),
    /// A plain string prefix that ignores ASCII case: Istio's `ignoreUriCase`.
    StartInAnyCase(String),
    /// A regular expression that must match the whole path.
    Regex(Regex),
}

impl PathMatch {
    /// Whether every path matches.
    #[must_use]
    pub fn is_any(&self) -> bool {
        matches!(self, Self::Prefix(prefix) if prefix == "/")
    }

    /// Whether the canonical `path` matches.
    #[inline]
    #[must_use]
    pub fn matches(&self, path: &str) -> bool {
        match self {
            Self::Exact(exact) => path == exact,
            Self::Prefix(prefix) => after_prefix(prefix, path).is_some(),
            Self::Start(start) => path.starts_with(start.as_str()),
            Self::StartInAnyCase(start) => path.get(..start.len()).is_some_and(|own| own.eq_ignore_ascii_case(start)),
            Self::Regex(regex) => regex.matches(path),
        }
    }

    /// Returns the path or expression as it was written.
    #[must_use]
    pub fn text(&self) -> &str {
        match self {
            Self::Exact(path) | Self::Prefix(path) | Self::Start(path) | Self::StartInAnyCase(path) => path,
            Self::Regex(regex) => regex.text(),
        }
    }
}

/// Returns the rest of `path` after `prefix`, if the prefix matches whole segments.
fn after_prefix<'a>(prefix: &str, path: &'a str) -> Option<&'a str> {
    // A valid prefix has at most one trailing slash.
    let rest = path.strip_prefix(prefix.strip_suffix('/').unwrap_or(prefix))?;
    (rest.is_empty() || rest.starts_with('/')).then_some(rest)
}

/// A rewrite of the request's path.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum PathRewrite {
    /// Replaces the whole path.
    Full(String),
    /// Replaces the matched prefix and keeps the rest.
    Prefix(String),
    /// Replaces the matches of a regular expression.
    Replace(Replacement),
}

impl PathRewrite {
    /// Whether the path is short enough for this rewrite.
    #[must_use]
    pub fn accepts_path(&self, written: &str) -> bool {
        !matches!(self, Self::Replace(replacement) if !replacement.takes(written))
    }

    /// Rewrites a path whose canonical form satisfied `matched`. The unmatched part stays as it is `written`.
    #[must_use]
    pub fn apply(&self, matched: &PathMatch, written: &str) -> String {
        match (self, matched) {
            (Self::Full(full), _) => full.clone(),
            (Self::Replace(replacement), _) => {
                let path = replacement.apply(written);
                if path.starts_with('/') { path } else { format!("/{path}") }
            }
            (Self::Prefix(replacement), PathMatch::Prefix(prefix)) => {
                let rest = after_segments(prefix, written);
                let written = format!("{}{rest}", replacement.trim_end_matches('/'));
                if written.is_empty() { "/".to_owned() } else { written }
            }
            (Self::Prefix(replacement), PathMatch::Start(start) | PathMatch::StartInAnyCase(start)) => {
                let rest = strip_canonical_prefix(start, written);
                // Istio's users write `/` for `/old/` and for `/old` alike.
                format!("{replacement}{}", if replacement.ends_with('/') { rest.trim_start_matches('/') } else { rest })
            }
            // The whole path matched, so there is no rest to keep.
            (Self::Prefix(replacement), PathMatch::Exact(_) | PathMatch::Regex(_)) => replacement.clone(),
        }
    }
}
