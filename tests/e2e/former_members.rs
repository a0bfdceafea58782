//! The advice after a cluster has lost its rights, and the role with which it joins again.

use std::fs;

use isthmus_tests::harness::wait_until;
use serde_json::Value;

use crate::advice::run_printed_commands;
use crate::federation::{Cluster, start, text};
use crate::recovery::wait_for_problem_text;
use crate::takeover::wait_for_keepers;

async fn role_of(asked: &Cluster, name: &str) -> Value {
    let listed = asked.ask(["cluster", "list"]).await;
    let mut clusters = listed["clusters"].as_array().expect("a list").iter();
    clusters.find(|cluster| cluster["name"] == name).expect("a member")["role"].clone()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rotation_is_advised_for_an_untrusted_former_keeper_until_it_is_done() {
    let [mut east, _west] = start(["us-east", "us-west"]).await;
    wait_for_keepers(&east, 2).await;
    assert_eq!(east.cli_output("problem list").await, "no problems\n");

    let printed = east.cli_output("cluster set-role us-west untrusted").await;
    assert!(printed.contains("us-west has had the root's key") && printed.contains("ca rotate"), "{printed}");
    wait_for_keepers(&east, 1).await;
    east.restart().await;
    wait_for_problem_text(&east, "it is untrusted, but has had the root's key").await;
    let saved = fs::read_to_string(east.path("data/key-holders.json")).expect("saved");
    assert!(saved.contains("us-west"), "{saved}");

    assert_eq!(run_printed_commands(&printed, east.directory(), &[]).await, 1, "{printed}");
    wait_until("the advice to end", async || east.cli_output("problem list").await == "no problems\n").await;
    let printed = east.cli_output("cluster set-role us-west guest").await;
    assert_eq!(printed, "cluster us-west is a guest\n", "it never had the new key");
}

#[tokio::test(flavor = "multi_thread")]
async fn fence_names_the_open_tokens_that_the_site_has_used() {
    let [east] = start(["us-east"]).await;
    let create = ["token", "create", "--region", "shop-1", "--uses", "5", "--role", "guest"];
    let used = east.ask(create).await;
    let unused = east.ask(create).await;
    let mut shop = Cluster::new("shop", "");
    shop.start(Some(&text(&used["token"])));
    shop.ready().await;
    assert!(!east.cli_output("problem list").await.contains("token"));

    let deletion = format!("token delete {}", text(&used["id"]));
    let mut printed = String::new();
    for command in ["cluster set-role shop untrusted", "cluster fence shop --reason stolen"] {
        printed = east.cli_output(command).await;
        assert!(printed.contains(&deletion) && !printed.contains(&text(&unused["id"])), "{printed}");
        wait_for_problem_text(&east, &deletion).await;
    }

    assert_eq!(run_printed_commands(&printed, east.directory(), &[]).await, 1, "{printed}");
    let problems = east.cli_output("problem list").await;
    assert!(
        problems.starts_with("cluster shop: notice: us-east fenced it") && problems.lines().count() == 1,
        "{problems}"
    );
    let mut renamed = Cluster::new("other", "");
    let config = fs::read_to_string(renamed.path("gateway.yaml")).expect("readable");
    fs::write(renamed.path("gateway.yaml"), config.replace("other-1/a", "shop-1/a")).expect("written");
    renamed.start(Some(&text(&used["token"])));
    assert!(!renamed.process().wait().await.success() && renamed.process().stderr().contains("was revoked"));
}

#[tokio::test(flavor = "multi_thread")]
async fn cluster_joins_again_with_its_former_role_unless_the_token_states_another() {
    let [east] = start(["us-east"]).await;
    let mut first = Cluster::new("laptop", "");
    east.admit(&mut first, &["--cluster", "laptop", "--role", "untrusted"]).await;
    east.ask(["cluster", "fence", "laptop", "--reason", "stolen"]).await;
    first.crash().await;

    // A token for a region cannot know the name, so its default is refused.
    let mut second = Cluster::new("laptop", "");
    let token = east.token("--cluster", "laptop", "10m").await;
    assert_eq!(token["role"], "untrusted");
    east.ask(["token", "delete", &text(&token["id"])]).await;
    second.start(Some(&text(&east.token("--region", "laptop-1", "10m").await["token"])));
    assert!(!second.process().wait().await.success() && second.process().stderr().contains("a former member"));

    east.admit(&mut second, &["--cluster", "laptop"]).await;
    assert_eq!(role_of(&east, "laptop").await, "untrusted");

    east.ask(["cluster", "leave", "laptop", "--now"]).await;
    second.crash().await;
    east.assert_cli_fails(["token", "create", "--cluster", "laptop"], "add --role").await;
    let mut third = Cluster::new("laptop", "");
    east.admit(&mut third, &["--cluster", "laptop", "--role", "voter"]).await;
    assert_eq!(role_of(&east, "laptop").await, "voter");
}
