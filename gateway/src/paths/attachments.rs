//! Keeps this gateway registered with relays as long as any member may be unable to connect to it directly.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use isthmus_federation::data_dir::DataDir;
use isthmus_federation::link::QUIET_HEARTBEAT;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::registry::node::NodeId;
use tokio::time::Instant;

use super::attach::HEARTBEAT_INTERVAL;
use super::task::BackgroundTask;
use super::{Attacher, PathTable};
use crate::state_file::StateFile;

/// How long a peer must be unable to dial this gateway before it attaches to relays. Peers need this long to find a
/// gateway that has just started, or to detect a dead gateway.
const ATTACH_DELAY: Duration = Duration::from_secs(2);
/// How long this gateway stays attached once all peers can dial it again, so that a flapping path does not make the
/// attachments flap.
const DETACH_DELAY: Duration = Duration::from_secs(30);
/// The file in the data directory that says whether this gateway needed relays. If so, it attaches at once after a
/// restart, because [`ATTACH_DELAY`] would use up most of the time after which its standbys open.
const FILE: &str = "needs-relays.json";

pub(super) struct Attachments {
    attacher: Attacher,
    file: StateFile,
    /// The task for each relay, with the reason of its last failure.
    tasks: BTreeMap<NodeId, (PeerAddress, BackgroundTask<Option<String>>)>,
    /// Whether some peer cannot dial this gateway, and when that last changed.
    undialable: (bool, Instant),
    needs_relays: bool,
}

impl Attachments {
    pub(super) fn new(attacher: Attacher, data: &DataDir) -> Self {
        let file = StateFile::new(data.path(), FILE);
        let needs_relays = file.load();
        Self { attacher, file, tasks: BTreeMap::new(), undialable: (false, Instant::now()), needs_relays }
    }

    pub(super) fn attacher(&self) -> &Attacher {
        &self.attacher
    }

    /// Whether [`ATTACH_DELAY`] is running, so that [`needs_relays`](Self::needs_relays) may change without a new
    /// event.
    pub(super) fn is_attach_pending(&self) -> bool {
        self.undialable.0 && !self.needs_relays
    }

    pub(super) fn needs_relays(&self) -> bool {
        self.needs_relays
    }

    /// Records whether some peer cannot dial this gateway. A gateway without an address needs relays at once.
    pub(super) fn record_dialability(&mut self, is_undialable: bool, has_no_address: bool) {
        if self.undialable.0 != is_undialable {
            self.undialable = (is_undialable, Instant::now());
        }
        let needs_relays = has_no_address || is_undialable;
        let delay = if is_undialable { ATTACH_DELAY } else { DETACH_DELAY };
        if needs_relays != self.needs_relays && (has_no_address || self.undialable.1.elapsed() >= delay) {
            self.needs_relays = needs_relays;
            let file = self.file.clone();
            tokio::spawn(async move { file.save(needs_relays).await });
        }
    }

    /// Attaches to each new relay in `relays`, and detaches from the relays that are not listed.
    pub(super) fn reconcile(
        &mut self,
        relays: BTreeMap<NodeId, PeerAddress>,
        is_quiet: impl Fn(NodeId) -> bool,
        state: &PathTable,
    ) {
        self.tasks.retain(|id, (address, _)| relays.get(id) == Some(address));
        let known: BTreeSet<NodeId> = self.tasks.keys().copied().collect();
        for (id, relay) in relays.into_iter().filter(|(id, _)| !known.contains(id)) {
            let (attacher, paths, address) = (self.attacher.clone(), state.clone(), relay.clone());
            let hop = move || paths.report().peers.get(&id)?.paths.first_dial_hop().cloned();
            let task = BackgroundTask::start(Some("no answer".to_owned()), &state.0.wake_finder, |outlet| {
                attacher.stay_attached(address, hop, outlet)
            });
            self.tasks.insert(id, (relay, task));
        }
        for (id, (_, task)) in &self.tasks {
            task.set_interval(if is_quiet(*id) { QUIET_HEARTBEAT } else { HEARTBEAT_INTERVAL });
        }
    }

    /// The relays, each with the reason if the attachment fails.
    pub(super) fn status_by_relay(&self) -> BTreeMap<NodeId, Option<String>> {
        self.tasks.iter().map(|(id, (_, task))| (*id, task.latest())).collect()
    }
}
