//! Pools the call results of data planes whose calls are degraded, so that low-traffic callers can compare destinations
//! as quickly as busy callers. Also records which calls each data plane diverts.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::time::{Duration, Instant};

use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, ServiceName};

use super::{ComparisonKey, ComparisonReport, Group, MovedTraffic, REPORTED_GROUPS_MAX, Tally};

/// The interval between a data plane's reports while it has new results.
pub const EXCHANGE_INTERVAL: Duration = Duration::from_secs(1);
/// How long a report stays valid. Together with the limits on a sidecar's reports, this bounds the table's size.
const REPORT_TTL: Duration = Duration::from_secs(3);
/// The maximum number of reports summed into one response: enough for callers that make one call every five seconds.
const POOLED_REPORTS_MAX: usize = 200;
/// The maximum weight of one report, in calls, so that a busy caller with bad requests does not outweigh all other
/// callers.
const REPORT_WEIGHT_MAX: f64 = 4.0;

/// Identifies a reporting data plane. The default value is the gateway's own data plane.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct ReporterId {
    /// The data plane's namespace, if untrusted. The data plane then exchanges results only within that namespace.
    pub tenant: Option<Label>,
    /// Its workload.
    pub workload: Option<WorkloadName>,
    /// The workload's address.
    pub address: Option<IpAddr>,
}

/// The last report of each data plane of a cluster.
#[derive(Debug, Default)]
pub struct ResultPool {
    reports: BTreeMap<ComparisonKey, BTreeMap<ReporterId, (Instant, ComparisonReport)>>,
    swept_at: Option<Instant>,
}

impl ResultPool {
    /// Removes the expired reports. After a brownout, no further exchange does.
    pub fn remove_expired(&mut self, now: Instant) {
        if self.swept_at.is_none_or(|at| now > at + REPORT_TTL) {
            self.swept_at = Some(now);
            self.reports.values_mut().for_each(|all| all.retain(|_, (at, _)| now < *at + REPORT_TTL));
            self.reports.retain(|_, all| !all.is_empty());
        }
    }

    /// Stores a data plane's report, and returns the summed results that other data planes have reported since its
    /// previous exchange.
    pub fn exchange(
        &mut self,
        reporter: &ReporterId,
        report: ComparisonReport,
        now: Instant,
    ) -> Option<ComparisonReport> {
        self.remove_expired(now);
        let subject = report.subject.clone();
        let all = self.reports.entry(subject.clone()).or_default();
        let age_max = all.insert(reporter.clone(), (now, report)).map_or(EXCHANGE_INTERVAL, |(at, _)| now - at);
        let others = all
            .iter()
            .filter(|(other, (at, _))| other.tenant == reporter.tenant && *other != reporter && now - *at <= age_max);

        let mut sums: BTreeMap<Group, Tally> = BTreeMap::new();
        for (_, (_, ComparisonReport { results, .. })) in others.take(POOLED_REPORTS_MAX) {
            let calls: f64 = results.iter().map(|(_, results)| results.total()).sum();
            for (group, results) in results {
                *sums.entry(group.clone()).or_default() +=
                    &results.scaled(REPORT_WEIGHT_MAX / calls.max(REPORT_WEIGHT_MAX));
            }
        }
        (!sums.is_empty()).then(|| ComparisonReport {
            subject,
            results: sums.into_iter().take(REPORTED_GROUPS_MAX).collect(),
            moved: Vec::new(),
        })
    }

    /// Lists the calls to a service port that data planes divert. `caller` restricts the list to the sidecar at that
    /// address.
    #[must_use]
    pub fn moved_calls(
        &self,
        service: &ServiceName,
        port: u16,
        caller: Option<IpAddr>,
        now: Instant,
    ) -> Vec<MovedTraffic> {
        let all = self.reports.iter().filter(|((name, _, number), _)| name == service && *number == port);
        let meant = all
            .flat_map(|(_, all)| all)
            .filter(|(reporter, (at, _))| now - *at < REPORT_TTL && (caller.is_none() || reporter.address == caller));
        meant.flat_map(|(_, (_, report))| report.moved.clone()).collect()
    }

    /// Lists all calls that data planes divert. Reports from an untrusted namespace are used only for its own services.
    #[must_use]
    pub fn all_moved_calls(&self, now: Instant) -> Vec<(ServiceName, MovedTraffic)> {
        let mut moved = Vec::new();
        for ((name, ..), reports) in &self.reports {
            for (reporter, (at, report)) in reports {
                if now - *at < REPORT_TTL && reporter.tenant.as_ref().is_none_or(|own| *own == name.namespace) {
                    moved.extend(report.moved.iter().map(|one| (name.clone(), one.clone())));
                }
            }
        }
        moved
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pooled_results_are_delivered_once_and_only_within_a_tenant() {
        let mut pool = ResultPool::default();
        let mut now = Instant::now();
        let mut exchange = |tenant: &str, host: u8, calls: f64| {
            now += Duration::from_millis(10);
            let reporter =
                ReporterId { tenant: tenant.parse().ok(), workload: None, address: Some([10, 0, 0, host].into()) };
            let subject = ("shop/reviews".parse().expect("valid"), None, 80);
            let results = vec![(None, Tally { calls, ..Tally::default() })];
            let pooled = pool.exchange(&reporter, ComparisonReport { subject, results, moved: Vec::new() }, now);
            pooled.map(|pooled| pooled.results[0].1.calls)
        };
        for (tenant, host, calls) in
            [("shop", 1, 1.0), ("shop", 2, 2.0), ("shop", 3, 64.0 * REPORT_WEIGHT_MAX), ("bank", 4, 8.0), ("", 5, 16.0)]
        {
            exchange(tenant, host, calls);
        }
        assert_eq!(exchange("shop", 1, 1.0), Some(2.0 + REPORT_WEIGHT_MAX));
        assert_eq!(exchange("shop", 1, 1.0), None);
    }
}
