//! Gives a cluster its default role once the registry's leader has dialed it. A cluster that cannot be dialed stays a
//! guest: it is often a retail site or a laptop, and its vote would depend on its relays.

use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::Handle;
use isthmus_federation::status::Role;
use isthmus_model::health::{PeerHealth, PeerTable};
use isthmus_model::links::paths::GatewayPath;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use isthmus_runtime::grid::timeout_about;
use tokio::sync::watch;
use tokio::time::sleep;

use super::{PathTable, PeerPaths};

/// The polling interval for leadership and paths, and the retry delay after a refused proposal.
const POLL_INTERVAL: Duration = Duration::from_millis(500);

/// While this gateway is the leader, confirms the pending role of each cluster that it dials. Never returns.
pub(crate) async fn confirm_pending_roles(
    handle: Handle,
    mut peers: watch::Receiver<Arc<PeerTable>>,
    state: PathTable,
) {
    loop {
        // Read health before paths, so that a gateway that is up through a relay is never paired with its previous
        // path.
        let health = peers.borrow_and_update().clone();
        let report = state.report();
        let registry = handle.registry().borrow().clone();
        let leads = handle.status().borrow().role == Role::Leader;
        let is_due = |(id, peer): &(&NodeId, &PeerPaths)| {
            registry.promised_role(&peer.contact.cluster).is_some()
                && matches!(peer.current, GatewayPath::Dial(_))
                && health.get(*id).is_some_and(PeerHealth::has_health_stream)
        };
        match report.peers.iter().filter(|_| leads).find(is_due) {
            Some((_, peer)) => {
                let cluster = peer.contact.cluster.clone();
                if let Err(error) = handle.propose(Command::ConfirmRole { cluster }).await {
                    tracing::warn!(cluster = %peer.contact.cluster, %error, "cannot confirm a cluster's role; retrying");
                    sleep(POLL_INTERVAL).await;
                }
            }
            None => drop(timeout_about(POLL_INTERVAL, peers.changed()).await),
        }
    }
}
