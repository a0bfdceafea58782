//! Declarations: the credentials, export rules, keepers and administrators that an administrator's configuration lists.
//!
//! Reapplying a declaration reverts any drift in the registry, and grants the declared rights to clusters that have
//! joined since.

mod history;

use std::collections::{BTreeMap, BTreeSet};

use serde::{Deserialize, Serialize};

use super::Registry;
use super::audit::AuditEvent;
use super::command::ExportScope;
use super::credential::Credential;
use super::outcome::{Outcome, Refusal};
use super::token::ClusterRole;
use crate::name::{ClusterName, Label};
use crate::value::time::UnixMillis;

pub use history::DeclarationHistory;

/// The desired state of the registry. Each list is exhaustive; a list that is `None` is managed by commands instead.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Declaration {
    /// The credentials that admit their clusters.
    pub credentials: Option<Vec<Credential>>,
    /// The clusters that may export, by scope. They need not be members yet.
    pub export_rules: Option<BTreeMap<ExportScope, BTreeSet<ClusterName>>>,
    /// The clusters that keep the root's key. If empty, the cluster roles determine the keepers.
    pub keepers: Option<BTreeSet<ClusterName>>,
    /// The clusters that administer the federation. The declaring cluster always stays an administrator.
    pub administrators: Option<BTreeSet<ClusterName>>,
}

/// A right that a declaration can give.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Right {
    /// To keep the root's key.
    Keeper,
    /// To administer the federation.
    Administrator,
}

/// The reason why a declaration does not give a member a right.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum WithholdReason {
    /// The cluster has joined again after a fence.
    #[error("it was fenced")]
    Fenced,
    /// The cluster has the role `untrusted`.
    #[error("it is untrusted")]
    Untrusted,
    /// The cluster joined with a credential that lacks the right. Its name alone must not grant the right.
    #[error("it joined with a credential that lacks this right")]
    Credential,
}

impl Registry {
    /// The declaration that was applied last.
    #[must_use]
    pub fn declaration(&self) -> Option<&Declaration> {
        self.federation()?.declaration.as_ref()
    }

    /// The time at which the declaration replaced another, if the audit log still has it.
    #[must_use]
    pub fn declared_at(&self) -> Option<UnixMillis> {
        history::last_declaration_record(self).map(|record| record.at)
    }

    /// Whether applying `declaration` would change anything.
    ///
    /// # Errors
    /// The refusal that applying `declaration` would return.
    pub fn differs_from(&self, declarer: (&ClusterName, &Label), declaration: &Declaration) -> Result<bool, Refusal> {
        Ok(self.clone().apply_declaration(declarer, declaration, self.now)? == Outcome::Changed)
    }

    /// Returns why a declaration cannot grant `right` to `cluster`; `None` if it can, or if the cluster already has the
    /// right.
    #[must_use]
    pub fn withhold_reason(&self, cluster: &ClusterName, right: Right) -> Option<WithholdReason> {
        let is_keeper = self.role_of(cluster) == ClusterRole::Keeper;
        let is_administrator = self.is_administrator(cluster);
        let includes = |is_keeper, is_administrator| if right == Right::Keeper { is_keeper } else { is_administrator };
        if includes(is_keeper, is_administrator) || !self.is_member(cluster) {
            return None;
        }
        if self.is_untrusted(cluster) {
            return Some(WithholdReason::Untrusted);
        }
        if self.was_fenced(cluster) {
            return Some(WithholdReason::Fenced);
        }
        let (role, terms) = self.admitting_credential(cluster)?;
        (!includes(role == ClusterRole::Keeper, terms.administrator)).then_some(WithholdReason::Credential)
    }

    /// Whether the declaration grants rights to this name and no member has it yet. A joining cluster may not choose
    /// such a name.
    pub(super) fn is_reserved(&self, cluster: &ClusterName) -> bool {
        let Some(Declaration { credentials, export_rules, keepers, administrators }) = self.declaration() else {
            return false;
        };
        let mut lists = export_rules.iter().flat_map(BTreeMap::values).chain(keepers).chain(administrators);
        let is_listed = lists.any(|list| list.contains(cluster));
        !self.is_member(cluster) && (is_listed || credentials.iter().flatten().any(|one| one.cluster == *cluster))
    }

    /// Applies all of a declaration, or nothing.
    pub(super) fn apply_declaration(
        &mut self,
        by @ (origin, _): (&ClusterName, &Label),
        declaration: &Declaration,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator(origin)?;
        let mut next = self.clone();
        let mut has_changed = self.declaration() != Some(declaration);
        if has_changed {
            next.enable_roles();
            next.federation_mut().ok_or(Refusal::NotFounded)?.declaration = Some(declaration.clone());
            next.record_audit_event(at, origin, AuditEvent::Declared);
        }
        let Declaration { credentials, export_rules, keepers, administrators } = declaration;
        if let Some(named) = administrators {
            has_changed |= next.declare_administrators(origin, named, at);
        }
        if let Some(credentials) = credentials {
            has_changed |= next.declare_credentials(by, credentials, at)?;
        }
        if let Some(rules) = export_rules {
            has_changed |= next.replace_export_rules(origin, rules, at);
        }
        if let Some(named) = keepers {
            let eligible = next.eligible_members(named, Right::Keeper);
            if named.is_empty() || !eligible.is_empty() {
                has_changed |= next.set_keepers(origin, &eligible, at)? == Outcome::Changed;
            }
        }
        *self = next;
        Ok(if has_changed { Outcome::Changed } else { Outcome::Unchanged })
    }

    /// The members among `named` that have `right`, or can get it.
    fn eligible_members(&self, named: &BTreeSet<ClusterName>, right: Right) -> BTreeSet<ClusterName> {
        let is_eligible =
            |cluster: &&ClusterName| self.is_member(cluster) && self.withhold_reason(cluster, right).is_none();
        named.iter().filter(is_eligible).cloned().collect()
    }

    /// Sets the administrators to the eligible `named` clusters, and returns whether they changed. `origin` always
    /// stays an administrator, because all listed clusters may be lost after a takeover.
    fn declare_administrators(&mut self, origin: &ClusterName, named: &BTreeSet<ClusterName>, at: UnixMillis) -> bool {
        let mut wanted = self.eligible_members(named, Right::Administrator);
        wanted.insert(origin.clone());
        let present = self.federation().map(|federation| federation.administrators.clone()).unwrap_or_default();
        for cluster in wanted.symmetric_difference(&present) {
            self.record_administrator(origin, cluster, wanted.contains(cluster), at);
        }
        wanted != present
    }
}
