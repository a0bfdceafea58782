//! Registers this gateway with a relay, and opens reverse connections to the relay on request.

use std::collections::HashMap;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::{FutureExt, StreamExt, stream};
use isthmus_federation::dial::{ALPN_H2, Dialer, root_cause};
use isthmus_federation::raft::types::PeerAddress;
use isthmus_federation::route::Segments;
use isthmus_identity::LiveIdentity;
use isthmus_identity::tls::CredentialsLease;
use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use isthmus_model::links::paths::Hop;
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::rules::traffic::Keepalive;
use isthmus_proxy::net::socket::enable_keepalive;
use isthmus_proxy::net::tcp::TcpStream;
use isthmus_wire::peer::relay_client::RelayClient;
use isthmus_wire::peer::{DialBack, Heartbeat};
use parking_lot::Mutex;
use tokio::io::AsyncWriteExt;
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::timeout;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{ClientConfig, ClientConnection};
use tokio_util::sync::{CancellationToken, DropGuard};
use tonic::{Status, Streaming};

use super::machine::{AttachmentTerms, LinkEvent, RelayKey};
use super::task::EventSender;
use crate::peering::paths::{GatewayConnector, RETIRE_TICKET};
use crate::peering::timers::ATTACHMENT_HEARTBEAT;

/// TCP keepalive for an unused dial-back connection. Some NATs drop an idle flow after seconds.
const KEEP_ALIVE: Keepalive = Keepalive { time_secs: 3, interval_secs: 3, probes: 3 };
/// The maximum number of unused connections to one relay: twice the relay's limit on outstanding tickets.
const UNUSED_CONNECTIONS_MAX: usize = 256;
/// The capacity of the connection queue to the east-west listener, which drains it immediately.
const ACCEPT_QUEUE_MAX: usize = 64;

/// Opens connections to relays, and hands them to the east-west listener once they are used. Cheap to clone.
#[derive(Clone)]
pub(crate) struct Attacher {
    dialer: Dialer,
    connector: GatewayConnector,
    tls: Arc<ClientConfig>,
    accept_queue: mpsc::Sender<(TcpStream, CancellationToken)>,
    /// A token for each cluster, cancelled and replaced when any relay of the cluster stops. Behind a load balancer, a
    /// connection may go through any of these relays.
    drain_tokens: Arc<Mutex<HashMap<ClusterName, CancellationToken>>>,
    relay_stopped: watch::Sender<()>,
    shutdown: CancellationToken,
}

/// The listener's end of an [`Attacher`].
pub(crate) struct DialBackReceiver {
    /// The connections on which a relay has begun to send, each with a token that is cancelled when its session should
    /// move to another connection.
    pub(crate) connections: mpsc::Receiver<(TcpStream, CancellationToken)>,
    /// Changes when a relay stops, and in each round of its drain.
    pub(crate) relay_stopped: watch::Receiver<()>,
}

/// An open attachment to a relay.
struct AttachmentStream {
    orders: Streaming<DialBack>,
    lease: CredentialsLease,
    /// Ends the heartbeats, which the channel would otherwise keep sending.
    _detach: DropGuard,
}

impl Attacher {
    pub(crate) fn new(
        dialer: Dialer,
        connector: GatewayConnector,
        identity: &LiveIdentity,
        shutdown: CancellationToken,
    ) -> (Self, DialBackReceiver) {
        let (accept_queue, queue) = mpsc::channel(ACCEPT_QUEUE_MAX);
        let (stops, stopped) = watch::channel(());
        let tls = identity.client_config(Arc::new(|_: &_| false), &[ALPN_H2]);
        let attacher =
            Self { dialer, connector, tls, accept_queue, drain_tokens: Arc::default(), relay_stopped: stops, shutdown };
        (attacher, DialBackReceiver { connections: queue, relay_stopped: stopped })
    }

    /// Forgets the clusters that have left.
    pub(super) fn retain_clusters(&self, is_member: impl Fn(&ClusterName) -> bool) {
        self.drain_tokens.lock().retain(|cluster, _| is_member(cluster));
    }

    /// Keeps this gateway attached to a relay until dropped, and reports each success and error.
    pub(super) async fn stay_attached(
        self,
        key: RelayKey,
        terms: watch::Receiver<AttachmentTerms>,
        events: EventSender,
    ) {
        let (_, relay) = &key;
        let mut backoff = self.dialer.link(relay).backoff();
        loop {
            let ended = match self.open_stream(relay, &terms).await {
                Ok(stream) => {
                    let PeerAddress { cluster, gateway, .. } = relay;
                    tracing::info!(%cluster, %gateway, "attached to a gateway for dial-back connections");
                    events.send(LinkEvent::Attachment(key.clone(), None)).await;
                    backoff.reset();
                    self.serve_attachment(stream, relay, &terms).await
                }
                Err(status) => Err(status),
            };

            if let Err(status) = ended {
                events.send(LinkEvent::Attachment(key.clone(), Some(root_cause(&status)))).await;
            }
            backoff.wait_after_failure().await;
        }
    }

    /// Serves an attachment until it ends, and replaces its stream whenever this gateway's certificate is renewed.
    async fn serve_attachment(
        &self,
        mut stream: AttachmentStream,
        relay: &PeerAddress,
        terms: &watch::Receiver<AttachmentTerms>,
    ) -> Result<(), Status> {
        let link = self.dialer.link(relay);
        let mut waiting = JoinSet::new();
        loop {
            tokio::select! {
                ended = self.serve_orders(&mut stream.orders, relay, terms, &mut waiting) => return ended,
                () = link.wait_for_renewed_connection(&mut stream.lease) => {}
            }

            // The relay will close this stream's connection with the old certificate or its root. Serve the stream
            // until a new one has replaced it, which may also end it.
            let serving = self.serve_orders(&mut stream.orders, relay, terms, &mut waiting);
            stream = tokio::select! {
                opened = self.open_stream(relay, terms) => opened?,
                never = serving.then(|_| std::future::pending()) => never,
            };
        }
    }

    async fn open_stream(
        &self,
        relay: &PeerAddress,
        terms: &watch::Receiver<AttachmentTerms>,
    ) -> Result<AttachmentStream, Status> {
        let attached = CancellationToken::new();
        let detach = attached.clone().drop_guard();
        let heartbeats = stream::unfold((terms.clone(), Duration::ZERO), |(mut terms, last)| async move {
            if let Ok(changed) = timeout(last, terms.changed()).await {
                changed.ok()?;
            }
            let next = terms.borrow_and_update().heartbeat;
            let quiet_for_ms = if next > ATTACHMENT_HEARTBEAT { next.as_millis() as u32 } else { 0 };
            Some((Heartbeat { quiet_for_ms }, (terms, next)))
        });
        let link = self.dialer.link(relay);
        let lease = link.lease_credentials();
        let mut client = RelayClient::new(link.channel());
        let heartbeats = heartbeats.inspect(move |_| link.keep_open());
        let orders = client.attach(heartbeats.take_until(attached.cancelled_owned())).await?.into_inner();
        Ok(AttachmentStream { orders, lease, _detach: detach })
    }

    /// Dials back for each order, until the stream ends. `waiting` holds the connections that are not used yet.
    async fn serve_orders(
        &self,
        orders: &mut Streaming<DialBack>,
        relay: &PeerAddress,
        terms: &watch::Receiver<AttachmentTerms>,
        waiting: &mut JoinSet<()>,
    ) -> Result<(), Status> {
        while let Some(order) = orders.message().await? {
            if order.ticket == RETIRE_TICKET {
                self.relay_stopped.send_replace(());
                continue;
            }
            let Ok(ticket) = order.ticket.parse::<Label>() else {
                self.drain_tokens.lock().remove(&relay.cluster).inspect(CancellationToken::cancel);
                self.relay_stopped.send_replace(());
                return Ok(());
            };
            while waiting.try_join_next().is_some() {}
            if waiting.len() < UNUSED_CONNECTIONS_MAX {
                let hop = terms.borrow().hop.clone();
                let name = self.dialer.federation().trust_domain(&relay.cluster).dial_back_sni(&relay.gateway, &ticket);
                let epoch = self
                    .drain_tokens
                    .lock()
                    .entry(relay.cluster.clone())
                    .or_insert_with(|| self.shutdown.child_token())
                    .clone();
                waiting.spawn(self.clone().dial_back(hop, name, epoch));
            }
        }
        Ok(())
    }

    async fn dial_back(self, hop: Hop, name: String, epoch: CancellationToken) {
        match epoch.run_until_cancelled(self.wait_for_use(&hop, name)).await {
            // Sending fails only when the gateway stops.
            Some(Ok(Some(stream))) => drop(self.accept_queue.send((stream, epoch)).await),
            Some(Err(error)) => tracing::debug!(%hop, %error, "a connection to a relay has failed"),
            Some(Ok(None)) | None => {}
        }
    }

    /// Opens a connection to the relay, and returns it when the first data arrives. Returns `None` if the relay closes
    /// it unused.
    async fn wait_for_use(&self, hop: &Hop, name: String) -> io::Result<Option<TcpStream>> {
        // Always use small TCP segments: the links of relayed sites often need them, and the caller cannot request them
        // for this leg.
        let mut stream = timeout(DIAL_TIMEOUT, self.connector.open(hop, Segments::Small)).await??;
        stream.write_all(&self.client_hello(name)?).await?;
        stream.kernel_socket().inspect(|socket| enable_keepalive(socket, KEEP_ALIVE));
        let is_used = stream.has_data().await?;
        stream.kernel_socket().inspect(|socket| enable_keepalive(socket, Keepalive::DEFAULT));
        Ok(is_used.then_some(stream))
    }

    /// Builds a TLS ClientHello with the SNI `name`, by which load balancers and the relay route the connection. No
    /// handshake follows.
    fn client_hello(&self, name: String) -> io::Result<Vec<u8>> {
        let name = ServerName::try_from(name).map_err(io::Error::other)?;
        let mut hello = Vec::new();
        ClientConnection::new(self.tls.clone(), name).map_err(io::Error::other)?.write_tls(&mut hello)?;
        Ok(hello)
    }
}
