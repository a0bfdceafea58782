//! The authenticated peer behind a gRPC request.

use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use isthmus_identity::{FormerIdentity, TlsPeer, Verified};
use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::{Principal, SpiffeId};
use parking_lot::Mutex;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Status};

/// The deadline for a peer's first authorized call. A real peer calls at once, and a token lookup takes milliseconds.
/// Without the deadline, an idle peer would hold a connection slot as long as it answers pings. A certificate of this
/// federation does not suffice, because every workload has one.
pub const PROOF_WITHIN: Duration = Duration::from_secs(10);

/// The peer of a connection. `None` when it showed no certificate, as a newcomer does.
#[derive(Clone)]
pub struct RpcCaller {
    pub(super) peer: Option<Arc<TlsPeer>>,
    /// The identity in its certificate, if that is not valid.
    pub(super) former: Option<Arc<FormerIdentity>>,
    pub(super) from: Option<IpAddr>,
    pub(super) proof: CallerState,
}

/// How long the connection of a peer that ends its own membership stays open, so that it gets the response. It can make
/// no further call meanwhile.
const DEPARTURE_GRACE: Duration = Duration::from_secs(1);
/// The idle time after which a sidecar or a joining gateway is pinged, and the time that it has to answer.
pub(super) const CLIENT_PING_INTERVAL: Duration = Duration::from_secs(5);

/// Tracks whether a connection's peer has made an authorized call, is leaving, is silent, or has disconnected.
/// Clones share it.
#[derive(Clone, Debug, Default)]
pub struct CallerState {
    given: CancellationToken,
    leaves: Arc<AtomicBool>,
    has_closed: Arc<AtomicBool>,
    heard_at: Arc<Mutex<Option<Instant>>>,
}

impl CallerState {
    /// Records an authorized call, so that the connection may stay open.
    pub fn record_authorized(&self) {
        self.given.cancel();
    }

    /// Records that the peer is about to end its membership, after which it is not trusted.
    pub fn note_departure(&self) {
        self.leaves.store(true, Ordering::Relaxed);
    }

    /// Records that the peer has closed its connection.
    pub(super) fn note_close(&self) {
        self.has_closed.store(true, Ordering::Relaxed);
    }

    /// Whether the peer closed the connection itself, as opposed to being dropped for not answering.
    #[must_use]
    pub fn has_closed(&self) -> bool {
        self.has_closed.load(Ordering::Relaxed)
    }

    /// Records that the peer has sent something, or has closed its connection.
    pub fn record_heard(&self) {
        *self.heard_at.lock() = Some(Instant::now());
    }

    /// Returns the start of a silence that is longer than a sidecar's pings allow. An orderly end cannot be told by the
    /// end of file, because HTTP/2 stops reading at the peer's GOAWAY.
    #[must_use]
    pub fn silent_since(&self) -> Option<Instant> {
        self.heard_at.lock().filter(|at| at.elapsed() >= CLIENT_PING_INTERVAL)
    }

    /// Gives a departing peer, which has just lost its trust, time to receive the response.
    pub(super) async fn last_word(&self) {
        if self.leaves.load(Ordering::Relaxed) {
            tokio::time::sleep(DEPARTURE_GRACE).await;
        }
    }

    /// Completes if the peer makes no authorized call within [`PROOF_WITHIN`], and never otherwise.
    pub(super) async fn wait_for_auth_timeout(self) {
        if tokio::time::timeout(PROOF_WITHIN, self.given.cancelled()).await.is_ok() {
            std::future::pending::<()>().await;
        }
        tracing::debug!("a connection is cut: its peer has made no call that it may make");
    }
}

/// An authenticated member gateway that made a request. Only [`calling_gateway`] constructs this type.
pub struct GatewayCaller(Verified);

impl GatewayCaller {
    /// The cluster that it speaks for.
    #[must_use]
    pub fn cluster(&self) -> &ClusterName {
        &self.0.id().trust_domain.cluster
    }

    /// Its SPIFFE ID.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        self.0.id()
    }

    /// Its display name: `cluster/gateway`.
    #[must_use]
    pub fn name(&self) -> String {
        match &self.id().principal {
            Principal::Gateway(gateway) => format!("{}/{gateway}", self.cluster()),
            _ => self.id().to_string(),
        }
    }
}

/// The gateway behind a request. Counts as an authorized call, so the connection may stay open.
///
/// # Errors
/// `UNAUTHENTICATED` without a certificate, `PERMISSION_DENIED` for a workload's certificate.
pub fn calling_gateway<T>(request: &Request<T>) -> Result<GatewayCaller, Status> {
    let verified = verified_peer(request)?;
    if verified.id().is_gateway() {
        caller_state(request).record_authorized();
        Ok(GatewayCaller(verified))
    } else {
        Err(Status::permission_denied(format!("{} is not a gateway", verified.id())))
    }
}

/// The authenticated peer behind a request, gateway or not, checked against the current trust.
///
/// # Errors
/// `UNAUTHENTICATED` when the connection showed no certificate, or one that is not trusted any more.
pub fn verified_peer<T>(request: &Request<T>) -> Result<Verified, Status> {
    let peer = request.extensions().get::<RpcCaller>().and_then(|caller| caller.peer.clone());
    let peer = peer.ok_or_else(|| Status::unauthenticated("a certificate of this federation is required"))?;
    peer.verified().ok_or_else(|| Status::unauthenticated(format!("{} is no longer trusted", peer.id())))
}

/// Returns the identity in the peer's certificate if the certificate is not valid. The result does not authenticate the
/// peer.
#[must_use]
pub fn former_identity<T>(request: &Request<T>) -> Option<Arc<FormerIdentity>> {
    request.extensions().get::<RpcCaller>().and_then(|caller| caller.former.clone())
}

/// The [`CallerState`] of a request's connection. A request over a local socket gets a detached one that is never
/// silent, because the end of such a connection is always noticed.
#[must_use]
pub fn caller_state<T>(request: &Request<T>) -> CallerState {
    request.extensions().get::<RpcCaller>().map(|caller| caller.proof.clone()).unwrap_or_default()
}

/// The source address of a request.
#[must_use]
pub fn source_address<T>(request: &Request<T>) -> Option<IpAddr> {
    request.extensions().get::<RpcCaller>().and_then(|caller| caller.from)
}

#[cfg(test)]
mod tests {
    use tokio::time::{Instant, timeout};

    use super::*;

    #[tokio::test(start_paused = true)]
    async fn a_connection_closes_unless_it_makes_an_authorized_call_in_time() {
        let began = Instant::now();
        CallerState::default().wait_for_auth_timeout().await;
        assert_eq!(began.elapsed(), PROOF_WITHIN);
        let proof = CallerState::default();
        let missing = tokio::spawn(proof.clone().wait_for_auth_timeout());
        tokio::time::sleep(PROOF_WITHIN / 2).await;
        proof.record_authorized();
        assert!(timeout(PROOF_WITHIN * 10, missing).await.is_err(), "it stays");
        let began = Instant::now();
        proof.last_word().await;
        assert!(began.elapsed().is_zero(), "nothing is to be said");
        proof.note_departure();
        proof.last_word().await;
        assert_eq!(began.elapsed(), DEPARTURE_GRACE);
    }
}
