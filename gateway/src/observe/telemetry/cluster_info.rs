//! Metrics for each cluster's locality and round-trip time. The locality is an info metric that queries join with, so
//! other metrics need no locality labels.

use std::sync::atomic::AtomicU64;

use isthmus_api::Clusters;
use prometheus_client::encoding::EncodeLabelSet;
use prometheus_client::metrics::family::Family;
use prometheus_client::metrics::gauge::Gauge;
use prometheus_client::registry::Registry;

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct ClusterLabels {
    cluster: String,
    region: String,
    zone: String,
}

#[derive(Clone, Debug, PartialEq, Eq, Hash, EncodeLabelSet)]
struct RoundTripLabels {
    cluster: String,
}

/// `isthmus_cluster_info`, which is always 1, and `isthmus_cluster_round_trip_seconds`.
pub(super) struct ClusterInfo {
    info: Family<ClusterLabels, Gauge>,
    round_trips: Family<RoundTripLabels, Gauge<f64, AtomicU64>>,
}

impl ClusterInfo {
    pub(super) fn register(group: &mut Registry) -> Self {
        let info = Family::default();
        let round_trips = Family::default();
        group.register("cluster_info", "The region and zone of each cluster", Family::clone(&info));
        let help = "The usual round trip to the nearest gateway of each cluster that answers";
        group.register("cluster_round_trip_seconds", help, Family::clone(&round_trips));
        Self { info, round_trips }
    }

    pub(super) fn update(&self, clusters: &Clusters) {
        self.info.clear();
        self.round_trips.clear();
        for cluster in &clusters.clusters {
            let locality = &cluster.locality;
            let labels = ClusterLabels {
                cluster: cluster.name.to_string(),
                region: locality.region.to_string(),
                zone: locality.zone.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string),
            };
            self.info.get_or_create(&labels).set(1);
            if let Some(micros) = cluster.round_trip_us() {
                self.round_trips.get_or_create(&RoundTripLabels { cluster: labels.cluster }).set(micros as f64 / 1e6);
            }
        }
    }
}
