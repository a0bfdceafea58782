//! Gets a request its stream: on a pooled session, or on the one that a dial opens.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::OptionFuture;
use isthmus_identity::tls::dial::DIAL_TIMEOUT;
use tokio::sync::watch;
use tokio::time::{Instant, sleep_until};

use super::refusals::{RemoteService, SessionAnswer};
use super::slots::{SessionChoice, SessionSlots};
use super::{DialState, Lease, PoolState, Session, SessionPool, SessionPoolKey, SessionTarget};
use crate::upstream::dial::{Dial, DialError, FirstMessage};
use crate::upstream::stall::{PeerStall, StallSignal};

/// How long a request waits for the stalled dial of a dedicated session before it shares a session with a long stream.
/// A lost SYN is retransmitted after one second.
const DEDICATED_SESSION_WAIT: Duration = Duration::from_secs(2);

enum Pooled {
    Leased(Lease),
    Dialing(Wait),
}

/// A request's wait for a session.
struct Wait {
    dialing: watch::Receiver<DialState>,
    /// An unresponsive session that the request uses instead of the dial if its peer answers again.
    stalled_session: Option<Arc<Session>>,
    /// Whether the dial is for this request alone. If so, `can_share` says whether an existing session could be used
    /// instead.
    is_dedicated: bool,
    can_share: bool,
}

impl SessionPool {
    pub(super) async fn lease(
        &self,
        callee: SessionTarget<'_>,
        may_spread: bool,
        stall_signal: &StallSignal,
    ) -> Result<Lease, DialError> {
        match self.lease_or_dial(callee, may_spread)? {
            Pooled::Leased(lease) => Ok(lease),
            Pooled::Dialing(wait) => Box::pin(self.wait_for_session(callee, wait, may_spread, stall_signal)).await,
        }
    }

    /// Waits for a dial to finish, or for an unresponsive session to answer again.
    async fn wait_for_session(
        &self,
        callee: SessionTarget<'_>,
        mut wait: Wait,
        mut may_spread: bool,
        stall_signal: &StallSignal,
    ) -> Result<Lease, DialError> {
        let mut step = stall_signal.begin_step(false);
        let began = Instant::now();
        let deadline = began + DIAL_TIMEOUT;
        // The timeout error of a dial that began before this request. The request redials until its own deadline.
        let mut timed_out = None;
        loop {
            let dialing = wait.dialing.borrow_and_update().clone();
            match dialing {
                DialState::Running(stall) => {
                    // New connections may hang while the open ones work.
                    let is_alive = |stall: &PeerStall| self.has_answered_since(callee.key, stall.since);
                    let is_unneeded = wait.can_share && stall.as_ref().is_some_and(is_alive);
                    if is_unneeded
                        && let Pooled::Leased(lease) = self.lease_or_dial(callee, false)?
                        && !lease.is_congested()
                    {
                        return Ok(lease);
                    }
                    let stalled = wait.stalled_session.as_ref().map(|session| &session.liveness);
                    step.report_stall(stalled.and_then(|liveness| liveness.stall()).or(stall).filter(|_| !is_unneeded));
                    tokio::select! {
                        changed = wait.dialing.changed() => {
                            changed.map_err(|_| DialError::Abandoned)?;
                            continue;
                        }
                        Some(()) = OptionFuture::from(stalled.map(|liveness| liveness.wait_until_responsive())) => {}
                        () = sleep_until(began + DEDICATED_SESSION_WAIT), if wait.can_share && stall.is_some() => may_spread = false,
                        () = sleep_until(deadline), if timed_out.is_some() => {
                            return Err(timed_out.unwrap_or(DialError::Abandoned));
                        }
                    }
                }
                DialState::Ended(Ok(session)) => {
                    // More requests may have waited than the new session allows streams.
                    let most = if wait.is_dedicated { 1 } else { session.streams_max() };
                    if let Some(lease) = Lease::try_new(session, most) {
                        return Ok(lease);
                    }
                }
                DialState::Ended(Err(_)) if wait.can_share => may_spread = false,
                DialState::Ended(Err(error)) if error.is_timeout() && Instant::now() < deadline => {
                    timed_out = Some(error);
                }
                DialState::Ended(Err(error)) => return Err(error),
            }
            wait = match self.lease_or_dial(callee, may_spread)? {
                Pooled::Leased(lease) => return Ok(lease),
                Pooled::Dialing(wait) => wait,
            };
        }
    }

    /// Returns a lease on a pooled session, or a dial to wait for. `may_spread` allows a dedicated session for this
    /// request.
    fn lease_or_dial(&self, callee: SessionTarget<'_>, may_spread: bool) -> Result<Pooled, DialError> {
        let mut slots = self.0.slots.lock();
        let key = callee.slot_key();
        let slot = match slots.get_mut(&key) {
            Some(slot) => slot,
            None => slots.get_or_insert(&key).ok_or(DialError::PoolFull)?,
        };
        slot.sessions.retain(|session| self.is_usable(session, callee));
        let SessionChoice { session, needs_dial, is_dedicated } = slot.choose_session(may_spread);
        let has_others = session.is_some();
        let is_first = slot.dials.is_empty();
        let stalled_session = if has_others { None } else { slot.sessions.last().cloned() };
        let dialing = if is_dedicated || (needs_dial && is_first) {
            Some(self.start_dial(callee, &mut slots)?)
        } else {
            slot.dials.first().cloned()
        };
        let lease = match (session, dialing.is_some()) {
            _ if is_dedicated => None,
            // On a full session, a request would wait for another to end, which may be never.
            (Some(session), true) => {
                let most = session.streams_max();
                Lease::try_new(session, most)
            }
            (session, _) => session.map(Lease::new),
        };
        let wait = |dialing| {
            Pooled::Dialing(Wait { dialing, stalled_session, is_dedicated, can_share: is_dedicated && has_others })
        };
        lease.map(Pooled::Leased).or_else(|| dialing.map(wait)).ok_or(DialError::Abandoned)
    }

    /// Dials in its own task: a client that disconnects must not end the dial for the others.
    pub(super) fn start_dial(
        &self,
        callee: SessionTarget<'_>,
        slots: &mut SessionSlots,
    ) -> Result<watch::Receiver<DialState>, DialError> {
        let key = callee.slot_key();
        let dial = self.0.new_dial(callee, slots);
        let (state, dialing) = watch::channel(DialState::Running(None));
        slots.get_or_insert(&key).ok_or(DialError::PoolFull)?.dials.push(dialing.clone());
        let shared = self.0.clone();
        let own = dialing.clone();
        tokio::spawn(async move {
            let on_stall = |stall| drop(state.send_replace(DialState::Running(stall)));
            let ended = shared.open_session(dial, &key, on_stall).await;
            let mut slots = shared.slots.lock();
            if let Some(slot) = slots.get_mut(&key) {
                slot.end_dial(&own, ended.as_ref().ok());
                slots.remove_if_empty(&key);
            }
            drop(slots);
            state.send_replace(DialState::Ended(ended));
        });
        Ok(dialing)
    }
}

impl PoolState {
    /// Runs `dial`, unless its destination keeps refusing this cluster.
    pub(super) async fn open_session(
        self: &Arc<Self>,
        dial: Dial,
        key: &SessionPoolKey,
        on_stall: impl FnMut(Option<PeerStall>),
    ) -> Result<Arc<Session>, DialError> {
        let refusing = self.admit_dial(key)?;
        let opened = dial.run(&self.identity, self.view.clone(), &self.metrics, on_stall).await;
        match (refusing, &opened) {
            (Some(target), Ok(opened)) => {
                tokio::spawn(Arc::clone(self).record_first_message(target, opened.first_message.clone()));
            }
            (Some(target), Err(DialError::Tls(..) | DialError::Identity(..))) => {
                self.record_answer(target, SessionAnswer::Rejected)
            }
            (Some(target), Err(_)) => self.record_answer(target, SessionAnswer::Missing),
            (None, _) => {}
        }
        Ok(Session::start(opened?, self, key.clone()))
    }

    /// Fails if the dials to `key` are suspended. Returns their target if it refuses the own gateway.
    fn admit_dial(&self, key: &SessionPoolKey) -> Result<Option<RemoteService>, DialError> {
        let Some(target) = RemoteService::of(key) else { return Ok(None) };
        let view = self.view.borrow().clone();
        if !self.refused_sessions.lock().admit(&target, &view, Instant::now()) {
            let error = DialError::Suspended(target.cluster);
            self.metrics.count_failed_handshake(error.failure_reason());
            return Err(error);
        }
        Ok(target.is_refusing(&view).then_some(target))
    }

    async fn record_first_message(self: Arc<Self>, target: RemoteService, mut message: watch::Receiver<FirstMessage>) {
        let answer = match message.wait_for(|message| *message != FirstMessage::None).await.map(|message| *message) {
            Ok(FirstMessage::Settings) => SessionAnswer::Accepted,
            Ok(FirstMessage::Refusal) => SessionAnswer::Rejected,
            Ok(FirstMessage::None) | Err(_) => SessionAnswer::Missing,
        };
        self.record_answer(target, answer);
    }

    fn record_answer(&self, target: RemoteService, answer: SessionAnswer) {
        self.refused_sessions.lock().record(target, answer, Instant::now());
    }
}
