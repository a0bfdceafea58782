//! The federated root. It signs one intermediate per gateway, the gateways' own certificates, and nothing else.

use std::path::Path;
use std::time::{Duration, SystemTime};

use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::name::{FederationDomain, TrustDomain};
use isthmus_model::registry::node::{NodeCertificates, NodeId, Requests, SealingKey};
use isthmus_model::registry::takeover::{SignedTakeover, Takeover};
use isthmus_model::registry::trust::{Custody, Envelope, Root, Succession};
use isthmus_model::value::digest::Digest;
use rcgen::{BasicConstraints, GeneralSubtree, IsCa, KeyUsagePurpose, NameConstraints, SanType};
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use x509_parser::certificate::X509Certificate;
use zeroize::Zeroizing;

use super::{CLOCK_CORRECTION_MAX, ROOT_LIFETIME, RootCertificate, issuer, named, params_with_validity};
use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::file;
use crate::key::PrivateKey;
use crate::request::requested_key;
use crate::root_key::RootKey;
use crate::sealing::{OpeningKey, seal};

const KEY_FILE: &str = "root.key";
/// The program that takes the place of the key file.
const SIGNER_FILE: &str = "signer";
const CERTIFICATE_FILE: &str = "root.crt";

/// A federation's root key and its certificate.
#[derive(Debug)]
pub struct RootAuthority {
    key: RootKey,
    certificate: CertificateDer<'static>,
    federation: FederationDomain,
    window: ValidityPeriod,
}

impl RootAuthority {
    /// Founds a federation: a new key and a certificate of [`ROOT_LIFETIME`], path length 1.
    ///
    /// # Errors
    /// [`IdentityError::Crypto`] when the cryptographic library fails.
    pub fn create(federation: &FederationDomain, now: SystemTime) -> Result<Self, IdentityError> {
        Self::self_signed(federation, RootKey::Local(PrivateKey::generate()?), now)
    }

    /// Like [`create`](Self::create), for the key of the signer in `dir`. The file `public_key` has its public half.
    ///
    /// # Errors
    /// When the file cannot be read, or the signer gives no signature of that key.
    pub fn create_with_signer(
        federation: &FederationDomain,
        dir: &Path,
        public_key: &Path,
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let key = RootKey::external(&dir.join(SIGNER_FILE), &file::read_public_key(public_key)?)?;
        Self::self_signed(federation, key, now)
    }

    fn self_signed(federation: &FederationDomain, key: RootKey, now: SystemTime) -> Result<Self, IdentityError> {
        let mut params = params_with_validity(now, ROOT_LIFETIME, None)?;
        params.not_before -= CLOCK_CORRECTION_MAX;
        params.distinguished_name = named(federation.as_str(), common_name_of(federation));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(1));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let certificate = key.sign_certificate(|signer| {
            let certificate = params.self_signed(signer).map_err(|_| IdentityError::Crypto("signing"))?;
            Ok(certificate.der().to_vec())
        })?;
        Self::with_key(federation.clone(), key, certificate)
    }

    /// Uses an existing root of `federation`: one that was kept offline or sealed, or an operator's own CA. The
    /// certificate need not be self-signed: a subordinate CA is used as the trust anchor.
    ///
    /// # Errors
    /// When the certificate is not a CA that may sign intermediates, or does not match the key.
    pub fn new(federation: FederationDomain, key: PrivateKey, certificate: Vec<u8>) -> Result<Self, IdentityError> {
        Self::with_key(federation, RootKey::Local(key), certificate)
    }

    fn with_key(federation: FederationDomain, key: RootKey, certificate: Vec<u8>) -> Result<Self, IdentityError> {
        let flawed = |reason: &str| IdentityError::Certificate { role: "root", reason: reason.to_owned() };
        let certificate = CertificateDer::from(certificate);
        let window = {
            let parsed = certificate::parse(&certificate).map_err(flawed)?;
            certificate::check_root(&parsed).map_err(flawed)?;
            if !certificate::key_digest(&parsed).constant_time_eq(&key.digest()) {
                return Err(IdentityError::KeyMismatch);
            }
            ValidityPeriod::of(&parsed)
        };
        Ok(Self { key, certificate, federation, window })
    }

    /// Reads `root.crt`, and `root.key` unless the program [`signer`](crate::signer) takes its place. Every command
    /// that signs with an offline root gets it here.
    ///
    /// # Errors
    /// As [`PrivateKey::load`] and [`Self::new`], or when the signer's file is unsuitable.
    pub fn load(dir: &Path, federation: FederationDomain) -> Result<Self, IdentityError> {
        let certificate = file::read_certificate(&dir.join(CERTIFICATE_FILE))?.to_vec();
        if !Self::has_signer(dir) {
            return Self::new(federation, PrivateKey::load(&dir.join(KEY_FILE))?, certificate);
        }
        if dir.join(KEY_FILE).exists() {
            return Err(IdentityError::KeyAndSigner);
        }

        let flawed = |reason: &str| IdentityError::Certificate { role: "root", reason: reason.to_owned() };
        let public_key = certificate::parse(&certificate).map_err(flawed)?.public_key().raw.to_vec();
        Self::with_key(federation, RootKey::external(&dir.join(SIGNER_FILE), &public_key)?, certificate)
    }

    /// Loads an operator's own root or subordinate CA for a federation that is about to be founded.
    ///
    /// # Errors
    /// As [`RootCertificate::load`], [`PrivateKey::load`] and [`Self::new`].
    pub fn adopt(
        federation: FederationDomain,
        certificate: &Path,
        key: &Path,
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let certificate = RootCertificate::load(certificate, &federation, now)?;
        Self::new(federation, PrivateKey::load(key)?, certificate.der().to_vec())
    }

    /// Like [`adopt`](Self::adopt), but takes the PEM contents of the certificate and key files.
    ///
    /// # Errors
    /// As [`adopt`](Self::adopt).
    pub fn from_pem(
        federation: FederationDomain,
        certificate: &[u8],
        key: &[u8],
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let unreadable = |_| IdentityError::Certificate { role: "root", reason: "it is not valid PEM".to_owned() };
        let certificate = CertificateDer::from_pem_slice(certificate).map_err(unreadable)?;
        let certificate = RootCertificate::new(certificate.to_vec(), &federation, now)?;
        let key = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(key).map_err(|_| IdentityError::Key)?);
        Self::new(federation, PrivateKey::from_pkcs8(key.secret_pkcs8_der())?, certificate.der().to_vec())
    }

    /// Whether `dir` contains a root's key or certificate.
    #[must_use]
    pub fn is_in(dir: &Path) -> bool {
        dir.join(KEY_FILE).exists() || dir.join(CERTIFICATE_FILE).exists()
    }

    /// Whether `dir` contains a signer, or a link to one.
    #[must_use]
    pub fn has_signer(dir: &Path) -> bool {
        dir.join(SIGNER_FILE).symlink_metadata().is_ok_and(|entry| !entry.is_dir())
    }

    /// Seals the key to gateway `node`, which alone can [`unseal`](Self::unseal) it.
    ///
    /// # Errors
    /// [`IdentityError::Crypto`], or [`IdentityError::KeyNotExportable`].
    pub fn seal(&self, node: NodeId, to: &SealingKey) -> Result<Envelope, IdentityError> {
        let RootKey::Local(key) = &self.key else { return Err(IdentityError::KeyNotExportable) };
        seal(to, key.pkcs8(), context(&self.federation, &self.digest(), node).as_bytes())
    }

    /// Decrypts the key that was sealed to gateway `node`, and checks that it matches the root certificate.
    ///
    /// # Errors
    /// When there is no envelope for `node`, or it cannot be decrypted, or it holds another key.
    pub fn unseal(
        federation: &FederationDomain,
        root: &Root,
        node: NodeId,
        with: &OpeningKey,
    ) -> Result<Self, IdentityError> {
        let Custody::Sealed { envelopes } = &root.custody else { return Err(IdentityError::Envelope) };
        let envelope = envelopes.0.get(&node).ok_or(IdentityError::Envelope)?;
        let pkcs8 = with.open(envelope, context(federation, &root.key, node).as_bytes())?;
        Self::new(federation.clone(), PrivateKey::from_pkcs8(&pkcs8)?, root.certificate.0.clone())
    }

    /// Writes `root.crt`, and `root.key` (mode 0600) unless a signer has the key. Creates the directory if need be.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn save(&self, dir: &Path) -> Result<(), IdentityError> {
        file::create_dir(dir)?;
        if let RootKey::Local(key) = &self.key {
            key.save(&dir.join(KEY_FILE))?;
        }
        file::write_certificate(&dir.join(CERTIFICATE_FILE), &self.certificate)
    }

    /// The federation of this root.
    #[must_use]
    pub fn federation(&self) -> &FederationDomain {
        &self.federation
    }

    /// Whether the certificate's subject names another federation. The subject of an operator's own CA names none.
    #[must_use]
    pub fn is_made_for_another(&self) -> bool {
        let parsed = certificate::parse(&self.certificate);
        let made_for = parsed.ok().and_then(|parsed| made_for(&parsed));
        made_for.is_some_and(|made_for| made_for != self.federation)
    }

    /// The certificate's expiry time.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.window.not_after
    }

    /// Its certificate, DER.
    #[must_use]
    pub fn certificate(&self) -> &[u8] {
        &self.certificate
    }

    /// SHA-256 of the public key (SPKI). Join tokens pin this digest.
    #[must_use]
    pub fn digest(&self) -> Digest {
        self.key.digest()
    }

    /// Signs a gateway's two CSRs: its own certificate and its cluster's intermediate, both valid for at most
    /// `lifetime`.
    ///
    /// # Errors
    /// When a CSR is refused or does not match the key digest sent with it, the trust domain belongs to another
    /// federation, or the root is not valid at `now`.
    pub fn certify(
        &self,
        requests: &Requests,
        id: &SpiffeId,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<NodeCertificates, IdentityError> {
        for (csr, named) in [(&requests.gateway, requests.gateway_key), (&requests.authority, requests.authority_key)] {
            if crate::csr_key_digest(&csr.0)? != named {
                return Err(IdentityError::KeyMismatch);
            }
        }
        let gateway = self.sign_gateway(&requests.gateway.0, id, lifetime, now)?;
        let intermediate = self.sign_cluster(&requests.authority.0, &id.trust_domain, lifetime, now)?;
        let end = |der: &[u8]| certificate::parse(der).map(|parsed| ValidityPeriod::of(&parsed).not_after);
        let unreadable = |_| IdentityError::Crypto("reading a certificate");
        let not_after = end(&gateway).and_then(|one| Ok(one.min(end(&intermediate)?))).map_err(unreadable)?;
        let gateway = gateway.into();
        let intermediate = intermediate.into();
        Ok(NodeCertificates { gateway, intermediate, root: self.digest(), not_after: not_after.into() })
    }

    /// Signs a gateway's own certificate for the key in `csr`.
    ///
    /// # Errors
    /// As [`certify`](Self::certify); also when `id` is not a gateway's.
    pub fn sign_gateway(
        &self,
        csr: &[u8],
        id: &SpiffeId,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<Vec<u8>, IdentityError> {
        if !matches!(id.principal, Principal::Gateway(_)) {
            return Err(IdentityError::NotToSign { id: id.clone() });
        }
        self.check_domain(&id.trust_domain)?;
        let params = params_with_validity(now, lifetime, Some(self.window))?;
        self.key.sign_certificate(|signer| super::sign_leaf(csr, id, params, &issuer(&self.certificate, signer)?))
    }

    /// Signs a cluster's intermediate over the key in `csr`: path length 0, the trust domain as its only URI name and
    /// as the one permitted DNS subtree. There is no URI name constraint, because rustls-webpki rejects every chain
    /// that has one (RUSTSEC-2026-0098).
    ///
    /// # Errors
    /// As [`certify`](Self::certify).
    pub fn sign_cluster(
        &self,
        csr: &[u8],
        domain: &TrustDomain,
        lifetime: Duration,
        now: SystemTime,
    ) -> Result<Vec<u8>, IdentityError> {
        self.check_domain(domain)?;
        let key = requested_key(csr)?;
        let mut params = params_with_validity(now, lifetime, Some(self.window))?;
        params.distinguished_name = named(self.federation.as_str(), format!("{domain} intermediate"));
        params.is_ca = IsCa::Ca(BasicConstraints::Constrained(0));
        params.key_usages = vec![KeyUsagePurpose::KeyCertSign];
        let uri = format!("spiffe://{domain}").try_into().map_err(|_| IdentityError::Crypto("encoding a name"))?;
        params.subject_alt_names = vec![SanType::URI(uri)];
        params.name_constraints = Some(NameConstraints {
            permitted_subtrees: vec![GeneralSubtree::DnsName(domain.to_string())],
            excluded_subtrees: Vec::new(),
        });
        self.key.sign_certificate(|signer| {
            let certificate = params.signed_by(&key, &issuer(&self.certificate, signer)?);
            Ok(certificate.map_err(|_| IdentityError::Crypto("signing"))?.der().to_vec())
        })
    }

    /// Signs a takeover of the registry.
    ///
    /// # Errors
    /// [`IdentityError::KeyMismatch`] if `takeover` names another root.
    pub fn sign_takeover(&self, takeover: Takeover) -> Result<SignedTakeover, IdentityError> {
        crate::takeover::sign(&self.key, takeover)
    }

    /// Signs a statement that the root certificate `next_root` replaces this root.
    ///
    /// # Errors
    /// [`IdentityError::Crypto`].
    pub fn sign_succession(&self, next_root: &[u8]) -> Result<Succession, IdentityError> {
        crate::succession::sign_with(&self.federation, next_root, &self.certificate, &self.key)
    }

    fn check_domain(&self, domain: &TrustDomain) -> Result<(), IdentityError> {
        if domain.federation == self.federation {
            return Ok(());
        }
        let trust_domain = domain.clone();
        let federation = self.federation.clone();
        Err(IdentityError::OutsideFederation { trust_domain, federation })
    }
}

/// The federation that [`RootAuthority::create`] made a certificate for.
pub(super) fn made_for(certificate: &X509Certificate<'_>) -> Option<FederationDomain> {
    let subject = certificate.subject();
    let organization = subject.iter_organization().next()?.as_str().ok()?;
    let common_name = subject.iter_common_name().next()?.as_str().ok()?;
    let federation = organization.parse::<FederationDomain>().ok()?;
    (common_name == common_name_of(&federation)).then_some(federation)
}

fn common_name_of(federation: &FederationDomain) -> String {
    format!("{federation} root")
}

/// The associated data of an envelope, which binds it to one federation, root and gateway.
fn context(federation: &FederationDomain, root: &Digest, node: NodeId) -> String {
    format!("root of {federation}, key {root}, for gateway {node}")
}
