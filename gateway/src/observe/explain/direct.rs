//! Evaluates a call that Kubernetes routes from pod to pod. No data plane can dry-run such a call, so the result is
//! computed from the view.

use std::borrow::Cow;
use std::net::SocketAddr;

use isthmus_api::ExplainRequest;
use isthmus_model::access::caller::{ForwardedClient, PeerCredential, identify};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authentication::VerifiedJwt;
use isthmus_model::rules::authorization::{AccessRequest, HttpRequest, evaluate_policies};
use isthmus_model::rules::http::RoutableRequest;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::PolicyTarget;
use isthmus_wire::observe::{Cause, DryRunResult};

use super::route::BareRequest;
use super::{ExplainedCaller, called_port};
use crate::observe::state::GatewaySnapshot;

impl HttpRequest for BareRequest<'_> {
    fn method(&self) -> &str {
        RoutableRequest::method(self)
    }

    fn path(&self) -> &str {
        RoutableRequest::path(self)
    }

    fn host(&self) -> Option<(String, u16)> {
        Some((self.asked.to.cluster_host(), self.port))
    }

    fn header(&self, _: &str) -> Vec<Cow<'_, str>> {
        Vec::new()
    }

    fn token(&self) -> Option<&VerifiedJwt> {
        None
    }
}

/// Simulates a dry run by evaluating the access policies. The result includes the address of an instance to probe.
pub(crate) fn simulate_direct_call(
    now: &GatewaySnapshot,
    asked: &ExplainRequest,
    caller: &ExplainedCaller<'_>,
) -> Option<DryRunResult> {
    let view = &now.snapshot;
    let (port, protocol) = called_port(now, asked)?;
    let client = caller.instances.first();
    let id = client.and_then(|one| Some(SpiffeId::workload(view.site.trust_domain(), one.istio.clone()?)));
    let credential = id.as_ref().map_or(PeerCredential::None, PeerCredential::Istio);
    let caller = identify(view, credential, client.map(|one| one.address), ForwardedClient::default());
    let request = BareRequest { asked, port };
    let mut result = DryRunResult {
        cause: Cause::Instance.into(),
        backend: format!("{}:{port}", asked.to),
        cluster: view.site.cluster.to_string(),
        ..DryRunResult::default()
    };
    let is_lost = asked.without.as_ref() == Some(&view.site.cluster);
    for endpoint in
        view.services.get(&asked.to)?.endpoints.iter().filter(|endpoint| !is_lost && endpoint.accepts_traffic())
    {
        let Some(&port) = endpoint.ports.get(&port) else { continue };
        let access = AccessRequest {
            caller,
            destination: Some(endpoint.address),
            server_name: None,
            services: std::slice::from_ref(&asked.to),
            port,
            http: (protocol != AppProtocol::Tcp).then_some(&request as &dyn HttpRequest),
        };
        // On a pod-to-pod call, policies are enforced only if the destination has a sidecar.
        let policies = view.access_rules_for(PolicyTarget::Workload(Some(&endpoint.workload), endpoint.address), port);
        result.upstream = SocketAddr::new(endpoint.address, port).to_string();
        match evaluate_policies(policies.filter(|_| endpoint.is_in_mesh()), &access) {
            Ok(_) => result.set_cause(Cause::None),
            Err(denial) => {
                return Some(DryRunResult { cause: Cause::Policy.into(), reason: denial.to_string(), ..result });
            }
        }
    }
    Some(result)
}
