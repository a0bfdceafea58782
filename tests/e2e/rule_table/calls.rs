//! The table's applications and clients. Each call stays open, and shows that it is alive by an echo or a further chunk.

use std::collections::HashMap;
use std::io;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use isthmus_tests::harness::HANG_GUARD;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Notify;
use tokio::time::timeout;

/// The prefix of the paths whose response does not end.
const STREAM: &str = "/stream/";

/// The state that all applications of a federation share.
#[derive(Clone, Default)]
pub(super) struct Applications {
    /// The paths of the requests that have arrived, each with the signal for its response's next chunk.
    paths: Arc<Mutex<HashMap<String, Arc<Notify>>>>,
    streams: Arc<AtomicU32>,
}

impl Applications {
    /// Starts an application at `ip`, and returns its ports for HTTP and TCP.
    pub(super) async fn start(&self, ip: Ipv4Addr) -> [u16; 2] {
        let http = TcpListener::bind((ip, 0)).await.expect("bound");
        let tcp = TcpListener::bind((ip, 0)).await.expect("bound");
        let ports = [&http, &tcp].map(|listener| listener.local_addr().expect("bound").port());
        let applications = self.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = http.accept().await {
                tokio::spawn(applications.clone().answer(stream));
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = tcp.accept().await {
                tokio::spawn(async move {
                    let (mut read, mut write) = stream.split();
                    tokio::io::copy(&mut read, &mut write).await
                });
            }
        });
        ports
    }

    pub(super) fn has_got(&self, path: &str) -> bool {
        self.paths.lock().contains_key(path)
    }

    /// Returns a new path whose response is a stream.
    pub(super) fn next_stream(&self) -> String {
        format!("{STREAM}{}", self.streams.fetch_add(1, Ordering::Relaxed))
    }

    async fn answer(self, mut stream: TcpStream) -> io::Result<()> {
        let head = read_until(&mut stream, "\r\n\r\n").await?;
        let path = head.split(' ').nth(1).unwrap_or_default();
        let next_chunk = self.paths.lock().entry(path.to_owned()).or_default().clone();
        if !path.starts_with(STREAM) {
            return stream.write_all(b"HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 0\r\n\r\n").await;
        }

        stream.write_all(b"HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n").await?;
        loop {
            tokio::select! {
                () = next_chunk.notified() => {}
                // The proxy has closed the connection.
                _ = stream.read_u8() => return Ok(()),
            }
            stream.write_all(b"1\r\nx\r\n").await?;
        }
    }
}

async fn read_until(stream: &mut TcpStream, end: &str) -> io::Result<String> {
    let mut read = Vec::new();
    while !read.ends_with(end.as_bytes()) {
        read.push(timeout(HANG_GUARD, stream.read_u8()).await.expect("an answer or an end")?);
    }
    Ok(String::from_utf8_lossy(&read).into_owned())
}

/// Sends a GET with an invalid token, and returns the connection if it is answered with 200.
pub(super) async fn get(address: SocketAddr, target: &str, host: &str) -> io::Result<TcpStream> {
    let mut stream = TcpStream::connect(address).await?;
    let request = format!("GET {target} HTTP/1.1\r\nhost: {host}\r\nauthorization: Bearer invalid\r\n\r\n");
    stream.write_all(request.as_bytes()).await?;
    let head = read_until(&mut stream, "\r\n\r\n").await?;
    if head.starts_with("HTTP/1.1 200") { Ok(stream) } else { Err(io::Error::other(head)) }
}

/// A call that has reached its application.
#[derive(Debug)]
pub(super) enum OpenCall {
    Connection(TcpStream),
    Stream(TcpStream, Arc<Notify>),
}

impl OpenCall {
    pub(super) async fn of_connection(mut stream: TcpStream) -> io::Result<Self> {
        echo(&mut stream).await?;
        Ok(Self::Connection(stream))
    }

    pub(super) fn of_stream(stream: TcpStream, applications: &Applications, path: &str) -> Self {
        Self::Stream(stream, applications.paths.lock()[path].clone())
    }

    pub(super) async fn is_alive(&mut self) -> bool {
        match self {
            Self::Connection(stream) => echo(stream).await.is_ok(),
            Self::Stream(stream, next_chunk) => {
                next_chunk.notify_one();
                read_until(stream, "x").await.is_ok()
            }
        }
    }
}

async fn echo(stream: &mut TcpStream) -> io::Result<()> {
    stream.write_all(b"x").await?;
    read_until(stream, "x").await.map(drop)
}
