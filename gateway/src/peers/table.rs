//! The table of all other gateways' health, from streams and from the summaries of hubs.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_federation::Handle;
use isthmus_federation::dial::Dialer;
use isthmus_federation::protocol::PeerProtocols;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::health::{PeerHealth, PeerTable, Reach, WatchTerms};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use tokio::sync::watch;
use tokio_util::task::AbortOnDropHandle;

use super::watch::WatchedPeer;
use crate::paths::HealthSource;
use crate::quotas::Quotas;

/// Maintains the peer health table of the local gateway, `own` in `cluster`.
pub(crate) struct PeerWatcher {
    pub(crate) own: NodeId,
    pub(crate) cluster: ClusterName,
    pub(crate) registry: watch::Receiver<Arc<Registry>>,
    pub(crate) dialer: Dialer,
    pub(crate) peer_protocols: PeerProtocols,
    /// Receives the other gateways' usage of limits.
    pub(crate) quotas: Quotas,
    /// The health of all peers. A heartbeat without changes is stored, but does not notify receivers.
    pub(crate) table: watch::Sender<Arc<PeerTable>>,
}

struct HealthWatchTask {
    address: PeerAddress,
    watch_mode: watch::Sender<WatchTerms>,
    task: AbortOnDropHandle<()>,
}

impl PeerWatcher {
    /// Opens and closes health streams, and applies hub summaries, as `sources` changes. Runs until dropped.
    pub(crate) async fn run(self, mut sources: watch::Receiver<Arc<BTreeMap<NodeId, HealthSource>>>) {
        let (mut registry, watcher) = (self.registry.clone(), Arc::new(self));
        let (mut streams, mut before) = (BTreeMap::<NodeId, HealthWatchTask>::new(), Arc::<BTreeMap<_, _>>::default());
        loop {
            let (members, now) = (registry.borrow_and_update().nodes().clone(), sources.borrow_and_update().clone());
            let wanted = |id: &NodeId| match now.get(id)? {
                HealthSource::Stream(watch) => Some((PeerAddress::from(members.get(id)?), *watch)),
                HealthSource::Hub(..) | HealthSource::None => None,
            };
            let ended =
                streams.extract_if(.., |id, stream| wanted(id).is_none_or(|(address, _)| address != stream.address));
            for (_, HealthWatchTask { task, address, .. }) in Vec::from_iter(ended) {
                // Wait for the aborted task, so that it cannot write to the table later.
                task.abort();
                let _ = task.await;
                watcher.dialer.link(&address).release_channel();
            }
            for (id, (address, watch)) in now.keys().filter_map(|id| Some((*id, wanted(id)?))) {
                let stream = streams.entry(id).or_insert_with(|| {
                    let (watch_mode, wanted) = watch::channel(watch);
                    let task = AbortOnDropHandle::new(tokio::spawn(
                        WatchedPeer::new(watcher.clone(), id, address.clone()).watch(wanted),
                    ));
                    HealthWatchTask { address, watch_mode, task }
                });
                stream.watch_mode.send_if_modified(|known| std::mem::replace(known, watch) != watch);
            }
            watcher.table.send_if_modified(|table| watcher.apply_hub_summaries(table, &before, &now));
            before = now;
            tokio::select! {
                changed = sources.changed() => if changed.is_err() { return },
                changed = registry.changed() => if changed.is_err() { return },
            }
        }
    }

    /// Updates the entries of gateways that are not watched directly, keeping their last reports. Returns whether any
    /// entry was updated.
    fn apply_hub_summaries(
        &self,
        table: &mut Arc<PeerTable>,
        before: &BTreeMap<NodeId, HealthSource>,
        now: &BTreeMap<NodeId, HealthSource>,
    ) -> bool {
        let mut is_news = false;
        for gone in before.keys().filter(|id| !now.contains_key(id)) {
            is_news |= Arc::make_mut(table).remove(gone).is_some();
        }
        for (id, source) in now.iter().filter(|(id, source)| before.get(id) != Some(source)) {
            let known = PeerHealth {
                links: None,
                clock_ahead: None,
                round_trip: None,
                ..table.get(id).cloned().unwrap_or_default()
            };
            let next = match source {
                HealthSource::Stream(_) => continue,
                HealthSource::Hub(hub, summary) => {
                    self.peer_protocols.record(*id, summary.health.protocol);
                    // Keep the known state if the summary is unchanged, because a direct stream may have delivered
                    // newer data.
                    let latest = if known.summary == summary.health.summary { known } else { summary.health.clone() };
                    PeerHealth { reach: Reach::Up, heard_through: Some(*hub), is_foreign: false, ..latest }
                }
                // Only a failed direct watch marks a peer down, because this gateway may have a path that the hubs
                // lack.
                HealthSource::None => {
                    let reach = if known.reach == Reach::Down { Reach::Down } else { Reach::Unknown };
                    PeerHealth { reach, heard_through: None, protocol: self.peer_protocols.version_of(*id), ..known }
                }
            };
            Arc::make_mut(table).insert(*id, next);
            is_news = true;
        }
        is_news
    }
}

/// Notifies the local Raft learner when its leader is down. The learner would otherwise wait for the next of its
/// infrequent heartbeats.
pub(crate) async fn notify_when_leader_is_down(handle: Handle, mut peers: watch::Receiver<Arc<PeerTable>>) {
    let mut doubted = None;
    while peers.changed().await.is_ok() {
        let leader = handle.status().borrow().leader;
        let lost = leader.filter(|leader| peers.borrow().get(leader).is_some_and(|peer| peer.reach == Reach::Down));
        if std::mem::replace(&mut doubted, lost) != lost && lost.is_some() {
            handle.report_leader_unresponsive();
        }
    }
}
