//! The server side of a join: redeems the token in the registry, and returns the certificates that the root signed.
//!
//! Any gateway accepts joins. The token is checked against the local registry before anything is proposed, so that a
//! guess costs no write. `Registry::apply` decides the redemption itself, so that concurrent redemptions cannot exceed
//! the token's uses. This module does not sign: a keeper of the root key answers the pending request in the registry
//! ([`crate::member::custody`]), and this side waits briefly for the result.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_identity::{csr_key_digest, sha256};
use isthmus_model::name::FederationDomain;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{Introduction, Issued, NO_ADDRESS, NodeId, NodeRecord, Requests, SealingKey};
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::registry::token::{Grant, Redemption, Token, TokenAdmission, TokenId};
use isthmus_model::registry::trust::Custody;
use isthmus_model::value::digest::Digest;
use isthmus_wire::peer::join_reply::Result as ReplyResult;
use isthmus_wire::peer::{Admission, Greeting, JoinReply, JoinRequest, Waiting, join_server};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, watch};
use tokio::time::Instant;
use tonic::{Request, Response, Status};
use zeroize::Zeroizing;

use super::data_dir::IndirectPaths;
use super::rate_limit::FailureLimiter;
use crate::raft::lineage::BootstrapTrust;
use crate::raft::propose::{LeaderChecks, ProposeError, Proposer};
use crate::raft::protocol::{self, Spoken};
use crate::raft::status::RegistryStatus;
use crate::rpc::caller;
use crate::rpc::greet::{GreetingResult, send_greeting};

/// Concurrent joins. Each costs at most one write; further ones are asked to retry.
const JOINS_AT_ONCE: usize = 8;
/// How long a token that another gateway just minted may take to arrive here.
const TOKEN_ARRIVAL: Duration = Duration::from_secs(1);
/// How long the reply waits for the root's signature, which takes a voter one write. Well below the newcomer's timeout
/// for one attempt.
pub(super) const SIGNING_TIMEOUT: Duration = Duration::from_secs(2);
/// A CSR for a P-256 key is under 300 bytes.
const CSR_LEN_MAX: usize = 4 << 10;

/// The error for a join with a valid token while the registry cannot commit.
const NO_QUORUM: &str = "the registry has no quorum, and the join waits for one. If its voters are lost, as when their cluster was \
                         rebuilt, it waits for `isthmus registry takeover` in a keeper";

/// Serves joins.
pub(crate) struct JoinService {
    federation: FederationDomain,
    proposer: Proposer,
    registry: watch::Receiver<Arc<Registry>>,
    status: watch::Receiver<RegistryStatus>,
    /// The reason why this gateway may use relays by default, if any. New gateways may inherit it.
    indirect_paths: Option<IndirectPaths>,
    join_permits: Semaphore,
    attempts: Mutex<FailureLimiter>,
}

impl JoinService {
    pub(crate) fn new(
        federation: FederationDomain,
        proposer: Proposer,
        registry: watch::Receiver<Arc<Registry>>,
        status: watch::Receiver<RegistryStatus>,
        indirect_paths: Option<IndirectPaths>,
    ) -> Self {
        let join_permits = Semaphore::new(JOINS_AT_ONCE);
        Self { federation, proposer, registry, status, indirect_paths, join_permits, attempts: Mutex::default() }
    }

    /// Validates the request and redeems its token.
    async fn admit_gateway(&self, request: JoinRequest, from: Option<IpAddr>) -> Result<Admittance, Status> {
        let token_secret = Zeroizing::new(request.token_secret.clone());
        let spoken = Spoken::from_wire(request.spoken.clone());
        let Newcomer { id, secret_hash, introduction } = Newcomer::from_request(request)?;
        let cluster = introduction.cluster.clone();
        let gateway = introduction.gateway.clone();
        // Check versions before the token is used up, or an incompatible gateway would be admitted and could not take
        // part.
        let own = format!("the gateway in {}", self.proposer.cluster);
        let newcomer = format!("{cluster}/{gateway}");
        protocol::negotiate(&Spoken::supported(), &own, &spoken, &newcomer)?;
        let registry = self.registry.borrow().clone();
        protocol::check_newcomer(&registry, &spoken, &newcomer)?;
        let requests = introduction.requests.clone();
        match self.check_token(&id, &secret_hash, &introduction, from).await {
            // An admitted gateway polls until the root has signed, which costs no write.
            Ok(Some(node)) => return Ok(Admittance::Admitted { node, requests }),
            Ok(None) => {}
            Err(refusal) => {
                // A caller with a valid secret is not guessing, so other refusals do not count for the rate limit.
                if matches!(refusal, Refusal::TokenUnknown | Refusal::TokenSecretMismatch) {
                    self.attempts.lock().record_failure(from, Instant::now());
                }
                tracing::warn!(token = %id, %cluster, ?from, %refusal, "refused a join");
                return refusal_reply(&refusal).map(Admittance::Refused);
            }
        }
        if self.status.borrow().stale_since.is_some() {
            return Err(Status::unavailable(NO_QUORUM));
        }
        let command = Command::RedeemToken { id: id.clone(), secret_hash, newcomer: introduction, from };
        let checks = LeaderChecks { token_secret: &token_secret, ..LeaderChecks::default() };
        match self.proposer.propose_checked(command, checks).await {
            Ok(Outcome::Admitted { node }) => {
                tracing::info!(token = %id, %cluster, %gateway, node, ?from, "admitted a gateway");
                Ok(Admittance::Admitted { node, requests })
            }
            Ok(other) => Err(Status::internal(format!("the registry answered a redemption with {other:?}"))),
            Err(ProposeError::Refused(refusal)) => {
                tracing::warn!(token = %id, %cluster, ?from, %refusal, "refused a join");
                refusal_reply(&refusal).map(Admittance::Refused)
            }
            Err(error @ ProposeError::NoQuorum { .. }) => Err(Status::unavailable(error.to_string())),
        }
    }

    /// Checks the token against the local registry, after waiting briefly for it to replicate. Returns the newcomer's
    /// node id if this token has already admitted it.
    async fn check_token(
        &self,
        id: &TokenId,
        secret_hash: &Digest,
        newcomer: &Introduction,
        from: Option<IpAddr>,
    ) -> Result<Option<NodeId>, Refusal> {
        let mut registry = self.registry.clone();
        let known = registry.wait_for(|registry| registry.token(id).is_ok());
        // A timeout needs no handling: the lookup below reports an unknown token.
        let _ = tokio::time::timeout(TOKEN_ARRIVAL, known).await;
        let registry = self.registry.borrow().clone();
        match registry.token(id)?.check_join(secret_hash, newcomer, from, self.proposer.local.clocks.local_time())? {
            TokenAdmission::Again(Redemption { node, .. }) if registry.nodes().contains_key(&node) => Ok(Some(node)),
            TokenAdmission::Again(_) => Ok(None),
            TokenAdmission::New => {
                registry.check_chosen_name(registry.token(id)?, newcomer)?;
                registry.check_former_role(registry.token(id)?, &newcomer.cluster)?;
                self.check_replacement(&registry, registry.token(id)?, newcomer).await.map(|()| None)
            }
        }
    }

    /// Refuses a join that would replace a running gateway, unless the token allows replacement. A join with a
    /// credential replaces all gateways of its cluster. The leader also checks that they are unresponsive, but cannot
    /// detect a running gateway whose Raft replica has stopped.
    async fn check_replacement(
        &self,
        registry: &Registry,
        token: &Token,
        newcomer: &Introduction,
    ) -> Result<(), Refusal> {
        if matches!(&token.grant, Grant::Join(invitation) if invitation.replaces) {
            return Ok(());
        }
        let cluster = newcomer.cluster.clone();
        let credential = token.credential();
        let is_replaced =
            |node: &NodeRecord| node.is_gateway(newcomer) || (credential.is_some() && node.cluster == cluster);
        let runs = async |id: NodeId, node: &NodeRecord| {
            id == self.own_id()
                || !matches!(
                    send_greeting(&self.proposer.dialer, &node.into(), Greeting::default()).await,
                    GreetingResult::NoResponse
                )
        };
        let mut asked = Vec::new();
        for (id, node) in registry.members().filter(|(_, node)| is_replaced(node)) {
            asked.push(runs(*id, node));
        }
        match credential {
            _ if !join_all(asked).await.contains(&true) => Ok(()),
            Some((.., terms)) => Err(Refusal::ClusterAnswers { cluster, silence_secs: terms.silence_secs }),
            None => Err(Refusal::NameInUse { cluster, gateway: newcomer.gateway.clone() }),
        }
    }

    fn own_id(&self) -> NodeId {
        self.proposer.local.raft.metrics().borrow().id
    }

    /// Returns why the new gateway `id` may use relays by default. `None` for an additional gateway of a cluster that
    /// is [direct only](super::data_dir::DataDir::is_direct_only).
    fn indirect_paths_of(&self, registry: &Registry, id: NodeId) -> Option<IndirectPaths> {
        let node = registry.nodes().get(&id)?;
        let is_sibling = node.cluster == self.proposer.cluster;
        let inherited = self.indirect_paths.filter(|own| is_sibling || *own == IndirectPaths::NewFederation);
        // A cluster that is direct only always has an address, and never a promised role.
        let is_new = registry.is_first_of_cluster(id)
            || node.east_west == NO_ADDRESS
            || registry.promised_role(&node.cluster).is_some();
        inherited.or(is_new.then_some(IndirectPaths::NewCluster))
    }

    /// Replies with the gateway's certificates if they are issued in time, and with `Waiting` otherwise.
    async fn reply_with_certificates(&self, id: NodeId, requests: &Requests) -> JoinReply {
        let mut registry = self.registry.clone();
        let answered = registry
            .wait_for(|registry| find_issued_certificates(registry, id, requests).is_some() || is_offline(registry));
        let _ = tokio::time::timeout(SIGNING_TIMEOUT, answered).await;
        let registry = self.registry.borrow().clone();
        let result = match find_issued_certificates(&registry, id, requests) {
            Some(issued) => ReplyResult::Admission(Admission {
                node: id,
                intermediate: issued.certificates.intermediate.0.clone(),
                certificate: issued.certificates.gateway.0.clone(),
                roots: registry.root_certificates(),
                federation: self.federation.to_string(),
                origin: serde_json::to_vec(&BootstrapTrust::from_registry(&registry)).unwrap_or_default(),
                seeds: serde_json::to_vec(&registry.seed_contacts(self.own_id())).unwrap_or_default(),
                indirect_paths: serde_json::to_vec(&self.indirect_paths_of(&registry, id)).unwrap_or_default(),
            }),
            None => ReplyResult::Waiting(Waiting { node: id, offline: is_offline(&registry) }),
        };
        JoinReply { result: Some(result) }
    }
}

/// The result of a redemption.
enum Admittance {
    Refused(JoinReply),
    Admitted { node: NodeId, requests: Requests },
}

/// Whether the root key is offline, so that an operator signs and the delay is unbounded.
fn is_offline(registry: &Registry) -> bool {
    registry.trust().is_some_and(|trust| trust.issuer().custody == Custody::Offline)
}

fn find_issued_certificates<'a>(registry: &'a Registry, id: NodeId, requests: &Requests) -> Option<&'a Issued> {
    registry.nodes().get(&id)?.issued_for(requests)
}

fn refusal_reply(refusal: &Refusal) -> Result<JoinReply, Status> {
    let refusal = serde_json::to_vec(refusal).map_err(|error| Status::internal(error.to_string()))?;
    Ok(JoinReply { result: Some(ReplyResult::Refusal(refusal)) })
}

/// A validated join request.
struct Newcomer {
    id: TokenId,
    secret_hash: Digest,
    introduction: Introduction,
}

impl Newcomer {
    fn from_request(request: JoinRequest) -> Result<Self, Status> {
        fn required_field<T, E: std::fmt::Display>(name: &str, value: Result<T, E>) -> Result<T, Status> {
            value.map_err(|error| Status::invalid_argument(format!("{name}: {error}")))
        }
        if request.gateway_request.len().max(request.authority_request.len()) > CSR_LEN_MAX {
            return Err(Status::invalid_argument(format!("a certificate request is longer than {CSR_LEN_MAX} bytes")));
        }
        let requests = Requests {
            gateway_key: required_field("gateway_request", csr_key_digest(&request.gateway_request))?,
            authority_key: required_field("authority_request", csr_key_digest(&request.authority_request))?,
            gateway: request.gateway_request.into(),
            authority: request.authority_request.into(),
        };
        let sealing_key = <[u8; 32]>::try_from(request.sealing_key).map_err(|_| "expected 32 bytes");
        Ok(Self {
            id: required_field("token_id", request.token_id.parse::<TokenId>())?,
            secret_hash: sha256(&request.token_secret),
            introduction: Introduction {
                cluster: required_field("cluster", request.cluster.parse())?,
                gateway: required_field("gateway", request.gateway.parse())?,
                locality: required_field("locality", request.locality.parse())?,
                east_west: match request.east_west.as_str() {
                    "" => NO_ADDRESS,
                    address => required_field("east_west", address.parse())?,
                },
                advertised: required_field("advertised", request.advertised.iter().map(|host| host.parse()).collect())?,
                sealing_key: SealingKey(Digest(required_field("sealing_key", sealing_key)?)),
                requests,
            },
        })
    }
}

#[tonic::async_trait]
impl join_server::Join for JoinService {
    async fn redeem(&self, request: Request<JoinRequest>) -> Result<Response<JoinReply>, Status> {
        let from = caller::source_address(&request);
        let proof = caller::caller_state(&request);
        if !self.attempts.lock().may_try(from, Instant::now()) {
            return Err(Status::resource_exhausted("too many failed joins from this address: wait a minute"));
        }
        let busy = |_| Status::resource_exhausted("too many joins at once: try again");
        let admitted = {
            let _permit = self.join_permits.try_acquire().map_err(busy)?;
            self.admit_gateway(request.into_inner(), from).await?
        };
        // The permit is released, so waiting for the signature blocks no other join.
        Ok(Response::new(match admitted {
            Admittance::Refused(reply) => reply,
            Admittance::Admitted { node, requests } => {
                proof.record_authorized();
                self.reply_with_certificates(node, &requests).await
            }
        }))
    }
}
