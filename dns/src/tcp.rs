//! DNS over TCP (RFC 7766). Each connection's queries are answered sequentially. Connections are limited in total and
//! per source address.

use std::collections::HashMap;
use std::collections::hash_map::Entry;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_server::net::xfer::Protocol;
use isthmus_resolver::exchange::framed;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tracing::debug;

use crate::responder::{Responder, ResponderAction};
use crate::server::DnsLimits;

/// The longest query that is read. A name, its question and EDNS need 300 bytes; cookies and padding (RFC 8467: to
/// multiples of 128) a few hundred more.
pub(crate) const REQUEST_LEN_MAX: usize = 4_096;
/// The pause after a failed accept or receive. A shortage of file descriptors or memory lasts a while, and must not
/// keep a core busy.
pub(crate) const ERROR_PAUSE: Duration = Duration::from_millis(50);

/// Counts open connections by source address.
#[derive(Debug, Default)]
pub(crate) struct Connections(Mutex<HashMap<IpAddr, usize>>);

/// Counts as one of the [`Connections`] until dropped.
struct ConnectionGuard {
    connections: Arc<Connections>,
    source: IpAddr,
}

impl Connections {
    /// Admits a connection from `source`, unless the total or per-source limit is reached.
    fn admit(self: &Arc<Self>, source: IpAddr, limits: &DnsLimits) -> Option<ConnectionGuard> {
        let mut counts = self.0.lock();
        let total: usize = counts.values().sum();
        let own = counts.get(&source).copied().unwrap_or(0);
        if total >= limits.tcp_connections || own >= limits.tcp_connections_per_source {
            return None;
        }
        counts.insert(source, own + 1);
        Some(ConnectionGuard { connections: self.clone(), source })
    }
}

impl Drop for ConnectionGuard {
    fn drop(&mut self) {
        let mut counts = self.connections.0.lock();
        if let Entry::Occupied(mut count) = counts.entry(self.source) {
            *count.get_mut() -= 1;
            if *count.get() == 0 {
                count.remove();
            }
        }
    }
}

/// The state that all connections share.
#[derive(Clone)]
pub(crate) struct TcpService {
    pub(crate) responder: Arc<Responder>,
    pub(crate) connections: Arc<Connections>,
    pub(crate) limits: DnsLimits,
    pub(crate) tasks: TaskTracker,
    pub(crate) shutdown: CancellationToken,
}

impl TcpService {
    /// Accepts connections until shutdown. Connections over a limit are closed at once.
    pub(crate) async fn serve(self, listener: TcpListener) {
        loop {
            let accepted = tokio::select! {
                accepted = listener.accept() => accepted,
                () = self.shutdown.cancelled() => return,
            };
            let (stream, source) = match accepted {
                Ok(accepted) => accepted,
                Err(error) => {
                    debug!(%error, "cannot accept a DNS connection");
                    sleep(ERROR_PAUSE).await;
                    continue;
                }
            };
            let Some(connection) = self.connections.admit(source.ip(), &self.limits) else {
                debug!(%source, "too many DNS connections");
                continue;
            };
            let service = self.clone();
            self.tasks.spawn(self.shutdown.clone().run_until_cancelled_owned(async move {
                if let Err(error) = service.answer(stream, source).await {
                    debug!(%source, %error, "DNS connection ended");
                }
                drop(connection);
            }));
        }
    }

    /// Answers one connection's queries until it closes, times out, or sends a message that gets no reply.
    async fn answer(&self, mut stream: TcpStream, source: SocketAddr) -> io::Result<()> {
        stream.set_nodelay(true)?;
        while let Some(message) = timeout(self.limits.tcp_idle_timeout, read(&mut stream)).await?? {
            let reply = match self.responder.decide(message, source, Protocol::Tcp) {
                ResponderAction::Silence => return Ok(()),
                ResponderAction::Reply(reply) => Some(reply),
                ResponderAction::Forward(pending) => self.responder.forward_query(*pending).await,
            };
            let Some(reply) = reply else { return Ok(()) };
            timeout(self.limits.tcp_idle_timeout, stream.write_all(&framed(&reply))).await??;
        }
        Ok(())
    }
}

/// Reads a message; `None` at the end of the stream.
async fn read(stream: &mut TcpStream) -> io::Result<Option<Vec<u8>>> {
    let len = match stream.read_u16().await {
        Ok(len) => usize::from(len),
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => return Ok(None),
        Err(error) => return Err(error),
    };
    if len > REQUEST_LEN_MAX {
        return Err(io::Error::new(io::ErrorKind::InvalidData, format!("a query of {len} bytes")));
    }
    let mut message = vec![0; len];
    stream.read_exact(&mut message).await?;
    Ok(Some(message))
}
