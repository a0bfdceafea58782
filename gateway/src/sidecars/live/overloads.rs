//! The instances for which this cluster's data planes shed requests.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_decision::overload::OverloadReport;
use isthmus_proxy::DataPlane;
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};

/// The interval between a data plane's reports while an instance is overloaded.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// How long a report describes the present.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// The most instances that one sidecar may report: its own ports, and those without a sidecar that it calls.
const REPORTS_PER_SIDECAR_MAX: usize = 64;

/// The last reports of each data plane, by the sidecar's address; `None` is the gateway's own. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct OverloadTable(Arc<Mutex<BTreeMap<Option<IpAddr>, Reported>>>);

struct Reported {
    at: Instant,
    reports: Vec<OverloadReport>,
}

impl OverloadTable {
    /// Replaces the reports of the sidecar at `address`.
    pub(crate) fn record_from_sidecar(&self, address: IpAddr, reports: impl Iterator<Item = OverloadReport>) {
        self.record(Some(address), reports.take(REPORTS_PER_SIDECAR_MAX).collect());
    }

    fn record(&self, reporter: Option<IpAddr>, reports: Vec<OverloadReport>) {
        let mut table = self.0.lock();
        if reports.is_empty() {
            table.remove(&reporter);
        } else {
            table.insert(reporter, Reported { at: Instant::now(), reports });
        }
    }

    /// Lists the current reports, and removes the others.
    pub(crate) fn list(&self) -> Vec<OverloadReport> {
        let mut table = self.0.lock();
        table.retain(|_, reported| reported.at.elapsed() < REPORT_TTL);
        table.values().flat_map(|reported| reported.reports.clone()).collect()
    }

    /// Records the reports of the gateway's own data plane until dropped.
    pub(crate) async fn follow(self, plane: DataPlane) {
        let overloads = &plane.metrics().overloads;
        loop {
            overloads.wait().await;
            self.record(None, overloads.reports());
            sleep(REPORT_INTERVAL).await;
        }
    }
}
