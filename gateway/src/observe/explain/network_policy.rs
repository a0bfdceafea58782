//! Names a NetworkPolicy among the causes of a failed connection. Most networks drop the packets that a policy forbids.
//! kube-router, which k3s includes, rejects them, so that the port seems to be closed.

use std::net::SocketAddr;

use isthmus_model::service::Endpoint;
use isthmus_wire::observe::DryRunResult;

use super::{Facts, OutboundHop};

const MANUAL: &str = "see docs/reference/ports.md#networkpolicies";

impl Facts<'_> {
    /// Returns a hint that a NetworkPolicy may block the connection; empty outside Kubernetes. A policy that allows an
    /// application's port does not allow its sidecar's port.
    pub(super) fn network_policy_hint(&self) -> String {
        match self.now.is_in_pod {
            true => format!("; a NetworkPolicy at either end can cause a timeout or a refusal: {MANUAL}"),
            false => String::new(),
        }
    }

    /// Returns the remedy for an instance that was chosen, and did not take the call.
    pub(super) fn application_remedy(&self, result: &DryRunResult) -> String {
        let remedy = "check that the application runs, and listens on the port that the Service names";
        // The gateway has connected in place of the caller.
        if self.caller.first_hop == OutboundHop::Direct && self.now.is_in_pod {
            return format!(
                "{remedy}; a NetworkPolicy that rejects the gateways looks the same, even if it admits the caller: {MANUAL}"
            );
        }

        // No NetworkPolicy stands between a sidecar and its application.
        match self.called_instance(result).is_some_and(|instance| instance.sidecar_port.is_some()) {
            true => remedy.to_owned(),
            false => format!("{remedy}{}", self.network_policy_hint()),
        }
    }

    /// Returns the instance that a dry run went to, if it is one of this cluster.
    fn called_instance(&self, result: &DryRunResult) -> Option<&Endpoint> {
        let called = result.upstream.parse::<SocketAddr>().ok().filter(|_| self.is_here(result))?;
        self.backend()?.endpoints.iter().find(|endpoint| endpoint.address == called.ip())
    }
}
