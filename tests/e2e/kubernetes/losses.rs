//! A node and then a whole cluster are lost under load. `.ci/losses` starts the three clusters that this needs; the
//! first has three nodes.

use std::time::{Duration, Instant};

use futures_util::future::join_all;
use isthmus_tests::harness::{wait_for, wait_until};
use serde_json::{Value, json};
use tokio::time::sleep;

use super::joining::join;
use super::{Kubernetes, Turn};
use crate::federation::{DOMAIN, binary};
use crate::workload::service_export;

const SYSTEM: &str = "isthmus-system";
const REVIEWS: &str = "http://reviews.books.svc.clusterset.local:9080/";
const DETAILS: &str = "http://details.books.svc.clusterset.local:8080/";
const TWO_CLUSTER_TOLERANCE: &str = "any one gateway, and us-west; if us-east is lost, take over in us-west";
/// How long calls continue after a loss: longer than a load balancer takes to notice a dead node, and enough for a few
/// hundred calls.
const LOAD_DURATION: Duration = Duration::from_secs(30);
/// The number of calls that may fail after a gateway is removed from its Services, until kube-proxy catches up.
const LATE_FAILURES_MAX: u64 = 3;

impl Kubernetes {
    async fn node_of(&self, gateway: &str) -> String {
        self.get(SYSTEM, &format!("pod/{gateway}"), ".spec.nodeName").await
    }

    pub(super) async fn wait_for_fault_tolerance(&self, line: &str) {
        let says = async || {
            let status: Value = serde_json::from_str(&self.isthmus(["status", "-o", "json"]).await).expect("JSON");
            status["survives"].as_str().is_some_and(|survives| survives.starts_with(line))
        };
        wait_until(line, says).await;
    }

    async fn assert_registry_writable(&self) {
        self.isthmus(["token", "create", "--workload", "books/client"]).await;
    }

    async fn failed_calls(&self) -> Vec<String> {
        let mut calls = self.end_calls("books").await;
        let all = calls.len();
        calls.retain(|call| call != "200");
        println!("{}: {} of {all} calls failed", self.context, calls.len());
        calls
    }

    /// Returns the command that `isthmus check` suggests for replacing a gateway.
    async fn replacement_command(&self) -> String {
        wait_for("a command that replaces the gateway", async || {
            let found = String::from_utf8(self.command(binary(), ["check"]).output().await.ok()?.stdout).ok()?;
            found.lines().find(|line| line.contains("delete pvc/")).map(str::to_owned)
        })
        .await
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes to destroy, five minutes: `just nightly` runs it"]
async fn federation_survives_the_loss_of_a_node_and_of_the_founding_cluster() {
    let Turn { clusters: [east, west], .. } = &Turn::unjoined().await;
    let contexts = east.kubectl(["config", "get-contexts", "-o", "name"], "").await;
    let third = Kubernetes {
        config: east.config.clone(),
        context: contexts.lines().nth(2).expect("a third cluster").to_owned(),
    };
    install(east, west).await;
    partition_the_gateways(east, west).await;
    drain_a_voters_node(east, west).await;
    lose_a_cluster_beside_a_witness(east, west, &third).await;
    lose_a_node(east, west).await;
    delete_the_first_cluster(east, west, &third).await;
}

/// Gives the gateways of us-east two nodes of their own, and exports a service from there.
async fn install(east: &Kubernetes, west: &Kubernetes) {
    tokio::join!(east.prepare(), west.prepare());
    for node in east.kubectl(["get", "nodes", "-o", "jsonpath={.items[1:].metadata.name}"], "").await.split(' ') {
        east.kubectl(["label", "node", node, "for=gateways"], "").await;
        east.kubectl(["taint", "node", node, "for=gateways:NoSchedule"], "").await;
    }
    let placed = ["--set", "nodeSelector.for=gateways", "--set", r#"tolerations=[{"key":"for","operator":"Exists"}]"#];
    // Disable relaying, or partitioned gateways would reach each other through us-west and never check each other's
    // presence through Kubernetes.
    let settings = placed.into_iter().chain(["--set", "config.east_west.relayed=false"]);
    east.isthmus(["install", "--federation", DOMAIN, "--cluster", "us-east", "--found"].into_iter().chain(settings))
        .await;
    tokio::join!(join(east, west), east.run_reviews("books"), west.run_reviews("books"));
    assert_ne!(east.node_of("isthmus-0").await, east.node_of("isthmus-1").await);
    // Export `details` only from us-east, so that calls from us-west must pass the load balancer of us-east.
    east.kubectl(["-n", "books", "expose", "deployment/reviews", "--name=details", "--port=8080"], "").await;
    east.apply(&service_export("details").replace("shop", "books")).await;
    east.apply(&service_export("reviews").replace("shop", "books")).await;
    tokio::join!(east.call("books", DETAILS), west.call("books", DETAILS));
    west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
    let status = east.kubectl(["-n", SYSTEM, "exec", "isthmus-0", "--", "isthmus", "status"], "").await;
    assert!(status.contains(TWO_CLUSTER_TOLERANCE), "{status}");
}

/// Partitions the two gateways of us-east. Both must stay ready, because neither can tell which one is cut off.
async fn partition_the_gateways(east: &Kubernetes, west: &Kubernetes) {
    let image = format!("--image={}", east.get(SYSTEM, "pod/isthmus-0", ".spec.containers[0].image").await);
    let node = east.node_of("isthmus-0").await;
    let nft = async |name: &str, rules: &str| {
        let root = json!({"name": name, "securityContext": {"runAsUser": 0, "privileged": true}});
        let spec =
            format!("--overrides={}", json!({"spec": {"nodeName": node, "hostNetwork": true, "containers": [root]}}));
        let run = [
            "run",
            name,
            &image,
            &spec,
            "--override-type=strategic",
            "--restart=Never",
            "--command",
            "--",
            "/usr/sbin/nft",
            rules,
        ];
        east.kubectl(run, "").await;
        wait_until(name, async || east.get("default", &format!("pod/{name}"), ".status.phase").await == "Succeeded")
            .await;
        east.kubectl(["delete", "pod", name], "").await;
    };
    let of_both =
        async |path: &str| join_all(["pod/isthmus-0", "pod/isthmus-1"].map(|pod| east.get(SYSTEM, pod, path))).await;
    let ready_since = async || of_both(r#".status.conditions[?(@.type=="Ready")].lastTransitionTime"#).await;
    let both = of_both(".status.podIP").await.join(", ");
    let before = ready_since().await;
    let rule = format!("type filter hook prerouting priority -300; ip saddr {{ {both} }} ip daddr {{ {both} }} drop;");
    nft("cut", &format!("table ip cut {{ chain between {{ {rule} }}; }}")).await;
    sleep(LOAD_DURATION / 2).await;
    let have_answered =
        async || of_both(r#".status.conditions[?(@.type=="isthmus.dev/Present")].status"#).await == ["True"; 2];
    wait_until("both gateways to answer a roll call", have_answered).await;
    assert_eq!(ready_since().await, before);
    nft("heal", "delete table ip cut").await;
    west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
    west.assert_registry_writable().await;

    // Restore the default settings for the remaining scenarios.
    east.isthmus(["upgrade", "--set", "config.east_west=null"]).await;
    east.wait_for_gateway_rollout().await;
    west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
}

async fn drain_a_voters_node(east: &Kubernetes, west: &Kubernetes) {
    let node = east.node_of("isthmus-0").await;
    tokio::join!(east.start_calls("books", DETAILS), west.start_calls("books", DETAILS));
    east.kubectl(["drain", &node, "--ignore-daemonsets"], "").await;
    west.assert_registry_writable().await;
    assert!(east.replacement_command().await.contains("data-isthmus-0"));
    east.kubectl(["uncordon", &node], "").await;
    east.wait_for_gateway_rollout().await;
    west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
    assert_eq!([east.failed_calls().await, west.failed_calls().await], [[""; 0]; 2]);
}

/// Checks that, with a witness, the second cluster can still write to the registry while all gateways of the first are
/// powered off.
async fn lose_a_cluster_beside_a_witness(east: &Kubernetes, west: &Kubernetes, third: &Kubernetes) {
    let witness = ["--role", "witness", "--set", "replicas=1"];
    third.isthmus(["install", "--cluster", "witness", "--join-via", &east.context].into_iter().chain(witness)).await;
    west.wait_for_fault_tolerance("any one gateway, and any one cluster").await;
    assert!(!west.isthmus(["ca", "show"]).await.contains("witness"), "it does not get the key");

    let nodes = [east.node_of("isthmus-0").await, east.node_of("isthmus-1").await];
    let switch =
        async |power| join_all(nodes.iter().map(async |node| east.run_machines_script(&[power, node]).await)).await;
    switch("off").await;
    let lost = Instant::now();
    west.assert_registry_writable().await;
    println!("written beside the witness {:?} after the loss", lost.elapsed());
    switch("on").await;
    // Ask the gateways whether they are back: Kubernetes has not noticed the outage.
    let is_down = async || west.isthmus(["problem", "list"]).await.contains("answer");
    wait_until("both gateways to be back", async || !is_down().await).await;
    east.wait_for_gateway_rollout().await;
    third.isthmus(["uninstall", "--purge"]).await;
    west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
}

/// Permanently powers off the node of the first gateway, which holds the Lease and is the CLI's first contact.
async fn lose_a_node(east: &Kubernetes, west: &Kubernetes) {
    let first_holds_lease = async || east.get(SYSTEM, "leases", ".items[0].spec.holderIdentity").await == "isthmus-0";
    if !first_holds_lease().await {
        east.kubectl(["-n", SYSTEM, "delete", "pod/isthmus-1"], "").await;
        wait_until("the Lease to move", first_holds_lease).await;
        east.wait_for_gateway_rollout().await;
        west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
    }
    let node = east.node_of("isthmus-0").await;
    let address = east.get(SYSTEM, "pod/isthmus-0", ".status.podIP").await;
    tokio::join!(east.call("books", DETAILS), west.call("books", DETAILS));
    let impatient = format!("-m 1 {DETAILS}");
    tokio::join!(east.start_calls("books", &impatient), west.start_calls("books", DETAILS));
    east.run_machines_script(&["off", &node]).await;
    let lost = Instant::now();
    let is_noticed = async || east.get(SYSTEM, &format!("node/{node}"), ".spec.taints").await.contains("unreachable");
    let removed = async {
        let ready = async || {
            east.get(SYSTEM, "endpointslices", ".items[*].endpoints[?(@.conditions.ready==true)].addresses[0]").await
        };
        wait_until("the gateway to leave all slices", async || !ready().await.split(' ').any(|one| one == address))
            .await;
        let removed_after = lost.elapsed();
        println!("out of all slices {removed_after:?} after the loss");
        assert!(!is_noticed().await, "the sibling notices the loss before Kubernetes does");
        removed_after
    };
    let asked = async {
        let status = east.command(binary(), ["status"]).output().await.expect("it ran");
        let notice = format!("no answer from isthmus-0 on node {node}; asking isthmus-1");
        assert!(status.status.success() && String::from_utf8_lossy(&status.stderr).contains(&notice), "{status:?}");
    };
    let (removed_after, ..) = tokio::join!(removed, asked, west.assert_registry_writable(), sleep(LOAD_DURATION));
    // Each failed call takes a second.
    assert!(east.failed_calls().await.len() as u64 <= removed_after.as_secs() + LATE_FAILURES_MAX);
    assert_eq!(west.failed_calls().await, [""; 0]);

    wait_until("Kubernetes to notice", is_noticed).await;
    east.shell(&east.replacement_command().await, &[]).await;
    east.wait_for_gateway_rollout().await;
    west.wait_for_fault_tolerance(TWO_CLUSTER_TOLERANCE).await;
}

async fn delete_the_first_cluster(east: &Kubernetes, west: &Kubernetes, third: &Kubernetes) {
    west.apply(&service_export("reviews").replace("shop", "books")).await;
    west.wait_for_condition("Ready").await;
    west.start_calls("books", REVIEWS).await;
    let lost = Instant::now();
    east.run_machines_script(&["down"]).await;
    wait_until("the advice", async || west.isthmus(["problem", "list"]).await.contains("registry takeover")).await;
    west.isthmus(["registry", "takeover", "--yes"]).await;
    west.kubectl(["-n", "books", "expose", "deployment/reviews", "--name=ratings", "--port=8080"], "").await;
    west.apply(&service_export("ratings").replace("shop", "books")).await;
    // A cluster imports services only into namespaces that it has.
    third.kubectl(["create", "namespace", "books"], "").await;
    third.isthmus(["install", "--cluster", "eu-central", "--join-via", &west.context]).await;
    west.call("books", "http://ratings.books.svc.clusterset.local:8080/").await;
    let is_imported = async || third.isthmus(["service", "list"]).await.contains("books/ratings");
    wait_until("the new cluster to have the new service", is_imported).await;
    println!("taken over, exported and admitted {:?} after the loss", lost.elapsed());
    sleep(LOAD_DURATION).await;
    assert_eq!(west.failed_calls().await, [""; 0]);
}
