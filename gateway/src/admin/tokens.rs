//! Minting, listing and revoking tokens.
//!
//! The secret exists in this process only while the response is written; the registry and the log never see it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use axum::http::StatusCode;
use isthmus_api as api;
use isthmus_config::duration;
use isthmus_identity::{BearerToken, CLOCK_CORRECTION_MAX, CONTACTS_MAX};
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::former_role::FormerRole;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::outcome::Outcome;
use isthmus_model::registry::token::{ClusterRole, Grant, Invitation, Redemption, Token, TokenId};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use isthmus_settings::registry::GatewayAddresses;

use super::failure::AdminError;
use crate::kube::EAST_WEST_SERVICE;
use crate::observe::state::{AdminState, GatewaySnapshot};

/// The longest lifetime of a join token. Most are used within minutes; a forgotten one should not stay valid.
const JOIN_TTL_MAX: Duration = Duration::from_secs(7 * 24 * 3600);
/// The longest lifetime of a workload token. The token is part of a deployment, which may last a year.
const WORKLOAD_TTL_MAX: Duration = Duration::from_secs(366 * 24 * 3600);

/// Mints a token and commits it to the registry.
pub(super) async fn create(state: &AdminState, request: api::TokenRequest) -> Result<api::TokenCreated, AdminError> {
    let reading = state.read(SystemTime::now().into());
    if matches!(request.grant, api::Grant::Join(_)) {
        check_reachable(state, &reading)?;
    }
    let Minted { token, command, expires_at, role, is_former_role } = mint(&reading, request)?;
    let if_dialed = matches!(&command, Command::MintToken { grant: Grant::Join(one), .. } if one.if_dialed);
    state.proposals.propose(command).await?;
    let cluster = token.cluster.as_ref().map(tracing::field::display);
    tracing::info!(id = %token.id, cluster, "minted a token");
    Ok(api::TokenCreated {
        id: token.id.clone(),
        token: token.to_string(),
        role,
        if_dialed,
        is_former_role,
        expires_at,
    })
}

/// Mints a join token for another gateway of this cluster, which reaches this one at `contact`.
///
/// # Errors
/// The reason why the token could not be minted or committed.
pub async fn invite_sibling(state: AdminState, contact: SocketAddr, ttl: Duration) -> Result<BearerToken, String> {
    let grant = api::Grant::Join(api::Invitation::for_cluster(state.config.cluster.clone()));
    let request = api::TokenRequest { grant, ttl_seconds: ttl.as_secs() };
    let minted = mint(&state.read(SystemTime::now().into()), request);
    let Minted { token, command, .. } = minted.map_err(|failure| failure.message)?;
    state.proposals.propose(command).await.map_err(|error| error.to_string())?;
    Ok(BearerToken { contacts: vec![contact.into()], ..token })
}

/// Refuses join tokens while no gateway has an address that other clusters can reach.
fn check_reachable(state: &AdminState, reading: &GatewaySnapshot) -> Result<(), AdminError> {
    let own = reading.status.node;
    let present = state.paths.watch_own_addresses().borrow().clone();
    // A founding gateway in a pod first registers its pod IP, so use a registered address only if it is still current.
    let is_outdated = |id: &NodeId, node: &NodeRecord| {
        let is_present = |present: &GatewayAddresses| present.east_west == node.east_west;
        state.pod.is_some() && node.cluster == reading.config.cluster && !(*id == own && present.iter().any(is_present))
    };
    let is_contact = |(id, node): (&NodeId, &NodeRecord)| !is_outdated(id, node) && !node.contact().hosts.is_empty();
    if reading.registry.federation().is_none() || reading.registry.members().any(is_contact) {
        return Ok(());
    }
    let why = match state.pod {
        Some(_) => format!("Service {EAST_WEST_SERVICE} has no address, or it is too new to be in the registry"),
        None => "no gateway has an address; set `advertise`".to_owned(),
    };
    Err(AdminError::new(
        StatusCode::SERVICE_UNAVAILABLE,
        format!("other clusters cannot reach this gateway yet: {why}"),
    ))
}

/// Revokes a token.
pub(super) async fn revoke(state: &AdminState, id: TokenId) -> Result<api::TokenRevoked, AdminError> {
    let grant = state.registry.borrow().token(&id).ok().map(|token| token.grant.clone());
    let principal = match &grant {
        Some(Grant::Workload { cluster, workload }) => {
            let trust_domain = state.snapshots.borrow().site.federation.trust_domain(cluster);
            Some(format!("{trust_domain}/ns/{}/sa/{}", workload.namespace, workload.service_account))
        }
        Some(Grant::Join(_)) | None => None,
    };
    let outcome = state.proposals.propose(Command::RevokeToken { id: id.clone() }).await?;
    tracing::info!(%id, "revoked a token");
    Ok(api::TokenRevoked { id, changed: outcome == Outcome::Changed, known: grant.is_some(), principal })
}

struct Minted {
    token: BearerToken,
    command: Command,
    expires_at: UnixMillis,
    role: Option<ClusterRole>,
    is_former_role: bool,
}

/// Determines and returns the invited cluster's role at minting time, so that the role shown to the operator is the
/// role granted at join.
fn resolve_role(reading: &GatewaySnapshot, invitation: &mut Invitation) -> Result<Option<ClusterRole>, AdminError> {
    let registry = &reading.registry;
    let refuse = |why: &str| Err(AdminError::new(StatusCode::CONFLICT, why));
    let member = invitation.cluster.as_ref().filter(|cluster| registry.clusters().contains(cluster));
    match (member.map(|cluster| (cluster, registry.role_of(cluster))), invitation.role) {
        (Some((cluster, _)), _) if invitation.may_be_off => {
            refuse(&format!("the cluster is a member: mark it with `isthmus cluster may-be-off {cluster}`"))
        }
        (Some((cluster, present)), Some(asked)) if asked != present => refuse(&format!(
            "the cluster is a member with another role: change it with `isthmus cluster set-role {cluster} {asked}`"
        )),
        (Some((_, present)), _) => {
            invitation.role = None;
            Ok(Some(present))
        }
        // The role is stated, because the roles may be recorded before this token is.
        (None, None) if registry.roles().is_none() => Ok(Some(*invitation.role.insert(ClusterRole::Guest))),
        (None, Some(_)) if registry.roles().is_none() => {
            refuse("the registry has no roles until all gateways are upgraded: see `isthmus problem list`")
        }
        (None, Some(ClusterRole::Keeper)) if registry.trust().is_some_and(|trust| trust.keepers().is_some()) => refuse(
            "keepers are listed explicitly: let the cluster join, and run `isthmus cluster set-role NAME keeper`",
        ),
        (None, asked) => {
            // A cluster that may be switched off defaults to guest: a voter that is often offline would endanger the
            // quorum.
            let asked = asked.or(invitation.may_be_off.then_some(ClusterRole::Guest));
            invitation.if_dialed = asked.is_none();
            invitation.role = asked.or_else(|| Some(registry.default_role(invitation, reading.now)));
            Ok(invitation.role)
        }
    }
}

/// Lowers the default role of `invitation` to the role that its cluster had before it left or was fenced. Returns
/// whether the default was higher.
fn limit_default_role(registry: &Registry, invitation: &mut Invitation) -> Result<bool, AdminError> {
    let Some(cluster) = &invitation.cluster else { return Ok(false) };
    match registry.former_role(cluster) {
        None => Ok(false),
        Some(FormerRole::Known(former)) => Ok(invitation.limit_to(former)),
        Some(FormerRole::Forgotten) => Err(AdminError::new(
            StatusCode::CONFLICT,
            format!("cluster {cluster} has left, and its former role is not on record: add --role"),
        )),
    }
}

fn mint(snapshot: &GatewaySnapshot, request: api::TokenRequest) -> Result<Minted, AdminError> {
    let own = &snapshot.config.cluster;
    let mut is_former_role = false;
    let (cluster, grant, role, ttl_max) = match request.grant {
        api::Grant::Join(api::Invitation { cluster, region, from, uses, role, replaces, may_be_off }) => {
            if cluster.is_none() && region.is_none() {
                let message = "a join token is for a cluster, a region, or both: name one";
                return Err(AdminError::new(StatusCode::BAD_REQUEST, message));
            }
            let mut invitation = Invitation {
                cluster: cluster.clone(),
                binds_region: region.is_some(),
                region,
                from,
                uses,
                role,
                replaces,
                may_be_off,
                ..Invitation::default()
            };
            let resolved = resolve_role(snapshot, &mut invitation)?;
            if role.is_none() {
                is_former_role = limit_default_role(&snapshot.registry, &mut invitation)?;
            }
            let role = invitation.role.or(resolved);
            (cluster, Grant::Join(invitation), role, JOIN_TTL_MAX)
        }
        api::Grant::Workload { workload } => {
            (Some(own.clone()), Grant::Workload { cluster: own.clone(), workload }, None, WORKLOAD_TTL_MAX)
        }
    };
    let ttl = Duration::from_secs(request.ttl_seconds);
    if ttl.is_zero() || ttl > ttl_max {
        let message = format!("the token's life must be from 1s to {}", duration::format(ttl_max));
        return Err(AdminError::new(StatusCode::BAD_REQUEST, message));
    }
    let no_federation = || {
        let message = "this gateway has not received the registry yet: see `isthmus status` for the registry";
        AdminError::new(StatusCode::SERVICE_UNAVAILABLE, message)
    };
    let federation = snapshot.registry.federation().ok_or_else(no_federation)?;
    let root = shown_root(&snapshot.registry, snapshot.status.node).unwrap_or(federation.trust.issuer().key);
    let contacts = match &grant {
        Grant::Join { .. } => newcomer_contacts(&snapshot.registry, snapshot.status.node, &root),
        Grant::Workload { .. } => control_contacts(snapshot, &root),
    };
    let token = BearerToken::mint(federation.domain.clone(), cluster, contacts, root);
    // The registry checks a join token's expiry against its own clock, so add the amount by which that clock is ahead.
    let lead = snapshot.registry_time_ahead().filter(|_| matches!(grant, Grant::Join(_))).unwrap_or_default();
    if let Some(problem) = snapshot.clock_problem().filter(|_| lead > CLOCK_CORRECTION_MAX) {
        return Err(AdminError::new(StatusCode::CONFLICT, problem.reason));
    }
    let expires_at = snapshot.now.saturating_add(lead + ttl);
    let id = token.id.clone();
    let secret_hash = token.secret.hash();
    let gateway = snapshot.config.gateway.clone();
    let command = Command::MintToken { id, secret_hash, grant, expires_at, gateway, root };
    Ok(Minted { token, command, expires_at, role, is_former_role })
}

/// Returns the root that a gateway presents to token holders: the one that signed its certificates. Gateways differ
/// during a rotation.
fn shown_root(registry: &Registry, node: NodeId) -> Option<Digest> {
    Some(registry.nodes().get(&node)?.latest()?.certificates.root)
}

/// Returns the addresses that a joining gateway tries, in order: the minting gateway, then other gateways that present
/// the same root. Clusters that were never dialed come last. Untrusted clusters are omitted, because they must not see
/// the token's secret.
fn newcomer_contacts(registry: &Registry, own: NodeId, root: &Digest) -> Vec<HostPort> {
    let shows = |id: &NodeId| shown_root(registry, *id).is_some_and(|shown| shown == *root);
    let mut members: Vec<(&NodeId, &NodeRecord)> = registry
        .members()
        .filter(|(id, node)| **id == own || (shows(id) && !registry.is_untrusted(&node.cluster)))
        .collect();
    members.sort_by_key(|(id, node)| (**id != own, registry.promised_role(&node.cluster).is_some(), **id));
    let mut seen = BTreeSet::new();
    let hosts = members.into_iter().flat_map(|(_, node)| node.contact().hosts);
    hosts.filter(|host| seen.insert(host.clone())).take(CONTACTS_MAX).collect()
}

/// Returns the addresses that a sidecar tries, in order: this gateway, then others of its cluster that present the same
/// root.
fn control_contacts(snapshot: &GatewaySnapshot, root: &Digest) -> Vec<HostPort> {
    let shows = |id: &NodeId| shown_root(&snapshot.registry, *id).is_some_and(|shown| shown == *root);
    let others = snapshot
        .registry
        .members()
        .filter(|(id, node)| **id != snapshot.status.node && node.cluster == snapshot.config.cluster && shows(id));
    let others = others.filter_map(|(_, node)| node.control);
    snapshot.config.control_contact().into_iter().chain(others).map(HostPort::from).take(CONTACTS_MAX).collect()
}

impl GatewaySnapshot {
    /// Whether any gateway that accepts the token has a certificate from the root that the token pins.
    fn is_root_in_use(&self, token: &Token) -> bool {
        let is_meant = |node: &NodeRecord| match &token.grant {
            Grant::Join(_) => true,
            Grant::Workload { cluster, .. } => node.cluster == *cluster,
        };
        let mut shown = self.registry.members().filter(|(_, node)| is_meant(node));
        shown.any(|(id, _)| shown_root(&self.registry, *id).is_some_and(|root| root == token.root))
    }

    pub(super) fn tokens(&self) -> api::Tokens {
        let mut tokens: Vec<api::Token> =
            self.registry.tokens().iter().map(|(id, token)| self.token(id, token)).collect();
        tokens.sort_by(|a, b| (b.minted_at, &b.id).cmp(&(a.minted_at, &a.id)));
        api::Tokens { tokens }
    }

    fn token(&self, id: &TokenId, token: &Token) -> api::Token {
        api::Token {
            id: id.clone(),
            grant: match &token.grant {
                Grant::Join(Invitation { cluster, region, from, uses, role, replaces, may_be_off, .. }) => {
                    api::Grant::Join(api::Invitation {
                        cluster: cluster.clone(),
                        region: region.clone(),
                        from: *from,
                        uses: *uses,
                        role: *role,
                        replaces: *replaces,
                        may_be_off: *may_be_off,
                    })
                }
                Grant::Workload { workload, .. } => api::Grant::Workload { workload: workload.clone() },
            },
            minted_by: token.minted_by.clone(),
            minted_at_gateway: token.minted_at_gateway.clone(),
            minted_at: token.minted_at,
            expires_at: token.expires_at,
            state: token_state(token, self.now),
            credential: token.credential().map(|(.., terms)| terms),
            outdated: !self.is_root_in_use(token),
            redemptions: token.redemptions.iter().map(redemption).collect(),
        }
    }
}

/// Returns the token's state at `now`.
pub(super) fn token_state(token: &Token, now: UnixMillis) -> api::TokenState {
    if token.is_used_up() {
        api::TokenState::Used
    } else if token.revoked_at.is_some() {
        api::TokenState::Revoked
    } else if now >= token.expires_at {
        api::TokenState::Expired
    } else {
        api::TokenState::Open
    }
}

fn redemption(redemption: &Redemption) -> api::Redemption {
    api::Redemption { node: redemption.node, from: redemption.from, at: redemption.at }
}
