//! Keeps this gateway attached to relays while a member may be unable to dial it.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_federation::link::QUIET_HEARTBEAT;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::registry::node::NodeId;
use tokio::time::Instant;

use super::attach::HEARTBEAT;
use super::task::Task;
use super::{Attacher, PathState};

/// How long a peer must be unable to dial this gateway before it attaches to relays. Peers need this long to find a
/// gateway that has just started, or to detect a dead gateway.
const ATTACH_AFTER: Duration = Duration::from_secs(2);
/// How long this gateway stays attached once all peers can dial it again, so that a flapping path does not make the
/// attachments flap.
const DETACH_AFTER: Duration = Duration::from_secs(30);

pub(super) struct Attachments {
    attacher: Attacher,
    /// The task for each relay, with the reason of its last failure.
    tasks: BTreeMap<NodeId, (PeerAddress, Task<Option<String>>)>,
    /// Whether some peer cannot dial this gateway, and when that last changed.
    missed: (bool, Instant),
    counts_as_missed: bool,
}

impl Attachments {
    pub(super) fn new(attacher: Attacher) -> Self {
        Self { attacher, tasks: BTreeMap::new(), missed: (false, Instant::now()), counts_as_missed: false }
    }

    pub(super) fn attacher(&self) -> &Attacher {
        &self.attacher
    }

    /// Whether [`ATTACH_DELAY`] is running, so that [`needs_relays`](Self::needs_relays) may change without a new
    /// event.
    pub(super) fn is_pending(&self) -> bool {
        self.missed.0 && !self.counts_as_missed
    }

    pub(super) fn counts_as_missed(&self) -> bool {
        self.counts_as_missed
    }

    /// Records whether some peer cannot dial this gateway. A gateway without an address needs relays at once.
    pub(super) fn note(&mut self, is_missed: bool, is_certain: bool) {
        if self.missed.0 != is_missed {
            self.missed = (is_missed, Instant::now());
        }
        if is_certain || self.missed.1.elapsed() >= if is_missed { ATTACH_AFTER } else { DETACH_AFTER } {
            self.counts_as_missed = is_certain || is_missed;
        }
    }

    /// Attaches to each new relay in `relays`, and detaches from the relays that are not listed.
    pub(super) fn keep(
        &mut self,
        relays: BTreeMap<NodeId, PeerAddress>,
        is_quiet: impl Fn(NodeId) -> bool,
        state: &PathState,
    ) {
        self.tasks.retain(|id, (address, _)| relays.get(id) == Some(address));
        let known: BTreeSet<NodeId> = self.tasks.keys().copied().collect();
        for (id, relay) in relays.into_iter().filter(|(id, _)| !known.contains(id)) {
            let (attacher, paths, address) = (self.attacher.clone(), state.clone(), relay.clone());
            let hop = move || paths.report().peers.get(&id)?.paths.hop().cloned();
            let task = Task::start(Some("no answer".to_owned()), &state.0.news, |outlet| {
                attacher.stay_attached(address, hop, outlet)
            });
            self.tasks.insert(id, (relay, task));
        }
        for (id, (_, task)) in &self.tasks {
            task.set_pause(if is_quiet(*id) { QUIET_HEARTBEAT } else { HEARTBEAT });
        }
    }

    /// The relays, each with the reason if the attachment fails.
    pub(super) fn report(&self) -> BTreeMap<NodeId, Option<String>> {
        self.tasks.iter().map(|(id, (_, task))| (*id, task.latest())).collect()
    }
}
