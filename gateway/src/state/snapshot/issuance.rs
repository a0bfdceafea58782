//! The certificate requests that wait for the root.

use isthmus_api::{CaRequest, Issuance};
use isthmus_model::registry::node::{Node, NodeId};
use isthmus_model::registry::trust::{Custody, Trust};
use isthmus_model::value::time::UnixMillis;

use super::GatewaySnapshot;

impl GatewaySnapshot {
    pub(crate) fn waiting(&self) -> Vec<CaRequest> {
        let request = |(id, node): (&NodeId, &Node)| {
            let pending = node.pending.as_ref()?;
            Some(CaRequest {
                node: *id,
                cluster: node.cluster.clone(),
                gateway: node.gateway.clone(),
                since: pending.since,
                waiting_ms: self.now.0.saturating_sub(pending.since.0),
                certificates_end: certificates_end(node),
                requests: pending.requests.clone(),
            })
        };
        let mut waiting: Vec<CaRequest> = self.registry.nodes().iter().filter_map(request).collect();
        waiting.sort_by_key(|request| (request.since, request.node));
        waiting
    }

    pub(crate) fn issuance(&self) -> Issuance {
        let waiting = self.waiting();
        Issuance {
            offline: self.registry.trust().map(is_offline),
            waiting: waiting.len(),
            longest_wait_ms: waiting.first().map(|request| request.waiting_ms),
            own_certificates_end: self.registry.nodes().get(&self.status.node).and_then(certificates_end),
        }
    }
}

pub(crate) fn is_offline(trust: &Trust) -> bool {
    trust.issuer().custody == Custody::Offline
}

fn certificates_end(node: &Node) -> Option<UnixMillis> {
    node.latest().map(|issued| issued.certificates.not_after)
}
