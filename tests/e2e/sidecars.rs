//! Sidecars on machines without Kubernetes: the token is needed once, then the stored identity is enough.

use isthmus_tests::harness::{wait_for, wait_for_ok, wait_until};
use serde_json::{Value, json};

use crate::backup::{backup, keygen, lose_registry, restore};
use crate::federation::{Cluster, text};
use crate::workload::{Client, Mesh, Offer, Workload, call, manifests};

/// Makes a sidecar the instance of a service.
async fn instance(cluster: &Cluster, sidecar: &Client, number: u8) -> Workload {
    let workload = Workload::run(cluster, "reviews", number, Mesh::None, Offer::Exported).await;
    cluster.write("reviews.yaml", &manifests("reviews", &[cluster.host(number)], Mesh::Sidecar, Offer::Exported));
    wait_until("the sidecar to be ready", async || sidecar.is_ready().await).await;
    cluster.sees("reviews", "us-east", 1).await;
    workload
}

async fn state_of(cluster: &Cluster, id: &Value) -> Value {
    let tokens = cluster.ask(["token", "list"]).await;
    tokens["tokens"].as_array().expect("a list").iter().find(|token| token["id"] == *id).cloned().expect("on record")
}

/// Starts the sidecar of `reviews` with a short-lived token. Retries with a new token if it expires before the sidecar
/// uses it.
async fn with_short_token(cluster: &Cluster) -> (Value, Client) {
    wait_for("a sidecar to use its token in time", async || {
        let token = cluster.token("--workload", "shop/reviews", "5s").await;
        let mut sidecar = Client::by_token(cluster, &text(&token["token"]), "reviews", 9);
        let is_decided =
            async || sidecar.is_ready().await || state_of(cluster, &token["id"]).await["state"] == "expired";
        wait_until("the token to be used or to expire", is_decided).await;
        if sidecar.is_ready().await {
            return Some((token, sidecar));
        }
        sidecar.stop().await;
        None
    })
    .await
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn enrolled_sidecar_restarts_with_an_expired_token_but_not_a_revoked_one() {
    let mut east = Cluster::new("us-east", "found: true");
    east.start(None);
    east.ready().await;
    let (token, mut reviews) = with_short_token(&east).await;
    let _app = instance(&east, &reviews, 9).await;
    let client = Client::run(&east, "client", 10).await;
    call(client.outbound(), "reviews").await.expect("answered");

    let found = east.ask(["sidecar", "list", "shop/reviews"]).await;
    let found = found["proxies"].as_array().expect("a list").iter().find(|proxy| proxy["workload"] == "shop/reviews");
    let found = found.expect("it is attached");
    assert_eq!((&found["address"], &found["behind_for_ms"]), (&json!(east.host(9)), &Value::Null), "{found}");
    assert!(found["certificate_ends"].as_u64().is_some(), "{found}");

    // A restart after the token has expired.
    wait_until("the token to expire", async || state_of(&east, &token["id"]).await["state"] == "expired").await;
    reviews.restart(&east).await;
    wait_until("it to be back", async || call(client.outbound(), "reviews").await.is_ok()).await;

    // The root is replaced while the sidecar is off.
    let open = east.token("--workload", "shop/ratings", "1h").await["id"].clone();
    assert_eq!(state_of(&east, &open).await["outdated"], false);
    reviews.stop().await;
    east.sees("reviews", "us-east", 0).await;
    let mut rotate = east.spawn("rotate", ["--admin", "unix:data/admin.sock", "ca", "rotate"]);
    assert!(rotate.wait().await.success(), "{}", rotate.stderr());
    assert_eq!(state_of(&east, &open).await["outdated"], true);
    reviews.start(&east);
    wait_until("it to be back under the new root", async || call(client.outbound(), "reviews").await.is_ok()).await;

    // After a revocation it is refused, and the reason is reported.
    east.ask(["token", "delete", &text(&token["id"])]).await;
    reviews.restart(&east).await;
    let of_it = |problem: &Value| {
        let about = format!("sidecar of {}", east.host(9));
        problem["about"] == *about && text(&problem["reason"]).contains("revoked")
    };
    wait_until("its problem to be told", async || {
        let problems = east.admin("/v1/problems").await.unwrap_or_default()["problems"].take();
        problems.as_array().is_some_and(|problems| problems.iter().any(of_it))
    })
    .await;
    east.sees("reviews", "us-east", 0).await;
    assert!(!reviews.is_ready().await);
    let endpoints = east.ask(["service", "show", "shop/reviews"]).await;
    let why = text(&endpoints["levels"][0]["destinations"][0]["problem"]);
    assert!(why.contains("was revoked"), "{endpoints}");
    // The problem can come from the sidecar's previous process, before the new one listens.
    wait_for_ok("the sidecar to give the reason", async || {
        let error = call(reviews.outbound(), "reviews").await.expect_err("it has no identity");
        (error.contains("own sidecar has no") && error.contains("was revoked")).then_some(()).ok_or(error)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_sidecar_with_an_expired_token_returns_after_the_registry_was_restored() {
    let mut east = Cluster::new("us-east", "found: true");
    east.start(None);
    east.ready().await;
    let (key, recipient) = keygen(&east, "backup.key").await;
    let file = backup(&east, &recipient).await;
    // Created after the backup, so that the restored registry does not know it.
    let (token, mut reviews) = with_short_token(&east).await;
    let _app = instance(&east, &reviews, 9).await;
    wait_until("the token to expire", async || state_of(&east, &token["id"]).await["state"] == "expired").await;

    reviews.stop().await;
    east.crash().await;
    lose_registry(&east);
    let restored = restore(&east, &file, &key).await;
    assert!(restored.status.success(), "{}", String::from_utf8_lossy(&restored.stderr));
    east.start(None);
    east.ready().await;
    reviews.start(&east);
    wait_until("the sidecar to be ready again", async || reviews.is_ready().await).await;
    east.sees("reviews", "us-east", 1).await;
}
