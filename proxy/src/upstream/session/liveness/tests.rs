use bytes::Bytes;
use tokio::io::duplex;
use tokio::time::timeout;

use super::*;
use crate::http::h2::client::{Sender, ServerKind};

/// Monitors a peer that answers in the seconds for which `answers` is true. Returns the milliseconds at which
/// stalls began and ended, and at which the session failed.
async fn watch(word: FirstMessage, answers: fn(u64) -> bool) -> Vec<u128> {
    let (near, far) = duplex(1 << 16);
    let (_sender, mut connection) = Sender::open(Box::new(near), ServerKind::SameCluster, |_| {}).await.expect("open");
    let liveness = SessionLiveness::new(Arc::new(PathLiveness::new(true)));
    let start = Instant::now();
    tokio::spawn(async move {
        let mut server = h2::server::Builder::new().handshake::<_, Bytes>(far).await.expect("open");
        for second in 0.. {
            tokio::select! {
                biased;
                () = tokio::time::sleep_until(start + Duration::from_millis(1_000 * second + 990)) => {}
                _ = server.accept(), if answers(second) => return,
            }
        }
    });
    let pinger = connection.take_pinger();
    tokio::spawn(connection.run());
    let streams = StreamCount::default();
    liveness.record_use();
    let mut watching = pin!(liveness.monitor_peer(pinger, RoundTrip::default(), watch::channel(word).1, &streams));
    let mut events = Vec::new();
    loop {
        let is_dead = tokio::select! {
            () = liveness.changed.notified() => false,
            () = &mut watching => true,
        };
        events.push(start.elapsed().as_millis());
        if is_dead {
            return events;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn unanswered_ping_stalls_session_quickly_and_fails_it_after_a_minute() {
    let events = watch(FirstMessage::Settings, |second| second == 0 || second == 2).await;
    // After the slow answer at 1,990 ms, the hedge delay is twice its round trip of 990 ms.
    assert_eq!(events, [1_300, 1_990, 4_990, 62_990]);
}

/// The behavior of a session's peer.
#[derive(Default)]
struct PeerScript {
    /// The handshake's sample.
    handshake: RoundTrip,
    /// When the peer stops answering, and for how long.
    freezes_after: Duration,
    frozen_for: Duration,
}

/// Opens a session on `path`, to a peer that answers.
async fn responsive_session(path: &Arc<PathLiveness>) -> Arc<SessionLiveness> {
    scripted_session(path, PeerScript::default()).await
}

/// Opens a session on `path`, to a peer that is frozen for a time.
async fn session_that_freezes(path: &Arc<PathLiveness>, after: Duration, frozen_for: Duration) -> Arc<SessionLiveness> {
    scripted_session(path, PeerScript { freezes_after: after, frozen_for, ..PeerScript::default() }).await
}

async fn scripted_session(path: &Arc<PathLiveness>, peer: PeerScript) -> Arc<SessionLiveness> {
    let (near, far) = duplex(1 << 16);
    let liveness = Arc::new(SessionLiveness::new(path.clone()));
    let (sender, mut connection) = Sender::open(Box::new(near), ServerKind::SameCluster, |_| {}).await.expect("open");
    let pinger = connection.take_pinger();
    let watched = liveness.clone();
    tokio::spawn(connection.run());
    tokio::spawn(async move {
        let _sender = sender;
        let mut server = h2::server::handshake(far).await.expect("open");
        let _ = timeout(peer.freezes_after, server.accept()).await;
        sleep(peer.frozen_for).await;
        server.accept().await;
    });
    tokio::spawn(async move {
        watched
            .monitor_peer(pinger, peer.handshake, watch::channel(FirstMessage::Settings).1, &StreamCount::default())
            .await
    });
    liveness
}

#[tokio::test(start_paused = true)]
async fn sessions_on_a_path_ping_in_rotation_and_need_a_ping_after_idling() {
    let path = Arc::new(PathLiveness::new(true));
    let second = Duration::from_secs(1);
    let sessions = futures_util::future::join_all((0..16).map(|_| responsive_session(&path))).await;
    let pinged_within = async |time| {
        let began = Instant::now();
        sleep(time).await;
        sessions.iter().filter(|liveness| liveness.has_answered_since(began)).count()
    };
    sleep(IDLE_PING_INTERVAL / 2).await;
    for _ in 0..20 {
        sessions[0].record_use();
        assert!(
            (3..=5).contains(&pinged_within(second).await)
                && !sessions.iter().any(|liveness| liveness.is_unconfirmed())
        );
    }
    sleep(6 * second).await;
    assert!(pinged_within(50 * second).await == 0 && sessions.iter().all(|liveness| liveness.is_unconfirmed()));
    sessions[3].ping_and_wait().await;
    assert!(!sessions[3].is_unconfirmed() && sessions[4].is_unconfirmed());
    path.record_stall(Instant::now());
    assert_eq!(pinged_within(PING_CHECK_INTERVAL).await, 16);
}

/// The pings of some sessions during a period, and whether a write would ever have waited for one.
#[derive(Debug, PartialEq, Eq)]
struct Observed {
    pings: usize,
    was_unconfirmed: bool,
}

async fn observe(sessions: &[Arc<SessionLiveness>], seconds: u64) -> Observed {
    let mut observed = Observed { pings: 0, was_unconfirmed: false };
    for _ in 0..10 * seconds {
        let since = Instant::now() + Duration::from_nanos(1);
        sleep(Duration::from_millis(100)).await;
        observed.pings += sessions.iter().filter(|session| session.has_answered_since(since)).count();
        observed.was_unconfirmed |= sessions.iter().any(|session| session.is_unconfirmed());
    }
    observed
}

/// The time for a first ping. It also keeps later pings apart from the instants at which `observe` looks.
const SETTLING_TIME: Duration = Duration::from_millis(30);

#[tokio::test(start_paused = true)]
async fn session_stays_confirmed_for_a_minute_after_its_last_write() {
    let path = Arc::new(PathLiveness::new(true));
    let sessions = [responsive_session(&path).await];
    sleep(SETTLING_TIME).await;

    for pause in [8, 30, 60] {
        sessions[0].record_write();
        assert_eq!(observe(&sessions, pause).await, Observed { pings: pause as usize, was_unconfirmed: false });
    }

    // After a longer rest, a write waits for its ping, and starts the keepalive again.
    assert_eq!(observe(&sessions, 120).await, Observed { pings: 0, was_unconfirmed: true });
    sessions[0].ping_and_wait().await;
    sleep(SETTLING_TIME).await;
    sessions[0].record_write();
    assert_eq!(observe(&sessions, 10).await, Observed { pings: 10, was_unconfirmed: false });
}

#[tokio::test(start_paused = true)]
async fn session_with_only_reads_gets_no_keepalive() {
    let path = Arc::new(PathLiveness::new(true));
    let sessions = [responsive_session(&path).await];
    sessions[0].record_use();

    sleep(Duration::from_secs(6)).await;
    assert_eq!(observe(&sessions, 60).await, Observed { pings: 0, was_unconfirmed: true });
}

#[tokio::test(start_paused = true)]
async fn write_waits_while_a_keepalive_ping_is_unanswered() {
    let path = Arc::new(PathLiveness::new(true));
    let session = session_that_freezes(&path, Duration::from_millis(10_010), Duration::MAX).await;
    session.record_write();

    // The ping at 10 s is answered, and the one at 11 s is not. The hedge delay is 0.3 s.
    sleep(Duration::from_millis(10_900)).await;
    assert!(!session.is_unconfirmed());
    sleep(Duration::from_millis(410)).await;
    assert!(session.is_unconfirmed() && session.is_stalled());
    timeout(Duration::from_secs(10), session.ping_and_wait()).await.expect_err("the peer is frozen");
}

#[tokio::test(start_paused = true)]
async fn idle_session_forgets_the_round_trip_of_an_outage_and_then_rests() {
    let path = Arc::new(PathLiveness::new(true));
    let sessions = [session_that_freezes(&path, Duration::from_secs(1), Duration::from_secs(3)).await];
    let hedge_delay = || sessions[0].state.lock().hedge_delay.as_millis();

    sleep(Duration::from_secs(2)).await;
    sessions[0].ping_and_wait().await;
    sleep(SETTLING_TIME).await;
    assert_eq!(hedge_delay(), 4_000);

    assert_eq!(observe(&sessions, 2).await.pings, 7);
    assert_eq!(hedge_delay(), 300);
    assert_eq!(observe(&sessions, 60).await.pings, 0);
}

#[tokio::test(start_paused = true)]
async fn idle_session_forgets_a_handshake_that_spanned_an_outage() {
    for (handshake_millis, pings, hedge_delay_millis) in [(4_000, 7, 300), (250, 0, 500)] {
        let handshake = RoundTrip::from_sample(Duration::from_millis(handshake_millis));
        let path = Arc::new(PathLiveness::new(true));
        let sessions = [scripted_session(&path, PeerScript { handshake, ..PeerScript::default() }).await];
        sleep(SETTLING_TIME).await;

        assert_eq!(observe(&sessions, 10).await.pings, pings);
        assert_eq!(sessions[0].state.lock().hedge_delay.as_millis(), hedge_delay_millis);
    }
}

#[tokio::test(start_paused = true)]
async fn sessions_on_a_path_share_keepalive_pings() {
    let path = Arc::new(PathLiveness::new(true));
    let sessions = futures_util::future::join_all((0..16).map(|_| responsive_session(&path))).await;
    sleep(SETTLING_TIME).await;
    for session in &sessions {
        session.record_write();
    }

    // The path has one ping a second, and each session one in 5 s.
    let observed = observe(&sessions, 50).await;
    assert!(!observed.was_unconfirmed && observed.pings <= 50 + 16 * 10, "{observed:?}");
}

#[tokio::test(start_paused = true)]
async fn session_without_first_message_fails_after_dial_timeout() {
    // The server's first bytes arrive in the first check interval, which delays both events by that interval.
    assert_eq!(watch(FirstMessage::None, |_| false).await, [350, (PING_CHECK_INTERVAL + DIAL_TIMEOUT).as_millis()]);
}
