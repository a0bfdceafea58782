//! A Prometheus server without the Operator finds gateways by their annotations, and gets what the alerts ask for.

use std::collections::BTreeSet;

use isthmus_tests::harness::http;
use serde_json::Value;

use super::{Clusters, Scope};

const RULES: &str = include_str!("../../../deploy/chart/files/prometheus/rules.yaml");

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn annotated_gateways_have_the_metrics_of_all_alerts() {
    let Clusters { east, west, .. } = &Clusters::joined(Scope::CommonNamespaces).await;
    // Both, because only the registry's leader has some of the metrics, and it may be in either.
    let mut pods = Vec::new();
    let mut scraped = String::new();
    for cluster in [east, west] {
        let list = cluster.kubectl(["-n", "isthmus-system", "get", "pods", "-o", "json"], "").await;
        let list: Value = serde_json::from_str(&list).expect("JSON");
        pods.extend_from_slice(list["items"].as_array().expect("a list"));
    }
    for pod in pods {
        let note = |name| pod["metadata"]["annotations"][format!("prometheus.io/{name}")].as_str().expect("annotated");
        assert_eq!(note("scrape"), "true");
        let address = format!("{}:{}", pod["status"]["podIP"].as_str().expect("it runs"), note("port"));
        scraped += &http::get(address.parse().expect("an address"), note("path")).await.expect("metrics").body;
    }
    let words = RULES.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    let asked: BTreeSet<&str> = words.filter(|word| word.starts_with("isthmus_")).collect();
    // These metrics have no series until the first failure.
    let later = [
        "isthmus_ejections_total",
        "isthmus_failover_seconds",
        "isthmus_handshakes_failed_total",
        "isthmus_retries_total",
    ];
    let missing = asked.iter().filter(|name| !later.contains(name) && !scraped.contains(&format!("\n{name}")));
    assert_eq!((missing.collect::<Vec<_>>(), asked.len() > 10), (Vec::new(), true));
}
