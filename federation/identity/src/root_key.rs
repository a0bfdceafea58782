//! The root's signing key: in this process, or behind an external signer.

use std::cell::Cell;
use std::path::Path;

use isthmus_model::value::digest::Digest;
use rcgen::{PublicKeyData, SignatureAlgorithm, SigningKey};

use crate::error::IdentityError;
use crate::key::{PrivateKey, sha256};
use crate::signer::ExternalSigner;

#[derive(Debug)]
pub(crate) enum RootKey {
    Local(PrivateKey),
    External(ExternalSigner),
}

impl RootKey {
    /// The key with which `program` signs. `public_key` is a SubjectPublicKeyInfo in DER.
    pub(crate) fn external(program: &Path, public_key: &[u8]) -> Result<Self, IdentityError> {
        let failed = |source| IdentityError::Signer { program: program.to_owned(), source };
        ExternalSigner::new(program, public_key).map(Self::External).map_err(failed)
    }

    /// The public key: SubjectPublicKeyInfo, DER.
    pub(crate) fn public(&self) -> Vec<u8> {
        self.public_key_data().subject_public_key_info()
    }

    pub(crate) fn digest(&self) -> Digest {
        sha256(&self.public())
    }

    /// Signs a message with ECDSA, in DER.
    pub(crate) fn sign(&self, message: &[u8]) -> Result<Vec<u8>, IdentityError> {
        match self {
            Self::Local(key) => key.sign(message),
            Self::External(signer) => signer
                .sign(message)
                .map_err(|source| IdentityError::Signer { program: signer.program().to_owned(), source }),
        }
    }

    /// Lets `issue` sign a certificate with this key. If the key fails, returns its error, which rcgen cannot carry.
    pub(crate) fn sign_certificate(
        &self,
        issue: impl FnOnce(&CertificateSigner<'_>) -> Result<Vec<u8>, IdentityError>,
    ) -> Result<Vec<u8>, IdentityError> {
        let signer = CertificateSigner { key: self, failure: Cell::new(None) };
        issue(&signer).map_err(|error| signer.failure.take().unwrap_or(error))
    }

    fn public_key_data(&self) -> &dyn PublicKeyData {
        match self {
            Self::Local(key) => key.material(),
            Self::External(signer) => signer.public_key(),
        }
    }
}

/// A [`RootKey`] as rcgen's signing key.
pub(crate) struct CertificateSigner<'a> {
    key: &'a RootKey,
    failure: Cell<Option<IdentityError>>,
}

impl PublicKeyData for CertificateSigner<'_> {
    fn der_bytes(&self) -> &[u8] {
        self.key.public_key_data().der_bytes()
    }

    fn algorithm(&self) -> &'static SignatureAlgorithm {
        self.key.public_key_data().algorithm()
    }
}

impl SigningKey for CertificateSigner<'_> {
    fn sign(&self, message: &[u8]) -> Result<Vec<u8>, rcgen::Error> {
        self.key.sign(message).map_err(|error| {
            self.failure.set(Some(error));
            rcgen::Error::RemoteKeyError
        })
    }
}
