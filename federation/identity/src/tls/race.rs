//! Opens a TLS connection by several attempts at once, for gateways and data planes alike.
//!
//! An attempt that is overdue goes on, and another begins beside it. Behind a load balancer, that one may reach a machine
//! that is not frozen. After a stuck handshake it also asks for small TCP segments: a handshake has a connection's first
//! full-size packets, and some tunnels drop those without telling the sender (RFC 2923 §2.1).

use std::fmt::Display;
use std::pin::pin;
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_model::value::round_trip::RoundTrip;
use tokio::sync::{SetOnce, watch};
use tokio::time::{Instant, sleep_until};

/// The time after which opening a connection has failed: enough for three lost SYNs, and less than the 10 s after which
/// many clients give up without learning why. Callers of [`race`] apply it.
pub const OPEN_WITHIN: Duration = Duration::from_secs(8);
/// The least patience for a handshake that a gateway passes on. The connect to that gateway does not measure the path.
pub const RELAYED_PATIENCE_MIN: Duration = Duration::from_secs(1);
/// The payload of a small segment, in bytes. With all headers it fits the least MTU of IPv6, 1,280 (RFC 8200 §5).
pub const SMALL_SEGMENT: u32 = 1_200;
/// The time after which a TCP connect is overdue: its SYN has been repeated once (RFC 6298 §2.1). Further attempts begin
/// at this interval, unless the path is slower.
const CONNECT_OVERDUE: Duration = Duration::from_secs(2);
/// The least interval between two warnings about small segments.
const REPORT_EVERY: Duration = Duration::from_secs(600);

/// The size of a connection's TCP segments, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segments {
    /// As large as the interface allows.
    Full,
    /// At most [`SMALL_SEGMENT`].
    Small,
}

/// The progress of a race, which its caller can watch.
#[derive(Debug, Default)]
pub struct Progress(SetOnce<Duration>);

impl Progress {
    /// The duration of the first TCP connect that succeeded: a round trip.
    #[must_use]
    pub fn connected_in(&self) -> Option<Duration> {
        self.0.get().copied()
    }

    /// Waits for that connect, and returns its duration.
    pub async fn wait_for_connect(&self) -> Duration {
        *self.0.wait().await
    }

    /// Says how far a race got that did not end within [`OPEN_WITHIN`], and what to check.
    #[must_use]
    pub fn describe_timeout(&self) -> &'static str {
        match self.connected_in() {
            None => "it accepts no connection; check its address, routes and firewalls",
            Some(_) => {
                "it accepts connections, but does not answer the handshake; its process is frozen, or the path drops \
                 large packets (check the MTU)"
            }
        }
    }
}

/// Returns the first connection whose handshake succeeds. A handshake is overdue after the patience of its connect's
/// round trip, but not before `patience_min`. There is no time limit.
///
/// # Errors
/// When no attempt is running any more, the error of the one that began last: a server ends handshakes that take long.
pub async fn race<C, T, E, Connecting, Handshake>(
    address: &(dyn Display + Sync),
    connect: impl Fn(Segments) -> Connecting,
    handshake: impl Fn(C) -> Handshake,
    patience_min: Duration,
    progress: &Progress,
) -> Result<T, E>
where
    Connecting: Future<Output = Result<C, E>>,
    Handshake: Future<Output = Result<T, E>>,
{
    let attempt = |number: u32, segments, overdue: watch::Sender<(Instant, Segments)>| {
        let (connect, handshake) = (&connect, &handshake);
        async move {
            let began = Instant::now();
            let connected = match connect(segments).await {
                Ok(connected) => connected,
                Err(error) => return (number, Err(error)),
            };
            let round_trip = began.elapsed();
            // Fails for all but the first.
            let _ = progress.0.set(round_trip);
            let patience = RoundTrip::of(round_trip).patience().max(patience_min);
            let backoff = patience.saturating_mul(1 << number.min(8)).min(CONNECT_OVERDUE.max(patience));
            overdue.send_replace((Instant::now() + backoff, Segments::Small));
            let opened = handshake(connected).await;
            if opened.is_ok() && segments == Segments::Small {
                report_small_segments(address);
            }
            (number, opened)
        }
    };
    let (mut attempts, mut segments, mut latest) = (FuturesUnordered::new(), Segments::Full, 0);
    let mut failed: Option<(u32, E)> = None;
    loop {
        let (overdue, due) = watch::channel((Instant::now() + CONNECT_OVERDUE, segments));
        attempts.push(attempt(latest, segments, overdue));
        let mut overdue = pin!(wait_until_overdue(due));
        segments = loop {
            tokio::select! {
                biased;
                Some((number, opened)) = attempts.next() => {
                    let Err(error) = opened else { return opened };
                    let (number, error) = failed.take().filter(|(later, _)| *later > number).unwrap_or((number, error));
                    if attempts.is_empty() {
                        return Err(error);
                    }
                    failed = Some((number, error));
                }
                next = &mut overdue => break next,
            }
        };
        latest += 1;
    }
}

fn report_small_segments(address: &dyn Display) {
    static REPORTED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut reported = REPORTED.lock().unwrap_or_else(PoisonError::into_inner);
    if reported.is_none_or(|at| at.elapsed() >= REPORT_EVERY) {
        *reported = Some(Instant::now());
        tracing::warn!(
            %address,
            "a handshake was stuck, and succeeded with small packets: if this recurs, check the MTU of the path"
        );
    }
}

/// Waits for a time that may change, and returns the segments of the next attempt.
async fn wait_until_overdue(mut due: watch::Receiver<(Instant, Segments)>) -> Segments {
    loop {
        let (at, segments) = *due.borrow_and_update();
        tokio::select! {
            biased;
            Ok(()) = due.changed() => {}
            () = sleep_until(at) => return segments,
        }
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::{sleep, timeout};

    use super::*;

    const NEVER: u64 = 1_000_000;

    /// Races attempts that take the given milliseconds to connect and to shake hands, and then succeed or fail. Returns
    /// the deciding attempt, and the start and the segments of each.
    async fn run(script: &[(u64, u64, bool)]) -> (Option<Result<usize, usize>>, Vec<(u128, Segments)>) {
        let (start, begun) = (Instant::now(), RefCell::new(Vec::new()));
        let step = |number: usize| script[number.min(script.len() - 1)];
        let connect = |segments| {
            let number = begun.borrow().len();
            begun.borrow_mut().push((start.elapsed().as_millis(), segments));
            async move {
                sleep(Duration::from_millis(step(number).0)).await;
                Ok(number)
            }
        };
        let handshake = |number| async move {
            sleep(Duration::from_millis(step(number).1)).await;
            if step(number).2 { Ok(number) } else { Err(number) }
        };
        let (address, progress) = (&"192.0.2.1:15443", Progress::default());
        let ended = timeout(OPEN_WITHIN, race(address, connect, handshake, Duration::ZERO, &progress)).await;
        (ended.ok(), begun.into_inner())
    }

    #[tokio::test(start_paused = true)]
    async fn a_slow_path_needs_one_attempt() {
        assert_eq!(run(&[(800, 800, true)]).await, (Some(Ok(0)), vec![(0, Segments::Full)]));
        assert_eq!(run(&[(1_080, 80, true)]).await, (Some(Ok(0)), vec![(0, Segments::Full)]), "a lost SYN");
    }

    #[tokio::test(start_paused = true)]
    async fn only_a_stuck_handshake_leads_to_small_segments() {
        let (stuck, lost, good) = ((10, NEVER, true), (NEVER, 0, true), (10, 10, true));
        assert_eq!(run(&[stuck, good]).await, (Some(Ok(1)), vec![(0, Segments::Full), (310, Segments::Small)]));
        assert_eq!(run(&[lost, good]).await, (Some(Ok(1)), vec![(0, Segments::Full), (2_000, Segments::Full)]));
    }

    #[tokio::test(start_paused = true)]
    async fn a_race_fails_only_when_no_attempt_is_left() {
        assert_eq!(run(&[(0, 700, true), (0, NEVER, true)]).await.0, Some(Ok(0)));
        assert_eq!(run(&[(0, 400, false), (0, 200, true)]).await.0, Some(Ok(1)));
        assert_eq!(run(&[(0, 500, true), (0, 10, false)]).await.0, Some(Ok(0)));
        assert_eq!(run(&[(0, 500, false), (0, 10, false)]).await.0, Some(Err(1)));
    }

    #[tokio::test(start_paused = true)]
    async fn a_frozen_server_gets_few_connections() {
        let (ended, begun) = run(&[(0, NEVER, true)]).await;
        let starts: Vec<u128> = begun.iter().map(|(at, _)| *at).collect();
        assert_eq!((ended, starts), (None, vec![0, 300, 900, 2_100, 4_100, 6_100]));
    }
}
