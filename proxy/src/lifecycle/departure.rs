//! Tells when an instance has left a service that closes its connections then, as HAProxy's `shutdown-sessions` does.

use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use isthmus_model::name::ServiceName;
use isthmus_model::view::View;
use tokio::time::sleep;

use crate::data_plane::DataPlane;

/// The grace period of a connection at a draining gateway, which has stopped watching instances. Sessions move meanwhile.
const UNWATCHED_FOR: Duration = Duration::from_secs(3);

impl DataPlane {
    /// Returns a future that completes when the local instance at `address` is no longer ready and healthy in `service`.
    /// `None` if the service keeps its connections. A connection that `is_balanced` was meant for a ready instance, which
    /// may have left while it was opened. Others name an instance, and end only when that has served and then stops.
    #[must_use]
    pub fn departure(
        &self,
        service: &ServiceName,
        address: IpAddr,
        is_balanced: bool,
    ) -> Option<BoxFuture<'static, ()>> {
        let view = self.view();
        let there = view.services.get(service).filter(|service| service.closes_connections())?.endpoints_at(address);
        if is_balanced && !there.iter().any(|endpoint| endpoint.ready) {
            return Some(Box::pin(ready(())));
        }
        // A ready instance gets connections while it fails its probes, too, if all do.
        let mut has_served = serves(&view, service, address) == Some(true);
        let (mut views, service) = (self.watch_view(), service.clone());
        Some(Box::pin(async move {
            let has_left = |view: &Arc<View>| {
                let serves = serves(view, &service, address);
                has_served |= serves == Some(true);
                has_served && serves == Some(false)
            };
            if views.wait_for(has_left).await.is_err() {
                sleep(UNWATCHED_FOR).await;
            }
        }))
    }
}

/// Whether the instance serves. `None` while a sidecar's view lacks the service, or that has dropped the option.
fn serves(view: &View, service: &ServiceName, address: IpAddr) -> Option<bool> {
    let service = view.services.get(service).filter(|service| service.closes_connections())?;
    Some(service.endpoints_at(address).iter().any(|endpoint| endpoint.answers_any()))
}
