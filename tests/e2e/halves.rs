//! A packet-level network partition between two halves of a federation.
//!
//! Needs root, `ip` and `iptables`: each cluster is a network namespace, and a router connects them.

use std::collections::BTreeSet;
use std::time::Instant;

use futures_util::future::select_all;
use isthmus_tests::harness::dns::RecordType;
use isthmus_tests::harness::{wait_for, wait_until};
use isthmus_tests::wan::RoutedWan;
use tokio::runtime::Builder;

use crate::federation::{Cluster, federate, host, settled};
use crate::load::Load;
use crate::registry::{agreed, mint};
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, manifests};

/// Requests a second, of each half.
const RATE: u32 = 50;
/// Requests after which a change has had its effect.
const SOME: usize = 50;
/// Concurrent callers. A single one gets the faster cluster, for up to 10 s after one slow answer of the other.
const AT_ONCE: usize = 32;
/// The sites of each half: first the caller, then the callee.
const HALVES: [[u8; 2]; 2] = [[0, 1], [2, 3]];

#[test]
#[ignore = "needs root, ip, iptables"]
fn partitioned_halves_keep_serving_and_converge_after_healing() {
    let wan = RoutedWan::enter(4).expect("network namespaces");
    // Run on this thread, which is in the router's namespace.
    let runtime = Builder::new_current_thread().enable_all().build().expect("a runtime");
    runtime.block_on(halves(&wan));
}

/// One half: a caller, and a cluster that offers two services to all.
struct Half<'a> {
    caller: &'a Cluster,
    callee: &'a Cluster,
    client: Client,
    _reviews: Workload,
    ratings: Workload,
}

impl<'a> Half<'a> {
    async fn start(caller: &'a Cluster, callee: &'a Cluster) -> Self {
        let reviews = Workload::exported(callee, "reviews", 20).await;
        let ratings = Workload::exported(callee, "ratings", 21).await;
        // The test calls from the router.
        let client = Client::run_with(caller, "productpage", 30, "outbound_sources: [10.0.0.0/8]\n").await;
        Self { caller, callee, client, _reviews: reviews, ratings }
    }
}

/// Checks that the half with most voters commits again once it has a leader, and that the other reports no quorum.
/// Returns the committed tokens, and puts the half with the quorum first.
async fn one_agrees(halves: &mut [Half<'_>; 2]) -> BTreeSet<String> {
    let parted = Instant::now();
    let write = async |half: &Half<'_>| {
        let (one, other) = tokio::join!(mint(half.caller), mint(half.callee));
        [one, other]
    };
    let mut tokens = wait_for("a half to agree on something", async || {
        let (one, other) = tokio::join!(write(&halves[0]), write(&halves[1]));
        one.iter().chain(&other).any(Option::is_some).then_some([one, other])
    })
    .await;
    if tokens[0] == [None, None] {
        halves.reverse();
        tokens.reverse();
    }
    let [majority, minority] = tokens;
    assert_eq!(minority, [None, None], "only one half has a quorum");
    let mut minted: BTreeSet<String> = majority.into_iter().flatten().collect();
    println!("the halves are apart; one of them agreed on {} writes within {:?}", minted.len(), parted.elapsed());

    let stale = async |half: &Half<'_>| half.caller.status().await["registry"]["stale_for_ms"].as_u64().is_some();
    wait_until("only the other half to say that it is without a quorum", async || {
        !stale(&halves[0]).await && stale(&halves[1]).await
    })
    .await;
    let (majority, minority) = tokio::join!(write(&halves[0]), write(&halves[1]));
    assert_eq!(minority, [None, None], "there is no quorum here");
    minted.extend(majority.map(|id| id.expect("confirmed")));
    minted
}

async fn halves(wan: &RoutedWan) {
    let mut clusters = ["us-east", "us-west", "eu-west", "eu-central"]
        .into_iter()
        .zip(0..)
        .map(|(name, site)| Cluster::at_site(name, wan, site, if site == 0 { "found: true" } else { "" }))
        .collect::<Vec<_>>();
    federate(&mut clusters).await;
    let [a, b, c, d] = &clusters[..] else { unreachable!("four clusters") };
    let mut halves = [Half::start(a, b).await, Half::start(c, d).await];
    for half in &halves {
        for callee in [b.name, d.name] {
            answers_from(half.client.outbound(), "reviews", callee).await;
        }
        half.caller.sees("ratings", half.callee.name, 1).await;
    }
    let loads = halves.each_ref().map(|half| Load::start(half.client.outbound(), "reviews", RATE));

    // Both halves detect the partition, and each keeps using the services that it reaches.
    let [one, other] = HALVES;
    wan.part(&one, &other);
    for cluster in &clusters {
        let what = format!("{} to see the other half gone", cluster.name);
        wait_until(&what, async || cluster.status().await["clusters"]["down"] == 2).await;
    }
    for (load, half) in loads.iter().zip(&halves) {
        load.wait_for_requests(SOME).await;
        answers_from(half.client.outbound(), "ratings", half.callee.name).await;
    }

    let minted = one_agrees(&mut halves).await;
    let [_, minority] = &mut halves;

    // Health updates of exported services need no quorum; changes to exports wait for one.
    minority.ratings.crash_sidecar().await;
    minority.caller.sees("ratings", minority.callee.name, 0).await;
    let ledger = manifests("ledger", &[minority.callee.host(26)], Mesh::None, Offer::Exported);
    minority.callee.write("ledger.yaml", &ledger);
    for load in &loads {
        load.wait_for_requests(SOME).await;
    }
    let known = async |cluster: &Cluster| cluster.dig(&host("ledger"), RecordType::A).await.addresses().len() == 1;
    assert!(!known(minority.caller).await, "nothing is on offer before it is agreed");

    wan.heal();
    for cluster in &clusters {
        settled(cluster, clusters.len()).await;
        wait_until("all to have what both halves wrote", async || {
            known(cluster).await && agreed(cluster).await.0.is_superset(&minted)
        })
        .await;
    }
    for half in &halves {
        for callee in [b.name, d.name] {
            let answered = || Box::pin(answers_from(half.client.outbound(), "reviews", callee));
            select_all((0..AT_ONCE).map(|_| answered())).await;
        }
        assert!(!half.client.log().contains("it hangs"), "no instance hung: {}", half.client.log());
    }
    for load in loads {
        let report = load.stop().await;
        assert!(report.failed.is_empty(), "{:#?}", report.failed);
    }
}
