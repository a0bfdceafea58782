//! The federation's certificate verifier. webpki validates the chain (signatures, path length, name constraints,
//! validity). This module adds the federation's rules: the leaf has exactly one strict SPIFFE ID, a workload's leaf is
//! issued by an intermediate that the root signed for the same trust domain, and a gateway's by the root itself. A
//! stolen cluster key can therefore impersonate only the workloads of its own cluster. A key on the registry's denylist
//! invalidates its certificate and all that it signed.
//!
//! Clocks: a chain is validated at a single time, `now` moved by at most [`CLOCK_SKEW`] into the leaf's validity. That
//! time suits the whole chain, because our authorities keep each certificate's validity within its issuer's.

#[cfg(test)]
mod tests;

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::time::{SystemTime, UNIX_EPOCH};

use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::name::{ClusterName, FederationDomain, TrustDomain};
use isthmus_model::registry::departure::DepartureTimes;
use isthmus_model::registry::token::TokenId;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use rustls::pki_types::{CertificateDer, SignatureVerificationAlgorithm, TrustAnchor, UnixTime};
use webpki::aws_lc_rs::{ECDSA_P256_SHA256, ECDSA_P384_SHA384};
use webpki::{EndEntityCert, KeyUsage};
use x509_parser::certificate::X509Certificate;

use crate::authority::CLOCK_SKEW;
use crate::certificate::{self, CERTIFICATE_LEN_MAX, ValidityPeriod};
use crate::error::{IdentityError, VerifyError};

/// The most certificates that a peer may present: leaf, intermediate, root.
pub const CHAIN_LEN_MAX: usize = 3;
/// The most roots that are trusted at once: a rotation needs two, and an interrupted one more.
pub const ROOTS_MAX: usize = 8;
/// The signature algorithms of a federation's authorities.
const SIGNATURES: &[&dyn SignatureVerificationAlgorithm] = &[ECDSA_P256_SHA256, ECDSA_P384_SHA384];

/// The peer's role in the connection.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerUsage {
    /// The peer connected to us.
    Client,
    /// We connected to the peer.
    Server,
}

/// An identity whose certificates were verified: the only way to get one is [`TrustBundle::verify`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verified {
    id: SpiffeId,
    key: Digest,
    not_after: SystemTime,
    voucher: Option<TokenId>,
}

impl Verified {
    /// The verified SPIFFE ID.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        &self.id
    }

    /// SHA-256 of the leaf's public key (SPKI).
    #[must_use]
    pub fn key(&self) -> &Digest {
        &self.key
    }

    /// The certificate's expiry time. A session with this peer should not outlive it.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.not_after
    }

    /// The token that authorized the workload's first certificate, as recorded in the leaf.
    #[must_use]
    pub fn voucher(&self) -> Option<&TokenId> {
        self.voucher.as_ref()
    }
}

/// The roots that a federation trusts at present.
#[derive(Clone)]
pub struct TrustBundle {
    federation: FederationDomain,
    roots: Vec<ParsedRoot>,
    denied: Arc<BTreeSet<Digest>>,
    departures: Arc<DepartureTimes>,
}

/// A cluster's intermediate in a verified path.
struct Issuer {
    /// The trust domain that it was signed for.
    domain: TrustDomain,
    key: Digest,
}

#[derive(Clone)]
struct ParsedRoot {
    der: CertificateDer<'static>,
    anchor: TrustAnchor<'static>,
    window: ValidityPeriod,
}

impl TrustBundle {
    /// Creates a bundle of 1 to [`ROOTS_MAX`] root certificates, DER. Expired roots are kept but verify nothing.
    ///
    /// # Errors
    /// [`IdentityError::RootCount`], or [`IdentityError::Certificate`] for a certificate that is not a CA that may sign
    /// intermediates.
    pub fn new(federation: FederationDomain, roots: Vec<Vec<u8>>) -> Result<Self, IdentityError> {
        if roots.is_empty() || roots.len() > ROOTS_MAX {
            return Err(IdentityError::RootCount(roots.len()));
        }
        let roots = roots.into_iter().map(ParsedRoot::read).collect::<Result<_, _>>()?;
        Ok(Self { federation, roots, denied: Arc::default(), departures: Arc::default() })
    }

    /// Sets the denylist: keys of gateways, or of intermediates. Denying an intermediate denies every leaf that it
    /// signed.
    #[must_use]
    pub fn with_denied(self, denied: Arc<BTreeSet<Digest>>) -> Self {
        Self { denied, ..self }
    }

    /// Sets the departures of other clusters. They do not affect handshakes, only
    /// [established sessions](crate::TlsPeer::revoked).
    #[must_use]
    pub fn with_departures(self, departures: Arc<DepartureTimes>) -> Self {
        Self { departures, ..self }
    }

    /// The time at which `cluster` last left or was fenced.
    pub(crate) fn departure_of(&self, cluster: &ClusterName) -> Option<UnixMillis> {
        self.departures.get(cluster).copied()
    }

    /// The federation whose roots these are.
    #[must_use]
    pub fn federation(&self) -> &FederationDomain {
        &self.federation
    }

    /// The root certificates, DER.
    pub fn roots(&self) -> impl Iterator<Item = &[u8]> {
        self.roots.iter().map(|root| root.der.as_ref())
    }

    /// Verifies a peer's chain, leaf first. The chain may end with the root, but only the bundle's copy of it is
    /// trusted.
    ///
    /// # Errors
    /// The first rule that the chain breaks.
    pub fn verify(
        &self,
        chain: &[CertificateDer<'_>],
        usage: PeerUsage,
        now: SystemTime,
    ) -> Result<Verified, VerifyError> {
        let (leaf_der, issuers) = bounded(chain)?;
        let leaf = certificate::parse(leaf_der).map_err(VerifyError::Malformed)?;
        check_leaf(&leaf, usage)?;
        let id = certificate::spiffe_id(&leaf)?;
        let window = ValidityPeriod::of(&leaf);
        let at = verification_time(window, now)?;
        let key = certificate::key_digest(&leaf);
        let issuer = self.issuer(leaf_der, issuers, usage, at)?;
        let claimed = &id.trust_domain;
        if claimed.federation != self.federation {
            let federation = self.federation.clone();
            return Err(VerifyError::OtherFederation { claimed: claimed.clone(), federation });
        }
        let signed_by = match (&id.principal, issuer) {
            (Principal::Gateway(_), None) => None,
            (Principal::Workload(_), Some(issuer)) if issuer.domain == *claimed => Some(issuer.key),
            (_, Some(issuer)) if issuer.domain != *claimed => {
                return Err(VerifyError::ForeignIssuer { claimed: claimed.clone(), issuer: issuer.domain });
            }
            _ => return Err(VerifyError::WrongIssuer),
        };
        if self.denied.contains(&key) || signed_by.is_some_and(|key| self.denied.contains(&key)) {
            return Err(VerifyError::Revoked);
        }
        Ok(Verified { id, key, not_after: window.not_after, voucher: certificate::voucher(&leaf) })
    }

    /// Whether a chain (DER, leaf first) is refused because its root is not in the bundle.
    #[must_use]
    pub fn is_root_unknown(&self, chain: &[Vec<u8>], now: SystemTime) -> bool {
        let chain: Vec<_> = chain.iter().map(|der| CertificateDer::from(der.as_slice())).collect();
        matches!(self.verify(&chain, PeerUsage::Client, now), Err(VerifyError::UnknownRoot(_)))
    }

    /// Builds a path to a root that is valid at `at`, and returns the intermediate on that path, if any.
    fn issuer(
        &self,
        leaf: &CertificateDer<'_>,
        issuers: &[CertificateDer<'_>],
        usage: PeerUsage,
        at: SystemTime,
    ) -> Result<Option<Issuer>, VerifyError> {
        let anchors: Vec<TrustAnchor<'_>> =
            self.roots.iter().filter(|root| root.window.contains(at)).map(|root| root.anchor.clone()).collect();
        let usage = match usage {
            PeerUsage::Client => KeyUsage::client_auth(),
            PeerUsage::Server => KeyUsage::server_auth(),
        };
        let at = UnixTime::since_unix_epoch(at.duration_since(UNIX_EPOCH).unwrap_or_default());
        let leaf = EndEntityCert::try_from(leaf).map_err(VerifyError::Chain)?;
        let path = leaf
            .verify_for_usage(SIGNATURES, &anchors, issuers, at, usage, None, None)
            .map_err(|error| self.no_path(error))?;
        let mut intermediates = path.intermediate_certificates();
        let Some(intermediate) = intermediates.next() else { return Ok(None) };
        if intermediates.next().is_some() {
            return Err(VerifyError::WrongIssuer);
        }
        let der = intermediate.der();
        let issuer = certificate::parse(&der).map_err(VerifyError::Issuer)?;
        let domain = certificate::signing_domain(&issuer).map_err(VerifyError::Issuer)?;
        Ok(Some(Issuer { domain, key: certificate::key_digest(&issuer) }))
    }

    /// Maps a path-building error. A bad signature counts as an unknown root: another root with the same name is as
    /// likely a cause as a forgery, and the operator checks the same things for both.
    fn no_path(&self, error: webpki::Error) -> VerifyError {
        match error {
            webpki::Error::UnknownIssuer | webpki::Error::InvalidSignatureForPublicKey => {
                VerifyError::UnknownRoot(self.federation.clone())
            }
            error => VerifyError::Chain(error),
        }
    }
}

impl fmt::Debug for TrustBundle {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("TrustBundle").field("federation", &self.federation).field("roots", &self.roots.len()).finish()
    }
}

impl ParsedRoot {
    fn read(der: Vec<u8>) -> Result<Self, IdentityError> {
        let flawed = |reason: &str| IdentityError::Certificate { role: "root", reason: reason.to_owned() };
        let der = CertificateDer::from(der);
        let window = {
            let parsed = certificate::parse(&der).map_err(flawed)?;
            certificate::check_root(&parsed).map_err(flawed)?;
            let own = parsed.subject() == parsed.issuer();
            if own && parsed.verify_signature(None).is_err() {
                return Err(flawed("it is not signed by its own key"));
            }
            ValidityPeriod::of(&parsed)
        };
        let anchor = webpki::anchor_from_trusted_cert(&der).map_err(|error| flawed(&error.to_string()))?.to_owned();
        Ok(Self { der, anchor, window })
    }
}

/// Checks the chain's length and each certificate's size, then splits off the leaf.
pub(crate) fn bounded<'a, 'b>(
    chain: &'a [CertificateDer<'b>],
) -> Result<(&'a CertificateDer<'b>, &'a [CertificateDer<'b>]), VerifyError> {
    if chain.len() > CHAIN_LEN_MAX {
        return Err(VerifyError::ChainTooLong(chain.len()));
    }
    if let Some(large) = chain.iter().find(|certificate| certificate.len() > CERTIFICATE_LEN_MAX) {
        return Err(VerifyError::TooLarge(large.len()));
    }
    chain.split_first().ok_or(VerifyError::NoCertificate)
}

/// Checks the leaf requirements of X509-SVID §4 and §5.2 that webpki does not check.
pub(crate) fn check_leaf(leaf: &X509Certificate<'_>, usage: PeerUsage) -> Result<(), VerifyError> {
    let unreadable = |_| VerifyError::Malformed("its key usage is unreadable");
    certificate::check_extensions(leaf).map_err(VerifyError::Malformed)?;
    let constraints =
        leaf.basic_constraints().map_err(|_| VerifyError::Malformed("its basic constraints are unreadable"))?;
    if constraints.is_some_and(|constraints| constraints.value.ca) {
        return Err(VerifyError::LeafIsAuthority);
    }
    let key_usage = leaf.key_usage().map_err(unreadable)?.map(|usage| usage.value);
    if key_usage.is_some_and(|usage| usage.key_cert_sign() || usage.crl_sign()) {
        return Err(VerifyError::LeafIsAuthority);
    }
    if !key_usage.is_some_and(|usage| usage.digital_signature()) {
        return Err(VerifyError::Malformed("its key usage does not include digital signatures"));
    }
    let extended = leaf.extended_key_usage().map_err(unreadable)?.map(|usage| usage.value);
    if !certificate::has_modern_key(leaf) {
        return Err(VerifyError::KeyType);
    }
    match usage {
        PeerUsage::Client if !extended.is_some_and(|extended| extended.client_auth) => {
            Err(VerifyError::Usage("client"))
        }
        PeerUsage::Server if !extended.is_some_and(|extended| extended.server_auth) => {
            Err(VerifyError::Usage("server"))
        }
        _ => Ok(()),
    }
}

/// The moment within the leaf's validity that is nearest to `now`, if that is within [`CLOCK_SKEW`].
fn verification_time(window: ValidityPeriod, now: SystemTime) -> Result<SystemTime, VerifyError> {
    if let Ok(in_future) = window.not_before.duration_since(now)
        && in_future > CLOCK_SKEW
    {
        return Err(VerifyError::NotYetValid { in_future });
    }
    if let Ok(ago) = now.duration_since(window.not_after)
        && ago > CLOCK_SKEW
    {
        return Err(VerifyError::Expired { ago });
    }
    Ok(now.max(window.not_before).min(window.not_after))
}
