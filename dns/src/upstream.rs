//! One question to one upstream server: over UDP, and over TCP when the answer does not fit.
//!
//! An off-path attacker must guess the message id and the source port; both are random and used once. A response that
//! does not match is ignored, and the wait for the real one continues.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, MessageType, Query};
use hickory_proto::rr::DNSClass;
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpStream, UdpSocket};
use tokio::time::{Instant, timeout_at};

use crate::responder::UDP_PAYLOAD_MAX;

/// The size of the receive buffer. Servers that ignore the advertised EDNS payload size send datagrams up to this long.
const DATAGRAM_LEN_MAX: usize = 4_096;

/// A question for an upstream server.
#[derive(Clone, Debug)]
pub(crate) struct Question {
    /// Name, type and class.
    pub(crate) query: Query,
    /// The client wants DNSSEC records (DO, RFC 3225).
    pub(crate) dnssec_ok: bool,
    /// The client does its own DNSSEC validation (CD, RFC 4035 §3.2.2).
    pub(crate) checking_disabled: bool,
}

/// Why an upstream server gave no answer.
#[derive(Debug, thiserror::Error)]
pub(crate) enum UpstreamError {
    #[error("{0}")]
    Io(#[from] std::io::Error),
    #[error("the question cannot be encoded: {0}")]
    Encode(#[from] hickory_proto::ProtoError),
    #[error("the upstream DNS server's answer is truncated even over TCP")]
    Truncated,
    #[error("the upstream DNS server did not answer in time")]
    TimedOut,
}

/// An upstream server, and whether it responded to its last question.
#[derive(Debug)]
pub(crate) struct DnsUpstream {
    pub(crate) address: SocketAddr,
    /// The earliest time for the next probe. `Some` only while the server is unresponsive.
    probe_at: Mutex<Option<Instant>>,
}

impl DnsUpstream {
    pub(crate) fn new(address: SocketAddr) -> Self {
        Self { address, probe_at: Mutex::default() }
    }

    pub(crate) fn is_unresponsive(&self) -> bool {
        self.probe_at.lock().is_some()
    }

    /// Asks the server, and remembers whether it responds before `deadline`.
    pub(crate) async fn send_query(&self, question: &Question, deadline: Instant) -> Result<Message, UpstreamError> {
        let asked =
            timeout_at(deadline, exchange(self.address, question)).await.unwrap_or(Err(UpstreamError::TimedOut));
        match asked {
            Err(UpstreamError::Io(_) | UpstreamError::TimedOut) => {
                _ = self.probe_at.lock().get_or_insert_with(Instant::now)
            }
            Ok(_) | Err(UpstreamError::Truncated) => *self.probe_at.lock() = None,
            Err(UpstreamError::Encode(_)) => {}
        }
        asked
    }

    /// Queries an unresponsive server in the background, at most once per `timeout`, to detect its recovery without
    /// delaying a client.
    pub(crate) fn probe_if_due(self: &Arc<Self>, question: &Question, timeout: Duration) {
        let now = Instant::now();
        if let Some(due) = self.probe_at.lock().as_mut().filter(|due| **due <= now) {
            *due = now + timeout;
            let upstream = self.clone();
            let question = question.clone();
            tokio::spawn(async move { drop(upstream.send_query(&question, now + timeout).await) });
        }
    }
}

async fn exchange(upstream: SocketAddr, question: &Question) -> Result<Message, UpstreamError> {
    let request = request(question);
    let bytes = request.to_vec()?;
    let response = over_udp(upstream, &request, &bytes).await?;
    if !response.metadata.truncation {
        return Ok(response);
    }
    let response = over_tcp(upstream, &request, &bytes).await?;
    if response.metadata.truncation { Err(UpstreamError::Truncated) } else { Ok(response) }
}

/// Builds a query with a random id. Only the question and the DO and CD bits come from the client's message.
fn request(question: &Question) -> Message {
    let mut request = Message::query();
    request.metadata.recursion_desired = true;
    request.metadata.checking_disabled = question.checking_disabled;
    request.add_query(question.query.clone());
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_PAYLOAD_MAX).set_dnssec_ok(question.dnssec_ok);
    request.set_edns(edns);
    request
}

async fn over_udp(upstream: SocketAddr, request: &Message, bytes: &[u8]) -> Result<Message, UpstreamError> {
    let any: IpAddr = if upstream.is_ipv4() { Ipv4Addr::UNSPECIFIED.into() } else { Ipv6Addr::UNSPECIFIED.into() };
    let socket = UdpSocket::bind((any, 0)).await?;
    socket.connect(upstream).await?;
    socket.send(bytes).await?;
    let mut buffer = vec![0; DATAGRAM_LEN_MAX];
    loop {
        let len = socket.recv(&mut buffer).await?;
        if let Some(response) = response_to(request, &buffer[..len]) {
            return Ok(response);
        }
    }
}

async fn over_tcp(upstream: SocketAddr, request: &Message, bytes: &[u8]) -> Result<Message, UpstreamError> {
    let mut stream = TcpStream::connect(upstream).await?;
    stream.write_all(&crate::tcp::framed(bytes)).await?;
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
