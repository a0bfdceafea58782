//! The watched state of a running gateway, which the admin API, the dashboard, metrics and backups read.

#[cfg(any(test, feature = "fixture"))]
pub mod fixture;
mod snapshot;

use std::collections::BTreeMap;
use std::pin::Pin;
use std::sync::Arc;

use isthmus_config::GatewayConfig;
use isthmus_federation::own_identity::IdentityStatus;
use isthmus_federation::replicas::Replicas;
use isthmus_federation::{Handle, ProposeError, RegistryStatus};
use isthmus_identity::OpeningKey;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::PeerTable;
use isthmus_model::name::NamespacedName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::attribution::Attribution;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::Outcome;
use isthmus_model::view::View;
use isthmus_proxy::DataPlane;
use isthmus_proxy::data_plane::EmptyServices;
use isthmus_proxy::istiod::Istiod;
use isthmus_proxy::observe::unknown_keys::UnknownKeys;
use isthmus_proxy::plugins::PluginState;
use isthmus_sources::SourceState;
pub(crate) use snapshot::{FenceEffect, GatewaySnapshot, is_offline, reach, route_object};
use tokio::sync::watch;

use crate::discovery::plugins::ProgramStore;
use crate::discovery::token_keys::TokenKeys;
use crate::io::fetch::problems::FetchProblems;
use crate::kube::{InPod, Injector};
use crate::listeners::expiry::HeldCertificates;
use crate::listeners::vips::BoundListeners;
use crate::observe::audit;
use crate::peering::exchange::OtherGateways;
use crate::peering::paths::PathTable;
use crate::sidecars::live::Live;
use crate::sidecars::{PlaintextTracker, RefusedSidecars, SidecarTracker};

/// The fetched plug-in programs and JWT keys, and the failures to fetch them. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Fetched {
    /// The programs of plug-ins.
    pub(crate) programs: ProgramStore,
    /// The keys of token issuers.
    pub(crate) token_keys: TokenKeys,
    /// The issuers whose keys are to be fetched early.
    pub(crate) unknown_keys: Arc<UnknownKeys>,
    /// The objects whose resources are missing.
    pub(crate) problems: FetchProblems,
}

/// The state that the admin API reads, and its handle for changing the registry. Cheap to clone.
#[derive(Clone)]
pub struct AdminState {
    /// The effective configuration.
    pub config: Arc<GatewayConfig>,
    /// The view that data planes read.
    pub snapshots: watch::Receiver<Arc<View>>,
    /// The committed registry.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The status of this gateway's replica.
    pub status: watch::Receiver<RegistryStatus>,
    /// Whether this gateway can take part in its federation.
    pub standing: watch::Receiver<IdentityStatus>,
    /// This cluster's catalog and its problems.
    pub source: watch::Receiver<Arc<SourceState>>,
    /// That catalog as the view has it, with the instances of host names.
    pub catalog: watch::Receiver<Arc<LocalCatalog>>,
    /// The health that other gateways report.
    pub peers: watch::Receiver<Arc<PeerTable>>,
    /// The state of the listeners on virtual addresses.
    pub vips: watch::Receiver<Arc<BoundListeners>>,
    /// The handle for proposing changes to the registry.
    pub proposals: Proposals,
    /// Sidecars that this gateway refused recently.
    pub refused: RefusedSidecars,
    /// Services that were called and have no instance.
    pub empty_services: EmptyServices,
    /// The sidecars that are attached to this gateway.
    pub attached: SidecarTracker,
    /// The recent calls that data planes report, and recent events.
    pub live: Live,
    /// The client for the other gateways' calls and sidecars. `None` in tests, which have no federation.
    pub others: Option<OtherGateways>,
    /// This gateway's Raft replica, for takeovers. `None` in tests.
    pub replica: Option<Handle>,
    /// This gateway's data plane, for dry runs. `None` in tests.
    pub plane: Option<DataPlane>,
    /// The plaintext clients of workloads.
    pub plaintext: PlaintextTracker,
    /// The fetched programs, and the objects whose resources could not be fetched.
    pub(crate) fetched: Fetched,
    /// The plug-ins that this gateway runs.
    pub plugins: watch::Receiver<BTreeMap<NamespacedName, PluginState>>,
    /// The paths to the other gateways.
    pub paths: PathTable,
    /// This gateway's certificate from istiod, if the cluster also runs Istio.
    pub istiod: Option<Istiod>,
    /// The certificates from files and objects.
    pub certificates: HeldCertificates,
    /// Reads the state of the registry's replicas.
    pub replicas: ReplicasReader,
    /// The private key that unseals the root's key, for backups and rotations.
    pub opening_key: OpeningKey,
    /// The gateway's pod, if it runs in one.
    pub pod: Option<InPod>,
}

impl AdminState {
    /// Returns the sidecar injector, if the gateway runs in a pod.
    pub(crate) fn injector(&self) -> Option<Injector> {
        Some(Injector {
            pod: self.pod.clone()?,
            domain: self.config.site().trust_domain(),
            istio: self.config.istio.clone(),
            certificates: self.certificates.clone(),
            registry: self.registry.clone(),
            status: self.status.clone(),
        })
    }
}

/// Returns the present state of the registry's replicas.
pub type ReplicasReader = Arc<dyn Fn() -> Replicas + Send + Sync>;

type Proposal = Pin<Box<dyn Future<Output = Result<Outcome, ProposeError>> + Send>>;
type ProposalTarget = dyn Fn(Command, Option<Attribution>) -> Proposal + Send + Sync;

/// The target of proposals to the registry: a running replica, or a registry in memory.
#[derive(Clone)]
pub struct Proposals {
    target: Arc<ProposalTarget>,
    /// The person for whom the proposals are made; `None` for the gateway's own.
    by: Option<Attribution>,
}

impl Proposals {
    /// Proposes by calling `propose`.
    pub fn new<F>(propose: impl Fn(Command, Option<Attribution>) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Outcome, ProposeError>> + Send + 'static,
    {
        Self { target: Arc::new(move |command, by| Box::pin(propose(command, by))), by: None }
    }

    /// Returns a handle whose proposals are logged and recorded with `by`.
    pub(crate) fn on_behalf_of(&self, by: Attribution) -> Self {
        Self { target: self.target.clone(), by: Some(by) }
    }

    pub(crate) async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        // Log first: the write may be committed although the client goes away, or this gateway never learns of it.
        if let Some(by) = &self.by {
            audit::log_command(&command, by);
        }
        (self.target)(command, self.by.clone()).await
    }
}

impl From<Handle> for Proposals {
    fn from(handle: Handle) -> Self {
        Self::new(move |command, by| {
            let handle = handle.clone();
            async move {
                match by {
                    Some(by) => handle.propose_for(command, &by).await,
                    None => handle.propose(command).await,
                }
            }
        })
    }
}
