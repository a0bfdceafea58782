//! This gateway's health report, which is made once for all streams, and its summary for hubs.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::raft::protocol::LATEST;
use isthmus_identity::{CLOCK_SKEW, LiveIdentity};
use isthmus_model::health::SignedSummary;
use isthmus_model::value::freshness::CatalogFreshness;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_runtime::grid::timeout_about;
use isthmus_wire::health::{self, ExportedHealth, summary};
use isthmus_wire::peer::{Activity, HealthUpdate};
use tokio::sync::watch;
use tokio::time::Instant;

use super::offer::OfferBuilder;
use crate::peering::paths::Watchers;
use crate::peering::timers::FAST_HEARTBEAT;
use crate::sidecars::live::Live;
use crate::sidecars::quotas::Quotas;

/// The rate limit for summaries that only correct numbers: the mean interval, multiplied by the cluster count, and the
/// burst allowance. Every gateway receives every summary, so the federation-wide rate is kept constant.
const CORRECTION_INTERVAL_PER_CLUSTER: Duration = Duration::from_secs(5);
const CORRECTION_BURST: Duration = Duration::from_secs(120);

/// A summary is signed again at this age times the cluster count, capped at [`RENEW_AFTER_MAX`]. It expires at twice
/// the resulting age.
const RENEW_AFTER_PER_CLUSTER: Duration = Duration::from_secs(300);
const RENEW_AFTER_MAX: Duration = Duration::from_secs(12 * 3600);

/// No summary is built if the cluster offers more services than this.
const SUMMARY_SERVICES_MAX: usize = summary::SUMMARY_BYTES_MAX / 16;

/// How long this gateway keeps reporting `uses_limits` after the last rate limit period in which it had demand.
const USES_LIMITS_TTL: Duration = Duration::from_secs(600);

/// The part of a health report that all watchers get.
#[derive(Clone, Default, PartialEq)]
pub(crate) struct OwnReport {
    pub(super) offered: ExportedHealth,
    pub(super) stale: bool,
    pub(super) catalog: CatalogFreshness,
    pub(super) activity: Activity,
    pub(super) summary: Option<SignedSummary>,
}

/// Adds the fields that every update has.
pub(super) fn with_common_fields(change: HealthUpdate, report: &OwnReport) -> HealthUpdate {
    let clock = UnixMillis::from(SystemTime::now()).0;
    let (catalog_saved_at, catalog_disconnected_at) = match report.catalog {
        CatalogFreshness::SavedAt(at) => (Some(at.0), None),
        CatalogFreshness::DisconnectedAt(at) => (None, Some(at.0)),
        CatalogFreshness::Current => (None, None),
    };
    HealthUpdate {
        protocol: LATEST,
        supports_affinity: true,
        can_select_sidecar: true,
        clock,
        activity: Some(report.activity),
        catalog_saved_at,
        catalog_disconnected_at,
        ..change
    }
}

/// Builds this gateway's health report from these inputs.
pub(crate) struct HealthReporter {
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) identity: LiveIdentity,
    pub(crate) quotas: Quotas,
    pub(crate) live: Live,
    pub(crate) watchers: Watchers,
}

/// The last summary, and the state from which it was made.
struct LastSummary {
    report: OwnReport,
    at: UnixMillis,
    renew_after: Duration,
    renewals: u64,
    /// The rate limiter's state: each correcting summary advances this time by one interval.
    budget_spent_until: Instant,
}

impl LastSummary {
    fn initial() -> Self {
        Self {
            report: OwnReport::default(),
            at: UnixMillis(0),
            renew_after: Duration::ZERO,
            renewals: 0,
            budget_spent_until: Instant::now(),
        }
    }
}

impl HealthReporter {
    /// Spawns a task that updates the report until the view channel closes or all receivers are dropped.
    pub(crate) fn start(mut self) -> watch::Receiver<Arc<OwnReport>> {
        let mut last = LastSummary::initial();
        let mut offers = OfferBuilder::default();
        let (publish, report) = watch::channel(Arc::new(self.next_report(&mut offers, &mut last)));
        tokio::spawn(async move {
            // Also wake on a timer, because activity and drain progress change without a new view.
            while let Ok(Ok(())) | Err(_) = timeout_about(FAST_HEARTBEAT, self.view.changed()).await
                && !publish.is_closed()
            {
                let next = self.next_report(&mut offers, &mut last);
                if next != **publish.borrow() {
                    publish.send_replace(Arc::new(next));
                }
            }
        });
        report
    }

    fn next_report(&self, offers: &mut OfferBuilder, last: &mut LastSummary) -> OwnReport {
        let view = self.view.borrow().clone();
        let now = UnixMillis::from(SystemTime::now());
        let offered = offers.build(&view, now);
        let activity = Activity {
            is_rendezvous: self.watchers.is_rendezvous(),
            has_calls: self.live.has_calls(),
            uses_limits: self.quotas.has_active_period_within(USES_LIMITS_TTL),
        };
        let clusters = view.clusters.len() as u32 + 1;
        let renewals = self.identity.renewals();
        let renew_after = (RENEW_AFTER_PER_CLUSTER * clusters).min(RENEW_AFTER_MAX);
        let is_urgent = activity != last.report.activity
            || view.catalog.is_current() != last.report.catalog.is_current()
            || renewals != last.renewals
            || now.since(last.at).max(last.at.since(now)) >= last.renew_after
            // Sign again when the federation has doubled: a new gateway signs its first summary before it knows the
            // federation's size.
            || renew_after >= 2 * last.renew_after
            || summary::is_urgent_change(&last.report.offered, &offered);
        let is_corrected = !is_urgent
            && last.budget_spent_until <= Instant::now() + CORRECTION_BURST
            && offered != last.report.offered;
        if is_corrected {
            last.budget_spent_until =
                last.budget_spent_until.max(Instant::now()) + CORRECTION_INTERVAL_PER_CLUSTER * clusters;
        }
        let mut report = OwnReport {
            offered,
            stale: view.agreement.stale_since.is_some() || !view.catalog.is_current(),
            catalog: view.catalog,
            activity,
            summary: last.report.summary.clone(),
        };
        if is_urgent || is_corrected {
            report.summary = self.sign_summary(&report, now.saturating_add(2 * renew_after + CLOCK_SKEW));
            *last = LastSummary { report: report.clone(), at: now, renew_after, renewals, ..*last };
        }
        report
    }

    fn sign_summary(&self, report: &OwnReport, expires_at: UnixMillis) -> Option<SignedSummary> {
        let key = self.identity.key().filter(|_| report.offered.services.len() <= SUMMARY_SERVICES_MAX)?;
        summary::encode_signed(
            &with_common_fields(health::full_update(&report.offered), report),
            expires_at,
            key.public(),
            |text| key.sign(text).ok(),
        )
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use isthmus_config::GatewayConfig;
    use isthmus_model::view::{Coverage, RemoteCluster};

    use super::*;

    #[tokio::test]
    async fn summary_renewal_interval_grows_when_cluster_count_doubles() {
        let config = "federation: acme.mesh\ncluster: c1\nlocality: r1\ndata_dir: d\nmanifests: m\naddress: 127.0.0.1";
        let site = GatewayConfig::parse(config, Path::new("")).expect("valid").site();
        let (views, view) = watch::channel(Arc::new(View::empty(site.clone(), Coverage::Complete)));
        let quotas = Quotas::new(watch::channel(Default::default()).1);
        let reporter = HealthReporter {
            view,
            identity: LiveIdentity::new(),
            quotas,
            live: Live::default(),
            watchers: Watchers::default(),
        };
        let mut last = LastSummary::initial();
        for (other, signed_for) in (2..).zip([1, 2, 2, 4, 4, 4, 4, 8]) {
            reporter.next_report(&mut OfferBuilder::default(), &mut last);
            assert_eq!(last.renew_after, RENEW_AFTER_PER_CLUSTER * signed_for);
            let cluster = RemoteCluster {
                name: format!("c{other}").parse().expect("valid"),
                trust: Default::default(),
                locality: site.locality.clone(),
                proximity: site.locality.proximity(&site.locality),
                gateways: Default::default(),
            };
            views
                .send_modify(|view| drop(Arc::make_mut(view).clusters.insert(cluster.name.clone(), Arc::new(cluster))));
        }
    }
}
