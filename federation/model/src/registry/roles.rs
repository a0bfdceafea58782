//! The role of each cluster: whether it keeps the root's key, votes, and exports services.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::audit::AuditEvent;
use super::node::NodeRecord;
use super::outcome::{Outcome, Refusal};
use super::token::{ClusterRole, Grant, Invitation};
use super::trust::{Custody, Trust};
use super::{Federation, Registry};
use crate::name::ClusterName;
use crate::service::ClusterTrust;
use crate::value::time::UnixMillis;

/// The default number of clusters that get the root's key. Each additional keeper increases the risk of key theft.
const KEEPERS_DEFAULT: usize = 3;
/// How long a new cluster that has not been dialed yet reserves its keeper slot. Load balancers take minutes to become
/// ready.
const KEEPER_RESERVATION_TTL: Duration = Duration::from_secs(600);

/// The role of each member, and of each fenced cluster.
pub type Roles = BTreeMap<ClusterName, ClusterRole>;

impl Registry {
    /// The recorded roles; `None` in a stored registry that still awaits [`Command::RecordRoles`](super::command::Command::RecordRoles).
    #[must_use]
    pub fn roles(&self) -> Option<&Roles> {
        self.federation()?.roles.as_ref()
    }

    /// Returns a cluster's effective role, which determines all its rights. A keeper list set by administrators
    /// overrides the recorded role. Pending promotions are ignored.
    #[must_use]
    pub fn role_of(&self, cluster: &ClusterName) -> ClusterRole {
        let recorded = match self.roles() {
            Some(roles) => roles.get(cluster).copied().unwrap_or(ClusterRole::Guest),
            None => self.unrecorded_role(cluster),
        };
        match self.trust().and_then(Trust::keepers) {
            Some(named) if named.contains(cluster) => ClusterRole::Keeper,
            Some(_) => recorded.without_root_key(),
            None => recorded,
        }
    }

    /// Whether a cluster has the role [`ClusterRole::Untrusted`].
    #[must_use]
    pub fn is_untrusted(&self, cluster: &ClusterName) -> bool {
        self.role_of(cluster) == ClusterRole::Untrusted
    }

    /// Returns the trust level that data planes apply to calls from `cluster`.
    #[must_use]
    pub fn trust_in(&self, cluster: &ClusterName) -> ClusterTrust {
        match self.is_untrusted(cluster) {
            false => ClusterTrust::Trusted,
            true if self.terms_of(cluster).is_named => ClusterTrust::Untrusted,
            true => ClusterTrust::SelfNamed,
        }
    }

    pub(super) fn check_trusted(&self, cluster: &ClusterName) -> Result<(), Refusal> {
        if self.is_untrusted(cluster) { Err(Refusal::Untrusted { cluster: cluster.clone() }) } else { Ok(()) }
    }

    /// The role that a guest gets once another cluster has dialed it.
    #[must_use]
    pub fn promised_role(&self, cluster: &ClusterName) -> Option<ClusterRole> {
        self.federation()?.promised_roles.get(cluster).copied()
    }

    /// The role that a cluster has, or is promised.
    pub(super) fn eventual_role(&self, cluster: &ClusterName) -> ClusterRole {
        self.promised_role(cluster).unwrap_or_else(|| self.role_of(cluster))
    }

    /// Whether a gateway of `cluster` can decrypt the signing root's key, or may import certificates that an offline
    /// root signed.
    pub(super) fn can_issue_certificates(&self, cluster: &ClusterName) -> bool {
        self.trust().is_some_and(|trust| match &trust.issuer().custody {
            Custody::Sealed { envelopes } => {
                envelopes.0.keys().any(|keeper| self.nodes.get(keeper).is_some_and(|node| node.cluster == *cluster))
            }
            Custody::Offline => self.is_administrator(cluster),
        })
    }

    /// The members with the role of a keeper.
    #[must_use]
    pub fn keeper_clusters(&self) -> BTreeSet<&ClusterName> {
        self.clusters().into_iter().filter(|cluster| self.role_of(cluster) == ClusterRole::Keeper).collect()
    }

    /// Returns the role for a new cluster whose token specifies no role. Keepers that valid tokens may still admit
    /// count towards [`KEEPERS_DEFAULT`].
    #[must_use]
    pub fn default_role(&self, invitation: &Invitation, now: UnixMillis) -> ClusterRole {
        let invited =
            self.tokens.values().filter(|token| token.is_usable(now)).filter_map(|token| match &token.grant {
                Grant::Join(open) if open.role == Some(ClusterRole::Keeper) => Some(open),
                _ => None,
            });
        let keeps = |node: &&NodeRecord| {
            let is_new = node.joined_at.saturating_add(KEEPER_RESERVATION_TTL) > now;
            ClusterRole::Keeper == if is_new { self.eventual_role(&node.cluster) } else { self.role_of(&node.cluster) }
        };
        let mut named: BTreeSet<_> = self.nodes.values().filter(keeps).map(|node| &node.cluster).collect();
        let mut unnamed = 0;
        for invitation in invited.chain([invitation]) {
            match &invitation.cluster {
                Some(cluster) => drop(named.insert(cluster)),
                None => unnamed += invitation.uses as usize,
            }
        }
        let is_decided = self.trust().and_then(Trust::keepers).is_some();
        if is_decided || named.len() + unnamed > KEEPERS_DEFAULT { ClusterRole::Voter } else { ClusterRole::Keeper }
    }

    /// Records the role of `cluster`, if the registry has roles. `None` removes the cluster's role and terms.
    pub(super) fn record_role(&mut self, cluster: &ClusterName, role: Option<ClusterRole>) {
        if role.is_none() {
            self.forget_terms(cluster);
        }
        let Some(Federation { roles: Some(roles), promised_roles, .. }) = self.federation_mut() else { return };
        promised_roles.remove(cluster);
        match role {
            Some(role) => roles.insert(cluster.clone(), role),
            None => roles.remove(cluster),
        };
    }

    /// Gives a new cluster the role that its token grants. For an existing member, the token must cover the member's
    /// role: the gateway gets that cluster's rights, and a token for a region lets it choose any cluster name.
    pub(super) fn admit_in_role(
        &mut self,
        cluster: &ClusterName,
        granted: Option<ClusterRole>,
        if_dialed: bool,
    ) -> Result<(), Refusal> {
        if !self.is_member(cluster) {
            let role = granted.unwrap_or(ClusterRole::Voter);
            self.record_role(cluster, Some(if if_dialed { ClusterRole::Guest } else { role }));
            if let Some(federation) = self.federation_mut().filter(|federation| if_dialed && federation.roles.is_some())
            {
                federation.promised_roles.insert(cluster.clone(), role);
            }
            return Ok(());
        }
        let present = self.eventual_role(cluster);
        let is_covered = granted.is_none_or(|granted| granted.includes(present));
        if is_covered { Ok(()) } else { Err(Refusal::TokenWrongRole { cluster: cluster.clone(), present }) }
    }

    /// Gives a cluster its promised role, but without the root's key if enough other clusters have become keepers
    /// meanwhile.
    pub(super) fn confirm_role(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        let promised = self.promised_role(cluster).filter(|_| self.is_member(cluster));
        let Some(promised) = promised else { return Ok(Outcome::Unchanged) };
        if !self.role_of(origin).may_vote() {
            return Err(Refusal::NotAdministrator { origin: origin.clone() });
        }
        let role = if self.keeper_clusters().len() < KEEPERS_DEFAULT { promised } else { promised.without_root_key() };
        self.record_role(cluster, Some(role));
        self.record_audit_event(
            at,
            origin,
            AuditEvent::RoleSet { cluster: cluster.clone(), role: self.role_of(cluster) },
        );
        Ok(Outcome::Changed)
    }

    pub(super) fn set_role(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        role: ClusterRole,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator_and_members(origin, &BTreeSet::from([cluster.clone()]))?;
        let recorded = self.roles().and_then(|roles| roles.get(cluster));
        if recorded == Some(&role) && self.role_of(cluster) == role && self.promised_role(cluster).is_none() {
            return Ok(Outcome::Unchanged);
        }
        if role != ClusterRole::Keeper && self.is_last_keeper(cluster) {
            return Err(Refusal::LastKeeper { cluster: cluster.clone() });
        }
        if role == ClusterRole::Untrusted {
            self.set_administrator(origin, cluster, false, at)?;
        }
        self.enable_roles();
        self.assign_role(cluster, role);
        self.restrict_credentials(cluster, role, true);
        if role == ClusterRole::Keeper
            && let Some(federation) = self.federation_mut()
        {
            federation.trust.add_keeper(cluster);
        }
        self.record_audit_event(at, origin, AuditEvent::RoleSet { cluster: cluster.clone(), role });
        Ok(Outcome::Changed)
    }

    /// Records a cluster's role, and removes its copy of the root key and its exports if the role does not allow them.
    pub(super) fn assign_role(&mut self, cluster: &ClusterName, role: ClusterRole) {
        self.record_role(cluster, Some(role));
        if role != ClusterRole::Keeper
            && let Some(federation) = self.federation_mut()
        {
            federation.trust.forget_cluster(cluster);
        }
        if matches!(role, ClusterRole::Witness | ClusterRole::Untrusted) {
            for service in self.exports_of(cluster).keys() {
                if !self.may_export(cluster, service) {
                    self.withdraw_export(cluster, service);
                }
            }
        }
    }

    pub(super) fn is_last_keeper(&self, cluster: &ClusterName) -> bool {
        self.keeper_clusters().into_iter().eq([cluster])
    }
}
