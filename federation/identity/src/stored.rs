//! A sidecar's identity on disk: its private key, certificate chain and trusted roots, in one PEM file so that they
//! always match. With it, a sidecar needs no token after a restart.

use std::path::Path;

use isthmus_model::name::FederationDomain;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::token::TokenId;
use rustls::pki_types::pem::PemObject;
use rustls::pki_types::{CertificateDer, PrivatePkcs8KeyDer};
use zeroize::Zeroizing;

use crate::certificate;
use crate::error::IdentityError;
use crate::file::{self, Secrecy};
use crate::key::PrivateKey;
use crate::tls::LiveIdentity;
use crate::verify::TrustBundle;

/// Leaf and intermediate.
const CHAIN_LEN: usize = 2;

/// An identity as it was read from disk.
#[derive(Debug)]
pub struct StoredIdentity {
    /// The SPIFFE ID in the certificate.
    pub id: SpiffeId,
    /// The token that authorized the workload's certificate.
    pub voucher: Option<TokenId>,
    key: PrivateKey,
    chain: Vec<Vec<u8>>,
    roots: Vec<Vec<u8>>,
}

impl StoredIdentity {
    /// Reads the file. Returns `None` if it does not exist.
    ///
    /// # Errors
    /// When it cannot be read, is accessible to group or others, or was not written by [`LiveIdentity::save`].
    pub fn load(path: &Path) -> Result<Option<Self>, IdentityError> {
        if !path.exists() {
            return Ok(None);
        }
        let pem = file::read_pem(path, Secrecy::Owner)?;
        let content =
            || IdentityError::FileContent { path: path.to_owned(), expected: "a sidecar's key and certificates" };
        let key = Zeroizing::new(PrivatePkcs8KeyDer::from_pem_slice(&pem).map_err(|_| content())?);
        let key = PrivateKey::from_pkcs8(key.secret_pkcs8_der()).map_err(|_| content())?;
        let certificates = CertificateDer::pem_slice_iter(&pem).map(|der| der.map(|der| der.to_vec()));
        let mut chain: Vec<Vec<u8>> = certificates.collect::<Result<_, _>>().map_err(|_| content())?;
        if chain.len() <= CHAIN_LEN {
            return Err(content());
        }
        let roots = chain.split_off(CHAIN_LEN);
        let leaf = certificate::parse(&chain[0]).map_err(|_| content())?;
        let id = certificate::spiffe_id(&leaf).map_err(|_| content())?;
        let voucher = certificate::voucher(&leaf);
        Ok(Some(Self { id, voucher, key, chain, roots }))
    }
}

impl LiveIdentity {
    /// Writes the credentials and roots to `path`, with mode 0600. Does nothing while either is missing.
    ///
    /// # Errors
    /// When a file operation fails.
    pub fn save(&self, path: &Path) -> Result<(), IdentityError> {
        let (Some(own), Some(trust)) = (self.export_svid(), self.trust()) else { return Ok(()) };
        file::create_dir(path.parent().unwrap_or(Path::new(".")))?;
        let key = own.private_key();
        let sections = [("PRIVATE KEY", &key[..])].into_iter();
        let certificates = own.chain().chain(trust.roots()).map(|der| ("CERTIFICATE", der));
        file::write_sections(path, sections.chain(certificates), Secrecy::Owner)
    }

    /// Uses a stored identity. Its certificate may have expired.
    ///
    /// # Errors
    /// When the parts do not belong together.
    pub fn restore(&self, stored: StoredIdentity, federation: FederationDomain) -> Result<(), IdentityError> {
        let trust = TrustBundle::new(federation, stored.roots)?;
        self.set_credentials(stored.chain, stored.key)?;
        self.set_trust(trust);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::os::unix::fs::PermissionsExt;

    use super::*;
    use crate::fixture::{TestFederation, federation_domain};

    #[test]
    fn a_stored_identity_can_be_restored_and_only_its_owner_can_read_it() {
        let dir = tempfile::tempdir().expect("a directory");
        let federation = TestFederation::found();
        let path = dir.path().join("identity.pem");
        assert!(StoredIdentity::load(&path).expect("readable").is_none());
        let live = federation.live("spiffe://us-east.acme.mesh/ns/shop/sa/reviews");
        live.save(&path).expect("written");
        let stored = StoredIdentity::load(&path).expect("readable").expect("there");
        assert_eq!((Some(&stored.id), &stored.voucher), (live.id().as_ref(), &None));
        let again = LiveIdentity::new();
        again.restore(stored, federation_domain()).expect("fits");
        assert_eq!(again.lifetime(), live.lifetime());
        assert!(again.trust().expect("roots").roots().eq(live.trust().expect("roots").roots()));
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o644)).expect("changed");
        assert!(matches!(StoredIdentity::load(&path), Err(IdentityError::KeyPermissions { .. })));
        std::fs::write(&path, "-----BEGIN PRIVATE KEY-----").expect("written");
        std::fs::set_permissions(&path, std::fs::Permissions::from_mode(0o600)).expect("changed");
        assert!(matches!(StoredIdentity::load(&path), Err(IdentityError::FileContent { .. })));
    }
}
