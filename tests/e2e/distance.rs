//! Calls, joins and the registry keep working over links with high latency, full queues, packet loss or low bandwidth.
//!
//! The emulated links connect network namespaces, so each test runs on a single thread that has entered one of the
//! namespaces.

use std::io;
use std::path::Path;
use std::time::Duration;

use isthmus_tests::harness::wait_for;
use isthmus_tests::wan::{Conditions, Pair, Route, RoutedWan, Transfer, Way};

use crate::federation::{Cluster, binary, federate, metric};
use crate::registry::mint;

const WAYS: [Way; 2] = [Way::Sidecars, Way::Gateways];
const NEAR: Conditions = Conditions::millis(2);
const INTERVAL: Duration = Duration::from_millis(100);

/// Returns two clusters joined over a fast link, with `services` services each for the sidecar path and the gateway
/// path.
async fn pair(services: usize) -> Pair {
    let mut pair = Pair::enter(Path::new(binary())).expect("network namespaces");
    pair.start(NEAR, services).await.expect("started");
    pair
}

/// Returns the routes through sidecars and through gateways to the services with these numbers.
async fn routes(pair: &Pair, numbers: impl Iterator<Item = usize>) -> Vec<Route> {
    let mut routes = Vec::new();
    for number in numbers {
        for way in WAYS {
            routes.push(pair.route(way, number, Pair::HTTP).await);
        }
    }
    routes
}

/// Sends `count` GETs and POSTs on each route at the same time, which all have to succeed.
#[track_caller]
fn assert_all_succeed(routes: &[Route], count: u32) {
    let results: Vec<io::Result<Duration>> = std::thread::scope(|scope| {
        let send =
            |route| ["GET", "POST"].map(|method| scope.spawn(move || Route::requests(route, method, count, INTERVAL)));
        let sending: Vec<_> = routes.iter().flat_map(send).collect();
        sending.into_iter().flat_map(|requests| requests.join().expect("joined")).collect()
    });
    let failed: Vec<&io::Error> = results.iter().filter_map(|result| result.as_ref().err()).collect();
    assert!(failed.is_empty(), "{} of {} failed, first: {}", failed.len(), results.len(), failed[0]);
}

/// Each link condition is tested with both existing and new sessions.
#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn no_request_fails_behind_a_full_queue_or_at_a_round_trip_of_800_ms() {
    let pair = pair(3).await;
    assert_all_succeed(&routes(&pair, 0..1).await, 1);

    pair.line().set(Conditions::millis(800));
    assert_all_succeed(&routes(&pair, 0..2).await, 30);

    // Reno fills a queue; BBR would not.
    pair.wan.sysctl("net.ipv4.tcp_congestion_control=reno").expect("set");
    pair.line().set(Conditions { queue_delay_max: Duration::from_secs(1), ..Conditions::millis(40).mbit(5) });
    let others = pair.route(Way::Direct, 0, Pair::HTTP).await;
    let routes = routes(&pair, 1..3).await;
    others
        .transfer(Transfer::Download, 4, Duration::from_secs(2), || assert_all_succeed(&routes, 30))
        .expect("not cut");
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn no_first_call_fails_at_five_percent_loss() {
    let pair = pair(30).await;
    let routes = routes(&pair, 0..30).await;
    pair.line().set(Conditions { loss: 0.05, ..Conditions::millis(80) });
    for some in routes.chunks(20) {
        assert_all_succeed(some, 1);
    }
}

/// The downloads last longer than the timeout for a peer in the same cluster that reads nothing.
#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn concurrent_downloads_on_a_slow_link_are_not_aborted() {
    let pair = pair(1).await;
    pair.line().set(Conditions::millis(80).mbit(2));
    let routes = routes(&pair, 0..1).await;
    let download = |route: &Route| {
        let wait = || std::thread::sleep(Duration::from_secs(50));
        route.transfer(Transfer::Download, 8, Duration::ZERO, wait).map(|(mbit, ())| mbit)
    };
    let [sidecars, gateways] = std::thread::scope(|scope| {
        [&routes[0], &routes[1]]
            .map(|route| scope.spawn(move || download(route)))
            .map(|one| one.join().expect("joined"))
    });
    for mbit in [sidecars, gateways] {
        assert!(mbit.as_ref().is_ok_and(|mbit| *mbit > 0.0), "{mbit:?}\n{}", pair.logs());
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn downloads_do_not_move_to_sessions_that_go_silent_after_their_handshake() {
    let pair = pair(1).await;
    // All requests have to begin before the first response, or a later one would get a silent session of its own.
    pair.line().set(Conditions::millis(300).mbit(2));
    let route = pair.route(Way::Sidecars, 0, Pair::HTTP).await;
    assert_all_succeed(std::slice::from_ref(&route), 1);

    // A client has sent 3,000 bytes when its handshake is complete.
    let after_handshake = "-m connbytes --connbytes 3000 --connbytes-dir original --connbytes-mode bytes";
    pair.wan.firewall("-A FORWARD -p tcp --syn -j CONNMARK --set-mark 1");
    pair.wan.firewall(&format!("-A FORWARD -m connmark --mark 1 -m conntrack --ctdir REPLY {after_handshake} -j DROP"));
    let outlast_dials = || std::thread::sleep(Duration::from_secs(20));
    assert!(route.transfer(Transfer::Download, 8, Duration::ZERO, outlast_dials).expect("not cut").0 > 0.0);
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn joins_and_calls_succeed_across_an_mtu_black_hole() {
    for probing in [1, 0] {
        let mut pair = Pair::enter(Path::new(binary())).expect("network namespaces");
        pair.wan.sysctl(&format!("net.ipv4.tcp_mtu_probing={probing}")).expect("set");
        pair.start(Conditions { mtu: 1_380, ..Conditions::millis(20) }, 1).await.expect("joined");
        for route in routes(&pair, 0..1).await {
            assert_all_succeed(std::slice::from_ref(&route), 1);
            let wait = || std::thread::sleep(Duration::from_secs(2));
            assert!(route.transfer(Transfer::Download, 1, Duration::ZERO, wait).expect("not cut").0 > 0.0);
        }
        assert!(pair.logs().contains("check the MTU"), "{}", pair.logs());
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn voters_that_are_600_ms_apart_commit_and_elect_with_default_settings() {
    let wan = RoutedWan::enter_with_lines(3, &[0, 1, 2]).expect("network namespaces");
    let config = |site| if site == 0 { "raft: {}\nfound: true" } else { "raft: {}" };
    let mut clusters: Vec<Cluster> = (0..)
        .zip(["us-east", "eu-central", "ap-south"])
        .map(|(site, name)| Cluster::at_site(name, &wan, site, config(site)))
        .collect();
    federate(&mut clusters).await;
    (0..3).for_each(|site| wan.line(site).set(Conditions::millis(300)));
    for cluster in &clusters {
        assert!(mint(cluster).await.is_some(), "{} commits", cluster.name);
    }

    let status = clusters[0].status().await;
    let leader = clusters.iter().position(|cluster| status["registry"]["leader"]["cluster"] == cluster.name);
    clusters.remove(leader.expect("a leader")).crash().await;
    for cluster in &clusters {
        wait_for(&format!("{} to commit under a new leader", cluster.name), async || mint(cluster).await).await;
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN, an idle machine"]
async fn cli_reports_round_trip_and_bandwidth_between_clusters() {
    let pair = pair(1).await;
    pair.line().set(Conditions::millis(120).mbit(10));
    let measured =
        async || metric(pair.metrics(), "isthmus_cluster_round_trip_seconds", "far").await.filter(|it| *it >= 0.12);
    wait_for("the metric to follow the line", measured).await;
    let listed = pair.isthmus(0, &["cluster", "list"]).await.expect("listed");
    assert!(
        listed.contains("ROUND-TRIP")
            && listed.lines().any(|line| line.starts_with("far") && line.contains(" ms  ") && line.ends_with("direct")),
        "{listed}"
    );

    let tested = pair.isthmus(0, &["cluster", "test", "far", "-o", "json"]).await.expect("tested");
    let tested: serde_json::Value = serde_json::from_str(&tested).expect("JSON");
    assert!(tested["round_trip_us"].as_u64() >= Some(120_000), "{tested}");
    for direction in ["download_bits_per_second", "upload_bits_per_second"] {
        assert!((1_000_000..15_000_000).contains(&tested[direction].as_u64().expect("a number")), "{tested}");
    }
    for (cluster, reason) in [("near", "name another"), ("nowhere", "there is no cluster nowhere")] {
        let refused = pair.isthmus(0, &["cluster", "test", cluster]).await.expect_err("refused");
        assert!(refused.to_string().contains(reason), "{refused}");
    }
}
