//! Detects clusters that cannot reach this gateway.
//!
//! Every gateway opens a health stream to each other one. A cluster that answers this gateway but has no stream to it
//! cannot connect: the return path is blocked, or this gateway advertises the wrong address.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

/// The polling interval. A stream that opens and breaks between two polls does not count.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);
/// How long a cluster may take to open its stream before it is reported. New and returning gateways try every 250 ms.
const REACHES_WITHIN: Duration = Duration::from_secs(30);

/// The open health streams of other gateways, by cluster. Clones share them.
#[derive(Clone, Default)]
pub struct Watchers(Arc<Mutex<BTreeMap<ClusterName, usize>>>);

/// A guard that counts one stream until dropped.
pub(super) struct Watching(Watchers, ClusterName);

impl Watchers {
    /// Starts the detection, with no streams counted. Also returns a channel with the clusters that answer this gateway
    /// but cannot connect to it, updated until `shutdown`.
    #[must_use]
    pub fn start(
        own: &ClusterName,
        registry: watch::Receiver<Arc<Registry>>,
        peers: watch::Receiver<Arc<PeerTable>>,
        shutdown: &CancellationToken,
    ) -> (Self, watch::Receiver<BTreeSet<ClusterName>>) {
        let (watchers, (publish, missing)) = (Self::default(), watch::channel(BTreeSet::new()));
        let finding = watchers.clone().find_missing(own.clone(), registry, peers, publish);
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(finding));
        (watchers, missing)
    }

    pub(super) fn register_watcher(&self, cluster: ClusterName) -> Watching {
        *self.0.lock().unwrap_or_else(PoisonError::into_inner).entry(cluster.clone()).or_default() += 1;
        Watching(self.clone(), cluster)
    }

    async fn find_missing(
        self,
        own: ClusterName,
        registry: watch::Receiver<Arc<Registry>>,
        peers: watch::Receiver<Arc<PeerTable>>,
        publish: watch::Sender<BTreeSet<ClusterName>>,
    ) {
        let mut missing: BTreeMap<ClusterName, Instant> = BTreeMap::new();
        while !publish.is_closed() {
            sleep(LOOK_INTERVAL).await;
            let (registry, peers) = (registry.borrow().clone(), peers.borrow().clone());
            let answers = |id| peers.get(id).is_some_and(|peer| peer.reach == Reach::Up);
            let answering = registry.members().filter(|(id, _)| answers(*id)).map(|(_, node)| &node.cluster);
            let absent: BTreeSet<ClusterName> =
                answering.filter(|cluster| **cluster != own && !self.is_watched_by(cluster)).cloned().collect();
            missing.retain(|cluster, _| absent.contains(cluster));
            for cluster in absent {
                missing.entry(cluster).or_insert_with(Instant::now);
            }
            let late = missing.iter().filter(|(_, since)| since.elapsed() >= REACHES_WITHIN);
            let late: BTreeSet<ClusterName> = late.map(|(cluster, _)| cluster.clone()).collect();
            publish.send_if_modified(|known| {
                for cluster in late.difference(known) {
                    tracing::warn!(
                        %cluster,
                        "the gateways of this cluster cannot connect to this one: check the load balancer, firewalls and `advertise`"
                    );
                }
                let is_new = *known != late;
                *known = late;
                is_new
            });
        }
    }

    fn is_watched_by(&self, cluster: &ClusterName) -> bool {
        self.0.lock().unwrap_or_else(PoisonError::into_inner).contains_key(cluster)
    }
}

impl Drop for Watching {
    fn drop(&mut self) {
        let Self(Watchers(streams), cluster) = self;
        let mut streams = streams.lock().unwrap_or_else(PoisonError::into_inner);
        if let Some(open) = streams.get_mut(cluster) {
            *open -= 1;
            if *open == 0 {
                streams.remove(cluster);
            }
        }
    }
}
