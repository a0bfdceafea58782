//! Determines which clusters' health this gateway must monitor, from the calls that its data planes make.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_decision::plan::failover_clusters;
use isthmus_model::links::watches::WatchDemand;
use isthmus_model::name::ClusterName;
use isthmus_model::view::View;
use isthmus_runtime::grid::sleep_about;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::peering::paths::PathTable;
use crate::peering::timers::{DEMAND_TTL, FAST_HEARTBEAT};
use crate::sidecars::live::Live;
use crate::sidecars::quotas::Quotas;

/// Periodically publishes the clusters that local data planes call or would fail over to. Never returns.
pub(crate) async fn publish_demand(live: Live, quotas: Quotas, view: watch::Receiver<Arc<View>>, paths: PathTable) {
    let mut known = None;
    let mut clusters = BTreeSet::new();
    // Keep watching a failed cluster after it stops being a failover candidate. Otherwise its hubs' reports would make
    // it a candidate again at once.
    let mut dropped = BTreeMap::<ClusterName, Instant>::new();
    loop {
        let view = view.borrow().clone();
        let called = live.called_within(DEMAND_TTL);
        if known.as_ref().is_none_or(|(generation, before)| *generation != view.generation || *before != called) {
            let services: BTreeSet<_> = called.iter().map(|(service, _)| service).collect();
            let next = services
                .into_iter()
                .filter_map(|name| view.services.get(name))
                .flat_map(|service| failover_clusters(service));
            let answering = called
                .iter()
                .filter_map(|(_, cluster)| cluster.clone())
                .filter(|cluster| view.clusters.contains_key(cluster));
            let before = std::mem::replace(&mut clusters, next.chain(answering).collect());
            dropped.extend(before.difference(&clusters).map(|cluster| (cluster.clone(), Instant::now())));
            if called.is_empty() {
                dropped.clear();
            }
            known = Some((view.generation, called));
        }
        dropped.retain(|_, since| since.elapsed() < DEMAND_TTL);
        paths.set_demand(WatchDemand {
            clusters: clusters.iter().chain(dropped.keys()).cloned().collect(),
            uses_limits: quotas.has_demand_within(DEMAND_TTL),
        });
        sleep_about(FAST_HEARTBEAT).await;
    }
}
