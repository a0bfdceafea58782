//! Gathers examples of recent calls from data planes and other gateways, for `isthmus cluster test-failover`.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::time::{Duration, SystemTime};

use futures_util::{StreamExt, stream};
use isthmus_api::{CallExamples, EntryPoint, ExplainRequest, ExternalRequest};
use isthmus_config::kube::NAMESPACE;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::rules::http::{Parent, RouteRule};
use isthmus_model::view::{Service, View};
use isthmus_proxy::observe::examples::{ExampleCall, IngressArrival, TEXT_LEN_MAX, path_prefix};
use isthmus_wire::observe::DryRun;
use tokio::time::{Instant, timeout_at};

use super::remote::PeerQuery;
use crate::observe::state::AdminState;

/// The maximum number of example calls that a gateway lists, in total and per caller.
const CALLS_MAX: usize = 2_000;
const CALLS_PER_CALLER_MAX: usize = 500;
/// The number of sidecars that are asked at once.
const CONCURRENT_QUERIES_MAX: usize = 32;
/// The time in which all sidecars have to answer.
const QUERY_TIMEOUT: Duration = Duration::from_secs(10);

/// Returns this cluster's example calls. An administrator cluster also collects the examples of all trusted clusters.
pub(super) async fn collect_examples(state: &AdminState) -> CallExamples {
    let now = state.read(SystemTime::now().into());
    let registry = &now.registry;
    let here = &now.config.cluster;
    let is_administrator = registry.is_administrator(here);
    let is_asked = |_, cluster: &_| cluster == here || (is_administrator && !registry.is_untrusted(cluster));
    let (mut all, others) =
        tokio::join!(of_gateway(state), PeerQuery::Calls.query_gateways::<CallExamples>(state, is_asked));
    let mut unheard = registry.clusters();
    unheard.retain(|cluster| {
        *cluster != here && !registry.is_untrusted(cluster) && !registry.terms_of(cluster).may_be_off
    });
    for (cluster, theirs) in others.entries {
        unheard.remove(&cluster);
        // Override `cluster` and `send`: a peer may report only its own cluster's calls, and must not trigger a real
        // request.
        let calls = theirs.calls.into_iter().take(CALLS_MAX);
        all.calls.extend(calls.map(|call| ExplainRequest { cluster: Some(cluster.clone()), send: false, ..call }));
        for workload in theirs.workloads.into_keys() {
            all.workloads.entry(workload).or_default().insert(cluster.clone());
        }
        for service in theirs.ingresses.into_keys() {
            all.ingresses.entry(service).or_default().insert(cluster.clone());
        }
        all.ingress_clusters.extend((!theirs.ingress_clusters.is_empty()).then(|| cluster.clone()));
        all.gaps.extend(theirs.gaps.into_iter().take(CALLS_MAX));
    }
    let why = match is_administrator {
        true => "it does not answer",
        false => "run the command there, or in a cluster that administers the federation",
    };
    all.gaps.extend(unheard.iter().map(|cluster| format!("the calls from {cluster}: {why}")));
    let is_told = |gateway: &&String| unheard.iter().any(|cluster| gateway.starts_with(&format!("{cluster}/")));
    let silent = others.silent.iter().filter(|gateway| !is_told(gateway));
    all.gaps.extend(silent.map(|gateway| format!("the calls seen by gateway {gateway}: the query failed")));

    let mut seen = BTreeSet::new();
    all.calls.retain(|call| seen.insert((call.cluster.clone(), dedup_key(call))));
    all
}

/// Asks a sidecar for its examples.
pub(super) fn examples_question() -> DryRun {
    DryRun { wants_calls: true, ..DryRun::default() }
}

/// Returns the examples of this gateway and its sidecars.
pub(super) async fn of_gateway(state: &AdminState) -> CallExamples {
    let view = state.snapshots.borrow().clone();
    let cluster = &state.config.cluster;
    let deadline = Instant::now() + QUERY_TIMEOUT;
    let question = &examples_question();
    let mut gathered = ExampleCollector::default();
    let mut running: Vec<WorkloadName> =
        view.services.values().filter(|one| !one.endpoints.is_empty()).map(|one| as_caller(one)).collect();
    let sidecars = state.attached.list().into_iter().filter(|sidecar| sidecar.silent_for.is_none());
    let asking = sidecars.map(|sidecar| async move {
        let workload = sidecar.identity.as_workload()?.clone();
        let answer = timeout_at(deadline, state.attached.dry_run(&workload, sidecar.address, question.clone())).await;
        Some((workload, sidecar.address, answer.ok().flatten()))
    });
    let mut answers = stream::iter(Vec::from_iter(asking)).buffer_unordered(CONCURRENT_QUERIES_MAX);
    while let Some(answer) = answers.next().await {
        let Some((workload, address, answer)) = answer else { continue };
        let from = caller_at(&view, address).filter(|one| one.namespace == workload.namespace).unwrap_or(workload);
        match answer {
            Some(answer) => {
                answer.calls.into_iter().for_each(|call| gathered.add(&view, &from, EntryPoint::Sidecar(address), call))
            }
            None => gathered.record_gap(&view, &from, "its sidecar does not answer"),
        }
        // Skip the `default` service account, which unrelated workloads share.
        running.extend(Some(from).filter(|from| from.service_account.as_str() != "default"));
    }
    if let Some(plane) = &state.plane {
        for ExampleCall { call, arrival } in plane.example_calls() {
            let request = arrival.map(|arrival| {
                let IngressArrival { scheme, host, port, path, client } = *arrival;
                ExternalRequest { scheme, host, port, path, client }
            });
            let client = call.client.parse().ok();
            let (entry, name) = match call.ingress.clone() {
                Some(gateways) => {
                    (EntryPoint::Ingress { gateways, subset: call.subset.parse().ok(), request }, "ingress")
                }
                None => (EntryPoint::Gateway(client), "gateway"),
            };
            let from = client
                .and_then(|client| caller_at(&view, client))
                .or_else(|| format!("{NAMESPACE}/{name}").parse().ok());
            from.inspect(|from| gathered.add(&view, from, entry, call));
        }
    }
    let source = state.source.borrow().clone();
    let routes = source
        .catalog
        .routes
        .values()
        .filter(|route| route.parents.iter().any(|parent| matches!(parent, Parent::Gateway { .. })));
    let backends = routes.flat_map(|route| route.all_rules()).flat_map(RouteRule::backends);
    let has_ingress = state.config.ingress.is_some() || !view.ingress_ports.is_empty();
    CallExamples {
        ingress_clusters: has_ingress.then(|| cluster.clone()).into_iter().collect(),
        ingresses: backends.map(|backend| (backend.service.clone(), [cluster.clone()].into())).collect(),
        workloads: running.into_iter().map(|name| (name, [cluster.clone()].into())).collect(),
        ..gathered.examples
    }
}

#[derive(Default)]
struct ExampleCollector {
    examples: CallExamples,
    seen: BTreeMap<WorkloadName, BTreeSet<String>>,
}

impl ExampleCollector {
    fn add(&mut self, view: &View, from: &WorkloadName, entry: EntryPoint, call: DryRun) {
        let DryRun { service, port, method, path, is_local: local, .. } = call;
        let Some(to) = service.parse().ok().filter(|_| method.len() + path.len() <= TEXT_LEN_MAX) else { return };
        let cluster = Some(view.site.cluster.clone());
        let entry = Some(entry);
        let port = port.try_into().ok();
        let call = ExplainRequest {
            from: from.clone(),
            to,
            host: None,
            port,
            method,
            path,
            send: false,
            local,
            without: None,
            cluster,
            entry,
        };
        let seen = self.seen.entry(from.clone()).or_default();
        if seen.len() >= CALLS_PER_CALLER_MAX || self.examples.calls.len() >= CALLS_MAX {
            self.record_gap(view, from, "there are too many kinds of calls");
        } else if seen.insert(dedup_key(&call)) {
            self.examples.calls.push(call);
        }
    }

    fn record_gap(&mut self, view: &View, from: &WorkloadName, why: &str) {
        self.examples.gaps.insert(format!("calls of {from} in {}: {why}", view.site.cluster));
    }
}

/// Returns a deduplication key that is equal for the same call from any instance of a workload.
fn dedup_key(ExplainRequest { from, to, port, local, method, path, entry, .. }: &ExplainRequest) -> String {
    let entry = match entry {
        Some(EntryPoint::Sidecar(_)) | None => String::new(),
        Some(EntryPoint::Gateway(_)) => "gateway".to_owned(),
        Some(EntryPoint::Ingress { gateways, subset, request }) => {
            let url = request.as_ref().map(|one| (one.scheme, &one.host, one.port, path_prefix(&one.path)));
            format!("ingress {gateways} {subset:?} {url:?}")
        }
    };
    format!("{from} {entry} {to} {port:?} {local} {method} {}", path_prefix(path))
}

/// Returns the caller at `address`, named after its service because service names are the same in all clusters.
fn caller_at(view: &View, address: IpAddr) -> Option<WorkloadName> {
    view.services_at(address).next().map(|service| as_caller(service))
}

fn as_caller(service: &Service) -> WorkloadName {
    WorkloadName { namespace: service.name.namespace.clone(), service_account: service.name.name.clone() }
}
