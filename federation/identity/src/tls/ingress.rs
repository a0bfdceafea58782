//! TLS for clients from outside: its versions, and the check of their certificates.
//!
//! Unlike the federation, the ingress offers TLS 1.2, with the suites that rustls has: ECDHE with AES-GCM or ChaCha20.

use std::fmt::Write;
use std::sync::{Arc, LazyLock};

use data_encoding::HEXLOWER;
use isthmus_model::name::FederationDomain;
use isthmus_model::rules::ingress::ClientMode;
use rustls::client::danger::HandshakeSignatureValid;
use rustls::crypto::CryptoProvider;
use rustls::crypto::aws_lc_rs::default_provider;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, UnixTime};
use rustls::server::danger::{ClientCertVerified, ClientCertVerifier};
use rustls::server::{ClientHello, ResolvesServerCert, WebPkiClientVerifier};
use rustls::sign::CertifiedKey;
use rustls::{DigitallySignedStruct, DistinguishedName, RootCertStore, ServerConfig, SignatureScheme, version};
use x509_parser::objects::{oid_registry, oid2abbrev};
use x509_parser::prelude::{AttributeTypeAndValue, FromDer, GeneralName, X509Certificate, X509Name};

use super::{PublicCertificates, protocols};
use crate::{certificate_pem, sha256};

/// The longest description of a client's certificate that includes the certificate itself. Servers such as nginx refuse
/// a header field of 8 KiB.
const DESCRIPTION_LEN_MAX: usize = 7 * 1024;

/// With all groups for key exchange: some clients have only P-384.
static PROVIDER: LazyLock<Arc<CryptoProvider>> = LazyLock::new(|| Arc::new(default_provider()));

/// The settings of an [`IngressTls`].
#[derive(Clone, Copy, Debug, Default)]
pub struct IngressTlsOptions {
    /// Whether TLS 1.2 is refused.
    pub is_tls13_only: bool,
    /// Whether HTTP/2 and HTTP/1.1 are offered.
    pub is_http: bool,
    /// Whether a client gets a certificate even if none is valid for its SNI, or it sends none.
    pub has_default: bool,
}

/// The server side of a listener's TLS. Cheap to clone.
#[derive(Clone, Debug)]
pub struct IngressTls {
    /// The certificates that it presents.
    pub certificates: PublicCertificates,
    /// The configuration for handshakes. It has its own sessions, so a client resumes none of another listener.
    pub config: Arc<ServerConfig>,
    /// The verifier of certificates that the handshake has not checked.
    unchecked: Option<Arc<dyn ClientCertVerifier>>,
}

/// The authorities of a listener's clients.
#[derive(Debug)]
pub struct ClientAuthorities {
    verifier: Arc<dyn ClientCertVerifier>,
    mode: ClientMode,
}

impl ClientAuthorities {
    /// Reads the authorities' certificates. `None` if `pem` has no usable one.
    #[must_use]
    pub fn new(pem: &[u8], mode: ClientMode) -> Option<Self> {
        let mut roots = RootCertStore::empty();
        roots.add_parsable_certificates(CertificateDer::pem_slice_iter(pem).flatten());
        let builder = WebPkiClientVerifier::builder_with_provider(Arc::new(roots), PROVIDER.clone());
        let builder = if mode == ClientMode::Valid { builder } else { builder.allow_unauthenticated() };
        Some(Self { verifier: builder.build().ok()?, mode })
    }
}

impl IngressTls {
    /// Builds the configuration. Without `clients`, none is asked for a certificate.
    #[must_use]
    pub fn new(
        certificates: PublicCertificates,
        options: IngressTlsOptions,
        clients: Option<ClientAuthorities>,
    ) -> Self {
        let versions = [&version::TLS13, &version::TLS12];
        let builder = ServerConfig::builder_with_provider(PROVIDER.clone())
            .with_protocol_versions(if options.is_tls13_only { &versions[..1] } else { &versions })
            .expect("the provider has suites for both versions");
        let (verifier, unchecked): (Arc<dyn ClientCertVerifier>, _) = match clients {
            None => (WebPkiClientVerifier::no_client_auth(), None),
            Some(ClientAuthorities { verifier, mode: ClientMode::Any }) => {
                (Arc::new(AnyClient(verifier.clone())), Some(verifier))
            }
            Some(ClientAuthorities { verifier, .. }) => (verifier, None),
        };
        let resolver = CertificateResolver { certificates: certificates.clone(), has_default: options.has_default };
        let mut config = builder.with_client_cert_verifier(verifier).with_cert_resolver(Arc::new(resolver));
        config.alpn_protocols = protocols(if options.is_http { &[b"h2", b"http/1.1"] } else { &[] });
        Self { certificates, config: Arc::new(config), unchecked }
    }

    /// Describes the certificate of a handshake's client as an element of Envoy's `X-Forwarded-Client-Cert`, if it is
    /// valid. Identities of `federation` are left out: the owner of a listener may choose any authority.
    #[must_use]
    pub fn describe_client(&self, chain: &[CertificateDer<'_>], federation: &FederationDomain) -> Option<String> {
        let (leaf, others) = chain.split_first()?;
        if let Some(verifier) = &self.unchecked {
            verifier.verify_client_cert(leaf, others, UnixTime::now()).ok()?;
        }
        let (_, parsed) = X509Certificate::from_der(leaf).ok()?;
        let mut names = format!("Subject=\"{}\"", subject(parsed.subject()));
        let is_own = |uri: &str| uri.to_ascii_lowercase().contains(&format!(".{federation}/"));
        for name in parsed.subject_alternative_name().ok()?.into_iter().flat_map(|names| &names.value.general_names) {
            let (key, value) = match name {
                GeneralName::URI(uri) if !is_own(uri) => ("URI", uri),
                GeneralName::DNSName(name) => ("DNS", name),
                _ => continue,
            };
            let element = format!(";{key}={}", escaped(value, |byte| !b"\"\\;,= ".contains(&byte)));
            names.extend(Some(element).filter(|element| names.len() + element.len() < DESCRIPTION_LEN_MAX / 2));
        }
        let hash = HEXLOWER.encode(&sha256(leaf).0);
        let pem = certificate_pem(leaf);
        let whole = format!(
            "Hash={hash};Cert=\"{}\";{names}",
            escaped(&pem, |byte| byte.is_ascii_alphanumeric() || byte == b'-')
        );
        Some(if whole.len() <= DESCRIPTION_LEN_MAX { whole } else { format!("Hash={hash};{names}") })
    }
}

/// Writes a name with the most specific part first, as RFC 4514 does. A value cannot pass for further parts.
fn subject(name: &X509Name<'_>) -> String {
    let attribute = |one: &AttributeTypeAndValue<'_>| {
        let key =
            oid2abbrev(one.attr_type(), oid_registry()).map_or_else(|_| one.attr_type().to_id_string(), str::to_owned);
        let value = one.as_str().map_or_else(|_| format!("#{}", HEXLOWER.encode(one.as_slice())), str::to_owned);
        format!("{key}={}", escaped(&value, |byte| !b"\"\\%;,+=".contains(&byte)))
    };
    let mut parts: Vec<String> =
        name.iter().map(|part| part.iter().map(attribute).collect::<Vec<_>>().join("+")).collect();
    parts.reverse();
    parts.join(",")
}

/// Percent-encodes all but the printable ASCII that `is_plain` accepts.
fn escaped(text: &str, is_plain: impl Fn(u8) -> bool) -> String {
    text.bytes().fold(String::new(), |mut text, byte| {
        if (b' '..=b'~').contains(&byte) && is_plain(byte) {
            text.push(byte.into());
        } else {
            let _ = write!(text, "%{byte:02X}");
        }
        text
    })
}

#[derive(Debug)]
struct CertificateResolver {
    certificates: PublicCertificates,
    has_default: bool,
}

impl ResolvesServerCert for CertificateResolver {
    fn resolve(&self, hello: ClientHello<'_>) -> Option<Arc<CertifiedKey>> {
        let name = hello.server_name().unwrap_or_default().to_ascii_lowercase();
        self.certificates.choose(&name, hello.signature_schemes(), self.has_default)
    }
}

/// Asks for a certificate, and admits any. The client must still hold its key.
#[derive(Debug)]
struct AnyClient(Arc<dyn ClientCertVerifier>);

impl ClientCertVerifier for AnyClient {
    fn client_auth_mandatory(&self) -> bool {
        false
    }

    fn root_hint_subjects(&self) -> &[DistinguishedName] {
        self.0.root_hint_subjects()
    }

    fn verify_client_cert(
        &self,
        _: &CertificateDer<'_>,
        _: &[CertificateDer<'_>],
        _: UnixTime,
    ) -> Result<ClientCertVerified, rustls::Error> {
        Ok(ClientCertVerified::assertion())
    }

    fn verify_tls12_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls12_signature(message, cert, signed)
    }

    fn verify_tls13_signature(
        &self,
        message: &[u8],
        cert: &CertificateDer<'_>,
        signed: &DigitallySignedStruct,
    ) -> Result<HandshakeSignatureValid, rustls::Error> {
        self.0.verify_tls13_signature(message, cert, signed)
    }

    fn supported_verify_schemes(&self) -> Vec<SignatureScheme> {
        self.0.supported_verify_schemes()
    }
}
