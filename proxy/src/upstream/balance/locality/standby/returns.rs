//! The gate as an open call at a standby sees it. Such a call is no attempt: only its dry runs prolong an outage.

use std::sync::Arc;

use isthmus_decision::plan::standby::SkipReason;
use isthmus_model::name::ClusterName;
use isthmus_model::view::Service;
use tokio::time::Instant;

use super::{ClusterOutage, PortBalancer, StandbyGate};

impl PortBalancer {
    fn gate_without_call(self: &Arc<Self>, service: &Service, port: u16) -> StandbyGate {
        let known = self.gates.lock().get(&port).cloned();
        match known {
            Some(state) => StandbyGate { traffic: self.clone(), port, state },
            None => StandbyGate::enter(self, service, port),
        }
    }

    /// Whether a new call to `port` of `service` may go to `cluster`.
    pub(crate) fn is_cluster_open(
        self: &Arc<Self>,
        service: &Arc<Service>,
        port: u16,
        cluster: Option<&ClusterName>,
    ) -> bool {
        self.gate_without_call(service, port).open_clusters(service).decision.is_open(cluster)
    }

    /// Whether calls skip `cluster` because its applications have refused connections.
    pub(crate) fn is_cluster_refusing(&self, port: u16, cluster: Option<&ClusterName>) -> bool {
        let Some(state) = self.gates.lock().get(&port).cloned() else { return false };
        let reason = state.lock().outages.get(&cluster.cloned()).and_then(ClusterOutage::skip_reason);
        reason == Some(SkipReason::Refusing)
    }

    /// Keeps the refusals at `port` from expiring, because a dry run has failed too.
    pub(crate) fn prolong_outages(self: &Arc<Self>, service: &Service, port: u16) {
        self.gate_without_call(service, port).state.lock().last_call_at = Instant::now();
    }

    /// Records that an application in `cluster` has accepted a connection.
    pub(crate) fn end_outage(self: &Arc<Self>, service: &Service, port: u16, cluster: Option<&ClusterName>) {
        self.gate_without_call(service, port).forget_outage(&cluster.cloned());
    }
}
