//! The link to one gateway: its channel, its round trips, and the monitor of its connection.
//!
//! A connection is pinged only while a caller waits for the peer, and is closed when nobody uses it. The keep-alive of
//! the gRPC library can do neither: its times are fixed, and it waits for a ping's answer even while other bytes
//! arrive.

use std::future::pending;
use std::io;
use std::pin::Pin;
use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, ready};
use std::time::Duration;

use isthmus_identity::LiveIdentity;
use isthmus_identity::tls::CredentialsLease;
use isthmus_model::value::backoff::Backoff;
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
use tonic::Status;
use tonic::transport::Channel;

use super::peer::GatewayKey;
use super::refusal::Refusals;
use super::refused_calls::RefusedCalls;
use super::route::Wire;
use super::timers::{
    DRAIN_TIMEOUT, IDLE_BACKOFF, IDLE_TIMEOUT, PING_DELAY, PING_TIMEOUT_FACTOR, PING_TIMEOUT_MIN, REFUSED_CALL_BACKOFF,
    RETRY_DELAY_MIN, ROUND_TRIPS_PER_CALL, URGENT_BACKOFF,
};

/// The link to one gateway. Clones share it.
#[derive(Clone)]
pub struct PeerLink {
    shared: Arc<SharedLink>,
    channel: Arc<ChannelSlot>,
    identity: LiveIdentity,
    /// The identity's number of renewals when the channel was last used.
    renewals: Arc<AtomicU64>,
    open: Arc<dyn Fn(Monitor) -> Channel + Send + Sync>,
    peer: Arc<GatewayKey>,
    refusals: Refusals,
}

type ChannelSlot = Mutex<Option<Channel>>;

struct SharedLink {
    state: Mutex<LinkState>,
    /// Notified when a caller begins to wait.
    caller_waiting: Notify,
    wakes: watch::Sender<()>,
}

struct LinkState {
    round_trips: RoundTrip,
    used_at: Instant,
    /// The start of the first call since bytes were last received. On an urgent link, the health stream is always
    /// waiting.
    waiting_since: Option<Instant>,
    /// The number of the latest connection, and whether it is open.
    connection: (u64, bool),
    has_failed: bool,
    is_urgent: bool,
    refused_votes: Option<RefusedCalls>,
    rng: StdRng,
}

impl SharedLink {
    fn new(seed: u64) -> Arc<Self> {
        let state = LinkState {
            round_trips: RoundTrip::default(),
            used_at: Instant::now(),
            waiting_since: None,
            connection: (0, false),
            has_failed: false,
            is_urgent: false,
            refused_votes: None,
            rng: StdRng::seed_from_u64(seed),
        };
        Arc::new(Self { state: Mutex::new(state), caller_waiting: Notify::new(), wakes: watch::Sender::default() })
    }
}

impl PeerLink {
    /// Creates a link. `seed` must differ between links, so that their timers do not fire together.
    pub(super) fn new(
        seed: u64,
        identity: LiveIdentity,
        peer: GatewayKey,
        refusals: Refusals,
        open: impl Fn(Monitor) -> Channel + Send + Sync + 'static,
    ) -> Self {
        Self {
            shared: SharedLink::new(seed),
            channel: Arc::default(),
            identity,
            renewals: Arc::default(),
            open: Arc::new(open),
            peer: Arc::new(peer),
            refusals,
        }
    }

    /// Returns the channel for one call. The caller must start the call at once, because the liveness check starts
    /// here. After a renewal of this gateway's certificate the channel is a new one, and the previous connection closes
    /// when its last call ends.
    #[must_use]
    pub fn channel(&self) -> Channel {
        self.keep_open();
        self.check_liveness();
        let monitor = || Monitor { shared: self.shared.clone(), channel: Some(Arc::downgrade(&self.channel)) };
        let mut channel = self.channel.lock();
        let renewals = self.identity.renewals();
        if self.renewals.swap(renewals, Ordering::Relaxed) != renewals {
            *channel = None;
        }
        channel.get_or_insert_with(|| (self.open)(monitor())).clone()
    }

    /// Returns the lease for a stream that is about to be opened. Once the credentials are replaced, the caller opens
    /// the stream again, and then drops the previous stream and its lease.
    #[must_use]
    pub fn lease_credentials(&self) -> CredentialsLease {
        self.identity.lease_credentials()
    }

    /// Completes once the leased credentials are replaced, and a connection with the new ones works. Until then, the
    /// lease's stream is better off where it is.
    pub async fn wait_for_renewed_connection(&self, lease: &mut CredentialsLease) {
        lease.replaced().await;
        let mut backoff = self.backoff();
        while ping(self.channel()).await.is_err() {
            backoff.wait_after_failure().await;
        }
    }

    /// Restarts the idle timeout, to keep the connection open for a long-lived stream.
    pub fn keep_open(&self) {
        self.shared.state.lock().used_at = Instant::now();
    }

    /// Drops the cached channel, so that the connection closes when its last call ends.
    pub fn release_channel(&self) {
        self.channel.lock().take();
    }

    /// Starts a liveness check, which closes the connection unless the peer responds in time.
    fn check_liveness(&self) {
        self.shared.state.lock().waiting_since.get_or_insert_with(Instant::now);
        self.shared.caller_waiting.notify_one();
    }

    /// Signals that the peer may have gone down or recovered. Checks the connection's liveness, and interrupts every
    /// [`LinkBackoff`]. A peer that keeps refusing this gateway is dialed once more, so only news about the peer may
    /// cause this call, and no timer.
    pub fn wake(&self) {
        self.refusals.record_sign_of_life(&self.peer);
        self.interrupt_backoffs();
    }

    /// Like [`wake`](Self::wake), for a change on this side, which does not end the wait for a refusing peer.
    pub(super) fn interrupt_backoffs(&self) {
        self.check_liveness();
        self.shared.wakes.send_replace(());
    }

    /// Sets whether calls or votes depend on the link.
    pub fn set_urgent(&self, is_urgent: bool) {
        if !std::mem::replace(&mut self.shared.state.lock().is_urgent, is_urgent) && is_urgent {
            self.interrupt_backoffs();
        }
    }

    /// Whether calls or votes depend on the link.
    #[must_use]
    pub fn is_urgent(&self) -> bool {
        self.shared.state.lock().is_urgent
    }

    /// Records the peer's answer to a pre-vote.
    pub(crate) fn record_pre_vote(&self, is_refused: bool) {
        let connection = self.connection_id();
        let refused = &mut self.shared.state.lock().refused_votes;
        *refused = is_refused.then(|| RefusedCalls::after(*refused, connection, Instant::now()));
    }

    /// Whether the backoff after a refused pre-vote is over.
    pub(crate) fn is_pre_vote_due(&self) -> bool {
        let refused = self.shared.state.lock().refused_votes;
        refused.is_none_or(|refused| refused.is_retry_due(self.connection_id(), Instant::now()))
    }

    /// Whether the peer keeps refusing this gateway's pre-votes.
    #[must_use]
    pub fn refuses_votes(&self) -> bool {
        self.shared.state.lock().refused_votes.is_some_and(|refused| refused.is_lasting(Instant::now()))
    }

    /// Returns the sequence number of the open connection, or `None` if no connection is open.
    #[must_use]
    pub fn connection_id(&self) -> Option<u64> {
        let (number, is_open) = self.shared.state.lock().connection;
        is_open.then_some(number)
    }

    /// Returns whether a dial has failed, and clears that flag.
    #[must_use]
    pub fn take_failure(&self) -> bool {
        std::mem::take(&mut self.shared.state.lock().has_failed)
    }

    pub(super) fn is_in_use(&self) -> bool {
        Arc::strong_count(&self.channel) > 1
    }

    /// Pings the peer, and returns the round trip. Records it unless it includes a handshake.
    ///
    /// # Errors
    /// If the gateway cannot be reached.
    pub async fn measure_round_trip(&self) -> Result<Duration, Status> {
        let before = self.connection_id();
        let took = ping(self.channel()).await?;
        if before.is_some() && before == self.connection_id() {
            self.record_round_trip(took);
        }
        Ok(took)
    }

    /// Records a round-trip time sample.
    pub fn record_round_trip(&self, round_trip: Duration) {
        self.shared.state.lock().round_trips.record(round_trip);
    }

    /// Returns the latest round-trip time samples.
    #[must_use]
    pub fn round_trip(&self) -> RoundTrip {
        self.shared.state.lock().round_trips
    }

    /// Returns the timeout of a call on this link: `base`, the timeout on a fast network, plus the round trips that a
    /// call may need.
    #[must_use]
    pub fn call_timeout(&self, base: Duration) -> Duration {
        base + self.round_trip().median().unwrap_or_default() * ROUND_TRIPS_PER_CALL
    }

    /// Shortens `pause` by up to an eighth.
    #[must_use]
    pub fn jitter(&self, pause: Duration) -> Duration {
        pause.mul_f64(self.shared.state.lock().rng.gen_range(0.875..=1.0))
    }

    /// Returns a new backoff timer for one retry loop.
    #[must_use]
    pub fn backoff(&self) -> LinkBackoff {
        LinkBackoff { link: self.clone(), wakes: self.shared.wakes.subscribe(), failing_since: None }
    }
}

/// A retry timer whose delay grows with the duration of the outage. [Waking](PeerLink::wake) the link resets the delay.
pub struct LinkBackoff {
    link: PeerLink,
    wakes: watch::Receiver<()>,
    failing_since: Option<Instant>,
}

impl LinkBackoff {
    /// Records a success.
    pub fn reset(&mut self) {
        self.failing_since = None;
    }

    /// Records a failure, and returns the pause before the next attempt.
    pub(crate) fn next_retry_delay(&mut self) -> Duration {
        self.next_delay(if self.link.is_urgent() { URGENT_BACKOFF } else { IDLE_BACKOFF })
    }

    fn next_delay(&mut self, backoff: Backoff) -> Duration {
        let outage = self.failing_since.get_or_insert_with(Instant::now).elapsed();
        self.link.jitter(backoff.delay(outage))
    }

    /// Whether the link was woken since the last call or pause.
    pub(crate) fn take_wake(&mut self) -> bool {
        let is_woken = self.wakes.borrow_and_update().has_changed();
        self.failing_since.take_if(|_| is_woken);
        is_woken
    }

    /// Records a failure, and waits for the next attempt.
    pub async fn wait_after_failure(&mut self) {
        self.wait_after_failure_at_least(async {}).await;
    }

    /// Records a failure, and waits for both the backoff and the caller's `interval`. Waking the link ends both.
    pub async fn wait_after_failure_at_least(&mut self, interval: impl Future<Output = ()>) {
        let pause = self.next_retry_delay();
        self.wait_unless_woken(pause, interval).await;
    }

    /// Records that the peer has refused a call, and waits for the next attempt.
    pub async fn wait_after_refusal(&mut self) {
        let pause = self.next_delay(REFUSED_CALL_BACKOFF);
        self.sleep_unless_woken(pause).await;
    }

    /// Waits for `delay`, or until the link is woken.
    pub async fn sleep_unless_woken(&mut self, delay: Duration) {
        self.wait_unless_woken(delay, async {}).await;
    }

    async fn wait_unless_woken(&mut self, delay: Duration, interval: impl Future<Output = ()>) {
        let earliest = sleep(delay.min(RETRY_DELAY_MIN));
        tokio::select! {
            biased;
            _ = self.wakes.changed() => self.failing_since = None,
            _ = async { tokio::join!(sleep(delay), interval) } => {}
        }
        earliest.await;
    }
}

/// Returns the round trip of one ping.
///
/// # Errors
/// If the gateway cannot be reached.
pub async fn ping(channel: Channel) -> Result<Duration, Status> {
    let sent = Instant::now();
    LinkClient::new(channel).ping(Filler::default()).await?;
    Ok(sent.elapsed())
}

/// Monitors the liveness of a channel's connections, and records the results in the link's shared state.
#[derive(Clone)]
pub(super) struct Monitor {
    shared: Arc<SharedLink>,
    /// The link's channel, for pings. `None` for a dedicated channel: its caller is always waiting, and the gRPC
    /// library sends the pings.
    channel: Option<Weak<ChannelSlot>>,
}

impl Monitor {
    /// Returns the monitor for a channel that is dedicated to one caller.
    pub(super) fn for_dedicated_channel(round_trips: RoundTrip) -> Self {
        let shared = SharedLink::new(0);
        shared.state.lock().round_trips = round_trips;
        Self { shared, channel: None }
    }

    pub(super) fn record_connect(&self, took: Duration) {
        self.shared.state.lock().round_trips.record(took);
    }

    /// Records the TLS handshake time as the first round-trip sample, if there is none. The TCP connect time does not
    /// cover the path beyond a relay.
    pub(super) fn record_handshake(&self, took: Duration) {
        let round_trips = &mut self.shared.state.lock().round_trips;
        if round_trips.median().is_none() {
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

    pub(super) fn monitor_connection(&self, wire: Box<dyn Wire>) -> MonitoredConnection {
        let mut state = self.shared.state.lock();
        let number = state.connection.0 + 1;
        state.connection = (number, true);
        state.waiting_since = Some(Instant::now());
        let timeout_task = Some(AbortOnDropHandle::new(tokio::spawn(self.clone().wait_for_timeout())));
        MonitoredConnection { wire, monitor: self.clone(), number, timeout_task }
    }

    fn with_channel(&self, take: fn(&mut Option<Channel>) -> Option<Channel>) -> Option<Channel> {
        take(&mut self.channel.as_ref()?.upgrade()?.lock())
    }

    /// Completes when the connection must close: a ping has timed out while a caller was waiting, or the connection was
    /// idle and its drain time is over.
    async fn wait_for_timeout(self) {
        loop {
            let LinkState { waiting_since, used_at, round_trips, .. } = *self.shared.state.lock();
            let is_silent = || self.shared.state.lock().waiting_since == waiting_since;
            match waiting_since {
                Some(since) => sleep_until(since + PING_DELAY).await,
                None if used_at.elapsed() < IDLE_TIMEOUT => {
                    let _ = timeout_at(used_at + IDLE_TIMEOUT, self.shared.caller_waiting.notified()).await;
                    continue;
                }
                None => {
                    // Drop the idle channel, so that the connection closes after its last call. That call is no longer
                    // monitored.
                    self.with_channel(Option::take);
                    return sleep(DRAIN_TIMEOUT).await;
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
            if timeout((round_trips.hedge_delay() * PING_TIMEOUT_FACTOR).max(PING_TIMEOUT_MIN), answered).await.is_err()
                && is_silent()
            {
                return;
            }
        }
    }
}

/// A connection whose reads fail with `TimedOut` once its monitor has timed out.
pub(super) struct MonitoredConnection {
    wire: Box<dyn Wire>,
    monitor: Monitor,
    number: u64,
    timeout_task: Option<AbortOnDropHandle<()>>,
}

impl Drop for MonitoredConnection {
    fn drop(&mut self) {
        let (latest, is_open) = &mut self.monitor.shared.state.lock().connection;
        *is_open &= *latest != self.number;
    }
}

impl AsyncRead for MonitoredConnection {
    fn poll_read(mut self: Pin<&mut Self>, cx: &mut Context<'_>, buf: &mut ReadBuf<'_>) -> Poll<io::Result<()>> {
        if let Poll::Ready(read) = Pin::new(&mut self.wire).poll_read(cx, buf) {
            self.monitor.record_read(self.number);
            return Poll::Ready(read);
        }
        if let Some(silence) = &mut self.timeout_task {
            let _ = ready!(Pin::new(silence).poll(cx));
            self.timeout_task = None;
        }
        Poll::Ready(Err(io::Error::new(io::ErrorKind::TimedOut, "the gateway stopped responding")))
    }
}

impl AsyncWrite for MonitoredConnection {
    delegate_write!(wire: poll_write, poll_flush, poll_shutdown);
}

#[cfg(test)]
mod tests {
    use tokio::io::{AsyncReadExt, AsyncWriteExt, duplex};
    use tonic::transport::Endpoint;

    use super::*;
    use crate::rpc::timers::QUIET_HEARTBEAT;

    fn link() -> PeerLink {
        let peer = ("us-west".parse().expect("valid"), "gw-1".parse().expect("valid"));
        let open = |_| Endpoint::from_static("http://gateway").connect_lazy();
        PeerLink::new(1, LiveIdentity::new(), peer, Refusals::default(), open)
    }

    #[tokio::test(start_paused = true)]
    async fn read_timeout_runs_only_while_a_caller_waits_and_grows_with_round_trip_time() {
        for (round_trip, limit) in [(1, 3_000), (800, 7_400)] {
            let (near, mut far) = duplex(16);
            let link = link();
            link.record_round_trip(Duration::from_millis(round_trip));
            let mut watched =
                Monitor { shared: link.shared.clone(), channel: Some(Weak::new()) }.monitor_connection(Box::new(near));
            far.write_all(b".").await.expect("written");
            watched.read_u8().await.expect("alive");
            timeout(QUIET_HEARTBEAT, watched.read_u8()).await.expect_err("it stays open");
            let asked = Instant::now();
            link.check_liveness();
            assert_eq!(watched.read_u8().await.expect_err("silent").kind(), io::ErrorKind::TimedOut);
            assert_eq!(asked.elapsed().as_millis(), limit);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn read_timeout_of_urgent_link_starts_at_the_last_received_byte() {
        let (near, mut far) = duplex(16);
        let link = link();
        link.set_urgent(true);
        let mut watched =
            Monitor { shared: link.shared.clone(), channel: Some(Weak::new()) }.monitor_connection(Box::new(near));
        sleep(PING_DELAY / 2).await;
        far.write_all(b".").await.expect("written");
        watched.read_u8().await.expect("alive");
        let heard = Instant::now();
        watched.read_u8().await.expect_err("silent");
        assert_eq!(heard.elapsed(), PING_DELAY + PING_TIMEOUT_MIN);
    }

    #[tokio::test(start_paused = true)]
    async fn backoff_grows_during_an_outage_and_resets_when_the_link_becomes_urgent() {
        let link = link();
        let began = Instant::now();
        let mut backoff = link.backoff();
        let mut attempts = 0;
        while began.elapsed() < Duration::from_secs(3_600) {
            backoff.wait_after_failure().await;
            attempts += 1;
        }
        assert!(attempts < 50, "{attempts}");
        let needed = Instant::now();
        tokio::join!(backoff.wait_after_failure(), async { link.set_urgent(true) });
        assert_eq!(needed.elapsed(), RETRY_DELAY_MIN);
        assert!(backoff.next_retry_delay() <= RETRY_DELAY_MIN);
    }
}
