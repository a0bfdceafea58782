//! TLS handshakes of a listener, with a time limit.

use std::io;
use std::time::Duration;

use tokio::io::{AsyncRead, AsyncWrite};
use tokio::time::timeout;
use tokio_rustls::TlsAcceptor;
use tokio_rustls::server::TlsStream;

use super::tcp::TcpStream;
use crate::metrics::{FailureReason, Metrics};
use crate::net::bulk_reader::BulkReader;
use crate::net::limits::PendingConnection;
use crate::net::movable::Movable;
use crate::net::socket::Prefixed;

/// Time limit of a handshake with a client from outside, which may be on a mobile network: as in nginx.
pub const EXTERNAL_HANDSHAKE_WITHIN: Duration = Duration::from_secs(60);
/// Time limit of a handshake with a data plane: two round trips of the slowest WAN, with room.
pub const HANDSHAKE_WITHIN: Duration = Duration::from_secs(5);

/// Completes a handshake on a connection whose first bytes were seen. `None`, counted by reason, when it fails, takes
/// longer than [`HANDSHAKE_WITHIN`], or is displaced by newer connections.
pub async fn accept<S>(
    tls: &TlsAcceptor,
    stream: S,
    pending: PendingConnection,
    metrics: &Metrics,
) -> Option<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unpin,
{
    within(HANDSHAKE_WITHIN, pending, metrics, async { tls.accept(stream).await.map(Some) }).await
}

/// A connection that can be peeked at.
pub trait Unread {
    /// Whether a first byte comes before the peer closes.
    fn begins(&self) -> impl Future<Output = bool> + Send;
}

impl Unread for TcpStream {
    async fn begins(&self) -> bool {
        self.has_data().await.unwrap_or(false)
    }
}

impl Unread for Movable<BulkReader<TcpStream>> {
    async fn begins(&self) -> bool {
        self.get_ref().get_ref().begins().await
    }
}

impl Unread for Prefixed<TcpStream> {
    async fn begins(&self) -> bool {
        self.has_prefix() || self.get_ref().begins().await
    }
}

/// As [`accept`], on a new connection. One that the peer closes before its first byte returns `None` and is not
/// counted: TCP health checks do that, including the gateway's probes.
pub async fn accept_new<S>(
    tls: &TlsAcceptor,
    stream: S,
    limit: Duration,
    pending: PendingConnection,
    metrics: &Metrics,
) -> Option<TlsStream<S>>
where
    S: AsyncRead + AsyncWrite + Unread + Unpin,
{
    let handshake = async { if stream.begins().await { tls.accept(stream).await.map(Some) } else { Ok(None) } };
    within(limit, pending, metrics, handshake).await
}

async fn within<T>(
    limit: Duration,
    pending: PendingConnection,
    metrics: &Metrics,
    handshake: impl Future<Output = io::Result<Option<T>>>,
) -> Option<T> {
    let handshake = tokio::select! {
        handshake = timeout(limit, handshake) => handshake,
        () = pending.evicted() => {
            metrics.count_failed_handshake(FailureReason::Displaced);
            return None;
        }
    };
    match handshake {
        Ok(Ok(tls)) => tls,
        Ok(Err(error)) => {
            tracing::debug!(%error, "a TLS handshake failed");
            metrics.count_failed_handshake(FailureReason::Tls);
            None
        }
        Err(_) => {
            metrics.count_failed_handshake(FailureReason::Timeout);
            None
        }
    }
}

#[cfg(test)]
mod tests {
    use isthmus_identity::LiveIdentity;
    use isthmus_identity::tls::ClientAuth;
    use prometheus_client::metrics::gauge::Gauge;
    use prometheus_client::registry::Registry;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;

    use super::*;
    use crate::metrics::Direction;
    use crate::net::limits::{ConnectionLimit, ListenerLimits};

    #[tokio::test]
    async fn connection_closed_without_data_is_not_counted_as_a_failed_handshake() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
        let address = listener.local_addr().expect("bound");
        let metrics = Metrics::register(&mut Registry::default());
        let tls = TlsAcceptor::from(LiveIdentity::new().server_config(ClientAuth::Required, &[b"h2"]));
        let reset = |peer: &TcpStream| {
            socket2::SockRef::from(peer.kernel_socket().expect("a socket")).set_linger(Some(Duration::ZERO))
        };
        for (what, words, resets, failed) in [
            ("a probe", &b""[..], false, 0),
            ("a probe that resets", b"", true, 0),
            ("half a record", b"\x16\x03", false, 1),
            ("no TLS", b"GET / HTTP/1.1\r\n\r\n", false, 2),
        ] {
            let mut peer = TcpStream::connect(address).await.expect("connected");
            let (stream, _) = listener.accept().await.expect("accepted");
            peer.write_all(words).await.expect("written");
            if resets {
                reset(&peer).expect("set");
            }
            drop(peer);
            let gate = ConnectionLimit::new(ListenerLimits::for_direction(Direction::Control), Gauge::default());
            let entry = gate.try_admit(address.ip()).expect("the first");
            let pending = entry.mark_pending();
            assert!(
                accept_new(&tls, TcpStream::from(stream), HANDSHAKE_WITHIN, pending, &metrics).await.is_none(),
                "{what}"
            );
            let labels = crate::metrics::ReasonLabels { reason: FailureReason::Tls };
            assert_eq!(metrics.handshakes_failed.get_or_create(&labels).get(), failed, "{what}");
        }
    }
}
