//! Dials another cluster at an address that an operator supplies. This needs no Raft quorum, because the quorum may
//! depend on that address.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::rejection::{BytesRejection, PathRejection};
use axum::extract::{Path, State};
use axum::http::StatusCode;
use isthmus_api::{AddressFound, AddressHint};
use isthmus_config::is_loopback;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::admission::is_dialable;
use isthmus_model::registry::node::ADVERTISED_MAX;
use isthmus_model::rules::external::is_metadata_service;
use tokio::time::{Instant, sleep};

use super::failure::{AdminError, read_json};
use crate::observe::state::AdminState;

/// Allows for a DNS lookup and a connection attempt that times out. The CLI waits 20 s.
const DIAL_TIMEOUT: Duration = Duration::from_secs(10);
const POLL_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn try_addresses(
    State(state): State<AdminState>,
    path: Result<Path<ClusterName>, PathRejection>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<AddressFound>, AdminError> {
    let bad = |why: String| AdminError::new(StatusCode::BAD_REQUEST, why);
    let Path(cluster) = path.map_err(|rejection| bad(rejection.body_text()))?;
    let AddressHint { addresses } = read_json("addresses", body)?;
    if !(1..=ADVERTISED_MAX).contains(&addresses.len()) {
        return Err(bad(format!("specify 1 to {ADVERTISED_MAX} addresses")));
    }
    let allows_loopback = is_loopback(state.config.listen.east_west.ip());
    let mut literal = addresses.iter().filter_map(HostPort::address);
    if let Some(address) = literal.find(|one| !is_dialable(one, allows_loopback) || is_metadata_service(one.ip())) {
        return Err(bad(format!("{address} cannot be dialed by other clusters")));
    }
    if !state.paths.report().peers.values().any(|peer| peer.contact.cluster == cluster) {
        let why = format!("{cluster} has no other gateway: `isthmus cluster list` shows the members");
        return Err(AdminError::new(StatusCode::NOT_FOUND, why));
    }
    state.paths.set_address_hints(cluster.clone(), addresses);
    let deadline = Instant::now() + DIAL_TIMEOUT;
    loop {
        sleep(POLL_INTERVAL).await;
        let report = state.paths.report();
        let gateways = || report.peers.values().filter(|peer| peer.contact.cluster == cluster);
        if let Some(found) = gateways().find(|peer| peer.is_dialed) {
            return Ok(Json(AddressFound { cluster, gateway: found.contact.gateway.clone() }));
        }
        if Instant::now() >= deadline {
            let tried = gateways().next().map(|peer| peer.failures.join(", ")).unwrap_or_default();
            let why =
                format!("no gateway of {cluster} answers: {tried}. This gateway keeps retrying until it restarts");
            return Err(AdminError::new(StatusCode::BAD_GATEWAY, why));
        }
    }
}
