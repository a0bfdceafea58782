//! Successions: signed statements that let a gateway which trusts an old root CA verify its replacement.

use std::collections::BTreeSet;
use std::sync::Arc;
use std::time::SystemTime;

use isthmus_model::name::{ClusterName, FederationDomain};
use isthmus_model::registry::trust::{SUCCESSIONS_MAX, Succession};
use isthmus_model::value::digest::Digest;

use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::key::{PrivateKey, has_root_signed, sha256};
use crate::root_key::RootKey;
use crate::verify::{PeerUsage, TrustBundle};

/// Returns the text to sign. Its prefix distinguishes it from certificates and handshakes. It names the federation,
/// because two federations may share a root.
fn text_to_sign(federation: &FederationDomain, root: &[u8]) -> String {
    format!("isthmus succession\n{federation}\n{}", sha256(root))
}

/// Signs a statement that `root` is the next root CA. `key` is the private key of the certificate `signer`.
///
/// # Errors
/// [`IdentityError::Crypto`].
pub fn sign(
    federation: &FederationDomain,
    root: &[u8],
    signer: &[u8],
    key: &PrivateKey,
) -> Result<Succession, IdentityError> {
    sign_with(federation, root, signer, &RootKey::Local(key.clone()))
}

pub(crate) fn sign_with(
    federation: &FederationDomain,
    root: &[u8],
    signer: &[u8],
    key: &RootKey,
) -> Result<Succession, IdentityError> {
    let signature = key.sign(text_to_sign(federation, root).as_bytes())?.into();
    Ok(Succession { root: root.to_vec().into(), signer: signer.to_vec().into(), signature })
}

/// A gateway's last known state of its federation, against which successions are verified.
pub struct SuccessionVerifier<'a> {
    /// The federation.
    pub federation: &'a FederationDomain,
    /// The clusters whose gateways may sign in place of a root.
    pub signers: BTreeSet<&'a ClusterName>,
    /// The denied keys.
    pub denied: Arc<BTreeSet<Digest>>,
    /// The time at which this state was current. Signers whose certificates had expired by then are rejected, because
    /// the deny list omits their keys.
    pub as_of: SystemTime,
}

impl SuccessionVerifier<'_> {
    /// Appends to `roots` each new root whose succession verifies against a root already in the list.
    pub fn extend_roots(&self, roots: &mut Vec<Vec<u8>>, successions: &[Succession]) {
        for succession in successions.iter().take(SUCCESSIONS_MAX) {
            if !roots.contains(&succession.root.0) && roots.iter().any(|root| self.is_signed_under(root, succession)) {
                roots.push(succession.root.0.clone());
            }
        }
    }

    fn is_signed_under(&self, old: &[u8], Succession { root, signer, signature }: &Succession) -> bool {
        let Ok(parsed) = certificate::parse(&signer.0) else { return false };
        let is_deputy = || {
            let trust =
                TrustBundle::new(self.federation.clone(), vec![old.to_vec()]).ok()?.with_denied(self.denied.clone());
            // Verify at `not_before`: the signer's certificate may have expired while this gateway was offline.
            let verified = trust
                .verify(&[signer.0.as_slice().into()], PeerUsage::Server, ValidityPeriod::of(&parsed).not_before)
                .ok()?;
            Some(verified.not_after() > self.as_of && self.signers.contains(&verified.id().trust_domain.cluster))
        };
        (signer.0 == old || is_deputy() == Some(true))
            && has_root_signed(parsed.public_key().raw, text_to_sign(self.federation, &root.0).as_bytes(), &signature.0)
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use isthmus_model::name::spiffe::SpiffeId;

    use super::*;
    use crate::RootAuthority;

    #[test]
    fn succession_must_be_signed_by_known_root_or_administrator_gateway() {
        let federation = &"acme.mesh".parse().expect("valid");
        let long_ago = SystemTime::now() - Duration::from_secs(9_999);
        let [first, second, third, foreign] =
            [(); 4].map(|()| RootAuthority::create(federation, long_ago).expect("a root"));
        let key = PrivateKey::generate().expect("a key");
        let east = "us-east".parse().expect("valid");
        let by_gateway = |root: &RootAuthority, cluster: &str| {
            let id: SpiffeId = format!("spiffe://{cluster}.acme.mesh/gateway/gw-1").parse().expect("valid");
            let expired =
                root.sign_gateway(&key.csr().expect("signed"), &id, Duration::from_secs(1), long_ago).expect("signed");
            sign(federation, third.certificate(), &expired, &key).expect("signed")
        };
        let genuine = first.sign_succession(second.certificate()).expect("signed");
        let reaches_third_at = |last: Succession, denied: Option<Digest>, as_of| {
            let mut roots = vec![first.certificate().to_vec()];
            SuccessionVerifier {
                federation,
                as_of,
                signers: [&east].into(),
                denied: Arc::new(denied.into_iter().collect()),
            }
            .extend_roots(&mut roots, &[genuine.clone(), last]);
            roots.len() == 3
        };
        let reaches_third = |last, denied| reaches_third_at(last, denied, long_ago);
        assert!(!reaches_third_at(by_gateway(&second, "us-east"), None, SystemTime::now()));
        assert!(reaches_third(by_gateway(&second, "us-east"), None));
        assert!(!reaches_third(by_gateway(&second, "us-east"), Some(key.digest())));
        assert!(
            !reaches_third(by_gateway(&second, "shop"), None) && !reaches_third(by_gateway(&foreign, "us-east"), None)
        );
        assert!(!reaches_third(foreign.sign_succession(third.certificate()).expect("signed"), None));
        assert!(!reaches_third(Succession { root: third.certificate().to_vec().into(), ..genuine.clone() }, None));
    }
}
