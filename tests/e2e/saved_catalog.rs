//! A gateway that loses the Kubernetes API, or starts from its saved catalog because that is down.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr};

use hyper::body::Incoming;
use hyper::server::conn::http1;
use hyper::service::service_fn;
use hyper_util::rt::TokioIo;
use isthmus_tests::harness::wait_until;
use serde_json::{Value, json};
use tokio::net::TcpListener;
use tokio::task::JoinSet;
use tokio_util::task::AbortOnDropHandle;

use crate::federation::{Cluster, port, settled, start};
use crate::workload::{Client, HTTP, answers_from, application, call};

const MCS: &str = "multicluster.x-k8s.io/v1beta1";

/// Returns the API server's answer in a cluster that exports one service with one instance.
fn answer(path: &str, service: &str, instance: Ipv4Addr) -> Value {
    let metadata = json!({"name": service, "namespace": "shop", "labels": {"kubernetes.io/service-name": service}});
    let ports = json!([{"name": "http", "port": HTTP}]);
    let items = match path.rsplit('/').next().unwrap_or_default() {
        "apis" => {
            let versions = json!([{"groupVersion": MCS, "version": "v1beta1"}]);
            return json!({"groups": [{"name": "multicluster.x-k8s.io", "versions": versions}]});
        }
        "v1beta1" => {
            let exports = json!({"name": "serviceexports", "kind": "ServiceExport", "namespaced": true});
            return json!({"groupVersion": MCS, "resources": [exports]});
        }
        _ if path.contains("isthmus-system") => json!([]),
        "namespaces" => json!([{"metadata": {"name": "shop"}}]),
        "services" => json!([{"metadata": metadata, "spec": {"ports": ports}}]),
        "serviceexports" => json!([{"apiVersion": MCS, "kind": "ServiceExport", "metadata": metadata}]),
        "endpointslices" => {
            let endpoints = json!([{"addresses": [instance]}]);
            json!([{"metadata": metadata, "addressType": "IPv4", "endpoints": endpoints, "ports": ports}])
        }
        _ => json!([]),
    };
    json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": items})
}

fn api_address(gateway: &Cluster) -> SocketAddr {
    (gateway.host(2), 6_443).into()
}

/// Runs a mock API server for one gateway, until the handle is dropped. Its objects never change.
async fn api_server(gateway: &Cluster, service: &'static str, instance: Ipv4Addr) -> AbortOnDropHandle<()> {
    let listener = TcpListener::bind(api_address(gateway)).await.expect("bound");
    let respond = move |request: http::Request<Incoming>| async move {
        if request.uri().query().is_some_and(|query| query.contains("watch=true")) {
            std::future::pending::<()>().await;
        }
        Ok::<_, !>(http::Response::new(answer(request.uri().path(), service, instance).to_string()))
    };
    AbortOnDropHandle::new(tokio::spawn(async move {
        let mut connections = JoinSet::new();
        while let Ok((stream, _)) = listener.accept().await {
            connections.spawn(http1::Builder::new().serve_connection(TokioIo::new(stream), service_fn(respond)));
        }
    }))
}

/// Returns a gateway of `us-east` that reads its own mock API server.
fn gateway(name: &str) -> Cluster {
    let mut gateway = Cluster::new("us-east", &format!("gateway: {name}"));
    let config = fs::read_to_string(gateway.path("gateway.yaml")).expect("readable");
    let config = config.replace("manifests: manifests", "source: kubernetes").replace("vip_range", "# vip_range");
    fs::write(gateway.path("gateway.yaml"), config).expect("written");
    let kubeconfig = json!({
        "apiVersion": "v1", "kind": "Config", "current-context": "a",
        "clusters": [{"name": "a", "cluster": {"server": format!("http://{}", api_address(&gateway))}}],
        "contexts": [{"name": "a", "context": {"cluster": "a", "user": "a"}}],
        "users": [{"name": "a", "user": {}}],
    });
    fs::write(gateway.path("kubeconfig"), kubeconfig.to_string()).expect("written");
    gateway.environment.push(format!("KUBECONFIG={}", gateway.path("kubeconfig").display()));
    gateway
}

async fn services_at(cluster: &Cluster) -> Vec<Value> {
    let listed = cluster.admin("/v1/services").await.expect("it answers");
    listed["services"].as_array().expect("a list").iter().map(|service| service["name"].clone()).collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs a full run"]
async fn a_gateway_with_a_saved_catalog_follows_its_sibling_and_changes_no_export() {
    let [west] = start(["us-west"]).await;
    let [mut oldest, mut sibling] = ["gw-1", "gw-2"].map(gateway);
    let instance = sibling.host(20);
    let _details = application(&sibling, "details", instance).await;

    // The oldest gateway saves a catalog with `reviews`. While it is off, `details` replaces that service.
    let earlier_api = api_server(&oldest, "reviews", oldest.host(20)).await;
    let later_api = api_server(&sibling, "details", instance).await;
    for gateway in [&mut oldest, &mut sibling] {
        west.admit(gateway, &["--cluster", "us-east"]).await;
    }
    settled(&sibling, 2).await;
    west.sees("reviews", "us-east", 1).await;
    oldest.process().terminate().expect("it runs");
    oldest.wait_until_drained().await;
    wait_until("the sibling to write", async || services_at(&west).await == ["shop/details"]).await;

    // It returns without the API, routes by its sibling's catalog, and sends sidecars there.
    drop([earlier_api, later_api]);
    oldest.start(None);
    oldest.ready().await;
    settled(&oldest, 2).await;
    let client = Client::run(&oldest, "productpage", 30).await;
    assert_eq!(services_at(&west).await, ["shop/details"]);
    answers_from(oldest.at(port::EGRESS), "details", "us-east").await;
    let attachments = |to: SocketAddr| {
        let is_attachment = |line: &&str| line.contains("attached to gateway") && !line.contains("not attached");
        client.log().lines().filter(is_attachment).filter(|line| line.contains(&to.to_string())).count()
    };
    wait_until("the sidecar to move", async || attachments(sibling.at(port::CONTROL)) > 0).await;

    // Alone, it serves.
    let before = attachments(oldest.at(port::CONTROL));
    sibling.process().terminate().expect("it runs");
    sibling.wait_until_drained().await;
    wait_until("the sidecar to return", async || attachments(oldest.at(port::CONTROL)) > before).await;
    for proxy in [client.outbound(), west.at(port::EGRESS)] {
        answers_from(proxy, "details", "us-east").await;
    }

    // It saves the newer catalog when it stops.
    oldest.restart().await;
    call(oldest.at(port::EGRESS), "details").await.expect("the file has the service");
    assert_eq!(services_at(&west).await, ["shop/details"]);

    // With the API, it writes again.
    let _api = api_server(&oldest, "ratings", instance).await;
    wait_until("the gateway to write", async || services_at(&west).await == ["shop/ratings"]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_that_has_lost_the_api_leaves_exports_to_its_sibling_and_reverts_none() {
    let [west] = start(["us-west"]).await;
    let [mut oldest, mut sibling] = ["gw-1", "gw-2"].map(gateway);
    let instance = sibling.host(20);
    let _details = application(&sibling, "details", instance).await;
    let earlier_api = api_server(&oldest, "reviews", oldest.host(20)).await;
    let _later_api = api_server(&sibling, "details", instance).await;
    for gateway in [&mut oldest, &mut sibling] {
        west.admit(gateway, &["--cluster", "us-east"]).await;
    }
    settled(&sibling, 2).await;
    west.sees("reviews", "us-east", 1).await;

    // Only the sibling learns that `details` has replaced `reviews`.
    drop(earlier_api);
    wait_until("the sibling to write", async || services_at(&west).await == ["shop/details"]).await;

    // Alone, the oldest gateway does not bring `reviews` back.
    sibling.process().terminate().expect("it runs");
    sibling.wait_until_drained().await;
    let create_token = ["token", "create", "--workload", "shop/reviews"];
    wait_until("the oldest gateway to commit a write", async || oldest.cli(create_token).await.status.success()).await;
    let written = oldest.revision().await;
    wait_until("us-west to apply it", async || west.revision().await >= written).await;
    assert_eq!(services_at(&west).await, ["shop/details"]);

    // With the API, it writes again.
    let _api = api_server(&oldest, "reviews", instance).await;
    wait_until("the gateway to write", async || services_at(&west).await == ["shop/reviews"]).await;
}
