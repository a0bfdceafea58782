//! Ends sessions when a sidecar's workload leaves a service, or a gateway of its cluster stops.
//!
//! Callers in other clusters keep their sessions, which a gateway passes through without terminating them. Only this
//! sidecar can make them open new ones, which a gateway then routes elsewhere. Requests in flight are answered. Callers
//! in the own cluster see each instance, and leave by themselves.
//!
//! Callers learn a moment later than this sidecar that its workload left a service. Their requests until then are still
//! served, by the rules that applied before it left.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use http::{Method, Request};
use isthmus_decision::plan::{Upstream, UpstreamKey};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::service::Endpoint;
use isthmus_model::service::selection::Selection;
use isthmus_model::value::map::DiffItem;
use isthmus_model::view::{Service, View};
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::watch;
use tokio::time::{Instant, sleep, timeout};

use crate::data_plane::DataPlane;
use crate::http::Body;
use crate::upstream::session::SessionTarget;
use crate::upstream::stall::StallSignal;

/// How long requests for a service are served after the workload left it. Its callers know within a fraction of that.
const SERVED_FOR: Duration = Duration::from_secs(2);
/// How long a caller's view may be ahead of this sidecar's, in which the workload is not ready yet.
const READY_WITHIN: Duration = Duration::from_secs(2);
/// The maximum number of remembered services that the workload has left. The oldest are forgotten first.
const LEFT_MAX: usize = 64;
/// The authority of a gateway's shutdown notice, which ends the sessions that pass through that gateway. It names no
/// service.
const HOST: &str = "retire.isthmus";
/// The timeout for a sidecar's response to a shutdown notice.
const ANSWER_WITHIN: Duration = Duration::from_secs(2);

/// The state that sessions from other clusters depend on.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Presence {
    /// The services in which the workload is ready.
    services: BTreeSet<ServiceName>,
    /// The number of shutdown notices from each gateway, by its source address.
    stopped: BTreeMap<IpAddr, u32>,
}

/// A service that the workload has left.
#[derive(Debug)]
struct Left {
    service: ServiceName,
    /// The last view that had the workload in the service.
    view: Arc<View>,
    at: Instant,
}

/// The services that a sidecar's workload is in, and those that it has just left.
#[derive(Debug, Default)]
pub(crate) struct SessionDrain {
    presence: watch::Sender<Presence>,
    left: Mutex<Vec<Left>>,
    /// Whether `left` has entries. Every request checks this, which saves taking the lock.
    has_left: AtomicBool,
}

impl SessionDrain {
    /// Tracks the services that have an instance at `address`. Never returns.
    pub(crate) async fn track_services(&self, mut views: watch::Receiver<Arc<View>>, address: IpAddr) {
        let mut last = views.borrow_and_update().clone();
        let all = last.services.values().filter(|service| accepts_traffic(service, address));
        let all = all.map(|service| service.name.clone()).collect();
        self.presence.send_modify(|presence| presence.services = all);
        loop {
            let has_left = self.has_left.load(Ordering::Acquire);
            // Views are large, so drop the old one in time even if no request looks it up.
            let longest = if has_left { SERVED_FOR } else { Duration::MAX };
            match timeout(longest, views.changed()).await {
                Ok(Ok(())) => {
                    let next = views.borrow_and_update().clone();
                    self.record_changes(&last, &next, address);
                    last = next;
                }
                Ok(Err(_)) => return std::future::pending().await,
                Err(_) => self.has_left.store(!self.lock().is_empty(), Ordering::Release),
            }
        }
    }

    fn record_changes(&self, last: &Arc<View>, next: &View, address: IpAddr) {
        let mut come = Vec::new();
        let mut gone = Vec::new();
        for item in last.services.diff(&next.services) {
            let (name, was, is) = match item {
                DiffItem::Add(name, is) => (name, None, Some(is)),
                DiffItem::Remove(name, was) => (name, Some(was), None),
                DiffItem::Update { old: (name, was), new: (_, is) } => (name, Some(was), Some(is)),
            };
            let accepts_traffic = |service: &Arc<Service>| accepts_traffic(service, address);
            match (was.is_some_and(accepts_traffic), is.is_some_and(accepts_traffic)) {
                (false, true) => come.push(name.clone()),
                (true, false) => gone.push(name.clone()),
                _ => {}
            }
            let is_at = |service: &Arc<Service>| is_at(service, address);
            if was.is_some_and(is_at) && !is.is_some_and(is_at) {
                self.lock().push(Left { service: name.clone(), view: last.clone(), at: Instant::now() });
                self.has_left.store(true, Ordering::Release);
            }
        }
        self.presence.send_if_modified(|presence| {
            presence.services.retain(|name| !gone.contains(name));
            let has_changed = !gone.is_empty() || !come.is_empty();
            presence.services.extend(come);
            has_changed
        });
    }

    fn lock(&self) -> MutexGuard<'_, Vec<Left>> {
        let mut left = self.left.lock();
        left.retain(|left| left.at.elapsed() < SERVED_FOR);
        let surplus = left.len().saturating_sub(LEFT_MAX);
        left.drain(..surplus);
        left
    }

    /// Returns the last view that had the workload in `service`, if it left within [`SERVED_FOR`].
    pub(crate) fn last_view(&self, service: &ServiceName) -> Option<Arc<View>> {
        if !self.has_left.load(Ordering::Acquire) {
            return None;
        }
        let left = self.lock();
        self.has_left.store(!left.is_empty(), Ordering::Release);
        left.iter().rev().find(|left| left.service == *service).map(|left| left.view.clone())
    }

    /// Resolves when a session from another cluster should end: the workload is no longer ready in `service`, or the
    /// gateway at `source`, which passes the session through, shuts down. `selection` is from the session's SNI.
    pub(crate) async fn wait_for_drain(&self, service: &ServiceName, selection: Option<&Selection>, source: IpAddr) {
        let mut presence = self.presence.subscribe();
        let stops = |presence: &Presence| presence.stopped.get(&source).copied().unwrap_or(0);
        let before = presence.borrow_and_update().stopped.get(&source).copied().unwrap_or(0);
        let is_present = |presence: &Presence| presence.services.contains(service);
        // A session for a named instance ignores readiness: members of a database connect before they are ready.
        let names_instance = matches!(selection, Some(Selection::Instance(_)));
        if !names_instance {
            let arriving = presence.wait_for(|presence| is_present(presence) || stops(presence) != before);
            let _ = timeout(READY_WITHIN, arriving).await;
        }
        let is_over = |presence: &Presence| stops(presence) != before || !(names_instance || is_present(presence));
        if presence.wait_for(is_over).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Resolves at the next shutdown notice from the gateway at `source`.
    pub(crate) async fn wait_for_shutdown_notice(&self, source: IpAddr) {
        let mut presence = self.presence.subscribe();
        let before = presence.borrow_and_update().stopped.get(&source).copied();
        if presence.wait_for(|presence| presence.stopped.get(&source).copied() != before).await.is_err() {
            std::future::pending::<()>().await;
        }
    }

    /// Records a gateway's shutdown notice, which ends the sessions from `source`. Returns whether `request` is such a
    /// notice.
    pub(crate) fn take_notice<B>(
        &self,
        request: &Request<B>,
        peer: &SpiffeId,
        own: Option<&SpiffeId>,
        source: IpAddr,
    ) -> bool {
        let is_notice = request.uri().authority().is_some_and(|authority| authority == HOST);
        let is_gateway = peer.is_gateway() && own.is_some_and(|own| own.trust_domain == peer.trust_domain);
        if is_notice && is_gateway {
            self.presence.send_modify(|presence| *presence.stopped.entry(source).or_default() += 1);
        }
        is_notice && is_gateway
    }
}

fn is_at(service: &Service, address: IpAddr) -> bool {
    service.endpoints.iter().any(|endpoint| endpoint.address == address)
}

/// Whether the instance at `address` is ready, even if that is a secondary address.
fn accepts_traffic(service: &Service, address: IpAddr) -> bool {
    service.endpoints.iter().any(|endpoint| endpoint.address == address && endpoint.ready)
}

/// Resolves after [`READY_WITHIN`] if the session's SNI selects another instance, which the gateway did not know yet
/// when it routed the session. Never resolves otherwise.
pub(crate) async fn belongs_elsewhere(
    plane: &DataPlane,
    service: &ServiceName,
    selection: Option<&Selection>,
    address: IpAddr,
) {
    let Some(Selection::Sidecar { id, .. }) = selection else { return std::future::pending().await };
    sleep(READY_WITHIN).await;
    let is_elsewhere = {
        let view = plane.view();
        let service = view.services.get(service);
        // The selection may name another address of this same instance.
        let is_own = |endpoint: &Endpoint| endpoint.address == address && !endpoint.secondary;
        service.is_some_and(|service| {
            let meant = service.for_selection(&view.site.cluster, &Selection::Exactly(*id));
            service.endpoints.iter().any(is_own)
                && meant.endpoints.iter().any(|endpoint| endpoint.address != address && endpoint.accepts_traffic())
        })
    };
    if !is_elsewhere {
        std::future::pending::<()>().await;
    }
}

impl DataPlane {
    /// Sends a shutdown notice to a sidecar of the own cluster, which then ends the sessions that pass through this
    /// gateway. Returns false if the sidecar does not answer.
    pub async fn retire_sessions(&self, sidecar: std::net::SocketAddr) -> bool {
        let view = self.view();
        let endpoint = view.services_at(sidecar.ip()).find_map(|service| {
            let mut there = service.endpoints.iter().filter(|endpoint| endpoint.address == sidecar.ip());
            Some((there.find(|endpoint| endpoint.sidecar_port == Some(sidecar.port()))?.clone(), service.name.clone()))
        });
        // A sidecar whose workload has left all services has already ended its sessions.
        let Some((endpoint, service)) = endpoint else { return true };
        let destination = Upstream::Local(endpoint);
        let key = UpstreamKey::Local(sidecar);
        let notifying = async {
            let callee = SessionTarget { destination: &destination, key: &key, service: &service, site: &view.site };
            let lease = self.sessions().lease_stream(callee, &StallSignal::default()).await;
            let lease = lease.map_err(|error| error.to_string())?;
            let mut request = Request::new(Body::empty());
            *request.method_mut() = Method::OPTIONS;
            *request.uri_mut() = format!("http://{HOST}/").parse().expect("a URI");
            lease.send(request, None).await.map(drop).map_err(|error| error.to_string())
        };
        let notified = timeout(ANSWER_WITHIN, notifying)
            .await
            .unwrap_or_else(|_| Err("the sidecar does not answer the shutdown notice".to_owned()));
        notified.inspect_err(|error| tracing::debug!(%sidecar, error, "the shutdown notice failed")).is_ok()
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use isthmus_model::view::{Coverage, Site};

    use super::*;

    const OWN: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 1));
    const GATEWAY: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, 9));

    fn reviews() -> ServiceName {
        "shop/reviews".parse().expect("valid")
    }

    /// Builds a view with one service. `ready` is `None` if the workload is not in it.
    fn view(ready: Option<bool>) -> Arc<View> {
        let site = Site {
            federation: "acme.mesh".parse().expect("valid"),
            cluster: "us-east".parse().expect("valid"),
            locality: "r1".parse().expect("valid"),
        };
        let endpoint = |ready| Endpoint {
            address: OWN,
            ports: BTreeMap::from([(80, 8080)]),
            sidecar_port: Some(15006),
            workload: "shop/reviews".parse().expect("valid"),
            ready,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        };
        let service = Service { endpoints: ready.map(endpoint).into_iter().collect(), ..Service::new(reviews()) };
        Arc::new(View::empty(site, Coverage::Complete).with_services([service]))
    }

    /// Starts a [`SessionDrain`] that tracks the views from the returned sender.
    fn start_drain_tracking(ready: Option<bool>) -> (Arc<SessionDrain>, watch::Sender<Arc<View>>) {
        let (publish, views) = watch::channel(view(ready));
        let drain = Arc::new(SessionDrain::default());
        let following = drain.clone();
        tokio::spawn(async move { following.track_services(views, OWN).await });
        (drain, publish)
    }

    async fn time_until_drain(drain: &SessionDrain, selection: Option<&Selection>) -> Option<Duration> {
        let began = Instant::now();
        let ended = timeout(Duration::from_secs(60), drain.wait_for_drain(&reviews(), selection, GATEWAY)).await;
        ended.is_ok().then(|| began.elapsed())
    }

    #[tokio::test(start_paused = true)]
    async fn sessions_drain_when_workload_is_unready_or_removed() {
        for next in [Some(false), None] {
            let (drain, publish) = start_drain_tracking(Some(true));
            assert_eq!(time_until_drain(&drain, None).await, None, "while it is ready");
            let (ended, _) = tokio::join!(time_until_drain(&drain, None), async { publish.send_replace(view(next)) });
            assert_eq!(ended, Some(Duration::ZERO));
            let instance = Selection::Instance("db-0".parse().expect("valid"));
            assert_eq!(time_until_drain(&drain, Some(&instance)).await, None, "it was named");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn new_session_of_an_unready_workload_waits_briefly_for_readiness() {
        let (drain, publish) = start_drain_tracking(Some(false));
        assert_eq!(time_until_drain(&drain, None).await, Some(READY_WITHIN));
        let (ended, _) = tokio::join!(time_until_drain(&drain, None), async { publish.send_replace(view(Some(true))) });
        assert_eq!(ended, None);
    }

    #[tokio::test(start_paused = true)]
    async fn service_is_served_for_a_grace_period_after_workload_leaves_it() {
        let (drain, publish) = start_drain_tracking(Some(true));
        tokio::task::yield_now().await;
        publish.send_replace(view(None));
        tokio::time::sleep(Duration::from_millis(1)).await;
        let last = drain.last_view(&reviews()).expect("it was there");
        assert!(is_at(&last.services[&reviews()], OWN));
        tokio::time::sleep(SERVED_FOR).await;
        assert!(drain.last_view(&reviews()).is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn shutdown_notice_requires_local_gateway_and_drains_only_its_sessions() {
        let (drain, _publish) = start_drain_tracking(Some(true));
        let id = |text: &str| -> SpiffeId { text.parse().expect("valid") };
        let own = id("spiffe://us-east.acme.mesh/ns/shop/sa/reviews");
        let request = |host: &str| Request::options(format!("http://{host}/")).body(()).expect("a request");
        let hears = |host, peer: &str, source| drain.take_notice(&request(host), &id(peer), Some(&own), source);
        let gateway = "spiffe://us-east.acme.mesh/gateway/isthmus-0";
        assert!(!hears("reviews.shop.svc.clusterset.local", gateway, GATEWAY));
        assert!(!hears(HOST, "spiffe://us-west.acme.mesh/gateway/isthmus-0", GATEWAY));
        assert!(!hears(HOST, "spiffe://us-east.acme.mesh/ns/shop/sa/reviews", GATEWAY));
        let (ended, _) = tokio::join!(time_until_drain(&drain, None), async { hears(HOST, gateway, OWN) });
        assert_eq!(ended, None, "of another gateway");
        let (ended, _) = tokio::join!(time_until_drain(&drain, None), async { hears(HOST, gateway, GATEWAY) });
        assert_eq!(ended, Some(Duration::ZERO));
    }
}
