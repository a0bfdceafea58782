//! Decides whether opaque bytes may be sent to an HTTP port: a client's own TLS, or the tunnel of a CONNECT that the
//! application answers. Requests hidden in those bytes would bypass every rule, and could forge the headers that
//! identify the caller.
//!
//! Some servers, such as Netty with a catch-all handler, answer a CONNECT with 200 and keep reading requests. That
//! response looks like a forward proxy's, so a Service must declare that it is a forward proxy.

use std::net::SocketAddr;

use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::service::{AppProtocol, Endpoint};
use isthmus_model::view::View;

use super::LocalEndpoints;
use super::tokens::has_jwt_rules;
use crate::http::absolute_form::{Inspected, is_tunnel};
use crate::metrics::FailureReason;
use crate::pipeline::context::{
    Connection, ConnectionScope, Error, Exchange, InboundTarget, ServiceDestination, has_plugins_for,
};

impl Connection {
    /// Whether plug-ins, JWT rules or routes apply to this connection's requests for `port`: the service's port if
    /// outbound, and the application's port if inbound. Access policies are left out, because they also apply to opaque
    /// bytes.
    pub(in crate::pipeline) fn inspects_requests(&self, port: u16) -> bool {
        let has_rules = match &self.scope {
            ConnectionScope::Port(name, ..) => {
                let view = self.plane.view();
                let service = view.services.get(name);
                service.is_some_and(|one| one.routes.for_port(port).is_some() || view.has_direct_jwt_rules(one, port))
            }
            _ => has_jwt_rules(self, port),
        };
        has_rules || has_plugins_for(self, port)
    }

    /// Whether an `appProtocol` restricts inbound traffic to `application` to HTTP requests.
    pub(in crate::pipeline) fn is_http_only(&self, application: SocketAddr) -> bool {
        let view = self.plane.view();
        let own = self.plane.identity().id();
        let own = own.as_ref().and_then(SpiffeId::as_workload).map(|workload| &workload.namespace);
        let promises = |view: &View, address, namespace| {
            view.declared_http_protocol(SocketAddr::new(address, application.port()), namespace).is_some()
        };
        match &self.scope {
            ConnectionScope::Session(session, InboundTarget::Workload(workload)) => {
                let last = self.listener.drain.last_view(&session.service);
                [&view].into_iter().chain(&last).any(|view| workload.addresses().any(|at| promises(view, at, own)))
            }
            ConnectionScope::Session(session, InboundTarget::Gateway) => {
                promises(&view, application.ip(), Some(&session.service.namespace))
            }
            ConnectionScope::Application(target) => {
                [target.address].into_iter().chain(target.other_address).any(|at| promises(&view, at, own))
            }
            ConnectionScope::Authority
            | ConnectionScope::Redirected(_)
            | ConnectionScope::Port(..)
            | ConnectionScope::Routes(_) => false,
        }
    }

    /// Refuses TLS passthrough to an HTTP `port` that has routes, JWT rules or plug-ins, because encrypted requests
    /// would bypass them.
    pub(in crate::pipeline) fn check_tls_passthrough(&self, port: u16) -> Result<(), Error> {
        if !self.inspects_requests(port) {
            return Ok(());
        }
        Err(self.refuse_opaque(format!(
            "cannot pass the client's TLS through, because routes, JWT rules or plug-ins must inspect requests on port {port}"
        )))
    }

    /// Refuses opaque bytes for an `application` whose port is restricted to HTTP.
    pub(in crate::pipeline) fn check_opaque_allowed(&self, application: SocketAddr) -> Result<(), Error> {
        if self.is_http_only(application) {
            Err(self.refuse_opaque(http_only_reason(application.port())))
        } else {
            Ok(())
        }
    }

    fn refuse_opaque(&self, reason: String) -> Error {
        self.plane.metrics().count_refusal(FailureReason::Policy);
        Error::denied(reason)
    }
}

/// Returns the reason for refusing opaque bytes at a port.
pub(in crate::pipeline) fn http_only_reason(port: u16) -> String {
    format!("port {port} takes only requests, because its appProtocol is HTTP: for TLS, declare it as https")
}

/// Checks whether a peer data plane may open an opaque tunnel to the `endpoints` of a service's `port`.
pub(super) fn check_bytes(
    connection: &Connection,
    (service, port): (&ServiceName, u16),
    endpoints: &LocalEndpoints,
    is_tls: bool,
) -> Result<(), Error> {
    let mut addresses = endpoints.addresses.iter();
    match endpoints.protocol {
        // Allow the tunnel: the caller opens it in case the server speaks first, and may still send HTTP requests
        // instead.
        AppProtocol::Detect => Ok(()),
        AppProtocol::Tcp => addresses.try_for_each(|address| connection.check_opaque_allowed(*address)),
        AppProtocol::Http | AppProtocol::Http2 if is_tls && endpoints.tls.is_none() => {
            addresses.try_for_each(|address| {
                connection
                    .check_opaque_allowed(*address)
                    .and_then(|()| connection.check_tls_passthrough(address.port()))
            })
        }
        AppProtocol::Http | AppProtocol::Http2 => {
            Err(Error::denied(format!("port {port} of {service} speaks HTTP, so it does not accept CONNECT")))
        }
    }
}

/// Refuses an inbound CONNECT for the application if its tunnel would hide requests from checks, unless one of
/// `services` is a forward proxy.
pub(super) fn check_connect(
    connection: &Connection,
    services: &[ServiceName],
    endpoints: &LocalEndpoints,
    exchange: &Exchange,
) -> Result<(), Error> {
    if exchange.upgrade.is_none() || !is_tunnel(&exchange.request) {
        return Ok(());
    }
    let view = connection.plane.view();
    let is_proxy = services.iter().filter_map(|name| view.services.get(name)).any(|one| one.is_forward_proxy());
    let is_guarded =
        |address: &SocketAddr| connection.is_http_only(*address) || connection.inspects_requests(address.port());
    let hides_requests = endpoints.permitted.hides_requests()
        || exchange.request.extensions().get::<Inspected>().is_some()
        || endpoints.addresses.iter().any(is_guarded);
    if hides_requests && !is_proxy { Err(not_forward_proxy_error()) } else { Ok(()) }
}

/// Checks an outbound CONNECT that is addressed to the application. Only a service's own cluster knows whether the
/// service is a forward proxy, so the request is marked if its tunnel would bypass outbound rules.
pub(in crate::pipeline) fn check_outbound_connect(
    connection: &Connection,
    ServiceDestination { service, port, .. }: &ServiceDestination,
    is_routed: bool,
    exchange: &mut Exchange,
) -> Result<(), Error> {
    if exchange.upgrade.is_none() || !is_tunnel(&exchange.request) || service.is_forward_proxy() {
        return Ok(());
    }
    let is_inspected = is_routed || connection.inspects_requests(port.port);
    // Check local instances here, because an instance without a sidecar has no inbound check.
    let view = connection.plane.view();
    let is_promised = |endpoint: &Endpoint| {
        let application = endpoint.ports.get(&port.port).map(|port| SocketAddr::new(endpoint.address, *port));
        application.is_some_and(|application| {
            view.declared_http_protocol(application, Some(&service.name.namespace)).is_some()
        })
    };
    let is_http_only = service.is_http_only(port.port) || service.endpoints.iter().any(is_promised);
    if is_http_only || (is_inspected && !service.endpoints.is_empty()) {
        return Err(not_forward_proxy_error());
    }
    if is_inspected {
        exchange.request.extensions_mut().insert(Inspected);
    }
    Ok(())
}

pub(super) fn not_forward_proxy_error() -> Error {
    Error::denied(
        "a CONNECT would hide requests that have to be checked: if the Service is a forward proxy, annotate it with \
         isthmus.dev/forward-proxy: \"true\"",
    )
}
