//! Metrics and readiness, each on a port of its own that may be exposed to a scraper or a kubelet.

mod cluster_info;
mod expiry_gauges;
mod replica_gauges;

use std::fmt;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::SystemTime;

use axum::Router;
use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::IntoResponse;
use axum::routing::get;
use cluster_info::ClusterInfo;
use expiry_gauges::ExpiryGauges;
use isthmus_api::{EventKey, EventKind};
use isthmus_config::Listen;
use isthmus_model::health::Reach;
use isthmus_proxy::metrics::Metrics;
use isthmus_proxy::metrics::exposition::{MetricsText, expose};
use parking_lot::Mutex;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;
use replica_gauges::ReplicaGauges;
use tokio::net::TcpListener;
use tokio_util::sync::CancellationToken;

use crate::io::http_server::serve_http;
use crate::observe::state::AdminState;

/// The error of binding the metrics or readiness port.
#[derive(Debug, thiserror::Error)]
#[error("cannot listen on {address} (`listen.{name}`): {source}; is the address this machine's and the port free?")]
pub struct TelemetryBindError {
    name: &'static str,
    address: SocketAddr,
    source: std::io::Error,
}

/// The metrics and readiness ports, bound.
pub struct TelemetryListeners {
    metrics: TcpListener,
    readiness: TcpListener,
}

/// The metrics of the process, which are read at each scrape. Clones share them.
#[derive(Clone)]
pub struct Exposition(Arc<Gauges>);

impl Exposition {
    /// Exposes `registry`, the data plane's call metrics, and gauges of the watched state.
    #[must_use]
    pub fn new(state: AdminState, registry: Registry, calls: Arc<Metrics>) -> Self {
        Self(Arc::new(Gauges::register(state, registry, calls)))
    }

    /// Returns the metrics as text, and stops once that is longer than `len_max` bytes. Empty if a metric cannot be
    /// written.
    #[must_use]
    pub fn text(&self, len_max: usize) -> String {
        let mut text = String::new();
        for part in self.0.expose(&HeaderMap::new()).into_iter().flatten().map_while(Result::ok) {
            text.push_str(&String::from_utf8_lossy(&part));
            if text.len() > len_max {
                break;
            }
        }
        text
    }
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct FailoverLabels {
    service: String,
    failed_cluster: String,
}

/// Gauges that are read off the watched state at each scrape.
struct Gauges {
    /// Locked while the gauges are read and written, because a concurrent scrape would clear their families.
    registry: Mutex<Registry>,
    calls: Arc<Metrics>,
    problems: Gauge,
    exports: Gauge,
    peers_up: Gauge,
    peers_down: Gauge,
    term: Gauge,
    leads: Gauge,
    applied: Gauge,
    stale_seconds: Gauge,
    registry_problems: Gauge,
    outages: Gauge,
    services_stale_seconds: Gauge,
    generation: Gauge,
    vips_unbound: Gauge,
    issuance_waiting: Gauge,
    issuance_wait_seconds: Gauge,
    certificates_end: Gauge,
    sidecars_silent: Gauge,
    replicas: ReplicaGauges,
    clusters: ClusterInfo,
    expiry: ExpiryGauges,
    failovers: Family<FailoverLabels, Gauge>,
    state: AdminState,
}

impl TelemetryListeners {
    /// Binds both ports.
    ///
    /// # Errors
    /// [`TelemetryBindError`].
    pub async fn bind(listen: &Listen) -> Result<Self, TelemetryBindError> {
        let bind = async |name: &'static str, address: SocketAddr| {
            TcpListener::bind(address).await.map_err(|source| TelemetryBindError { name, address, source })
        };
        Ok(Self {
            metrics: bind("metrics", listen.metrics).await?,
            readiness: bind("readiness", listen.readiness).await?,
        })
    }

    /// Serves until `shutdown`.
    pub async fn serve(self, state: AdminState, metrics: Exposition, shutdown: CancellationToken) {
        let metrics = Router::new().route("/metrics", get(exposition)).with_state(metrics);
        let readiness = Router::new().route("/readyz", get(readyz)).route("/livez", get(livez)).with_state(state);
        tokio::join!(
            serve_http(self.metrics, metrics, shutdown.clone()),
            serve_http(self.readiness, readiness, shutdown)
        );
    }
}

impl Gauges {
    fn register(state: AdminState, mut registry: Registry, calls: Arc<Metrics>) -> Self {
        let group = registry.sub_registry_with_prefix("isthmus");
        let mut gauge = |name: &str, help: &str| {
            let gauge = Gauge::default();
            group.register(name, help, gauge.clone());
            gauge
        };
        let problems = gauge("manifest_problems", "Problems in the cluster's manifests");
        let exports = gauge("exports", "Services that the federation offers");
        let peers_up = gauge("peers_up", "Other gateways whose health stream lives");
        let peers_down = gauge("peers_down", "Other gateways that do not answer, unless their cluster may be off");
        let term = gauge("registry_term", "Current term of the registry");
        let leads = gauge("registry_leader", "1 on the gateway that leads the registry");
        let applied = gauge("registry_applied_index", "Last entry applied here");
        let help = "Seconds since a quorum last stood behind what this gateway knows; 0 while one does";
        let stale_seconds = gauge("registry_stale_seconds", help);
        let help = "Problems in replicating the registry with other gateways; see `isthmus problem list`";
        let registry_problems = gauge("registry_problems", help);
        let outages = gauge("outages", "Errors of the registry or of whole clusters in `isthmus problem list`");
        let help = "Seconds since the Kubernetes API stopped answering; 0 while it answers";
        let services_stale_seconds = gauge("services_stale_seconds", help);
        let generation = gauge("snapshot_generation", "Generation of the published snapshot");
        let vips_unbound = gauge("vips_unbound", "Virtual addresses that cannot be listened on");
        let issuance_waiting = gauge("issuance_waiting", "Gateways that wait for the root to certify them");
        let help = "Seconds for which the first of these waits; 0 while none does";
        let issuance_wait_seconds = gauge("issuance_longest_wait_seconds", help);
        let help = "When this gateway's own certificates end, in seconds since the Unix epoch; 0 before it has any";
        let certificates_end = gauge("certificates_end_timestamp_seconds", help);
        let help = "Sidecars that gave no sign of life for a while and did not close their connection";
        let sidecars_silent = gauge("sidecars_silent", help);
        let failovers = Family::default();
        let help = "Seconds for which calls of a service have gone to other clusters than usual";
        group.register("failover_seconds", help, Family::clone(&failovers));
        let replicas = ReplicaGauges::register(group);
        let clusters = ClusterInfo::register(group);
        let expiry = ExpiryGauges::register(group);
        Self {
            registry: Mutex::new(registry),
            calls,
            problems,
            exports,
            peers_up,
            peers_down,
            term,
            leads,
            applied,
            stale_seconds,
            registry_problems,
            outages,
            services_stale_seconds,
            generation,
            vips_unbound,
            issuance_waiting,
            issuance_wait_seconds,
            certificates_end,
            sidecars_silent,
            replicas,
            clusters,
            expiry,
            failovers,
            state,
        }
    }

    fn expose(&self, asked: &HeaderMap) -> Result<MetricsText, fmt::Error> {
        let registry = self.registry.lock();
        self.read();
        expose(&registry, &self.calls, asked)
    }

    fn read(&self) {
        let int = |number: usize| i64::try_from(number).unwrap_or(i64::MAX);
        let long = |number: u64| i64::try_from(number).unwrap_or(i64::MAX);
        let now = self.state.read(SystemTime::now().into());
        self.problems.set(int(now.source.problems.len() + now.source.problems_suppressed));
        self.exports.set(int(now.registry.exports().len()));
        self.peers_up.set(int(now.peers.values().filter(|peer| peer.reach == Reach::Up).count()));
        self.peers_down.set(int(now
            .peers
            .iter()
            .filter(|(id, peer)| peer.reach == Reach::Down && !now.is_switched_off(**id))
            .count()));
        self.term.set(long(now.status.term));
        self.leads.set(i64::from(now.status.leader == Some(now.status.node)));
        self.applied.set(long(now.status.applied));
        self.stale_seconds.set(now.status.stale_since.map_or(0, |since| long(now.now.since(since).as_secs())));
        self.registry_problems.set(int(now.status.problems.len()));
        self.outages.set(int(now.problems().problems.iter().filter(|problem| problem.is_outage()).count()));
        let services_stale = now.source.stale_since.map_or(0, |since| long(now.now.since(since.into()).as_secs()));
        self.services_stale_seconds.set(services_stale);
        let issuance = now.issuance_status();
        self.issuance_waiting.set(int(issuance.waiting));
        self.issuance_wait_seconds.set(issuance.longest_wait_ms.map_or(0, |wait| long(wait / 1000)));
        self.certificates_end.set(issuance.own_certificates_end.map_or(0, |end| long(end.0 / 1000)));
        let sidecars = self.state.attached.list();
        self.sidecars_silent.set(int(sidecars.iter().filter(|sidecar| sidecar.silent_for.is_some()).count()));
        let mut replicas = now.replicas();
        replicas.replicas.retain(|replica| !now.is_switched_off(replica.member.node));
        self.replicas.read(&replicas);
        self.clusters.update(&now.clusters());
        self.expiry.update(&now.held_certificates(), now.system_time());
        self.failovers.clear();
        for event in self.state.live.ongoing_events() {
            if let EventKey { kind: EventKind::Failover, service: Some(service), cluster: Some(cluster), .. } =
                event.key
            {
                let labels = FailoverLabels { service: service.to_string(), failed_cluster: cluster.to_string() };
                // Callers in several clusters may have failed over from the same cluster. Report the age of the oldest
                // failover.
                let age = self.failovers.get_or_create(&labels);
                age.set(age.get().max(long(now.now.since(event.last_at).as_secs())));
            }
        }
        self.generation.set(long(now.snapshot.generation));
        self.vips_unbound.set(int(now.vips.unbound.len()));
    }
}

async fn exposition(State(Exposition(gauges)): State<Exposition>, asked: HeaderMap) -> impl IntoResponse {
    let response = gauges.calls.scrapes.respond(&asked, || gauges.expose(&asked)).await;
    response.map(|response| response.map(Body::from_stream)).map_err(|_| StatusCode::INTERNAL_SERVER_ERROR)
}

/// Reports ready once the gateway's registry contains the federation. Losing the quorum later does not make the gateway
/// unready: it keeps serving the last committed state.
///
/// In Kubernetes, only ready pods get connections from other clusters, and the registry is replicated over these. A
/// gateway without a ready sibling, such as the first of a joining cluster, is therefore ready without the registry.
async fn readyz(State(state): State<AdminState>) -> (StatusCode, &'static str) {
    let is_first = state.pod.as_ref().is_some_and(|pod| pod.ready_siblings.borrow().is_empty());
    let standing = state.standing.borrow().clone();
    // A pod is ready only once its membership is checked, because a retained volume may belong to a removed gateway.
    let is_checked = standing.is_checked || state.pod.is_none();
    if !standing.can_serve(SystemTime::now().into()) {
        (
            StatusCode::SERVICE_UNAVAILABLE,
            "this gateway was removed, or its certificate has expired: see `isthmus problem list`\n",
        )
    } else if is_first || (is_checked && state.registry.borrow().federation().is_some()) {
        (StatusCode::OK, "ok\n")
    } else {
        (StatusCode::SERVICE_UNAVAILABLE, "waiting for the registry\n")
    }
}

async fn livez() -> &'static str {
    "ok\n"
}
