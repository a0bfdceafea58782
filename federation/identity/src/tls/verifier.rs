//! Implementations of rustls's verifier traits that call [`TrustBundle::verify`](crate::verify::TrustBundle::verify)
//! with the current roots.

use std::fmt;
use std::sync::Arc;

use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::crypto::verify_tls13_signature;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::{DigitallySignedStruct, DistinguishedName, SignatureScheme};

use super::{ClientAuth, Expected, FormerIdentity, LiveIdentity, PROVIDER};
use crate::clock;
use crate::error::VerifyError;
use crate::verify::{PeerUsage, Verified};

#[derive(Debug)]
pub(super) struct LiveClientVerifier {
    pub(super) identity: LiveIdentity,
    pub(super) client_auth: ClientAuth,
}

impl ClientCertVerifier for LiveClientVerifier {
    fn client_auth_mandatory(&self) -> bool {
        self.client_auth == ClientAuth::Required
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        &[]
    }

    fn verify_client_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _now: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        let verified = verify(&self.identity, end_entity, intermediates, PeerUsage::Client).map(drop);
        if verified.is_err() && self.client_auth == ClientAuth::AllowFormer {
            FormerIdentity::read(&presented(end_entity, intermediates))?;
        } else {
            verified?;
        }
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_is_not_offered())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

pub(super) struct LiveServerVerifier {
    pub(super) identity: LiveIdentity,
    pub(super) expected: Expected,
}

impl ServerChainVerifier for LiveServerVerifier {
    fn verify_chain(&self, leaf: &CertificateDer<'_>, issuers: &[CertificateDer<'_>]) -> Result<(), VerifyError> {
        let verified = verify(&self.identity, leaf, issuers, PeerUsage::Server)?;
        check_expected(&verified, &self.expected)
    }
}

/// Verification of a server's chain: against the current roots or, at first contact, against a token's root digest.
pub(super) trait ServerChainVerifier: Send + Sync {
    fn verify_chain(&self, leaf: &CertificateDer<'_>, issuers: &[CertificateDer<'_>]) -> Result<(), VerifyError>;
}

/// Adapts a `ServerChainVerifier` to rustls's `ServerCertVerifier`.
pub(super) struct ServerVerifier(pub(super) Arc<dyn ServerChainVerifier>);

impl fmt::Debug for ServerVerifier {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("ServerVerifier")
    }
}

impl ServerCertVerifier for ServerVerifier {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        _server_name: &ServerName<'_>,
        _ocsp_response: &[u8],
        _now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        self.0.verify_chain(end_entity, intermediates)?;
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _message: &[u8],
        _cert: &CertificateDer<'_>,
        _signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Err(tls12_is_not_offered())
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        verify_tls13_signature(message, cert, signed, &PROVIDER.signature_verification_algorithms)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}

fn verify(
    identity: &LiveIdentity,
    leaf: &CertificateDer<'_>,
    issuers: &[CertificateDer<'_>],
    usage: PeerUsage,
) -> Result<Verified, VerifyError> {
    let trust = identity.trust().ok_or(VerifyError::NoTrust)?;
    trust.verify(&presented(leaf, issuers), usage, clock::now())
}

pub(super) fn check_expected(verified: &Verified, expected: &Expected) -> Result<(), VerifyError> {
    if expected(verified.id()) { Ok(()) } else { Err(VerifyError::Unexpected(verified.id().clone())) }
}

pub(super) fn presented<'a>(
    leaf: &'a CertificateDer<'_>,
    issuers: &'a [CertificateDer<'_>],
) -> Vec<CertificateDer<'a>> {
    std::iter::once(leaf).chain(issuers).map(|certificate| CertificateDer::from(certificate.as_ref())).collect()
}

fn tls12_is_not_offered() -> rustls::Error {
    rustls::Error::General("TLS 1.2 is not offered".to_owned())
}
