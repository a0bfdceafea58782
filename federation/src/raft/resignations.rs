//! Tracks gateways that are about to stop or be removed, so that the leader can move their votes first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// How long a resignation stays valid unless it is repeated. By then, the leader has detected that a stopped gateway is
/// unresponsive.
const RESIGNATION_TTL: Duration = Duration::from_secs(5);

/// The reason why a gateway gives up its vote.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resignation {
    /// The gateway is shutting down, and may not restart.
    Stopping,
    /// The gateway is being replaced, or its cluster is leaving or being fenced.
    Departing,
}

/// The gateways that are giving up their votes, with the reason and time. Clones share the state.
#[derive(Clone, Default)]
pub(crate) struct Resignations {
    recorded: Arc<Mutex<BTreeMap<(Resignation, NodeId), Instant>>>,
    added: Arc<Notify>,
}

impl Resignations {
    pub(crate) fn record(&self, why: Resignation, node: NodeId) {
        let mut all = self.recorded.lock();
        all.retain(|_, at| at.elapsed() < RESIGNATION_TTL);
        if all.insert((why, node), Instant::now()).is_none() {
            self.added.notify_one();
        }
    }

    /// Waits for a new resignation. Only one task may wait.
    pub(super) async fn wait_for_new(&self) {
        self.added.notified().await;
    }

    pub(crate) fn resigned_gateways(&self, why: Resignation) -> BTreeSet<NodeId> {
        let all = self.recorded.lock();
        all.iter()
            .filter(|((known, _), at)| *known == why && at.elapsed() < RESIGNATION_TTL)
            .map(|((_, node), _)| *node)
            .collect()
    }
}
