//! A time in which callers often give up, and the evidence that a queue has made it a collapse.

use super::detector::kind_bit;
use crate::switches::Heuristic;

/// An incident's score rises by 1 for each abandoned request, up to the maximum, and falls by this for each timely
/// answer. The incident ends at 0, so it lasts while more than a fifth of the work is wasted.
const SCORE_PER_ANSWER: f64 = 0.25;
const SCORE_MAX: f64 = 16.0;
/// An incident is stale when no caller has given up for this many times the patience.
const STALE_PATIENCES: f64 = 4.0;
/// The number of abandoned requests over which the patience is averaged.
const PATIENCE_SAMPLES: u32 = 16;
/// The number of an incident's first abandoned requests that show its cause, and how many a queue must explain.
const ONSET_REQUESTS: u32 = 4;
const ONSET_EXPLAINED_MIN: u32 = 3;
/// With strong evidence, this many of them are an onset and a collapse. A gateway may see no more: the sidecars of the
/// instance's own callers soon limit their calls, and so make way for its failover.
const ONSET_PROVEN_MIN: u32 = 2;
/// A growing queue leads to a collapse within this many times the patience, or this many abandoned requests. Waste that
/// stays partial for longer has another cause.
const YOUNG_PATIENCES: f64 = 3.0;
const YOUNG_ABANDONED: u32 = 48;
/// A streak grows by 1 for each abandoned request, and shrinks by this for each timely answer.
const STREAK_PER_ANSWER: u32 = 10;
/// A streak is a collapse from this length on, once it has lasted for this part of the patience. Every request that is
/// admitted meanwhile is wasted, so a shorter one suffices where chance cannot explain it: among the first abandoned
/// requests, at an instance that had hardly any before.
const STREAK_MIN: u32 = 16;
const STREAK_PATIENCES: f64 = 0.125;
const SUDDEN_STREAK_MIN: u32 = 5;
const SUDDEN_ABANDONED_MAX: u32 = 12;
/// A streak counts only if it has at most this many late answers for each abandoned request. Their callers are patient.
const LATE_ANSWERS_MAX: u32 = 4;

/// A request whose caller has given up.
pub(super) struct Waste {
    pub(super) kind: u8,
    pub(super) waited_secs: f64,
    /// The number of answers during its wait, and the number that the earlier throughput promised.
    pub(super) answered: f64,
    pub(super) answerable: f64,
}

/// The evidence that a queue explains a [`Waste`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum QueueEvidence {
    Absent,
    Present,
    /// The answers show a queue, and a new failover is a cause for one.
    Strong,
}

/// The latest requests, if nearly none was answered in time.
#[derive(Debug, Default)]
struct Streak {
    length: u32,
    late_answers: u32,
    began_at: f64,
}

#[derive(Debug, Default)]
pub(super) struct Incident {
    pub(super) patience_secs: f64,
    /// The most answers during the wait of an abandoned request.
    pub(super) answered_per_patience: f64,
    /// The most that the throughput before the incident promised for such a wait.
    pub(super) answerable_per_patience: f64,
    /// One bit for each kind of request that was abandoned.
    pub(super) kinds: u64,
    began_at: f64,
    /// Whether the instance had hardly any waste before.
    is_sudden: bool,
    score: f64,
    abandoned: u32,
    last_abandoned_at: f64,
    /// The number of the first abandoned requests that a queue explains, and of those with strong evidence.
    explained: u32,
    proven: u32,
    streak: Streak,
}

impl Incident {
    pub(super) fn new(is_sudden: bool, now: f64) -> Self {
        Self { began_at: now, is_sudden, ..Self::default() }
    }

    pub(super) fn record_waste(&mut self, waste: &Waste, evidence: QueueEvidence, now: f64) {
        self.abandoned = self.abandoned.saturating_add(1);
        self.last_abandoned_at = now;
        self.score = (self.score + 1.0).min(SCORE_MAX);
        self.kinds |= kind_bit(waste.kind);
        self.patience_secs +=
            (waste.waited_secs - self.patience_secs) / f64::from(self.abandoned.min(PATIENCE_SAMPLES));

        self.answered_per_patience = self.answered_per_patience.max(waste.answered);
        if self.abandoned <= ONSET_REQUESTS {
            self.explained += u32::from(evidence != QueueEvidence::Absent);
            self.proven += u32::from(evidence == QueueEvidence::Strong);
            self.answerable_per_patience = self.answerable_per_patience.max(waste.answerable);
        }

        if self.streak.length == 0 {
            self.streak = Streak { began_at: now, ..Streak::default() };
        }
        self.streak.length = self.streak.length.saturating_add(1);
    }

    /// Records an answer. Kinds that nobody abandons may not share the queue, and say nothing.
    pub(super) fn record_answer(&mut self, kind: u8, latency_secs: f64) {
        if self.kinds & kind_bit(kind) == 0 {
            return;
        }
        if latency_secs > self.patience_secs {
            self.streak.late_answers = self.streak.late_answers.saturating_add(1);
        } else {
            self.streak.length = self.streak.length.saturating_sub(STREAK_PER_ANSWER);
            self.score -= SCORE_PER_ANSWER;
        }
    }

    pub(super) fn has_subsided(&self) -> bool {
        self.score <= 0.0
    }

    pub(super) fn is_stale(&self, now: f64) -> bool {
        now > self.last_abandoned_at + STALE_PATIENCES * self.patience_secs
    }

    /// Whether the incident began as a growing queue makes it.
    pub(super) fn is_explained_by_queue(&self, now: f64) -> bool {
        let is_young = self.abandoned <= YOUNG_ABANDONED || now < self.began_at + YOUNG_PATIENCES * self.patience_secs;
        let is_explained = self.abandoned >= ONSET_REQUESTS && self.explained >= ONSET_EXPLAINED_MIN;
        (is_young || !Heuristic::YoungIncident.is_on()) && (is_explained || self.is_proven_onset())
    }

    fn is_proven_onset(&self) -> bool {
        self.abandoned <= ONSET_REQUESTS && self.proven >= ONSET_PROVEN_MIN
    }

    /// Whether nearly no request is answered in time.
    pub(super) fn is_collapse(&self, now: f64) -> bool {
        let Streak { length, late_answers, began_at } = self.streak;
        let length_min = if self.is_proven_onset() {
            ONSET_PROVEN_MIN
        } else if self.is_sudden && self.abandoned <= SUDDEN_ABANDONED_MAX && Heuristic::SuddenStreak.is_on() {
            SUDDEN_STREAK_MIN
        } else {
            STREAK_MIN
        };
        length >= length_min
            && now >= began_at + STREAK_PATIENCES * self.patience_secs
            && (late_answers / LATE_ANSWERS_MAX <= length || !Heuristic::LateAnswerVeto.is_on())
    }

    /// Continues the incident after a limit has not helped. No queue explains it then.
    pub(super) fn continue_unexplained(&mut self, now: f64) {
        self.explained = 0;
        self.proven = 0;
        self.abandoned = self.abandoned.max(ONSET_REQUESTS);
        self.score = SCORE_MAX;
        self.last_abandoned_at = now;
    }
}
