//! Gathers the facts that explain a call: the caller, and the result of a dry run by its sidecar or the gateway.

use std::net::SocketAddr;
use std::time::{Duration, SystemTime};

use axum::body::Bytes;
use axum::extract::State;
use axum::extract::rejection::BytesRejection;
use axum::http::StatusCode;
use axum::{Extension, Json};
use isthmus_api::{EntryPoint, ExplainRequest, Explanation, Proxies, Proxy};
use isthmus_model::health::Reach;
use isthmus_model::name::Label;
use isthmus_model::rules::telemetry::Edge;
use isthmus_model::service::AppProtocol;
use isthmus_proxy::listeners::OutboundPolicy;
use isthmus_wire::observe::{Cause, DryRun, DryRunResult};
use tokio::net::TcpStream;
use tokio::time::timeout;

use super::examples::examples_question;
use super::failure::{AdminError, read_json};
use super::remote::PeerQuery;
use super::route_notes::bypassed_routes;
use super::traffic::{moved_calls, observe, proxies};
use crate::kube::{KubernetesReader, look_up};
use crate::observe::explain::{self, ExplainedCaller, Facts, OutboundHop, RoutedRequest};
use crate::observe::state::AdminState;
use crate::sidecars::live::Lookback;

/// The timeout for the sidecar's result; longer than the sidecar's own.
const DRY_RUN_TIMEOUT: Duration = Duration::from_secs(8);

/// The time for which a reported call counts as current: two reports of a data plane.
const CALLED_WITHIN: Duration = Duration::from_secs(20);

/// How long to wait for a pod of this cluster to accept or refuse a test connection.
const PROBE_TIMEOUT: Duration = Duration::from_secs(1);

pub(super) async fn explain_call(
    State(state): State<AdminState>,
    reader: Option<Extension<KubernetesReader>>,
    body: Result<Bytes, BytesRejection>,
) -> Result<Json<Explanation>, AdminError> {
    let asked: ExplainRequest = read_json("explain", body)?;
    let now = state.read(SystemTime::now().into());
    if let Some(cluster) =
        [&asked.without, &asked.cluster].into_iter().flatten().find(|one| !now.snapshot.is_member(one))
    {
        return Err(AdminError::new(
            StatusCode::NOT_FOUND,
            format!("{cluster} is not a member: see `isthmus cluster list`"),
        ));
    }
    if asked.send && explain::called_port(&now, &asked).is_some_and(|(_, protocol)| protocol == AppProtocol::Tcp) {
        let message = "this port does not speak HTTP, so no request can be sent: omit --send";
        return Err(AdminError::new(StatusCode::BAD_REQUEST, message));
    }
    let Some(cluster) = asked.cluster.clone().filter(|cluster| *cluster != now.config.cluster) else {
        let readable = reader.as_ref().and_then(|reader| reader.scope().namespace());
        return Ok(Json(explain_locally(&state, &asked, readable).await));
    };
    let gateway = now
        .registry
        .members()
        .find(|(id, node)| node.cluster == cluster && now.reach_of(**id) != Reach::Down)
        .map(|(id, _)| *id);
    let answer =
        PeerQuery::Explain(Box::new(asked)).query_gateways(&state, |id, _| Some(id) == gateway).await.entries.pop();
    let message = format!("{cluster} does not answer: it must be up, and this cluster must be an administrator");
    answer.map(|(_, explanation)| Json(explanation)).ok_or_else(|| AdminError::new(StatusCode::BAD_GATEWAY, message))
}

/// Explains the call of a workload in this cluster, or a request to its ingress. `readable` is the namespace of a user
/// who may read no other.
pub(super) async fn explain_locally(
    state: &AdminState,
    asked: &ExplainRequest,
    readable: Option<&Label>,
) -> Explanation {
    let Some(external) = asked.external_request() else { return explain_in_mesh(state, asked, readable).await };
    let judged = explain::judge_ingress(&state.read(SystemTime::now().into()), asked, external);
    let RoutedRequest { step, calls } = match judged {
        Ok(admitted) => admitted,
        Err(explanation) => return explanation,
    };

    let mut explanation = Explanation::default();
    for call in calls {
        explanation = explain_in_mesh(state, &ExplainRequest { send: false, ..call }, readable).await;
        if !explanation.works {
            break;
        }
    }
    explanation.steps.insert(0, step);
    explanation
}

async fn explain_in_mesh(state: &AdminState, asked: &ExplainRequest, readable: Option<&Label>) -> Explanation {
    let pods = async {
        match state.pod.as_ref().filter(|_| asked.entry.is_none()) {
            Some(pod) => pod.pods_named(&asked.from).await,
            None => Vec::new(),
        }
    };
    let (Proxies { proxies, .. }, pods) = tokio::join!(proxies(state), pods);
    let now = state.read(SystemTime::now().into());
    // A Service of the reader can list the address of any pod, whose sidecar must not make the dry run.
    let candidates =
        Vec::from_iter(proxies.iter().filter(|proxy| explain::is_readable(&proxy.workload, readable)).cloned());
    let caller = ExplainedCaller::find(&now, asked, &candidates, pods);
    let dry_run_result = async {
        let dry_run = build_dry_run(asked, explain::called_port(&now, asked)?.0);
        match caller.first_hop {
            OutboundHop::Sidecar => {
                let sidecar = caller.sidecars.first().filter(|sidecar| sidecar.silent_for_ms.is_none())?;
                timeout(DRY_RUN_TIMEOUT, ask(state, sidecar, dry_run)).await.ok().flatten()
            }
            OutboundHop::Gateway => {
                let client = caller.instances.first().map(|instance| instance.address.to_string()).unwrap_or_default();
                Some(
                    Box::pin(state.plane.as_ref()?.dry_run(&DryRun { client, ..dry_run }, OutboundPolicy::default()))
                        .await,
                )
            }
            OutboundHop::Direct => Some(probe_instance(explain::simulate_direct_call(&now, asked, &caller)?).await),
        }
    };
    let names = async { if state.pod.is_some() { look_up().await.err() } else { None } };
    let bypassed = async {
        // Only `cluster test-failover` names the cluster. It tries thousands of calls, and shows only their failures.
        match asked.local || asked.cluster.is_some() {
            true => Vec::new(),
            false => bypassed_routes(state, &now, &asked.to, asked.without.as_ref()).await,
        }
    };
    let (dry_run_result, dns_error, bypassed) = tokio::join!(dry_run_result, names, bypassed);
    let moved = match dry_run_result.as_ref().and_then(explain::backend_of).zip(caller.sidecars.first()) {
        Some(((service, port), sidecar)) => moved_calls(state, &service, port, Some(sidecar.address)).await.entries,
        None => Vec::new(),
    };
    let explanation = explain::explain(&Facts {
        now: &now,
        asked,
        caller: &caller,
        proxies: &proxies,
        readable,
        dns_error,
        dry_run_result,
        moved_calls: moved,
        bypassed_routes: bypassed,
    });

    let is_foreign = readable.is_some_and(|own| *own != asked.to.namespace);
    if is_foreign && !is_callee(state, &caller, asked).await {
        return explain::without_details(explanation, asked);
    }
    explanation
}

/// Whether the caller's namespace calls the service: now, as `top` shows it, or earlier through the data plane that
/// makes the dry run.
async fn is_callee(state: &AdminState, caller: &ExplainedCaller<'_>, asked: &ExplainRequest) -> bool {
    let service = asked.to.to_string();
    let current = observe(state, &Lookback::Last(CALLED_WITHIN), |cluster| *cluster == state.config.cluster).await;
    let is_call =
        |edge: &Edge| *edge.service == *service && explain::is_readable(&edge.source, Some(&asked.from.namespace));
    if current.entries.iter().any(|observed| is_call(&observed.edge)) {
        return true;
    }

    if let Some(sidecar) = caller.sidecars.first() {
        let answer = timeout(DRY_RUN_TIMEOUT, ask(state, sidecar, examples_question())).await.ok().flatten();
        return answer.is_some_and(|answer| answer.calls.iter().any(|call| call.service == service));
    }
    let is_caller = |client: &str| caller.instances.iter().any(|instance| instance.address.to_string() == client);
    let mut examples = state.plane.iter().flat_map(|plane| plane.example_calls());
    examples.any(|example| example.call.service == service && is_caller(&example.call.client))
}

/// Connects to the instance of a pod-to-pod call, and returns `result` as a failure if the connection fails.
async fn probe_instance(result: DryRunResult) -> DryRunResult {
    let (Cause::None, Ok(address)) = (result.cause(), result.upstream.parse::<SocketAddr>()) else { return result };
    // A timeout is not a failure: a NetworkPolicy may admit the caller but drop the gateway's packets.
    match timeout(PROBE_TIMEOUT, TcpStream::connect(address)).await {
        Ok(Err(error)) => {
            DryRunResult { cause: Cause::Instance.into(), reason: format!("{address}: {error}"), ..result }
        }
        _ => result,
    }
}

fn build_dry_run(asked: &ExplainRequest, port: u16) -> DryRun {
    let (ingress, subset) = match &asked.entry {
        Some(EntryPoint::Ingress { gateways, subset, .. }) => (Some(gateways.clone()), subset.as_ref()),
        _ => (None, None),
    };
    DryRun {
        service: asked.to.to_string(),
        port: port.into(),
        method: asked.method.clone(),
        path: asked.path.clone(),
        // Send no real request when simulating a lost cluster, because the dry run may then go to several clusters.
        is_sent: asked.send && asked.without.is_none(),
        is_local: asked.local,
        host: asked.host.clone().unwrap_or_default(),
        lost_cluster: asked.without.as_ref().map(ToString::to_string).unwrap_or_default(),
        ingress,
        subset: subset.map(ToString::to_string).unwrap_or_default(),
        ..DryRun::default()
    }
}

/// Requests a dry run from the caller's sidecar, which may be attached to another gateway of the cluster.
pub(super) async fn ask(state: &AdminState, caller: &Proxy, dry_run: DryRun) -> Option<DryRunResult> {
    let workload = caller.workload.parse().ok()?;
    match caller.gateway.as_ref().filter(|gateway| **gateway != state.config.gateway) {
        Some(gateway) => state.others.as_ref()?.dry_run(gateway, &workload, caller.address, dry_run).await,
        None => state.attached.dry_run(&workload, caller.address, dry_run).await,
    }
}
