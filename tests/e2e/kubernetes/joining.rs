//! Clusters join, export and import services, disagree, and leave.

use isthmus_tests::harness::{http, wait_until};
use serde_json::Value;

use super::door::Door;
use super::{Clusters, Kubernetes, REVIEWS, Scope, Turn};
use crate::federation::{Cluster, DOMAIN, host, port};
use crate::workload::service_export;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn watched_service_export_is_reachable_from_another_cluster() {
    let turn = Turn::take(Scope::Exclusive).await;
    let [kubernetes, _] = turn.clusters;
    kubernetes.apply(include_str!("../../../deploy/chart/crds/serviceexports.yaml")).await;
    let definition = "crd/serviceexports.multicluster.x-k8s.io";
    let established = ".status.conditions[?(@.type==\"Established\")].status";
    // `kubectl wait` fails where there are no conditions yet.
    let is_established = async || kubernetes.get("default", definition, established).await == "True";
    wait_until("the definition", is_established).await;
    let namespace = "apiVersion: v1\nkind: Namespace\nmetadata: {name: shop}\n";
    kubernetes.apply(namespace).await;

    let mut east = Cluster::new("us-east", "found: true");
    let api = Door::to(kubernetes).await;
    let config = east.config(DOMAIN, "us-east", "found: true").replace("manifests: manifests", "source: kubernetes");
    let lines = config.lines().filter(|line| !line.starts_with("vip_range"));
    std::fs::write(east.path("gateway.yaml"), lines.collect::<Vec<_>>().join("\n")).expect("written");
    std::fs::write(east.path("kubeconfig"), api.kubeconfig()).expect("written");
    east.start_by(&["env", &format!("KUBECONFIG={}", east.path("kubeconfig").display())], None);
    east.ready().await;
    // These are about the objects of earlier tests, which may still be on their way out.
    let count_problems = async || east.status().await["problems"].as_u64().expect("a number");
    let earlier_problems = count_problems().await;
    let mut west = Cluster::new("us-west", "");
    west.start(Some(&east.join_token("us-west").await));
    west.ready().await;

    let url = format!("http://{}:9080/", host("reviews"));
    let answers = async || {
        let response = http::get_via_proxy(west.at(port::EGRESS), &url).await;
        response.is_ok_and(|response| response.status == 200)
    };
    kubernetes.apply(REVIEWS).await;
    kubernetes.kubectl(["-n", "shop", "rollout", "status", "deployment/reviews", "--timeout=5m"], "").await;
    assert!(!answers().await, "it is not exported");
    kubernetes.apply(&service_export("reviews")).await;
    wait_until("the export to answer in us-west", answers).await;

    // While the API server is overloaded, the gateway reports how stale its data is. It catches up afterwards.
    api.set_busy(true);
    let stale_ms = async || east.status().await["services_stale_for_ms"].as_u64();
    wait_until("old data to be reported", async || stale_ms().await > Some(20_000)).await;
    kubernetes.delete(&service_export("reviews")).await;
    assert!(answers().await, "the last known services count");
    api.set_busy(false);
    wait_until("the export to be gone", async || !answers().await).await;
    // The watches recover one by one.
    let is_current = async || stale_ms().await.is_none() && count_problems().await <= earlier_problems;
    wait_until("current data, and no further problem", is_current).await;
    kubernetes.delete(namespace).await;
}

/// One command for each cluster. With a root of the operator's own.
pub(super) async fn install([east, west]: &[Kubernetes; 2]) {
    let own = tempfile::tempdir().expect("created");
    let directory = own.path().join("root");
    let directory = directory.to_str().expect("text");
    let root = east.isthmus_offline(["ca", "create", "--federation", DOMAIN, "--out", directory, "-o", "json"]).await;
    let root: Value = serde_json::from_str(&root).expect("JSON");
    let certificate = format!("{directory}/root.crt");
    let key = format!("{directory}/root.key");
    let found = ["install", "--federation", DOMAIN, "--cluster", "us-east", "--found"];
    let options = ["--root-cert", &certificate, "--root-key", &key, "--set", "inject.outboundPolicy=registryOnly"];
    let teams = [
        "--set",
        r#"config.ingress_team_fields=["annotations/example.com/*"]"#,
        "--set",
        r#"config.instance_hosts=["books/*.cluster.local"]"#,
    ];
    east.isthmus(found.into_iter().chain(options).chain(teams)).await;
    let trusted: Value = serde_json::from_str(&east.isthmus(["ca", "show", "-o", "json"]).await).expect("JSON");
    assert_eq!((&trusted["roots"][0]["key"], trusted["roots"].as_array().map(Vec::len)), (&root["root"], Some(1)));
    join(east, west).await;
}

pub(super) async fn join(east: &Kubernetes, west: &Kubernetes) {
    join_with(east, west, &[]).await;
}

/// Installs us-west with `options` and joins it to us-east. Its pods are redirected by the node agent, while us-east
/// uses an init container.
async fn join_with(east: &Kubernetes, west: &Kubernetes, options: &[&str]) {
    let install = [
        "install",
        "--cluster",
        "us-west",
        "--join-via",
        &east.context,
        "--set",
        "inject.redirectBy=node",
        "--set",
        "config.standby_endpoints=false",
    ];
    west.isthmus([&install, options].concat()).await;
    let reload_dns = async |cluster: &Kubernetes| {
        wait_until("a change of the DNS", async || cluster.dns().await.contains("clusterset.local")).await;
        // Restart CoreDNS, which would otherwise take up to 90 s to reload its configuration.
        for action in ["restart", "status"] {
            cluster.kubectl(["-n", "kube-system", "rollout", action, "deployment/coredns"], "").await;
        }
    };
    tokio::join!(reload_dns(east), reload_dns(west));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn two_commands_join_two_clusters() {
    let Clusters { west, .. } = &Clusters::joined(Scope::CommonNamespaces).await;
    let clusters = west.isthmus(["cluster", "list", "-o", "json"]).await;
    let clusters: Value = serde_json::from_str(&clusters).expect("JSON");
    let gateways = clusters["clusters"].as_array().expect("a list").iter();
    let gateways: Vec<usize> = gateways.map(|cluster| cluster["gateways"].as_array().expect("a list").len()).collect();
    assert_eq!(gateways, [2, 2], "{clusters:#}");
    let secrets = west.kubectl(["-n", "isthmus-system", "get", "secrets", "-o", "name"], "").await;
    assert!(!secrets.contains("isthmus-join"), "the tokens are used up: {secrets}");
    let rendered = west.isthmus(["install", "--dry-run"]).await;
    assert!(rendered.contains("--sidecar-redirect-by=node"), "a dry run has the installed settings");
    let named = async || west.kubectl(["get", "clusterproperties", "-o", "jsonpath={.items[*].spec.value}"], "").await;
    wait_until("the cluster's name", async || named().await == format!("us-west {DOMAIN}")).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn an_import_has_an_address_for_pods_without_a_sidecar() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    let (name, address) = clusters.with_reviews().await;
    let answer = clusters.west.call("books", &format!("--resolve {name}:9080:{address} http://{name}:9080/")).await;
    assert!(answer.contains(&name), "the application gets the name that was called: {answer}");
    clusters.west.call("books", &format!("http://{name}:9080/")).await;
    assert_eq!(clusters.west.get("books", "serviceimport/reviews", ".status.endpointSliceObjects").await, "Present");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn export_conflict_is_reported_in_both_clusters_and_the_older_export_wins() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    west.apply(&REVIEWS.replace("shop", "books").replace("port: 9080", "port: 9081")).await;
    for cluster in [east, west] {
        cluster.wait_for_condition("Conflict").await;
        assert_eq!(cluster.get("books", "serviceimport/reviews", ".spec.ports[*].port").await, "9080");
    }
    east.wait_for_warning("ServiceExport books/reviews: Conflict=True").await;
    west.apply(&REVIEWS.replace("shop", "books")).await;
    let conflict = ".status.conditions[?(@.type==\"Conflict\")].status";
    let agrees = async || east.get("books", "serviceexport/reviews", conflict).await != "True";
    wait_until("an end of it", agrees).await;
}

/// The paths to the gateways of us-west, and its role.
async fn west_as_seen_by(east: &Kubernetes) -> (Value, Value) {
    let all: Value = serde_json::from_str(&east.isthmus(["cluster", "list", "-o", "json"]).await).expect("JSON");
    let west = &all["clusters"][1];
    let paths = west["gateways"].as_array().into_iter().flatten().map(|gateway| gateway["path"].clone());
    (paths.collect(), west["role"].clone())
}

/// Exports a service with sidecars from each cluster, and calls it from the other cluster's pods, with and without a
/// sidecar.
async fn call_both_ways(east: &Kubernetes, west: &Kubernetes) {
    let namespace = |name: &str, inject: &str| {
        format!("apiVersion: v1\nkind: Namespace\nmetadata: {{name: {name}, labels: {{isthmus.dev/inject: {inject}}}}}")
    };
    let client = REVIEWS.rsplit("---").next().expect("a pod").replace("shop", "plain");
    let run = async |cluster: &Kubernetes, own: &str, other: &str, name: &str| {
        cluster.apply(&format!("{}\n---\n{}", namespace(own, "enabled"), namespace("plain", "disabled"))).await;
        cluster
            .apply(&format!(
                "{}\n---\n{}",
                namespace(other, "disabled"),
                service_export("reviews").replace("shop", own)
            ))
            .await;
        cluster.run_reviews(own).await;
        cluster.apply(&client).await;
        cluster.kubectl(["-n", "plain", "wait", "--for=condition=ready", "pod/client", "--timeout=5m"], "").await;
        let url = format!("http://{}:9080/", host("reviews").replace("shop", other));
        let answer = cluster.call(own, &url).await;
        assert!(answer.contains(&format!("spiffe://{name}.{DOMAIN}/ns/{own}/sa/default")), "{answer}");
        let answer = cluster.call("plain", &url).await;
        assert!(answer.contains(&format!("spiffe://{name}.{DOMAIN}/gateway/")), "{answer}");
    };
    tokio::join!(run(east, "hub", "laptop", "us-east"), run(west, "laptop", "hub", "us-west"));
    for cluster in [east, west] {
        cluster.kubectl(["delete", "namespace", "hub", "laptop", "plain", "--wait=false"], "").await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, a full run"]
async fn uninstall_cleans_up_and_the_cluster_can_rejoin_without_an_open_port() {
    let Clusters { east, west, dns, .. } = &Clusters::joined(Scope::Exclusive).await;
    // Delete the pods before uninstalling, because their sidecars need the gateways.
    west.kubectl(["-n", "pods", "delete", "pods", "--all"], "").await;
    west.drop_corefile_comments().await;
    west.isthmus(["uninstall", "--purge"]).await;
    let left = (west.dns().await, west.kubectl(["get", "clusterproperties", "-o", "name"], "").await);
    let members = east.isthmus(["cluster", "list", "-o", "json"]).await;
    west.kubectl(["wait", "--for=delete", "namespace/isthmus-system", "namespace/isthmus-node", "--timeout=5m"], "")
        .await;
    // No controller implements this load balancer class, so the Service gets no external address, as in a `kind`
    // cluster.
    join_with(east, west, &["--set", "eastWest.loadBalancerClass=example.com/none"]).await;
    call_both_ways(east, west).await;
    assert_eq!(west_as_seen_by(east).await, (["direct (dial-back)"; 2].into(), "guest".into()));
    // Delete and recreate the Service, because its `loadBalancerClass` is immutable.
    west.isthmus(["install", "--set", "eastWest.withoutService=true", "--set", "eastWest.loadBalancerClass=null"])
        .await;
    west.isthmus(["install", "--set", "eastWest.withoutService=null"]).await;
    let is_dialed = async || west_as_seen_by(east).await == (["direct"; 2].into(), "keeper".into());
    wait_until("us-west to be dialed, and to get its role", is_dialed).await;
    assert_eq!(left, ((*dns).to_owned(), String::new()), "it is as it was");
    let members: Value = serde_json::from_str(&members).expect("JSON");
    assert_eq!(members["clusters"].as_array().map(Vec::len), Some(1), "{members:#}");
}
