//! HTTP/2 pings, which distinguish a dead peer from an idle one, and measure the link to size the flow-control windows.

use std::future::pending;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use futures_util::future::OptionFuture;
use h2::{Ping, PingPong};
use tokio::time::{Instant, sleep, timeout};

use super::flow::SessionFlow;
use super::transport::PeerLiveness;
use super::window::Inflow;
use crate::memory;
use crate::net::flow_control::growth::{BUDGET, BdpSample, WindowGrowth};

/// The ping interval during a bulk transfer. It is short so that the window keeps up with TCP slow start.
const BUSY_PING_INTERVAL: Duration = Duration::from_millis(25);
/// The maximum ping interval while the flow-control windows are larger than their default.
const GROWN_PING_INTERVAL_MAX: Duration = Duration::from_millis(250);

/// A period without activity from the peer while a ping is outstanding.
#[derive(Clone, Copy)]
pub(crate) struct PingWait {
    pub(crate) since: Instant,
    /// The duration, counted in polling steps so that a suspension of this process adds only one step. Peer activity
    /// resets it to zero.
    pub(crate) lasted: Duration,
}

/// The pings of one connection.
pub(crate) struct Pinger {
    pings: Option<PingPong>,
    liveness: Arc<PeerLiveness>,
    tuning: Option<Box<WindowTuning>>,
}

/// The state for adapting the flow-control windows of a session between clusters to its link.
struct WindowTuning {
    flow: Arc<SessionFlow>,
    growth: WindowGrowth<'static>,
    inflow: Arc<Inflow>,
    /// The time of the last sample, and the bytes consumed until then.
    last_sample: (Instant, u64),
    is_busy: bool,
}

impl Pinger {
    /// Creates a pinger. On a session between clusters, its samples grow the windows of `inflow`.
    pub(super) fn new(pings: Option<PingPong>, liveness: Arc<PeerLiveness>, inflow: &Arc<Inflow>) -> Self {
        let tuning = inflow.session.clone().map(|flow| {
            let growth = WindowGrowth::new(&BUDGET);
            let last_sample = (Instant::now(), 0);
            Box::new(WindowTuning { flow, growth, inflow: inflow.clone(), last_sample, is_busy: false })
        });
        Self { pings, liveness, tuning }
    }

    /// Sends a ping, and returns its round-trip time. Calls `on_step` after each `step` until the ACK arrives, which
    /// may be queued behind data. If `on_step` returns `Break`, the connection fails and the result is `None`.
    pub(crate) async fn ping(
        &mut self,
        step: Duration,
        mut on_step: impl FnMut(PingWait) -> ControlFlow<()>,
    ) -> Option<Duration> {
        let Some(pings) = &mut self.pings else { return pending().await };
        let sent = Instant::now();
        if let Some(transfers) = self.tuning.as_ref().and_then(|tuning| tuning.inflow.transfers()) {
            transfers.record_ping(sent);
        }
        let mut signs = self.liveness.activity_count();
        let mut silence = PingWait { since: sent, lasted: Duration::ZERO };
        let mut answer = pin!(pings.ping(Ping::opaque()));
        loop {
            match timeout(step, &mut answer).await {
                Ok(Ok(_)) => break,
                // The connection has ended. Its own task handles that, so never return.
                Ok(Err(_)) => return pending().await,
                Err(_) if std::mem::replace(&mut signs, self.liveness.activity_count()) == signs => {
                    silence.lasted += step
                }
                Err(_) => silence = PingWait { since: Instant::now(), lasted: Duration::ZERO },
            }
            if on_step(silence).is_break() {
                self.liveness.mark_timed_out();
                return None;
            }
        }
        let round_trip = sent.elapsed();
        if let Some(tuning) = &mut self.tuning {
            tuning.record_sample(round_trip);
        }
        Some(round_trip)
    }

    /// Returns a closure that reads the connection's write count and its peer activity count.
    pub(crate) fn activity_counters(&self) -> impl Fn() -> (u64, u64) + use<> {
        let signs = self.liveness.clone();
        move || (signs.write_count(), signs.activity_count())
    }

    /// Waits until `usual` completes, or less if window tuning or pacing needs the next ping sooner.
    pub(crate) async fn wait_for_next_ping(&mut self, usual: impl Future<Output = ()>) {
        let Some(tuning) = &mut self.tuning else { return usual.await };
        let needed = OptionFuture::from(tuning.inflow.transfers().map(|transfers| transfers.ping_needed.notified()));
        if tuning.is_busy {
            return tokio::select! {
                () = sleep(BUSY_PING_INTERVAL) => {}
                Some(()) = needed => {}
            };
        }
        tokio::select! {
            () = usual => {}
            Some(()) = needed => {}
            () = sleep(GROWN_PING_INTERVAL_MAX), if tuning.growth.is_active() => {}
            () = tuning.flow.long_stream_detected.notified() => tuning.last_sample = tuning.current_sample(),
        }
    }

    /// Pings at the interval `every`, and resolves when the peer has shown no activity for `silence_max`.
    pub(super) async fn ping_until_unresponsive(mut self, every: Duration, silence_max: Duration) {
        let look = |silence: PingWait| match silence.lasted >= silence_max {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        };
        loop {
            self.wait_for_next_ping(sleep(every)).await;
            if self.ping(every, look).await.is_none() {
                return;
            }
        }
    }
}

impl WindowTuning {
    fn current_sample(&self) -> (Instant, u64) {
        (Instant::now(), self.flow.consumed.load(Ordering::Relaxed))
    }

    fn record_sample(&mut self, round_trip: Duration) {
        if let Some(transfers) = self.inflow.transfers() {
            transfers.record_round_trip(round_trip);
        }
        let (now, consumed) = self.current_sample();
        let (before, consumed_before) = std::mem::replace(&mut self.last_sample, (now, consumed));
        let buffering_streams = self.flow.streams_with_unread.load(Ordering::Relaxed);
        let sample =
            BdpSample { bytes: consumed - consumed_before, elapsed: now - before, round_trip, buffering_streams };
        self.is_busy = sample.is_busy() && self.flow.has_long_stream();
        let growth_max = memory::usage().optional_budget() as u64;
        self.inflow.set_growth(self.growth.update(sample, growth_max, now));
    }
}
