//! The gateways and sidecars of three clusters.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use isthmus_federation::dial::Dialer;
use isthmus_federation::route::Connect;
use isthmus_federation::{publish, serve};
use isthmus_identity::{BearerToken, ClusterAuthority, LiveIdentity, PrivateKey, RootAuthority, TrustBundle};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::fixture;
use isthmus_model::health::WatchTerms;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::{Introduction, NodeId};
use isthmus_model::rules::telemetry::{LogFilter, PerSide, TelemetrySettings};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Site, View};
use isthmus_proxy::listeners::{BoundListener, ListenerRole, OutboundPolicy, Workload};
use isthmus_proxy::net::preface::LoadBalancers;
use isthmus_proxy::net::socket::connect_with;
use isthmus_proxy::{DataPlane, Metrics};
use isthmus_settings::sidecar::{INBOUND_PORT, OUTBOUND_PORT};
use isthmus_wire::peer::health_server::HealthServer;
use isthmus_wire::peer::link_server::LinkServer;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use super::applications::ApplicationFault;
use super::network::{Network, Pid};
use crate::east_west::{EastWestListener, EastWestTargets};
use crate::live::{ComparisonPool, ReporterId};
use crate::paths::{DialBackReceiver, HealthSource, PathTable, Relay};
use crate::peers::{self, HealthService, LinkService, PeerWatcher};
use crate::probe;
use crate::quotas::Quotas;

pub(super) const EAST_WEST: u16 = 15_443;
/// The time that a view may take from a gateway to a sidecar.
const VIEW_DELAY: Duration = Duration::from_millis(50);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

/// A cluster's number, and the last byte of an address in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Host(pub(super) u8, pub(super) u8);

pub(super) const GATEWAYS: [Host; 4] = [Host(0, 1), Host(1, 1), Host(1, 2), Host(2, 1)];
/// The lowest host number that runs clients. Applications run on lower numbers.
pub(super) const FIRST_CLIENT: u8 = 31;
/// The load balancer that the gateways of `c1` have in some runs.
const BALANCER: Host = Host(1, 100);

impl Host {
    /// Returns the host's address, in the benchmarking range (RFC 2544). A private address would make a sidecar look
    /// for its kernel's redirection rules.
    pub(super) fn ip(self) -> IpAddr {
        [198, 18, self.0, self.1].into()
    }

    pub(super) fn at(self, port: u16) -> SocketAddr {
        (self.ip(), port).into()
    }

    fn introduction(self) -> Introduction {
        let locality = ["r1/a", "r1/b", "r2/a"][usize::from(self.0)];
        fixture::introduction(&format!("c{}", self.0), &format!("gw-{}", self.1), locality, 10 * self.0 + self.1)
    }

    fn site(self) -> Site {
        let Introduction { cluster, locality, .. } = self.introduction();
        Site { federation: "acme.mesh".parse().expect("valid"), cluster, locality }
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) enum Program {
    Gateway,
    Sidecar,
    Application,
}

/// The state of the running processes.
#[derive(Default)]
pub(super) struct Running {
    pub(super) pids: BTreeMap<(Program, Host), Pid>,
    pub(super) application_faults: BTreeMap<Host, ApplicationFault>,
    pub(super) planes: BTreeMap<Host, DataPlane>,
    /// Each gateway's view, and the token that asks it to stop.
    pub(super) gateways: BTreeMap<Host, (watch::Receiver<Arc<View>>, CancellationToken)>,
}

pub(super) struct Federation {
    network: Network,
    root: RootAuthority,
    registry: OnceLock<Arc<Registry>>,
    pub(super) catalogs: [watch::Sender<Arc<LocalCatalog>>; 3],
    pools: [ComparisonPool; 3],
    running: Mutex<Running>,
}

/// A channel whose value never changes.
pub(super) fn fixed<T: Send + Sync + 'static>(value: T) -> watch::Receiver<T> {
    let (sender, receiver) = watch::channel(value);
    tokio::spawn(async move { sender.closed().await });
    receiver
}

/// Returns a direct health stream as the source for every other gateway, as if all clusters were being called
/// constantly.
fn watch_closely(registry: &Registry, own: NodeId, dialer: &Dialer) -> BTreeMap<NodeId, HealthSource> {
    let others = registry
        .members()
        .filter(|(id, _)| **id != own)
        .inspect(|(_, node)| dialer.link(&(*node).into()).set_urgent(true));
    others.map(|(id, _)| (*id, HealthSource::Stream(WatchTerms { is_fast: true, ..WatchTerms::default() }))).collect()
}

/// Returns a gateway's gRPC routes for the health and link services.
pub(super) fn health_routes(
    plane: &DataPlane,
    quotas: Quotas,
    paths: PathTable,
    shutdown: CancellationToken,
) -> Routes {
    let (view, identity, watchers) = (plane.watch_view(), plane.identity().clone(), paths.watchers().clone());
    let report =
        peers::HealthReporter { view, identity, quotas: quotas.clone(), live: Default::default(), watchers }.start();
    let health = HealthService {
        replica: None,
        cluster: plane.view().site.cluster.clone(),
        report,
        quotas,
        paths,
        sources: Default::default(),
        shutdown,
    };
    Routes::new(HealthServer::new(health)).add_service(LinkServer::new(LinkService::default()))
}

impl Federation {
    pub(super) fn new(network: Network) -> Arc<Self> {
        let root = RootAuthority::create(&GATEWAYS[0].site().federation, SystemTime::now()).expect("a root");
        let (registry, catalogs, pools, running) = Default::default();
        Arc::new(Self { network, root, registry, catalogs, pools, running })
    }

    /// Starts the gateways. The registry gets the exports of the current catalogs, and `commands` as proposed by
    /// cluster `c0`.
    pub(super) fn start(self: &Arc<Self>, commands: impl IntoIterator<Item = Command>) {
        self.registry.get_or_init(|| Arc::new(self.found(commands)));
        GATEWAYS.into_iter().for_each(|host| self.launch_gateway(host));
    }

    pub(super) fn running(&self) -> MutexGuard<'_, Running> {
        self.running.lock()
    }

    pub(super) fn launch_gateway(self: &Arc<Self>, host: Host) {
        let pid = self.network.start(host.ip(), |killed| self.clone().gateway(host, killed.child_token()));
        self.running().pids.insert((Program::Gateway, host), pid);
    }

    pub(super) fn launch_sidecar(self: &Arc<Self>, host: Host) {
        let pid = self.network.start(host.ip(), |killed| self.clone().sidecar(host, killed));
        self.running().pids.insert((Program::Sidecar, host), pid);
    }

    /// Returns a registry with all gateways and exports.
    fn found(&self, commands: impl IntoIterator<Item = Command>) -> Registry {
        let (mut registry, is_balanced) = (Registry::default(), self.network.random_below(2) == 0);
        let mut apply = |origin: Host, command| {
            registry.apply(&RegistryEntry::new(origin.site().cluster, UnixMillis(1), command)).expect("accepted");
        };
        self.network
            .add_load_balancer(BALANCER.at(EAST_WEST), GATEWAYS[1..3].iter().map(|host| host.at(EAST_WEST)).collect());
        for (node, host) in (1..).zip(GATEWAYS) {
            let east_west = if is_balanced && host.0 == BALANCER.0 { BALANCER } else { host }.at(EAST_WEST);
            let (newcomer, federation) = (Introduction { east_west, ..host.introduction() }, host.site().federation);
            if node == fixture::FOUNDER {
                apply(host, fixture::found(federation, newcomer));
                continue;
            }
            let (root, key) = (Digest([fixture::ROOT; 32]), newcomer.requests.gateway_key.0[0]);
            let BearerToken { id, secret, .. } = BearerToken::mint(federation, None, Vec::new(), root);
            let (secret_hash, grant, gateway) =
                (secret.hash(), fixture::join(newcomer.cluster.as_str()), newcomer.gateway.clone());
            apply(
                GATEWAYS[0],
                Command::MintToken { id: id.clone(), secret_hash, grant, expires_at: UnixMillis(2), gateway, root },
            );
            apply(GATEWAYS[0], Command::RedeemToken { id, secret_hash, newcomer, from: None });
            apply(GATEWAYS[0], fixture::issue(node, key, fixture::ROOT));
        }
        for (cluster, catalog) in (0..).zip(&self.catalogs) {
            let exports = catalog.borrow().diff(&OrdMap::new());
            exports.into_iter().for_each(|export| apply(Host(cluster, 1), export));
        }
        commands.into_iter().for_each(|command| apply(GATEWAYS[0], command));
        registry
    }

    fn data_plane(&self, host: Host, view: watch::Receiver<Arc<View>>, identity: LiveIdentity) -> DataPlane {
        let metrics = Arc::new(Metrics::register(&mut prometheus_client::registry::Registry::default()));
        let plane = DataPlane::new(view, None, identity, metrics);
        self.running().planes.insert(host, plane.clone());
        // Disable the access log: it bypasses the test harness's output capture, and would bury the result.
        plane.telemetry().set_settings(Arc::new(TelemetrySettings {
            logged: PerSide::both(LogFilter::Off),
            ..TelemetrySettings::default()
        }));
        let reporter = ReporterId { address: Some(host.ip()), ..ReporterId::default() };
        tokio::spawn(self.pools[usize::from(host.0)].clone().run_exchanges(reporter, plane.clone()));
        plane
    }

    fn identity(&self, host: Host) -> LiveIdentity {
        let (domain, now, identity) = (host.site().trust_domain(), SystemTime::now(), LiveIdentity::new());
        let [key, cluster_key] = [(); 2].map(|()| PrivateKey::generate().expect("a key"));
        let [request, of_cluster] = [&key, &cluster_key].map(|key| key.csr().expect("a request"));
        identity.set_trust(
            TrustBundle::new(domain.federation.clone(), vec![self.root.certificate().to_vec()]).expect("a bundle"),
        );
        let chain = if GATEWAYS.contains(&host) {
            let id = SpiffeId::gateway(domain, host.introduction().gateway);
            self.root.sign_gateway(&request, &id, CERTIFICATE_LIFETIME, now).map(|leaf| vec![leaf])
        } else {
            let certificate = self.root.sign_cluster(&of_cluster, &domain, CERTIFICATE_LIFETIME, now).expect("signed");
            let id = SpiffeId::workload(domain, "shop/app".parse().expect("valid"));
            ClusterAuthority::new(cluster_key, certificate)
                .and_then(|cluster| cluster.sign(&request, &id, None, CERTIFICATE_LIFETIME, now))
        };
        identity.set_credentials(chain.expect("signed"), key).expect("credentials");
        identity
    }

    /// Starts the parts of a gateway in the order of `app.rs`.
    async fn gateway(self: Arc<Self>, host: Host, shutdown: CancellationToken) {
        let (site, gateway, identity) = (Arc::new(host.site()), host.introduction().gateway, self.identity(host));
        let listener = EastWestListener::bind(host.at(EAST_WEST), LoadBalancers::new(&[], "")).expect("bound");
        let registry = self.registry.get().expect("founded");
        let (node, _) = registry.member(&site.cluster, &gateway).expect("a member");
        let (registry, catalog) = (fixed(registry.clone()), self.catalogs[usize::from(host.0)].subscribe());
        let (catalog, health) = probe::start(catalog, Default::default(), shutdown.clone()).await;
        let others = GATEWAYS.into_iter().filter(|other| other.0 == host.0 && *other != host);
        let siblings =
            Some(fixed(Arc::new(others.map(|other| (other.introduction().gateway, other.at(EAST_WEST))).collect())));
        let connect = Connect::from_fn(|to, segments| connect_with(to.address().expect("no name"), segments));
        let connect = connect.with_resolver(async |_| Ok(Vec::new()));
        let dialer = Dialer::new(site.federation.clone(), identity.clone(), connect)
            .with_siblings(site.cluster.clone(), siblings.clone());
        let status = fixed(Default::default());
        let quotas = Quotas::new(status.clone());
        let ((table, peers), targets, cluster) =
            (watch::channel(Arc::default()), fixed(Arc::default()), site.cluster.clone());
        let members = registry.borrow().clone();
        let sources = watch_closely(&members, node, &dialer);
        let watcher = PeerWatcher {
            own: node,
            cluster,
            registry: registry.clone(),
            dialer,
            peer_protocols: Default::default(),
            quotas: quotas.clone(),
            table,
        };
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(watcher.run(fixed(Arc::new(sources)))));
        let (vip_range, ingress, pod_networks, has_flat_network, forwarders) = Default::default();
        let inputs = publish::ViewInputs {
            site,
            vip_range,
            ingress,
            pod_networks,
            has_flat_network,
            has_brownout_failover: true,
            has_portable_affinity: fixed(true),
            health_path: None,
            forwarders,
            registry,
            catalog,
            peers,
            targets,
            health,
            history: Default::default(),
            status,
        };
        let view = publish::start(inputs, shutdown.clone());
        self.running().gateways.insert(host, (view.clone(), shutdown.clone()));
        let plane = self.data_plane(host, view, identity);
        let forward_proxy = BoundListener::bind(
            host.at(OUTBOUND_PORT),
            plane.clone(),
            ListenerRole::ForwardProxy { sources: Arc::default() },
        );
        tokio::spawn(forward_proxy.expect("bound").serve(shutdown.clone()));
        let routes = health_routes(&plane, quotas, PathTable::default(), shutdown.clone());
        let gateway_server = serve::start(routes, serve::RpcLimits::GATEWAYS, &TaskTracker::new(), shutdown.clone());
        let relay = Relay::new(false, fixed(Default::default()), fixed(Default::default()), plane.metrics());
        let targets = EastWestTargets { gateway, siblings, gateway_server, newcomer_server: mpsc::channel(1).0, relay };
        let dialed = DialBackReceiver { connections: mpsc::channel(1).1, relay_stopped: fixed(()) };
        listener.serve(plane, targets, dialed, shutdown).await;
    }

    /// Waits for a running gateway in the cluster of `host`, and returns its view. Different sidecars prefer different
    /// gateways.
    async fn next_view(&self, host: Host) -> Arc<View> {
        loop {
            sleep(VIEW_DELAY).await;
            let running = self.running();
            let serving = running.gateways.iter().filter(|(gateway, (_, shutdown))| {
                gateway.0 == host.0
                    && !shutdown.is_cancelled()
                    && self.network.is_running(running.pids[&(Program::Gateway, **gateway)])
            });
            if let Some((_, (view, _))) = serving.min_by_key(|(gateway, _)| (gateway.1 + host.1) % 2) {
                return view.borrow().clone();
            }
        }
    }

    async fn sidecar(self: Arc<Self>, host: Host, killed: CancellationToken) {
        let (publish, view) = watch::channel(self.next_view(host).await);
        let (port, role) = match host.1 < FIRST_CLIENT {
            true => (INBOUND_PORT, ListenerRole::Inbound(Workload::at_address(host.ip()))),
            false => (
                OUTBOUND_PORT,
                ListenerRole::Outbound {
                    sources: Arc::default(),
                    service_cidrs: Arc::default(),
                    policy: OutboundPolicy::RegistryOnly,
                },
            ),
        };
        let listener = BoundListener::bind(host.at(port), self.data_plane(host, view, self.identity(host)), role);
        let following = async {
            loop {
                let next = self.next_view(host).await;
                publish.send_if_modified(|known| !Arc::ptr_eq(&std::mem::replace(known, next), known));
            }
        };
        tokio::join!(listener.expect("bound").serve(killed), following);
    }
}
