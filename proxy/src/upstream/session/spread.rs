//! Moves bulk transfers that share a congested session to sessions of their own
//! ([`successor`](crate::http::h2::successor)). They began before the pool knew that the service has long streams.

use std::future::pending;
use std::sync::{Arc, Weak};
use std::time::Duration;

use isthmus_decision::plan::Upstream;
use tokio::time::{Instant, sleep};

use super::{DialState, Lease, PoolState, Session, SessionPool, SessionPoolKey, SessionTarget};
use crate::http::h2::successor::{MovableSession, MoveOutcome};
use crate::http::h2::transfers::TransferId;
use crate::memory;
use crate::upstream::stall::StallSignal;

/// How often a session with several flowing transfers is checked. A ping has this time to show a queue.
const CHECK_INTERVAL: Duration = Duration::from_millis(250);
/// The most sessions that are tried for one transfer. A load balancer may give each to another gateway.
const SESSIONS_TRIED_MAX: usize = 3;
/// How often an upload is offered to a peer that does not read it yet, and the pause in between. Together they last
/// longer than a lossy connection needs to drain its buffers.
const OFFERS_MAX: usize = 10;
const OFFER_PAUSE: Duration = Duration::from_millis(500);

/// Moves the transfers of one session.
pub(super) struct TransferSpreader {
    pub(super) pool: Weak<PoolState>,
    pub(super) session: Weak<Session>,
    pub(super) movable: MovableSession,
    pub(super) key: SessionPoolKey,
    pub(super) destination: Upstream,
}

impl TransferSpreader {
    pub(super) async fn run(self: Arc<Self>) -> ! {
        loop {
            self.movable.transfers.wait_for_shared_progress().await;
            let Some(liveness) = self.session.upgrade().map(|session| session.liveness.clone()) else {
                pending::<!>().await;
            };
            liveness.request_ping();
            sleep(CHECK_INTERVAL).await;

            for id in self.movable.transfers.choose(self.spare_sessions(), Instant::now()) {
                tokio::spawn(self.clone().move_transfer(id));
            }
        }
    }

    /// The number of transfers that can get a session. It is zero while the own session is closing or unresponsive,
    /// because further ones to its destination would fare no better.
    fn spare_sessions(&self) -> usize {
        let is_working = self.session.upgrade().is_some_and(|own| own.is_open() && !own.liveness.is_stalled());
        let Some(pool) = self.pool.upgrade().filter(|_| is_working && memory::usage().admits_stream()) else {
            return 0;
        };
        pool.slots.lock().get_mut(&self.key).map_or(0, |slot| slot.spare_sessions())
    }

    async fn move_transfer(self: Arc<Self>, id: TransferId) {
        let Some(pool) = self.pool.upgrade().map(SessionPool) else { return };
        // The sessions that were tried stay leased, so that the next attempt gets another one.
        let mut tried = Vec::new();
        while tried.len() < SESSIONS_TRIED_MAX && self.movable.transfers.is_listed(id) {
            let Some(lease) = self.lease_unused(&pool).await.map(Arc::new) else { return };
            let outcome = self.offer(id, &lease).await;
            tracing::debug!(service = %self.key.1, ?id, ?outcome, "tried to move a transfer to a session of its own");
            if outcome == MoveOutcome::Moved {
                pool.0.metrics.transfers_moved.inc();
            }
            if outcome != MoveOutcome::Misdirected {
                return;
            }
            tried.push(lease);
        }
    }

    async fn offer(&self, id: TransferId, lease: &Arc<Lease>) -> MoveOutcome {
        if self.session.upgrade().is_none_or(|own| own.peer() != lease.peer()) {
            return MoveOutcome::Misdirected;
        }
        // Until its peer's first message arrives, a session fails by the dial timeout, which a congested link can
        // exceed. The peer may have moved the transfer by then.
        if lease.wait_for_settings(&StallSignal::default()).await.is_err() {
            return MoveOutcome::Failed;
        }
        for _ in 0..OFFERS_MAX {
            match self.movable.move_transfer(id, lease.sender(), lease.clone()).await {
                MoveOutcome::TooEarly if self.movable.transfers.is_listed(id) => sleep(OFFER_PAUSE).await,
                outcome => return outcome,
            }
        }
        MoveOutcome::TooEarly
    }

    /// Leases a session without streams, or else a new one. `None` if the destination has too many, or the dial fails.
    async fn lease_unused(&self, pool: &SessionPool) -> Option<Lease> {
        let (key, service) = &self.key;
        let site = pool.0.view.borrow().site.clone();
        let callee = SessionTarget { destination: &self.destination, key, service, site: &site };
        let mut dialing = {
            let mut slots = pool.0.slots.lock();
            let slot = slots.get_mut(&self.key).filter(|slot| slot.spare_sessions() > 0)?;
            let answering = slot.sessions.iter().filter(|session| !session.liveness.is_stalled());
            let mut usable = answering.filter(|session| pool.is_usable(session, callee));
            if let Some(lease) = usable.find_map(|session| Lease::try_new(session.clone(), 1)) {
                return Some(lease);
            }
            if slot.is_full() {
                return None;
            }
            pool.start_dial(callee, &mut slots).ok()?
        };
        let ended = dialing.wait_for(|state| matches!(state, DialState::Ended(_))).await.ok()?.clone();
        let DialState::Ended(Ok(session)) = ended else { return None };
        // A request may have taken the session first. If that is a transfer too, one of them moves on.
        Some(Lease::new(session))
    }
}
