//! The limit that follows a collapse: its trial, its size, and its end.
//!
//! | stage | finding | next |
//! | --- | --- | --- |
//! | draining | a request under the limit is answered when expected, so the instance's queue is gone | testing |
//! | draining | one is answered after a silence: the instance may have hung, and may take all of its load | the end |
//! | draining | answers overtake each other after a silence: the instance is slow, and has no queue | the end |
//! | testing | most requests are answered in time | limiting |
//! | testing | they are not | the end |
//! | limiting | most requests are wasted again | draining, with a lower limit |
//! | any | no request was shed for some seconds | the end |
//!
//! The limit aims at a latency of about a quarter of the callers' patience. That leaves time for a wait in the proxy,
//! and keeps a short queue at the instance, so that its workers are never idle. If the instance is slower than that
//! without any queue, steps up and down find the limit beyond which only the latency grows.

use super::detector::{Collapse, Conclusion, kind_bit};
use super::round::{Measurement, Round, RoundId};
use super::slots::Slot;
use super::{Criticality, Ending, Shedding};
use crate::switches::Heuristic;

/// The latency at which the limit aims, as a share of the patience. Several proxies may limit one instance. One that
/// passes only regular calls has the higher aim, so that the others make way for it.
const TARGET_SHARE_WITH_FAILOVER: f64 = 0.22;
const TARGET_SHARE_REGULAR: f64 = 0.3;
/// A latency of this multiple of the aim, or this share of wasted requests, calls for a lower limit.
const LATENCY_EXCESS_RATIO: f64 = 1.4;
const WASTED_SHARE_TOLERATED: f64 = 0.15;
/// The share of wasted requests above which a round has failed.
const WASTED_SHARE_MAX: f64 = 0.5;
/// The ratio of a step up or down, and the largest ratio by which a low latency raises the limit at once.
const STEP_RATIO: f64 = 1.4;
const GROWTH_RATIO_MAX: f64 = 4.0;
/// In a queue, the latency is proportional to the concurrency, and without one it is independent of it. Above this
/// quotient of their logarithmic changes, a step has shown a queue.
const QUEUE_ELASTICITY_MIN: f64 = 0.4;
/// Above this multiple of the usual latency a queue is likely, and this lower quotient shows it. If several proxies
/// fill the queue, the steps of one have less effect.
const LIKELY_QUEUE_RATIO: f64 = 3.0;
const LIKELY_QUEUE_ELASTICITY_MIN: f64 = 0.1;
/// The number of rounds for which a step that did not help is not repeated.
const STEP_PAUSE_ROUNDS: u32 = 8;
/// While the instance's queue drains, it gets this part of the requests that it can answer.
const DRAIN_SHARE: f64 = 0.25;
/// A queue is expected to drain within this many times the patience, plus this multiple of the time that its known
/// requests take. After that, the instance may hang.
const DRAIN_PATIENCES: f64 = 2.0;
const DRAIN_TIME_RATIO: f64 = 2.0;
/// No request is admitted until the queue should be down to this part of the patience, because it would be wasted.
const DRAINED_BACKLOG: f64 = 0.75;
/// The longest time for which a new limit refuses nothing, so that patient callers can show their patience. Callers
/// suspect a hang after 3 s without a response.
const GRACE_SECS_MAX: f64 = 1.0;
/// A request takes a slot for at most this many times the patience, so that requests that hang cannot block the rest.
const SLOT_PATIENCES_MAX: f64 = 1.25;
/// The limit stops refusing when it has shed no request for this many times the patience, and at least for this long.
const QUIET_PATIENCES: f64 = 2.0;
const QUIET_SECS_MIN: f64 = 4.0;
/// It ends then, if this many requests were admitted meanwhile and at most this share of them had to wait. Otherwise
/// the calm may be chance, and must last this many times as long: a relapse costs seconds without an answer.
const CALM_ADMITTED_MIN: u32 = 150;
const CALM_WAITED_SHARE_MAX: f64 = 0.2;
const DOUBTFUL_QUIET_RATIO: f64 = 4.0;
/// The interval between two canaries, in the same terms.
const CANARY_PATIENCES: f64 = 2.0;
const CANARY_SECS_MIN: f64 = 3.0;
/// The weight of one caller that gives up in the average patience.
const PATIENCE_WEIGHT: f64 = 1.0 / 16.0;

#[derive(Clone, Copy, Debug)]
enum Stage {
    Draining {
        /// The time at which the queue should be gone. Afterwards the instance counts as silent.
        drained_at: f64,
        /// Admissions are spread evenly, so that the end of a hang is noticed soon.
        next_admission_at: f64,
    },
    Testing,
    Limiting,
    Over(Conclusion),
}

/// The time since a request was last shed.
#[derive(Debug)]
struct Calm {
    began_at: f64,
    admitted: u32,
    waited: u32,
}

impl Calm {
    fn new(now: f64) -> Self {
        Self { began_at: now, admitted: 0, waited: 0 }
    }

    /// Returns the calm's length, as a multiple of the time after which refusals stop.
    fn quiet_times(&self, patience_secs: f64, now: f64) -> f64 {
        (now - self.began_at) / (QUIET_PATIENCES * patience_secs).max(QUIET_SECS_MIN)
    }

    fn shows_relief(&self, patience_secs: f64, now: f64) -> bool {
        let is_clear = self.admitted >= CALM_ADMITTED_MIN
            && f64::from(self.waited) <= CALM_WAITED_SHARE_MAX * f64::from(self.admitted);
        let is_doubtful = !is_clear && Heuristic::DoubtfulCalm.is_on();
        self.quiet_times(patience_secs, now) > if is_doubtful { DOUBTFUL_QUIET_RATIO } else { 1.0 }
    }
}

/// A change of the limit whose effect the next round shows.
#[derive(Clone, Copy, Debug)]
struct Step {
    limit_before: f64,
    before: Measurement,
}

#[derive(Debug)]
pub(super) struct AdaptiveLimit {
    limit: f64,
    stage: Stage,
    /// Whether a queue has explained the collapse, or the limit has passed its test.
    has_evidence: bool,
    patience_secs: f64,
    latency_secs: f64,
    /// The latency before the overload.
    usual_secs: f64,
    /// One bit for each kind of request that the limit applies to.
    kinds: u64,
    round: Round,
    step: Option<Step>,
    /// The number of rounds until a step up, or one down, may be tried again.
    step_up_pause: u32,
    step_down_pause: u32,
    grace_until: f64,
    calm: Calm,
    canary_at: f64,
}

impl AdaptiveLimit {
    pub(super) fn new(collapse: &Collapse, now: f64) -> Self {
        let Collapse { patience_secs, answers_per_patience, usual_secs, kinds, backlog, is_explained } = *collapse;
        let drain_patiences = backlog.map_or(0.0, |backlog| DRAIN_PATIENCES + DRAIN_TIME_RATIO * backlog);
        let pause_patiences = backlog.map_or(0.0, |backlog| (backlog - DRAINED_BACKLOG).clamp(0.0, DRAIN_PATIENCES));
        let drained_at = now + drain_patiences * patience_secs;
        let next_admission_at = now + pause_patiences * patience_secs;
        let grace_secs_max = if Heuristic::Grace.is_on() { GRACE_SECS_MAX } else { 0.0 };
        Self {
            limit: (DRAIN_SHARE * answers_per_patience).max(1.0),
            stage: Stage::Draining { drained_at, next_admission_at },
            has_evidence: is_explained,
            patience_secs,
            latency_secs: patience_secs,
            usual_secs,
            kinds,
            round: Round::default(),
            step: None,
            step_up_pause: 0,
            step_down_pause: 0,
            grace_until: now + (SLOT_PATIENCES_MAX * patience_secs).min(grace_secs_max),
            calm: Calm::new(now),
            canary_at: now,
        }
    }

    pub(super) fn requests_max(&self) -> u32 {
        self.limit.round() as u32
    }

    pub(super) fn patience_secs(&self) -> f64 {
        self.patience_secs
    }

    pub(super) fn latency_secs(&self) -> f64 {
        self.latency_secs
    }

    pub(super) fn slot_secs_max(&self) -> f64 {
        SLOT_PATIENCES_MAX * self.patience_secs
    }

    pub(super) fn shedding(&self, now: f64) -> Shedding {
        let sheds = match self.stage {
            Stage::Draining { drained_at, .. } => (self.grace_until..drained_at).contains(&now),
            Stage::Testing | Stage::Limiting => self.calm.quiet_times(self.patience_secs, now) <= 1.0,
            Stage::Over(_) => false,
        };
        if sheds { Shedding::Impatient } else { Shedding::Never }
    }

    /// Whether the instance may have no queue at all.
    pub(super) fn is_speculative(&self, now: f64) -> bool {
        !self.has_evidence || self.is_silent(now)
    }

    /// Whether the queue should be gone, and no request under the limit has been answered.
    pub(super) fn is_silent(&self, now: f64) -> bool {
        matches!(self.stage, Stage::Draining { drained_at, .. } if now >= drained_at)
    }

    /// Whether a free slot may be taken now.
    pub(super) fn admits(&self, now: f64) -> bool {
        let is_early = matches!(self.stage, Stage::Draining { next_admission_at, .. } if now < next_admission_at);
        !is_early || !Heuristic::DrainPacing.is_on()
    }

    pub(super) fn includes_kind(&self, kind: u8) -> bool {
        self.kinds & kind_bit(kind) != 0 || !Heuristic::AbandonedKindsOnly.is_on()
    }

    pub(super) fn include_kind(&mut self, kind: u8) {
        self.kinds |= kind_bit(kind);
    }

    /// Returns whether a canary is due, and if so begins the interval until the next one.
    pub(super) fn take_canary_turn(&mut self, now: f64) -> bool {
        let interval_secs = (CANARY_PATIENCES * self.patience_secs).max(CANARY_SECS_MIN);
        let is_due = now >= self.canary_at + interval_secs && Heuristic::Canary.is_on();
        if is_due {
            self.canary_at = now;
        }
        is_due
    }

    /// Records that a request has to wait.
    pub(super) fn record_queued(&mut self) {
        self.round.is_binding = true;
        self.calm.waited = self.calm.waited.saturating_add(1);
    }

    /// Records that a request was refused, or that its caller gave up in the queue.
    pub(super) fn record_shed(&mut self, now: f64) {
        self.calm = Calm::new(now);
    }

    pub(super) fn record_patience(&mut self, waited_secs: f64) {
        self.patience_secs += PATIENCE_WEIGHT * (waited_secs - self.patience_secs);
    }

    /// Records that a request takes a slot, and returns the round whose sample it joins.
    pub(super) fn record_admission(&mut self, ahead: u32, criticality: Criticality, now: f64) -> Option<RoundId> {
        if let Stage::Draining { next_admission_at, .. } = &mut self.stage {
            *next_admission_at = now + self.patience_secs / self.limit;
        }
        self.calm.admitted = self.calm.admitted.saturating_add(1);
        self.round.join(ahead, criticality)
    }

    /// Records the end of a request that had a slot.
    pub(super) fn record_ending(&mut self, slot: &Slot, ending: Ending, occupied_secs: f64, now: f64) {
        if let Stage::Draining { drained_at, .. } = self.stage {
            match ending {
                Ending::Answered if now < drained_at => self.begin_testing(),
                Ending::Answered => self.stage = Stage::Over(Conclusion::Relieved),
                Ending::Abandoned | Ending::Inconclusive => {}
            }
            return;
        }
        if slot.round != Some(self.round.id) {
            return;
        }

        match ending {
            Ending::Answered if occupied_secs <= self.patience_secs => self.round.record_timely(occupied_secs),
            Ending::Answered => self.round.record_wasted(occupied_secs),
            // A caller that leaves sooner was hasty, or had waited in the proxy for long.
            Ending::Abandoned if occupied_secs > self.patience_secs / 2.0 => self.round.record_wasted(occupied_secs),
            Ending::Abandoned => self.round.record_inconclusive(),
            Ending::Inconclusive => self.round.record_failed(),
        }
        self.end_round_if_over(now);
    }

    /// Records an answer that no queue has delayed, and that a caller has waited for.
    pub(super) fn record_overtaken_answer(&mut self, now: f64) {
        if self.is_silent(now) && Heuristic::OvertakenEnd.is_on() {
            self.stage = Stage::Over(Conclusion::Useless);
        }
    }

    /// Records that a request has lost its slot without having ended.
    pub(super) fn record_expiry(&mut self, slot: &Slot, now: f64) {
        self.record_ending(slot, Ending::Abandoned, self.slot_secs_max(), now);
    }

    /// Returns a conclusion if the limit is to end.
    pub(super) fn conclusion(&self, now: f64) -> Option<Conclusion> {
        match self.stage {
            Stage::Over(conclusion) => Some(conclusion),
            _ => self.calm.shows_relief(self.patience_secs, now).then_some(Conclusion::Relieved),
        }
    }

    fn begin_testing(&mut self) {
        self.stage = Stage::Testing;
        self.latency_secs = DRAIN_SHARE * self.patience_secs;
        self.round = self.round.next(self.requests_max());
    }

    fn end_round_if_over(&mut self, now: f64) {
        if !self.round.is_over() {
            return;
        }
        match self.round.measure() {
            // The limit may cause these errors, if requests hold its slots while their own calls come back here.
            _ if self.round.is_binding && self.round.only_fails() && Heuristic::GrowthOnErrors.is_on() => {
                self.limit *= STEP_RATIO;
                self.step = None;
            }
            Some(measured) if measured.wasted_share > WASTED_SHARE_MAX => return self.after_failed_round(now),
            Some(measured) => {
                self.stage = Stage::Limiting;
                self.has_evidence = true;
                self.latency_secs = measured.latency_secs;
                self.resize(measured);
            }
            None => {}
        }
        self.round = self.round.next(self.requests_max());
    }

    fn after_failed_round(&mut self, now: f64) {
        if matches!(self.stage, Stage::Testing) {
            self.stage = Stage::Over(Conclusion::Useless);
            return;
        }

        let drain_patiences = if self.round.has_answers() { DRAIN_PATIENCES + DRAIN_TIME_RATIO } else { 0.0 };
        self.stage = Stage::Draining { drained_at: now + drain_patiences * self.patience_secs, next_admission_at: now };
        self.limit = (DRAIN_SHARE * self.limit).max(1.0);
        self.latency_secs = self.patience_secs;
        self.step = None;
    }

    /// Chooses the next round's limit.
    fn resize(&mut self, measured: Measurement) {
        self.step_up_pause = self.step_up_pause.saturating_sub(1);
        self.step_down_pause = self.step_down_pause.saturating_sub(1);
        let step = self.step.take();
        if !self.round.is_binding {
            return;
        }

        let makes_way = self.round.has_failover && Heuristic::FailoverAim.is_on();
        let target_share = if makes_way { TARGET_SHARE_WITH_FAILOVER } else { TARGET_SHARE_REGULAR };
        let target_secs = target_share * self.patience_secs;
        if measured.latency_secs < target_secs && measured.wasted_share <= WASTED_SHARE_TOLERATED {
            // Half of the way, in logarithmic terms, because a round's mean is noisy. A much lower latency is not.
            let ratio = target_secs / measured.latency_secs.max(f64::MIN_POSITIVE);
            self.limit *= ratio.sqrt().max(ratio / 2.0).min(GROWTH_RATIO_MAX);
            return;
        }

        if let Some(step) = step
            && Heuristic::StepSearch.is_on()
            && self.take_back_if_useless(step, measured)
        {
            return;
        }

        let is_too_slow = measured.latency_secs > LATENCY_EXCESS_RATIO * target_secs
            || measured.wasted_share > WASTED_SHARE_TOLERATED;
        let limit_before = self.limit;
        if is_too_slow && self.step_down_pause == 0 {
            self.limit = (self.limit / STEP_RATIO).min(self.limit - 1.0).max(1.0);
        } else if self.step_up_pause == 0 {
            self.limit = (self.limit * STEP_RATIO).max(self.limit + 1.0);
        }
        self.step = (self.limit != limit_before).then_some(Step { limit_before, before: measured });
    }

    /// Takes back a step up that has lengthened a queue, or a step down that has shortened none. Returns whether it
    /// did.
    fn take_back_if_useless(&mut self, step: Step, measured: Measurement) -> bool {
        let concurrency_change = (measured.concurrency / step.before.concurrency).ln();
        let latency_change = (measured.latency_secs / step.before.latency_secs).ln();
        let is_queue_likely = measured.latency_secs > LIKELY_QUEUE_RATIO * self.usual_secs;
        let elasticity_min = if is_queue_likely { LIKELY_QUEUE_ELASTICITY_MIN } else { QUEUE_ELASTICITY_MIN };
        let has_queue = latency_change / concurrency_change > elasticity_min;

        let was_up = self.limit > step.limit_before;
        if has_queue {
            self.step_up_pause = STEP_PAUSE_ROUNDS;
        } else if !was_up {
            self.step_down_pause = STEP_PAUSE_ROUNDS;
        }

        let is_useless = was_up == has_queue;
        if is_useless {
            self.limit = step.limit_before;
        }
        is_useless
    }
}
