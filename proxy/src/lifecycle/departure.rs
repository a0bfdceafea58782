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
    /// may have left while it was opened. Others name an instance, and end only when that has been ready and then leaves.
    #[must_use]
    pub fn departure(
        &self,
        service: &ServiceName,
        address: IpAddr,
        is_balanced: bool,
    ) -> Option<BoxFuture<'static, ()>> {
        let mut before = Fitness::of(&self.view(), service, address)?;
        if is_balanced && before == Fitness::Unready {
            return Some(Box::pin(ready(())));
        }
        let (mut views, service) = (self.watch_view(), service.clone());
        Some(Box::pin(async move {
            let has_left = |view: &Arc<View>| {
                Fitness::of(view, &service, address).is_some_and(|now| now < std::mem::replace(&mut before, now))
            };
            if views.wait_for(has_left).await.is_err() {
                sleep(UNWATCHED_FOR).await;
            }
        }))
    }
}

/// The state of an instance. Its connections end with each step down.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Fitness {
    Unready,
    /// It is ready and fails its probes. It gets connections if all instances do.
    Silent,
    Serving,
}

impl Fitness {
    /// `None` while a sidecar's view lacks the service, or that keeps its connections.
    fn of(view: &View, service: &ServiceName, address: IpAddr) -> Option<Self> {
        let service = view.services.get(service).filter(|service| service.closes_connections())?;
        let ready = service.endpoints_at(address).iter().filter(|endpoint| endpoint.ready);
        Some(
            ready
                .map(|one| if one.answers_any() { Self::Serving } else { Self::Silent })
                .max()
                .unwrap_or(Self::Unready),
        )
    }
}
