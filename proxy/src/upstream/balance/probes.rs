//! The tasks that gather evidence for a standby: probes of a suspected cluster's sessions, and requests for the reports
//! of a suspect destination's proxy. The balancer starts them, and says when they end.

use std::fmt;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::Request;
use isthmus_decision::balancer::{BalancerEffect, Inquiry, OutageProbe, ProbeAnswer};
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_decision::progress::ProgressReport;
use isthmus_model::view::{Service, Site};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::PortBalancer;
use crate::http::Body;
use crate::upstream::progress::{PROGRESS_HOST, ProgressTable, read_report};
use crate::upstream::session::{RequiredAnswer, SessionPool, SessionTarget};
use crate::upstream::stall::StallSignal;

/// The pause between two requests for a report. It delays a verdict, and its end, by as much.
const REPORT_INTERVAL: Duration = Duration::from_secs(1);
/// The longest wait for a report, which includes a new session over a slow link.
const REPORT_TIMEOUT: Duration = Duration::from_secs(5);
/// The round trip between a relay and the cluster behind it, until a session has measured it: that of a satellite link.
const RELAYED_ROUND_TRIP_ASSUMED: Duration = Duration::from_millis(700);

/// The means to probe the destinations of one port.
#[derive(Clone)]
pub(super) struct Prober {
    pub(super) traffic: Arc<PortBalancer>,
    pub(super) service: Arc<Service>,
    pub(super) port: u16,
    pub(super) sessions: SessionPool,
    pub(super) site: Arc<Site>,
    pub(super) instances: Arc<ProgressTable>,
}

impl fmt::Debug for Prober {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Prober").field("port", &self.port).finish_non_exhaustive()
    }
}

/// An outage, with the measurements from its beginning.
struct NoticedOutage {
    probe: Box<OutageProbe>,
    /// Only later answers count.
    noticed_at: Instant,
    /// The round trip of the failed path, if it had a session. It is kept, because the gateway soon offers other paths.
    round_trip: Option<Duration>,
}

impl Prober {
    /// Starts the task that `effect` asks for, if it asks for one.
    pub(super) fn start(&self, effect: BalancerEffect) {
        match effect {
            BalancerEffect::Inquire(inquiry) => drop(tokio::spawn(self.clone().inquire(inquiry))),
            BalancerEffect::ProbeOutage(probe) => {
                let round_trip = self.sessions.path_times(probe.failed_destination()).and_then(|times| times.ping);
                let outage = NoticedOutage { probe, noticed_at: Instant::now(), round_trip };
                tokio::spawn(self.clone().probe_until_over(outage));
            }
            _ => {}
        }
    }

    fn target<'a>(&'a self, destination: &'a Upstream, key: &'a UpstreamKey) -> SessionTarget<'a> {
        SessionTarget { destination, key, service: &self.service.name, site: &self.site }
    }

    async fn probe_until_over(self, mut outage: NoticedOutage) {
        sleep(OutageProbe::FIRST_PAUSE).await;
        while self.run_round(&mut outage).await.is_some() {
            for destination in outage.probe.take_redials(Instant::now().into_std()) {
                self.sessions.redial(self.target(&destination, &destination.key(self.port)));
            }
        }
    }

    /// Returns `None` when the outage is over.
    async fn run_round(&self, outage: &mut NoticedOutage) -> Option<()> {
        let NoticedOutage { probe, noticed_at, round_trip } = outage;
        let has_certificate = self.sessions.has_valid_certificate();
        let (mut round, paths) =
            self.traffic.decide(|balancer, now| balancer.begin_probe_round(probe, has_certificate, now))?;
        let ends_at = Instant::from_std(round.ends_at);

        let answers: FuturesUnordered<_> = paths.iter().map(|path| self.probe(path, *noticed_at)).collect();
        let mut answers = pin!(answers.take_until(sleep_until(ends_at)));
        while !round.is_decided()
            && let Some((key, answer)) = answers.next().await
        {
            self.traffic.decide(|balancer, now| balancer.record_probe(probe, &mut round, key, answer, now))?;
        }

        let round_trip = round_trip.unwrap_or_else(|| self.estimate_round_trip(&paths));
        self.traffic.decide(|balancer, now| balancer.end_probe_round(probe, &round, round_trip, now))?;
        sleep_until(ends_at).await;
        Some(())
    }

    /// Returns the key of `destination`, and the answer of its session after `since`.
    async fn probe(&self, destination: &Upstream, since: Instant) -> (UpstreamKey, ProbeAnswer) {
        let key = destination.key(self.port);
        if !destination.has_session() {
            return (key, ProbeAnswer::Alive);
        }
        let required = RequiredAnswer::FromSession { since };
        let answer = self.sessions.probe(self.target(destination, &key), required, &StallSignal::default()).await;
        (key, answer)
    }

    /// Returns the round trip to the cluster: that of its sessions, or an estimate from the dials that still run.
    fn estimate_round_trip(&self, paths: &[Upstream]) -> Duration {
        let mut measured = None;
        let mut estimated = Duration::ZERO;
        for path in paths {
            let Some(times) = self.sessions.path_times(&path.key(self.port)) else { continue };
            let is_relayed = path.gateway().is_some_and(|gateway| gateway.is_indirect);
            let beyond_relay = if is_relayed { RELAYED_ROUND_TRIP_ASSUMED } else { Duration::ZERO };
            measured = measured.max(times.ping);
            estimated = estimated.max(times.fastest_connect.unwrap_or_default() + beyond_relay);
        }
        measured.unwrap_or(estimated)
    }

    async fn inquire(self, inquiry: Inquiry) {
        loop {
            // A lost request says nothing about the instance. The gate deals with a site that cannot be reached.
            let report = timeout(REPORT_TIMEOUT, self.request_report(inquiry.key(), inquiry.destination())).await;
            if let Ok(Some(report)) = report {
                self.traffic.decide(|balancer, now| balancer.record_report(&inquiry, report, &self.service, now));
            }
            sleep(REPORT_INTERVAL).await;

            if !self.traffic.decide(|balancer, now| balancer.continues_inquiry(&inquiry, now)) {
                return;
            }
        }
    }

    /// Returns the report of the destination's proxy, which is this one if there is no session.
    async fn request_report(&self, key: &UpstreamKey, destination: &Upstream) -> Option<ProgressReport> {
        if !destination.has_session() {
            return Some(self.instances.report(&[key.address()], true));
        }

        let callee = self.target(destination, key);
        let lease = self.sessions.lease_stream(callee, &StallSignal::default()).await.ok()?;
        let request = Request::get(format!("http://{PROGRESS_HOST}/{}", self.port)).body(Body::empty()).ok()?;
        let response = lease.send(request, None).await.ok()?;
        if response.status().is_server_error() {
            return None;
        }
        Some(read_report(response.headers()).unwrap_or(ProgressReport::EMPTY))
    }
}
