//! The locality of each cluster, as an info metric. Queries join with it, so other metrics need no locality labels.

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

/// `isthmus_cluster_info`, which is always 1.
pub(super) struct ClusterInfo(Family<ClusterLabels, Gauge>);

impl ClusterInfo {
    pub(super) fn register(group: &mut Registry) -> Self {
        let info = Family::default();
        group.register("cluster_info", "The region and zone of each cluster", Family::clone(&info));
        Self(info)
    }

    pub(super) fn read(&self, clusters: &Clusters) {
        self.0.clear();
        for cluster in &clusters.clusters {
            let locality = &cluster.locality;
            let labels = ClusterLabels {
                cluster: cluster.name.to_string(),
                region: locality.region.to_string(),
                zone: locality.zone.as_ref().map_or_else(|| "unknown".to_owned(), ToString::to_string),
            };
            self.0.get_or_create(&labels).set(1);
        }
    }
}
