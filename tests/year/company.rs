//! Three clusters, of which the first deploys services, makes a namespace for each pull request, and calls them all
//! at their virtual addresses.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{Ipv4Addr, SocketAddr};
use std::num::NonZeroU64;
use std::sync::Arc;
use std::sync::atomic::Ordering;
use std::time::{Duration, SystemTime};

use isthmus_gateway::listeners::vips::{VipBinding, VipListeners};
use isthmus_identity::{LiveIdentity, clock};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::telemetry::{LogFilter, PerSide, TelemetrySettings};
use isthmus_model::service::{AppProtocol, Endpoint, LocalService, ServicePort};
use isthmus_model::view::View;
use isthmus_proxy::net::tcp::{self, TcpStream};
use isthmus_proxy::{DataPlane, Metrics};
use prometheus_client::registry::Registry as MetricsRegistry;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::watch;
use tokio::time::{advance, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::network::{APPLICATION_PORT, Network, read_head};
use crate::world::World;

/// A shift's work takes seconds of virtual time, and the clocks then jump to the next one: a year of Raft's heartbeats
/// would take days.
pub(crate) const SHIFTS_PER_DAY: usize = 2;
const SHIFT: Duration = Duration::from_secs(24 * 3_600 / SHIFTS_PER_DAY as u64);
/// So few that the log has its full length within the first week.
const ENTRIES_PER_SNAPSHOT: NonZeroU64 = NonZeroU64::new(25).expect("not zero");
const CLUSTERS: usize = 3;
/// The services that stay, and are deployed in turn.
const SERVICES: usize = 20;
const INSTANCES_PER_SERVICE: usize = 3;
const SERVICES_PER_PULL_REQUEST: [&str; 3] = ["web", "api", "db"];
const PORT: u16 = 80;
/// No instance gets the address of an earlier one.
const FIRST_INSTANCE: Ipv4Addr = Ipv4Addr::new(100, 64, 0, 0);
/// The timeout for a change to reach the view, which takes an election at most.
const AGREED_MAX: Duration = Duration::from_secs(120);

/// The work of one shift.
#[derive(Clone, Copy)]
pub(crate) struct Pace {
    pub(crate) deployments_per_shift: usize,
    /// Each is closed in the next shift.
    pub(crate) pull_requests_per_shift: usize,
}

pub(crate) struct Company {
    world: World,
    pace: Pace,
    catalog: watch::Sender<Arc<LocalCatalog>>,
    view: watch::Receiver<Arc<View>>,
    metrics: MetricsRegistry,
    deployments: usize,
    pull_requests: usize,
    instances: u32,
}

fn lasting_service(number: usize) -> ServiceName {
    format!("shop/s{}", number % SERVICES).parse().expect("valid")
}

fn services_of_pull_request(number: usize) -> [ServiceName; SERVICES_PER_PULL_REQUEST.len()] {
    SERVICES_PER_PULL_REQUEST.map(|service| format!("pr-{number}/{service}").parse().expect("valid"))
}

impl Company {
    pub(crate) async fn found(seed: u64, pace: Pace) -> Self {
        let mut world = World::new(seed);
        world.setting.follows_trust = true;
        world.setting.records_history = false;
        world.setting.entries_per_snapshot = ENTRIES_PER_SNAPSHOT;
        world.found_with_catalogs(CLUSTERS).await;
        let catalog = world.hosts[0].catalog.clone().expect("it has one");
        let view = world.hosts[0].view().expect("it publishes");

        tcp::set_simulated_network(Some(Arc::new(Network::default())));
        let mut metrics = MetricsRegistry::default();
        let registered = Arc::new(Metrics::register_at_gateway(&mut metrics));
        let plane = DataPlane::new(view.clone(), None, LiveIdentity::new(), registered);
        // The access log would bypass the capture of the test's output.
        let settings = TelemetrySettings { logged: PerSide::both(LogFilter::Off), ..TelemetrySettings::default() };
        plane.telemetry().set_settings(Arc::new(settings));
        tokio::spawn(VipListeners::new(plane, VipBinding::Virtual, Vec::new()).run(CancellationToken::new()));

        let mut company = Self { world, pace, catalog, view, metrics, deployments: 0, pull_requests: 0, instances: 0 };
        let services: Vec<_> = (0..SERVICES).map(lasting_service).collect();
        company.deploy(&services).await;
        company
    }

    pub(crate) fn changes_per_shift(&self) -> usize {
        self.pace.deployments_per_shift + self.pace.pull_requests_per_shift
    }

    pub(crate) async fn work(&mut self) {
        for _ in 0..self.pace.pull_requests_per_shift {
            if let Some(closed) = self.pull_requests.checked_sub(self.pace.pull_requests_per_shift) {
                self.delete(&services_of_pull_request(closed));
            }
            self.deploy(&services_of_pull_request(self.pull_requests)).await;
            self.pull_requests += 1;
        }
        for _ in 0..self.pace.deployments_per_shift {
            self.deploy(&[lasting_service(self.deployments)]).await;
            self.deployments += 1;
        }
    }

    /// Moves all clocks to the next shift, and lets the timers that were due run.
    pub(crate) async fn rest(&self) {
        self.set_date_of_next_shift();
        advance(SHIFT).await;
        sleep(Duration::from_secs(1)).await;
    }

    /// Sets the date by which certificates are issued and verified. It does not follow the virtual time.
    fn set_date_of_next_shift(&self) {
        // The machines' clocks add the certificates' offset to the virtual time, so their skew takes it off again.
        let next_shift = self.world.setting.noon.time() - clock::SIMULATED_OFFSET.get() + SHIFT;
        let offset_secs = next_shift.duration_since(SystemTime::now()).expect("it is ahead").as_secs();
        clock::SIMULATED_OFFSET.set(Duration::from_secs(offset_secs));
        for host in &self.world.hosts {
            host.skew.store(-i64::try_from(offset_secs).expect("a year"), Ordering::Relaxed);
        }
    }

    /// Creates the services or replaces all their instances, and calls them.
    async fn deploy(&mut self, names: &[ServiceName]) {
        let services: Vec<_> = names.iter().map(|name| (name.clone(), self.new_version(name))).collect();
        self.catalog.send_modify(|catalog| Arc::make_mut(catalog).services.extend(services.clone()));

        for (name, deployed) in &services {
            let is_deployed = |view: &Arc<View>| {
                view.services.get(name).is_some_and(|service| {
                    service.vip.is_some() && service.endpoints[0].address == deployed.endpoints[0].address
                })
            };
            let Ok(view) = timeout(AGREED_MAX, self.view.wait_for(is_deployed)).await else {
                panic!("{name} has no virtual address");
            };
            let vip = view.expect("it publishes").services[name].vip.expect("it has one");
            call(name, SocketAddr::new(vip, PORT)).await;
        }
    }

    fn delete(&self, names: &[ServiceName]) {
        self.catalog.send_modify(|catalog| {
            for name in names {
                Arc::make_mut(catalog).services.remove(name);
            }
        });
    }

    fn new_version(&mut self, name: &ServiceName) -> LocalService {
        let ports = vec![ServicePort { name: None, port: PORT, protocol: AppProtocol::Http }];
        let endpoints = (0..INSTANCES_PER_SERVICE).map(|_| self.new_instance(name)).collect();
        LocalService { ports, endpoints, exported: true, ..LocalService::default() }
    }

    fn new_instance(&mut self, name: &ServiceName) -> Endpoint {
        self.instances += 1;
        Endpoint {
            address: Ipv4Addr::from_bits(FIRST_INSTANCE.to_bits() + self.instances).into(),
            ports: BTreeMap::from([(PORT, APPLICATION_PORT)]),
            sidecar_port: None,
            workload: name.to_string().parse().expect("valid"),
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            istio_ports: BTreeSet::new(),
            place: None,
            labels: None,
        }
    }

    /// Scrapes the data plane's metrics, and returns the number of series.
    pub(crate) fn series(&self) -> u64 {
        let mut text = String::new();
        prometheus_client::encoding::text::encode(&mut text, &self.metrics).expect("encoded");
        text.lines().filter(|line| !line.starts_with('#')).count() as u64
    }

    /// Returns the size of the first gateway's registry file, after checking that its log has been compacted.
    pub(crate) fn compacted_file_bytes(&self) -> u64 {
        let replicas = self.world.handle(0).replicas();
        assert!(replicas.purged > 0, "the log was not compacted");
        replicas.file_bytes
    }

    pub(crate) fn assigned_addresses(&self) -> u64 {
        self.world.handle(0).registry().borrow().vips().len() as u64
    }
}

/// Sends a request for each instance of a service.
async fn call(name: &ServiceName, address: SocketAddr) {
    // Let the listener follow the view.
    sleep(Duration::from_millis(1)).await;
    let mut stream = BufReader::new(TcpStream::connect(address).await.expect("the gateway listens"));
    let request = format!("GET / HTTP/1.1\r\nhost: {}\r\n\r\n", name.host());
    for _ in 0..INSTANCES_PER_SERVICE {
        stream.write_all(request.as_bytes()).await.expect("written");
        let head = read_head(&mut stream).await.expect("a response");
        assert!(head.starts_with("HTTP/1.1 200"), "{name}: {head}");
    }
}
