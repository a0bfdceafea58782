//! Combines a gateway's inputs into the one view that its data planes read.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use ipnet::IpNet;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::{DialTargets, LocalHealth, PeerTable, ShutOut, Silences};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::rules::residency::DataResidency;
use isthmus_model::rules::tenancy::TrustedForwarders;
use isthmus_model::service::headless::PodNetworks;
use isthmus_model::view::{Builder, ReadinessHistory, Site, View, ViewSources};
use tokio::sync::watch;
use tokio::time::{Instant, MissedTickBehavior, interval, sleep_until};
use tokio_util::sync::CancellationToken;

use crate::raft::status::RegistryStatus;

/// The interval at which the history's deadlines, which are minutes long, are applied.
const DEADLINE_CHECK_INTERVAL: Duration = Duration::from_secs(30);
/// The step in which the silence of a cluster is counted.
const SILENCE_STEP: Duration = Duration::from_secs(2);
/// The silence at which the count stops, so that a cluster which is off costs nothing. No standby waits longer.
const SILENCE_MAX: Duration = Duration::from_secs(80);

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
    /// Set while the gateway knows that other clusters refuse it.
    pub shut_out: watch::Receiver<Option<ShutOut>>,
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

/// Measures how long clusters have been silent.
#[derive(Default)]
struct SilenceTimer {
    since: BTreeMap<ClusterName, Instant>,
    /// When the next silence grows by a step.
    next_step_at: Option<Instant>,
}

impl SilenceTimer {
    fn measure(&mut self, silent: BTreeSet<ClusterName>, now: Instant) -> Silences {
        self.since.retain(|cluster, _| silent.contains(cluster));
        self.next_step_at = None;

        let mut silences = Silences::new();
        for cluster in silent {
            let since = *self.since.entry(cluster.clone()).or_insert(now);
            let steps = (now - since).min(SILENCE_MAX).as_secs() / SILENCE_STEP.as_secs();
            let silence = Duration::from_secs(steps * SILENCE_STEP.as_secs());
            let step_at = (silence < SILENCE_MAX).then(|| since + silence + SILENCE_STEP);
            self.next_step_at = self.next_step_at.into_iter().chain(step_at).min();
            silences.insert(cluster, silence);
        }
        silences
    }

    async fn wait_for_step(&self) {
        match self.next_step_at {
            Some(at) => sleep_until(at).await,
            None => std::future::pending().await,
        }
    }
}

impl ViewInputs {
    /// Reads the inputs, and records the changes since `before` in the history.
    fn sources(&mut self, before: Option<&ViewSources>, timer: &mut SilenceTimer) -> ViewSources {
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
            forwarders: self.forwarders.clone(),
            agreement,
            shut_out: *self.shut_out.borrow_and_update(),
            silences: Arc::default(),
        };
        sources.silences = Arc::new(timer.measure(sources.silent_clusters(), Instant::now()));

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
            // These inputs end when their values are final.
            Ok(()) = self.shut_out.changed() => Ok(()),
        };
        changed.is_ok()
    }
}

/// Starts publishing. The first view is built when this returns. Changes that arrive while a view is being built are
/// batched into the next one; an unchanged view is not published.
#[must_use]
pub fn start(mut inputs: ViewInputs, shutdown: CancellationToken) -> watch::Receiver<Arc<View>> {
    let mut silences = SilenceTimer::default();
    let mut builder = Builder::new(inputs.sources(None, &mut silences));
    let (publish, view) = watch::channel(builder.view().clone());
    tokio::spawn(async move {
        let mut deadlines = interval(DEADLINE_CHECK_INTERVAL);
        deadlines.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let before = tokio::select! {
                () = shutdown.cancelled() => return,
                alive = inputs.changed() => if alive { Some(builder.sources()) } else { return },
                () = silences.wait_for_step() => Some(builder.sources()),
                _ = deadlines.tick() => if builder.sources().history.has_deadlines() { None } else { continue },
            };
            let sources = inputs.sources(before, &mut silences);
            if let Some(next) = builder.build_if_changed(sources) {
                publish.send_replace(next);
            }
        }
    });
    view
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn silence_grows_in_steps_up_to_its_limit_and_begins_anew_after_a_sign_of_life() {
        let far: ClusterName = "far".parse().expect("valid");
        let silent = || BTreeSet::from([far.clone()]);
        let mut timer = SilenceTimer::default();
        let began = Instant::now();
        while timer.measure(silent(), Instant::now())[&far] < SILENCE_MAX {
            timer.wait_for_step().await;
        }
        assert_eq!((began.elapsed(), timer.next_step_at), (SILENCE_MAX, None));

        assert!(timer.measure(BTreeSet::new(), Instant::now()).is_empty());
        assert_eq!(timer.measure(silent(), Instant::now())[&far], Duration::ZERO);
    }
}
