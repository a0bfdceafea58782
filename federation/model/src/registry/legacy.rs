//! The forms that stored registries, log entries and backups may have, and their conversion.
//!
//! Every replica must get the same state from the same entries, however old they are. So these rules never change.

use std::collections::BTreeSet;

use super::Registry;
use super::audit::AuditEvent;
use super::command::{CarriedChange, Command};
use super::node::NodeId;
use super::outcome::Outcome;
use super::terms::MembershipTerms;
use super::token::ClusterRole::{self, Untrusted};
use super::token::{Grant, Token};
use super::trust::{Custody, ENVELOPES_MAX, Trust};
use crate::name::{ClusterName, ServiceName};
use crate::value::time::UnixMillis;

// Registries without roles

impl Registry {
    /// Whether gateways of `cluster` may vote. Until roles are recorded, no cluster gains a vote.
    #[must_use]
    pub fn may_vote(&self, cluster: &ClusterName, voting: &BTreeSet<&ClusterName>) -> bool {
        self.role_of(cluster).may_vote() && (self.roles().is_some() || voting.contains(cluster))
    }

    /// Returns the members that must stay among the `voting` clusters. Until roles are recorded, a vote that a cluster
    /// lost, as while its gateway is replaced, would never return.
    #[must_use]
    pub fn required_voting_clusters(&self, voting: &BTreeSet<&ClusterName>) -> BTreeSet<&ClusterName> {
        let members = self.nodes.values().map(|node| &node.cluster);
        members.filter(|cluster| self.roles().is_none() && voting.contains(cluster)).collect()
    }

    /// Returns the gateways to seal a root's key to until roles are recorded: the voters, or those of the named keepers.
    /// The last release chooses the same, and would undo any other choice.
    pub(super) fn keepers_without_roles(&self, voters: &BTreeSet<NodeId>) -> BTreeSet<NodeId> {
        let named = self.trust().and_then(Trust::keepers);
        let allowed = self.members().filter(|(_, node)| named.is_none_or(|named| named.contains(&node.cluster)));
        let (voting, others): (Vec<NodeId>, Vec<NodeId>) =
            allowed.map(|(id, _)| *id).partition(|id| voters.contains(id));
        let others = others.into_iter().filter(|_| named.is_some());
        voting.into_iter().chain(others).take(ENVELOPES_MAX).collect()
    }

    pub(super) fn unrecorded_role(&self, cluster: &ClusterName) -> ClusterRole {
        if self.can_issue_certificates(cluster) { ClusterRole::Keeper } else { ClusterRole::Voter }
    }

    /// Whether an entry may seal a root's key to a cluster that is no keeper yet.
    pub(super) fn seals_to_any_member(&self) -> bool {
        self.roles().is_none() && self.trust().and_then(Trust::keepers).is_none()
    }

    /// Records each cluster's effective role, if there are no roles yet.
    pub(super) fn enable_roles(&mut self) {
        if self.roles().is_none() {
            let fenced = self.departed.values().flat_map(|gone| gone.nodes.values());
            let all = self.nodes.values().chain(fenced);
            let roles = all.map(|node| (node.cluster.clone(), self.role_of(&node.cluster))).collect();
            if let Some(federation) = self.federation_mut() {
                federation.roles = Some(roles);
            }
        }
    }

    /// Records roles that widen no right. Without roles, a cluster that neither votes nor keeps the root's key never
    /// gets to, so it becomes a guest. So do the clusters that open tokens will admit.
    pub(super) fn record_roles(
        &mut self,
        origin: &ClusterName,
        voting: &BTreeSet<ClusterName>,
        at: UnixMillis,
    ) -> Outcome {
        if self.roles().is_some() {
            return Outcome::Unchanged;
        }
        self.enable_roles();

        // Under an offline root, every administrator counts as a keeper, although it has no key. One keeper must stay.
        let is_offline = self.trust().is_some_and(|trust| trust.issuer().custody == Custody::Offline);
        let demotes_keepers = is_offline && self.keeper_clusters().into_iter().any(|keeper| voting.contains(keeper));
        for (cluster, role) in self.roles().cloned().unwrap_or_default() {
            if !voting.contains(&cluster) && (role == ClusterRole::Voter || demotes_keepers) {
                self.record_role(&cluster, Some(ClusterRole::Guest));
                self.record_audit_event(at, origin, AuditEvent::RoleSet { cluster, role: ClusterRole::Guest });
            }
        }

        for (id, mut token) in self.tokens.clone() {
            if let Grant::Join(invitation) = &mut token.grant
                && invitation.role.is_none()
                && invitation.cluster.as_ref().is_none_or(|cluster| !self.is_member(cluster))
            {
                invitation.role = Some(ClusterRole::Guest);
                self.tokens.insert(id, token);
            }
        }
        Outcome::Changed
    }
}

// Registries without signatures

impl Registry {
    /// Assigns a virtual address. The clusters' quotas apply only to signed entries.
    pub(super) fn assign_address(&mut self, origin: &ClusterName, name: &ServiceName) {
        if self.requires_signatures() {
            self.vips.assign_to(origin, name);
        } else {
            self.vips.assign(name);
        }
    }
}

// Registries without terms

impl Command {
    /// Whether the registry has terms from this command on.
    pub(super) fn begins_terms(&self) -> bool {
        match self {
            Self::SetTerms { .. }
            | Self::SkipGuests { .. }
            | Self::Readmit { .. }
            | Self::DenyRetired
            | Self::RemoveGateways { .. } => true,
            Self::MintToken { grant: Grant::Join(invitation), .. } => {
                invitation.binds_region || invitation.may_be_off || invitation.role == Some(Untrusted)
            }
            Self::SetRole { role, .. } => *role == Untrusted,
            Self::Declare { declaration, .. } => {
                declaration.credentials.iter().flatten().any(|one| one.role == Untrusted)
            }
            Self::Merge { changes } => changes.iter().any(|change| {
                matches!(
                    change,
                    CarriedChange::Terms(..)
                        | CarriedChange::Removal(_)
                        | CarriedChange::Demotion(_, Untrusted)
                        | CarriedChange::Gateway(.., Untrusted)
                )
            }),
            Self::SetExport { export, .. } => export.export_to().is_some(),
            _ => false,
        }
    }
}

impl Registry {
    /// Whether other clusters' tokens have admitted `cluster`, and all of them state its name.
    pub(super) fn is_named_by_tokens(&self, cluster: &ClusterName) -> bool {
        let admitted = |token: &&Token| token.minted_by != *cluster && self.has_admitted(token, cluster);
        let names: Vec<bool> = self.tokens.values().filter(admitted).map(|token| token.is_of(cluster)).collect();
        !names.is_empty() && !names.contains(&false)
    }

    /// Initializes the members' terms from the join tokens that are still on record, unless the registry already has
    /// terms.
    pub(super) fn enable_terms(&mut self) {
        if self.terms().is_some() {
            return;
        }
        let of = |cluster: &ClusterName| MembershipTerms {
            is_named: self.is_named_by_tokens(cluster),
            ..MembershipTerms::default()
        };
        let all = self.nodes.values().map(|node| (node.cluster.clone(), of(&node.cluster))).collect();
        if let Some(federation) = self.federation_mut() {
            federation.terms = Some(all);
        }
    }
}
