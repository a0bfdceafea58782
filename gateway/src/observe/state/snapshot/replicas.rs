//! The registry's replicas, with the names of their gateways.

use std::borrow::Cow;

use isthmus_api as api;
use isthmus_federation::replicas::ReplicaView;

use super::GatewaySnapshot;

impl GatewaySnapshot {
    pub(crate) fn replicas(&self) -> api::RegistryView {
        let status = &self.status;
        let view = (self.replicas)();
        let leader = status.leader;
        let replica = |replica: ReplicaView| api::Replica {
            member: self.member(replica.node),
            role: Cow::Borrowed(match replica.votes {
                true if leader == Some(replica.node) => "leader",
                true => "voter",
                false => "learner",
            }),
            lag_entries: replica.lag_entries,
            lag_ms: replica.lag_ms,
            heard_ms_ago: replica.heard_ms_ago,
        };
        api::RegistryView {
            term: status.term,
            leader: leader.map(|leader| self.member(leader)),
            last_log: status.last_log,
            applied: status.applied,
            snapshot: view.snapshot,
            purged: view.purged,
            file_bytes: view.file_bytes,
            disk_free_bytes: view.disk_free_bytes,
            quorum_margin: view.quorum_margin,
            replicas: view.replicas.into_iter().map(replica).collect(),
        }
    }
}
