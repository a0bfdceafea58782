//! Network faults between clusters: partitions, one-way partitions, flapping links and latency.
//!
//! Every gateway is reached over a link of its own. A fault of that link affects the others' requests to the gateway
//! and its responses; its own requests use the others' links.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use isthmus_tests::harness::dns::RecordType;
use isthmus_tests::harness::{Loopback, wait_until};
use isthmus_tests::wan::{Direction, Fault, Link, Shape};
use tokio::time::interval;

use crate::federation::{Cluster, federate, host, port, settled};
use crate::load::Load;
use crate::registry::{agreed, mint};
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, call, manifests};

/// Requests a second.
const RATE: u32 = 100;
/// Requests after which a change has had its effect.
const SOME: usize = 100;
/// The number of times that a link goes down and up.
const FLAPS: usize = 3;
/// From one continent to another, one way.
const FAR: Shape = Shape { delay: Duration::from_millis(150), jitter: Duration::from_millis(10), bandwidth: None };
/// The time for which a lost packet delays later data: until its retransmission, a round trip later (RFC 5681 §3.2).
const STALL: Duration = Duration::from_millis(300);
/// The interval between packet losses on any link; 1% of the requests are affected.
const STALL_EVERY: Duration = Duration::from_secs(1);
/// Writes of each cluster over a slow network.
const WRITES: usize = 5;

/// Three clusters, and the link to each one's gateway.
struct Network {
    clusters: [Cluster; 3],
    links: [Link; 3],
    _addresses: [Loopback; 3],
}

impl Network {
    /// `raft` is the registry's timing.
    async fn start(raft: &str) -> Self {
        let addresses = [(); 3].map(|()| Loopback::block());
        let [east, west, eu] = &addresses;
        let advertised = |at: &Loopback| format!("advertise: {}\n{raft}\n", at.address(1, port::EAST_WEST));
        let mut clusters = [
            Cluster::new("us-east", &format!("found: true\n{}", advertised(east))),
            Cluster::new("us-west", &advertised(west)),
            Cluster::new("eu-central", &advertised(eu)),
        ];
        let link = async |at: &Loopback, to: &Cluster| {
            let listen = at.address(1, port::EAST_WEST);
            Link::start(listen, to.at(port::EAST_WEST)).await.expect("a free address")
        };
        let links = [link(east, &clusters[0]).await, link(west, &clusters[1]).await, link(eu, &clusters[2]).await];
        federate(&mut clusters).await;
        Self { clusters, links, _addresses: addresses }
    }

    /// Heals every link.
    async fn heal(&self) {
        for link in &self.links {
            link.heal().await.expect("its address is free");
        }
    }

    /// Which cluster leads the registry, as `witness` knows.
    async fn leader(&self, witness: usize) -> Option<usize> {
        let status = self.clusters[witness].status().await;
        let leader = status["registry"]["leader"]["cluster"].as_str()?;
        self.clusters.iter().position(|cluster| cluster.name == leader)
    }

    /// Every cluster writes a token. Returns those that were confirmed, which their own cluster shows at once.
    async fn mint(&self) -> BTreeSet<String> {
        let [east, west, eu] = &self.clusters;
        let (east, west, eu) = tokio::join!(mint(east), mint(west), mint(eu));
        [east, west, eu].into_iter().flatten().collect()
    }

    /// Waits until all replicas agree, on all these tokens among others.
    async fn agree(&self, minted: &BTreeSet<String>) {
        for cluster in &self.clusters {
            settled(cluster, self.clusters.len()).await;
            let what = format!("{} to have everything that was confirmed", cluster.name);
            wait_until(&what, async || agreed(cluster).await.0.is_superset(minted)).await;
        }
        let [east, west, eu] = &self.clusters;
        wait_until("all replicas to be at the same revision", async || {
            let a = east.revision().await;
            let b = west.revision().await;
            let c = eu.revision().await;
            a == b && b == c
        })
        .await;
    }
}

/// Packets are dropped silently.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn partitioned_clusters_serve_themselves_and_recover() {
    let network = Network::start("").await;
    let [east, west, eu] = &network.clusters;
    let _reviews = Workload::exported(east, "reviews", 20).await;
    let _details = Workload::exported(west, "details", 20).await;
    let client = Client::run(east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    answers_from(client.outbound(), "details", "us-west").await;
    // The other two are a quorum, so the third can lag.
    for service in ["reviews", "details"] {
        eu.vip(service).await;
    }
    let load = Load::start(client.outbound(), "reviews", RATE);

    for link in &network.links {
        link.blackhole();
    }
    for cluster in &network.clusters {
        let what = format!("{} to say that it is alone", cluster.name);
        wait_until(&what, async || {
            let status = cluster.status().await;
            status["clusters"]["down"] == 2 && status["registry"]["stale_for_ms"].as_u64().is_some()
        })
        .await;
    }
    wait_until("a log to name who does not answer", async || {
        let has_logged = |cluster: &Cluster| {
            cluster.gateway.as_ref().is_some_and(|gateway| gateway.stderr().contains("a gateway is down"))
        };
        network.clusters.iter().any(has_logged)
    })
    .await;
    assert!(network.mint().await.is_empty(), "a write was confirmed without a quorum");
    west.write("ledger.yaml", &manifests("ledger", &[west.host(26)], Mesh::None, Offer::Exported));
    let error = call(client.outbound(), "details").await.expect_err("its only cluster is out of reach");
    assert!(error.starts_with("50"), "{error}");
    for service in ["reviews", "details"] {
        assert_eq!(eu.dig(&host(service), RecordType::A).await.addresses().len(), 1, "{service} keeps its name");
    }
    load.wait_for_requests(SOME).await;

    network.heal().await;
    for cluster in &network.clusters {
        settled(cluster, network.clusters.len()).await;
        wait_until("what was written meanwhile to be agreed", async || {
            cluster.dig(&host("ledger"), RecordType::A).await.addresses().len() == 1
        })
        .await;
    }
    answers_from(client.outbound(), "details", "us-west").await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
}

/// The leader can still send, while connections to it are in turn refused, dropped and stalled.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn no_committed_write_is_lost_while_the_leaders_link_flaps() {
    let network = Network::start("").await;
    let mut minted = BTreeSet::new();
    let mut unconfirmed = 0;
    for flap in 0..FLAPS {
        let leader = network.leader(flap % 3).await.unwrap_or_default();
        let link = &network.links[leader];
        match flap % 3 {
            0 => link.cut().await,
            1 => link.blackhole(),
            _ => link.stall(),
        }
        let confirmed = network.mint().await;
        unconfirmed += network.clusters.len() - confirmed.len();
        minted.extend(confirmed);
        network.heal().await;
        minted.extend(network.mint().await);
    }
    network.heal().await;
    network.agree(&minted).await;
    println!(
        "the leader's link went {FLAPS} times; {} writes confirmed, {unconfirmed} not while it was away",
        minted.len()
    );
    assert!(minted.len() >= FLAPS, "hardly anything could be written");
}

/// Packets are lost now and then, for ever.
async fn lose_packets(links: &[Link]) -> ! {
    let mut turn = interval(STALL_EVERY);
    for (link, direction) in links.iter().cycle().zip([Direction::Forward, Direction::Backward].into_iter().cycle()) {
        turn.tick().await;
        link.fault(direction, Fault::Stall);
        tokio::time::sleep(STALL).await;
        link.fault(direction, Fault::None);
    }
    unreachable!("there are links")
}

/// Uses the default Raft timing.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine"]
async fn high_latency_and_packet_loss_cause_no_election_or_failed_write_or_call() {
    let network = Network::start("raft: {voters: 3}").await;
    let [east, west, _] = &network.clusters;
    let _details = Workload::exported(west, "details", 20).await;
    let client = Client::run(east, "productpage", 30).await;
    answers_from(client.outbound(), "details", "us-west").await;
    for link in &network.links {
        link.shape(Direction::Forward, FAR);
        link.shape(Direction::Backward, FAR);
    }
    let load = Load::start(client.outbound(), "details", RATE);
    load.wait_for_requests(SOME).await;
    let term = async || east.status().await["registry"]["term"].as_u64().expect("a number");
    let before = term().await;
    let began = Instant::now();
    let mut minted = BTreeSet::new();
    let write = async {
        for _ in 0..WRITES {
            minted.extend(network.mint().await);
        }
        load.wait_for_requests(SOME).await;
    };
    tokio::select! {
        () = write => {}
        never = lose_packets(&network.links) => never,
    }
    // The last stall was perhaps not over.
    network.heal().await;
    println!(
        "{} writes and 100 requests a second over links of 150 ms one way that stall, in {:?}",
        minted.len(),
        began.elapsed()
    );
    assert_eq!(minted.len(), WRITES * network.clusters.len(), "every write is confirmed");
    network.agree(&minted).await;
    assert_eq!(term().await, before, "nobody was elected anew");
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
}
