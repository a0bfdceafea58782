//! The dialer for sessions, gateway channels and joins. It staggers attempts over all paths to a peer, as in RFC 8305:
//! a stalled attempt keeps running, and another starts in parallel.
//!
//! | state of a path | its next attempt begins |
//! | --- | --- |
//! | untried | 250 ms after the previous path, or as soon as that path fails |
//! | no connection | after 2 s; at a load balancer after 250 ms, and then every 100 ms |
//! | connected, no handshake | when the handshake stalls, with small segments |
//! | failed | never |
//!
//! Until its health checks fail, a load balancer also sends connections to a dead machine, and retransmitted SYNs go to
//! the same machine. The handshake carries a connection's first full-size packets, which some tunnels drop without
//! notifying the sender (RFC 2923 §2.1).

use std::fmt::Display;
use std::future::poll_fn;
use std::io;
use std::pin::Pin;
use std::task::{Context, Poll};
use std::time::Duration;

use isthmus_model::value::round_trip::RoundTrip;
use parking_lot::Mutex;
use tokio::sync::SetOnce;
use tokio::time::{Instant, timeout_at};

/// The most sockets that one dial opens. The last socket is reserved for a path that is discovered during the dial.
pub const SOCKETS_MAX: usize = 10;
/// The most sockets that a dial opens to load balancers in quick succession. If one of two backends is dead, all these
/// attempts fail in 1 of 128 dials.
const QUICK_SOCKETS_MAX: usize = 7;
/// The number of quick attempts that a path gets even if other paths have used up [`QUICK_SOCKETS_MAX`].
const QUICK_SOCKETS_PER_PATH_MIN: usize = 3;
/// The default and the minimum delay between two connection attempts (RFC 8305 §5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);
const ATTEMPT_DELAY_MIN: Duration = Duration::from_millis(100);
/// The timeout for opening a connection. It allows for three lost SYNs, and expires before the 10 s timeout of many
/// clients, so that they receive the reason.
pub const DIAL_TIMEOUT: Duration = Duration::from_secs(8);
/// The minimum delay before a relayed handshake is hedged. The TCP connect measures only the round trip to the relay,
/// not the whole path.
pub const RELAYED_HEDGE_DELAY_MIN: Duration = Duration::from_secs(1);
/// The timeout of a relayed dial, in round trips to the relay, capped at twice [`DIAL_TIMEOUT`]. A dial takes seven
/// round trips if the peer is equally far from the relay and has to dial back.
const RELAYED_TIMEOUT_ROUND_TRIPS: u32 = 10;
/// The minimum dial timeout for a peer that is reachable only through a relay. The path beyond a nearby relay may be
/// slow: two links of 1.2 s with a dial-back take 8.4 s.
const RELAYED_DIAL_TIMEOUT_MIN: Duration = Duration::from_millis(9_500);
/// The payload of a small segment, in bytes. With all headers it fits the least MTU of IPv6, 1,280 (RFC 8200 §5).
pub const SMALL_SEGMENT: u32 = 1_200;
/// The delay before a pending TCP connect is hedged with another attempt. By then, its SYN has been retransmitted once
/// (RFC 6298 §2.1). Further attempts start at this interval, or later on a slow path.
const CONNECT_HEDGE_DELAY: Duration = Duration::from_secs(2);
/// The least interval between two warnings about small segments.
const MTU_WARNING_INTERVAL: Duration = Duration::from_secs(600);

/// The size of a connection's TCP segments, in both directions.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Segments {
    /// As large as the interface allows.
    Full,
    /// At most [`SMALL_SEGMENT`].
    Small,
}

/// One network path to a peer.
#[derive(Clone, Debug)]
pub struct DialCandidate<A> {
    /// The address to dial, which also identifies the path.
    pub address: A,
    /// Whether the address is a load balancer, so that a new connection may reach another machine.
    pub is_load_balanced: bool,
    /// The minimum delay before a pending handshake is hedged with another attempt.
    pub hedge_delay_min: Duration,
    /// Set for a fallback path: the delay before its first attempt while a direct path is being tried.
    pub fallback_delay: Option<Duration>,
}

impl<A> DialCandidate<A> {
    /// Creates a direct path.
    pub fn new(address: A, is_load_balanced: bool) -> Self {
        Self { address, is_load_balanced, hedge_delay_min: Duration::ZERO, fallback_delay: None }
    }
}

/// The duration of the first successful TCP connect on a direct path: one round trip. The caller can read it while the
/// dial is running.
pub type ConnectRtt = SetOnce<Duration>;

/// The reason why a dial has failed.
#[derive(Debug)]
pub enum DialFailure {
    /// No connection was accepted.
    Connect(io::Error),
    /// The handshake failed.
    Handshake(io::Error),
    /// [`DIAL_TIMEOUT`] has passed. The text says how far the dial got, and what to check.
    TimedOut(&'static str),
}

impl From<DialFailure> for io::Error {
    fn from(error: DialFailure) -> Self {
        match error {
            DialFailure::Connect(error) | DialFailure::Handshake(error) => error,
            DialFailure::TimedOut(text) => Self::new(io::ErrorKind::TimedOut, text),
        }
    }
}

enum DialStage<C, H> {
    Connecting(Pin<Box<C>>),
    Handshake(Pin<Box<H>>),
    /// The attempt failed, or was cancelled (`None`) because another TCP connect on the same path finished first.
    Ended(Option<DialFailure>),
}

struct DialAttempt<A, C, H> {
    way: DialCandidate<A>,
    segments: Segments,
    began: Instant,
    connected_in: Option<Duration>,
    stage: DialStage<C, H>,
}

impl<A, C, H> DialAttempt<A, C, H> {
    fn is_running(&self) -> bool {
        !matches!(self.stage, DialStage::Ended(_))
    }

    /// Whether the connect to a load balancer failed with "host unreachable". Another attempt may reach a live backend.
    fn hit_dead_backend(&self) -> bool {
        let DialStage::Ended(Some(DialFailure::Connect(error))) = &self.stage else { return false };
        self.way.is_load_balanced && error.kind() == io::ErrorKind::HostUnreachable
    }
}

/// Returns the start time and segment size of the next attempt on a path, if any. `began` is the start of the dial.
fn schedule_attempt<A: PartialEq, C, H>(
    candidate: &DialCandidate<A>,
    all_attempts: &[DialAttempt<A, C, H>],
    began: Instant,
) -> Option<(Instant, Segments)> {
    let own = || all_attempts.iter().filter(|attempt| attempt.way.address == candidate.address);
    let Some(last) = own().next_back() else {
        let wait_for = |other: &DialAttempt<A, C, H>| match (candidate.fallback_delay, other.way.fallback_delay) {
            (Some(delay), None) => Some(began + delay),
            _ => all_attempts
                .iter()
                .find(|first| first.way.address == other.way.address)
                .map(|first| first.began + ATTEMPT_DELAY),
        };
        let at = all_attempts.iter().filter(|other| other.is_running()).filter_map(wait_for).max();
        return (all_attempts.len() < SOCKETS_MAX).then_some((at.unwrap_or(began), Segments::Full));
    };
    let is_quick = candidate.is_load_balanced
        && (all_attempts.len() < QUICK_SOCKETS_MAX || own().count() < QUICK_SOCKETS_PER_PATH_MIN);
    let pause = match own().count() {
        _ if !is_quick => CONNECT_HEDGE_DELAY,
        1 => ATTEMPT_DELAY,
        _ => ATTEMPT_DELAY_MIN,
    };
    let connect_stalls_at = (matches!(last.stage, DialStage::Connecting(_)) || (is_quick && last.hit_dead_backend()))
        .then(|| last.began + pause);
    let handshakes = own().filter_map(|attempt| Some((attempt.began, attempt.connected_in?)));
    let handshake_stalls_at = handshakes.zip(0..).last().map(|((began, took), before)| {
        let patience = RoundTrip::from_sample(took).hedge_delay().max(candidate.hedge_delay_min);
        began + took + patience.saturating_mul(1 << before).min(CONNECT_HEDGE_DELAY.max(patience))
    });
    let is_open = connect_stalls_at.is_some() || own().any(DialAttempt::is_running);
    let at = connect_stalls_at
        .max(handshake_stalls_at)
        .filter(|at| *at > last.began)
        .unwrap_or(last.began + CONNECT_HEDGE_DELAY);
    is_open.then_some((at, if handshake_stalls_at.is_some() { Segments::Small } else { Segments::Full }))
}

/// Returns the attempt that is due first. Retries must leave one socket for each untried path.
fn next_attempt<A: PartialEq, C, H>(
    mut candidates: Vec<DialCandidate<A>>,
    all_attempts: &[DialAttempt<A, C, H>],
    began: Instant,
) -> Option<((Instant, Segments), DialCandidate<A>)> {
    let is_untried = |way: &DialCandidate<A>| all_attempts.iter().all(|attempt| attempt.way.address != way.address);
    if all_attempts.len() + candidates.iter().filter(|way| is_untried(way)).count().max(1) >= SOCKETS_MAX {
        candidates.retain(is_untried);
    }
    candidates
        .into_iter()
        .filter_map(|way| Some((schedule_attempt(&way, all_attempts, began)?, way)))
        .min_by_key(|((at, _), _)| *at)
}

/// Returns the dial's overall timeout, which relayed attempts may extend.
fn overall_timeout<A, C, H>(all: &[DialAttempt<A, C, H>]) -> Duration {
    let relayed = all.iter().filter(|attempt| attempt.way.hedge_delay_min >= RELAYED_HEDGE_DELAY_MIN);
    let time = |attempt: &DialAttempt<A, C, H>| {
        let least = if attempt.way.fallback_delay.is_some() { DIAL_TIMEOUT } else { RELAYED_DIAL_TIMEOUT_MIN };
        Some((attempt.connected_in? * RELAYED_TIMEOUT_ROUND_TRIPS).clamp(least, 2 * DIAL_TIMEOUT))
    };
    relayed.filter_map(time).max().unwrap_or(DIAL_TIMEOUT)
}

/// Returns the first connection whose handshake succeeds, with its address. `candidates` returns the paths, best first,
/// and is called repeatedly because the paths may change during the dial.
///
/// # Errors
/// When all paths have failed, the error of the direct attempt that got furthest. Ties go to the latest attempt,
/// because the server may have timed out earlier handshakes.
pub async fn dial<A, S, T, C, H>(
    candidates: impl Fn() -> Vec<DialCandidate<A>>,
    connect: impl Fn(A, Segments) -> C,
    handshake: impl Fn(S) -> H,
    progress: &ConnectRtt,
) -> Result<(T, A), DialFailure>
where
    A: Clone + Display + PartialEq,
    C: Future<Output = io::Result<S>>,
    H: Future<Output = io::Result<T>>,
{
    let began = Instant::now();
    let mut attempts = Vec::<DialAttempt<A, C, H>>::new();
    while began.elapsed() < overall_timeout(&attempts) {
        let now = Instant::now();
        let deadline = began + overall_timeout(&attempts);
        let look_at = match next_attempt(candidates(), &attempts, began) {
            Some(((at, segments), way)) if at <= now => {
                let stage = DialStage::Connecting(Box::pin(connect(way.address.clone(), segments)));
                attempts.push(DialAttempt { way, segments, began: now, connected_in: None, stage });
                continue;
            }
            Some(((at, _), _)) => at.min(now + ATTEMPT_DELAY),
            None if attempts.iter().any(DialAttempt::is_running) => now + ATTEMPT_DELAY,
            None => return Err(best_error(attempts)),
        };
        let advancing = poll_fn(|cx| poll_attempts(&mut attempts, cx, &handshake, progress));
        if let Ok(Some(opened)) = timeout_at(look_at.min(deadline), advancing).await {
            return Ok(opened);
        }
    }
    Err(DialFailure::TimedOut(match progress.get() {
        None => "the TCP connect timed out; check the peer's address, routes and firewalls",
        Some(_) => {
            "the peer accepts TCP, but does not answer the handshake; its process is frozen, or the path drops large \
             packets (check the MTU)"
        }
    }))
}

/// Polls the attempts until one changes its stage. Returns the connection if its handshake has succeeded.
fn poll_attempts<
    A: Clone + Display + PartialEq,
    S,
    T,
    C: Future<Output = io::Result<S>>,
    H: Future<Output = io::Result<T>>,
>(
    attempts: &mut [DialAttempt<A, C, H>],
    cx: &mut Context<'_>,
    handshake: impl Fn(S) -> H,
    progress: &ConnectRtt,
) -> Poll<Option<(T, A)>> {
    for attempt in &mut *attempts {
        let address = attempt.way.address.clone();
        attempt.stage = match &mut attempt.stage {
            DialStage::Connecting(connecting) => match connecting.as_mut().poll(cx) {
                Poll::Ready(Ok(socket)) => {
                    let took = *attempt.connected_in.insert(attempt.began.elapsed());
                    // Only the first `set` succeeds, so later connect times are ignored.
                    let _ = attempt.way.fallback_delay.is_none().then(|| progress.set(took));
                    DialStage::Handshake(Box::pin(handshake(socket)))
                }
                Poll::Ready(Err(error)) => DialStage::Ended(Some(DialFailure::Connect(error))),
                Poll::Pending => continue,
            },
            DialStage::Handshake(running) => match running.as_mut().poll(cx) {
                Poll::Ready(Ok(opened)) => {
                    if attempt.segments == Segments::Small {
                        report_small_segments(&address);
                    }
                    return Poll::Ready(Some((opened, address)));
                }
                Poll::Ready(Err(error)) => {
                    attempt.stage = DialStage::Ended(Some(DialFailure::Handshake(error)));
                    return Poll::Ready(None);
                }
                Poll::Pending => continue,
            },
            DialStage::Ended(_) => continue,
        };
        if !attempt.hit_dead_backend() {
            let needless = attempts
                .iter_mut()
                .filter(|other| other.way.address == address && matches!(other.stage, DialStage::Connecting(_)));
            needless.for_each(|other| other.stage = DialStage::Ended(None));
        }
        return Poll::Ready(None);
    }
    Poll::Pending
}

fn best_error<A, C, H>(mut attempts: Vec<DialAttempt<A, C, H>>) -> DialFailure {
    attempts.sort_by_key(|attempt| (attempt.way.fallback_delay.is_none(), attempt.connected_in.is_some()));
    let last = attempts
        .into_iter()
        .rev()
        .find_map(|attempt| if let DialStage::Ended(error) = attempt.stage { error } else { None });
    last.unwrap_or_else(|| DialFailure::Connect(io::Error::other("the peer has no address")))
}

/// Like [`dial`], but only opens the TCP connection, without a handshake.
///
/// # Errors
/// The errors of [`dial`].
pub async fn dial_tcp<A: Clone + Display + PartialEq, S, C: Future<Output = io::Result<S>>>(
    candidates: Vec<DialCandidate<A>>,
    connect: impl Fn(A) -> C,
) -> io::Result<S> {
    let connect = |address, _| connect(address);
    let handshake = |socket| std::future::ready(Ok(socket));
    Ok(dial(|| candidates.clone(), connect, handshake, &ConnectRtt::new()).await?.0)
}

fn report_small_segments(address: &dyn Display) {
    static REPORTED: Mutex<Option<Instant>> = Mutex::new(None);
    let mut reported = REPORTED.lock();
    if reported.is_none_or(|at| at.elapsed() >= MTU_WARNING_INTERVAL) {
        *reported = Some(Instant::now());
        tracing::warn!(
            %address,
            "a handshake was stuck, and succeeded with small packets: if this recurs, check the MTU of the path"
        );
    }
}

#[cfg(test)]
mod tests {
    use std::cell::RefCell;

    use tokio::time::sleep;

    use super::*;

    /// Columns: the paths, the outcome of each attempt in turn, the expected attempts with their start times, and the
    /// expected result.
    ///
    /// A capital letter is a load balancer, `r` is a relay, and `x` and `y` are fallback paths; `z` is discovered after
    /// 6 s. An outcome is `connect/handshake` in milliseconds, where `-` never ends, `!` fails, and `?` is an
    /// unreachable host. The last outcome repeats. `s` marks small segments.
    const DIAL_CASES: &str = "
        a   | 800/800         | a0                                            | a
        a   | 1080/80         | a0                                            | a
        a   | -               | a0 a2000 a4000 a6000                          | timeout
        a   | 10/- 10/10      | a0 a310s                                      | a
        a   | 0/-             | a0 a300s a900s a2100s a4100s a6100s           | timeout
        a   | 0/500 0/10!     | a0 a300s                                      | a
        a   | 0/500! 0/10!    | a0 a300s                                      | handshake 1
        a   | 0/3000 1!       | a0 a300s a2300s                               | a
        A   | -               | A0 A250 A350 A450 A550 A650 A750 A2750 A4750  | timeout
        A   | - 1? 10/10      | A0 A250 A350                                  | A
        A   | 400/400         | A0 A250 A350                                  | A
        A   | - 1!            | A0 A250                                       | connect 1
        r   | 1200/7200       | r0 r3600s r7200s                              | r
        r   | 10/8400         | r0 r1010s r3020s r5030s r7040s                | r
        r   | 10/9500         | r0 r1010s r3020s r5030s r7040s r9050s         | timeout
        abc | - 10! 10/10     | a0 b250 c260                                  | c
        ab  | 1/1! 1!         | a0 b2                                         | handshake 0
        axy | 200/200         | a0                                            | a
        axy | - - 10/10       | a0 x500 y750                                  | y
        axy | 1!              | a0 x1 y2                                      | connect 0
        AX  | -               | A0 A250 A350 A450 X500 A550 A650 X750 X850    | timeout
        Axz | -               | A0 A250 A350 A450 x500 A550 A650 x2500 A2650 z6150 | timeout";

    async fn simulate_step(fate: &str, number: usize) -> io::Result<usize> {
        sleep(Duration::from_millis(fate.trim_end_matches(['!', '?']).parse().unwrap_or(1_000_000))).await;
        match fate.chars().last() {
            Some('!') => Err(io::Error::other(number.to_string())),
            Some('?') => Err(io::ErrorKind::HostUnreachable.into()),
            _ => Ok(number),
        }
    }

    #[tokio::test(start_paused = true)]
    async fn dial_staggers_attempts_by_path_kind_and_outcome() {
        for row in DIAL_CASES.trim().lines() {
            let [ways, fates, attempts, result] = row.split('|').map(str::trim).collect::<Vec<_>>()[..] else {
                panic!("{row}")
            };
            let start = Instant::now();
            let begun = RefCell::new(Vec::new());
            let fate = |number: usize, step| {
                fates.split(' ').take(number + 1).last().and_then(|fate| fate.split('/').nth(step)).expect("a fate")
            };
            let way = |name: char| DialCandidate {
                fallback_delay: (name.to_ascii_lowercase() >= 'x').then_some(2 * ATTEMPT_DELAY),
                hedge_delay_min: if name == 'r' { RELAYED_HEDGE_DELAY_MIN } else { Duration::ZERO },
                ..DialCandidate::new(name, name.is_uppercase())
            };
            let ways = || ways.chars().filter(|name| *name != 'z' || start.elapsed().as_secs() >= 6).map(way).collect();
            let connect = |name, segments| {
                let number = begun.borrow().len();
                let mark = if segments == Segments::Small { "s" } else { "" };
                begun.borrow_mut().push(format!("{name}{}{mark}", start.elapsed().as_millis()));
                simulate_step(fate(number, 0), number)
            };
            let ended =
                match dial(ways, connect, |number| simulate_step(fate(number, 1), number), &ConnectRtt::new()).await {
                    Ok((_, name)) => name.to_string(),
                    Err(DialFailure::Connect(error)) => format!("connect {error}"),
                    Err(DialFailure::Handshake(error)) => format!("handshake {error}"),
                    Err(DialFailure::TimedOut(_)) => "timeout".to_owned(),
                };
            assert_eq!([begun.into_inner().join(" "), ended], [attempts, result], "{row}");
        }
    }
}
