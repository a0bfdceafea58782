//! Root rotation: under load, with the leader killed in every phase, and with an unreachable cluster.

use std::fs;

use isthmus_tests::harness::{Process, http, wait_for, wait_for_ok, wait_until};
use serde_json::{Value, json};

use crate::federation::{Cluster, DOMAIN, settled, start, text};
use crate::load::Load;
use crate::vault::{Vault, ca, csr, imported, stderr_of};
use crate::workload::{Client, Mesh, Offer, Workload, answers_from};

/// The keys of the roots, as a gateway knows them.
pub(crate) async fn roots(cluster: &Cluster) -> Vec<String> {
    let ca = cluster.ask(["ca", "show"]).await;
    ca["roots"].as_array().expect("a list").iter().map(|root| text(&root["key"])).collect()
}

/// Waits until the gateway trusts that one root and no other.
async fn wait_for_sole_root(cluster: &Cluster, root: &str) {
    let what = format!("{} to trust the new root alone", cluster.name);
    wait_until(&what, async || roots(cluster).await == [root]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rotation_under_load_fails_no_request_and_new_tokens_work_afterwards() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let _ratings = Workload::run(&west, "ratings", 21, Mesh::None, Offer::Exported).await;
    let _details = Workload::exported(&east, "details", 22).await;
    let client = Client::run(&east, "productpage", 30).await;
    let services = [("reviews", "us-west"), ("ratings", "us-west"), ("details", "us-east")];
    for (service, cluster) in services {
        answers_from(client.outbound(), service, cluster).await;
    }
    let loads = services.map(|(service, _)| Load::start(client.outbound(), service, 32));
    let before = roots(&east).await;
    assert_eq!(before.len(), 1);

    let after = east.ask(["ca", "rotate"]).await;
    let [root] = after["roots"].as_array().expect("a list").as_slice() else { unreachable!("one root: {after}") };
    let root = text(&root["key"]);
    assert!(root != before[0] && after["rotation"].is_null(), "{after}");
    assert_eq!(after["outdated_tokens"], 3, "those of the sidecars: {after}");
    for cluster in [&east, &west] {
        wait_for_sole_root(cluster, &root).await;
    }
    for load in &loads {
        load.wait_for_requests(64).await;
    }
    for load in loads {
        let report = load.stop().await;
        assert!(report.failed.is_empty(), "{:#?}", report.failed);
    }
    // The gateways moved to connections with their new certificates, and neither counted as lost meanwhile.
    for cluster in [&mut east, &mut west] {
        let log = cluster.process().stderr();
        assert!(!log.contains("a gateway is down"), "{log}");
    }

    // A cluster that joins afterwards never sees the old root.
    let mut eu = Cluster::new("eu-central", "");
    let token = east.join_token(eu.name).await;
    eu.start(Some(&token));
    settled(&eu, 3).await;
    assert_eq!(roots(&eu).await, [root]);
    let newcomer = Client::run(&eu, "productpage", 30).await;
    answers_from(newcomer.outbound(), "reviews", "us-west").await;
}

/// Starts `isthmus ca rotate` in the background.
pub(crate) fn rotate(cluster: &Cluster) -> Process {
    cluster.spawn("rotate", ["--admin", "unix:data/admin.sock", "ca", "rotate"])
}

/// Waits until the gateway's root rotation is in `phase`, and returns the rotation's status.
pub(crate) async fn wait_for_phase(cluster: &Cluster, phase: &str) -> Value {
    let what = format!("the rotation to be in phase {phase}");
    wait_for(&what, async || {
        let ca = cluster.admin("/v1/ca").await?;
        (ca["rotation"]["phase"] == phase).then(|| ca["rotation"].clone())
    })
    .await
}

/// Repeats a request to the gateway's admin API until it succeeds, and returns the answer.
async fn post_until_accepted(cluster: &Cluster, route: &str, body: Value) -> Value {
    let socket = cluster.path("data/admin.sock");
    wait_for_ok(route, async || {
        let response = http::request_unix(&socket, "POST", route, &body.to_string()).await.expect("an answer");
        if response.status == 200 { Ok(response.json().expect("JSON")) } else { Err(response.body) }
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rerunning_rotate_finishes_a_rotation_after_a_leader_crash_in_any_phase() {
    let mut clusters = start(["us-east", "us-west", "eu-central"]).await;
    for phase in ["distribute", "reissue"] {
        let leader = text(&clusters[0].status().await["registry"]["leader"]["cluster"]);
        let leader = clusters.iter().position(|cluster| cluster.name == leader).expect("one of them leads");
        // Call the API as `ca rotate` does: the command itself can pass a phase before the test has stopped it.
        let started = post_until_accepted(&clusters[0], "/v1/ca/rotation", json!({})).await;
        if phase == "reissue" {
            let advance = json!({"root": started["root"], "from": "distribute"});
            post_until_accepted(&clusters[0], "/v1/ca/rotation/advance", advance).await;
        }
        let rotation = wait_for_phase(&clusters[0], phase).await;
        clusters[leader].crash().await;
        let survivor = &clusters[(leader + 1) % clusters.len()];
        wait_until("another one to lead", async || {
            let led = survivor.status().await["registry"]["leader"]["cluster"].clone();
            led.is_string() && led != clusters[leader].name
        })
        .await;
        let stands = wait_for_phase(survivor, phase).await;
        assert_eq!(stands["root"], rotation["root"], "{phase}: what was agreed stands");

        clusters[leader].start(None);
        for cluster in &clusters {
            settled(cluster, 3).await;
        }
        clusters[0].ask(["ca", "rotate"]).await;
        for cluster in &clusters {
            wait_for_sole_root(cluster, &text(&rotation["root"])).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn an_unreachable_cluster_is_named_and_blocks_a_rotation_until_it_is_fenced() {
    let [east, west, mut eu] = start(["us-east", "us-west", "eu-central"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    eu.crash().await;

    let blocked = east.cli(["ca", "rotate"]).await;
    let stderr = String::from_utf8_lossy(&blocked.stderr).into_owned();
    assert_eq!(blocked.status.code(), Some(1), "{stderr}");
    assert!(stderr.contains("waits for eu-central,") && stderr.contains("--fence eu-central"), "{stderr}");
    assert_eq!(roots(&west).await.len(), 2, "both are trusted meanwhile");

    let after = east.ask(["ca", "rotate", "--fence", "eu-central"]).await;
    assert!(after["rotation"].is_null(), "{after}");
    let members = east.ask(["cluster", "list"]).await;
    let names = members["clusters"].as_array().expect("a list").iter().map(|cluster| text(&cluster["name"]));
    assert_eq!(names.collect::<Vec<_>>(), ["us-east", "us-west"]);
    wait_for_sole_root(&west, &text(&after["roots"][0]["key"])).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
}

/// Waits until every cluster's signing request is pending for the offline root.
async fn wait_for_pending_requests(cluster: &Cluster) {
    wait_until("every cluster to wait for the root", async || {
        let Some(ca) = cluster.admin("/v1/ca").await else { return false };
        let clusters = ca["rotation"]["clusters"].as_array().cloned().unwrap_or_default();
        !clusters.is_empty() && clusters.iter().all(|cluster| cluster["unsigned"] == true)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rotation_to_an_offline_root_and_back_fails_no_request() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let load = Load::start(client.outbound(), "reviews", 32);
    let before = roots(&east).await;
    let vault = Vault::new(DOMAIN).await;
    fs::copy(vault.path().join("root/root.crt"), east.path("root.crt")).expect("carried");

    // Without the root's key, the pending rotation is reported, blocks nothing, and can be aborted.
    let offline = ["rotate", "--root", "offline", "--root-cert", "root.crt", "--wait", "14s"];
    let waited = ca(&east, &[&offline[..], &["--fence", "us-west"]].concat()).await;
    assert_eq!(waited.status.code(), Some(1));
    assert!(
        stderr_of(&waited).contains("waits until the root, whose key is offline, has signed"),
        "{}",
        stderr_of(&waited)
    );
    let other = ca(&east, &["rotate", "--root", "sealed"]).await;
    assert!(stderr_of(&other).contains("a rotation to another root is under way"), "{}", stderr_of(&other));
    assert!(ca(&east, &["rotate", "--undo"]).await.status.success());
    wait_for_sole_root(&east, &before[0]).await;
    wait_for_sole_root(&west, &before[0]).await;

    // With the key it is one more step of the same command.
    let mut rotating = east.spawn(
        "rotate",
        ["--admin", "unix:data/admin.sock", "ca", "rotate", "--root", "offline", "--root-cert", "root.crt"],
    );
    wait_for_pending_requests(&east).await;
    assert!(csr(&east, &["list", "--out", "requests.json"]).await.status.success());
    vault.sign(&east).await;
    assert_eq!(imported(&east).await, true);
    assert!(rotating.wait().await.success(), "{}", rotating.stderr());
    let status = east.ask(["ca", "show"]).await;
    assert_eq!(
        (&status["roots"][0]["custody"], status["roots"].as_array().map(Vec::len)),
        (&"offline".into(), Some(1))
    );
    wait_for_sole_root(&west, &text(&status["roots"][0]["key"])).await;

    // With an offline root, the operator must say where the next root's key is kept.
    let unsaid = ca(&east, &["rotate"]).await;
    assert!(stderr_of(&unsaid).contains("--root offline --root-cert FILE"), "{}", stderr_of(&unsaid));
    let own = Vault::new(DOMAIN).await;
    for file in ["root.crt", "root.key"] {
        fs::copy(own.path().join("root").join(file), east.path(file)).expect("carried");
    }
    let rotated = ca(&east, &["rotate", "--root-cert", "root.crt", "--root-key", "root.key"]).await;
    assert!(rotated.status.success(), "{}", stderr_of(&rotated));
    let status = east.ask(["ca", "show"]).await;
    assert_eq!(status["roots"][0]["custody"], "sealed", "{status}");
    assert_ne!(status["roots"][0]["keepers"].as_array().map(Vec::len), Some(0), "{status}");
    wait_for_sole_root(&west, &text(&status["roots"][0]["key"])).await;

    load.wait_for_requests(64).await;
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
}
