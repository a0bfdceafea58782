//! The views of a workload's sidecars. A sidecar with a stale view or an ejected instance routes differently from the
//! others.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use futures_util::future::join_all;
use isthmus_api::{KnownDestination, KnownService, Proxy, SidecarView, ViewRequest, Views};
use isthmus_wire::observe::{self, DryRun, DryRunResult};
use tokio::time::timeout;

use super::explain::ask;
use super::failure::{AdminError, read_json};
use super::traffic::proxies;
use crate::observe::state::AdminState;

/// The most sidecars that one request queries.
const SIDECARS_MAX: usize = 16;
const ANSWER_WITHIN: Duration = Duration::from_secs(3);

pub(super) async fn answer(
    State(state): State<AdminState>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Views>, AdminError> {
    let ViewRequest { workload } = read_json("view", body)?;
    let proxies = proxies(&state).await.proxies;
    let workload = workload.to_string();
    let meant = proxies.iter().filter(|proxy| proxy.workload == workload).take(SIDECARS_MAX);
    let views = join_all(meant.map(|proxy| view(&state, proxy))).await;
    Ok(Json(Views { sidecars: views }))
}

async fn view(state: &AdminState, proxy: &Proxy) -> SidecarView {
    let dry_run = DryRun { wants_view: true, ..DryRun::default() };
    let known = timeout(ANSWER_WITHIN, ask(state, proxy, dry_run)).await.ok().flatten();
    let destination = |destination: observe::KnownDestination| KnownDestination {
        name: destination.name,
        ready: destination.ready,
        total: destination.total,
        ejected_for_ms: (destination.ejected_for > 0).then_some(destination.ejected_for),
    };
    let service = |service: observe::KnownService| KnownService {
        name: service.name,
        destinations: service.destinations.into_iter().map(destination).collect(),
    };
    let services = known.map(|DryRunResult { known, .. }| known.into_iter().map(service).collect());
    SidecarView { address: proxy.address, services }
}
