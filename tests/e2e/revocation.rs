//! Trust ends when it is taken away, also for connections that are open.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use isthmus_tests::harness::wait_until;
use serde_json::json;
use tokio::time::timeout;

use crate::clock::{environment, faketime_library, set_clock};
use crate::databases::EchoConnection;
use crate::federation::{Cluster, federate, metric, port, start, text};
use crate::recovery::wait_for_problem_text;
use crate::untrusted::export_to;
use crate::workload::{Client, Mesh, Offer, SIDECAR_STATUS, Workload, answers_from, call, call_vip, service_export};

async fn wait_until_ended(connection: &mut EchoConnection, what: &str) {
    wait_until(&format!("{what} to end"), async || !connection.is_alive().await).await;
}

/// Requires that `service` answers by its global name: through each of `proxies`, and at its address from DNS.
async fn assert_reachable_within(cluster: &Cluster, service: &str, proxies: [SocketAddr; 2]) {
    for _ in 0..20 {
        for proxy in proxies {
            call(proxy, service).await.expect("an answer");
        }
        call_vip(cluster.vip(service).await, service).await.expect("an answer");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs faketime"]
async fn a_fence_ends_connections_that_are_older_than_their_certificates() {
    let mut clusters = [Cluster::new("us-east", "found: true"), Cluster::new("us-west", "")];
    let offset = clusters[0].path("offset");
    fs::write(&offset, "+0").expect("written");
    for cluster in &mut clusters {
        cluster.environment = environment(&faketime_library(), &offset);
    }
    federate(&mut clusters).await;
    let [mut east, mut west] = clusters;
    let (_reviews, _details, _ratings, near, far) = tokio::join!(
        Workload::exported(&east, "reviews", 10),
        Workload::run(&east, "details", 11, Mesh::None, Offer::Exported),
        Workload::exported(&west, "ratings", 10),
        Client::run(&east, "client", 12),
        Client::run(&west, "client", 12),
    );
    let mut crossing = Vec::new();
    for (client, service) in [(&far, "reviews"), (&far, "details"), (&near, "ratings")] {
        crossing.push((service, EchoConnection::begin(client.outbound(), service).await));
    }
    let mut within = [
        EchoConnection::begin(near.outbound(), "reviews").await,
        EchoConnection::begin(far.outbound(), "ratings").await,
    ];

    // After the second renewal, the registry no longer has the intermediates that signed for these connections.
    for (renewals, offset) in [(1, "+70d"), (2, "+140d")] {
        set_clock(&east, offset).await;
        for cluster in [&mut east, &mut west] {
            let gateway = &*cluster.process();
            let is_renewed = async || gateway.stderr().matches("this gateway has new certificates").count() >= renewals;
            wait_until("a renewal", is_renewed).await;
        }
        answers_from(far.outbound(), "reviews", "us-east").await;
        answers_from(near.outbound(), "ratings", "us-west").await;
    }
    for (service, connection) in &mut crossing {
        assert!(connection.is_alive().await, "expiry has ended the connection to {service}");
    }

    east.ask(["cluster", "fence", "us-west", "--reason", "stolen"]).await;
    for (service, connection) in &mut crossing {
        wait_until_ended(connection, service).await;
    }
    assert_eq!(metric(east.at(port::METRICS), "isthmus_forbidden_calls_ended_total", "").await, Some(0.0), "at once");
    wait_for_problem_text(&west, "fenced").await;
    for connection in &mut within {
        assert!(connection.is_alive().await);
    }
    assert_reachable_within(&west, "ratings", [far.outbound(), west.at(port::EGRESS)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_cluster_that_is_made_untrusted_still_calls_its_own_services() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (_ratings, client) = tokio::join!(Workload::exported(&west, "ratings", 10), Client::run(&west, "client", 12));
    answers_from(east.at(port::EGRESS), "ratings", "us-west").await;
    answers_from(client.outbound(), "ratings", "us-west").await;

    east.ask(["cluster", "set-role", "us-west", "untrusted"]).await;
    wait_for_problem_text(&west, "only if an export rule names").await;
    wait_until("the export to go", async || call(east.at(port::EGRESS), "ratings").await.is_err()).await;
    assert_reachable_within(&west, "ratings", [client.outbound(), west.at(port::EGRESS)]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_standby_that_loses_its_rights_does_not_take_its_own_calls() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let mut instances = Vec::new();
    for (service, host, callers) in [("db", 10, "*"), ("ledger", 11, "us-west")] {
        for (cluster, priority) in [(&east, 1), (&west, 2)] {
            let annotations = json!({
                "isthmus.dev/priority": priority.to_string(),
                "isthmus.dev/standby-after": "60s",
                "isthmus.dev/export-to": callers,
            });
            let export = service_export(service).replace("shop", &format!("shop, annotations: {annotations}"));
            cluster.write(&format!("{service}-export.yaml"), &export);
            instances.push(Workload::run(cluster, service, host, Mesh::None, Offer::Private).await);
        }
        answers_from(west.at(port::EGRESS), service, "us-east").await;
    }
    east.sees("db", "us-west", 1).await;

    // An untrusted cluster may call only the export that names it.
    east.ask(["cluster", "set-role", "us-west", "untrusted"]).await;
    let has_no_name = async || call(west.at(port::EGRESS), "db").await.is_err_and(|error| error.starts_with("404"));
    wait_until("the name to go", has_no_name).await;
    for _ in 0..20 {
        assert_eq!(call(west.at(port::EGRESS), "ledger").await.expect("an answer")["cluster"], "us-east");
    }

    // A fenced one waits for its delay, as in a partition.
    east.ask(["cluster", "fence", "us-west", "--reason", "stolen"]).await;
    wait_for_problem_text(&west, "fenced").await;
    let answered = timeout(Duration::from_secs(2), call(west.at(port::EGRESS), "ledger")).await;
    assert!(!matches!(&answered, Ok(Ok(story)) if story["cluster"] == "us-west"), "{answered:?}");
}

/// Writes a policy for the instances of `service`.
fn write_policy(cluster: &Cluster, service: &str, spec: &str) {
    let head = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy";
    let target = format!("targetRefs: [{{kind: Service, group: '', name: {service}}}]");
    let manifest = format!("{head}\nmetadata: {{name: {service}, namespace: shop}}\nspec: {{{target}, {spec}}}\n");
    cluster.write(&format!("{service}-policy.yaml"), &manifest);
}

async fn wait_until_refused(client: &Client, service: &str) {
    let is_refused = async || call(client.outbound(), service).await.is_err_and(|error| error.starts_with("403"));
    wait_until(&format!("{service} to refuse new calls"), is_refused).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn rules_end_open_connections_unless_they_are_broken_or_the_gateway_is_missing() {
    let [east, west, mut north] = start(["us-east", "us-west", "us-north"]).await;
    let mut laptop = Cluster::new("laptop", "");
    east.admit(&mut laptop, &["--cluster", "laptop", "--role", "guest"]).await;
    let (reviews, _details, _broken, _detached, client, guest, neighbour) = tokio::join!(
        Workload::exported(&east, "reviews", 10),
        Workload::run(&east, "details", 11, Mesh::None, Offer::Private),
        Workload::exported(&east, "broken", 12),
        Workload::exported(&north, "detached", 10),
        Client::run(&west, "client", 13),
        Client::run(&laptop, "guest", 13),
        Client::run(&north, "neighbour", 13),
    );
    let token = west.token("--workload", "shop/former", "1h").await;
    let former = Client::by_token(&west, &text(&token["token"]), "former", 14);
    export_to(&east, "details", "us-*");
    let mut staying = [
        ("an allowed caller", EchoConnection::begin(client.outbound(), "reviews").await),
        ("a broken policy", EchoConnection::begin(client.outbound(), "broken").await),
        ("a missing gateway", EchoConnection::begin(neighbour.outbound(), "detached").await),
    ];
    let mut ending = [
        ("a DENY", EchoConnection::begin(former.outbound(), "reviews").await),
        ("export-to", EchoConnection::begin(client.outbound(), "details").await),
        ("the role", EchoConnection::begin(guest.outbound(), "reviews").await),
    ];

    // These rules come first, so that their time is up when the others have ended connections.
    write_policy(&east, "broken", "action: ALOW");
    write_policy(&north, "detached", "action: DENY, rules: [{}]");
    wait_until_refused(&client, "broken").await;
    wait_until_refused(&neighbour, "detached").await;
    north.crash().await;

    let advice = west.cli_output(&format!("token delete {}", text(&token["id"]))).await;
    let principal = "us-west.acme.mesh/ns/shop/sa/former";
    assert!(advice.contains(&format!("`action: DENY` for the principal {principal},")), "{advice}");
    write_policy(
        &east,
        "reviews",
        &format!("action: DENY, rules: [{{from: [{{source: {{principals: [{principal}]}}}}]}}]"),
    );
    export_to(&east, "details", "us-north");
    east.ask(["cluster", "set-role", "laptop", "untrusted"]).await;
    for (what, connection) in &mut ending {
        wait_until_ended(connection, what).await;
    }
    for (what, connection) in &mut staying {
        assert!(connection.is_alive().await, "{what} has lost its connection");
    }
    assert_eq!(metric(reviews.at(SIDECAR_STATUS), "isthmus_forbidden_calls_ended_total", "").await, Some(2.0));
}
