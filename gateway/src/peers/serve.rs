//! The sending side of the health stream.

use std::sync::Arc;
use std::time::SystemTime;

use isthmus_federation::caller;
use isthmus_federation::raft::protocol::LATEST;
use isthmus_model::decision::drain;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::service::Capacity;
use isthmus_model::service::headless::INSTANCES_PER_CLUSTER_MAX;
use isthmus_model::service::selection::{
    SIDECARS_PER_CLUSTER_MAX, SidecarGroup, SidecarId, Sidecars, VARIANTS_PER_CLUSTER_MAX, Variant, Variants,
};
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::View;
use isthmus_wire::health::{self, Offered};
use isthmus_wire::peer::{HealthRequest, HealthUpdate, health_server};
use isthmus_wire::quota;
use tokio::sync::{mpsc, watch};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{HEARTBEAT, Watchers};
use crate::quotas::Quotas;

/// The most updates queued for a slow peer. Further changes are merged while the queue is full.
const WAITING_MAX: usize = 4;

/// Reports this cluster's capacity to other gateways.
pub struct HealthService {
    view: watch::Receiver<Arc<View>>,
    quotas: Quotas,
    watchers: Watchers,
    shutdown: CancellationToken,
}

impl HealthService {
    /// Creates a service that reports `view` and `quotas` until `shutdown`, and counts its streams in `watchers`.
    #[must_use]
    pub fn new(
        view: watch::Receiver<Arc<View>>,
        quotas: Quotas,
        watchers: Watchers,
        shutdown: CancellationToken,
    ) -> Self {
        Self { view, quotas, watchers, shutdown }
    }
}

/// Returns the services and instances that this cluster offers. Their capacity shrinks gradually during a drain.
pub(super) fn offered_services(view: &View, now: UnixMillis) -> Offered {
    let remaining = |since, capacity: &Capacity| Capacity {
        ready: drain::advertised_instances(capacity.ready, since, now),
        ..*capacity
    };
    let variants = within_limit(&view.offered_variants, VARIANTS_PER_CLUSTER_MAX, |all| all.len());
    let instances = within_limit(&view.offered_instances, INSTANCES_PER_CLUSTER_MAX, |all| all.len());
    let count = |sidecars: &Sidecars| sidecars.iter().map(|group| group.ids.len()).sum();
    let sidecars = within_limit(&view.offered_sidecars, SIDECARS_PER_CLUSTER_MAX, count);
    let Some(since) = view.draining else {
        return Offered { services: view.offered.clone(), instances, variants, sidecars };
    };
    let drained =
        |variant: &Variant| Variant { capacity: remaining(since, &variant.capacity), labels: variant.labels.clone() };
    let services = view.offered.iter().map(|(name, capacity)| (name.clone(), remaining(since, capacity)));
    let variants =
        variants.iter().map(|(name, variants)| (name.clone(), variants.iter().map(drained).collect::<Variants>()));
    let few = |sidecars: &Sidecars| -> Sidecars {
        let all = u32::try_from(count(sidecars)).unwrap_or(u32::MAX);
        let mut left = drain::advertised_instances(all, since, now) as usize;
        let some = |group: &SidecarGroup| {
            let ids: Vec<SidecarId> = group.ids.iter().take(left).copied().collect();
            left -= ids.len();
            SidecarGroup { variant: group.variant, ids }
        };
        sidecars.iter().map(some).collect()
    };
    let sidecars = sidecars.iter().map(|(name, sidecars)| (name.clone(), few(sidecars)));
    Offered {
        services: services.collect(),
        instances,
        variants: variants.collect(),
        sidecars: sidecars.filter(|(_, sidecars)| count(sidecars) > 0).collect(),
    }
}

/// Selects services whose `count` sums to at most `limit`, with a fair share for each namespace.
fn within_limit<T>(
    all: &OrdMap<ServiceName, Arc<[T]>>,
    limit: usize,
    count: impl Fn(&Arc<[T]>) -> usize,
) -> OrdMap<ServiceName, Arc<[T]>> {
    if all.values().map(&count).sum::<usize>() <= limit {
        return all.clone();
    }
    let wanted = all.iter().map(|(name, part)| (&name.namespace, name, count(part)));
    let admitted = SharedLimit { limit, unit: "instances" }.admit(wanted);
    all.iter().filter(|(name, _)| admitted.contains(name)).map(|(name, part)| (name.clone(), part.clone())).collect()
}

async fn send_updates(
    mut view: watch::Receiver<Arc<View>>,
    quotas: Quotas,
    updates: mpsc::Sender<Result<HealthUpdate, Status>>,
    shutdown: CancellationToken,
) {
    let mut last_sent = Offered::default();
    loop {
        let current = view.borrow_and_update().clone();
        let limits = quota::encode(&quotas.local_usage());
        let update = HealthUpdate { limits, ..next_update(&current, &mut last_sent) };
        if updates.send(Ok(update)).await.is_err() {
            return;
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = updates.closed() => return,
            () = tokio::time::sleep(HEARTBEAT) => {}
            changed = view.changed() => if changed.is_err() { return },
        }
    }
}

/// Returns the changes since `last_sent`, or a heartbeat if there are none.
fn next_update(view: &View, last_sent: &mut Offered) -> HealthUpdate {
    let current = offered_services(view, SystemTime::now().into());
    let change = health::changes(last_sent, &current).unwrap_or_else(health::heartbeat);
    *last_sent = current;
    let (stale, clock) = (view.agreement.stale_since.is_some(), UnixMillis::from(SystemTime::now()).0);
    HealthUpdate { stale, protocol: LATEST, keeps_clients: true, knows_sidecars: true, clock, ..change }
}

#[tonic::async_trait]
impl health_server::Health for HealthService {
    type WatchStream = ReceiverStream<Result<HealthUpdate, Status>>;

    async fn watch(&self, request: Request<HealthRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let watching =
            self.watchers.register_watcher(caller::calling_gateway(&request)?.id().trust_domain.cluster.clone());
        let (updates, stream) = mpsc::channel(WAITING_MAX);
        let sending = send_updates(self.view.clone(), self.quotas.clone(), updates, self.shutdown.clone());
        tokio::spawn(async move {
            sending.await;
            drop(watching);
        });
        Ok(Response::new(ReceiverStream::new(stream)))
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::health::Agreement;
    use isthmus_model::view::{Coverage, Site};

    use super::*;

    fn site() -> Site {
        let locality = "eu-west/z1".parse().expect("valid");
        Site { federation: "acme.mesh".parse().expect("valid"), cluster: "eu-west".parse().expect("valid"), locality }
    }

    #[tokio::test(start_paused = true)]
    async fn a_gateway_reports_a_lost_quorum_until_it_returns() {
        let agreed = |stale_since| {
            let agreement = Agreement { leader: None, stale_since };
            Arc::new(View { agreement, ..View::empty(site(), Coverage::Complete) })
        };
        let (view, watched) = watch::channel(agreed(None));
        let (updates, mut receiver) = mpsc::channel(WAITING_MAX);
        let quotas = Quotas::new(watch::Sender::default().subscribe());
        tokio::spawn(send_updates(watched, quotas, updates, CancellationToken::new()));
        let mut next = async || receiver.recv().await.expect("an update").expect("no error").stale;
        assert!(!next().await, "the first word");
        view.send_replace(agreed(Some(UnixMillis(1))));
        assert!(next().await, "the change");
        assert!(next().await, "the heartbeat");
        view.send_replace(agreed(None));
        assert!(!next().await, "it is back");
    }
}
