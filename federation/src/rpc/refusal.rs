//! Limits the connections to peers that keep refusing this gateway, whichever loop asks for them.
//!
//! A connection to an unreachable peer costs a few small packets, but a refused one costs a TLS handshake of about
//! 6 kB, and the loops of a former voter ask for twenty a second. A lasting refusal must cost less than 1 GB a month,
//! or 23 kB a minute: three handshakes, which the membership checks share with the attempts here.
//!
//! | state of a [`Target`] | a connection attempt |
//! | --- | --- |
//! | accepts, or is unreachable | is made |
//! | has refused for less than [`REFUSAL_GRACE`] | is made |
//! | has refused for longer | waits for its turn, or a sign of life; fails with the last reason meanwhile |
//! | has not accepted, and this gateway has been excluded for [`REFUSAL_GRACE`] | waits for a rarer turn |

use std::collections::{BTreeMap, BTreeSet};
use std::error::Error;
use std::io;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isthmus_identity::VerifyError;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::node::NodeId;
use isthmus_runtime::delegate_write;
use parking_lot::Mutex;
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::time::Instant;
use tokio_rustls::rustls;
use tonic::Status;

use super::peer::{GatewayKey, PeerAddress};
use super::timers::{
    EXCLUDED_ATTEMPT_INTERVAL, REFUSAL_GRACE, REFUSAL_TTL, REFUSED_ATTEMPT_INTERVAL, REFUSED_TARGET_BACKOFF,
};

/// The most targets that are recorded: a few addresses for each gateway. Further ones are not limited.
const TARGETS_MAX: usize = 8 * NODES_MAX;

/// The reason given for a peer that was not dialed.
const EXCLUDED: &str = "the federation does not accept this gateway: see `isthmus problem list`";

/// The destination of a connection. Each route counts by itself: a relay may reach a peer whose own address leads to
/// another server.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Target {
    /// A gateway's gRPC services.
    Gateway { peer: GatewayKey, host: HostPort, is_relayed: bool },
    /// The join endpoint at an address, through the connector with this index.
    JoinEndpoint { host: HostPort, connector: usize },
}

impl Target {
    fn peer(&self) -> Option<&GatewayKey> {
        match self {
            Self::Gateway { peer, .. } => Some(peer),
            Self::JoinEndpoint { .. } => None,
        }
    }
}

/// The refusals that one gateway has met. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Refusals(Arc<Mutex<RefusalTable>>);

#[derive(Default)]
struct RefusalTable {
    targets: BTreeMap<Target, RefusedTarget>,
    /// The time of the last attempt that had waited for its turn.
    attempted_at: Option<Instant>,
    exclusion: Option<Exclusion>,
    /// The peers that have accepted this gateway, and not refused it since. If two registries have diverged, only one
    /// may have excluded it.
    accepting: BTreeSet<GatewayKey>,
}

/// The membership check's finding that the federation does not accept this gateway.
struct Exclusion {
    since: Instant,
    /// The gateway's own cluster, which keeps working internally.
    cluster: ClusterName,
}

struct RefusedTarget {
    since: Instant,
    /// Whether it has refused an attempt after [`REFUSAL_GRACE`].
    is_lasting: bool,
    reason: String,
    attempted_at: Instant,
    asked_at: Instant,
    has_had_turn: bool,
    has_sign_of_life: bool,
}

impl RefusedTarget {
    fn new(reason: &str, now: Instant) -> Self {
        Self {
            since: now,
            is_lasting: false,
            reason: reason.to_owned(),
            attempted_at: now,
            asked_at: now,
            has_had_turn: false,
            has_sign_of_life: false,
        }
    }

    fn has_expired(&self, now: Instant) -> bool {
        now >= self.asked_at + REFUSAL_TTL
    }

    /// Whether its own pause is over. After a turn, it leaves one to each of the `waiting` targets, so that an eager
    /// loop cannot take them all.
    fn is_due(&self, waiting: u32, now: Instant) -> bool {
        let pause = REFUSED_TARGET_BACKOFF.delay(self.attempted_at - self.since);
        let round = if self.has_had_turn { REFUSED_ATTEMPT_INTERVAL * waiting } else { Duration::ZERO };
        now >= self.attempted_at + pause.max(round)
    }
}

impl RefusalTable {
    /// Whether `peer` is presumed to refuse. Otherwise each peer of a large federation would get a grace of its own.
    fn is_excluded_by(&self, peer: &GatewayKey, now: Instant) -> bool {
        let Some(exclusion) = &self.exclusion else { return false };
        now >= exclusion.since + REFUSAL_GRACE && peer.0 != exclusion.cluster && !self.accepting.contains(peer)
    }

    fn entry(&mut self, target: &Target, reason: &str, now: Instant) -> Option<&mut RefusedTarget> {
        if self.targets.len() >= TARGETS_MAX && !self.targets.contains_key(target) {
            return None;
        }
        Some(self.targets.entry(target.clone()).or_insert_with(|| RefusedTarget::new(reason, now)))
    }

    fn admit(&mut self, target: &Target, now: Instant) -> Result<(), String> {
        self.targets.retain(|_, refused| !refused.has_expired(now));
        let is_excluded = target.peer().is_some_and(|peer| self.is_excluded_by(peer, now));
        if is_excluded && let Some(refused) = self.entry(target, EXCLUDED, now) {
            refused.is_lasting = true;
            // The membership check notices the end of an exclusion.
            refused.has_sign_of_life = false;
        }

        let waiting = self.targets.values().filter(|refused| refused.is_lasting).count() as u32;
        let Some(refused) = self.targets.get_mut(target) else { return Ok(()) };
        refused.asked_at = now;

        let has_sign_of_life = std::mem::take(&mut refused.has_sign_of_life);
        if refused.is_lasting && !has_sign_of_life {
            let interval = if is_excluded { EXCLUDED_ATTEMPT_INTERVAL } else { REFUSED_ATTEMPT_INTERVAL };
            let is_turn_free = self.attempted_at.is_none_or(|at| now >= at + interval);
            if !is_turn_free || !refused.is_due(waiting, now) {
                return Err(refused.reason.clone());
            }
            self.attempted_at = Some(now);
            refused.has_had_turn = true;
        }
        refused.attempted_at = now;
        Ok(())
    }

    fn record_accepting(&mut self, peer: &GatewayKey) {
        // Members come and go; there are never more at once.
        if self.accepting.len() >= NODES_MAX && !self.accepting.contains(peer) {
            self.accepting.clear();
        }
        self.accepting.insert(peer.clone());
    }
}

impl Refusals {
    /// Decides whether `target` may be dialed now.
    ///
    /// # Errors
    /// The reason of its last refusal, if the attempt has to wait.
    pub(crate) fn admit(&self, target: &Target) -> Result<(), String> {
        self.0.lock().admit(target, Instant::now())
    }

    /// Returns the `peers` that keep refusing this gateway on some route, or are presumed to.
    pub(super) fn refusing<'a>(&self, peers: impl Iterator<Item = (NodeId, &'a PeerAddress)>) -> BTreeSet<NodeId> {
        let now = Instant::now();
        let table = self.0.lock();
        let lasting = table.targets.iter().filter(|(_, refused)| refused.is_lasting && !refused.has_expired(now));
        let lasting: BTreeSet<_> = lasting.filter_map(|(target, _)| target.peer()).collect();
        if lasting.is_empty() && table.exclusion.is_none() {
            return BTreeSet::new();
        }

        let is_refusing = |peer: GatewayKey| lasting.contains(&peer) || table.is_excluded_by(&peer, now);
        peers.filter(|(_, peer)| is_refusing(peer.key())).map(|(id, _)| id).collect()
    }

    /// Records that `target` has refused this gateway, or is not the expected server.
    pub(crate) fn record_refusal(&self, target: &Target, reason: &str) {
        let now = Instant::now();
        let mut table = self.0.lock();
        if let Some(peer) = target.peer() {
            table.accepting.remove(peer);
        }

        let Some(refused) = table.entry(target, reason, now) else { return };
        reason.clone_into(&mut refused.reason);
        if !refused.is_lasting && now >= refused.since + REFUSAL_GRACE {
            refused.is_lasting = true;
            tracing::info!(to = ?target, reason, "connections keep being refused; retrying them less often");
        }
    }

    /// Records an attempt that `target` has not refused, even if it has failed.
    pub(crate) fn clear(&self, target: &Target) {
        self.0.lock().targets.remove(target);
    }

    /// Records that `target` has accepted this gateway. If it had kept refusing, every other target gets an attempt too,
    /// because the cause may have been a shared one, such as a firewall that inspects TLS.
    pub(crate) fn record_success(&self, target: &Target) {
        let mut table = self.0.lock();
        if table.targets.remove(target).is_some_and(|refused| refused.is_lasting) {
            for refused in table.targets.values_mut() {
                refused.has_sign_of_life = true;
            }
        }
    }

    /// Records that `peer` has accepted this gateway's certificate.
    pub(crate) fn record_accepting(&self, peer: &GatewayKey) {
        self.0.lock().record_accepting(peer);
    }

    /// Allows one attempt on each route to `peer`.
    pub(super) fn record_sign_of_life(&self, peer: &GatewayKey) {
        for (target, refused) in &mut self.0.lock().targets {
            refused.has_sign_of_life |= target.peer() == Some(peer);
        }
    }

    /// Records that the federation does not accept this gateway of `cluster`.
    pub(crate) fn begin_exclusion(&self, cluster: &ClusterName) {
        let now = Instant::now();
        let mut table = self.0.lock();
        table.exclusion.get_or_insert_with(|| Exclusion { since: now, cluster: cluster.clone() });
        // The membership check counts as the first turn.
        table.attempted_at.get_or_insert(now);
    }

    /// Ends the exclusion, and returns whether there was one.
    pub(crate) fn end_exclusion(&self) -> bool {
        self.0.lock().exclusion.take().is_some()
    }

    /// Forgets all refusals, and returns the peers that were waiting for their turn.
    pub(super) fn forget(&self) -> BTreeSet<GatewayKey> {
        let targets = std::mem::take(&mut self.0.lock().targets);
        let lasting = targets.iter().filter(|(_, refused)| refused.is_lasting);
        lasting.filter_map(|(target, _)| target.peer().cloned()).collect()
    }

    /// Runs `open` if `target` may be dialed, and records the outcome.
    ///
    /// A server that closes the connection without a TLS message has not refused it: relays and load balancers do that
    /// for a gateway that is down.
    pub(super) async fn dial<S>(
        &self,
        target: Target,
        open: impl Future<Output = io::Result<S>>,
    ) -> io::Result<UnconfirmedStream<S>> {
        self.admit(&target).map_err(io::Error::other)?;
        match open.await {
            Ok(stream) => Ok(UnconfirmedStream { stream, unconfirmed: Some((self.clone(), target)) }),
            Err(error) if is_tls_error(&error) => {
                let reason = VerifyError::find_in(&error).map_or_else(|| error.to_string(), ToString::to_string);
                self.record_refusal(&target, &reason);
                Err(error)
            }
            Err(error) => {
                self.clear(&target);
                Err(error)
            }
        }
    }
}

fn is_tls_error(error: &io::Error) -> bool {
    error.get_ref().is_some_and(|cause| cause.is::<rustls::Error>())
}

/// Whether a call has failed in its TLS handshake, by an alert or an invalid message.
pub(crate) fn has_tls_cause(status: &Status) -> bool {
    let causes = std::iter::successors(status.source(), |error| (*error).source());
    causes.filter_map(|cause| cause.downcast_ref()).any(is_tls_error)
}

/// A connection that reports whether the server has accepted it. In TLS 1.3, the client's handshake ends before the
/// server checks its certificate (RFC 8446 §4.4.2.4), so only the server's first bytes tell.
pub(super) struct UnconfirmedStream<S> {
    stream: S,
    /// `None` once the outcome is recorded.
    unconfirmed: Option<(Refusals, Target)>,
}

impl<S> UnconfirmedStream<S> {
    fn record_acceptance(&mut self) {
        let Some((refusals, target)) = self.unconfirmed.take() else { return };
        refusals.record_success(&target);
        if let Some(peer) = target.peer() {
            refusals.record_accepting(peer);
        }
    }

    /// Any end counts as a refusal, because a reset can overtake the server's alert. Only this side's own timeout or
    /// change of route does not.
    fn record_end(&mut self, error: &io::Error) {
        let Some((refusals, target)) = self.unconfirmed.take() else { return };
        match error.kind() {
            io::ErrorKind::TimedOut | io::ErrorKind::ConnectionAborted => refusals.clear(&target),
            _ => refusals.record_refusal(&target, "the peer does not accept this gateway's certificate"),
        }
    }
}

impl<S: AsyncRead + Unpin> AsyncRead for UnconfirmedStream<S> {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        let filled = buf.filled().len();
        let read = ready!(Pin::new(&mut self.stream).poll_read(cx, buf));
        match &read {
            Ok(()) if buf.filled().len() > filled => self.record_acceptance(),
            Ok(()) => self.record_end(&io::ErrorKind::UnexpectedEof.into()),
            Err(error) => self.record_end(error),
        }
        Poll::Ready(read)
    }
}

impl<S: AsyncWrite + Unpin> AsyncWrite for UnconfirmedStream<S> {
    fn poll_write(mut self: Pin<&mut Self>, cx: &mut Context<'_>, bytes: &[u8]) -> Poll<io::Result<usize>> {
        let written = ready!(Pin::new(&mut self.stream).poll_write(cx, bytes));
        Poll::Ready(written.inspect_err(|error| self.record_end(error)))
    }

    fn poll_flush(mut self: Pin<&mut Self>, cx: &mut Context<'_>) -> Poll<io::Result<()>> {
        let flushed = ready!(Pin::new(&mut self.stream).poll_flush(cx));
        Poll::Ready(flushed.inspect_err(|error| self.record_end(error)))
    }

    delegate_write!(stream: poll_shutdown);
}
