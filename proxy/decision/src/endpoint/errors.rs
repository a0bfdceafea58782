//! The calls that one endpoint has failed or declined lately.

use std::time::{Duration, Instant};

use crate::outcome::FailureKind;

/// Each call has a weight of 1/`ERROR_RATE_SMOOTHING` in an upstream's error rate, the moving average of failed or
/// declined calls.
const ERROR_RATE_SMOOTHING: u64 = 8;
/// The error rate is reset this long after the last failed or declined call, because some protocols never show a
/// success.
const ERROR_RATE_TTL: Duration = Duration::from_secs(60);
/// The time without a successful call after which an upstream may be considered dead.
const DEAD_AFTER: Duration = Duration::from_secs(2);
/// The number of consecutive errors that mark a destination as dead: too many to occur by chance if a third of its
/// calls succeed. The threshold for resets and timeouts is lower, because each may take long.
const DEAD_ERROR_THRESHOLD: u64 = 20;
const DEAD_RESET_THRESHOLD: u64 = 6;

/// The evidence that an upstream fails new calls, since its last success. A crashed gateway or a restarted application
/// breaks all open calls at once, which says nothing about the next one.
#[derive(Clone, Copy, Debug)]
struct ErrorEvidence {
    first_error_at: Instant,
    /// Whether the application has answered with an error, or a call that began after the first error has broken too.
    fails_new_calls: bool,
}

#[derive(Debug)]
pub(crate) struct ErrorHistory {
    /// The share of recent calls that the upstream failed or declined, in per mille, and the time of the last such
    /// call.
    permille: u64,
    last_error_at: Instant,
    /// The time of the upstream's last successful call, and the number of failed or declined calls since.
    last_success_at: Instant,
    consecutive: u64,
    evidence: Option<ErrorEvidence>,
}

impl ErrorHistory {
    pub(super) fn new(now: Instant) -> Self {
        Self { permille: 0, last_error_at: now, last_success_at: now, consecutive: 0, evidence: None }
    }

    /// Returns the share of recent calls that the upstream failed or declined, in per mille.
    pub(crate) fn permille(&self, now: Instant) -> u64 {
        if self.permille > 0 && now < self.last_error_at + ERROR_RATE_TTL { self.permille } else { 0 }
    }

    pub(crate) fn record_served(&mut self, now: Instant) {
        self.update_rate(0, now);
        self.last_success_at = now;
        if std::mem::take(&mut self.consecutive) > 0 {
            self.evidence = None;
        }
    }

    /// Records a call that the upstream has failed or declined.
    pub(crate) fn record_unserved(&mut self, now: Instant) {
        self.record_overload(now);
        self.consecutive += 1;
    }

    /// Records that the upstream is overloaded. That lowers its share, but is no evidence of its death.
    pub(crate) fn record_overload(&mut self, now: Instant) {
        self.update_rate(1_000, now);
        self.last_error_at = now;
    }

    fn update_rate(&mut self, sample_permille: u64, now: Instant) {
        self.permille = (self.permille(now) * (ERROR_RATE_SMOOTHING - 1) + sample_permille) / ERROR_RATE_SMOOTHING;
    }

    /// Records an error response of the application, or else a reset or a timeout, of a call that began at `began`.
    pub(crate) fn record_evidence(&mut self, is_response: bool, began: Instant, now: Instant) {
        let evidence = self.evidence.get_or_insert(ErrorEvidence { first_error_at: now, fails_new_calls: false });
        evidence.fails_new_calls |= is_response || began > evidence.first_error_at;
    }

    /// Records that a stream has worked since `began`, which outdates earlier errors.
    pub(crate) fn record_long_stream(&mut self, began: Instant) {
        self.evidence.take_if(|evidence| evidence.first_error_at < began);
    }

    /// Whether the errors since the last success are more than one break of the open calls.
    pub(crate) fn fails_new_calls(&self) -> bool {
        self.evidence.is_some_and(|evidence| evidence.fails_new_calls)
    }

    /// Whether the upstream seems dead: it has had no success for [`DEAD_AFTER`], and too many failures in a row of the
    /// kind `failure`.
    pub(crate) fn is_failing_all_calls(&self, failure: FailureKind, now: Instant) -> bool {
        let threshold = if failure == FailureKind::Reset { DEAD_RESET_THRESHOLD } else { DEAD_ERROR_THRESHOLD };
        self.consecutive >= threshold && now >= self.last_success_at + DEAD_AFTER
    }
}
