//! First contact: a joining gateway or sidecar knows only the digest of the federation's root key, from a token. The
//! server presents its root with its chain. If the digest matches, that root is trusted for this connection, and the
//! chain is verified as usual.

use std::sync::Arc;

use isthmus_model::name::FederationDomain;
use isthmus_model::value::digest::Digest;
use rustls::ClientConfig;
use rustls::pki_types::CertificateDer;

use super::credentials::LiveCredentials;
use super::verifier::{ServerChainVerifier, check_expected, presented};
use super::{Expected, LiveIdentity, client_config};
use crate::error::VerifyError;
use crate::verify::{CHAIN_LEN_MAX, PeerUsage, TrustBundle};
use crate::{certificate, clock};

/// Returns a client configuration for first contact. The handshake fails, before any data is sent, unless the server's
/// chain ends in the pinned `root`, belongs to `federation`, and has an identity that satisfies `expected`.
/// [`VerifyError::find_in`] extracts the reason. The credentials of `client`, if any, are presented on request.
#[must_use]
pub fn pinned_client_config(
    root: Digest,
    federation: FederationDomain,
    expected: Expected,
    client: Option<&LiveIdentity>,
    alpn: &[&[u8]],
) -> Arc<ClientConfig> {
    let own = client.map(|client| Arc::new(LiveCredentials(client.clone())) as _);
    client_config(Arc::new(PinnedServer { root, federation, expected }), own, alpn)
}

/// Returns a client configuration that accepts any server, for fetching [successions](crate::succession), which carry
/// their own signatures. No other data may be sent or trusted on such a connection.
#[must_use]
pub fn unverified_client_config(alpn: &[&[u8]]) -> Arc<ClientConfig> {
    client_config(Arc::new(AnyServer), None, alpn)
}

struct AnyServer;

impl ServerChainVerifier for AnyServer {
    fn verify_chain(&self, _: &CertificateDer<'_>, _: &[CertificateDer<'_>]) -> Result<(), VerifyError> {
        Ok(())
    }
}

struct PinnedServer {
    root: Digest,
    federation: FederationDomain,
    expected: Expected,
}

impl ServerChainVerifier for PinnedServer {
    fn verify_chain(&self, leaf: &CertificateDer<'_>, issuers: &[CertificateDer<'_>]) -> Result<(), VerifyError> {
        let chain = presented(leaf, issuers);
        if chain.len() > CHAIN_LEN_MAX {
            return Err(VerifyError::ChainTooLong(chain.len()));
        }
        let pinned = chain.iter().find(|presented| {
            certificate::parse(presented)
                .is_ok_and(|parsed| certificate::key_digest(&parsed).constant_time_eq(&self.root))
        });
        let root = pinned.ok_or(VerifyError::RootMismatch)?;
        // Refuses a certificate that cannot be a root, such as an intermediate with the same key.
        let trust =
            TrustBundle::new(self.federation.clone(), vec![root.to_vec()]).map_err(|_| VerifyError::RootMismatch)?;
        check_expected(&trust.verify(&chain, PeerUsage::Server, clock::now())?, &self.expected)
    }
}
