//! Pings, which distinguish a dead peer from an idle one, and measure the link for the windows.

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

/// The pause between pings during a transfer, whose window has to keep up with TCP's slow start.
const BUSY_PAUSE: Duration = Duration::from_millis(25);
/// The longest pause while windows are larger than usual.
const GROWN_PAUSE: Duration = Duration::from_millis(250);
/// The pings after which a smaller window is in force: its SETTINGS frame may have to wait for the acknowledgement of
/// the one before.
const SETTLING_PINGS: u8 = 4;

/// The time in which a peer has shown no sign of life, while a ping waits for its answer.
#[derive(Clone, Copy)]
pub(crate) struct Silence {
    pub(crate) since: Instant,
    /// Counted in steps, so that time in which this process did not run counts as one. Zero after a sign of life.
    pub(crate) lasted: Duration,
}

/// The pings of one connection.
pub(crate) struct Pinger {
    pings: Option<PingPong>,
    signs: Arc<Signs>,
    tuning: Option<Box<Tuning>>,
}

/// The state with which the windows of a session between clusters follow its link.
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
    /// With a `flow`, the pings make `window` grow.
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

    /// Sends a ping, and returns its round trip. Until the answer comes, which may wait behind data, `look` is called
    /// after each `step`. If it breaks, the connection fails and the result is `None`.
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
                // The connection has ended, which its task sees.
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

    /// Returns a reader of the connection's counts: of its writes, and of its peer's signs of life.
    pub(crate) fn counts(&self) -> impl Fn() -> (u64, u64) + use<> {
        let signs = self.signs.clone();
        move || (signs.writes(), signs.count())
    }

    /// Waits for `usual`, or less if the windows need the next sample sooner.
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

    /// Pings `every` so often, and resolves when the peer has been silent for `silence_max`.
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
