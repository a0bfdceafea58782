//! Untrusted clusters, region tokens and namespace settings cannot exceed their granted permissions.

use std::fs;
use std::net::SocketAddr;

use isthmus_tests::harness::dns::RecordType;
use isthmus_tests::harness::wait_until;

use crate::federation::{Cluster, host, port, start, text};
use crate::recovery::wait_for_problem_text;
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, call, service_export};

pub(crate) fn export_to(cluster: &Cluster, service: &str, list: &str) {
    let annotated = format!("shop, annotations: {{isthmus.dev/export-to: \"{list}\"}}");
    cluster.write(&format!("{service}-export.yaml"), &service_export(service).replace("shop", &annotated));
}

async fn wait_until_refused(proxy: SocketAddr, service: &str, why: &str) {
    wait_until(why, async || call(proxy, service).await.is_err_and(|error| error.contains(why))).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_guest_that_was_off_before_a_cluster_joined_does_not_block_its_export_to() {
    let [mut east] = start(["us-east"]).await;
    let mut laptop = Cluster::new("laptop", "");
    east.admit(&mut laptop, &["--cluster", "laptop", "--role", "guest"]).await;
    let is_saved = async || fs::read_to_string(east.path("data/protocols.json")).is_ok_and(|all| all.contains("\"2\""));
    wait_until("the voter to save the guest's version", is_saved).await;
    laptop.crash().await;
    east.restart().await;

    let mut west = Cluster::new("us-west", "");
    east.admit(&mut west, &["--cluster", "us-west"]).await;
    let _details = Workload::run(&west, "details", 11, Mesh::None, Offer::Private).await;
    export_to(&west, "details", "us-east");
    answers_from(east.at(port::EGRESS), "details", "us-west").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn untrusted_cluster_needs_explicit_grants_to_call_or_export() {
    let [east] = start(["us-east"]).await;
    let mut laptop = Cluster::new("laptop", "");
    east.admit(&mut laptop, &["--cluster", "laptop", "--role", "untrusted"]).await;
    let _reviews = Workload::run(&east, "reviews", 10, Mesh::Sidecar, Offer::Private).await;
    let _details = Workload::run(&east, "details", 11, Mesh::None, Offer::Private).await;
    let client = Client::run(&laptop, "client", 12).await;
    export_to(&east, "details", "*, laptop?");
    wait_for_problem_text(&east, "matches no cluster").await;
    east.vip("details").await;
    export_to(&east, "reviews", "eu, lap*");
    answers_from(client.outbound(), "reviews", "us-east").await;
    assert!(laptop.dig(&host("details"), RecordType::A).await.addresses().is_empty());
    export_to(&east, "details", "laptop");
    answers_from(laptop.at(port::EGRESS), "details", "us-east").await;

    let allow = |source: &str| {
        let head = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: a, namespace: shop}";
        east.write("policy.yaml", &format!("{head}\nspec: {{rules: [{{from: [{{source: {{{source}}}}}]}}]}}\n"));
    };
    for source in ["namespaces: [shop]", "serviceAccounts: [shop/client]"] {
        allow(source);
        for service in ["reviews", "details"] {
            wait_until_refused(client.outbound(), service, "no authorization policy").await;
        }
        allow(&format!("{source}, trustDomains: [laptop.acme.mesh]"));
        for service in ["reviews", "details"] {
            answers_from(client.outbound(), service, "us-east").await;
        }
    }

    let _own = Workload::run(&laptop, "ratings", 10, Mesh::None, Offer::Exported).await;
    wait_for_problem_text(&laptop, "only if an export rule names").await;
    east.ask(["export-rule", "create", "shop/ratings", "laptop"]).await;
    answers_from(east.at(port::EGRESS), "ratings", "laptop").await;
    east.assert_cli_fails(["cluster", "promote", "laptop"], "is untrusted").await;

    // With its gateway down, the sidecar keeps its stale view, so only the called cluster can refuse the calls.
    laptop.crash().await;
    for service in ["reviews", "details"] {
        export_to(&east, service, "eu");
        wait_until_refused(client.outbound(), service, "is not exported").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn region_token_cannot_claim_the_founders_name_or_another_region() {
    let [east] = start(["us-east"]).await;
    let mut thief = Cluster::replica(&east, "gw-2");
    thief.start(Some(&text(&east.token("--region", "us-east-1", "10m").await["token"])));
    assert!(!thief.process().wait().await.success() && thief.process().stderr().contains("is a member already"));

    let mut shop = Cluster::new("shop", "");
    east.admit(&mut shop, &["--region", "shop-1"]).await;
    let config = fs::read_to_string(shop.path("gateway.yaml")).expect("readable");
    fs::write(shop.path("gateway.yaml"), config.replace("shop-1/a", "eu/b")).expect("written");
    shop.restart().await;
    wait_for_problem_text(&shop, "isthmus cluster set-region shop eu").await;
    let is_in = async |locality: &str| east.ask(["cluster", "list"]).await["clusters"][0]["locality"] == locality;
    wait_until("only the zone to change", async || is_in("shop-1/b").await).await;
    east.ask(["cluster", "set-region", "shop", "eu"]).await;
    assert!(is_in("eu/b").await);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn sidecar_resource_without_outbound_policy_inherits_the_mesh_wide_policy() {
    let [east] = start(["us-east"]).await;
    let _reviews = Workload::run(&east, "reviews", 10, Mesh::None, Offer::Exported).await;
    let _details = Workload::run(&east, "details", 11, Mesh::None, Offer::Exported).await;
    let client = Client::run(&east, "client", 12).await;
    for (namespace, policy, listed, other) in [
        ("istio-system", "outboundTrafficPolicy: {mode: REGISTRY_ONLY}", "details", "reviews"),
        ("shop", "", "reviews", "details"),
    ] {
        let head =
            format!("apiVersion: networking.istio.io/v1\nkind: Sidecar\nmetadata: {{name: a, namespace: {namespace}}}");
        east.write(
            &format!("{namespace}.yaml"),
            &format!("{head}\nspec: {{egress: [{{hosts: [shop/{}]}}], {policy}}}\n", host(listed)),
        );
        answers_from(client.outbound(), listed, "us-east").await;
        wait_until_refused(client.outbound(), other, "does not list").await;
    }
}
