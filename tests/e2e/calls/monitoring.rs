//! The queries of the Grafana dashboards and of tools made for Istio find data in a real Prometheus.

use std::fs;
use std::net::SocketAddr;
use std::path::Path;
use std::process::Command;

use isthmus_tests::harness::{Spawn, http, wait_until};
use serde_json::Value;

use crate::federation::{Cluster, DOMAIN, federate, host, port};
use crate::interop::installed;
use crate::workload::{Client, HTTP, TCP, Workload, answers_from, converse};

const FILES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart/files");
const QUERIES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/queries");
const PORT: u16 = 9090;

#[test]
#[ignore = "needs promtool"]
fn every_alert_fires_when_it_should() {
    let [promtool] = installed(["promtool"]);
    let tests = Path::new(FILES).join("prometheus/tests.yaml");
    let output = Command::new(promtool).args(["test", "rules"]).arg(&tests).output().expect("it runs");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
    let rules = Path::new(FILES).join("prometheus/rules.yaml");
    let tests = fs::read_to_string(tests).expect("there");
    let rules = fs::read_to_string(rules).expect("there");
    let alerts = rules.lines().filter_map(|line| line.trim().strip_prefix("- alert: "));
    assert!(alerts.clone().count() > 10);
    for alert in alerts {
        assert!(tests.contains(&format!("alertname: {alert}\n")), "{alert} has no case");
    }
}

/// Returns the panels' queries, for all namespaces and services.
fn queries() -> Vec<(String, String)> {
    let mut queries = Vec::new();
    for name in ["federation", "gateways", "service"] {
        let file = Path::new(FILES).join(format!("grafana/{name}.json"));
        let dashboard: Value = serde_json::from_slice(&fs::read(file).expect("there")).expect("JSON");
        for panel in dashboard["panels"].as_array().expect("a list") {
            for target in panel["targets"].as_array().expect("a list") {
                let query = target["expr"].as_str().expect("a text").replace("$__rate_interval", "10s");
                let query = query.replace("$namespace", ".*").replace("$service", ".*");
                queries.push((format!("{name}: {}", panel["title"]), query));
            }
        }
    }
    queries
}

/// Returns the queries of tools made for Istio. A comment above each query describes it.
fn foreign_queries() -> Vec<(String, String)> {
    let files = fs::read_dir(QUERIES).expect("there").map(|file| file.expect("readable").path());
    let mut queries = Vec::new();
    for file in files {
        let text = fs::read_to_string(&file).expect("text");
        for part in text.split("\n\n") {
            let (about, query) = part.split_once('\n').expect("a comment and a query");
            let tool = file.file_stem().unwrap_or_default().to_string_lossy();
            queries.push((format!("{tool}: {}", about.trim_start_matches("# ")), query.to_owned()));
        }
    }
    assert!(queries.len() > 10);
    queries
}

/// The series that a query finds.
async fn found(prometheus: SocketAddr, query: &str) -> Vec<Value> {
    let encoded: String = query.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let found = http::get(prometheus, &format!("/api/v1/query?query={encoded}")).await;
    let found = found.ok().and_then(|answer| answer.json().ok()).unwrap_or_default();
    found["data"]["result"].as_array().cloned().unwrap_or_default()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs prometheus"]
async fn dashboards_and_other_tools_find_data() {
    let [prometheus] = installed(["prometheus"]);
    let mut clusters = [Cluster::new("us-east", ""), Cluster::new("us-west", "")];
    let founder = &clusters[0];
    let extra = format!("found: true\nprometheus: {{url: \"http://{}:{PORT}\"}}", founder.host(9));
    fs::write(founder.path("gateway.yaml"), founder.config(DOMAIN, founder.name, &extra)).expect("written");
    federate(&mut clusters).await;
    let [east, west] = clusters;
    let reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let targets = [east.at(port::METRICS), west.at(port::METRICS), client.status(), reviews.at(client.status().port())];
    let targets = targets.map(|target| format!("{target:?}"));
    let config = format!(
        "global: {{scrape_interval: 1s}}\nscrape_configs:\n- job_name: isthmus\n  static_configs: [{{targets: ['{}']}}]\n",
        targets.join("', '")
    );
    fs::write(east.path("prometheus.yml"), config).expect("written");
    let address = SocketAddr::from((east.host(9), PORT));
    let args = [
        "--config.file=prometheus.yml".to_owned(),
        "--storage.tsdb.path=series".to_owned(),
        format!("--web.listen-address={address}"),
    ];
    let _running = Spawn::new("prometheus", &prometheus).args(args).start(east.directory()).expect("it runs");
    let url = format!("http://{}:{HTTP}/", host("reviews"));
    // One connection that is proxied as plain TCP.
    let authority = format!("{}:{TCP}", host("reviews"));
    converse(http::connect_via_proxy(client.outbound(), &authority).await.expect("it is taken"))
        .await
        .expect("it answers");
    // Three of ten calls fail, and one more goes through the gateway.
    let call = async || {
        for number in 0..10 {
            let url = format!("{url}status/{}", if number < 3 { 500 } else { 200 });
            http::get_via_proxy(client.outbound(), &url).await.expect("an answer");
        }
        http::get_via_proxy(east.at(port::EGRESS), &format!("{url}status/200")).await.expect("an answer");
    };
    for (panel, query) in queries().into_iter().chain(foreign_queries()) {
        wait_until(&format!("data for {panel}: {query}"), async || {
            call().await;
            !found(address, &query).await.is_empty()
        })
        .await;
    }
    let (_, query) = foreign_queries().into_iter().find(|(name, _)| name.starts_with("flagger: Share")).expect("one");
    // 8 of 11.
    wait_until("Flagger to see how many requests fail", async || {
        call().await;
        let found = found(address, &query).await;
        let share = found.first().and_then(|series| series["value"][1].as_str()?.parse::<f64>().ok());
        share.is_some_and(|share| (share - 72.7).abs() < 3.0)
    })
    .await;
    dashboard_shows_the_last_hour(&east, address).await;
}

/// The dashboard takes older calls from Prometheus.
async fn dashboard_shows_the_last_hour(east: &Cluster, prometheus: SocketAddr) {
    let page = "/v1/overview/services/shop/reviews";
    let now: Value = http::get(east.at(port::ADMIN), page).await.expect("an answer").json().expect("JSON");
    assert_eq!(now["ranges"], serde_json::json!([1, 6, 24, 168]));
    wait_until(&format!("the last hour from {prometheus}"), async || {
        let answer = http::get(east.at(port::ADMIN), &format!("{page}?hours=1")).await.expect("an answer");
        let page: Value = answer.json().unwrap_or_default();
        page["clusters"][0]["name"] == "us-west"
            && page["clusters"][0]["history"].as_array().is_some_and(|steps| steps.iter().any(|calls| *calls != 0))
    })
    .await;
    let refused = http::get(east.at(port::ADMIN), &format!("{page}?hours=2")).await.expect("an answer");
    assert!(refused.status == 400 && refused.body.contains("[1, 6, 24, 168]"), "{}", refused.body);
}
