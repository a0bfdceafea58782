//! The age of a catalog, which the gateways of a cluster compare.

use serde::{Deserialize, Serialize};

use super::time::UnixMillis;

/// Whether a gateway has read its catalog from the source. The fresher value is the greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatalogFreshness {
    /// The catalog is a copy of this time, because the Kubernetes API has not answered since the gateway started.
    SavedAt(UnixMillis),
    /// The gateway has read the source since it started.
    #[default]
    Current,
}

impl CatalogFreshness {
    /// The time of the copy, if the catalog is one.
    #[must_use]
    pub fn saved_at(self) -> Option<UnixMillis> {
        match self {
            Self::SavedAt(at) => Some(at),
            Self::Current => None,
        }
    }

    /// Whether the catalog is a copy.
    #[must_use]
    pub fn is_saved(self) -> bool {
        self != Self::Current
    }
}
