//! A family of series that expire. `prometheus-client`'s own family keeps each series until the process ends, although
//! the service or policy in its labels may be deleted.

use std::collections::HashMap;
use std::fmt;
use std::hash::Hash;
use std::ops::Deref;
use std::sync::Arc;

use parking_lot::RwLock;
use prometheus_client::encoding::{EncodeLabelSet, EncodeMetric, MetricEncoder};
use prometheus_client::metrics::{MetricType, TypedMetric};
use tokio::time::Instant;

use crate::idle_time::IdleTime;
use crate::observe::pairs::SERIES_TTL;

/// Series by their labels. A series is removed when it has been neither looked up nor held for 24 hours. Clones share
/// the series.
#[derive(Clone, Debug)]
pub struct ExpiringFamily<L, M>(Arc<RwLock<HashMap<L, Arc<ExpiringSeries<M>>>>>);

/// One series of an [`ExpiringFamily`].
#[derive(Debug, Default)]
pub struct ExpiringSeries<M> {
    metric: M,
    idle: IdleTime,
}

impl<M> Deref for ExpiringSeries<M> {
    type Target = M;

    fn deref(&self) -> &M {
        &self.metric
    }
}

impl<L, M> Default for ExpiringFamily<L, M> {
    fn default() -> Self {
        Self(Arc::default())
    }
}

impl<L: Clone + Eq + Hash, M: Default> ExpiringFamily<L, M> {
    /// Returns the series with `labels`, and creates it at 0 if needed. It does not expire while the result is held.
    pub fn get_or_create(&self, labels: &L) -> Arc<ExpiringSeries<M>> {
        let known = self.0.read().get(labels).cloned();
        let series = known.unwrap_or_else(|| self.0.write().entry(labels.clone()).or_default().clone());
        series.idle.mark_used();
        series
    }

    pub(super) fn remove_expired(&self, now: Instant) {
        let mut all = self.0.write();
        all.retain(|_, series| series.idle.measure(Arc::strong_count(series) > 1, now) < SERIES_TTL);
        all.shrink_to_fit();
    }
}

impl<L: EncodeLabelSet, M: EncodeMetric + TypedMetric> EncodeMetric for ExpiringFamily<L, M> {
    fn encode(&self, mut encoder: MetricEncoder<'_>) -> fmt::Result {
        for (labels, series) in self.0.read().iter() {
            series.metric.encode(encoder.encode_family(labels)?)?;
        }
        Ok(())
    }

    fn metric_type(&self) -> MetricType {
        M::TYPE
    }

    fn is_empty(&self) -> bool {
        self.0.read().is_empty()
    }
}
