//! The caller's part in finding a hang beside a standby. It records its attempts in each destination's
//! [`ProgressRecord`], asks the proxy of a suspect destination for reports, and ejects the destination while it hangs.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use http::Request;
use isthmus_decision::plan::standby::standby_delay;
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_decision::progress::{CallProfile, ProgressRecord, ProgressReport};
use isthmus_model::view::{Service, Site};
use tokio::time::{Instant, sleep, timeout};

use super::PortBalancer;
use crate::http::Body;
use crate::upstream::balance::hangs::CallKind;
use crate::upstream::balance::load::UpstreamState;
use crate::upstream::balance::outliers::OutlierRecord;
use crate::upstream::progress::{PROGRESS_HOST, ProgressTable, read_report};
use crate::upstream::session::{SessionPool, SessionTarget};
use crate::upstream::stall::StallSignal;

/// The pause between two requests for a report. It delays a verdict, and its end, by as much.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for a report, which includes a new session over a slow link.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);

/// The context of an attempt at a service that has a standby.
#[derive(Clone)]
pub(in crate::upstream::balance) struct HangWatch {
    /// `None` for a health check.
    pub(in crate::upstream::balance) call: Option<CallProfile>,
    pub(in crate::upstream::balance) kind: CallKind,
    pub(in crate::upstream::balance) traffic: Arc<PortBalancer>,
    pub(in crate::upstream::balance) service: Arc<Service>,
    pub(in crate::upstream::balance) port: u16,
    pub(in crate::upstream::balance) sessions: SessionPool,
    pub(in crate::upstream::balance) site: Arc<Site>,
    pub(in crate::upstream::balance) instances: Arc<ProgressTable>,
}

impl fmt::Debug for HangWatch {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("HangWatch").field("call", &self.call).finish_non_exhaustive()
    }
}

impl HangWatch {
    /// Applies `change` to the record of `target`, unless the call is a health check.
    pub(super) fn record(
        &self,
        target: &UpstreamState,
        change: impl FnOnce(&mut ProgressRecord, CallProfile, Duration),
    ) {
        if let Some(call) = self.call {
            self.update(target, |record, now| change(record, call, now));
        }
    }

    /// Changes the record of `target`, and ejects or readmits it if that changes the verdict.
    fn update(&self, target: &UpstreamState, change: impl FnOnce(&mut ProgressRecord, Duration)) {
        let now = Instant::now();
        target.update_progress(now, |progress, elapsed| {
            let has_hung = progress.record.hangs();
            change(&mut progress.record, elapsed);
            if progress.record.hangs() != has_hung {
                self.apply_verdict(target, !has_hung, now);
            }
        });
    }

    fn apply_verdict(&self, target: &UpstreamState, hangs: bool, now: Instant) {
        let service = &self.traffic.service;
        if hangs {
            let policy = &self.service.traffic_policy(self.port).outliers;
            let ejected_for = target.update_record(|record| record.eject_as_hung(policy, now));
            self.traffic.series.count_ejection(ejected_for);
            tracing::warn!(%service, destination = ?target.key, ?ejected_for, "ejected: it completes no calls");
        } else {
            target.update_record(|record| *record = OutlierRecord::default());
            target.begin_slow_start(now);
            tracing::info!(%service, destination = ?target.key, "ejected upstream completes calls again");
        }
        self.traffic.generation.fetch_add(1, Ordering::AcqRel);
    }

    /// Starts to ask for reports if `target` is suspect, unless that is under way.
    pub(super) fn inquire_if_suspect(&self, target: &Arc<UpstreamState>, destination: &Arc<Upstream>) {
        let begins = target.update_progress(Instant::now(), |progress, elapsed| {
            progress.record.needs_report(elapsed) && !std::mem::replace(&mut progress.is_inquiring, true)
        });
        if begins {
            tokio::spawn(self.clone().inquire(target.clone(), destination.clone()));
        }
    }

    async fn inquire(self, target: Arc<UpstreamState>, destination: Arc<Upstream>) {
        let delay = standby_delay(&self.service, Duration::ZERO);
        loop {
            // A lost request says nothing about the instance. The gate deals with a site that cannot be reached.
            if let Ok(Some(report)) = timeout(REPORT_TIMEOUT, self.request_report(&target.key, &destination)).await {
                self.update(&target, |record, now| record.judge(report, delay, now));
            }
            sleep(REPORT_INTERVAL).await;

            let goes_on = target.update_progress(Instant::now(), |progress, elapsed| {
                progress.is_inquiring = progress.record.needs_report(elapsed);
                progress.is_inquiring
            });
            if !goes_on {
                return;
            }
        }
    }

    /// Returns the report of the destination's proxy, which is this one if there is no session.
    async fn request_report(&self, key: &UpstreamKey, destination: &Upstream) -> Option<ProgressReport> {
        if !destination.has_session() {
            return Some(self.instances.report(&[key.address()], true));
        }

        let callee = SessionTarget { destination, key, service: &self.service.name, site: &self.site };
        let lease = self.sessions.lease_stream(callee, &StallSignal::default()).await.ok()?;
        let request = Request::get(format!("http://{PROGRESS_HOST}/{}", self.port)).body(Body::empty()).ok()?;
        let response = lease.send(request, None).await.ok()?;
        if response.status().is_server_error() {
            return None;
        }
        Some(read_report(response.headers()).unwrap_or(ProgressReport::EMPTY))
    }
}
