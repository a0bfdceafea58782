//! The gateways that are about to go, and whose votes the leader moves first.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a resignation counts unless it is repeated. By then, a gateway that has stopped is known to be silent.
const VALID_FOR: Duration = Duration::from_secs(5);

/// The reason why a gateway goes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Resignation {
    /// Its process ends, and may not come back.
    Stopping,
    /// It is replaced, or its cluster leaves or is fenced.
    Departing,
}

/// The resignations of members. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Resignations(Arc<Mutex<BTreeMap<(Resignation, NodeId), Instant>>>);

impl Resignations {
    pub(crate) fn record(&self, why: Resignation, node: NodeId) {
        let mut all = self.0.lock();
        all.retain(|_, at| at.elapsed() < VALID_FOR);
        all.insert((why, node), Instant::now());
    }

    pub(crate) fn gateways(&self, why: Resignation) -> BTreeSet<NodeId> {
        let all = self.0.lock();
        all.iter()
            .filter(|((known, _), at)| *known == why && at.elapsed() < VALID_FOR)
            .map(|((_, node), _)| *node)
            .collect()
    }
}
