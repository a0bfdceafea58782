//! The receiving side of a health stream. It decodes the peer's updates into whole reports, and judges nothing.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::link::PeerLink;
use isthmus_federation::protocol::{EARLIEST, PeerProtocols};
use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use isthmus_model::LAST_RELEASE;
use isthmus_model::health::{PeerHealth, WatchTerms};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_wire::health::{self, Updates, summary};
use isthmus_wire::peer::health_client::HealthClient;
use isthmus_wire::peer::{HealthRequest, HealthUpdate, Interest};
use isthmus_wire::quota::{self, LIMITS_PER_GATEWAY_MAX};
use isthmus_wire::{WireError, links};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Code, Status};

use super::machine::{LinkEvent, StreamEvent, StreamKey, StreamTerms};
use super::task::EventSender;
use crate::peering::timers::{
    INVALID_UPDATE_DELAY, MEASURE_INTERVAL, QUIET_MEASURE_INTERVAL, REMEASURE_INTERVAL, REOPEN_DELAY,
    STREAM_IDLE_TIMEOUT,
};
use crate::sidecars::quotas::Quotas;

/// The attempts to reopen a broken stream whose failure is not reported. A gRPC channel may need one failure to notice
/// that its connection is gone. A gateway that was killed refuses each attempt at once.
const REOPENINGS: u32 = 2;

/// A sample is unusually fast if it is below the usual round-trip time by more than a quarter plus this margin.
const RTT_NOISE_MARGIN: Duration = Duration::from_millis(2);

/// The rate limit for forwarding one gateway's summaries, 50 bytes a second, and its burst allowance.
const TIME_PER_SUMMARY_BYTE: Duration = Duration::from_millis(20);
const SUMMARY_BURST: Duration = Duration::from_secs(1_800);

/// A summary that exceeds the rate limit is forwarded only after no newer summary has arrived for this long.
const WITHHELD_SUMMARY_DELAY: Duration = Duration::from_secs(300);

/// The dependencies that all streams share.
pub(super) struct StreamContext {
    pub(super) own: NodeId,
    pub(super) cluster: ClusterName,
    pub(super) registry: watch::Receiver<Arc<Registry>>,
    pub(super) protocols: PeerProtocols,
    /// Receives the other gateways' usage of limits.
    pub(super) quotas: Quotas,
    pub(super) events: EventSender,
}

enum HealthStreamEnd {
    /// The connection broke after a report. A gateway closes connections whose certificate is from a retired root CA,
    /// but accepts new ones.
    Broken,
    /// This gateway's certificate was renewed, or the peer's trust has changed.
    Replaced,
    Failed {
        why: String,
        is_foreign: bool,
    },
    Invalid(WireError),
}

impl HealthStreamEnd {
    fn failed(why: impl Into<String>) -> Self {
        Self::Failed { why: why.into(), is_foreign: false }
    }
}

pub(super) struct StreamTask {
    pub(super) context: Arc<StreamContext>,
    pub(super) key: StreamKey,
    pub(super) link: PeerLink,
}

impl StreamTask {
    /// Reads the peer's health stream, and reopens it with backoff, until dropped.
    pub(super) async fn run(self, mut terms: watch::Receiver<StreamTerms>) {
        let mut backoff = self.link.backoff();
        let mut summaries = SummaryLimiter::new();
        let mut reopenings = 0;
        // A replaced stream stays open until the next one is: a hub passes on only the summaries of gateways that watch
        // it.
        let mut replaced = None;
        loop {
            let mut lease = self.link.lease_credentials();
            let opened = self.open(self.request(&mut terms), reopenings).await;
            drop(replaced.take());

            let end = match opened {
                Ok(mut stream) => {
                    self.report(StreamEvent::Opened).await;
                    let end = tokio::select! {
                        end = self.read(&mut stream, &mut terms, &mut summaries) => end,
                        () = self.link.wait_for_renewed_connection(&mut lease) => HealthStreamEnd::Replaced,
                        never = self.measure_round_trips() => never,
                    };
                    replaced = matches!(end, HealthStreamEnd::Replaced).then_some((stream, lease));
                    end
                }
                Err(status) => {
                    drop(lease);
                    let is_foreign = status.code() == Code::FailedPrecondition && self.is_trusted();
                    HealthStreamEnd::Failed { why: status.message().to_owned(), is_foreign }
                }
            };

            let has_failed = !matches!(end, HealthStreamEnd::Broken | HealthStreamEnd::Replaced);
            let is_refused = matches!(end, HealthStreamEnd::Failed { is_foreign: true, .. });
            self.report_end(end).await;
            reopenings = if has_failed { 0 } else { REOPENINGS };
            if is_refused {
                backoff.wait_after_refusal().await;
            } else if has_failed {
                backoff.wait_after_failure().await;
            }
        }
    }

    /// Reports the end of a stream, and pauses after an invalid update.
    async fn report_end(&self, end: HealthStreamEnd) {
        match end {
            HealthStreamEnd::Broken => self.report(StreamEvent::Broken).await,
            HealthStreamEnd::Replaced => self.report(StreamEvent::Replaced).await,
            HealthStreamEnd::Failed { why, is_foreign } => self.report(StreamEvent::Failed { why, is_foreign }).await,
            HealthStreamEnd::Invalid(error) => {
                let why = format!("the peer's health report is invalid: {error}");
                self.report(StreamEvent::Failed { why, is_foreign: false }).await;
                sleep(INVALID_UPDATE_DELAY).await;
            }
        }
    }

    async fn report(&self, event: StreamEvent) {
        self.context.events.send(LinkEvent::Stream(self.key.clone(), event)).await;
    }

    fn request(&self, terms: &mut watch::Receiver<StreamTerms>) -> HealthRequest {
        let StreamTerms { watch, quiet_heartbeat } = *terms.borrow_and_update();
        let WatchTerms { is_fast, is_calling, is_hub, is_first_hub } = watch;
        let quiet_heartbeat_ms = quiet_heartbeat.as_millis() as u32;
        let interest = Interest { quiet_heartbeat_ms, is_calling, is_hub, is_first_hub };
        let founded_at = self.context.registry.borrow().founded_at().map(|at| at.0);
        HealthRequest { node: self.context.own, is_quiet: !is_fast, founded_at, interest: Some(interest) }
    }

    /// Opens a stream, and tries again at once up to `reopenings` times.
    async fn open(&self, request: HealthRequest, mut reopenings: u32) -> Result<Updates, Status> {
        loop {
            match timeout(STREAM_IDLE_TIMEOUT, health::watch(self.link.channel(), request)).await {
                Ok(Err(_)) if reopenings > 0 => reopenings -= 1,
                Ok(opened) => return opened,
                Err(_) => return Err(Status::deadline_exceeded("health request timed out")),
            }
            sleep(REOPEN_DELAY).await;
        }
    }

    /// Reads a stream to its end, and passes changed terms on to the peer.
    async fn read(
        &self,
        stream: &mut Updates,
        terms: &mut watch::Receiver<StreamTerms>,
        summaries: &mut SummaryLimiter,
    ) -> HealthStreamEnd {
        let is_trusted = self.is_trusted();
        let mut known: Option<PeerHealth> = None;
        loop {
            let message = tokio::select! {
                biased;
                message = timeout(STREAM_IDLE_TIMEOUT, stream.message()) => message,
                Ok(()) = terms.changed(), if known.is_some() => {
                    if !self.tune(self.request(terms)).await {
                        return HealthStreamEnd::Broken;
                    }
                    continue;
                }
            };
            let update = match message {
                Ok(Ok(Some(_))) if self.is_trusted() != is_trusted => return HealthStreamEnd::Replaced,
                Ok(Ok(Some(update))) => update,
                Ok(Ok(None)) => return HealthStreamEnd::failed("the peer ended its health stream"),
                Ok(Err(_)) if known.is_some() => return HealthStreamEnd::Broken,
                Ok(Err(status)) => return HealthStreamEnd::failed(status.message()),
                Err(_) => return HealthStreamEnd::failed("the peer's health reports stopped"),
            };

            match update.and_then(|update| self.apply_update(known.take(), &summaries.limit(update), is_trusted)) {
                Ok(health) => {
                    self.link.keep_open();
                    known = Some(health.clone());
                    self.report(StreamEvent::Report(Box::new(health))).await;
                }
                Err(error) => return HealthStreamEnd::Invalid(error),
            }
        }
    }

    /// Sends new terms for the open stream, and returns whether the peer has accepted them.
    async fn tune(&self, request: HealthRequest) -> bool {
        self.report(StreamEvent::Tuning).await;
        let mut client = HealthClient::new(self.link.channel());
        let is_accepted = matches!(timeout(STREAM_IDLE_TIMEOUT, client.tune(request)).await, Ok(Ok(_)));
        if is_accepted {
            self.report(StreamEvent::Tuned).await;
        }
        is_accepted
    }

    fn is_sibling(&self) -> bool {
        self.key.address.cluster == self.context.cluster
    }

    /// Whether the peer's reports about other gateways are trusted.
    fn is_trusted(&self) -> bool {
        self.is_sibling() || !self.context.registry.borrow().is_untrusted(&self.key.address.cluster)
    }

    /// Returns the peer's state after `update`. `known` is `None` for the first update of a stream.
    fn apply_update(
        &self,
        known: Option<PeerHealth>,
        update: &HealthUpdate,
        is_trusted: bool,
    ) -> Result<PeerHealth, WireError> {
        let is_first = known.is_none();
        let now = UnixMillis::from(SystemTime::now());
        let mut health = health::apply_peer_update(known.unwrap_or_default(), update, now)?;

        // Ignore an untrusted peer's rate limit usage, which would reduce the other gateways' shares.
        let limits = if is_trusted { &update.limits[..] } else { &[] };
        self.context.quotas.record_peer_usage(self.key.peer, quota::decode(limits, LIMITS_PER_GATEWAY_MAX)?);
        if let Some(message) = &update.links {
            let links = links::apply_delta(&health.links.unwrap_or_default(), message)?;
            health.links = Some(Arc::new(if is_trusted { links } else { links.only_undialable() }));
        }
        if let Some(sources) = update.sidecar_sources.as_ref().filter(|_| self.is_sibling()) {
            health.sidecar_sources = Arc::new(links::decode_sources(sources)?);
        }
        health.summary = summary::apply_field(health.summary.as_ref(), update.summary.as_deref());
        health.round_trip = self.link.round_trip().median();
        health.clock_ahead = (update.clock > 0).then(|| update.clock.cast_signed().saturating_sub(now.0.cast_signed()));

        if is_first {
            self.context.protocols.record(self.key.peer, update.protocol);
            // Its reports still count: calls must not fail over only because of a version.
            if update.protocol < EARLIEST {
                let cluster = &self.key.address.cluster;
                tracing::warn!(%cluster, "a gateway is too old to share the registry: upgrade it to {LAST_RELEASE} first");
            }
        }
        Ok(health)
    }

    /// Measures the link's round trip, from which health streams and Raft derive their timeouts. Never returns.
    async fn measure_round_trips(&self) -> ! {
        let mut backoff = self.link.backoff();
        let mut quiet_since = Instant::now();
        loop {
            let took = timeout(DIAL_TIMEOUT, self.link.measure_round_trip()).await.ok().and_then(Result::ok);
            if self.link.is_urgent() {
                quiet_since = Instant::now();
            }

            let usual = self.link.round_trip().median();
            let is_unusually_fast =
                took.zip(usual).is_some_and(|(took, usual)| took + usual / 4 + RTT_NOISE_MARGIN < usual);
            let quiet_for = quiet_since.elapsed();
            let pause = match is_unusually_fast {
                true => REMEASURE_INTERVAL.delay(quiet_for),
                false => QUIET_MEASURE_INTERVAL.delay(2 * quiet_for),
            };
            backoff.sleep_unless_woken(self.link.jitter(pause).max(MEASURE_INTERVAL)).await;
        }
    }
}

/// The rate limit on the summaries that this gateway takes from one peer, and forwards as a hub.
struct SummaryLimiter {
    /// Each forwarded summary advances this time in proportion to its size.
    budget_spent_until: Instant,
    /// The latest summary that exceeded the rate limit, and its arrival time.
    withheld: Option<(Vec<u8>, Instant)>,
}

impl SummaryLimiter {
    fn new() -> Self {
        Self { budget_spent_until: Instant::now(), withheld: None }
    }

    /// Removes the summary from `update` if the peer exceeds its rate limit. Other gateways then get the peer's changes
    /// over direct streams.
    fn limit(&mut self, mut update: HealthUpdate) -> HealthUpdate {
        let now = Instant::now();
        match &mut update.summary {
            Some(summary) if self.withheld.is_some() || self.budget_spent_until > now + SUMMARY_BURST => {
                self.withheld = Some((std::mem::take(summary), now));
            }
            Some(summary) => {
                let cost = TIME_PER_SUMMARY_BYTE * summary.len().min(summary::SUMMARY_BYTES_MAX) as u32;
                self.budget_spent_until = self.budget_spent_until.max(now) + cost;
            }
            None => {
                let released = self.withheld.take_if(|(_, at)| now - *at >= WITHHELD_SUMMARY_DELAY);
                update.summary = released.map(|(summary, _)| summary);
            }
        }
        update
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn summaries_over_rate_limit_are_withheld_and_latest_is_released_later() {
        let mut limiter = SummaryLimiter::new();
        let mut pass = |summary| limiter.limit(HealthUpdate { summary, ..HealthUpdate::default() }).summary;
        let passed = (0..20).filter(|number| pass(Some(vec![*number; 10_000])) != Some(Vec::new())).count();
        assert_eq!((passed, pass(None)), (10, None));
        sleep(WITHHELD_SUMMARY_DELAY).await;
        assert_eq!((pass(None), pass(None)), (Some(vec![19; 10_000]), None));
    }
}
