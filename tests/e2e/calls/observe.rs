//! Observability of calls: access logs, traces, and the live call graph.

use std::path::Path;

use isthmus_tests::harness::{Process, Spawn, http, wait_for, wait_until};
use serde_json::Value;

use crate::federation::{Cluster, host, metric, start, start_with};
use crate::interop::FROM_PYPI;
use crate::workload::{Client, HTTP, Workload, answers_from};

/// The lines of an access log about a path.
fn logged(process: &Process, path: &str) -> Vec<Value> {
    let lines = process.stdout();
    let lines = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
    lines.filter(|line| line["path"] == path).collect()
}

async fn get(client: &Client, service: &str, path: &str) -> u16 {
    let url = format!("http://{}:{HTTP}{path}", host(service));
    http::get_via_proxy(client.outbound(), &url).await.expect("an answer").status
}

const AUDIT: &str = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: watch, namespace: shop}\n\
                     spec: {action: AUDIT, rules: [{to: [{operation: {paths: [/audited]}}]}]}\n";

fn telemetry(selector: &str, filter: &str) -> String {
    format!(
        "apiVersion: telemetry.istio.io/v1\nkind: Telemetry\nmetadata: {{name: log, namespace: shop}}\nspec:\n  \
         targetRefs: [{{group: \"\", kind: Service, name: {selector}}}]\n  \
         accessLogging: [{{filter: {{expression: '{filter}'}}}}]\n"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn failures_and_requests_selected_by_telemetry_are_logged() {
    let [east] = start(["us-east"]).await;
    let mut reviews = Workload::exported(&east, "reviews", 20).await;
    let details = Workload::exported(&east, "details", 21).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    answers_from(client.outbound(), "details", "us-east").await;
    for _ in 0..20 {
        assert_eq!(get(&client, "reviews", "/good?token=secret").await, 200);
    }

    // An object for one service, without a restart.
    let sidecar = |workload: &Workload| workload.sidecar.as_ref().expect("it has one").stdout();
    east.write("telemetry.yaml", &telemetry("reviews", "response.code >= 200"));
    wait_until("requests of reviews to be logged", async || {
        get(&client, "reviews", "/wanted?token=secret").await;
        get(&client, "details", "/wanted").await;
        !logged(reviews.sidecar.as_ref().expect("it has one"), "/wanted").is_empty()
    })
    .await;
    let lines = logged(reviews.sidecar.as_ref().expect("it has one"), "/wanted");
    for (key, value) in [
        ("reporter", "destination"),
        ("source_workload", "productpage"),
        ("destination_workload", "reviews"),
        ("response_flags", "-"),
        ("method", "GET"),
    ] {
        assert_eq!(lines[0][key], value, "{}", lines[0]);
    }
    assert!(!sidecar(&reviews).contains("secret") && !sidecar(&reviews).contains("/good"));

    // An audit-only policy.
    east.write("audit.yaml", AUDIT);
    wait_until("an audited request", async || {
        assert_eq!(get(&client, "details", "/audited").await, 200);
        let lines = logged(details.sidecar.as_ref().expect("it has one"), "/audited");
        lines.iter().any(|line| line["audit_policy"] == "shop/watch")
    })
    .await;
    assert!(!sidecar(&details).contains("/wanted") && !client.output().contains("/wanted"), "nobody else's are logged");

    // An unsupported expression is reported, and the last valid state stays.
    east.write("telemetry.yaml", &telemetry("reviews", "response.size > 5"));
    let problems = async || east.ask(["problem", "list"]).await["problems"].to_string();
    wait_until("the problem", async || problems().await.contains("response.size")).await;
    assert!(problems().await.contains("telemetry.yaml"), "{}", problems().await);

    // A failure is logged by its caller.
    reviews.crash_sidecar().await;
    reviews.app.kill9().await.expect("it ran");
    let failed = wait_for("a failure", async || {
        get(&client, "reviews", "/bad").await;
        client.lines().into_iter().find(|line| line["path"] == "/bad")
    })
    .await;
    assert!(
        failed["response_code"] == 503 && ["UF", "UH"].iter().any(|flag| failed["response_flags"] == *flag),
        "{failed}"
    );
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn both_clusters_show_the_call_graph() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let calls = async |cluster: &Cluster| {
        for _ in 0..5 {
            get(&client, "reviews", "/").await;
        }
        let traffic = cluster.ask(["top"]).await;
        let calls = traffic["calls"].as_array().expect("a list").clone();
        // The calls that failed before the instance was ready have a row of their own, without a cluster.
        let mut routed = calls.into_iter().filter(|calls| !calls["cluster"].is_null());
        routed.find(|calls| calls["source"] == "shop/productpage" && calls["per_second"].as_f64() > Some(0.0))
    };
    for cluster in [&east, &west] {
        let what = format!("{} to see the calls", cluster.name);
        let seen = wait_for(&what, async || calls(cluster).await).await;
        assert_eq!(
            [&seen["service"], &seen["cluster"], &seen["source_cluster"]],
            ["shop/reviews", "us-west", "us-east"]
        );
        assert!(seen["p99_ms"].as_f64() > Some(0.0) && seen["failed_per_second"] == 0.0, "{seen}");
    }

    // A stopped sidecar disappears, and a frozen one is reported as missing.
    let mut client = client;
    client.stop().await;
    let left = async || east.ask(["sidecar", "list"]).await["proxies"].as_array().is_some_and(Vec::is_empty);
    wait_until("the stopped sidecar to be gone", left).await;
    let proxies = async || west.ask(["sidecar", "list"]).await["proxies"][0].clone();
    wait_until("the version", async || proxies().await["version"] == env!("CARGO_PKG_VERSION")).await;
    assert_eq!(proxies().await["workload"], "shop/reviews");
    reviews.sidecar.as_ref().expect("it has one").pause().expect("it runs");
    wait_until("the frozen sidecar to be silent", async || proxies().await["silent_for_ms"].is_u64()).await;
}

/// Starts a collector of spans.
async fn collector(name: &str, place: &Cluster) -> Process {
    let python = FROM_PYPI.join("python");
    let script = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/calls/collector.py");
    let script = script.to_str().expect("a path is text here");
    let collecting = Spawn::new(name, &python).args([script, &place.host(9).to_string(), "4317", "4318"]);
    collecting.start(place.directory()).expect("python runs")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages"]
async fn collector_outage_drops_spans_but_fails_no_request() {
    let place = Cluster::new("collector", "");
    let mut collecting = collector("first", &place).await;
    let extra = format!("tracing: {{endpoint: \"{}:4317\", sample: 100%}}\n", place.host(9));
    let [east] = start_with(["us-east"], &extra).await;
    let _reviews = Workload::exported(&east, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    wait_until("a span", async || {
        client.send_many("reviews", 0..1).await;
        collecting.stdout().contains("productpage.shop")
    })
    .await;
    collecting.kill9().await.expect("it ran");
    wait_until("the buffer to be full", async || {
        client.send_many("reviews", 0..500).await;
        metric(client.status(), "isthmus_spans_dropped_total", "").await > Some(0.0)
    })
    .await;
    let collecting = collector("second", &place).await;
    wait_until("spans to come again", async || {
        client.send_many("reviews", 500..501).await;
        collecting.stdout().contains("/path-500")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Python packages"]
async fn client_initiated_trace_has_spans_from_both_clusters() {
    let place = Cluster::new("collector", "");
    let address = place.host(9);
    for (protocol, port) in [("grpc", "4317"), ("http", "4318")] {
        let collecting = collector(protocol, &place).await;
        let extra = format!("tracing: {{endpoint: \"{address}:{port}\", protocol: {protocol}, sample: 0%}}\n");
        let [east, west] = start_with(["us-east", "us-west"], &extra).await;
        let _reviews = Workload::exported(&west, "reviews", 20).await;
        let client = Client::run(&east, "productpage", 30).await;
        answers_from(client.outbound(), "reviews", "us-west").await;
        let parent = "b7ad6b7169203331";
        let url = format!("http://{}:{HTTP}/traced?secret", host("reviews"));
        let spans = |trace: &str| -> Vec<Value> {
            let lines = collecting.stdout();
            let spans = lines.lines().filter_map(|line| serde_json::from_str::<Value>(line).ok());
            spans.filter(|span| span["trace"] == trace).collect()
        };
        for (number, form) in
            ["traceparent: 00-{}-{p}-01", "b3: {}-{p}-1", "x-b3-traceid: {}\r\nx-b3-spanid: {p}\r\nx-b3-sampled: 1"]
                .into_iter()
                .enumerate()
        {
            // The settings may not have reached the sidecars yet, and spans are batched.
            let mut traces = Vec::new();
            let found = wait_for("spans of both", async || {
                let trace = format!("{:032x}", (number + 1) << 32 | (traces.len() + 1));
                let header = form.replace("{}", &trace).replace("{p}", parent);
                let host = format!("{}\r\n{header}", host("reviews"));
                http::request(client.outbound(), "GET", &url, &host, "").await.expect("an answer");
                traces.push(trace);
                traces.iter().map(|trace| spans(trace)).find(|spans| spans.len() == 2)
            })
            .await;
            let of = |service: &str| found.iter().find(|span| span["service"] == service).expect("there");
            let caller = of("productpage.shop");
            let callee = of("reviews.shop");
            assert_eq!(
                (&caller["parent"], &caller["kind"], &caller["cluster"]),
                (&parent.into(), &3.into(), &"us-east".into())
            );
            assert_eq!(
                (&callee["parent"], &callee["kind"], &callee["cluster"]),
                (&caller["span"], &2.into(), &"us-west".into())
            );
            assert_eq!(
                (&callee["attributes"]["url.path"], &callee["by"]),
                (&"/traced".into(), &protocol.into()),
                "{callee}"
            );
            // Kiali finds spans by these.
            let name = format!("reviews.shop.svc.cluster.local:{HTTP}/*");
            let resource = &callee["resource"];
            assert!(caller["name"] == name && callee["name"] == name && resource["hostname"].is_string(), "{found:?}");
            assert!(resource["istio.cluster_id"] == "us-west" && resource["istio.canonical_service"] == "reviews");
            assert!(caller["took_ns"].as_u64() >= callee["took_ns"].as_u64() && !callee.to_string().contains("secret"));
        }
    }
}
