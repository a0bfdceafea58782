//! Writing to the registry: to the local replica when it leads, through the leader otherwise.
//!
//! An attempt with an unknown outcome (a lost connection, a new leader) is retried. That is safe because every
//! [`Command`] is idempotent.
//!
//! A caller reads its own confirmed writes from the local replica, unless that replica is cut off from the leader.

mod leader;

use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::registry::attribution::{Attribution, SignedAttribution};
use isthmus_model::registry::command::{Command, Signature};
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::value::digest::Digest;
use isthmus_wire::peer::propose_reply::Result as ReplyResult;
use isthmus_wire::peer::registry_client::RegistryClient;
use isthmus_wire::peer::{ProposeReply, ProposeRequest};
pub(crate) use leader::{Local, RegistryService};
use tokio::time::Instant;
use tonic::{Request, Response, Status};

use super::signature::{self, Signer};
use crate::rpc::dial::Dialer;

/// How long a write may look for a leader and a quorum. Longer than two elections on a slow WAN.
pub const PROPOSE_TIMEOUT: Duration = Duration::from_secs(10);
/// Pause between attempts: a fraction of an election.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
/// The timeout for forwarding one attempt to the leader. Network round trips are added to it.
const FORWARD_TIMEOUT: Duration = Duration::from_secs(3);
/// How long the local replica may take to apply a forwarded write. The write's response waits for that, so that a list
/// after a create shows the new item.
const CATCH_UP_MAX: Duration = Duration::from_secs(2);

/// The reason that a write failed, or has an unknown outcome.
#[derive(Debug, thiserror::Error)]
pub enum ProposeError {
    /// The registry refused it. Nothing changed.
    #[error(transparent)]
    Refused(#[from] Refusal),
    /// No quorum answered in time. The write may still happen; repeating it is safe.
    #[error(
        "the registry did not confirm the write within {} s ({last}): check with `isthmus status` whether a majority of gateways is up",
        PROPOSE_TIMEOUT.as_secs()
    )]
    NoQuorum {
        /// The error of the last attempt.
        last: String,
    },
}

/// Proposes commands on behalf of the local cluster.
#[derive(Clone)]
pub(crate) struct Proposer {
    pub(crate) cluster: ClusterName,
    pub(crate) signer: Signer,
    pub(crate) local: Local,
    pub(crate) dialer: Dialer,
}

/// The parts of a proposal that only the leader checks. They do not change the effect of the command.
#[derive(Clone, Copy, Default)]
pub(crate) struct LeaderChecks<'a> {
    /// For a redemption: the token's secret.
    pub(crate) token_secret: &'a [u8],
    /// For a declaration: the [version](super::in_flight::declaration_version) that must still be in force.
    pub(crate) replaces_declaration: Option<Digest>,
    /// For a user's command: that user, for the audit log.
    pub(crate) attribution: Option<&'a Attribution>,
}

/// The proofs of who has proposed a command.
#[derive(Clone)]
struct Authorship {
    signature: Option<Signature>,
    attribution: Option<Box<SignedAttribution>>,
}

/// The result of one attempt.
enum ProposeOutcome {
    /// The outcome, and the index of the entry that produced it.
    Settled(Result<Outcome, Refusal>, u64),
    /// This replica is not the leader. Contains the leader's id, if it is known.
    Elsewhere(Option<NodeId>),
    Failed(String),
}

impl Proposer {
    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.propose_checked(command, LeaderChecks::default()).await
    }

    /// Proposes a command that the leader writes only if it passes `checks`.
    pub(crate) async fn propose_checked(
        &self,
        command: Command,
        checks: LeaderChecks<'_>,
    ) -> Result<Outcome, ProposeError> {
        let deadline = Instant::now() + PROPOSE_TIMEOUT;
        let mut last = "no leader is known".to_owned();
        loop {
            let attempt = tokio::time::timeout_at(deadline, self.try_propose(&command, checks)).await;
            match attempt {
                // The local replica was behind, or many writes have overtaken this one. The next attempt has a new
                // signature.
                Ok(ProposeOutcome::Settled(Err(refusal @ Refusal::NotSigned { .. }), _)) => last = refusal.to_string(),
                Ok(ProposeOutcome::Settled(result, _)) => return Ok(result?),
                Ok(ProposeOutcome::Elsewhere(_)) => {}
                Ok(ProposeOutcome::Failed(why)) => last = why,
                Err(_) => return Err(ProposeError::NoQuorum { last }),
            }
            if Instant::now() + RETRY_PAUSE >= deadline {
                return Err(ProposeError::NoQuorum { last });
            }
            tokio::time::sleep(RETRY_PAUSE).await;
        }
    }

    /// Makes one attempt. `None` if it is unknown whether the write was or will be committed: even a redirected attempt
    /// may have appended an entry.
    #[cfg(feature = "simulation")]
    pub(crate) async fn try_once(&self, command: &Command) -> Option<Result<Outcome, Refusal>> {
        match self.try_propose(command, LeaderChecks::default()).await {
            ProposeOutcome::Settled(result, _) => Some(result),
            ProposeOutcome::Elsewhere(_) | ProposeOutcome::Failed(_) => None,
        }
    }

    /// Commits an entry without effect, and returns whether the local replica has applied it.
    pub(crate) async fn read_barrier(&self) -> bool {
        // This command serves as a no-op that leaders of all versions understand: it changes nothing for an
        // administrator, and is refused for other clusters.
        let command = Command::SetAdministrator { cluster: self.cluster.clone(), administrator: true };
        let attempt = tokio::time::timeout(PROPOSE_TIMEOUT, self.try_propose(&command, LeaderChecks::default())).await;
        matches!(attempt, Ok(ProposeOutcome::Settled(_, index @ 1..)) if self.wait_until_applied(index).await)
    }

    async fn try_propose(&self, command: &Command, checks: LeaderChecks<'_>) -> ProposeOutcome {
        let signature = self.signer.sign(command);
        let attribution = checks.attribution.map(|by| Box::new(self.signer.sign_attribution(by, signature.as_ref())));
        let authorship = Authorship { signature, attribution };
        match self
            .local
            .write(self.cluster.clone(), command.clone(), authorship.clone(), checks.replaces_declaration)
            .await
        {
            ProposeOutcome::Elsewhere(Some(leader)) => {
                let attempt = self.forward(leader, command, authorship, checks).await;
                if let ProposeOutcome::Settled(_, index) = &attempt {
                    self.wait_until_applied(*index).await;
                }
                attempt
            }
            other => other,
        }
    }

    /// Waits for the local replica to apply the entry at `index`. A timeout is not an error, because the entry is
    /// committed.
    async fn wait_until_applied(&self, index: u64) -> bool {
        let applied =
            self.local.raft.wait(Some(CATCH_UP_MAX)).applied_index_at_least(Some(index), "the own write").await;
        applied
            .inspect_err(|error| tracing::debug!(index, %error, "a committed write is not applied locally yet"))
            .is_ok()
    }

    async fn forward(
        &self,
        leader: NodeId,
        command: &Command,
        Authorship { signature, attribution }: Authorship,
        checks: LeaderChecks<'_>,
    ) -> ProposeOutcome {
        let metrics = self.local.raft.metrics();
        let peer = metrics.borrow().membership_config.membership().get_node(&leader).and_then(|peer| peer.0.clone());
        let Some(peer) = peer else { return ProposeOutcome::Elsewhere(None) };
        let command = match serde_json::to_vec(command) {
            Ok(command) => command,
            Err(error) => return ProposeOutcome::Failed(error.to_string()),
        };
        let attribution = match attribution.as_ref().map(serde_json::to_vec).transpose() {
            Ok(attribution) => attribution.unwrap_or_default(),
            Err(error) => return ProposeOutcome::Failed(error.to_string()),
        };
        let signature = signature.map(signature::to_wire);
        let token_secret = checks.token_secret.to_vec();
        let replaces_declaration = checks.replaces_declaration.map(|version| version.0.to_vec()).unwrap_or_default();
        let mut request =
            Request::new(ProposeRequest { command, token_secret, signature, replaces_declaration, attribution });
        let within = self.dialer.link(&peer).call_timeout(FORWARD_TIMEOUT);
        let mut client = RegistryClient::new(self.dialer.channel(&peer));
        // Set both timeouts: `grpc-timeout` cancels the leader's work, but does not cover connecting.
        request.set_timeout(within);
        let reply = tokio::time::timeout(within, client.propose(request)).await;
        match reply
            .unwrap_or_else(|_| Err(Status::deadline_exceeded("the request timed out")))
            .map(Response::into_inner)
        {
            Ok(ProposeReply { result: Some(result), index }) => read_reply(result, index),
            Ok(ProposeReply { result: None, .. }) => {
                ProposeOutcome::Failed("the leader gave an empty answer".to_owned())
            }
            Err(status) => {
                ProposeOutcome::Failed(format!("{} at {}: {}", peer.cluster, peer.east_west, status.message()))
            }
        }
    }
}

fn read_reply(result: ReplyResult, index: u64) -> ProposeOutcome {
    let settled = match &result {
        ReplyResult::Outcome(outcome) => serde_json::from_slice(outcome).map(Ok),
        ReplyResult::Refusal(refusal) => serde_json::from_slice(refusal).map(Err),
        ReplyResult::NotLeader(leader) => return ProposeOutcome::Elsewhere((*leader != 0).then_some(*leader)),
    };
    match settled {
        Ok(settled) => ProposeOutcome::Settled(settled, index),
        Err(error) => ProposeOutcome::Failed(format!("the leader's answer is unreadable: {error}")),
    }
}
