//! Opens a session: TCP, mutual TLS with the service's SNI, HTTP/2.
//!
//! In TLS 1.3, the client's handshake ends before the server has verified the client's certificate. A session can be
//! used from then on, a round trip before the server's SETTINGS. Requests whose body could not be resent after a
//! refusal wait for the SETTINGS, see [`Lease::wait_for_settings`](super::session::Lease::wait_for_settings).

use std::io;
use std::net::SocketAddr;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::task::{Context, Poll};
use std::time::Duration;

use isthmus_identity::VerifyError;
use isthmus_identity::tls::LiveIdentity;
use isthmus_model::decision::plan::{Upstream, UpstreamKey};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::service::selection::Selection;
use isthmus_model::view::{Site, View};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::net::TcpStream;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, Sleep, sleep, timeout};
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tokio_rustls::rustls::{self, AlertDescription};

use super::balance::outliers::Failure;
use super::session::{DESTINATIONS_MAX, Opened};
use crate::http::h2::client::Sender;
use crate::http::server::{SHARED_FRAME_MAX, SHARED_RECORDS_MAX};
use crate::metrics::{Metrics, Reason};
use crate::net::socket::{connect, connect_balanced, cut_when_revoked};

/// The TCP connect timeout: twice the slowest round trip between regions.
pub const CONNECT_WITHIN: Duration = Duration::from_millis(750);
/// The TLS handshake timeout: twice the slowest round trip, for a lost packet, plus the gateway's own connection to the
/// workload. This detects a frozen process, for which the kernel still accepts connections.
pub const HANDSHAKE_WITHIN: Duration = Duration::from_millis(1_500);
/// The longest server name (RFC 1035 §2.3.4).
const SERVER_NAME_LEN_MAX: usize = 253;
/// How long to wait for the view to authorize a new instance of another cluster. That takes a write to the registry: a
/// few round trips between regions.
const NEWS_WITHIN: Duration = Duration::from_millis(500);

/// Why a session could not be opened.
#[derive(Clone, Debug, thiserror::Error)]
pub enum DialError {
    /// TCP failed.
    #[error("cannot connect to {0}: {1}")]
    Connect(SocketAddr, Arc<io::Error>),
    /// TLS failed: a certificate is untrusted, missing or of the wrong identity, or the peer does not speak HTTP/2.
    #[error("no session with {0}: {1}; check the certificates and clocks of both sides")]
    Tls(SocketAddr, Arc<io::Error>),
    /// The TLS handshake timed out.
    #[error("{0} does not answer the handshake")]
    Silent(SocketAddr),
    /// The TLS handshake timed out, while other instances behind the same gateway respond.
    #[error("an instance behind {0} does not answer the handshake")]
    SilentInstance(SocketAddr),
    /// The peer's identity is not authorized to serve the service.
    #[error("{0} is not among the identities that may answer for the service")]
    Identity(SocketAddr),
    /// The pool is full of busy sessions.
    #[error("{DESTINATIONS_MAX} destinations have sessions in use, which is the limit")]
    PoolFull,
    /// The process is ending.
    #[error("the dial was abandoned")]
    Abandoned,
}

impl DialError {
    /// Whether the cause is local.
    #[must_use]
    pub fn is_ours(&self) -> bool {
        matches!(self, Self::PoolFull | Self::Abandoned)
    }

    /// The failure to charge to the destination, if any.
    #[must_use]
    pub fn outlier_failure(&self) -> Option<Failure> {
        match self {
            Self::Connect(..) | Self::Silent(_) => Some(Failure::Address),
            Self::Tls(..) | Self::Identity(_) | Self::SilentInstance(_) => Some(Failure::Connect),
            Self::PoolFull | Self::Abandoned => None,
        }
    }

    fn reason(&self) -> Reason {
        match self {
            Self::Connect(..) => Reason::Connect,
            Self::Tls(..) => Reason::Tls,
            Self::Silent(_) | Self::SilentInstance(_) => Reason::Timeout,
            Self::Identity(_) => Reason::Identity,
            Self::PoolFull | Self::Abandoned => Reason::Total,
        }
    }
}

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
        Upstream::Remote { backend, .. } => backend.may_answer(id),
    }
}

/// The input of one dial.
pub(super) struct Dial {
    destination: Upstream,
    address: SocketAddr,
    service: ServiceName,
    sni: String,
    site: Arc<Site>,
}

impl Dial {
    pub(super) fn new(destination: Upstream, key: &UpstreamKey, service: &ServiceName, site: Arc<Site>) -> Self {
        let (cluster, address, selection) = match key {
            UpstreamKey::Local(address) => (&site.cluster, *address, None),
            UpstreamKey::Remote(cluster, address, selection) => (cluster, *address, Some(selection)),
        };
        let target = site.federation.trust_domain(cluster);
        let label = selection.and_then(Selection::label);
        let named = label.map(|label| target.instance_sni(&label, service)).filter(|name| {
            // If the name is too long, omit the label and let the gateway choose, unless the call names an instance.
            name.len() <= SERVER_NAME_LEN_MAX || matches!(selection, Some(Selection::Instance(_)))
        });
        let sni = named.unwrap_or_else(|| target.service_sni(service));
        Self { destination, address, service: service.clone(), sni, site }
    }

    pub(super) async fn run(
        mut self,
        identity: &LiveIdentity,
        view: watch::Receiver<Arc<View>>,
        metrics: &Metrics,
    ) -> Result<Opened, DialError> {
        let mut opened = self.open(identity).await;
        if let Err(DialError::Tls(_, error)) = &opened
            && let Some(VerifyError::Unexpected(stranger)) = VerifyError::find_in(error.as_ref())
            && self.is_introduced(stranger, view).await
        {
            opened = self.open(identity).await;
        }
        if let Err(error) = &opened {
            metrics.handshake_failed(error.reason());
            tracing::debug!(%error, sni = self.sni, "dial failed");
        }
        opened
    }

    /// Waits up to [`NEWS_WITHIN`] for the view to authorize the unexpected identity `stranger` for the service. The
    /// other cluster's gateway learns of new instances before this view does.
    async fn is_introduced(&mut self, stranger: &SpiffeId, mut view: watch::Receiver<Arc<View>>) -> bool {
        let Upstream::Remote { backend, .. } = &mut self.destination else { return false };
        if stranger.trust_domain.cluster != backend.cluster.name {
            return false;
        }
        let introduced = async {
            loop {
                let known = view.borrow_and_update().services.get(&self.service).and_then(|service| {
                    let of_cluster = service.remotes.iter().find(|known| known.cluster.name == backend.cluster.name);
                    of_cluster.filter(|known| known.may_answer(stranger)).cloned()
                });
                if known.is_some() || view.changed().await.is_err() {
                    return known;
                }
            }
        };
        match timeout(NEWS_WITHIN, introduced).await {
            Ok(Some(known)) => {
                *backend = Arc::new(known);
                true
            }
            Ok(None) | Err(_) => false,
        }
    }

    async fn open(&self, identity: &LiveIdentity) -> Result<Opened, DialError> {
        let renewals = identity.renewals();
        let tcp = self.connect().await.map_err(|error| DialError::Connect(self.address, Arc::new(error)))?;
        let tls = timeout(HANDSHAKE_WITHIN, self.handshake(identity, tcp));
        let tls = tls.await.map_err(|_| DialError::Silent(self.address))?;
        let tls = tls.map_err(|error| DialError::Tls(self.address, Arc::new(error)))?;
        let peer = identity.peer(tls.get_ref().1).map(Arc::new);
        let peer = peer.filter(|peer| may_answer(&self.destination, &self.site, peer.id()));
        let peer = peer.ok_or(DialError::Identity(self.address))?;
        let (stream, heard) = Watched::new(tls);
        let pulse = stream.pulse.clone();
        let stream = Box::new(cut_when_revoked(stream, peer.clone()));
        // Pings make a live peer send something, so `Watched` can detect silence. They are also sent while idle, so
        // that a dead session is found before it gets a request.
        let opened = Sender::open(stream, Some(SILENCE_TICK), |builder| {
            builder.max_frame_size(SHARED_FRAME_MAX);
        });
        let (sender, connection) =
            opened.await.map_err(|error| DialError::Tls(self.address, Arc::new(io::Error::other(error))))?;
        Ok(Opened { sender, connection, peer, renewals, heard, pulse })
    }

    async fn connect(&self) -> io::Result<TcpStream> {
        if self.destination.is_behind_load_balancer() {
            return timeout(CONNECT_WITHIN, connect_balanced(self.address)).await?;
        }
        connect(self.address, CONNECT_WITHIN).await
    }

    async fn handshake(&self, identity: &LiveIdentity, tcp: TcpStream) -> io::Result<TlsStream<TcpStream>> {
        let (destination, site) = (self.destination.clone(), self.site.clone());
        let expected = Arc::new(move |id: &SpiffeId| may_answer(&destination, &site, id));
        let config = identity.client_config(expected, &[b"h2"]);
        let name = ServerName::try_from(self.sni.clone()).map_err(io::Error::other)?;
        let mut tls = TlsConnector::from(config).connect(name, tcp).await?;
        tls.get_mut().1.set_buffer_limit(Some(SHARED_RECORDS_MAX));
        if tls.get_ref().1.alpn_protocol() != Some(b"h2") {
            return Err(io::Error::other("the peer does not speak HTTP/2"));
        }
        Ok(tls)
    }
}

/// The unit in which a peer's silence is counted; also the interval of pings.
pub const SILENCE_TICK: Duration = Duration::from_millis(250);
/// Ticks without a byte from the peer after which requests avoid it. This tolerates a round trip of half a second.
pub const SILENCE_TICKS: u32 = 3;
/// Ticks of silence after which the peer counts as dead. Until then the session's streams wait, because a migrating
/// machine, or a process without CPU time, comes back.
pub const DEATH_TICKS: u32 = 240;
/// Ticks to wait for the peer's first message, which follows its verification of our certificate: as long as a
/// handshake may take.
pub(super) const FIRST_WORD_TICKS: u32 = 6;
/// Ticks for which a write may stall: before the peer's first message the session then fails, and afterwards the peer
/// counts as silent. Longer than the limits for reads, because buffers on a slow link drain in bursts.
pub const WRITE_STALL_TICKS: u32 = 8;

/// Tracks whether a peer still sends anything.
#[derive(Debug, Default)]
pub(super) struct Liveness {
    /// Ticks since the last bytes from the peer.
    silent_ticks: AtomicU32,
    fell_silent: Notify,
}

impl Liveness {
    /// Whether nothing has arrived for [`SILENCE_TICKS`].
    pub(super) fn is_silent(&self) -> bool {
        self.silent_ticks.load(Ordering::Relaxed) >= SILENCE_TICKS
    }

    /// Whether bytes arrived within the last tick, which pings ensure. When a gateway freezes, no session through it is
    /// fresh once the first of them is silent.
    pub(super) fn is_fresh(&self) -> bool {
        self.silent_ticks.load(Ordering::Relaxed) == 0
    }

    /// Resolves when the peer is silent.
    pub(super) async fn fell_silent(&self) {
        let mut fell_silent = pin!(self.fell_silent.notified());
        fell_silent.as_mut().enable();
        if !self.is_silent() {
            fell_silent.await;
        }
    }

    fn record_silence(&self, silent_ticks: u32) {
        if self.silent_ticks.load(Ordering::Relaxed) == silent_ticks {
            return;
        }
        let before = self.silent_ticks.swap(silent_ticks, Ordering::Relaxed);
        if before < SILENCE_TICKS && silent_ticks >= SILENCE_TICKS {
            self.fell_silent.notify_waiters();
        }
    }
}

/// A stream whose reads and writes fail with [`io::ErrorKind::TimedOut`] when the peer is dead.
pub(super) struct Watched<S> {
    stream: S,
    reads: Silence,
    writes: Silence,
    /// Whether any bytes were read.
    spoke: bool,
    word: watch::Sender<Word>,
    pulse: Arc<Liveness>,
}

/// The peer's first message inside TLS.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Word {
    /// No message yet. If the stream ends now, it is unknown how much the peer has received.
    None,
    /// The peer's HTTP/2 settings.
    Settings,
    /// A refusal of the session: an alert about a handshake or a certificate, or a clean closure, before any other message. The peer
    /// has read no request, or it would have sent its settings first.
    Refusal,
}

impl<S> Watched<S> {
    /// Wraps `stream`. Also returns a receiver that reports the peer's first message.
    pub(super) fn new(stream: S) -> (Self, watch::Receiver<Word>) {
        let (word, heard) = watch::channel(Word::None);
        let (reads, writes) = (Silence::new(FIRST_WORD_TICKS), Silence::new(WRITE_STALL_TICKS));
        (Self { stream, reads, writes, spoke: false, word, pulse: Arc::default() }, heard)
    }
}

struct Silence {
    tick: Pin<Box<Sleep>>,
    waiting: bool,
    ticks: u32,
    ticks_max: u32,
}

impl Silence {
    fn new(ticks_max: u32) -> Self {
        Self { tick: Box::pin(sleep(SILENCE_TICK)), waiting: false, ticks: 0, ticks_max }
    }

    /// Records that bytes were transferred, which ends the silence.
    fn record_activity(&mut self) {
        self.waiting = false;
    }

    /// Records that the I/O is pending, and registers for the next tick. Returns a timeout error after the last tick.
    fn goes_on<T>(&mut self, cx: &mut Context<'_>) -> Poll<io::Result<T>> {
        if !self.waiting {
            self.waiting = true;
            self.ticks = 0;
            self.tick.as_mut().reset(Instant::now() + SILENCE_TICK);
        }
        while self.tick.as_mut().poll(cx).is_ready() {
            self.ticks += 1;
            if self.ticks >= self.ticks_max {
                return Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the peer stopped responding")));
            }
            self.tick.as_mut().reset(Instant::now() + SILENCE_TICK);
        }
        Poll::Pending
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for Watched<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        // A further read shows that the first bytes were processed: HTTP/2's settings apply from then on.
        if self.spoke && *self.word.borrow() == Word::None {
            self.word.send_replace(Word::Settings);
        }
        let filled = buf.filled().len();
        match Pin::new(&mut self.stream).poll_read(cx, buf) {
            Poll::Ready(read) => {
                self.reads.record_activity();
                self.pulse.record_silence(0);
                if buf.filled().len() > filled {
                    self.spoke = true;
                    (self.reads.ticks_max, self.writes.ticks_max) = (DEATH_TICKS, DEATH_TICKS);
                } else if !self.spoke && buf.remaining() > 0 && is_refusal(&read) {
                    self.word.send_replace(Word::Refusal);
                }
                Poll::Ready(read)
            }
            Poll::Pending => {
                let silence = self.reads.goes_on(cx);
                if self.spoke {
                    self.pulse.record_silence(self.reads.ticks);
                }
                silence
            }
        }
    }
}

impl<S: AsyncRead + Unpin> Watched<S> {
    fn after_write<T>(&mut self, cx: &mut Context<'_>, written: Poll<io::Result<T>>) -> Poll<io::Result<T>> {
        match written {
            // The peer's TLS alert or `close_notify` may arrive a moment after the write error.
            Poll::Ready(Err(_)) if !self.spoke && self.hear_refusal(cx).is_pending() => self.writes.goes_on(cx),
            Poll::Ready(written) => {
                self.writes.record_activity();
                Poll::Ready(written)
            }
            Poll::Pending => {
                let stall = self.writes.goes_on(cx);
                // The connection is not read while a write stalls, so the stall counts as silence.
                if self.spoke && self.writes.ticks >= WRITE_STALL_TICKS {
                    self.pulse.record_silence(self.writes.ticks);
                }
                stall
            }
        }
    }

    /// Reads why the peer closed the connection. After a failed write, no other code does.
    fn hear_refusal(&mut self, cx: &mut Context<'_>) -> Poll<()> {
        let mut byte = [0];
        let mut buf = ReadBuf::new(&mut byte);
        Pin::new(&mut self.stream).poll_read(cx, &mut buf).map(|read| {
            if buf.filled().is_empty() && is_refusal(&read) {
                self.word.send_replace(Word::Refusal);
            }
        })
    }
}

/// Whether TLS ended with `close_notify`, for which tokio-rustls returns `Ok`, or with an alert about the handshake.
fn is_refusal(read: &io::Result<()>) -> bool {
    let Err(error) = read else { return true };
    let cause = error.get_ref().and_then(|cause| cause.downcast_ref());
    // Other alerts prove no refusal: they may follow SETTINGS in the same read, which TLS then does not return.
    let about_handshakes = [
        AlertDescription::HandshakeFailure,
        AlertDescription::BadCertificate,
        AlertDescription::UnsupportedCertificate,
        AlertDescription::CertificateRevoked,
        AlertDescription::CertificateExpired,
        AlertDescription::CertificateUnknown,
        AlertDescription::UnknownCA,
        AlertDescription::AccessDenied,
        AlertDescription::DecryptError,
        AlertDescription::CertificateRequired,
        AlertDescription::NoApplicationProtocol,
    ];
    matches!(cause, Some(rustls::Error::AlertReceived(alert)) if about_handshakes.contains(alert))
}

impl<S: AsyncRead + AsyncWrite + Unpin> AsyncWrite for Watched<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &[u8]) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write(cx, buf);
        self.after_write(cx, written)
    }

    fn poll_write_vectored(
        mut self: Pin<&mut Self>,
        cx: &mut Context<'_>,
        bufs: &[io::IoSlice<'_>],
    ) -> Poll<io::Result<usize>> {
        let written = Pin::new(&mut self.stream).poll_write_vectored(cx, bufs);
        self.after_write(cx, written)
    }

    fn is_write_vectored(&self) -> bool {
        self.stream.is_write_vectored()
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = Pin::new(&mut self.stream).poll_flush(cx);
        self.after_write(cx, flushed)
    }

    fn poll_shutdown(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        match Pin::new(&mut self.stream).poll_shutdown(cx) {
            Poll::Ready(shut) => Poll::Ready(shut),
            Poll::Pending => self.writes.goes_on(cx),
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn any_byte_is_a_sign_of_life_and_silence_ends_it() {
        let (ours, mut theirs) = duplex(16);
        let (mut watched, heard) = Watched::new(ours);
        let start = Instant::now();
        for _ in 0..10 {
            tokio::time::sleep(SILENCE_TICK * 2).await;
            theirs.write_all(b".").await.expect("written");
            watched.read_u8().await.expect("alive");
        }
        assert_eq!(*heard.borrow(), Word::Settings);
        assert!(!watched.pulse.is_silent());
        let pulse = watched.pulse.clone();
        let silent = async {
            pulse.fell_silent().await;
            start.elapsed()
        };
        let (read, silent_after) = tokio::join!(watched.read_u8(), silent);
        assert_eq!(silent_after, SILENCE_TICK * 20 + SILENCE_TICK * SILENCE_TICKS);
        assert_eq!(read.expect_err("dead").kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed(), SILENCE_TICK * 20 + SILENCE_TICK * DEATH_TICKS);
    }

    #[tokio::test(start_paused = true)]
    async fn the_first_message_may_take_as_long_as_a_handshake() {
        let (ours, _theirs) = duplex(16);
        let (mut watched, heard) = Watched::new(ours);
        let start = Instant::now();
        let error = watched.read_u8().await.expect_err("silent");
        assert_eq!((error.kind(), *heard.borrow()), (io::ErrorKind::TimedOut, Word::None));
        assert_eq!(start.elapsed(), SILENCE_TICK * FIRST_WORD_TICKS);
    }

    #[tokio::test(start_paused = true)]
    async fn a_peer_that_takes_nothing_is_given_up_later() {
        let (ours, _theirs) = duplex(16);
        let (mut watched, heard) = Watched::new(ours);
        let start = Instant::now();
        let error = watched.write_all(&[0; 64]).await.expect_err("stalled");
        assert_eq!(error.kind(), io::ErrorKind::TimedOut);
        assert_eq!(start.elapsed(), SILENCE_TICK * WRITE_STALL_TICKS);
        drop(watched);
        assert!(*heard.borrow() == Word::None && heard.has_changed().is_err(), "it never said a word");
    }
}
