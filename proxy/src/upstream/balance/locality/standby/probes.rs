//! Probes a suspected cluster on all paths, until it answers. The probes outlive the call that started them, so the
//! time counts across calls whose clients give up early, and two short losses do not add up.

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_decision::comparison::Group;
use isthmus_decision::plan::standby::{paths_to_instances, standby_delay};
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_model::view::{Service, Site};
use tokio::time::{Instant, sleep, sleep_until};

use super::{ClusterOutage, StandbyGate};
use crate::upstream::session::{ProbeAnswer, RequiredAnswer, SessionPool, SessionTarget};
use crate::upstream::stall::StallSignal;

/// The length of a round of probes before the decision, and after it. A dial that takes longer continues in the pool.
const SUSPECTED_ROUND: Duration = Duration::from_millis(250);
const UNREACHABLE_ROUND: Duration = Duration::from_secs(1);
/// The number of paths that the first rounds probe, so that a short loss opens few sessions.
const FIRST_ROUND_WIDTHS: [usize; 2] = [2, 8];
/// The most paths in a round: the sidecars that a data plane uses in a cluster, through two gateways.
const ROUND_WIDTH_MAX: usize = 32;
/// How long before the stated delay ends the probes dial a load balancer again. The sockets of the first dial may all
/// wait for a silent gateway, while another gateway has come back.
const REDIAL_LEAD: Duration = Duration::from_millis(1_500);
/// The round trip between a relay and the cluster behind it, until a session has measured it: that of a satellite link.
const RELAYED_ROUND_TRIP_ASSUMED: Duration = Duration::from_millis(700);
/// The part of an outage in which a gateway's notice of its restart counts. It gives the notice for 10 s, and a forged
/// one must not prevent a failover.
const RESTART_NOTICE_WITHIN: Duration = Duration::from_secs(20);

/// The probes of one outage.
pub(super) struct OutageProbes {
    pub(super) gate: StandbyGate,
    pub(super) sessions: SessionPool,
    pub(super) site: Arc<Site>,
    pub(super) service: Arc<Service>,
    pub(super) cluster: Group,
    /// The start of the outage, which tells it from later ones.
    pub(super) since: Instant,
    /// When the outage was noticed. Only later answers count.
    pub(super) noticed_at: Instant,
    /// The round trip of the failed path, if it had a session. It is kept, because the gateway soon offers other paths.
    pub(super) round_trip: Option<Duration>,
}

impl OutageProbes {
    pub(super) async fn run(mut self) {
        // The answer to another call ends most suspected outages sooner.
        sleep(SUSPECTED_ROUND).await;

        let mut widths = FIRST_ROUND_WIDTHS.into_iter();
        let stated_delay = standby_delay(&self.service, Duration::ZERO);
        let mut redial_at = Some(self.since + stated_delay.saturating_sub(REDIAL_LEAD));

        while self.run_round(widths.next().unwrap_or(ROUND_WIDTH_MAX)).await.is_some() {
            if redial_at.take_if(|at| *at <= Instant::now()).is_some() {
                self.redial_load_balancers();
            }
        }
    }

    fn redial_load_balancers(&self) {
        let paths = paths_to_instances(&self.service, self.gate.port, self.cluster.as_ref());
        for destination in paths.iter().filter(|path| path.is_behind_load_balancer()).take(ROUND_WIDTH_MAX) {
            let key = &destination.key(self.gate.port);
            self.sessions.redial(SessionTarget { destination, key, service: &self.service.name, site: &self.site });
        }
    }

    /// Returns `None` when the outage is over.
    async fn run_round(&mut self, width: usize) -> Option<()> {
        let is_decided = self.with_outage(|outage| outage.is_unreachable())?;
        let ends_at = Instant::now() + if is_decided { UNREACHABLE_ROUND } else { SUSPECTED_ROUND };
        if let Some(latest) = self.gate.traffic.latest_version() {
            self.service = latest;
        }

        let mut paths = paths_to_instances(&self.service, self.gate.port, self.cluster.as_ref());
        let failing = self.gate.failing_instances(&self.service, Instant::now());
        paths.retain(|path| !failing.contains(&path.key(self.gate.port).instance()));
        if paths.is_empty() {
            self.gate.forget_outage(&self.cluster);
            return None;
        }
        self.with_outage(|outage| paths.sort_by_cached_key(|path| outage.has_refused(&path.key(self.gate.port))))?;
        let is_complete = width >= paths.len().min(ROUND_WIDTH_MAX);
        paths.truncate(width);

        let mut answered = Vec::new();
        let mut is_back = false;
        let mut is_inconclusive = !self.sessions.has_valid_certificate();
        let probes: FuturesUnordered<_> = paths.iter().map(|path| self.probe(path)).collect();
        let mut probes = pin!(probes.take_until(sleep_until(ends_at)));
        while !is_back && let Some((key, answer)) = probes.next().await {
            match answer {
                ProbeAnswer::Alive => {
                    is_back = !self.with_outage(|outage| outage.has_refused(&key))?;
                    answered.push(key);
                }
                ProbeAnswer::Refused => is_inconclusive = true,
                ProbeAnswer::Restarting => is_inconclusive |= self.since.elapsed() < RESTART_NOTICE_WITHIN,
                ProbeAnswer::Failed => {}
            }
        }

        // A site that refuses this caller serves others, and without a certificate no answer can come.
        if is_inconclusive && answered.is_empty() {
            self.with_outage(|outage| outage.postpone(Instant::now()))?;
        } else if is_back || is_complete {
            let round_trip = self.round_trip.unwrap_or_else(|| self.estimate_round_trip(&paths));
            let delay = standby_delay(&self.service, round_trip);
            self.with_outage(|outage| outage.record_probes(&answered, delay, Instant::now()))?;
        }
        sleep_until(ends_at).await;
        Some(())
    }

    fn with_outage<T>(&self, change: impl FnOnce(&mut ClusterOutage) -> T) -> Option<T> {
        self.gate.update_outage(&self.cluster, |outage| (outage.since() == Some(self.since)).then(|| change(outage)))
    }

    /// Returns the key of `destination`, and the answer of its session.
    async fn probe(&self, destination: &Upstream) -> (UpstreamKey, ProbeAnswer) {
        let key = destination.key(self.gate.port);
        if !destination.has_session() {
            return (key, ProbeAnswer::Alive);
        }
        let callee = SessionTarget { destination, key: &key, service: &self.service.name, site: &self.site };
        let required = RequiredAnswer::FromSession { since: self.noticed_at };
        let answer = self.sessions.probe(callee, required, &StallSignal::default()).await;
        (key, answer)
    }

    /// Returns the round trip to the cluster: that of its sessions, or an estimate from the dials that still run.
    fn estimate_round_trip(&self, paths: &[Upstream]) -> Duration {
        let mut measured = None;
        let mut estimated = Duration::ZERO;
        for path in paths {
            let Some(times) = self.sessions.path_times(&path.key(self.gate.port)) else { continue };
            let is_relayed = path.gateway().is_some_and(|gateway| gateway.is_indirect);
            let beyond_relay = if is_relayed { RELAYED_ROUND_TRIP_ASSUMED } else { Duration::ZERO };
            measured = measured.max(times.ping);
            estimated = estimated.max(times.fastest_connect.unwrap_or_default() + beyond_relay);
        }
        measured.unwrap_or(estimated)
    }
}
