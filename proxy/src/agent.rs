//! The sidecar's link to its cluster's gateways, which keeps its identity and view current over one stream.
//!
//! [`Agent::start`] spawns a task that keeps a stream to one gateway. It updates a [`LiveIdentity`] and a watched
//! [`View`], which remain when the gateway is lost: without any gateway, a sidecar serves with its last view until its
//! certificate expires, and [`AgentState`] shows the age of both. The view is loaded on demand: when it lacks a service
//! or address, the data plane subscribes to it. These subscriptions ("questions") are resent on every new stream.
//!
//! The modules, in the order of a stream: [`attempts`] chooses the gateway and the authentication method, [`connect`]
//! connects with TLS, `session` runs the stream, `observe` reports telemetry, and [`views`] decides what to subscribe
//! to and what to publish, without I/O.
//!
//! The identity is also stored on disk ([`identity_file`]), so that a restart needs no token. Views and subscriptions
//! are not.

pub mod attempts;
pub mod connect;
pub mod identity_file;
mod modules;
mod observe;
mod plaintext;
mod session;
pub mod views;

use std::collections::BTreeMap;
use std::hash::{BuildHasher, RandomState};
use std::net::{IpAddr, SocketAddr};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use attempts::{AttachAttempts, AuthMethod, ControlAddr};
use isthmus_identity::{BearerToken, CertificateTerm, LiveIdentity, clock};
use isthmus_model::name::TrustDomain;
use isthmus_model::name::locality::Locality;
use isthmus_model::value::digest::Digest;
use isthmus_model::view::LookupKey;
use isthmus_model::view::{Site, View};
pub use modules::GatewayModules;
use modules::ModuleClient;
pub use observe::DryRunRequest;
pub use plaintext::PlaintextClients;
use tokio::sync::{Notify, mpsc, watch};
use tokio_util::sync::CancellationToken;
use tracing::{debug, info, warn};
use views::{Questions, ViewTracker};

use crate::comparisons::Comparisons;
use crate::metrics::Metrics;
use crate::rate_limit::federated::FederatedLimits;

/// The longest that a request waits for a missing part of the view. The gateway answers from memory, so a longer
/// wait means that it is gone.
pub const ANSWER_WITHIN: Duration = Duration::from_secs(2);
/// The further wait for a gateway that has just started, and needs up to 5 s to catch up.
pub(crate) const STARTING_GATEWAY_WITHIN: Duration = Duration::from_secs(4);

/// The capacity of the queue of lookups from the data plane to the agent. The queue does not drain without a gateway; a
/// request that finds it full waits as long as it would for an answer.
pub const DEMAND_LEN: usize = 1024;

/// The cause behind every failure to attach once the sidecar's roots have expired.
const ROOTS_EXPIRED: &str = "the root certificate that this sidecar knows has expired (docs/how-to/expired-root.md): ";

/// The agent's configuration.
#[derive(Clone, Debug)]
pub struct AgentConfig {
    /// The trust domain of the cluster that the workload runs in.
    pub trust_domain: TrustDomain,
    /// The workload's authentication method.
    pub introduction: BootstrapAuth,
    /// The workload's address in its cluster's endpoints.
    pub workload_address: IpAddr,
    /// The workload's address in the other IP family, in a dual-stack pod.
    pub second_address: Option<IpAddr>,
    /// The file that stores the identity. Not used with [`BootstrapAuth::User`], which is valid after a restart too.
    pub identity_file: Option<PathBuf>,
    /// Whether the workload may call only the listed hosts outside the federation.
    pub external_hosts: bool,
}

/// The authentication method of a workload before it has a certificate.
#[derive(Clone, Debug)]
pub enum BootstrapAuth {
    /// Authenticates with a workload token.
    Token {
        /// The token, which also pins the gateway's root certificate.
        token: BearerToken,
        /// The control ports of the local cluster's gateways, at least one.
        gateways: Vec<SocketAddr>,
    },
    /// Authenticates with the pod's service account token, which the gateway verifies with the Kubernetes API.
    ServiceAccount {
        /// The file in which the kubelet keeps the current token.
        token_file: PathBuf,
        /// Pins the gateway's root at the first contact: SHA-256 of its key.
        root: Digest,
        /// `host:port` of the gateways' control port.
        gateway: String,
    },
    /// Authenticates as the sidecar's Unix user, to the gateway on the same machine. Any process that can create this
    /// socket is trusted as that gateway.
    User {
        /// The gateway's control socket.
        socket: PathBuf,
    },
}

impl BootstrapAuth {
    fn gateways(&self) -> Vec<ControlAddr> {
        match self {
            Self::Token { gateways, .. } => gateways.iter().copied().map(ControlAddr::Port).collect(),
            Self::ServiceAccount { gateway, .. } => vec![ControlAddr::Host(gateway.clone())],
            Self::User { socket } => vec![ControlAddr::Socket(socket.clone())],
        }
    }
}

/// The agent's status.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct AgentState {
    /// The gateway that the sidecar is attached to.
    pub gateway: Option<ControlAddr>,
    /// The time of the last attach or detach.
    pub since: SystemTime,
    /// When a gateway last sent a message. While detached, this shows how stale the view may be.
    pub heard_at: Option<SystemTime>,
    /// When the certificate expires.
    pub certified_until: Option<SystemTime>,
    /// The generation of the published view; 0 before the first.
    pub generation: u64,
    /// Why the last session ended, or the last attempt failed; `None` while attached.
    pub problem: Option<String>,
}

impl AgentState {
    /// Whether traffic can be served: there is a view and a valid certificate.
    #[must_use]
    pub fn is_ready(&self, now: SystemTime) -> bool {
        self.generation > 0 && self.is_certified(now)
    }

    /// Whether the gateway has only greeted the sidecar. One that starts holds its view back until it has caught up.
    pub(crate) fn awaits_first_update(&self) -> bool {
        self.gateway.is_some() && self.heard_at == Some(self.since)
    }

    fn is_certified(&self, now: SystemTime) -> bool {
        self.certified_until.is_some_and(|until| now < until)
    }

    /// Why the sidecar cannot serve traffic; `None` if it can.
    #[must_use]
    pub fn unready_reason(&self, now: SystemTime) -> Option<String> {
        let lacking = match (self.is_certified(now), self.generation) {
            (false, _) => "no identity",
            (true, 0) => "no view of the federation",
            (true, _) => return None,
        };
        Some(format!("{lacking}: {}", self.problem.as_deref().unwrap_or("waiting for the gateway")))
    }
}

/// The agent's outputs. Dropping the handle does not stop the agent; cancelling its shutdown token does.
#[derive(Clone, Debug)]
pub struct AgentHandle {
    /// The view: blank, with generation 0, until a gateway sends one.
    pub view: watch::Receiver<Arc<View>>,
    /// The queue for lookups that the view cannot answer; the agent subscribes to them.
    pub demand: mpsc::Sender<LookupKey>,
    /// The identity.
    pub identity: LiveIdentity,
    /// The address of the sidecar's workload.
    pub workload_address: IpAddr,
    /// The agent's status.
    pub state: watch::Receiver<AgentState>,
    /// Reports plaintext clients to the gateway.
    pub plaintext: PlaintextClients,
    /// The local counts for federation-wide limits, which the gateway divides.
    pub limits: FederatedLimits,
    /// The per-cluster call results, which the gateway pools with the results of other sidecars.
    pub comparisons: Arc<Comparisons>,
    /// The dry runs that the gateway requests.
    pub dry_runs: watch::Receiver<DryRunRequest>,
    /// Fetches the WebAssembly modules of plug-ins.
    pub modules: GatewayModules,
}

impl AgentHandle {
    /// Whether no gateway sends changes.
    pub(crate) fn is_detached(&self) -> bool {
        let state = self.state.borrow().clone();
        state.gateway.is_none() || state.awaits_first_update()
    }

    /// Waits until traffic can be served. Never returns after the agent was shut down.
    pub async fn ready(&self) {
        let mut state = self.state.clone();
        if state.wait_for(|state| state.is_ready(SystemTime::now())).await.is_err() {
            std::future::pending::<()>().await;
        }
    }
}

impl AgentHandle {
    /// Watches whether traffic can be served.
    #[must_use]
    pub fn watch_ready(&self) -> watch::Receiver<bool> {
        let (publish, ready) = watch::channel(false);
        let mut state = self.state.clone();
        tokio::spawn(async move {
            loop {
                let current = state.borrow_and_update().clone();
                let now = SystemTime::now();
                let ready = current.is_ready(now);
                publish.send_if_modified(|known| std::mem::replace(known, ready) != ready);
                tokio::select! {
                    changed = state.changed() => if changed.is_err() { return },
                    () = publish.closed() => return,
                    () = clock::sleep_until(current.certified_until.unwrap_or(now)), if ready => {}
                }
            }
        });
        ready
    }
}

/// The agent's state that outlives a stream to a gateway.
#[derive(Debug)]
pub struct Agent {
    config: AgentConfig,
    identity: LiveIdentity,
    demand: mpsc::Receiver<LookupKey>,
    plaintext: mpsc::Receiver<IpAddr>,
    limits: FederatedLimits,
    comparisons: Arc<Comparisons>,
    dry_runs: watch::Sender<DryRunRequest>,
    attachment: watch::Sender<ModuleClient>,
    metrics: Arc<Metrics>,
    published: watch::Sender<Arc<View>>,
    state: watch::Sender<AgentState>,
    attempts: AttachAttempts,
    questions: Questions,
    views: ViewTracker,
    /// When to renew the certificate; in the past before the first.
    renew_at: SystemTime,
    /// When the certificate arrived. If the clock is set back further, the certificate is not valid yet.
    certified_at: SystemTime,
    /// Notified when credentials or roots change.
    changed: Arc<Notify>,
    /// The last error of each authentication method since the last attach, so that a repeated error is not warned about
    /// again.
    last_errors: BTreeMap<AuthMethod, String>,
}

impl Agent {
    /// Starts the agent's task on the current runtime. It ends when `shutdown` is cancelled.
    ///
    /// # Panics
    /// When `config` has no gateway, or outside of a tokio runtime.
    #[must_use]
    pub fn start(config: AgentConfig, metrics: Arc<Metrics>, shutdown: CancellationToken) -> AgentHandle {
        let workload_address = config.workload_address;
        let gateways = config.introduction.gateways();
        assert!(!gateways.is_empty(), "a sidecar needs a gateway's address");
        let unknown: Locality = "unknown".parse().expect("a label");
        let TrustDomain { federation, cluster } = config.trust_domain.clone();
        let site = Site { federation, cluster, locality: unknown };
        let (published, view) = watch::channel(Arc::new(views::empty_view(site.clone())));
        let (demand, questions) = mpsc::channel(DEMAND_LEN);
        let (plaintext, reports) = PlaintextClients::new();
        let limits = FederatedLimits::default();
        let (dry_runs, asked) = watch::channel(None);
        let (attachment, modules) = watch::channel(None);
        let comparisons = Arc::<Comparisons>::default();
        let since = SystemTime::now();
        let identity = LiveIdentity::new();
        let changed = Arc::new(Notify::new());
        identity_file::load(&config, &identity);
        let blank =
            AgentState { gateway: None, since, heard_at: None, certified_until: None, generation: 0, problem: None };
        let (state, watched) = watch::channel(blank);
        if let Some(path) = identity_file::path(&config) {
            let keeping = identity_file::save_changes(identity.clone(), path.to_owned(), changed.clone());
            tokio::spawn(shutdown.clone().run_until_cancelled_owned(keeping));
        }
        let mut agent = Self {
            attempts: AttachAttempts::new(gateways),
            config,
            identity: identity.clone(),
            demand: questions,
            plaintext: reports,
            limits: limits.clone(),
            comparisons: comparisons.clone(),
            dry_runs,
            attachment,
            metrics,
            published,
            state,
            questions: Questions::default(),
            views: ViewTracker::new(site),
            renew_at: SystemTime::UNIX_EPOCH,
            certified_at: since,
            changed,
            last_errors: BTreeMap::new(),
        };
        if let Some(identity) = agent.identity.id() {
            let until = agent.note_certificate(since);
            info!(%identity, remaining_secs = until.as_secs(), "using the stored certificate");
        }
        tokio::spawn(async move { shutdown.run_until_cancelled(agent.run()).await });
        AgentHandle {
            workload_address,
            view,
            comparisons,
            demand,
            identity,
            state: watched,
            plaintext,
            limits,
            dry_runs: asked,
            modules: GatewayModules(modules),
        }
    }

    async fn run(mut self) {
        loop {
            // An expired certificate counts too: the gateway renews it. A service account authenticates with its token
            // instead, which is always valid; its certificates name no token.
            let by_account = matches!(self.config.introduction, BootstrapAuth::ServiceAccount { .. });
            let certified = !by_account && self.identity.trust().is_some() && self.identity.id().is_some();
            let (gateway, proof) = self.attempts.next_attempt(certified);
            let Err(error) = Box::pin(session::run(&mut self, &gateway, proof)).await;
            self.on_detached(&gateway, proof, &error);
            tokio::time::sleep(self.attempts.next_backoff(random())).await;
        }
    }

    /// Returns the lowest version of the rule format that can express the policies in the published view.
    fn rules_form(&self) -> u32 {
        let is_guarding = !self.published.borrow().guarded.is_empty();
        if is_guarding { isthmus_wire::view::DIRECT_POLICIES_FORM } else { 0 }
    }

    fn on_attached(&mut self, gateway: &ControlAddr) {
        info!(%gateway, "attached to gateway");
        self.last_errors.clear();
        let now = SystemTime::now();
        self.state.send_modify(|state| {
            state.gateway = Some(gateway.clone());
            state.since = now;
            state.heard_at = Some(now);
            state.problem = None;
        });
    }

    fn on_message(&self) {
        self.state.send_modify(|state| state.heard_at = Some(SystemTime::now()));
    }

    fn on_detached(&mut self, gateway: &ControlAddr, proof: AuthMethod, error: &connect::AgentSessionError) {
        let now = SystemTime::now();
        let heard_at = self.state.borrow().heard_at;
        let silence = heard_at.and_then(|at| now.duration_since(at).ok()).map(|silence| silence.as_secs());
        let generation = self.state.borrow().generation;
        let cause = if self.have_roots_expired(now) { ROOTS_EXPIRED } else { "" };
        let error = format!("{cause}{error}");
        let problem = format!("{gateway}: {error}");
        // An unreachable gateway is one event, not one per attempt.
        if self.last_errors.insert(proof, problem.clone()).as_ref() == Some(&problem) {
            debug!(%gateway, generation, view_age_secs = silence, "still not attached to gateway: {error}");
        } else {
            warn!(%gateway, generation, view_age_secs = silence, "not attached to gateway: {error}");
        }
        // Prefer the error of certificate authentication: the token is meant for the first contact, so its error says
        // less.
        let problem = self.last_errors.get(&AuthMethod::Certificate).cloned().unwrap_or(problem);
        self.state.send_modify(|state| {
            if state.gateway.take().is_some() {
                state.since = now;
            }
            state.problem = Some(problem);
        });
    }

    fn have_roots_expired(&self, now: SystemTime) -> bool {
        let has_expired = |root: &[u8]| CertificateTerm::read(root).is_some_and(|term| term.not_after <= now);
        self.identity.trust().is_some_and(|trust| trust.roots().all(has_expired))
    }

    /// Publishes the stream's view, unless it is held back until it covers all subscriptions. `force` ends that wait.
    fn publish_view(&mut self, force: bool) {
        if let Some(view) = self.views.view_to_publish(&self.questions, force) {
            let generation = view.generation;
            self.published.send_replace(view);
            self.state.send_modify(|state| state.generation = generation);
        }
    }

    /// Records a new certificate: schedules its renewal, and has it saved.
    fn on_certificate(&mut self, now: SystemTime) {
        let remaining = self.note_certificate(now);
        self.changed.notify_one();
        info!(
            identity = self.identity.id().map(tracing::field::display),
            lifetime_secs = remaining.as_secs(),
            "certified"
        );
    }

    /// Schedules the next renewal. Returns the remaining lifetime of the certificate.
    fn note_certificate(&mut self, now: SystemTime) -> Duration {
        let lifetime = self.identity.lifetime();
        let until = lifetime.map(|(_, not_after)| not_after);
        let remaining = lifetime.map(|lifetime| identity_file::remaining_validity(lifetime, now)).unwrap_or_default();
        self.certified_at = now;
        self.renew_at = now + identity_file::renew_after(remaining, random());
        self.state.send_modify(|state| state.certified_until = until);
        remaining
    }
}

/// Returns a random number, for jitter only: std's hasher keys are random per process and differ per call.
fn random() -> u64 {
    RandomState::new().hash_one(())
}

#[cfg(test)]
pub(crate) mod tests;
