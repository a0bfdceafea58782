//! Membership changes (drain, evacuate, leave, fence, set administrators) and the audit log.

use std::time::{Duration, SystemTime};

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use isthmus_api as api;
use isthmus_federation::ProposeError;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeRecord;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::registry::removal::LOST_GATEWAY_GRACE;
use isthmus_model::registry::token::{ClusterRole, Token, TokenId};

use super::actor::Attributed;
use super::failure::{AdminError, read_json};
use crate::observe::state::{AdminState, GatewaySnapshot};

/// How long a leaving cluster waits for confirmation. The other clusters close its connections once they apply the
/// departure, so the response may be lost; the log entry still arrives by replication.
const DEPARTURE_WITHIN: Duration = Duration::from_secs(5);

/// Makes a change to a cluster's membership.
pub(super) async fn change(
    state: &AdminState,
    cluster: ClusterName,
    change: api::MembershipChange,
) -> Result<api::MembershipChanged, AdminError> {
    let leaves = matches!(change, api::MembershipChange::Leave {});
    let command = match change.clone() {
        api::MembershipChange::Drain { draining } => Command::Drain { cluster: cluster.clone(), draining },
        api::MembershipChange::Evacuate { percent } => Command::Evacuate { cluster: cluster.clone(), percent },
        api::MembershipChange::Leave {} => Command::Leave { cluster: cluster.clone() },
        api::MembershipChange::Fence { why } => Command::Fence { cluster: cluster.clone(), why },
        api::MembershipChange::Role { role } => Command::SetRole { cluster: cluster.clone(), role },
        api::MembershipChange::Terms(change) => Command::SetTerms { cluster: cluster.clone(), change },
        api::MembershipChange::Unfence {} => Command::Unfence { cluster: cluster.clone() },
        api::MembershipChange::Administer { administrator } => {
            Command::SetAdministrator { cluster: cluster.clone(), administrator }
        }
    };
    let outcome = if leaves && cluster == state.config.cluster {
        leave(state, command, &cluster).await
    } else {
        state.proposals.propose(command).await
    };
    let changed = outcome? != Outcome::Unchanged;

    let now = state.read(SystemTime::now().into());
    let has_had_root_key = takes_root_key(&change) && now.key_holders.includes(&cluster, &now.registry);
    let open_tokens = now.tokens_that_undo(&change, &cluster);
    Ok(api::MembershipChanged { cluster, changed, has_had_root_key, open_tokens })
}

fn takes_root_key(change: &api::MembershipChange) -> bool {
    match change {
        api::MembershipChange::Role { role } => *role != ClusterRole::Keeper,
        api::MembershipChange::Leave {} | api::MembershipChange::Fence { .. } => true,
        _ => false,
    }
}

/// Removes gateways that do not answer.
pub(super) async fn remove_gateways(
    Attributed(state): Attributed,
    State(now): State<GatewaySnapshot>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<api::GatewayRemoval>, AdminError> {
    let request: api::GatewayRemoval = read_json("gateways", body)?;
    let find = |name: &String| {
        let is_meant = |node: &NodeRecord| name.split_once('/') == Some((node.cluster.as_str(), node.gateway.as_str()));
        match now.registry.nodes().iter().find(|(_, node)| is_meant(node)) {
            None => Err(AdminError::new(
                StatusCode::NOT_FOUND,
                format!("{name:?} is not a known gateway: write CLUSTER/GATEWAY, as in `isthmus cluster list`"),
            )),
            Some((id, _)) if now.reach_of(*id) == Reach::Up => Err(AdminError::new(
                StatusCode::CONFLICT,
                format!("{name} is still reachable: stop it first, or fence its cluster if it was stolen"),
            )),
            Some((id, _)) => Ok(*id),
        }
    };
    let nodes = request.gateways.iter().map(find).collect::<Result<_, _>>()?;
    state.proposals.propose(Command::RemoveGateways { nodes, grace_secs: LOST_GATEWAY_GRACE.as_secs() }).await?;
    Ok(Json(request))
}

/// Proposes this cluster's own departure, and succeeds as soon as the local replica has applied it.
async fn leave(state: &AdminState, command: Command, cluster: &ClusterName) -> Result<Outcome, ProposeError> {
    let mut registry = state.registry.clone();
    let gone =
        |registry: &Registry| registry.departed().contains_key(cluster) && !registry.clusters().contains(cluster);
    let proposed = state.proposals.propose(command);
    let heard = registry.wait_for(|registry| gone(registry));
    let refused = tokio::select! {
        outcome = proposed => outcome,
        heard = heard => return Ok(if heard.is_ok() { Outcome::Changed } else { Outcome::Unchanged }),
    };
    // A retry fails if the first attempt has already removed this cluster.
    match refused {
        Err(ProposeError::Refused(Refusal::NotMember { .. }) | ProposeError::NoQuorum { .. }) => {
            let mut registry = state.registry.clone();
            let heard = tokio::time::timeout(DEPARTURE_WITHIN, registry.wait_for(|registry| gone(registry)));
            if matches!(heard.await, Ok(Ok(_))) { Ok(Outcome::Changed) } else { refused }
        }
        outcome => outcome,
    }
}

impl GatewaySnapshot {
    /// Returns the open tokens that `cluster` has used, and with which it could escape `change` under another name.
    fn tokens_that_undo(&self, change: &api::MembershipChange, cluster: &ClusterName) -> Vec<TokenId> {
        let undoes = |id: &TokenId| match change {
            api::MembershipChange::Fence { .. } => true,
            api::MembershipChange::Role { role: ClusterRole::Untrusted } => {
                self.registry.token(id).is_ok_and(Token::admits_trusted_clusters)
            }
            _ => false,
        };
        let users = self.registry.users_of_open_tokens(self.now).into_iter();
        users.filter(|(user, id)| *user == cluster && undoes(id)).map(|(_, id)| id.clone()).collect()
    }

    /// Returns the audit log of membership and trust changes.
    pub(super) fn audit(&self) -> api::Audit {
        api::Audit { records: self.registry.audit().iter().cloned().collect() }
    }
}
