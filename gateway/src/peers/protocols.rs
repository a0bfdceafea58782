//! Learns the protocol versions of absent gateways from the voters. Every gateway watches the leader, and the voters
//! watch each other, so a report that any voter has reaches all gateways.

use std::sync::Arc;
use std::time::SystemTime;

use isthmus_federation::Handle;
use isthmus_federation::protocol::PeerProtocols;
use isthmus_model::health::{PeerHealth, PeerTable, Reach};
use tokio::sync::watch;
use tokio::time::sleep;

use super::HEARTBEAT_INTERVAL;

/// Keeps the versions of the gateways in `table` that are not up equal to their newest reports. Runs until dropped.
pub(crate) async fn adopt_voters_reports(handle: Handle, table: watch::Sender<Arc<PeerTable>>) {
    let mut peers = table.subscribe();
    let mut status = handle.status();
    loop {
        let voters = status.borrow_and_update().voters.clone();
        let known = peers.borrow_and_update().clone();
        let registry = handle.registry().borrow().clone();
        handle.peer_protocols().adopt_from_voters(&voters, &registry, &known, SystemTime::now().into());
        table.send_if_modified(|table| update_versions(table, handle.peer_protocols()));

        // Each round reads all members, so changes are batched.
        sleep(HEARTBEAT_INTERVAL).await;
        tokio::select! {
            _ = peers.changed() => {}
            changed = status.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns whether a version has changed.
fn update_versions(table: &mut Arc<PeerTable>, protocols: &PeerProtocols) -> bool {
    let before = Arc::clone(table);
    for (id, peer) in before.iter().filter(|(_, peer)| peer.reach != Reach::Up) {
        let protocol = protocols.version_of(*id);
        if protocol != peer.protocol {
            Arc::make_mut(table).insert(*id, PeerHealth { protocol, ..peer.clone() });
        }
    }
    !Arc::ptr_eq(&before, table)
}
