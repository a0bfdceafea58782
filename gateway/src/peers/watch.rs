//! The receiving side of the health stream.

use std::convert::Infallible;
use std::pin::pin;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::link::{PeerLink, QUIET_HEARTBEAT};
use isthmus_federation::raft::types::PeerAddress;
use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use isthmus_model::health::{PeerHealth, Reach, ReachabilityReport, WatchTerms};
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_wire::health::{self, Updates, summary};
use isthmus_wire::peer::health_client::HealthClient;
use isthmus_wire::peer::{HealthRequest, HealthUpdate, Interest};
use isthmus_wire::quota::{self, LIMITS_PER_GATEWAY_MAX};
use isthmus_wire::{WireError, links};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::{HEARTBEAT_TIMEOUT_BASE, PeerWatcher, QUIET_HEARTBEAT_MIN};

/// The time without a message after which a stream is abandoned, even if its connection is alive. A large update on a
/// slow link takes long.
const STREAM_IDLE_TIMEOUT: Duration = Duration::from_secs(60);
/// The extra reconnect delay after an invalid update. The next stream is likely to begin with the same update, of up to
/// 32 MiB.
const INVALID_UPDATE_DELAY: Duration = Duration::from_secs(2);

/// The retries for reopening a broken stream before the gateway counts as down. A gRPC channel may need one failure to
/// notice that its connection is gone. A gateway that was killed refuses each retry at once.
const REOPENINGS: u32 = 2;
/// The pause between those retries.
const REOPEN_DELAY: Duration = Duration::from_millis(20);

/// The intervals between round-trip measurements: for a closely watched peer, the maximum for other peers, and the
/// maximum after an unusually fast sample.
const PING_INTERVAL: Duration = Duration::from_secs(1);
const QUIET_PING_INTERVAL_MAX: Duration = Duration::from_secs(300);
const RECHECK_PING_INTERVAL_MAX: Duration = Duration::from_secs(60);

/// A sample is unusually fast if it is below the usual round-trip time by more than a quarter plus this margin.
const RTT_NOISE_MARGIN: Duration = Duration::from_millis(2);

/// After a stream breaks while idle, a second such break within this many heartbeat intervals shortens the interval. A
/// NAT with a short timeout does not drop the flow in every interval, because other heartbeats share the connection.
const PROBATION_INTERVALS: u32 = 20;

/// The rate limit for forwarding one gateway's summaries, 50 bytes a second, and its burst allowance.
const TIME_PER_SUMMARY_BYTE: Duration = Duration::from_millis(20);
const SUMMARY_BURST: Duration = Duration::from_secs(1_800);

/// A summary that exceeds the rate limit is forwarded only after no newer summary has arrived for this long.
const WITHHELD_SUMMARY_DELAY: Duration = Duration::from_secs(300);

/// The round-trip time assumed for an unmeasured relayed path, if a hub reports the gateway as up.
const RELAYED_RTT_DEFAULT: Duration = Duration::from_secs(3);

/// The extra timeout for the first response of a gateway that a hub reports as up. A firewall may block only the direct
/// path, and the watch then falls back to a relay.
const RELAY_FALLBACK_ALLOWANCE: Duration = Duration::from_secs(2);

/// The end of a health stream.
enum HealthStreamEnd {
    /// The connection broke; `after_update` is whether an update had arrived.
    Broken { why: String, after_update: bool },
    /// The gateway ended the stream, or the stream timed out.
    ClosedOrTimedOut(String),
    /// The gateway sent an invalid update.
    Invalid(WireError),
}

/// One watched gateway.
pub(super) struct WatchedPeer {
    watcher: Arc<PeerWatcher>,
    id: NodeId,
    address: PeerAddress,
    link: PeerLink,
}

/// A peer's heartbeat and rate limit state, which is kept across reconnects.
struct WatchPacing {
    watch_mode: watch::Receiver<WatchTerms>,
    quiet_heartbeat: Duration,
    /// How many of the [`PROBATION_INTERVALS`] remain.
    probation_left: u32,
    /// The rate limiter's state: each forwarded summary advances this time in proportion to its size.
    budget_spent_until: Instant,
    /// The latest summary that exceeded the rate limit, and its arrival time.
    withheld: Option<(Vec<u8>, Instant)>,
}

impl WatchedPeer {
    pub(super) fn new(watcher: Arc<PeerWatcher>, id: NodeId, address: PeerAddress) -> Self {
        Self { link: watcher.dialer.link(&address), watcher, id, address }
    }

    /// Reads the peer's health stream, and reopens it with backoff. Never returns.
    pub(super) async fn watch(self, terms: watch::Receiver<WatchTerms>) {
        let mut pace = WatchPacing::new(terms, self.link.jitter(QUIET_HEARTBEAT));
        // `lenient` is the number of failed attempts to open the stream that are still tolerated before the peer is
        // marked down.
        let (mut lenient, mut backoff, began) = (0, self.link.backoff(), Instant::now());
        // The stream from before a certificate renewal stays open until the next one is: a hub passes on only the
        // summaries of gateways that watch it.
        let mut outdated = None;
        loop {
            let request = self.build_request(&mut pace);
            let lease = self.link.lease_credentials();
            let opened = self
                .wait_or_mark_down(
                    health::watch(self.link.channel(), request),
                    (Duration::ZERO, 4),
                    "health request timed out",
                )
                .await;
            drop(outdated.take());
            match opened.map(|opened| opened.map(|stream| (stream, lease))) {
                Some(Ok((mut stream, mut lease))) => {
                    let ended = tokio::select! {
                        ended = self.read_stream(&mut stream, request, &mut pace) => ended,
                        () = self.link.wait_for_renewed_connection(&mut lease) => {
                            outdated = Some((stream, lease));
                            lenient = REOPENINGS;
                            continue;
                        }
                        never = self.measure_round_trips() => match never {},
                    };
                    drop((stream, lease));
                    match ended {
                        // Reconnect at once: a gateway closes connections whose certificate is from a retired root CA,
                        // but accepts new connections.
                        HealthStreamEnd::Broken { after_update: true, .. } => {
                            lenient = REOPENINGS;
                            continue;
                        }
                        HealthStreamEnd::Broken { why, .. } | HealthStreamEnd::ClosedOrTimedOut(why) => {
                            self.mark_down(false, &why)
                        }
                        HealthStreamEnd::Invalid(error) => {
                            self.mark_down(false, &format!("the peer's health report is invalid: {error}"));
                            sleep(INVALID_UPDATE_DELAY).await;
                        }
                    }
                }
                Some(Err(_)) if lenient > 0 => {
                    lenient -= 1;
                    sleep(REOPEN_DELAY).await;
                    continue;
                }
                Some(Err(_))
                    if began.elapsed() < RELAY_FALLBACK_ALLOWANCE && self.last_health().heard_through.is_some() => {}
                Some(Err(status)) => {
                    self.mark_down(status.code() == Code::FailedPrecondition && self.is_trusted(), status.message())
                }
                None => {}
            }
            lenient = 0;
            backoff.wait_after_failure().await;
        }
    }

    fn build_request(&self, pace: &mut WatchPacing) -> HealthRequest {
        let WatchTerms { is_fast, is_calling, is_hub, is_first_hub } = *pace.watch_mode.borrow_and_update();
        let interest =
            Interest { quiet_heartbeat_ms: pace.quiet_heartbeat.as_millis() as u32, is_calling, is_hub, is_first_hub };
        let founded_at = self.watcher.registry.borrow().founded_at().map(|at| at.0);
        HealthRequest { node: self.watcher.own, is_quiet: !is_fast, founded_at, interest: Some(interest) }
    }

    /// Measures the round-trip time periodically, and never returns. The health stream and Raft derive their timeouts
    /// from it.
    async fn measure_round_trips(&self) -> Infallible {
        let (mut backoff, mut quiet_since) = (self.link.backoff(), Instant::now());
        loop {
            let took = timeout(DIAL_TIMEOUT, self.link.measure_round_trip()).await.ok().and_then(Result::ok);
            let round_trip = self.link.round_trip().median();
            self.publish(PeerHealth { round_trip, ..self.last_health() }, false);
            if self.link.is_urgent() {
                quiet_since = Instant::now();
            }
            // The ping interval of a quiet link grows regardless of jitter. It stays shorter after an unusually fast
            // sample, which suggests that the usual round-trip time was measured under load.
            let pause = match took.zip(round_trip) {
                Some((took, usual)) if took + usual / 4 + RTT_NOISE_MARGIN < usual => {
                    (quiet_since.elapsed() / 8).min(RECHECK_PING_INTERVAL_MAX)
                }
                _ => (quiet_since.elapsed() * 2).min(QUIET_PING_INTERVAL_MAX),
            };
            backoff.sleep_unless_woken(self.link.jitter(pause).max(PING_INTERVAL)).await;
        }
    }

    /// Waits for `answer`, which is expected after `pause` plus `round_trips` round trips, and marks the gateway down
    /// if it is overdue. Returns `None` after [`STREAM_IDLE_TIMEOUT`].
    async fn wait_or_mark_down<T>(
        &self,
        answer: impl Future<Output = T>,
        (pause, round_trips): (Duration, u32),
        why: &str,
    ) -> Option<T> {
        let (mut answer, began) = (pin!(answer), Instant::now());
        // The deadline is recomputed, because the first connect measures a direct path's round-trip time during the
        // wait.
        let overdue_at = || {
            let path = self.link.round_trip();
            let is_hearsay = self.last_health().heard_through.is_some();
            let is_far = || is_hearsay && self.watcher.dialer.is_relayed(&self.address);
            let usual = path.median().or_else(|| is_far().then_some(RELAYED_RTT_DEFAULT)).unwrap_or_default();
            let detour = if is_hearsay { RELAY_FALLBACK_ALLOWANCE } else { Duration::ZERO };
            began + pause + detour + HEARTBEAT_TIMEOUT_BASE + path.hedge_delay() + usual * round_trips
        };
        loop {
            match timeout_at(overdue_at(), &mut answer).await {
                Ok(answer) => return Some(answer),
                Err(_) if Instant::now() >= overdue_at() => break,
                Err(_) => {}
            }
        }
        self.mark_down(false, why);
        timeout_at(began + STREAM_IDLE_TIMEOUT, answer).await.ok()
    }

    /// Reads a stream to its end, and returns how it ended.
    async fn read_stream(
        &self,
        stream: &mut Updates,
        mut request: HealthRequest,
        pace: &mut WatchPacing,
    ) -> HealthStreamEnd {
        const TIMEOUT_REASON: &str = "the peer's health reports stopped";
        let reopen = || HealthStreamEnd::Broken { why: String::new(), after_update: true };
        let (mut first, is_believed) = (true, self.is_trusted());
        loop {
            let quiet = if self.last_health().is_outdated() { QUIET_HEARTBEAT } else { pace.quiet_heartbeat };
            let (pause, began) = (
                if request.is_quiet && !first { quiet + HEARTBEAT_TIMEOUT_BASE } else { Duration::ZERO },
                Instant::now(),
            );
            let message = tokio::select! {
                biased;
                Ok(()) = pace.watch_mode.changed(), if !first => None,
                message = self.wait_or_mark_down(stream.message(), (pause, 0), TIMEOUT_REASON) => Some(message),
            };
            let has_paused = request.is_quiet && began.elapsed() > QUIET_HEARTBEAT_MIN;
            let Some(message) = message else {
                request = self.build_request(pace);
                match self
                    .wait_or_mark_down(
                        HealthClient::new(self.link.channel()).tune(request),
                        (Duration::ZERO, 1),
                        TIMEOUT_REASON,
                    )
                    .await
                {
                    Some(Ok(_)) => continue,
                    // This is also a break while idle: an unresponsive hub changes the watch mode before its stream
                    // fails.
                    _ if has_paused => pace.record_idle_break(),
                    _ => {}
                }
                return reopen();
            };
            match &message {
                Some(Ok(_)) if began.elapsed() >= quiet * 3 / 4 => pace.record_idle_survival(),
                Some(Err(_)) if has_paused => pace.record_idle_break(),
                _ => {}
            }
            match message {
                // The peer's trust has changed. Reopen the stream to get a full report.
                Some(Ok(Some(_))) if self.is_trusted() != is_believed => return reopen(),
                Some(Ok(Some(update))) => {
                    if let Err(error) = update
                        .and_then(|update| self.apply_update(&pace.rate_limit_summary(update), first, is_believed))
                    {
                        return HealthStreamEnd::Invalid(error);
                    }
                    first = false;
                }
                Some(Ok(None)) => {
                    return HealthStreamEnd::ClosedOrTimedOut("the peer ended its health stream".to_owned());
                }
                Some(Err(status)) => {
                    return HealthStreamEnd::Broken { why: status.message().to_owned(), after_update: !first };
                }
                None => return HealthStreamEnd::ClosedOrTimedOut(TIMEOUT_REASON.to_owned()),
            }
        }
    }

    fn is_sibling(&self) -> bool {
        self.address.cluster == self.watcher.cluster
    }

    /// Whether the peer's reports about other gateways are trusted.
    fn is_trusted(&self) -> bool {
        self.is_sibling() || !self.watcher.registry.borrow().is_untrusted(&self.address.cluster)
    }

    fn last_health(&self) -> PeerHealth {
        self.watcher.table.borrow().get(&self.id).cloned().unwrap_or_default()
    }

    fn apply_update(&self, update: &HealthUpdate, first: bool, is_trusted: bool) -> Result<(), WireError> {
        let (known, now) = (self.last_health(), UnixMillis::from(SystemTime::now()));
        let mut health =
            health::apply_peer_update(if first { PeerHealth::default() } else { known.clone() }, update, now)?;
        // Ignore an untrusted peer's rate limit usage, which would reduce the other gateways' shares.
        let limits = if is_trusted { &update.limits[..] } else { &[] };
        self.watcher.quotas.record_peer_usage(self.id, quota::decode(limits, LIMITS_PER_GATEWAY_MAX)?);
        if let Some(message) = &update.links {
            let registry = self.watcher.registry.borrow().clone();
            let links = match health.is_outdated() {
                true => links::decode_lists(message, registry.members().map(|(id, _)| *id))?,
                false => {
                    links::apply_delta(health.links.as_deref().unwrap_or(&ReachabilityReport::default()), message)?
                }
            };
            health.links = Some(Arc::new(if is_trusted { links } else { links.only_undialable() }));
        }
        if let Some(sources) = update.sidecar_sources.as_ref().filter(|_| self.is_sibling()) {
            health.sidecar_sources = Arc::new(links::decode_sources(sources)?);
        }
        health.summary = summary::apply_field(health.summary.as_ref(), update.summary.as_deref());
        health.round_trip = self.link.round_trip().median();
        health.clock_ahead = (update.clock > 0).then(|| update.clock.cast_signed().saturating_sub(now.0.cast_signed()));
        if first {
            self.watcher.peer_protocols.record(self.id, update.protocol);
        }
        if known.reach != Reach::Up {
            tracing::info!(cluster = %self.address.cluster, gateway = %self.address.gateway, "a gateway is up");
            self.link.wake();
        }
        self.link.keep_open();
        let PeerHealth { heard_at, clock_ahead, round_trip, .. } = health;
        let is_news = PeerHealth { heard_at, clock_ahead, round_trip, ..known } != health;
        self.publish(health, is_news);
        Ok(())
    }

    fn mark_down(&self, is_foreign: bool, why: &str) {
        let known = self.last_health();
        if known.reach != Reach::Down || known.is_foreign != is_foreign {
            tracing::warn!(cluster = %self.address.cluster, gateway = %self.address.gateway, why, "a gateway is down");
            let protocol = self.watcher.peer_protocols.version_of(self.id);
            self.publish(PeerHealth { reach: Reach::Down, heard_through: None, is_foreign, protocol, ..known }, true);
            self.link.wake();
        }
    }

    fn publish(&self, health: PeerHealth, should_notify: bool) {
        self.watcher.table.send_if_modified(|table| {
            Arc::make_mut(table).insert(self.id, health);
            should_notify
        });
    }
}

impl WatchPacing {
    fn new(watch_mode: watch::Receiver<WatchTerms>, quiet_heartbeat: Duration) -> Self {
        Self { watch_mode, quiet_heartbeat, probation_left: 0, budget_spent_until: Instant::now(), withheld: None }
    }

    /// Records that a quiet stream survived the idle interval between two heartbeats.
    fn record_idle_survival(&mut self) {
        self.probation_left = self.probation_left.saturating_sub(1);
    }

    /// Records that a quiet stream broke while idle. A second break during probation shortens the heartbeat interval.
    fn record_idle_break(&mut self) {
        if std::mem::replace(&mut self.probation_left, PROBATION_INTERVALS) > 0 {
            self.quiet_heartbeat = QUIET_HEARTBEAT_MIN;
        }
    }

    /// Removes the summary from `update` if the peer exceeds its rate limit. Other gateways then get the peer's changes
    /// over direct streams.
    fn rate_limit_summary(&mut self, mut update: HealthUpdate) -> HealthUpdate {
        let now = Instant::now();
        match &mut update.summary {
            Some(summary) if self.withheld.is_some() || self.budget_spent_until > now + SUMMARY_BURST => {
                self.withheld = Some((std::mem::take(summary), now))
            }
            Some(summary) => {
                self.budget_spent_until = self.budget_spent_until.max(now)
                    + TIME_PER_SUMMARY_BYTE * summary.len().min(summary::SUMMARY_BYTES_MAX) as u32
            }
            None => {
                update.summary =
                    self.withheld.take_if(|(_, at)| now - *at >= WITHHELD_SUMMARY_DELAY).map(|(summary, _)| summary)
            }
        }
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn pace() -> WatchPacing {
        WatchPacing::new(watch::channel(WatchTerms::default()).1, QUIET_HEARTBEAT)
    }

    #[test]
    fn heartbeat_interval_shortens_only_if_stream_breaks_twice_in_probation() {
        for (pauses, heartbeat) in
            [(PROBATION_INTERVALS, QUIET_HEARTBEAT), (PROBATION_INTERVALS - 1, QUIET_HEARTBEAT_MIN)]
        {
            let mut pace = pace();
            pace.record_idle_break();
            (0..pauses).for_each(|_| pace.record_idle_survival());
            pace.record_idle_break();
            assert_eq!(pace.quiet_heartbeat, heartbeat);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn summaries_over_rate_limit_are_withheld_and_latest_is_released_later() {
        let mut pace = pace();
        let mut pass = |summary| pace.rate_limit_summary(HealthUpdate { summary, ..HealthUpdate::default() }).summary;
        let passed = (0..20).filter(|number| pass(Some(vec![*number; 10_000])) != Some(Vec::new())).count();
        assert_eq!((passed, pass(None)), (10, None));
        sleep(WITHHELD_SUMMARY_DELAY).await;
        assert_eq!((pass(None), pass(None)), (Some(vec![19; 10_000]), None));
    }
}
