//! Times how long a session's cluster has been forbidden to export its service. A session has one cluster and one
//! service, so ending it ends exactly the forbidden calls, of any kind, and a call needs no check of its own.

use isthmus_model::access::reauthorization::{ExportBan, FORBIDDEN_GRACE, export_ban};
use isthmus_model::view::LookupKey;
use tokio::time::Instant;

use super::{PoolState, SessionPoolKey};
use crate::agent::AgentHandle;

/// The start of a ban that has held at each check since.
#[derive(Default)]
pub(super) struct BanTimer(Option<Instant>);

impl BanTimer {
    /// Checks the session of `key`, and returns a ban that has lasted for [`FORBIDDEN_GRACE`].
    pub(super) fn check(&mut self, pool: &PoolState, key: &SessionPoolKey) -> Option<ExportBan> {
        let Some(ban) = pool.certain_ban(key) else {
            self.0 = None;
            return None;
        };
        (self.0.get_or_insert_with(Instant::now).elapsed() >= FORBIDDEN_GRACE).then_some(ban)
    }
}

impl PoolState {
    fn certain_ban(&self, (destination, service): &SessionPoolKey) -> Option<ExportBan> {
        let cluster = destination.cluster()?;
        let view = self.view.borrow().clone();
        if let Some(agent) = self.agent.as_ref().filter(|_| !view.covers(service)) {
            // A new stream does not bring a service that was found by an address which it has lost since. If the queue
            // is full, the next check asks again.
            let _ = agent.demand.try_send(LookupKey::Service(service.clone()));
        }
        // The export rule that allows the cluster may be among the changes that the sidecar misses.
        export_ban(&view, service, cluster).filter(|_| !self.agent.as_ref().is_some_and(AgentHandle::is_detached))
    }
}
