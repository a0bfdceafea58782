//! Host name patterns of routes.

use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::name::Label;

/// An exact or wildcard host name.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub enum HostPattern {
    /// Exactly this name.
    Exact(String),
    /// Names that have one label or more before this one (`*.example.com`).
    Below(String),
}

/// An invalid host name.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0:?} is not a host name: use lower-case RFC 1123 labels joined by dots, with *. before them for all below")]
pub struct HostError(pub String);

impl FromStr for HostPattern {
    type Err = HostError;

    fn from_str(text: &str) -> Result<Self, HostError> {
        let (below, name) = text.strip_prefix("*.").map_or((false, text), |name| (true, name));
        let labels = name.split('.').all(|label| label.parse::<Label>().is_ok());
        // A name whose last label is a number would be read as an address (WHATWG URL, "ends in a number").
        let address = name.rsplit('.').next().is_some_and(|last| last.bytes().all(|byte| byte.is_ascii_digit()));
        if !labels || address || name.len() > 253 {
            return Err(HostError(text.to_owned()));
        }
        Ok(if below { Self::Below(name.to_owned()) } else { Self::Exact(name.to_owned()) })
    }
}

impl fmt::Display for HostPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exact(name) => f.write_str(name),
            Self::Below(name) => write!(f, "*.{name}"),
        }
    }
}

impl HostPattern {
    /// Returns the name, unless the pattern is a wildcard.
    #[must_use]
    pub fn exact_name(&self) -> Option<&str> {
        match self {
            Self::Exact(name) => Some(name),
            Self::Below(_) => None,
        }
    }

    /// Returns the specificity: exact names rank above wildcards, and longer names above shorter ones.
    #[must_use]
    pub fn specificity(&self) -> (bool, usize) {
        match self {
            Self::Exact(name) => (true, name.len()),
            Self::Below(name) => (false, name.len()),
        }
    }

    /// Returns the pattern itself, then the wildcards that include it, most specific first.
    pub fn covering_patterns(&self) -> impl Iterator<Item = Self> {
        let (Self::Exact(name) | Self::Below(name)) = self;
        let above = name.match_indices('.').map(|(dot, _)| Self::Below(name[dot + 1..].to_owned()));
        std::iter::once(self.clone()).chain(above)
    }

    /// Returns the intersection of the two patterns; `None` if it is empty.
    #[must_use]
    pub fn intersection(&self, other: &Self) -> Option<Self> {
        match (self, other) {
            (Self::Exact(name), _) => other.matches(name).then(|| self.clone()),
            (_, Self::Exact(name)) => self.matches(name).then(|| other.clone()),
            (Self::Below(name), Self::Below(above)) if name == above || other.matches(name) => Some(self.clone()),
            (_, Self::Below(name)) => self.matches(name).then(|| other.clone()),
        }
    }

    /// Whether `host`, in lower case and without a trailing dot, matches.
    #[must_use]
    pub fn matches(&self, host: &str) -> bool {
        match self {
            Self::Exact(name) => name == host,
            Self::Below(name) => {
                host.strip_suffix(name.as_str()).is_some_and(|rest| rest.len() > 1 && rest.ends_with('.'))
            }
        }
    }
}
