//! Taps and temporary access log filters for the sidecars of a service, including those that are attached to other
//! gateways of the cluster.

use std::time::Duration;

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use isthmus_api::{LogRequest, Logging, TapRequest, Tapped};
use isthmus_model::name::ServiceName;
use isthmus_wire::observe::{Tap, Watched};
use serde_json::json;

use super::actor::Actor;
use super::failure::{AdminError, read_json};
use crate::observe::audit;
use crate::observe::state::AdminState;
use crate::sidecars::live::{LOG_LASTS_MAX, OrderError};

fn watchable(state: &AdminState, service: &ServiceName) -> u32 {
    let view = state.snapshots.borrow().clone();
    state.attached.count_reporting_sidecars(&view, service)
}

impl From<OrderError> for AdminError {
    fn from(error: OrderError) -> Self {
        Self::new(StatusCode::CONFLICT, error.to_string())
    }
}

pub(super) async fn tap(
    State(state): State<AdminState>,
    Actor(by): Actor,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Tapped>, AdminError> {
    let TapRequest { id, service, from, filter, headers } = read_json("tap", body)?;
    let allowed = &state.config.access_log.tap_headers;
    if let Some(other) = headers.iter().find(|name| !allowed.iter().any(|known| known.as_str() == **name)) {
        let message = format!("header {other:?} is not shown: it is not in `access_log.tap_headers` of gateway.yaml");
        return Err(AdminError::new(StatusCode::FORBIDDEN, message));
    }
    let tap = Tap { id, filter: filter.to_string(), source: from.unwrap_or_default(), headers };
    let log_start = || {
        let details = json!({ "service": service, "from": tap.source, "filter": tap.filter, "headers": tap.headers });
        audit::log_request("tap", &details, &by);
    };
    let own = state.live.orders().tap(&service, tap.clone(), log_start)?;
    let own = Watched { sidecars: watchable(&state, &service), ..own };
    let others = match &state.others {
        Some(others) => others.tap_siblings(&service, &tap).await.entries,
        None => Vec::new(),
    };
    let mut tapped = Tapped::default();
    for Watched { records, seen, sidecars, answered } in others.into_iter().chain([own]) {
        tapped.requests.extend(records.iter().filter_map(|record| serde_json::from_slice(record).ok()));
        tapped.seen += seen;
        tapped.sidecars += sidecars;
        tapped.answered += answered;
    }
    Ok(Json(tapped))
}

pub(super) async fn log(
    State(state): State<AdminState>,
    Actor(by): Actor,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Logging>, AdminError> {
    let LogRequest { service, filter, lasts_ms } = read_json("log", body)?;
    let lasts = Duration::from_millis(lasts_ms);
    if lasts > LOG_LASTS_MAX {
        return Err(AdminError::new(StatusCode::BAD_REQUEST, "a log filter override must last 24 hours at most"));
    }
    audit::log_request("access_log", &json!({ "service": service, "filter": filter, "lasts_ms": lasts_ms }), &by);
    state.live.orders().log(&service, filter.clone(), lasts)?;
    let own = watchable(&state, &service);
    let others = match &state.others {
        Some(others) => others.set_log_filter(&service, &filter, lasts).await.entries,
        None => Vec::new(),
    };
    Ok(Json(Logging { sidecars: own + others.iter().map(|logging| logging.sidecars).sum::<u32>() }))
}
