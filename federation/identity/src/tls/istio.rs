//! Mutual TLS with the sidecars of Istio, by a second certificate that istiod issued.
//!
//! Istio's roots never enter a [`TrustBundle`](crate::TrustBundle), and a peer here is only a [`WorkloadName`]: every
//! Istio calls itself `cluster.local`, so its certificates say nothing about a cluster.
//!
//! They name a local workload, and only at an application's port.

use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::name::spiffe::WorkloadName;
use rcgen::SanType;
use rustls::crypto::aws_lc_rs::sign;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::{NoServerSessionStorage, WebPkiClientVerifier};
use rustls::sign::{CertifiedKey, SingleCertAndKey};
use rustls::{ClientConfig, CommonState, RootCertStore, ServerConfig, version};
use webpki::{EndEntityCert, KeyUsage};

use super::verifier::ServerChainVerifier;
use super::{PROVIDER, client_config};
use crate::certificate::{self, ValidityPeriod};
use crate::error::{IdentityError, VerifyError};
use crate::file::encode_pem;
use crate::key::PrivateKey;
use crate::term::CertificateTerm;

/// Returns a CSR for `key` in PEM. istiod takes the identity from the caller's token, but cert-manager's istio-csr also
/// requires the SPIFFE ID `name` as the only name in the CSR.
///
/// # Errors
/// [`IdentityError::Crypto`] when signing fails.
pub fn istio_csr(key: &PrivateKey, name: Option<String>) -> Result<String, IdentityError> {
    let name = name.map(TryInto::try_into).transpose().map_err(|_| IdentityError::Crypto("encoding a name"))?;
    let request = key.csr_with_sans(name.map(SanType::URI).into_iter().collect())?;
    Ok(encode_pem("CERTIFICATE REQUEST", &request).to_string())
}

/// A certificate from istiod, with its key and Istio's roots.
pub struct IstioCredentials {
    own: Arc<SingleCertAndKey>,
    window: ValidityPeriod,
    authority: Option<CertificateTerm>,
    /// Istio's trust domain: that of the own certificate.
    domain: Arc<str>,
    roots: Arc<RootCertStore>,
    server: Arc<ServerConfig>,
}

impl IstioCredentials {
    /// Reads istiod's answer to a request for `key`: in PEM, the leaf, its issuers, and last the roots.
    ///
    /// # Errors
    /// When a part is missing or unreadable, or the leaf is not for `key`.
    pub fn read(answer: &[String], key: &PrivateKey) -> Result<Self, IdentityError> {
        let flawed = |reason: &str| IdentityError::Certificate { role: "Istio", reason: reason.to_owned() };
        let read = |pem: &String| CertificateDer::pem_slice_iter(pem.as_bytes()).flatten().collect::<Vec<_>>();
        let (last, chain) = answer.split_last().ok_or_else(|| flawed("the answer is empty"))?;
        let chain: Vec<_> = chain.iter().flat_map(read).collect();
        let leaf = chain.first().ok_or_else(|| flawed("it comes without a root"))?;
        let leaf = certificate::parse(leaf).map_err(flawed)?;
        if !certificate::key_digest(&leaf).constant_time_eq(&key.digest()) {
            return Err(IdentityError::KeyMismatch);
        }
        let uris = certificate::uris(&leaf).map_err(flawed)?;
        let domain = uris.first().and_then(|uri| uri.strip_prefix("spiffe://")?.split('/').next());
        let domain = domain.ok_or_else(|| flawed("it has no SPIFFE ID"))?.into();
        let window = ValidityPeriod::of(&leaf);
        let issuers = chain.iter().skip(1).filter_map(|der| CertificateTerm::read(der));
        let authority = issuers.chain(CertificateTerm::first_to_end(last.as_bytes())).min_by_key(|one| one.not_after);
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(read(last));
        let roots = Arc::new(roots);
        let clients = WebPkiClientVerifier::builder_with_provider(roots.clone(), PROVIDER.clone()).build();
        let signer = sign::any_ecdsa_type(&key.to_rustls()).map_err(|_| IdentityError::Key)?;
        let own = Arc::new(SingleCertAndKey::from(CertifiedKey::new(chain, signer)));
        // It has no ALPN protocols, so it never chooses `istio-peer-exchange`, after which Istio sends bytes of its
        // own.
        let mut server = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&version::TLS13])
            .expect("the provider has TLS 1.3 suites")
            .with_client_cert_verifier(clients.map_err(|_| flawed("its root is unreadable"))?)
            .with_cert_resolver(own.clone());
        server.session_storage = Arc::new(NoServerSessionStorage {});
        server.send_tls13_tickets = 0;
        Ok(Self { own, window, authority, domain, roots, server: Arc::new(server) })
    }

    /// The certificate's expiry time.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.window.not_after
    }

    /// The term of the issuer or root that ends first.
    #[must_use]
    pub fn authority(&self) -> Option<&CertificateTerm> {
        self.authority.as_ref()
    }

    /// The configuration for Istio's clients. It verifies their chain; [`client`](Self::client) checks the name.
    #[must_use]
    pub fn server_config(&self) -> Arc<ServerConfig> {
        self.server.clone()
    }

    /// Returns the client of a connection that [`server_config`](Self::server_config) accepted.
    ///
    /// # Errors
    /// When it is not a workload of Istio's trust domain.
    pub fn client(&self, tls: &CommonState) -> Result<WorkloadName, VerifyError> {
        workload(tls.peer_certificates().and_then(<[_]>::first).ok_or(VerifyError::NoCertificate)?, &self.domain)
    }

    /// Returns a configuration that accepts only the workload `called` as the server.
    #[must_use]
    pub fn client_config(&self, called: WorkloadName, alpn: &[&[u8]]) -> Arc<ClientConfig> {
        let verifier = IstioServerVerifier { roots: self.roots.clone(), domain: self.domain.clone(), called };
        client_config(Arc::new(verifier), Some(self.own.clone()), alpn)
    }
}

struct IstioServerVerifier {
    roots: Arc<RootCertStore>,
    domain: Arc<str>,
    called: WorkloadName,
}

impl ServerChainVerifier for IstioServerVerifier {
    fn verify_chain(&self, leaf: &CertificateDer<'_>, issuers: &[CertificateDer<'_>]) -> Result<(), VerifyError> {
        // Istio's keys are RSA by default.
        let algorithms = PROVIDER.signature_verification_algorithms.all;
        EndEntityCert::try_from(leaf)
            .map_err(VerifyError::Chain)?
            .verify_for_usage(
                algorithms,
                &self.roots.roots,
                issuers,
                UnixTime::now(),
                KeyUsage::server_auth(),
                None,
                None,
            )
            .map_err(VerifyError::Chain)?;
        let found = workload(leaf, &self.domain)?;
        if found == self.called {
            Ok(())
        } else {
            Err(VerifyError::OtherWorkload { found, called: self.called.clone() })
        }
    }
}

/// Returns the workload that a certificate of `domain` is for.
fn workload(leaf: &CertificateDer<'_>, domain: &str) -> Result<WorkloadName, VerifyError> {
    let leaf = certificate::parse(leaf).map_err(VerifyError::Malformed)?;
    let uris = certificate::uris(&leaf).map_err(VerifyError::Malformed)?;
    let [uri] = uris[..] else { return Err(VerifyError::UriCount(uris.len())) };
    let name = || {
        let path = uri.strip_prefix("spiffe://")?.strip_prefix(domain)?.strip_prefix("/ns/")?;
        let (namespace, account) = path.split_once("/sa/")?;
        Some(WorkloadName { namespace: namespace.parse().ok()?, service_account: account.parse().ok()? })
    };
    name().ok_or_else(|| VerifyError::NoIstioWorkload { uri: uri.to_owned(), domain: domain.to_owned() })
}
