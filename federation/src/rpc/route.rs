//! The byte streams below the channels between gateways, and the ways to open them.

use std::io;
use std::pin::Pin;
use std::sync::Arc;

pub use isthmus_identity::tls::race::Segments;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::NO_ADDRESS;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;

/// The byte stream below TLS.
pub trait Wire: AsyncRead + AsyncWrite + Send + Unpin {}

impl<T: AsyncRead + AsyncWrite + Send + Unpin> Wire for T {}

/// A connection that is being opened.
type Connecting = Pin<Box<dyn Future<Output = io::Result<Box<dyn Wire>>> + Send>>;

/// A connector: TCP, a tunnel, or a simulation's replacement for them. Cheap to clone.
#[derive(Clone)]
pub struct Connect(Arc<dyn Fn(HostPort, Segments) -> Connecting + Send + Sync>);

impl Connect {
    /// Connects by one plain TCP connection, with `TCP_NODELAY` and full segments.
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
        Self(Arc::new(move |host, segments| {
            let opening = open(host, segments);
            Box::pin(async move { Ok(Box::new(opening.await?) as Box<dyn Wire>) })
        }))
    }
}

/// The way in which the connections to one gateway are opened.
#[derive(Clone)]
pub struct Route {
    connect: Connect,
    pub(super) host: HostPort,
    /// Whether the time to connect says nothing about the round trip.
    pub(super) is_relayed: bool,
    pub(super) is_quiet: bool,
}

impl Route {
    /// A route to the gateway at `host`.
    #[must_use]
    pub fn new(connect: Connect, host: impl Into<HostPort>) -> Self {
        Self { connect, host: host.into(), is_relayed: false, is_quiet: false }
    }

    /// A route on which the relay at `host` passes connections on.
    #[must_use]
    pub fn relayed(connect: Connect, host: impl Into<HostPort>) -> Self {
        Self { is_relayed: true, ..Self::new(connect, host) }
    }

    /// Returns this route, which is [quiet](super::dial::Path::is_quiet) or not.
    #[must_use]
    pub fn quiet(self, is_quiet: bool) -> Self {
        Self { is_quiet, ..self }
    }

    pub(super) async fn open(&self, segments: Segments) -> io::Result<Box<dyn Wire>> {
        if self.host.address() == Some(NO_ADDRESS) {
            return Err(io::Error::new(io::ErrorKind::HostUnreachable, "it advertises no address"));
        }
        (self.connect.0)(self.host.clone(), segments).await
    }
}
