//! Stops a gateway in order: it hands its work over while it still serves, and then drains.

use futures_util::future::join;
use isthmus_federation::NotHandedOver;
use isthmus_model::health::Reach;
use isthmus_proxy::http::h1::server::LAST_REQUEST_WITHIN;
use tokio::time::{Instant, sleep_until, timeout};

use super::{GatewayContext, RunningGateway};
use crate::kube::LEAVE_AFTER;
use crate::peers::wait_for_successor;

impl RunningGateway {
    /// Serves until others can take this gateway's calls, and then begins the shutdown.
    pub(super) async fn leave(&self) {
        let leave_at = Instant::now() + LEAVE_AFTER;
        self.hand_over().await;
        if self.state.pod.is_some() {
            self.context.plane.announce_shutdown();
            sleep_until(leave_at).await;
        } else {
            wait_for_successor(&self.catch_up, &self.context.paths).await;
            self.drain_clients_first_if_alone().await;
        }
        self.outbound.withdraw_address().await;
        self.context.shutdown.cancel();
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

    /// Lets idle clients send their last request while the east-west and control ports are still open. Without a
    /// sibling, that wait would otherwise cut the cluster off for as long as a standby's delay.
    async fn drain_clients_first_if_alone(&self) {
        if self.catch_up.read().siblings(Reach::Up).next().is_some() {
            return;
        }
        let GatewayContext { config, client_tasks, close_client_ports, .. } = &self.context;
        close_client_ports.cancel();
        client_tasks.close();
        // Longer connections drain with the rest.
        let _ = timeout(config.drain.min(LAST_REQUEST_WITHIN), client_tasks.wait()).await;
    }

    /// Waits for shutdown, then drains open requests.
    pub(super) async fn finish(self) {
        let GatewayContext { config, plane, tasks, client_tasks, shutdown, .. } = self.context;
        shutdown.cancelled().await;
        self.source.save().await;
        tasks.close();
        client_tasks.close();
        if timeout(config.drain, join(tasks.wait(), client_tasks.wait())).await.is_err() {
            tracing::info!("requests that are still open are dropped");
        }
        self.replica.stop().await;
        plane.telemetry().finish();
    }
}
