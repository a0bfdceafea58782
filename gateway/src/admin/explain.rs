//! Gathers the facts that explain a call: the caller's sidecar, and the result of its dry run.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use axum::Json;
use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use isthmus_api::{ExplainRequest, Explanation, Proxy};
use isthmus_model::service::AppProtocol;
use isthmus_wire::observe::{DryRun, DryRunResult};
use tokio::time::timeout;

use super::failure::{Failure, read_json};
use super::traffic::{moved_calls, proxies};
use crate::explain::{self, Facts};
use crate::kube::look_up;
use crate::state::AdminState;

/// The timeout for the sidecar's result; longer than the sidecar's own.
const ANSWER_WITHIN: Duration = Duration::from_secs(8);

pub(super) async fn answer(
    State(state): State<AdminState>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Explanation>, Failure> {
    let asked: ExplainRequest = read_json("explain", body)?;
    let (proxies, now) = (proxies(&state).await.proxies, state.read(SystemTime::now().into()));
    let addresses: BTreeSet<IpAddr> = explain::addresses_of(&now, &asked).collect();
    let workload = asked.from.to_string();
    let callers = proxies.iter().filter(|proxy| proxy.workload == workload || addresses.contains(&proxy.address));
    let mut callers: Vec<&Proxy> = callers.collect();
    // Prefer a responsive sidecar.
    callers.sort_by_key(|proxy| (proxy.silent_for_ms.is_some(), proxy.behind_for_ms));
    let service = now.snapshot.services.get(&asked.to);
    let instance = service.and_then(|service| explain::called_instance(service, &asked));
    let first =
        || instance.map_or_else(|| Some(service?.ports.first()?.port), |one| one.ports.values().next().copied());
    let port = asked.port.or_else(first);
    let service_port = port.map(|port| instance.and_then(|one| one.service_port(port)).unwrap_or(port));
    let protocol = service.zip(service_port).and_then(|(service, port)| Some(service.port(port)?.protocol));
    if asked.send && protocol == Some(AppProtocol::Tcp) {
        let message = "this port does not speak HTTP, so that no request can be sent: leave --send out";
        return Err(Failure::new(StatusCode::BAD_REQUEST, message));
    }
    let dry_run = port.map(|port| DryRun {
        number: 0,
        service: asked.to.to_string(),
        port: port.into(),
        method: asked.method.clone(),
        path: asked.path.clone(),
        is_sent: asked.send,
        is_local: asked.local,
        wants_view: false,
        host: asked.host.clone().unwrap_or_default(),
        ..DryRun::default()
    });
    let dry_run_result = async {
        match callers.first().filter(|caller| caller.silent_for_ms.is_none()).zip(dry_run) {
            Some((caller, dry_run)) => timeout(ANSWER_WITHIN, ask(&state, caller, dry_run)).await.ok().flatten(),
            None => None,
        }
    };
    let names = async { if state.pod.is_some() { look_up().await.err() } else { None } };
    let (dry_run_result, no_names) = tokio::join!(dry_run_result, names);
    let moved = match dry_run_result.as_ref().and_then(explain::backend_of).zip(callers.first()) {
        Some(((service, port), caller)) => moved_calls(&state, &service, port, Some(caller.address)).await.entries,
        None => Vec::new(),
    };
    let is_on_kubernetes = state.pod.is_some();
    let facts = Facts {
        now: &now,
        asked: &asked,
        callers: &callers,
        proxies: &proxies,
        is_on_kubernetes,
        no_names,
        dry_run_result,
        moved,
    };
    Ok(Json(explain::explain(&facts)))
}

/// Requests a dry run from the caller's sidecar, which may be attached to another gateway of the cluster.
pub(super) async fn ask(state: &AdminState, caller: &Proxy, dry_run: DryRun) -> Option<DryRunResult> {
    let workload = caller.workload.parse().ok()?;
    match caller.gateway.as_ref().filter(|gateway| **gateway != state.config.gateway) {
        Some(gateway) => state.others.as_ref()?.dry_run(gateway, &workload, caller.address, dry_run).await,
        None => state.attached.dry_run(&workload, caller.address, dry_run).await,
    }
}
