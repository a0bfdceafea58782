//! Opens a session: TCP, mutual TLS with the service's SNI, HTTP/2.
//!
//! In TLS 1.3, the client's handshake ends before the server has verified the client's certificate. A session can be
//! used from then on, a round trip before the server's SETTINGS. Requests whose body could not be resent after a
//! refusal wait for the SETTINGS, see [`Lease::wait_for_settings`](super::session::Lease::wait_for_settings).

mod error;
mod first_message;
mod moves;

use std::future::pending;
use std::io;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

pub use error::DialError;
pub(super) use first_message::FirstMessage;
use first_message::FirstMessageStream;
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_identity::TlsPeer;
use isthmus_identity::tls::LiveIdentity;
use isthmus_identity::tls::dial::{ConnectRtt, DialCandidate, DialFailure, RELAYED_HEDGE_DELAY_MIN, dial};
use isthmus_model::health::Reach;
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::service::selection::Selection;
use isthmus_model::value::round_trip::RoundTrip;
use isthmus_model::view::{Site, View};
pub(super) use moves::OutboundMoves;
use tokio::io::AsyncBufReadExt;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::ClientConfig;
use tokio_rustls::rustls::pki_types::ServerName;

use super::stall::{PathLiveness, PeerStall};
use crate::http::h2::client::{Http2ClientConnection, Sender, ServerKind};
use crate::http::h2::flow::{LastLongStream, SessionFlow};
use crate::http::h2::signals::Signals;
use crate::http::h2::successor::{SESSION_ALPN, session_key};
use crate::http::server::{SESSION_LIVENESS_TIMEOUT, SHARED_FRAME_MAX, SHARED_RECORDS_MAX};
use crate::metrics::Metrics;
use crate::net::handshake::HANDSHAKE_WITHIN;
use crate::net::movable::Movable;
use crate::net::send_queue::TunableStream;
use crate::net::socket::{BoxedStream, connect_with, cut_when_revoked, set_user_timeout};
use crate::net::tcp::TcpStream;

/// The longest server name (RFC 1035 §2.3.4).
const SERVER_NAME_LEN_MAX: usize = 253;
/// How long to wait for the view to authorize a new instance of another cluster, which takes a registry write: a fixed
/// time plus a number of round trips.
const VIEW_UPDATE_WAIT: (Duration, u32) = (Duration::from_millis(500), 4);
/// The longest wait for a view update. A connect with lost SYNs takes seconds, and all calls to the destination wait
/// for its dial.
const VIEW_UPDATE_WAIT_MAX: Duration = Duration::from_secs(3);

/// How long a connect may take before the fallback gateways are dialed too. Longer than nearly every round trip.
const FALLBACK_DELAY: Duration = Duration::from_millis(500);

/// Whether a peer with this `id` is authorized to serve `destination` (secure naming).
pub(super) fn may_answer(destination: &Upstream, site: &Site, id: &SpiffeId) -> bool {
    if id.trust_domain.federation != site.federation {
        return false;
    }
    match destination {
        Upstream::Local(endpoint) => {
            id.trust_domain.cluster == site.cluster
                && matches!(&id.principal, Principal::Workload(workload) if *workload == endpoint.workload)
        }
        Upstream::Remote { backend, .. } => backend.accepts_server_identity(id),
    }
}

/// The input of one dial.
pub(super) struct Dial {
    pub(super) destination: Upstream,
    pub(super) key: UpstreamKey,
    pub(super) service: ServiceName,
    pub(super) site: Arc<Site>,
    pub(super) path: Arc<PathLiveness>,
    /// The time that a handshake with this cluster has taken through a relay.
    pub(super) relayed_handshake: Option<Duration>,
    pub(super) last_long_stream: Arc<LastLongStream>,
    /// Whether the last session needed a fallback gateway. If so, the next dial tries the fallbacks without delay.
    pub(super) needs_fallback: Arc<AtomicBool>,
    pub(super) progress: ConnectRtt,
}

/// A new session whose connection is not driven yet.
pub(super) struct DialedSession {
    pub(super) sender: Sender,
    pub(super) connection: Http2ClientConnection,
    pub(super) peer: Arc<TlsPeer>,
    pub(super) renewals: u64,
    /// The peer's first message.
    pub(super) first_message: watch::Receiver<FirstMessage>,
    pub(super) path: Arc<PathLiveness>,
    /// The duration of the handshake.
    pub(super) round_trip: RoundTrip,
    /// Set for a session to another cluster.
    pub(super) flow: Option<Arc<SessionFlow>>,
    /// The fallback gateway that forwards the session, if the destination's address did not accept the connection.
    pub(super) fallback: Option<SocketAddr>,
    /// Migrates the session between gateways. Set for a session to a sidecar of another cluster.
    pub(super) migrator: Option<Box<OutboundMoves>>,
    /// The destination, with the identities that it had when the session was opened.
    pub(super) destination: Upstream,
}

impl Dial {
    fn sni(&self) -> String {
        let Self { key, site, service, .. } = self;
        let (cluster, selection) = match key {
            UpstreamKey::Local(_) => (&site.cluster, None),
            UpstreamKey::Remote(cluster, _, selection) => (cluster, Some(selection)),
        };
        let target = site.federation.trust_domain(cluster);
        let label = selection.and_then(Selection::label);
        let named = label.map(|label| target.instance_sni(&label, service)).filter(|name| {
            // If the name is too long, omit the label and let the gateway choose, unless the call names an instance.
            name.len() <= SERVER_NAME_LEN_MAX || matches!(selection, Some(Selection::Instance(_)))
        });
        named.unwrap_or_else(|| target.service_sni(service))
    }

    /// Opens the session. The callback gets `Some` when the dial stalls, and `None` when it progresses
    /// again.
    pub(super) async fn run(
        mut self,
        identity: &LiveIdentity,
        view: watch::Receiver<Arc<View>>,
        metrics: &Metrics,
        mut on_stall: impl FnMut(Option<PeerStall>),
    ) -> Result<DialedSession, DialError> {
        let mut opened = Box::pin(self.open_session(identity, &view, &mut on_stall)).await;
        if let Err(DialError::Identity(_, stranger)) = &opened
            && self.is_introduced(stranger, view.clone()).await
        {
            opened = Box::pin(self.open_session(identity, &view, &mut on_stall)).await;
        }
        if let Err(error) = &opened {
            metrics.count_failed_handshake(error.failure_reason());
            tracing::debug!(%error, sni = self.sni(), "dial failed");
        }
        opened
    }

    /// Waits up to [`VIEW_UPDATE_WAIT`] for the view to authorize the unexpected identity `stranger` for the service.
    /// The other cluster's gateway learns of new instances before this view does.
    async fn is_introduced(&mut self, stranger: &SpiffeId, mut view: watch::Receiver<Arc<View>>) -> bool {
        let Upstream::Remote { backend, .. } = &mut self.destination else { return false };
        if stranger.trust_domain.cluster != backend.cluster.name {
            return false;
        }
        let introduced = async {
            loop {
                let known = view.borrow_and_update().services.get(&self.service).and_then(|service| {
                    let of_cluster = service.remotes.iter().find(|known| known.cluster.name == backend.cluster.name);
                    of_cluster.filter(|known| known.accepts_server_identity(stranger)).cloned()
                });
                if known.is_some() || view.changed().await.is_err() {
                    return known;
                }
            }
        };
        let within = VIEW_UPDATE_WAIT.0 + self.progress.get().copied().unwrap_or_default() * VIEW_UPDATE_WAIT.1;
        match timeout(within.min(VIEW_UPDATE_WAIT_MAX), introduced).await {
            Ok(Some(known)) => {
                *backend = Arc::new(known);
                true
            }
            Ok(None) | Err(_) => false,
        }
    }

    /// Reports a stall when the connect or the handshake takes too long, or at once if the path is already stalled.
    async fn report_stall(&self, began: Instant, on_stall: &mut impl FnMut(Option<PeerStall>)) -> ! {
        let known = self.path.round_trip();
        let mut hedge_delay = self.path.hedge_delay(known);
        if known.median().is_none() && self.is_indirect() {
            // Give the fallback gateways time to connect before the call fails over to another cluster.
            hedge_delay = hedge_delay.max(FALLBACK_DELAY + RELAYED_HEDGE_DELAY_MIN);
        }
        // The path may look unresponsive because of one other instance, so this dial gets its own time before its stall
        // is severe.
        let inherited = self.path.stalled_since().map(|since| PeerStall { since, severe_at: began + hedge_delay });
        if inherited.is_some() {
            on_stall(inherited);
            pending::<!>().await;
        }
        let mut connected = pin!(async { *self.progress.wait().await });
        let took = tokio::select! {
            biased;
            took = &mut connected => took,
            () = sleep_until(began + hedge_delay) => {
                // Only a measured path is marked unresponsive: an unmeasured path may just have a long round trip.
                if known.median().is_some() {
                    self.path.record_stall(began);
                }
                on_stall(Some(PeerStall::new(began, hedge_delay)));
                let took = connected.await;
                on_stall(None);
                took
            }
        };
        // A dial-back can make a handshake three times as long as the last one.
        let measured = self.relayed_handshake.map_or(Duration::MAX, |last| last * 4);
        hedge_delay =
            took + RoundTrip::from_sample(took).hedge_delay().max(self.handshake_hedge_delay_min().min(measured));
        sleep_until(began + hedge_delay).await;
        self.path.record_stall(began);
        on_stall(Some(PeerStall::new(began, hedge_delay)));
        pending().await
    }

    fn is_indirect(&self) -> bool {
        self.destination.gateway().is_some_and(|gateway| gateway.is_indirect)
    }

    fn handshake_hedge_delay_min(&self) -> Duration {
        if self.is_indirect() { RELAYED_HEDGE_DELAY_MIN } else { self.path.hedge_delay_min }
    }

    /// Returns the addresses to dial: the destination's and, until it accepts a connection, its fallback gateways. A
    /// firewall may let only gateways out of the cluster, which no gateway can observe, and a relay may fail before the
    /// view shows it. A fallback does not change the session's destination, so load balancing is unaffected.
    fn dial_candidates(&self, view: &View) -> Vec<DialCandidate<SocketAddr>> {
        let way = |address| DialCandidate::new(address, self.destination.is_behind_load_balancer());
        let mut ways =
            vec![DialCandidate { hedge_delay_min: self.handshake_hedge_delay_min(), ..way(self.key.address()) }];
        // Keep the fallbacks after connecting to a relay: it accepts a connection before it knows whether it can
        // forward it.
        if let (Upstream::Remote { backend, .. }, Some(gateway)) = (&self.destination, self.destination.gateway())
            && (self.is_indirect() || !self.progress.initialized())
        {
            // Use addresses from the current view too: a newly started gateway discovers its paths only after its
            // sidecars have attached.
            let is_new = |address: &&SocketAddr| {
                backend.cluster.live_gateways_at(**address).all(|known| known.name != gateway.name)
            };
            let present = view.clusters.get(&backend.cluster.name).into_iter().flat_map(|now| now.gateways.values());
            // Skip a remote gateway that the local gateway cannot reach: it would not answer through a fallback either.
            let up = present.filter(|now| now.name == gateway.name && now.reach == Reach::Up);
            let others = up.flat_map(|now| Some(&now.east_west).filter(is_new).into_iter().chain(&now.fallbacks));
            let fallback_delay = Some(match self.progress.get() {
                Some(took) => *took + RoundTrip::from_sample(*took).hedge_delay().max(RELAYED_HEDGE_DELAY_MIN),
                None if self.needs_fallback.load(Ordering::Relaxed) => Duration::ZERO,
                None => FALLBACK_DELAY,
            });
            let detour = |address: &SocketAddr| DialCandidate {
                hedge_delay_min: RELAYED_HEDGE_DELAY_MIN,
                fallback_delay,
                ..way(*address)
            };
            ways.extend(others.filter(|other| **other != self.key.address()).map(detour));
        }
        ways
    }

    async fn open_session(
        &self,
        identity: &LiveIdentity,
        view: &watch::Receiver<Arc<View>>,
        on_stall: &mut impl FnMut(Option<PeerStall>),
    ) -> Result<DialedSession, DialError> {
        let began = Instant::now();
        let address = self.key.address();
        let renewals = identity.renewals();
        let ways = || {
            let present = view.borrow().clone();
            self.dial_candidates(&present)
        };
        let connect = |to, segments| async move {
            let began = Instant::now();
            connect_with(to, segments).await.inspect(|_| self.path.record_accepted(began.elapsed()))
        };
        let opened = tokio::select! {
            biased;
            opened = dial(ways, connect, |tcp| self.handshake(identity, tcp), &self.progress) => opened,
            never = self.report_stall(began, on_stall) => never,
        };
        let ((mut tls, round_trip), used) = opened.map_err(|error| match error {
            DialFailure::Connect(error) => DialError::Connect(address, Arc::new(error)),
            DialFailure::Handshake(error) => DialError::of_handshake(address, error),
            DialFailure::TimedOut(_) if self.path.has_answered_since(began) && self.progress.initialized() => {
                DialError::InstanceTimedOut(address)
            }
            DialFailure::TimedOut(text) => DialError::TimedOut(address, began.elapsed().as_secs(), text),
        })?;
        if self.destination.gateway().is_some_and(|gateway| !gateway.fallbacks.is_empty()) {
            self.needs_fallback.store(used != address, Ordering::Relaxed);
        }
        self.progress.get().copied().into_iter().for_each(|took| self.path.record_connect(took));
        let peer = identity.peer(tls.get_ref().1).map(Arc::new);
        let peer = peer.ok_or_else(|| DialError::of_handshake(address, io::Error::other("the peer is not trusted")))?;
        if !may_answer(&self.destination, &self.site, peer.id()) {
            return Err(DialError::Identity(address, Arc::new(peer.id().clone())));
        }
        let flow = matches!(self.destination, Upstream::Remote { .. }).then(|| {
            tls.get_mut().0.get_mut().tune_for_wan();
            Arc::new(SessionFlow::reporting_to(self.last_long_stream.clone()).with_key(session_key(tls.get_ref().1)))
        });
        let switch = (flow.is_some() && !peer.id().is_gateway()).then(|| tls.get_mut().0.enable_migration());
        let (stream, first_message) = FirstMessageStream::new(tls);
        let stream: BoxedStream = Box::new(cut_when_revoked(stream, peer.clone()));
        let (stream, moves) = match switch {
            Some(switch) => {
                let (stream, signals) = Signals::wrap_stream(stream, false);
                let identity = identity.clone();
                let view = view.clone();
                let peer = peer.id().clone();
                let service = self.service.clone();
                let migrator = OutboundMoves { identity, view, peer, service, current_address: used, signals, switch };
                (stream, Some(Box::new(migrator)))
            }
            None => (stream, None),
        };
        let opened =
            Sender::open(stream, flow.clone().map_or(ServerKind::SameCluster, ServerKind::OtherCluster), |builder| {
                builder.max_frame_size(SHARED_FRAME_MAX);
            });
        let (sender, connection) =
            opened.await.map_err(|error| DialError::Tls(address, Arc::new(io::Error::other(error))))?;
        let path = self.path.clone();
        let fallback = (used != address).then_some(used);
        Ok(DialedSession {
            sender,
            connection,
            peer,
            renewals,
            first_message,
            path,
            round_trip,
            flow,
            fallback,
            migrator: moves,
            destination: self.destination.clone(),
        })
    }

    async fn handshake(&self, identity: &LiveIdentity, tcp: TcpStream) -> io::Result<(SessionTls, RoundTrip)> {
        let destination = self.destination.clone();
        let site = self.site.clone();
        let began = Instant::now();
        let expected = Arc::new(move |id: &SpiffeId| may_answer(&destination, &site, id));
        let is_remote = matches!(self.destination, Upstream::Remote { .. });
        let alpn: &[&[u8]] = if is_remote { &[SESSION_ALPN, b"h2"] } else { &[b"h2"] };
        let mut tls = handshake(identity.client_config(expected, alpn), &self.sni(), tcp).await?;
        let took = began.elapsed();
        self.path.record_handshake(took);
        // After a slow handshake, wait for the server's first bytes. In TLS 1.3 the client finishes first, so the
        // server may have timed out, and requests would be treated as delivered.
        if took > HANDSHAKE_WITHIN / 2 && tls.fill_buf().await?.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        Ok((tls, RoundTrip::from_sample(took)))
    }
}

/// The TLS stream of a session.
type SessionTls = TlsStream<Movable<TunableStream>>;

/// Performs the TLS handshake. Fails unless the peer selects one of the ALPN protocols in `config`.
async fn handshake(config: Arc<ClientConfig>, sni: &str, tcp: TcpStream) -> io::Result<SessionTls> {
    // The kernel must not deliver requests after their session has failed.
    set_user_timeout(&tcp, SESSION_LIVENESS_TIMEOUT);
    let name = ServerName::try_from(sni.to_owned()).map_err(io::Error::other)?;
    let mut tls = TlsConnector::from(config).connect(name, Movable::new(TunableStream::new(tcp))).await?;
    tls.get_mut().1.set_buffer_limit(Some(SHARED_RECORDS_MAX));
    if tls.get_ref().1.alpn_protocol().is_none() {
        return Err(io::Error::other("the peer does not speak HTTP/2"));
    }
    Ok(tls)
}

#[cfg(test)]
mod tests {
    use isthmus_identity::VerifyError;
    use isthmus_model::fixture::{PORT, remote, service};

    use super::*;

    /// Returns the milliseconds after which an unanswered dial through a relay is reported as stalled.
    async fn millis_until_stall(is_connected: bool, last_handshake_ms: Option<u64>) -> u128 {
        let mut backend = remote(1, 1);
        let gateway = Arc::make_mut(&mut backend.cluster).gateways.get_mut(&1).expect("its only one");
        gateway.is_indirect = true;
        let east_west = gateway.east_west;
        let cluster = backend.cluster.name.clone();
        let locality = backend.cluster.locality.clone();
        let destination = Upstream::Remote {
            backend: Arc::new(backend),
            node: 1,
            east_west,
            selection: Selection::ALL,
            instances: 1,
        };
        let dial = Dial {
            key: destination.key(PORT),
            destination,
            service: service(0).name.clone(),
            site: Arc::new(Site { federation: "acme.mesh".parse().expect("valid"), cluster, locality }),
            path: Arc::new(PathLiveness::new(true)),
            relayed_handshake: last_handshake_ms.map(Duration::from_millis),
            last_long_stream: Arc::default(),
            needs_fallback: Arc::default(),
            progress: ConnectRtt::new_with(is_connected.then_some(Duration::ZERO)),
        };
        let began = Instant::now();
        let mut after = None;
        let _ = timeout(HANDSHAKE_WITHIN, dial.report_stall(began, &mut |_| after = Some(began.elapsed()))).await;
        after.expect("a stall").as_millis()
    }

    #[test]
    fn refused_certificate_is_explained_in_words() {
        let expired = tokio_rustls::rustls::Error::from(VerifyError::Expired { ago: Duration::from_secs(5) });
        let error = DialError::of_handshake(([10, 0, 0, 1], 15443).into(), io::Error::other(expired));
        assert!(error.to_string().contains("15443: the peer's certificate expired 5s ago"), "{error}");
    }

    #[tokio::test(start_paused = true)]
    async fn dial_stalls_only_after_fallback_delay_plus_relayed_handshake_time() {
        assert_eq!(millis_until_stall(false, None).await, 1_500);
    }

    #[tokio::test(start_paused = true)]
    async fn relayed_handshake_stalls_sooner_if_previous_handshake_was_fast() {
        for (last, after) in [(None, 1_000), (Some(5), 300), (Some(200), 800)] {
            assert_eq!(millis_until_stall(true, last).await, after, "{last:?}");
        }
    }
}
