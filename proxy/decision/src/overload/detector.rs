//! Watches an instance without a limit for a collapse: callers give up on nearly all requests.
//!
//! Such waste has two causes. A limit cures a queue, but takes the remaining good answers from an instance that has
//! only become slow. So there are two findings, and a limit is tried only after one of them:
//!
//! - A queue explains the waste. The first callers that gave up had found so many requests ahead of them that they had
//!   to (Little's law), and those requests were answered meanwhile. Or they waited behind a line of slow answers.
//! - No request is answered, for longer than chance explains. A trial then has nothing to lose. Late answers to a
//!   patient client do not count: a queue of any length brings them, and that client passes the trial's limit.

use std::ops::Range;

use super::incident::{Incident, QueueEvidence, Waste};
use super::line::{AnswerLine, LineShape};
use super::{AdmissionTicket, Arrival, Criticality, Ending};
use crate::switches::Heuristic;

/// The throughput is measured over at least this time and this many answers.
const THROUGHPUT_SECS_MIN: f64 = 2.0;
const THROUGHPUT_ANSWERS_MIN: u64 = 16;
/// A kind's usual latency falls by this part of the difference to a faster answer, and rises by this ratio after a
/// slower one. It is a low quantile that a growing queue does not drag along.
const USUAL_FALL: f32 = 0.125;
const USUAL_RISE: f32 = 1.002;
/// After this many answers, the usual latency takes one sample per interval, so that it moves alike at all rates.
const USUAL_FIRST_SAMPLES: u8 = 16;
const USUAL_SAMPLE_INTERVAL_SECS: f64 = 1.0;
/// A caller that gives up before this multiple of the usual latency would lose even at an idle instance.
const HASTY_RATIO: f64 = 1.5;
/// The weight of one request in a kind's share of overtaken requests. The kind becomes chronic above the first share,
/// and stays so above the second.
const OVERTAKEN_WEIGHT: f32 = 0.25;
const CHRONIC_SHARES: [f32; 2] = [0.5, 0.1];
/// Until a kind has had this many answers in a row, each of its abandoned requests counts as overtaken.
const DEPENDABLE_ANSWERS: u8 = 4;
/// A queue explains waste only at an instance that was well before: it has given this many answers, with fewer than
/// this many abandoned requests between two.
const WELL_ANSWERS_MIN: u64 = 8;
const WELL_GAP_MAX: f64 = 1.0;
/// A request that waits in a queue has found at least this multiple of the usual number of requests ahead of it, plus
/// this margin. They take its whole patience, unless the instance has become more than so many times slower.
const CROWD_RATIO: f64 = 2.5;
const CROWD_MARGIN: f64 = 3.0;
const SLOWDOWN_RATIO_MAX: f64 = 5.0;
/// A failover makes a queue likely for this many times the patience.
const NEW_FAILOVER_PATIENCES: f64 = 10.0;
/// A failover call begins a new failover if there was none for this long.
const FAILOVER_PAUSE_SECS: f64 = 60.0;
/// The weight of one request in the share of wasted ones, and the share up to which an incident counts as sudden.
const WASTED_WEIGHT: f32 = 1.0 / 64.0;
const SUDDEN_WASTED_SHARE_MAX: f32 = 0.05;
/// An instance is silent after this many times the patience without an answer, and after this many abandoned requests
/// plus a multiple of their usual number between two answers. By chance, that happens once in a million answers.
const SILENCE_PATIENCES: f64 = 2.0;
const SILENCE_ABANDONED_MIN: f64 = 30.0;
const SILENCE_GAP_RATIO: f64 = 14.0;
const GAP_WEIGHT: f64 = 0.25;
/// For this long after an overload, a queue needs no streak: a load near the capacity collapses again and again.
const RELAPSE_SECS: f64 = 120.0;
/// This many abandoned requests in a row, within this many times the patience after a limit has ended, are a queue too:
/// the requests that the limit had held back have filled it again.
const REFILL_ABANDONED_MIN: u32 = 8;
const REFILL_PATIENCES: f64 = 3.0;

/// The state of the instance when a request was admitted.
#[derive(Clone, Copy, Debug)]
pub(super) struct Snapshot {
    /// The number of requests ahead. `None` if the request's kind was chronic, so that it is not counted itself.
    ahead: Option<u32>,
    answers: u64,
    throughput: Option<f32>,
}

/// The finding that a limit should be tried.
#[derive(Debug)]
pub(super) struct Collapse {
    pub(super) patience_secs: f64,
    /// The number of requests that the instance has answered within the patience, before the collapse.
    pub(super) answers_per_patience: f64,
    /// One bit for each kind of request that was abandoned.
    pub(super) kinds: u64,
    /// The usual latency of the slowest of these kinds.
    pub(super) usual_secs: f64,
    /// The work in the instance's queue, as a multiple of the patience. `None` if the instance is only silent.
    pub(super) backlog: Option<f64>,
    /// Whether a queue explains the waste, as opposed to being assumed.
    pub(super) is_explained: bool,
}

/// The time of an answer, compared with the patience of the callers that give up.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Timeliness {
    Timely,
    /// It is late, in the order of a queue.
    Late,
    /// A request that came a whole patience later was answered first, so no queue has delayed this one.
    Overtaken,
}

/// The reason why a limit has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Conclusion {
    /// Fewer requests at once brought no more good answers.
    Useless,
    /// The overload seems to be over.
    Relieved,
}

#[derive(Debug, Default)]
struct KindRecord {
    kind: u8,
    samples: u8,
    /// The number of answers in a row, which stays once it has reached [`DEPENDABLE_ANSWERS`].
    answers_in_a_row: u8,
    usual_secs: f32,
    sampled_at: f64,
    /// The share of recent requests that were abandoned while later ones were answered.
    overtaken_share: f32,
}

impl KindRecord {
    fn record_latency(&mut self, latency_secs: f64, now: f64) {
        if self.samples == USUAL_FIRST_SAMPLES && now < self.sampled_at + USUAL_SAMPLE_INTERVAL_SECS {
            return;
        }

        let latency_secs = latency_secs as f32;
        self.usual_secs = match self.samples {
            0 => latency_secs,
            _ if latency_secs < self.usual_secs => self.usual_secs + USUAL_FALL * (latency_secs - self.usual_secs),
            _ => self.usual_secs * USUAL_RISE,
        };
        self.samples = (self.samples + 1).min(USUAL_FIRST_SAMPLES);
        self.sampled_at = now;
    }
}

#[derive(Debug, Default)]
pub(super) struct CollapseDetector {
    /// The number of requests at the instance whose callers still wait, except those of chronic kinds.
    in_flight: u32,
    answers: u64,
    /// The time of the last answer that has [ended a silence](Self::end_silence).
    silent_since: f64,
    /// The latest admission of a request that was answered.
    newest_answered_admission: f64,
    /// The answers to all kinds that are not chronic.
    line: AnswerLine,
    /// The times of the first and the last call of the latest failover.
    failover: Option<Range<f64>>,
    /// The answers per second, with the start of the next measurement and the value of `answers` then.
    throughput: Option<f32>,
    measured_from: (f64, u64),
    /// The number of requests that were abandoned since `silent_since`, and its average at the end of a silence.
    gap: u32,
    usual_gap: f64,
    /// The share of the recent requests that were abandoned.
    wasted_share: f32,
    kinds: Vec<KindRecord>,
    /// One bit for each kind whose requests are abandoned even if there is no queue, such as long polls.
    chronic_kinds: u64,
    incident: Option<Box<Incident>>,
    /// The end of the last limit, unless it was useless.
    relieved_at: Option<f64>,
}

impl CollapseDetector {
    pub(super) fn is_chronic(&self, kind: u8) -> bool {
        self.chronic_kinds & kind_bit(kind) != 0 && Heuristic::ChronicKinds.is_on()
    }

    /// Whether a caller that gives up after `waited_secs` proves nothing, because such requests are not that fast.
    pub(super) fn is_hasty(&self, kind: u8, waited_secs: f64) -> bool {
        let ratio = if Heuristic::HastyCallers.is_on() { HASTY_RATIO } else { 0.0 };
        self.usual_secs(kind).is_none_or(|usual_secs| waited_secs < ratio * usual_secs)
    }

    fn usual_secs(&self, kind: u8) -> Option<f64> {
        let answered = self.kinds.iter().find(|record| record.kind == kind && record.samples > 0)?;
        Some(answered.usual_secs.into())
    }

    pub(super) fn has_incident(&self) -> bool {
        self.incident.is_some()
    }

    pub(super) fn patience_secs(&self) -> Option<f64> {
        self.incident.as_ref().map(|incident| incident.patience_secs).filter(|secs| *secs > 0.0)
    }

    /// Whether an overload has ended so recently that it may well return.
    pub(super) fn expects_relapse(&self, now: f64) -> bool {
        self.was_relieved_within(RELAPSE_SECS, now) && Heuristic::Relapse.is_on()
    }

    fn was_relieved_within(&self, secs: f64, now: f64) -> bool {
        self.relieved_at.is_some_and(|at| now < at + secs)
    }

    /// Classifies the answer to a request. Without an incident, no caller's patience is known and none is late.
    pub(super) fn timeliness(&self, ticket: &AdmissionTicket, now: f64) -> Timeliness {
        match self.patience_secs().map(|patience_secs| ticket.admitted_at + patience_secs) {
            Some(due_at) if self.newest_answered_admission > due_at => Timeliness::Overtaken,
            Some(due_at) if now > due_at => Timeliness::Late,
            _ => Timeliness::Timely,
        }
    }

    /// Counts an admitted request.
    pub(super) fn begin(&mut self, arrival: &Arrival, now: f64) -> Snapshot {
        if arrival.criticality == Criticality::Failover {
            let ongoing = self.failover.as_ref().filter(|calls| now < calls.end + FAILOVER_PAUSE_SECS);
            self.failover = Some(ongoing.map_or(now, |calls| calls.start)..now);
        }

        let ahead = (!self.is_chronic(arrival.kind)).then_some(self.in_flight);
        self.in_flight += u32::from(ahead.is_some());
        Snapshot { ahead, answers: self.answers, throughput: self.throughput }
    }

    /// Records the end of a request. Returns whether it says anything about its caller's patience.
    pub(super) fn record(&mut self, ticket: &AdmissionTicket, ending: Ending, is_resting: bool, now: f64) -> bool {
        self.in_flight -= u32::from(ticket.at_admission.ahead.is_some());
        let kind = ticket.arrival.kind;
        match ending {
            Ending::Answered => {
                self.record_answer(kind, ticket.admitted_at, is_resting, now);
                !self.is_chronic(kind)
            }
            Ending::Abandoned => {
                self.record_overtaking(ticket);
                let is_waste = !self.is_chronic(kind) && !self.is_hasty(kind, now - ticket.arrived_at);
                // A request that an ended limit had held back had little time left.
                let had_its_time = now - ticket.admitted_at > ticket.admitted_at - ticket.arrived_at;
                if is_waste && is_resting && had_its_time {
                    self.record_waste(ticket, now);
                }
                is_waste
            }
            Ending::Inconclusive => false,
        }
    }

    fn kind_record(&mut self, kind: u8) -> &mut KindRecord {
        let position = self.kinds.iter().position(|record| record.kind == kind).unwrap_or_else(|| {
            self.kinds.push(KindRecord { kind, ..KindRecord::default() });
            self.kinds.len() - 1
        });
        &mut self.kinds[position]
    }

    fn record_answer(&mut self, kind: u8, admitted_at: f64, is_resting: bool, now: f64) {
        let latency_secs = now - admitted_at;
        let record = self.kind_record(kind);
        if is_resting || record.samples == 0 {
            record.record_latency(latency_secs, now);
        }
        record.answers_in_a_row = (record.answers_in_a_row + 1).min(DEPENDABLE_ANSWERS);
        let usual_secs = f64::from(record.usual_secs);
        if record.overtaken_share > 0.0 {
            self.update_overtaken_share(kind, 0.0);
        }

        self.answers += 1;
        self.newest_answered_admission = self.newest_answered_admission.max(admitted_at);
        if !self.is_chronic(kind) {
            self.line.record_answer(admitted_at, usual_secs, now);
        }
        if is_resting {
            self.measure_throughput(now);
        }
        if self.wasted_share > f32::EPSILON {
            self.wasted_share *= 1.0 - WASTED_WEIGHT;
        }

        if let Some(incident) = &mut self.incident {
            incident.record_answer(kind, latency_secs);
        }
        self.end_incident_if_over(now);
    }

    /// Records an answer that a trial could have lost.
    pub(super) fn end_silence(&mut self, now: f64) {
        self.silent_since = now;
        if self.gap > 0 || self.usual_gap > 1.0 / SILENCE_GAP_RATIO {
            self.usual_gap += GAP_WEIGHT * (f64::from(std::mem::take(&mut self.gap)) - self.usual_gap);
        }
    }

    fn measure_throughput(&mut self, now: f64) {
        let (began_at, answers_before) = self.measured_from;
        let answers = self.answers - answers_before;
        if answers >= THROUGHPUT_ANSWERS_MIN && now >= began_at + THROUGHPUT_SECS_MIN {
            self.throughput = Some((answers as f64 / (now - began_at)) as f32);
            self.measured_from = (now, self.answers);
        }
    }

    /// Records whether an abandoned request was overtaken. In a queue, only the requests ahead of it are answered
    /// while it waits.
    fn record_overtaking(&mut self, ticket: &AdmissionTicket) {
        let ahead = ticket.at_admission.ahead.unwrap_or(0);
        let is_overtaken = self.answers - ticket.at_admission.answers > 2 * u64::from(ahead) + 2;

        let record = self.kind_record(ticket.arrival.kind);
        let is_dependable = record.answers_in_a_row == DEPENDABLE_ANSWERS;
        if !is_dependable {
            record.answers_in_a_row = 0;
        }
        if is_overtaken || !is_dependable {
            self.update_overtaken_share(ticket.arrival.kind, 1.0);
        }
    }

    fn update_overtaken_share(&mut self, kind: u8, sample: f32) {
        let share_min = CHRONIC_SHARES[usize::from(self.is_chronic(kind))];
        let share = &mut self.kind_record(kind).overtaken_share;
        *share += OVERTAKEN_WEIGHT * (sample - *share);
        if *share < f32::EPSILON {
            *share = 0.0;
        }

        if *share > share_min {
            self.chronic_kinds |= kind_bit(kind);
        } else {
            self.chronic_kinds &= !kind_bit(kind);
        }
    }

    fn record_waste(&mut self, ticket: &AdmissionTicket, now: f64) {
        let Snapshot { answers, throughput, .. } = ticket.at_admission;
        let waited_secs = now - ticket.arrived_at;
        let answered = (self.answers - answers) as f64;
        let answerable = throughput.map_or(answered, |rate| f64::from(rate) * waited_secs);
        let waste = Waste { kind: ticket.arrival.kind, waited_secs, answered, answerable };
        let evidence = self.queue_evidence(ticket, &waste, now);

        self.end_incident_if_over(now);
        let is_sudden = self.wasted_share <= SUDDEN_WASTED_SHARE_MAX;
        let incident = self.incident.get_or_insert_with(|| Box::new(Incident::new(is_sudden, now)));
        incident.record_waste(&waste, evidence, now);

        self.gap = self.gap.saturating_add(1);
        self.wasted_share += WASTED_WEIGHT * (1.0 - self.wasted_share);
    }

    fn queue_evidence(&self, ticket: &AdmissionTicket, waste: &Waste, now: f64) -> QueueEvidence {
        if self.usual_gap >= WELL_GAP_MAX {
            return QueueEvidence::Absent;
        }

        let is_new = |calls: &Range<f64>| now < calls.start + NEW_FAILOVER_PATIENCES * waste.waited_secs;
        let is_new_failover = ticket.arrival.criticality == Criticality::Failover
            && self.failover.as_ref().is_some_and(is_new)
            && Heuristic::FailoverEvidence.is_on();
        let line = self.line.shape_ahead_of(ticket, now).filter(|_| Heuristic::LineEvidence.is_on());
        match (line, is_new_failover) {
            (Some(LineShape::Growing), true) => QueueEvidence::Strong,
            (Some(LineShape::Growing), false) | (Some(LineShape::Short), true) => QueueEvidence::Present,
            _ if self.was_in_crowd(ticket, waste, now) => QueueEvidence::Present,
            _ => QueueEvidence::Absent,
        }
    }

    /// Whether an abandoned request had found enough others ahead of it to explain its wait, and has moved up.
    fn was_in_crowd(&self, ticket: &AdmissionTicket, waste: &Waste, now: f64) -> bool {
        let Waste { kind, waited_secs, answered, answerable } = *waste;
        let ahead = f64::from(ticket.at_admission.ahead.unwrap_or(0));
        let usual_ahead = answerable / waited_secs * self.usual_secs(kind).unwrap_or(0.0);

        let had_to_wait = ahead >= (answered / 2.0).max(answerable / SLOWDOWN_RATIO_MAX)
            && ahead >= CROWD_RATIO * usual_ahead + CROWD_MARGIN;
        let has_moved_up = answered >= ahead / 2.0 && now - self.silent_since < waited_secs / 2.0;
        self.answers >= WELL_ANSWERS_MIN && had_to_wait && has_moved_up && Heuristic::CrowdEvidence.is_on()
    }

    fn end_incident_if_over(&mut self, now: f64) {
        let has_answers = self.gap == 0;
        self.incident.take_if(|incident| incident.has_subsided() || (has_answers && incident.is_stale(now)));
    }

    /// Returns a collapse, if the results so far show one.
    pub(super) fn find_collapse(&self, now: f64) -> Option<Collapse> {
        let incident = self.incident.as_ref()?;
        let Incident { patience_secs, answered_per_patience, answerable_per_patience, kinds, .. } = **incident;
        let silent_patiences = (now - self.silent_since) / patience_secs;

        let has_queue = incident.is_explained_by_queue(now) && (incident.is_collapse(now) || self.expects_relapse(now));
        let is_refilled = self.gap >= REFILL_ABANDONED_MIN
            && self.was_relieved_within(REFILL_PATIENCES * patience_secs, now)
            && Heuristic::Refill.is_on();
        let is_silent = f64::from(self.gap) >= SILENCE_ABANDONED_MIN + SILENCE_GAP_RATIO * self.usual_gap
            && silent_patiences >= SILENCE_PATIENCES
            && Heuristic::SilenceTrial.is_on();

        let usual = self.kinds.iter().filter(|record| kinds & kind_bit(record.kind) != 0);
        let usual_secs = usual.map(|record| f64::from(record.usual_secs)).fold(0.0, f64::max);
        if !has_queue && !is_refilled {
            let answers_per_patience = answerable_per_patience;
            return is_silent.then_some(Collapse {
                patience_secs,
                answers_per_patience,
                usual_secs,
                kinds,
                backlog: None,
                is_explained: false,
            });
        }

        // The answers of a refilled queue go to callers that have left, and are not seen.
        let assumed = if has_queue { 1.0 } else { (answerable_per_patience / 2.0).max(1.0) };
        let answers_per_patience = answered_per_patience.max(assumed);
        let requests = f64::from(self.in_flight) + f64::from(self.gap);
        let backlog = (requests / answers_per_patience - silent_patiences).max(0.0);
        Some(Collapse {
            patience_secs,
            answers_per_patience,
            usual_secs,
            kinds,
            backlog: Some(backlog),
            is_explained: has_queue,
        })
    }

    /// Begins to watch again after a limit has ended.
    pub(super) fn resume(&mut self, conclusion: Conclusion, now: f64) {
        self.gap = 0;
        self.measured_from = (now, self.answers);
        self.relieved_at = None;
        if conclusion == Conclusion::Relieved {
            self.relieved_at = Some(now);
            self.usual_gap = 0.0;
        }

        // After a useless trial the incident goes on, and only silence starts another one.
        self.incident = self.incident.take().filter(|_| conclusion == Conclusion::Useless);
        if let Some(incident) = &mut self.incident {
            incident.continue_unexplained(now);
        }
    }
}

pub(super) fn kind_bit(kind: u8) -> u64 {
    1 << (kind % 64)
}
