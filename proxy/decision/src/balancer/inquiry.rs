//! The caller's part in finding a hang beside a standby. It records its attempts in each destination's
//! [`ProgressRecord`], has the proxy of a suspect destination asked for reports, and ejects the destination while it
//! hangs.

use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::view::Service;

use super::candidates::Candidate;
use super::{BalancerEffect, Choice, EjectionCause, LoadBalancer};
use crate::endpoint::{EndpointHandle, OutlierRecord};
use crate::plan::standby::standby_delay;
use crate::plan::{Upstream, UpstreamKey};
use crate::progress::{CallProfile, ProgressRecord, ProgressReport};

/// A destination whose proxy is asked for reports, for as long as [`LoadBalancer::continues_inquiry`] says.
#[derive(Debug)]
pub struct Inquiry(Arc<Candidate>);

impl Inquiry {
    /// The suspect destination.
    #[must_use]
    pub fn destination(&self) -> &Upstream {
        &self.0.upstream
    }

    /// Its key.
    #[must_use]
    pub fn key(&self) -> &UpstreamKey {
        self.0.key()
    }
}

impl LoadBalancer {
    /// Applies `change` to the record of `endpoint`, if the attempt at `choice` is watched and is no health check.
    pub(super) fn update_progress(
        &mut self,
        choice: &Choice,
        endpoint: &EndpointHandle,
        now: Instant,
        change: impl FnOnce(&mut ProgressRecord, CallProfile, Duration),
    ) {
        if let Some(profile) = choice.watched.and_then(|watched| watched.profile) {
            self.follow_verdict(&choice.candidate, endpoint, now, |record, elapsed| change(record, profile, elapsed));
        }
    }

    /// Changes the record of `endpoint`, and ejects or readmits it under the policy of `called` if that changes the
    /// verdict.
    fn follow_verdict(
        &mut self,
        called: &Candidate,
        endpoint: &EndpointHandle,
        now: Instant,
        change: impl FnOnce(&mut ProgressRecord, Duration),
    ) {
        let state = &mut self.endpoints[endpoint];
        let (progress, elapsed) = state.progress(now);
        let has_hung = progress.record.hangs();
        change(&mut progress.record, elapsed);

        match (has_hung, progress.record.hangs()) {
            (false, true) => {
                let duration = state.outlier.eject_as_hung(&called.policy.traffic.outliers, now);
                self.after_ejection(endpoint, EjectionCause::NoProgress, Some(duration));
            }
            (true, false) => {
                state.outlier = OutlierRecord::default();
                self.after_readmission(endpoint, true, now);
            }
            (false, false) | (true, true) => {}
        }
    }

    /// Begins an inquiry if the destination of `choice` is suspect, unless one is under way.
    pub(super) fn inquire_if_suspect(&mut self, choice: &Choice, now: Instant) {
        let (progress, elapsed) = self.endpoints[choice.endpoint()].progress(now);
        if progress.record.needs_report(elapsed) && !std::mem::replace(&mut progress.is_inquiring, true) {
            self.effects.push(BalancerEffect::Inquire(Inquiry(choice.candidate.clone())));
        }
    }

    /// Records the report of a suspect destination's proxy.
    pub fn record_report(&mut self, inquiry: &Inquiry, report: ProgressReport, service: &Service, now: Instant) {
        let delay = standby_delay(service, Duration::ZERO);
        self.follow_verdict(&inquiry.0, &inquiry.0.endpoint, now, |record, elapsed| {
            record.judge(report, delay, elapsed)
        });
    }

    /// Returns whether another report is needed. If not, the inquiry has ended.
    pub fn continues_inquiry(&mut self, inquiry: &Inquiry, now: Instant) -> bool {
        let (progress, elapsed) = self.endpoints[&inquiry.0.endpoint].progress(now);
        progress.is_inquiring = progress.record.needs_report(elapsed);
        progress.is_inquiring
    }
}
