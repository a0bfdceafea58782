//! Retries of failed requests and connections: when, and to which upstream.
//!
//! | failure | next attempt |
//! | --- | --- |
//! | not delivered | another upstream, at once; if none is left, one that failed within 500 ms, after a backoff and within the budget |
//! | delivered, without a response | the same choice, after a backoff, and only if `take_retry` allows it |
//! | no capacity | as for "not delivered", but this failure never counts as prompt |
//! | none yet, but the upstream is overdue | the first other way that opens ([`other_way`]) |

mod other_way;

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use http::{Method, Request, Uri};
use isthmus_model::decision::plan::{PathKey, UpstreamKey};
use isthmus_model::name::locality::Proximity;
use isthmus_model::rules::http::Retry;
use isthmus_model::rules::traffic::RetryBudget;
use isthmus_model::view::Service;
pub(crate) use other_way::Leaving;
use tokio::time::{Instant, sleep_until};

use crate::upstream::balance::circuit_breaker::{Kind, Permit};
use crate::upstream::balance::ending::{Ending, Verdict};
use crate::upstream::balance::{self, Balancer, Pick, PortBalancer};
use crate::upstream::dial::DialError;
use crate::upstream::session::{Pool, Readiness};

/// The number of failures within one priority level after which a request prefers the next level: upstreams that fail
/// together are usually close together, and a request has few attempts.
pub const TRIES_PER_LEVEL: usize = 2;

/// How often one request may try the same remote gateway when no other upstream is left: each session through it
/// may reach another instance.
pub const TRIES_PER_GATEWAY: usize = 3;

/// Destinations that failed one request.
#[derive(Clone, Debug, Default)]
pub struct Tried {
    destinations: Vec<Destination>,
    /// The addresses that did not respond, with one entry per failed attempt.
    silent: Vec<PathKey>,
    /// Destinations that have not failed, but are being tried already.
    racing: Vec<(UpstreamKey, Proximity)>,
}

#[derive(Clone, Debug)]
struct Destination {
    key: UpstreamKey,
    proximity: Proximity,
    /// Whether it failed promptly (see [`PROMPT`]), and so may be retried.
    promptly: bool,
}

impl Tried {
    /// Records a failed destination. One that failed `promptly` may be retried.
    pub fn record_failed(&mut self, pick: &Pick, promptly: bool) {
        self.destinations.push(Destination { key: pick.key().clone(), proximity: pick.proximity, promptly });
    }

    /// Whether any destination may be retried, because all its failures were prompt.
    #[must_use]
    pub fn has_prompt(&self) -> bool {
        self.destinations.iter().any(|tried| self.is_prompt(&tried.key))
    }

    /// Marks the destinations that failed promptly as untried. Returns their number.
    pub fn forget_prompt(&mut self) -> usize {
        let before = std::mem::take(self);
        let (prompt, rest): (Vec<_>, Vec<_>) =
            before.destinations.iter().cloned().partition(|tried| before.is_prompt(&tried.key));
        self.destinations = rest;
        let is_first = |at: &usize| prompt[..*at].iter().all(|earlier: &Destination| earlier.key != prompt[*at].key);
        (0..prompt.len()).filter(is_first).count()
    }

    fn is_prompt(&self, key: &UpstreamKey) -> bool {
        self.destinations.iter().filter(|tried| tried.key == *key).all(|tried| tried.promptly)
    }

    /// Whether a destination has failed this request. After [`TRIES_PER_GATEWAY`] attempts at an unresponsive gateway,
    /// all sidecars behind it count as failed.
    #[must_use]
    pub fn contains(&self, key: &UpstreamKey) -> bool {
        self.destinations.iter().any(|tried| tried.key == *key)
            || self.racing.iter().any(|(racing, _)| racing == key)
            || self.silent.iter().filter(|path| **path == key.path()).count() >= TRIES_PER_GATEWAY
    }

    /// Whether `key` may be tried again because it is a remote gateway that could choose another instance.
    pub(crate) fn may_repeat(&self, key: &UpstreamKey) -> bool {
        let tries = self.destinations.iter().filter(|tried| tried.key == *key).count();
        matches!(key, UpstreamKey::Remote(..)) && !key.is_remote_sidecar() && tries < TRIES_PER_GATEWAY
    }

    /// Whether [`TRIES_PER_LEVEL`] attempts have failed or are overdue at this level.
    pub(crate) fn has_enough_of(&self, level: Proximity) -> bool {
        let failed = self.destinations.iter().map(|tried| tried.proximity);
        let all = failed.chain(self.racing.iter().map(|(_, proximity)| *proximity));
        all.filter(|proximity| *proximity == level).count() >= TRIES_PER_LEVEL
    }
}

/// The maximum number of attempts of one request or connection: two in the local cluster, then two at each further
/// level. If the local cluster and two others fail at once, the next is still reached.
/// Istio makes 3 attempts by default, and gRPC 5 at most.
const ATTEMPTS_MAX: usize = 6;
/// How many of the attempts may go to destinations that have already failed: as many as Istio's default retries. That
/// bridges a restart of a few tens of milliseconds, and reports a longer outage quickly.
const REVISITS_MAX: usize = 2;
/// The time within which a failure counts as prompt, besides [`PROMPT_ROUND_TRIPS`]. Destinations that took longer to
/// fail are not retried, because the client would wait as long again.
const PROMPT: Duration = Duration::from_millis(500);
/// The round trips of a first request: TCP, TLS and HTTP.
const PROMPT_ROUND_TRIPS: u32 = 3;

/// Whether a failed attempt reached an upstream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Delivery {
    /// The upstream may have seen the request. A retry needs [`take_retry`](Attempts::take_retry).
    Delivered,
    /// No upstream saw the request.
    NotDelivered,
    /// No upstream saw the request. This one has no capacity, and is unlikely to have any soon.
    NoCapacity,
    /// No upstream saw the request. Neither this one nor any other opened a session in time, so none is left.
    TimedOut,
}

impl From<&DialError> for Delivery {
    fn from(error: &DialError) -> Self {
        match error {
            DialError::PoolFull | DialError::Abandoned => Self::NoCapacity,
            DialError::Silent(..) | DialError::SilentInstance(_) => Self::TimedOut,
            DialError::Connect(..) | DialError::Tls(..) | DialError::Identity(_) => Self::NotDelivered,
        }
    }
}

/// The attempts of one request or connection.
pub(crate) struct Attempts<'a> {
    balancer: &'a Balancer,
    traffic: &'a Arc<PortBalancer>,
    service: &'a Arc<Service>,
    port: u16,
    /// The request's deadline. No backoff may end after it.
    deadline: Option<Instant>,
    /// The client's address; `None` for this sidecar's own workload.
    client: Option<IpAddr>,
    /// The request's method and target; `None` for a connection.
    request: Option<(&'a Method, &'a Uri)>,
    /// The client's affinity key, if the request has one.
    affinity: Option<u64>,
    /// The destination for the next attempt, if the service has it.
    preferred: Option<UpstreamKey>,
    /// The other way that the next attempt takes.
    found: Option<Box<Pick>>,
    /// Whether no further attempt may begin.
    is_over: bool,
    /// Whether failures count for outlier detection.
    counts_failures: bool,
    tried: Tried,
    /// The delivery state of the last failed attempt.
    delivery: Option<Delivery>,
    /// The start of the last attempt.
    at: Instant,
    begun: usize,
    /// The number of attempts at destinations that had already failed.
    revisits: usize,
    /// The number of destinations that [`Tried::forget_prompt`] last made eligible again.
    forgotten: usize,
    /// The route's retry policy.
    retry: Option<&'a Retry>,
    /// The number of retries after a delivery.
    repeated: u32,
    /// The circuit breaker's permit for retries, held from the first retry on.
    place: Option<Permit>,
    /// The session pool, if remote sidecars with an open session are preferred.
    sessions: Option<&'a Pool>,
}

impl<'a> Attempts<'a> {
    /// Starts a request or connection, which adds a fraction of a retry to the service's retry budget.
    pub(crate) fn new(
        balancer: &'a Balancer,
        traffic: &'a Arc<PortBalancer>,
        service: &'a Arc<Service>,
        port: u16,
        client: Option<IpAddr>,
        deadline: Option<Instant>,
    ) -> Self {
        let (at, tried) = (Instant::now(), Tried::default());
        traffic.lock_budget().deposit(&service.traffic_policy(port).retries, at.into_std());
        let (preferred, delivery, begun, revisits, forgotten, place) = (None, None, 0, 0, 0, None);
        Self {
            balancer,
            traffic,
            service,
            port,
            deadline,
            client,
            request: None,
            affinity: None,
            preferred,
            found: None,
            is_over: false,
            counts_failures: true,
            tried,
            delivery,
            at,
            begun,
            revisits,
            forgotten,
            retry: None,
            repeated: 0,
            place,
            sessions: None,
        }
    }

    /// Applies a route's retry policy. The service's circuit breaker and retry budget still hold.
    pub(crate) fn apply_retry_policy(&mut self, retry: Option<&'a Retry>) {
        self.retry = retry;
    }

    /// Prefers remote sidecars that have an open session, so that no request waits for an additional handshake.
    pub(crate) fn use_open(&mut self, sessions: &'a Pool) {
        self.sessions = Some(sessions);
    }

    /// Keeps this request's failures from outlier detection.
    pub(crate) fn ignore_failures(&mut self) {
        self.counts_failures = false;
    }

    /// Sets the request's head, by which it is compared with abandoned requests.
    pub(crate) fn set_request<B>(&mut self, head: &'a Request<B>) {
        self.request = Some((head.method(), head.uri()));
    }

    /// Sets the affinity key: the first attempt goes to the same destination as other requests with this key.
    pub(crate) fn set_affinity(&mut self, affinity: Option<u64>) {
        self.affinity = affinity;
    }

    /// Sends the first attempt to `destination`, if the service has it.
    pub(crate) fn prefer(&mut self, destination: Option<UpstreamKey>) {
        self.preferred = destination;
    }

    /// Picks the destination of the next attempt, after any backoff. Returns `None` if no destination, attempt or time
    /// is left.
    pub(crate) async fn next(&mut self) -> Option<Pick> {
        if self.is_enough() {
            return None;
        }
        if let Some(found) = self.found.take() {
            (self.at, self.begun) = (Instant::now(), self.begun + 1);
            return Some(*found);
        }
        let is_paid = self.delivery == Some(Delivery::Delivered);
        if is_paid {
            Box::pin(sleep_until(self.pause_until()?)).await;
        }
        // Revisits only start when no untried destination is left.
        let elsewhere = if self.revisits == 0 { self.pick() } else { None };
        let pick = match elsewhere {
            Some(pick) => Some(pick),
            None => Box::pin(self.retry_failed(is_paid)).await,
        };
        self.begun += 1;
        pick
    }

    /// Picks a destination that failed promptly. `is_paid` means that the backoff and the budget are already accounted
    /// for.
    async fn retry_failed(&mut self, is_paid: bool) -> Option<Pick> {
        if self.forgotten < 2 && !self.tried.has_prompt() {
            return None;
        }
        if !is_paid {
            let until = self.pause_until()?;
            if !self.take_spare_retry() {
                return None;
            }
            sleep_until(until).await;
        }
        self.revisits += 1;
        if let Some(pick) = self.pick() {
            return Some(pick);
        }
        self.forgotten = self.tried.forget_prompt();
        self.pick()
    }

    /// Records the end of an attempt for outlier detection. A destination that has already failed this request is only
    /// charged if it is on trial.
    pub(crate) fn record_ending(&self, pick: &Pick, ending: Ending) {
        let is_excused = |failure| !self.counts_failures || (self.revisits > 0 && !pick.is_on_trial(failure));
        if !matches!(ending.verdict(), Verdict::Failed(failure) if is_excused(failure)) {
            pick.record_ending(ending, balance::now());
        }
    }

    /// Records an attempt that got no response.
    pub(crate) fn record_failure(&mut self, pick: &Pick, delivery: Delivery, ending: Ending) {
        self.record_ending(pick, ending);
        self.tried.silent.extend((ending == Ending::AddressSilent).then(|| pick.key().path()));
        self.record_tried(pick, delivery);
    }

    /// Records that another attempt has to follow this one.
    pub(crate) fn record_tried(&mut self, pick: &Pick, delivery: Delivery) {
        let now = Instant::now();
        self.delivery = Some(delivery);
        // A route with its own retry policy accepts the time that retries take.
        let round_trip = self.sessions.and_then(|sessions| sessions.round_trip(pick.key()));
        let promptly =
            self.retry.is_some() || now - self.at <= PROMPT + round_trip.unwrap_or_default() * PROMPT_ROUND_TRIPS;
        self.is_over |= delivery == Delivery::TimedOut;
        self.tried.record_failed(pick, delivery != Delivery::NoCapacity && promptly);
    }

    /// Begins no further attempt.
    pub(crate) fn end(&mut self) {
        self.is_over = true;
    }

    fn is_enough(&self) -> bool {
        let revisits_max = self.retry.map_or(REVISITS_MAX, |retry| retry.attempts as usize);
        self.is_over || self.begun == ATTEMPTS_MAX || self.revisits >= revisits_max.max(REVISITS_MAX)
    }

    /// Takes a retry for a delivered request, if the circuit breaker and the retry budget allow it. Each request gets
    /// only one, unless its route says otherwise, because a request that crashes its application must not take down all
    /// instances.
    pub(crate) fn take_retry(&mut self) -> bool {
        let is_permitted =
            !self.is_enough() && self.repeated < self.retries_max() && self.take_place() && self.withdraw();
        self.repeated += 1;
        is_permitted
    }

    fn retries_max(&self) -> u32 {
        self.retry.map_or(1, |retry| retry.attempts)
    }

    fn withdraw(&self) -> bool {
        let retries = &self.service.traffic_policy(self.port).retries;
        self.traffic.lock_budget().try_withdraw(retries, balance::now())
    }

    /// Takes a retry for an undelivered request, if half of the budget then remains for delivered ones.
    fn take_spare_retry(&mut self) -> bool {
        self.take_place() && {
            self.traffic.lock_budget().spend_spare(&self.service.traffic_policy(self.port).retries, balance::now())
        }
    }

    fn take_place(&mut self) -> bool {
        if self.place.is_none() {
            self.place =
                self.traffic.permits().try_acquire(Kind::Retries, &self.service.traffic_policy(self.port).limits).ok();
        }
        self.place.is_some()
    }

    fn pick(&mut self) -> Option<Pick> {
        // The first attempt starts with the request.
        if self.begun > 0 {
            self.at = Instant::now();
        }
        let now = self.at.into_std();
        let preferred = self.preferred.take().and_then(|key| self.traffic.pick_at(self.service, self.port, &key, now));
        if preferred.is_some() {
            return preferred;
        }
        let kept = match self.affinity {
            _ if self.begun > 0 => None,
            Some(key) => self.traffic.pick_for(self.service, self.port, key, now),
            None if self.service.keeps_clients => {
                self.traffic.pick_for(self.service, self.port, self.client.ok_or(self.balancer.own_client), now)
            }
            None => None,
        };
        let pick = kept.or_else(|| {
            let pick = self.traffic.pick(self.service, self.port, &self.tried, self.balancer.random(), now)?;
            Some(self.with_session(pick, now))
        })?;
        let probe =
            || self.traffic.pick_probe(self.service, (self.port, self.request), &pick, || self.balancer.random(), now);
        Some((self.begun == 0 && self.counts_failures).then(probe).flatten().unwrap_or(pick))
    }

    /// Returns `pick`, or another destination with an open session if `pick` is a remote sidecar without one.
    fn with_session(&self, pick: Pick, now: std::time::Instant) -> Pick {
        let Some(sessions) = self.sessions.filter(|_| pick.key().is_remote_sidecar()) else { return pick };
        let found = sessions.readiness(&pick.destination, pick.key(), &self.service.name);
        let Readiness::Others(mut open, opening) = found else { return pick };
        open.retain(|other| !self.tried.contains(other));
        let Some(instead) = self.traffic.pick_open(self.service, self.port, &pick, &open, self.balancer.random(), now)
        else {
            return pick;
        };
        if let Some(opening) = opening {
            tokio::spawn(async move {
                match opening.wait_for_error().await {
                    None => pick.record_session_opened(balance::now()),
                    Some(error) => pick.record_ending(error.ending(), balance::now()),
                }
            });
        }
        instead
    }

    /// Returns the end of the next backoff, or `None` if that is not before the deadline.
    fn pause_until(&self) -> Option<Instant> {
        let pause = retry_backoff(&self.service.traffic_policy(self.port).retries, self.begun, self.balancer.random());
        let until = Instant::now() + pause.max(self.retry.map_or(Duration::ZERO, |retry| retry.pause));
        self.deadline.is_none_or(|deadline| until < deadline).then_some(until)
    }
}

/// Returns the exponential backoff after `attempts`, with full jitter, so that requests that failed together do not
/// return together.
fn retry_backoff(retries: &RetryBudget, attempts: usize, random: u64) -> Duration {
    let doubled = retries.pause.saturating_mul(1 << attempts.saturating_sub(1).min(10));
    doubled.min(retries.pause_max).mul_f64((random & 0xFFFF) as f64 / 65_536.0)
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use isthmus_model::rules::traffic::TrafficPolicy;
    use tokio::time::sleep;

    use super::*;
    use crate::upstream::balance::tests::{PORT, balancer, service};

    /// Runs a request whose attempts fail as `fails` says. Returns the last octet of each address tried, and the time
    /// taken.
    async fn tried(
        service: &Arc<Service>,
        balancer: &Balancer,
        deadline: Option<Instant>,
        fails: impl Fn(u8) -> (Delivery, Duration),
    ) -> (Vec<u8>, Duration) {
        let traffic = balancer.port_balancer(service, PORT);
        let mut attempts = Attempts::new(balancer, &traffic, service, PORT, None, deadline);
        let (began, mut tried) = (Instant::now(), Vec::new());
        while let Some(pick) = attempts.next().await {
            let UpstreamKey::Local(address) = pick.key() else { panic!("an instance") };
            let IpAddr::V4(ip) = address.ip() else { panic!("an address of IPv4") };
            let last = ip.octets()[3];
            let (delivery, after) = fails(last);
            sleep(after).await;
            tried.push(last);
            attempts.record_tried(&pick, delivery);
        }
        (tried, began.elapsed())
    }

    const REFUSED: (Delivery, Duration) = (Delivery::NotDelivered, Duration::ZERO);

    #[tokio::test]
    async fn a_client_comes_to_the_same_instance_if_the_service_keeps_it() {
        let (service, balancer) =
            (Arc::new(Service { keeps_clients: true, ..Service::clone(&service(5)) }), balancer());
        let traffic = balancer.port_balancer(&service, PORT);
        let first = async |client: Option<u8>| {
            let client = client.map(|client| [10, 9, 0, client].into());
            let mut attempts = Attempts::new(&balancer, &traffic, &service, PORT, client, None);
            attempts.next().await.map(|pick| pick.key().clone())
        };
        for client in (0..20).map(Some).chain([None; 20]) {
            assert_eq!(first(client).await, first(client).await, "{client:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusing_destination_is_retried_when_no_other_is_left() {
        let (only, both, many) = (service(1), service(2), service(9));
        let mut pauses = Vec::new();
        for _ in 0..50 {
            let (who, took) = tried(&only, &balancer(), None, |_| REFUSED).await;
            assert_eq!(who, [1, 1, 1]);
            pauses.push(took);
        }
        let longest = pauses.iter().max().expect("some");
        assert!((Duration::from_millis(30)..Duration::from_millis(78)).contains(longest), "{pauses:?}");
        let (who, _) = tried(&both, &balancer(), None, |_| REFUSED).await;
        for round in who.chunks(2) {
            assert!(round == [1, 2] || round == [2, 1], "{who:?}");
        }
        assert_eq!(who.len(), 2 + REVISITS_MAX);
        let (mut who, took) = tried(&many, &balancer(), None, |_| REFUSED).await;
        who.sort_unstable();
        who.dedup();
        assert_eq!((who.len(), took), (ATTEMPTS_MAX, Duration::ZERO), "others are tried at once");
    }

    #[tokio::test(start_paused = true)]
    async fn busy_or_slowly_failing_destinations_are_not_retried() {
        let late = PROMPT + Duration::from_millis(1);
        for fails in
            [(Delivery::NoCapacity, Duration::ZERO), (Delivery::Delivered, late), (Delivery::NotDelivered, late)]
        {
            let (who, _) = tried(&service(1), &balancer(), None, |_| fails).await;
            assert_eq!(who, [1], "{fails:?}");
            let mixed = |last| if last == 1 { fails } else { REFUSED };
            for _ in 0..20 {
                let (who, took) = tried(&service(2), &balancer(), None, mixed).await;
                assert_eq!(who.iter().filter(|last| **last == 1).count(), 1, "{fails:?}: {who:?}");
                assert_eq!(who.len(), 2 + REVISITS_MAX, "the other one is: {fails:?}: {who:?}");
                assert!(took < fails.1 + Duration::from_millis(500), "{took:?}");
            }
        }
        for delivery in [Delivery::Delivered, Delivery::NotDelivered] {
            let (who, _) = tried(&service(1), &balancer(), None, |_| (delivery, PROMPT)).await;
            assert_eq!(who, [1, 1, 1]);
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_prompt_failure_is_retried_even_if_another_destination_is_slow() {
        let late = (Delivery::NotDelivered, PROMPT + Duration::from_millis(1));
        for again in [late, (Delivery::NoCapacity, Duration::ZERO)] {
            let asked = Cell::new(0);
            let fails = |_| {
                asked.set(asked.get() + 1);
                if asked.get() == 3 { again } else { REFUSED }
            };
            let (who, _) = tried(&service(2), &balancer(), None, fails).await;
            let [_, _, first_over, second_over] = who[..] else { panic!("{who:?}") };
            assert_ne!(first_over, second_over, "{again:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_request_without_time_for_a_pause_fails_at_once() {
        let mut all = 0;
        for _ in 0..50 {
            let deadline = Instant::now() + Duration::from_millis(20);
            let (who, took) = tried(&service(1), &balancer(), Some(deadline), |_| REFUSED).await;
            // Timers wake at whole milliseconds.
            assert!(took <= Duration::from_millis(20), "{took:?}");
            all += who.len();
        }
        assert!((51..150).contains(&all), "{all}");
    }

    #[tokio::test(start_paused = true)]
    async fn a_delivered_request_gets_one_retry() {
        let (only, balancer) = (service(1), balancer());
        let traffic = balancer.port_balancer(&only, PORT);
        let mut attempts = Attempts::new(&balancer, &traffic, &only, PORT, None, None);
        let mut retries = 0;
        while let Some(pick) = attempts.next().await {
            attempts.record_failure(&pick, Delivery::Delivered, Ending::BrokeOff);
            if !attempts.take_retry() {
                break;
            }
            retries += 1;
        }
        assert_eq!((attempts.begun, retries), (2, 1));
    }

    #[tokio::test(start_paused = true)]
    async fn undelivered_retries_leave_half_of_the_budget_for_delivered_requests() {
        let mut both = Service::clone(&service(2));
        // The budget does not refill over time.
        let retries = RetryBudget { per_second: 0, ..both.traffic.retries.clone() };
        both.traffic = Arc::new(TrafficPolicy { retries: retries.clone(), ..TrafficPolicy::clone(&both.traffic) });
        let (both, balancer) = (Arc::new(both), balancer());
        let mut revisits = 0;
        for _ in 0..retries.saved_max {
            revisits += tried(&both, &balancer, None, |_| REFUSED).await.0.len() as u64 - 2;
        }
        let (spare, earned) = (retries.saved_max / 2, retries.saved_max * retries.per_request_permille / 1_000);
        assert!((spare..=spare + earned).contains(&revisits), "{revisits} of {spare} and {earned} earned");
        let traffic = balancer.port_balancer(&both, PORT);
        let mut attempts = Attempts::new(&balancer, &traffic, &both, PORT, None, None);
        assert!(attempts.take_retry(), "what was sent");
    }

    #[test]
    fn pauses_double_up_to_their_bound_with_jitter() {
        let retries = RetryBudget::default();
        let longest = |attempts| retry_backoff(&retries, attempts, 0xFFFF).as_millis();
        assert_eq!([1, 2, 3, 4, 5, 6, 64].map(longest), [24, 49, 99, 199, 249, 249, 249]);
        assert_eq!(retry_backoff(&retries, 3, 0), Duration::ZERO);
        assert_eq!(retry_backoff(&retries, 1, 0x8000), retries.pause / 2);
    }
}
