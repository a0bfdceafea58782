//! The control port's listener: TLS, then gRPC. It also forwards cross-cluster sessions for sidecars that cannot reach
//! other clusters directly.

use std::net::SocketAddr;

use futures_util::FutureExt;
use isthmus_federation::serve::{BLOCKED_WRITE_TIMEOUT, PeerStream};
use isthmus_identity::ClientAuth;
use isthmus_model::name::ClusterName;
use isthmus_model::view::Site;
use isthmus_proxy::DataPlane;
use isthmus_proxy::data_plane::SessionAdmission;
use isthmus_proxy::metrics::{Direction, FailureReason};
use isthmus_proxy::net::accept::{AcceptedConnection, BindError, LimitedListener};
use isthmus_proxy::net::handshake;
use isthmus_proxy::net::preface::{OpeningError, Preface, ok_or_count_failure};
use isthmus_proxy::net::socket::{Prefixed, set_user_timeout};
use isthmus_proxy::net::tcp::TcpStream;
use tokio::sync::mpsc;
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;

use crate::peering::paths::Outbound;

/// The ALPN protocol of gRPC.
const ALPN_H2: &[u8] = b"h2";

/// The control port, bound.
pub struct ControlListener {
    accepting: LimitedListener,
}

impl ControlListener {
    /// Binds the port.
    ///
    /// # Errors
    /// [`BindError`].
    pub fn bind(address: SocketAddr) -> Result<Self, BindError> {
        Ok(Self { accepting: LimitedListener::bind(address, Direction::Control)? })
    }

    /// The port's address.
    #[must_use]
    pub fn local_addr(&self) -> SocketAddr {
        self.accepting.local_addr()
    }

    /// Hands connections to `server` until `shutdown`. No valid certificate is required here: a sidecar has none at
    /// first contact, and may have an expired one after downtime. The control service authenticates the sidecar.
    /// A session for a service of another cluster goes to `outbound` instead.
    pub(crate) async fn serve(
        self,
        plane: DataPlane,
        server: mpsc::Sender<PeerStream<Prefixed<TcpStream>>>,
        outbound: Outbound,
        shutdown: CancellationToken,
    ) {
        let acceptor = TlsAcceptor::from(plane.identity().server_config(ClientAuth::AllowFormer, &[ALPN_H2]));
        let handle = |AcceptedConnection { mut stream, permit, peer, .. }| {
            let acceptor = acceptor.clone();
            let plane = plane.clone();
            let server = server.clone();
            let outbound = outbound.clone();
            let shutdown = shutdown.clone();
            async move {
                let pending = permit.mark_pending();
                let metrics = plane.metrics();
                let mut opening = Preface::new(&mut stream, handshake::HANDSHAKE_WITHIN);
                let name = match pending.unless_evicted(opening.server_name(), &shutdown, metrics).await? {
                    Err(OpeningError::NoSni) => String::new(),
                    read => ok_or_count_failure(read, FailureReason::Tls, peer, metrics)?,
                };
                let read = opening.rest();
                let cluster = remote_cluster_of_sni(&name, &plane.view().site);
                if let Some(cluster) = cluster {
                    let admission = plane.admit_session(&name, &mut stream).await;
                    let SessionAdmission::Admitted(_listed) = admission else { return None };
                    Box::pin(outbound.forward(&cluster, (stream, peer), read, pending)).await;
                    return Some(());
                }
                set_user_timeout(&stream, BLOCKED_WRITE_TIMEOUT);
                let tls = handshake::accept(&acceptor, Prefixed::new(read, stream), pending, metrics).await?;
                // Sending fails only when the gateway stops.
                server.send(PeerStream::new(tls, plane.identity(), Some(peer.ip())).with_guard(permit)).await.ok()
            }
            .map(drop)
        };
        self.accepting.run(plane.metrics(), shutdown.clone(), handle).await;
    }
}

/// Returns the remote cluster if `sni` names a service of another cluster.
fn remote_cluster_of_sni(sni: &str, site: &Site) -> Option<ClusterName> {
    let domain = site.federation.trust_domain_of_sni(sni).filter(|domain| domain.cluster != site.cluster)?;
    domain.service_of_sni(sni).map(|_| domain.cluster)
}

#[cfg(test)]
mod tests {
    use isthmus_proxy::metrics::DirectionLabels;
    use tokio_rustls::rustls::pki_types::ServerName;

    use super::*;
    use crate::fixture::gateway_and_client;

    #[tokio::test]
    async fn attached_sidecar_counts_in_the_open_connections_gauge() {
        let (plane, connector) = gateway_and_client();
        let metrics = plane.metrics().clone();
        let listener = ControlListener::bind(([127, 0, 0, 1], 0).into()).expect("a port");
        let address = listener.local_addr();
        let shutdown = CancellationToken::new();
        let (server, mut attached) = mpsc::channel(1);
        let outbound = Outbound::without_paths(&metrics);
        let serving = tokio::spawn(listener.serve(plane, server, outbound, shutdown.clone()));

        let name = ServerName::try_from("gateway.us-east.acme.mesh").expect("a name");
        let stream = TcpStream::connect(address).await.expect("connected");
        let _session = connector.connect(name, stream).await.expect("a handshake");
        let connection = attached.recv().await.expect("handed over");
        // The connection still counts as open after the listener has stopped, until the server drops it.
        shutdown.cancel();
        serving.await.expect("no panic");
        let open = metrics.connections.get_or_create_owned(&DirectionLabels { direction: Direction::Control });
        assert_eq!(open.get(), 1);
        drop(connection);
        assert_eq!(open.get(), 0);
    }
}
