//! The workloads that policies select, and the callers that they admit.

use std::fs;

use futures_util::future::join_all;
use isthmus_tests::harness::{wait_and_confirm, wait_until};
use isthmus_tests::plugins::compiled;

use super::From::{Bare, Far, Near, Outside};
use super::{Shop, app, certify_app, curl, front_door, object, until};
use crate::edge::run;
use crate::federation::{Cluster, metric, port};
use crate::workload::{HTTP, Mesh, Offer, manifests, sidecar};

pub(super) const ECHO: &str = "selector: {matchLabels: {app: echo}}";

pub(super) fn policy(name: &str, spec: &str) -> String {
    object("AuthorizationPolicy", name, spec)
}

fn principal(action: &str, field: &str, principal: &str) -> String {
    policy(
        "shop/a",
        &format!("{ECHO}, action: {action}, rules: [{{from: [{{source: {{{field}: ['{principal}']}}}}]}}]"),
    )
}

/// Applies `objects`, and waits for the statuses of calls from near, from afar, without a sidecar and from outside.
async fn admits(shop: &Shop, objects: &str, statuses: [u16; 4]) {
    // Otherwise the statuses of the last objects could pass for those of these.
    for (objects, statuses) in [("", [200; 4]), (objects, statuses)] {
        shop.apply(objects);
        let call_from_all = async || join_all([Near, Far, Bare, Outside].map(|from| shop.status(from))).await;
        let what = format!("{statuses:?} of {objects}");
        wait_and_confirm(&what, call_from_all, |seen| *seen == statuses.map(Some)).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn authorization_policies_match_only_the_named_sources() {
    let shop =
        Shop::open("trustDomainAliases: [corp.example.com]\ningress_labels: [role=edge]\ningress_namespaces: [edge]")
            .await;
    shop.east.write("front.yaml", &front_door());
    let at_ingress = |name, labels| policy(name, &format!("selector: {{matchLabels: {{{labels}}}}}"));
    let waypoint = policy("shop/a", "targetRefs: [{group: gateway.networking.k8s.io, kind: Gateway, name: ambient}]")
        + "---\n{apiVersion: v1, kind: Namespace, metadata: {name: shop, labels: {istio.io/use-waypoint: ambient}}}\n";
    let productpage = "cluster.local/ns/shop/sa/productpage";
    for (objects, statuses) in [
        (at_ingress("istio-system/a", "app: istio-ingressgateway"), [200, 200, 200, 403]),
        (at_ingress("isthmus-system/a", "istio: ingress"), [200, 200, 200, 403]),
        (at_ingress("edge/a", "role: edge"), [200, 200, 200, 403]),
        (waypoint, [403; 4]),
        // A refusal is for the account of every cluster, and an admission for that of the own one.
        (principal("DENY", "principals", productpage), [403, 403, 200, 200]),
        (principal("DENY", "principals", "cluster.local/ns/shop/*"), [403, 403, 200, 200]),
        (principal("DENY", "principals", "corp.example.com/ns/shop/sa/productpage"), [403, 403, 200, 200]),
        (principal("ALLOW", "notPrincipals", productpage), [403; 4]),
        // A gateway's clients have no identity, so neither a wildcard nor a negated match allows them.
        (principal("ALLOW", "principals", "*"), [200, 200, 403, 403]),
        (principal("ALLOW", "principals", "cluster.local/*"), [200, 403, 403, 403]),
        (principal("ALLOW", "trustDomains", "cluster.local"), [200, 403, 403, 403]),
        (principal("ALLOW", "namespaces", "*"), [200, 200, 403, 403]),
        (principal("ALLOW", "notNamespaces", "other"), [200, 200, 403, 403]),
        (principal("DENY", "notPrincipals", "*"), [200, 200, 403, 403]),
        (principal("DENY", "notTrustDomains", "*"), [200, 200, 403, 403]),
        (principal("DENY", "notNamespaces", "istio-system"), [403, 403, 403, 200]),
        (principal("ALLOW", "principals", "cluster.local/gateway/*"), [403, 403, 200, 200]),
        (principal("ALLOW", "principals", "corp.example.com/ns/shop/sa/productpage"), [200, 403, 403, 403]),
        (principal("ALLOW", "principals", "prod/ns/shop/sa/productpage"), [403; 4]),
        // Only requests through the ingress have its identity, and not those that a gateway forwards.
        (
            principal("ALLOW", "principals", "cluster.local/ns/istio-system/sa/istio-ingressgateway-service-account"),
            [403, 403, 403, 200],
        ),
        (principal("ALLOW", "principals", "cluster.local/ns/istio-ingress/sa/istio-ingress"), [403, 403, 403, 200]),
        (principal("ALLOW", "namespaces", "istio-system"), [403, 403, 403, 200]),
    ] {
        admits(&shop, &objects, statuses).await;
    }
    shop.apply(&policy("shop/a", ECHO).replace("name: a,", "name: a, annotations: {istio.io/dry-run: 'true'},"));
    wait_until("a denial that is only counted", async || {
        shop.call(Near, "/", &[]).await.starts_with("HTTP/1.1 200")
            && metric((shop.echo, port::METRICS).into(), "isthmus_dry_run_denials_total", "shop/a").await > Some(0.0)
    })
    .await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn invalid_policy_fails_closed_for_the_selected_workloads() {
    let shop = Shop::open("").await;
    shop.east.write("front.yaml", &front_door());
    let open =
        policy("shop/a", "").replace("spec: {}", "spec:\n  selector:\n    matchLabels: {app: echo}\n  rules:\n  - {}");
    for (written, wrong) in [
        ("  rules:", "  rulez:"),
        ("  rules:", "rules:"),
        ("  rules:", "  action: deny all\n  rules:"),
        ("  - {}", "  - {"),
        ("  - {}", "  - 7"),
        ("  - {}", "  - {{ .Values.rule }}"),
        ("  - {}", "<<<<<<< ours\n  - {}\n=======\n>>>>>>> theirs"),
        ("  rules:", "\u{a0}\u{a0}rules:"),
        ("  rules:", "\trules:"),
        ("  rules:", "  rules: []\n  rules:"),
        ("AuthorizationPolicy", "AuthorisationPolicy"),
        ("security.istio.io/v1", "security.istio.io/v2"),
        ("security.istio.io/v1", "networking.istio.io/v1"),
        ("name: a,", "name: A_a,"),
        ("name: a,", ""),
    ] {
        admits(&shop, &open.replace(written, wrong), [403; 4]).await;
    }
    for kind in ["RequestAuthentication", "WasmPlugin"] {
        shop.apply("");
        shop.expect(Near, "/", &[], &[" 200 "]).await;
        shop.apply(&object(kind, "shop/a", &format!("{ECHO}, unknown: 1")));
        let call = async || shop.call(Near, "/", &["-H", "Authorization: Bearer a"]).await;
        wait_and_confirm(kind, call, |answer| answer.starts_with("HTTP/1.1 ") && !answer.contains(" 200 ")).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn jwks_is_fetched_from_a_service_and_jwt_claims_select_the_route() {
    let shop = Shop::open("").await;
    run("openssl", &["genrsa", "-out", &shop.east.path("issuer.key").display().to_string()]).await.expect("installed");
    let issuer = format!("http://{}:{HTTP}/token", shop.east.host(21));
    until("the issuer", &[" 200 "], async || curl(&["-x", "", &issuer]).await).await;
    let token =
        format!("Authorization: Bearer {}", curl(&["-x", "", &issuer]).await.lines().rev().nth(1).expect("a body"));
    let ingress = "selector: {matchLabels: {app: istio-ingressgateway}}";
    let rules =
        format!("{ingress}, jwtRules: [{{issuer: idp, jwksUri: 'http://other.shop.svc.cluster.local:9080/keys'}}]");
    let routes = "hosts: [www.example.com], gateways: [public], http: [\
        {match: [{headers: {'@request.auth.claims.group': {exact: ops}}}], route: [{destination: {host: other, port: {number: 9080}}}]},\
        {route: [{destination: {host: echo, port: {number: 9080}}}]}]";
    let objects =
        object("RequestAuthentication", "istio-system/a", &rules) + &object("VirtualService", "shop/a", routes);
    shop.apply(&objects);
    shop.expect(Outside, "/", &["-H", &token], &[" 200 ", "other\n"]).await;
    shop.expect(Outside, "/", &["-H", &format!("{token}a")], &[" 401 "]).await;
    shop.expect(Outside, "/", &[], &[" 200 ", "echo\n"]).await;
    for (field, with, without) in [("requestPrincipals", " 200 ", " 403 "), ("notRequestPrincipals", " 403 ", " 200 ")]
    {
        let rules = format!("{ingress}, rules: [{{from: [{{source: {{{field}: ['*']}}}}]}}]");
        shop.apply(&(objects.clone() + &policy("istio-system/a", &rules)));
        shop.expect(Outside, "/", &[], &[without]).await;
        shop.expect(Outside, "/", &["-H", &token], &[with]).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn the_last_jwt_keys_outlive_their_issuer_and_the_gateway() {
    let mut shop = Shop::open("").await;
    run("openssl", &["genrsa", "-out", &shop.east.path("issuer.key").display().to_string()]).await.expect("installed");
    let address = (shop.east.host(22), HTTP).into();
    let mut issuer = app(shop.east.directory(), "issuer", address, &[]);
    let issue = async || curl(&["-x", "", &format!("http://{address}/token")]).await;
    until("the issuer", &[" 200 "], &issue).await;
    let token = format!("Authorization: Bearer {}", issue().await.lines().rev().nth(1).expect("a body"));
    let policies = |path: &str| {
        let rules = format!("jwtRules: [{{issuer: idp, jwksUri: 'http://{address}/{path}'}}]");
        let ingress = "selector: {matchLabels: {app: istio-ingressgateway}}";
        object("RequestAuthentication", "istio-system/a", &format!("{ingress}, {rules}"))
            + &object("RequestAuthentication", "shop/a", &format!("{ECHO}, {rules}"))
            + &front_door()
    };
    shop.apply(&policies("keys"));
    for from in [Near, Outside] {
        shop.expect(from, "/", &["-H", &format!("{token}a")], &[" 401 "]).await;
        shop.expect(from, "/", &["-H", &token], &[" 200 "]).await;
    }

    // The gateway has the keys in its file, from its first answer on.
    issuer.kill9().await.expect("it ran");
    shop.east.restart().await;
    let answer = shop.call(Outside, "/", &["-H", &token]).await;
    assert!(answer.contains(" 200 "), "{answer}");

    // A new gateway gets them from its sibling. The new policy shows that the sidecar has this gateway's view.
    let sibling = shop.east.add_gateway("gw-2").await;
    let saved_keys = || std::fs::read_to_string(sibling.path("data/token-keys.json")).unwrap_or_default();
    wait_until("the copy", async || saved_keys().contains("/keys")).await;
    let deny =
        |path: &str| policy("shop/b", &format!("action: DENY, rules: [{{to: [{{operation: {{paths: [{path}]}}}}]}}]"));
    for (path, is_moved) in [("/restarted", false), ("/moved", true)] {
        if is_moved {
            shop.east.crash().await;
        }
        shop.apply(&(policies("keys") + &deny(path)));
        shop.expect(Near, path, &[], &[" 403 "]).await;
        shop.expect(Near, "/", &["-H", &token], &[" 200 "]).await;
    }

    // The keys belong to their address.
    shop.apply(&policies("other-keys"));
    shop.expect(Near, "/", &["-H", &token], &[" 401 "]).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Rust for WebAssembly, openssl, python3"]
async fn wasm_plugin_is_pulled_with_an_image_pull_secret() {
    let programs = compiled();
    let mut east = Cluster::new("us-east", "found: true");
    let registry = east.host(40);
    let echo = east.host(20);
    certify_app(east.directory(), &format!("IP:{registry}")).await;
    let program = programs.join("headers.wasm");
    fs::copy(&program, east.path("program.wasm")).expect("copied");
    let _registry = app(east.directory(), "registry", (registry, 5000).into(), &["tls"]);
    east.start_by(&["env", &format!("SSL_CERT_FILE={}", east.path("app.crt").display())], None);
    east.ready().await;
    east.write("echo.yaml", &manifests("echo", &[echo], Mesh::Sidecar, Offer::Private));
    let _sidecar = sidecar(&east, "echo", echo, "").await;
    east.write(
        "plugin.yaml",
        &object("WasmPlugin", "shop/a", &format!("{ECHO}, url: 'oci://{registry}:5000/a:1', imagePullSecret: login")),
    );
    until("a missing Secret", &["there is no Secret login"], async || {
        east.ask(["status"]).await.to_string() + &east.gateway.as_ref().expect("it runs").stderr()
    })
    .await;
    let logins = format!(r#"{{"auths": {{"{registry}:5000": {{"username": "ann", "password": "secret"}}}}}}"#);
    east.write("secret.yaml", &format!("{{apiVersion: v1, kind: Secret, metadata: {{name: login, namespace: shop}}, stringData: {{.dockerconfigjson: '{logins}'}}}}"));
    let digest = isthmus_identity::sha256(&fs::read(program).expect("read")).to_string();
    wait_until("the program", async || east.ask(["sidecar", "list"]).await.to_string().contains(&digest)).await;
}
