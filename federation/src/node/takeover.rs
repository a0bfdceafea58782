//! Takes the registry over on a running gateway.

use std::collections::BTreeSet;

use isthmus_identity::{IdentityError, RootAuthority, random_digest, takeover};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::attribution::Attribution;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::registry::takeover::{SignedTakeover, Takeover};
use isthmus_model::registry::trust::Custody;
use isthmus_model::registry::voters::is_majority;

use super::context::{GreetedPeer, NodeContext};
use super::file::{self, StartError};
use super::follow::verified_takeovers;
use super::supervisor::Supervisor;
use crate::raft::lineage::lineage_mark;
use crate::raft::store;
use crate::rpc::greet::GreetingResult;
use crate::rpc::peer::RaftPeer;

/// The preview of a takeover.
#[derive(Clone, Debug)]
pub struct TakeoverPlan {
    /// The statement for the root to sign.
    pub takeover: Takeover,
    /// The gateways that do not answer.
    pub unresponsive: Vec<NodeId>,
    /// The reachable gateways whose registry revision is newer than this gateway's.
    pub ahead: Vec<NodeId>,
}

/// The reason why a gateway does not take over.
#[derive(Debug, thiserror::Error)]
pub enum TakeoverError {
    /// The registry needs no takeover.
    #[error("a majority of the voters answers, so the registry needs no takeover: see `isthmus registry show`")]
    MajorityAnswers,
    /// The registry works, but nobody can administer it.
    #[error(
        "a majority of the voters answers, so the registry needs no takeover. If all administrators are permanently lost, add --despite-quorum to make this cluster an administrator"
    )]
    OnlyAdministratorsLost,
    /// Another cluster has already taken over.
    #[error("cluster {0} has taken over already, and this gateway will adopt its registry: see `isthmus problem list`")]
    TakenOver(ClusterName),
    /// This gateway is not allowed to take over.
    #[error("{0}: take over in a cluster that `isthmus cluster list` shows as a keeper, or restore a backup")]
    Refused(#[from] Refusal),
    /// The root is offline.
    #[error("the root's key is offline, so its holder must sign the takeover: see `isthmus registry takeover --help`")]
    Unsigned,
    /// The signature does not match this gateway and its current registry.
    #[error(
        "the takeover was not signed by the root for this gateway and its current registry: export and sign it again"
    )]
    WrongSignature,
    /// The root's key cannot be used here.
    #[error(
        "this gateway cannot sign with the root's key ({0}): use a gateway that `isthmus ca show` lists as a keeper"
    )]
    Key(#[from] IdentityError),
    /// The registry's file could not be replaced.
    #[error(transparent)]
    Store(#[from] StartError),
}

/// Queries all members and returns the takeover plan. Fails if the registry can continue without a takeover.
pub(super) async fn plan(supervisor: &Supervisor, despite_quorum: bool) -> Result<TakeoverPlan, TakeoverError> {
    let context = &supervisor.context;
    let greeted = context.greet_members(|_, _| true).await;
    let registry = context.committed_registry();
    let status = context.status.borrow().clone();
    let lineage = supervisor.running_instance().map(|instance| instance.lineage().clone());
    // If two registries conflict, allow the takeover: that is how an operator chooses the local registry.
    let has_conflict = lineage.as_ref().is_some_and(|lineage| lineage.conflict_reason().is_some());
    let takes_part = lineage.is_some_and(|lineage| lineage.may_participate());
    let voters: BTreeSet<NodeId> = status.voters.into_iter().collect();
    let mut answering = Vec::from_iter(takes_part.then_some(context.node));
    let mut unresponsive = Vec::new();
    let mut ahead = Vec::new();
    // A learner receives heartbeats rarely, so its status may not yet show that the leader is down.
    let misses_leader = !voters.contains(&context.node)
        && greeted
            .iter()
            .any(|one| Some(one.node) == status.leader && matches!(one.answer, GreetingResult::NoResponse));
    let mut has_quorum = takes_part && status.stale_since.is_none() && !misses_leader;
    for GreetedPeer { node, peer, answer } in greeted {
        match answer {
            GreetingResult::NoResponse => unresponsive.push(node),
            GreetingResult::State(state) if state.lineage == lineage_mark(&registry).0 => {
                answering.extend(state.takes_part.then_some(node));
                ahead.extend((state.revision > registry.revision()).then_some(node));
                // A single voter's report of a quorum is enough, unless the operator overrides it with
                // `despite_quorum`.
                has_quorum |= state.has_quorum && voters.contains(&node) && !despite_quorum;
            }
            GreetingResult::State(state) => {
                if !has_conflict && registry.check_takeovers(&verified_takeovers(&state)) == Ok(&peer.cluster) {
                    return Err(TakeoverError::TakenOver(peer.cluster));
                }
            }
        }
    }
    if !has_conflict && (has_quorum || is_majority(&voters, |voter| answering.contains(voter))) {
        if registry.members().any(|(id, node)| registry.is_administrator(&node.cluster) && !unresponsive.contains(id)) {
            return Err(TakeoverError::MajorityAnswers);
        }
        if !despite_quorum {
            return Err(TakeoverError::OnlyAdministratorsLost);
        }
    }
    Ok(TakeoverPlan { takeover: registry.prepare_takeover(context.node, random_digest()?)?, unresponsive, ahead })
}

/// Makes this gateway the only voter of a new registry. If `signed` is `None`, the gateway signs the takeover with its
/// copy of the root key.
pub(super) async fn take_over(
    supervisor: &Supervisor,
    signed: Option<SignedTakeover>,
    despite_quorum: bool,
    by: Option<Attribution>,
) -> Result<(), TakeoverError> {
    let context = &supervisor.context;
    let planned = plan(supervisor, despite_quorum).await?.takeover;
    let signed = signed.map_or_else(|| sign_with_root_key(context, planned), Ok)?;
    check_signature(context, &signed)?;
    let replace = async {
        // Check the signature again, now that the replica is stopped and the registry cannot change.
        check_signature(context, &signed)?;
        let whole = file::inspect(context).await?.registry;
        let now = context.options.clocks.local_time();
        let earlier = whole.audit().clone();
        let mut registry = whole.into_taken_over(signed.clone(), now)?;
        let node = context.node;
        if let Some(by) = by {
            registry.attribute_records_since(&earlier, &by);
        }
        let peer = registry.nodes().get(&node).map(RaftPeer::from).unwrap_or_default();
        file::replace_store(context, lineage_mark(&registry), move |path, id| {
            store::seed_from_registry(path, id, node, peer, &registry)
        })
        .await?;
        tracing::warn!(revision = signed.takeover.revision, "this gateway has taken the registry over");
        Ok(())
    };
    supervisor.restart(replace).await
}

fn sign_with_root_key(context: &NodeContext, takeover: Takeover) -> Result<SignedTakeover, TakeoverError> {
    let registry = context.committed_registry();
    let root = registry.trust().ok_or(Refusal::NotFounded)?.issuer();
    if root.custody == Custody::Offline {
        return Err(TakeoverError::Unsigned);
    }
    Ok(RootAuthority::unseal(&context.name.federation, root, context.node, &context.opening_key)?
        .sign_takeover(takeover)?)
}

fn check_signature(context: &NodeContext, signed: &SignedTakeover) -> Result<(), TakeoverError> {
    let expected = context.committed_registry().prepare_takeover(context.node, signed.takeover.lineage)?;
    if takeover::verify(signed) == Some(&expected) { Ok(()) } else { Err(TakeoverError::WrongSignature) }
}
