//! The age of a catalog, which the gateways of a cluster compare.

use std::cmp::Ordering;
use std::time::Duration;

use serde::{Deserialize, Serialize};

use super::time::UnixMillis;

/// How much newer a file must be to outrank the catalog of a running gateway. Gateways notice a silent API server up to
/// 70 s apart, and the running one also has the Secrets.
const SAVED_LEAD_MIN: Duration = Duration::from_secs(90);

/// Whether a gateway reads its catalog from the source. The fresher value is the greater.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CatalogFreshness {
    /// The catalog is a copy of this time, because the Kubernetes API has not answered since the gateway started.
    SavedAt(UnixMillis),
    /// The gateway has read the Kubernetes API, and lost it at this time.
    DisconnectedAt(UnixMillis),
    /// The gateway follows the source.
    #[default]
    Current,
}

impl CatalogFreshness {
    /// The time after which the catalog lacks the source's changes, unless it is current.
    #[must_use]
    pub fn frozen_at(self) -> Option<UnixMillis> {
        match self {
            Self::SavedAt(at) | Self::DisconnectedAt(at) => Some(at),
            Self::Current => None,
        }
    }

    /// Whether the catalog is a copy.
    #[must_use]
    pub fn is_saved(self) -> bool {
        matches!(self, Self::SavedAt(_))
    }

    /// Whether the catalog follows the source.
    #[must_use]
    pub fn is_current(self) -> bool {
        self == Self::Current
    }

    fn sort_key(self) -> (bool, Option<UnixMillis>, bool) {
        let lead = if self.is_saved() { Duration::ZERO } else { SAVED_LEAD_MIN };
        (self.is_current(), self.frozen_at().map(|at| at.saturating_add(lead)), !self.is_saved())
    }
}

impl Ord for CatalogFreshness {
    fn cmp(&self, other: &Self) -> Ordering {
        self.sort_key().cmp(&other.sort_key())
    }
}

impl PartialOrd for CatalogFreshness {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}
