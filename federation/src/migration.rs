//! The leader's commands that convert a stored registry: one without roles, or without signatures.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::health::PeerTable;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::node::Handle;
use crate::raft::protocol::blocking_gateways;
use crate::raft::status::Role;

const ROLES_CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a restored registry stays without signatures. Gateways that were certified after the backup have keys that
/// it does not contain, and must renew their certificates first.
const UNSIGNED_PERIOD: Duration = Duration::from_secs(24 * 3600);
const SIGNATURES_CHECK_INTERVAL: Duration = Duration::from_secs(60);

/// Records the clusters' roles if the registry has none, once all peers of gateway `own` can read that command.
pub async fn record_roles(handle: Handle, own: NodeId, peers: watch::Receiver<Arc<PeerTable>>) {
    let mut registry = handle.registry();
    while registry.wait_for(|registry| registry.federation().is_some() && registry.roles().is_none()).await.is_ok() {
        let registry = registry.borrow().clone();
        let status = handle.status().borrow().clone();
        let known = peers.borrow().clone();

        // A voter that has been replaced is missing, until its successor has the vote.
        let cluster_of = |voter| registry.nodes().get(voter).map(|node| node.cluster.clone());
        let voting: Option<_> = status.voters.iter().map(cluster_of).collect();
        let is_readable = |command: &Command| {
            command.protocol().is_none_or(|needed| blocking_gateways(needed, &registry, own, &known).is_empty())
        };
        if status.role == Role::Leader
            && let Some(command) = voting.map(|voting| Command::RecordRoles { voting }).filter(is_readable)
        {
            match handle.propose(command).await {
                Ok(_) => tracing::info!("recorded the clusters' roles: see `isthmus cluster list`"),
                Err(error) => tracing::debug!(%error, "the clusters' roles are not recorded yet"),
            }
        }
        sleep(ROLES_CHECK_INTERVAL).await;
    }
}

/// Requires signatures once the registry has been without them for [`UNSIGNED_PERIOD`].
pub async fn require_signatures(handle: Handle) {
    let mut since = None;
    loop {
        sleep(SIGNATURES_CHECK_INTERVAL).await;
        if handle.registry().borrow().requires_signatures() {
            since = None;
            continue;
        }
        let is_due = since.get_or_insert_with(Instant::now).elapsed() >= UNSIGNED_PERIOD;
        let leads = handle.status().borrow().role == Role::Leader;
        if is_due && leads {
            match handle.propose(Command::RequireSignatures).await {
                Ok(_) => tracing::info!("from now on, gateways sign their changes to the registry"),
                Err(error) => tracing::debug!(%error, "changes to the registry are not signed yet"),
            }
        }
    }
}
