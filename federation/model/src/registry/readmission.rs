//! Readmits a gateway whose certificate expired, or whose root was replaced, while it was offline.
//!
//! Such a gateway cannot write to the registry, so another gateway proposes its request. Its certificate is ignored:
//! the gateway authenticates by signing with the newest key that the registry has on record for it.

use serde::{Deserialize, Serialize};

use super::Registry;
use super::audit::AuditEvent;
use super::node::{NodeId, NodeRecord, Requests};
use super::outcome::{Outcome, Refusal};
use super::removal::{GRACE_MAX, RetiringKey};
use crate::name::ClusterName;
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// A gateway's request for new certificates. Its signature is verified before [`Registry::apply`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Readmission {
    /// The gateway.
    pub node: NodeId,
    /// The certificate requests for its new keys.
    pub requests: Requests,
    /// The digest of `public_key`.
    pub key: Digest,
    /// The gateway's current public key (SubjectPublicKeyInfo, DER).
    pub public_key: Blob,
    /// The ECDSA signature, which `public_key` verifies.
    pub signature: Blob,
}

impl Registry {
    /// The reason why the `key` of a gateway is denied, if it is.
    #[must_use]
    pub fn denial_reason(&self, node: NodeId, key: &Digest) -> Option<Refusal> {
        let cluster = self.denied.get(key)?.cluster.clone();
        Some(match self.is_member(&cluster) {
            true => Refusal::NodeUnknown { node },
            false if self.was_fenced(&cluster) => Refusal::Fenced { cluster },
            false => Refusal::NotMember { origin: cluster },
        })
    }

    /// Validates a readmission request. Returns the gateway's record, or `None` if the request is already recorded.
    ///
    /// # Errors
    /// If the gateway is not a member, or did not sign with its newest key. Checking the deny list is not enough,
    /// because it drops expired keys.
    pub fn check_readmission(&self, request: &Readmission) -> Result<Option<&NodeRecord>, Refusal> {
        let Readmission { node: id, requests, key, .. } = request;
        self.denial_reason(*id, key).map_or(Ok(()), Err)?;
        let node = self.nodes.get(id).ok_or(Refusal::NodeUnknown { node: *id })?;
        if node.has_requested(requests) {
            return Ok(None);
        }
        if node.latest().is_some_and(|latest| latest.gateway_key == *key) {
            Ok(Some(node))
        } else {
            Err(Refusal::KeyOutdated)
        }
    }

    pub(super) fn readmit(
        &mut self,
        origin: &ClusterName,
        request: &Readmission,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        let Some(NodeRecord { cluster, gateway, issued, .. }) = self.check_readmission(request)?.cloned() else {
            return Ok(Outcome::Unchanged);
        };
        self.request_certificates(&cluster, request.node, &request.requests, at)?;
        // Keep the expired intermediate keys as retiring keys: the new certificates evict them from the gateway's
        // record, but the cluster's sidecars need them for their own readmission.
        let expired =
            issued.iter().filter(|issued| issued.certificates.not_after <= at).map(|issued| issued.authority_key);
        let retiring = RetiringKey { cluster: cluster.clone(), due: at.saturating_add(GRACE_MAX), is_removed: false };
        self.retiring.extend(expired.map(|key| (key, retiring.clone())));
        self.record_audit_event(at, origin, AuditEvent::Readmitted { cluster, gateway });
        Ok(Outcome::Changed)
    }
}
