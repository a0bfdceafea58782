//! Simulates two hubs and many idle gateways that advertise no address, with the real health streams, health summaries,
//! path discovery and relays. The registry is static, so Raft heartbeats are not counted here;
//! `tests/simulation/learners.rs` counts them.

use std::net::SocketAddr;
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::dial::Dialer;
use isthmus_federation::{RegistryStatus, serve};
use isthmus_identity::{LiveIdentity, PrivateKey, RootAuthority, TrustBundle, sha256};
use isthmus_model::fixture;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::{Introduction, NO_ADDRESS, NodeId, NodeRecord, SealingKey};
use isthmus_model::registry::token::{Grant, Invitation, TokenId};
use isthmus_model::registry::{NODES_MAX, Registry};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Coverage, RemoteCluster, View};
use isthmus_proxy::net::preface::LoadBalancers;
use isthmus_proxy::{DataPlane, Metrics};
use isthmus_wire::peer::relay_server::RelayServer;
use tokio::sync::{mpsc, watch};
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::federation::{EAST_WEST, fixed, health_routes};
use super::network::{Network, Pid};
use super::seeds;
use crate::east_west::{EastWestListener, EastWestTargets};
use crate::paths::{
    Attacher, FinderInputs, GatewayConnector, PathFinder, PathSettings, PathTable, Relay, RelayService,
};
use crate::peers::PeerWatcher;
use crate::quotas::Quotas;

type Clusters = OrdMap<ClusterName, Arc<RemoteCluster>>;

const HUBS: NodeId = 2;

/// The time for the gateways to discover each other, and the period in which their messages are counted.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const MEASURE_DURATION: Duration = Duration::from_secs(60);

fn address(node: NodeId) -> SocketAddr {
    ([198, 18, node as u8, 1 + (node >> 8) as u8], EAST_WEST).into()
}

fn config(node: NodeId) -> GatewayConfig {
    let (address, advertise) = (address(node).ip(), if node <= HUBS { "" } else { "advertise: []" });
    let text = format!(
        "federation: acme.mesh\ncluster: c{node}\nlocality: r1\ndata_dir: d\nmanifests: m\naddress: {address}\n{advertise}"
    );
    GatewayConfig::parse(&text, Path::new("")).expect("valid")
}

/// Returns a registry of `size` gateways, and their identities.
fn found(size: usize) -> (Arc<Registry>, Vec<LiveIdentity>) {
    let (founder, now, mut registry) = (config(fixture::FOUNDER), SystemTime::now(), Registry::default());
    let root = RootAuthority::create(&founder.federation, now).expect("a root");
    let mut apply = |command| {
        registry.apply(&RegistryEntry::new(founder.cluster.clone(), UnixMillis(1), command)).expect("accepted")
    };
    let join = |node: NodeId| {
        let (key, identity, id) =
            (PrivateKey::generate().expect("a key"), LiveIdentity::new(), TokenId::from_random([1; 8]));
        let (authority_key, secret_hash, gateway) =
            (sha256(&node.to_be_bytes()), Digest([7; 32]), founder.gateway.clone());
        let mut newcomer = Introduction {
            east_west: if node <= HUBS { address(node) } else { NO_ADDRESS },
            sealing_key: SealingKey(sha256(&authority_key.0)),
            ..fixture::introduction(&format!("c{node}"), gateway.as_str(), "r1", 1)
        };
        (newcomer.requests.gateway_key, newcomer.requests.authority_key) = (key.digest(), authority_key);
        let name = SpiffeId::gateway(founder.federation.trust_domain(&newcomer.cluster), gateway.clone());
        if node == fixture::FOUNDER {
            apply(fixture::found(founder.federation.clone(), newcomer));
            let (grant, root) =
                (Grant::Join(Invitation { uses: size as u32, ..Invitation::default() }), Digest([fixture::ROOT; 32]));
            apply(Command::MintToken { id, secret_hash, grant, expires_at: UnixMillis(2), gateway, root });
        } else {
            apply(Command::RedeemToken { id, secret_hash, newcomer, from: None });
            apply(Command::Issue { node, authority_key, certificates: fixture::certificates(fixture::ROOT) });
        }
        let leaf =
            root.sign_gateway(&key.csr().expect("a request"), &name, Duration::from_secs(86_400), now).expect("signed");
        identity.set_trust(
            TrustBundle::new(founder.federation.clone(), vec![root.certificate().to_vec()]).expect("a bundle"),
        );
        identity.set_credentials(vec![leaf], key).expect("credentials");
        identity
    };
    let identities = (1..=size as NodeId).map(join).collect();
    (Arc::new(registry), identities)
}

/// Returns the clusters for a view. Their number sets the lifetime of a health summary, which is measured on the real
/// clock.
fn clusters_of(registry: &Registry) -> Clusters {
    let cluster = |node: &NodeRecord| RemoteCluster {
        name: node.cluster.clone(),
        locality: node.locality.clone(),
        proximity: node.locality.proximity(&node.locality),
        trust: Default::default(),
        gateways: Default::default(),
    };
    registry.members().map(|(_, node)| (node.cluster.clone(), Arc::new(cluster(node)))).collect()
}

async fn gateway(
    own: NodeId,
    registry: Arc<Registry>,
    mut clusters: Clusters,
    identity: LiveIdentity,
    table: watch::Sender<Arc<PeerTable>>,
    shutdown: CancellationToken,
) {
    let (config, registry, paths, directory) =
        (config(own), fixed(registry), PathTable::default(), tempfile::tempdir().expect("a directory"));
    let status =
        fixed(RegistryStatus { leader: Some(fixture::FOUNDER), voters: vec![fixture::FOUNDER], ..Default::default() });
    let (connector, quotas, health) =
        (GatewayConnector::new(&config).without_environment_proxy(), Quotas::new(status.clone()), table.subscribe());
    let dialer = Dialer::new(config.federation.clone(), identity.clone(), connector.direct_connector());
    let (attacher, dialed) = Attacher::new(dialer.clone(), connector.clone(), &identity, shutdown.clone());
    clusters.remove(&config.cluster);
    let view = fixed(Arc::new(View { clusters, ..View::empty(config.site(), Coverage::Complete) }));
    let plane = DataPlane::new(view, None, identity, Arc::new(Metrics::register(&mut Default::default())));
    let relay = Relay::new(true, registry.clone(), health.clone(), plane.metrics());
    let routes = health_routes(&plane, quotas.clone(), paths.clone(), shutdown.clone());
    let routes =
        routes.add_service(RelayServer::new(RelayService { relay: relay.clone(), shutdown: shutdown.clone() }));
    let gateway_server = serve::start(routes, serve::RpcLimits::GATEWAYS, &TaskTracker::new(), shutdown.clone());
    let (cluster, data) = (config.cluster.clone(), DataDir::open(directory.path()).expect("opens"));
    let watcher = PeerWatcher {
        own,
        cluster: cluster.clone(),
        registry: registry.clone(),
        dialer: dialer.clone(),
        peer_protocols: Default::default(),
        quotas,
        table,
    };
    let inputs = FinderInputs { own, cluster, data, dialer, registry, status, health, sources: Default::default() };
    let finder = PathFinder::new(
        inputs,
        PathSettings::new(&config, true, config.listen.control),
        (connector, relay.clone(), attacher),
        paths.clone(),
    );
    let targets = EastWestTargets {
        gateway: config.gateway,
        siblings: None,
        gateway_server,
        newcomer_server: mpsc::channel(1).0,
        relay,
    };
    let listener = EastWestListener::bind(address(own), LoadBalancers::new(&[], "")).expect("bound");
    tokio::join!(watcher.run(paths.sources()), finder.run(), listener.serve(plane, targets, dialed, shutdown));
}

/// Returns a function that starts one of `size` gateways, and returns its process and its table of peers.
fn launcher(network: &Network, size: usize) -> impl Fn(NodeId) -> (Pid, watch::Receiver<Arc<PeerTable>>) {
    let (registry, identities) = found(size);
    let clusters = clusters_of(&registry);
    move |node| {
        let ((table, peers), identity) = (watch::channel(Arc::default()), identities[node as usize - 1].clone());
        let run = |killed| gateway(node, registry.clone(), clusters.clone(), identity, table, killed);
        (network.start(address(node).ip(), run), peers)
    }
}

/// Simulates `size` gateways. Returns the mean messages per guest and minute, and the highest connection count of any
/// guest.
fn guest_cost(size: usize) -> (f64, usize) {
    Network::run(1, async |network| {
        let gateways: Vec<_> = (1..=size as NodeId).map(launcher(&network, size)).collect();
        let traffic =
            || -> (Vec<usize>, Vec<usize>) { gateways.iter().map(|(pid, _)| network.traffic_of(*pid)).unzip() };
        sleep(SETTLE_TIME).await;
        let (before, _) = traffic();
        sleep(MEASURE_DURATION).await;
        let ((after, connections), hubs) = (traffic(), HUBS as usize);
        for (pid, peers) in &gateways {
            assert_eq!(peers.borrow().values().filter(|peer| peer.reach == Reach::Up).count(), size - 1, "at {pid}");
        }
        let messages =
            (hubs..size).map(|guest| after[guest] - before[guest]).sum::<usize>() as f64 / (size - hubs) as f64;
        let most = connections[hubs..].iter().copied().max().unwrap_or_default();
        println!(
            "{size} gateways: a guest has {messages:.1} messages a minute on {most} connections, a hub {} on {}",
            after[0] - before[0],
            connections[0]
        );
        (messages, most)
    })
}

fn assert_guest_cost_is_flat(size: usize) {
    let (few, many) = (guest_cost(5), guest_cost(size));
    assert!(few.0 < 50.0 && many.0 <= few.0 * 1.25 && (few.1, many.1) == (4, 4), "{few:?}, {many:?}");
}

#[test]
fn a_guest_costs_the_same_among_twenty_gateways() {
    assert_guest_cost_is_flat(20);
}

#[test]
#[ignore = "needs an optimized build: `just sim-fleet` runs it"]
fn a_guest_costs_the_same_among_the_most_gateways() {
    assert_guest_cost_is_flat(std::env::var("SIM_GATEWAYS").map_or(NODES_MAX, |size| size.parse().expect("a number")));
}

/// A guest may first find the restarted hub through the other hub. Until it dials the hub again, it has only one relay.
#[test]
fn a_restarted_hub_relays_to_all_guests_within_three_seconds() {
    const GUESTS: [NodeId; 2] = [HUBS + 1, HUBS + 2];
    for seed in seeds(4) {
        Network::run(seed, async |network| {
            let launch = launcher(&network, HUBS as usize + GUESTS.len());
            let [(mut hub, _), _, (_, peers), _] = [1, 2, GUESTS[0], GUESTS[1]].map(&launch);
            for outage in [500, 2_300, 30_000].map(Duration::from_millis) {
                sleep(SETTLE_TIME).await;
                network.kill(hub);
                sleep(outage).await;
                (hub, _) = launch(1);
                sleep(Duration::from_secs(3)).await;
                let health = peers.borrow()[&1].clone();
                let report = health.links.as_ref().filter(|_| health.has_health_stream());
                let relayed = GUESTS.map(|guest| report.and_then(|report| report.relay_round_trip(guest)).is_some());
                assert_eq!(relayed, [true; 2], "seed {seed}, after an outage of {outage:?}");
            }
        });
    }
}
