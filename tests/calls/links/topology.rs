//! The gateways of a run, the NATs and firewalls between them, and their calls. Each cluster exports one service.

use std::collections::{BTreeMap, BTreeSet};
use std::io;
use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::PeerTable;
use isthmus_model::links::watches::WatchDemand;
use isthmus_model::registry::node::{NO_ADDRESS, NodeId};
use isthmus_model::value::map::OrdMap;
use isthmus_proxy::net::tcp::{TcpStream, VirtualNetwork};
use isthmus_settings::sidecar::OUTBOUND_PORT;
use parking_lot::{Mutex, MutexGuard};
use serde_json::json;
use tokio::io::{AsyncWriteExt, BufReader};
use tokio::sync::{oneshot, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::oracle::Oracle;
use crate::peering::paths::{PathTable, Relay};
use crate::simulation::applications::read_head;
use crate::simulation::federation::fixed;
use crate::simulation::gateway::{Gateway, data_plane};
use crate::simulation::network::{Nat, Network, Pid};
use crate::simulation::sites::{Sites, cluster_of, first_address};

/// Every gateway can dial the voters.
pub(super) const VOTERS: [NodeId; 3] = [1, 2, 3];
pub(super) const GUESTS: [NodeId; 4] = [4, 5, 6, 7];
pub(super) const ALL: [NodeId; 7] = [1, 2, 3, 4, 5, 6, 7];

/// The times for which NATs keep an idle flow, in seconds.
const NAT_TIMEOUTS_SECS: [u64; 4] = [8, 30, 30, 300];
/// The time in which a gateway notices a forgetful NAT. Other messages can keep its flows alive for several heartbeats.
const CALM_WITHIN: Duration = Duration::from_secs(180);
const CALL_TIMEOUT: Duration = Duration::from_secs(6);
const CALL_INTERVAL: Duration = Duration::from_secs(1);
/// The interval at which a table is judged while it does not change.
const JUDGE_INTERVAL: Duration = Duration::from_millis(500);

/// A gateway's latest process.
#[derive(Clone)]
pub(super) struct GatewayProcess {
    pub(super) pid: Pid,
    pub(super) address: IpAddr,
    pub(super) peers: watch::Receiver<Arc<PeerTable>>,
    pub(super) relay: Relay,
    paths: PathTable,
}

pub(super) struct Topology {
    pub(super) network: Network,
    pub(super) sites: Sites,
    processes: Mutex<BTreeMap<NodeId, GatewayProcess>>,
    /// Each caller and callee, once for each [`Demand`].
    demands: Mutex<Vec<(NodeId, NodeId)>>,
    oracle: Mutex<Oracle>,
}

/// Keeps a cluster among those that a gateway's data planes call, until dropped.
pub(super) struct Demand<'a> {
    topology: &'a Topology,
    caller: NodeId,
    callee: NodeId,
}

impl Drop for Demand<'_> {
    fn drop(&mut self) {
        let mut demands = self.topology.demands.lock();
        let index = demands.iter().position(|pair| *pair == (self.caller, self.callee)).expect("it was added");
        demands.remove(index);
        drop(demands);
        self.topology.publish_demand(self.caller);
    }
}

fn application_address(node: NodeId) -> SocketAddr {
    ([198, 18, node as u8, 200], 80).into()
}

fn catalog(node: NodeId) -> LocalCatalog {
    let address = application_address(node).ip();
    let service = json!({
        "endpoints": [{"address": address, "ports": {"80": 80}, "sidecar_port": null, "workload": "shop/app", "ready": true}],
        "ports": [{"port": 80, "protocol": "http"}],
        "exported": true,
    });
    let mut catalog = LocalCatalog::default();
    let name = format!("shop/s{node}").parse().expect("valid");
    catalog.services.insert(name, serde_json::from_value(service).expect("a service"));
    catalog
}

async fn serve_application(network: Network, node: NodeId) {
    let mut accepted = network.listen(application_address(node));
    let mut connections = JoinSet::new();
    while let Some(stream) = accepted.recv().await {
        connections.spawn(answer(BufReader::new(stream)));
    }
}

async fn answer(mut stream: BufReader<TcpStream>) -> io::Result<()> {
    loop {
        read_head(&mut stream).await?;
        stream.write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;
    }
}

/// Calls the service of `callee` through the forward proxy on `host`, and returns the status.
async fn get(host: IpAddr, callee: NodeId) -> io::Result<String> {
    let mut stream = BufReader::new(TcpStream::connect(SocketAddr::new(host, OUTBOUND_PORT)).await?);
    let name = format!("s{callee}.shop.svc.clusterset.local");
    stream.write_all(format!("GET http://{name}/ HTTP/1.1\r\nhost: {name}\r\n\r\n").as_bytes()).await?;
    read_head(&mut stream).await
}

impl Topology {
    /// Starts all gateways. Two of three guests are behind NAT, and half of those advertise no address.
    pub(super) fn start(network: Network) -> Arc<Self> {
        let mut nats = BTreeMap::new();
        let mut unadvertised = BTreeSet::new();
        for guest in GUESTS.into_iter().filter(|_| network.random_below(3) > 0) {
            let idle_timeout = Duration::from_secs(network.one_of(&NAT_TIMEOUTS_SECS));
            nats.insert(guest, Nat { idle_timeout, resets: network.one_of(&[false, true]) });
            unadvertised.extend(network.one_of(&[None, Some(guest)]));
        }
        let sites = Sites::found(ALL.len(), VOTERS.to_vec(), |node| !unadvertised.contains(&node));
        for node in ALL {
            for export in catalog(node).diff(&OrdMap::new()) {
                sites.apply(node, export);
            }
        }

        let topology = Arc::new(Self {
            network,
            sites,
            processes: Mutex::default(),
            demands: Mutex::default(),
            oracle: Mutex::default(),
        });
        for (guest, nat) in nats {
            let Nat { idle_timeout, resets } = nat;
            let has_address = !unadvertised.contains(&guest);
            topology.log(format!("{guest} is behind NAT: {idle_timeout:?}, resets: {resets}, address: {has_address}"));
            topology.network.add_nat(guest as u8, nat);
            if idle_timeout < QUIET_HEARTBEAT {
                topology.oracle().behind_forgetful_nat.insert(guest);
            }
            for other in ALL.into_iter().filter(|other| *other != guest) {
                topology.network.add_firewall(other as u8, guest as u8);
                topology.oracle().forbid_dialing(other, guest);
            }
        }
        for node in ALL {
            topology.launch(node, first_address(node));
        }
        topology
    }

    pub(super) fn oracle(&self) -> MutexGuard<'_, Oracle> {
        self.oracle.lock()
    }

    pub(super) fn log(&self, event: impl AsRef<str>) {
        self.oracle().log(event.as_ref());
    }

    pub(super) fn gateway(&self, node: NodeId) -> GatewayProcess {
        self.processes.lock()[&node].clone()
    }

    /// Waits until every path must have been found.
    pub(super) async fn wait_for_calm(&self) {
        let began = Instant::now();
        while let calm_from = { self.oracle().calm_from() }
            && Instant::now() < calm_from
        {
            if began.elapsed() > CALM_WITHIN {
                return self.oracle().violate("a gateway has not adapted to its forgetful NAT".to_owned());
            }
            sleep_until(calm_from).await;
        }
    }

    /// Drops new connections from one guest to another from now on.
    pub(super) fn add_firewall(&self, from: NodeId, to: NodeId) {
        self.log(format!("a firewall blocks {from} from dialing {to}"));
        self.network.add_firewall(from as u8, to as u8);
        self.oracle().forbid_dialing(from, to);
    }

    /// Gives a gateway the address at which it will start next.
    pub(super) fn assign_next_address(&self, node: NodeId) {
        let IpAddr::V4(address) = self.gateway(node).address else { unreachable!("hosts have IPv4 addresses") };
        let next = Ipv4Addr::from_bits(address.to_bits() + 1).into();
        self.log(format!("{node} moves to {next}"));
        self.processes.lock().entry(node).and_modify(|process| process.address = next);
    }

    /// Kills a running gateway, and starts it again after `outage`.
    pub(super) async fn restart(self: &Arc<Self>, node: NodeId, outage: Duration) {
        let GatewayProcess { pid, address, .. } = self.gateway(node);
        if !self.network.is_running(pid) {
            return;
        }
        self.log(format!("{node} is killed for {outage:?}"));
        self.oracle().silence_gateway(node, outage);
        self.network.kill(pid);
        sleep(outage).await;
        self.launch(node, address);
    }

    fn launch(self: &Arc<Self>, node: NodeId, address: IpAddr) {
        self.log(format!("{node} starts"));
        self.oracle().disturb_gateway(node, Duration::ZERO);
        let recorded = self.sites.registry().nodes()[&node].east_west;
        if recorded != NO_ADDRESS && recorded.ip() != address {
            self.sites.update_address(node, address);
        }

        let member = self.sites.member(node, address);
        let identity = member.identity.clone();
        let (pid, (peers, relay, paths)) = self.network.start_with(address, |killed| {
            let gateway = Gateway::start(member, killed);
            let view = gateway.publish_view(fixed(Arc::new(catalog(node))), fixed(Arc::default()));
            let handles = (gateway.peers.clone(), gateway.relay.clone(), gateway.paths.clone());
            let judging = self.clone().judge(node, gateway.peers.clone());
            let application = serve_application(self.network.clone(), node);
            let serving = gateway.serve(data_plane(view, identity));
            (handles, async move {
                tokio::join!(application, serving, judging);
            })
        });
        self.processes.lock().insert(node, GatewayProcess { pid, address, peers, relay, paths });
        self.publish_demand(node);
    }

    async fn judge(self: Arc<Self>, node: NodeId, mut peers: watch::Receiver<Arc<PeerTable>>) {
        while let Ok(Ok(())) | Err(_) = timeout(JUDGE_INTERVAL, peers.changed()).await {
            let table = peers.borrow_and_update().clone();
            let has_adapted = self.gateway(node).paths.report().has_forgetful_nat;
            self.oracle().record_adaptation(node, has_adapted);
            self.oracle().judge(node, &table);
        }
    }

    pub(super) fn add_demand(&self, caller: NodeId, callee: NodeId) -> Demand<'_> {
        self.demands.lock().push((caller, callee));
        self.publish_demand(caller);
        Demand { topology: self, caller, callee }
    }

    fn publish_demand(&self, node: NodeId) {
        let demands = self.demands.lock().clone();
        let called = demands.into_iter().filter(|(caller, _)| *caller == node);
        let clusters = called.map(|(_, callee)| cluster_of(callee)).collect();
        self.gateway(node).paths.set_demand(WatchDemand { clusters, uses_limits: false });
    }

    /// Makes one call, and returns whether it succeeded.
    pub(super) async fn call(&self, caller: NodeId, callee: NodeId) -> bool {
        let host = self.gateway(caller).address;
        let (send, status) = oneshot::channel();
        self.network.start(host, |_| async move { drop(send.send(timeout(CALL_TIMEOUT, get(host, callee)).await)) });
        let status = status.await.expect("the client reports");
        let is_answered = matches!(&status, Ok(Ok(status)) if status == "200");
        if !is_answered {
            self.log(format!("a call from {caller} to {callee} failed: {status:?}"));
        }
        is_answered
    }

    /// Calls for `duration`. A call must succeed if its path has settled, and stays so.
    pub(super) async fn keep_calling(&self, caller: NodeId, callee: NodeId, duration: Duration) {
        self.log(format!("{caller} calls {callee} for {duration:?}"));
        let _demand = self.add_demand(caller, callee);
        let began = Instant::now();
        while began.elapsed() < duration {
            let was_settled = self.oracle().has_settled_path(caller, callee);
            let is_answered = self.call(caller, callee).await;
            if !is_answered && was_settled && self.oracle().has_settled_path(caller, callee) {
                self.oracle().violate(format!("a call from {caller} to {callee} failed, although its path works"));
            }
            sleep(CALL_INTERVAL).await;
        }
    }
}
