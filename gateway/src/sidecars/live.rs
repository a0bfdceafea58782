//! Live traffic: the last 15 minutes of calls that this cluster's data planes report to this gateway, and recent
//! events.
//!
//! Sidecars report in the stream `Observe`, which also carries log settings, taps and dry runs to them. Gateways ask
//! each other for these calls, for `top`, `graph` and the dashboard.

mod comparisons;
mod denials;
mod destinations;
mod first_seen;
mod history;
mod journal;
mod orders;
mod overloads;
pub mod prometheus;
mod standby_calls;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, SystemTime};

pub(crate) use comparisons::{ComparisonPool, ReporterId};
pub(crate) use denials::{DENIALS_COUNTED_FOR, UnevenDenial};
use destinations::{RecentDestinations, ServiceCluster};
use first_seen::FirstSeen;
use history::{EDGE_STEPS, OPERATION_STEPS, TrafficHistory};
pub use history::{Lookback, Observed, PRESENT, STEP, STEPS};
use isthmus_api::Event;
use isthmus_decision::plan::standby::SkipNotice;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::telemetry::{CallCounts, Edge};
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_proxy::DataPlane;
pub(crate) use journal::{Journal, Observation, STATES_PER_EVENT_MAX};
pub use orders::{LOG_LASTS_MAX, ObserveOrders, OrderError, Ordered};
use overloads::OverloadTable;
use parking_lot::{Mutex, MutexGuard};
use standby_calls::StandbyCalls;
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until};

/// The report interval of data planes while no client queries the traffic.
pub const REPORT_INTERVAL: Duration = Duration::from_secs(10);
/// The report interval while a client queries the traffic.
pub const REPORT_INTERVAL_VIEWED: Duration = Duration::from_secs(2);
/// How long the shorter interval stays in effect after the last query.
const VIEWED_FOR: Duration = Duration::from_secs(15);
/// How long the first query waits for the reports that it triggers.
const FIRST_REPORTS_WITHIN: Duration = Duration::from_millis(400);
/// The shortest interval at which the notices of the gateway's own data plane are read. Calls may wait for that.
const NOTICE_INTERVAL_MIN: Duration = Duration::from_millis(100);

/// The recent calls that this cluster's data planes report to this gateway. Clones share them.
#[derive(Clone)]
pub struct Live {
    history: Arc<Mutex<TrafficHistory<EDGE_STEPS>>>,
    /// The calls by route and gRPC method. In a table of their own, they displace no edge.
    operations: Arc<Mutex<TrafficHistory<OPERATION_STEPS>>>,
    recent_destinations: Arc<Mutex<RecentDestinations>>,
    standby_calls: Arc<Mutex<StandbyCalls>>,
    /// Wakes the journal, so that the event has the time of the first call.
    pub(crate) standby_called: Arc<Notify>,
    began: Instant,
    /// The time of the last query.
    last_query_at: watch::Sender<Option<Instant>>,
    journal: Arc<Mutex<Journal>>,
    pub(crate) problems: FirstSeen,
    pub(crate) comparisons: ComparisonPool,
    pub(crate) overloads: OverloadTable,
    orders: ObserveOrders,
}

impl Default for Live {
    fn default() -> Self {
        Self {
            history: Arc::default(),
            operations: Arc::default(),
            recent_destinations: Arc::default(),
            standby_calls: Arc::default(),
            standby_called: Arc::default(),
            began: Instant::now(),
            last_query_at: watch::Sender::default(),
            journal: Arc::default(),
            problems: FirstSeen::default(),
            comparisons: ComparisonPool::default(),
            overloads: OverloadTable::default(),
            orders: ObserveOrders::default(),
        }
    }
}

impl Live {
    /// Returns the history of events.
    pub(crate) fn journal(&self) -> MutexGuard<'_, Journal> {
        self.journal.lock()
    }

    /// Returns the events that have not ended.
    pub(crate) fn ongoing_events(&self) -> Vec<Event> {
        self.journal().list(UnixMillis(u64::MAX), SystemTime::now().into())
    }

    /// Counts the calls of the last 20 seconds for each service, by the cluster that answered.
    pub(crate) fn calls_by_service_and_cluster(&self) -> BTreeMap<ServiceName, BTreeMap<ClusterName, u64>> {
        let mut answers: BTreeMap<_, BTreeMap<_, u64>> = BTreeMap::new();
        for (edge, count) in self.history.lock().latest_call_counts(self.began.elapsed()) {
            if let (Ok(service), Ok(cluster)) = (edge.service.parse(), edge.cluster.parse()) {
                *answers.entry(service).or_default().entry(cluster).or_default() += count;
            }
        }
        answers
    }

    /// Lists the clusters that deny this gateway's data planes, although another cluster would serve them.
    pub(crate) fn uneven_denials(&self, view: &View) -> BTreeSet<UnevenDenial> {
        let has_failed_over =
            |name: &ServiceName| view.services.get(name).is_some_and(|one| denials::has_failed_over(one));
        denials::uneven_denials(&self.history.lock().access(self.began.elapsed()), has_failed_over)
    }

    /// Returns the taps and temporary access log filters.
    #[must_use]
    pub fn orders(&self) -> &ObserveOrders {
        &self.orders
    }

    /// Records the calls that `reporter` counted during the last `covers`.
    pub fn record_calls(&self, reporter: &str, covers: Duration, calls: impl IntoIterator<Item = (Edge, CallCounts)>) {
        let now = self.began.elapsed();
        let mut history = self.history.lock();
        for (edge, tally) in calls {
            if edge.is_operation() {
                self.operations.lock().add(reporter, now, covers, edge, &tally);
                continue;
            }
            self.recent_destinations.lock().record(&edge);
            history.add(reporter, now, covers, edge, &tally);
        }
    }

    /// Records the clusters that a data plane's calls skip. They count as called, so that this gateway watches them. A
    /// notice counts only if the service has the clusters that it names.
    pub(crate) fn record_skipped(&self, view: &View, notices: impl IntoIterator<Item = SkipNotice>) {
        for notice in notices {
            let Some(service) = view.services.get(&notice.service) else { continue };
            let standby = notice.failover.iter().flat_map(|(standby, _)| standby);
            let mut named = notice.skipped.iter().chain(standby);
            if !named.all(|cluster| service.remotes.iter().any(|remote| remote.cluster.name == *cluster)) {
                continue;
            }
            self.recent_destinations.lock().insert((notice.service.clone(), notice.skipped.clone()));
            if notice.failover.is_some() && service.steering.is_some() {
                self.standby_calls.lock().record(notice);
                self.standby_called.notify_one();
            }
        }
    }

    /// Lists the calls that have gone to standbys since the last listing, or just before it.
    pub(crate) fn standby_calls(&self) -> Vec<SkipNotice> {
        self.standby_calls.lock().list()
    }

    /// Returns the destinations that were called within the last `time`, and removes older entries.
    pub(crate) fn called_within(&self, time: Duration) -> Vec<ServiceCluster> {
        self.recent_destinations.lock().called_within(time)
    }

    /// Whether any call was reported in the period that the history covers.
    pub(crate) fn has_calls(&self) -> bool {
        self.recent_destinations.lock().last_at.is_some_and(|at| at.elapsed() < STEP * STEPS as u32)
    }

    /// Returns the calls that `is_wanted` selects, and then their current [operations](Edge::is_operation). A query
    /// shortens the report interval, and the first one waits for new reports. [`Lookback::Last`] does none of this.
    pub async fn look(&self, is_wanted: impl Fn(&Edge) -> bool, lookback: &Lookback) -> Vec<Observed> {
        let has_calls = |observed: &Observed| observed.present.count > 0;
        if let Lookback::Last(_) = lookback {
            let mut observed = self.history.lock().recent(self.began.elapsed(), is_wanted, lookback);
            observed.retain(has_calls);
            return observed;
        }

        let is_first = !self.is_viewed();
        self.last_query_at.send_replace(Some(Instant::now()));
        if is_first {
            sleep(FIRST_REPORTS_WITHIN).await;
        }
        let now = self.began.elapsed();
        let mut observed = self.history.lock().recent(now, &is_wanted, lookback);
        let operations = self.operations.lock().recent(now, &is_wanted, &Lookback::Present);
        observed.extend(operations.into_iter().filter(has_calls));
        observed
    }

    fn is_viewed(&self) -> bool {
        self.last_query_at.borrow().is_some_and(|at| at.elapsed() < VIEWED_FOR)
    }

    /// Returns the interval at which data planes should report.
    #[must_use]
    pub fn report_interval(&self) -> Duration {
        if self.is_viewed() { REPORT_INTERVAL_VIEWED } else { REPORT_INTERVAL }
    }

    /// Waits until the report interval differs from `interval`.
    pub async fn changed(&self, interval: Duration) {
        let mut viewed = self.last_query_at.subscribe();
        while self.report_interval() == interval {
            let ends = viewed.borrow_and_update().map(|at| at + VIEWED_FOR).filter(|ends| *ends > Instant::now());
            tokio::select! {
                changed = viewed.changed() => if changed.is_err() { return },
                () = sleep_until(ends.unwrap_or_else(Instant::now)), if ends.is_some() => {}
            }
        }
    }

    /// Records the clusters that the gateway's own data plane skips, until dropped.
    pub(crate) async fn follow_skipped(self, plane: DataPlane) {
        let notices = &plane.metrics().skip_notices;
        loop {
            notices.wait().await;
            self.record_skipped(&plane.view(), notices.take());
            sleep(NOTICE_INTERVAL_MIN).await;
        }
    }

    /// Records the calls of the gateway's own data plane, and removes expired calls, until dropped.
    pub async fn follow(self, plane: DataPlane) {
        loop {
            sleep(REPORT_INTERVAL_VIEWED).await;
            let (covers, calls) = plane.take_calls();
            self.record_calls("", covers, calls);
            self.history.lock().remove_expired(self.began.elapsed());
            self.operations.lock().remove_expired(self.began.elapsed());
            self.comparisons.remove_expired();
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn report_interval_shortens_while_traffic_is_being_viewed() {
        let live = Live::default();
        assert_eq!(live.report_interval(), REPORT_INTERVAL);
        let changes = tokio::spawn({
            let live = live.clone();
            async move { live.changed(REPORT_INTERVAL).await }
        });
        tokio::task::yield_now().await;
        live.look(|_| true, &Lookback::Present).await;
        changes.await.expect("no panic");
        assert_eq!(live.report_interval(), REPORT_INTERVAL_VIEWED);
        let began = Instant::now();
        live.changed(REPORT_INTERVAL_VIEWED).await;
        assert!(began.elapsed() <= VIEWED_FOR && live.report_interval() == REPORT_INTERVAL);
    }
}
