//! Temporary inspection: `isthmus tap`, `isthmus access-log enable`, `isthmus diagnose`.

use std::os::unix::fs::PermissionsExt;

use isthmus_tests::harness::{http, wait_until};
use serde_json::Value;

use crate::federation::{host, port, start_with};
use crate::workload::{Client, HTTP, Workload, answers_from};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn tap_and_log_commands_show_requests_for_a_limited_time() {
    let [east] = start_with(["us-east"], "access_log: {tap_headers: [x-request-id]}\n").await;
    let reviews = Workload::exported(&east, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    let get = async |path: &str| {
        let url = format!("http://{}:{HTTP}{path}", host("reviews"));
        let with_header = format!("{}\r\nx-request-id: 7", host("reviews"));
        http::request(client.outbound(), "GET", &url, &with_header, "").await.expect("an answer");
    };

    let tap = ["tap", "shop/reviews", "--from", "shop/productpage", "--path", "/seen", "--header", "x-request-id"];
    let watching = east.cli(tap.into_iter().chain(["--for", "15s"]));
    let calling = async {
        loop {
            get("/seen?secret").await;
            get("/other").await;
            tokio::time::sleep(std::time::Duration::from_millis(100)).await;
        }
    };
    let output = tokio::select! {
        output = watching => output,
        () = calling => unreachable!("it goes on"),
    };
    let shown = String::from_utf8_lossy(&output.stdout);
    let stderr = String::from_utf8_lossy(&output.stderr);
    let lines: Vec<Value> = shown.lines().map(|line| serde_json::from_str(line).expect("JSON")).collect();
    assert!(!lines.is_empty() && lines.iter().all(|line| line["path"] == "/seen"), "{shown}{stderr}");
    assert!(lines[0]["source_workload"] == "productpage" && lines[0]["header.x-request-id"] == "7", "{}", lines[0]);
    assert!(stderr.contains("1 of 1 sidecars answered") && !stderr.contains("no instance"), "{stderr}");
    let unwatched = east.cli(["tap", "shop/ratings", "--for", "1s"]).await;
    assert!(String::from_utf8_lossy(&unwatched.stderr).contains("no instance of shop/ratings"), "{unwatched:?}");
    let refused = east.cli(["tap", "shop/reviews", "--header", "authorization"]).await;
    assert!(String::from_utf8_lossy(&refused.stderr).contains("tap_headers"));
    let by_port = format!("http://{}", east.at(port::ADMIN));
    let refused = east.cli(["--admin", &by_port, "tap", "shop/reviews"]).await;
    let stderr = String::from_utf8_lossy(&refused.stderr);
    assert!(!refused.status.success() && stderr.contains("admin.sock"), "{stderr}");

    assert_eq!(east.ask(["access-log", "enable", "shop/reviews", "--all", "--for", "1m"]).await["sidecars"], 1);
    let sidecar = reviews.sidecar.as_ref().expect("it has one");
    wait_until("a line about a good request", async || {
        get("/logged").await;
        sidecar.stdout().contains("/logged")
    })
    .await;

    let file = east.path("diagnosis.json");
    let path = file.to_str().expect("a path is text here");
    assert!(east.cli(["diagnose", "--out", path]).await.status.success());
    let text = std::fs::read_to_string(&file).expect("written");
    let diagnosis: Value = serde_json::from_str(&text).expect("JSON");
    assert!(diagnosis["metrics"].as_str().is_some_and(|metrics| metrics.contains("isthmus_registry_term")));
    assert_eq!(diagnosis["proxies"]["proxies"].as_array().map(Vec::len), Some(2));
    let is_secret = |text: &str| text.contains("PRIVATE KEY") || text.contains("isthmus1.");
    assert!(!is_secret(&text) && std::fs::metadata(&file).expect("there").permissions().mode() & 0o077 == 0);
    assert!(!east.cli(["diagnose", "--out", path]).await.status.success(), "no file is overwritten");
}
