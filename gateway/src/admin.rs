//! The admin API: what a gateway tells an operator, and the few things that an operator may change.
//!
//! One router with two surfaces. The loopback port only reads: it has no authentication, so it must not matter
//! who asks. The Unix socket in the data directory has every route; who may open it (mode 0600) may change
//! things. [`api`] has the JSON, `view` makes it from the watched state, `tokens` has the changes.
//!
//! Deliberately absent: CORS headers (no web page is meant to read this), TLS and passwords (neither surface
//! leaves the machine), and metrics, which have a port of their own that may be exposed.

pub mod api;
mod backup;
pub mod ca;
mod ca_requests;
mod dashboard;
mod diagnosis;
mod explain;
pub mod exporters;
mod failure;
#[cfg(test)]
pub(crate) mod fixture;
mod known;
mod membership;
mod orders;
mod routes;
mod server;
mod tokens;
mod traffic;
mod view;

use std::collections::{BTreeMap, BTreeSet};
use std::pin::Pin;
use std::sync::Arc;

use isthmus_federation::replicas::Replicas;
use isthmus_federation::{Handle, ProposeError, RegistryStatus};
use isthmus_identity::OpeningKey;
use isthmus_model::command::{Command, Outcome};
use isthmus_model::health::PeerTable;
use isthmus_model::name::{ClusterName, NamespacedName};
use isthmus_model::registry::Registry;
use isthmus_model::view::View;
use isthmus_proxy::data_plane::EmptyServices;
use isthmus_proxy::plugins::PluginState;
use isthmus_sources::SourceState;
use tokio::sync::watch;

use crate::config::GatewayConfig;
use crate::control::{Attached, PlaintextCalls, RefusedSidecars};
use crate::fetch::Fetched;
use crate::kube::InPod;
use crate::live::Live;
use crate::peers::OtherGateways;
use crate::vips::BoundListeners;

pub(crate) use routes::refuse_foreign_host;
pub use routes::{Surface, router};
pub(crate) use server::serve_connection;
pub use server::{AdminServer, BindError, serve_http};
pub use tokens::invite_sibling;
pub(crate) use traffic::own_proxies;
pub(crate) use view::Reading;

/// Everything that the admin API reads, and its way to change the registry. Cheap to clone.
#[derive(Clone)]
pub struct AdminState {
    /// The effective configuration.
    pub config: Arc<GatewayConfig>,
    /// What data planes see.
    pub snapshots: watch::Receiver<Arc<View>>,
    /// What is agreed.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// How the registry stands.
    pub status: watch::Receiver<RegistryStatus>,
    /// What the own cluster has.
    pub source: watch::Receiver<Arc<SourceState>>,
    /// What other gateways tell.
    pub peers: watch::Receiver<Arc<PeerTable>>,
    /// Which virtual addresses are served.
    pub vips: watch::Receiver<Arc<BoundListeners>>,
    /// Writes to the registry.
    pub proposals: Proposals,
    /// Sidecars that this gateway refused recently.
    pub refused: RefusedSidecars,
    /// Services that were called and have no instance.
    pub empty_services: EmptyServices,
    /// The sidecars that are attached to this gateway.
    pub attached: Attached,
    /// The recent calls that data planes report, and what happened meanwhile.
    pub live: Live,
    /// The other gateways, which know of further calls and sidecars. `None` without a federation, in tests.
    pub others: Option<OtherGateways>,
    /// Who calls workloads in plaintext.
    pub plaintext: PlaintextCalls,
    /// The keys and programs that objects refer to.
    pub(crate) fetched: Fetched,
    /// The plug-ins that this gateway runs.
    pub plugins: watch::Receiver<BTreeMap<NamespacedName, PluginState>>,
    /// Clusters that answer this gateway and do not reach it.
    pub unreaching: watch::Receiver<BTreeSet<ClusterName>>,
    /// Takes a look at the registry's replicas.
    pub replicas: Looker,
    /// Opens what is sealed to this gateway: the root's key, for a backup.
    pub opening_key: OpeningKey,
    /// The gateway's pod, if it runs in one.
    pub pod: Option<InPod>,
}

/// How the replicas stand when it is called.
pub type Looker = Arc<dyn Fn() -> Replicas + Send + Sync>;

type Proposal = Pin<Box<dyn Future<Output = Result<Outcome, ProposeError>> + Send>>;

/// Where changes to the registry are proposed: a running replica, or a registry in memory.
#[derive(Clone)]
pub struct Proposals(Arc<dyn Fn(Command) -> Proposal + Send + Sync>);

impl Proposals {
    /// Proposes by calling `propose`.
    pub fn new<F>(propose: impl Fn(Command) -> F + Send + Sync + 'static) -> Self
    where
        F: Future<Output = Result<Outcome, ProposeError>> + Send + 'static,
    {
        Self(Arc::new(move |command| Box::pin(propose(command))))
    }

    async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        (self.0)(command).await
    }
}

impl From<Handle> for Proposals {
    fn from(handle: Handle) -> Self {
        Self::new(move |command| {
            let handle = handle.clone();
            async move { handle.propose(command).await }
        })
    }
}

#[cfg(test)]
mod tests;
