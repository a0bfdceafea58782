//! One question to one DNS server: over UDP, and over TCP when the answer does not fit.
//!
//! An off-path attacker must guess the message id and the source port; both are random and used once. A response that
//! does not match is ignored, and the wait for the real one continues.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};

use hickory_proto::op::{Message, MessageType, Query};
use hickory_proto::rr::DNSClass;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};

/// The size of the receive buffer. Servers that ignore the advertised EDNS payload size send datagrams up to this long.
const DATAGRAM_LEN_MAX: usize = 4_096;

/// Why a server gave no answer.
#[derive(Debug, thiserror::Error)]
pub enum ExchangeError {
    /// A socket failed.
    #[error("{0}")]
    Io(#[from] std::io::Error),
    /// The request is malformed.
    #[error("the question cannot be encoded: {0}")]
    Encode(#[from] hickory_proto::ProtoError),
    /// The answer is incomplete.
    #[error("the answer is truncated even over TCP")]
    Truncated,
}

/// Builds a recursive query with a random id.
#[must_use]
pub fn recursive_request(query: Query) -> Message {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.add_query(query);
    request
}

/// Sends `request` to `server`, and waits for the response without a timeout.
///
/// # Errors
/// See [`ExchangeError`].
pub async fn exchange(server: SocketAddr, request: &Message) -> Result<Message, ExchangeError> {
    let bytes = request.to_vec()?;
    let response = over_udp(server, request, &bytes).await?;
    if !response.metadata.truncation {
        return Ok(response);
    }
    let response = over_tcp(server, request, &bytes).await?;
    if response.metadata.truncation { Err(ExchangeError::Truncated) } else { Ok(response) }
}

async fn over_udp(server: SocketAddr, request: &Message, bytes: &[u8]) -> Result<Message, ExchangeError> {
    let any: IpAddr = if server.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(server).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    loop {
        let len = socket.recv(&mut buffer).await?;
        if let Some(response) = response_to(request, &buffer[..len]) {
            return Ok(response);
        }
    }
}

async fn over_tcp(server: SocketAddr, request: &Message, bytes: &[u8]) -> Result<Message, ExchangeError> {
    let mut stream = TcpStream::connect(server).await?;
    stream.write_all(&framed(bytes)).await?;
    loop {
        let len = stream.read_u16().await?;
        let mut buffer = vec![0; usize::from(len)];
        stream.read_exact(&mut buffer).await?;
        if let Some(response) = response_to(request, &buffer) {
            return Ok(response);
        }
    }
}

/// The message in `bytes`, if it is the response to `request`: same id, and the question echoed (RFC 5452 §9.1).
fn response_to(request: &Message, bytes: &[u8]) -> Option<Message> {
    let response = Message::from_vec(bytes).ok()?;
    let ([asked], [echoed]) = (&request.queries[..], &response.queries[..]) else { return None };
    let same = response.metadata.id == request.metadata.id
        && response.metadata.message_type == MessageType::Response
        && response.metadata.op_code == request.metadata.op_code
        && echoed.query_class() == DNSClass::IN
        && echoed.query_type() == asked.query_type()
        && echoed.name() == asked.name();
    same.then_some(response)
}

/// Prefixes a message with its length (RFC 1035 §4.2.2) in one buffer, so that both are sent in one segment.
#[must_use]
pub fn framed(message: &[u8]) -> Vec<u8> {
    // The encoder keeps messages within u16::MAX.
    let len = u16::try_from(message.len()).unwrap_or(u16::MAX);
    let mut framed = Vec::with_capacity(2 + message.len());
    framed.extend_from_slice(&len.to_be_bytes());
    framed.extend_from_slice(&message[..usize::from(len)]);
    framed
}
