//! The gateways and sidecars of three clusters.

use std::collections::BTreeMap;
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};
use std::time::{Duration, SystemTime};

use isthmus_identity::{BearerToken, ClusterAuthority, LiveIdentity, PrivateKey, RootAuthority, TrustBundle};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::fixture;
use isthmus_model::links::watches::WatchDemand;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::{Introduction, NodeId};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Site, View};
use isthmus_proxy::DataPlane;
use isthmus_proxy::listeners::{BoundListener, ListenerRole, OutboundPolicy, Workload};
use isthmus_settings::sidecar::{INBOUND_PORT, OUTBOUND_PORT};
use parking_lot::{Mutex, MutexGuard};
use tempfile::TempDir;
use tokio::sync::watch;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

use super::applications::ApplicationFault;
use super::gateway::{self, Gateway, Member};
use super::network::{Network, Pid};
use super::world::{READER, WRITERS};
use crate::discovery::probe;
use crate::sidecars::live::{ComparisonPool, ReporterId};

pub(super) const EAST_WEST: u16 = 15_443;
/// The time that a view may take from a gateway to a sidecar.
const VIEW_DELAY: Duration = Duration::from_millis(50);
const CERTIFICATE_LIFETIME: Duration = Duration::from_secs(86_400);

/// A cluster's number, and the last byte of an address in it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Host(pub(super) u8, pub(super) u8);

pub(super) const GATEWAYS: [Host; 4] = [Host(0, 1), Host(1, 1), Host(1, 2), Host(2, 1)];
/// The first gateway of each cluster votes.
const VOTERS: [NodeId; 3] = [1, 2, 4];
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
    /// The gateways' data directories, which outlast a restart.
    directories: BTreeMap<Host, TempDir>,
    /// Each gateway's view, and the token that asks it to stop.
    pub(super) gateways: BTreeMap<Host, (watch::Receiver<Arc<View>>, CancellationToken)>,
}

pub(super) struct Federation {
    network: Network,
    root: RootAuthority,
    registry: OnceLock<Arc<Registry>>,
    pub(super) catalogs: [watch::Sender<Arc<LocalCatalog>>; 3],
    /// Further lines for the configuration of the gateway of `c0`, if they are set before it starts.
    pub(super) caller_settings: OnceLock<String>,
    pools: [ComparisonPool; 3],
    running: Mutex<Running>,
}

/// A channel whose value never changes.
pub(super) fn fixed<T: Send + Sync + 'static>(value: T) -> watch::Receiver<T> {
    let (sender, receiver) = watch::channel(value);
    tokio::spawn(async move { sender.closed().await });
    receiver
}

impl Federation {
    pub(super) fn new(network: Network) -> Arc<Self> {
        let root = RootAuthority::create(&GATEWAYS[0].site().federation, SystemTime::now()).expect("a root");
        Arc::new(Self {
            network,
            root,
            registry: OnceLock::new(),
            catalogs: Default::default(),
            caller_settings: OnceLock::new(),
            pools: Default::default(),
            running: Mutex::default(),
        })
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
        let mut registry = Registry::default();
        let is_balanced = self.network.random_below(2) == 0;
        let mut apply = |origin: Host, command| {
            registry.apply(&RegistryEntry::new(origin.site().cluster, UnixMillis(1), command)).expect("accepted");
        };
        self.network
            .add_load_balancer(BALANCER.at(EAST_WEST), GATEWAYS[1..3].iter().map(|host| host.at(EAST_WEST)).collect());
        for (node, host) in (1..).zip(GATEWAYS) {
            let east_west = if is_balanced && host.0 == BALANCER.0 { BALANCER } else { host }.at(EAST_WEST);
            let newcomer = Introduction { east_west, ..host.introduction() };
            let federation = host.site().federation;
            if node == fixture::FOUNDER {
                apply(host, fixture::found(federation, newcomer));
                continue;
            }
            let root = Digest([fixture::ROOT; 32]);
            let key = newcomer.requests.gateway_key.0[0];
            let BearerToken { id, secret, .. } = BearerToken::mint(federation, None, Vec::new(), root);
            let secret_hash = secret.hash();
            let grant = fixture::join(newcomer.cluster.as_str());
            let gateway = newcomer.gateway.clone();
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
        let plane = gateway::data_plane(view, identity);
        self.running().planes.insert(host, plane.clone());
        let reporter = ReporterId { address: Some(host.ip()), ..ReporterId::default() };
        tokio::spawn(self.pools[usize::from(host.0)].clone().run_exchanges(reporter, plane.clone()));
        plane
    }

    fn identity(&self, host: Host) -> LiveIdentity {
        let domain = host.site().trust_domain();
        let now = SystemTime::now();
        let identity = LiveIdentity::new();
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

    /// Starts the parts of a gateway in the order of `app.rs`. All clusters count as being called all the time.
    async fn gateway(self: Arc<Self>, host: Host, shutdown: CancellationToken) {
        let Introduction { cluster, gateway, locality, .. } = host.introduction();
        let settings = self.caller_settings.get().filter(|_| host.0 == 0).map_or("", String::as_str);
        let config =
            gateway::config(&cluster, host.ip(), &format!("locality: {locality}\ngateway: {gateway}\n{settings}"));
        let registry = self.registry.get().expect("founded");
        let clusters = registry.members().map(|(_, node)| node.cluster.clone()).collect();
        let others = GATEWAYS.into_iter().filter(|other| other.0 == host.0 && *other != host);
        let siblings = others.map(|other| (other.introduction().gateway, other.at(EAST_WEST))).collect();
        let data = self.running().directories.entry(host).or_insert_with(gateway::directory).path().to_owned();
        let identity = self.identity(host);
        let member = Member {
            config,
            data,
            identity: identity.clone(),
            registry: fixed(registry.clone()),
            voters: VOTERS.to_vec(),
            siblings: Some(fixed(Arc::new(siblings))),
        };

        let catalog = self.catalogs[usize::from(host.0)].subscribe();
        let (catalog, health) = probe::start(catalog, Default::default(), shutdown.clone()).await;
        let gateway = Gateway::start(member, shutdown.clone());
        gateway.paths.set_demand(WatchDemand { clusters, uses_limits: false });
        let view = gateway.publish_view(catalog, health);
        self.running().gateways.insert(host, (view.clone(), shutdown));

        let _sidecars = [WRITERS, READER].map(|client| gateway.sources.register(client.ip()));
        gateway.serve(self.data_plane(host, view, identity)).await;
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
