//! The relay's state for one attached gateway: the spare connections that the gateway has opened, and the single-use
//! tickets for further connections.

use std::collections::{HashMap, VecDeque};
use std::io;
use std::net::{IpAddr, SocketAddr};

use data_encoding::HEXLOWER;
use isthmus_identity::random_digest;
use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::node::NodeId;
use isthmus_proxy::http::server::SESSION_LIVENESS_TIMEOUT;
use isthmus_proxy::net::limits::ConnectionPermit;
use isthmus_proxy::net::socket::set_user_timeout;
use isthmus_proxy::net::tcp::TcpStream;
use isthmus_wire::peer::DialBack;
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;
use tonic::Status;

use crate::peering::timers::{DIAL_BACK_HEDGE_DELAYS, SPARE_AGE_MAX};

/// The number of idle connections kept while the gateway receives calls, so that a few concurrent callers need no extra
/// round trip.
const SPARE_CONNECTIONS: usize = 4;
/// The maximum number of outstanding dial-back tickets.
pub(super) const TICKETS_MAX: usize = 128;
/// The random bytes of a ticket.
const SECRET_LEN: usize = 16;

pub(super) type DialBackSender = mpsc::Sender<Result<DialBack, Status>>;

/// An attached gateway.
pub(crate) struct RelayAttachment {
    pub(super) node: NodeId,
    pub(super) cluster: ClusterName,
    /// Cancelled when the gateway's membership ends.
    pub(super) removal_token: CancellationToken,
    /// `None` once the attachment has ended.
    pool: Mutex<Option<DialBackPool>>,
}

struct DialBackPool {
    dial_back_requests: DialBackSender,
    tickets: HashMap<Label, Instant>,
    /// The number of spares to keep.
    spares_target: usize,
    /// Idle connections, oldest first.
    spares: VecDeque<SpareConnection>,
    /// Callers that wait for a connection. The listeners' connection limits bound this queue.
    waiting: VecDeque<oneshot::Sender<TcpStream>>,
}

struct SpareConnection {
    stream: TcpStream,
    since: Instant,
    _permit: ConnectionPermit,
}

impl SpareConnection {
    /// Whether the connection is still open. The gateway sends nothing on an unused connection, so a readable socket
    /// means that it has closed.
    fn is_open(&self) -> bool {
        let read = self.stream.kernel_socket().map(|socket| socket.try_read(&mut [0]));
        read.is_none_or(|read| read.is_err_and(|error| error.kind() == io::ErrorKind::WouldBlock))
    }
}

/// The gateway that a ticket was given to.
pub(super) fn node_of(ticket: &Label) -> Option<NodeId> {
    ticket.as_str().split_once('-')?.0.parse().ok()
}

fn new_ticket(node: NodeId) -> Option<Label> {
    format!("{node}-{}", HEXLOWER.encode(&random_digest().ok()?.0[..SECRET_LEN])).parse().ok()
}

/// Returns a PROXY protocol v1 header. The destination is left unspecified, because the gateway ignores it.
fn proxy_header(source: Option<SocketAddr>) -> String {
    match source.map(|source| (source.ip().to_canonical(), source.port())) {
        Some((IpAddr::V4(ip), port)) => format!("PROXY TCP4 {ip} 0.0.0.0 {port} 0\r\n"),
        Some((IpAddr::V6(ip), port)) => format!("PROXY TCP6 {ip} :: {port} 0\r\n"),
        None => "PROXY UNKNOWN\r\n".to_owned(),
    }
}

impl RelayAttachment {
    pub(super) fn new(
        node: NodeId,
        cluster: ClusterName,
        removal_token: CancellationToken,
        dial_back_requests: DialBackSender,
    ) -> Self {
        let pool = DialBackPool {
            dial_back_requests,
            spares_target: 0,
            tickets: HashMap::new(),
            spares: VecDeque::new(),
            waiting: VecDeque::new(),
        };
        Self { node, cluster, removal_token, pool: Mutex::new(Some(pool)) }
    }

    /// Closes the idle pooled connections, and fails the callers that wait for one. Connections in use stay open.
    pub(super) fn close(&self) {
        *self.pool.lock() = None;
    }

    /// Ends an earlier attachment of the same gateway, and serves the callers that wait there. Its spares and tickets
    /// are not reused, because the gateway may have attached again after losing its network.
    pub(super) fn take_over(&self, replaced: &Self) {
        let Some(replaced) = replaced.pool.lock().take() else { return };
        if let Some(pool) = self.pool.lock().as_mut() {
            pool.waiting.extend(replaced.waiting);
            pool.replenish(self.node);
        }
    }

    /// Replaces closed spare connections, and the oldest spare if it has expired. Returns `false` if the attachment has
    /// ended.
    pub(super) fn maintain_pool(&self, needs_spares: bool) -> bool {
        let mut pool = self.pool.lock();
        let Some(pool) = pool.as_mut() else { return false };
        pool.spares.retain(SpareConnection::is_open);
        pool.spares.pop_front_if(|oldest| oldest.since.elapsed() >= SPARE_AGE_MAX);
        pool.spares_target = if needs_spares { SPARE_CONNECTIONS } else { 0 };
        if !needs_spares {
            pool.spares.clear();
        }
        pool.replenish(self.node);
        true
    }

    /// Accepts a reverse connection from the attached gateway. Returns whether `ticket` was valid.
    pub(super) fn redeem_ticket(&self, ticket: &Label, mut stream: TcpStream, permit: ConnectionPermit) -> bool {
        let mut pool = self.pool.lock();
        let Some(pool) = pool.as_mut().filter(|pool| pool.tickets.contains_key(ticket)) else { return false };
        pool.tickets.remove(ticket);
        set_user_timeout(&stream, SESSION_LIVENESS_TIMEOUT);
        while let Some(caller) = pool.waiting.pop_front() {
            match caller.send(stream) {
                Ok(()) => {
                    pool.replenish(self.node);
                    return true;
                }
                Err(unwanted) => stream = unwanted,
            }
        }
        pool.spares.push_back(SpareConnection { stream, since: Instant::now(), _permit: permit });
        true
    }

    /// Returns a connection to the gateway, after sending a PROXY header with `source` as the client address.
    pub(super) async fn take_connection(&self, source: Option<SocketAddr>) -> io::Result<TcpStream> {
        let (caller, mut connection) = oneshot::channel();
        if let Some(pool) = self.pool.lock().as_mut() {
            pool.spares.retain(SpareConnection::is_open);
            match pool.spares.pop_front() {
                Some(spare) => drop(caller.send(spare.stream)),
                None => pool.waiting.push_back(caller),
            }
            pool.replenish(self.node);
        } else {
            drop(caller);
        }
        let hedged = async {
            for pause in DIAL_BACK_HEDGE_DELAYS {
                if let Ok(answer) = timeout(pause, &mut connection).await {
                    return answer;
                }
                if let Some(pool) = self.pool.lock().as_mut() {
                    pool.request_dial_backs_up_to(pool.tickets.len() + 1, self.node);
                }
            }
            connection.await
        };
        let mut stream = match timeout(DIAL_TIMEOUT, hedged).await {
            Ok(Ok(stream)) => stream,
            Ok(Err(_)) => return Err(io::Error::other("the target gateway has detached from this relay")),
            Err(_) => return Err(io::Error::new(io::ErrorKind::TimedOut, "the attached gateway did not dial back")),
        };
        stream.write_all(proxy_header(source).as_bytes()).await?;
        Ok(stream)
    }

    pub(super) fn retire_sessions(&self) {
        if let Some(pool) = &*self.pool.lock() {
            // If the queue is full, the next round of the drain asks again.
            let _ = pool.dial_back_requests.try_send(Ok(DialBack { ticket: super::RETIRE_TICKET.to_owned() }));
        }
    }
}

impl DialBackPool {
    /// Requests enough dial-backs to serve the waiting callers and to refill the spare connections.
    fn replenish(&mut self, node: NodeId) {
        self.tickets.retain(|_, ordered| ordered.elapsed() < DIAL_TIMEOUT);
        self.waiting.retain(|caller| !caller.is_closed());
        self.request_dial_backs_up_to(
            (self.spares_target + self.waiting.len()).saturating_sub(self.spares.len()),
            node,
        );
    }

    fn request_dial_backs_up_to(&mut self, tickets: usize, node: NodeId) {
        while self.tickets.len() < tickets.min(TICKETS_MAX)
            && let Some(ticket) = new_ticket(node)
            && self.dial_back_requests.try_send(Ok(DialBack { ticket: ticket.to_string() })).is_ok()
        {
            self.tickets.insert(ticket, Instant::now());
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use isthmus_proxy::net::limits::{ConnectionLimit, ListenerLimits};
    use isthmus_proxy::net::preface::Preface;
    use tokio::net::TcpListener;

    use super::*;

    /// An attachment, the receiver of its dial-back requests, and a listener to dial back to.
    struct Attached(RelayAttachment, mpsc::Receiver<Result<DialBack, Status>>, TcpListener);

    impl Attached {
        async fn new() -> Self {
            let (orders, ordered) = mpsc::channel(TICKETS_MAX);
            let attachment = RelayAttachment::new(7, "shop".parse().expect("valid"), CancellationToken::new(), orders);
            assert!(attachment.maintain_pool(true));
            Self(attachment, ordered, TcpListener::bind("127.0.0.1:0").await.expect("bound"))
        }

        fn tickets(&mut self) -> Vec<Label> {
            let orders = std::iter::from_fn(|| self.1.try_recv().ok());
            orders.map(|order| order.expect("an order").ticket.parse().expect("a label")).collect()
        }

        /// Returns the gateway's end of the connection, if the relay has taken it.
        async fn dial_back(&self, ticket: &Label) -> Option<TcpStream> {
            let far = TcpStream::connect(self.2.local_addr().expect("bound")).await.expect("connected");
            let (near, peer) = self.2.accept().await.expect("accepted");
            let permit = ConnectionLimit::new(ListenerLimits::PUBLIC, Default::default()).try_admit(peer.ip());
            self.0.redeem_ticket(ticket, near.into(), permit.expect("admitted")).then_some(far)
        }
    }

    #[tokio::test]
    async fn ticket_is_single_use_and_taking_a_spare_requests_a_replacement() {
        let mut attached = Attached::new().await;
        let tickets = attached.tickets();
        assert_eq!((tickets.len(), node_of(&tickets[0])), (SPARE_CONNECTIONS, Some(7)));
        assert!(attached.dial_back(&new_ticket(7).expect("drawn")).await.is_none(), "a guess");
        for (ticket, source) in tickets.iter().zip([Some("192.0.2.1:7"), Some("[2001:db8::1]:7"), None]) {
            let mut far = attached.dial_back(ticket).await.expect("valid");
            assert!(attached.dial_back(ticket).await.is_none(), "a replay");
            let source = source.map(|source| source.parse().expect("valid"));
            let _near = attached.0.take_connection(source).await.expect("a spare");
            assert_eq!(Preface::new(&mut far, DIAL_TIMEOUT).proxy_header().await.expect("a header"), source);
            assert_eq!(attached.tickets().len(), 1);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn waiting_caller_hedges_unanswered_dial_back_requests() {
        let mut attached = Attached::new().await;
        assert_eq!((attached.tickets().len(), attached.0.maintain_pool(false)), (SPARE_CONNECTIONS, true));
        for (waited_ms, ordered) in [(900, 0), (1_100, 1), (4_100, 2)] {
            assert!(timeout(Duration::from_millis(waited_ms), attached.0.take_connection(None)).await.is_err());
            assert_eq!(attached.tickets().len(), ordered, "after {waited_ms} ms");
        }
    }

    #[tokio::test]
    async fn waiting_caller_is_served_by_the_attachment_that_replaces_its_own() {
        let old = Attached::new().await;
        let mut new = Attached::new().await;
        let mut caller = std::pin::pin!(old.0.take_connection(None));
        assert!(futures_util::FutureExt::now_or_never(&mut caller).is_none());

        new.0.take_over(&old.0);
        let tickets = new.tickets();
        assert_eq!(tickets.len(), SPARE_CONNECTIONS + 1);
        let _far = new.dial_back(&tickets[0]).await.expect("valid");
        caller.await.expect("a connection");
        assert!(!old.0.maintain_pool(true), "it has ended");
    }

    #[tokio::test]
    async fn dial_back_requests_are_capped_and_waiting_callers_fail_on_detach() {
        let mut attached = Attached::new().await;
        let callers = futures_util::future::join_all((0..2 * TICKETS_MAX).map(|_| attached.0.take_connection(None)));
        let (taken, ()) = tokio::join!(callers, async {
            tokio::time::sleep(Duration::from_millis(50)).await;
            attached.0.close();
        });
        assert!(taken.iter().all(Result::is_err) && !attached.0.maintain_pool(true));
        assert_eq!(attached.tickets().len(), TICKETS_MAX);
    }
}
