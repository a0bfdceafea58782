//! The two certificate authorities: [`RootAuthority`] of the federation and [`ClusterAuthority`] of a
//! cluster. Both work on data handed to them; neither reads a clock.

mod anchor;
mod cluster;
mod root;
#[cfg(test)]
mod tests;

use std::time::{Duration, SystemTime};

use aws_lc_rs::rand;
use isthmus_model::name::spiffe::SpiffeId;
use rcgen::{
    CertificateParams, DistinguishedName, DnType, ExtendedKeyUsagePurpose, IsCa, Issuer, KeyUsagePurpose, SanType,
    SerialNumber, SigningKey,
};
use rustls::pki_types::CertificateDer;

pub use anchor::{ROOT_VALIDITY_LEFT_MIN, RootCertificate};
pub use cluster::{ClusterAuthority, LiveAuthority};
pub use root::RootAuthority;

use crate::certificate::ValidityPeriod;
use crate::error::IdentityError;
use crate::request::requested_key;

/// The tolerated clock difference between two machines. Certificates are backdated by this much, and the verifier
/// extends a leaf's validity by this much at both ends. Five minutes is familiar to operators from Kerberos.
pub const CLOCK_SKEW: Duration = Duration::from_secs(5 * 60);
/// The largest backward clock correction that a new federation tolerates, enough to fix a wrong time zone. A root
/// certificate is backdated by this much, because it cannot be renewed like the certificates that it issues.
pub const CLOCK_CORRECTION_MAX: Duration = Duration::from_secs(24 * 60 * 60);

/// The lifetime of a federated root: 10 years of 365 days.
pub const ROOT_LIFETIME: Duration = Duration::from_secs(10 * 365 * 24 * 60 * 60);
/// The lifetime of a cluster's intermediate: 90 days. A cluster survives up to a quarter without the root, and a stolen
/// cluster key eventually expires.
pub const INTERMEDIATE_LIFETIME: Duration = Duration::from_secs(90 * 24 * 60 * 60);

/// Length of a random serial number in bytes. RFC 5280 §4.1.2.2 allows 20 octets; CA/B requires at least 64 random
/// bits.
const SERIAL_LEN: usize = 16;

/// Parameters that all certificates share: a fresh serial, the issuer's key identifier, and validity
/// from [`CLOCK_SKEW`] before `now` to `lifetime` after it, within the issuer's own.
fn params_with_validity(
    now: SystemTime,
    lifetime: Duration,
    issuer: Option<ValidityPeriod>,
) -> Result<CertificateParams, IdentityError> {
    let overflow = || IdentityError::AuthorityNotValid;
    let mut not_before = now.checked_sub(CLOCK_SKEW).ok_or_else(overflow)?;
    let mut not_after = match now.checked_add(lifetime) {
        Some(end) => end,
        None => issuer.map(|window| window.not_after).ok_or_else(overflow)?,
    };
    if let Some(window) = issuer {
        not_before = not_before.max(window.not_before);
        not_after = not_after.min(window.not_after);
        if not_after <= now || not_before > now {
            return Err(IdentityError::AuthorityNotValid);
        }
    }
    let mut serial = [0; SERIAL_LEN];
    rand::fill(&mut serial).map_err(|_| IdentityError::Crypto("drawing a serial number"))?;
    // Positive, and of constant length.
    serial[0] = serial[0] & 0x3f | 0x40;
    let mut params = CertificateParams::default();
    params.serial_number = Some(SerialNumber::from_slice(&serial));
    params.not_before = not_before.into();
    params.not_after = not_after.into();
    params.distinguished_name = DistinguishedName::new();
    params.use_authority_key_identifier_extension = true;
    Ok(params)
}

fn named(organization: &str, common_name: String) -> DistinguishedName {
    let mut name = DistinguishedName::new();
    name.push(DnType::OrganizationName, organization);
    name.push(DnType::CommonName, common_name);
    name
}

/// rcgen's view of an authority. Parsed for every signature, which costs less than the signature.
fn issuer<K: SigningKey>(certificate: &CertificateDer<'_>, key: K) -> Result<Issuer<'static, K>, IdentityError> {
    Issuer::from_ca_cert_der(certificate, key).map_err(|_| IdentityError::Crypto("reading the authority"))
}

/// Signs an X.509-SVID for the key in `csr`. Nothing else is taken from the CSR.
fn sign_leaf(
    csr: &[u8],
    id: &SpiffeId,
    mut params: CertificateParams,
    issuer: &Issuer<'static, impl SigningKey>,
) -> Result<Vec<u8>, IdentityError> {
    let key = requested_key(csr)?;
    params.is_ca = IsCa::ExplicitNoCa;
    params.key_usages = vec![KeyUsagePurpose::DigitalSignature];
    params.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    let uri = id.to_string().try_into().map_err(|_| IdentityError::Crypto("encoding a name"))?;
    params.subject_alt_names = vec![SanType::URI(uri)];
    let leaf = params.signed_by(&key, issuer).map_err(|_| IdentityError::Crypto("signing"))?;
    Ok(leaf.der().to_vec())
}
