//! The certificates and key that this process presents in a handshake.

use std::sync::Arc;

use isthmus_model::name::spiffe::SpiffeId;
use rustls::SignatureScheme;
use rustls::client::ResolvesClientCert;
use rustls::crypto::aws_lc_rs::sign;
use rustls::pki_types::CertificateDer;
use rustls::server::{ClientHello, ResolvesServerCert};
use rustls::sign::CertifiedKey;

use super::LiveIdentity;
use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::key::PrivateKey;
use crate::verify::TrustBundle;

#[derive(Clone)]
pub(super) struct Credentials {
    pub(super) id: SpiffeId,
    pub(super) window: ValidityPeriod,
    /// The leaf, the intermediate if any, and the key, as a client presents them.
    pub(super) certified: Arc<CertifiedKey>,
    /// The private key, for [`ExportedSvid`](super::ExportedSvid): it cannot be read back from rustls's signer.
    pub(super) key: PrivateKey,
}

impl Credentials {
    pub(super) fn read(chain: Vec<Vec<u8>>, key: &PrivateKey) -> Result<Self, IdentityError> {
        let flawed = |reason: &str| IdentityError::Certificate { role: "workload", reason: reason.to_owned() };
        let (leaf, intermediate) = match chain.as_slice() {
            [leaf] => (leaf, None),
            [leaf, intermediate] => (leaf, Some(intermediate)),
            _ => return Err(flawed("expected a leaf, with its intermediate if it is a workload's")),
        };
        if let Some(issuer) = intermediate {
            certificate::parse(issuer).and_then(|issuer| certificate::signing_domain(&issuer)).map_err(flawed)?;
        }
        let leaf = certificate::parse(leaf).map_err(flawed)?;
        if !certificate::key_digest(&leaf).constant_time_eq(&key.digest()) {
            return Err(IdentityError::KeyMismatch);
        }
        let id = certificate::spiffe_id(&leaf).map_err(|error| flawed(&error.to_string()))?;
        if id.is_gateway() == intermediate.is_some() {
            return Err(flawed("a workload's comes with its intermediate, a gateway's without one"));
        }
        let window = ValidityPeriod::of(&leaf);
        let signer = sign::any_ecdsa_type(&key.to_rustls()).map_err(|_| IdentityError::Key)?;
        let chain = chain.into_iter().map(CertificateDer::from).collect();
        Ok(Self { id, window, certified: Arc::new(CertifiedKey::new(chain, signer)), key: key.clone() })
    }

    /// Returns the chain with its issuing root appended, if `trust` contains that root.
    pub(super) fn with_root(&self, trust: Option<&TrustBundle>) -> Arc<CertifiedKey> {
        let issued = |root: &&[u8]| {
            let Some(last) = self.certified.cert.last() else { return false };
            let (Ok(root), Ok(last)) = (certificate::parse(root), certificate::parse(last)) else { return false };
            last.verify_signature(Some(root.public_key())).is_ok()
        };
        let mut with_root = CertifiedKey::clone(&self.certified);
        if let Some(root) = trust.and_then(|trust| trust.roots().find(issued)) {
            with_root.cert.push(CertificateDer::from(root.to_vec()));
        }
        Arc::new(with_root)
    }
}

/// A certificate resolver that presents the cell's current credentials.
#[derive(Debug)]
pub(super) struct LiveCredentials(pub(super) LiveIdentity);

impl ResolvesServerCert for LiveCredentials {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let state = self.0.state();
        let is_requested = |_: &Arc<CertifiedKey>| {
            let own = state.credentials.as_ref().map(|own| own.id.trust_domain.former_gateway_sni());
            own.is_some() && own.as_deref() == hello.server_name()
        };
        state.former.clone().filter(is_requested).or_else(|| state.server.clone())
    }
}

impl ResolvesClientCert for LiveCredentials {
    fn resolve(&self, _root_hints: &[&[u8]], _schemes: &[SignatureScheme]) -> Option<Arc<CertifiedKey>> {
        self.0.state().credentials.as_ref().map(|credentials| credentials.certified.clone())
    }

    fn has_certs(&self) -> bool {
        true
    }
}
