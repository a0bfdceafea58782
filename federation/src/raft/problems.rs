//! Replication problems that need an operator, such as incompatible versions or a second registry.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;
use tokio::time::Instant;

/// How long a problem is reported after it last occurred: longer than the pause between two refused calls.
const REPORTED_FOR: Duration = Duration::from_secs(20);

/// The direction of the refused messages.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum MessageDirection {
    /// This gateway refuses the peer's messages.
    Incoming,
    /// The peer refuses this gateway's messages.
    Outgoing,
}

/// The problems of one replica, by direction and peer. Clones share them.
#[derive(Clone, Debug, Default)]
pub(crate) struct ReplicationProblems(Arc<Mutex<BTreeMap<(MessageDirection, String), ReplicationProblem>>>);

#[derive(Debug)]
struct ReplicationProblem {
    text: String,
    last_seen: Instant,
}

impl ReplicationProblems {
    /// Records a problem with `peer`. It is logged only when it is new, because it recurs with every message.
    pub(crate) fn record(&self, direction: MessageDirection, peer: &str, text: &str) {
        let text = match direction {
            MessageDirection::Outgoing if !text.contains(peer) => {
                format!("{peer} refuses messages of the registry: {text}")
            }
            _ => text.to_owned(),
        };
        let mut problems = self.0.lock();
        let problem = ReplicationProblem { text, last_seen: Instant::now() };
        let known = problems.get(&(direction, peer.to_owned()));
        if !known.is_some_and(|known| known.is_current() && known.text == problem.text) {
            tracing::error!("{}", problem.text);
        }
        problems.insert((direction, peer.to_owned()), problem);
    }

    /// Removes the problem with `peer`: a message was accepted.
    pub(crate) fn resolve(&self, direction: MessageDirection, peer: &str) {
        self.0.lock().remove(&(direction, peer.to_owned()));
    }

    /// The current problems, each with its remedy.
    pub(crate) fn current(&self) -> BTreeSet<String> {
        let mut problems = self.0.lock();
        problems.retain(|_, problem| problem.is_current());
        problems.values().map(|problem| problem.text.clone()).collect()
    }
}

impl ReplicationProblem {
    fn is_current(&self) -> bool {
        self.last_seen.elapsed() <= REPORTED_FOR
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_problem_is_reported_while_it_recurs() {
        let problems = ReplicationProblems::default();
        let only = |text: &str| BTreeSet::from([text.to_owned()]);
        for _ in 0..5 {
            problems.record(MessageDirection::Incoming, "us-west/gw-1", "another registry");
            tokio::time::advance(REPORTED_FOR).await;
            assert_eq!(problems.current(), only("another registry"));
        }
        problems.record(MessageDirection::Incoming, "us-west/gw-1", "protocol 9");
        assert_eq!(problems.current(), only("protocol 9"), "the latest replaces the one before");
        tokio::time::advance(REPORTED_FOR + Duration::from_secs(1)).await;
        assert!(problems.current().is_empty());
        problems.record(MessageDirection::Outgoing, "us-west/gw-1", "upgrade it");
        assert_eq!(problems.current(), only("us-west/gw-1 refuses messages of the registry: upgrade it"));
        problems.resolve(MessageDirection::Outgoing, "us-west/gw-1");
        assert!(problems.current().is_empty());
    }
}
