//! Listeners on the virtual addresses of services, for clients without a sidecar, which connect to the address from
//! DNS.
//!
//! Each service has one address in the cluster's range, with a listener for each of its ports. In Kubernetes, the
//! cluster forwards that address to the gateways, where the port identifies the service. Listeners follow the view; an
//! unchanged port keeps its listener and its connections. DNS returns an address even if it cannot be bound, so bind
//! failures are reported: in the log when they change, in `isthmus status`, and as the metric `isthmus_vips_unbound`.
//!
//! All these listeners share the connection limit of one listener, so that it does not grow with the number of
//! services.

mod withdrawal;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::ops::Bound;
use std::sync::Arc;
use std::time::Duration;

use ipnet::IpNet;
use isthmus_model::catalog::{Import, LocalCatalog};
use isthmus_model::name::ServiceName;
use isthmus_model::name::alias::AliasId;
use isthmus_model::value::map::{DiffItem, OrdMap};
use isthmus_model::view::{Extent, Service, View};
use isthmus_proxy::DataPlane;
use isthmus_proxy::listeners::{BoundListener, ListenerRole};
use isthmus_proxy::metrics::Direction;
use isthmus_proxy::net::accept::RedirectedPort;
use isthmus_proxy::net::limits::{ConnectionLimit, ListenerLimits};
use tokio::sync::watch;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use withdrawal::Withdrawals;

/// The most listeners. Each takes a file descriptor. Clients reach further services through the forward proxy.
const LISTENERS_MAX: usize = 8_192;
/// The time that a cancelled listener takes to close its socket.
const LISTENER_CLOSE_DELAY: Duration = Duration::from_millis(50);
/// The interval for retrying addresses that could not be bound, and for checking the redirection rules.
const RETRY_INTERVAL: Duration = Duration::from_secs(5);
/// Consecutive bind failures that end a round of retries. A range that is not routed fails at every address alike.
const RETRIES_MAX: usize = 64;
/// The most failures that are logged one by one per change. A range that is not routed fails at every address alike.
const LOGGED_MAX: usize = 3;

/// The state of the listeners on virtual addresses.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct BoundListeners {
    /// The number of addresses with a listener.
    pub bound: usize,
    /// The addresses without a listener, with the reason.
    pub unbound: BTreeMap<SocketAddr, String>,
    /// Whether the machine lacks the rules that redirect to `vip_port`.
    pub redirect_rules_missing: bool,
}

/// The addresses at which services have their listeners.
pub enum VipBinding {
    /// The services' virtual addresses, which are routed to this machine.
    Virtual,
    /// The services' virtual addresses. Their connections are redirected to one listener, so that the service ports
    /// stay free on the machine.
    Redirected(Arc<RedirectedPort>),
    /// This address of the gateway, with the ports that were assigned to the services in Kubernetes.
    Assigned(IpAddr, watch::Receiver<Arc<LocalCatalog>>),
}

impl VipBinding {
    /// Waits until the desired listeners may have changed. Returns false once they cannot change any more.
    async fn wait_for_change(&mut self, view: &mut watch::Receiver<Arc<View>>) -> bool {
        match self {
            Self::Virtual | Self::Redirected(_) => view.changed().await.is_ok(),
            Self::Assigned(_, catalog) => catalog.changed().await.is_ok(),
        }
    }
}

/// The service, port and instances that a listener serves.
type VipTarget = (ServiceName, u16, Extent);

/// The listeners, and the channel that publishes their state.
pub struct VipListeners {
    plane: DataPlane,
    places: VipBinding,
    /// Proxies whose `X-Forwarded-*` fields are kept.
    trusted_proxies: Vec<IpNet>,
    /// The connection limit that all addresses share.
    gate: ConnectionLimit,
    served: watch::Sender<Arc<BoundListeners>>,
    /// The desired targets of each address. An address has two only while two gateways have assigned its port to
    /// different services; the first wins.
    wanted: BTreeMap<SocketAddr, Vec<VipTarget>>,
    /// The first address beyond [`LISTENERS_MAX`]. All gateways of a cluster serve the same, lowest addresses, because
    /// clients use any gateway.
    limit: Option<SocketAddr>,
    /// Whether a listener is being replaced. Its successor cannot bind the address before the old socket has closed.
    has_replaced: bool,
    /// The open listeners, each with its target and cancellation token.
    open: BTreeMap<SocketAddr, (VipTarget, CancellationToken)>,
    withdrawals: Withdrawals,
    /// The last address that was retried. The next round starts after it, so that every address gets its turn.
    retried: Option<SocketAddr>,
    tasks: TaskTracker,
}

/// The services for which listeners are wanted, according to the last view or catalog.
#[derive(Default)]
struct DesiredListeners {
    services: OrdMap<ServiceName, Arc<Service>>,
    imports: OrdMap<ServiceName, Arc<Import>>,
}

/// The difference between the listeners for two views. Its size depends on what changed, not on the number of services.
#[derive(Debug, Default, PartialEq, Eq)]
struct ListenerDiff {
    withdrawn: Vec<(SocketAddr, VipTarget)>,
    added: Vec<(SocketAddr, VipTarget)>,
}

impl DesiredListeners {
    /// Returns the listener changes since the last view.
    fn diff_listeners(&mut self, view: &View) -> ListenerDiff {
        let before = std::mem::replace(&mut self.services, view.services.clone());
        ListenerDiff::new(before.diff(&view.services), |_, service| listen_addresses(service))
    }

    /// Returns the listener changes since the last catalog, for ports that were assigned in Kubernetes.
    fn diff_import_listeners(&mut self, ip: IpAddr, catalog: &LocalCatalog) -> ListenerDiff {
        let next = catalog.imports.as_ref().map(|imports| imports.services.clone()).unwrap_or_default();
        let before = std::mem::replace(&mut self.imports, next);
        ListenerDiff::new(before.diff(&self.imports), |name, import| {
            let (name, extent) = match &import.alias_of {
                None => (name, Extent::Clusterset),
                Some((service, _)) if import.is_instance => {
                    (service, Extent::Instance(import.addresses.first().copied().unwrap_or(ip)))
                }
                Some((service, None)) => (service, Extent::Diverted),
                Some((service, cluster)) => {
                    (service, Extent::Exporter(AliasId::for_service(service, cluster.as_ref())))
                }
            };
            import
                .ports
                .iter()
                .map(move |(port, assigned)| (SocketAddr::new(ip, *assigned), (name.clone(), *port, extent)))
        })
    }
}

impl ListenerDiff {
    fn new<'a, V: 'a, A: Iterator<Item = (SocketAddr, VipTarget)>>(
        differences: impl Iterator<Item = DiffItem<'a, 'a, ServiceName, V>>,
        addresses: impl Fn(&'a ServiceName, &'a V) -> A,
    ) -> Self {
        let mut change = Self::default();
        for difference in differences {
            let (was, is) = match difference {
                DiffItem::Add(name, is) => (None, Some((name, is))),
                DiffItem::Remove(name, was) => (Some((name, was)), None),
                DiffItem::Update { old, new } => (Some(old), Some(new)),
            };
            let was: Vec<_> = was.into_iter().flat_map(|(name, was)| addresses(name, was)).collect();
            let mut is: Vec<_> = is.into_iter().flat_map(|(name, is)| addresses(name, is)).collect();
            change.withdrawn.extend(was.iter().filter(|one| !is.contains(one)).cloned());
            is.retain(|one| !was.contains(one));
            change.added.append(&mut is);
        }
        change
    }
}

/// Returns the addresses to listen on for a service.
fn listen_addresses(service: &Service) -> impl Iterator<Item = (SocketAddr, VipTarget)> {
    let whole = service.vip.filter(|_| service.federated).map(|vip| (vip, Extent::Clusterset));
    let named = service.named_clusters.iter().filter_map(|named| Some((named.vip?, named.extent())));
    let shared = whole
        .into_iter()
        .chain(named)
        .flat_map(|(vip, extent)| service.offered_ports().map(move |port| (vip, port.port, extent)));
    let instances = service
        .aliased_instances
        .iter()
        .flat_map(|one| one.ports.iter().filter_map(|port| Some((one.vip?, *port, Extent::Instance(one.vip?)))));
    shared
        .chain(instances)
        .map(|(vip, port, extent)| (SocketAddr::new(vip, port), (service.name.clone(), port, extent)))
}

impl VipListeners {
    /// Creates the set of listeners for `plane`, with none open yet.
    #[must_use]
    pub fn new(plane: DataPlane, places: VipBinding, trusted_proxies: Vec<IpNet>) -> Self {
        Self { places, trusted_proxies, ..Self::with_limits(plane, ListenerLimits::PUBLIC) }
    }

    fn with_limits(plane: DataPlane, limits: ListenerLimits) -> Self {
        let gate = ConnectionLimit::with_gauge(limits, Direction::Outbound, plane.metrics());
        Self {
            plane,
            places: VipBinding::Virtual,
            trusted_proxies: Vec::new(),
            gate,
            served: watch::Sender::default(),
            wanted: BTreeMap::new(),
            limit: None,
            has_replaced: false,
            open: BTreeMap::new(),
            withdrawals: Withdrawals::default(),
            retried: None,
            tasks: TaskTracker::new(),
        }
    }

    /// Returns a channel with the state of the listeners.
    #[must_use]
    pub fn served(&self) -> watch::Receiver<Arc<BoundListeners>> {
        self.served.subscribe()
    }

    /// Maintains the listeners until `shutdown`, then drains their connections.
    pub async fn run(mut self, shutdown: CancellationToken) {
        if let VipBinding::Redirected(port) = &self.places {
            tokio::spawn(
                shutdown.clone().run_until_cancelled_owned(monitor_redirect_rules(port.clone(), self.served.clone())),
            );
        }
        let mut view = self.plane.watch_view();
        let mut wanted = DesiredListeners::default();
        let mut retries = interval(RETRY_INTERVAL);
        retries.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            let current = view.borrow_and_update().clone();
            let change = match &mut self.places {
                VipBinding::Virtual | VipBinding::Redirected(_) => wanted.diff_listeners(&current),
                VipBinding::Assigned(ip, catalog) => {
                    let catalog = catalog.borrow_and_update().clone();
                    wanted.diff_import_listeners(*ip, &catalog)
                }
            };
            self.apply(change, &shutdown);
            if std::mem::take(&mut self.has_replaced) {
                retries.reset_after(LISTENER_CLOSE_DELAY);
            }
            tokio::select! {
                () = shutdown.cancelled() => break,
                _ = retries.tick() => {
                    self.retry_unbound(&shutdown);
                    self.withdrawals.prune();
                }
                may_change = self.places.wait_for_change(&mut view) => if !may_change { break },
            }
        }
        self.tasks.close();
        self.tasks.wait().await;
    }

    /// Closes withdrawn listeners and opens added ones.
    fn apply(&mut self, change: ListenerDiff, shutdown: &CancellationToken) {
        let mut touched = BTreeSet::new();
        for (address, target) in change.withdrawn {
            if let Some(targets) = self.wanted.get_mut(&address) {
                targets.retain(|known| *known != target);
                if targets.is_empty() {
                    self.wanted.remove(&address);
                }
            }
            touched.insert(address);
        }
        for (address, target) in change.added {
            self.wanted.entry(address).or_default().push(target);
            touched.insert(address);
        }
        let is_beyond = self.wanted.len() > LISTENERS_MAX;
        let limit = if is_beyond { self.wanted.keys().nth(LISTENERS_MAX).copied() } else { None };
        // Addresses between the old limit and the new one gain or lose their listener.
        let passed = match (std::mem::replace(&mut self.limit, limit), limit) {
            (Some(before), Some(now)) => Some((Bound::Included(before.min(now)), Bound::Excluded(before.max(now)))),
            (Some(one), None) | (None, Some(one)) => Some((Bound::Included(one), Bound::Unbounded)),
            (None, None) => None,
        };
        touched.extend(passed.into_iter().flat_map(|range| self.wanted.range(range)).map(|(address, _)| *address));
        let settled = touched.into_iter().map(|address| (address, self.reconcile_address(address, shutdown))).collect();
        self.publish_state(settled);
    }

    /// Retries unbound addresses, until [`RETRIES_MAX`] in a row have failed.
    fn retry_unbound(&mut self, shutdown: &CancellationToken) {
        let served = self.served.borrow().clone();
        let limit = self.limit;
        let after = self.retried.map_or(Bound::Unbounded, Bound::Excluded);
        // Try each address once, beginning after the one that was retried last.
        let unbound = served.unbound.range((after, Bound::Unbounded)).chain(&served.unbound).take(served.unbound.len());
        let unbound = unbound.map(|(address, _)| *address).filter(|address| limit.is_none_or(|limit| *address < limit));
        let mut settled = BTreeMap::new();
        let mut in_a_row = 0;
        for address in unbound {
            self.retried = Some(address);
            let failure = self.reconcile_address(address, shutdown);
            in_a_row = if failure.is_some() { in_a_row + 1 } else { 0 };
            settled.insert(address, failure);
            if in_a_row >= RETRIES_MAX {
                break;
            }
        }
        // Drop the reference, or `publish_state` would have to clone the state.
        drop(served);
        self.publish_state(settled);
    }

    /// Opens or closes the listener at `address` as desired. Returns the reason if it cannot be opened.
    fn reconcile_address(&mut self, address: SocketAddr, shutdown: &CancellationToken) -> Option<String> {
        let wanted = self.wanted.get(&address).and_then(|targets| targets.first());
        let is_within = self.limit.is_none_or(|limit| address < limit);
        if let Some((target, stop)) = self.open.remove(&address) {
            if is_within && wanted == Some(&target) {
                self.open.insert(address, (target, stop));
                return None;
            }
            stop.cancel();
            self.withdrawals.record_withdrawal(address);
            if let VipBinding::Redirected(port) = &self.places {
                port.close(address);
            }
            self.has_replaced |= wanted.is_some();
        }
        let (name, port, extent) = wanted?.clone();
        if !is_within {
            return Some(format!("a gateway listens on {LISTENERS_MAX} virtual addresses and ports at most"));
        }
        let role = ListenerRole::Service { name: name.clone(), port, extent };
        let listener = match &self.places {
            VipBinding::Redirected(port) => Ok(BoundListener::new(port.open(address), self.plane.clone(), role)),
            VipBinding::Virtual | VipBinding::Assigned(..) => BoundListener::bind(address, self.plane.clone(), role),
        };
        let listener = match listener {
            Ok(listener) => {
                listener.with_shared_limit(self.gate.clone()).with_trusted_proxies(self.trusted_proxies.clone())
            }
            Err(error) => return Some(error.source.to_string()),
        };
        let stop = shutdown.child_token();
        let serving = listener.serve(stop.clone());
        let withdrawn = self.withdrawals.record_listener(address, (name.clone(), port, extent));
        self.tasks.spawn(async move {
            tokio::select! {
                () = serving => {}
                // Keep connections to a single instance open: its address is also withdrawn while it is merely not
                // ready.
                () = withdrawn, if !matches!(extent, Extent::Instance(_)) => {}
            }
        });
        self.open.insert(address, ((name, port, extent), stop));
        None
    }

    /// Publishes the listeners' state and logs new failures. `settled` has the addresses that may have changed, each
    /// with its failure, if any.
    fn publish_state(&self, mut settled: BTreeMap<SocketAddr, Option<String>>) {
        self.served.send_if_modified(|known| {
            settled.retain(|address, failure| known.unbound.get(address) != failure.as_ref());
            if settled.is_empty() && known.bound == self.open.len() {
                return false;
            }
            log_failures(&settled);
            let known = Arc::make_mut(known);
            let had_failures = !known.unbound.is_empty();
            known.bound = self.open.len();
            for (address, failure) in settled {
                match failure {
                    Some(failure) => drop(known.unbound.insert(address, failure)),
                    None => drop(known.unbound.remove(&address)),
                }
            }
            if had_failures && known.unbound.is_empty() {
                tracing::info!("every virtual address is served");
            }
            true
        });
    }
}

/// Periodically checks that the redirection rules for `port` are installed, and publishes the result.
async fn monitor_redirect_rules(port: Arc<RedirectedPort>, served: watch::Sender<Arc<BoundListeners>>) {
    loop {
        let lacks_rules = !port.has_rules().await;
        if served.borrow().redirect_rules_missing != lacks_rules {
            served.send_modify(|known| Arc::make_mut(known).redirect_rules_missing = lacks_rules);
            if lacks_rules {
                tracing::error!("no rules redirect `vip_range` to `vip_port`: see `isthmus problem list`");
            }
        }
        tokio::time::sleep(RETRY_INTERVAL).await;
    }
}

fn log_failures(settled: &BTreeMap<SocketAddr, Option<String>>) {
    let mut failures = settled.iter().filter_map(|(address, failure)| Some((address, failure.as_ref()?)));
    for (address, reason) in failures.by_ref().take(LOGGED_MAX) {
        tracing::warn!(%address, reason, "a virtual address is not served: is `vip_range` routed to this machine?");
    }
    if let addresses @ 1.. = failures.count() {
        tracing::warn!(addresses, "more virtual addresses are not served");
    }
}

#[cfg(test)]
mod tests {
    use isthmus_identity::LiveIdentity;
    use isthmus_model::catalog::Imports;
    use isthmus_proxy::Metrics;
    use isthmus_tests::harness::Loopback;
    use tokio::io::{AsyncReadExt, AsyncWriteExt};
    use tokio::net::TcpStream;

    use super::*;
    use crate::observe::state::fixture::World;

    #[tokio::test]
    async fn a_bind_failure_is_reported_once() {
        let view = World::sample().state.snapshots;
        let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
        let mut vips = VipListeners::with_limits(
            DataPlane::new(view.clone(), None, LiveIdentity::new(), metrics),
            ListenerLimits::PUBLIC,
        );
        let mut served = vips.served();
        // The fixture's `vip_range` is not routed to this machine.
        let mut wanted = DesiredListeners::default();
        let current = view.borrow().clone();
        let shutdown = CancellationToken::new();
        let change = wanted.diff_listeners(&current);
        let withdrawn = ListenerDiff { withdrawn: change.added.clone(), added: Vec::new() };
        assert_eq!(wanted.diff_listeners(&current), ListenerDiff::default());
        vips.apply(change, &shutdown);
        let published = served.borrow_and_update().clone();
        let addresses: Vec<String> = published.unbound.keys().map(SocketAddr::to_string).collect();
        assert_eq!((published.bound, addresses), (0, vec!["10.11.0.1:80".to_owned()]));
        vips.retry_unbound(&shutdown);
        assert!(!served.has_changed().expect("the sender lives"), "a further try changes nothing");
        vips.apply(withdrawn, &shutdown);
        assert!(served.borrow_and_update().unbound.is_empty() && vips.wanted.is_empty());
    }

    #[test]
    fn port_change_opens_and_closes_only_the_affected_listeners() {
        let mut wanted = DesiredListeners::default();
        let catalog = |ports: &[(u16, u16)]| {
            let import = Import { ports: ports.iter().copied().collect(), ..Import::default() };
            let services = OrdMap::unit("shop/web".parse().expect("a name"), Arc::new(import));
            LocalCatalog { imports: Some(Imports { services, ..Imports::default() }), ..LocalCatalog::default() }
        };
        let ip = IpAddr::from([10, 0, 0, 1]);
        let ports = |targets: Vec<(SocketAddr, VipTarget)>| {
            targets.into_iter().map(|(at, (_, port, _))| (port, at.port())).collect::<Vec<_>>()
        };
        for (next, withdrawn, added) in [
            (&[(80, 20_001), (81, 20_002)][..], &[][..], &[(80, 20_001), (81, 20_002)][..]),
            (&[(80, 20_001), (82, 20_002)], &[(81, 20_002)], &[(82, 20_002)]),
            (&[(82, 20_002)], &[(80, 20_001)], &[]),
        ] {
            let change = wanted.diff_import_listeners(ip, &catalog(next));
            assert_eq!((ports(change.withdrawn), ports(change.added)), (withdrawn.to_vec(), added.to_vec()));
        }
    }

    /// Two gateways may assign the same port before one of them learns that it has lost the leadership.
    #[tokio::test]
    async fn withdrawing_a_conflicting_service_keeps_the_owners_listener() {
        let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
        let plane = DataPlane::new(World::sample().state.snapshots, None, LiveIdentity::new(), metrics);
        let mut vips = VipListeners::with_limits(plane, ListenerLimits::PUBLIC);
        let shutdown = CancellationToken::new();
        let address = Loopback::block().address(1, 20_005);
        let of = |name: &str| vec![(address, (name.parse().expect("a name"), 80, Extent::Clusterset))];
        vips.apply(ListenerDiff { withdrawn: Vec::new(), added: [of("shop/a"), of("shop/z")].concat() }, &shutdown);
        let served = |vips: &VipListeners| vips.open[&address].0.0.to_string();
        assert_eq!(served(&vips), "shop/a");
        vips.apply(ListenerDiff { withdrawn: of("shop/z"), added: Vec::new() }, &shutdown);
        assert_eq!(served(&vips), "shop/a");
        vips.apply(ListenerDiff { withdrawn: of("shop/a"), added: of("shop/b") }, &shutdown);
        assert!(vips.has_replaced, "it is retried soon");
        // The first listener closes when its task runs.
        while !vips.open.contains_key(&address) {
            tokio::task::yield_now().await;
            vips.retry_unbound(&shutdown);
        }
        assert_eq!(served(&vips), "shop/b");
        shutdown.cancel();
    }

    #[tokio::test]
    async fn beyond_the_limit_the_lowest_addresses_are_served() {
        let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
        let plane = DataPlane::new(World::sample().state.snapshots, None, LiveIdentity::new(), metrics);
        let mut vips = VipListeners::with_limits(plane, ListenerLimits::PUBLIC);
        let shutdown = CancellationToken::new();
        let target: VipTarget = ("shop/web".parse().expect("a name"), 80, Extent::Clusterset);
        // These addresses cannot be bound.
        let all: Vec<SocketAddr> = (0..LISTENERS_MAX + 2)
            .map(|number| SocketAddr::new([10, 11, (number / 250) as u8, (number % 250) as u8].into(), 80))
            .collect();
        let of = |addresses: &[SocketAddr]| addresses.iter().map(|address| (*address, target.clone())).collect();
        let left_out = |vips: &VipListeners| {
            let served = vips.served.borrow().clone();
            let beyond = served.unbound.iter().filter(|(_, reason)| reason.contains("at most"));
            beyond.map(|(address, _)| *address).collect::<Vec<_>>()
        };
        vips.apply(ListenerDiff { withdrawn: Vec::new(), added: of(&all[1..]) }, &shutdown);
        assert_eq!(left_out(&vips), all[LISTENERS_MAX + 1..]);
        vips.apply(ListenerDiff { withdrawn: Vec::new(), added: of(&all[..1]) }, &shutdown);
        assert_eq!(left_out(&vips), all[LISTENERS_MAX..]);
        vips.apply(ListenerDiff { withdrawn: of(&all[5..7]), added: Vec::new() }, &shutdown);
        assert_eq!(left_out(&vips), []);
    }

    #[tokio::test]
    async fn few_unbound_addresses_are_retried_until_one_binds() {
        let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
        let plane = DataPlane::new(World::sample().state.snapshots, None, LiveIdentity::new(), metrics);
        let mut vips = VipListeners::with_limits(plane, ListenerLimits::PUBLIC);
        let wanted = |network: [u8; 3]| {
            let [a, b, c] = network;
            let target = ("shop/web".parse().expect("a name"), 80, Extent::Clusterset);
            let added = (1..=200).map(|last| (([a, b, c, last], 18_080).into(), target.clone())).collect();
            ListenerDiff { withdrawn: Vec::new(), added }
        };
        let shutdown = CancellationToken::new();
        vips.apply(wanted([10, 11, 0]), &shutdown);
        assert!(vips.served.borrow().unbound.len() == 200 && vips.retried.is_none());
        for last in [64, 128, 192, 56] {
            vips.retry_unbound(&shutdown);
            assert_eq!(vips.retried, Some(([10, 11, 0, last], 18_080).into()));
        }
        // A range that was not routed becomes routed: one round binds all its addresses.
        let block = Loopback::block();
        let [a, b, c, _] = block.ip(0).octets();
        let routed = wanted([a, b, c]).added;
        vips.wanted = routed.iter().map(|(address, target)| (*address, vec![target.clone()])).collect();
        let unbound = vips.wanted.keys().map(|address| (*address, "not routed".to_owned())).collect();
        vips.served.send_replace(Arc::new(BoundListeners { unbound, ..BoundListeners::default() }));
        vips.retry_unbound(&shutdown);
        assert!(vips.served.borrow().unbound.is_empty() && vips.open.len() == 200);
        shutdown.cancel();
    }

    /// Sends a request on a new connection. Returns the connection if it got a response, and `None` if it was closed.
    async fn lets_in(address: SocketAddr) -> Option<TcpStream> {
        let mut stream = TcpStream::connect(address).await.expect("it listens");
        stream.write_all(b"GET / HTTP/1.1\r\nHost: x\r\n\r\n").await.expect("written");
        let answered = stream.read(&mut [0]).await.is_ok_and(|read| read > 0);
        answered.then_some(stream)
    }

    #[tokio::test]
    async fn all_addresses_share_one_connection_limit() {
        let view = World::sample().state.snapshots;
        let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
        let plane = DataPlane::new(view, None, LiveIdentity::new(), metrics);
        let mut vips = VipListeners::with_limits(
            plane,
            ListenerLimits { total: 2, per_source: 2, pending: 2, pending_per_source: 2 },
        );
        let block = Loopback::block();
        let addresses = [1, 2, 3].map(|host| block.address(host, 18_080));
        let wanted =
            addresses.map(|address| (address, ("shop/reviews".parse().expect("valid"), 80, Extent::Clusterset)));
        vips.apply(ListenerDiff { withdrawn: Vec::new(), added: wanted.into() }, &CancellationToken::new());
        assert!(vips.served.borrow().unbound.is_empty());
        let [first, second, third] = addresses;
        let _kept = [lets_in(first).await.expect("room"), lets_in(second).await.expect("room")];
        assert!(lets_in(third).await.is_none(), "two are all that there may be");
    }
}
