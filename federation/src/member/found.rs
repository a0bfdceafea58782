//! Founding a federation: its root, and the first gateway under it.
//!
//! The root key is either sealed to the first gateway at once and never stored in the clear, or it is offline. For an
//! offline root the gateway writes a request file, and the founding continues when the signed certificates are
//! imported.

use std::time::SystemTime;

use isthmus_identity::{INTERMEDIATE_LIFETIME, IdentityError, RootAuthority, RootCertificate, check_issued, clock};
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{NodeCertificates, NodeId, Requests};
use isthmus_model::registry::trust::{Custody, Envelopes, Root};
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use isthmus_settings::registry::GatewayName;
use serde::{Deserialize, Serialize};

use super::data_dir::{DataDir, IndirectPaths};
use super::enroll::{EnrollError, EnrolledGateway, NewGateway};
use crate::raft::lineage::BootstrapTrust;

/// The node id that the first gateway gets.
pub const FOUNDER: NodeId = 1;

/// The first gateway's pending request to an offline root: `founding.request.json`. The keys are already in the
/// directory.
#[derive(Serialize, Deserialize)]
struct RootRequest {
    /// The root's certificate, DER. Imported certificates must be signed by it.
    root: Blob,
}

/// Returns the digest of the gateway key that [`found_federation`] uses in this directory. Generates the key if there
/// is none yet.
///
/// # Errors
/// [`EnrollError`] if the key cannot be generated or stored.
pub fn founder_key(name: &GatewayName, data: &DataDir) -> Result<Digest, EnrollError> {
    Ok(NewGateway::load_or_generate(name, data)?.introduction.requests.gateway_key)
}

/// Founds a federation under a new root, whose key is sealed to this gateway.
///
/// # Errors
/// [`EnrollError`] if keys or certificates cannot be generated or stored.
pub fn found_federation(name: &GatewayName, data: &DataDir) -> Result<EnrolledGateway, EnrollError> {
    found_under(name, data, || RootAuthority::create(&name.federation, clock::now()))
}

/// Founds a federation under `root`, whose key is sealed to this gateway. An interrupted founding is finished instead,
/// under its own root.
///
/// # Errors
/// [`EnrollError`] if keys or certificates cannot be generated or stored, or the founding waits for an offline root.
pub fn found_under(
    name: &GatewayName,
    data: &DataDir,
    root: impl FnOnce() -> Result<RootAuthority, IdentityError>,
) -> Result<EnrolledGateway, EnrollError> {
    if data.founding_request().exists() {
        return Err(EnrollError::WaitsForRoot { path: data.founding_request().display().to_string() });
    }
    let newborn = NewGateway::load_or_generate(name, data)?;
    let command = match data.read_json(&data.founding_path())? {
        // Reuse the command of an interrupted attempt.
        Some(command) => command,
        None => founding_command(name, &newborn, &root()?)?,
    };
    store_founding(newborn, name, data, command)
}

/// Prepares a founding under an offline root: generates the gateway's keys, and returns the requests for the root to
/// sign.
///
/// # Errors
/// [`EnrollError`] if the keys cannot be generated or stored, or another founding was begun.
pub fn ask_root(name: &GatewayName, data: &DataDir, root: &RootCertificate) -> Result<Requests, EnrollError> {
    if data.founding_path().exists() {
        return Err(EnrollError::Begun);
    }
    let newborn = NewGateway::load_or_generate(name, data)?;
    data.write_json(&data.founding_request(), &RootRequest { root: root.der().to_vec().into() })?;
    Ok(newborn.introduction.requests)
}

/// Founds the federation with the certificates that the offline root signed. `answer` looks them up by their requests.
///
/// # Errors
/// [`EnrollError`] if no request is pending, or the root did not issue the certificates for this gateway.
pub fn found_signed(
    name: &GatewayName,
    data: &DataDir,
    answer: impl FnOnce(&Requests) -> Option<NodeCertificates>,
) -> Result<EnrolledGateway, EnrollError> {
    let asked: RootRequest = data.read_json(&data.founding_request())?.ok_or(EnrollError::NothingAsked)?;
    let now = clock::now();
    let root = RootCertificate::new(asked.root.0, &name.federation, now)?;
    let newborn = NewGateway::load_or_generate(name, data)?;
    let founder = newborn.introduction.clone();
    let certificates = answer(&founder.requests).ok_or(EnrollError::NotForThisGateway)?;
    let certificates = verify_certificates(name, &newborn, root.der(), &certificates, now)?;
    let root = Root { certificate: root.der().to_vec().into(), key: root.key(), custody: Custody::Offline };
    let command = Command::Found { federation: name.federation.clone(), root, founder, certificates, with_roles: true };
    let member = store_founding(newborn, name, data, command)?;
    data.remove(&data.founding_request())?;
    Ok(member)
}

fn gateway_id(name: &GatewayName) -> SpiffeId {
    SpiffeId::gateway(name.federation.trust_domain(&name.cluster), name.gateway.clone())
}

/// Verifies that other gateways will accept the certificates, before anything depends on them.
fn verify_certificates(
    name: &GatewayName,
    new_gateway: &NewGateway,
    root: &[u8],
    certificates: &NodeCertificates,
    now: SystemTime,
) -> Result<NodeCertificates, IdentityError> {
    check_issued(root, &name.federation, &new_gateway.introduction.requests, &gateway_id(name), certificates, now)
}

fn founding_command(
    name: &GatewayName,
    new_gateway: &NewGateway,
    authority: &RootAuthority,
) -> Result<Command, EnrollError> {
    let now = clock::now();
    let founder = new_gateway.introduction.clone();
    let certificates = authority.certify(&founder.requests, &gateway_id(name), INTERMEDIATE_LIFETIME, now)?;
    let certificates = verify_certificates(name, new_gateway, authority.certificate(), &certificates, now)?;
    let envelope = authority.seal(FOUNDER, &founder.sealing_key)?;
    let root = Root {
        certificate: authority.certificate().to_vec().into(),
        key: authority.digest(),
        custody: Custody::Sealed { envelopes: Envelopes([(FOUNDER, envelope)].into()) },
    };
    Ok(Command::Found { federation: name.federation.clone(), root, founder, certificates, with_roles: true })
}

/// Stores the founding command, and becomes the first member.
fn store_founding(
    new_gateway: NewGateway,
    name: &GatewayName,
    data: &DataDir,
    command: Command,
) -> Result<EnrolledGateway, EnrollError> {
    data.write_json(&data.founding_path(), &command)?;
    let Command::Found { root, certificates, .. } = &command else { return Err(EnrollError::NotAFounding) };
    let roots = vec![root.certificate.0.clone()];
    let mut member = new_gateway.into_member(
        name,
        data,
        FOUNDER,
        certificates,
        roots,
        (Some(IndirectPaths::NewFederation), BootstrapTrust::default()),
    )?;
    member.founding = Some(command);
    Ok(member)
}
