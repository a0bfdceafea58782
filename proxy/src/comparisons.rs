//! Wraps the model's [`Comparison`] of per-cluster call results with a clock and a lock, and exchanges the results with
//! the gateway.

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Weak};

use isthmus_model::decision::comparison::{Comparison, Group, Outcome, Report, Sample, Subject};
use isthmus_model::name::ClusterName;
use isthmus_wire::comparison::REPORTS_MAX;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::Notify;
use tokio::time::Instant;

/// A data plane's cluster comparisons that have results to report to its gateway.
#[derive(Debug, Default)]
pub struct Comparisons {
    listed: Mutex<BTreeMap<Subject, Weak<SharedComparison>>>,
    added: Notify,
}

impl Comparisons {
    /// Waits until there are results to report. At most one task may wait at a time.
    pub async fn wait_for_news(&self) {
        while self.listed.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Takes a report from each pending comparison, and returns at most [`REPORTS_MAX`] of them.
    pub fn take_reports(&self) -> Vec<Report> {
        let mut reports = Vec::new();
        self.listed.lock().retain(|subject, shared| {
            let Some(shared) = shared.upgrade() else { return false };
            let mut comparison = shared.lock();
            reports.push(comparison.take_report(subject.clone()));
            let has_news = comparison.has_news(shared.seconds(Instant::now()));
            shared.is_listed.store(has_news, Ordering::Relaxed);
            has_news
        });
        reports.truncate(REPORTS_MAX);
        reports
    }

    /// Adds the results of other data planes.
    pub fn add_pooled(&self, pooled: &[Report]) {
        for Report { subject, results, .. } in pooled {
            if let Some(shared) = self.listed.lock().get(subject).and_then(Weak::upgrade) {
                shared.lock().add_pooled(results, shared.seconds(Instant::now()));
            }
        }
    }
}

/// Compares the clusters' call results for one port of a service.
#[derive(Debug)]
pub(crate) struct SharedComparison {
    subject: Subject,
    began: Instant,
    comparison: Mutex<Comparison>,
    list: Arc<Comparisons>,
    is_listed: AtomicBool,
}

impl SharedComparison {
    pub(crate) fn new(subject: Subject, list: Arc<Comparisons>, began: Instant) -> Self {
        Self { subject, began, comparison: Mutex::default(), list, is_listed: AtomicBool::new(false) }
    }

    pub(crate) fn lock(&self) -> MutexGuard<'_, Comparison> {
        self.comparison.lock()
    }

    fn seconds(&self, at: Instant) -> f64 {
        at.saturating_duration_since(self.began).as_secs_f64()
    }

    /// Returns the destination to which a call is diverted from the `planned` cluster, or `None` if it is not diverted.
    pub(crate) fn redirect(&self, planned: Option<&ClusterName>, random: u64, now: Instant) -> Option<Group> {
        self.lock().redirect(planned, (random & 0xFFFF) as f64 / 65_536.0, self.seconds(now))
    }

    /// Records a call that was sent at `began`.
    pub(crate) fn record(self: &Arc<Self>, group: &Group, kind: u8, began: Instant, outcome: Outcome, now: Instant) {
        let (sample, now) = (Sample { kind, began: self.seconds(began), outcome }, self.seconds(now));
        let mut comparison = self.lock();
        comparison.record(group, sample, now);
        let is_news = comparison.has_news(now) && !self.is_listed.swap(true, Ordering::Relaxed);
        // Unlock the comparison first: the lock order is the pending list, then a comparison.
        drop(comparison);
        if is_news {
            self.list.listed.lock().insert(self.subject.clone(), Arc::downgrade(self));
            self.list.added.notify_one();
        }
    }
}
