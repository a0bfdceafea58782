//! Notifies peers outside Raft when this gateway has a new address, receives no heartbeats, or is shutting down.

use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_model::registry::trust::Custody;
use isthmus_model::value::backoff::Backoff;
use isthmus_runtime::grid::sleep_about;
use tokio::time::{Instant, timeout};

use super::context::NodeContext;
use crate::raft::resignations::Resignation;
use crate::raft::status::{RegistryStatus, Role};

/// The pause between two announcements.
const ANNOUNCE_INTERVAL: Duration = Duration::from_secs(1);
/// The backoff between announcements that have no effect.
const ANNOUNCE_BACKOFF: Backoff = Backoff { min: ANNOUNCE_INTERVAL, max: Duration::from_secs(20), divisor: 4 };

/// How many heartbeats a vote handover waits for the leader to start changing the voters.
const HANDOVER_START_HEARTBEATS: u32 = 3;
/// The timeout for completing a vote handover. It covers an election, and a keeper's standby delay before resealing the
/// root key.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(6);

/// Repeats the announcement while this gateway's new address is not in the registry, or while it is shutting down.
pub(super) async fn repeat_announcements(context: Arc<NodeContext>) {
    let mut unchanged = (None, Instant::now());
    let mut due_at = Instant::now();
    loop {
        if context.changed_address() != unchanged.0 {
            unchanged = (context.changed_address(), Instant::now());
            due_at = Instant::now();
        }
        if due_at <= Instant::now() || context.is_stopping.load(Ordering::Relaxed) {
            announce_to_peers(&context).await;
            due_at = Instant::now() + ANNOUNCE_BACKOFF.delay(unchanged.1.elapsed());
        }
        sleep_about(ANNOUNCE_INTERVAL).await;
    }
}

/// Prompts the leader to resume heartbeats to this learner, in case it has backed off. Sends a `Greeting` to the last
/// leader at startup, and to all voters while no heartbeats arrive.
pub(super) async fn ask_for_heartbeats(context: Arc<NodeContext>) {
    let is_left_out = |status: &RegistryStatus| status.role == Role::Learner && status.stale_since.is_some();
    let mut status = context.status.subscribe();
    let RegistryStatus { role, leader, .. } = *status.borrow();
    let greeting = context.greet_members(|id, _| role == Role::Learner && leader == Some(id));
    tokio::select! {
        _ = greeting => {}
        _ = status.wait_for(is_left_out) => {}
    }
    while status.wait_for(is_left_out).await.is_ok() {
        let began = Instant::now();
        loop {
            let voters = status.borrow().voters.clone();
            context.greet_members(|id, _| voters.contains(&id)).await;
            let delay = ANNOUNCE_BACKOFF.delay(began.elapsed());
            if timeout(delay, status.wait_for(|status| !is_left_out(status))).await.is_ok() {
                break;
            }
        }
    }
}

async fn announce_to_peers(context: &NodeContext) {
    let is_stopping = context.is_stopping.load(Ordering::Relaxed);
    if is_stopping {
        context.resignations.record(Resignation::Stopping, context.node);
    }
    if context.changed_address().is_some() {
        context.greet_members(|_, _| true).await;
    } else if is_stopping {
        // Notify the voters and the local cluster's gateways, because any of them may become leader.
        let voters = context.status.borrow().voters.clone();
        context.greet_members(|id, node| voters.contains(&id) || node.cluster == context.name.cluster).await;
    }
}

/// Asks the leader to move this gateway's vote to another gateway, and returns whether that succeeded. A stopping
/// gateway may not restart: its volume may be bound to a node that is being drained.
pub(super) async fn hand_over_vote(context: &Arc<NodeContext>) -> bool {
    context.is_stopping.store(true, Ordering::Relaxed);
    let own = context.node;
    let mut status = context.status.subscribe();
    let announcer = context.clone();
    let before = status.borrow().clone();
    tokio::spawn(async move { announce_to_peers(&announcer).await });
    let registry = context.committed_registry();
    let has_siblings = registry.clusters().len() < registry.members().count();
    if !has_siblings || !before.voters.contains(&own) || before.stale_since.is_some() {
        return false;
    }
    let has_begun = status.wait_for(|status| status.voters != before.voters);
    if timeout(context.options.timing.heartbeat * HANDOVER_START_HEARTBEATS, has_begun).await.is_err() {
        return false;
    }
    // In a registry without roles, the voters hold the root key, so wait until another gateway has it.
    let is_key_elsewhere = || {
        context.committed_registry().trust().is_none_or(|trust| match &trust.issuer().custody {
            Custody::Sealed { envelopes } => envelopes.0.keys().any(|keeper| *keeper != own),
            Custody::Offline => true,
        })
    };
    let is_done =
        |status: &RegistryStatus| !status.voters.contains(&own) && status.role != Role::Leader && is_key_elsewhere();
    timeout(HANDOVER_TIMEOUT, status.wait_for(is_done)).await.is_ok()
}
