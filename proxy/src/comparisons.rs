//! Wraps the model's [`Comparison`] of per-cluster call results with a clock and a lock, and exchanges the results with
//! the gateway.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use isthmus_decision::comparison::{CallOutcome, CallSample, Comparison, ComparisonKey, ComparisonReport, Group};
use isthmus_model::name::ClusterName;
use isthmus_wire::comparison::REPORTS_MAX;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

/// A data plane's cluster comparisons that have results to report to its gateway.
#[derive(Debug, Default)]
pub struct Comparisons {
    pending: Mutex<BTreeMap<ComparisonKey, Weak<SharedComparison>>>,
    added: Notify,
}

impl Comparisons {
    /// Waits until there are results to report. At most one task may wait at a time.
    pub async fn wait_for_reports(&self) {
        while self.pending.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Takes a report from each pending comparison, and returns at most [`REPORTS_MAX`] of them.
    pub fn take_reports(&self) -> Vec<ComparisonReport> {
        let mut reports = Vec::new();
        self.pending.lock().retain(|subject, shared| {
            let Some(shared) = shared.upgrade() else { return false };
            let mut comparison = shared.lock();
            reports.push(comparison.take_report(subject.clone()));
            let has_news = comparison.should_report(shared.seconds_since_start(Instant::now()));
            shared.is_pending.store(has_news, Ordering::Relaxed);
            has_news
        });
        reports.truncate(REPORTS_MAX);
        reports
    }

    /// Adds the results of other data planes.
    pub fn add_pooled_results(&self, pooled: &[ComparisonReport]) {
        for ComparisonReport { subject, results, .. } in pooled {
            if let Some(shared) = self.pending.lock().get(subject).and_then(Weak::upgrade) {
                shared.lock().add_pooled_results(results, shared.seconds_since_start(Instant::now()));
            }
        }
    }
}

/// Compares the clusters' call results for one port of a service.
#[derive(Debug)]
pub(crate) struct SharedComparison {
    subject: ComparisonKey,
    began: Instant,
    comparison: Mutex<Comparison>,
    list: Arc<Comparisons>,
    is_pending: AtomicBool,
}

impl SharedComparison {
    pub(crate) fn new(subject: ComparisonKey, list: Arc<Comparisons>, began: Instant) -> Self {
        Self { subject, began, comparison: Mutex::default(), list, is_pending: AtomicBool::new(false) }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Comparison> {
        self.comparison.lock()
    }

    fn seconds_since_start(&self, at: Instant) -> f64 {
        at.saturating_duration_since(self.began).as_secs_f64()
    }

    /// Returns the destination to which a call is diverted from the `planned` cluster, or `None` if it is not diverted.
    pub(crate) fn diversion_target(&self, planned: Option<&ClusterName>, random: u64, now: Instant) -> Option<Group> {
        self.lock().redirect(planned, (random & 0xFFFF) as f64 / 65_536.0, self.seconds_since_start(now))
    }

    /// Records a call that was sent at `began`.
    pub(crate) fn record(
        self: &Arc<Self>,
        group: &Group,
        kind: u8,
        began: Instant,
        outcome: CallOutcome,
        now: Instant,
    ) {
        let sample = CallSample { kind, began: self.seconds_since_start(began), outcome };
        let now = self.seconds_since_start(now);
        let mut comparison = self.lock();
        comparison.record(group, sample, now);
        let is_news = comparison.should_report(now) && !self.is_pending.swap(true, Ordering::Relaxed);
        // Unlock the comparison first: the lock order is the pending list, then a comparison.
        drop(comparison);
        if is_news {
            self.list.pending.lock().insert(self.subject.clone(), Arc::downgrade(self));
            self.list.added.notify_one();
        }
    }
}
