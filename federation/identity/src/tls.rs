//! TLS configurations that last as long as the process, while credentials and roots are replaced.
//!
//! A [`LiveIdentity`] is a shared cell. Configurations made from it read the cell at every handshake, so renewal and
//! root rotation never rebuild a listener or a connection pool.
//!
//! TLS 1.3 only, with the post-quantum hybrid X25519MLKEM768 preferred. Host names are not verified: a client checks
//! the server's SPIFFE ID against an [`Expected`] predicate.
//!
//! Sessions are never resumed. Resumption skips the certificates of both sides: it would admit a peer whose root or
//! cluster has been removed, and would keep using a short-lived certificate long after its renewal. Connections are
//! pooled and long-lived, so little is lost.

mod credentials;
pub mod dial;
mod export;
mod former;
mod guarded;
mod ingress;
mod istio;
mod lease;
mod peer;
mod pinned;
mod public;
mod self_signed;
#[cfg(test)]
mod tests;
mod verifier;
mod web;

use std::fmt;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::SystemTime;

use isthmus_model::name::spiffe::SpiffeId;
use parking_lot::RwLock;
use rustls::client::{ResolvesClientCert, Resumption};
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::{default_provider, kx_group};
use rustls::server::NoServerSessionStorage;
use rustls::sign::CertifiedKey;
use rustls::{ClientConfig, ServerConfig, version};
use tokio::sync::watch;

pub use export::ExportedSvid;
pub use former::FormerIdentity;
pub use guarded::AbortableStream;
pub use ingress::{ClientAuthorities, IngressTls, IngressTlsOptions};
pub use istio::{IstioCredentials, istio_csr};
pub use lease::CredentialsLease;
pub use peer::TlsPeer;
pub use pinned::{pinned_client_config, unverified_client_config};
pub use public::{InlineCertificate, LoadedCertificates, PublicCertificates};
pub use self_signed::SelfSigned;
pub use web::{ServerTlsError, server_name, server_tls_config, unverified_web_config, web_client_config};

use crate::clock;
use crate::error::IdentityError;
use crate::key::PrivateKey;
use crate::verify::{PeerUsage, TrustBundle};
use credentials::{Credentials, LiveCredentials};
use verifier::{LiveClientVerifier, LiveServerVerifier, ServerChainVerifier, ServerVerifier};

/// A predicate that decides whether a verified server is the intended one.
pub type Expected = Arc<dyn Fn(&SpiffeId) -> bool + Send + Sync>;

/// A server's policy for client certificates.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ClientAuth {
    /// The handshake fails without a valid certificate.
    Required,
    /// A certificate is optional, but one that is presented must be valid.
    Optional,
    /// Like `Optional`, but also accepts a workload certificate that has expired or was issued under a replaced root.
    /// Such a client is not authenticated: it has no [`TlsPeer`], only a [`FormerIdentity`].
    AllowFormer,
    /// No certificate is requested.
    None,
}

/// aws-lc-rs with our order of key exchange groups: first the post-quantum hybrid, which protects recorded traffic from
/// later decryption, then the two widely supported groups.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| {
    Arc::new(CryptoProvider {
        kx_groups: vec![kx_group::X25519MLKEM768, kx_group::X25519, kx_group::SECP256R1],
        ..default_provider()
    })
});

/// This process's certificates and roots, replaceable at any time. Clones share one cell.
#[derive(Clone, Default)]
pub struct LiveIdentity {
    cell: Arc<RwLock<Arc<IdentityState>>>,
    /// Publishes the cell's trust bundle to tasks that wait for changes.
    trust: watch::Sender<Option<Arc<TrustBundle>>>,
}

#[derive(Clone, Default)]
struct IdentityState {
    credentials: Option<Credentials>,
    /// The number of times that the credentials were set.
    renewals: u64,
    leases: lease::CredentialsLeases,
    trust: Option<Arc<TrustBundle>>,
    /// The credentials as a server presents them: with the root, which a client at first contact checks against its
    /// token.
    server: Option<Arc<CertifiedKey>>,
    /// The gateway's credentials under the previous root, for sidecars that do not know the current one.
    former: Option<Arc<CertifiedKey>>,
}

impl LiveIdentity {
    /// An identity without credentials and roots: handshakes fail until it has them.
    #[must_use]
    pub fn new() -> Self {
        Self::default()
    }

    /// Replaces the credentials. `chain` is DER: leaf and intermediate, as
    /// [`ClusterAuthority::sign`](crate::ClusterAuthority::sign) returns them, or a gateway's leaf alone. New
    /// handshakes use them; established sessions are not affected.
    ///
    /// # Errors
    /// When the chain has another form, the leaf has no SPIFFE ID, or the key does not match. The old credentials are
    /// kept.
    pub fn set_credentials(&self, chain: Vec<Vec<u8>>, key: PrivateKey) -> Result<(), IdentityError> {
        let credentials = Credentials::read(chain, &key)?;
        self.update_state(|state| {
            state.credentials = Some(credentials);
            state.renewals += 1;
            state.leases.record_renewal();
        });
        Ok(())
    }

    /// Loads the credentials that [`save_own`](crate::GatewayCredentials::save_own) wrote before the root was replaced.
    /// Servers present them to clients that request
    /// [`former_gateway_sni`](isthmus_model::name::TrustDomain::former_gateway_sni), because they know only the
    /// previous root. A client on its first contact needs that root with them. Returns the end of their validity.
    ///
    /// # Errors
    /// When the file is missing, or is something else.
    pub fn load_former(&self, path: &Path) -> Result<SystemTime, IdentityError> {
        let mut certificates = crate::file::read_certificates(path)?.into_iter();
        let leaf = certificates.next().map(|leaf| leaf.to_vec());
        let former = Credentials::read(leaf.into_iter().collect(), &PrivateKey::load(path)?)?;
        let mut shown = CertifiedKey::clone(&former.certified);
        shown.cert.extend(certificates);
        self.update_state(|state| state.former = Some(Arc::new(shown)));
        Ok(former.window.not_after)
    }

    /// The number of times that the credentials were set. Comparing it shows whether a session was opened with the
    /// current ones.
    #[must_use]
    pub fn renewals(&self) -> u64 {
        self.state().renewals
    }

    /// Replaces the roots and the denied keys that peers are verified against. Each [`TlsPeer`] is then verified again.
    pub fn set_trust(&self, bundle: TrustBundle) {
        let bundle = Arc::new(bundle);
        self.update_state(|state| state.trust = Some(bundle.clone()));
        self.trust.send_replace(Some(bundle));
    }

    /// Subscribes to changes of the trust bundle.
    #[must_use]
    pub fn trust_changes(&self) -> watch::Receiver<Option<Arc<TrustBundle>>> {
        self.trust.subscribe()
    }

    /// This process's SPIFFE ID, if it has credentials.
    #[must_use]
    pub fn id(&self) -> Option<SpiffeId> {
        self.state().credentials.as_ref().map(|credentials| credentials.id.clone())
    }

    /// The key of the current credentials. Messages signed with it must begin with a prefix that no other protocol
    /// uses.
    #[must_use]
    pub fn key(&self) -> Option<PrivateKey> {
        self.state().credentials.as_ref().map(|own| own.key.clone())
    }

    /// Whether this process's certificate is valid under the current roots.
    #[must_use]
    pub fn is_valid(&self) -> bool {
        let state = self.state();
        let (Some(own), Some(trust)) = (&state.credentials, &state.trust) else { return false };
        trust.verify(&own.certified.cert, PeerUsage::Client, clock::now()).is_ok()
    }

    /// The start and end of the current leaf's validity.
    #[must_use]
    pub fn lifetime(&self) -> Option<(SystemTime, SystemTime)> {
        let window = self.state().credentials.as_ref()?.window;
        Some((window.not_before, window.not_after))
    }

    /// The roots that peers are verified against at present.
    #[must_use]
    pub fn trust(&self) -> Option<Arc<TrustBundle>> {
        self.state().trust.clone()
    }

    /// Returns a server configuration that presents the current leaf, intermediate and root.
    #[must_use]
    pub fn server_config(&self, client_auth: ClientAuth, alpn: &[&[u8]]) -> Arc<ServerConfig> {
        let builder = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(&[&version::TLS13])
            .expect("the provider has TLS 1.3 suites");
        let builder = match client_auth {
            ClientAuth::None => builder.with_no_client_auth(),
            ClientAuth::Required | ClientAuth::Optional | ClientAuth::AllowFormer => {
                let verifier = LiveClientVerifier { identity: self.clone(), client_auth };
                builder.with_client_cert_verifier(Arc::new(verifier))
            }
        };
        let mut config = builder.with_cert_resolver(Arc::new(LiveCredentials(self.clone())));
        config.alpn_protocols = protocols(alpn);
        config.session_storage = Arc::new(NoServerSessionStorage {});
        config.send_tls13_tickets = 0;
        Arc::new(config)
    }

    /// Returns a client configuration that presents the current leaf and intermediate, if any, and accepts a verified
    /// server that satisfies `expected`.
    #[must_use]
    pub fn client_config(&self, expected: Expected, alpn: &[&[u8]]) -> Arc<ClientConfig> {
        let verifier = Arc::new(LiveServerVerifier { identity: self.clone(), expected });
        client_config(verifier, Some(Arc::new(LiveCredentials(self.clone()))), alpn)
    }

    fn state(&self) -> Arc<IdentityState> {
        self.cell.read().clone()
    }

    fn update_state(&self, change: impl FnOnce(&mut IdentityState)) {
        let mut cell = self.cell.write();
        let mut state = IdentityState::clone(&cell);
        change(&mut state);
        state.server = state.credentials.as_ref().map(|own| own.with_root(state.trust.as_deref()));
        *cell = Arc::new(state);
    }
}

impl fmt::Debug for LiveIdentity {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("LiveIdentity").field("id", &self.id().map(String::from)).finish_non_exhaustive()
    }
}

fn client_config(
    judge: Arc<dyn ServerChainVerifier>,
    own: Option<Arc<dyn ResolvesClientCert>>,
    alpn: &[&[u8]],
) -> Arc<ClientConfig> {
    let builder = ClientConfig::builder_with_provider(PROVIDER.clone())
        .with_protocol_versions(&[&version::TLS13])
        .expect("the provider has TLS 1.3 suites")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(ServerVerifier(judge)));
    let mut config = match own {
        Some(own) => builder.with_client_cert_resolver(own),
        None => builder.with_no_client_auth(),
    };
    config.alpn_protocols = protocols(alpn);
    config.resumption = Resumption::disabled();
    Arc::new(config)
}

fn protocols(alpn: &[&[u8]]) -> Vec<Vec<u8>> {
    alpn.iter().map(|protocol| protocol.to_vec()).collect()
}
