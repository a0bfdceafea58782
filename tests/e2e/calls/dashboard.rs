//! The dashboard in a real browser.

use std::net::IpAddr;
use std::path::Path;
use std::process::Stdio;

use isthmus_tests::harness::{http, wait_until};
use isthmus_tests::skip;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::Command;

use crate::edge::run;
use crate::federation::{Cluster, SOON, host, port, start};
use crate::interop::{FROM_PYPI, installed};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, manifests};

/// Text that a browser would execute if it were treated as HTML.
const HOSTILE: &str =
    "apiVersion: v1\nkind: Service\nmetadata: {name: \"<img src=x onerror=alert(1)>\", namespace: shop}\n";

fn looking(cluster: &Cluster, what: &[&str]) -> Command {
    let mut command = Command::new(FROM_PYPI.join("python"));
    command.arg(Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/e2e/calls/dashboard.py"));
    command.arg(format!("http://{}/", cluster.at(port::ADMIN))).args(what);
    command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::inherit()).kill_on_drop(true);
    command
}

/// Whether a browser and its driver are installed.
async fn has_browser() -> bool {
    let python = FROM_PYPI.join("python").to_string_lossy().into_owned();
    let imports = run(&python, &["-c", "import selenium, axe_playwright_python"]).await;
    let has_all = installed(["chromium", "chromedriver"], "apt-get install chromium-driver").is_some()
        && imports.is_some_and(|ended| ended.status.success());
    if !has_all {
        skip("no Chromium, or no selenium and axe-playwright-python from PyPI");
    }
    has_all
}

#[tokio::test(flavor = "multi_thread")]
async fn a_thousand_services_stay_readable() {
    if !has_browser().await {
        return;
    }
    let [east] = start(["us-east"]).await;
    // One application serves them all.
    let app = Workload::run(&east, "reviews", 20, Mesh::None, Offer::Exported).await;
    let IpAddr::V4(address) = app.at(HTTP).ip() else { unreachable!("loopback here is IPv4") };
    let names: Vec<String> = (0..1_000).map(|number| format!("service-{number}")).collect();
    for (part, names) in names.chunks(500).enumerate() {
        let services = names.iter().map(|name| manifests(name, &[address], Mesh::None, Offer::Exported));
        east.write(&format!("part-{part}.yaml"), &services.collect::<Vec<_>>().join("---\n"));
    }
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "service-999", "us-east").await;
    let calling = async {
        loop {
            for name in &names {
                client.send_many(name, 0..1).await;
            }
        }
    };
    let looking_at_all = async {
        wait_until(SOON, "all to be seen", async || {
            east.ask(["top"]).await["calls"].as_array().is_some_and(|calls| calls.len() >= 900)
        })
        .await;
        let output = looking(&east, &["large"]).output().await.expect("python runs");
        let seen: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        // The caller, 38 services, and one box for the others.
        assert_eq!(seen["boxes"], 40, "{seen}");
        assert!(seen["services"].as_str().is_some_and(|text| text.contains("1001 services next 100")), "{seen}");
    };
    tokio::select! {
        () = looking_at_all => {}
        () = calling => unreachable!("it goes on"),
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn the_dashboard_shows_failures_at_once() {
    if !has_browser().await {
        return;
    }
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    east.write("hostile.yaml", HOSTILE);
    wait_until(SOON, "the problem", async || east.ask(["problems"]).await.to_string().contains("onerror")).await;
    let url = format!("http://{}:{HTTP}/", host("reviews"));
    let calling = async {
        loop {
            let _ = http::get_via_proxy(client.outbound(), &url).await;
            tokio::time::sleep(std::time::Duration::from_millis(50)).await;
        }
    };
    let looking_at_all = async {
        let output = looking(&east, &["pages"]).output().await.expect("python runs");
        let seen: Value = serde_json::from_slice(&output.stdout).expect("JSON");
        assert_eq!(seen["wrong"], Value::Array(Vec::new()), "{:#}", seen["wrong"]);
        assert!(seen["problems"].as_str().is_some_and(|text| text.contains("<img src=x onerror=alert(1)>")), "{seen}");
        assert!(seen["graph"].as_str().is_some_and(|text| text.contains("shop/reviews")), "{seen}");

        let mut running = looking(&east, &["sentence", "us-west does not answer"]).spawn().expect("python runs");
        let mut lines = BufReader::new(running.stdout.take().expect("piped")).lines();
        assert_eq!(lines.next_line().await.expect("a line").as_deref(), Some("looking"));
        west.crash().await;
        running.stdin.take().expect("piped").write_all(b"\n").await.expect("it reads");
        let reported = lines.next_line().await.expect("a line").expect("an answer");
        assert!(reported.contains("seconds"), "{reported}");
        // The script closes its browser.
        running.wait().await.expect("it ran");
    };
    tokio::select! {
        () = looking_at_all => {}
        () = calling => unreachable!("it goes on"),
    }
}
