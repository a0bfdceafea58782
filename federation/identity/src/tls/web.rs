//! TLS clients for servers outside the federation, whose certificates come from other CAs and are verified by host
//! name.

use std::sync::Arc;

use isthmus_model::rules::server_tls::ServerTls;
use rustls::client::WebPkiServerVerifier;
use rustls::client::danger::{HandshakeSignatureValid, ServerCertVerified, ServerCertVerifier};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, ServerName, UnixTime};
use rustls::{ClientConfig, DigitallySignedStruct, RootCertStore, SignatureScheme};

use super::{PROVIDER, protocols};

/// The reason why an application cannot be called over TLS.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ServerTlsError {
    /// There is no trusted CA to verify its certificate against.
    #[error("no certificate authority is known for the application, which speaks TLS: see `isthmus problem list`")]
    NoRoots,
    /// The name is neither a DNS name nor an IP address.
    #[error("{0:?} is not a valid TLS server name: it must be a DNS name or an IP address")]
    Name(String),
}

/// Returns a client configuration that trusts `roots`.
#[must_use]
pub fn web_client_config(roots: impl IntoIterator<Item = CertificateDer<'static>>) -> Arc<ClientConfig> {
    let mut store = RootCertStore::empty();
    store.add_parsable_certificates(roots);
    Arc::new(builder().with_root_certificates(store).with_no_client_auth())
}

/// Returns a client configuration for an application that terminates TLS itself. `roots` are the machine's trusted
/// roots, used unless `tls` has its own.
///
/// # Errors
/// When there is no usable root, or a name in `tls` is invalid.
pub fn server_tls_config(
    tls: &ServerTls,
    roots: &[CertificateDer<'static>],
    alpn: &[&[u8]],
) -> Result<ClientConfig, ServerTlsError> {
    let mut store = RootCertStore::empty();
    let own =
        tls.roots.as_ref().map(|pem| CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect::<Vec<_>>());
    store.add_parsable_certificates(own.as_deref().unwrap_or(roots).iter().cloned());
    let verifier = WebPkiServerVerifier::builder_with_provider(Arc::new(store), PROVIDER.clone()).build();
    let names = tls.names.iter().map(|name| server_name(name)).collect::<Result<_, _>>()?;
    let verifier = AnyName { names, verifier: verifier.map_err(|_| ServerTlsError::NoRoots)? };
    let mut config = builder().dangerous().with_custom_certificate_verifier(Arc::new(verifier)).with_no_client_auth();
    config.alpn_protocols = protocols(alpn);
    Ok(config)
}

/// Returns a client configuration that accepts any server, for health checks, as the kubelet's do. No secret may be sent
/// on such a connection.
#[must_use]
pub fn unverified_web_config(alpn: &[&[u8]]) -> ClientConfig {
    let mut config =
        builder().dangerous().with_custom_certificate_verifier(Arc::new(AnyCertificate)).with_no_client_auth();
    config.alpn_protocols = protocols(alpn);
    config
}

/// Parses `host` as a TLS server name.
///
/// # Errors
/// When it is neither a DNS name nor an IP address.
pub fn server_name(host: &str) -> Result<ServerName<'static>, ServerTlsError> {
    ServerName::try_from(host.to_owned()).map_err(|_| ServerTlsError::Name(host.to_owned()))
}

fn builder() -> rustls::ConfigBuilder<ClientConfig, rustls::WantsVerifier> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone()).with_safe_default_protocol_versions();
    builder.expect("the provider has suites for each version")
}

/// A verifier that accepts a certificate for any of `names` or, if that is empty, for the requested server name.
#[derive(Debug)]
struct AnyName {
    names: Vec<ServerName<'static>>,
    verifier: Arc<WebPkiServerVerifier>,
}

impl ServerCertVerifier for AnyName {
    fn verify_server_cert(
        &self,
        end_entity: &CertificateDer<'_>,
        intermediates: &[CertificateDer<'_>],
        server_name: &ServerName<'_>,
        ocsp_response: &[u8],
        now: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        let verify = |name: &ServerName<'_>| {
            self.verifier.verify_server_cert(end_entity, intermediates, name, ocsp_response, now)
        };
        let (last, others) = match self.names.split_last() {
            Some((last, others)) => (last, others),
            None => (server_name, &[][..]),
        };
        others.iter().find_map(|name| verify(name).ok()).map_or_else(|| verify(last), Ok)
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls12_signature(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.verifier.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.verifier.supported_verify_schemes()
    }
}

/// A verifier that checks nothing, and so also accepts the X.509 version 1 certificates of old scripts.
#[derive(Debug)]
struct AnyCertificate;

impl ServerCertVerifier for AnyCertificate {
    fn verify_server_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: &ServerName<'_>,
        _: &[u8],
        _: UnixTime,
    ) -> Result<ServerCertVerified, rustls::Error> {
        Ok(ServerCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn verify_tls13_signature(
        &self,
        _: &[u8],
        _: &CertificateDer<'_>,
        _: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        Ok(HandshakeSignatureValid::assertion())
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        PROVIDER.signature_verification_algorithms.supported_schemes()
    }
}
