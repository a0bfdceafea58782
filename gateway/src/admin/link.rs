//! Tests the link to another cluster.

use std::time::Duration;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, State};
use axum::http::StatusCode;
use isthmus_api::LinkTest;
use isthmus_federation::raft::types::PeerAddress;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use tokio::time::timeout;

use super::failure::AdminError;
use crate::observe::state::{AdminState, GatewaySnapshot};
use crate::peering::exchange::test_link;

/// Allows for the test's two transfers and a dozen slow round trips. The CLI waits 20 s.
const LINK_TEST_TIMEOUT: Duration = Duration::from_secs(19);

pub(super) async fn run_test(
    State(state): State<AdminState>,
    State(now): State<GatewaySnapshot>,
    path: Result<Path<ClusterName>, PathRejection>,
) -> Result<Json<LinkTest>, AdminError> {
    let Path(cluster) = path.map_err(|rejection| AdminError::new(StatusCode::BAD_REQUEST, rejection.body_text()))?;
    if cluster == now.config.cluster {
        return Err(AdminError::new(
            StatusCode::BAD_REQUEST,
            format!("{cluster} is this gateway's cluster: name another cluster"),
        ));
    }
    let gateways = now.registry.members().filter(|(_, node)| node.cluster == cluster);
    let best = gateways.min_by_key(|(id, _)| now.reach_of(**id) != Reach::Up);
    let (Some((_, node)), Some(replica)) = (best, &state.replica) else {
        let message = format!("there is no cluster {cluster}: `isthmus cluster list` shows the members");
        return Err(AdminError::new(StatusCode::NOT_FOUND, message));
    };
    let peer = PeerAddress::from(node);
    let why = match timeout(LINK_TEST_TIMEOUT, test_link(replica.dialer(), &peer)).await {
        Ok(Ok(tested)) => return Ok(Json(tested)),
        Ok(Err(status)) => status.message().to_owned(),
        Err(_) => format!("the test did not end within {} s; the link is very slow", LINK_TEST_TIMEOUT.as_secs()),
    };
    let message = format!("cannot test the link to {cluster}/{} at {}: {why}", peer.gateway, peer.east_west);
    Err(AdminError::new(StatusCode::BAD_GATEWAY, message))
}
