//! The certificate requests that wait for the root CA, and the clock errors that prevent signing.

use std::time::Duration;

use isthmus_api::{CaRequest, Issuance, Problem, time};
use isthmus_identity::{CLOCK_CORRECTION_MAX, CLOCK_SKEW};
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::trust::{Custody, Trust};
use isthmus_model::value::time::UnixMillis;

use super::GatewaySnapshot;

impl GatewaySnapshot {
    pub(crate) fn pending_ca_requests(&self) -> Vec<CaRequest> {
        let request = |(id, node): (&NodeId, &NodeRecord)| {
            let pending = node.pending.as_ref()?;
            Some(CaRequest {
                node: *id,
                cluster: node.cluster.clone(),
                gateway: node.gateway.clone(),
                since: pending.since,
                waiting_ms: self.now.0.saturating_sub(pending.since.0),
                certificates_end: certificate_expiry(node),
                requests: pending.requests.clone(),
            })
        };
        let mut waiting: Vec<CaRequest> = self.registry.nodes().iter().filter_map(request).collect();
        waiting.sort_by_key(|request| (request.since, request.node));
        waiting
    }

    /// Returns how far the registry's time is ahead of this gateway's clock, if that exceeds [`CLOCK_SKEW`].
    pub(crate) fn registry_time_ahead(&self) -> Option<Duration> {
        Some(self.registry.time().since(self.now)).filter(|lead| *lead > CLOCK_SKEW)
    }

    pub(crate) fn clock_problem(&self) -> Option<Problem> {
        let is_harmless = self.registry_time_ahead()? <= CLOCK_CORRECTION_MAX
            && self.registry.nodes().get(&self.status.node)?.pending.is_none();
        let (severity, effect) = match is_harmless {
            true => ("warning", "the lifetime of new join tokens begins only then"),
            false => {
                ("error", "joins fail until then: wait, or found the federation again with an empty data directory")
            }
        };
        let why = format!(
            "the registry has an entry dated {}, so this clock is behind, or a gateway's clock was ahead: set all by NTP. If this clock is right, {effect}",
            time::moment(self.registry.time())
        );
        Some(Problem::about("clock".to_owned(), severity, &why))
    }

    pub(crate) fn issuance_status(&self) -> Issuance {
        let waiting = self.pending_ca_requests();
        Issuance {
            offline: self.registry.trust().map(is_offline),
            waiting: waiting.len(),
            longest_wait_ms: waiting.first().map(|request| request.waiting_ms),
            own_certificates_end: self.registry.nodes().get(&self.status.node).and_then(certificate_expiry),
        }
    }
}

pub(crate) fn is_offline(trust: &Trust) -> bool {
    trust.issuer().custody == Custody::Offline
}

fn certificate_expiry(node: &NodeRecord) -> Option<UnixMillis> {
    node.latest().map(|issued| issued.certificates.not_after)
}
