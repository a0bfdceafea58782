//! The identity of a workload whose certificate has expired, or was signed under a root that has been replaced.
//!
//! A sidecar that was down for a long time has no valid certificate, but the TLS handshake still proves that it holds
//! the private key. Its cluster's gateway decides whether that entitles it to a new certificate.

use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::registry::token::TokenId;
use isthmus_model::value::digest::Digest;
use rustls::CommonState;
use rustls::pki_types::CertificateDer;
use std::time::SystemTime;

use super::LiveIdentity;
use crate::certificate::{self, ValidityPeriod};
use crate::error::VerifyError;
use crate::verify::{PeerUsage, bounded, check_leaf};

/// The identity in a workload certificate that may be invalid. Only possession of the private key is verified.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FormerIdentity {
    id: SpiffeId,
    issuer: Digest,
    window: ValidityPeriod,
    voucher: Option<TokenId>,
}

impl FormerIdentity {
    /// Reads a chain: the leaf, and the intermediate that signed it.
    ///
    /// # Errors
    /// When it is not a workload's, or the intermediate did not sign the leaf.
    pub fn read(chain: &[CertificateDer<'_>]) -> Result<Self, VerifyError> {
        let (leaf, issuers) = bounded(chain)?;
        let leaf = certificate::parse(leaf).map_err(VerifyError::Malformed)?;
        check_leaf(&leaf, PeerUsage::Client)?;
        let id = certificate::spiffe_id(&leaf)?;
        let issuer = issuers.first().ok_or(VerifyError::WrongIssuer)?;
        let issuer = certificate::parse(issuer).map_err(VerifyError::Issuer)?;
        let domain = certificate::signing_domain(&issuer).map_err(VerifyError::Issuer)?;
        let signed = leaf.verify_signature(Some(issuer.public_key())).is_ok();
        if !signed || domain != id.trust_domain || !matches!(id.principal, Principal::Workload(_)) {
            return Err(VerifyError::WrongIssuer);
        }
        let issuer = certificate::key_digest(&issuer);
        let window = ValidityPeriod::of(&leaf);
        Ok(Self { id, issuer, window, voucher: certificate::voucher(&leaf) })
    }

    /// The SPIFFE ID.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        &self.id
    }

    /// SHA-256 of the public key (SPKI) of the intermediate that signed the certificate.
    #[must_use]
    pub fn issuer(&self) -> &Digest {
        &self.issuer
    }

    /// Start of the certificate's validity.
    #[must_use]
    pub fn not_before(&self) -> SystemTime {
        self.window.not_before
    }

    /// End of the certificate's validity.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.window.not_after
    }

    /// The workload token for which the certificate was issued.
    #[must_use]
    pub fn voucher(&self) -> Option<&TokenId> {
        self.voucher.as_ref()
    }
}

impl LiveIdentity {
    /// The former identity of a connection's peer, if it presented a workload certificate. Only servers with
    /// [`ClientAuth::AllowFormer`](super::ClientAuth::AllowFormer) accept peers whose certificate is not valid.
    #[must_use]
    pub fn former(tls: &CommonState) -> Option<FormerIdentity> {
        FormerIdentity::read(tls.peer_certificates()?).ok()
    }
}
