//! TCP connections and streams: connecting, original destinations, putting back bytes read too early, and one type for
//! all kinds of streams.

pub(crate) mod close_times;

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::fd::AsFd;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use bytes::{Buf, Bytes, BytesMut};
use isthmus_identity::TlsPeer;
use isthmus_identity::tls::AbortableStream;
use isthmus_identity::tls::dial::{SMALL_SEGMENT, Segments};
use isthmus_model::rules::traffic::Keepalive;
use isthmus_runtime::delegate_write;
use rustix::event::{PollFd, PollFlags, Timespec, poll};
use socket2::{SockRef, TcpKeepalive};
use tokio::io::{AsyncRead, AsyncWrite, Interest, ReadBuf};
use tokio::net::TcpSocket;
use tokio::time::timeout;
use tokio_rustls::server::TlsStream;
use tokio_util::io::poll_read_buf;

use super::ports;
use super::send_queue::limit_unsent;
use super::tcp::{TcpStream, simulated_network};
use crate::on_wake::OnWake;

/// The most bytes of bulk data that are read or written at once; the memory budget may allow less. With the header of
/// an HTTP/2 frame (RFC 9113 §4.1), they exactly fill eight TLS records (RFC 8446 §5.1).
pub(crate) const BULK_CHUNK_MAX: usize = 8 * 16 * 1024 - 9;

/// Connects within `within`, without Nagle's delay.
///
/// # Errors
/// The system's error, or [`io::ErrorKind::TimedOut`].
pub async fn connect(address: SocketAddr, within: Duration) -> io::Result<TcpStream> {
    connect_with_keepalive(address, Keepalive::DEFAULT, within).await
}

/// Like [`connect`], with the TCP keepalive settings of a traffic policy.
pub(crate) async fn connect_with_keepalive(
    address: SocketAddr,
    keepalive: Keepalive,
    within: Duration,
) -> io::Result<TcpStream> {
    timeout(within, open(address, keepalive, Segments::Full)).await?
}

/// A socket for a connection to `address`, without Nagle's delay.
pub(crate) fn new_socket(address: SocketAddr, keepalive: Keepalive) -> io::Result<TcpSocket> {
    let socket = if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }?;
    socket.set_nodelay(true)?;
    enable_keepalive(&socket, keepalive);
    limit_unsent(&socket);
    Ok(socket)
}

/// Connects without a timeout and without Nagle's delay.
///
/// # Errors
/// The system's error.
pub async fn connect_with(address: SocketAddr, segments: Segments) -> io::Result<TcpStream> {
    open(address, Keepalive::DEFAULT, segments).await
}

async fn open(address: SocketAddr, keepalive: Keepalive, segments: Segments) -> io::Result<TcpStream> {
    if let Some(network) = simulated_network() {
        return network.connect(address).await;
    }
    let configured = || {
        let socket = new_socket(address, keepalive)?;
        if segments == Segments::Small {
            SockRef::from(&socket).set_tcp_mss(SMALL_SEGMENT)?;
        }
        Ok(socket)
    };
    ports::connect(address, configured).await.map(Into::into)
}

/// The loopback address of a family.
#[must_use]
pub fn loopback(is_ipv6: bool) -> IpAddr {
    if is_ipv6 { Ipv6Addr::LOCALHOST.into() } else { Ipv4Addr::LOCALHOST.into() }
}

/// The original destination, if the connection was redirected here.
pub(crate) fn original_destination(stream: &TcpStream) -> Option<SocketAddr> {
    let local = stream.local_addr().ok()?;
    let socket = SockRef::from(stream.kernel_socket()?);
    let original =
        if local.ip().to_canonical().is_ipv4() { socket.original_dst_v4() } else { socket.original_dst_v6() };
    // Without connection tracking the option does not exist, and nothing was redirected.
    let original = original.ok()?.as_socket()?;
    let same = original.port() == local.port() && original.ip().to_canonical() == local.ip().to_canonical();
    if same { None } else { Some(original) }
}

/// Sets `TCP_USER_TIMEOUT` (tcp(7)): the system breaks `stream` when the peer does not take written data within
/// `after`, so that a peer that is gone or does not read cannot hold it for ever. Idle connections are not affected.
pub fn set_user_timeout(stream: &TcpStream, after: Duration) {
    if let Some(Err(error)) =
        stream.kernel_socket().map(|socket| SockRef::from(socket).set_tcp_user_timeout(Some(after)))
    {
        tracing::debug!(%error, "cannot set TCP_USER_TIMEOUT");
    }
}

/// Sends TCP keepalive probes while `socket` is idle, so that NATs keep their entry and a peer that has vanished is
/// noticed. The connections of a listener inherit this.
pub fn enable_keepalive(socket: &impl AsFd, Keepalive { time_secs, interval_secs, probes }: Keepalive) {
    let [time, interval] = [time_secs, interval_secs].map(|seconds| Duration::from_secs(seconds.into()));
    let probes = TcpKeepalive::new().with_time(time).with_interval(interval).with_retries(probes.into());
    if let Err(error) = SockRef::from(socket).set_tcp_keepalive(&probes) {
        tracing::debug!(%error, "cannot set SO_KEEPALIVE");
    }
}

/// Makes closing `socket` send a reset instead of a FIN, also when this process dies. Unsent data is lost.
pub(crate) fn reset_on_close(socket: Option<&TcpStream>) {
    set_linger(socket, Some(Duration::ZERO));
}

/// Undoes [`reset_on_close`].
pub(crate) fn deliver_on_close(socket: Option<&TcpStream>) {
    set_linger(socket, None);
}

fn set_linger(socket: Option<&TcpStream>, linger: Option<Duration>) {
    if let Some(TcpStream::Simulated(stream)) = socket {
        stream.set_reset_on_close(linger.is_some());
    } else if let Some(Err(error)) =
        socket.and_then(TcpStream::kernel_socket).map(|socket| SockRef::from(socket).set_linger(linger))
    {
        tracing::debug!(%error, "cannot set SO_LINGER");
    }
}

/// Whether the connection was reset or has timed out. A read would tell that only after all unread data.
pub(crate) fn is_broken(socket: &TcpStream) -> bool {
    has_event(socket, PollFlags::ERR)
}

/// Whether the connection is broken or the peer has closed its direction, even behind unread data.
pub(crate) fn has_ended(socket: &TcpStream) -> bool {
    has_event(socket, PollFlags::ERR | PollFlags::RDHUP)
}

fn has_event(socket: &TcpStream, events: PollFlags) -> bool {
    socket.kernel_socket().is_some_and(|socket| {
        // poll(2) leaves errors for the next read.
        let mut polled = [PollFd::new(socket, events)];
        poll(&mut polled, Some(&Timespec::default())).is_ok() && polled[0].revents().intersects(events)
    })
}

/// Ready when the kernel has sent all that was written, or the connection is broken.
fn poll_sent(socket: &TcpStream, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
    let Some(socket) = socket.kernel_socket() else { return Poll::Ready(Ok(())) };
    // With this threshold, a socket is writable only when it has no unsent data. The runtime's cached readiness may be
    // stale, so poll(2) confirms it.
    SockRef::from(socket).set_tcp_notsent_lowat(1)?;
    loop {
        ready!(socket.poll_write_ready(cx))?;
        let is_writable = || match poll(&mut [PollFd::new(socket, PollFlags::OUT)], Some(&Timespec::default()))? {
            0 => Err(io::ErrorKind::WouldBlock.into()),
            _ => Ok(()),
        };
        match socket.try_io(Interest::WRITABLE, is_writable) {
            Err(error) if error.kind() == io::ErrorKind::WouldBlock => {}
            sent => return Poll::Ready(sent),
        }
    }
}

/// A stream. One boxed type for all kinds: servers would be compiled again for each, which costs a hundred kilobytes of
/// memory in every sidecar. An indirect call is cheap beside the read or write itself.
pub type BoxedStream = Box<dyn ByteStream>;

/// The trait of a [`BoxedStream`].
pub trait ByteStream: AsyncRead + AsyncWrite + Unpin + Send {
    /// Returns the underlying TCP connection, if this stream has one to itself.
    fn socket(&self) -> Option<&TcpStream> {
        None
    }

    /// Reads up to `len_max` bytes, or none at the end. A stream that already has them in a buffer does not copy them.
    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, len_max: usize) -> Poll<io::Result<Bytes>> {
        let mut chunk = BytesMut::with_capacity(len_max);
        ready!(poll_read_buf(Pin::new(self), cx, &mut chunk))?;
        // A mostly empty buffer is not kept, because its data may wait for long.
        Poll::Ready(Ok(if chunk.len() < len_max / 2 { Bytes::copy_from_slice(&chunk) } else { chunk.freeze() }))
    }

    /// Like `poll_write`. A stream that has to keep the bytes does not copy them.
    fn poll_write_chunk(&mut self, cx: &mut Context<'_>, chunk: &Bytes) -> Poll<io::Result<usize>> {
        Pin::new(self).poll_write(cx, chunk)
    }

    /// Prepares to reset the stream after the written data is sent. Once this is ready, dropping the stream loses no
    /// data.
    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        if ready!(Pin::new(&mut *self).poll_flush(cx)).is_ok()
            && let Some(socket) = self.socket()
            && ready!(poll_sent(socket, cx)).is_ok()
        {
            reset_on_close(Some(socket));
        }
        Poll::Ready(())
    }
}

impl ByteStream for BoxedStream {
    fn socket(&self) -> Option<&TcpStream> {
        (**self).socket()
    }

    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, len_max: usize) -> Poll<io::Result<Bytes>> {
        (**self).poll_read_chunk(cx, len_max)
    }

    fn poll_write_chunk(&mut self, cx: &mut Context<'_>, chunk: &Bytes) -> Poll<io::Result<usize>> {
        (**self).poll_write_chunk(cx, chunk)
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        (**self).poll_reset(cx)
    }
}

impl ByteStream for TcpStream {
    fn socket(&self) -> Option<&TcpStream> {
        Some(self)
    }
}

impl<S: ByteStream> ByteStream for Prefixed<S> {
    fn socket(&self) -> Option<&TcpStream> {
        self.stream.socket()
    }

    fn poll_read_chunk(&mut self, cx: &mut Context<'_>, len_max: usize) -> Poll<io::Result<Bytes>> {
        if self.prefix.is_empty() {
            return self.stream.poll_read_chunk(cx, len_max);
        }
        Poll::Ready(Ok(self.prefix.split_to(self.prefix.len().min(len_max))))
    }

    fn poll_write_chunk(&mut self, cx: &mut Context<'_>, chunk: &Bytes) -> Poll<io::Result<usize>> {
        self.stream.poll_write_chunk(cx, chunk)
    }

    fn poll_reset(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        self.stream.poll_reset(cx)
    }
}

impl<S: ByteStream> ByteStream for TlsStream<S> {
    fn socket(&self) -> Option<&TcpStream> {
        self.get_ref().0.socket()
    }
}

impl<S: ByteStream> ByteStream for tokio_rustls::client::TlsStream<S> {
    fn socket(&self) -> Option<&TcpStream> {
        self.get_ref().0.socket()
    }
}

#[cfg(test)]
impl ByteStream for tokio::io::DuplexStream {}

/// A session between data planes carries many streams, so it exposes no socket.
impl<S: AsyncRead + AsyncWrite + Unpin + Send> ByteStream for AbortableStream<S> {}

/// Reads `prefix` first, then the stream.
#[derive(Debug)]
pub struct Prefixed<S> {
    prefix: Bytes,
    stream: S,
}

impl<S> Prefixed<S> {
    /// `stream` with `prefix` put back.
    pub fn new(prefix: Bytes, stream: S) -> Self {
        Self { prefix, stream }
    }

    /// Whether some of the prefix is still unread.
    pub fn has_prefix(&self) -> bool {
        !self.prefix.is_empty()
    }

    /// Returns the unread rest of the prefix, and the stream.
    pub fn into_parts(self) -> (Bytes, S) {
        (self.prefix, self.stream)
    }

    /// The stream.
    pub fn get_ref(&self) -> &S {
        &self.stream
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Prefixed<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if self.prefix.is_empty() {
            return Pin::new(&mut self.stream).poll_read(cx, buf);
        }
        let count = self.prefix.len().min(buf.remaining());
        buf.put_slice(&self.prefix[..count]);
        self.prefix.advance(count);
        if self.prefix.is_empty() {
            // Frees the prefix's memory now.
            self.prefix = Bytes::new();
        }
        Poll::Ready(Ok(()))
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for Prefixed<S> {
    delegate_write!(stream);
}

/// Breaks `stream` when `peer` is [revoked](TlsPeer::revoked). Other reasons to distrust it leave time to finish.
pub(crate) fn cut_when_revoked<S>(stream: S, peer: Arc<TlsPeer>) -> AbortableStream<S> {
    let revoked = async move {
        peer.revoked().await;
        tracing::warn!(peer = %peer.id(), "session cut: its key is denied, or its cluster was removed");
    };
    AbortableStream::new(stream, OnWake::new(revoked))
}

#[cfg(test)]
mod tests {
    use isthmus_tests::harness::HANG_GUARD;
    use tokio::io::AsyncWriteExt;
    use tokio::net::TcpListener;
    use tokio::time::timeout;

    use super::*;

    #[tokio::test]
    async fn user_timeout_breaks_a_connection_whose_peer_does_not_read() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let peer = TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected");
        let mut stream = TcpStream::from(listener.accept().await.expect("accepted").0);
        set_user_timeout(&stream, Duration::from_millis(500));
        let writing = async { while stream.write_all(&[0; 65_536]).await.is_ok() {} };
        timeout(HANG_GUARD, writing).await.expect("it breaks");
        drop(peer);
    }

    #[tokio::test]
    async fn a_boxed_stream_supports_vectored_writes() {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("bound");
        let stream: BoxedStream =
            Box::new(TcpStream::connect(listener.local_addr().expect("bound")).await.expect("connected"));
        assert!(stream.is_write_vectored());
    }
}
