//! Connectors and routes, which open the byte streams that carry gRPC channels between gateways.

use std::io;
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::time::Duration;

pub use isthmus_identity::tls::dial::Segments;
use isthmus_identity::tls::dial::{DIAL_TIMEOUT, DialCandidate, RELAYED_HEDGE_DELAY_MIN};
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::NO_ADDRESS;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::time::timeout;

/// The byte stream below TLS.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

type IoFuture<T> = Pin<Box<dyn Future<Output = io::Result<T>> + Send>>;
type OpenFn = dyn Fn(HostPort, Segments) -> IoFuture<Box<dyn Wire>> + Send + Sync;
type Resolve = dyn Fn(HostPort) -> IoFuture<Vec<SocketAddr>> + Send + Sync;

/// A connector: TCP, a tunnel, or a simulation's replacement for them. Each call opens one socket. Cheap to clone.
#[derive(Clone)]
pub struct Connect {
    open: Arc<OpenFn>,
    resolve: Option<Arc<Resolve>>,
}

impl Connect {
    /// Returns a connector for plain TCP, with `TCP_NODELAY` and the default maximum segment size.
    #[must_use]
    pub fn tcp() -> Self {
        Self::from_fn(|host, _| async move {
            let stream = TcpStream::connect(host.to_string()).await?;
            stream.set_nodelay(true)?;
            Ok(stream)
        })
    }

    /// Connects by calling `open`.
    pub fn from_fn<W, F>(open: impl Fn(HostPort, Segments) -> F + Send + Sync + 'static) -> Self
    where
        W: Wire + 'static,
        F: Future<Output = io::Result<W>> + Send + 'static,
    {
        let open: Arc<OpenFn> = Arc::new(move |host, segments| {
            let opening = open(host, segments);
            Box::pin(async move { Ok(Box::new(opening.await?) as Box<dyn Wire>) })
        });
        Self { open, resolve: None }
    }

    /// Sets the resolver for host names. The dialer tries every resolved address, and assumes that each belongs to a
    /// load balancer.
    #[must_use]
    pub fn with_resolver<F>(self, resolve: impl Fn(HostPort) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = io::Result<Vec<SocketAddr>>> + Send + 'static,
    {
        Self { resolve: Some(Arc::new(move |host| Box::pin(resolve(host)))), ..self }
    }
}

/// The connector and the host through which connections to one gateway are opened.
#[derive(Clone)]
pub struct DialRoute {
    connect: Connect,
    pub(super) host: HostPort,
    /// Whether the route passes a relay. The connect time then does not measure the round trip to the gateway.
    pub(super) is_relayed: bool,
}

impl DialRoute {
    /// A route to the gateway at `host`.
    #[must_use]
    pub fn new(connect: Connect, host: impl Into<HostPort>) -> Self {
        Self { connect, host: host.into(), is_relayed: false }
    }

    /// A route through the relay at `host`.
    #[must_use]
    pub fn relayed(connect: Connect, host: impl Into<HostPort>) -> Self {
        Self { is_relayed: true, ..Self::new(connect, host) }
    }

    /// Resolves the route's host name. Returns `None` if the host is already an IP address, or the connector resolves
    /// names itself.
    pub(super) async fn resolve(&self) -> io::Result<Option<Vec<SocketAddr>>> {
        match (self.host.address(), &self.connect.resolve) {
            (Some(NO_ADDRESS), _) => {
                Err(io::Error::new(io::ErrorKind::HostUnreachable, "the peer advertises no address"))
            }
            (None, Some(resolve)) => timeout(DIAL_TIMEOUT, resolve(self.host.clone())).await?.map(Some),
            _ => Ok(None),
        }
    }

    pub(super) fn dial_path(&self, host: HostPort) -> DialCandidate<HostPort> {
        let hedge_delay_min = if self.is_relayed { RELAYED_HEDGE_DELAY_MIN } else { Duration::ZERO };
        DialCandidate { hedge_delay_min, ..DialCandidate::new(host, self.connect.resolve.is_some()) }
    }

    pub(super) fn open(&self, host: HostPort, segments: Segments) -> IoFuture<Box<dyn Wire>> {
        (self.connect.open)(host, segments)
    }
}
