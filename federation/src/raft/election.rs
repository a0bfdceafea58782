//! Leader election. The Raft library counts the votes; this module decides when a voter becomes a candidate and when a
//! leader yields.
//!
//! The library alone would start an election after any timeout without a leader, and draws that timeout only once. A
//! partitioned voter would then return with a higher term and depose a healthy leader; two voters with the same timeout
//! would split the vote repeatedly; and a leader that can send but not receive would stay. Therefore:
//!
//! - a voter first asks the others whether they would vote for it (pre-vote, §9.6 of Ongaro's thesis), and becomes a
//!   candidate only if a majority would: they have not heard a leader for a while, and its log is at least as up to
//!   date as theirs;
//! - the election timeout is redrawn each time, and is shortest for the best-placed candidate of the last election;
//! - the timeouts grow with the round trips between the voters ([`crate::raft::pace`]);
//! - a leader that no quorum answers stops its heartbeats, so that the others elect one that they can reach;
//! - a leader transfers leadership before it stops, and to a voter with much shorter round trips to the others (§3.10).
//!
//! The library guarantees safety: a mistake here costs time, not entries.

mod pre_vote;
mod state;
mod transfer;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use isthmus_runtime::grid::{sleep_about, timeout_about};
use isthmus_settings::registry::Timing;
use openraft::AsyncRuntime;
use rand::Rng;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::types::Runtime;
use state::{LOOK_INTERVAL, voters};

pub(crate) use pre_vote::ElectionService;
pub(crate) use state::Election;
pub use transfer::NotHandedOver;

/// How often voters measure their round trips, and a leader checks whether another voter is better placed.
const PROBE_INTERVAL: Duration = Duration::from_secs(10);
/// How often a learner adapts its timeouts to the round trips. It has no election timer.
const LEARNER_TICK_INTERVAL: Duration = Duration::from_secs(1);
/// How long a replica leads before it may transfer leadership to a better placed voter. Round-trip times have settled
/// by then.
const PLACEMENT_AFTER: Duration = Duration::from_secs(60);

/// A leader's election state.
struct Leading {
    /// The time at which it became leader, or last resumed its heartbeats.
    since: Instant,
    /// Set while heartbeats are suspended for lack of a quorum: the time of the suspension, or of the last pre-vote
    /// since.
    silent_since: Option<Instant>,
    probed: Instant,
    /// The last attempt to transfer leadership because it is not a voter.
    handed_over: Option<Instant>,
}

impl Election {
    /// Runs the election loop until shutdown.
    pub(crate) async fn run(self, shutdown: CancellationToken) {
        let metrics = self.raft.metrics();
        let mut state = self.raft.server_metrics();
        let mut timer = ElectionTimer::new(self.pace.effective_timing());
        let mut leading: Option<Leading> = None;
        let mut probed = Instant::now();
        let every_round = async {
            loop {
                let (own, voters, leads) = {
                    let metrics = metrics.borrow().clone();
                    (metrics.id, voters(&metrics), metrics.state.is_leader())
                };
                self.pace.adapt_to(self.round_trips(own, &voters).into_iter().flatten().collect());
                timer.timing = self.pace.effective_timing();
                if !self.lineage.may_participate() {
                    // Let the others elect a leader that has the committed entries.
                    self.set_heartbeats_enabled(false);
                } else if leads {
                    let now = Instant::now();
                    let leading = leading.get_or_insert(Leading {
                        since: now,
                        silent_since: None,
                        probed: now,
                        handed_over: None,
                    });
                    self.tick_as_leader(leading, own, &voters).await;
                } else {
                    leading = None;
                    self.set_heartbeats_enabled(true);
                    if voters.contains(&own) {
                        self.tick_as_follower(&mut timer, &mut probed, own, &voters).await;
                    } else {
                        let promoted =
                            state.wait_for(|state| state.membership_config.voter_ids().any(|voter| voter == own));
                        let _ = timeout_about(LEARNER_TICK_INTERVAL, promoted).await;
                    }
                }
                if voters.contains(&own) && self.is_settled() {
                    tokio::select! {
                        () = sleep_about(self.settled_tick()) => {}
                        // The role, the vote or the membership has changed, perhaps during the tick.
                        Ok(()) = state.changed() => {}
                    }
                } else {
                    sleep_about(LOOK_INTERVAL).await;
                }
            }
        };
        shutdown.run_until_cancelled(async { tokio::join!(every_round, self.send_heartbeats()) }).await;
        // Stop heartbeats, so that no follower waits for a leader that is shutting down.
        self.set_heartbeats_enabled(false);
    }

    /// The tick while no timeout is near. It delays a leader's fall into silence by half a heartbeat at most.
    fn settled_tick(&self) -> Duration {
        LOOK_INTERVAL.max(self.pace.configured_timing().heartbeat / 2)
    }

    /// Whether heartbeats are enabled, and the election timeout is two settled ticks away at least.
    fn is_settled(&self) -> bool {
        let silence = self.last_heard().elapsed() + 2 * self.settled_tick();
        !self.suspension.is_set() && silence < self.pace.effective_timing().election_min
    }

    async fn tick_as_leader(&self, leading: &mut Leading, own: NodeId, voters: &BTreeSet<NodeId>) {
        if self.shared.handing_over.load(Ordering::Relaxed) {
            return;
        }
        let is_due = leading.handed_over.is_none_or(|tried| tried.elapsed() >= PROBE_INTERVAL);
        if !voters.contains(&own) && is_due {
            leading.handed_over = Some(Instant::now());
            if let Err(error) = self.hand_over().await {
                tracing::debug!(%error, "the registry's leader has no vote, and could not hand over");
            }
            return;
        }
        match leading.silent_since {
            None => self.check_answers(leading, voters),
            Some(since) if since.elapsed() >= self.pace.effective_timing().heartbeat => {
                // A silent leader counts as gone and votes for others, but it may be the only voter that has all
                // entries.
                let wanted = self.would_be_elected(own, voters).await;
                leading.silent_since = (!wanted).then(Instant::now);
                leading.since = Instant::now();
            }
            Some(_) => {}
        }
        let sends_heartbeats = self.clocks.is_in_sync() && leading.silent_since.is_none();
        if sends_heartbeats {
            self.record_contact();
        }
        self.set_heartbeats_enabled(sends_heartbeats);
        if leading.probed.elapsed() >= PROBE_INTERVAL {
            leading.probed = Instant::now();
            self.measure_round_trips(own, voters).await;
            if leading.since.elapsed() >= PLACEMENT_AFTER && self.make_way(own, voters).await {
                leading.since = Instant::now();
            }
        }
    }

    /// Suspends heartbeats when no quorum answers.
    fn check_answers(&self, leading: &mut Leading, voters: &BTreeSet<NodeId>) {
        let unanswered = self.quorum.time_unacknowledged().min(leading.since.elapsed());
        if voters.len() > 1 && unanswered > self.pace.effective_timing().election_max {
            tracing::warn!(
                "no quorum answers this gateway, which leads the registry: it falls silent, so that the others elect another"
            );
            leading.silent_since = Some(Instant::now());
        }
    }

    async fn tick_as_follower(
        &self,
        timer: &mut ElectionTimer,
        probed: &mut Instant,
        own: NodeId,
        voters: &BTreeSet<NodeId>,
    ) {
        if voters.len() == 1 {
            if timer.may_retry(Instant::now()) {
                self.start_election().await;
                timer.back_off(Instant::now());
            }
            return;
        }
        let foremost = self.raft.metrics().borrow().vote.leader_id.node_id == own;
        if self.clocks.is_in_sync() && timer.is_over(self.last_heard(), foremost, Instant::now()) {
            if self.would_be_elected(own, voters).await {
                tracing::info!("no heartbeat from the registry's leader: this gateway stands for election");
                self.record_contact();
                self.start_election().await;
                timer.back_off(Instant::now());
            } else {
                timer.pre_vote_failed(Instant::now());
            }
        } else if probed.elapsed() >= PROBE_INTERVAL {
            *probed = Instant::now();
            self.measure_round_trips(own, voters).await;
        }
    }
}

/// One voter's election timer. It is redrawn after each election, so that voters which collided once do not collide
/// again.
#[derive(Clone, Debug)]
struct ElectionTimer {
    timing: Timing,
    /// The position of the election timeout in its range, from 0 to 1.
    jitter: f64,
    /// The earliest time of the next attempt.
    not_before: Option<Instant>,
}

fn random_fraction() -> f64 {
    <Runtime as AsyncRuntime>::thread_rng().r#gen()
}

fn interpolate(from: Duration, to: Duration, draw: f64) -> Duration {
    from + to.saturating_sub(from).mul_f64(draw)
}

impl ElectionTimer {
    fn new(timing: Timing) -> Self {
        Self { timing, jitter: random_fraction(), not_before: None }
    }

    /// Whether the timer has expired at `now`. `heard` is when a leader was last heard, or this voter last campaigned
    /// or voted. The timeout is shortest for the `foremost` voter, whose candidacy failed but outranks all others that
    /// it knows of. The outranked candidates have learnt of it, and wait longer.
    fn is_over(&self, heard: Instant, foremost: bool, now: Instant) -> bool {
        let silence =
            interpolate(self.timing.election_min, self.timing.election_max, if foremost { 0.0 } else { self.jitter });
        now >= heard + silence && self.may_retry(now)
    }

    /// Whether it may try again at `now`.
    fn may_retry(&self, now: Instant) -> bool {
        self.not_before.is_none_or(|at| now >= at)
    }

    /// Backs off after a failed pre-vote. A pre-vote disturbs nothing, so the backoff is short.
    fn pre_vote_failed(&mut self, now: Instant) {
        self.not_before =
            Some(now + interpolate(self.timing.election_min / 8, self.timing.election_min / 4, random_fraction()));
    }

    /// Backs off after starting an election. If the vote was split, the same candidates should not collide again.
    fn back_off(&mut self, now: Instant) {
        *self = Self::new(self.timing);
        self.not_before =
            Some(now + interpolate(self.timing.election_min / 2, self.timing.election_min, random_fraction()));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn election_timeout_stays_within_its_bounds_and_backs_off_after_an_attempt() {
        let timing = Timing::default();
        let heard = Instant::now();
        for _ in 0..100 {
            let mut timer = ElectionTimer::new(timing);
            for foremost in [false, true] {
                assert!(!timer.is_over(heard, foremost, heard + timing.election_min - Duration::from_millis(1)));
            }
            assert!(timer.is_over(heard, false, heard + timing.election_max));
            let now = heard + timing.election_max;
            timer.pre_vote_failed(now);
            assert!(!timer.is_over(heard, false, now));
            assert!(timer.is_over(heard, false, now + timing.election_min / 4));
            timer.back_off(now);
            assert!(!timer.is_over(heard, true, now + timing.election_min / 2 - Duration::from_millis(1)));
            assert!(timer.is_over(now, true, now + timing.election_min), "who is foremost is so at once");
            assert!(timer.is_over(now, false, now + timing.election_max));
        }
    }
}
