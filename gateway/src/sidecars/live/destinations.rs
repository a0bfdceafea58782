//! The destinations of the latest calls.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::telemetry::Edge;
use tokio::time::Instant;

/// The maximum number of tracked destinations. Calls to further destinations rely on the health summaries from hubs.
const DESTINATIONS_MAX: usize = 16_384;

/// A called service, and the cluster that answered the call.
pub(super) type ServiceCluster = (ServiceName, Option<ClusterName>);

#[derive(Default)]
pub(super) struct RecentDestinations {
    destinations: BTreeMap<ServiceCluster, Instant>,
    /// The time of the last report of any call.
    pub(super) last_at: Option<Instant>,
}

impl RecentDestinations {
    pub(super) fn record(&mut self, edge: &Edge) {
        self.last_at = Some(Instant::now());
        let Ok(service) = edge.service.parse() else { return };
        self.insert((service, edge.cluster.parse().ok()));
    }

    pub(super) fn insert(&mut self, destination: ServiceCluster) {
        if self.destinations.len() < DESTINATIONS_MAX || self.destinations.contains_key(&destination) {
            self.destinations.insert(destination, Instant::now());
        }
    }

    pub(super) fn called_within(&mut self, time: Duration) -> Vec<ServiceCluster> {
        let now = Instant::now();
        self.destinations.retain(|_, at| now - *at < time);
        self.destinations.keys().cloned().collect()
    }
}
