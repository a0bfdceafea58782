//! HTTP/2 pings, which distinguish a dead peer from an idle one, and measure the link to size the flow-control windows.

use std::future::pending;
use std::ops::ControlFlow;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use super::flow::Flow;
use super::transport::Signs;
use crate::net::flow_control::Window;
use crate::net::flow_control::growth::{BUDGET, Growth, Sample};

/// The ping interval during a bulk transfer. It is short so that the window keeps up with TCP slow start.
const BUSY_PAUSE: Duration = Duration::from_millis(25);
/// The maximum ping interval while the flow-control windows are larger than their default.
const GROWN_PAUSE: Duration = Duration::from_millis(250);
/// The number of pings until a window reduction has taken effect: its SETTINGS frame may have to wait until the
/// previous SETTINGS frame is acknowledged.
const SETTLING_PINGS: u8 = 4;

/// A period without activity from the peer while a ping is outstanding.
#[derive(Clone, Copy)]
pub(crate) struct Silence {
    pub(crate) since: Instant,
    /// The duration, counted in polling steps so that a suspension of this process adds only one step. Peer activity
    /// resets it to zero.
    pub(crate) lasted: Duration,
}

/// The pings of one connection.
pub(crate) struct Pinger {
    pings: Option<PingPong>,
    signs: Arc<Signs>,
    tuning: Option<Box<Tuning>>,
}

/// The state for adapting the flow-control windows of a session between clusters to its link.
struct Tuning {
    flow: Arc<Flow>,
    growth: Growth<'static>,
    added: watch::Sender<u32>,
    /// The time of the last sample, and the bytes consumed until then.
    last: (Instant, u64),
    is_busy: bool,
    settling: u8,
}

impl Pinger {
    /// Creates a pinger. If `flow` is set, the ping samples are used to grow `window`.
    pub(super) fn new(
        pings: Option<PingPong>,
        signs: Arc<Signs>,
        flow: Option<Arc<Flow>>,
        window: &mut Window,
    ) -> Self {
        let tuning = flow.map(|flow| {
            let (growth, added, last) = (Growth::new(&BUDGET), window.let_grow(), (Instant::now(), 0));
            Box::new(Tuning { flow, growth, added, last, is_busy: false, settling: 0 })
        });
        Self { pings, signs, tuning }
    }

    /// Sends a ping, and returns its round-trip time. Calls `on_step` after each `step` until the ACK arrives, which
    /// may be queued behind data. If `on_step` returns `Break`, the connection fails and the result is `None`.
    pub(crate) async fn ping(
        &mut self,
        step: Duration,
        mut look: impl FnMut(Silence) -> ControlFlow<()>,
    ) -> Option<Duration> {
        let Some(pings) = &mut self.pings else { return pending().await };
        let (sent, mut signs) = (Instant::now(), self.signs.count());
        let mut silence = Silence { since: sent, lasted: Duration::ZERO };
        let mut answer = pin!(pings.ping(Ping::opaque()));
        loop {
            match timeout(step, &mut answer).await {
                Ok(Ok(_)) => break,
                // The connection has ended. Its own task handles that, so never return.
                Ok(Err(_)) => return pending().await,
                Err(_) if std::mem::replace(&mut signs, self.signs.count()) == signs => silence.lasted += step,
                Err(_) => silence = Silence { since: Instant::now(), lasted: Duration::ZERO },
            }
            if look(silence).is_break() {
                self.signs.give_up();
                return None;
            }
        }
        let round_trip = sent.elapsed();
        if let Some(tuning) = &mut self.tuning {
            tuning.sample(round_trip);
        }
        Some(round_trip)
    }

    /// Returns a closure that reads the connection's write count and its peer activity count.
    pub(crate) fn counts(&self) -> impl Fn() -> (u64, u64) + use<> {
        let signs = self.signs.clone();
        move || (signs.writes(), signs.count())
    }

    /// Waits until `usual` completes, or less if window tuning needs the next sample sooner.
    pub(crate) async fn pause(&mut self, usual: impl Future<Output = ()>) {
        let Some(tuning) = &mut self.tuning else { return usual.await };
        if tuning.is_busy {
            return sleep(BUSY_PAUSE).await;
        }
        tokio::select! {
            () = usual => {}
            () = sleep(GROWN_PAUSE), if tuning.growth.is_active() || tuning.settling > 0 => {}
            () = tuning.flow.lengthened.notified() => tuning.last = tuning.now(),
        }
    }

    /// Pings at the interval `every`, and resolves when the peer has shown no activity for `silence_max`.
    pub(super) async fn until_silent(mut self, every: Duration, silence_max: Duration) {
        let look = |silence: Silence| match silence.lasted >= silence_max {
            true => ControlFlow::Break(()),
            false => ControlFlow::Continue(()),
        };
        loop {
            self.pause(sleep(every)).await;
            if self.ping(every, look).await.is_none() {
                return;
            }
        }
    }
}

impl Tuning {
    fn now(&self) -> (Instant, u64) {
        (Instant::now(), self.flow.consumed.load(Ordering::Relaxed))
    }

    fn sample(&mut self, round_trip: Duration) {
        let (now, consumed) = self.now();
        let (before, consumed_before) = std::mem::replace(&mut self.last, (now, consumed));
        let holding = self.flow.holding.load(Ordering::Relaxed);
        let sample = Sample { bytes: consumed - consumed_before, elapsed: now - before, round_trip, holding };
        self.is_busy = sample.is_busy() && self.flow.is_long();
        if self.settling > 0 {
            self.settling -= 1;
            self.flow.shrunk.notify_waiters();
        }
        let added = self.growth.update(sample, now);
        self.added.send_if_modified(|before| {
            if added < *before {
                self.settling = SETTLING_PINGS;
            }
            std::mem::replace(before, added) != added
        });
    }
}
