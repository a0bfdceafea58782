//! The commands that replace a root of trust, phase by phase.

use std::collections::BTreeSet;

use super::Registry;
use super::audit::AuditEvent;
use super::command::Command;
use super::node::{NodeId, NodeRecord};
use super::outcome::{Outcome, Refusal};
use super::trust::{RotationPhase, Succession};
use crate::name::ClusterName;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

impl Registry {
    /// The gateways that have not completed the current phase of a rotation. In the last phase an acknowledgement is
    /// not enough: the gateway's latest certificates must be signed by the new root.
    #[must_use]
    pub fn rotation_waits_for(&self) -> Vec<NodeId> {
        let Some((rotation, root)) = self.trust().and_then(|trust| Some((trust.rotation()?, trust.roots().last()?)))
        else {
            return Vec::new();
        };
        let reissued = |node: &NodeRecord| node.latest().is_some_and(|issued| issued.certificates.root == root.key);
        let done = |id: &NodeId, node: &NodeRecord| {
            (rotation.done.contains(id) && (rotation.phase < RotationPhase::Reissue || reissued(node)))
                || (rotation.skipped.contains(id) && !self.role_of(&node.cluster).may_vote())
        };
        self.members().filter(|(id, node)| !done(id, node)).map(|(id, _)| *id).collect()
    }

    /// Applies a command that reseals or rotates a root.
    pub(super) fn apply_root_command(
        &mut self,
        origin: &ClusterName,
        command: &Command,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        match command {
            Command::Reseal { root, envelopes } => self.check_reseal(origin, root, envelopes)?,
            Command::Acknowledge { node, .. } => {
                self.owned_node_mut(origin, *node)?;
            }
            _ => self.check_administrator(origin)?,
        }
        if let Command::StartRotation { root } = command {
            self.check_envelopes(&root.custody)?;
        }
        let missing = self.rotation_waits_for();
        let has_signed = self.has_new_root_signed();
        let trust = &mut self.federation_mut().ok_or(Refusal::NotFounded)?.trust;
        let (changed, event) = match command {
            Command::Reseal { root, envelopes } => {
                let keepers = envelopes.0.keys().copied().collect();
                (trust.reseal(root, envelopes)?, Some(AuditEvent::Resealed { root: *root, keepers }))
            }
            Command::StartRotation { root } => {
                (trust.start(root, at)?, Some(AuditEvent::RotationStarted { root: root.key }))
            }
            Command::Acknowledge { node, root, phase } => (trust.acknowledge_phase(*node, root, *phase), None),
            Command::AdvanceRotation { root, from } => {
                (trust.advance_rotation(root, *from, missing, at)?, Some(AuditEvent::RotationAdvanced { from: *from }))
            }
            _ => (trust.abort_rotation(has_signed)?, Some(AuditEvent::RotationAborted)),
        };
        if !changed {
            return Ok(Outcome::Unchanged);
        }
        if let Some(event) = event {
            self.record_audit_event(at, origin, event);
        }
        Ok(Outcome::Changed)
    }

    /// Lets the rotation proceed without the guest gateways `ids`. Voters cannot be skipped: a voter without a valid
    /// certificate would be missing from the quorum that must readmit it.
    pub(super) fn skip_guests_in_rotation(
        &mut self,
        origin: &ClusterName,
        root: &Digest,
        ids: &BTreeSet<NodeId>,
        succession: Option<&Succession>,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator(origin)?;
        let cluster_of = |id: &NodeId| {
            let guest = self.nodes.get(id).filter(|node| !self.role_of(&node.cluster).may_vote());
            guest.map(|node| node.cluster.clone()).ok_or(Refusal::RotationWaits { nodes: vec![*id] })
        };
        let clusters = ids.iter().map(cluster_of).collect::<Result<_, _>>()?;
        if !self.federation_mut().ok_or(Refusal::NotFounded)?.trust.skip_gateways(root, ids, succession)? {
            return Ok(Outcome::Unchanged);
        }
        self.record_audit_event(at, origin, AuditEvent::GuestsSkipped { clusters });
        Ok(Outcome::Changed)
    }

    /// Whether the new root has signed any certificate during the current rotation.
    fn has_new_root_signed(&self) -> bool {
        let Some((rotation, root)) = self.trust().and_then(|trust| Some((trust.rotation()?, trust.roots().last()?)))
        else {
            return false;
        };
        let mut issued = self.nodes.values().flat_map(|node| &node.issued);
        issued.any(|one| one.certificates.root == root.key && one.at >= rotation.started_at)
    }
}
