//! Plans a three-way merge after a takeover, from a rejoining gateway's registry, the new registry, and their common
//! state at the takeover.

use std::collections::BTreeSet;
use std::ops::RangeInclusive;

use super::MergeReport;
use crate::name::ClusterName;
use crate::registry::admission::DER_LEN_MAX;
use crate::registry::command::{CarriedChange, ExportScope};
use crate::registry::departure::DepartureKind;
use crate::registry::exporters::ExportRules;
use crate::registry::node::{ISSUED_MAX, Issued, NodeId, NodeRecord};
use crate::registry::takeover::Fork;
use crate::registry::terms::MembershipTerms;
use crate::registry::token::ClusterRole;
use crate::registry::trust::{Rotation, RotationPhase};
use crate::registry::voucher::WITHDRAWN_PER_CLUSTER_MAX;
use crate::registry::{NODES_MAX, Registry};
use crate::value::digest::Digest;

/// Whether a gateway discards its registry automatically or on an operator's command.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RejoinMode {
    /// The gateway rejoins automatically, but only if the merge preserves every revocation of a key or a right.
    Automatic,
    /// An operator orders the rejoin. Changes that conflict with the new registry are dropped.
    Operator,
}

/// The reason why a gateway cannot rejoin after a takeover.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum MergeConflict {
    /// No recorded takeover links the two registries.
    #[error(
        "the registries cannot be merged, because no takeover links them: stop the gateway, and run `isthmus registry discard`"
    )]
    Unrelated,
    /// The gateway is not in the new registry, and cannot be carried over.
    #[error("the gateway is not a member of the other registry: let it join again, with an empty data directory")]
    NotMember,
    /// Rejoining could undo a root rotation, or the abort of a rotation.
    #[error("the two registries have different root CAs")]
    RootChanged,
    /// The replaced registry revoked rights of the cluster that took over.
    #[error("this gateway's registry has revoked rights of cluster {0}, which took over")]
    TakerRestricted(ClusterName),
    /// The contacted cluster lacks the rights to commit the changes.
    #[error("cluster {0} cannot merge this registry's changes: it must be both an administrator and a keeper")]
    NotEntitled(ClusterName),
    /// The gateway reports changes that must not be lost, such as revocations, but its cluster is not trusted to report
    /// on other clusters. Holds the number of such changes.
    #[error(
        "this gateway's registry has {0} restrictions (such as fences or revoked rights) that the new registry lacks. Only a keeper or an administrator may merge them: wait for one to rejoin or, if this cluster had such a role, restore it in the new registry"
    )]
    Unconfirmed(usize),
}

impl Registry {
    /// Returns the changes that the cluster `host` must commit so that gateway `node` of `cluster`, which sent
    /// `report`, can rejoin.
    ///
    /// # Errors
    /// The [`MergeConflict`].
    pub fn plan_rejoin(
        &self,
        host: &ClusterName,
        (cluster, node): (&ClusterName, NodeId),
        report: &MergeReport,
        mode: RejoinMode,
    ) -> Result<Vec<CarriedChange>, MergeConflict> {
        if report.nodes.len() > NODES_MAX {
            return Err(MergeConflict::Unrelated);
        }
        let is_common = |fork: &&Fork| report.ancestry.contains(&fork.signed.takeover.replaces);
        let fork = self.forks().iter().rfind(is_common).ok_or(MergeConflict::Unrelated)?;
        let keys = self
            .nodes
            .values()
            .flat_map(NodeRecord::keys)
            .chain(self.denied.keys().chain(self.retiring.keys()).copied())
            .collect();
        let sides = MergeInputs { ours: self, theirs: report, fork, keys };
        let is_parent = report.ancestry.first() == Some(&fork.signed.takeover.replaces);
        let all = if is_parent && report.revision <= fork.merged { Vec::new() } else { sides.differences() };
        let is_trusted = sides.is_trusted(cluster);
        let taker = self.forks().last().map_or(host, |last| &last.signed.takeover.cluster);
        let (against, all): (Vec<_>, Vec<_>) = all
            .into_iter()
            .partition(|change| sides.revokes_right_of(change, taker) || sides.revokes_right_of(change, host));
        let (mut changes, dropped): (Vec<_>, Vec<_>) =
            all.into_iter().partition(|change| is_trusted || sides.affects_only(change, cluster));
        let is_carried = changes.iter().any(|change| matches!(change, CarriedChange::Gateway(id, ..) if *id == node));
        let record = report.nodes.get(&node).filter(|record| record.cluster == *cluster);
        if !record.is_some_and(|record| is_carried || sides.find_same_gateway(node, record).is_some()) {
            return Err(MergeConflict::NotMember);
        }
        let lost = dropped.iter().filter(|change| sides.must_be_carried(change)).count();
        match mode {
            RejoinMode::Automatic if sides.have_roots_diverged(cluster) => return Err(MergeConflict::RootChanged),
            RejoinMode::Automatic if !against.is_empty() => return Err(MergeConflict::TakerRestricted(taker.clone())),
            RejoinMode::Automatic if lost > 0 => return Err(MergeConflict::Unconfirmed(lost)),
            RejoinMode::Automatic | RejoinMode::Operator => {}
        }
        let may_merge = self.is_administrator(host) && self.role_of(host) == ClusterRole::Keeper;
        if !changes.is_empty() && !may_merge {
            return Err(MergeConflict::NotEntitled(host.clone()));
        }
        let merged = (is_parent && is_trusted).then_some((fork.signed.takeover.lineage, report.committed));
        changes.push(CarriedChange::Return { node, merged, is_later: report.restored_at >= self.epoch().restored_at });
        Ok(changes)
    }
}

/// The new registry (`ours`), the replaced registry (`theirs`), and the point at which they diverged.
struct MergeInputs<'a> {
    ours: &'a Registry,
    theirs: &'a MergeReport,
    fork: &'a Fork,
    /// The keys that the new registry trusts or denies.
    keys: BTreeSet<Digest>,
}

impl MergeInputs<'_> {
    /// Whether the replaced registry may have root CA changes that are missing from the new registry.
    fn have_roots_diverged(&self, cluster: &ClusterName) -> bool {
        let ours = self.ours;
        let theirs = self.theirs;
        let takeover = &self.fork.signed.takeover;
        // Compare with the takeover's revision, not `Fork::merged`. The latter would hide a root rotation that an
        // operator discarded in an earlier merge.
        let is_only_behind =
            theirs.ancestry.first() == Some(&takeover.replaces) && theirs.revision <= takeover.revision;
        // Tolerate only a rotation that began after the takeover: the replaced registry may have aborted an earlier
        // rotation.
        let is_new = |rotation: &Rotation| {
            rotation.phase == RotationPhase::Distribute && rotation.started_at >= ours.epoch().restored_at
        };
        let lacks_only_new_root = ours.trust().is_some_and(|trust| {
            trust.rotation().is_some_and(is_new) && theirs.roots == BTreeSet::from([trust.issuer().key])
        });
        // A guest that still has only the root from the time of the takeover has not diverged: it merely missed the new
        // registry's rotations.
        let was_skipped = !ours.role_of(cluster).may_vote() && theirs.roots == BTreeSet::from([takeover.root]);
        theirs.roots != ours.root_keys() && !is_only_behind && !was_skipped && !lacks_only_new_root
    }

    /// Whether a cluster's reports about other clusters are trusted: it was an administrator or a keeper at the
    /// takeover, and still is.
    fn is_trusted(&self, cluster: &ClusterName) -> bool {
        let before = &self.fork.rights;
        (before.administrators.contains(cluster) || before.roles.get(cluster) == Some(&ClusterRole::Keeper))
            && (self.ours.is_administrator(cluster) || self.ours.role_of(cluster) == ClusterRole::Keeper)
            && self.is_member_since_takeover(cluster)
    }

    /// Whether a cluster has been a member of the new registry since the takeover.
    fn is_member_since_takeover(&self, cluster: &ClusterName) -> bool {
        let before = &self.fork.rights;
        let departure = self.ours.departed.get(cluster);
        before.roles.contains_key(cluster)
            && departure.is_none_or(|gone| before.departures.get(cluster) == Some(&gone.at))
    }

    /// The node ids that only the replaced registry has assigned.
    fn skipped_ids(&self) -> RangeInclusive<NodeId> {
        self.fork.last_node + 1..=self.fork.last_node + NODES_MAX as NodeId
    }

    /// Whether an earlier merge added a gateway of `cluster` to the new registry.
    fn was_added_by_merge(&self, cluster: &ClusterName) -> bool {
        self.ours.nodes.range(self.skipped_ids()).any(|(_, node)| node.cluster == *cluster)
    }

    /// Whether rights granted in the replaced registry can be trusted. That requires all administrators from the time
    /// of the takeover to still be administrators in the new registry.
    fn trusts_their_grants(&self) -> bool {
        self.fork
            .rights
            .administrators
            .iter()
            .all(|cluster| self.ours.is_administrator(cluster) && self.is_member_since_takeover(cluster))
    }

    /// Whether `change` revokes a right of `cluster`, or is part of fencing that cluster.
    fn revokes_right_of(&self, change: &CarriedChange, cluster: &ClusterName) -> bool {
        match change {
            CarriedChange::Fence(one, _)
            | CarriedChange::Leave(one)
            | CarriedChange::Dismissal(one)
            | CarriedChange::Demotion(one, _) => one == cluster,
            CarriedChange::Denial(owner, ..) => {
                owner == cluster
                    && (self.has_departed_in_theirs(cluster)
                        || self.was_removed_by_other_registry(self.fork.signed.takeover.node))
            }
            CarriedChange::Removal(id) => *id == self.fork.signed.takeover.node,
            _ => false,
        }
    }

    /// Whether `change` affects only `cluster`.
    fn affects_only(&self, change: &CarriedChange, cluster: &ClusterName) -> bool {
        match change {
            CarriedChange::Revocation(owner, _) => owner == cluster,
            // The renewals must fit within `ISSUED_MAX`: an overflow would evict a valid key, which a fence could then
            // not deny.
            CarriedChange::Renewal(id, _) => {
                self.ours.nodes.get(id).zip(self.theirs.nodes.get(id)).is_some_and(|(ours, theirs)| {
                    ours.cluster == *cluster && ours.issued.len() + theirs.issued.len() <= ISSUED_MAX
                })
            }
            _ => false,
        }
    }

    /// Whether dropping `change` would restore revoked trust, or let an address be reassigned to another service.
    fn must_be_carried(&self, change: &CarriedChange) -> bool {
        match change {
            CarriedChange::Gateway(..) | CarriedChange::Renewal(..) => false,
            CarriedChange::Terms(cluster, terms) => {
                self.ours.is_member(cluster) && terms.region != self.ours.terms_of(cluster).region
            }
            CarriedChange::Address(_, number) => !self.ours.vips.is_reserved(*number),
            _ => true,
        }
    }

    /// Returns the new registry's record for `id`, if it is the same gateway as `theirs`. After two takeovers, the id
    /// may belong to different gateways.
    fn find_same_gateway(&self, id: NodeId, theirs: &NodeRecord) -> Option<&NodeRecord> {
        self.ours.nodes.get(&id).filter(|ours| ours.has_name_of(theirs) && ours.sealing_key == theirs.sealing_key)
    }

    fn differences(&self) -> Vec<CarriedChange> {
        let ours = self.ours;
        let theirs = self.theirs;
        let members = ours
            .clusters()
            .into_iter()
            .filter(|cluster| self.is_member_since_takeover(cluster) || self.was_added_by_merge(cluster));
        let mut changes: Vec<CarriedChange> = members.flat_map(|cluster| self.lost_rights(cluster)).collect();
        changes.extend(theirs.nodes.iter().flat_map(|(id, node)| self.key_changes(*id, node)));
        changes.extend(
            ours.nodes.keys().copied().filter(|id| self.was_removed_by_other_registry(*id)).map(CarriedChange::Removal),
        );
        // The keys of a cluster that was fenced before the takeover are denied here too, unless the fence was lifted.
        let is_pardoned =
            |cluster| self.fork.rights.departures.contains_key(cluster) && !ours.departed.contains_key(cluster);
        let denied = theirs.denied.iter().filter(|(key, denied)| {
            denied.until > ours.now
                && !ours.denied.contains_key(*key)
                && !ours.retiring.contains_key(*key)
                && !is_pardoned(&denied.cluster)
        });
        changes.extend(denied.map(|(key, denied)| CarriedChange::Denial(denied.cluster.clone(), *key, denied.until)));
        for (cluster, tokens) in &theirs.revoked {
            let missing =
                tokens.iter().filter(|token| !ours.is_withdrawn(cluster, token)).take(WITHDRAWN_PER_CLUSTER_MAX);
            changes.extend(missing.map(|token| CarriedChange::Revocation(cluster.clone(), token.clone())));
        }
        let rules = [&self.fork.rights.export_rules, &ours.export_rules, &theirs.rights.export_rules];
        let scopes: BTreeSet<&ExportScope> = rules.into_iter().flat_map(ExportRules::keys).collect();
        let may_widen = self.trusts_their_grants();
        changes.extend(scopes.into_iter().filter_map(|scope| merged_rule(rules, scope, may_widen)));
        let addresses = theirs.addresses.iter().filter(|(service, number)| !ours.vips.has_adopted(service, **number));
        // Adopt the non-conflicting VIP numbers first. Otherwise a service that is renumbered because of a conflict
        // could take one of them.
        let taken: BTreeSet<_> = ours.vips.services().map(|(_, number)| number).collect();
        let (contested, free): (Vec<_>, Vec<_>) = addresses.partition(|(_, number)| taken.contains(number));
        changes.extend(
            free.into_iter().chain(contested).map(|(service, number)| CarriedChange::Address(service.clone(), *number)),
        );
        changes
    }

    /// Returns the changes by which the replaced registry revoked rights of `cluster`. The cluster is known to both
    /// registries.
    fn lost_rights(&self, cluster: &ClusterName) -> Vec<CarriedChange> {
        let before = &self.fork.rights;
        let after = &self.theirs.rights;
        if self.has_departed_in_theirs(cluster) {
            return vec![match self.theirs.departed.get(cluster) {
                Some(DepartureKind::Fenced { why }) => CarriedChange::Fence(cluster.clone(), why.clone()),
                _ => CarriedChange::Leave(cluster.clone()),
            }];
        }
        let is_dismissed = before.administrators.contains(cluster) && !after.administrators.contains(cluster);
        let dismissal =
            (is_dismissed && self.ours.is_administrator(cluster)).then(|| CarriedChange::Dismissal(cluster.clone()));
        let was = before.roles.get(cluster).copied();
        let present = self.ours.role_of(cluster);
        let role = match after.roles.get(cluster).copied().filter(|role| Some(*role) != was) {
            Some(ClusterRole::Voter) if was.is_none_or(|was| was == ClusterRole::Keeper) => present.without_root_key(),
            Some(lesser @ (ClusterRole::Witness | ClusterRole::Guest)) if present.may_vote() => lesser,
            Some(ClusterRole::Untrusted) => ClusterRole::Untrusted,
            _ => present,
        };
        let demotion = (role != present).then(|| CarriedChange::Demotion(cluster.clone(), role));
        [dismissal, demotion, self.changed_terms(cluster)].into_iter().flatten().collect()
    }

    /// Returns a change that carries over the `region` or `may_be_off` setting of `cluster`, if only the replaced
    /// registry has changed it.
    fn changed_terms(&self, cluster: &ClusterName) -> Option<CarriedChange> {
        let [before, theirs] =
            [&self.fork.rights, &self.theirs.rights].map(|rights| rights.terms.as_ref()?.get(cluster).cloned());
        let before = before.unwrap_or_default();
        let theirs = theirs?;
        let ours = self.ours.terms_of(cluster);
        let region = theirs.region.filter(|_| ours.region == before.region).or_else(|| ours.region.clone());
        let may_be_off = if ours.may_be_off == before.may_be_off { theirs.may_be_off } else { ours.may_be_off };
        let is_named = if self.ours.terms().is_some() { ours.is_named } else { theirs.is_named };
        ((&region, may_be_off) != (&ours.region, ours.may_be_off))
            .then(|| CarriedChange::Terms(cluster.clone(), MembershipTerms { region, may_be_off, is_named }))
    }

    /// Whether gateway `id` is in the new registry, but was removed from the replaced registry while its cluster stayed
    /// a member.
    fn was_removed_by_other_registry(&self, id: NodeId) -> bool {
        let theirs = self.theirs;
        let is_denied = |node: &NodeRecord| {
            theirs.rights.roles.contains_key(&node.cluster)
                && node.issued.iter().any(|issued| theirs.denied.contains_key(&issued.gateway_key))
        };
        theirs.rights.terms.is_some()
            && !theirs.nodes.contains_key(&id)
            && self.ours.nodes.get(&id).is_some_and(is_denied)
    }

    fn has_departed_in_theirs(&self, cluster: &ClusterName) -> bool {
        self.theirs.rights.departures.get(cluster) > self.fork.rights.departures.get(cluster)
    }

    /// Returns changes that record or deny each key that the replaced registry certified for a gateway. An unrecorded
    /// key would stay trusted, and a fence could not deny it.
    fn key_changes(&self, id: NodeId, node: &NodeRecord) -> Vec<CarriedChange> {
        let ours = self.ours;
        let is_unknown = |key| !self.keys.contains(&key);
        let is_new = |issued: &&Issued| {
            let certificates = &issued.certificates;
            is_unknown(issued.gateway_key)
                && is_unknown(issued.authority_key)
                && certificates.not_after > ours.now
                && certificates.gateway.0.len().max(certificates.intermediate.0.len()) <= DER_LEN_MAX
        };
        let new = node.issued.iter().take(ISSUED_MAX).filter(is_new);
        if self.find_same_gateway(id, node).is_some() {
            return new.map(|issued| CarriedChange::Renewal(id, issued.clone())).collect();
        }
        if self.may_remain_member(id, node) {
            let role = self.theirs.rights.roles.get(&node.cluster).copied().unwrap_or(ClusterRole::Guest);
            let terms = self.theirs.rights.terms.as_ref().and_then(|all| all.get(&node.cluster));
            let terms = terms
                .filter(|_| !ours.is_member(&node.cluster))
                .map(|terms| CarriedChange::Terms(node.cluster.clone(), terms.clone()));
            return terms.into_iter().chain([CarriedChange::Gateway(id, Box::new(node.clone()), role)]).collect();
        }
        let deny = |issued: &Issued| {
            [issued.gateway_key, issued.authority_key]
                .map(|key| CarriedChange::Denial(node.cluster.clone(), key, issued.certificates.not_after))
        };
        new.flat_map(deny).collect()
    }

    /// Whether a gateway that joined the replaced registry becomes a member of the new registry. Its id and names must
    /// not conflict with the new registry, and the takeover must not have revoked its token.
    fn may_remain_member(&self, id: NodeId, node: &NodeRecord) -> bool {
        let ours = self.ours;
        let skipped = self.skipped_ids();
        let cluster = &node.cluster;
        let mut siblings = ours.nodes.iter().filter(|(_, known)| known.cluster == *cluster);
        let is_name_free = if self.is_member_since_takeover(cluster) {
            !self.has_departed_in_theirs(cluster)
                && siblings.all(|(known_id, known)| *known_id < id || !known.has_name_of(node))
        } else {
            !ours.departed.contains_key(cluster) && siblings.all(|(known_id, _)| skipped.contains(known_id))
        };
        let is_revoked = self.theirs.joined_with.get(&id).is_some_and(|token| ours.tokens.contains_key(token));
        skipped.contains(&id)
            && !ours.nodes.contains_key(&id)
            && is_name_free
            && !is_revoked
            && self.trusts_their_grants()
    }
}

/// Returns the merged export rule for `scope`, if the replaced registry has changed it. If both registries have changed
/// it, a cluster that either excluded stays excluded.
fn merged_rule(
    rules @ [base_rules, our_rules, their_rules]: [&ExportRules; 3],
    scope: &ExportScope,
    trusts_their_grants: bool,
) -> Option<CarriedChange> {
    let [base, ours, theirs] = rules.map(|rules| match scope {
        ExportScope::Service(service) if !rules.contains_key(scope) => {
            rules.get(&ExportScope::Namespace(service.namespace.clone()))
        }
        _ => rules.get(scope),
    });
    let theirs = theirs.filter(|_| theirs != base || their_rules.get(scope) != base_rules.get(scope))?;
    let stays = |cluster: &&ClusterName| theirs.contains(*cluster) || base.is_some_and(|base| !base.contains(*cluster));
    let merged = match ours.filter(|_| ours != base || !trusts_their_grants) {
        Some(ours) => ours.iter().filter(stays).cloned().collect(),
        None => theirs.clone(),
    };
    (our_rules.get(scope) != Some(&merged)).then(|| CarriedChange::Exporters(scope.clone(), merged))
}
