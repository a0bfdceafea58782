//! Enrolls a gateway in its federation: at startup, and again if the federation refuses to readmit it.

use std::net::SocketAddr;
use std::time::Duration;

use anyhow::Context;
use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::member::{self, EnrollError, EnrolledGateway};
use isthmus_federation::own_identity::IdentityStatus;
use isthmus_identity::BearerToken;
use isthmus_model::registry::outcome::Refusal;
use isthmus_settings::registry::GatewayName;

use crate::kube::{CREDENTIAL_RETRY_DELAY, EnrollMethods, InPod};
use crate::observe::state::AdminState;
use crate::peering::paths::GatewayConnector;
use crate::peering::paths::advertise::first_address;

/// The delay before a failed rejoin is retried.
const REJOIN_RETRY_DELAY: Duration = Duration::from_secs(15);

/// Resumes the membership in the data directory, or founds or joins a federation.
pub(super) async fn enroll(
    config: &GatewayConfig,
    east_west: SocketAddr,
    join: Option<BearerToken>,
    pod: Option<&InPod>,
    connector: &GatewayConnector,
) -> anyhow::Result<EnrolledGateway> {
    let data = DataDir::open(&config.data_dir)?;
    data.adopt_next_membership()?;
    if let Some(member) = member::load_enrollment(&config.gateway_name(east_west), &data)? {
        if join.is_some() {
            tracing::info!(
                "this gateway is a member already; the token is not needed, unless the federation refuses it"
            );
        }
        return Ok(member);
    }
    let name = newcomer_name(config, east_west, connector).await;
    let directory = config.data_dir.display();
    match (join, pod) {
        (Some(token), _) => {
            let joined = join_with_token(token, (&name, &data), config, connector).await;
            joined.with_context(|| format!("cannot join {} as {}", name.federation, name.cluster))
        }
        (None, Some(pod)) => Ok(pod.enroll((&name, &data), config, connector, EnrollMethods::Any).await?),
        (None, None) if config.found => {
            let peer =
                member::find_peer(&name, &config.join.peers, config.join.timeouts(), &connector.join_connectors())
                    .await;
            if let Some(peer) = peer {
                anyhow::bail!("cannot found the federation, because it exists at {peer}: join with --join @FILE");
            }
            member::found_federation(&name, &data).context("cannot found the federation")
        }
        (None, None) if data.founding_request().exists() => anyhow::bail!(
            "founding needs the signature of the offline root: continue with `isthmus init --signed FILE`"
        ),
        (None, None) => anyhow::bail!(
            "{directory} is empty: join with --join @TOKEN_FILE (from `isthmus token create --cluster {}` at a member), \
             or start a new federation with `isthmus init` or `found: true`",
            config.cluster
        ),
    }
}

/// Joins with a token. If the token is a credential (it lists no contacts), retries until the credential becomes
/// usable.
async fn join_with_token(
    token: BearerToken,
    (name, data): (&GatewayName, &DataDir),
    config: &GatewayConfig,
    connector: &GatewayConnector,
) -> Result<EnrolledGateway, EnrollError> {
    let is_credential = token.contacts.is_empty() && !config.join.peers.is_empty();
    let token = config.join.with_peers(token);
    loop {
        match member::join(name, data, &token, config.join.timeouts(), &connector.join_connectors()).await {
            Err(error) if is_credential && error.may_succeed_later() => {
                tracing::warn!("the credential is not usable yet: {error}")
            }
            joined => return joined,
        }
        tokio::time::sleep(CREDENTIAL_RETRY_DELAY).await;
    }
}

/// Waits until this gateway cannot be readmitted, then rejoins with `token` or a token from its pod's Secrets. Returns
/// once the new membership is stored in the data directory.
pub(super) async fn join_again(state: &AdminState, mut token: Option<BearerToken>) {
    let mut standing = state.standing.clone();
    // The last holder of the root key avoids rejoining: its new keys could not unseal the root key.
    let is_last_holder = || {
        let own = state.status.borrow().node;
        state.registry.borrow().are_last_key_holders(&[own].into())
    };
    let is_out = |now: &IdentityStatus| match now.refusal {
        None => now.renewal_error.is_some() && !is_last_holder(),
        Some(_) => true,
    };
    while (token.is_some() || state.pod.is_some()) && standing.wait_for(is_out).await.is_ok() {
        let refusal = standing.borrow().refusal.clone();
        // Allow a credential only after too long an absence. It must not undo an operator's removal or displace a
        // rebuilt cluster.
        let means = if refusal == Some(Refusal::ReturnsTooLate) {
            EnrollMethods::TokenOrCredential
        } else {
            EnrollMethods::Token
        };
        // Do not cancel the join on `NodeUnknown`: the join itself causes that refusal when it replaces this gateway's
        // node.
        let has_changed = |now: &IdentityStatus| {
            !is_out(now) || (now.refusal != refusal && !matches!(now.refusal, Some(Refusal::NodeUnknown { .. })))
        };
        let joined = tokio::select! {
            joined = try_rejoin(state, token.as_ref(), means) => joined,
            _ = standing.wait_for(has_changed) => continue,
        };
        let Err(error) = joined else { return };
        tracing::warn!(%error, "this gateway cannot join again");
        token.take_if(|_| error.is_token_unusable());
        tokio::time::sleep(REJOIN_RETRY_DELAY).await;
    }
    std::future::pending().await
}

async fn try_rejoin(
    state: &AdminState,
    token: Option<&BearerToken>,
    means: EnrollMethods,
) -> Result<EnrolledGateway, EnrollError> {
    let config = &state.config;
    let registry = state.registry.borrow().clone();
    let own = state.status.borrow().node;
    // Ignore a token that this gateway has already redeemed: it does not show that the operator wants a rejoin.
    let is_meant = |token: &&BearerToken| match token.contacts.is_empty() {
        true => means == EnrollMethods::TokenOrCredential,
        false => !registry.token(&token.id).is_ok_and(|known| known.redemptions.iter().any(|used| used.node == own)),
    };
    let connector = GatewayConnector::new(config);
    let data = || DataDir::open(&config.data_dir)?.open_next_membership();
    let name = newcomer_name(config, config.listen.east_west, &connector).await;
    match (token.filter(is_meant), &state.pod) {
        (Some(token), _) => join_with_token(token.clone(), (&name, &data()?), config, &connector).await,
        (None, Some(pod)) => pod.enroll((&name, &data()?), config, &connector, means).await,
        (None, None) => std::future::pending().await,
    }
}

async fn newcomer_name(config: &GatewayConfig, east_west: SocketAddr, connector: &GatewayConnector) -> GatewayName {
    let name = config.gateway_name(east_west);
    let advertised = config.advertised_hosts(east_west);
    let first = first_address(&advertised, None, connector.allows_loopback).await;
    GatewayName { east_west: first.unwrap_or(name.east_west), ..name }
}
