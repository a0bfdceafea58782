//! Lists open connections, so that a process can ask them to end while it goes on accepting new ones.

use std::collections::BTreeMap;
use std::sync::Arc;

use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

/// The connections that are open, oldest first. The listeners' limits bound their number. Clones share the list.
#[derive(Clone, Debug, Default)]
pub struct OpenConnections(Arc<Mutex<ConnectionList>>);

#[derive(Debug, Default)]
struct ConnectionList {
    next_id: u64,
    /// The time at which each connection was opened, and the token that asks it to end.
    open: BTreeMap<u64, (Instant, CancellationToken)>,
    /// The connections with a lower ID have been asked to end.
    retired_below: u64,
}

/// Keeps a connection in its list until it is dropped.
#[derive(Debug)]
pub struct OpenConnection {
    list: OpenConnections,
    id: u64,
    drain: CancellationToken,
}

impl OpenConnections {
    /// Adds a connection, which drains when it is retired, or with `drain`.
    #[must_use]
    pub fn register(&self, drain: &CancellationToken) -> OpenConnection {
        let drain = drain.child_token();
        let mut list = self.0.lock();
        let id = list.next_id;
        list.next_id += 1;
        list.open.insert(id, (Instant::now(), drain.clone()));
        OpenConnection { list: self.clone(), id, drain }
    }

    /// Asks the connections that are open to finish their calls and end.
    pub fn retire(&self) {
        let mut list = self.0.lock();
        for (_, (_, drain)) in list.open.range(list.retired_below..) {
            drain.cancel();
        }
        list.retired_below = list.next_id;
    }

    /// Whether a retired connection is still open.
    #[must_use]
    pub fn has_retired(&self) -> bool {
        let list = self.0.lock();
        list.open.range(..list.retired_below).next().is_some()
    }

    /// The time at which the newest connection was opened.
    #[must_use]
    pub fn newest_opened_at(&self) -> Option<Instant> {
        self.0.lock().open.last_key_value().map(|(_, (opened_at, _))| *opened_at)
    }
}

impl OpenConnection {
    /// The token that asks the connection to finish its calls and end.
    #[must_use]
    pub fn drain(&self) -> &CancellationToken {
        &self.drain
    }
}

impl Drop for OpenConnection {
    fn drop(&mut self) {
        self.list.0.lock().open.remove(&self.id);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn retirement_concerns_only_the_connections_that_were_open() {
        let shutdown = CancellationToken::new();
        let list = OpenConnections::default();
        let old = list.register(&shutdown);
        list.retire();
        let new = list.register(&shutdown);
        assert!(old.drain().is_cancelled() && !new.drain().is_cancelled() && list.has_retired());

        drop(old);
        assert!(!list.has_retired());
        shutdown.cancel();
        assert!(new.drain().is_cancelled());
        drop(new);
        assert_eq!(list.newest_opened_at(), None);
    }
}
