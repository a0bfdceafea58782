//! A call's part in the decision for a standby: it reports its attempts, and waits until the decision is made.

use std::future::pending;
use std::sync::Arc;
use std::time::Duration;

use isthmus_decision::plan::UpstreamKey;
use isthmus_decision::plan::standby::{decide_standby, has_standby, standby_delay};
use isthmus_wire::observe::Cause;
use tokio::time::{Instant, sleep};

use super::choice::{BalancerContext, Destinations, OpenDestinations};
use super::{AttemptFailure, Delivery, RetrySafety};
use crate::upstream::balance::Pick;
use crate::upstream::balance::hangs::{CONNECTION_PROFILE, CallKind, request_profile};
use crate::upstream::balance::locality::hang_watch::HangWatch;
use crate::upstream::balance::locality::standby::{OpenClusters, StandbyGate, UnansweredAttempt};

/// How often a waiting call looks for a new decision or view.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(50);
/// The round trip that bounds a call's wait for a decision. None comes while the cluster answers other calls.
const WAIT_ROUND_TRIP_MAX: Duration = Duration::from_secs(2);

impl<'a> OpenDestinations<'a> {
    pub(super) fn new(all: Destinations<'a>) -> Self {
        let gate = has_standby(all.service, all.port).then(|| StandbyGate::enter(all.traffic, all.service, all.port));
        Self { all, gate }
    }

    /// Gives a call without any destination a gate, if a cluster's report of that may be outdated.
    pub(super) fn enter_gate_if_reports_are_old(&mut self) {
        let Destinations { traffic, service, port, .. } = self.all;
        let has_outdated_report = decide_standby(service, port, |_| None).clusters_to_ask().next().is_some();
        self.gate = has_outdated_report.then(|| StandbyGate::enter(traffic, service, port));
    }

    pub(super) fn open_clusters(&self) -> Option<Arc<OpenClusters>> {
        Some(self.gate.as_ref()?.open_clusters(&self.all.current_service()))
    }

    /// Waits while the gateway asks the clusters that would be skipped on old reports. Returns false at `deadline`.
    pub(super) async fn wait_for_reports(&self, deadline: Option<Instant>) -> bool {
        let Some(gate) = &self.gate else { return true };
        while gate.ask_skipped_clusters(&gate.open_clusters(&self.all.current_service())) {
            if deadline.is_some_and(|deadline| deadline <= Instant::now()) {
                return false;
            }
            sleep(DECISION_POLL_INTERVAL).await;
        }
        true
    }

    /// Returns how long a call without a way may wait for a standby. `None` if no standby could open.
    pub(super) fn standby_wait_max(&self) -> Option<Duration> {
        let open = self.open_clusters().filter(|open| open.decision.has_closed_standby())?;
        Some(standby_delay(&open.service, WAIT_ROUND_TRIP_MAX))
    }

    /// Keeps the cluster of `stalled` suspected until the open destinations change.
    pub(super) async fn wait_for_change(&self, stalled: &UpstreamKey) {
        let Some(before) = self.open_clusters() else { return pending().await };
        loop {
            sleep(DECISION_POLL_INTERVAL).await;
            if !Arc::ptr_eq(&before.service, &self.current_service()) {
                return;
            }
            self.record_stall(stalled, Instant::now());
        }
    }

    /// Returns the context with which an attempt records its destination's progress, if a standby depends on that.
    pub(super) fn hang_watch(&self, call: &BalancerContext<'_>, safety: RetrySafety) -> Option<Box<HangWatch>> {
        self.gate.as_ref()?;
        let Destinations { balancer, traffic, sessions, site, service, port, .. } = self.all;
        let profile = match call.request {
            Some((method, uri)) => request_profile(method, uri, safety != RetrySafety::Safe),
            None => Some(CONNECTION_PROFILE),
        };
        Some(Box::new(HangWatch {
            call: profile,
            kind: CallKind::from_call(port, call.request),
            traffic: traffic.clone(),
            service: service.clone(),
            port,
            sessions: sessions.clone(),
            site: site.clone(),
            instances: balancer.instances.clone(),
        }))
    }

    pub(super) fn report_call(&self, key: &UpstreamKey) {
        if let Some(gate) = &self.gate {
            let open = gate.open_clusters(&self.all.current_service());
            gate.report_call(&open, key);
        }
    }

    pub(super) fn record_answer(&self, key: &UpstreamKey) {
        if let Some(gate) = &self.gate {
            gate.record_answer(self.all.service, key);
        }
    }

    pub(super) fn record_stall(&self, key: &UpstreamKey, since: Instant) {
        self.record_unanswered(&UnansweredAttempt { key, since, is_refusal: false });
    }

    /// Records the failure of an attempt. An instance that is busy, or that has closed the connection itself, is
    /// reachable.
    pub(super) fn record_failure(&self, pick: &Pick, failure: &AttemptFailure) {
        match failure.delivery {
            Delivery::Busy => return self.record_answer(pick.key()),
            Delivery::NoCapacity | Delivery::NoLocalPort | Delivery::Ended => return,
            Delivery::NotDelivered | Delivery::TimedOut | Delivery::Unknown => {}
        }

        let is_refusal = failure.delivery == Delivery::NotDelivered
            && (failure.cause != Cause::Connection || !pick.destination.has_session());
        let since = if is_refusal { pick.waiting_since() } else { Instant::now() };
        self.record_unanswered(&UnansweredAttempt { key: pick.key(), since, is_refusal });
    }

    fn record_unanswered(&self, attempt: &UnansweredAttempt<'_>) {
        if let Some(gate) = &self.gate {
            gate.record_unanswered(attempt, self.all.service, self.all.sessions, self.all.site);
        }
    }
}
