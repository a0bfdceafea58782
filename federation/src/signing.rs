//! Makes the registry require signatures, once every gateway can sign.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::health::PeerTable;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::node::Handle;
use crate::raft::protocol::{SIGNATURES, is_supported_by_all};
use crate::raft::status::Role;

/// How long all gateways must have supported the protocol first. Earlier versions cannot read the registry afterwards,
/// and an operator may want to roll an upgrade back.
const SETTLED: Duration = Duration::from_secs(24 * 3600);
const LOOK_INTERVAL: Duration = Duration::from_secs(60);

/// Waits until all peers of gateway `own` have supported signatures for a day. The registry's leader then requires
/// them.
pub async fn require(handle: Handle, own: NodeId, peers: watch::Receiver<Arc<PeerTable>>, shutdown: CancellationToken) {
    let mut since = None;
    while shutdown.run_until_cancelled(sleep(LOOK_INTERVAL)).await.is_some() {
        let registry = handle.registry().borrow().clone();
        let known = peers.borrow().clone();
        if registry.requires_signatures() || !is_supported_by_all(SIGNATURES, &registry, own, &known) {
            since = None;
            continue;
        }
        let has_settled = since.get_or_insert_with(Instant::now).elapsed() >= SETTLED;
        let leads = handle.status().borrow().role == Role::Leader;
        if has_settled && leads {
            match handle.propose(Command::RequireSignatures).await {
                Ok(_) => tracing::info!("from now on, gateways sign their changes to the registry"),
                Err(error) => tracing::debug!(%error, "changes to the registry are not signed yet"),
            }
        }
    }
}
