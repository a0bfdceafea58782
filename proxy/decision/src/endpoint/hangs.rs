//! Distinguishes a hung destination from one whose calls wait by design, such as long polls.
//!
//! Clients abandon calls in both cases, so abandoned calls only make a destination suspect. One call of the same kind
//! then goes to another destination as a probe. If the probe is answered sooner than the clients gave up, the suspect
//! is ejected.
//!
//! That ejection opens no standby, because a busy destination is slower than others too. A standby needs the stronger
//! evidence of [`crate::progress`].

use std::time::{Duration, Instant};

use crate::call_kind::CallKind;
use crate::switches::Heuristic;

/// A destination is suspected of hanging after this many abandoned calls, if it has sent no response for
/// [`UNRESPONSIVE_TIME_MIN`].
const ABANDONED_CALLS_MIN: u32 = 3;
const UNRESPONSIVE_TIME_MIN: Duration = Duration::from_secs(3);
/// Once calls of this many kinds were abandoned, a call of any kind may be the probe, because URL paths that contain
/// object names never repeat.
const ANY_PROBE_KINDS_MIN: u32 = 4;
/// The initial interval between probes, which are calls diverted to another destination to detect a hang. It doubles
/// each time, so that few long polls are diverted to other clusters.
const PROBE_PAUSE: Duration = Duration::from_secs(1);
const PROBE_PAUSE_MAX: Duration = Duration::from_secs(60);
/// For this long after its last abandoned call, a destination receives no probes, because it would respond no sooner
/// than the suspect.
const PROBE_TARGET_COOLDOWN: Duration = Duration::from_secs(30);

/// The calls that clients have abandoned since a destination last answered.
#[derive(Debug)]
pub(crate) struct AbandonedCalls {
    last_abandoned_at: Instant,
    abandoned: u32,
    /// A bit for each [`CallKind`].
    kinds: u64,
    longest_wait: Duration,
    next_probe: Instant,
    pause: Duration,
    /// Whether a response to the current probe can prove a hang. False for a first probe whose kind differs from the
    /// abandoned calls.
    is_decisive: bool,
}

impl AbandonedCalls {
    /// Creates an empty record for a destination that stopped responding at `since`.
    pub(crate) fn new(since: Instant) -> Self {
        Self {
            last_abandoned_at: since,
            abandoned: 0,
            kinds: 0,
            longest_wait: Duration::ZERO,
            next_probe: since + UNRESPONSIVE_TIME_MIN,
            pause: PROBE_PAUSE,
            is_decisive: false,
        }
    }

    pub(crate) fn record_abandoned(&mut self, kind: CallKind, waited: Duration, now: Instant) {
        self.last_abandoned_at = now;
        self.abandoned = self.abandoned.saturating_add(1);
        self.kinds |= kind.bit();
        self.longest_wait = self.longest_wait.max(waited);
    }

    /// Whether the destination has lately left a call unanswered.
    pub(crate) fn is_recent(&self, now: Instant) -> bool {
        now < self.last_abandoned_at + PROBE_TARGET_COOLDOWN && Heuristic::ProbeCooldown.is_on()
    }

    /// Whether a call of this kind should go elsewhere as a probe.
    pub(crate) fn wants_probe(&self, kind: CallKind, now: Instant) -> bool {
        let has_many_kinds = self.kinds.count_ones() >= ANY_PROBE_KINDS_MIN && Heuristic::ProbeOfAnyKind.is_on();
        let is_comparable = self.kinds & kind.bit() != 0 || has_many_kinds;
        self.abandoned >= ABANDONED_CALLS_MIN && now >= self.next_probe && is_comparable
    }

    pub(crate) fn begin_probe(&mut self, kind: CallKind, now: Instant) {
        self.is_decisive = self.kinds & kind.bit() != 0 || self.pause > PROBE_PAUSE;
        self.next_probe = now + self.pause;
        self.pause = (2 * self.pause).min(PROBE_PAUSE_MAX);
    }

    /// Whether the destination is proven to hang, given that another destination answered a probe call in `took`.
    pub(crate) fn is_hang_proven(&self, took: Duration) -> bool {
        (self.is_decisive || !Heuristic::RepeatedProbe.is_on()) && took < self.longest_wait
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn probe_of_different_call_kind_proves_a_hang_only_when_repeated() {
        let start = Instant::now();
        let waited = Duration::from_secs(1);
        let quickly = Duration::from_millis(5);
        for (probe, proofs) in [(CallKind(0), [true, true]), (CallKind(9), [false, true])] {
            let mut calls = AbandonedCalls::new(start);
            (0..3).for_each(|kind| calls.record_abandoned(CallKind(kind), waited, start));
            assert!(
                !calls.wants_probe(CallKind(0), start)
                    && !calls.wants_probe(CallKind(9), start + UNRESPONSIVE_TIME_MIN)
            );
            calls.record_abandoned(CallKind(3), waited, start);
            for (now, is_proof) in [UNRESPONSIVE_TIME_MIN, UNRESPONSIVE_TIME_MIN + PROBE_PAUSE]
                .map(|after| start + after)
                .into_iter()
                .zip(proofs)
            {
                assert!(calls.wants_probe(probe, now));
                calls.begin_probe(probe, now);
                assert!(!calls.wants_probe(probe, now) && !calls.is_hang_proven(waited));
                assert_eq!(calls.is_hang_proven(quickly), is_proof);
            }
        }
    }
}
