//! Proof that a renewal comes from the gateway that holds the current certificate.
//!
//! The gateway *endorses* its new keys: it signs their digests and its SPIFFE ID with its current key. The holder of an
//! offline root can then sign the renewal without trusting the registry or the gateway that delivers the request.
//!
//! The endorsement travels in the subject of the CSR for the new gateway key. All releases ignore that subject and pass
//! a CSR on unchanged, so the registry needs no new field and the gateways can be upgraded in any order. An attribute
//! of the CSR would be the usual place, but is refused (see `request`).

use std::time::SystemTime;

use data_encoding::BASE64;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::node::Requests;
use isthmus_model::value::digest::Digest;
use rcgen::{DistinguishedName, DnType};
use x509_parser::certification_request::X509CertificationRequest;
use x509_parser::prelude::FromDer;

use crate::authority::RootAuthority;
use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::key::{PrivateKey, has_signed, sha256};
use crate::verify::{PeerUsage, TrustBundle};

/// The attribute type `description` (RFC 4519 §2.5). A common name is limited to 64 characters.
const DESCRIPTION: [u64; 4] = [2, 5, 4, 13];
/// The beginning of the description. The signature follows it, in base64.
const ENDORSEMENT_PREFIX: &str = "renewal ";

/// Returns the text to sign. Its prefix distinguishes it from the handshakes and commands that the same key signs.
fn text_to_sign(id: &SpiffeId, requests: &Requests) -> String {
    format!("isthmus renewal\n{id}\n{}\n{}", requests.gateway_key, requests.authority_key)
}

/// Returns the subject with which gateway `id` endorses the keys of `requests`.
pub(crate) fn endorsing_subject(
    id: &SpiffeId,
    current_key: &PrivateKey,
    requests: &Requests,
) -> Result<DistinguishedName, IdentityError> {
    let signature = BASE64.encode(&current_key.sign(text_to_sign(id, requests).as_bytes())?);
    let mut subject = DistinguishedName::new();
    subject.push(DnType::CustomDnType(DESCRIPTION.to_vec()), format!("{ENDORSEMENT_PREFIX}{signature}"));
    Ok(subject)
}

fn endorsement_in(csr: &[u8]) -> Option<Vec<u8>> {
    let (_, request) = X509CertificationRequest::from_der(csr).ok()?;
    let attribute = request.certification_request_info.subject.iter_attributes().next()?;
    let signature = attribute.as_str().ok()?.strip_prefix(ENDORSEMENT_PREFIX)?;
    BASE64.decode(signature.as_bytes()).ok()
}

/// Whether `requests` carry an endorsement, valid or not. Those of joins carry none.
#[must_use]
pub fn has_endorsement(requests: &Requests) -> bool {
    endorsement_in(&requests.gateway.0).is_some()
}

/// A gateway's valid certificate of a given root.
#[derive(Debug)]
pub struct CertifiedGateway {
    id: SpiffeId,
    public_key: Vec<u8>,
    validity: ValidityPeriod,
}

impl CertifiedGateway {
    /// Checks that `root` signed the `certificate` (DER) for gateway `id`, and that it is valid at `now`.
    ///
    /// # Errors
    /// [`IdentityError::Certificate`] with the first check that failed.
    pub fn verify(
        root: &RootAuthority,
        id: SpiffeId,
        certificate: &[u8],
        now: SystemTime,
    ) -> Result<Self, IdentityError> {
        let flawed = |reason: String| IdentityError::Certificate { role: "gateway", reason };
        let trust = TrustBundle::new(root.federation().clone(), vec![root.certificate().to_vec()])?;
        let verified = trust.verify(&[certificate.into()], PeerUsage::Client, now);
        let verified = verified.map_err(|error| flawed(error.to_string()))?;
        if *verified.id() != id {
            return Err(flawed(format!("it is for {}, not for {id}", verified.id())));
        }

        let parsed = certificate::parse(certificate).map_err(|flaw| flawed(flaw.to_owned()))?;
        Ok(Self { id, public_key: parsed.public_key().raw.to_vec(), validity: ValidityPeriod::of(&parsed) })
    }

    /// SHA-256 of the certified key (SPKI).
    #[must_use]
    pub fn key(&self) -> Digest {
        sha256(&self.public_key)
    }

    /// The start and end of the certificate's validity.
    #[must_use]
    pub fn lifetime(&self) -> (SystemTime, SystemTime) {
        (self.validity.not_before, self.validity.not_after)
    }

    /// Whether the certified key has endorsed both keys of `requests` for this gateway.
    #[must_use]
    pub fn has_endorsed(&self, requests: &Requests) -> bool {
        let text = text_to_sign(&self.id, requests);
        endorsement_in(&requests.gateway.0)
            .is_some_and(|signature| has_signed(&self.public_key, text.as_bytes(), &signature))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{HOUR, TestFederation, id};
    use crate::keyring::GatewayKeys;

    const EAST: &str = "spiffe://us-east.acme.mesh/gateway/gw-1";
    const WEST: &str = "spiffe://us-west.acme.mesh/gateway/gw-1";

    fn certificate_for(federation: &TestFederation, key: &PrivateKey) -> Vec<u8> {
        federation.root.sign_gateway(&key.csr().expect("made"), &id(EAST), HOUR, federation.now).expect("signed")
    }

    #[test]
    fn endorsement_binds_the_current_key_the_name_and_both_new_keys() {
        let federation = TestFederation::found();
        let [current, stranger] = [(); 2].map(|()| PrivateKey::generate().expect("made"));
        let certificate = certificate_for(&federation, &current);
        let east = CertifiedGateway::verify(&federation.root, id(EAST), &certificate, federation.now).expect("valid");
        let next = GatewayKeys::generate().expect("made");

        let good = next.renewal_requests(&id(EAST), &current).expect("made");
        assert!(has_endorsement(&good) && east.has_endorsed(&good));
        federation.root.certify(&good, &id(EAST), HOUR, federation.now).expect("it is an ordinary request too");

        let plain = next.requests().expect("made");
        assert!(!has_endorsement(&plain));
        for bad in [
            plain,
            next.renewal_requests(&id(EAST), &stranger).expect("made"),
            next.renewal_requests(&id(WEST), &current).expect("made"),
            Requests { gateway_key: stranger.digest(), ..good.clone() },
            Requests { authority_key: stranger.digest(), ..good.clone() },
            Requests { gateway: vec![0x30, 0].into(), ..good.clone() },
        ] {
            assert!(!east.has_endorsed(&bad), "{bad:?}");
        }
    }

    #[test]
    fn certificate_of_another_root_name_or_time_certifies_nothing() {
        let federation = TestFederation::found();
        let certificate = certificate_for(&federation, &PrivateKey::generate().expect("made"));
        let TestFederation { root, now } = &federation;

        assert!(CertifiedGateway::verify(&TestFederation::found().root, id(EAST), &certificate, *now).is_err());
        assert!(CertifiedGateway::verify(root, id(WEST), &certificate, *now).is_err());
        assert!(CertifiedGateway::verify(root, id(EAST), &certificate, *now + 2 * HOUR).is_err());
    }
}
