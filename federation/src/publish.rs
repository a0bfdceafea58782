//! Combines a gateway's inputs into the one view that its data planes read.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::{DialTargets, LocalHealth, PeerTable};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::rules::residency::DataResidency;
use isthmus_model::rules::tenancy::TrustedForwarders;
use isthmus_model::service::headless::PodNetworks;
use isthmus_model::view::{Builder, ReadinessHistory, Site, View, ViewSources};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::raft::status::RegistryStatus;

/// The interval at which the history's deadlines, which are minutes long, are applied.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_secs(30);

/// The inputs of a gateway's view.
pub struct ViewInputs {
    /// The gateway's site.
    pub site: Arc<Site>,
    /// Its range of virtual addresses.
    pub vip_range: Option<IpNet>,
    /// The name by which routes refer to the ingress gateways, if ingress is enabled.
    pub ingress: Option<Arc<str>>,
    /// The health check path of the ingress gateways.
    pub health_path: Option<Arc<str>>,
    /// The pod networks of other clusters.
    pub pod_networks: PodNetworks,
    /// Whether all instances of other clusters keep their real addresses.
    pub has_flat_network: bool,
    /// Whether brownout failover is enabled: calls may move from a reachable but degraded cluster to a healthier one.
    pub has_brownout_failover: bool,
    /// Whether instances have an adaptive concurrency limit, unless their Service sets another.
    pub has_overload_protection: bool,
    /// The rules that confine calls to some regions and clusters.
    pub residency: Arc<DataResidency>,
    /// The callers that are trusted to report a request's original client.
    pub forwarders: Arc<TrustedForwarders>,
    /// Whether exported services use the portable hash for session affinity.
    pub has_portable_affinity: watch::Receiver<bool>,
    /// The committed state.
    pub registry: watch::Receiver<Arc<Registry>>,
    /// The local cluster's catalog.
    pub catalog: watch::Receiver<Arc<LocalCatalog>>,
    /// The latest reports of peer gateways.
    pub peers: watch::Receiver<Arc<PeerTable>>,
    /// The addresses at which to dial each peer gateway.
    pub targets: watch::Receiver<Arc<BTreeMap<NodeId, DialTargets>>>,
    /// The results of probes and health checks.
    pub health: watch::Receiver<Arc<LocalHealth>>,
    /// The past of the local instances. The publisher continues it.
    pub history: watch::Sender<ReadinessHistory>,
    /// The registry's status.
    pub status: watch::Receiver<RegistryStatus>,
}

impl ViewInputs {
    /// Reads the inputs, and records the changes since `before` in the history.
    fn sources(&mut self, before: Option<&ViewSources>) -> ViewSources {
        let registry = self.registry.borrow_and_update().clone();
        let status = self.status.borrow_and_update().clone();
        let agreement = status.freshness(&registry);
        let mut sources = ViewSources {
            site: self.site.clone(),
            registry,
            catalog: self.catalog.borrow_and_update().clone(),
            peers: self.peers.borrow_and_update().clone(),
            targets: self.targets.borrow_and_update().clone(),
            health: self.health.borrow_and_update().clone(),
            history: ReadinessHistory::default(),
            vip_range: self.vip_range,
            ingress: self.ingress.clone(),
            health_path: self.health_path.clone(),
            pod_networks: self.pod_networks.clone(),
            has_flat_network: self.has_flat_network,
            has_brownout_failover: self.has_brownout_failover,
            has_overload_protection: self.has_overload_protection,
            residency: self.residency.clone(),
            has_portable_affinity: *self.has_portable_affinity.borrow_and_update(),
            forwarders: self.forwarders.clone(),
            agreement,
        };

        let mut history = self.history.borrow().clone();
        history.record(before, &sources, SystemTime::now().into());
        self.history.send_if_modified(|known| std::mem::replace(known, history.clone()) != history);
        sources.history = history;
        sources
    }

    /// Waits for any input to change. `false` when one has ended.
    async fn changed(&mut self) -> bool {
        let changed = tokio::select! {
            changed = self.registry.changed() => changed,
            changed = self.catalog.changed() => changed,
            changed = self.peers.changed() => changed,
            changed = self.targets.changed() => changed,
            changed = self.health.changed() => changed,
            changed = self.status.changed() => changed,
            // This input ends when its value is final.
            Ok(()) = self.has_portable_affinity.changed() => Ok(()),
        };
        changed.is_ok()
    }
}

/// Starts publishing. The first view is built when this returns. Changes that arrive while a view is being built are
/// batched into the next one; an unchanged view is not published.
#[must_use]
pub fn start(mut inputs: ViewInputs, shutdown: CancellationToken) -> watch::Receiver<Arc<View>> {
    let mut builder = Builder::new(inputs.sources(None));
    let (publish, view) = watch::channel(builder.view().clone());
    tokio::spawn(async move {
        let mut deadlines = interval(DEADLINE_CHECK_INTERVAL);
        deadlines.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let before = tokio::select! {
                () = shutdown.cancelled() => return,
                alive = inputs.changed() => if alive { Some(builder.sources()) } else { return },
                _ = deadlines.tick() => if builder.sources().history.has_deadlines() { None } else { continue },
            };
            let sources = inputs.sources(before);
            if let Some(next) = builder.build_if_changed(sources) {
                publish.send_replace(next);
            }
        }
    });
    view
}
