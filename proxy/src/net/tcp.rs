//! The TCP connections of data planes and gateways. They are kernel sockets, unless a test has installed an in-memory
//! [`VirtualNetwork`] on its thread. Simulations therefore run the production code, without a special build.

use std::cell::RefCell;
use std::future::poll_fn;
use std::io::{self, IoSlice};
use std::net::SocketAddr;
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpSocket;
use tokio::sync::mpsc;

use super::ports;
use crate::workers;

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
    Kernel(KernelSocket),
    /// A connection of a [`VirtualNetwork`].
    Simulated(Box<dyn SimulatedStream>),
}

impl From<tokio::net::TcpStream> for TcpStream {
    fn from(socket: tokio::net::TcpStream) -> Self {
        Self::Kernel(KernelSocket { socket, is_on_primary: workers::is_primary(), has_waiting_writer: false })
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
            None => ports::connect(address, new_socket).await.map(Self::from),
        }
    }

    /// Returns the kernel socket, for socket options and system calls. `None` for a simulated connection.
    #[must_use]
    pub fn kernel_socket(&self) -> Option<&tokio::net::TcpStream> {
        if let Self::Kernel(kernel) = self { Some(&kernel.socket) } else { None }
    }

    /// Returns the local address.
    ///
    /// # Errors
    /// The system's error.
    pub fn local_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(kernel) => kernel.socket.local_addr(),
            Self::Simulated(stream) => Ok(stream.addresses().0),
        }
    }

    /// The peer's address.
    ///
    /// # Errors
    /// The system's error.
    pub fn peer_addr(&self) -> io::Result<SocketAddr> {
        match self {
            Self::Kernel(kernel) => kernel.socket.peer_addr(),
            Self::Simulated(stream) => Ok(stream.addresses().1),
        }
    }

    /// Waits for a byte, and leaves it unread. Returns false if EOF comes first.
    ///
    /// # Errors
    /// When the connection breaks.
    pub async fn has_data(&self) -> io::Result<bool> {
        match self {
            Self::Kernel(kernel) => Ok(kernel.socket.peek(&mut [0]).await? > 0),
            Self::Simulated(stream) => poll_fn(|cx| stream.poll_has_data(cx)).await,
        }
    }

    fn poll_write_with<T>(
        self: Pin<&mut Self>,
        write: impl FnOnce(Pin<&mut (dyn AsyncWrite + Unpin)>) -> Poll<T>,
    ) -> Poll<T> {
        match self.get_mut() {
            Self::Kernel(kernel) => {
                let written = write(Pin::new(&mut kernel.socket));
                kernel.has_waiting_writer = written.is_pending();
                written
            }
            Self::Simulated(stream) => write(Pin::new(stream)),
        }
    }
}

/// A socket whose readiness is reported by the runtime of its reader. Another runtime's thread would have to wake the
/// reader's for each message.
#[derive(Debug)]
pub struct KernelSocket {
    socket: tokio::net::TcpStream,
    /// Whether the socket is registered with the [primary](workers).
    is_on_primary: bool,
    /// Whether a task waits for the present registration to report room. It may not be the reader's task.
    has_waiting_writer: bool,
}

impl KernelSocket {
    /// Returns the socket, registered with the calling thread's runtime if possible.
    pub(super) fn follow_reader(&mut self) -> &mut tokio::net::TcpStream {
        if self.must_follow() {
            self.is_on_primary = workers::is_primary();
            // With a second descriptor, a failure leaves the connection as it was.
            let duplicate = self.socket.as_fd().try_clone_to_owned();
            match duplicate.and_then(|duplicate| tokio::net::TcpStream::from_std(duplicate.into())) {
                Ok(socket) => self.socket = socket,
                Err(error) => tracing::debug!(%error, "a connection stays with its former thread"),
            }
        }
        &mut self.socket
    }

    fn must_follow(&self) -> bool {
        self.is_on_primary != workers::is_primary() && !self.has_waiting_writer
    }

    fn poll_read(&mut self, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.must_follow() {
            // The task has to repeat its other waits for this socket, which end with the former registration.
            cx.waker().wake_by_ref();
        }
        Pin::new(self.follow_reader()).poll_read(cx, buf)
    }
}

impl AsyncRead for TcpStream {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        match self.get_mut() {
            Self::Kernel(kernel) => kernel.poll_read(cx, buf),
            Self::Simulated(stream) => Pin::new(stream).poll_read(cx, buf),
        }
    }
}

impl AsyncWrite for TcpStream {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.poll_write_with(|stream| stream.poll_write(cx, buf))
    }

    fn poll_write_vectored(
        self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        self.poll_write_with(|stream| stream.poll_write_vectored(cx, bufs))
    }

    fn is_write_vectored(&self) -> bool {
        true
    }

    fn poll_flush(self: Pin<&mut Self>, _: &mut Context<'_>) -> Poll<io::Result<()>> {
        Poll::Ready(Ok(()))
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.poll_write_with(|stream| stream.poll_shutdown(cx))
    }
}
