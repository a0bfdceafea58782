//! In-memory TCP within one cluster, without delays or faults. It keeps nothing of closed connections, because its
//! memory counts as the gateway's.

use std::collections::BTreeMap;
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::pin::Pin;
use std::task::{Context, Poll};

use futures_util::future::BoxFuture;
use isthmus_proxy::net::tcp::{SimulatedStream, TcpStream, VirtualNetwork};
use parking_lot::Mutex;
use tokio::io::{
    AsyncBufRead, AsyncBufReadExt, AsyncRead, AsyncWrite, AsyncWriteExt, BufReader, DuplexStream, ReadBuf,
};
use tokio::sync::mpsc;

/// An application answers on this port of every address.
pub(crate) const APPLICATION_PORT: u16 = 8080;
const CLIENT: ([u8; 4], u16) = ([198, 18, 0, 1], 40_000);
/// Room for the head of a request or a response.
const BUFFER_LEN: usize = 1_024;
const BACKLOG: usize = 16;

#[derive(Default)]
pub(crate) struct Network(Mutex<BTreeMap<SocketAddr, mpsc::Sender<TcpStream>>>);

impl Network {
    fn open(&self, to: SocketAddr) -> io::Result<TcpStream> {
        let from = SocketAddr::from(CLIENT);
        let (near, far) = tokio::io::duplex(BUFFER_LEN);
        let far = Socket::stream(far, (to, from));
        if to.port() == APPLICATION_PORT {
            tokio::spawn(answer(far));
        } else {
            let listener = self.0.lock().get(&to).cloned().ok_or(ErrorKind::ConnectionRefused)?;
            listener.try_send(far).map_err(|_| ErrorKind::ConnectionRefused)?;
        }
        Ok(Socket::stream(near, (from, to)))
    }
}

impl VirtualNetwork for Network {
    fn connect(&self, to: SocketAddr) -> BoxFuture<'static, io::Result<TcpStream>> {
        Box::pin(std::future::ready(self.open(to)))
    }

    fn listen(&self, address: SocketAddr) -> mpsc::Receiver<TcpStream> {
        let (accept, accepted) = mpsc::channel(BACKLOG);
        let mut listeners = self.0.lock();
        listeners.retain(|_, listener| !listener.is_closed());
        listeners.insert(address, accept);
        accepted
    }

    fn seed(&self) -> u64 {
        crate::SEED
    }
}

/// Reads the head of a request or a response.
pub(crate) async fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

async fn answer(stream: TcpStream) -> io::Result<()> {
    let mut stream = BufReader::with_capacity(BUFFER_LEN, stream);
    loop {
        read_head(&mut stream).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;
    }
}

#[derive(Debug)]
struct Socket {
    pipe: Mutex<BufReader<DuplexStream>>,
    addresses: (SocketAddr, SocketAddr),
}

impl Socket {
    fn stream(pipe: DuplexStream, addresses: (SocketAddr, SocketAddr)) -> TcpStream {
        let pipe = Mutex::new(BufReader::with_capacity(BUFFER_LEN, pipe));
        TcpStream::Simulated(Box::new(Self { pipe, addresses }))
    }

    fn pipe(self: Pin<&mut Self>) -> Pin<&mut BufReader<DuplexStream>> {
        Pin::new(self.get_mut().pipe.get_mut())
    }
}

impl SimulatedStream for Socket {
    fn addresses(&self) -> (SocketAddr, SocketAddr) {
        self.addresses
    }

    fn poll_has_data(&self, cx: &mut Context<'_>) -> Poll<io::Result<bool>> {
        Pin::new(&mut *self.pipe.lock()).poll_fill_buf(cx).map_ok(|data| !data.is_empty())
    }

    fn set_reset_on_close(&self, _resets: bool) {}
}

impl AsyncRead for Socket {
    fn poll_read(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        self.pipe().poll_read(cx, buf)
    }
}

impl AsyncWrite for Socket {
    fn poll_write(self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        self.pipe().poll_write(cx, buf)
    }

    fn poll_flush(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe().poll_flush(cx)
    }

    fn poll_shutdown(self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        self.pipe().poll_shutdown(cx)
    }
}
