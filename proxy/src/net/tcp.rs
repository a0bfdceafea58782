//! The TCP connections of data planes and gateways. They are kernel sockets, unless a test has installed an in-memory
//! [`VirtualNetwork`] on its thread. Simulations therefore run the production code, without a special build.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpSocket;
use tokio::sync::mpsc;

use super::ports;

thread_local! {
    static NETWORK: RefCell<Option<Arc<dyn VirtualNetwork>>> = const { RefCell::new(None) };
}

/// A replacement for the kernel's network.
pub trait VirtualNetwork: Send + Sync {
    /// Opens a connection.
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>>;

    /// Listens on `address` until the returned receiver of incoming connections is dropped.
    fn listen(&self, address: SocketAddr) -> mpsc::Receiver<TcpStream>;

    /// Returns the seed of a data plane's random choices, so that a run can be repeated.
    fn seed(&self) -> u64;
}

/// One end of a [`VirtualNetwork`]'s connection.
pub trait SimulatedStream: AsyncRead + AsyncWrite + Send + Sync + Unpin + std::fmt::Debug {
    /// Returns the local address and the peer's address.
    fn addresses(&self) -> (SocketAddr, SocketAddr);

    /// See [`TcpStream::has_data`].
    fn poll_has_data(&self, cx: &mut Context<'_>) -> Poll<io::Result<bool>>;

    /// Sets whether closing the stream sends a reset.
    fn set_reset_on_close(&self, resets: bool);
}

/// Installs a simulated network on this thread. `None` restores the kernel's network.
pub fn set_simulated_network(network: Option<Arc<dyn VirtualNetwork>>) {
    NETWORK.set(network);
}

pub(crate) fn simulated_network() -> Option<Arc<dyn VirtualNetwork>> {
    NETWORK.with_borrow(Clone::clone)
}

/// A TCP connection.
#[derive(Debug)]
pub enum TcpStream {
    /// A socket.
    Kernel(tokio::net::TcpStream),
    /// A connection of a [`VirtualNetwork`].
    Simulated(Box<dyn SimulatedStream>),
}

impl From<tokio::net::TcpStream> for TcpStream {
    fn from(socket: tokio::net::TcpStream) -> Self {
        Self::Kernel(socket)
    }
}

impl TcpStream {
    /// Connects with the system's default options.
    ///
    /// # Errors
    /// The system's error.
    pub async fn connect(address: SocketAddr) -> io::Result<Self> {
        let new_socket = if address.is_ipv4() { TcpSocket::new_v4 } else { TcpSocket::new_v6 };
        match simulated_network() {
            Some(network) => network.connect(address).await,
            None => ports::connect(address, new_socket).await.map(Self::Kernel),
        }
    }

    /// Returns the kernel socket, for socket options and system calls. `None` for a simulated connection.
    #[must_use]
    pub fn kernel_socket(&self) -> Option<&tokio::net::TcpStream> {
        if let Self::Kernel(socket) = self { Some(socket) } else { None }
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// The system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(socket) => socket.local_addr(),
            Self::Simulated(stream) => Ok(stream.addresses().0),
        }
    }

    /// The peer's address.
    ///
    /// # Errors
    /// The system's error.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(socket) => socket.peer_addr(),
            Self::Simulated(stream) => Ok(stream.addresses().1),
        }
    }

    /// Waits for a byte, and leaves it unread. Returns false if EOF comes first.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn has_data(&self) -> io::Result<bool> {
        match self {
            Self::Kernel(socket) => Ok(socket.peek(&mut [0]).await? > 0),
            Self::Simulated(stream) => poll_fn(|cx| stream.poll_has_data(cx)).await,
        }
    }

    fn writer(self: Pin<&mut Self>) -> Pin<&mut (dyn AsyncWrite + Unpin)> {
        Pin::new(match self.get_mut() {
            Self::Kernel(socket) => socket,
            Self::Simulated(stream) => stream,
        })
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Kernel(socket) => Pin::new(socket).poll_read(cx, buf),
            Self::Simulated(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.writer().poll_write(cx, buf)
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.writer().poll_write_vectored(cx, bufs)
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.writer().poll_shutdown(cx)
    }
}
