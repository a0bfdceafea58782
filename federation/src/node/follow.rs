//! Replaces this gateway's registry with the registry that a takeover created. `peering` is the server side.
//!
//! The gateway detects the new registry from its leader's Raft messages, and asks the members for the signed takeovers.
//! Any member could replay these, so the gateway downloads the registry from the cluster that took over. If that
//! cluster is unreachable, it uses a keeper; a guest also accepts any cluster that may vote.

use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::takeover;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::merge::RejoinMode;
use isthmus_model::registry::takeover::{FORKS_MAX, Takeover, TakeoverRejection};
use isthmus_model::registry::token::ClusterRole;
use isthmus_model::value::backoff::Backoff;
use isthmus_model::value::digest::Digest;
use isthmus_runtime::grid::sleep_about;
use isthmus_wire::peer::peering_client::PeeringClient;
use isthmus_wire::peer::{Choice, RejoinRequest, ReplicaState};
use tokio::time::{sleep, timeout};
use tonic::{Code, Status};

use super::context::{GreetedPeer, NodeContext};
use super::file::{self, StartError};
use super::supervisor::Supervisor;
use crate::raft::lineage::{TAKEOVER_SUFFIX, has_replaced, lineage_mark};
use crate::raft::snapshot::SNAPSHOT_LEN_MAX;
use crate::raft::store;
use crate::raft::types::Encoded;
use crate::rpc::greet::GreetingResult;
use crate::rpc::peer::PeerAddress;
use crate::rpc::timers::REFUSED_CALL_BACKOFF;

/// How often a gateway checks whether it has received messages from a registry of another lineage.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The delay before trying again to follow a takeover. A conflict can resolve itself, for example when a keeper
/// rejoins.
const RETRY_BACKOFF: Backoff = Backoff { min: Duration::from_secs(3), ..REFUSED_CALL_BACKOFF };
/// The timeout for the peer to commit the rejoin, and then for each snapshot chunk.
const REJOIN_TIMEOUT: Duration = Duration::from_secs(15);

/// An error in switching to another cluster's registry.
#[derive(Debug, thiserror::Error)]
pub enum FollowError {
    /// No gateway of the cluster offers a different registry with a quorum.
    #[error("no gateway of cluster {0} offers a different registry with a quorum: see `isthmus cluster list`")]
    NoSource(ClusterName),
    /// The other registry does not come from a takeover, or this gateway has already abandoned it.
    #[error("this gateway can only follow a new takeover: run `isthmus registry takeover` in cluster {0} first")]
    NoTakeover(ClusterName),
    /// The registries conflict, so an operator has to choose between them.
    #[error("{0}")]
    Conflict(String),
    /// The exchange failed, and can be repeated.
    #[error("downloading the other cluster's registry failed: {0}")]
    Transfer(String),
    /// The registry's file could not be replaced.
    #[error(transparent)]
    Store(#[from] StartError),
}

impl From<Status> for FollowError {
    fn from(status: Status) -> Self {
        let message = status.message().to_owned();
        if status.code() == Code::FailedPrecondition { Self::Conflict(message) } else { Self::Transfer(message) }
    }
}

fn transfer_error(error: impl ToString) -> FollowError {
    FollowError::Transfer(error.to_string())
}

/// Returns the takeover history in a replica's `state`. Empty if any takeover lacks a valid signature from the root CA
/// that it names.
pub(super) fn verified_takeovers(state: &ReplicaState) -> Vec<Takeover> {
    let verify = |json: &Vec<u8>| takeover::verify(&serde_json::from_slice(json).ok()?).cloned();
    let all: Option<Vec<Takeover>> = state.takeovers.iter().take(FORKS_MAX).map(verify).collect();
    all.filter(|all| {
        all.last().is_some_and(|last| state.lineage.split_last() == Some((&TAKEOVER_SUFFIX, &last.lineage.0)))
    })
    .unwrap_or_default()
}

/// Follows takeovers automatically where possible, and reports conflicts that need an operator.
pub(super) async fn follow_takeovers(supervisor: Arc<Supervisor>) {
    let mut pause = RETRY_BACKOFF.min;
    loop {
        sleep_about(CHECK_INTERVAL).await;
        if supervisor.running_instance().is_some_and(|instance| instance.lineage().has_competing_registry()) {
            follow_or_report_conflict(&supervisor).await;
            sleep(pause).await;
            pause = RETRY_BACKOFF.delay_after(pause);
        } else {
            pause = RETRY_BACKOFF.min;
        }
    }
}

/// Returns the gateways in the selected clusters whose registry has a different lineage and a quorum.
async fn diverged_peers(
    context: &NodeContext,
    is_selected: impl Fn(&ClusterName) -> bool,
) -> Vec<(PeerAddress, ReplicaState)> {
    let greeted = context.greet_members(|_, node| is_selected(&node.cluster)).await;
    let own = lineage_mark(&context.committed_registry());
    let rival = |GreetedPeer { peer, answer, .. }| match answer {
        GreetingResult::State(state) if state.lineage != own.0 && state.has_quorum => Some((peer, state)),
        _ => None,
    };
    greeted.into_iter().filter_map(rival).collect()
}

/// Returns the cluster that took over if this gateway accepts its takeover, and otherwise the objection.
fn check_takeovers<'a>(
    context: &NodeContext,
    registry: &Registry,
    takeovers: &'a [Takeover],
) -> Result<&'a ClusterName, TakeoverRejection> {
    if registry.role_of(&context.name.cluster).may_vote() || context.status.borrow().stale_since.is_none() {
        return registry.check_takeovers(takeovers);
    }
    registry.check_takeovers_after_absence(takeovers, &successor_root_keys(context))
}

fn successor_root_keys(context: &NodeContext) -> Vec<Digest> {
    context.data.read_node().ok().flatten().map(|file| file.successors).unwrap_or_default()
}

async fn follow_or_report_conflict(supervisor: &Supervisor) {
    let context = &supervisor.context;
    let mut conflict = None;
    let own = &context.name.cluster;
    let known = context.committed_registry();
    let rivals = diverged_peers(context, |cluster| cluster == own || !known.is_untrusted(cluster)).await;
    for (peer, state) in &rivals {
        let registry = context.committed_registry();
        let takeovers = verified_takeovers(state);
        let choice =
            state.choice.as_ref().filter(|choice| peer.cluster == *own && choice.lineage == lineage_mark(&registry).0);
        let Some(last) = takeovers.last().filter(|_| !has_replaced(&registry, &state.lineage)) else { continue };
        // Require a known root, because any member could sign a takeover with a self-generated key.
        let is_genuine = registry.trust().is_some_and(|trust| trust.roots().iter().any(|root| root.key == last.root))
            || successor_root_keys(context).contains(&last.root);
        let role = registry.role_of(&peer.cluster);
        let taker_answers = rivals.iter().any(|(one, _)| one.cluster == last.cluster);
        let can_stand_in = role == ClusterRole::Keeper || (role.may_vote() && !registry.role_of(own).may_vote());
        let followed = match (
            choice.and_then(|choice| choice.cluster.parse().ok()),
            check_takeovers(context, &registry, &takeovers),
        ) {
            (Some(chosen), _) => follow_chosen_registry(supervisor, &chosen).await,
            (None, Ok(taker)) if *taker == peer.cluster || (can_stand_in && !taker_answers) => {
                switch_registry(supervisor, &registry, peer, state, RejoinMode::Automatic).await
            }
            (None, Ok(_)) if taker_answers || conflict.is_some() => continue,
            (None, Ok(_)) => Err(FollowError::Conflict("none of its gateways answers".to_owned())),
            (None, Err(objection)) if is_genuine => Err(FollowError::Conflict(objection.to_string())),
            (None, Err(_)) => continue,
        };
        let source = if taker_answers { &last.cluster } else { &peer.cluster };
        match followed {
            Ok(()) => return,
            Err(FollowError::Conflict(why)) => conflict = Some((last.cluster.clone(), source.clone(), why)),
            Err(error) => return tracing::warn!(%error, "switching to the takeover's registry failed; retrying"),
        }
    }
    if let (Some((taker, source, why)), Some(instance)) = (conflict, supervisor.running_instance()) {
        let place = if source == *own { format!("at gateway {}", context.own_name()) } else { format!("in {own}") };
        instance.lineage().record_conflict(format!(
            "{} does not follow the takeover by {taker}: {why}. Choose one registry: `isthmus registry follow {source}` \
             {place} gives up the one there (docs/reference/recovery.md)",
            context.own_name()
        ));
    }
}

/// Follows the registry that an operator chose.
pub(super) async fn follow_chosen_registry(supervisor: &Supervisor, cluster: &ClusterName) -> Result<(), FollowError> {
    let context = &supervisor.context;
    let registry = supervisor.context.committed_registry();
    let source = diverged_peers(context, |known| known == cluster).await.into_iter().next();
    let (peer, state) = source.ok_or_else(|| FollowError::NoSource(cluster.clone()))?;
    switch_registry(supervisor, &registry, &peer, &state, RejoinMode::Operator).await?;
    context.choice.send_replace(Some(Choice { lineage: lineage_mark(&registry).0, cluster: cluster.to_string() }));
    Ok(())
}

/// Replaces the registry `local_registry` with the registry of `peer`. The replica stops first, so that its report
/// includes every entry that it acknowledged.
async fn switch_registry(
    supervisor: &Supervisor,
    local_registry: &Registry,
    peer: &PeerAddress,
    state: &ReplicaState,
    consent: RejoinMode,
) -> Result<(), FollowError> {
    let context = &supervisor.context;
    let has_left = has_replaced(local_registry, &state.lineage)
        || supervisor.running_instance().is_some_and(|instance| instance.lineage().has_discarded(&state.lineage));
    if has_left || verified_takeovers(state).is_empty() {
        return Err(FollowError::NoTakeover(peer.cluster.clone()));
    }
    let request = |registry: &Registry, dry_run| {
        let report = serde_json::to_vec(&registry.merge_report(context.committed_registry().revision()))
            .map_err(transfer_error)?;
        Ok::<_, FollowError>(RejoinRequest {
            node: context.node,
            report,
            chosen: consent == RejoinMode::Operator,
            ended_maintenance: serde_json::to_vec(&registry.ended_maintenance()).map_err(transfer_error)?,
            dry_run,
        })
    };
    // Dry run: detect conflicts before stopping Raft.
    request_rejoin(context, peer, request(local_registry, true)?).await?;
    let replace = async {
        let whole = file::inspect(context).await?.registry;
        if whole.lineage() != local_registry.lineage() {
            return Err(transfer_error("the local registry was replaced during the transfer"));
        }
        let bytes = request_rejoin(context, peer, request(&whole, false)?).await?;
        let image = context
            .options
            .disk
            .run(|| Encoded::new(bytes).decode_image())
            .await
            .map_err(transfer_error)?
            .map_err(transfer_error)?;
        let mark = lineage_mark(&image.registry);
        if mark.0 != state.lineage || image.registry.epoch() <= whole.epoch() {
            return Err(transfer_error("the snapshot has an unexpected lineage or no newer epoch; check the clocks"));
        }
        file::replace_store(context, mark, move |path, id| store::seed_from_snapshot(path, id, &image)).await?;
        tracing::warn!(cluster = %peer.cluster, "this gateway has switched to the registry created by a takeover");
        Ok(())
    };
    supervisor.restart(replace).await
}

/// Sends this gateway's registry report to `peer`, and returns the peer's snapshot.
async fn request_rejoin(
    context: &NodeContext,
    peer: &PeerAddress,
    request: RejoinRequest,
) -> Result<Vec<u8>, FollowError> {
    let mut client = PeeringClient::new(context.dialer.channel(peer));
    let mut pieces = timeout(REJOIN_TIMEOUT, client.rejoin(request)).await.map_err(transfer_error)??.into_inner();
    let mut bytes = Vec::new();
    while let Some(piece) = timeout(REJOIN_TIMEOUT, pieces.message()).await.map_err(transfer_error)?? {
        context.dialer.link(peer).keep_open();
        bytes.extend(piece.data);
        if bytes.len() as u64 > SNAPSHOT_LEN_MAX {
            return Err(transfer_error(format_args!("the snapshot exceeds {SNAPSHOT_LEN_MAX} bytes")));
        }
    }
    Ok(bytes)
}
