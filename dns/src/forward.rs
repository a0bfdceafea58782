//! Forwarding to upstream servers: in order, each with its own timeout, all within one deadline. Servers that did not
//! respond last time come last.
//!
//! Concurrent identical questions share one exchange. This limits upstream load, prevents birthday attacks (many open
//! questions for one name, RFC 5452 §5), and breaks loops: a question that comes back from the upstream server joins
//! the pending exchange and is not sent again.

use std::collections::HashMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use hickory_proto::op::{Message, ResponseCode};
use hickory_proto::rr::{LowerName, RecordType};
use ipnet::IpNet;
use isthmus_resolver::exchange::ExchangeError;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};
use tokio::time::{Instant, timeout_at};
use tracing::debug;

use crate::metrics::DnsMetrics;
use crate::server::DnsLimits;
use crate::upstream::{DnsUpstream, Question};

/// The maximum number of tries per upstream server. The second round runs only if no server responded in the first.
const ROUNDS_MAX: usize = 2;

/// The fields that make two questions identical.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
struct QueryKey {
    name: LowerName,
    kind: RecordType,
    dnssec_ok: bool,
    checking_disabled: bool,
}

type ForwardedResponse = Option<Arc<Message>>;

/// Forwards questions to the upstream servers, if any are configured.
#[derive(Debug)]
pub(crate) struct Forwarder {
    upstreams: Vec<Arc<DnsUpstream>>,
    clients: Vec<IpNet>,
    limits: DnsLimits,
    waiting: Arc<Semaphore>,
    /// The exchanges in flight: at most one per permit of `waiting`.
    exchanges: Mutex<HashMap<QueryKey, watch::Receiver<ForwardedResponse>>>,
    metrics: Arc<DnsMetrics>,
}

/// A permit for one query to wait for an upstream server. There are [`DnsLimits::forwards`] permits.
#[derive(Debug)]
pub(crate) struct ForwardPermit {
    _permit: OwnedSemaphorePermit,
}

impl Forwarder {
    pub(crate) fn new(
        upstreams: Vec<SocketAddr>,
        clients: Vec<IpNet>,
        limits: DnsLimits,
        metrics: Arc<DnsMetrics>,
    ) -> Self {
        let waiting = Arc::new(Semaphore::new(limits.forwards.min(Semaphore::MAX_PERMITS)));
        let upstreams = upstreams.into_iter().map(|address| Arc::new(DnsUpstream::new(address))).collect();
        Self { upstreams, clients, limits, waiting, exchanges: Mutex::default(), metrics }
    }

    /// Whether this client's queries are forwarded.
    pub(crate) fn serves(&self, client: IpAddr) -> bool {
        let client = client.to_canonical();
        !self.upstreams.is_empty() && self.clients.iter().any(|network| network.contains(&client))
    }

    /// Takes a permit. Returns `None` if too many queries are waiting already.
    pub(crate) fn try_acquire_permit(&self) -> Option<ForwardPermit> {
        self.waiting.clone().try_acquire_owned().ok().map(|permit| ForwardPermit { _permit: permit })
    }

    /// Returns the first upstream answer, or `None` if no server answers within [`DnsLimits::forward_timeout`].
    pub(crate) async fn resolve(&self, question: &Question, _permit: &ForwardPermit) -> ForwardedResponse {
        let deadline = Instant::now() + self.limits.forward_timeout;
        let exchange = match self.start_or_join_query(question) {
            Ok(exchange) => exchange,
            Err(mut answer) => {
                let answer = timeout_at(deadline, answer.wait_for(Option::is_some)).await.ok()?.ok()?;
                return answer.clone();
            }
        };
        let began = Instant::now();
        let response = self.ask_all(question, deadline).await.map(Arc::new);
        if response.is_some() {
            self.metrics.record_forward(began.elapsed().as_secs_f64());
        }
        exchange.answer.send_replace(response.clone());
        response
    }

    /// Starts the exchange for a question. If one is in flight already, returns `Err` with a receiver of its answer.
    fn start_or_join_query(
        &self,
        question: &Question,
    ) -> Result<InFlightQuery<'_>, watch::Receiver<ForwardedResponse>> {
        let key = QueryKey {
            name: question.query.name().into(),
            kind: question.query.query_type(),
            dnssec_ok: question.dnssec_ok,
            checking_disabled: question.checking_disabled,
        };
        let mut exchanges = self.exchanges.lock();
        if let Some(answer) = exchanges.get(&key) {
            return Err(answer.clone());
        }
        let (sender, answer) = watch::channel(None);
        exchanges.insert(key.clone(), answer);
        Ok(InFlightQuery { forwarder: self, key, answer: sender })
    }

    /// Asks the upstream servers in order until one answers NOERROR or NXDOMAIN. If none does, returns the last other
    /// response, such as SERVFAIL or REFUSED.
    async fn ask_all(&self, question: &Question, deadline: Instant) -> Option<Message> {
        let (responding, silent): (Vec<_>, Vec<_>) =
            self.upstreams.iter().partition(|upstream| !upstream.is_unresponsive());
        if !responding.is_empty() {
            silent.iter().for_each(|upstream| upstream.probe_if_due(question, self.limits.try_timeout));
        }
        let mut inconclusive = None;
        for _ in 0..ROUNDS_MAX {
            for upstream in responding.iter().chain(&silent).take_while(|_| Instant::now() < deadline) {
                match upstream.send_query(question, deadline.min(Instant::now() + self.limits.try_timeout)).await {
                    Ok(message) if is_conclusive(&message) => return Some(message),
                    Ok(message) => inconclusive = Some(message),
                    Err(ExchangeError::Encode(error)) => {
                        debug!(%error, "question cannot be forwarded");
                        return None;
                    }
                    Err(error) => debug!(upstream = %upstream.address, %error, "upstream DNS server failed"),
                }
            }
            if inconclusive.is_some() || Instant::now() >= deadline {
                break;
            }
        }
        inconclusive
    }
}

fn is_conclusive(message: &Message) -> bool {
    matches!(message.metadata.response_code, ResponseCode::NoError | ResponseCode::NXDomain)
}

/// An upstream exchange in flight. Dropping it, answered or not, unregisters the question, so that the next identical
/// query starts a new exchange.
struct InFlightQuery<'a> {
    forwarder: &'a Forwarder,
    key: QueryKey,
    answer: watch::Sender<ForwardedResponse>,
}

impl Drop for InFlightQuery<'_> {
    fn drop(&mut self) {
        self.forwarder.exchanges.lock().remove(&self.key);
    }
}
