//! Promises that end at a date hold when the system's clock jumps and the monotonic one does not, as after a machine's
//! sleep. With libfaketime.

use std::fs;
use std::path::Path;
use std::time::Duration;

use isthmus_tests::harness::wait_until;

use crate::federation::{Cluster, federate, port, text};
use crate::workload::{Client, Workload, answers_from, call};

/// The path of libfaketime.
pub(crate) fn faketime_library() -> String {
    let library = format!("/usr/lib/{}-linux-gnu/faketime/libfaketimeMT.so.1", std::env::consts::ARCH);
    assert!(Path::new(&library).exists(), "{library} is missing: apt-get install faketime");
    library
}

/// The variables of a process whose clock differs from the real one by the offset in `file`.
pub(crate) fn environment(library: &str, file: &Path) -> Vec<String> {
    vec![
        format!("LD_PRELOAD={library}"),
        format!("FAKETIME_TIMESTAMP_FILE={}", file.display()),
        "FAKETIME_CACHE_DURATION=1".to_owned(),
        "FAKETIME_DONT_FAKE_MONOTONIC=1".to_owned(),
    ]
}

/// Clusters whose processes all read one clock that the test sets.
struct Federation {
    east: Cluster,
    west: Cluster,
}

impl Federation {
    async fn start() -> Self {
        let library = faketime_library();
        let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
        let file = clusters[0].path("offset");
        fs::write(&file, "+0").expect("written");
        for cluster in &mut clusters {
            cluster.environment = environment(&library, &file);
        }
        federate(&mut clusters).await;
        let [east, west] = clusters;
        Self { east, west }
    }
}

/// Sets the fake clock of `cluster` to `offset` from real time, such as `+30h`. Returns once every process has had time
/// to read it.
pub(crate) async fn set_clock(cluster: &Cluster, offset: &str) {
    fs::write(cluster.path("offset.new"), offset).expect("written");
    fs::rename(cluster.path("offset.new"), cluster.path("offset")).expect("renamed");
    // libfaketime rereads the file once a second, and gives no signal to wait for.
    tokio::time::sleep(Duration::from_secs(2)).await;
}

/// Waits until calls succeed, and requires that they go on.
async fn recovers(client: &Client, cluster: &Cluster, what: &str) {
    for proxy in [client.outbound(), cluster.at(port::EGRESS)] {
        wait_until(what, async || call(proxy, "reviews").await.is_ok()).await;
    }
    for _ in 0..20 {
        call(client.outbound(), "reviews").await.expect(what);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn workload_certificates_are_renewed_after_clock_jumps_forward_and_back() {
    let federation = Federation::start().await;
    let _reviews = Workload::exported(&federation.west, "reviews", 10).await;
    let client = Client::run(&federation.east, "client", 11).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    for (certificates, offset) in [(2, "+30h"), (3, "+0")] {
        set_clock(&federation.east, offset).await;
        recovers(&client, &federation.east, offset).await;
        let is_renewed = async || client.log().matches("certified").count() >= certificates;
        wait_until("a new certificate", is_renewed).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn gateway_certificates_are_renewed_after_clock_jumps_past_renewal_time() {
    let mut federation = Federation::start().await;
    let _reviews = Workload::exported(&federation.west, "reviews", 10).await;
    let client = Client::run(&federation.east, "client", 11).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let most_of_life = isthmus_identity::INTERMEDIATE_LIFETIME * 3 / 4;
    set_clock(&federation.east, &format!("+{}", most_of_life.as_secs())).await;
    for cluster in [&mut federation.east, &mut federation.west] {
        let gateway = &*cluster.process();
        wait_until("a renewal", async || gateway.stderr().contains("this gateway has new certificates")).await;
    }
    answers_from(client.outbound(), "reviews", "us-west").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn tokens_expire_and_revocations_outlast_a_sleep() {
    let federation = Federation::start().await;
    let east = &federation.east;
    let token = async |name: &str, ttl| east.token("--workload", &format!("shop/{name}"), ttl).await;
    let short = token("short", "1h").await;
    let long = token("long", "48h").await;
    let revoked = token("revoked", "48h").await;
    let banned = Client::by_token(east, &text(&revoked["token"]), "revoked", 12);
    wait_until("a certificate", async || banned.is_ready().await).await;
    east.ask(["token", "delete", &text(&revoked["id"])]).await;
    set_clock(&federation.east, "+30h").await;

    let late = Client::by_token(east, &text(&short["token"]), "short", 13);
    let in_time = Client::by_token(east, &text(&long["token"]), "long", 14);
    wait_until("a valid token to be accepted", async || in_time.is_ready().await).await;
    wait_until("an expired token to be refused", async || late.log().contains("not attached")).await;
    assert!(!late.is_ready().await && !banned.is_ready().await, "{}", banned.log());
}
