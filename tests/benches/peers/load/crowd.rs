//! Thousands of HTTP/1.1 clients. wrk opens all its connections before it sends, and a gateway closes so many silent
//! ones of one source.

use std::io;
use std::sync::Arc;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};

use super::tcp::timed;
use crate::backends::BODY;
use crate::peer::Peer;
use crate::rounds::Done;

/// The response timeout.
const ANSWER_WITHIN: Duration = Duration::from_secs(30);

/// Returns a GET with this `Host`.
pub(crate) fn request(host: &str) -> Arc<str> {
    format!("GET / HTTP/1.1\r\nHost: {host}\r\n\r\n").into()
}

/// Sends a request, and reads the backend's response.
///
/// # Errors
/// When the connection breaks, or another response comes.
pub(crate) async fn ask(stream: &mut TcpStream, request: &str) -> io::Result<()> {
    const OK: &[u8] = b"HTTP/1.1 200 ";
    stream.write_all(request.as_bytes()).await?;
    let mut answer = Vec::with_capacity(512);
    while !answer.ends_with(BODY.as_bytes()) {
        if timeout(ANSWER_WITHIN, stream.read_buf(&mut answer)).await?? == 0 {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        if answer.len() >= OK.len() && !answer.starts_with(OK) {
            return Err(io::Error::other(String::from_utf8_lossy(&answer).into_owned()));
        }
    }
    Ok(())
}

/// Opens connections one after the other. Each has had one response.
///
/// # Errors
/// As [`ask`].
pub(crate) async fn connect(peer: &Peer, request: &str, count: usize) -> io::Result<Vec<TcpStream>> {
    let mut connected = Vec::new();
    for _ in 0..count {
        let mut stream = TcpStream::connect(peer.at).await?;
        // Reset at the end: the next turn needs the ports.
        stream.set_zero_linger()?;
        ask(&mut stream, request).await?;
        connected.push(stream);
    }
    Ok(connected)
}

/// Has so many clients send, each when it was answered.
///
/// # Errors
/// As [`ask`].
pub(crate) async fn run(peer: &Peer, request: &Arc<str>, count: usize, duration: Duration) -> io::Result<Done> {
    let connected = connect(peer, request, count).await?;
    let mut clients = JoinSet::new();
    let begun = Instant::now();
    for mut stream in connected {
        let request = request.clone();
        clients.spawn(async move {
            let mut took = Vec::new();
            while begun.elapsed() < duration {
                let sent = Instant::now();
                ask(&mut stream, &request).await?;
                took.push(sent.elapsed());
            }
            Ok::<_, io::Error>(took)
        });
    }
    let all = clients.join_all().await.into_iter().collect::<io::Result<Vec<_>>>()?;
    Ok(timed(begun.elapsed(), all.concat()))
}
