//! The peer's identity during the life of an established connection.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::name::spiffe::SpiffeId;
use parking_lot::Mutex;
use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use tokio::sync::watch;

use super::LiveIdentity;
use crate::authority::CLOCK_SKEW;
use crate::clock;
use crate::error::VerifyError;
use crate::verify::{PeerUsage, TrustBundle, Verified};

/// The peer of a connection, verified again whenever the roots or the denylist change.
pub struct TlsPeer {
    chain: Vec<CertificateDer<'static>>,
    trust: watch::Receiver<Option<Arc<TrustBundle>>>,
    first: Verified,
    judged: Mutex<CachedVerification>,
}

/// The last verification result, and the bundle that produced it.
struct CachedVerification {
    by: Arc<TrustBundle>,
    verdict: Result<Verified, VerifyError>,
}

impl LiveIdentity {
    /// Returns the peer of an established connection; `None` if it presented no certificate or fails verification under
    /// the current bundle.
    #[must_use]
    pub fn peer(&self, tls: &CommonState) -> Option<TlsPeer> {
        let trust = self.trust_changes();
        let by = self.trust()?;
        let chain: Vec<_> = tls.peer_certificates()?.iter().map(|one| one.clone().into_owned()).collect();
        let first = judge(&by, &chain).ok()?;
        let judged = Mutex::new(CachedVerification { by, verdict: Ok(first.clone()) });
        Some(TlsPeer { chain, trust, first, judged })
    }
}

/// Verifies the chain for either usage. The handshake has already checked the usage for the peer's role, which rustls
/// does not expose here.
fn judge(trust: &TrustBundle, chain: &[CertificateDer<'_>]) -> Result<Verified, VerifyError> {
    let now = clock::now();
    let verify = |usage| trust.verify(chain, usage, now);
    verify(PeerUsage::Client).or_else(|_| verify(PeerUsage::Server))
}

impl TlsPeer {
    /// The peer's SPIFFE ID, whether or not it is still trusted.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        self.first.id()
    }

    /// The expiry time of the peer's certificate.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.first.not_after()
    }

    /// The peer, if it is trusted now. Costs a comparison unless the roots or the denylist changed.
    #[must_use]
    pub fn verified(&self) -> Option<Verified> {
        self.verdict().ok().filter(|verdict| clock::now() < verdict.not_after() + CLOCK_SKEW)
    }

    fn verdict(&self) -> Result<Verified, VerifyError> {
        let current = self.trust.borrow().clone().ok_or(VerifyError::NoTrust)?;
        let mut judged = self.judged.lock();
        if !Arc::ptr_eq(&judged.by, &current) {
            *judged = CachedVerification { verdict: judge(&current, &self.chain), by: current };
        }
        judged.verdict.clone()
    }

    /// Completes when a change of the roots or the denylist makes the peer untrusted. The certificate's expiry alone
    /// does not wake it.
    pub async fn distrusted(&self) {
        self.wait_for_verdict(|verdict| verdict.is_err()).await;
    }

    /// Completes when the peer's key is put on the denylist; its traffic must then end immediately. Other losses of
    /// trust, such as a retired root, leave time to drain.
    pub async fn revoked(&self) {
        self.wait_for_verdict(|verdict| matches!(verdict, Err(VerifyError::Revoked))).await;
    }

    async fn wait_for_verdict(&self, end: impl Fn(&Result<Verified, VerifyError>) -> bool) {
        let mut trust = self.trust.clone();
        loop {
            trust.mark_unchanged();
            if end(&self.verdict()) {
                return;
            }
            if trust.changed().await.is_err() {
                // The `LiveIdentity` was dropped, so the bundle cannot change again.
                std::future::pending::<()>().await;
            }
        }
    }
}

impl fmt::Debug for TlsPeer {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("Peer").field("id", &self.id().to_string()).finish_non_exhaustive()
    }
}
