//! Hostile manifests: each is reported, the last valid state stays, and the gateway keeps running with bounded memory.

use std::fs;
use std::os::unix::fs::symlink;

use isthmus_tests::harness::{http, wait_until};
use serde_json::Value;

use crate::catalog::problem;
use crate::federation::{metric, port, resident, start, text};
use crate::workload::{Client, Mesh, Offer, manifests, service_export};

/// The most that the gateway may grow during the test: some megabytes of text, plus their parsed form.
const GROWTH_MAX: u64 = 64 << 20;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn hostile_manifests_are_reported_and_cause_no_outage() {
    let [mut east] = start(["us-east"]).await;
    let good = manifests("reviews", &[east.host(20)], Mesh::None, Offer::Exported);
    east.write("reviews.yaml", &good);
    let vip = east.vip("reviews").await;
    let before = resident(east.process().pid().expect("it runs"));
    let outside = tempfile::tempdir().expect("a directory");
    fs::write(outside.path().join("secret.yaml"), service_export("secret")).expect("written");
    symlink(outside.path().join("secret.yaml"), east.path("manifests/escape.yaml")).expect("linked");

    let bomb = {
        let levels = (1..12).map(|n| format!("a{n}: &a{n} [{}]\n", vec![format!("*a{}", n - 1); 10].join(", ")));
        format!("a0: &a0 [x, x, x, x, x, x, x, x, x, x]\n{}kind: Service\n", levels.collect::<String>())
    };
    let twice = "apiVersion: v1\nkind: Service\nkind: Secret\nmetadata: {name: twice, namespace: shop}\n";
    let until = |word| &good[..good.find(word).expect("there")];
    let half = until("Slice");
    let nested = format!("apiVersion: v1\nkind: Service\nspec: {}{}\n", "[".repeat(100_000), "]".repeat(100_000));
    for (file, manifest) in [
        ("large.yaml", "# padding\n".repeat(1 << 20)),
        ("bomb.yaml", bomb),
        ("twice.yaml", twice.to_owned()),
        ("nested.yaml", nested),
        ("unknown.yaml", "apiVersion: networking.istio.io/v1\nkind: Mystery\nmetadata: {name: x}\n".to_owned()),
        ("half.yaml", half.replace("reviews", "half")),
        ("binary.yaml", "\u{0}\u{1}\u{2}".to_owned()),
    ] {
        east.write(file, &manifest);
        let problem = problem(&east, file).await;
        println!("{problem}");
        assert!(text(&problem["reason"]).len() > 10, "{problem}");
        // A problem with a whole file has no line number.
        let whole = ["large.yaml", "escape.yaml"].contains(&file);
        assert!(whole || problem["line"].is_u64(), "{problem}");
    }
    let escape: Value = problem(&east, "escape.yaml").await;
    assert!(text(&escape["reason"]).contains("out of the manifest directory"), "{escape}");

    // A truncated file replaces a valid one: wherever it was cut, the last valid state stays.
    for cut in [half, until("service-name"), until("ServiceExport")] {
        // Otherwise the problem of the previous cut would end the wait for this one.
        east.write("reviews.yaml", &good);
        let is_mended = async || !east.ask(["problem", "list"]).await.to_string().contains("reviews.yaml");
        wait_until("the file to have no problem", is_mended).await;

        fs::write(east.path("manifests/reviews.yaml"), cut).expect("written");
        problem(&east, "reviews.yaml").await;
        assert_eq!(east.vip("reviews").await, vip);
    }
    assert!(!east.ask(["service", "list"]).await.to_string().contains("secret"));
    let counted = metric(east.at(port::METRICS), "isthmus_manifest_problems", "").await;
    assert!(counted >= Some(9.0), "{counted:?}");

    // The gateway runs with bounded memory, and removing the files clears the problems.
    assert!(resident(east.process().pid().expect("it runs")) < before + GROWTH_MAX);
    for file in ["large", "bomb", "twice", "nested", "unknown", "half", "binary", "escape"] {
        east.remove(&format!("{file}.yaml"));
    }
    east.write("reviews.yaml", &good);
    wait_until("every problem to be gone", async || east.status().await["problems"] == 0).await;
    assert_eq!(east.vip("reviews").await, vip);
}

#[tokio::test(flavor = "multi_thread")]
async fn service_without_instances_is_reported_once_it_is_called() {
    let [east] = start(["us-east"]).await;
    let client = Client::run(&east, "client", 30).await;
    for name in ["one", "other"] {
        let metadata = format!("{{name: {name}, namespace: shop}}");
        let spec = "{ports: [{name: http, port: 80}]}";
        let service = format!("apiVersion: v1\nkind: Service\nmetadata: {metadata}\nspec: {spec}\n");
        east.write(&format!("{name}.yaml"), &service);
    }
    for (name, way, count) in [("one", client.outbound(), 1), ("other", east.at(port::EGRESS), 2)] {
        let url = format!("http://{name}.shop.svc.cluster.local/");
        wait_until("the service to be known", async || {
            http::get_via_proxy(way, &url).await.is_ok_and(|response| response.status == 503)
        })
        .await;
        let problems = east.ask(["problem", "list"]).await;
        let problems = problems["problems"].as_array().expect("a list");
        let is_told =
            |problem: &Value| problem["about"] == format!("service shop/{name}") && problem["severity"] == "warning";
        assert!(problems.len() == count && problems.iter().any(is_told), "{problems:?}");
    }
    for name in ["one", "other"] {
        east.write(&format!("{name}.yaml"), &manifests(name, &[east.host(20)], Mesh::None, Offer::Private));
    }
    wait_until("the problems to be gone", async || east.status().await["problems"] == 0).await;
}
