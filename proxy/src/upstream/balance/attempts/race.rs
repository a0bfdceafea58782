//! Races the sessions of the destinations that the balancer names while an attempt is stalled. A dial that the request
//! abandons continues in the pool.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_decision::balancer::{Choice, SessionRace, StalledAttempt};
use isthmus_decision::plan::UpstreamKey;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep};

use super::{Attempts, Destinations};
use crate::upstream::session::{RequiredAnswer, SessionTarget};
use crate::upstream::stall::{StallSignal, WatchOutcome};

/// How often a stalled call looks for a new decision about its standby, or a new view.
const DECISION_POLL_INTERVAL: Duration = Duration::from_millis(50);

impl Attempts<'_> {
    /// Keeps the cluster of `stalled` suspected until the open destinations change.
    pub(super) async fn wait_for_change(&self, stalled: &UpstreamKey) {
        if !self.call.has_gate() {
            return pending().await;
        }

        let open_service =
            || self.destinations.decide(|balancer, around, now| balancer.open_service(&self.call, around, now));
        let before = open_service();
        loop {
            sleep(DECISION_POLL_INTERVAL).await;
            if !Arc::ptr_eq(&before, &open_service()) {
                return;
            }
            self.record_silence(stalled);
        }
    }

    fn record_silence(&self, key: &UpstreamKey) {
        self.destinations.decide(|balancer, _, now| balancer.record_silence(&self.call, key, now, now));
    }

    /// Returns the first destination whose session responds, which may be the stalled one itself. Each probe that fails
    /// or stalls starts a probe of another destination. If none responds, this never resolves.
    pub(super) async fn find_responsive(&self, stalled: StalledAttempt<'_>) -> Choice {
        let wants_next = Notify::new();
        let mut probes = FuturesUnordered::new();
        let mut race = SessionRace::new(&self.call);
        let mut next = self.choose_racer(&mut race, stalled);

        loop {
            if let Some((choice, shares_path)) = next.take() {
                // This destination is already stalled, so probe the next destination at once.
                if choice.key() == stalled.key {
                    wants_next.notify_one();
                }
                probes.push(self.probe(choice, shares_path, stalled, &wants_next));
            }

            tokio::select! {
                biased;
                Some(probed) = probes.next() => if let Some(choice) = probed { return choice },
                () = wants_next.notified(), if race.has_room() => next = self.choose_racer(&mut race, stalled),
                else => return pending().await,
            }
        }
    }

    fn choose_racer(&self, race: &mut SessionRace, stalled: StalledAttempt<'_>) -> Option<(Choice, bool)> {
        self.destinations.decide(|balancer, around, now| balancer.choose_racer(&self.call, race, stalled, around, now))
    }

    /// Returns `choice` once its session responds, or `None` if none opens. Notifies `wants_next` if the probe of another
    /// destination than the stalled one fails or stalls. `shares_path` says that an earlier probe goes to the same address.
    async fn probe(
        &self,
        choice: Choice,
        shares_path: bool,
        stalled: StalledAttempt<'_>,
        wants_next: &Notify,
    ) -> Option<Choice> {
        let Destinations { sessions, site, service, .. } = self.destinations;
        let since = Instant::from_std(stalled.since);
        if !choice.destination().has_session() {
            return Some(choice);
        }
        // Wait for the running dial to the same address: if it accepts no connection, a second dial is useless.
        if shares_path {
            sessions.wait_for_path(choice.key(), since).await;
        }

        let is_alive = {
            let callee =
                SessionTarget { destination: choice.destination(), key: choice.key(), service: &service.name, site };
            // Other sessions may not have noticed yet that the gateway hangs, or that its whole region is cut off. A
            // request is hedged only once, and would wait for them for a minute.
            let required = if callee.key.address() == stalled.key.address() {
                RequiredAnswer::FromSession { since }
            } else {
                RequiredAnswer::FromAddress { since }
            };
            let stall_signal = StallSignal::default();
            let mut alive = pin!(sessions.is_alive(callee, required, &stall_signal));

            let first = stall_signal.watch_attempt(alive.as_mut(), None).await;
            if !matches!(first, WatchOutcome::Ended(true)) && callee.key != stalled.key {
                self.record_silence(callee.key);
                wants_next.notify_one();
            }
            match first {
                WatchOutcome::Ended(is_alive) => is_alive,
                WatchOutcome::Changed(_) => alive.await,
            }
        };
        is_alive.then_some(choice)
    }
}
