//! Runs a request's attempts. One that was sent and is overdue goes on beside the next, and the first response counts.

use std::pin::Pin;
use std::sync::Arc;

use isthmus_model::view::Site;

use super::Outgoing;
use super::attempt::Ended;
use crate::http::replay::Replay;
use crate::upstream::balance::Pick;
use crate::upstream::balance::attempts::{Attempts, Delivery, Leaving};
use crate::upstream::suspicion::Suspicion;

/// The attempts of one request that are running. `F` is an attempt's future.
pub(super) struct Hedge<'a, F> {
    /// For the attempts up to the overdue one, and for those after it. A request is repeated in this way only once.
    suspicions: &'a [Suspicion; 2],
    outgoing: &'a Outgoing<'a>,
    site: &'a Arc<Site>,
    earlier: Option<Pin<Box<F>>>,
}

impl<'a, F: Future<Output = Ended>> Hedge<'a, F> {
    pub(super) fn new(suspicions: &'a [Suspicion; 2], outgoing: &'a Outgoing<'a>, site: &'a Arc<Site>) -> Self {
        Self { suspicions, outgoing, site, earlier: None }
    }

    /// Starts the next attempt, and runs it until it ends or the earlier one gets a response. If it is overdue and
    /// `attempts` has found another way, the error says how far it got. `None` if no attempt is left.
    pub(super) async fn next(
        &mut self,
        attempts: &mut Attempts<'_>,
        start: impl FnOnce(Pick, &'a Suspicion) -> F,
    ) -> Option<Result<Ended, Delivery>> {
        let Some(pick) = attempts.next().await else { return Some(Ok(self.earlier.take()?.await)) };
        let (to, suspicion) = (pick.key().clone(), &self.suspicions[usize::from(self.earlier.is_some())]);
        let mut attempt = Box::pin(start(pick, suspicion));
        let body = &self.outgoing.body;
        let leaving = || match body {
            Replay::Whole(..) => Leaving::Beside,
            Replay::Streamed(_) => body.kept_len().map_or(Leaving::Never, Leaving::Instead),
        };
        let running = attempts.run_or_leave(attempt.as_mut(), suspicion, &to, self.site, leaving);
        let ended = tokio::select! {
            biased;
            ended = running => ended,
            Some(ended) = response_of(&mut self.earlier) => Ok(ended),
        };
        match &ended {
            Ok(Ended { result: Ok(_), .. }) => self.earlier = None,
            Err(Delivery::Delivered) if matches!(body, Replay::Whole(..)) => self.earlier = Some(attempt),
            Ok(_) | Err(_) => {}
        }
        Some(ended)
    }
}

/// Waits for the end of the `earlier` attempt, if there is one, and returns it if it has a response.
async fn response_of<F: Future<Output = Ended>>(earlier: &mut Option<Pin<Box<F>>>) -> Option<Ended> {
    let ended = earlier.as_mut()?.await;
    *earlier = None;
    ended.result.is_ok().then_some(ended)
}
