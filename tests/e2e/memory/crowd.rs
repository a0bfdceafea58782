//! An application, and thousands of clients that keep streams open to it.
//!
//! Their sockets have small buffers, so that waiting data stays in the proxies.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use futures_util::{StreamExt, stream};
use isthmus_tests::harness::wait_until;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::task::JoinSet;

use crate::federation::host;
use crate::workload::{HTTP, TCP};

/// The bytes of a download or an upload.
pub(crate) const TRANSFER_LEN: usize = 2 << 20;
/// The bytes of the one message of a stream that then rests.
const MESSAGE_LEN: usize = 100_000;
const SOCKET_BUFFER: u32 = 32 * 1024;
/// The clients that connect at the same time. A gateway lets one address have 512 connections without a request.
const OPENING_MAX: usize = 500;
/// The number of polls without a written byte after which all transfers wait.
const STILL_POLLS: usize = 30;

static ZEROS: [u8; TRANSFER_LEN] = [0; TRANSFER_LEN];

/// The use of one client's connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum StreamKind {
    /// One small request, after which the connection is idle.
    KeepAlive,
    /// A response that the client does not read.
    Download,
    /// A request that the application does not read.
    Upload,
    /// A download through a TCP connection.
    Tunnel,
    /// A message in each direction.
    WebSocket,
    /// One event.
    Events,
}

/// Counts the bytes that the application and the clients have written.
#[derive(Clone, Default)]
pub(crate) struct Written(Arc<AtomicU64>);

impl Written {
    async fn write(&self, stream: &mut BufReader<TcpStream>, mut bytes: &[u8]) -> io::Result<()> {
        while !bytes.is_empty() {
            let count = stream.write(bytes).await?;
            self.0.fetch_add(count as u64, Ordering::Relaxed);
            bytes = &bytes[count..];
        }
        Ok(())
    }

    /// Waits until every buffer on the way is full.
    pub(crate) async fn wait_until_still(&self) {
        let mut before = 0;
        let mut still = 0;
        wait_until("all transfers to wait", async || {
            let now = self.0.load(Ordering::Relaxed);
            still = if std::mem::replace(&mut before, now) == now { still + 1 } else { 0 };
            still == STILL_POLLS
        })
        .await;
    }
}

fn socket() -> io::Result<TcpSocket> {
    let socket = TcpSocket::new_v4()?;
    socket.set_nodelay(true)?;
    socket.set_send_buffer_size(SOCKET_BUFFER)?;
    socket.set_recv_buffer_size(SOCKET_BUFFER)?;
    Ok(socket)
}

async fn read_head(stream: &mut BufReader<TcpStream>) -> io::Result<String> {
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") {
        if stream.read_line(&mut head).await? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
    }
    Ok(head)
}

fn content_length(head: &str) -> u64 {
    let head = head.to_lowercase();
    head.lines().find_map(|line| line.strip_prefix("content-length: ")?.parse().ok()).unwrap_or(0)
}

/// Reads and drops `count` bytes.
pub(crate) async fn skip(stream: &mut BufReader<TcpStream>, count: usize) -> io::Result<()> {
    let skipped = tokio::io::copy_buf(&mut stream.take(count as u64), &mut tokio::io::sink()).await?;
    if skipped == count as u64 { Ok(()) } else { Err(io::ErrorKind::UnexpectedEof.into()) }
}

/// Serves HTTP/1.1 at `address`, until the result is dropped.
pub(crate) fn serve(address: SocketAddr, written: Written) -> JoinSet<io::Result<()>> {
    let socket = socket().expect("a socket");
    socket.set_reuseaddr(true).expect("set");
    socket.bind(address).expect("bound");
    let listener = socket.listen(4_096).expect("listening");
    let accepting = async move {
        let mut connections = JoinSet::new();
        loop {
            connections.spawn(answer(BufReader::new(listener.accept().await?.0), written.clone()));
            while connections.try_join_next().is_some() {}
        }
    };
    JoinSet::from_iter([accepting])
}

async fn answer(mut stream: BufReader<TcpStream>, written: Written) -> io::Result<()> {
    loop {
        let head = read_head(&mut stream).await?;
        match head.split(' ').nth(1).unwrap_or_default() {
            "/download" => {
                let head = format!("HTTP/1.1 200 OK\r\ncontent-length: {TRANSFER_LEN}\r\n\r\n");
                stream.write_all(head.as_bytes()).await?;
                written.write(&mut stream, &ZEROS).await?;
            }
            "/upload" => {
                stream.write_all(b"HTTP/1.1 100 Continue\r\n\r\n").await?;
                return std::future::pending().await;
            }
            "/socket" => {
                let head = "HTTP/1.1 101 Switching Protocols\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n";
                stream.write_all(head.as_bytes()).await?;
                skip(&mut stream, MESSAGE_LEN).await?;
                written.write(&mut stream, &ZEROS[..MESSAGE_LEN]).await?;
            }
            "/events" => {
                let fields = "content-type: text/event-stream\r\ntransfer-encoding: chunked";
                stream.write_all(format!("HTTP/1.1 200 OK\r\n{fields}\r\n\r\n{MESSAGE_LEN:x}\r\n").as_bytes()).await?;
                written.write(&mut stream, &ZEROS[..MESSAGE_LEN]).await?;
                stream.write_all(b"\r\n").await?;
            }
            // The preface of HTTP/2.
            "*" => return stream.write_all(b"HTTP/1.1 400 Bad Request\r\ncontent-length: 0\r\n\r\n").await,
            _ => {
                skip(&mut stream, content_length(&head) as usize).await?;
                stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;
            }
        }
    }
}

/// Clients whose streams stay open until this is dropped.
#[derive(Default)]
pub(crate) struct Crowd {
    /// The streams that do not send.
    pub(crate) streams: Vec<BufReader<TcpStream>>,
    uploads: JoinSet<io::Result<()>>,
    /// The response or the error of each client that was refused.
    pub(crate) refusals: Vec<String>,
}

impl Crowd {
    /// Opens `count` streams to `service` through the forward proxy at `proxy`.
    pub(crate) async fn open(
        proxy: SocketAddr,
        service: &str,
        kind: StreamKind,
        count: usize,
        written: &Written,
    ) -> Self {
        let mut crowd = Self::default();
        let mut opening = stream::iter(0..count).map(|_| open(proxy, service, kind)).buffer_unordered(OPENING_MAX);
        while let Some(opened) = opening.next().await {
            match opened {
                Ok(mut stream) if kind == StreamKind::Upload => {
                    let written = written.clone();
                    crowd.uploads.spawn(async move {
                        written.write(&mut stream, &ZEROS).await?;
                        std::future::pending().await
                    });
                }
                Ok(stream) => crowd.streams.push(stream),
                Err(error) => crowd.refusals.push(error.to_string()),
            }
        }
        crowd
    }
}

async fn open(proxy: SocketAddr, service: &str, kind: StreamKind) -> io::Result<BufReader<TcpStream>> {
    let mut stream = BufReader::new(socket()?.connect(proxy).await?);
    let host = host(service);
    let mut ask = async |line: &str, fields: &str| {
        stream.write_all(format!("{line} HTTP/1.1\r\nhost: {host}:{HTTP}\r\n{fields}\r\n").as_bytes()).await?;
        read_acceptance(&mut stream).await
    };
    match kind {
        StreamKind::KeepAlive => ask("GET /", "").await?,
        StreamKind::Download => ask("GET /download", "").await?,
        StreamKind::Upload => {
            ask("POST /upload", &format!("expect: 100-continue\r\ncontent-length: {TRANSFER_LEN}\r\n")).await?;
        }
        StreamKind::Tunnel => {
            let authority = format!("{host}:{TCP}");
            stream.write_all(format!("CONNECT {authority} HTTP/1.1\r\nhost: {authority}\r\n\r\n").as_bytes()).await?;
            read_acceptance(&mut stream).await?;
            stream.write_all(b"GET /download HTTP/1.1\r\n\r\n").await?;
            read_acceptance(&mut stream).await?;
        }
        StreamKind::WebSocket => {
            let key = "sec-websocket-version: 13\r\nsec-websocket-key: AAAAAAAAAAAAAAAAAAAAAA==";
            ask("GET /socket", &format!("connection: upgrade\r\nupgrade: websocket\r\n{key}\r\n")).await?;
            stream.write_all(&ZEROS[..MESSAGE_LEN]).await?;
            skip(&mut stream, MESSAGE_LEN).await?;
        }
        StreamKind::Events => {
            ask("GET /events", "").await?;
            skip(&mut stream, MESSAGE_LEN).await?;
        }
    }
    Ok(stream)
}

/// Reads the head of a response. An error response becomes an error with its body.
async fn read_acceptance(stream: &mut BufReader<TcpStream>) -> io::Result<()> {
    let mut head = read_head(stream).await?;
    if head.starts_with("HTTP/1.1 1") || head.starts_with("HTTP/1.1 2") {
        return Ok(());
    }
    stream.take(content_length(&head)).read_to_string(&mut head).await?;
    Err(io::Error::other(head))
}
