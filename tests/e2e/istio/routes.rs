//! The order, the scope and the fields of routes.

use super::From::{Bare, Near, Outside};
use super::{Shop, object};

const ECHO: &str = "route: [{destination: {host: echo.shop.svc.cluster.local, port: {number: 9080}}}]";
const OTHER: &str = "route: [{destination: {host: other.shop.svc.cluster.local, port: {number: 9080}}}]";

/// A VirtualService for `echo`, whose other requests go there.
fn rules(namespace: &str, rule: &str) -> String {
    object(
        "VirtualService",
        &format!("{namespace}/a"),
        &format!("hosts: [echo.shop.svc.cluster.local], http: [{{{rule}}}, {{{ECHO}}}]"),
    )
}

fn route(parent: &str, rule: &str) -> String {
    object(
        "HTTPRoute",
        "shop/a",
        &format!("parentRefs: [{{kind: Service, name: echo, {parent}}}], rules: [{{{rule}}}]"),
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn route_fields_are_applied_to_requests() {
    let shop = Shop::open("").await;
    let to_other = |condition: &str| rules("shop", &format!("match: [{{{condition}}}], {OTHER}"));
    let cookie = format!("Cookie: a={}; user=ann", "a".repeat(40_000));
    let strip = "matches: [{path: {value: /a}}], backendRefs: [{name: echo, port: 9080}], \
        filters: [{type: URLRewrite, urlRewrite: {path: {type: ReplacePrefixMatch, replacePrefixMatch: ''}}}]";
    let delegate =
        object("VirtualService", "shop/b", &format!("http: [{{match: [{{uri: {{prefix: /a/b}}}}], {OTHER}}}]"));
    let subset = object(
        "DestinationRule",
        "istio-system/a",
        "host: other.shop.svc.cluster.local, subsets: [{name: v1, labels: {app: other}}]",
    );
    let headers = "headers: {request: {remove: [x-user], set: {x-user: trusted, x-was: '%REQ(x-id)%'}}}";
    let cases: [(String, &[&str], &[&str]); 14] = [
        (to_other("method: {regex: 'POST|PUT'}"), &["-d", "a"], &["other\n"]),
        (to_other("scheme: {exact: http}"), &[], &["other\n"]),
        (to_other("authority: {exact: 'echo.shop.svc.clusterset.local:9080'}"), &[], &["other\n"]),
        (to_other("uri: {prefix: ''}"), &[], &["other\n"]),
        (to_other(r"uri: {regex: '^/[[:alpha:]]{1,64}/\pL+$'}"), &[], &["other\n"]),
        (to_other("headers: {cookie: {regex: '^(.*?; ?)?(user=ann)(;.*)?$'}}"), &["-H", &cookie], &["other\n"]),
        (rules("shop", "match: [{uri: {prefix: /a}}], delegate: {name: b}") + &delegate, &[], &["other\n"]),
        (
            rules("shop", &format!("{headers}, {ECHO}")),
            &["-H", "x-user: me", "-H", "x-id: 7"],
            &["x-user: trusted", "x-was: 7"],
        ),
        (
            rules("shop", "redirect: {uri: /new, authority: new.example.com}"),
            &[],
            &["location: http://new.example.com/new"],
        ),
        (rules("istio-system", "directResponse: {status: 418}"), &[], &[" 418 "]),
        (rules("shop", &OTHER.replace("port:", "subset: v1, port:")) + &subset, &[], &["other\n"]),
        (route("group: core", "backendRefs: [{name: other, port: 9080}]"), &[], &["other\n"]),
        (route("group: '', sectionName: http", "backendRefs: [{name: other, port: 9080}]"), &[], &["other\n"]),
        (route("group: ''", strip), &[], &["GET /b HTTP"]),
    ];
    for (objects, options, expected) in cases {
        shop.apply("");
        shop.expect(Near, "/a/b", options, &["echo\n", " /a/b HTTP"]).await;
        shop.apply(&objects);
        shop.expect(Near, "/a/b", options, expected).await;
    }

    // Another team cannot redirect the calls of shop.
    shop.apply(&(rules("books", "directResponse: {status: 418}") + &to_other("uri: {exact: /other}")));
    shop.expect(Near, "/other", &[], &["other\n"]).await;
    shop.expect(Near, "/", &[], &[" 200 "]).await;

    // The marks show that the rules have arrived.
    let marked =
        |rule: &str| rules("shop", &format!("{rule}, headers: {{response: {{set: {{x-rule: '{rule}'}}}}}}, {ECHO}"));
    shop.apply(&marked("retries: {attempts: 2, retryOn: unavailable}"));
    shop.expect(Near, "/", &[], &["x-rule: retries"]).await;
    for _ in 0..3 {
        assert!(shop.call(Near, "/flaky", &["-d", "a"]).await.contains("grpc-status: 0"));
    }
    for objects in
        [marked("timeout: 1s"), route("group: ''", "timeouts: {request: 1s}, backendRefs: [{name: other, port: 9080}]")]
    {
        shop.apply(&objects);
        shop.expect(Near, "/", &[], &[if objects.contains("x-rule") { "x-rule: timeout" } else { "other\n" }]).await;
        let answer = shop.call(Near, "/slow", &[]).await;
        assert!(answer.contains(" 200 ") && !answer.ends_with("exit 0"), "{answer}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs curl, openssl, python3"]
async fn gateway_matches_catch_all_routes_last_and_applies_private_rules() {
    let shop = Shop::open("").await;
    let entering = |name: &str, rule: &str| {
        object("VirtualService", name, &format!("hosts: [www.example.com], gateways: [public], http: [{rule}]"))
    };
    let api = format!("{{match: [{{uri: {{prefix: /api}}}}], {}}}", OTHER.replace("port:", "subset: v1, port:"));
    let private =
        object("DestinationRule", "shop/a", "host: other, exportTo: [.], subsets: [{name: v1, labels: {app: other}}]");
    let moved = "{match: [{uri: {exact: /old}}], redirect: {uri: /new}}";
    shop.apply(
        &[entering("shop/a", &format!("{{{ECHO}}}")), entering("shop/b", &format!("{api}, {moved}")), private].concat(),
    );
    shop.expect(Outside, "/api/users", &[], &["other\n"]).await;
    shop.expect(Outside, "/", &[], &["echo\n"]).await;
    shop.expect(Outside, "/old", &[], &["location: http://www.example.com/new"]).await;
    shop.expect(Bare, "/api/users", &[], &["echo\n"]).await;
}
