//! Names each mechanism and heuristic, so that the simulation of random worlds can switch it off and measure its worth.
//!
//! No setting reaches these switches. Without the feature `switches`, which no released program has, they are constants.
//! With it they belong to the thread, because a parameter would have to pass through every function of this crate.

/// Declares an enum whose variants can be listed, each with its comment.
macro_rules! switchable {
    ($(#[$comment:meta])* $name:ident { $(#[doc = $description:literal] $variant:ident,)* }) => {
        $(#[$comment])*
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum $name {
            $(#[doc = $description] $variant,)*
        }

        impl $name {
            /// All variants, in their order.
            pub const ALL: &[Self] = &[$(Self::$variant),*];

            /// One sentence that says what it does.
            #[must_use]
            pub fn description(self) -> &'static str {
                match self {
                    $(Self::$variant => $description.trim_start(),)*
                }
            }
        }
    };
}

switchable! {
    /// A mechanism that decides where a call goes, or whether it waits.
    Mechanism {
        /// A cluster below 71 % of its instances spills calls within its priority.
        Spill,
        /// A mostly ejected cluster gets calls, if no other has room.
        Panic,
        /// Calls return to a nearer cluster gradually.
        GradualFailback,
        /// Calls leave a cluster that does clearly worse than another.
        Comparison,
        /// A lower priority gets calls only by a decision.
        Standby,
        /// An instance that completes no calls opens the standby.
        HangReports,
        /// An instance that cannot be reached is ejected.
        ConnectEjection,
        /// Errors eject up to half of a cluster, and move no call out of it.
        EjectionWithinCluster,
        /// Errors eject up to `maxEjectionPercent` of all instances.
        EjectionByShare,
        /// Errors eject only an instance that fails every call.
        EjectionOfDead,
        /// An instance is ejected if another answers the calls that hang there.
        HangProbe,
        /// The call's key selects the instance.
        Affinity,
        /// The less loaded of two random instances gets the call.
        LeastLoad,
        /// A new instance gets few calls at first.
        SlowStart,
        /// An instance that fails or declines calls gets fewer.
        ErrorWeighting,
        /// A call that reached no application goes to another instance.
        Retry,
        /// A call that was sent is repeated once, if that is harmless.
        Redelivery,
        /// A stalled call also tries another session.
        Hedge,
        /// Retries are limited to a share of the calls.
        RetryBudget,
        /// An overloaded instance gets only the calls that it can answer in time.
        OverloadLimit,
        /// An overloaded instance serves its regular calls before moved ones.
        Ranking,
        /// A call that an overloaded instance refuses tries two others.
        Reroute,
    }
}

impl Mechanism {
    /// Whether the mechanism is switched on, which it always is outside the simulation. A mechanism that acts wherever
    /// its code is reached asks only this.
    #[must_use]
    #[inline]
    pub fn is_on(self) -> bool {
        is_on(Switch::Mechanism(self))
    }
}

switchable! {
    /// A refinement within a mechanism, without which the mechanism still works.
    Heuristic {
        /// Least load: a clearly lower latency wins over fewer open calls.
        PeakLatency,
        /// Least load: the size of a slower cluster counts less.
        BelievedWeight,
        /// Least load: a proxy uses at most 16 sidecars of other clusters.
        SidecarSubset,
        /// Least load: a sidecar with an open session is preferred.
        OpenSessions,
        /// Ejection: each further one lasts twice as long.
        EjectionBackoff,
        /// Ejection: a call of any kind may probe an instance at which several kinds hang.
        ProbeOfAnyKind,
        /// Ejection: no probe goes to an instance at which calls hang too.
        ProbeCooldown,
        /// Ejection: a probe of another kind proves a hang only when it is repeated.
        RepeatedProbe,
        /// Ejection: one for a hang lasts at least 10 s.
        LongHangEjection,
        /// Ejection: an opened connection clears no recent failure.
        DoubtfulOpening,
        /// Retry: a remote gateway is tried three times.
        GatewayRepeats,
        /// Retry: a destination that has failed slowly is not tried again.
        PromptFailuresOnly,
        /// Retry: after two failures, a call prefers the next nearest clusters.
        LevelExhaustion,
        /// Retry: a call that has no other destination tries an ejected one.
        LastResort,
        /// Retry: a destination that has failed promptly is tried again.
        Revisit,
        /// Retry: half of the budget is kept for calls that were sent.
        BudgetReserve,
        /// Comparison: callers with few calls share their results.
        ResultPooling,
        /// Comparison: a stream counts as answered, however it ends.
        StreamsAnswered,
        /// Comparison: an abandoned call counts as twice as slow as its wait.
        AbandonedDoubling,
        /// Comparison: refusals beyond those of the suspect count as failures.
        ExcessRefusals,
        /// Comparison: a cluster's usual share of late answers is tolerated.
        LatenessBaseline,
        /// Comparison: the usual latency is frozen while calls move.
        FrozenLatency,
        /// Comparison: a fault must last before a trial begins.
        FaultConfirmation,
        /// Comparison: a moved call may be moved again.
        SecondRedirect,
        /// Comparison: no trial goes to a cluster whose calls move the other way.
        ReverseShiftGuard,
        /// Comparison: moved calls are evenly spaced.
        EvenSpacing,
        /// Comparison: a trial gets more or fewer calls, as its results suggest.
        TrialShareByResults,
        /// Comparison: all calls leave at once a cluster that fails every call.
        SkippedRampUp,
        /// Comparison: failed trials are followed by longer rests.
        TrialBackoff,
        /// Comparison: a rest ends early if the suspect becomes worse.
        EarlyRetrial,
        /// Comparison: the share is cut if the target queues.
        QueueCut,
        /// Comparison: the target's lowest lateness is put down to distance.
        DistanceAllowance,
        /// Comparison: the target may be later, the more the suspect fails.
        LatenessForFailures,
        /// Comparison: the share is cut if the target does worse than in its trial.
        FailureCut,
        /// Comparison: after a clean trial, less evidence suffices for that.
        CleanTrial,
        /// Comparison: the share is cut if the target has lost its advantage.
        AdvantageRecheck,
        /// Comparison: the share does not grow while the target may be shedding.
        GrowthHold,
        /// Comparison: the share grows slowly after a cut.
        SlowRegrowth,
        /// Comparison: calls return slowly near the share that last overloaded the suspect.
        SlowReturn,
        /// Comparison: the suspect gets time to drain its queue after a relapse.
        RelapseDrain,
        /// Comparison: good results count less at low rates.
        LowRateDiscount,
        /// Comparison: the suspect keeps more calls if the target's results are noisy.
        NoiseAllowance,
        /// Ranking: a call that its own cluster has refused is a failover in all others.
        RefusedHome,
        /// Limit: a gateway offers a refused request to two other instances.
        OtherInstances,
        /// Limit: many requests ahead of an abandoned one show a queue.
        CrowdEvidence,
        /// Limit: a line of slow answers shows a queue.
        LineEvidence,
        /// Limit: a new failover makes a queue likelier.
        FailoverEvidence,
        /// Limit: only a young incident is put down to a queue.
        YoungIncident,
        /// Limit: a sudden incident needs a shorter streak of waste.
        SuddenStreak,
        /// Limit: many late answers excuse a streak of waste.
        LateAnswerVeto,
        /// Limit: it is tried at an instance that answers nothing.
        SilenceTrial,
        /// Limit: it returns sooner after a recent overload.
        Relapse,
        /// Limit: it returns at once if the queue refills.
        Refill,
        /// Limit: kinds that are abandoned without a queue are ignored.
        ChronicKinds,
        /// Limit: callers that give up before the usual latency are ignored.
        HastyCallers,
        /// Limit: it applies only to the kinds that were abandoned.
        AbandonedKindsOnly,
        /// Limit: one that a single client has caused spares the others.
        Bystanders,
        /// Limit: patient clients wait instead of being refused.
        PatientClients,
        /// Limit: a speculative one spares clients that take late answers.
        SpeculativePass,
        /// Limit: a request is kept waiting to measure its caller's patience.
        Canary,
        /// Limit: a request that could not be served in time is refused at once.
        EarlyRefusal,
        /// Limit: a new one refuses nothing for a moment.
        Grace,
        /// Limit: admissions pause and are paced while the queue drains.
        DrainPacing,
        /// Limit: it ends if answers overtake each other.
        OvertakenEnd,
        /// Limit: an abandoned request keeps its slot for the usual latency.
        SlotHold,
        /// Limit: a request that hangs loses its slot.
        SlotExpiry,
        /// Limit: a step that did not help is taken back.
        StepSearch,
        /// Limit: it aims at a lower latency while moved calls come.
        FailoverAim,
        /// Limit: it grows if requests only fail.
        GrowthOnErrors,
        /// Limit: a calm with few requests must last longer to end it.
        DoubtfulCalm,
        /// Limit: overdue requests are served newest first.
        OverdueNewestFirst,
        /// Limit: a request that was refused elsewhere waits half as long.
        ShorterSecondWait,
        /// Limit: a quarter of the queue is kept for regular requests.
        RegularReserve,
    }
}

impl Heuristic {
    /// Whether the heuristic is switched on, which it always is outside the simulation.
    #[inline]
    pub(crate) fn is_on(self) -> bool {
        is_on(Switch::Heuristic(self))
    }
}

/// Anything that can be switched off.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Switch {
    /// A whole mechanism.
    Mechanism(Mechanism),
    /// A part of one.
    Heuristic(Heuristic),
}

#[cfg(not(feature = "switches"))]
#[inline]
pub(crate) fn is_on(_: Switch) -> bool {
    true
}

#[cfg(feature = "switches")]
pub(crate) use per_thread::is_on;
#[cfg(feature = "switches")]
pub use per_thread::without;

#[cfg(feature = "switches")]
mod per_thread {
    use std::cell::Cell;

    use crate::switches::{Heuristic, Mechanism, Switch};

    const _: () = assert!(Mechanism::ALL.len() + Heuristic::ALL.len() <= u128::BITS as usize);

    thread_local! {
        static SWITCHED_OFF: Cell<u128> = const { Cell::new(0) };
    }

    fn bit(switch: Switch) -> u128 {
        match switch {
            Switch::Mechanism(mechanism) => 1 << mechanism as usize,
            Switch::Heuristic(heuristic) => 1 << (Mechanism::ALL.len() + heuristic as usize),
        }
    }

    #[inline]
    pub(crate) fn is_on(switch: Switch) -> bool {
        SWITCHED_OFF.get() & bit(switch) == 0
    }

    /// Runs `decisions` with `switches` off.
    pub fn without<T>(switches: &[Switch], decisions: impl FnOnce() -> T) -> T {
        let before = SWITCHED_OFF.replace(switches.iter().fold(0, |all, switch| all | bit(*switch)));
        let result = decisions();
        SWITCHED_OFF.set(before);
        result
    }
}
