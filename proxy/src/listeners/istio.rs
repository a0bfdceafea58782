//! Clients with a sidecar of Istio. They call the application's own port, with mutual TLS.
//!
//! A ClientHello that offers one of Istio's ALPN protocols is theirs. Any other TLS is the application's.

use std::sync::Arc;

use bytes::Bytes;
use isthmus_model::name::spiffe::SpiffeId;
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::rustls::server::Acceptor;

use crate::istiod::Istiod;
use crate::metrics::FailureReason;
use crate::net::handshake;
use crate::net::handshake::{HANDSHAKE_WITHIN, Unread};
use crate::net::preface::Preface;
use crate::net::socket::{BoxedStream, Prefixed};
use crate::net::tcp::TcpStream;
use crate::pipeline::classify::{DETECT_WITHIN, PAUSE_MAX};
use crate::pipeline::context::{ApplicationPort, Connection, DownstreamPeer};
use crate::pipeline::plaintext;

/// Serves a connection for `target`: after Istio's handshake, if it begins with one.
pub(super) async fn serve(
    istiod: Istiod,
    mut connection: Connection,
    target: Arc<ApplicationPort>,
    mut stream: TcpStream,
) {
    // A plaintext client may be waiting for the server to speak first.
    let may_wait = !target.protocol.is_http() && target.admits_bytes(&connection);
    let opening = async {
        if timeout(if may_wait { PAUSE_MAX } else { DETECT_WITHIN }, stream.begins()).await != Ok(true) {
            return Bytes::new();
        }
        let mut preface = Preface::new(&mut stream, HANDSHAKE_WITHIN);
        // This reads a whole ClientHello, and stops at once at anything else.
        let _ = preface.server_name().await;
        preface.rest()
    };
    let Some(read) = connection.while_pending(opening).await else { return };
    let is_istio = offers_istio(&read);
    let stream = Prefixed::new(read, stream);
    let stream = if is_istio {
        Box::pin(accept(&istiod, &mut connection, stream)).await
    } else {
        Some(Box::new(stream) as BoxedStream)
    };
    if let Some(stream) = stream {
        Box::pin(plaintext::serve(connection, target, stream)).await;
    }
}

/// Whether `read` is a ClientHello of Istio, which offers `istio`, or a protocol such as `istio-h2`.
fn offers_istio(mut read: &[u8]) -> bool {
    let mut acceptor = Acceptor::default();
    while !read.is_empty() && acceptor.read_tls(&mut read).is_ok() {
        match acceptor.accept() {
            Ok(Some(accepted)) => {
                let mut offered = accepted.client_hello().alpn().into_iter().flatten();
                return offered.any(|protocol| protocol == b"istio" || protocol.starts_with(b"istio-"));
            }
            Ok(None) => {}
            Err(_) => break,
        }
    }
    false
}

/// Completes the handshake, and makes its client the peer of `connection`.
async fn accept(istiod: &Istiod, connection: &mut Connection, stream: Prefixed<TcpStream>) -> Option<BoxedStream> {
    let metrics = connection.plane.metrics();
    let address = stream.get_ref().peer_addr().ok()?.ip().to_canonical();
    let refuse = |error: &dyn std::error::Error| {
        tracing::debug!(%address, %error, "a client with a sidecar of Istio is refused");
        metrics.count_failed_handshake(FailureReason::Identity);
    };
    let credentials = istiod.credentials().inspect_err(|error| refuse(error)).ok()?;
    let tls = TlsAcceptor::from(credentials.server_config());
    let pending = connection.permit.as_ref()?.mark_pending();
    let stream = handshake::accept(&tls, stream, pending, metrics).await?;
    let workload = credentials.client(stream.get_ref().1).inspect_err(|error| refuse(error)).ok()?;
    let id = SpiffeId::workload(connection.plane.view().site.trust_domain(), workload);
    connection.peer = DownstreamPeer::Istio(address, Arc::new(id));
    Some(Box::new(stream))
}
