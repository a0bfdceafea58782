//! The clusters that may call the instances of an export.

use std::collections::BTreeSet;
use std::fmt;
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use crate::name::{ClusterName, NameError};

/// Maximum number of entries of an [`ExportTo`]. Each call from another cluster is compared with them.
pub const EXPORT_TO_MAX: usize = 256;

/// The trust level of a calling cluster, which determines the patterns that can allow its calls.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum ClusterTrust {
    /// Any matching pattern allows the cluster.
    #[default]
    Trusted,
    /// Only the cluster's exact name, or a non-empty prefix of it, allows the cluster.
    Untrusted,
    /// Only the exact name allows the cluster: it is untrusted, and may have chosen its name to match a prefix.
    SelfNamed,
}

impl ClusterTrust {
    /// Whether the pattern `prefix*` allows `cluster` at this trust level.
    #[must_use]
    pub fn accepts_prefix(self, cluster: &ClusterName, prefix: &str) -> bool {
        cluster.as_str().starts_with(prefix)
            && (self == Self::Trusted || (self == Self::Untrusted && !prefix.is_empty()))
    }
}

/// A cluster's name, or a prefix such as `shop-*`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(try_from = "String")]
pub struct ClusterPattern(String);

impl ClusterPattern {
    /// The pattern as it was written.
    #[must_use]
    pub fn as_str(&self) -> &str {
        &self.0
    }

    /// Whether the pattern is a prefix, and `name` begins with it.
    #[must_use]
    pub fn is_prefix_of(&self, name: &str) -> bool {
        self.0.strip_suffix('*').is_some_and(|prefix| name.starts_with(prefix))
    }
}

impl FromStr for ClusterPattern {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        let example = text.strip_suffix('*').map_or_else(|| text.to_owned(), |prefix| format!("{prefix}x"));
        example.parse::<ClusterName>().map(|_| Self(text.to_owned()))
    }
}

impl TryFrom<String> for ClusterPattern {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl fmt::Display for ClusterPattern {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// The other clusters that may call an export. Empty if none may.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ExportTo(pub BTreeSet<ClusterPattern>);

impl ExportTo {
    /// Whether the remote `cluster` may call an export with this `list`. Without a list, all trusted clusters may.
    #[must_use]
    pub fn allows_cluster(list: Option<&Self>, cluster: &ClusterName, trust: ClusterTrust) -> bool {
        let matches = |ClusterPattern(text): &ClusterPattern| match text.strip_suffix('*') {
            Some(prefix) => trust.accepts_prefix(cluster, prefix),
            None => text == cluster.as_str(),
        };
        list.map_or(trust == ClusterTrust::Trusted, |list| list.0.iter().any(matches))
    }

    /// The approximate serialized size, in bytes.
    pub(super) fn estimated_size(&self) -> usize {
        self.0.iter().map(|pattern| pattern.0.len() + 3).sum()
    }
}
