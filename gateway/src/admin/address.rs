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

use super::failure::{Failure, read_json};
use crate::state::AdminState;

/// Allows for a DNS lookup and a connection attempt that times out. The CLI waits 20 s.
const ANSWERS_WITHIN: Duration = Duration::from_secs(10);
const LOOK_INTERVAL: Duration = Duration::from_millis(200);

pub(super) async fn answer(
    State(state): State<AdminState>,
    path: Result<Path<ClusterName>, PathRejection>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<AddressFound>, Failure> {
    let bad = |why: String| Failure::new(StatusCode::BAD_REQUEST, why);
    let Path(cluster) = path.map_err(|rejection| bad(rejection.body_text()))?;
    let AddressHint { addresses } = read_json("addresses", body)?;
    if !(1..=ADVERTISED_MAX).contains(&addresses.len()) {
        return Err(bad(format!("specify 1 to {ADVERTISED_MAX} addresses")));
    }
    let allows_loopback = is_loopback(state.config.listen.east_west.ip());
    let mut literal = addresses.iter().filter_map(HostPort::address);
    if let Some(address) = literal.find(|one| !is_dialable(one, allows_loopback) || is_metadata_service(one.ip())) {
        return Err(bad(format!("{address} is no address at which other clusters reach a gateway")));
    }
    if !state.paths.report().peers.values().any(|peer| peer.contact.cluster == cluster) {
        let why = format!("{cluster} has no other gateway: `isthmus cluster list` shows the members");
        return Err(Failure::new(StatusCode::NOT_FOUND, why));
    }
    state.paths.suggest(cluster.clone(), addresses);
    let deadline = Instant::now() + ANSWERS_WITHIN;
    loop {
        sleep(LOOK_INTERVAL).await;
        let report = state.paths.report();
        let gateways = || report.peers.values().filter(|peer| peer.contact.cluster == cluster);
        if let Some(found) = gateways().find(|peer| peer.is_dialed) {
            return Ok(Json(AddressFound { cluster, gateway: found.contact.gateway.clone() }));
        }
        if Instant::now() >= deadline {
            let tried = gateways().next().map(|peer| peer.failures.join(", ")).unwrap_or_default();
            let why =
                format!("no gateway of {cluster} answers: {tried}. This gateway keeps retrying until it restarts");
            return Err(Failure::new(StatusCode::BAD_GATEWAY, why));
        }
    }
}
