//! State shared by all listeners: the view, the identity, and the pools and counters that outlive requests.

mod drain;
mod upkeep;

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::{Duration, SystemTime};

pub use drain::{DrainPhase, GatewayDrain, SessionAdmission};
use http::HeaderValue;
use ipnet::IpNet;
use isthmus_decision::plan::why_no_instance;
use isthmus_identity::tls::LiveIdentity;
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::telemetry::{CallCounts, Edge};
use isthmus_model::service::Topology;
use isthmus_model::view::{Lookup, LookupKey};
use isthmus_model::view::{Service, View};
use isthmus_resolver::Resolver;
use isthmus_settings::limits::ClientLimits;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, mpsc, watch};
use tokio::time::sleep;

use crate::agent::{ANSWER_WITHIN, AgentHandle, STARTING_GATEWAY_WITHIN};
use crate::comparisons::Comparisons;
use crate::http::h2::successor::ServedSessions;
use crate::istiod::Istiod;
use crate::metrics::Metrics;
use crate::observe::Observer;
use crate::observe::peer::WorkloadNames;
use crate::observe::telemetry::TelemetrySinks;
use crate::plugins::Plugins;
use crate::rate_limit::RateLimiter;
use crate::rate_limit::federated::FederatedLimits;
use crate::upstream::admission::Limiters;
use crate::upstream::balance::Balancer;
use crate::upstream::external::ExternalServices;
use crate::upstream::istio::{IstioPools, IstioServer};
use crate::upstream::over_tls::TlsApplications;
use crate::upstream::sidecar_probe::Neighbours;
use crate::upstream::{application, session};

/// The maximum of mirrored requests in flight, each with up to 64 KiB of body. Further requests are not mirrored.
const COPIES_MAX: usize = 256;

/// The maximum size of [`EmptyServices`].
const EMPTY_SERVICES_MAX: usize = 256;

/// Services that were called although no cluster has an instance, to warn the operator. Clones share the set.
#[derive(Clone, Debug, Default)]
pub struct EmptyServices(Arc<Mutex<BTreeSet<ServiceName>>>);

impl EmptyServices {
    /// Records a call of `service`, if it has no instance.
    pub fn record_call(&self, service: &Service) {
        if !service.has_instances() {
            let mut called = self.0.lock();
            if called.len() < EMPTY_SERVICES_MAX {
                called.insert(service.name.clone());
            }
        }
    }

    /// Returns the recorded services that still have no instance.
    #[must_use]
    pub fn still_without_instances(&self, view: &View) -> Vec<ServiceName> {
        let mut called = self.0.lock();
        called.retain(|name| view.services.get(name).is_some_and(|service| !service.has_instances()));
        called.iter().cloned().collect()
    }
}

/// Asks the gateway for missing parts of the view. The same question may be sent many times.
pub type LookupSender = mpsc::Sender<LookupKey>;

/// The data plane of one process. Clones share everything.
#[derive(Clone)]
pub struct DataPlane(Arc<DataPlaneState>);

struct DataPlaneState {
    view: watch::Receiver<Arc<View>>,
    /// Signals each view that may forbid an open call.
    access_changes: watch::Sender<()>,
    demand: Option<LookupSender>,
    /// The agent, in a sidecar.
    agent: Option<AgentHandle>,
    identity: LiveIdentity,
    metrics: Arc<Metrics>,
    clients: ClientLimits,
    balancer: Balancer,
    limiters: Limiters,
    observer: Observer,
    /// The number of requests handled on the caller's side.
    calls: AtomicU64,
    is_shutdown_announced: AtomicBool,
    drain: GatewayDrain,
    empty_services: EmptyServices,
    sessions: session::SessionPool,
    served_sessions: Arc<ServedSessions>,
    applications: application::ApplicationPool,
    tls_applications: TlsApplications,
    istio: Option<IstioPools>,
    resolver: Resolver,
    neighbours: Neighbours,
    external_services: ExternalServices,
    /// Permits for mirrored requests.
    copies: Arc<Semaphore>,
    limiter: RateLimiter,
    federated_limits: FederatedLimits,
}

/// The settings in which the data planes of sidecars and gateways differ.
#[derive(Default)]
struct DataPlaneOptions {
    demand: Option<LookupSender>,
    agent: Option<AgentHandle>,
    names: Option<WorkloadNames>,
    place: Topology,
    pod_cidrs: Vec<IpNet>,
    clients: Option<ClientLimits>,
    istiod: Option<Istiod>,
}

impl DataPlane {
    /// A data plane over `view`. `demand` is `None` where the view is complete.
    #[must_use]
    pub fn new(
        view: watch::Receiver<Arc<View>>,
        demand: Option<LookupSender>,
        identity: LiveIdentity,
        metrics: Arc<Metrics>,
    ) -> Self {
        Self::with_options(view, identity, metrics, DataPlaneOptions { demand, ..DataPlaneOptions::default() })
    }

    /// The data plane of a gateway, with limits for clients without a sidecar.
    #[must_use]
    pub fn of_gateway(
        view: watch::Receiver<Arc<View>>,
        identity: LiveIdentity,
        metrics: Arc<Metrics>,
        clients: ClientLimits,
        istiod: Option<Istiod>,
    ) -> Self {
        Self::with_options(
            view,
            identity,
            metrics,
            DataPlaneOptions { clients: Some(clients), istiod, ..DataPlaneOptions::default() },
        )
    }

    /// The data plane of a sidecar at `place`.
    #[must_use]
    pub fn of_sidecar(
        agent: &AgentHandle,
        metrics: Arc<Metrics>,
        place: Topology,
        pod_cidrs: Vec<IpNet>,
        names: Option<WorkloadNames>,
        istiod: Option<Istiod>,
    ) -> Self {
        let AgentHandle { view, demand, identity, .. } = agent.clone();
        let options = DataPlaneOptions {
            demand: Some(demand),
            agent: Some(agent.clone()),
            names,
            place,
            pod_cidrs,
            clients: None,
            istiod,
        };
        Self::with_options(view, identity, metrics, options)
    }

    fn with_options(
        view: watch::Receiver<Arc<View>>,
        identity: LiveIdentity,
        metrics: Arc<Metrics>,
        options: DataPlaneOptions,
    ) -> Self {
        let DataPlaneOptions { demand, agent, names, place, pod_cidrs, clients, istiod } = options;
        let sessions = match &agent {
            Some(agent) => session::SessionPool::of_sidecar(agent, metrics.clone()),
            None => session::SessionPool::new(view.clone(), identity.clone(), metrics.clone()),
        };
        let comparisons = agent.as_ref().map(|agent| agent.comparisons.clone()).unwrap_or_default();
        let own_address = agent.as_ref().map(|agent| agent.workload_address);
        let balancer = Balancer::new(metrics.clone(), place, own_address, comparisons);
        let limiters = Limiters::new(metrics.overloads.clone());
        let applications = application::ApplicationPool::default();
        let observer = Observer::new(names, identity.clone(), metrics.pairs.clone(), metrics.telemetry.clone());
        let calls = AtomicU64::new(0);
        let federated_limits = agent.as_ref().map(|agent| agent.limits.clone()).unwrap_or_default();
        let shared = DataPlaneState {
            view,
            access_changes: watch::Sender::default(),
            demand,
            agent,
            identity,
            metrics,
            clients: clients.unwrap_or(ClientLimits::DEFAULT),
            balancer,
            limiters,
            observer,
            calls,
            is_shutdown_announced: AtomicBool::new(false),
            drain: GatewayDrain::default(),
            empty_services: EmptyServices::default(),
            sessions,
            served_sessions: Arc::default(),
            applications,
            tls_applications: TlsApplications::default(),
            istio: istiod.map(IstioPools::new),
            resolver: Resolver::default(),
            neighbours: Neighbours::new(pod_cidrs),
            external_services: ExternalServices::default(),
            copies: Arc::new(Semaphore::new(COPIES_MAX)),
            limiter: RateLimiter::default(),
            federated_limits,
        };
        let shared = Arc::new(shared);
        tokio::spawn(upkeep::propagate_view_changes(shared.view.clone(), Arc::downgrade(&shared)));
        tokio::spawn(upkeep::sweep_tables(Arc::downgrade(&shared)));
        Self(shared)
    }

    /// The reason that the application gets for a failed call: `error`, unless its own sidecar cannot serve traffic.
    pub(crate) fn failure_reason(&self, error: impl Into<String>) -> String {
        let state = self.0.agent.as_ref().map(|agent| agent.state.borrow().clone());
        let lacking = state.and_then(|state| state.unready_reason(SystemTime::now()));
        lacking.map_or_else(|| error.into(), |lacking| format!("this workload's own sidecar has {lacking}"))
    }

    /// Reports to the gateway that `client` calls the workload in plaintext.
    pub(crate) fn note_plaintext(&self, client: IpAddr) {
        if let Some(agent) = &self.0.agent {
            agent.plaintext.report_client(client);
        }
    }

    /// Services that were called and have no instance.
    #[must_use]
    pub fn empty_services(&self) -> &EmptyServices {
        &self.0.empty_services
    }

    /// Records a call of a service without instances, and returns the error message for it.
    pub(crate) fn no_instance(&self, service: &Service) -> String {
        self.0.empty_services.record_call(service);
        let view = self.view();
        why_no_instance(service, view.services.get(&service.name).map_or(service, |whole| whole))
    }

    /// The current view.
    #[must_use]
    pub fn view(&self) -> Arc<View> {
        self.0.view.borrow().clone()
    }

    /// Subscribes to changes of the view.
    #[must_use]
    pub fn watch_view(&self) -> watch::Receiver<Arc<View>> {
        self.0.view.clone()
    }

    /// Subscribes to the later changes of the view that may forbid an open call.
    pub(crate) fn watch_access(&self) -> watch::Receiver<()> {
        self.0.access_changes.subscribe()
    }

    /// Whether this is a sidecar to which no gateway sends changes.
    pub(crate) fn is_detached(&self) -> bool {
        self.0.agent.as_ref().is_some_and(AgentHandle::is_detached)
    }

    /// The address of a sidecar's workload.
    pub(crate) fn workload_address(&self) -> Option<IpAddr> {
        self.0.agent.as_ref().map(|agent| agent.workload_address)
    }

    /// This process's identity, as a server and as a client.
    #[must_use]
    pub fn identity(&self) -> &LiveIdentity {
        &self.0.identity
    }

    /// This data plane's metrics.
    #[must_use]
    pub fn metrics(&self) -> &Arc<Metrics> {
        &self.0.metrics
    }

    /// The plug-ins that process requests.
    #[must_use]
    pub fn plugins(&self) -> &Plugins {
        &self.0.metrics.plugins
    }

    /// The observer, which counts requests and connections by workload.
    pub(crate) fn observer(&self) -> &Observer {
        &self.0.observer
    }

    /// Access log and spans.
    #[must_use]
    pub fn telemetry(&self) -> &TelemetrySinks {
        self.0.observer.telemetry()
    }

    /// Returns the calls counted since the previous invocation, and the time since then. Their
    /// [operations](Edge::is_operation) follow them.
    #[must_use]
    pub fn take_calls(&self) -> (Duration, Vec<(Edge, CallCounts)>) {
        let (covers, mut calls) = self.0.metrics.pairs.take_calls();
        calls.extend(self.0.metrics.operations.take_calls());
        (covers, calls)
    }

    /// Limits for one client without a sidecar.
    pub(crate) fn client_limits(&self) -> ClientLimits {
        self.0.clients
    }

    pub(crate) fn balancer(&self) -> &Balancer {
        &self.0.balancer
    }

    /// The overload protection of the instances that this data plane calls directly.
    pub(crate) fn limiters(&self) -> &Limiters {
        &self.0.limiters
    }

    /// The cluster comparisons that have results to report to the gateway.
    #[must_use]
    pub fn comparisons(&self) -> &Comparisons {
        &self.0.balancer.comparisons
    }

    pub(crate) fn count_call(&self) {
        self.0.calls.fetch_add(1, Ordering::Relaxed);
    }

    /// Resolves when no request has begun on the caller's side for `pause`.
    pub(crate) async fn no_more_calls(&self, pause: Duration) {
        let mut before = None;
        while before != Some(self.0.calls.load(Ordering::Relaxed)) {
            before = Some(self.0.calls.load(Ordering::Relaxed));
            tokio::time::sleep(pause).await;
        }
    }

    pub(crate) fn sessions(&self) -> &session::SessionPool {
        &self.0.sessions
    }

    pub(crate) fn served_sessions(&self) -> &Arc<ServedSessions> {
        &self.0.served_sessions
    }

    pub(crate) fn application_pool(&self) -> &application::ApplicationPool {
        &self.0.applications
    }

    /// Connections to applications that speak TLS themselves.
    pub(crate) fn tls_applications(&self) -> &TlsApplications {
        &self.0.tls_applications
    }

    /// The certificate from istiod, if the cluster also runs Istio.
    #[must_use]
    pub fn istiod(&self) -> Option<&Istiod> {
        self.0.istio.as_ref().map(IstioPools::istiod)
    }

    /// Whether a call that begins here may use the certificate from istiod. Of a gateway's calls, only those with the
    /// mark of its `ingress` may: through its forward proxy or a plug-in, anybody would pass Istio's `STRICT` mode.
    pub(crate) fn vouches_to_istio(&self, ingress: Option<&HeaderValue>) -> bool {
        self.0.agent.is_some() || ingress.is_some()
    }

    /// Connections to a sidecar of Istio. `None` if this data plane is not set up for Istio, and calls it in plaintext.
    pub(crate) fn istio_pool(&self, server: Option<&IstioServer>) -> Option<application::ApplicationPool> {
        Some(self.0.istio.as_ref()?.get(server?))
    }

    /// The resolver for external hosts.
    pub(crate) fn dns_resolver(&self) -> &Resolver {
        &self.0.resolver
    }

    pub(crate) fn neighbours(&self) -> &Neighbours {
        &self.0.neighbours
    }

    pub(crate) fn external_services(&self) -> &ExternalServices {
        &self.0.external_services
    }

    /// The counters of local rate limits.
    pub(crate) fn limiter(&self) -> &RateLimiter {
        &self.0.limiter
    }

    /// The counters of federation-wide rate limits.
    #[must_use]
    pub fn federated_limits(&self) -> &FederatedLimits {
        &self.0.federated_limits
    }

    /// Takes a permit for a mirrored request, if one is free.
    pub(crate) fn try_start_mirror(&self) -> Option<OwnedSemaphorePermit> {
        self.0.copies.clone().try_acquire_owned().ok()
    }

    /// Looks up the service at `host`:`port`. If a partial view lacks it, asks the gateway and waits. Returns
    /// [`Lookup::NotRequested`] only if no answer comes in time.
    pub async fn find_host(&self, host: &str, port: u16) -> Lookup {
        // Only a name without a dot depends on the caller's namespace.
        let own = if host.contains('.') { None } else { self.identity().id() };
        let namespace = own.as_ref().and_then(SpiffeId::as_workload).map(|workload| &workload.namespace);
        self.look_up(ANSWER_WITHIN, |view| view.find_host(host, port, namespace)).await
    }

    /// Looks up a service by name, like [`find_host`](Self::find_host).
    pub async fn find_service(&self, service: &ServiceName, port: u16) -> Lookup {
        self.look_up(ANSWER_WITHIN, |view| view.find_service(service, port)).await
    }

    /// Looks up a service by address, like [`find_host`](Self::find_host). A `timeout` below [`ANSWER_WITHIN`] is for a
    /// call that can do without the answer.
    pub async fn find_address(&self, address: SocketAddr, timeout: Duration) -> Lookup {
        self.look_up(timeout, |view| view.find_address(address)).await
    }

    async fn look_up(&self, wait_max: Duration, look: impl Fn(&View) -> Lookup) -> Lookup {
        let found = look(&self.view());
        match (&found, &self.0.demand) {
            (Lookup::NotRequested(_), Some(demand)) => {
                let waiting = async {
                    tokio::select! {
                        answer = self.subscribe_and_wait(demand, look) => Some(answer),
                        () = self.wait_for_lookup_timeout(wait_max) => None,
                    }
                };
                Box::pin(waiting).await.unwrap_or(found)
            }
            _ => found,
        }
    }

    /// Returns when a lookup should give up.
    async fn wait_for_lookup_timeout(&self, wait_max: Duration) {
        sleep(wait_max).await;
        let is_starting = self.0.agent.as_ref().is_some_and(|agent| agent.state.borrow().awaits_first_update());
        if is_starting && wait_max >= ANSWER_WITHIN {
            sleep(STARTING_GATEWAY_WITHIN).await;
        }
    }

    /// Subscribes at the gateway until the view answers the lookup. An address may resolve to a name that needs a
    /// further subscription.
    async fn subscribe_and_wait(&self, demand: &LookupSender, look: impl Fn(&View) -> Lookup) -> Lookup {
        let mut view = self.0.view.clone();
        let mut asked = None;
        loop {
            let current = view.borrow_and_update().clone();
            let found = look(&current);
            let Lookup::NotRequested(question) = &found else { return found };
            if asked.as_ref() != Some(question) {
                if demand.send(question.clone()).await.is_err() {
                    return found;
                }
                asked = Some(question.clone());
            }
            if view.changed().await.is_err() {
                return found;
            }
        }
    }
}
