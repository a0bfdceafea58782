//! Decides whether an instance hangs, so that its standby may open.
//!
//! Callers give up on a deadlocked instance, on a busy one, and on long polls alike. Two findings tell them apart:
//!
//! - A busy instance completes calls, however late. Its own proxy sees that, because it keeps a few abandoned requests
//!   open as [witnesses](is_witness), and tells its callers in a [`ProgressReport`].
//! - A long poll waits by design. A read is no long poll if another instance answers it sooner. A write is never sent
//!   to a standby to find out: it is no long poll if such writes are usually answered.
//!
//! Only a successful write shows progress for writes, because a locked database still answers reads. Points in time are
//! durations since any fixed moment.

use std::time::Duration;

/// The number of abandoned calls without a success after which an instance is suspect.
const SUSPECT_AFTER_CALLS: u32 = 3;
/// The least time from a suspicion to the verdict. It outlasts a long garbage collection, or a dependency's failover.
const HANG_AFTER: Duration = Duration::from_secs(8);
/// That time on a partial report. The calls of other proxies may have filled the queue in which the witnesses wait.
const HANG_AFTER_PARTIAL_REPORT: Duration = Duration::from_secs(15);
/// That time for writes without a history. Servers usually end a long poll within a minute.
const HANG_AFTER_WITHOUT_HISTORY: Duration = Duration::from_secs(70);
/// The verdict also waits for this multiple of the latest late completions' latency. In a queue, the next witness needs
/// twice as long as the last one.
const LATENESS_RATIO: u32 = 4;
/// Each timely success takes this part off that latency.
const LATENESS_DECAY_DIVISOR: u32 = 8;
/// Abandoned calls that are further apart than this belong to separate incidents.
const INCIDENT_GAP: Duration = Duration::from_secs(60);
/// The first and the longest pause between two reads that probe a standby. It doubles, so that few long polls go there.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// A kind of write scores 1 for a success, and loses this much for each run of abandoned calls that a success ends.
const ABANDONED_PENALTY: i8 = 2;
/// The score from which a kind is usually answered. The first answer or two to a long poll may bring old events.
const USUAL_SCORE_MIN: i8 = 3;
/// The bound of a score in both directions, so that it follows a change within a few dozen calls.
const SCORE_MAX: i8 = 16;
/// The number of kinds of calls.
const KINDS: u8 = 64;

/// Whether the `number`th request in a row that an instance got in vain stays open, to see it complete. The gaps double,
/// so a few witnesses cover a queue of any length, and all other requests are cancelled.
#[must_use]
pub fn is_witness(number: u32) -> bool {
    number.is_multiple_of(SUSPECT_AFTER_CALLS) && (number / SUSPECT_AFTER_CALLS).is_power_of_two()
}

/// The properties of a call that is no health check.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct CallProfile {
    /// One of 64 classes of similar calls.
    pub kind: u8,
    /// Whether the call may change anything. A TCP connection may.
    pub is_write: bool,
}

impl CallProfile {
    fn index(self) -> usize {
        usize::from(self.kind % KINDS)
    }

    fn bit(self) -> u64 {
        1 << self.index()
    }

    /// Whether a success of this call shows progress for the `abandoned` one.
    #[must_use]
    pub fn vouches_for(self, abandoned: Self) -> bool {
        self.is_write || !abandoned.is_write
    }
}

/// The findings of the proxy in front of one or more instances.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ProgressReport {
    /// The time since the last successful call.
    pub since_call: Duration,
    /// The time since the last successful write.
    pub since_write: Duration,
    /// The latency of the calls that were lately completed after their callers had left.
    pub lateness: Duration,
    /// One bit for each kind of write that is usually answered.
    pub usual_kinds: u64,
    /// Whether calls may reach the instances past this proxy, as without a sidecar.
    pub is_partial: bool,
}

impl ProgressReport {
    /// The report of a proxy that has seen nothing, or that does not report.
    pub const EMPTY: Self = Self {
        since_call: Duration::MAX,
        since_write: Duration::MAX,
        lateness: Duration::ZERO,
        usual_kinds: 0,
        is_partial: true,
    };

    /// Returns the report for the instances of both, which make progress if one of them does.
    #[must_use]
    pub fn merge(self, other: Self) -> Self {
        Self {
            since_call: self.since_call.min(other.since_call),
            since_write: self.since_write.min(other.since_write),
            lateness: self.lateness.max(other.lateness),
            usual_kinds: self.usual_kinds | other.usual_kinds,
            is_partial: self.is_partial || other.is_partial,
        }
    }
}

/// The reads, or the writes, that were abandoned since the last success.
#[derive(Debug, Default)]
struct AbandonedRun {
    count: u32,
    /// One bit for each kind.
    kinds: u64,
    longest_wait: Duration,
    /// The time at which `count` reached [`SUSPECT_AFTER_CALLS`].
    suspected_at: Option<Duration>,
    last_abandoned_at: Duration,
    /// Whether the calls are known to be no long polls.
    expects_answer: bool,
    /// Whether the last report has shown no progress for too long.
    is_overdue: bool,
    is_hang: bool,
    next_probe_at: Duration,
    probe_pause: Duration,
}

impl AbandonedRun {
    fn is_recent(&self, now: Duration) -> bool {
        now <= self.last_abandoned_at + INCIDENT_GAP
    }
}

/// The calls to one instance that a proxy has seen: the instance's own proxy, or a caller's.
#[derive(Debug)]
pub struct ProgressRecord {
    last_call_at: Option<Duration>,
    last_write_at: Option<Duration>,
    lateness: Duration,
    /// The score of each kind of write. A negative one marks long polls.
    scores: [i8; KINDS as usize],
    /// One bit for each kind that has had the highest score. An instance may be slow before it deadlocks, and that must
    /// not turn its writes into long polls.
    proven_kinds: u64,
    reads: Option<AbandonedRun>,
    writes: Option<AbandonedRun>,
}

impl Default for ProgressRecord {
    fn default() -> Self {
        Self {
            last_call_at: None,
            last_write_at: None,
            lateness: Duration::ZERO,
            scores: [0; KINDS as usize],
            proven_kinds: 0,
            reads: None,
            writes: None,
        }
    }
}

impl ProgressRecord {
    /// Records a success for which the caller has waited.
    pub fn record_success(&mut self, call: CallProfile, now: Duration) {
        self.lateness -= self.lateness / LATENESS_DECAY_DIVISOR;
        if call.is_write {
            if let Some(run) = self.writes.as_ref().filter(|run| !run.is_hang) {
                let scores = self.scores.iter_mut().enumerate().filter(|(kind, _)| run.kinds & (1 << kind) != 0);
                scores.for_each(|(_, score)| *score = (*score - ABANDONED_PENALTY).max(-SCORE_MAX));
            }
            let score = &mut self.scores[call.index()];
            *score = (*score + 1).min(SCORE_MAX);
            if *score == SCORE_MAX {
                self.proven_kinds |= call.bit();
            }
        }
        self.record_completion(call, now);
    }

    /// Records the success of a witness, which has taken `latency`.
    pub fn record_late_success(&mut self, call: CallProfile, latency: Duration, now: Duration) {
        self.lateness = self.lateness.max(latency);
        self.record_completion(call, now);
    }

    fn record_completion(&mut self, call: CallProfile, now: Duration) {
        self.last_call_at = Some(now);
        self.reads = None;
        if call.is_write {
            self.last_write_at = Some(now);
            self.writes = None;
        }
    }

    /// Records that the instance's proxy has refused a call, because it knows the instance to be overloaded.
    pub fn record_overload(&mut self) {
        self.reads = None;
        self.writes = None;
    }

    /// Records that the server has ended a connection in order without an answer. A kind that was never answered may
    /// have none, as with a receiver of logs.
    pub fn record_silent_end(&mut self, call: CallProfile) {
        let score = &mut self.scores[call.index()];
        if *score == 0 {
            *score = -1;
        }
    }

    /// Records a call that was given up after `waited`, and returns its number in the run of such calls.
    pub fn record_abandoned(&mut self, call: CallProfile, waited: Duration, now: Duration) -> u32 {
        let run = self.run_of(call);
        run.take_if(|run| !run.is_hang && !run.is_recent(now.saturating_sub(waited)));

        let run = run.get_or_insert_default();
        run.count = run.count.saturating_add(1);
        run.kinds |= call.bit();
        run.longest_wait = run.longest_wait.max(waited);
        run.last_abandoned_at = now;
        if run.count == SUSPECT_AFTER_CALLS {
            run.suspected_at = Some(now);
        }
        run.count
    }

    /// Records a call that has run into its route's timeout. The route says that it is no long poll.
    pub fn record_timeout(&mut self, call: CallProfile, waited: Duration, now: Duration) {
        self.record_abandoned(call, waited, now);
        if let Some(run) = self.run_of(call) {
            run.expects_answer = true;
        }
    }

    /// Records that another instance has answered a probe in `took`.
    pub fn record_answer_elsewhere(&mut self, call: CallProfile, took: Duration) {
        if let Some(run) = self.run_of(call) {
            run.expects_answer |= run.kinds & call.bit() != 0 && took < run.longest_wait;
        }
    }

    fn run_of(&mut self, call: CallProfile) -> &mut Option<AbandonedRun> {
        if call.is_write { &mut self.writes } else { &mut self.reads }
    }

    /// Returns whether `call` is to go to a standby as a probe, and if so begins the pause until the next one.
    pub fn take_probe_turn(&mut self, call: CallProfile, now: Duration) -> bool {
        let Some(run) = self.reads.as_mut().filter(|_| !call.is_write) else { return false };
        let is_useful = run.is_overdue && !run.expects_answer && run.is_recent(now) && run.kinds & call.bit() != 0;
        let is_due = is_useful && now >= run.next_probe_at;
        if is_due {
            run.probe_pause = (2 * run.probe_pause).clamp(PROBE_PAUSE, PROBE_PAUSE_MAX);
            run.next_probe_at = now + run.probe_pause;
        }
        is_due
    }

    /// Returns what this proxy has seen.
    #[must_use]
    pub fn report(&self, is_partial: bool, now: Duration) -> ProgressReport {
        let since = |at: Option<Duration>| at.map_or(Duration::MAX, |at| now.saturating_sub(at));
        ProgressReport {
            since_call: since(self.last_call_at),
            since_write: since(self.last_write_at),
            lateness: self.lateness,
            usual_kinds: self.kinds_from_score(USUAL_SCORE_MIN),
            is_partial,
        }
    }

    fn kinds_from_score(&self, score_min: i8) -> u64 {
        let kinds = self.scores.iter().enumerate().filter(|(_, score)| **score >= score_min);
        kinds.fold(0, |bits, (kind, _)| bits | (1 << kind))
    }

    /// Whether the instance is suspect, so that a caller needs its proxy's reports.
    #[must_use]
    pub fn needs_report(&self, now: Duration) -> bool {
        self.runs().any(|run| run.suspected_at.is_some() && run.is_recent(now))
    }

    /// Whether the instance hangs.
    #[must_use]
    pub fn hangs(&self) -> bool {
        self.runs().any(|run| run.is_hang)
    }

    fn runs(&self) -> impl Iterator<Item = &AbandonedRun> {
        self.reads.iter().chain(&self.writes)
    }

    /// Ends or confirms a caller's suspicion, by the `report` of the instance's proxy. No hang is found before
    /// `standby_delay`, and only while calls are still given up.
    pub fn judge(&mut self, report: ProgressReport, standby_delay: Duration, now: Duration) {
        let report = report.merge(self.report(false, now));
        let hang_after = if report.is_partial { HANG_AFTER_PARTIAL_REPORT } else { HANG_AFTER };
        let hang_after = hang_after.max(report.lateness.saturating_mul(LATENESS_RATIO)).max(standby_delay);
        let not_long_polls = self.kinds_from_score(0) | self.proven_kinds;

        for is_write in [false, true] {
            let slot = if is_write { &mut self.writes } else { &mut self.reads };
            let Some(run) = slot else { continue };
            let Some(suspected_at) = run.suspected_at else { continue };
            let since_success = if is_write { report.since_write } else { report.since_call };
            if since_success < now.saturating_sub(suspected_at) {
                *slot = None;
                continue;
            }

            let unanswered_for = run.last_abandoned_at.saturating_sub(suspected_at);
            let is_usual = run.kinds & report.usual_kinds != 0;
            let has_outlasted_polls =
                run.kinds & not_long_polls != 0 && unanswered_for.min(report.since_call) >= HANG_AFTER_WITHOUT_HISTORY;
            let expects_answer = run.expects_answer || (is_write && (is_usual || has_outlasted_polls));
            run.is_overdue = unanswered_for >= hang_after;
            run.is_hang |= run.is_overdue && expects_answer;
        }
    }
}

#[cfg(test)]
mod tests;
