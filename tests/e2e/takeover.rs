//! The drills of docs/how-to/lost-cluster.md.

use isthmus_tests::harness::wait_until;
use serde_json::Value;

use crate::federation::{Cluster, DOMAIN, settled, start, text};
use crate::load::Load;
use crate::recovery::wait_for_problem_text;
use crate::root::founded_from_files;
use crate::rotation::{roots, rotate, wait_for_phase};
use crate::vault::{Vault, csr, done, refused};
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, manifests};

const TAKE_OVER: [&str; 3] = ["registry", "takeover", "--yes"];

fn export(cluster: &Cluster, service: &str) {
    cluster.write(&format!("{service}.yaml"), &manifests(service, &[cluster.host(40)], Mesh::None, Offer::Exported));
}

/// Waits until the gateway reports that the root key is sealed to `count` keepers.
pub(crate) async fn wait_for_keepers(cluster: &Cluster, count: usize) {
    let has_all =
        async || cluster.ask(["ca", "show"]).await["roots"][0]["keepers"].as_array().map(Vec::len) == Some(count);
    wait_until("the key to be sealed", has_all).await;
}

/// Waits until the gateway lists every cluster as a keeper. A cluster is a guest until its role is confirmed.
pub(crate) async fn wait_for_keeper_roles(cluster: &Cluster) {
    wait_until("all clusters to be keepers", async || {
        let listed = cluster.ask(["cluster", "list"]).await;
        listed["clusters"].as_array().expect("a list").iter().all(|cluster| cluster["role"] == "keeper")
    })
    .await;
}

pub(crate) async fn take_over(cluster: &Cluster) {
    wait_for_problem_text(cluster, "isthmus registry takeover").await;
    cluster.ask(TAKE_OVER).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn the_second_cluster_takes_over_under_traffic_and_the_first_returns() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    assert_eq!(west.status().await["registry"]["signed"], true);
    let mut east_2 = east.add_gateway("gw-2").await;
    west.wait_for_fault_tolerance("any one gateway, and us-west; if us-east is lost, take over in us-west").await;
    let west_2 = west.add_gateway("gw-2").await;
    wait_for_keepers(&west, 4).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&west, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let load = Load::start(client.outbound(), "reviews", 50);
    west.assert_cli_fails(TAKE_OVER, "a majority of the voters answers").await;

    east.crash().await;
    east_2.crash().await;
    wait_for_problem_text(&west, "none of its gateways answers").await;
    wait_for_problem_text(&west, "run in us-west: isthmus registry takeover").await;
    wait_for_problem_text(&west, "once there is a quorum again: isthmus cluster leave us-east").await;
    west.assert_cli_fails(["registry", "takeover"], "no answer   us-east/gw-1, us-east/gw-2").await;
    west.ask(TAKE_OVER).await;
    export(&west, "ratings");
    west_2.vip("ratings").await;
    let mut eu = Cluster::new("eu-central", "");
    eu.start(Some(&west_2.join_token("eu-central").await));
    eu.vip("ratings").await;

    // The first cluster has a quorum of its own when it comes back.
    export(&east, "details");
    east.start(None);
    east_2.start(None);
    eu.vip("details").await;
    for gateway in [&east, &east_2, &west, &west_2, &eu] {
        gateway.wait_for_fault_tolerance("any one gateway, and any one cluster").await;
    }
    assert_eq!(load.stop().await.failed, [""; 0]);
    let audit = east.ask(["audit", "list"]).await;
    let is_takeover = |record: &Value| record["event"] == "taken_over" && record["origin"] == "us-west";
    assert!(audit["records"].as_array().expect("a list").iter().any(is_takeover), "{audit}");
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_rejoining_after_a_takeover_keeps_its_export_rules_and_vips() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    wait_for_keepers(&west, 2).await;
    west.crash().await;
    east.ask(["export-rule", "create", "shop/details", "us-east"]).await;
    export(&east, "details");
    let address = east.vip("details").await;
    east.crash().await;
    west.start(None);
    take_over(&west).await;
    export(&west, "ratings");
    west.vip("ratings").await;

    east.start(None);
    west.vip("details").await;
    assert_ne!(east.vip("ratings").await, address);
    assert_eq!(east.vip("details").await, address);
    assert_eq!(west.ask(["export-rule", "list"]).await["rules"][0]["scope"], "shop/details");
    east.crash().await;
    east.start(None);
    east.wait_for_fault_tolerance(
        "only gateways without a vote, and us-east; if us-west is lost, take over in us-east",
    )
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn takeover_by_a_demoted_keeper_needs_manual_resolution() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let mut east_2 = east.add_gateway("gw-2").await;
    west.wait_for_fault_tolerance("any one gateway, and us-west; if us-east is lost, take over in us-west").await;
    let mut west_2 = west.add_gateway("gw-2").await;
    wait_for_keepers(&west_2, 4).await;
    west.crash().await;
    west_2.crash().await;
    east.ask(["cluster", "set-role", "us-west", "voter"]).await;
    wait_for_keepers(&east_2, 2).await;
    east.crash().await;
    east_2.crash().await;
    west.start(None);
    west_2.start(None);
    take_over(&west).await;
    export(&west, "ratings");
    west_2.vip("ratings").await;

    east.start(None);
    east_2.start(None);
    for side in [&east, &west] {
        wait_for_problem_text(side, "cluster us-west is not a keeper").await;
    }
    east.join_token("us-east").await;
    let follow = ["registry", "follow", "us-east", "--yes"];
    west.assert_cli_fails(follow, "run `isthmus registry takeover` in cluster us-east first").await;
    east.ask(TAKE_OVER).await;
    wait_for_problem_text(&west, "both sides were taken over").await;
    west.ask(follow).await;
    export(&east, "details");
    west_2.vip("details").await;
    east_2.vip("ratings").await;
    west_2.assert_cli_fails(["cluster", "set-role", "us-west", "keeper"], "may do this only to itself").await;
}

/// Two clusters, of which the first has stopped and the second has taken over.
async fn taken_over() -> [Cluster; 2] {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    wait_for_keepers(&west, 2).await;
    east.crash().await;
    take_over(&west).await;
    export(&west, "ratings");
    west.vip("ratings").await;
    [east, west]
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_fenced_after_a_takeover_rejoins_when_unfenced() {
    let [mut east, west] = taken_over().await;
    west.ask(["cluster", "fence", "us-east", "--reason", "lost"]).await;
    export(&east, "details");
    east.start(None);
    east.vip("details").await;
    wait_for_problem_text(&east, "cluster us-east is fenced: lift the fence").await;

    west.ask(["cluster", "fence", "us-east", "--undo"]).await;
    west.ask(["cluster", "set-role", "us-east", "keeper"]).await;
    west.vip("details").await;
    east.vip("ratings").await;
    wait_for_keepers(&east, 2).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn cluster_that_missed_a_root_rotation_rejoins_only_after_reinstall() {
    let [mut east, west] = taken_over().await;
    west.ask(["cluster", "leave", "us-east", "--now"]).await;
    west.ask(["ca", "rotate"]).await;
    export(&east, "details");
    east.start(None);
    east.vip("details").await;
    wait_for_problem_text(&east, "none of its gateways answers").await;
    assert_eq!(west.status().await["services"], 1);

    east.crash().await;
    let mut successor = Cluster::replica(&east, "gw-1");
    successor.start(Some(&west.join_token("us-east").await));
    west.vip("details").await;
    successor.vip("ratings").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn gateway_that_missed_a_takeover_rejoins_during_a_pending_root_rotation() {
    let [mut east, west] = taken_over().await;
    let rotating = rotate(&west);
    wait_for_phase(&west, "distribute").await;
    drop(rotating);

    east.start(None);
    east.vip("ratings").await;
    assert_eq!(roots(&east).await, roots(&west).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn takeover_needs_manual_resolution_if_the_lost_side_began_a_root_rotation() {
    let [mut east, mut west] = taken_over().await;
    west.crash().await;
    east.start(None);
    east.ready().await;
    let rotating = rotate(&east);
    wait_for_phase(&east, "distribute").await;
    drop(rotating);

    west.start(None);
    wait_for_problem_text(&east, "different root CAs").await;
    east.ask(["registry", "follow", "us-west", "--yes"]).await;
    east.vip("ratings").await;
    export(&east, "details");
    west.vip("details").await;
    assert_eq!(roots(&east).await, roots(&west).await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn the_operator_of_an_offline_root_signs_the_takeover() {
    let vault = Vault::new(DOMAIN).await;
    let other = Vault::new(DOMAIN).await;
    let mut east = founded_from_files(&vault).await;
    let mut west = Cluster::new("us-west", "");
    west.start(Some(&east.join_token("us-west").await));
    wait_until("the join and a renewal to wait", async || east.status().await["issuance"]["waiting"] == 2).await;
    csr(&east, &["list", "--out", "requests.json"]).await;
    vault.sign(&east).await;
    csr(&east, &["import", "signed.json"]).await;
    settled(&west, 2).await;
    wait_for_keeper_roles(&west).await;
    east.crash().await;
    wait_for_problem_text(&west, "isthmus registry takeover").await;

    west.assert_cli_fails(TAKE_OVER, "the root's key is offline").await;
    let [unsigned, signed] = ["takeover.json", "signed.json"].map(|name| west.path(name).display().to_string());
    assert!(west.cli(["registry", "takeover", "--out", &unsigned]).await.status.success());
    let sign = ["registry", "sign", "--root-dir", "root", "--takeover", &unsigned, "--out", &signed, "--yes"];
    refused(other.path(), &sign, "the takeover needs root").await;
    done(vault.path(), &sign).await;
    west.assert_cli_fails(
        ["registry", "takeover", "--yes", "--signed", &unsigned],
        "output file of `isthmus registry sign`",
    )
    .await;
    west.ask(["registry", "takeover", "--yes", "--signed", &signed]).await;
    export(&west, "ratings");
    east.start(None);
    east.vip("ratings").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn witness_preserves_quorum_after_a_cluster_loss_and_guest_has_no_vote() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    let admit = async |name, role| {
        let mut cluster = Cluster::new(name, "");
        let token = east.ask(["token", "create", "--cluster", name, "--role", role]).await;
        assert_eq!(token["role"], role);
        cluster.start(Some(&text(&token["token"])));
        cluster.ready().await;
        cluster
    };
    let shop = admit("shop", "guest").await;
    let witness = admit("witness", "witness").await;
    west.wait_for_fault_tolerance("any one gateway, and any one cluster").await;
    assert_eq!(shop.status().await["registry"]["role"], "learner");
    wait_for_keepers(&west, 2).await;
    // The status already counts the new voters during joint consensus, which still needs the old one.
    east.process().wait_for_output("changed the registry's replicas step=\"SetVoters").await;

    east.crash().await;
    export(&west, "ratings");
    shop.vip("ratings").await;
    west.add_gateway("gw-2").await;
    export(&witness, "details");
    wait_for_problem_text(&witness, "a witness exports nothing").await;

    // The only administrator was in the lost cluster.
    west.assert_cli_fails(TAKE_OVER, "--despite-quorum").await;
    witness.assert_cli_fails(TAKE_OVER.into_iter().chain(["--despite-quorum"]), "does not keep the root's key").await;
    west.ask(TAKE_OVER.into_iter().chain(["--despite-quorum"])).await;
    west.ask(["cluster", "leave", "us-east", "--now"]).await;
    export(&west, "reviews");
    shop.vip("reviews").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn the_cluster_with_most_votes_can_be_fenced() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let _east_2 = east.add_gateway("gw-2").await;
    west.wait_for_fault_tolerance("any one gateway, and us-west; if us-east is lost, take over in us-west").await;
    wait_for_keepers(&west, 3).await;
    east.ask(["cluster", "promote", "us-west"]).await;
    west.ask(["cluster", "fence", "us-east", "--reason", "retired"]).await;
    west.join_token("eu-central").await;
}
