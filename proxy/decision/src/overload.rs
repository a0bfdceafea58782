//! Overload protection: decides how many requests one instance gets at once, and which others wait or are refused.
//!
//! Most servers queue the requests that their workers cannot take, and do not notice that a caller has gone. Once that
//! queue is longer than the callers' patience, every answer comes too late. A [`Limiter`] moves the queue into the
//! proxy, which sees callers leave.
//!
//! | module | question |
//! | --- | --- |
//! | `detector`, `incident`, `line` | Is work being wasted, and does a queue explain it? Until then, there is no limit. |
//! | `adaptive`, `round` | Do fewer requests at once bring more good answers, and how many keep the workers busy? |
//! | `slots` | Which requests occupy the instance? |
//! | `queue`, `clients` | Which request is next, and whose requests may be refused? |
//!
//! Points in time (`now`, and names that end in `_at` or `_until`) are seconds since any fixed moment. A request
//! occupies the instance until its response begins, so streams do not count. The ideas are those of Netflix's
//! concurrency-limits, and of Ben Maurer's "Fail at Scale" (ACM Queue, 2015).
//!
//! An adaptive limit begins only after callers have given up. A refusal proves that the application has not seen the
//! request, ejects no instance, and opens no standby.

mod adaptive;
mod clients;
mod detector;
mod fixed;
mod incident;
mod line;
mod queue;
mod report;
mod request;
mod round;
mod slots;

use std::num::NonZeroU32;

use adaptive::AdaptiveLimit;
use clients::ClientPatience;
use detector::{CollapseDetector, Timeliness};
use fixed::FixedLimit;
use queue::{WaitQueue, Waiter};
pub use report::OverloadReport;
pub use request::{Admission, AdmissionTicket, Arrival, ClientKey, Criticality, Ending, WaiterId};
use slots::Slots;

use crate::mechanisms::Mechanism;
use crate::switches::Heuristic;

/// Returns how many overloaded instances a gateway asks to take one request. The others are probably as full.
#[must_use]
pub fn instances_asked_max() -> usize {
    if Heuristic::OtherInstances.is_on() { 3 } else { 1 }
}

/// Whether a limit may refuse requests at present.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shedding {
    /// No. The instance may hang, which its callers detect only by their own timeouts.
    Never,
    /// The requests of clients that are known to give up.
    Impatient,
    /// All of them.
    Always,
}

#[derive(Debug)]
enum ActiveLimit {
    Adaptive(Box<AdaptiveLimit>),
    Fixed(FixedLimit),
}

impl ActiveLimit {
    fn requests_max(&self) -> u32 {
        match self {
            Self::Adaptive(limit) => limit.requests_max(),
            Self::Fixed(limit) => limit.requests_max(),
        }
    }

    /// The time after which callers give up.
    fn patience_secs(&self) -> f64 {
        match self {
            Self::Adaptive(limit) => limit.patience_secs(),
            Self::Fixed(limit) => limit.patience_secs(),
        }
    }

    /// The time for which a request occupies its slot.
    fn latency_secs(&self) -> f64 {
        match self {
            Self::Adaptive(limit) => limit.latency_secs(),
            Self::Fixed(limit) => limit.latency_secs(),
        }
    }

    fn shedding(&self, now: f64) -> Shedding {
        match self {
            Self::Adaptive(limit) => limit.shedding(now),
            Self::Fixed(limit) => limit.shedding(now),
        }
    }
}

/// The admission control of one instance. After each call of a method, and several times a second while it
/// [is busy](Self::is_busy), the caller takes all [verdicts](Self::next_verdict).
#[derive(Debug, Default)]
pub struct Limiter {
    detector: CollapseDetector,
    /// `None` at rest.
    limit: Option<ActiveLimit>,
    slots: Slots,
    queue: WaitQueue,
    clients: ClientPatience,
    last_id: u64,
}

impl Limiter {
    /// Returns a limiter whose limit an operator has set.
    #[must_use]
    pub fn fixed(requests_max: NonZeroU32) -> Self {
        Self { limit: Some(ActiveLimit::Fixed(FixedLimit::new(requests_max))), ..Self::default() }
    }

    /// The number of requests that the instance gets at once; `None` at rest.
    #[must_use]
    pub fn requests_max(&self) -> Option<u32> {
        self.limit.as_ref().map(ActiveLimit::requests_max)
    }

    /// Whether the passing of time alone can bring a verdict or end the limit.
    #[must_use]
    pub fn is_busy(&self) -> bool {
        matches!(self.limit, Some(ActiveLimit::Adaptive(_))) || !self.queue.is_empty()
    }

    /// Whether the instance is known to be overloaded, as opposed to hanging or being tested.
    #[must_use]
    pub fn is_shedding(&self, now: f64) -> bool {
        self.limit.as_ref().is_some_and(|limit| limit.shedding(now) != Shedding::Never)
    }

    /// Decides about a new request.
    pub fn admit(&mut self, arrival: Arrival, now: f64) -> Admission {
        self.advance(now);
        if self.is_exempt(&arrival, now) || (self.has_room(now) && !self.queue.has_candidates()) {
            return Admission::Admitted(self.issue_ticket(arrival, now, now));
        }

        let waiter = self.new_waiter(arrival, now);
        let id = waiter.id;
        if let Some(ActiveLimit::Adaptive(limit)) = &mut self.limit {
            limit.record_queued();
        }

        let fits = self.queue.has_room_for(&waiter);
        if !fits && !self.sheds(&arrival, now) {
            return Admission::Admitted(self.issue_ticket(arrival, now, now));
        }

        let is_hopeless =
            now + self.expected_wait_secs(arrival.criticality) > waiter.due_at && Heuristic::EarlyRefusal.is_on();
        let is_queued = if !fits {
            false
        } else if is_hopeless && self.sheds(&arrival, now) {
            self.try_keep_as_canary(waiter, now)
        } else {
            self.queue.push(waiter);
            true
        };
        if is_queued {
            return Admission::Queued(id);
        }
        self.record_shed(now);
        Admission::Refused
    }

    /// Returns a waiting request whose wait is over, with its ticket unless it is refused.
    pub fn next_verdict(&mut self, now: f64) -> Option<(WaiterId, Option<AdmissionTicket>)> {
        self.advance(now);
        if self.queue.is_empty() {
            return None;
        }
        self.release_canary_if_patient(now);

        while let Some(waiter) = self.queue.pop_due(now) {
            let id = waiter.id;
            if !self.sheds(&waiter.arrival, now) {
                self.queue.push_overdue(waiter);
            } else if !self.try_keep_as_canary(waiter, now) {
                self.record_shed(now);
                return Some((id, None));
            }
        }

        if let Some(&Waiter { id, arrival, arrived_at, .. }) = self.queue.oldest_overdue() {
            self.record_wait(&arrival, now - arrived_at, now);
            if self.is_speculative(now) && self.passes_speculative_limit(&arrival) {
                self.queue.remove(id);
                return Some((id, Some(self.issue_ticket(arrival, arrived_at, now))));
            }
        }

        if !self.has_room(now) {
            return None;
        }
        let patience_secs = self.patience_secs();
        let has_outwaited =
            |one: &Waiter| self.clients.is_beyond_patience(one.arrival.client, now - one.arrived_at, patience_secs);
        let Waiter { id, arrival, arrived_at, .. } = self.queue.pop_next(has_outwaited)?;
        Some((id, Some(self.issue_ticket(arrival, arrived_at, now))))
    }

    /// Removes a waiting request whose caller has given up.
    pub fn leave(&mut self, id: WaiterId, now: f64) {
        let Some(Waiter { arrival, arrived_at, .. }) = self.queue.remove(id) else { return };
        self.record_shed(now);
        if !self.detector.is_hasty(arrival.kind, now - arrived_at) {
            self.record_give_up(&arrival, now - arrived_at, now);
        }
    }

    /// Records the end of an admitted request.
    pub fn finish(&mut self, ticket: &AdmissionTicket, ending: Ending, now: f64) {
        let AdmissionTicket { arrival, arrived_at, admitted_at, .. } = ticket;
        let occupied_secs = now - admitted_at;
        let answer = (ending == Ending::Answered).then(|| self.detector.timeliness(ticket, now));

        // Even a collapsed instance answers a client that waits for long enough.
        let has_outwaited_queue = answer == Some(Timeliness::Late) && self.passes_speculative_limit(arrival);
        if answer.is_some() && !has_outwaited_queue {
            self.detector.end_silence(now);
        }

        let is_evidence = self.detector.record(ticket, ending, self.limit.is_none(), now);
        if self.limit.is_none() && !self.detector.has_incident() {
            return self.forget_clients(now);
        }

        match answer {
            Some(timeliness) if is_evidence => self.record_answer(ticket, timeliness, now),
            None if is_evidence => self.record_give_up(arrival, now - arrived_at, now),
            Some(_) | None => {}
        }

        let slot = self.slots.release(ticket.id);
        match &mut self.limit {
            Some(ActiveLimit::Adaptive(limit)) if has_outwaited_queue && limit.is_silent(now) => {}
            Some(ActiveLimit::Adaptive(limit)) => {
                if ending == Ending::Abandoned && is_evidence {
                    limit.include_kind(arrival.kind);
                }
                if let Some(slot) = &slot {
                    limit.record_ending(slot, ending, occupied_secs, now);
                } else if answer == Some(Timeliness::Overtaken) && is_evidence && limit.includes_kind(arrival.kind) {
                    limit.record_overtaken_answer(now);
                }
            }
            Some(ActiveLimit::Fixed(limit)) => limit.record_ending(ending, occupied_secs, now),
            None => {
                let collapse = self.detector.find_collapse(now).filter(|_| Mechanism::OverloadLimit.is_on());
                self.limit = collapse.map(|found| ActiveLimit::Adaptive(Box::new(AdaptiveLimit::new(&found, now))));
            }
        }

        // The instance has probably not noticed that the caller has gone.
        let is_held = slot.is_some() && ending == Ending::Abandoned && Heuristic::SlotHold.is_on();
        if let Some(limit) = self.limit.as_ref().filter(|_| is_held) {
            self.slots.hold_until(admitted_at + limit.latency_secs());
        }
    }

    /// Forgets the clients at rest. In a relapse, a patient one would be refused until it has shown its patience again.
    fn forget_clients(&mut self, now: f64) {
        if self.detector.expects_relapse(now) {
            self.clients.keep_patient();
        } else {
            self.clients.clear();
        }
    }

    /// Frees the slots that have expired, and ends an adaptive limit that is useless or no longer needed.
    fn advance(&mut self, now: f64) {
        let Some(limit) = &mut self.limit else { return };
        self.slots.end_holds(now);

        let ActiveLimit::Adaptive(limit) = limit else { return };
        while Heuristic::SlotExpiry.is_on()
            && let Some(slot) = self.slots.expire_older_than(now - limit.slot_secs_max())
        {
            limit.record_expiry(&slot, now);
        }
        if let Some(conclusion) = limit.conclusion(now) {
            self.detector.resume(conclusion, now);
            self.limit = None;
            self.slots = Slots::default();
            self.queue.release_canary();
        }
    }

    fn has_room(&self, now: f64) -> bool {
        let is_paced = matches!(&self.limit, Some(ActiveLimit::Adaptive(limit)) if !limit.admits(now));
        !is_paced && self.requests_max().is_none_or(|requests_max| self.slots.count() < requests_max)
    }

    fn patience_secs(&self) -> f64 {
        self.limit.as_ref().map(ActiveLimit::patience_secs).or_else(|| self.detector.patience_secs()).unwrap_or(0.0)
    }

    /// Whether requests of this kind take slots. An adaptive limit ignores a kind whose callers never give up, and a
    /// kind that they give up even without an overload, such as long polls.
    fn limits_kind(&self, kind: u8) -> bool {
        match &self.limit {
            Some(ActiveLimit::Adaptive(limit)) => limit.includes_kind(kind) && !self.detector.is_chronic(kind),
            Some(ActiveLimit::Fixed(_)) => true,
            None => false,
        }
    }

    /// Whether a request passes the limit. A limit that one client has caused does not apply to the regular calls of
    /// others, and a speculative one not to clients that take late answers.
    fn is_exempt(&self, arrival: &Arrival, now: f64) -> bool {
        let is_bystander = || {
            matches!(self.limit, Some(ActiveLimit::Adaptive(_)))
                && arrival.criticality == Criticality::Regular
                && self.clients.is_bystander(arrival.client)
        };
        let is_spared = || self.is_speculative(now) && self.passes_speculative_limit(arrival);
        !self.limits_kind(arrival.kind) || is_bystander() || is_spared()
    }

    fn is_speculative(&self, now: f64) -> bool {
        matches!(&self.limit, Some(ActiveLimit::Adaptive(limit)) if limit.is_speculative(now))
    }

    /// Whether a request's client takes late answers, which a limit could only delay. The client of a request that was
    /// refused elsewhere may give up without being recorded.
    fn passes_speculative_limit(&self, arrival: &Arrival) -> bool {
        !arrival.was_refused && self.clients.takes_late_answers(arrival.client) && Heuristic::SpeculativePass.is_on()
    }

    /// Whether the instance is to be spared a request like this, even if it fails.
    fn sheds(&self, arrival: &Arrival, now: f64) -> bool {
        let Some(limit) = &self.limit else { return false };
        match limit.shedding(now) {
            _ if arrival.criticality == Criticality::Mirror => true,
            Shedding::Never => false,
            Shedding::Impatient => !self.clients.is_patient(arrival.client, limit.patience_secs(), now),
            Shedding::Always => true,
        }
    }

    fn issue_ticket(&mut self, arrival: Arrival, arrived_at: f64, now: f64) -> AdmissionTicket {
        self.last_id += 1;
        let id = self.last_id;

        if self.limits_kind(arrival.kind) {
            let round = match &mut self.limit {
                Some(ActiveLimit::Adaptive(limit)) => {
                    limit.record_admission(self.slots.count(), arrival.criticality, now)
                }
                Some(ActiveLimit::Fixed(limit)) => {
                    limit.record_admission(now);
                    None
                }
                None => None,
            };
            self.slots.occupy(id, round, now);
        }
        AdmissionTicket { id, arrival, arrived_at, admitted_at: now, at_admission: self.detector.begin(&arrival, now) }
    }

    fn new_waiter(&mut self, arrival: Arrival, now: f64) -> Waiter {
        self.last_id += 1;
        let patience_secs = self.clients.patience_secs(arrival.client).unwrap_or_else(|| self.patience_secs());
        let waits_less = arrival.was_refused && Heuristic::ShorterSecondWait.is_on();
        let wait_share = arrival.criticality.wait_share() / if waits_less { 2.0 } else { 1.0 };
        Waiter { id: WaiterId(self.last_id), arrival, arrived_at: now, due_at: now + wait_share * patience_secs }
    }

    /// Returns the least time that a new request would wait.
    fn expected_wait_secs(&self, criticality: Criticality) -> f64 {
        let Some(limit) = &self.limit else { return 0.0 };
        self.queue.count_ahead(criticality) as f64 * limit.latency_secs() / f64::from(limit.requests_max())
    }

    /// Keeps a request that would be refused, if a canary is due, and returns whether it did. A canary waits until its
    /// caller gives up. That costs the instance no work, and is the only way to learn that callers have become patient.
    fn try_keep_as_canary(&mut self, waiter: Waiter, now: f64) -> bool {
        let Some(ActiveLimit::Adaptive(limit)) = &mut self.limit else { return false };
        let is_fit = waiter.arrival.criticality != Criticality::Mirror && self.queue.canary().is_none();
        let is_kept = is_fit && limit.take_canary_turn(now);
        if is_kept {
            self.queue.set_canary(waiter);
        }
        is_kept
    }

    fn release_canary_if_patient(&mut self, now: f64) {
        let Some(Waiter { arrival, arrived_at, .. }) = self.queue.canary() else { return };
        if self.clients.is_beyond_patience(arrival.client, now - arrived_at, self.patience_secs()) {
            self.queue.release_canary();
            self.clients.presume_patience();
        }
    }

    fn record_shed(&mut self, now: f64) {
        if let Some(ActiveLimit::Adaptive(limit)) = &mut self.limit {
            limit.record_shed(now);
        }
    }

    fn record_give_up(&mut self, arrival: &Arrival, waited_secs: f64, now: f64) {
        // A mirror's timeout is the proxy's own, and a refused request has waited elsewhere too.
        let shows_patience = arrival.criticality != Criticality::Mirror && !arrival.was_refused;
        match &mut self.limit {
            Some(ActiveLimit::Fixed(_)) => return,
            Some(ActiveLimit::Adaptive(limit)) if shows_patience => limit.record_patience(waited_secs),
            Some(ActiveLimit::Adaptive(_)) | None => {}
        }
        if shows_patience {
            self.clients.record_give_up(arrival.client, waited_secs, now);
        }
    }

    fn record_answer(&mut self, ticket: &AdmissionTicket, timeliness: Timeliness, now: f64) {
        let arrival = &ticket.arrival;
        if timeliness != Timeliness::Timely && arrival.criticality != Criticality::Mirror {
            self.clients.record_late_answer(arrival.client);
        }
        self.record_wait(arrival, now - ticket.arrived_at, now);
    }

    /// Records that a caller was still there after `waited_secs`.
    fn record_wait(&mut self, arrival: &Arrival, waited_secs: f64, now: f64) {
        let is_known = !matches!(self.limit, Some(ActiveLimit::Fixed(_))) && arrival.criticality != Criticality::Mirror;
        if is_known && self.clients.is_beyond_patience(arrival.client, waited_secs, self.patience_secs()) {
            self.clients.record_long_wait(arrival.client, now);
        }
    }
}

#[cfg(test)]
mod tests;
