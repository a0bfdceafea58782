//! Stops a gateway in order: it hands its work over while it still serves, and then drains.
//!
//! A gateway with a sibling closes its ports and waits for its connections. Without one, that would cut the cluster off
//! for as long as one connection stays open, and open its standby. Such a gateway drains in two phases instead:
//!
//! | phase | new connections | ends when |
//! | --- | --- | --- |
//! | draining | are served | all connections of a round have ended within it, or after the timeout `drain` |
//! | finishing | are refused; callers wait, and keep standbys closed | the recent connections have ended |
//!
//! The gateway cannot see into sessions. It asks all to end in each round, so one that is old carries a long stream,
//! which has had its time.

use std::time::Duration;

use futures_util::future::join;
use isthmus_federation::NotHandedOver;
use isthmus_model::health::Reach;
use isthmus_proxy::data_plane::{DrainPhase, GatewayDrain};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::{GatewayContext, RunningGateway};
use crate::kube::LEAVE_AFTER;
use crate::peering::exchange::wait_for_successor;

/// The time for the announcement of a sibling that has got its signal at the same moment.
const SIBLING_NOTICE_WITHIN: Duration = Duration::from_millis(100);
/// A round of the drain. A session without long calls ends two round trips after it is asked to.
const DRAIN_ROUND: Duration = Duration::from_secs(1);
/// The time that a connection gets, from its start, to finish its requests. Callers wait 15 s for a site with a
/// standby, which must cover the restart too.
const FINISH_WITHIN: Duration = Duration::from_secs(10);
/// The time for the listeners after both phases. The ports are closed, so it counts towards a standby's delay.
const LAST_CALLS_WITHIN: Duration = Duration::from_millis(250);
/// The least time for the other tasks, which save their state and say goodbye to peers.
const OTHER_TASKS_WITHIN: Duration = Duration::from_secs(1);
/// The polling interval during both phases.
const POLL_INTERVAL: Duration = Duration::from_millis(10);

impl RunningGateway {
    /// Serves until others can take this gateway's calls or it has drained, and then begins the shutdown. Returns the
    /// time that is left for open connections.
    pub(super) async fn leave(&self) -> Duration {
        let leave_at = Instant::now() + LEAVE_AFTER;
        self.hand_over().await;
        if self.state.pod.is_some() {
            self.context.plane.announce_shutdown();
            sleep_until(leave_at).await;
        } else {
            wait_for_successor(&self.catch_up, &self.context.paths).await;
            if self.has_successor() {
                sleep(SIBLING_NOTICE_WITHIN).await;
            }
        }

        let time_left = if let Some(drain) = self.context.plane.gateway_drain().filter(|_| !self.has_successor()) {
            self.drain_while_accepting(drain).await;
            self.finish_requests(drain).await;
            LAST_CALLS_WITHIN
        } else {
            self.outbound.withdraw_address().await;
            self.context.config.drain
        };
        self.context.shutdown.cancel();
        time_left
    }

    /// Whether another gateway of the cluster is up, and is not stopping too.
    fn has_successor(&self) -> bool {
        self.catch_up.read().siblings(Reach::Up).any(|sibling| !self.replica.handle().is_stopping(sibling))
    }

    /// Hands the Raft leadership, the vote and the writing of Kubernetes objects to other gateways. Serving continues.
    async fn hand_over(&self) {
        self.leaving.cancel();
        match self.replica.handle().hand_over().await {
            Ok(successor) => tracing::info!(successor, "another gateway leads the registry now"),
            Err(NotHandedOver::DoesNotLead) => {}
            Err(error) => tracing::info!(%error, "the registry has no leader until the others have elected one"),
        }
        if self.replica.handle().hand_over_vote().await {
            tracing::info!("handed this gateway's Raft vote over to another gateway");
        }
    }

    async fn drain_while_accepting(&self, drain: &GatewayDrain) {
        let ends_at = Instant::now() + self.context.config.drain;
        self.context.plane.announce_shutdown();
        tracing::info!(
            "no other gateway of this cluster can take over: accepting connections while the open ones drain"
        );
        while Instant::now() < ends_at {
            drain.retire_connections(DrainPhase::Draining);
            if wait_while(ends_at.min(Instant::now() + DRAIN_ROUND), || drain.connections().has_retired()).await {
                return;
            }
        }
    }

    async fn finish_requests(&self, drain: &GatewayDrain) {
        let within = self.context.config.drain.min(FINISH_WITHIN);
        self.context.close_client_ports.cancel();
        drain.retire_connections(DrainPhase::Finishing);
        self.outbound.withdraw_address().await;

        // Every connection gets one round, because those that leave by the withdrawn address could not be asked before.
        let first_round_ends_at = Instant::now() + within.min(DRAIN_ROUND);
        let is_busy = || {
            let newest = drain.connections().newest_opened_at();
            newest.is_some_and(|opened_at| Instant::now() < first_round_ends_at.max(opened_at + within))
        };
        // A session that was in its handshake has missed the last request to end.
        while !wait_while(Instant::now() + DRAIN_ROUND, is_busy).await {
            drain.retire_connections(DrainPhase::Finishing);
        }
    }

    /// Waits for shutdown, then gives open requests the time `drain`.
    pub(super) async fn finish(self, drain: Duration) {
        let GatewayContext { plane, tasks, listener_tasks, shutdown, .. } = self.context;
        shutdown.cancelled().await;
        self.source.save().await;
        tasks.close();
        listener_tasks.close();
        let others = timeout(drain.max(OTHER_TASKS_WITHIN), tasks.wait());
        let (listeners, _) = join(timeout(drain, listener_tasks.wait()), others).await;
        let has_connections = plane.gateway_drain().is_some_and(|open| open.connections().newest_opened_at().is_some());
        if listeners.is_err() && has_connections {
            tracing::info!("requests that are still open are dropped");
        }
        self.replica.stop().await;
        plane.telemetry().finish();
    }
}

/// Returns false if the condition still holds at `deadline`.
async fn wait_while(deadline: Instant, holds: impl Fn() -> bool) -> bool {
    while holds() {
        if Instant::now() >= deadline {
            return false;
        }
        sleep(POLL_INTERVAL).await;
    }
    true
}
