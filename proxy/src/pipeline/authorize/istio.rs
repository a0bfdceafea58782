//! Decides which calls reach a sidecar of Istio with this data plane's certificate from istiod.
//!
//! That sidecar sees all calls of a gateway under one account, so a policy that names the ingress would not apply
//! there. The gateway therefore applies the workload's policies first, as our own sidecar would.

use std::net::IpAddr;
use std::sync::Arc;

use http::{HeaderValue, Request};
use isthmus_model::decision::caller::{ForwardedClient, PeerCredential, identify};
use isthmus_model::rules::authorization::HttpRequest;
use isthmus_model::rules::http::Scheme;
use isthmus_model::service::{AppProtocol, Endpoint};
use isthmus_model::view::PolicyTarget;

use super::AuthzCall;
use super::judged_request::JudgedRequest;
use crate::data_plane::DataPlane;
use crate::http::RequestBody;
use crate::http::head::with_body;
use crate::pipeline::authenticate::authenticator;
use crate::pipeline::context::{Error, Exchange, ServiceDestination};
use crate::upstream::application::ApplicationPool;
use crate::upstream::istio::IstioServer;

/// A call that begins at this data plane, for an instance without our sidecar.
pub(in crate::pipeline) struct DirectCall<'a> {
    pub(in crate::pipeline) destination: &'a ServiceDestination,
    pub(in crate::pipeline) endpoint: &'a Endpoint,
    /// The [peer_header](super::ingress::peer_header) of a call through the ingress.
    pub(in crate::pipeline) ingress: Option<&'a HeaderValue>,
    pub(in crate::pipeline) client: Option<IpAddr>,
    /// `None` for opaque bytes.
    pub(in crate::pipeline) request: Option<&'a Request<RequestBody>>,
}

impl DirectCall<'_> {
    /// Returns the connections with Istio's mutual TLS, or `None` if the call is made without it.
    ///
    /// # Errors
    /// If the workload's policies deny a call through the ingress.
    pub(in crate::pipeline) fn istio_pool(&self, plane: &DataPlane) -> Result<Option<ApplicationPool>, Error> {
        let server = IstioServer::for_endpoint(&self.destination.service, self.destination.port.port, self.endpoint);
        let pool = plane.istio_pool(server.as_ref().filter(|_| plane.vouches_to_istio(self.ingress)));
        if let Some(gateways) = self.ingress.filter(|_| pool.is_some()) {
            self.authorize(plane, gateways.to_str().unwrap_or_default())?;
        }
        Ok(pool)
    }

    fn authorize(&self, plane: &DataPlane, gateways: &str) -> Result<(), Error> {
        let Self { destination: ServiceDestination { service, port, .. }, endpoint, client, .. } = *self;
        let view = plane.view();
        let workload = Some(&endpoint.workload);
        let app_port = *endpoint.ports.get(&port.port).unwrap_or(&port.port);
        // Authenticate a copy of the request, because Istio's sidecar needs the tokens that the JWT rules remove.
        let request = self.request.filter(|_| port.protocol != AppProtocol::Tcp);
        let mut copy = request.map(|request| Exchange::new(with_body(request, RequestBody::empty())));
        if let Some(copy) = &mut copy {
            let authenticate = authenticator(plane);
            let rules = view.jwt_rules_for(PolicyTarget::Workload(workload, endpoint.address), app_port);
            let rules: Vec<_> = rules.collect();
            copy.token = authenticate(&rules, &mut copy.request)?.map(Arc::new);
        }
        let judged = copy.as_ref().map(|exchange| JudgedRequest { exchange, scheme: Scheme::Http });
        let own = plane.identity().id().ok_or_else(|| Error::unavailable("the gateway has no certificate"))?;
        let call = AuthzCall {
            peer: &own,
            caller: identify(
                &view,
                PeerCredential::Federation(&own),
                None,
                ForwardedClient { client, ingress: Some(gateways) },
            ),
            service: &service.name,
            selection: None,
            port: port.port,
            http: judged.as_ref().map(|judged| judged as &dyn HttpRequest),
            own: None,
            random: 0,
        };
        // Istio's sidecar normalizes the path and makes the external checks.
        call.evaluate_policies(&view, workload, endpoint.address, app_port)?;
        Ok(())
    }
}
