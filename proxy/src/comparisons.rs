//! Exchanges the results of the balancers' comparisons of clusters with the gateway.

use std::collections::BTreeMap;
use std::sync::{Arc, Weak};

use isthmus_decision::balancer::LoadBalancer;
use isthmus_decision::comparison::{ComparisonKey, ComparisonReport};
use isthmus_wire::comparison::REPORTS_MAX;
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::time::Instant;

/// A data plane's cluster comparisons that have results to report to its gateway.
#[derive(Debug, Default)]
pub struct Comparisons {
    pending: Mutex<BTreeMap<ComparisonKey, Weak<Mutex<LoadBalancer>>>>,
    added: Notify,
}

impl Comparisons {
    /// Notes that `balancer` has results for `subject`. The caller must not hold its lock.
    pub(crate) fn add(&self, subject: ComparisonKey, balancer: &Arc<Mutex<LoadBalancer>>) {
        self.pending.lock().insert(subject, Arc::downgrade(balancer));
        self.added.notify_one();
    }

    /// Waits until there are results to report. At most one task may wait at a time.
    pub async fn wait_for_reports(&self) {
        while self.pending.lock().is_empty() {
            self.added.notified().await;
        }
    }

    /// Takes a report from each pending comparison, and returns at most [`REPORTS_MAX`] of them.
    pub fn take_reports(&self) -> Vec<ComparisonReport> {
        let now = Instant::now().into_std();
        let mut reports = Vec::new();
        self.pending.lock().retain(|(.., port), balancer| {
            let taken = balancer.upgrade().and_then(|balancer| balancer.lock().take_report(*port, now));
            let Some((report, has_news)) = taken else { return false };
            reports.push(report);
            has_news
        });
        reports.truncate(REPORTS_MAX);
        reports
    }

    /// Adds the results of other data planes.
    pub fn add_pooled_results(&self, pooled: &[ComparisonReport]) {
        for report in pooled {
            if let Some(balancer) = self.pending.lock().get(&report.subject).and_then(Weak::upgrade) {
                balancer.lock().add_pooled_results(report, Instant::now().into_std());
            }
        }
    }
}
