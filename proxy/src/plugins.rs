//! Plug-ins in WebAssembly. Each runs in a process of its own, `isthmus-wasm`, which runs only while the view has the
//! plug-in. So the runtime takes no memory without plug-ins, and a crash does not end the data plane.
//!
//! [`process`] supervises these processes, [`link`] talks to them, and `pipeline/extend.rs` passes them requests. A new
//! version of a plug-in takes over when it is ready. Requests in flight finish with the version that they began with.
//!
//! The protocol is `plugin.proto` and not `ext_proc`: a gRPC stream for each request would cost more than most
//! plug-ins' own work. One process serves all requests of its plug-in, and a body stays in the data plane until the
//! plug-in reads it. The process has no files and no network, so the data plane makes its calls.

pub(crate) mod link;
mod memory;
mod metrics;
mod process;
mod spawn;

use std::collections::BTreeMap;
use std::fmt;
use std::pin::Pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use bytes::Bytes;
use isthmus_model::name::NamespacedName;
use isthmus_model::rules::plugin::Plugin;
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::value::digest::Digest;
use isthmus_model::view::View;
use isthmus_runtime::fair_queue::FairQueue;
use isthmus_wire::plugin::Call;
use link::PluginLink;
use metrics::PluginMetrics;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::timeout;
use tokio_util::sync::{CancellationToken, DropGuard};

/// The longest that a request waits for a plug-in that is starting. A restart after a failure takes a fraction of this.
const READY_WITHIN: Duration = Duration::from_secs(2);
/// The limit of plug-ins that start at once: compiling takes a core, and many times the memory of a running plug-in.
const STARTING: SharedLimit = SharedLimit { limit: 2, unit: "plug-ins that start" };
/// The limit of replaced versions that still have requests. Versions beyond it are stopped at once.
const RETIRING: SharedLimit = SharedLimit { limit: 16, unit: "replaced plug-ins" };

/// Why a data plane cannot fetch a plug-in's Wasm module.
#[derive(Debug, thiserror::Error)]
pub enum ModuleError {
    /// The gateway has not finished its own download.
    #[error("the gateway is still fetching the Wasm module")]
    Pending,
    /// The sidecar has no connection to a gateway.
    #[error("the sidecar is not connected to a gateway")]
    Detached,
    /// The gateway refused or aborted the download.
    #[error("{}", .0.message())]
    Gateway(#[from] tonic::Status),
    /// The download exceeds this many bytes.
    #[error("the Wasm module from the gateway is larger than {0} bytes")]
    TooLarge(usize),
    /// The download does not have this digest.
    #[error("the Wasm module from the gateway does not match the SHA-256 {0}")]
    WrongDigest(Digest),
    /// The download took longer than this.
    #[error("the gateway did not send the Wasm module within {0:?}")]
    Timeout(Duration),
}

/// The source of the plug-ins' Wasm modules.
pub trait Modules: Send + Sync + 'static {
    /// Fetches the Wasm module with this SHA-256 digest.
    fn fetch(&self, digest: Digest) -> Pin<Box<dyn Future<Output = Result<Bytes, ModuleError>> + Send + '_>>;
}

/// Makes an outgoing call for a plug-in, and sends the response over the link. The number identifies the calling
/// stream.
pub(crate) type MakeCall = Arc<dyn Fn(Arc<PluginLink>, u32, Call) + Send + Sync>;

/// Starts the processes of plug-ins.
#[derive(Clone)]
pub(crate) struct Launcher {
    pub(crate) plugins: Plugins,
    pub(crate) modules: Arc<dyn Modules>,
    /// The memory limit of each process, in bytes.
    pub(crate) memory_max: u64,
    pub(crate) make_call: MakeCall,
}

/// The plug-ins of a data plane. Clones share them.
#[derive(Clone, Default)]
pub struct Plugins(Arc<PluginTable>);

struct PluginTable {
    has_plugins: AtomicBool,
    /// The plug-ins, in the order in which requests pass them.
    running: Mutex<Arc<[Arc<PluginProcess>]>>,
    /// The status of each plug-in in the view, for the operator.
    states: watch::Sender<BTreeMap<NamespacedName, PluginState>>,
    metrics: PluginMetrics,
    starting: FairQueue,
    retiring: FairQueue,
}

impl Default for PluginTable {
    fn default() -> Self {
        Self {
            has_plugins: Default::default(),
            running: Default::default(),
            states: Default::default(),
            metrics: Default::default(),
            starting: FairQueue::new(STARTING),
            retiring: FairQueue::new(RETIRING),
        }
    }
}

/// The status of a plug-in, which the sidecar reports to its gateway.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct PluginState {
    /// The URL of its program.
    pub url: String,
    /// The SHA-256 of the program that runs.
    pub digest: Option<Digest>,
    /// The reason why the configured version does not run.
    pub problem: Option<String>,
    /// Whether it runs on a kernel without Landlock, where only seccomp restricts its process.
    pub lacks_landlock: bool,
}

/// A plug-in with its process.
pub(crate) struct PluginProcess {
    pub(crate) name: NamespacedName,
    pub(crate) plugin: Arc<Plugin>,
    /// How many plug-ins the data plane had when this one began.
    plugin_count: usize,
    state: watch::Receiver<ProcessState>,
}

/// The state of a plug-in's process.
#[derive(Clone)]
enum ProcessState {
    Starting,
    Ready {
        link: Arc<PluginLink>,
        lacks_landlock: bool,
    },
    /// The process failed, and is restarted after a pause.
    Failed(String),
}

impl PluginProcess {
    /// Returns the link to the process, waiting up to [`READY_WITHIN`] while it starts. `None` if it is not ready.
    pub(crate) async fn wait_for_link(&self) -> Option<Arc<PluginLink>> {
        let mut state = self.state.clone();
        let settled = timeout(READY_WITHIN, state.wait_for(|state| !matches!(state, ProcessState::Starting))).await;
        match settled.ok()?.ok()?.clone() {
            ProcessState::Ready { link, .. } => Some(link),
            ProcessState::Starting | ProcessState::Failed(_) => None,
        }
    }

    fn state(&self) -> ProcessState {
        self.state.borrow().clone()
    }
}

/// A plug-in with a supervised process, which ends once this is dropped and its last request is over.
struct Supervised {
    running: Arc<PluginProcess>,
    _wanted: DropGuard,
}

impl Supervised {
    /// Starts one of the data plane's `plugin_count` plug-ins.
    fn start(launcher: &Launcher, name: &NamespacedName, plugin: &Arc<Plugin>, plugin_count: usize) -> Self {
        let (publish, state) = watch::channel(ProcessState::Starting);
        let running = Arc::new(PluginProcess { name: name.clone(), plugin: plugin.clone(), plugin_count, state });
        let retired = CancellationToken::new();
        tokio::spawn(process::keep(launcher.clone(), running.clone(), publish, retired.clone()));
        Self { running, _wanted: retired.drop_guard() }
    }
}

/// A plug-in's serving version, and the version that will replace it.
struct PluginVersions {
    /// `None` for a new plug-in: requests bypass it until it is ready or has failed.
    present: Option<Supervised>,
    next: Option<Supervised>,
}

impl Plugins {
    /// Returns the current plug-ins. Nearly free if there are none.
    pub(crate) fn current(&self) -> Option<Arc<[Arc<PluginProcess>]>> {
        self.0.has_plugins.load(Ordering::Relaxed).then(|| self.0.running.lock().clone())
    }

    pub(crate) fn metrics(&self) -> &PluginMetrics {
        &self.0.metrics
    }

    fn starting(&self) -> &FairQueue {
        &self.0.starting
    }

    fn retiring(&self) -> &FairQueue {
        &self.0.retiring
    }

    /// Watches the status of each plug-in, by name.
    #[must_use]
    pub fn states(&self) -> watch::Receiver<BTreeMap<NamespacedName, PluginState>> {
        self.0.states.subscribe()
    }

    fn publish(&self, kept: &BTreeMap<NamespacedName, PluginVersions>) {
        let mut running: Vec<Arc<PluginProcess>> =
            kept.values().filter_map(|versions| Some(versions.present.as_ref()?.running.clone())).collect();
        running.sort_by(|one, other| one.plugin.sort_key(&one.name).cmp(&other.plugin.sort_key(&other.name)));
        let states = kept.iter().map(|(name, versions)| (name.clone(), versions.state())).collect();
        self.0.states.send_if_modified(|known| {
            let is_new = *known != states;
            *known = states;
            is_new
        });
        *self.0.running.lock() = running.into();
        self.0.has_plugins.store(!kept.is_empty(), Ordering::Relaxed);
    }
}

impl fmt::Debug for Plugins {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_map().entries(self.0.states.borrow().iter()).finish()
    }
}

impl PluginVersions {
    /// Returns the newest version.
    fn latest(&self) -> &PluginProcess {
        &self.next.as_ref().or(self.present.as_ref()).expect("there is one").running
    }

    fn state(&self) -> PluginState {
        let problem = match self.latest().state() {
            ProcessState::Failed(problem) => Some(problem),
            ProcessState::Starting | ProcessState::Ready { .. } => None,
        };
        let ready =
            self.present.as_ref().filter(|present| matches!(present.running.state(), ProcessState::Ready { .. }));
        let digest = ready.and_then(|ready| ready.running.plugin.module.digest);
        let url = self.present.as_ref().map_or(self.latest(), |present| &present.running).plugin.module.url.clone();
        let lacks_landlock = ready
            .is_some_and(|ready| matches!(ready.running.state(), ProcessState::Ready { lacks_landlock: true, .. }));
        PluginState { url, digest, problem, lacks_landlock }
    }

    /// Promotes the next version if it is ready. A failed version is promoted only if there is no other.
    fn turn(&mut self) {
        let is_new = self.present.is_none();
        let takes_over = |next: &mut Supervised| match next.running.state() {
            ProcessState::Ready { .. } => true,
            ProcessState::Failed(_) => is_new,
            ProcessState::Starting => false,
        };
        if let Some(next) = self.next.take_if(takes_over) {
            self.present = Some(next);
        }
    }

    /// Returns a future that resolves at the next state change of either version after this call.
    fn changed(&self) -> impl Future<Output = ()> + Unpin + use<> {
        let changed = |kept: &Supervised| {
            let mut state = kept.running.state.clone();
            state.mark_unchanged();
            async move {
                if state.changed().await.is_err() {
                    std::future::pending::<()>().await;
                }
            }
        };
        let present = self.present.as_ref().map(changed);
        let next = self.next.as_ref().map(changed);
        Box::pin(async move {
            tokio::select! {
                () = async { present.expect("it is there").await }, if present.is_some() => {}
                () = async { next.expect("it is there").await }, if next.is_some() => {}
                else => {}
            }
        })
    }
}

impl Launcher {
    /// Runs the plug-ins that `wanted` selects from each view, until the view's sender is dropped.
    pub(crate) async fn run(
        &self,
        mut view: watch::Receiver<Arc<View>>,
        wanted: impl Fn(&View) -> Vec<(NamespacedName, Arc<Plugin>)>,
    ) {
        let mut kept: BTreeMap<NamespacedName, PluginVersions> = BTreeMap::new();
        // Requests wait for the plug-ins of the first view from a gateway. They bypass a plug-in that is added later
        // while it starts, as earlier requests may have passed without it.
        let mut is_known = false;
        loop {
            let current = view.borrow_and_update().clone();
            if !current.plugins.is_empty() || !kept.is_empty() {
                let wanted: BTreeMap<_, _> = wanted(&current).into_iter().collect();
                kept.retain(|name, _| {
                    let is_wanted = wanted.contains_key(name);
                    if !is_wanted {
                        self.plugins.metrics().forget(name);
                    }
                    is_wanted
                });
                for (name, plugin) in &wanted {
                    let start = || Supervised::start(self, name, plugin, wanted.len());
                    let Some(versions) = kept.get_mut(name) else {
                        let (present, next) = if is_known { (None, Some(start())) } else { (Some(start()), None) };
                        kept.insert(name.clone(), PluginVersions { present, next });
                        continue;
                    };
                    if versions.latest().plugin != *plugin {
                        let is_present = versions.present.as_ref().is_some_and(|one| one.running.plugin == *plugin);
                        versions.next = (!is_present).then(start);
                    }
                }
            }
            is_known |= !current.roots.is_empty();
            // Subscribe before reading the states, so that no change is missed.
            let mut changes: Vec<_> = kept.values().map(PluginVersions::changed).collect();
            if self.plugins.current().is_some() || !kept.is_empty() {
                kept.values_mut().for_each(PluginVersions::turn);
                self.plugins.publish(&kept);
            }
            let any_change = std::future::poll_fn(|cx| {
                let is_ready = changes.iter_mut().any(|change| Pin::new(change).poll(cx).is_ready());
                if is_ready { std::task::Poll::Ready(()) } else { std::task::Poll::Pending }
            });
            tokio::select! {
                // A stopping gateway gets no more views, but its last requests must pass the plug-ins too.
                changed = view.changed() => if changed.is_err() { return std::future::pending().await },
                () = any_change => {}
            }
        }
    }
}
