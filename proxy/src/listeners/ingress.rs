//! Connections of clients from outside, until their requests or bytes enter the pipeline.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::HeaderValue;
use isthmus_identity::IngressTls;
use isthmus_model::rules::http::{RouteTable, Scheme};
use isthmus_model::rules::ingress::ListenerProtocol;
use isthmus_model::view::View;
use tokio_rustls::TlsAcceptor;

use crate::data_plane::DataPlane;
use crate::http::server::DownstreamProtocol;
use crate::metrics::FailureReason;
use crate::net::accept::AcceptedConnection;
use crate::net::handshake::{EXTERNAL_HANDSHAKE_WITHIN, accept_new};
use crate::net::preface::{OpeningError, Preface, ok_or_count_failure};
use crate::net::socket::Prefixed;
use crate::pipeline::context::{
    ConnectionScope, DownstreamPeer, IngressHandshake, IngressSecurity, Listener, ListenerRole,
};
use crate::pipeline::tunnel;

/// The timeout for a load balancer's PROXY header, or a ClientHello. nginx waits as long
/// (`proxy_protocol_timeout`).
const HEADER_WITHIN: Duration = Duration::from_secs(30);

/// The handling of a connection.
struct IngressHandling {
    /// The TLS that ends here.
    tls: Option<IngressTls>,
    /// The routes, if the connection is proxied as a byte stream instead of being parsed as HTTP.
    tcp_routes: Option<RouteTable>,
    ingress: IngressHandshake,
}

impl Listener {
    /// Selects the TLS settings and routes for a client that requests `server_name`. `None` if nothing matches.
    fn select_handling(&self, view: &View, client: IpAddr, server_name: Option<String>) -> Option<IngressHandling> {
        let passes = |routes: &RouteTable| {
            server_name.as_deref().is_some_and(|name| routes.find_passthrough_rule(name).is_some())
        };
        let (tls, bytes, chain) = match self.role.security()? {
            IngressSecurity::None => (None, None, None),
            IngressSecurity::Tls { .. } if passes(&view.routes) => (None, Some(view.routes.clone()), None),
            IngressSecurity::Tls { tls, for_proxies } => {
                (Some(if self.trusts_proxy(client) { for_proxies } else { tls }.clone()), None, None)
            }
            IngressSecurity::Gateway { port: name, is_tls, shared } => {
                let port = view.ingress_ports.get(name).filter(|port| port.is_tls == *is_tls)?;
                let Some(chain) = port.chain_for_host(server_name.as_deref().unwrap_or_default()) else {
                    // Requests name their hosts one by one.
                    return (!is_tls).then(|| IngressHandling {
                        tls: None,
                        tcp_routes: None,
                        ingress: IngressHandshake::default(),
                    });
                };
                let bytes = Some(chain.routes.clone());
                let chosen = Some((chain.name.clone(), chain.tls.clone()));
                match chain.protocol {
                    ListenerProtocol::Http => (None, None, None),
                    ListenerProtocol::Https if !passes(&chain.routes) => {
                        (Some(shared.tls_for(name, chain)?), None, chosen)
                    }
                    ListenerProtocol::Tls => (Some(shared.tls_for(name, chain)?), bytes, chosen),
                    ListenerProtocol::Https | ListenerProtocol::Passthrough | ListenerProtocol::Tcp => {
                        (None, bytes, None)
                    }
                }
            }
        };
        Some(IngressHandling {
            tls,
            tcp_routes: bytes,
            ingress: IngressHandshake { server_name, chain, certificate: None },
        })
    }

    /// Serves an external client's connection.
    pub(super) async fn serve_ingress(self: Arc<Self>, plane: DataPlane, accepted: AcceptedConnection) {
        let ListenerRole::Ingress { load_balancers, security, .. } = &self.role else { return };
        let AcceptedConnection { mut stream, peer, life, mut permit } = accepted;
        let closing = life.close_pending.clone();
        let metrics = plane.metrics().clone();
        let mut preface = Preface::new(&mut stream, HEADER_WITHIN);
        let client = load_balancers.client(&mut preface, peer, &mut permit, &closing, &metrics).await;
        let Some(client) = client.map(|client| client.ip().to_canonical()) else { return };
        // The ClientHello is read first only if the way depends on it.
        let is_gateway = matches!(security, IngressSecurity::Gateway { .. });
        let mut server_name = None;
        if security.scheme() == Scheme::Https && (is_gateway || plane.view().routes.pass_connections()) {
            let Some(named) = permit.mark_pending().unless_evicted(preface.server_name(), &closing, &metrics).await
            else {
                return;
            };
            let named = named
                .map(Some)
                .or_else(|error| if matches!(error, OpeningError::NoSni) { Ok(None) } else { Err(error) });
            let Some(named) = ok_or_count_failure(named, FailureReason::Tls, peer, &metrics) else { return };
            server_name = named;
        }
        let Some(IngressHandling { tls, tcp_routes, mut ingress }) =
            self.select_handling(&plane.view(), client, server_name)
        else {
            return tracing::debug!(%client, port = self.port(), "no listener with a certificate takes a connection: closed");
        };
        let stream = Prefixed::new(preface.rest(), stream);
        let permit = Arc::new(permit);
        let connection = |ingress: IngressHandshake| {
            let scope = ConnectionScope::Routes(Arc::new(ingress));
            self.clone().new_connection(plane.clone(), DownstreamPeer::Address(client), scope, life, permit.clone())
        };
        let Some(tls) = tls else {
            return match tcp_routes {
                Some(routes) => {
                    Box::pin(tunnel::serve_ingress_passthrough(connection(ingress), routes, Box::new(stream))).await
                }
                None => connection(ingress).serve_http(Box::new(stream)).await,
            };
        };
        let acceptor = TlsAcceptor::from(tls.config.clone());
        let handshake = tokio::select! {
            handshake = accept_new(&acceptor, stream, EXTERNAL_HANDSHAKE_WITHIN, permit.mark_pending(), &metrics) => handshake,
            () = closing.cancelled() => return,
        };
        let Some(stream) = handshake.map(Box::new) else { return };
        let negotiated = stream.get_ref().1;
        let protocol = negotiated
            .alpn_protocol()
            .map(|name| if name == b"h2" { DownstreamProtocol::Http2 } else { DownstreamProtocol::Http1 });
        ingress.server_name = negotiated.server_name().map(str::to_ascii_lowercase);
        let certificate =
            tls.describe_client(negotiated.peer_certificates().unwrap_or_default(), &plane.view().site.federation);
        ingress.certificate = certificate.and_then(|certificate| HeaderValue::try_from(certificate).ok());
        match tcp_routes {
            Some(routes) => Box::pin(tunnel::serve_ingress_passthrough(connection(ingress), routes, stream)).await,
            None => connection(ingress).serve_negotiated(protocol, stream).await,
        }
    }
}
