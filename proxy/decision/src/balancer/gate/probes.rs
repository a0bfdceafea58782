//! Plans the probes of a suspected cluster, and judges their answers. The probes outlive the call that started them, so
//! the time counts across calls whose clients give up early, and two short losses do not add up.

use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::view::Service;

use super::ClusterOutage;
use crate::balancer::LoadBalancer;
use crate::plan::standby::{paths_to_instances, standby_delay};
use crate::plan::{Upstream, UpstreamKey};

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
/// The part of an outage in which a gateway's notice of its restart counts. It gives the notice for 10 s, and a forged
/// one must not prevent a failover.
const RESTART_NOTICE_WITHIN: Duration = Duration::from_secs(20);

/// The probes of one outage.
#[derive(Debug)]
pub struct OutageProbe {
    service: Arc<Service>,
    port: u16,
    /// The destination whose attempt has failed first.
    failed: UpstreamKey,
    /// The start of the outage, which tells it from later ones.
    since: Instant,
    rounds: usize,
    redial_at: Option<Instant>,
}

impl OutageProbe {
    /// The pause before the first round. The answer to another call ends most suspected outages sooner.
    pub const FIRST_PAUSE: Duration = SUSPECTED_ROUND;

    pub(super) fn new(service: Arc<Service>, port: u16, failed: UpstreamKey, since: Instant) -> Self {
        let redial_at = Some(since + standby_delay(&service, Duration::ZERO).saturating_sub(REDIAL_LEAD));
        Self { service, port, failed, since, rounds: 0, redial_at }
    }

    /// The destination whose attempt has failed first.
    #[must_use]
    pub fn failed_destination(&self) -> &UpstreamKey {
        &self.failed
    }

    /// Returns the paths that are to be dialed again after this round, which happens once in an outage.
    pub fn take_redials(&mut self, now: Instant) -> Vec<Upstream> {
        if self.redial_at.take_if(|at| *at <= now).is_none() {
            return Vec::new();
        }
        let paths = paths_to_instances(&self.service, self.port, self.failed.cluster());
        paths.into_iter().filter(Upstream::is_behind_load_balancer).take(ROUND_WIDTH_MAX).collect()
    }
}

/// The answer of one path.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ProbeAnswer {
    /// The session works.
    Alive,
    /// The peer is up, and refuses this data plane.
    Refused,
    /// A gateway on the way is up, and about to restart. Anybody on the path could have said so.
    Restarting,
    /// No session opens.
    Failed,
}

/// One round of probes.
#[derive(Debug)]
pub struct ProbeRound {
    /// The time at which the round ends, and the next one begins.
    pub ends_at: Instant,
    /// Whether the round has all paths.
    is_complete: bool,
    answered: Vec<UpstreamKey>,
    is_back: bool,
    is_inconclusive: bool,
}

impl ProbeRound {
    /// Whether an answer has shown that the cluster is back, so that no further one is needed.
    #[must_use]
    pub fn is_decided(&self) -> bool {
        self.is_back
    }
}

impl LoadBalancer {
    /// Returns the next round with its paths, or `None` when the outage is over. Without `has_certificate`, this caller
    /// can get no answer from anyone.
    pub fn begin_probe_round(
        &mut self,
        probe: &mut OutageProbe,
        has_certificate: bool,
        now: Instant,
    ) -> Option<(ProbeRound, Vec<Upstream>)> {
        let is_decided = self.with_outage(probe, now, |outage| outage.is_unreachable())?;
        let ends_at = now + if is_decided { UNREACHABLE_ROUND } else { SUSPECTED_ROUND };
        if let Some(latest) = self.latest.as_ref().and_then(|(latest, _)| latest.upgrade()) {
            probe.service = latest;
        }

        let port = probe.port;
        let mut paths = paths_to_instances(&probe.service, port, probe.failed.cluster());
        let failing = self.failing_instances(&probe.service, port, now);
        paths.retain(|path| !failing.contains(&path.key(port).instance()));
        if paths.is_empty() {
            self.end_outage(port, probe.failed.cluster(), now);
            return None;
        }
        self.with_outage(probe, now, |outage| paths.sort_by_cached_key(|path| outage.has_refused(&path.key(port))))?;

        let width = FIRST_ROUND_WIDTHS.get(probe.rounds).copied().unwrap_or(ROUND_WIDTH_MAX);
        probe.rounds += 1;
        let is_complete = width >= paths.len().min(ROUND_WIDTH_MAX);
        paths.truncate(width);

        let round = ProbeRound {
            ends_at,
            is_complete,
            answered: Vec::new(),
            is_back: false,
            is_inconclusive: !has_certificate,
        };
        Some((round, paths))
    }

    /// Records the answer of the path to `key`. `None` when the outage is over.
    pub fn record_probe(
        &mut self,
        probe: &OutageProbe,
        round: &mut ProbeRound,
        key: UpstreamKey,
        answer: ProbeAnswer,
        now: Instant,
    ) -> Option<()> {
        match answer {
            ProbeAnswer::Alive => {
                round.is_back = !self.with_outage(probe, now, |outage| outage.has_refused(&key))?;
                round.answered.push(key);
            }
            ProbeAnswer::Refused => round.is_inconclusive = true,
            ProbeAnswer::Restarting => round.is_inconclusive |= now - probe.since < RESTART_NOTICE_WITHIN,
            ProbeAnswer::Failed => {}
        }
        Some(())
    }

    /// Judges a round, at this `round_trip` to the cluster. `None` when the outage was over before.
    pub fn end_probe_round(
        &mut self,
        probe: &OutageProbe,
        round: &ProbeRound,
        round_trip: Duration,
        now: Instant,
    ) -> Option<()> {
        // A site that refuses this caller serves others, and without a certificate no answer can come.
        if round.is_inconclusive && round.answered.is_empty() {
            self.with_outage(probe, now, |outage| outage.postpone(now))
        } else if round.is_back || round.is_complete {
            let delay = standby_delay(&probe.service, round_trip);
            self.with_outage(probe, now, |outage| outage.record_probes(&round.answered, delay, now))
        } else {
            Some(())
        }
    }

    fn with_outage<T>(
        &mut self,
        probe: &OutageProbe,
        now: Instant,
        change: impl FnOnce(&mut ClusterOutage) -> T,
    ) -> Option<T> {
        self.update_outage(probe.port, probe.failed.cluster(), now, |outage| {
            (outage.since() == Some(probe.since)).then(|| change(outage))
        })
    }
}
