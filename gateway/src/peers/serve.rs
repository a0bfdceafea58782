//! The sending side of the health stream.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_federation::raft::protocol::LATEST;
use isthmus_federation::{Handle, caller};
use isthmus_model::decision::drain;
use isthmus_model::health::Links;
use isthmus_model::name::ServiceName;
use isthmus_model::registry::node::NodeId;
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
use isthmus_wire::{links, quota};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep_until};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;
use tonic::{Request, Response, Status};

use super::{HEARTBEAT, QUIET_HEARTBEAT, Watchers};
use crate::paths::PathState;
use crate::quotas::Quotas;
use crate::sidecars::SidecarSources;

/// The most updates queued for a slow peer. Further changes are merged while the queue is full.
const WAITING_MAX: usize = 4;

/// Reports this cluster's capacity, and this gateway's links, to other gateways.
#[derive(Clone)]
pub(crate) struct HealthService {
    /// `None` in tests, which have no federation.
    pub(crate) replica: Option<Handle>,
    pub(crate) view: watch::Receiver<Arc<View>>,
    pub(crate) quotas: Quotas,
    pub(crate) paths: PathState,
    /// Reported only to the gateways of this cluster.
    pub(crate) sources: SidecarSources,
    /// Counts the streams.
    pub(crate) watchers: Watchers,
    pub(crate) shutdown: CancellationToken,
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

/// Returns `current` unless it is `last`, which it then becomes.
fn if_changed<T>(last: &mut Option<Arc<T>>, current: Arc<T>) -> Option<Arc<T>> {
    last.replace(current.clone()).is_none_or(|last| !Arc::ptr_eq(&last, &current)).then_some(current)
}

/// Returns the part of `links` that concerns one watcher.
fn for_watcher(links: &Links, watcher: NodeId) -> Links {
    Links { undialed: links.undialed.get(&watcher).copied().into_iter().collect(), ..links.clone() }
}

/// The next whole second of the clock. Quiet streams look for usage then, all in one wake-up.
fn next_second() -> Instant {
    let millis = UnixMillis::from(SystemTime::now()).0;
    Instant::now() + Duration::from_millis(1_000 - millis % 1_000)
}

/// Changes of links and sources wait for the next update, so that many of them cost one message.
async fn send_updates(
    service: HealthService,
    (request, is_sibling): (HealthRequest, bool),
    updates: mpsc::Sender<Result<HealthUpdate, Status>>,
) {
    let HealthService { mut view, quotas, paths, sources, shutdown, .. } = service;
    let (mut last_sent, mut last_links, mut last_sources) = (Offered::default(), None, None);
    let (mut due_at, mut was_stale, mut had_usage) = (Instant::now(), false, false);
    loop {
        let current = view.borrow_and_update().clone();
        let offered = offered_services(&current, SystemTime::now().into());
        let change = health::changes(&std::mem::replace(&mut last_sent, offered), &last_sent);
        let (stale, limits) = (current.agreement.stale_since.is_some(), quota::encode(&quotas.local_usage()));
        let is_news = change.is_some() || stale != was_stale;
        // Usage and a drain change without a new view.
        let is_quiet = request.is_quiet && limits.is_empty() && !had_usage && current.draining.is_none();
        if is_news || !is_quiet || Instant::now() >= due_at {
            (was_stale, had_usage) = (stale, !limits.is_empty());
            due_at = Instant::now() + if is_quiet { QUIET_HEARTBEAT } else { HEARTBEAT };
            let sources = is_sibling.then(|| if_changed(&mut last_sources, sources.all())).flatten();
            let update = HealthUpdate {
                stale,
                protocol: LATEST,
                keeps_clients: true,
                knows_sidecars: true,
                clock: UnixMillis::from(SystemTime::now()).0,
                limits,
                links: if_changed(&mut last_links, paths.links())
                    .map(|links| links::encode(&for_watcher(&links, request.node))),
                sidecar_sources: sources.map(|sources| links::encode_sources(&sources)),
                ..change.unwrap_or_else(health::heartbeat)
            };
            if updates.send(Ok(update)).await.is_err() {
                return;
            }
        }
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = updates.closed() => return,
            () = sleep_until(if is_quiet { next_second() } else { due_at }) => {}
            changed = view.changed() => if changed.is_err() { return },
        }
    }
}

#[tonic::async_trait]
impl health_server::Health for HealthService {
    type WatchStream = ReceiverStream<Result<HealthUpdate, Status>>;

    async fn watch(&self, request: Request<HealthRequest>) -> Result<Response<Self::WatchStream>, Status> {
        let caller = caller::calling_gateway(&request)?;
        if let Some(replica) = &self.replica {
            replica.check_founding(request.get_ref().founded_at, &caller)?;
        }
        let cluster = caller.cluster().clone();
        let is_sibling = cluster == self.view.borrow().site.cluster;
        let watching = self.watchers.register_watcher(cluster);
        let (updates, stream) = mpsc::channel(WAITING_MAX);
        let sending = send_updates(self.clone(), (request.into_inner(), is_sibling), updates);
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
    async fn a_gateway_reports_a_lost_quorum_at_once_also_on_a_quiet_path() {
        for (is_quiet, heartbeat) in [(false, HEARTBEAT), (true, QUIET_HEARTBEAT)] {
            let began = Instant::now();
            loses_its_quorum_for_one_heartbeat(HealthRequest { node: 2, is_quiet, founded_at: None }).await;
            assert!((heartbeat..=heartbeat + heartbeat / 10).contains(&began.elapsed()), "{:?}", began.elapsed());
        }
    }

    async fn loses_its_quorum_for_one_heartbeat(request: HealthRequest) {
        let agreed = |stale_since| {
            let agreement = Agreement { leader: None, stale_since };
            Arc::new(View { agreement, ..View::empty(site(), Coverage::Complete) })
        };
        let (view, watched) = watch::channel(agreed(None));
        let (updates, mut receiver) = mpsc::channel(WAITING_MAX);
        let quotas = Quotas::new(watch::Sender::default().subscribe());
        let (paths, sources, watchers, shutdown) = Default::default();
        let service = HealthService { replica: None, view: watched, quotas, paths, sources, watchers, shutdown };
        tokio::spawn(send_updates(service, (request, false), updates));
        let mut next = async || receiver.recv().await.expect("an update").expect("no error").stale;
        assert!(!next().await, "the first word");
        view.send_replace(agreed(Some(UnixMillis(1))));
        assert!(next().await, "the change");
        assert!(next().await, "the heartbeat");
        view.send_replace(agreed(None));
        assert!(!next().await, "it is back");
    }
}
