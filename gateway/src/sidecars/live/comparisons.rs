//! Runs the [`ResultPool`] in which the data planes of this cluster share the results of their comparisons.

use std::net::IpAddr;
use std::sync::Arc;

pub(crate) use isthmus_decision::comparison::pool::ReporterId;
use isthmus_decision::comparison::pool::{EXCHANGE_INTERVAL, ResultPool};
use isthmus_decision::comparison::{ComparisonReport, MovedTraffic};
use isthmus_model::name::ServiceName;
use isthmus_proxy::DataPlane;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// The pool with a lock and a clock. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct ComparisonPool(Arc<Mutex<ResultPool>>);

impl ComparisonPool {
    pub(super) fn remove_expired(&self) {
        self.0.lock().remove_expired(Instant::now().into_std());
    }

    /// Stores a data plane's reports, and returns the results of the others.
    pub(crate) fn exchange_reports(
        &self,
        reporter: &ReporterId,
        reports: Vec<ComparisonReport>,
    ) -> Vec<ComparisonReport> {
        let mut pool = self.0.lock();
        let now = Instant::now().into_std();
        reports.into_iter().filter_map(|report| pool.exchange(reporter, report, now)).collect()
    }

    pub(crate) fn moved_calls(&self, service: &ServiceName, port: u16, caller: Option<IpAddr>) -> Vec<MovedTraffic> {
        self.0.lock().moved_calls(service, port, caller, Instant::now().into_std())
    }

    pub(crate) fn all_moved_calls(&self) -> Vec<(ServiceName, MovedTraffic)> {
        self.0.lock().all_moved_calls(Instant::now().into_std())
    }

    /// Exchanges the results of a data plane in this process until dropped.
    pub(crate) async fn run_exchanges(self, reporter: ReporterId, plane: DataPlane) {
        let comparisons = plane.comparisons();
        loop {
            comparisons.wait_for_reports().await;
            comparisons.add_pooled_results(&self.exchange_reports(&reporter, comparisons.take_reports()));
            sleep(EXCHANGE_INTERVAL).await;
        }
    }
}
