//! The peer's identity during the life of an established connection.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::value::time::UnixMillis;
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
    /// The latest departure of the peer's cluster that was known at the handshake.
    earlier_departure: Option<UnixMillis>,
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
        let earlier_departure = by.departure_of(&first.id().trust_domain.cluster);
        let judged = Mutex::new(CachedVerification { by, verdict: Ok(first.clone()) });
        Some(TlsPeer { chain, trust, first, earlier_departure, judged })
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
        self.verdict_under(&current)
    }

    fn verdict_under(&self, trust: &Arc<TrustBundle>) -> Result<Verified, VerifyError> {
        let mut judged = self.judged.lock();
        if !Arc::ptr_eq(&judged.by, trust) {
            *judged = CachedVerification { verdict: judge(trust, &self.chain), by: trust.clone() };
        }
        judged.verdict.clone()
    }

    /// Completes when a change of the roots or the denylist makes the peer untrusted. The certificate's expiry alone
    /// does not wake it.
    pub async fn distrusted(&self) {
        self.wait_for_bundle(|trust| self.verdict_under(trust).is_err()).await;
    }

    /// Completes when the peer's traffic must end immediately: its valid certificate is denied, or its cluster has
    /// left or was fenced. Other losses of trust, such as expiry or a retired root, leave time to drain.
    ///
    /// The denylist cannot decide about an expired certificate. The registry may have dropped its issuer long ago, and
    /// also denies the issuer of a gateway that was only scaled down.
    pub async fn revoked(&self) {
        let mut known_departure = self.earlier_departure;
        let is_revoked = |trust: &Arc<TrustBundle>| {
            let departure = trust.departure_of(&self.id().trust_domain.cluster);
            let has_departed = departure > known_departure;
            known_departure = known_departure.max(departure);
            match self.verdict_under(trust) {
                // If the news of a departure is late, the peer may belong to the cluster that has joined since.
                Ok(_) => false,
                Err(VerifyError::Revoked) => true,
                Err(_) => has_departed,
            }
        };
        self.wait_for_bundle(is_revoked).await;
    }

    async fn wait_for_bundle(&self, mut is_end: impl FnMut(&Arc<TrustBundle>) -> bool) {
        let mut trust = self.trust.clone();
        loop {
            let current = trust.borrow_and_update().clone();
            if current.as_ref().is_some_and(&mut is_end) {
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

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::task::{Context, Waker};

    use isthmus_model::registry::departure::DepartureTimes;

    use super::*;
    use crate::authority::RootAuthority;
    use crate::certificate;
    use crate::fixture::{HOUR, TestFederation, ders, federation_domain, id};

    /// The peer of a session with us-west, and the roots that it is verified against.
    struct Session {
        peer: TlsPeer,
        trust: watch::Sender<Option<Arc<TrustBundle>>>,
        bundle: TrustBundle,
    }

    impl Session {
        /// Opens a session `hours` ago, with a certificate for one hour. The cluster had left once before.
        fn opened_before(hours: u32) -> Self {
            let now = SystemTime::now() - HOUR * hours;
            let root = RootAuthority::create(&federation_domain(), now).expect("created");
            let federation = TestFederation { root, now };
            let chain = ders(&federation.credentials(&id("spiffe://us-west.acme.mesh/ns/shop/sa/web")).1);
            let bundle = federation.bundle();
            let first = bundle.verify(&chain, PeerUsage::Client, now).expect("valid at that time");
            let by = Arc::new(bundle.clone());
            let trust = watch::Sender::new(Some(by.clone()));
            let judged = Mutex::new(CachedVerification { by, verdict: Ok(first.clone()) });
            let earlier_departure = Some(UnixMillis(1));
            Self { peer: TlsPeer { chain, trust: trust.subscribe(), first, earlier_departure, judged }, trust, bundle }
        }

        fn with_departure(&self, cluster: &str, at: u64) -> TrustBundle {
            let departures = DepartureTimes::from([(cluster.parse().expect("valid"), UnixMillis(at))]);
            self.bundle.clone().with_departures(Arc::new(departures))
        }

        fn with_denied_issuer(&self) -> TrustBundle {
            let issuer = certificate::parse(&self.peer.chain[1]).expect("a certificate");
            self.bundle.clone().with_denied(Arc::new(BTreeSet::from([certificate::key_digest(&issuer)])))
        }

        fn is_revoked_under(&self, bundle: TrustBundle) -> bool {
            self.trust.send_replace(Some(Arc::new(bundle)));
            std::pin::pin!(self.peer.revoked()).poll(&mut Context::from_waker(Waker::noop())).is_ready()
        }
    }

    #[test]
    fn a_departure_ends_an_old_session_although_its_issuer_is_not_denied() {
        let session = Session::opened_before(24 * 200);
        assert!(session.is_revoked_under(session.with_departure("us-west", 2)));
    }

    #[test]
    fn an_old_session_outlasts_a_scale_down_and_other_departures() {
        let session = Session::opened_before(30);
        assert!(!session.is_revoked_under(session.with_denied_issuer()));
        assert!(!session.is_revoked_under(session.with_departure("us-west", 1)));
        assert!(!session.is_revoked_under(session.with_departure("eu-central", 2)));
    }

    #[test]
    fn only_the_denylist_ends_a_session_whose_certificate_is_valid() {
        let session = Session::opened_before(0);
        assert!(!session.is_revoked_under(session.with_departure("us-west", 2)));
        assert!(session.is_revoked_under(session.with_denied_issuer()));
    }
}
