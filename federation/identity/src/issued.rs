//! Validation of the certificates that come back from the holder of the root key, before they are used.
//!
//! They reach the requesting gateway through removable media, an operator and the admin API, none of which is trusted.
//! A certificate is refused unless the root signed it for the requested keys and identity.

use std::time::SystemTime;

use isthmus_model::name::FederationDomain;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::node::{NodeCertificates, Requests};
use rustls::pki_types::CertificateDer;

use crate::certificate::{self, ValidityPeriod};
use crate::error::IdentityError;
use crate::verify::{PeerUsage, TrustBundle};

/// The AlgorithmIdentifier of ecdsa-with-SHA256, DER (RFC 5758 §3.2). P-256 keys sign with this algorithm.
const ECDSA_WITH_SHA256: &[u8] = &[0x30, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x02];
/// The same for ecdsa-with-SHA384, with which P-384 keys sign.
const ECDSA_WITH_SHA384: &[u8] = &[0x30, 0x0a, 0x06, 0x08, 0x2a, 0x86, 0x48, 0xce, 0x3d, 0x04, 0x03, 0x03];

/// Checks that the root (DER) of `federation` issued `certificates` for the `requests` of gateway `id`. Returns them
/// with `not_after` read from the certificates themselves.
///
/// # Errors
/// [`IdentityError::Certificate`] with the first check that failed.
pub fn check_issued(
    root: &[u8],
    federation: &FederationDomain,
    requests: &Requests,
    id: &SpiffeId,
    certificates: &NodeCertificates,
    now: SystemTime,
) -> Result<NodeCertificates, IdentityError> {
    let flawed = |role: &'static str| move |reason: String| IdentityError::Certificate { role, reason };
    let gateway = flawed("gateway");
    let cluster = flawed("cluster");
    let trust = TrustBundle::new(federation.clone(), vec![root.to_vec()])?;
    let chain = [CertificateDer::from(certificates.gateway.0.as_slice())];
    let verified = trust.verify(&chain, PeerUsage::Server, now).map_err(|error| gateway(error.to_string()))?;
    trust.verify(&chain, PeerUsage::Client, now).map_err(|error| gateway(error.to_string()))?;
    if verified.id() != id {
        return Err(gateway(format!("it is for {}, not for {id}", verified.id())));
    }
    if !verified.key().constant_time_eq(&requests.gateway_key) {
        return Err(gateway("it is for another key than was asked for".to_owned()));
    }
    let bad_intermediate = |reason: &str| cluster(reason.to_owned());
    let signer = certificate::parse(root).map_err(bad_intermediate)?;
    let intermediate = certificate::parse(&certificates.intermediate.0).map_err(bad_intermediate)?;
    if !certificate::key_digest(&intermediate).constant_time_eq(&requests.authority_key) {
        return Err(bad_intermediate("it is for another key than was asked for"));
    }
    let domain = certificate::signing_domain(&intermediate).map_err(bad_intermediate)?;
    if domain != id.trust_domain {
        return Err(cluster(format!("it is for {domain}, not for {}", id.trust_domain)));
    }
    let algorithm = if certificate::has_p256_key(&signer) { ECDSA_WITH_SHA256 } else { ECDSA_WITH_SHA384 };
    let plain = ends_with_signature(&certificates.intermediate.0, algorithm, &intermediate.signature_value.data);
    let signed = plain && intermediate.verify_signature(Some(signer.public_key())).is_ok();
    if !signed || intermediate.issuer().as_raw() != signer.subject().as_raw() {
        return Err(bad_intermediate("it is not signed by the federation's root"));
    }
    let window = ValidityPeriod::of(&intermediate);
    if !window.contains(now) {
        return Err(bad_intermediate("it is not valid now: check the clocks here and where it was signed"));
    }
    let root = certificate::key_digest(&signer);
    if certificates.root != root {
        return Err(bad_intermediate("it names another root as its signer"));
    }
    Ok(NodeCertificates { root, not_after: verified.not_after().min(window.not_after).into(), ..certificates.clone() })
}

/// Whether the certificate's unsigned tail (algorithm and signature) is encoded exactly as our signer writes it. Other
/// parsers are stricter about it than x509-parser, and would refuse all of the cluster's workloads.
fn ends_with_signature(der: &[u8], algorithm: &[u8], signature: &[u8]) -> bool {
    // A BIT STRING of at most 127 bytes has one length byte; then none of its bits are unused (X.690 §8.6).
    let Ok(length @ ..=0x7f) = u8::try_from(signature.len() + 1) else { return false };
    let end = [algorithm, &[0x03, length, 0], signature].concat();
    der.ends_with(&end)
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;
    use crate::fixture::{HOUR, TestFederation, federation_domain, id};
    use crate::keyring::GatewayKeys;

    const EAST: &str = "spiffe://us-east.acme.mesh/gateway/gw-1";

    struct Case {
        federation: TestFederation,
        requests: Requests,
        good: NodeCertificates,
    }

    fn requests() -> Requests {
        GatewayKeys::generate().and_then(|keys| keys.requests()).expect("made")
    }

    impl Case {
        fn new() -> Self {
            let federation = TestFederation::found();
            let requests = requests();
            let good = federation.root.certify(&requests, &id(EAST), HOUR, federation.now).expect("signed");
            Self { federation, requests, good }
        }

        fn judge(&self, certificates: &NodeCertificates, at: SystemTime) -> Result<NodeCertificates, String> {
            let root = self.federation.root.certificate();
            let judged = check_issued(root, &federation_domain(), &self.requests, &id(EAST), certificates, at);
            judged.map_err(|error| error.to_string())
        }

        #[track_caller]
        fn refuses(&self, certificates: &NodeCertificates, reason: &str) {
            let why = self.judge(certificates, self.federation.now).expect_err("it is refused");
            assert!(why.contains(reason), "{why}");
        }
    }

    #[test]
    fn issued_certificates_are_accepted_with_expiry_read_from_the_certificate() {
        let case = Case::new();
        let claimed =
            NodeCertificates { not_after: isthmus_model::value::time::UnixMillis(u64::MAX), ..case.good.clone() };
        assert_eq!(case.judge(&claimed, case.federation.now), Ok(case.good.clone()), "the file's word is not taken");
        let late = case.judge(&case.good, case.federation.now + HOUR + Duration::from_secs(2));
        assert!(late.is_err_and(|why| why.contains("not valid now")));
    }

    #[test]
    fn certificates_for_another_root_gateway_or_key_are_rejected() {
        let case = Case::new();
        let Case { federation, requests: own, good } = &case;
        let sign = |federation: &TestFederation, requests: &Requests, identity: &str| {
            federation.root.certify(requests, &id(identity), HOUR, federation.now).expect("signed")
        };
        case.refuses(&sign(&TestFederation::found(), own, EAST), "the gateway certificate cannot be used");
        case.refuses(&sign(federation, own, "spiffe://us-east.acme.mesh/gateway/gw-2"), "not for spiffe://us-east");
        case.refuses(&sign(federation, &requests(), EAST), "another key than was asked for");

        // The gateway's certificate is right, the intermediate is not.
        let with = |other: NodeCertificates| NodeCertificates { intermediate: other.intermediate, ..good.clone() };
        case.refuses(
            &with(sign(federation, &requests(), EAST)),
            "cluster certificate cannot be used: it is for another",
        );
        case.refuses(&with(sign(federation, own, "spiffe://us-west.acme.mesh/gateway/gw-1")), "it is for us-west");
        case.refuses(&with(sign(&TestFederation::found(), own, EAST)), "not signed by the federation's root");
        let swapped = NodeCertificates { gateway: good.intermediate.clone(), ..good.clone() };
        case.refuses(&swapped, "the gateway certificate cannot be used");
        let leaf = NodeCertificates { intermediate: good.gateway.clone(), ..good.clone() };
        case.refuses(&leaf, "the cluster certificate cannot be used");
        let renamed = NodeCertificates { root: own.gateway_key, ..good.clone() };
        case.refuses(&renamed, "names another root");
    }

    #[test]
    fn issued_certificate_with_a_flipped_bit_is_rejected() {
        let case = Case::new();
        for index in 0..case.good.gateway.0.len() {
            let mut spoilt = case.good.clone();
            spoilt.gateway.0[index] ^= 1;
            assert!(case.judge(&spoilt, case.federation.now).is_err(), "gateway, byte {index}");
        }
        for index in 0..case.good.intermediate.0.len() {
            let mut spoilt = case.good.clone();
            spoilt.intermediate.0[index] ^= 1;
            assert!(case.judge(&spoilt, case.federation.now).is_err(), "intermediate, byte {index}");
        }
    }
}
