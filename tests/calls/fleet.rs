//! Simulates two hubs and many idle gateways that advertise no address, with the real health streams, health summaries,
//! path discovery and relays. The registry is static, so Raft heartbeats are not counted here;
//! `tests/simulation/learners.rs` counts them.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::fixture;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::{NODES_MAX, Registry};
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{Coverage, RemoteCluster, View};
use tokio::sync::watch;
use tokio::time::sleep;

use super::federation::fixed;
use super::gateway::{Gateway, data_plane};
use super::network::{Network, Pid};
use super::seeds;
use super::sites::{Sites, first_address};

type Clusters = OrdMap<ClusterName, Arc<RemoteCluster>>;

const HUBS: NodeId = 2;

/// The time for the gateways to discover each other, and the period in which their messages are counted.
const SETTLE_TIME: Duration = Duration::from_secs(30);
const MEASURE_DURATION: Duration = Duration::from_secs(60);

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

/// Returns a function that starts one of `size` gateways, and returns its process and its table of peers.
fn launcher(network: &Network, size: usize) -> impl Fn(NodeId) -> (Pid, watch::Receiver<Arc<PeerTable>>) {
    let sites = Sites::found(size, vec![fixture::FOUNDER], |node| node <= HUBS);
    let clusters = clusters_of(&sites.registry());
    move |node| {
        let member = sites.member(node, first_address(node));
        let clusters = clusters.without(&member.config.cluster);
        let view = fixed(Arc::new(View { clusters, ..View::empty(member.config.site(), Coverage::Complete) }));
        network.start_with(first_address(node), |killed| {
            let plane = data_plane(view, member.identity.clone());
            let gateway = Gateway::start(member, killed);
            (gateway.peers.clone(), gateway.serve(plane))
        })
    }
}

/// Simulates `size` gateways. Returns the mean messages per guest and minute, and the highest connection count of any
/// guest.
fn guest_cost(size: usize) -> (f64, usize) {
    Network::run(1, async |network| {
        let launch = launcher(&network, size);
        let gateways: Vec<_> = (1..=size as NodeId).map(&launch).collect();
        let traffic =
            || -> (Vec<usize>, Vec<usize>) { gateways.iter().map(|(pid, _)| network.traffic_of(*pid)).unzip() };
        sleep(SETTLE_TIME).await;
        let (before, _) = traffic();
        sleep(MEASURE_DURATION).await;
        let (after, connections) = traffic();
        let hubs = HUBS as usize;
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
    let few = guest_cost(5);
    let many = guest_cost(size);
    assert!(few.0 < 50.0 && many.0 <= few.0 * 1.25 && (few.1, many.1) == (4, 4), "{few:?}, {many:?}");
}

#[test]
fn guest_message_rate_stays_flat_with_twenty_gateways() {
    assert_guest_cost_is_flat(20);
}

#[test]
#[ignore = "needs an optimized build: `just sim-fleet` runs it"]
fn guest_message_rate_stays_flat_at_the_gateway_limit() {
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
