//! Chooses the destination of each attempt, and finds an alternative while an attempt is stalled.
//!
//! Dials are raced, but requests are not: a request moves only to a destination whose session is open. The dial that
//! the request abandons continues in the pool.

use std::future::pending;
use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use http::{Method, Uri};
use isthmus_decision::plan::{PathKey, UpstreamKey};
use isthmus_model::name::locality::Proximity;
use isthmus_model::view::{Service, Site};
use tokio::sync::Notify;
use tokio::time::Instant;

use super::{ATTEMPTS_MAX, AttemptFailure};
use crate::upstream::balance::hangs::{CallKind, request_profile};
use crate::upstream::balance::locality::standby::StandbyGate;
use crate::upstream::balance::{Balancer, Pick, PortBalancer};
use crate::upstream::session::{PendingSession, RequiredAnswer, SessionPool, SessionReadiness, SessionTarget};
use crate::upstream::stall::{StallSignal, WatchOutcome};

/// The number of failures within one priority level after which a request prefers the next level: upstreams that fail
/// together are usually close together, and a request has few attempts.
pub const TRIES_PER_LEVEL: usize = 2;

/// How often one request may try the same remote gateway when no other upstream is left: each session through it
/// may reach another instance.
pub const TRIES_PER_GATEWAY: usize = 3;

/// Destinations that failed one request.
#[derive(Clone, Debug, Default)]
pub struct TriedDestinations {
    destinations: Vec<TriedDestination>,
    /// The addresses that did not respond, with one entry per failed attempt.
    pub(super) unresponsive: Vec<PathKey>,
    /// Destinations that have not failed, but are being tried already.
    racing: Vec<(UpstreamKey, Proximity)>,
}

#[derive(Clone, Debug)]
struct TriedDestination {
    key: UpstreamKey,
    proximity: Proximity,
    /// Whether the destination failed promptly, and so may be retried.
    failed_promptly: bool,
}

impl TriedDestinations {
    /// Records a failed destination. One that failed `failed_promptly` may be retried.
    pub fn record_failed(&mut self, pick: &Pick, failed_promptly: bool) {
        self.destinations.push(TriedDestination {
            key: pick.key().clone(),
            proximity: pick.proximity,
            failed_promptly,
        });
    }

    /// Returns a copy that makes some destinations eligible again: among the destinations that only failed promptly,
    /// the ones with the fewest failures. `None` if there is no such destination.
    pub(super) fn for_revisit(&self) -> Option<Self> {
        let fewest = self.destinations.iter().filter_map(|tried| self.prompt_failures(&tried.key)).min()?;
        let others = self.destinations.iter().filter(|tried| self.prompt_failures(&tried.key) != Some(fewest));
        Some(Self { destinations: others.cloned().collect(), ..Self::default() })
    }

    /// Counts the failures of `key`. `None` if one of them was not prompt.
    fn prompt_failures(&self, key: &UpstreamKey) -> Option<usize> {
        let mut failures = self.destinations.iter().filter(|tried| tried.key == *key);
        failures.try_fold(0, |count, tried| tried.failed_promptly.then_some(count + 1))
    }

    /// Whether a destination has failed this request. After [`TRIES_PER_GATEWAY`] attempts at an unresponsive gateway,
    /// all sidecars behind it count as failed.
    #[must_use]
    pub fn contains(&self, key: &UpstreamKey) -> bool {
        self.destinations.iter().any(|tried| tried.key == *key)
            || self.racing.iter().any(|(racing, _)| racing == key)
            || self.unresponsive.iter().filter(|path| **path == key.path()).count() >= TRIES_PER_GATEWAY
    }

    /// Whether `key` may be tried again because it is a remote gateway that could choose another instance.
    pub(crate) fn may_repeat(&self, key: &UpstreamKey) -> bool {
        let tries = self.destinations.iter().filter(|tried| tried.key == *key).count();
        matches!(key, UpstreamKey::Remote(..)) && !key.is_remote_sidecar() && tries < TRIES_PER_GATEWAY
    }

    /// Whether [`TRIES_PER_LEVEL`] attempts have failed or are stalled at this level.
    pub(crate) fn is_level_exhausted(&self, level: Proximity) -> bool {
        let failed = self.destinations.iter().map(|tried| tried.proximity);
        let all = failed.chain(self.racing.iter().map(|(_, proximity)| *proximity));
        all.filter(|proximity| *proximity == level).count() >= TRIES_PER_LEVEL
    }
}

/// The destinations of one port of a service.
pub(crate) struct Destinations<'a> {
    pub(crate) balancer: &'a Balancer,
    pub(crate) traffic: &'a Arc<PortBalancer>,
    pub(crate) sessions: &'a SessionPool,
    pub(crate) site: &'a Arc<Site>,
    pub(crate) service: &'a Arc<Service>,
    /// Returns the service if it has changed. During an attempt, an instance may become unready or lose its address.
    pub(crate) refresh: &'a (dyn Fn() -> Option<Arc<Service>> + Sync),
    pub(crate) port: u16,
}

/// The destinations that one call may use: all but those of closed standbys.
pub(super) struct OpenDestinations<'a> {
    pub(super) all: Destinations<'a>,
    /// Set if the call may skip a cluster only by a decision.
    pub(super) gate: Option<StandbyGate>,
}

/// The properties of a call that choose its first destination.
#[derive(Default)]
pub(crate) struct BalancerContext<'a> {
    /// The client's address; `None` for this sidecar's own workload.
    pub(crate) client: Option<IpAddr>,
    /// The method and URI, for matching the request against abandoned requests; `None` for a TCP connection.
    pub(crate) request: Option<(&'a Method, &'a Uri)>,
    /// The hash key for session affinity.
    pub(crate) affinity: Option<u64>,
    /// The destination of the client's private connection, to which its NTLM or Negotiate login is bound.
    pub(crate) preferred: Option<UpstreamKey>,
    /// Whether the call is a dry run, which outlier detection ignores.
    pub(crate) is_dry_run: bool,
    /// Whether the call is a copy of a request, whose response is dropped.
    pub(crate) is_mirror: bool,
}

impl Destinations<'_> {
    pub(super) fn current_service(&self) -> Arc<Service> {
        (self.refresh)().unwrap_or_else(|| self.service.clone())
    }
}

impl OpenDestinations<'_> {
    pub(super) fn pick_first(&self, call: &BalancerContext<'_>, now: Instant) -> Option<Pick> {
        let Destinations { balancer, traffic, port, .. } = self.all;
        let restricted = self.gate.as_ref().map(|_| self.current_service());
        let service = restricted.as_ref().unwrap_or(self.all.service);
        if let Some(preferred) = call.preferred.as_ref().and_then(|key| traffic.pick_by_key(service, port, key, now)) {
            return Some(preferred);
        }

        let by_affinity = self.pick_by_affinity(service, call, now);
        let pick = by_affinity.or_else(|| self.pick_from(service, &TriedDestinations::default(), now))?;

        let kind = || CallKind::from_call(port, call.request);
        if call.is_dry_run {
            return Some(pick);
        }
        if pick.wants_probe(kind, now)
            && let Some(probe) = traffic.pick_probe(service, port, kind(), &pick, balancer.random(), now)
        {
            return Some(probe);
        }
        Some(self.pick_probe_at_standby(call, &pick, now).unwrap_or(pick))
    }

    fn pick_by_affinity(&self, service: &Arc<Service>, call: &BalancerContext<'_>, now: Instant) -> Option<Pick> {
        let Destinations { balancer, traffic, port, .. } = self.all;
        if service.portable_affinity.is_some() {
            return self.pick_portable(service, call, &TriedDestinations::default(), now);
        }
        match call.affinity {
            Some(key) => traffic.pick_for(service, port, key, now),
            None if service.options.has_session_affinity => {
                traffic.pick_for(service, port, call.client.ok_or(balancer.own_client), now)
            }
            None => None,
        }
    }

    /// Picks a standby for a read, if `suspect` completes no calls and such reads may be long polls. A write never tests
    /// a standby.
    fn pick_probe_at_standby(&self, call: &BalancerContext<'_>, suspect: &Pick, now: Instant) -> Option<Pick> {
        let Destinations { balancer, traffic, port, .. } = self.all;
        let gate = self.gate.as_ref()?;
        let (method, uri) = call.request.filter(|(method, _)| method.is_safe())?;
        let read = request_profile(method, uri, false)?;
        if !suspect.target().update_progress(now, |progress, elapsed| progress.record.take_probe_turn(read, elapsed)) {
            return None;
        }

        let kind = CallKind::from_call(port, call.request);
        let with_standby = gate.open_for_hang_probe(&self.all.current_service());
        let probe = traffic.pick_probe(&with_standby.service, port, kind, suspect, balancer.random(), now)?;
        gate.report_call(&with_standby, probe.key());
        Some(probe)
    }

    /// Picks the destination of the call's key, if it has one and the service uses portable affinity.
    fn pick_portable(
        &self,
        service: &Arc<Service>,
        call: &BalancerContext<'_>,
        tried: &TriedDestinations,
        now: Instant,
    ) -> Option<Pick> {
        let by_address =
            || service.options.has_session_affinity.then(|| self.all.balancer.portable_client_key(call.client));
        let key = call.affinity.or_else(by_address)?;
        self.all.traffic.pick_portable(service, self.all.port, key, tried, now)
    }

    /// Picks the destination of a retry. After an ejection, the call's key leads to the same sidecar through another
    /// gateway, or to the instance that gets the client's next calls too.
    pub(super) fn pick_again(&self, call: &BalancerContext<'_>, tried: &TriedDestinations) -> Option<Pick> {
        self.pick_portable(&self.current_service(), call, tried, Instant::now()).or_else(|| self.pick_untried(tried))
    }

    /// Returns the current service, without its closed clusters.
    pub(super) fn current_service(&self) -> Arc<Service> {
        self.open_clusters().map_or_else(|| self.all.current_service(), |open| open.service.clone())
    }

    pub(super) fn pick_untried(&self, tried: &TriedDestinations) -> Option<Pick> {
        self.pick_from(&self.current_service(), tried, Instant::now())
    }

    pub(super) fn pick_by_key(&self, key: &UpstreamKey) -> Option<Pick> {
        self.all.traffic.pick_by_key(&self.current_service(), self.all.port, key, Instant::now())
    }

    /// Prefers remote sidecars that have an open session, so that no request waits for an additional handshake.
    fn pick_from(&self, service: &Arc<Service>, tried: &TriedDestinations, now: Instant) -> Option<Pick> {
        let Destinations { balancer, traffic, sessions, port, .. } = self.all;
        let pick = traffic.pick(service, port, tried, balancer.random(), now)?;
        if !pick.key().is_remote_sidecar() {
            return Some(pick);
        }

        let readiness = sessions.session_readiness(&pick.destination, pick.key(), &service.name);
        let SessionReadiness::Others(mut open, opening) = readiness else { return Some(pick) };
        open.retain(|other| !tried.contains(other));
        let Some(instead) = traffic.pick_open(service, port, &pick, &open, balancer.random(), now) else {
            return Some(pick);
        };

        if let Some(opening) = opening {
            tokio::spawn(record_background_dial(pick, opening));
        }
        Some(instead)
    }

    /// Returns the first destination whose session responds, which may be `stalled` itself. `since` is when `stalled`
    /// stopped responding. Each probe that fails or stalls starts a probe of another destination. If none responds,
    /// this never resolves.
    pub(super) async fn find_responsive(
        &self,
        tried: &TriedDestinations,
        stalled: &UpstreamKey,
        since: Instant,
    ) -> Pick {
        let wants_next = Notify::new();
        let mut avoided = tried.clone();
        let mut probes = FuturesUnordered::new();
        let mut next = self.pick_by_key(stalled).or_else(|| self.pick_other(tried, since));

        loop {
            if let Some(pick) = next.take() {
                // This destination is already stalled, so probe the next destination at once.
                if pick.key() == stalled {
                    wants_next.notify_one();
                }
                let shares_path = avoided.racing.iter().any(|(key, _)| key.path() == pick.key().path());
                avoided.racing.push((pick.key().clone(), pick.proximity));
                probes.push(self.probe(pick, shares_path, stalled, since, &wants_next));
            }

            tokio::select! {
                biased;
                Some(probed) = probes.next() => if let Some(pick) = probed { return pick },
                () = wants_next.notified(), if avoided.racing.len() < ATTEMPTS_MAX as usize => {
                    next = self.pick_other(&avoided, since);
                }
                else => return pending().await,
            }
        }
    }

    /// Returns `pick` once its session responds, or `None` if none opens. Notifies `wants_next` if the probe of another
    /// destination than `stalled` fails or stalls. `shares_path` says that an earlier probe goes to the same address.
    async fn probe(
        &self,
        pick: Pick,
        shares_path: bool,
        stalled: &UpstreamKey,
        since: Instant,
        wants_next: &Notify,
    ) -> Option<Pick> {
        let Destinations { sessions, site, service, .. } = self.all;
        if !pick.destination.has_session() {
            return Some(pick);
        }
        // Wait for the running dial to the same address: if it accepts no connection, a second dial is useless.
        if shares_path {
            sessions.wait_for_path(pick.key(), since).await;
        }

        let is_alive = {
            let callee =
                SessionTarget { destination: &pick.destination, key: pick.key(), service: &service.name, site };
            // Other sessions may not have noticed yet that the gateway hangs, or that its whole region is cut off. A
            // request is hedged only once, and would wait for them for a minute.
            let required = if callee.key.address() == stalled.address() {
                RequiredAnswer::FromSession { since }
            } else {
                RequiredAnswer::FromAddress { since }
            };
            let stall_signal = StallSignal::default();
            let mut alive = pin!(sessions.is_alive(callee, required, &stall_signal));

            let first = stall_signal.watch_attempt(alive.as_mut(), None).await;
            if !matches!(first, WatchOutcome::Ended(true)) && callee.key != stalled {
                self.record_stall(callee.key, Instant::now());
                wants_next.notify_one();
            }
            match first {
                WatchOutcome::Ended(is_alive) => is_alive,
                WatchOutcome::Changed(_) => alive.await,
            }
        };
        is_alive.then_some(pick)
    }

    /// Picks a destination that is not in `avoided`. Probed addresses that have not responded after `since` are the
    /// last resort.
    fn pick_other(&self, avoided: &TriedDestinations, since: Instant) -> Option<Pick> {
        let Destinations { balancer, traffic, sessions, port, .. } = self.all;
        let service = self.current_service();
        let mut elsewhere = avoided.clone();
        for (key, _) in &avoided.racing {
            if !sessions.has_answered_since(key, since) {
                elsewhere.unresponsive.extend(std::iter::repeat_n(key.path(), TRIES_PER_GATEWAY));
            }
        }

        [&elsewhere, avoided].into_iter().find_map(|avoided| {
            let pick = traffic.pick(&service, port, avoided, balancer.random(), Instant::now())?;
            (!avoided.contains(pick.key())).then_some(pick)
        })
    }
}

/// Records the end of a dial to the destination of `pick`, whose request has gone elsewhere.
async fn record_background_dial(pick: Pick, opening: PendingSession) {
    match opening.wait_for_error().await {
        None => pick.release_trial(Instant::now()),
        Some(error) => pick.record_ending(AttemptFailure::from(error).ending, Instant::now()),
    }
}
