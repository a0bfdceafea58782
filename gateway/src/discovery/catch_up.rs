//! Tracks whether a starting gateway knows enough to replace what others already know.
//!
//! Its first view lacks the reports of other clusters, the paths to them, and the registry's latest changes. A sidecar
//! that took this view would forget remote instances and relays, and the Lease's holder would empty EndpointSlices.
//!
//! A saved catalog changes no export.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isthmus_federation::Handle;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::view::View;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// How long sidecars and Kubernetes objects keep their state while a cluster or the quorum stays silent. A cluster
/// behind NAT looks down until it has attached itself again. Sidecars wait 10 s for a certificate.
const INFORMED_WITHIN: Duration = Duration::from_secs(5);
/// How long clients without a sidecar wait for the first answers. It is shorter, because they may have no other
/// gateway, and exceeds the 1.4 s after which a silent peer is down.
const FIRST_ANSWERS_WITHIN: Duration = Duration::from_secs(2);
/// The polling interval during both waits.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// A gateway's knowledge, compared with that of others.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Knowledge {
    /// It waits for the registry and for the first reports.
    Incomplete,
    /// A gateway of its cluster is up, and has a fresher catalog or a newer registry.
    BehindSibling,
    /// No gateway of its cluster is known to be better informed.
    Sufficient,
}

/// The state from which a gateway's [`Knowledge`] follows.
#[derive(Clone)]
pub(crate) struct CatchUp {
    pub(crate) own: NodeId,
    pub(crate) replica: Handle,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) peers: watch::Receiver<Arc<PeerTable>>,
    /// Whether a request for the siblings' JWT keys has ended.
    pub(crate) has_asked_for_keys: Arc<AtomicBool>,
}

/// One reading of that state.
pub(crate) struct KnownState {
    own: NodeId,
    pub(crate) registry: Arc<Registry>,
    pub(crate) view: Arc<View>,
    pub(crate) peers: Arc<PeerTable>,
}

impl KnownState {
    /// Returns the cluster's other gateways that have this reach.
    pub(crate) fn siblings(&self, reach: Reach) -> impl Iterator<Item = NodeId> {
        let all =
            self.registry.members().filter(|(id, node)| **id != self.own && node.cluster == self.view.site.cluster);
        all.map(|(id, _)| *id).filter(move |id| self.peers.get(id).map_or(Reach::Unknown, |peer| peer.reach) == reach)
    }

    /// Returns the sibling with the freshest catalog, if that is fresher than this gateway's saved one. A gateway that
    /// loses the API later follows none: each outage would move sidecars to the gateway that notices it last.
    pub(crate) fn fresher_sibling(&self) -> Option<NodeId> {
        let (freshness, id) =
            self.siblings(Reach::Up).filter_map(|id| Some((self.peers.get(&id)?.catalog, id))).max()?;
        (self.view.catalog.is_saved() && freshness > self.view.catalog).then_some(id)
    }

    /// Whether a gateway that is up has reported a newer registry than that of the view.
    fn lacks_registry_changes(&self) -> bool {
        self.peers.values().any(|peer| peer.reach == Reach::Up && peer.registry > self.view.epoch)
    }

    /// Whether a sibling has a newer registry. Its catalog must be as fresh, or each would send sidecars to the other.
    fn has_sibling_with_newer_registry(&self) -> bool {
        let mut siblings = self.siblings(Reach::Up).filter_map(|id| self.peers.get(&id));
        siblings.any(|peer| peer.registry > self.view.epoch && peer.catalog >= self.view.catalog)
    }

    /// Whether all siblings were tried, and each exporting cluster has a gateway that is up. With `accepts_down`, or if
    /// the cluster may be off, it is enough that all its gateways were tried.
    fn has_reports(&self, accepts_down: bool) -> bool {
        let mut exporters =
            self.view.clusters.values().filter(|cluster| !self.registry.exports_of(&cluster.name).is_empty());
        !self.view.roots.is_empty()
            && self.siblings(Reach::Unknown).next().is_none()
            && exporters.all(|cluster| {
                let has = |reach| cluster.gateways.values().any(|gateway| gateway.reach == reach);
                let may_be_down = accepts_down || self.registry.terms_of(&cluster.name).may_be_off;
                has(Reach::Up) || (may_be_down && !has(Reach::Unknown))
            })
    }
}

impl CatchUp {
    pub(crate) fn read(&self) -> KnownState {
        let registry = self.replica.registry().borrow().clone();
        let view = self.view.borrow().clone();
        let peers = self.peers.borrow().clone();
        KnownState { own: self.own, registry, view, peers }
    }

    /// Waits for a new view or report. Never returns once the gateway has stopped.
    pub(crate) async fn changed(&mut self) {
        tokio::select! {
            Ok(()) = self.view.changed() => {}
            Ok(()) = self.peers.changed() => {}
            else => std::future::pending().await,
        }
    }

    async fn wait_until(&self, limit: Duration, is_done: impl Fn(&KnownState) -> bool) {
        let polling = async {
            while !is_done(&self.read()) {
                sleep(POLL_INTERVAL).await;
            }
        };
        // After the limit, the gateway serves with what it has.
        let _ = timeout(limit, polling).await;
    }

    /// Waits until the peers have answered or failed, and the state in which they are ahead has arrived.
    pub(crate) async fn wait_for_first_answers(&self) {
        let first = self.view.borrow().catalog;
        let is_done = |known: &KnownState| {
            let awaits_catalog = known.view.catalog == first && known.fresher_sibling().is_some();
            let awaits_keys =
                !self.has_asked_for_keys.load(Ordering::Relaxed) && known.siblings(Reach::Up).next().is_some();
            known.has_reports(true) && !awaits_catalog && !awaits_keys && !known.lacks_registry_changes()
        };
        self.wait_until(FIRST_ANSWERS_WITHIN, is_done).await;
    }

    /// Publishes the gateway's knowledge, until it is sufficient for good.
    pub(crate) async fn publish(mut self, knowledge: watch::Sender<Knowledge>) {
        let informed =
            self.wait_until(INFORMED_WITHIN, |known| self.replica.has_caught_up() && known.has_reports(false));
        tokio::join!(self.wait_for_first_answers(), informed);
        loop {
            let known = self.read();
            let has_caught_up = self.replica.has_caught_up();
            let is_behind =
                known.fresher_sibling().is_some() || (!has_caught_up && known.has_sibling_with_newer_registry());
            let next = if is_behind { Knowledge::BehindSibling } else { Knowledge::Sufficient };
            let is_new = knowledge.send_if_modified(|last| std::mem::replace(last, next) != next);
            if is_new && next == Knowledge::BehindSibling {
                tracing::warn!(
                    "this gateway has a saved catalog or an old registry, and leaves sidecars to a better informed sibling"
                );
            }
            if has_caught_up && !known.view.catalog.is_saved() {
                return;
            }
            self.changed().await;
        }
    }
}

/// Waits until the gateway's knowledge is `wanted`, which may be never.
pub(crate) async fn wait_for_knowledge(knowledge: &watch::Receiver<Knowledge>, wanted: Knowledge) {
    if knowledge.clone().wait_for(|known| *known == wanted).await.is_err() {
        std::future::pending().await
    }
}
