//! Creates or checks the next root of a rotation.
//!
//! For a new root, the gateway that gets the request creates the key, seals it to the keepers (the gateways that hold
//! the root's key), and does not store it. This gateway has to be a keeper, so that the key is never in the memory of a
//! gateway that is not one. The command line seals the key of an operator's own root, and an offline root comes without
//! its key.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::time::SystemTime;

use axum::http::StatusCode;
use isthmus_api::ca::{Keeper, Keepers, NextRoot};
use isthmus_identity::{IdentityError, OpeningKey, RootAuthority, RootCertificate};
use isthmus_model::registry::Federation;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::trust::{Custody, Envelopes, Root};
use isthmus_model::value::digest::Digest;

use crate::admin::failure::AdminError;
use crate::observe::state::GatewaySnapshot;

fn conflict(why: impl fmt::Display) -> AdminError {
    AdminError::new(StatusCode::CONFLICT, why.to_string())
}

impl GatewaySnapshot {
    fn federation(&self) -> Result<&Federation, AdminError> {
        let message = "this gateway has not received the registry yet: see `isthmus status` for the registry";
        self.registry.federation().ok_or_else(|| AdminError::new(StatusCode::SERVICE_UNAVAILABLE, message))
    }

    /// Returns the gateways to which a root's key must be sealed.
    fn keeper_gateways(&self) -> impl Iterator<Item = (&NodeId, &NodeRecord)> {
        let keepers = self.registry.keepers(&self.status.voters.iter().copied().collect());
        self.registry.members().filter(move |(id, _)| keepers.contains(id))
    }

    pub(super) fn keepers(&self) -> Result<Keepers, AdminError> {
        let federation = self.federation()?.domain.clone();
        let keeper = |(node, record): (&NodeId, &NodeRecord)| Keeper { node: *node, sealing_key: record.sealing_key };
        Ok(Keepers { federation, keepers: self.keeper_gateways().map(keeper).collect() })
    }
}

/// Whether `root` matches the request `next`.
pub(super) fn is_such(root: &Root, next: &NextRoot) -> bool {
    match next {
        NextRoot::Sealed => root.custody != Custody::Offline,
        NextRoot::Offline { certificate } => root.custody == Custody::Offline && root.certificate == *certificate,
        NextRoot::Own { certificate, .. } => root.custody != Custody::Offline && root.certificate == *certificate,
    }
}

/// Builds the requested root. Without a request, creates a sealed one, unless the current root is offline.
pub(super) fn build_root(
    snapshot: &GatewaySnapshot,
    opening_key: &OpeningKey,
    next: Option<NextRoot>,
) -> Result<Root, AdminError> {
    let present = snapshot.federation()?.trust.issuer();
    match next {
        None if present.custody == Custody::Offline => Err(conflict(
            "the root's key is with the operator, and so is the next one's: say where that is, with \
             --root offline --root-cert FILE, or --root sealed for one that the federation keeps itself",
        )),
        None | Some(NextRoot::Sealed) => generate_root(snapshot),
        Some(NextRoot::Offline { certificate }) => {
            let key = check_root_certificate(snapshot, &certificate.0)?;
            Ok(Root { certificate, key, custody: Custody::Offline })
        }
        Some(NextRoot::Own { certificate, envelopes }) => {
            let key = check_root_certificate(snapshot, &certificate.0)?;
            accept_operator_root(
                snapshot,
                opening_key,
                Root { certificate, key, custody: Custody::Sealed { envelopes } },
            )
        }
    }
}

fn check_root_certificate(snapshot: &GatewaySnapshot, certificate: &[u8]) -> Result<Digest, AdminError> {
    let domain = &snapshot.federation()?.domain;
    let checked = RootCertificate::new(certificate.to_vec(), domain, SystemTime::now());
    let root = checked.map_err(conflict)?;
    Ok(root.key())
}

fn check_is_keeper(reading: &GatewaySnapshot) -> Result<(), AdminError> {
    if reading.keeper_gateways().any(|(id, _)| *id == reading.status.node) {
        return Ok(());
    }
    Err(conflict(
        "this gateway is not a keeper of the root's key, and a new key is made only by a keeper: ask a gateway that \
         `isthmus ca show` lists as a keeper",
    ))
}

/// Creates a root, and seals its key to the keepers.
fn generate_root(reading: &GatewaySnapshot) -> Result<Root, AdminError> {
    check_is_keeper(reading)?;
    let failed = |error: IdentityError| AdminError::new(StatusCode::INTERNAL_SERVER_ERROR, error.to_string());
    let authority = RootAuthority::create(&reading.federation()?.domain, SystemTime::now()).map_err(failed)?;
    let seal = |(id, node): (&NodeId, &NodeRecord)| Ok((*id, authority.seal(*id, &node.sealing_key).map_err(failed)?));
    let envelopes = Envelopes(reading.keeper_gateways().map(seal).collect::<Result<BTreeMap<_, _>, AdminError>>()?);
    let custody = Custody::Sealed { envelopes };
    Ok(Root { certificate: authority.certificate().to_vec().into(), key: authority.digest(), custody })
}

/// Accepts an operator's own root if this gateway can unseal its key and every keeper has an envelope. Otherwise the
/// next root could be unusable.
fn accept_operator_root(reading: &GatewaySnapshot, opening_key: &OpeningKey, root: Root) -> Result<Root, AdminError> {
    check_is_keeper(reading)?;
    let Custody::Sealed { envelopes } = &root.custody else { return Ok(root) };
    let keepers: BTreeSet<NodeId> = reading.keeper_gateways().map(|(id, _)| *id).collect();
    if !envelopes.0.keys().eq(&keepers) {
        return Err(conflict("the keepers of the root's key have changed: run this again"));
    }
    let domain = &reading.federation()?.domain;
    let opened = RootAuthority::unseal(domain, &root, reading.status.node, opening_key);
    opened.map_err(|error| conflict(format_args!("the key cannot be opened by this gateway: {error}")))?;
    Ok(root)
}
