//! Authorizes a direct call: one from this data plane to an instance of its cluster that has no sidecar of ours.
//!
//! Only the picked instance tells whether a call is direct, so each attempt is authorized by itself. A request is
//! authenticated as a copy: another attempt may go to a proxy that needs the tokens which the JWT rules remove.

use std::net::{IpAddr, SocketAddr};
use std::slice;
use std::sync::Arc;

use http::{HeaderValue, Request};
use isthmus_model::access::caller::{ForwardedClient, PeerCredential, identify};
use isthmus_model::access::reauthorization::{Revocation, direct_revocation};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::authentication::JwtRule;
use isthmus_model::rules::authorization::{AccessRequest, AppliedPolicy, HttpRequest, Permitted, evaluate_policies};
use isthmus_model::rules::http::Scheme;
use isthmus_model::service::{AppProtocol, Endpoint};
use isthmus_model::view::{DirectPolicies, View};

use super::judged_request::JudgedRequest;
use super::{only_requests, opaque};
use crate::data_plane::DataPlane;
use crate::http::RequestBody;
use crate::http::head::with_body;
use crate::pipeline::authenticate::authenticator;
use crate::pipeline::context::{Error, Exchange, ServiceDestination};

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

/// A direct call that the policies allow.
pub(in crate::pipeline) struct PermittedCall {
    pub(in crate::pipeline) permitted: Permitted,
    /// The request without its body, as the JWT rules have changed it. `None` if it counts as opaque bytes.
    pub(in crate::pipeline) exchange: Option<Exchange>,
}

/// The two ends of a direct call, as policies see them.
pub(super) struct DirectEnds {
    /// This data plane's identity, and its workload's address if it is a sidecar.
    own: SpiffeId,
    own_address: Option<IpAddr>,
    client: Option<IpAddr>,
    ingress: Option<HeaderValue>,
    /// The called service; `None` for a connection to an address that had no policies.
    service: Option<ServiceName>,
    instance: SocketAddr,
}

impl DirectEnds {
    pub(super) fn of_passthrough(plane: &DataPlane, instance: SocketAddr) -> Option<Self> {
        let own = plane.identity().id()?;
        Some(Self { own, own_address: plane.workload_address(), client: None, ingress: None, service: None, instance })
    }

    pub(super) fn client(&self) -> Option<IpAddr> {
        self.own_address.or(self.client)
    }

    pub(super) fn own(&self) -> &SpiffeId {
        &self.own
    }

    /// Returns the reason for which `view` certainly forbids the open call, if it does.
    pub(super) fn revocation(&self, view: &View, http: Option<&dyn HttpRequest>) -> Option<Revocation> {
        let service = self.service.as_ref().or_else(|| Some(&view.guarded_service_at(self.instance)?.name))?;
        let access = AccessRequest { services: slice::from_ref(service), ..self.access(view, http) };
        direct_revocation(view, service, self.instance, &access)
    }

    /// Returns the attributes that a sidecar at the instance would see. Only a gateway's address is not known here: its
    /// client's stands for it.
    fn access<'a>(&'a self, view: &'a View, http: Option<&'a dyn HttpRequest>) -> AccessRequest<'a> {
        let ingress = self.ingress.as_ref().map(|objects| objects.to_str().unwrap_or_default());
        let forwarded = ForwardedClient { client: self.client, ingress };
        AccessRequest {
            caller: identify(view, PeerCredential::Federation(&self.own), self.client(), forwarded),
            destination: Some(self.instance.ip()),
            server_name: None,
            services: self.service.as_slice(),
            port: self.instance.port(),
            http,
        }
    }
}

impl DirectCall<'_> {
    /// Returns the address and port that the call goes to.
    pub(super) fn instance(&self) -> SocketAddr {
        let port = self.destination.port.port;
        SocketAddr::new(self.endpoint.address, self.endpoint.ports.get(&port).copied().unwrap_or(port))
    }

    pub(super) fn ends(&self, plane: &DataPlane) -> Option<DirectEnds> {
        Some(DirectEnds {
            own: plane.identity().id()?,
            own_address: plane.workload_address(),
            client: self.client,
            ingress: self.ingress.cloned(),
            service: Some(self.destination.service.name.clone()),
            instance: self.instance(),
        })
    }

    /// Copies the request without its body. On a non-HTTP port it is opaque bytes, which its attributes must not admit.
    pub(super) fn copy_request(&self) -> Option<Exchange> {
        let request = self.request.filter(|_| self.destination.port.protocol != AppProtocol::Tcp)?;
        Some(Exchange::new(with_body(request, RequestBody::empty())))
    }

    /// Returns the policies that this data plane has to apply, if there are any.
    pub(in crate::pipeline) fn policies(&self, plane: &DataPlane) -> Option<DirectPolicies> {
        if self.destination.external.is_some() {
            return None;
        }
        plane.view().direct_policies_at(&self.destination.service.name, self.instance())
    }

    /// Applies `policies`. The caller asks the external authorizers that a request still needs.
    pub(in crate::pipeline) fn authorize(
        &self,
        plane: &DataPlane,
        policies: &DirectPolicies,
    ) -> Result<PermittedCall, Error> {
        let view = plane.view();
        let call = self.evaluate(plane, &view, policies.access_rules(&view.site), policies.jwt_rules())?;
        plane.metrics().count_dry_run(&call.permitted);

        if call.exchange.is_none() {
            only_requests(&call.permitted)?;
        } else if call.permitted.hides_requests() && !self.destination.service.is_forward_proxy() {
            return Err(opaque::not_forward_proxy_error());
        }
        Ok(call)
    }

    pub(super) fn evaluate<'p>(
        &self,
        plane: &DataPlane,
        view: &View,
        access_rules: impl Iterator<Item = AppliedPolicy<'p>>,
        jwt_rules: impl Iterator<Item = &'p JwtRule>,
    ) -> Result<PermittedCall, Error> {
        let mut exchange = self.copy_request();
        if let Some(exchange) = &mut exchange {
            let rules: Vec<_> = jwt_rules.collect();
            exchange.token = authenticator(plane)(&rules, &mut exchange.request)?.map(Arc::new);
        }

        let ends = self.ends(plane).ok_or_else(|| Error::unavailable("this proxy has no certificate yet"))?;
        let judged = exchange.as_ref().map(|exchange| JudgedRequest { exchange, scheme: Scheme::Http });
        let access = ends.access(view, judged.as_ref().map(|judged| judged as &dyn HttpRequest));
        let permitted = evaluate_policies(access_rules, &access)?;
        Ok(PermittedCall { permitted, exchange })
    }
}
