//! Export of this process's certificate and private key to the workload that they were issued for.
//!
//! Apart from files that only their owner can read, such as that of [`PrivateKey::save`](crate::PrivateKey::save), this
//! is the only way for a private key to leave the process. The caller is responsible for authorizing the recipient.

use std::fmt;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::name::spiffe::SpiffeId;
use zeroize::Zeroizing;

use super::LiveIdentity;
use super::credentials::Credentials;

/// A snapshot of a certificate and its matching private key, unaffected by later renewals. `Debug` does not show the
/// key.
#[derive(Clone)]
pub struct ExportedSvid(Credentials);

impl LiveIdentity {
    /// The current certificate with its private key, if there is one. Clones share the key; a copy of it is made
    /// by [`ExportedSvid::private_key`] only.
    #[must_use]
    pub fn export_svid(&self) -> Option<ExportedSvid> {
        self.state().credentials.clone().map(ExportedSvid)
    }
}

impl ExportedSvid {
    /// The certificate's SPIFFE ID.
    #[must_use]
    pub fn id(&self) -> &SpiffeId {
        &self.0.id
    }

    /// Leaf and intermediate, DER.
    pub fn chain(&self) -> impl Iterator<Item = &[u8]> {
        self.0.certified.cert.iter().map(AsRef::as_ref)
    }

    /// Returns a copy of the private key: unencrypted PKCS#8 in DER, zeroized on drop. The caller must wipe any further
    /// copies.
    #[must_use]
    pub fn private_key(&self) -> Zeroizing<Vec<u8>> {
        Zeroizing::new(self.0.key.pkcs8().to_vec())
    }

    /// The certificate's expiry time.
    #[must_use]
    pub fn not_after(&self) -> SystemTime {
        self.0.window.not_after
    }

    /// Whether both snapshots are of the same issued certificate.
    #[must_use]
    pub fn is_same_as(&self, other: &Self) -> bool {
        Arc::ptr_eq(&self.0.certified, &other.0.certified)
    }
}

impl fmt::Debug for ExportedSvid {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("ExportedSvid").field("id", &String::from(self.0.id.clone())).finish_non_exhaustive()
    }
}
