//! Serves gateways that have been offline: confirms their membership, and issues new certificates.
//!
//! The callers are not authenticated. The answers are public, and only a request that a member has signed costs a
//! write.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{NodeCertificates, NodeId};
use isthmus_model::registry::readmission::Readmission;
use isthmus_model::registry::trust::Trust;
use isthmus_model::value::digest::Digest;
use isthmus_wire::peer::{Inquiry, InquiryReply, SuccessionsReply, SuccessionsRequest, readmission_server};
use parking_lot::Mutex;
use tokio::time::{Instant, timeout};
use tonic::{Request, Response, Status};

use super::admission::SIGNING_TIMEOUT;
use crate::raft::propose::{ProposeError, Proposer};
use crate::raft::signature::verify_readmission;
use crate::raft::status::{QuorumAck, RegistryWatch};

/// A gateway answers membership inquiries only if its last quorum contact is at most this old: a few election timeouts.
const QUORUM_CONTACT_AGE_MAX: Duration = Duration::from_secs(15);

/// The minimum interval between readmission writes for one gateway. The writes count against this cluster's quota.
const WRITE_INTERVAL_MIN: Duration = Duration::from_secs(1);

pub(crate) struct ReadmissionService {
    pub(crate) proposer: Proposer,
    pub(crate) registry: RegistryWatch,
    pub(crate) quorum: QuorumAck,
    /// The time of the last write for each gateway that is still rate limited.
    pub(crate) last_write_at: Mutex<BTreeMap<NodeId, Instant>>,
}

impl ReadmissionService {
    fn try_reserve_write(&self, node: NodeId) -> bool {
        let mut written = self.last_write_at.lock();
        written.retain(|_, at| at.elapsed() < WRITE_INTERVAL_MIN);
        !written.contains_key(&node) && written.insert(node, Instant::now()).is_none()
    }

    /// Commits the readmission request, and returns the certificates if they are issued in time.
    async fn readmit(
        &self,
        registry: &Registry,
        request: Readmission,
    ) -> Result<Option<NodeCertificates>, ProposeError> {
        verify_readmission(&request)?;
        if registry.check_readmission(&request)?.is_some() && self.try_reserve_write(request.node) {
            self.proposer.propose(Command::Readmit { request: request.clone() }).await?;
            tracing::info!(node = request.node, "readmitted a gateway that has no valid certificate");
        }
        let issued = |registry: &Registry| {
            Some(registry.nodes().get(&request.node)?.issued_for(&request.requests)?.certificates.clone())
        };
        let _ = timeout(SIGNING_TIMEOUT, self.registry.clone().wait_for(|registry| issued(registry).is_some())).await;
        let registry = self.registry.borrow().clone();
        Ok(issued(&registry))
    }
}

#[tonic::async_trait]
impl readmission_server::Readmission for ReadmissionService {
    async fn successions(&self, _: Request<SuccessionsRequest>) -> Result<Response<SuccessionsReply>, Status> {
        let registry = self.registry.borrow().clone();
        let all = registry.trust().map(Trust::successions).unwrap_or_default();
        Ok(Response::new(SuccessionsReply { successions: serde_json::to_vec(all).unwrap_or_default() }))
    }

    async fn inquire(&self, request: Request<Inquiry>) -> Result<Response<InquiryReply>, Status> {
        let Inquiry { node, key, founded_at, readmission } = request.into_inner();
        let registry = self.registry.borrow().clone();
        if self.quorum.age().is_none_or(|age| age > QUORUM_CONTACT_AGE_MAX) {
            return Err(Status::unavailable("the contacted gateway cannot reach a quorum"));
        }
        if founded_at.is_some() && founded_at != self.proposer.local.lineage.founded_at() {
            return Err(Status::failed_precondition(
                "the contacted gateway belongs to a separately founded federation of the same name",
            ));
        }
        if registry.predates_node(node) {
            return Err(Status::failed_precondition("the contacted gateway's registry has no record of this gateway"));
        }
        let key = Digest(key.try_into().map_err(|_| Status::invalid_argument("key: expected 32 bytes"))?);
        let result = if readmission.is_empty() {
            registry.denial_reason(node, &key).map_or(Ok(None), |refusal| Err(refusal.into()))
        } else {
            let request = serde_json::from_slice(&readmission)
                .map_err(|error| Status::invalid_argument(format!("readmission: {error}")))?;
            self.readmit(&registry, request).await
        };
        let mut reply = InquiryReply { roots: registry.root_certificates(), ..InquiryReply::default() };
        match result {
            Ok(None) => {}
            Ok(Some(certificates)) => reply.certificates = serde_json::to_vec(&certificates).unwrap_or_default(),
            Err(ProposeError::Refused(refusal)) => reply.refusal = serde_json::to_vec(&refusal).unwrap_or_default(),
            Err(ProposeError::NoQuorum { last }) => return Err(Status::unavailable(last)),
        }
        Ok(Response::new(reply))
    }
}
