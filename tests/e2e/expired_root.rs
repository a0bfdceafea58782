//! A company's own root nears its end, and passes it: the drill of docs/how-to/expired-root.md. With libfaketime.

use std::fs;

use isthmus_tests::harness::wait_until;
use serde_json::Value;

use crate::clock::{environment, faketime_library, set_clock};
use crate::edge::run;
use crate::federation::{Cluster, federate, is_ok, metric, port, settled, text};
use crate::recovery::wait_for_problem_text;
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, application, call};

const RECOVER: &str = "registry recover --config gateway.yaml";
const DISCARD: &str = "registry discard --config gateway.yaml";

/// Runs a command on the cluster's files and by its clock. Returns its JSON, or its error message.
async fn command(cluster: &Cluster, line: &str) -> Result<Value, String> {
    let name = format!("command-{}", rand::random::<u32>());
    let mut process = cluster.spawn(&name, ["-o", "json"].into_iter().chain(line.split(' ')));
    let has_succeeded = process.wait().await.success();
    if has_succeeded { Ok(serde_json::from_str(&process.stdout()).unwrap_or_default()) } else { Err(process.stderr()) }
}

async fn assert_refused(cluster: &Cluster, line: &str, reason: &str) {
    let refusal = command(cluster, line).await.expect_err(line);
    assert!(refusal.contains(reason), "{line}: {refusal}");
}

/// Writes `NAME.crt`, an authority for `days`, for the key `ca.key`.
async fn certify_authority(cluster: &Cluster, name: &str, days: &str) {
    let key = cluster.path("ca.key").display().to_string();
    let certificate = cluster.path(&format!("{name}.crt")).display().to_string();
    let request = ["req", "-x509", "-new", "-key", &key, "-days", days, "-subj", "/CN=Acme", "-out", &certificate];
    let extensions = ["-addext", "keyUsage=critical,keyCertSign"];
    let output = run("openssl", &[&request[..], &extensions].concat()).await.expect("it is installed");
    assert!(output.status.success(), "{}", String::from_utf8_lossy(&output.stderr));
}

/// Starts a federation under a root of 181 days. The first cluster's `offset` file sets all clocks.
async fn federation<const N: usize>(names: [&'static str; N]) -> [Cluster; N] {
    // The gateways sleep through months, which must not count as an absence.
    let mut clusters = names.map(|name| Cluster::new(name, "join: {return_within: 365d}"));
    let offset = clusters[0].path("offset");
    fs::write(&offset, "+0").expect("written");
    for cluster in &mut clusters {
        cluster.environment = environment(&faketime_library(), &offset);
    }
    let key = isthmus_identity::PrivateKey::generate().expect("a key");
    key.save(&clusters[0].path("ca.key")).expect("written");
    certify_authority(&clusters[0], "ca", "181").await;
    command(&clusters[0], "init --config gateway.yaml --root-cert ca.crt --root-key ca.key").await.expect("founded");
    federate(&mut clusters).await;
    clusters
}

/// Moves the clocks to the day on which the certificates are renewed, and waits until each gateway has done so.
async fn renew_on(day: u32, clusters: &[&Cluster]) {
    let end = async |cluster: &Cluster| cluster.status().await["issuance"]["own_certificates_end"].as_u64();
    let before = futures_util::future::join_all(clusters.iter().map(|cluster| end(cluster))).await;
    set_clock(clusters[0], &format!("+{day}d")).await;
    for (cluster, before) in clusters.iter().zip(before) {
        wait_until("a renewal", async || end(cluster).await > before && is_ok(cluster.at(port::READINESS)).await).await;
    }
}

async fn expiring_roots(cluster: &Cluster) -> Option<f64> {
    metric(cluster.at(port::METRICS), "isthmus_certificates_expiring", "root").await
}

async fn problems(cluster: &Cluster) -> String {
    cluster.ask(["problem", "list"]).await.to_string()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime, openssl, a full run"]
async fn end_of_the_root_is_announced_until_it_is_rotated() {
    let [mut east] = federation(["us-east"]).await;
    assert_eq!(expiring_roots(&east).await, Some(0.0));
    renew_on(62, &[&east]).await;
    wait_for_problem_text(&east, "Run `isthmus ca rotate`").await;
    assert_eq!(expiring_roots(&east).await, Some(1.0));
    east.process().wait_for_output("Run `isthmus ca rotate`").await;

    // These certificates end with the root. Renewing them would use up the limit, and the rotation would be refused.
    renew_on(124, &[&east]).await;
    for hours in [4_000, 4_250, 4_320, 4_337, 4_342] {
        set_clock(&east, &format!("+{hours}h")).await;
    }
    assert_eq!(east.process().stderr().matches("this gateway has new certificates").count(), 2);
    east.ask(["ca", "rotate"]).await;
    assert_eq!(expiring_roots(&east).await, Some(0.0));
    assert!(!problems(&east).await.contains("certificate"));
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime, openssl, a full run"]
async fn standby_stays_closed_after_the_root_has_expired() {
    let [east, west] = federation(["us-east", "us-west"]).await;
    let mut instances = Vec::new();
    for (cluster, priority) in [(&east, 1), (&west, 2)] {
        instances.push(application(cluster, "reviews", cluster.host(10)).await);
        let rest = format!("instances: [{}], priority: {priority}", cluster.host(10));
        cluster.write("reviews.yaml", &format!("{{service: shop/reviews, ports: {{http: {HTTP}}}, {rest}}}"));
    }
    answers_from(west.at(port::EGRESS), "reviews", "us-east").await;

    set_clock(&east, "+182d").await;
    wait_for_problem_text(&west, "root certificate has expired").await;
    wait_until("the refusal to name the cause", async || match call(west.at(port::EGRESS), "reviews").await {
        Ok(story) => {
            assert_eq!(story["cluster"], "us-east");
            false
        }
        Err(why) => why.contains("are no longer valid, so it cannot tell whether us-east is down"),
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime, openssl, a full run"]
async fn federation_returns_after_its_root_has_expired_and_a_fenced_cluster_does_not() {
    let [mut east, mut west, mut stolen] = federation(["us-east", "us-west", "eu-central"]).await;
    let mut shop = Cluster::new("shop", "advertise: []");
    shop.environment.clone_from(&east.environment);
    east.admit(&mut shop, &["--cluster", "shop", "--role", "guest"]).await;
    let _reviews = Workload::run(&east, "reviews", 10, Mesh::None, Offer::Exported).await;
    let address = west.vip("reviews").await;
    renew_on(62, &[&east, &west, &stolen, &shop]).await;
    renew_on(124, &[&east, &west, &stolen, &shop]).await;
    let mut client = Client::run(&west, "client", 11).await;
    answers_from(client.outbound(), "reviews", "us-east").await;

    // The stolen cluster does not learn of its fence. Nothing replaces a root that is valid.
    stolen.crash().await;
    east.ask(["cluster", "fence", "eu-central", "--reason", "stolen"]).await;
    let wrong_digest = "0".repeat(64);
    assert_refused(&stolen, &format!("{RECOVER} --root sealed --force"), "the root has not expired").await;
    assert_refused(&stolen, &format!("{DISCARD} --root-digest {wrong_digest}"), "has not expired").await;
    wait_until("the fence to arrive", async || west.revision().await == east.revision().await).await;

    // Every message names the root, and none blames a cluster.
    set_clock(&east, "+182d").await;
    for cluster in [&east, &west, &shop] {
        wait_for_problem_text(cluster, "root certificate has expired").await;
        // The notice of the real fence says how to lift it.
        let listed = problems(cluster).await.replace("cluster fence eu-central --undo", "");
        let blame = ["cluster fence", "cluster leave", "none of its gateways answers", "takeover"];
        assert!(!blame.iter().any(|advice| listed.contains(advice)), "{listed}");
    }
    east.assert_cli_fails(["ca", "rotate"], "root certificate has expired").await;
    wait_until("the sidecar to name the cause", async || client.log().contains("root certificate that this")).await;

    // Any voter can replace the root.
    for cluster in [&mut east, &mut west, &mut shop] {
        cluster.crash().await;
    }
    assert_refused(&west, &format!("{RECOVER} --force"), "add --root sealed").await;
    assert_refused(&shop, &format!("{RECOVER} --root sealed --force"), "not a member that may vote").await;
    certify_authority(&east, "renewed", "3650").await;
    let same_key = format!("{RECOVER} --root-cert renewed.crt --root-key ca.key --force");
    assert_refused(&east, &same_key, "eu-central has had this root's key").await;
    assert_refused(&east, DISCARD, "add --root-digest").await;
    let recovered = command(&west, &format!("{RECOVER} --root sealed --force")).await.expect("recovered");
    let discard = format!("{DISCARD} --root-digest {}", text(&recovered["root"]));
    west.start(None);
    west.ready().await;

    // A gateway accepts only the root that it was given.
    command(&east, &format!("{DISCARD} --root-digest {wrong_digest}")).await.expect("discarded");
    east.start(None);
    wait_for_problem_text(&east, "does not have the digest").await;
    east.crash().await;
    for cluster in [&mut east, &mut shop, &mut stolen] {
        command(cluster, &discard).await.expect("discarded");
        cluster.start(None);
    }
    for cluster in [&east, &shop] {
        cluster.ready().await;
    }
    for cluster in [&west, &shop] {
        answers_from(cluster.at(port::EGRESS), "reviews", "us-east").await;
    }
    assert_eq!(west.vip("reviews").await, address);

    // The digest is no secret, and does not lift the fence.
    wait_for_problem_text(&stolen, "does not take this gateway back").await;
    assert!(call(stolen.at(port::EGRESS), "reviews").await.is_err());
    west.assert_cli_fails(["cluster", "fence", "eu-central", "--undo"], "root").await;
    assert!(west.ask(["cluster", "list"]).await.to_string().contains("stolen"));

    // A sidecar needs a token that pins the new root.
    client.stop().await;
    let client = Client::run(&west, "client", 11).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    east.restart().await;
    answers_from(client.outbound(), "reviews", "us-east").await;
    east.ask(["ca", "rotate"]).await;
    answers_from(client.outbound(), "reviews", "us-east").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime, openssl, a full run"]
async fn expired_root_is_replaced_by_a_new_certificate_for_the_same_key() {
    let [mut east, mut west] = federation(["us-east", "us-west"]).await;
    east.crash().await;
    west.crash().await;
    set_clock(&east, "+182d").await;
    certify_authority(&east, "renewed", "3650").await;
    let recovered = command(&east, &format!("{RECOVER} --root-cert renewed.crt --root-key ca.key --force")).await;
    let digest = text(&recovered.expect("recovered")["root"]);
    east.start(None);
    east.ready().await;
    command(&west, &format!("{DISCARD} --root-digest {digest}")).await.expect("discarded");
    west.start(None);
    for cluster in [&east, &west] {
        settled(cluster, 2).await;
        assert_eq!(expiring_roots(cluster).await, Some(0.0));
    }
}
