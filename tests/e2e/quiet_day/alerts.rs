//! A Prometheus that evaluates the chart's alerts.

use std::fs;
use std::net::{Ipv4Addr, SocketAddr, SocketAddrV4};

use isthmus_tests::harness::{Process, Spawn, http, wait_until};
use serde_json::{Value, json};
use tempfile::TempDir;

use crate::interop::installed;

const RULES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart/files/prometheus/rules.yaml");
/// Its address in the router's network namespace.
const ADDRESS: SocketAddr = SocketAddr::V4(SocketAddrV4::new(Ipv4Addr::LOCALHOST, 9090));

pub(super) struct Alerts {
    _prometheus: Process,
    _directory: TempDir,
}

impl Alerts {
    /// Starts Prometheus, and waits until it has scraped all `targets`.
    pub(super) async fn watch(targets: &[SocketAddr]) -> Self {
        let [program] = installed(["prometheus"]);
        let directory = tempfile::tempdir().expect("a directory");
        let config = json!({
            "global": { "scrape_interval": "5s", "evaluation_interval": "5s" },
            "rule_files": [RULES],
            "scrape_configs": [{ "job_name": "isthmus", "static_configs": [{ "targets": targets }] }],
        });
        fs::write(directory.path().join("prometheus.yml"), config.to_string()).expect("written");
        let listen = format!("--web.listen-address={ADDRESS}");
        let args = ["--config.file=prometheus.yml", "--storage.tsdb.path=series", &listen];
        let prometheus = Spawn::new("prometheus", &program).args(args).start(directory.path()).expect("it runs");
        wait_until("all targets", async || query("up == 1").await.is_some_and(|up| up.len() == targets.len())).await;
        Self { _prometheus: prometheus, _directory: directory }
    }

    /// The labels of each alert that has fired at any time.
    pub(super) async fn fired(&self) -> Vec<String> {
        let series = query(r#"count_over_time(ALERTS{alertstate="firing"}[1w])"#).await.expect("Prometheus answers");
        series.iter().map(|series| series["metric"].to_string()).collect()
    }
}

async fn query(expression: &str) -> Option<Vec<Value>> {
    let encoded: String = expression.bytes().map(|byte| format!("%{byte:02X}")).collect();
    let answer = http::get(ADDRESS, &format!("/api/v1/query?query={encoded}")).await.ok()?.json().ok()?;
    answer["data"]["result"].as_array().cloned()
}
