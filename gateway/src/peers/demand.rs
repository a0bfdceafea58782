//! Turns the calls of this gateway's data planes into the clusters that it has to watch.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::decision::watches::{Demand, clusters_in_line};
use isthmus_model::name::ClusterName;
use isthmus_model::view::View;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::HEARTBEAT;
use crate::live::Live;
use crate::paths::PathState;
use crate::quotas::Quotas;

/// How long a call keeps its destination watched: as long as an idle session stays open.
const IN_USE_FOR: Duration = Duration::from_secs(60);

/// Periodically publishes the clusters that local data planes call or would fail over to. Never returns.
pub(crate) async fn follow_demand(live: Live, quotas: Quotas, view: watch::Receiver<Arc<View>>, paths: PathState) {
    let (mut known, mut clusters) = (None, BTreeSet::new());
    // Keep watching a failed cluster after it stops being a failover candidate. Otherwise its hubs' reports would make
    // it a candidate again at once.
    let mut dropped = BTreeMap::<ClusterName, Instant>::new();
    loop {
        let (view, called) = (view.borrow().clone(), live.called_within(IN_USE_FOR));
        if known.as_ref().is_none_or(|(generation, before)| *generation != view.generation || *before != called) {
            let services: BTreeSet<_> = called.iter().map(|(service, _)| service).collect();
            let next = services
                .into_iter()
                .filter_map(|name| view.services.get(name))
                .flat_map(|service| clusters_in_line(service));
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
        dropped.retain(|_, since| since.elapsed() < IN_USE_FOR);
        paths.set_demand(Demand {
            clusters: clusters.iter().chain(dropped.keys()).cloned().collect(),
            uses_limits: quotas.has_demand_within(IN_USE_FOR),
        });
        sleep(HEARTBEAT).await;
    }
}
