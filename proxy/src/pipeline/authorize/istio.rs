//! Decides which calls reach a sidecar of Istio with this data plane's certificate from istiod.
//!
//! That sidecar sees all calls of a gateway under one account, so a policy that names the ingress would not apply
//! there. The gateway therefore applies the workload's policies first, as our own sidecar would.

use isthmus_model::view::PolicyTarget;

use super::DirectCall;
use crate::data_plane::DataPlane;
use crate::pipeline::context::Error;
use crate::upstream::application::ApplicationPool;
use crate::upstream::istio::IstioServer;

impl DirectCall<'_> {
    /// Returns the connections with Istio's mutual TLS, or `None` if the call is made without it.
    ///
    /// # Errors
    /// If the workload's policies deny a call through the ingress.
    pub(in crate::pipeline) fn istio_pool(&self, plane: &DataPlane) -> Result<Option<ApplicationPool>, Error> {
        let server = IstioServer::for_endpoint(&self.destination.service, self.destination.port.port, self.endpoint);
        let pool = plane.istio_pool(server.as_ref().filter(|_| plane.vouches_to_istio(self.ingress)));
        if self.ingress.is_some() && pool.is_some() {
            let view = plane.view();
            let target = PolicyTarget::Workload(Some(&self.endpoint.workload), self.endpoint.address);
            let port = self.instance().port();
            // Istio's sidecar gets the request unchanged: it normalizes the path and makes the external checks.
            self.evaluate(plane, &view, view.access_rules_for(target, port), view.jwt_rules_for(target, port))?;
        }
        Ok(pool)
    }
}
