//! The services and machines of the runs with random faults. The clients are in `c0`; `c1` is near, and `c2` far.
//!
//! | service | instances |
//! | --- | --- |
//! | `kv` | all machines, which leave and return; in some runs not that of `c0` |
//! | `db`, `db-read` | the machines of `c1` and `c2`; health checks find the one primary, and the replicas |
//! | `orders`, `stock` | the machines of `c1` and `c2`; `c2` is the active site of `orders`, and the standby of `stock` |
//! | `pay` | that of `c0`, which does not export it, and those of `c1`, which does |
//! | `set` | headless: the two machines of `c1`, which swap their host names |
//! | `kv-next` | only in [confined](super::residency) runs: as `kv`, whose route sends it half of the requests |

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::catalog::LocalCatalog;
use isthmus_settings::sidecar::INBOUND_PORT;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::time::{Instant, sleep};

use super::applications;
use super::applications::port;
use super::federation::{Federation, GATEWAYS, Host, Program, Running};
use super::ledger::{Ledger, Roles};
use super::network::{Network, Outage};
use super::residency;

pub(super) const MACHINES: [Host; 4] = [Host(0, 21), Host(1, 21), Host(1, 22), Host(2, 21)];
/// The hosts of the clients. The reader has its own sidecar, so that sidecar's retries all belong to the reader's
/// current call.
pub(super) const WRITERS: Host = Host(0, 31);
pub(super) const READER: Host = Host(0, 32);

pub(super) struct World {
    pub(super) network: Network,
    /// The machines that have a sidecar.
    pub(super) meshed: Vec<Host>,
    began: Instant,
    federation: Arc<Federation>,
    ledger: Mutex<Ledger>,
}

impl World {
    /// Starts all processes, and waits until they know each other.
    pub(super) async fn start(network: Network) -> Arc<Self> {
        Self::start_with(network, Ledger::default()).await
    }

    /// Like [`start`](Self::start), with the rule for data residency.
    pub(super) async fn start_confined(network: Network) -> Arc<Self> {
        Self::start_with(network, Ledger { is_confined: true, ..Ledger::default() }).await
    }

    async fn start_with(network: Network, ledger: Ledger) -> Arc<Self> {
        let is_confined = ledger.is_confined;
        let meshed = MACHINES.into_iter().filter(|_| network.random_below(3) > 0).collect();
        let federation = Federation::new(network.clone());
        let world = Arc::new(Self { network, meshed, began: Instant::now(), federation, ledger: Mutex::new(ledger) });
        let members = MACHINES[usize::from(world.network.random_below(4) > 0)..].to_vec();
        world.set_roles(Roles { members, primary: Some(MACHINES[1]), first_of_set: MACHINES[1] });
        MACHINES.into_iter().for_each(|host| world.launch(Program::Application, host));
        if is_confined {
            world.federation.caller_settings.get_or_init(|| residency::RULE.to_owned());
        }
        world.federation.start(is_confined.then(residency::bind_region));
        world.meshed.iter().chain(&[WRITERS, READER]).for_each(|host| world.launch(Program::Sidecar, *host));
        sleep(Duration::from_secs(2)).await;
        world
    }

    pub(super) fn now(&self) -> Duration {
        self.began.elapsed()
    }

    pub(super) fn ledger(&self) -> MutexGuard<'_, Ledger> {
        self.ledger.lock()
    }

    pub(super) fn running(&self) -> MutexGuard<'_, Running> {
        self.federation.running()
    }

    /// Drops all packets between `host` and `others`, and waits until that ends.
    pub(super) async fn cut_links(&self, host: Host, others: impl IntoIterator<Item = Host>, millis: u64) {
        let duration = Duration::from_millis(millis);
        let outage = Outage { until: Instant::now() + duration, drops: true };
        for other in others {
            self.network.interrupt(other.ip(), host.ip(), outage);
            self.network.interrupt(host.ip(), other.ip(), outage);
        }
        sleep(duration).await;
    }

    /// Cuts `gateway` off from the callers and from all other clusters, so that no relay reaches it either.
    pub(super) async fn cut_off(&self, gateway: Host, millis: u64) {
        let others = GATEWAYS.into_iter().filter(|other| other.0 != gateway.0);
        self.cut_links(gateway, others.chain([WRITERS, READER]), millis).await;
    }

    /// Records new roles, and writes the catalogs that follow from them.
    pub(super) fn set_roles(&self, roles: Roles) {
        for (cluster, catalog) in (0..).zip(&self.federation.catalogs) {
            catalog.send_replace(Arc::new(self.catalog(cluster, &roles)));
        }
        self.ledger().roles.push((self.now(), roles));
    }

    fn catalog(&self, cluster: u8, roles: &Roles) -> LocalCatalog {
        let mut catalog = LocalCatalog::default();
        let mut add = |name: &str, ports: &[u16], machines: &[Host], mut service: serde_json::Value| {
            let targets: BTreeMap<u16, u16> = ports.iter().map(|port| (*port, *port)).collect();
            let endpoint = |host: &Host| {
                let sidecar = self.meshed.contains(host).then_some(INBOUND_PORT);
                json!({"address": host.ip(), "ports": targets, "sidecar_port": sidecar, "workload": "shop/app", "ready": true})
            };
            service["endpoints"] = machines.iter().filter(|host| host.0 == cluster).map(endpoint).collect();
            let protocol = |port| if port::HTTP.contains(port) { "http" } else { "tcp" };
            service["ports"] = ports.iter().map(|port| json!({"port": port, "protocol": protocol(port)})).collect();
            service["exported"] = (name != "shop/pay" || cluster > 0).into();
            catalog.services.insert(name.parse().expect("valid"), serde_json::from_value(service).expect("a service"));
        };
        let by_role = |path: &str| {
            let health = json!({"path": path, "every": Duration::from_millis(500), "healthy": 2, "unhealthy": 2});
            json!({"health": health, "tunnels": {"http_only": [], "is_forward_proxy": false, "closes_connections": true}})
        };
        add("shop/kv", &[port::KV, port::FILES], &roles.members, json!({}));
        let is_confined = self.ledger().is_confined;
        if is_confined {
            add("shop/kv-next", &[port::KV], &roles.members, json!({}));
        }
        if cluster > 0 {
            add("shop/db", &[port::DB, port::ROLE], &MACHINES, by_role("/primary"));
            add("shop/db-read", &[port::DB_READ, port::ROLE], &MACHINES, by_role("/replica"));
            let priority = |number: u8| json!({"settings": {"claim": {"priority": number}}});
            add("shop/orders", &[port::ORDERS, port::ORDERS_TCP], &MACHINES, priority(3 - cluster));
            add("shop/stock", &[port::STOCK], &MACHINES, priority(cluster));
        }
        if cluster < 2 {
            add("shop/pay", &[port::PAY], &MACHINES, json!({}));
        }
        if cluster == 1 {
            let name = |host: &Host| (host.ip(), if *host == roles.first_of_set { "set-0" } else { "set-1" });
            let hostnames: BTreeMap<_, _> = MACHINES[1..3].iter().map(name).collect();
            add("shop/set", &[port::SET], &MACHINES, json!({"settings": {"headless": true}, "hostnames": hostnames}));
        }
        catalog.routes.extend(is_confined.then(residency::route));
        catalog
    }

    pub(super) fn launch(self: &Arc<Self>, program: Program, host: Host) {
        match program {
            Program::Gateway => self.federation.launch_gateway(host),
            Program::Sidecar => self.federation.launch_sidecar(host),
            Program::Application => {
                let pid = self.network.start(host.ip(), |_| applications::serve(self.clone(), host));
                self.running().pids.insert((program, host), pid);
            }
        }
    }
}
