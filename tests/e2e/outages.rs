//! A single gateway stops, changes its address, or fills its disk, or another gateway joins with its name.

use std::fs;
use std::path::PathBuf;
use std::process::Command;

use isthmus_tests::harness::wait_until;

use crate::federation::{Cluster, copy, metric, port, settled, start, text};
use crate::recovery::wait_for_problem_text;
use crate::workload::{Mesh, Offer, Workload, answers_from};

#[tokio::test(flavor = "multi_thread")]
async fn the_only_voter_hands_its_vote_to_a_sibling_before_it_stops() {
    let [mut first] = start(["us-east"]).await;
    let second = first.add_gateway("gw-2").await;
    second.join_token("us-east").await;
    first.process().terminate().expect("it runs");
    assert!(first.process().wait().await.success());
    second.add_gateway("gw-3").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_gateway_is_found_at_a_new_address_without_a_quorum() {
    let [mut east, mut west] = start(["us-east", "us-west"]).await;
    let mut shop = Cluster::new("shop", "");
    let token = east.ask(["token", "create", "--cluster", "shop", "--role", "guest"]).await;
    shop.start(Some(&text(&token["token"])));
    let _reviews = Workload::run(&west, "reviews", 20, Mesh::None, Offer::Exported).await;
    answers_from(shop.at(port::EGRESS), "reviews", "us-west").await;
    west.join_token("us-west").await;
    east.crash().await;
    west.crash().await;

    let mut moved = Cluster::replica(&west, "gw-1");
    copy(&west.path("data"), &moved.path("data"));
    moved.start(None);
    answers_from(shop.at(port::EGRESS), "reviews", "us-west").await;
    wait_until("its first proposal to fail", async || moved.process().stderr().contains("address failed; retrying"))
        .await;
    east.start(None);
    let address = moved.at(port::EAST_WEST).to_string();
    wait_until("the new address", async || shop.ask(["cluster", "list"]).await.to_string().contains(&address)).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn running_gateway_is_replaced_only_with_a_replace_token() {
    let [east, _west] = start(["us-east", "us-west"]).await;
    for cluster in ["us-east", "us-west"] {
        let mut namesake = Cluster::new(cluster, "");
        namesake.start(Some(&east.join_token(cluster).await));
        assert!(!namesake.process().wait().await.success());
        let log = namesake.process().stderr();
        assert!(log.contains("has a running gateway named gw-1") && log.contains("--replace"), "{log}");
    }
    let mut successor = Cluster::new("us-west", "");
    successor.start(Some(&text(&east.ask(["token", "create", "--cluster", "us-west", "--replace"]).await["token"])));
    settled(&successor, 2).await;
}

/// A small tmpfs mount, which is unmounted on drop.
struct TmpfsMount(PathBuf);

impl Drop for TmpfsMount {
    fn drop(&mut self) {
        let _ = Command::new("umount").arg("--lazy").arg(&self.0).status();
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs root"]
async fn full_disk_is_reported_and_registry_resumes_once_space_is_freed() {
    let mut east = Cluster::new("us-east", "found: true");
    let disk = TmpfsMount(east.path("data"));
    fs::create_dir(&disk.0).expect("created");
    let mount = Command::new("mount").args(["-t", "tmpfs", "-o", "size=16m", "tmpfs"]).arg(&disk.0).status();
    assert!(mount.is_ok_and(|status| status.success()), "mounting a file system needs root");
    east.start(None);
    east.ready().await;
    fs::write(disk.0.join("filler"), vec![1; 16 << 20]).expect_err("the disk is full");
    let mut written = 0;
    while east.cli(["token", "create", "--cluster", "us-east"]).await.status.success() {
        written += 1;
    }
    wait_for_problem_text(&east, "is full").await;
    assert_eq!(east.status().await["registry"]["role"], "stopped");
    assert_eq!(metric(east.at(port::METRICS), "isthmus_outages", "").await, Some(1.0));

    fs::remove_file(disk.0.join("filler")).expect("there");
    wait_until("the problem to end", async || east.status().await["problems"] == 0).await;
    east.join_token("us-east").await;
    assert!(east.ask(["token", "list"]).await["tokens"].as_array().expect("a list").len() > written);
}
