//! Calls go on without instances, gateways or the API server.

use std::net::SocketAddr;

use isthmus_settings::sidecar::METRICS_PORT;
use isthmus_tests::harness::{http, wait_for, wait_until};
use serde_json::Value;
use tokio::process::Command;

use super::{Clusters, Scope};

/// Clients with and without a sidecar notice neither.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, a full run"]
async fn calls_go_on_without_a_region_and_while_gateways_restart() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    let (name, address) = clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    let call = &format!("--resolve {name}:9080:{address} http://{name}:9080/");
    let own = call.replace(&west.imported().await, &east.imported().await);
    east.start_calls("mesh", &own).await;
    west.start_calls("books", call).await;
    east.kubectl(["-n", "books", "scale", "deployment/reviews", "--replicas=0"], "").await;
    for action in ["restart", "status"] {
        for cluster in [east, west] {
            cluster.kubectl(["-n", "isthmus-system", "rollout", action, "statefulset/isthmus"], "").await;
        }
    }
    east.kubectl(["-n", "books", "annotate", "service/reviews", "isthmus.dev/failover=clusterset"], "").await;
    let answer = east.call("mesh", "http://reviews.books:9080/").await;
    assert!(answer.contains("us-east"), "the other cluster answers, and hears who called: {answer}");
    east.kubectl(["-n", "books", "scale", "deployment/reviews", "--replicas=1"], "").await;
    east.kubectl(["-n", "books", "rollout", "status", "deployment/reviews"], "").await;
    for calls in [east.end_calls("mesh").await, west.end_calls("books").await] {
        let failed: Vec<&String> = calls.iter().filter(|call| *call != "200").collect();
        assert!(failed.is_empty(), "{} of {}: {failed:?}", failed.len(), calls.len());
    }
}

/// Calls continue without the API server, and a sidecar that restarts meanwhile serves again. `ISTHMUS_TEST_API_SERVER`
/// holds a script that controls a cluster's API server; its arguments are `stop` or `start`, and the context.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, control of the API server"]
async fn calls_go_on_without_the_api_server() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.with_reviews().await;
    let east = clusters.east;
    let script = std::env::var("ISTHMUS_TEST_API_SERVER").expect("ISTHMUS_TEST_API_SERVER is set");
    let switch = async |to: &str| {
        let ended = Command::new("sh").args(["-c", &script, "sh", to, &east.context]).status().await;
        assert!(ended.is_ok_and(|status| status.success()), "{to}");
    };
    let pod = east.get("mesh", "pod/client", ".status.podIP").await;
    let sidecar = SocketAddr::new(pod.parse().expect("an address"), METRICS_PORT);
    let is_ready = async || http::get(sidecar, "/readyz").await.is_ok_and(|answer| answer.status == 200);
    east.route().await;
    east.start_calls("mesh", "http://reviews:9080/").await;
    east.start_calls("books", &format!("http://{}:9080/", east.imported().await)).await;
    east.exec("mesh", "isthmus-proxy", "(sleep 3; kill 1) > /dev/null 2>&1 &").await;
    switch("stop").await;
    wait_until("the sidecar to end", async || !is_ready().await).await;
    wait_until("the sidecar to serve again", is_ready).await;
    switch("start").await;
    let answers = async || {
        east.command("kubectl", ["get", "--raw", "/readyz"]).output().await.is_ok_and(|asked| asked.status.success())
    };
    wait_until("the API server to answer", answers).await;
    let by_sidecar = east.end_calls("mesh").await;
    let without = east.end_calls("books").await;
    assert!(without.iter().all(|call| call == "200"), "{without:?}");
    // Well, without the sidecar, and well again.
    let phases: Vec<&[String]> = by_sidecar.chunk_by(|a, b| (a == "200") == (b == "200")).collect();
    assert!(phases.len() <= 3 && by_sidecar.last().is_some_and(|last| last == "200"), "{by_sidecar:?}");
    east.unroute().await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, two minutes: `just nightly` runs it"]
async fn cached_names_and_the_kubernetes_api_work_while_all_gateways_are_down() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    let (name, _) = clusters.with_reviews().await;
    let east = clusters.east;
    let curl = format!("curl -s -m 5 -o /dev/null -w '%{{http_code}}' http://{name}:9080/ || true");
    wait_until("the name to resolve", async || east.exec("mesh", "client", &curl).await == "200").await;
    // Call many times, to fill the cache of every CoreDNS replica.
    east.exec("mesh", "client", &format!("for _ in $(seq 30); do {curl}; done")).await;
    let gateways =
        async |command: &[&str]| east.kubectl(["-n", "isthmus-system"].iter().chain(command).copied(), "").await;
    gateways(&["scale", "statefulset/isthmus", "--replicas=0"]).await;
    gateways(&["wait", "--for=delete", "pod/isthmus-0", "pod/isthmus-1", "--timeout=5m"]).await;
    // Keep calling for longer than the DNS records' TTL.
    for _ in 0..12 {
        assert_eq!(east.exec("mesh", "client", &format!("sleep 1; {curl}")).await, "200");
    }
    let api = "curl -sk -m 5 https://kubernetes.default/version";
    assert!(east.exec("mesh", "client", api).await.contains("gitVersion"));
    // Even the first call to a pod with a sidecar must not fall back to plaintext.
    let pod = east.get("mesh", "endpointslices", ".items[0].endpoints[0].addresses[0]").await;
    let answer = east.exec("mesh", "client", &format!("curl -s -m 10 http://{pod}:8080/ || true")).await;
    assert!(answer.is_empty() || answer.contains("URI=spiffe://"), "{answer}");
    // Read access fails with its cause, and takes nothing else with it.
    let directory = tempfile::tempdir().expect("made");
    let team = east.as_developer(directory.path()).await;
    team.assert_refused("top", "no gateway answers the API server").await;
    east.kubectl(["api-resources"], "").await;
    east.kubectl(["create", "namespace", "plain"], "").await;
    east.kubectl(["delete", "namespace", "plain"], "").await;
    gateways(&["scale", "statefulset/isthmus", "--replicas=2"]).await;
    gateways(&["rollout", "status", "statefulset/isthmus"]).await;
    east.call("mesh", "http://reviews:9080/").await;
    team.wait_for_cli_output(&["service", "list"], "mesh/reviews").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, five minutes: `just nightly` runs it"]
async fn scaled_down_gateways_are_removed_and_rejoin_with_new_keys() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    let (name, address) = clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    let scale = async |replicas: usize| {
        east.kubectl(["-n", "isthmus-system", "scale", "statefulset/isthmus", &format!("--replicas={replicas}")], "")
            .await
    };
    // Returns the node ids, once exactly that many gateways are members, and up.
    let scaled = async |replicas: usize| {
        scale(replicas).await;
        wait_for(&format!("{replicas} gateways"), async || {
            let listed: Value = serde_json::from_str(&west.isthmus(["cluster", "list", "-o", "json"]).await).ok()?;
            let gateways = listed["clusters"][0]["gateways"].as_array().filter(|all| all.len() == replicas)?;
            gateways.iter().map(|one| one["node"].as_u64().filter(|_| one["reach"] == "up")).collect::<Option<Vec<_>>>()
        })
        .await
    };
    let first = scaled(3).await;
    east.start_calls("mesh", "http://reviews:9080/").await;
    west.start_calls("books", &format!("--resolve {name}:9080:{address} http://{name}:9080/")).await;
    assert_eq!(scaled(1).await, first[..1]);
    let second = scaled(3).await;
    assert!(second[0] == first[0] && second[1] > first[2], "{first:?}, then {second:?}");
    let kept = scaled(2).await;
    for calls in [east.end_calls("mesh").await, west.end_calls("books").await] {
        let failed: Vec<&String> = calls.iter().filter(|call| *call != "200").collect();
        assert!(failed.is_empty(), "{} of {}: {failed:?}", failed.len(), calls.len());
    }
    scale(0).await;
    east.kubectl(
        ["-n", "isthmus-system", "wait", "--for=delete", "pod/isthmus-0", "pod/isthmus-1", "--timeout=5m"],
        "",
    )
    .await;
    assert_eq!(scaled(2).await, kept);
    east.wait_for_gateway_rollout().await;
    east.isthmus(["token", "create", "--cluster", "us-east"]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, five minutes: `just nightly` runs it"]
async fn only_a_cluster_in_export_to_gets_an_import() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    let annotate = async |change: &str| {
        east.kubectl(["-n", "books", "annotate", "--overwrite", "serviceexport/reviews", change], "").await
    };
    west.kubectl(["-n", "books", "delete", "serviceexport/reviews"], "").await;
    annotate("isthmus.dev/export-to=shop-*").await;
    west.kubectl(["-n", "books", "wait", "--for=delete", "serviceimport/reviews", "--timeout=5m"], "").await;
    east.imported().await;
    annotate("isthmus.dev/export-to=shop-*, us-*").await;
    west.imported().await;
    annotate("isthmus.dev/export-to-").await;
}
