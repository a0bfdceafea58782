//! Pending certificate requests, and the import of certificates that an operator signed with the offline root.
//!
//! The registry does not parse certificates, so they are checked here against its root and the pending request, and a
//! bad file is refused with a reason. Importing the same certificates again changes nothing.

use std::time::SystemTime;

use axum::http::StatusCode;
use isthmus_api::ca_files::Signed;
use isthmus_api::{CaCertificates, CaIssued, CaRequests};
use isthmus_identity::check_issued;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::admission::DER_LEN_MAX;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::outcome::Outcome;
use isthmus_model::registry::trust::Trust;
use isthmus_model::value::time::UnixMillis;

use super::failure::AdminError;
use crate::observe::state::{AdminState, GatewaySnapshot, is_offline};

/// The largest import request: two certificates at the registry's size limit, in hexadecimal, and the other fields.
pub(super) const ANSWER_BYTES_MAX: usize = 4 * DER_LEN_MAX + 4096;

impl GatewaySnapshot {
    pub(super) fn ca_requests(&self) -> Result<CaRequests, AdminError> {
        let trust = self.trust()?;
        let federation = self.config.federation.clone();
        let requests = self.pending_ca_requests();
        Ok(CaRequests { federation, root: trust.issuer().key, offline: is_offline(trust), requests })
    }

    pub(super) fn member_certificates(&self) -> CaCertificates {
        CaCertificates { members: self.registry.nodes().values().filter_map(latest_certificates).collect() }
    }

    fn trust(&self) -> Result<&Trust, AdminError> {
        let message = "this gateway has not received the registry yet: see `isthmus status` for the registry";
        self.registry.trust().ok_or_else(|| AdminError::new(StatusCode::SERVICE_UNAVAILABLE, message))
    }

    /// Verifies that the root issued `signed` for a pending request, or finds that it is already imported.
    fn verify_issuance(&self, signed: &Signed) -> Result<CheckedIssuance, AdminError> {
        let refused = |message: String| AdminError::new(StatusCode::CONFLICT, message);
        let who = format!("{}/{}", signed.cluster, signed.gateway);
        let mut nodes = self.registry.nodes().iter();
        let named = nodes.find(|(_, node)| node.cluster == signed.cluster && node.gateway == signed.gateway);
        let (id, node) = named.ok_or_else(|| {
            let message = format!("{who} is not a gateway of this federation: see `isthmus csr list`");
            AdminError::new(StatusCode::NOT_FOUND, message)
        })?;
        if let Some(known) = node.issued.iter().find(|issued| issued.authority_key == signed.authority_key) {
            return Ok(CheckedIssuance::Known(issued_response(*id, node, false, known.certificates.not_after)));
        }
        let pending = node.pending.as_ref().filter(|pending| pending.requests.authority_key == signed.authority_key);
        let pending = pending.ok_or_else(|| {
            refused(format!(
                "{who} does not wait for this key, or not any more: export the requests anew and sign those"
            ))
        })?;
        let federation = &self.config.federation;
        let identity = SpiffeId::gateway(federation.trust_domain(&node.cluster), node.gateway.clone());
        let root = &self.trust()?.issuer().certificate.0;
        let now = self.now.into();
        let judged = check_issued(root, federation, &pending.requests, &identity, &signed.certificates, now);
        let certificates = judged.map_err(|error| refused(format!("{who}: {error}")))?;
        let answer = issued_response(*id, node, true, certificates.not_after);
        let command = Command::Issue { node: *id, authority_key: signed.authority_key, certificates };
        Ok(CheckedIssuance::Good(Box::new(command), answer))
    }
}

fn latest_certificates(node: &NodeRecord) -> Option<Signed> {
    let latest = node.latest()?;
    Some(Signed {
        cluster: node.cluster.clone(),
        gateway: node.gateway.clone(),
        authority_key: latest.authority_key,
        certificates: latest.certificates.clone(),
    })
}

enum CheckedIssuance {
    /// The command to propose, and the response once it is committed.
    Good(Box<Command>, CaIssued),
    /// Already imported.
    Known(CaIssued),
}

fn issued_response(node: NodeId, record: &NodeRecord, changed: bool, certificates_end: UnixMillis) -> CaIssued {
    let cluster = record.cluster.clone();
    let gateway = record.gateway.clone();
    CaIssued { node, cluster, gateway, changed, certificates_end }
}

/// Imports the certificates that the root signed for one gateway, and commits them to the registry.
pub(super) async fn import_certificates(state: &AdminState, signed: &Signed) -> Result<CaIssued, AdminError> {
    let judged = state.read(SystemTime::now().into()).verify_issuance(signed);
    match judged.inspect_err(|error| tracing::warn!(%error, "refused certificates that an operator brought"))? {
        CheckedIssuance::Known(answer) => Ok(answer),
        CheckedIssuance::Good(command, answer) => {
            let changed = state.proposals.propose(*command).await? == Outcome::Changed;
            let CaIssued { cluster, gateway, node, .. } = &answer;
            tracing::info!(%cluster, %gateway, node, "took certificates that an operator brought from the root");
            Ok(CaIssued { changed, ..answer })
        }
    }
}
