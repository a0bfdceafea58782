//! Detects when an instance leaves a service that is configured to close connections to such instances, like HAProxy's
//! `shutdown-sessions`.

use std::future::ready;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use isthmus_model::name::ServiceName;
use isthmus_model::view::View;
use tokio::time::sleep;

use crate::data_plane::DataPlane;

/// How long a connection stays open after a draining gateway stops watching instances. Sessions move to other gateways
/// in this time.
const DRAIN_GRACE: Duration = Duration::from_secs(3);

impl DataPlane {
    /// Returns a future that completes when the local instance at `address` is no longer ready and healthy in
    /// `service`, or `None` if the service keeps its connections. A load-balanced connection (`is_balanced`) ends at
    /// once if the instance became unready while connecting. A connection to a named instance ends only when the
    /// instance has been ready and then leaves.
    #[must_use]
    pub fn wait_for_instance_departure(
        &self,
        service: &ServiceName,
        address: IpAddr,
        is_balanced: bool,
    ) -> Option<BoxFuture<'static, ()>> {
        let mut before = InstanceHealth::for_instance(&self.view(), service, address)?;
        if is_balanced && before == InstanceHealth::Unready {
            return Some(Box::pin(ready(())));
        }
        let mut views = self.watch_view();
        let service = service.clone();
        Some(Box::pin(async move {
            let has_left = |view: &Arc<View>| {
                InstanceHealth::for_instance(view, &service, address)
                    .is_some_and(|now| now < std::mem::replace(&mut before, now))
            };
            if views.wait_for(has_left).await.is_err() {
                sleep(DRAIN_GRACE).await;
            }
        }))
    }
}

/// The health of an instance, from worst to best. Each change to a worse state closes its connections.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum InstanceHealth {
    Unready,
    /// The instance is ready, but fails its probes. It gets connections only if all instances fail their probes.
    FailingProbes,
    /// It may also be a secondary address, which keeps its connections.
    Serving,
}

impl InstanceHealth {
    /// Returns the health of the instance at `address`. `None` if the view lacks the service, or the service does not
    /// close connections to departed instances.
    fn for_instance(view: &View, service: &ServiceName, address: IpAddr) -> Option<Self> {
        let service = view.services.get(service).filter(|service| service.closes_connections())?;
        let ready = service.endpoints_at(address).iter().filter(|endpoint| endpoint.ready);
        Some(
            ready
                .map(|one| if one.fails_all_probes() { Self::FailingProbes } else { Self::Serving })
                .max()
                .unwrap_or(Self::Unready),
        )
    }
}
