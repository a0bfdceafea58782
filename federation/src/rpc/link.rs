//! The link to one gateway: its channel, its round trips, and the monitor of its connection.
//!
//! A connection is pinged only while a caller waits for the peer, and is closed when nobody uses it. The keep-alive of the
//! gRPC library can do neither: its times are fixed, and it waits for a ping's answer even while other bytes arrive.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isthmus_model::value::round_trip::RoundTrip;
use isthmus_runtime::delegate_write;
use isthmus_wire::peer::Filler;
use isthmus_wire::peer::link_client::LinkClient;
use parking_lot::Mutex;
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use tokio::io::{AsyncRead, AsyncWrite, ReadBuf};
use tokio::sync::{Notify, watch};
use tokio::time::{Instant, sleep, sleep_until, timeout, timeout_at};
use tokio_util::task::AbortOnDropHandle;
use tonic::transport::Channel;
use tonic::{Code, Status};

use super::route::Wire;

/// The interval of heartbeats on which no call depends. Many NATs and load balancers forget a flow after 30 or 60 s.
pub const QUIET_HEARTBEAT: Duration = Duration::from_secs(15);

/// The silence after which a ping is sent for a waiting caller.
pub(super) const PING_AFTER: Duration = Duration::from_secs(1);

/// The least time for the answer to a ping. A new connection costs little, and its calls are repeated.
const PONG_WITHIN_MIN: Duration = Duration::from_secs(2);

/// The multiple of the link's patience that the answer may take.
const PATIENCES: u32 = 4;

/// The time after which an unused connection is closed: two quiet heartbeats.
const IDLE_TIMEOUT: Duration = QUIET_HEARTBEAT.saturating_mul(2);

/// The time that a call has after that. The longest waits for a snapshot to be installed.
const LAST_CALL_WITHIN: Duration = Duration::from_secs(45);

/// The round trips that a call may need: TCP, TLS, the call itself, and a lost packet.
const ROUND_TRIPS_PER_CALL: u32 = 4;

/// The least pause before a failed attempt is repeated.
const RETRY_PAUSE_MIN: Duration = Duration::from_millis(250);

/// The pause is the duration of the outage divided by this, up to that: on an urgent link, and on any other.
const URGENT_RETRIES: (u32, Duration) = (32, Duration::from_secs(10));
const IDLE_RETRIES: (u32, Duration) = (4, Duration::from_secs(300));

/// The link to one gateway. Clones share it.
#[derive(Clone)]
pub struct Link {
    shared: Arc<Shared>,
    channel: Arc<Slot>,
    open: Arc<dyn Fn(Monitor) -> Channel + Send + Sync>,
}

type Slot = Mutex<Option<Channel>>;

struct Shared {
    state: Mutex<State>,
    /// Notified when a caller begins to wait.
    asked: Notify,
    wakes: watch::Sender<()>,
}

struct State {
    round_trips: RoundTrip,
    used_at: Instant,
    /// The time of the first call since which nothing was received. On an urgent link, the health stream waits all the time.
    waiting_since: Option<Instant>,
    /// The number of the latest connection, and whether it is open.
    connection: (u64, bool),
    has_failed: bool,
    is_urgent: bool,
    chance: StdRng,
}

impl Shared {
    fn new(seed: u64) -> Arc<Self> {
        let (round_trips, waiting_since, connection, has_failed, is_urgent) = Default::default();
        let (used_at, chance) = (Instant::now(), StdRng::seed_from_u64(seed));
        let state = State { round_trips, used_at, waiting_since, connection, has_failed, is_urgent, chance };
        Arc::new(Self { state: Mutex::new(state), asked: Notify::new(), wakes: watch::Sender::default() })
    }
}

impl Link {
    /// `seed` differs between links, so that their timers do not fire together.
    pub(super) fn new(seed: u64, open: impl Fn(Monitor) -> Channel + Send + Sync + 'static) -> Self {
        Self { shared: Shared::new(seed), channel: Arc::default(), open: Arc::new(open) }
    }

    /// Returns the channel for one call, which begins at once.
    #[must_use]
    pub fn channel(&self) -> Channel {
        self.keep_open();
        self.check();
        let monitor = || Monitor { shared: self.shared.clone(), channel: Some(Arc::downgrade(&self.channel)) };
        self.channel.lock().get_or_insert_with(|| (self.open)(monitor())).clone()
    }

    /// Restarts the idle timeout, for a stream that goes on.
    pub fn keep_open(&self) {
        self.shared.state.lock().used_at = Instant::now();
    }

    /// Lets the connection end with its last call.
    pub fn release(&self) {
        self.channel.lock().take();
    }

    /// Breaks the connection unless the peer shows that it lives.
    fn check(&self) {
        self.shared.state.lock().waiting_since.get_or_insert_with(Instant::now);
        self.shared.asked.notify_one();
    }

    /// Notes that the peer may have gone or returned. Checks the connection, and ends every [`Backoff`].
    pub fn wake(&self) {
        self.check();
        self.shared.wakes.send_replace(());
    }

    /// Sets whether calls or votes depend on the link.
    pub fn set_urgent(&self, is_urgent: bool) {
        if !std::mem::replace(&mut self.shared.state.lock().is_urgent, is_urgent) && is_urgent {
            self.wake();
        }
    }

    /// Whether calls or votes depend on the link.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.shared.state.lock().is_urgent
    }

    /// The number of the open connection.
    #[must_use]
    pub fn connection(&self) -> Option<u64> {
        let (number, is_open) = self.shared.state.lock().connection;
        is_open.then_some(number)
    }

    /// Whether a dial has failed since the last call of this.
    #[must_use]
    pub fn take_failure(&self) -> bool {
        std::mem::take(&mut self.shared.state.lock().has_failed)
    }

    pub(super) fn is_held(&self) -> bool {
        Arc::strong_count(&self.channel) > 1
    }

    /// Pings the peer, and returns the round trip. Records it unless it includes a handshake.
    ///
    /// # Errors
    /// If the gateway cannot be reached.
    pub async fn measure(&self) -> Result<Duration, Status> {
        let before = self.connection();
        let took = ping(self.channel()).await?;
        if before.is_some() && before == self.connection() {
            self.record(took);
        }
        Ok(took)
    }

    /// Adds a measurement.
    pub fn record(&self, round_trip: Duration) {
        self.shared.state.lock().round_trips.record(round_trip);
    }

    /// The latest measurements.
    #[must_use]
    pub fn round_trip(&self) -> RoundTrip {
        self.shared.state.lock().round_trips
    }

    /// The timeout of a call that may take `near` on a fast network.
    #[must_use]
    pub fn allow(&self, near: Duration) -> Duration {
        near + self.round_trip().usual().unwrap_or_default() * ROUND_TRIPS_PER_CALL
    }

    /// Shortens `pause` by up to an eighth.
    #[must_use]
    pub fn jitter(&self, pause: Duration) -> Duration {
        pause.mul_f64(self.shared.state.lock().chance.gen_range(0.875..=1.0))
    }

    /// Returns the timer for one kind of repeated attempts.
    #[must_use]
    pub fn backoff(&self) -> Backoff {
        Backoff { link: self.clone(), wakes: self.shared.wakes.subscribe(), failing_since: None }
    }
}

/// Spaces attempts by the duration of their outage, until the link is [woken](Link::wake).
pub struct Backoff {
    link: Link,
    wakes: watch::Receiver<()>,
    failing_since: Option<Instant>,
}

impl Backoff {
    /// Records a success.
    pub fn reset(&mut self) {
        self.failing_since = None;
    }

    /// Records a failure, and returns the pause before the next attempt.
    pub(crate) fn next_pause(&mut self) -> Duration {
        let (part, most) = if self.link.is_urgent() { URGENT_RETRIES } else { IDLE_RETRIES };
        let outage = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        self.link.jitter((outage / part).clamp(RETRY_PAUSE_MIN, most))
    }

    /// Whether the link was woken since the last call or pause.
    pub(crate) fn take_wake(&mut self) -> bool {
        let is_woken = self.wakes.borrow_and_update().has_changed();
        self.failing_since.take_if(|_| is_woken);
        is_woken
    }

    /// Records a failure, and waits for the next attempt.
    pub async fn after_failure(&mut self) {
        let pause = self.next_pause();
        self.pause(pause).await;
    }

    /// Waits for `most`, or until the link is woken.
    pub async fn pause(&mut self, most: Duration) {
        let (_, woken) = tokio::join!(sleep(most.min(RETRY_PAUSE_MIN)), timeout(most, self.wakes.changed()));
        self.failing_since.take_if(|_| woken.is_ok());
    }
}

/// Returns the round trip of one ping.
///
/// # Errors
/// If the gateway cannot be reached.
pub async fn ping(channel: Channel) -> Result<Duration, Status> {
    let sent = Instant::now();
    match LinkClient::new(channel).ping(Filler::default()).await {
        // A gateway of protocol 4 takes as long to say that it knows no pings.
        Err(status) if status.code() != Code::Unimplemented => Err(status),
        _ => Ok(sent.elapsed()),
    }
}

/// The part of a link that its channel holds.
#[derive(Clone)]
pub(super) struct Monitor {
    shared: Arc<Shared>,
    /// `None` for the channel of one caller, which waits all the time, and lets the gRPC library ping.
    channel: Option<Weak<Slot>>,
}

impl Monitor {
    /// The monitor for the channel of one caller.
    pub(super) fn of_one_caller(round_trips: RoundTrip) -> Self {
        let shared = Shared::new(0);
        shared.state.lock().round_trips = round_trips;
        Self { shared, channel: None }
    }

    pub(super) fn record_connect(&self, took: Duration) {
        self.shared.state.lock().round_trips.record(took);
    }

    /// Takes a handshake for the first measurement. A connect says nothing about the path beyond a relay.
    pub(super) fn record_handshake(&self, took: Duration) {
        let round_trips = &mut self.shared.state.lock().round_trips;
        if round_trips.usual().is_none() {
            round_trips.record(took);
        }
    }

    pub(super) fn record_failure(&self) {
        self.shared.state.lock().has_failed = true;
    }

    fn record_read(&self, connection: u64) {
        let mut state = self.shared.state.lock();
        if state.connection.0 == connection {
            state.waiting_since = (state.is_urgent || self.channel.is_none()).then(Instant::now);
        }
    }

    pub(super) fn watch(&self, wire: Box<dyn Wire>) -> Watched {
        let mut state = self.shared.state.lock();
        let number = state.connection.0 + 1;
        (state.connection, state.waiting_since) = ((number, true), Some(Instant::now()));
        let silence = Some(AbortOnDropHandle::new(tokio::spawn(self.clone().until_silent())));
        Watched { wire, monitor: self.clone(), number, silence }
    }

    fn with_channel(&self, take: fn(&mut Option<Channel>) -> Option<Channel>) -> Option<Channel> {
        take(&mut self.channel.as_ref()?.upgrade()?.lock())
    }

    /// Resolves when the peer has left a caller waiting for longer than the link explains.
    async fn until_silent(self) {
        loop {
            let State { waiting_since, used_at, round_trips, .. } = *self.shared.state.lock();
            let is_silent = || self.shared.state.lock().waiting_since == waiting_since;
            match waiting_since {
                Some(since) => sleep_until(since + PING_AFTER).await,
                None if used_at.elapsed() < IDLE_TIMEOUT => {
                    let _ = timeout_at(used_at + IDLE_TIMEOUT, self.shared.asked.notified()).await;
                    continue;
                }
                None => {
                    // The connection ends with its last call, which nothing monitors from here on.
                    self.with_channel(Option::take);
                    return sleep(LAST_CALL_WITHIN).await;
                }
            }
            let answered = async {
                if let Some(channel) = self.with_channel(|slot| slot.clone()).filter(|_| is_silent()) {
                    let _ = ping(channel).await;
                }
                if is_silent() {
                    pending::<()>().await;
                }
            };
            if timeout((round_trips.patience() * PATIENCES).max(PONG_WITHIN_MIN), answered).await.is_err()
                && is_silent()
            {
                return;
            }
        }
    }
}

/// A connection whose reads fail once its monitor gives up.
pub(super) struct Watched {
    wire: Box<dyn Wire>,
    monitor: Monitor,
    number: u64,
    silence: Option<AbortOnDropHandle<()>>,
}

impl Drop for Watched {
    fn drop(&mut self) {
        let (latest, is_open) = &mut self.monitor.shared.state.lock().connection;
        *is_open &= *latest != self.number;
    }
}

impl AsyncRead for Watched {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.wire).poll_read(cx, buf) {
            self.monitor.record_read(self.number);
            return Poll::Ready(read);
        }
        if let Some(silence) = &mut self.silence {
            let _ = ready!(Pin::new(silence).poll(cx));
            self.silence = None;
        }
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the gateway stopped responding")))
    }
}

impl AsyncWrite for Watched {
    delegate_write!(wire: poll_write, poll_flush, poll_shutdown);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tonic::transport::Endpoint;

    use super::*;

    fn link() -> Link {
        Link::new(1, |_| Endpoint::from_static("http://gateway").connect_lazy())
    }

    #[tokio::test(start_paused = true)]
    async fn silence_counts_only_while_a_caller_waits_and_may_last_longer_on_a_long_link() {
        for (round_trip, limit) in [(1, 3_000), (800, 7_400)] {
            let ((near, mut far), link) = (duplex(16), link());
            link.record(Duration::from_millis(round_trip));
            let mut watched = Monitor { shared: link.shared.clone(), channel: Some(Weak::new()) }.watch(Box::new(near));
            far.write_all(b".").await.expect("written");
            watched.read_u8().await.expect("alive");
            timeout(QUIET_HEARTBEAT, watched.read_u8()).await.expect_err("it stays open");
            let asked = Instant::now();
            link.check();
            assert_eq!(watched.read_u8().await.expect_err("silent").kind(), io::ErrorKind::TimedOut);
            assert_eq!(asked.elapsed().as_millis(), limit);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn silence_on_an_urgent_link_counts_from_the_last_byte() {
        let ((near, mut far), link) = (duplex(16), link());
        link.set_urgent(true);
        let mut watched = Monitor { shared: link.shared.clone(), channel: Some(Weak::new()) }.watch(Box::new(near));
        sleep(PING_AFTER / 2).await;
        far.write_all(b".").await.expect("written");
        watched.read_u8().await.expect("alive");
        let heard = Instant::now();
        watched.read_u8().await.expect_err("silent");
        assert_eq!(heard.elapsed(), PING_AFTER + PONG_WITHIN_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn attempts_slow_down_until_something_depends_on_them() {
        let (link, began) = (link(), Instant::now());
        let (mut backoff, mut attempts) = (link.backoff(), 0);
        while began.elapsed() < Duration::from_secs(3_600) {
            backoff.after_failure().await;
            attempts += 1;
        }
        assert!(attempts < 50, "{attempts}");
        let needed = Instant::now();
        tokio::join!(backoff.after_failure(), async { link.set_urgent(true) });
        assert_eq!(needed.elapsed(), RETRY_PAUSE_MIN);
        assert!(backoff.next_pause() <= RETRY_PAUSE_MIN);
    }
}
