//! The links between three voters and four guests under combined faults (tests/README.md).
//!
//! Each round has a storm of overlapping faults under calls, a calm, and two single events whose effect is timed. A long
//! idle time ends the run. `oracle` knows which paths exist, and judges the gateways' tables at every change.

mod faults;
mod oracle;
mod topology;

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_model::registry::node::NodeId;
use oracle::Oracle;
use tokio::time::{Instant, sleep};
use topology::{ALL, GUESTS, Topology, VOTERS};

use super::network::Network;
use super::{check_seeds, seeds};

/// The number of seeds that `cargo test` runs by default.
const SEEDS: u64 = 1;
const ROUNDS: usize = 2;

/// The time after which the calls of a storm have ended, if its faults have.
const STORM_CALLS_DURATION: Duration = Duration::from_secs(30);
/// The idle time at the end, and its last part, in which messages are counted.
const IDLE_DURATION: Duration = Duration::from_secs(360);
const COUNTED_DURATION: Duration = Duration::from_secs(120);
/// The most messages that an idle guest sends and receives in a minute, and behind a NAT that forgets flows sooner than
/// the usual heartbeat.
const IDLE_MESSAGES_MAX: usize = 80;
const IDLE_MESSAGES_BEHIND_FORGETFUL_NAT_MAX: usize = 160;

/// The time in which a restarted hub relays to its guests again, plus so many round trips.
const REATTACH_WITHIN: (Duration, u32) = (Duration::from_secs(2), 12);
/// How long a guest's connections are refused when it is first called.
const REFUSAL_DURATION: Duration = Duration::from_millis(1_500);
/// The time in which a first call succeeds and its destination is watched, plus so many round trips: past a firewall,
/// and past refused connections.
const DETOUR_WITHIN: (Duration, u32) = (Duration::from_millis(1_200), 9);
const DIAL_BACK_WITHIN: (Duration, u32) = (Duration::from_millis(2_200), 9);

fn run(seed: u64) -> Oracle {
    Network::run(seed, async |network| {
        let topology = Topology::start(network);
        for _ in 0..ROUNDS {
            topology.wait_for_calm().await;
            call_for_the_first_time(&topology).await;
            restart_hub(&topology).await;
            storm(&topology).await;
        }
        topology.wait_for_calm().await;
        stay_idle(&topology).await;
        std::mem::take(&mut *topology.oracle())
    })
}

fn allow(topology: &Topology, (base, round_trips): (Duration, u32)) -> Duration {
    base + topology.network.round_trip() * round_trips
}

/// Returns a random caller, and one of `callees` that differs from it.
fn random_pair(topology: &Topology, callees: &[NodeId]) -> (NodeId, NodeId) {
    let callee = topology.network.one_of(callees);
    let callers: Vec<NodeId> = ALL.into_iter().filter(|caller| *caller != callee).collect();
    (topology.network.one_of(&callers), callee)
}

/// Runs up to three overlapping faults, while up to three pairs of gateways call.
async fn storm(topology: &Arc<Topology>) {
    let faults = (0..=topology.network.random_below(3)).map(|_| faults::inject_one(topology));
    let calls = (0..topology.network.random_below(4)).map(async |_| {
        let (caller, callee) = random_pair(topology, &ALL);
        sleep(Duration::from_millis(topology.network.random_below(10_000) as u64)).await;
        topology.keep_calling(caller, callee, STORM_CALLS_DURATION).await;
    });
    tokio::join!(join_all(faults), join_all(calls));
}

/// Calls an idle guest. Unless a voter dials it, the call meets an obstacle that no gateway has noticed yet.
async fn call_for_the_first_time(topology: &Arc<Topology>) {
    let (caller, callee) = random_pair(topology, &GUESTS);
    let needs_dial_back = !topology.oracle().can_dial(caller, callee);
    if needs_dial_back {
        topology.log(format!("connections from {callee} are refused for a moment"));
        topology.network.refuse_connections_from(callee as u8, Instant::now() + REFUSAL_DURATION);
    } else if GUESTS.contains(&caller) {
        topology.add_firewall(caller, callee);
    }

    let within = allow(topology, if needs_dial_back { DIAL_BACK_WITHIN } else { DETOUR_WITHIN });
    let began = Instant::now();
    let _demand = topology.add_demand(caller, callee);
    let mut peers = topology.gateway(caller).peers;
    let watched = async {
        let has_stream = peers.wait_for(|peers| peers.get(&callee).is_some_and(|peer| peer.has_health_stream()));
        tokio::time::timeout(2 * within, has_stream).await.is_ok()
    };
    // A cluster that is only next in line is watched without a call, whose own dials could hide a lost dial-back.
    let is_called = topology.network.one_of(&[false, true]);
    let answered = async { !is_called || topology.call(caller, callee).await };
    let (is_answered, is_watched) = tokio::join!(answered, watched);
    let took = began.elapsed();
    topology.log(format!("the first call from {caller} to {callee} took {took:?}"));
    if !is_answered || !is_watched || took > within {
        topology.oracle().violate(format!("the first call from {caller} to {callee} failed or took {took:?}"));
    }
    // A watch that gives its peer up does so within this time.
    sleep(2 * within).await;
}

/// Restarts a hub, whose guests may first find it again through the other hub.
async fn restart_hub(topology: &Arc<Topology>) {
    let hub = topology.network.one_of(&VOTERS[..2]);
    let outage = Duration::from_millis(topology.network.one_of(&[500, 2_300, 30_000]));
    let is_attached = |guest: &NodeId| topology.gateway(hub).relay.watch_attachments().borrow().contains_key(guest);
    let needs_hub = |guest: &NodeId| is_attached(guest) || !topology.oracle().can_dial(hub, *guest);
    let attached: Vec<NodeId> = GUESTS.into_iter().filter(needs_hub).collect();
    topology.restart(hub, outage).await;

    let began = Instant::now();
    while let Some(guest) = attached.iter().find(|guest| !is_attached(guest)) {
        if began.elapsed() > allow(topology, REATTACH_WITHIN) {
            return topology.oracle().violate(format!("{guest} has not attached itself to the restarted hub {hub}"));
        }
        sleep(Duration::from_millis(50)).await;
    }
    topology.log(format!("the guests were attached again after {:?}", began.elapsed()));
}

async fn stay_idle(topology: &Topology) {
    let messages = || GUESTS.map(|guest| topology.network.traffic_of(topology.gateway(guest).pid).0);
    sleep(IDLE_DURATION - COUNTED_DURATION).await;
    let before = messages();
    sleep(COUNTED_DURATION).await;

    for ((guest, before), after) in GUESTS.into_iter().zip(before).zip(messages()) {
        let per_minute = (after - before) * 60 / COUNTED_DURATION.as_secs() as usize;
        let is_forgetful = topology.oracle().behind_forgetful_nat.contains(&guest);
        topology.log(format!("idle guest {guest} has {per_minute} messages a minute; forgetful NAT: {is_forgetful}"));
        if per_minute > if is_forgetful { IDLE_MESSAGES_BEHIND_FORGETFUL_NAT_MAX } else { IDLE_MESSAGES_MAX } {
            topology.oracle().violate(format!("idle guest {guest} has {per_minute} messages a minute"));
        }
    }
}

#[test]
fn no_seed_loses_a_path_or_calls_a_reachable_gateway_down() {
    let seeds = seeds(SEEDS);
    check_seeds(&seeds, "sim-links", |seed| {
        let oracle = run(seed);
        if seeds.end - seeds.start == 1 {
            println!("{}", oracle.events());
        }
        println!("seed {seed}: {}", oracle.summary());
        oracle.check()
    });
}

#[test]
fn calls_of_a_refused_guest_send_nothing_and_resume_as_soon_as_its_gateway_is_accepted() {
    let [guest, ..] = GUESTS;
    let [hub, ..] = VOTERS;
    Network::run(0, async |network| {
        let topology = Topology::start(network);
        let _demand = topology.add_demand(guest, hub);
        assert!(topology.call(guest, hub).await);

        topology.sites.set_fence(Some(guest));
        topology.keep_calling(guest, hub, Duration::from_secs(50)).await;
        let messages = || topology.network.traffic_of(topology.gateway(guest).pid).0;
        let before = messages();
        assert!(!topology.call(guest, hub).await);
        // The client's request, the response, and the ends of their connection. A refused session takes dozens.
        assert!(messages() - before <= 5, "{} messages", messages() - before);

        topology.sites.set_fence(None);
        let mut peers = topology.gateway(guest).peers;
        let accepted = peers.wait_for(|peers| peers[&hub].has_health_stream());
        assert!(tokio::time::timeout(Duration::from_secs(120), accepted).await.is_ok());
        sleep(Duration::from_millis(100)).await;
        assert!(topology.call(guest, hub).await);
    });
}
