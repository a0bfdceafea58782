//! Decides whether a gateway's declaration replaces the one in force.
//!
//! Declarations have no order of their own: a revert in git looks like a site that has missed a change. So a gateway
//! remembers what became of its own.

use serde::{Deserialize, Serialize};

use super::Declaration;
use crate::registry::Registry;
use crate::registry::audit::{Event, Record};
use crate::registry::node::NodeId;
use crate::registry::restoration::Lineage;
use crate::value::time::UnixMillis;

/// The declaration in a gateway's configuration, and its fate.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct History {
    /// The declaration; `None` if the configuration has none.
    pub configured: Option<Declaration>,
    fate: Fate,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum Fate {
    /// The gateway began with it, so its age is unknown.
    Brought,
    /// An operator has changed it, and it has not been in force since.
    Changed,
    /// It was in force in this lineage, from this time on.
    Applied(Option<Lineage>, UnixMillis),
}

impl History {
    /// The history of a gateway that starts with `configured`, and had `stored` at its last start.
    #[must_use]
    pub fn at_start(stored: Option<Self>, configured: Option<Declaration>) -> Self {
        match stored {
            Some(stored) if stored.configured == configured => stored,
            Some(_) => Self { configured, fate: Fate::Changed },
            None => Self { configured, fate: Fate::Brought },
        }
    }

    /// The next history, if `registry` shows that the declaration has come into force.
    #[must_use]
    pub fn seen_in(&self, registry: &Registry) -> Option<Self> {
        let lineage = registry.lineage().copied();
        let since = match (last_declared(registry), self.fate) {
            (Some(record), _) => record.at,
            (None, Fate::Applied(_, since)) => since,
            (None, _) => UnixMillis::default(),
        };
        let fate = Fate::Applied(lineage, since);
        (fate != self.fate && registry.declaration() == self.configured.as_ref()).then(|| Self { fate, ..self.clone() })
    }

    /// Whether gateway `own` has to apply its declaration to `registry`, which must be up to date.
    #[must_use]
    pub fn is_due(&self, registry: &Registry, own: NodeId) -> bool {
        let node = registry.nodes().get(&own).filter(|node| registry.is_administrator(&node.cluster));
        let Some((node, configured)) = node.zip(self.configured.as_ref()) else { return false };
        let Some(in_force) = registry.declaration() else { return true };
        if in_force == configured {
            return registry.differs_from((&node.cluster, &node.gateway), configured) == Ok(true);
        }
        let sets_course = |record: &&Record| {
            matches!(record.event, Event::Declared | Event::TakenOver { .. } | Event::Restored { .. })
        };
        let last = registry.audit().iter().rfind(sets_course);
        match self.fate {
            Fate::Changed => true,
            // A takeover or a restore may have gone back to an earlier one.
            Fate::Applied(lineage, since) => {
                lineage != registry.lineage().copied()
                    && last.is_some()
                    && last_declared(registry).map(|record| record.at).unwrap_or_default() < since
            }
            // The cluster was rebuilt or upgraded with it, or has kept it for a takeover.
            Fate::Brought => {
                let is_oldest = registry.nodes().range(..own).all(|(_, older)| older.cluster != node.cluster);
                is_oldest
                    && last.is_some_and(|last| last.origin == node.cluster)
                    && !revives_credential(configured, registry)
            }
        }
    }
}

fn last_declared(registry: &Registry) -> Option<&Record> {
    registry.audit().iter().rfind(|record| record.event == Event::Declared)
}

fn revives_credential(declaration: &Declaration, registry: &Registry) -> bool {
    let mut known = declaration.credentials.iter().flatten().filter_map(|one| registry.token(&one.fingerprint.id).ok());
    known.any(|token| token.revoked_at.is_none() && !token.is_open_credential())
}
