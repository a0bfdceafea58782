//! Calls reach the right site after a cluster has died with the registry's only vote.

use isthmus_tests::harness::wait_until;

use crate::federation::{Cluster, port, start};
use crate::workload::{Client, HTTP, answers_from, application, call, sidecar};

fn export(cluster: &Cluster, service: &str, fields: &str) {
    let manifest = format!("{{service: shop/{service}, ports: {{http: {HTTP}}}, {fields}}}");
    cluster.write(&format!("{service}.yaml"), &manifest);
}

#[tokio::test(flavor = "multi_thread")]
async fn a_standby_that_never_had_an_instance_takes_over_without_a_quorum() {
    let [mut active] = start(["us-east"]).await;
    let [mut standby, mut caller] = ["us-west", "eu-central"].map(|name| Cluster::new(name, ""));
    tokio::join!(
        active.admit(&mut standby, &["--cluster", "us-west", "--role", "guest"]),
        active.admit(&mut caller, &["--cluster", "eu-central", "--role", "guest"]),
    );
    let address = standby.host(20);
    let (client, _primary, _replica, _sidecar) = tokio::join!(
        Client::run(&caller, "productpage", 30),
        application(&active, "db", active.host(20)),
        application(&standby, "db", address),
        sidecar(&standby, "meshed", address, ""),
    );
    let services = [("plain", false), ("meshed", true)];
    for (service, _) in services {
        export(&active, service, &format!("priority: 1, instances: [{}]", active.host(20)));
        export(&standby, service, "priority: 2, instances: []");
    }
    for (service, _) in services {
        caller.sees(service, "us-west", 0).await;
        answers_from(client.outbound(), service, "us-east").await;
    }

    active.crash().await;
    export(&standby, "late", &format!("instances: [{address}]"));
    for (service, has_sidecar) in services {
        export(&standby, service, &format!("priority: 2, instances: [{address}], sidecar: {has_sidecar}"));
    }

    for (service, _) in services {
        tokio::join!(
            answers_from(client.outbound(), service, "us-west"),
            answers_from(caller.at(port::EGRESS), service, "us-west"),
        );
    }
    call(caller.at(port::EGRESS), "late").await.expect_err("a new export needs the registry");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_gateway_that_missed_registry_changes_leaves_sidecars_to_its_sibling() {
    let [mut voter] = start(["us-east"]).await;
    let [mut other, mut outdated] = ["us-west", "eu-central"].map(|name| Cluster::new(name, ""));
    voter.admit(&mut other, &["--cluster", "us-west", "--role", "guest"]).await;
    voter.admit(&mut outdated, &["--cluster", "eu-central", "--role", "guest"]).await;
    let mut sibling = Cluster::replica(&outdated, "gw-2");
    voter.admit(&mut sibling, &["--cluster", "eu-central"]).await;
    sibling.wait_for_own_address().await;
    wait_until("the sibling to be known", async || outdated.revision().await == voter.revision().await).await;
    let (client, _instance) =
        tokio::join!(Client::run(&outdated, "productpage", 30), application(&other, "db", other.host(20)));
    let attachments = |to: &Cluster| {
        let line = format!(": attached to gateway gateway={}", to.at(port::CONTROL));
        client.log().matches(&line).count()
    };

    // One gateway misses an export, and returns when there is no quorum.
    outdated.crash().await;
    export(&other, "db", &format!("instances: [{}]", other.host(20)));
    answers_from(client.outbound(), "db", "us-west").await;
    voter.crash().await;
    outdated.start(None);
    outdated.ready().await;

    // The sidecar comes to it while the sibling is down, and returns afterwards.
    let before = attachments(&outdated);
    sibling.crash().await;
    wait_until("the sidecar to move", async || attachments(&outdated) > before).await;
    let before = attachments(&sibling);
    sibling.start(None);
    wait_until("the sidecar to return", async || attachments(&sibling) > before).await;
    answers_from(client.outbound(), "db", "us-west").await;
}
