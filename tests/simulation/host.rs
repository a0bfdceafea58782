//! A gateway's replica on a simulated machine: it starts, crashes and starts again with what its disk kept.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicI64, AtomicUsize, Ordering};
use std::time::Duration;

use isthmus_federation::clocks::Clocks;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::member::{self, EnrollError, EnrolledGateway};
use isthmus_federation::own_identity::{IdentityStatus, OwnIdentity, PeerDialOptions};
use isthmus_federation::publish::{self, ViewInputs};
use isthmus_federation::route::Connect;
use isthmus_federation::serve::PeerStream;
use isthmus_federation::simulation::SimulatedDisk;
use isthmus_federation::store::Disk;
use isthmus_federation::{Handle, LocalReplica, RegistryStatus, ReplicaOptions, addresses, exports, serve};
use isthmus_identity::{BearerToken, ClientAuth, LiveIdentity, RootAuthority};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::fixture;
use isthmus_model::health::{DialTargets, LocalHealth, PeerTable};
use isthmus_model::name::FederationDomain;
use isthmus_model::registry::declaration::Declaration;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Site, View};
use isthmus_settings::registry::{GatewayName, JoinTimeouts, Voting};
use isthmus_tests::wan::{Accepted, MachineId};
use parking_lot::Mutex;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio_rustls::TlsAcceptor;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::setting::{EventLog, Setting};

/// The default join timeouts of a gateway.
pub(crate) const PATIENCE: JoinTimeouts =
    JoinTimeouts { attempt: Duration::from_secs(10), deadline: Duration::from_secs(20) };
/// The smallest range for which addresses are released in time.
const VIP_RANGE: &str = "10.11.0.0/24";
const PORT: u16 = 15_443;
/// A lost voter is replaced soon, so that runs exercise the replacement.
const VOTING: Voting = Voting { voters_max: 5, replace_after: Duration::from_secs(30) };

/// The federation's name.
pub(crate) fn federation() -> FederationDomain {
    "acme.mesh".parse().expect("valid")
}

/// A machine with a gateway's directory.
pub(crate) struct Host {
    pub(crate) machine: MachineId,
    pub(crate) name: GatewayName,
    dir: TempDir,
    setting: Setting,
    /// The offset of its clock, in seconds.
    pub(crate) skew: Arc<AtomicI64>,
    /// Whether its disk acknowledges syncs without performing them.
    pub(crate) lies: bool,
    /// If set, it loses power after this many syncs following its next start.
    pub(crate) dies_after: Option<usize>,
    /// The number of connections that it has tried to open.
    pub(crate) dials: Arc<AtomicUsize>,
    /// The entry point for clients.
    pub(crate) door: GatedListener,
    /// The registry revisions seen here, in order, across restarts.
    pub(crate) seen: Arc<Mutex<Vec<u64>>>,
    /// Its cluster's catalog, in runs that test exports. It is synced to the registry and published as a view.
    pub(crate) catalog: Option<watch::Sender<Arc<LocalCatalog>>>,
    /// The section `declare` of its configuration.
    pub(crate) declaration: Option<Declaration>,
    pub(crate) standing: watch::Receiver<IdentityStatus>,
    /// Peer health, which is exchanged without a quorum. It stays empty, because these runs do not test it.
    peers: watch::Sender<Arc<PeerTable>>,
    health: watch::Sender<Arc<LocalHealth>>,
    targets: watch::Sender<Arc<BTreeMap<NodeId, DialTargets>>>,
    life: Option<Life>,
}

/// The entry point for clients, open while the host runs. Clones share it.
#[derive(Clone, Default)]
pub(crate) struct GatedListener(Arc<Mutex<Option<(Handle, CancellationToken)>>>);

impl GatedListener {
    /// Returns the registry handle, and a token that is cancelled when the host crashes.
    pub(crate) fn open(&self) -> Option<(Handle, CancellationToken)> {
        self.0.lock().clone()
    }

    fn set(&self, way: Option<(Handle, CancellationToken)>) {
        *self.0.lock() = way;
    }
}

/// The state of a host from a start to the next crash.
struct Life {
    replica: LocalReplica,
    view: Option<watch::Receiver<Arc<View>>>,
    disk: SimulatedDisk,
    tasks: TaskTracker,
    stop: CancellationToken,
}

/// The address of a machine's gateway.
pub(crate) fn address(machine: MachineId) -> SocketAddr {
    let [_, _, high, low] = u32::try_from(machine).expect("few machines").to_be_bytes();
    SocketAddr::from(([10, 7, high, low], PORT))
}

impl Host {
    /// A new machine with an empty disk.
    pub(crate) fn new(machine: MachineId, cluster: &str, gateway: &str, locality: &str, setting: &Setting) -> Self {
        let name = GatewayName {
            federation: federation(),
            cluster: cluster.parse().expect("valid"),
            gateway: gateway.parse().expect("valid"),
            locality: locality.parse().expect("valid"),
            east_west: address(machine),
            control: None,
            advertised: Vec::new(),
        };
        let dir = tempfile::tempdir().expect("a directory");
        let setting = setting.clone();
        Self {
            machine,
            name,
            dir,
            setting,
            skew: Arc::default(),
            lies: false,
            dies_after: None,
            dials: Arc::default(),
            door: GatedListener::default(),
            catalog: None,
            declaration: None,
            standing: watch::Sender::default().subscribe(),
            peers: watch::Sender::default(),
            health: watch::Sender::default(),
            targets: watch::Sender::default(),
            seen: Arc::default(),
            life: None,
        }
    }

    fn connector(&self) -> Connect {
        let wan = self.setting.wan.clone();
        let from = self.machine;
        let dials = Arc::clone(&self.dials);
        Connect::from_fn(move |to, _| {
            dials.fetch_add(1, Ordering::Relaxed);
            let wan = wan.clone();
            async move { wan.connect(from, to.address().expect("no gateway has a name")).await }
        })
    }

    pub(crate) fn data(&self) -> DataDir {
        DataDir::open(self.dir.path()).expect("opens")
    }

    /// Founds the federation and starts the gateway. Each simulation decides for itself whether to require signed
    /// commands.
    pub(crate) async fn found(&mut self) {
        let mut member = member::found_federation(&self.name, &self.data()).expect("founds");
        fixture::disable_roles(&mut member.founding);
        self.run(member).await;
    }

    /// Founds a new federation with the root key that `keeper` holds, and starts the gateway.
    pub(crate) async fn found_under(&mut self, keeper: &Self) {
        let member = member::load_enrollment(&keeper.name, &keeper.data()).expect("reads").expect("a member");
        let registry = keeper.handle().expect("it runs").registry().borrow().clone();
        let root = || {
            RootAuthority::unseal(
                &federation(),
                registry.trust().expect("founded").issuer(),
                member.node,
                &member.opening_key,
            )
        };
        self.run(member::found_under(&self.name, &self.data(), root).expect("founds")).await;
    }

    /// Joins with a token, without starting the replica.
    pub(crate) async fn join(
        &self,
        token: &BearerToken,
        patience: JoinTimeouts,
    ) -> Result<EnrolledGateway, EnrollError> {
        self.setting.wan.up(self.machine);
        member::join(&self.name, &self.data(), token, patience, &[self.connector()]).await
    }

    /// Starts the gateway from the state on its disk.
    pub(crate) async fn start(&mut self) {
        let member = member::load_enrollment(&self.name, &self.data()).expect("reads").expect("a member");
        self.run(member).await;
    }

    fn clocks(&self) -> Clocks {
        let noon = self.setting.noon;
        let skew = self.skew.clone();
        Clocks::new(move || {
            let skew = skew.load(Ordering::Relaxed);
            let shift = Duration::from_secs(skew.unsigned_abs());
            let true_time = noon.time();
            if skew < 0 { true_time - shift } else { true_time + shift }
        })
    }

    /// The time on this machine's clock.
    pub(crate) fn time(&self) -> UnixMillis {
        self.clocks().local_time()
    }

    async fn run(&mut self, mut member: EnrolledGateway) {
        let identity = LiveIdentity::new();
        let (own_identity, _) = OwnIdentity::start(&member, identity.clone()).expect("usable");
        self.standing = own_identity.membership_status();
        let stop = CancellationToken::new();
        let tasks = TaskTracker::new();
        let disk = match self.dies_after.take() {
            Some(syncs) => SimulatedDisk::dying(syncs),
            None if self.lies => SimulatedDisk::lying(),
            None => SimulatedDisk::default(),
        };
        let options = ReplicaOptions {
            timing: self.setting.timing,
            voting: VOTING,
            clocks: self.clocks(),
            connect: self.connector(),
            disk: Disk::Simulated(disk.clone()),
            entries_per_snapshot: self.setting.entries_per_snapshot,
            ..ReplicaOptions::default()
        };
        self.setting.wan.up(self.machine);
        let started = LocalReplica::start(&mut member, identity.clone(), options, stop.clone()).await;
        let replica = match started {
            Ok(replica) => replica,
            Err(_) if disk.is_dead() => return stop.cancel(),
            Err(error) => panic!("{} does not start: {error}", self.name.cluster),
        };
        let incoming = self.setting.wan.listen(self.machine, member.name.east_west);
        tasks.spawn(stop.clone().run_until_cancelled_owned(accept(
            incoming,
            identity,
            listeners(&replica, &tasks, &stop),
        )));
        let handle = replica.handle();
        if self.setting.follows_trust {
            let ways = PeerDialOptions { connectors: vec![self.connector()], peers: Vec::new() };
            tasks.spawn(own_identity.run(handle.clone(), ways, stop.clone()));
            tasks.spawn(
                stop.clone().run_until_cancelled_owned(handle.clone().reconcile_declaration(self.declaration.clone())),
            );
        }
        let catalog = self.catalog.as_ref().map(watch::Sender::subscribe);
        let view = catalog.map(|catalog| self.publish(handle, member.node, catalog, &tasks, &stop));
        if self.setting.records_history {
            let logging = log_status(self.machine, handle.clone(), self.setting.events.clone());
            tasks.spawn(stop.clone().run_until_cancelled_owned(logging));
            tasks.spawn(stop.clone().run_until_cancelled_owned(note_revisions(handle.clone(), self.seen.clone())));
        }
        self.door.set(Some((handle.clone(), stop.clone())));
        self.life = Some(Life { replica, view, disk, tasks, stop });
    }

    /// Starts the tasks that sync its cluster's exports, release addresses, and publish its view.
    fn publish(
        &self,
        handle: &Handle,
        node: NodeId,
        catalog: watch::Receiver<Arc<LocalCatalog>>,
        tasks: &TaskTracker,
        stop: &CancellationToken,
    ) -> watch::Receiver<Arc<View>> {
        let peers = self.peers.subscribe();
        let health = self.health.subscribe();
        tasks.spawn(exports::sync(handle.clone(), node, catalog.clone(), peers.clone(), stop.clone()));
        tasks.spawn(addresses::keep_free(handle.clone(), stop.clone()));
        let site =
            Site { federation: federation(), cluster: self.name.cluster.clone(), locality: self.name.locality.clone() };
        let registry = handle.registry();
        let status = handle.status();
        publish::start(
            ViewInputs {
                site: site.into(),
                vip_range: Some(VIP_RANGE.parse().expect("valid")),
                ingress: None,
                pod_networks: Default::default(),
                has_flat_network: false,
                has_brownout_failover: true,
                has_overload_protection: true,
                shut_out: watch::channel(None).1,
                health_path: None,
                residency: Default::default(),
                forwarders: Arc::default(),
                registry,
                catalog,
                peers,
                health,
                history: Default::default(),
                status,
                targets: self.targets.subscribe(),
            },
            stop.clone(),
        )
    }

    /// The view for its data planes, if it publishes one.
    pub(crate) fn view(&self) -> Option<watch::Receiver<Arc<View>>> {
        self.life.as_ref().and_then(|life| life.view.clone())
    }

    /// The registry handle, while the host runs.
    pub(crate) fn handle(&self) -> Option<Handle> {
        self.life.as_ref().map(|life| life.replica.handle().clone())
    }

    /// Whether the machine has power.
    pub(crate) fn is_on(&self) -> bool {
        self.life.as_ref().is_some_and(|life| !life.disk.is_dead())
    }

    /// Cuts the power. The first `kept` unsynced changes reach the disk.
    pub(crate) async fn crash(&mut self, kept: usize) {
        let Some(life) = self.life.take() else { return };
        // Cut the network and disk first, so that its remaining tasks have no visible effect.
        self.setting.wan.down(self.machine);
        self.door.set(None);
        life.disk.crash(kept);
        life.stop.cancel();
        life.replica.stop().await;
        life.tasks.close();
        life.tasks.wait().await;
    }
}

/// Logs every change of a replica's role, term or leader.
async fn log_status(machine: MachineId, handle: Handle, events: EventLog) {
    let mut status = handle.status();
    let mut logged = None;
    loop {
        let RegistryStatus { role, term, leader, .. } = status.borrow_and_update().clone();
        if logged != Some((role, term, leader)) {
            events.record(format!("c{machine} is {role:?} in term {term}, led by {leader:?}"));
            logged = Some((role, term, leader));
        }
        if status.changed().await.is_err() {
            return;
        }
    }
}

async fn note_revisions(handle: Handle, seen: Arc<Mutex<Vec<u64>>>) {
    let mut registry = handle.registry();
    loop {
        let revision = registry.borrow_and_update().revision();
        seen.lock().push(revision);
        if registry.changed().await.is_err() {
            return;
        }
    }
}

/// The gRPC servers to which connections are routed by SNI.
struct Listeners {
    gateways: mpsc::Sender<PeerStream<tokio::io::DuplexStream>>,
    joins: mpsc::Sender<PeerStream<tokio::io::DuplexStream>>,
}

fn listeners(replica: &LocalReplica, tasks: &TaskTracker, stop: &CancellationToken) -> Listeners {
    Listeners {
        gateways: serve::start(replica.gateway_services(), serve::RpcLimits::GATEWAYS, tasks, stop.clone()),
        joins: serve::start(replica.join_services(), serve::RpcLimits::JOINING_GATEWAYS, tasks, stop.clone()),
    }
}

async fn accept(mut incoming: mpsc::Receiver<Accepted>, identity: LiveIdentity, listeners: Listeners) {
    let acceptor = TlsAcceptor::from(identity.server_config(ClientAuth::Optional, &[b"h2"]));
    let join_sni = federation().join_sni();
    while let Some(Accepted { stream, .. }) = incoming.recv().await {
        let acceptor = acceptor.clone();
        let identity = identity.clone();
        let join_sni = join_sni.clone();
        let gateways = listeners.gateways.clone();
        let joins = listeners.joins.clone();
        tokio::spawn(async move {
            let Ok(stream) = acceptor.accept(stream).await else { return };
            let joining = stream.get_ref().1.server_name() == Some(join_sni.as_str());
            let server = if joining { joins } else { gateways };
            // A stopped server accepts no connection: the peer sees it close.
            let _ = server.send(PeerStream::new(stream, &identity, None)).await;
        });
    }
}
