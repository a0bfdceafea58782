//! Problems with the input, for the operator. The log, the metrics and the admin API show the same list.

use std::fmt;

use serde::Serialize;

use crate::object::ObjectKey;

/// The most problems kept; the rest are only counted. More than anyone reads, but few enough to send over the admin
/// API.
pub const PROBLEMS_MAX: usize = 1_000;
/// The most characters in a reason. Reasons quote the input, which may be a megabyte on one line.
const REASON_LEN_MAX: usize = 400;

/// The severity of a problem.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ProblemSeverity {
    /// The input was rejected. The previous state stays, or the part with the error is closed.
    Error,
    /// The input was accepted, but probably does not do what its author intends.
    Warning,
}

/// Machine-readable causes of problems, for status conditions and migration plans.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ProblemCause {
    /// No ReferenceGrant permits a route's backend in another namespace.
    BackendNotPermitted,
    /// A route's backend is not a port of a Service.
    InvalidBackend,
    /// A BackendTLSPolicy's CA certificate reference is not a ConfigMap.
    AuthorityKind,
    /// A ConfigMap of a BackendTLSPolicy is missing, or has no certificate.
    UnusableAuthority,
    /// An older BackendTLSPolicy has the same target.
    TlsPolicyConflict,
    /// The provider of a CUSTOM policy is not configured, so the requests that it matches are denied.
    MissingProvider,
    /// The instances of a ServiceEntry expect mutual TLS, and are called in plaintext.
    PlaintextEntry,
    /// The CustomResourceDefinition of a kind has disappeared.
    MissingDefinition,
    /// The object is in use, but a rule or listener of it serves nothing, because that cannot be served as written.
    Closed,
    /// The problem is about a Gateway, ListenerSet or GatewayClass, which have no [`ObjectKey`].
    GatewayField,
}

/// An error or warning, with its location.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
pub struct Problem {
    /// The file, relative to the manifest directory; `None` for the directory itself or the API server.
    pub file: Option<String>,
    /// The line in the file, counted from 1.
    pub line: Option<u32>,
    /// The object, if it could be identified.
    pub object: Option<ObjectKey>,
    /// The severity.
    pub severity: ProblemSeverity,
    /// The message: the problem and what to check.
    pub reason: String,
    /// The machine-readable cause, for problems that callers must distinguish. They cannot match on `reason`, which
    /// quotes the input and may be truncated.
    #[serde(skip)]
    pub cause: Option<ProblemCause>,
}

impl Problem {
    /// A problem of a whole file.
    pub(crate) fn of_file(file: &str, reason: &str) -> Self {
        Self { file: Some(file.to_owned()), ..Self::of_source(reason) }
    }

    /// A problem of the directory, or of the API server.
    pub(crate) fn of_source(reason: &str) -> Self {
        Self {
            file: None,
            line: None,
            object: None,
            severity: ProblemSeverity::Error,
            reason: printable(reason),
            cause: None,
        }
    }
}

impl fmt::Display for Problem {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (&self.file, self.line) {
            (Some(file), Some(line)) => write!(f, "{file}:{line}: ")?,
            (Some(file), None) => write!(f, "{file}: ")?,
            (None, _) => {}
        }
        match &self.object {
            Some(object) => write!(f, "{object}: {}", self.reason),
            None => f.write_str(&self.reason),
        }
    }
}

/// A bounded list of problems.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct Problems {
    pub(crate) list: Vec<Problem>,
    /// The number of problems beyond the limit.
    pub(crate) suppressed: usize,
}

impl Problems {
    /// Adds a problem, or only counts it if the list already has `limit` entries.
    pub(crate) fn push(&mut self, limit: usize, problem: Problem) {
        if self.list.len() < limit {
            self.list.push(problem);
        } else {
            self.suppressed += 1;
        }
    }

    /// Adds another list.
    pub(crate) fn extend(&mut self, limit: usize, other: &Self) {
        for problem in &other.list {
            self.push(limit, problem.clone());
        }
        self.suppressed += other.suppressed;
    }
}

/// Truncates a reason and replaces control characters, because it ends up in logs and terminals.
pub(crate) fn printable(reason: &str) -> String {
    let mut text: String = reason
        .chars()
        .take(REASON_LEN_MAX)
        .map(|c| if c.is_control() && c != '\n' { '\u{fffd}' } else { c })
        .map(|c| if c == '\n' { ' ' } else { c })
        .collect();
    if reason.chars().nth(REASON_LEN_MAX).is_some() {
        text.push('…');
    }
    text
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reasons_are_bounded_and_safe_to_print() {
        assert_eq!(printable("a\x1b[31mb\nc"), "a\u{fffd}[31mb c");
        assert_eq!(printable(&"x".repeat(10_000)).chars().count(), REASON_LEN_MAX + 1);
    }

    #[test]
    fn problem_is_displayed_as_file_line_and_reason() {
        let mut problem = Problem::of_file("shop.yaml", "it is broken");
        problem.line = Some(3);
        assert_eq!(problem.to_string(), "shop.yaml:3: it is broken");
    }
}
