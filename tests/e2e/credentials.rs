//! Rejoining of rebuilt clusters with a credential, and the `declare` section of the gateway's configuration.

use std::fs;

use isthmus_tests::harness::wait_until;
use serde_json::{Value, json};

use crate::federation::{Cluster, DOMAIN, port, settled, text};
use crate::recovery::wait_for_problem_text;
use crate::takeover::wait_for_keepers;

/// Creates a credential at `administrator`, writes it to the directory of `cluster`, and returns its entry for
/// `declare`.
async fn credential(administrator: &Cluster, cluster: &Cluster, options: &[&str]) -> Value {
    let file = cluster.path("credential").display().to_string();
    let create = ["credential", "create", cluster.name, "--silence", "5s", "--out", &file];
    administrator.ask([&create, options].concat()).await
}

fn configure(cluster: &Cluster, peer: &Cluster, extra: &str) {
    let extra = format!("join: {{peers: [\"{}\"]}}\n{extra}", peer.at(port::EAST_WEST));
    fs::write(cluster.path("gateway.yaml"), cluster.config(DOMAIN, cluster.name, &extra)).expect("written");
}

/// Kills the gateway and deletes its data directory.
async fn crash_and_wipe(cluster: &mut Cluster) {
    cluster.crash().await;
    fs::remove_dir_all(cluster.path("data")).expect("removed");
}

async fn founder() -> Cluster {
    let mut east = Cluster::new("us-east", "found: true");
    east.start(None);
    east.ready().await;
    east
}

async fn entry(asked: &Cluster, name: &str) -> Value {
    let all = asked.ask(["cluster", "list"]).await;
    let mut all = all["clusters"].as_array().expect("a list").iter();
    all.find(|cluster| cluster["name"] == name).cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rebuilt_cluster_rejoins_once_its_old_gateway_is_down_unless_fenced() {
    let mut east = founder().await;
    let mut west = Cluster::new("us-west", "");
    let declared = json!({ "credentials": [credential(&east, &west, &[]).await] });
    configure(&west, &east, "");
    configure(&east, &west, &format!("declare: {declared}"));
    east.restart().await;
    west.start(Some("@credential"));
    west.ready().await;
    settled(&east, 2).await;
    assert_eq!(entry(&east, "us-west").await["role"], "guest");
    west.assert_cli_fails(["export-rule", "create", "shop", "us-west"], "may do this only to itself").await;

    // A second holder of the credential cannot join while the original cluster is up.
    let mut rebuilt = Cluster::new("us-west", "");
    fs::copy(west.path("credential"), rebuilt.path("credential")).expect("copied");
    configure(&rebuilt, &east, "");
    rebuilt.start(Some("@credential"));
    rebuilt.process().wait_for_output("the credential is not usable yet").await;
    west.crash().await;
    rebuilt.ready().await;
    let is_replaced =
        async || entry(&east, "us-west").await.to_string().contains(&rebuilt.at(port::EAST_WEST).to_string());
    wait_until("the new gateway to be listed", is_replaced).await;
    assert_eq!(entry(&east, "us-west").await["gateways"].as_array().map(Vec::len), Some(1));

    // The fence stays in effect even after a restart reapplies the declared credential.
    east.ask(["cluster", "fence", "us-west", "--reason", "stolen"]).await;
    east.restart().await;
    crash_and_wipe(&mut rebuilt).await;
    rebuilt.start(Some("@credential"));
    assert_eq!(rebuilt.process().wait().await.code(), Some(1));
    let said = rebuilt.process().stderr();
    assert!(said.contains("revoked"), "{said}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rebuilt_founder_waits_for_takeover_instead_of_founding_a_new_federation() {
    let mut east = founder().await;
    let mut west = Cluster::new("us-west", "");
    let rights = ["--role", "keeper", "--administrator"];
    let credentials = [credential(&east, &east, &rights).await, credential(&east, &west, &rights).await];
    let rules = json!([{ "scope": "shop/cards", "clusters": ["us-east"] }]);
    let declare = format!("declare: {}", json!({ "credentials": credentials, "export_rules": rules }));
    configure(&east, &west, &format!("found: true\n{declare}"));
    configure(&west, &east, &declare);
    east.restart().await;
    west.start(Some("@credential"));
    west.ready().await;
    wait_for_keepers(&west, 2).await;
    let root = text(&west.ask(["ca", "show"]).await["roots"][0]["key"]);

    // A declared export rule is restored after a CLI command deletes it.
    west.ask(["export-rule", "delete", "shop/cards"]).await;
    let has_rule = async || west.ask(["export-rule", "list"]).await["rules"][0]["scope"] == "shop/cards";
    wait_until("the declared rule", has_rule).await;

    crash_and_wipe(&mut east).await;
    east.start(None);
    east.process().wait_for_output("cannot found the federation, because it exists").await;
    east.process().wait().await;
    east.start(Some("@credential"));
    east.process().wait_for_output("isthmus registry takeover").await;
    wait_for_problem_text(&west, "isthmus registry takeover").await;
    west.ask(["registry", "takeover", "--yes"]).await;
    east.ready().await;
    wait_for_keepers(&east, 2).await;
    assert_eq!(east.ask(["ca", "show"]).await["roots"][0]["key"], root);
    east.ask(["cluster", "set-role", "us-west", "keeper"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn declaration_that_another_administrator_reverts_at_once_does_not_return() {
    let declare =
        |clusters: &[&str]| format!("declare: {}", json!({"export_rules": [{"scope": "shop", "clusters": clusters}]}));
    let narrow = declare(&["us-east"]);
    let wide = declare(&["us-east", "us-west"]);
    let mut east = Cluster::new("us-east", &format!("found: true\n{narrow}"));
    let mut west = Cluster::new("us-west", "");
    east.start(None);
    east.ready().await;
    east.admit(&mut west, &["--cluster", "us-west"]).await;
    east.ask(["cluster", "promote", "us-west"]).await;
    let declarations =
        async |asked: &Cluster| asked.ask(["audit", "list"]).await.to_string().matches("\"declared\"").count();
    wait_until("the first declaration", async || declarations(&east).await == 1).await;

    configure(&west, &east, &wide);
    west.restart().await;
    wait_until("the wider rule", async || declarations(&east).await == 2).await;

    // The first administrator applies its declaration again, as the problem advises.
    for declared in ["", &narrow] {
        configure(&east, &west, declared);
        east.restart().await;
    }
    let has_yielded =
        async || fs::read_to_string(west.path("data/declaration.json")).is_ok_and(|saved| saved.contains("replaced"));
    wait_until("the second administrator to yield", has_yielded).await;
    assert_eq!(declarations(&east).await, 3);
    assert_eq!(east.ask(["export-rule", "list"]).await["rules"][0]["clusters"], json!(["us-east"]));
}
