//! The faults of a storm.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::registry::node::NodeId;
use tokio::time::{Instant, sleep};

use super::topology::{ALL, GUESTS, Topology, VOTERS};
use crate::simulation::network::Outage;

/// The fault durations, in milliseconds: from below a fast heartbeat's timeout to several slow heartbeats.
const DURATIONS_MS: [u64; 6] = [600, 2_000, 5_000, 12_000, 25_000, 70_000];
/// The time within which the faults of a storm begin.
const BEGIN_WITHIN_MS: usize = 15_000;
/// The time for which an abandoned address stays silent: longer than a run.
const FOREVER: Duration = Duration::from_secs(86_400);

/// Injects a random fault at a random time, and waits for its end.
pub(super) async fn inject_one(topology: &Arc<Topology>) {
    let network = &topology.network;
    sleep(Duration::from_millis(network.random_below(BEGIN_WITHIN_MS) as u64)).await;
    let duration = Duration::from_millis(network.one_of(&DURATIONS_MS));
    let hub = network.one_of(&VOTERS);
    let guest = network.one_of(&GUESTS);
    let any = network.one_of(&ALL);

    match network.random_below(8) {
        0 => freeze(topology, hub, duration),
        1 => isolate(topology, any, duration),
        2 => silence_relay(topology, hub, guest, duration).await,
        3 | 4 if any != hub => cut_one_way(topology, hub, any, duration),
        5 => forget_flows(topology, guest),
        6 => change_address(topology, any, duration).await,
        _ => topology.restart(any, duration).await,
    }
    sleep(duration).await;
}

fn freeze(topology: &Topology, hub: NodeId, duration: Duration) {
    topology.log(format!("{hub} is frozen for {duration:?}"));
    topology.oracle().silence_gateway(hub, duration);
    topology.network.freeze(topology.gateway(hub).pid, Instant::now() + duration);
}

fn isolate(topology: &Topology, node: NodeId, duration: Duration) {
    topology.log(format!("{node} is cut off for {duration:?}"));
    topology.oracle().silence_gateway(node, duration);
    drop_all_packets(topology, node, duration);
}

fn drop_all_packets(topology: &Topology, node: NodeId, duration: Duration) {
    for other in ALL.into_iter().filter(|other| *other != node) {
        drop_packets(topology, node, other, duration);
        drop_packets(topology, other, node, duration);
    }
}

fn drop_packets(topology: &Topology, from: NodeId, to: NodeId, duration: Duration) {
    let until = Instant::now() + duration.max(remaining_outage(topology, from, to));
    let outage = Outage { until, drops: true };
    topology.network.interrupt(topology.gateway(from).address, topology.gateway(to).address, outage);
}

fn remaining_outage(topology: &Topology, from: NodeId, to: NodeId) -> Duration {
    topology.network.remaining_outage(topology.gateway(from).address, topology.gateway(to).address)
}

/// Lets a relay answer and report a guest as attached, while none of the guest's dial-backs arrives.
async fn silence_relay(topology: &Topology, relay: NodeId, guest: NodeId, duration: Duration) {
    if !topology.network.add_firewall(guest as u8, relay as u8) {
        return;
    }
    topology.log(format!("{relay} gets no dial-backs from {guest} for {duration:?}"));
    topology.oracle().disturb_link(relay, guest, duration);
    sleep(duration).await;
    topology.network.remove_firewall(guest as u8, relay as u8);
}

fn cut_one_way(topology: &Topology, one: NodeId, other: NodeId, duration: Duration) {
    let (from, to) = topology.network.one_of(&[(one, other), (other, one)]);
    topology.log(format!("packets from {from} to {to} are dropped for {duration:?}"));
    topology.oracle().disturb_link(from, to, duration);
    drop_packets(topology, from, to, duration);
}

fn forget_flows(topology: &Topology, guest: NodeId) {
    topology.log(format!("the NAT of {guest}, if it has one, forgets all flows"));
    topology.oracle().disturb_gateway(guest, Duration::ZERO);
    topology.network.forget_flows(guest as u8);
}

/// Moves a gateway to another machine. The former one vanishes without closing its connections.
async fn change_address(topology: &Arc<Topology>, node: NodeId, duration: Duration) {
    if topology.network.is_running(topology.gateway(node).pid) {
        let directions = ALL.into_iter().flat_map(|other| [(node, other), (other, node)]);
        let outages: Vec<_> = directions.map(|(from, to)| (from, to, remaining_outage(topology, from, to))).collect();
        drop_all_packets(topology, node, FOREVER);
        topology.assign_next_address(node);
        // The gateway stays in its network, so a move ends no cut.
        for (from, to, outage) in outages {
            drop_packets(topology, from, to, outage);
        }
        topology.restart(node, duration).await;
    }
}
