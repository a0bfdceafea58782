//! The wait of a stopping gateway for another one of its cluster.
//!
//! Each gateway reads the manifests and probes the instances by itself, so one may know a new instance before the
//! others. If it stopped then, other clusters would lose the instance until the others have caught up.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::Handle;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::view::View;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::HEARTBEAT_INTERVAL;
use super::report::offered_services;

/// The longest wait: a directory without notifications is read once a second, and a round of probes takes up to a
/// second.
const CATCH_UP_WITHIN: Duration = Duration::from_secs(2);

/// Waits until another gateway of the cluster reports as many ready instances as `view` has, if any is up.
pub async fn wait_for_successor(
    handle: &Handle,
    view: &watch::Receiver<Arc<View>>,
    peers: &watch::Receiver<Arc<PeerTable>>,
) {
    let is_ahead = || {
        let (registry, view, peers) =
            (handle.registry().borrow().clone(), view.borrow().clone(), peers.borrow().clone());
        let own = offered_services(&view, SystemTime::now().into()).services;
        let siblings = registry.members().filter(|(_, node)| node.cluster == view.site.cluster);
        let mut up = siblings.filter_map(|(id, _)| peers.get(id)).filter(|peer| peer.reach == Reach::Up).peekable();
        up.peek().is_some()
            && up.all(|peer| {
                own.iter().any(|(name, own)| own.ready > peer.services.get(name).map_or(0, |its| its.ready))
            })
    };
    let deadline = Instant::now() + CATCH_UP_WITHIN;
    while is_ahead() {
        if Instant::now() >= deadline {
            tracing::warn!(
                "the cluster's other gateways know fewer ready instances; check that they have the same manifests"
            );
            return;
        }
        sleep(HEARTBEAT_INTERVAL).await;
    }
}
