//! Decides whether a gateway's configured declaration should replace the registry's current declaration.
//!
//! Declarations are not versioned, so a revert in git looks the same as a site that has missed a change. Each gateway
//! therefore records whether its own declaration was changed, applied or replaced.

use serde::{Deserialize, Serialize};

use super::Declaration;
use crate::registry::Registry;
use crate::registry::audit::{AuditEvent, AuditRecord};
use crate::registry::node::NodeId;
use crate::registry::restoration::Lineage;
use crate::value::time::UnixMillis;

/// The declaration in a gateway's configuration, and whether it has been applied.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct DeclarationHistory {
    /// The declaration; `None` if the configuration has none.
    pub configured: Option<Declaration>,
    fate: DeclarationState,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
enum DeclarationState {
    /// The declaration was already configured at the gateway's first start, so its age is unknown.
    Brought,
    /// An operator has changed the declaration, and it has not been applied since.
    Changed,
    /// The declaration was applied in this lineage at this time.
    Applied(Option<Lineage>, UnixMillis),
    /// A later declaration has replaced this declaration.
    Replaced,
}

impl DeclarationHistory {
    /// Builds the history at gateway startup, from the history `stored` at the previous start and the currently
    /// `configured` declaration.
    #[must_use]
    pub fn at_start(stored: Option<Self>, configured: Option<Declaration>) -> Self {
        match stored {
            Some(stored) if stored.configured == configured => stored,
            Some(_) => Self { configured, fate: DeclarationState::Changed },
            None => Self { configured, fate: DeclarationState::Brought },
        }
    }

    /// Returns the updated history if `registry` shows that the declaration has been applied or replaced; otherwise
    /// `None`.
    #[must_use]
    pub fn updated_from(&self, registry: &Registry) -> Option<Self> {
        let before = if let DeclarationState::Applied(_, since) = self.fate { Some(since) } else { None };
        let fate = if registry.declaration()? == self.configured.as_ref()? {
            let since = registry.declared_at().or(before);
            DeclarationState::Applied(registry.lineage().copied(), since.unwrap_or_default())
        } else if before.is_some() && !self.was_rolled_back_in(registry) {
            DeclarationState::Replaced
        } else {
            self.fate
        };
        (fate != self.fate).then(|| Self { fate, ..self.clone() })
    }

    /// Returns the history after a confirmed write of the declaration to `before`. Another gateway may replace the
    /// declaration before this one sees it in force.
    #[must_use]
    pub fn after_write_to(self, before: &Registry) -> Self {
        Self { fate: DeclarationState::Applied(before.lineage().copied(), before.time()), ..self }
    }

    /// Whether a takeover or a restore has rolled back to an earlier declaration. A missing audit record is no evidence
    /// of a rollback, because old records are dropped.
    fn was_rolled_back_in(&self, registry: &Registry) -> bool {
        matches!(self.fate, DeclarationState::Applied(lineage, since)
            if lineage != registry.lineage().copied() && last_declaration_record(registry).is_some_and(|record| record.at < since))
    }

    /// Whether gateway `own` has to apply its declaration to `registry`, which must be up to date.
    #[must_use]
    pub fn should_apply(&self, registry: &Registry, own: NodeId) -> bool {
        let node = registry.nodes().get(&own).filter(|node| registry.is_administrator(&node.cluster));
        let Some((node, configured)) = node.zip(self.configured.as_ref()) else { return false };
        let Some(in_force) = registry.declaration() else { return true };
        if in_force == configured {
            return registry.differs_from((&node.cluster, &node.gateway), configured) == Ok(true);
        }
        match self.fate {
            DeclarationState::Changed => true,
            DeclarationState::Replaced => false,
            DeclarationState::Applied(..) => self.was_rolled_back_in(registry),
            // Apply an initial declaration only if this cluster also made the last declaration: it was rebuilt or
            // upgraded with the new one.
            DeclarationState::Brought => {
                let is_oldest = registry.nodes().range(..own).all(|(_, older)| older.cluster != node.cluster);
                is_oldest
                    && last_declaration_record(registry).is_some_and(|last| last.origin == node.cluster)
                    && !revives_credential(configured, registry)
            }
        }
    }
}

pub(super) fn last_declaration_record(registry: &Registry) -> Option<&AuditRecord> {
    registry.audit().iter().rfind(|record| record.event == AuditEvent::Declared)
}

fn revives_credential(declaration: &Declaration, registry: &Registry) -> bool {
    let mut known = declaration.credentials.iter().flatten().filter_map(|one| registry.token(&one.fingerprint.id).ok());
    known.any(|token| token.revoked_at.is_none() && !token.is_active_credential())
}
