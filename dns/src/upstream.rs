//! One upstream server, and whether it responds.

use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use hickory_proto::op::{Edns, Message, Query};
use isthmus_resolver::exchange::{ExchangeError, exchange, recursive_request};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout_at};

use crate::responder::UDP_PAYLOAD_MAX;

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
    pub(crate) async fn send_query(&self, question: &Question, deadline: Instant) -> Result<Message, ExchangeError> {
        let asked = timeout_at(deadline, exchange(self.address, &request(question))).await;
        let asked = asked.unwrap_or_else(|_| Err(io::Error::from(ErrorKind::TimedOut).into()));
        match asked {
            Err(ExchangeError::Io(_)) => _ = self.probe_at.lock().get_or_insert_with(Instant::now),
            Ok(_) | Err(ExchangeError::Truncated) => *self.probe_at.lock() = None,
            Err(ExchangeError::Encode(_)) => {}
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

/// Builds a query. Only the question and the DO and CD bits come from the client's message.
fn request(question: &Question) -> Message {
    let mut request = recursive_request(question.query.clone());
    request.metadata.checking_disabled = question.checking_disabled;
    let mut edns = Edns::new();
    edns.set_max_payload(UDP_PAYLOAD_MAX).set_dnssec_ok(question.dnssec_ok);
    request.set_edns(edns);
    request
}
