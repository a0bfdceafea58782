//! Caches which part of each cluster's calls would have gone there anyway.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use isthmus_decision::plan::{WHOLE, regular_parts};
use isthmus_model::name::ClusterName;
use isthmus_model::view::Service;

use super::PortBalancer;

/// The result of [`regular_parts`] for one version of a service.
#[derive(Debug)]
pub(super) struct RegularParts {
    service: Weak<Service>,
    permille: BTreeMap<ClusterName, u32>,
}

impl PortBalancer {
    /// Returns the part of the calls to `cluster` that do not go there by failover, in per mille. A cluster of `None` is
    /// the caller's, whose name is `own`.
    pub(in crate::upstream::balance) fn regular_permille(
        &self,
        service: &Arc<Service>,
        port: u16,
        cluster: Option<&ClusterName>,
        own: &ClusterName,
    ) -> u32 {
        let stays_home = cluster.is_none() && service.steering.is_none() && service.locality_shares(port).is_empty();
        if stays_home || service.instance.is_some() {
            return WHOLE;
        }

        let mut known = self.regular_parts.lock();
        let key = (port, service.spans_clusters(), service.alias);
        if known.get(&key).is_none_or(|parts| parts.service.as_ptr() != Arc::as_ptr(service)) {
            known.retain(|_, parts| parts.service.strong_count() > 0);
            let parts = RegularParts { service: Arc::downgrade(service), permille: regular_parts(service, port, own) };
            known.insert(key, parts);
        }
        known.get(&key).and_then(|parts| parts.permille.get(cluster.unwrap_or(own))).copied().unwrap_or(0)
    }
}
