//! The leader's side of a write: its checks, and the service that accepts the writes of other gateways.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_identity::sha256;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::rules::external::is_metadata_service;
use isthmus_model::value::digest::Digest;
use isthmus_wire::peer::propose_reply::Result as ReplyResult;
use isthmus_wire::peer::{ProposeReply, ProposeRequest, registry_server};
use tonic::{Request, Response, Status};

use super::{Authorship, ProposeOutcome};
use crate::raft::clocks::Clocks;
use crate::raft::in_flight::{WriteObstacle, WritesInFlight};
use crate::raft::lineage::LineageCheck;
use crate::raft::protocol::Protocols;
use crate::raft::quota::WriteQuotas;
use crate::raft::resignations::{Resignation, Resignations};
use crate::raft::types::Raft;
use crate::raft::writer::{WriteOutcome, WriteReservation, Writer};
use crate::raft::{codec, signature};
use crate::rpc::caller;

/// Writes to the local replica, if it leads. Clones share it.
#[derive(Clone)]
pub(crate) struct Local {
    pub(crate) raft: Raft,
    pub(crate) clocks: Clocks,
    pub(crate) protocols: Protocols,
    pub(crate) quotas: WriteQuotas,
    pub(crate) writer: Writer,
    pub(crate) lineage: LineageCheck,
    pub(crate) resignations: Resignations,
    pub(crate) in_flight: WritesInFlight,
    pub(crate) return_within: Duration,
}

impl Local {
    pub(super) async fn write(
        &self,
        origin: ClusterName,
        command: Command,
        Authorship { signature, attribution }: Authorship,
        replaces_declaration: Option<Digest>,
    ) -> ProposeOutcome {
        if !self.lineage.may_participate() {
            return ProposeOutcome::Failed(self.lineage.rollback_message());
        }
        if let Err(refusal) = check_addresses(&command) {
            return ProposeOutcome::Settled(Err(refusal), 0);
        }
        let metrics = self.raft.metrics().borrow().clone();
        if !metrics.state.is_leader() {
            // A newly elected replica may not show as leader yet. Then no leader is returned, and the next attempt
            // finds it.
            return ProposeOutcome::Elsewhere(metrics.current_leader.filter(|leader| *leader != metrics.id));
        }
        let replicas = metrics.membership_config.membership();
        if let Err(why) = self.protocols.check_command(&command, metrics.id, replicas) {
            return ProposeOutcome::Failed(why.to_string());
        }
        let _turn = self.quotas.acquire_permit(&origin).await;
        if let Err(refusal) = self.quotas.check_command(&origin, &command) {
            return ProposeOutcome::Settled(Err(refusal), 0);
        }
        let at = match self.clocks.entry_timestamp(&self.raft) {
            Ok(at) => at,
            Err(why) => return ProposeOutcome::Failed(format!("the registry's leader refused the write: {why}")),
        };
        let is_urgent = self.quotas.is_urgent(&origin, &command);
        let registry = self.protocols.registry();
        // No replica verifies a signature that the registry does not require.
        let signature = signature.filter(|_| registry.requires_signatures());
        let entry = RegistryEntry { origin, at, command, signature, attribution };
        if let Some(Err(refusal)) = entry.attribution.as_ref().map(|attribution| attribution.by.check()) {
            return ProposeOutcome::Settled(Err(refusal), 0);
        }
        // Refuse a badly signed entry before appending it, so that such entries cannot fill the log.
        let signed =
            signature::verify_signature(&registry, &entry).and_then(|()| registry.check_signer_and_replay(&entry));
        if let Err(refusal) = signed
            .and_then(|()| self.check_redemption(&registry, &entry, metrics.id))
            .and_then(|()| self.check_readmission_window(&registry, &entry))
        {
            return ProposeOutcome::Settled(Err(refusal), 0);
        }
        let reservation = match &entry.command {
            Command::Declare { .. } => self.in_flight.reserve_declaration(replaces_declaration).await.map(Some),
            _ => self.reserve_removal(&registry, &entry).await,
        };
        let reservation = match reservation {
            Ok(reservation) => reservation,
            Err(WriteObstacle::DeclarationChanged) => {
                return ProposeOutcome::Settled(Err(Refusal::DeclarationChanged), 0);
            }
            Err(obstacle) => return ProposeOutcome::Failed(obstacle.to_string()),
        };
        match self.writer.write(entry, is_urgent, reservation).await {
            WriteOutcome::Settled(result, index) => ProposeOutcome::Settled(result, index),
            WriteOutcome::Elsewhere(leader) => ProposeOutcome::Elsewhere(leader),
            WriteOutcome::Unclear(why) => ProposeOutcome::Failed(why),
        }
    }

    /// Announces the removal if `entry` removes gateways. Has their votes moved first if the remaining voters would
    /// have no majority to replace them. `RemoveGateways` is not urgent, so it waits whenever it removes a voter.
    async fn reserve_removal(
        &self,
        registry: &Registry,
        entry: &RegistryEntry,
    ) -> Result<Option<WriteReservation>, WriteObstacle> {
        let Some(gone) = removed_gateways(registry, entry) else { return Ok(None) };
        let config = self.raft.metrics().borrow().membership_config.clone();
        let takes_vote = matches!(entry.command, Command::RemoveGateways { .. })
            && config.membership().voter_ids().any(|voter| gone.contains(&voter));
        let reserved = match takes_vote {
            true => Err(WriteObstacle::VotesNeeded),
            false => self.in_flight.reserve_removal(gone.clone()).await,
        };
        if matches!(reserved, Err(WriteObstacle::VotesNeeded)) {
            gone.into_iter().for_each(|id| self.resignations.record(Resignation::Departing, id));
        }
        reserved.map(Some)
    }

    /// Refuses to readmit a gateway whose certificate expired more than `return_within` ago. The leader enforces its
    /// own setting, because any member can propose a readmission.
    fn check_readmission_window(&self, registry: &Registry, entry: &RegistryEntry) -> Result<(), Refusal> {
        let Command::Readmit { request } = &entry.command else { return Ok(()) };
        let latest = registry.check_readmission(request)?.and_then(NodeRecord::latest);
        let is_late = latest.is_some_and(|latest| entry.at.since(latest.certificates.not_after) > self.return_within);
        if is_late { Err(Refusal::ReturnsTooLate) } else { Ok(()) }
    }

    /// Refuses a join with a credential unless all gateways of its cluster have been unresponsive for the credential's
    /// `silence_secs`. Only the leader, `own`, is in contact with all of them. Also refuses a name or a default role
    /// that the token does not permit, which old entries must still replay with.
    fn check_redemption(&self, registry: &Registry, entry: &RegistryEntry, own: NodeId) -> Result<(), Refusal> {
        let Command::RedeemToken { id, newcomer, .. } = &entry.command else { return Ok(()) };
        let Ok(token) = registry.token(id) else { return Ok(()) };
        let Some((cluster, _, terms)) = token.credential() else {
            registry.check_chosen_name(token, newcomer)?;
            return registry.check_former_role(token, &newcomer.cluster);
        };
        let silence = Duration::from_secs(terms.silence_secs);
        // Ignore the joining gateway itself, which is already registered if this redemption is a retry.
        let is_former =
            |node: &NodeRecord| node.cluster == *cluster && node.keys().all(|key| key != newcomer.requests.gateway_key);
        let was_heard = |(id, node): (&NodeId, &NodeRecord)| {
            is_former(node)
                && (*id == own || self.clocks.unresponsive_for(*id).min(entry.at.since(node.joined_at)) < silence)
        };
        if registry.nodes().iter().any(was_heard) {
            return Err(Refusal::ClusterAnswers { cluster: cluster.clone(), silence_secs: terms.silence_secs });
        }
        Ok(())
    }
}

/// Returns the gateways that `entry` removes from `registry`, if there are any.
fn removed_gateways(registry: &Registry, entry: &RegistryEntry) -> Option<BTreeSet<NodeId>> {
    if !matches!(
        entry.command,
        Command::Leave { .. }
            | Command::Fence { .. }
            | Command::Merge { .. }
            | Command::RemoveGateways { .. }
            | Command::RedeemToken { .. }
    ) {
        return None;
    }
    let mut after = registry.clone();
    after.apply(entry).ok()?;
    let gone: BTreeSet<NodeId> =
        registry.nodes().keys().filter(|id| !after.nodes().contains_key(*id)).copied().collect();
    (!gone.is_empty()).then_some(gone)
}

/// Refuses gateway addresses that belong to a cloud's metadata service, because every other gateway would connect
/// there. The leader checks this and not [`Registry::apply`], whose results
/// must be the same in all versions.
fn check_addresses(command: &Command) -> Result<(), Refusal> {
    let (east_west, advertised, control) = match command {
        Command::Found { founder: newcomer, .. } | Command::RedeemToken { newcomer, .. } => {
            (newcomer.east_west, &newcomer.advertised, None)
        }
        Command::UpdateNode { east_west, advertised, control, .. } => (*east_west, advertised, *control),
        _ => return Ok(()),
    };
    let mut addresses = advertised.iter().filter_map(HostPort::address).chain([east_west]).chain(control);
    match addresses.find(|address| is_metadata_service(address.ip())) {
        Some(address) => Err(Refusal::BadAddress { address }),
        None => Ok(()),
    }
}

/// The server side: accepts writes of other gateways while this one leads.
pub(crate) struct RegistryService(pub(crate) Local);

/// Refuses commands that other gateways must not propose: a founding, the leader's own commands, and the redemption of
/// a token without its secret. Every member knows the hashes of all tokens.
fn check_proposal(command: &Command, token_secret: &[u8]) -> Result<(), Status> {
    match command {
        Command::Found { .. } => Err(Status::permission_denied("a federation is founded by its own first gateway")),
        Command::RedeemToken { secret_hash, .. } if !sha256(token_secret).constant_time_eq(secret_hash) => {
            Err(Status::permission_denied("a token is redeemed with its secret"))
        }
        Command::ReleaseAddresses { .. }
        | Command::RecordRoles { .. }
        | Command::RequireSignatures
        | Command::DenyRetired
        | Command::ForgetExpiredKeys => Err(Status::permission_denied("only the registry's leader does this")),
        _ => Ok(()),
    }
}

#[tonic::async_trait]
impl registry_server::Registry for RegistryService {
    async fn propose(&self, request: Request<ProposeRequest>) -> Result<Response<ProposeReply>, Status> {
        let origin = caller::calling_gateway(&request)?.cluster().clone();
        let proof = caller::caller_state(&request);
        let ProposeRequest { command, token_secret, signature, replaces_declaration, attribution } =
            request.into_inner();
        let replaces_declaration = match <[u8; 32]>::try_from(replaces_declaration) {
            Ok(version) => Some(Digest(version)),
            Err(other) if other.is_empty() => None,
            Err(_) => return Err(Status::invalid_argument("replaces_declaration: expected 32 bytes")),
        };
        let command: Command = codec::read(&command)
            .map_err(|error| Status::failed_precondition(format!("the command, to the registry's leader: {error}")))?;
        check_proposal(&command, &token_secret)?;
        let attribution = (!attribution.is_empty()).then(|| serde_json::from_slice(&attribution)).transpose();
        let attribution = attribution.map_err(|error| Status::invalid_argument(format!("attribution: {error}")))?;
        let authorship = Authorship { signature: signature.map(signature::from_wire), attribution };
        if matches!(command, Command::Leave { .. }) {
            proof.note_departure();
        }
        let internal = |error: serde_json::Error| Status::internal(error.to_string());
        let mut index = 0;
        let result = match self.0.write(origin, command, authorship, replaces_declaration).await {
            ProposeOutcome::Settled(settled, at) => {
                index = at;
                match settled {
                    Ok(outcome) => ReplyResult::Outcome(serde_json::to_vec(&outcome).map_err(internal)?),
                    Err(refusal) => ReplyResult::Refusal(serde_json::to_vec(&refusal).map_err(internal)?),
                }
            }
            ProposeOutcome::Elsewhere(leader) => ReplyResult::NotLeader(leader.unwrap_or(0)),
            ProposeOutcome::Failed(why) => return Err(Status::unavailable(why)),
        };
        Ok(Response::new(ProposeReply { result: Some(result), index }))
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture;
    use isthmus_model::registry::token::TokenId;

    use super::*;

    #[test]
    fn cloud_metadata_addresses_are_refused_as_gateway_addresses() {
        let moved = |east_west: &str, control: &str| Command::UpdateNode {
            node: 1,
            east_west: east_west.parse().expect("valid"),
            advertised: Vec::new(),
            control: Some(control.parse().expect("valid")),
            locality: "r1".parse().expect("valid"),
        };
        check_addresses(&moved("10.0.0.5:15443", "10.0.0.5:15012")).expect("a machine's own");
        for (east_west, control) in [("168.63.129.16:80", "10.0.0.5:15012"), ("10.0.0.5:15443", "[fd00:ec2::254]:80")] {
            check_addresses(&moved(east_west, control)).expect_err("a metadata service");
        }
    }

    #[test]
    fn token_redemption_requires_the_secret_and_not_its_hash() {
        let redeem = Command::RedeemToken {
            id: TokenId::from_random([1; 8]),
            secret_hash: sha256(b"secret"),
            newcomer: fixture::introduction("us-west", "gw-1", "r1", 2),
            from: None,
        };
        assert!(check_proposal(&redeem, b"secret").is_ok());
        for guess in [&b""[..], b"guess", &sha256(b"secret").0] {
            assert_eq!(check_proposal(&redeem, guess).expect_err("refused").code(), tonic::Code::PermissionDenied);
        }
    }
}
