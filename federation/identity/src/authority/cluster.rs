//! A cluster's intermediate CA. It signs the cluster's workloads, even while the rest of the federation is unreachable.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_model::name::TrustDomain;
use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::registry::token::TokenId;
use isthmus_model::value::digest::Digest;
use parking_lot::RwLock;
use rcgen::DnType;
use rustls::pki_types::CertificateDer;

use super::{issuer, params_with_validity, sign_leaf};
use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::key::PrivateKey;

/// A cluster's intermediate key and the certificate that the root signed for it.
#[derive(Clone, Debug)]
pub struct ClusterAuthority {
    key: PrivateKey,
    certificate: CertificateDer<'static>,
    trust_domain: TrustDomain,
    window: ValidityPeriod,
}

impl ClusterAuthority {
    /// Pairs a key with its certificate (DER). The trust domain is read from the certificate.
    ///
    /// # Errors
    /// When the certificate is not a cluster's intermediate, or does not match the key.
    pub fn new(key: PrivateKey, certificate: Vec<u8>) -> Result<Self, IdentityError> {
        let flawed = |reason: &str| IdentityError::Certificate { role: "cluster", reason: reason.to_owned() };
        let certificate = CertificateDer::from(certificate);
        let (trust_domain, window) = {
            let parsed = certificate::parse(&certificate).map_err(flawed)?;
            if !certificate::key_digest(&parsed).constant_time_eq(&key.digest()) {
                return Err(IdentityError::KeyMismatch);
            }
            (certificate::signing_domain(&parsed).map_err(flawed)?, ValidityPeriod::of(&parsed))
        };
        Ok(Self { key, certificate, trust_domain, window })
    }

    pub(crate) fn key(&self) -> &PrivateKey {
        &self.key
    }

    /// The trust domain that this authority may sign for.
    #[must_use]
    pub fn trust_domain(&self) -> &TrustDomain {
        &self.trust_domain
    }

    /// Its certificate, DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// The start and end of the certificate's validity.
    #[must_use]
    pub fn lifetime(&self) -> (SystemTime, SystemTime) {
        (self.window.not_before, self.window.not_after)
    }

    /// SHA-256 of the public key (SPKI), which identifies this authority in the registry.
    #[must_use]
    pub fn key_digest(&self) -> Digest {
        self.key.digest()
    }

    /// Issues a workload's X.509-SVID for the key in `csr`. It is valid from [`CLOCK_SKEW`](super::CLOCK_SKEW) before
    /// `now` until `lifetime` after it, or until this authority's certificate expires, whichever comes first. Its
    /// subject names `voucher`, the token that authorized the workload, if any. Returns the leaf and the intermediate,
    /// DER.
    ///
    /// # Errors
    /// When the ID is outside the trust domain or is a gateway's, the CSR is refused, or this authority is not valid at
    /// `now`.
    pub fn sign(
        &self,
        csr: &[u8],
        id: &SpiffeId,
        voucher: Option<&TokenId>,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<Vec<Vec<u8>>, IdentityError> {
        if id.trust_domain != self.trust_domain {
            let id = id.clone();
            let trust_domain = self.trust_domain.clone();
            return Err(IdentityError::OutsideTrustDomain { id, trust_domain });
        }
        if !matches!(id.principal, Principal::Workload(_)) {
            return Err(IdentityError::NotToSign { id: id.clone() });
        }
        let mut params = params_with_validity(now, lifetime, Some(self.window))?;
        if let Some(token) = voucher {
            params.distinguished_name.push(DnType::CommonName, certificate::voucher_name(token));
        }
        let leaf = sign_leaf(csr, id, params, &issuer(&self.certificate, self.key.material())?)?;
        Ok(vec![leaf, self.certificate.to_vec()])
    }
}

/// This process's cluster authority, replaceable at any time. Clones share it.
#[derive(Clone, Debug)]
pub struct LiveAuthority(Arc<RwLock<Arc<ClusterAuthority>>>);

impl LiveAuthority {
    /// Starts with `authority`.
    #[must_use]
    pub fn new(authority: ClusterAuthority) -> Self {
        Self(Arc::new(RwLock::new(Arc::new(authority))))
    }

    /// Returns the current authority.
    #[must_use]
    pub fn current(&self) -> Arc<ClusterAuthority> {
        self.0.read().clone()
    }

    /// Replaces the authority for subsequent signatures.
    pub fn replace(&self, authority: ClusterAuthority) {
        *self.0.write() = Arc::new(authority);
    }
}
