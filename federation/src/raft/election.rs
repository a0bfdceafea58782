//! Who leads the registry. The Raft library counts the votes; when a voter stands, and when a leader goes, is decided here.
//!
//! The library alone would have a voter stand whenever it heard no leader for a while, with a patience that is drawn
//! once for good. A voter that is cut off would then come back with a later term and unseat a leader that served all others;
//! two voters of the same patience would split the votes again and again; and a leader that is heard by all but reached by
//! none would stay. So:
//!
//! - a voter first asks the others whether they would vote for it (pre-vote, §9.6 of Ongaro's thesis), and stands only if most
//!   would: nobody has heard a leader for a while, and it has all that they have;
//! - its patience is drawn anew each time, and that of the foremost candidate is the shortest;
//! - a leader that no quorum answers falls silent, so that the others elect one that they reach;
//! - a leader hands over before it stops, and to a voter that is much nearer to the others than it is (§3.10).
//!
//! Safety is the library's: whatever is wrong here costs time, not entries.

mod pre_vote;
mod state;
mod transfer;

use std::collections::BTreeSet;
use std::sync::atomic::Ordering;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use openraft::AsyncRuntime;
use rand::Rng;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::raft::config::Timing;
use crate::raft::types::Runtime;
use state::{LOOK_INTERVAL, voters};

pub(crate) use pre_vote::ElectionService;
pub(crate) use state::Election;
pub use transfer::NotHandedOver;

/// How often voters ask each other how far apart they are, and a leader whether another is better placed.
const SOUNDING_INTERVAL: Duration = Duration::from_secs(10);
/// How long a leader leads at least before it hands over to one that is better placed: distances have settled by then.
const PLACEMENT_AFTER: Duration = Duration::from_secs(60);

/// What a leader has to remember.
struct Leading {
    /// Since when it is heard: since it leads, or since it last spoke again.
    since: Instant,
    /// Since when it is silent, because no quorum answered it, or when it last asked whether one would have it back.
    silent_since: Option<Instant>,
    sounded: Instant,
    /// When it last tried to hand over because it does not vote.
    handed_over: Option<Instant>,
}

impl Election {
    /// Decides until told to stop.
    pub(crate) async fn keep(self, shutdown: CancellationToken) {
        let metrics = self.raft.metrics();
        let mut patience = Patience::new(self.timing);
        let mut leading: Option<Leading> = None;
        let mut sounded = Instant::now();
        let every_round = async {
            loop {
                let (own, voters, leads) = {
                    let metrics = metrics.borrow().clone();
                    (metrics.id, voters(&metrics), metrics.state.is_leader())
                };
                if !self.lineage.may_participate() {
                    // Others are to elect one that has what was agreed.
                    self.speak(false);
                } else if leads {
                    let now = Instant::now();
                    let leading = leading.get_or_insert(Leading {
                        since: now,
                        silent_since: None,
                        sounded: now,
                        handed_over: None,
                    });
                    self.lead(leading, own, &voters).await;
                } else {
                    leading = None;
                    self.speak(true);
                    if voters.contains(&own) {
                        self.follow(&mut patience, &mut sounded, own, &voters).await;
                    }
                }
                tokio::time::sleep(LOOK_INTERVAL).await;
            }
        };
        shutdown.run_until_cancelled(every_round).await;
        // Nobody is to wait for what stops.
        self.speak(false);
    }

    async fn lead(&self, leading: &mut Leading, own: NodeId, voters: &BTreeSet<NodeId>) {
        if self.shared.handing_over.load(Ordering::Relaxed) {
            return;
        }
        let is_due = leading.handed_over.is_none_or(|tried| tried.elapsed() >= SOUNDING_INTERVAL);
        if !voters.contains(&own) && is_due {
            leading.handed_over = Some(Instant::now());
            if let Err(error) = self.hand_over().await {
                tracing::debug!(%error, "the registry's leader has no vote, and could not hand over");
            }
            return;
        }
        match leading.silent_since {
            None => self.check_answers(leading, voters),
            Some(since) if since.elapsed() >= self.timing.heartbeat => {
                // Who is silent is as good as gone, and votes for another; but it may be the only one that has all entries.
                let wanted = self.would_be_elected(own, voters).await;
                leading.silent_since = (!wanted).then(Instant::now);
                leading.since = Instant::now();
            }
            Some(_) => {}
        }
        let aloud = self.clocks.is_fit() && leading.silent_since.is_none();
        if aloud {
            self.heard();
        }
        self.speak(aloud);
        if leading.sounded.elapsed() >= SOUNDING_INTERVAL {
            leading.sounded = Instant::now();
            self.sound(own, voters).await;
            if leading.since.elapsed() >= PLACEMENT_AFTER && self.make_way(own, voters).await {
                leading.since = Instant::now();
            }
        }
    }

    /// Falls silent when no quorum answers any more.
    fn check_answers(&self, leading: &mut Leading, voters: &BTreeSet<NodeId>) {
        let unanswered = self.quorum.silence().min(leading.since.elapsed());
        if voters.len() > 1 && unanswered > self.timing.election_max {
            tracing::warn!(
                "no quorum answers this gateway, which leads the registry: it falls silent, so that the others elect another"
            );
            leading.silent_since = Some(Instant::now());
        }
    }

    async fn follow(&self, patience: &mut Patience, sounded: &mut Instant, own: NodeId, voters: &BTreeSet<NodeId>) {
        if voters.len() == 1 {
            if patience.has_rested(Instant::now()) {
                self.stand().await;
                patience.stood(Instant::now());
            }
            return;
        }
        let foremost = self.raft.metrics().borrow().vote.leader_id.node_id == own;
        if self.clocks.is_fit() && patience.is_over(self.last_heard(), foremost, Instant::now()) {
            if self.would_be_elected(own, voters).await {
                tracing::info!("no leader of the registry is heard: this gateway stands for election");
                self.heard();
                self.stand().await;
                patience.stood(Instant::now());
            } else {
                patience.turned_down(Instant::now());
            }
        } else if sounded.elapsed() >= SOUNDING_INTERVAL {
            *sounded = Instant::now();
            self.sound(own, voters).await;
        }
    }
}

/// One voter's patience. Drawn anew after each try, so that voters which once collided do not again.
#[derive(Clone, Debug)]
struct Patience {
    timing: Timing,
    /// How much silence it bears.
    silence: Duration,
    /// Not before, after a try.
    not_before: Option<Instant>,
}

fn draw(from: Duration, to: Duration) -> Duration {
    from + to.saturating_sub(from).mul_f64(<Runtime as AsyncRuntime>::thread_rng().r#gen())
}

impl Patience {
    fn new(timing: Timing) -> Self {
        Self { timing, silence: draw(timing.election_min, timing.election_max), not_before: None }
    }

    /// Whether it is over at `now`, where a leader was last heard at `heard`, or this voter last stood or voted. It is
    /// shortest for the `foremost`: the voter whose candidacy came to nothing, but beats all others that it knows of. Those
    /// whom it beats have learnt so, and wait longer.
    fn is_over(&self, heard: Instant, foremost: bool, now: Instant) -> bool {
        let silence = if foremost { self.timing.election_min } else { self.silence };
        now >= heard + silence && self.has_rested(now)
    }

    /// Whether it may try again at `now`.
    fn has_rested(&self, now: Instant) -> bool {
        self.not_before.is_none_or(|at| now >= at)
    }

    /// Too few would have voted for it. To have asked cost nothing, so it asks again soon.
    fn turned_down(&mut self, now: Instant) {
        self.not_before = Some(now + draw(self.timing.election_min / 8, self.timing.election_min / 4));
    }

    /// It stood. If that came to nothing, another had some of the votes: they should not meet again.
    fn stood(&mut self, now: Instant) {
        *self = Self::new(self.timing);
        self.not_before = Some(now + draw(self.timing.election_min / 2, self.timing.election_min));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn patience_lasts_from_the_shortest_to_the_longest_silence_and_ends_later_after_a_try() {
        let timing = Timing::default();
        let heard = Instant::now();
        for _ in 0..100 {
            let mut patience = Patience::new(timing);
            for foremost in [false, true] {
                assert!(!patience.is_over(heard, foremost, heard + timing.election_min - Duration::from_millis(1)));
            }
            assert!(patience.is_over(heard, false, heard + timing.election_max));
            let now = heard + timing.election_max;
            patience.turned_down(now);
            assert!(!patience.is_over(heard, false, now));
            assert!(patience.is_over(heard, false, now + timing.election_min / 4));
            patience.stood(now);
            assert!(!patience.is_over(heard, true, now + timing.election_min / 2 - Duration::from_millis(1)));
            assert!(patience.is_over(now, true, now + timing.election_min), "who is foremost is so at once");
            assert!(patience.is_over(now, false, now + timing.election_max));
        }
    }
}
