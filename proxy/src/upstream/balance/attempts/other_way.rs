//! Finds another way while an attempt is overdue: another destination, or a new connection to the same one.
//!
//! Sessions race, and requests do not: a request moves only to a destination whose session is open. Until then its
//! attempt goes on, and a dial that it leaves goes on in the pool.

use std::future::pending;
use std::pin::{Pin, pin};
use std::sync::Arc;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_model::decision::plan::{Upstream, UpstreamKey};
use isthmus_model::name::locality::Proximity;
use isthmus_model::view::Site;
use tokio::sync::Notify;
use tokio::time::{Instant, sleep_until};

use super::{ATTEMPTS_MAX, Attempts, Delivery, TRIES_PER_GATEWAY};
use crate::upstream::balance::ending::Ending;
use crate::upstream::balance::{self, Pick};
use crate::upstream::session::{Callee, Pool};
use crate::upstream::suspicion::{Suspected, Suspicion, Watched};

/// The time that a byte may take, at 1 Mbit/s. The peer is silent while a ping waits behind an upload.
const BYTE_WITHIN: Duration = Duration::from_micros(8);

/// The cost of taking another way once the peer may have the request.
#[derive(Clone, Copy, PartialEq, Eq)]
pub(crate) enum Leaving {
    /// None: no byte of the client has been sent.
    Free,
    /// The request is sent twice, which takes a retry from the budget. Under a grave doubt it takes none: the circuit
    /// breaker bounds the requests in flight, and all of them need another way.
    Beside,
    /// The first attempt loses its body, of which it has sent so many bytes. Only a grave doubt justifies that.
    Instead(usize),
    /// The request cannot be sent again.
    Never,
}

impl Attempts<'_> {
    /// Runs `attempt`, which goes to `to` and reports to `suspicion`, to its end.
    ///
    /// # Errors
    /// How far it got, if it is overdue and another way is open. [`next`](Self::next) then returns that way.
    pub(crate) async fn run_or_leave<F: Future>(
        &mut self,
        mut attempt: Pin<&mut F>,
        suspicion: &Suspicion,
        to: &UpstreamKey,
        site: &Arc<Site>,
        leaving: impl Fn() -> Leaving,
    ) -> Result<F::Output, Delivery> {
        let mut known = None;
        loop {
            let watching = suspicion.watch(attempt.as_mut(), known);
            let watched = match known {
                None => watching.await,
                Some(suspected) => tokio::select! {
                    biased;
                    watched = watching => watched,
                    delivery = Box::pin(self.leave(to, suspected, site, &leaving)) => return Err(delivery),
                },
            };
            match watched {
                Watched::Ended(ended) => return Ok(ended),
                Watched::Changed(suspected) => known = suspected,
            }
        }
    }

    /// Resolves when the request should take another way than `to`, and may.
    async fn leave(
        &mut self,
        to: &UpstreamKey,
        Suspected { doubt, is_sent }: Suspected,
        site: &Arc<Site>,
        leaving: &impl Fn() -> Leaving,
    ) -> Delivery {
        let cost = || if is_sent { leaving() } else { Leaving::Free };
        let may_leave =
            !self.is_enough() && (cost() == Leaving::Free || (self.repeated == 0 && self.retries_max() > 0));
        let Some(sessions) = self.sessions.filter(|_| may_leave) else { return pending().await };
        if let Leaving::Instead(sent) = cost() {
            sleep_until(doubt.grave_at + BYTE_WITHIN * u32::try_from(sent).unwrap_or(u32::MAX)).await;
        }
        if cost() == Leaving::Never {
            return pending().await;
        }
        let pick_same = || self.traffic.pick_at(self.service, self.port, to, balance::now());
        let found = self.find_way(sessions, to, pick_same(), doubt.since, site).await;
        match cost() {
            Leaving::Never => return pending().await,
            Leaving::Beside if !doubt.is_grave() && !self.withdraw() => sleep_until(doubt.grave_at).await,
            Leaving::Free | Leaving::Beside | Leaving::Instead(_) => {}
        }
        let delivery = if cost() == Leaving::Free { Delivery::NotDelivered } else { Delivery::Delivered };
        if let Some(left) = pick_same().filter(|_| found.key() != to) {
            if doubt.is_grave() {
                let is_instance = sessions.has_answered_since(to, doubt.since);
                self.record_ending(&left, if is_instance { Ending::Unreachable } else { Ending::AddressSilent });
            }
            if delivery == Delivery::Delivered {
                self.tried.record_failed(&left, false);
            }
        }
        self.repeated += u32::from(delivery == Delivery::Delivered);
        self.found = Some(Box::new(found));
        delivery
    }

    /// Returns the first destination with a session that answers: `same`, or another than `suspect`, which has been
    /// silent `since`. A further one is tried whenever one fails or is overdue too. If none answers, this never resolves.
    async fn find_way(
        &self,
        sessions: &Pool,
        suspect: &UpstreamKey,
        same: Option<Pick>,
        since: Instant,
        site: &Arc<Site>,
    ) -> Pick {
        let (wants_next, service) = (&Notify::new(), &self.service.name);
        let probe = |pick: Pick| async move {
            if matches!(&*pick.destination, Upstream::Local(endpoint) if endpoint.sidecar_port.is_none()) {
                return Some(pick);
            }
            let is_alive = {
                let callee = Callee { destination: &pick.destination, key: pick.key(), service, site };
                // Other sessions through a frozen gateway may not have noticed it yet.
                let (since, suspicion) =
                    ((callee.key.address() == suspect.address()).then_some(since), Suspicion::default());
                let mut alive = pin!(sessions.is_alive(callee, since, &suspicion));
                let first = suspicion.watch(alive.as_mut(), None).await;
                if !matches!(first, Watched::Ended(true)) && callee.key != suspect {
                    wants_next.notify_one();
                }
                if let Watched::Ended(is_alive) = first { is_alive } else { alive.await }
            };
            is_alive.then_some(pick)
        };
        let mut racing: Vec<_> = same.iter().map(|same| (same.key().clone(), same.proximity)).collect();
        let mut probes: FuturesUnordered<_> = same.into_iter().map(probe).collect();
        wants_next.notify_one();
        loop {
            tokio::select! {
                biased;
                Some(probed) = probes.next() => if let Some(pick) = probed { return pick },
                () = wants_next.notified(), if racing.len() < ATTEMPTS_MAX => {
                    if let Some(pick) = self.pick_other(sessions, &racing, since) {
                        racing.push((pick.key().clone(), pick.proximity));
                        probes.push(probe(pick));
                    }
                }
                else => return pending().await,
            }
        }
    }

    /// Picks a destination that is not `racing`, at first none at an address that has been silent `since`.
    fn pick_other(&self, sessions: &Pool, racing: &[(UpstreamKey, Proximity)], since: Instant) -> Option<Pick> {
        let mut others = self.tried.clone();
        others.racing.extend_from_slice(racing);
        let mut elsewhere = others.clone();
        let silent = racing.iter().filter(|(key, _)| !sessions.has_answered_since(key, since));
        elsewhere.silent.extend(silent.flat_map(|(key, _)| std::iter::repeat_n(key.path(), TRIES_PER_GATEWAY)));
        [elsewhere, others].iter().find_map(|avoided| {
            let now = balance::now();
            let pick = self.traffic.pick(self.service, self.port, avoided, self.balancer.random(), now)?;
            (!avoided.contains(pick.key())).then_some(pick)
        })
    }
}
