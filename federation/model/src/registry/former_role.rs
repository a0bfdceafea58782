//! Limits a cluster that joins again to its former role, unless its token states a role.
//!
//! The gateway that mints a token chooses the role, and the registry's leader refuses tokens whose default exceeds it.
//! [`Registry::apply`] does neither, because its results must be the same in all versions.

use super::Registry;
use super::audit::{AuditEvent, AuditRecord};
use super::outcome::Refusal;
use super::token::{ClusterRole, Grant, Invitation, Token};
use crate::name::ClusterName;

/// The role of a cluster before it left or was fenced.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FormerRole {
    /// The role. A fenced keeper counts as a voter, as when its fence is lifted.
    Known(ClusterRole),
    /// The registry drops the role of a cluster that leaves, and the audit log does not have it.
    Forgotten,
}

impl Invitation {
    /// Lowers this invitation's default role to `former`, and returns whether it was higher.
    pub fn limit_to(&mut self, former: ClusterRole) -> bool {
        if self.is_within(former) {
            return false;
        }
        self.role = Some(former);
        // Only a voter gains anything by a dial, and has a guest's rights until then.
        self.if_dialed &= former == ClusterRole::Voter;
        true
    }

    /// Whether `role` has all rights that a new cluster gets, including those of a guest until it is dialed.
    fn is_within(&self, role: ClusterRole) -> bool {
        role.includes(self.role.unwrap_or(ClusterRole::Voter)) && (!self.if_dialed || role.includes(ClusterRole::Guest))
    }
}

impl Registry {
    /// The former role of `cluster`; `None` for a member, for a new name, and in a registry without roles.
    #[must_use]
    pub fn former_role(&self, cluster: &ClusterName) -> Option<FormerRole> {
        if !self.departed.contains_key(cluster) || self.is_member(cluster) {
            return None;
        }
        let role = self.roles()?.get(cluster).copied().or_else(|| self.role_before_leaving(cluster));
        let role = role.map(|role| if self.was_fenced(cluster) { role.without_root_key() } else { role });
        Some(role.map_or(FormerRole::Forgotten, FormerRole::Known))
    }

    /// Returns the last role that the audit log has for the membership which `cluster` ended by leaving. A role that a
    /// token or a credential states has no record.
    fn role_before_leaving(&self, cluster: &ClusterName) -> Option<ClusterRole> {
        let is_leaving =
            |record: &&AuditRecord| matches!(&record.event, AuditEvent::Left { cluster: left } if left == cluster);
        let is_credential = |id| self.tokens.get(id).is_some_and(|token| token.credential().is_some());
        for record in self.audit.iter().rev().skip_while(|record| !is_leaving(record)).skip(1) {
            match &record.event {
                AuditEvent::RoleSet { cluster: subject, role } if subject == cluster => return Some(*role),
                AuditEvent::Founded if record.origin == *cluster => return Some(ClusterRole::Keeper),
                AuditEvent::Left { cluster: subject } | AuditEvent::Fenced { cluster: subject, .. }
                    if subject == cluster =>
                {
                    return None;
                }
                AuditEvent::TokenRedeemed { cluster: subject, token, .. }
                    if subject == cluster && is_credential(token) =>
                {
                    return None;
                }
                _ => {}
            }
        }
        None
    }

    /// Checks that the default role of `token` gives `cluster` no more than it had. Such a token names no cluster, or
    /// was minted before the cluster left.
    ///
    /// # Errors
    /// [`Refusal::NameDeclared`].
    pub fn check_former_role(&self, token: &Token, cluster: &ClusterName) -> Result<(), Refusal> {
        let Grant::Join(invitation) = &token.grant else { return Ok(()) };
        let has_default_role = invitation.if_dialed || invitation.role.is_none();
        let is_exceeded = match self.former_role(cluster) {
            None => false,
            Some(FormerRole::Forgotten) => has_default_role,
            Some(FormerRole::Known(former)) => {
                // The default for clusters that may be off looks like a stated role, and was limited only for a name.
                let may_be_default = invitation.may_be_off
                    && invitation.cluster.is_none()
                    && invitation.role == Some(ClusterRole::Guest);
                (has_default_role || may_be_default) && !invitation.is_within(former)
            }
        };
        if is_exceeded { Err(Refusal::NameDeclared { cluster: cluster.clone() }) } else { Ok(()) }
    }
}
