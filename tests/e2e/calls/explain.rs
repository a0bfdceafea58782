//! `isthmus explain` finds the cause of a failing call.

use futures_util::future::join_all;
use isthmus_tests::harness::{wait_for, wait_for_ok};
use serde_json::Value;
use tokio::net::TcpListener;

use crate::federation::{Cluster, port, start};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, call, manifests};

const DENY: &str = "apiVersion: security.istio.io/v1\nkind: AuthorizationPolicy\nmetadata: {name: closed, namespace: shop}\n\
                    spec: {action: DENY, rules: [{to: [{operation: {methods: [GET]}}]}]}\n";
const ASTRAY: &str = "apiVersion: gateway.networking.k8s.io/v1\nkind: HTTPRoute\nmetadata: {name: astray, namespace: shop}\n\
                      spec: {parentRefs: [{group: \"\", kind: Service, name: reviews}], rules: [{backendRefs: [{name: none, port: 80}]}]}\n";

async fn explain(cluster: &Cluster, from: &str, to: &str) -> Value {
    let output = cluster.cli(["explain", from, to]).await;
    let answer: Value = serde_json::from_slice(&output.stdout).expect("JSON");
    assert_eq!(output.status.success(), answer["works"] == true, "{answer}");
    answer
}

/// Waits until the call fails at this step, and the step's text or the remedy contains each of `phrases`. The first
/// answer with that step can lack them: the gateway reads its state before the dry run, and a change can arrive between
/// the two.
async fn fails_at(cluster: &Cluster, [from, to, step]: [&str; 3], phrases: &[&str]) {
    wait_for_ok(&format!("{from} to {to} to fail at {step} with {phrases:?}"), async || {
        let answer = explain(cluster, from, to).await;
        let steps = answer["steps"].as_array().expect("a list");
        let failed = steps.iter().find(|found| found["state"] == "bad" && found["name"] == step);
        let explanation = failed.map(|failed| format!("{}; {}", failed["text"], answer["remedy"]));
        let is_expected = explanation.is_some_and(|text| phrases.iter().all(|phrase| text.contains(phrase)));
        is_expected.then_some(()).ok_or(answer)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn explain_names_the_failing_step_and_its_remedy() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let mut reviews = Workload::exported(&west, "reviews", 20).await;
    let client = Client::run(&east, "productpage", 30).await;
    answers_from(client.outbound(), "reviews", "us-west").await;
    let from = "shop/productpage";
    let to = format!("shop/reviews:{HTTP}");
    let works = async || (explain(&east, from, &to).await["works"] == true).then_some(());
    wait_for("a whole way", works).await;

    east.write("detached.yaml", &manifests("detached", &[east.host(31)], Mesh::Sidecar, Offer::Private));
    for (expected, way) in [
        ("ServiceExport", [from, "shop/none", "name"]),
        ("it has", [from, "shop/reviews:81", "name"]),
        ("did you mean shop/reviews?", [from, "shop/reveiws", "name"]),
        ("did you mean shop/reviews?", [from, "default/reviews", "name"]),
        ("isthmus sidecar list", ["shop/detached", &to, "catalog"]),
    ] {
        fails_at(&east, way, &[expected]).await;
    }

    west.write("deny.yaml", DENY);
    fails_at(&east, [from, &to, "policy"], &["shop/closed", "us-east.acme.mesh/ns/shop/sa/productpage"]).await;
    west.remove("deny.yaml");
    wait_for("the way to be open again", works).await;

    east.write("route.yaml", ASTRAY);
    fails_at(&east, [from, &to, "route"], &["HTTPRoute shop/astray: the route leads to shop/none"]).await;
    assert!(east.ask(["problem", "list"]).await.to_string().contains("there is no Service shop/none"));
    east.remove("route.yaml");
    wait_for("the route to be gone", works).await;

    west.process().pause().expect("it runs");
    fails_at(&east, [from, &to, "gateway"], &["us-west"]).await;
    west.process().resume().expect("it runs");
    wait_for("the gateway to answer again", works).await;

    reviews.app.kill9().await.expect("it ran");
    fails_at(&east, [from, &to, "instance"], &[]).await;

    client.pause();
    fails_at(&east, [from, &to, "catalog"], &[]).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn explain_fails_at_gateway_step_if_load_balancer_has_no_backends() {
    let [east, mut west] = start(["us-east", "us-west"]).await;
    let _reviews = Workload::exported(&west, "reviews", 20).await;
    east.sees("reviews", "us-west", 1).await;
    west.crash().await;
    let balancer = TcpListener::bind(west.at(port::EAST_WEST)).await.expect("bound");
    // The fake load balancer closes each connection immediately.
    tokio::spawn(async move { while balancer.accept().await.is_ok() {} });
    let answer = explain(&east, "shop/script", "shop/reviews").await;
    let bad = answer["steps"].as_array().expect("a list").iter().find(|step| step["state"] == "bad");
    assert!(bad.is_some_and(|step| step["name"] == "gateway"), "{answer}");
}

/// A misconfiguration: its name, the caller's manifests, the remote service's manifests (`IT` is the placeholder for
/// its name), and the failing step with and without a sidecar. An empty step means that the call succeeds.
type Mistake = (&'static str, String, String, [&'static str; 2]);

/// Returns the test cases, derived from the correct manifests in `service`.
fn mistakes(service: &str) -> Vec<Mistake> {
    let object = |api: &str, kind: &str, spec: &str| {
        format!("---\napiVersion: {api}/v1\nkind: {kind}\nmetadata: {{name: IT, namespace: shop}}\nspec: {{{spec}}}\n")
    };
    let route = |rule: &str| {
        object(
            "gateway.networking.k8s.io",
            "HTTPRoute",
            &format!("parentRefs: [{{group: '', kind: Service, name: IT}}], rules: [{{{rule}}}]"),
        )
    };
    let istio =
        |rule: &str| object("networking.istio.io", "VirtualService", &format!("hosts: [IT], http: [{{{rule}}}]"));
    let policy = |source: &str| {
        let spec = format!(
            "targetRefs: [{{group: '', kind: Service, name: IT}}], rules: [{{from: [{{source: {{{source}}}}}]}}]"
        );
        service.to_owned() + &object("security.istio.io", "AuthorizationPolicy", &spec)
    };
    let (unexported, export) = service.rsplit_once("---").expect("the export comes last");
    let restricted = export.replace("shop", "shop, annotations: {isthmus.dev/export-to: eu}");
    let with_target = |port| {
        service.rsplit_once(&HTTP.to_string()).map(|(head, tail)| format!("{head}{port}{tail}")).expect("a port")
    };
    let there = |name, manifests, steps| (name, String::new(), manifests, steps);
    let here = |name, manifests, steps| (name, manifests, service.to_owned(), steps);
    vec![
        there("right", service.to_owned(), ["", ""]),
        there("unexported", unexported.to_owned(), ["name"; 2]),
        there("for-others", format!("{unexported}---{restricted}"), ["name"; 2]),
        there("other-port", service.replacen(&HTTP.to_string(), "81", 1), ["name"; 2]),
        there("wrong-target-port", with_target(81), ["instance"; 2]),
        there("wrong-selector", service.replace("service-name: IT", "service-name: other"), ["instance"; 2]),
        there("own-cluster-only", policy("principals: [cluster.local/ns/shop/sa/other]"), ["policy"; 2]),
        there("workload-only", policy("principals: [us-east.acme.mesh/ns/shop/sa/web]"), ["", "policy"]),
        there("gateway-only", policy("principals: ['us-east.acme.mesh/gateway/*']"), ["policy", ""]),
        here("no-backend", route("backendRefs: [{name: none, port: 80}]"), ["route"; 2]),
        here(
            "no-match",
            route("matches: [{path: {value: /api}}], backendRefs: [{name: IT, port: 9080}]"),
            ["route"; 2],
        ),
        here(
            "broken-canary",
            route("backendRefs: [{name: right, port: 9080}, {name: wrong-selector, port: 9080}]"),
            ["instance"; 2],
        ),
        here("no-subset", istio("route: [{destination: {host: IT, subset: v2}}]"), ["route"; 2]),
        here(
            "fault",
            istio("fault: {abort: {httpStatus: 503, percentage: {value: 100}}}, route: [{destination: {host: IT}}]"),
            ["route"; 2],
        ),
        here("maintenance", istio("directResponse: {status: 503}"), ["route"; 2]),
        here("local-namesake", unexported.replace("service-name: IT", "service-name: other"), ["", ""]),
        here(
            "unlisted",
            object(
                "networking.istio.io",
                "Sidecar",
                "outboundTrafficPolicy: {mode: REGISTRY_ONLY}, egress: [{hosts: ['other/*']}]",
            ),
            ["policy", ""],
        ),
    ]
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn explain_verdict_matches_a_real_call_with_and_without_sidecars() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let client = Client::run(&east, "web", 30).await;
    for (mesh, account, number) in [(Mesh::Sidecar, "meshed", 20), (Mesh::None, "bare", 21)] {
        let _instance = Workload::run(&west, account, number, mesh, Offer::Private).await;
        let right = manifests("IT", &[west.host(number)], mesh, Offer::Exported)
            .replace("account: IT", &format!("account: {account}"));
        for (name, here, there, steps) in mistakes(&right) {
            // These two services get their own files, because the canary case uses them as backends later.
            let file = if ["right", "wrong-selector"].contains(&name) {
                format!("{name}.yaml")
            } else {
                "mistake.yaml".to_owned()
            };
            let read = format!("{account}-{name}-read");
            let marker = format!("service: shop/{read}\nport: 1\ninstances: []\n---\n");
            west.write(&file, &(marker.clone() + &there.replace("IT", name)));
            east.write("mistake.yaml", &(marker.clone() + &here.replace("IT", name)));
            // Wait for each cluster's marker export, which shows that the cluster has read its file.
            tokio::join!(east.sees(&read, "us-east", 0), east.sees(&read, "us-west", 0));
            for (from, proxy, step) in
                [("shop/web", client.outbound(), steps[0]), ("shop/script", east.at(port::EGRESS), steps[1])]
            {
                wait_for(&format!("{from} to {account} {name} to end at {step:?}"), async || {
                    let answer = explain(&east, from, &format!("shop/{name}:{HTTP}")).await;
                    let bad = answer["steps"].as_array()?.iter().find(|step| step["state"] == "bad");
                    // Call several times, because half of the calls succeed in the canary case.
                    let failure = join_all((0..8).map(|_| call(proxy, name))).await.into_iter().find_map(Result::err);
                    println!("{account} {name} {from}: {bad:?} {failure:?}");
                    let is_expected = bad.map_or(step.is_empty(), |bad| bad["name"] == step);
                    (is_expected && answer["works"] == failure.is_none()).then_some(())
                })
                .await;
            }
        }
    }
}
