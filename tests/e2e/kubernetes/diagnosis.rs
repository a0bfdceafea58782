//! Diagnoses agree with real calls, and their advice works.

use std::net::Ipv4Addr;
use std::path::Path;

use isthmus_tests::harness::wait_until;

use super::{CALLS_TO_REACH_BOTH_GATEWAYS, Clusters, Scope};
use crate::advice::run_printed_commands;

const NAME: &str = "late.mesh.svc.clusterset.local";
const GATEWAY_DNS: &str = "isthmus-dns.isthmus-system";
const MISTAKES: &str = "
apiVersion: v1
kind: Service
metadata: {name: late, namespace: mesh, annotations: {isthmus.dev/fail-over: clusterset, isthmus.dev/close-connections: 'on'}}
spec: {selector: {app: reviews}, ports: [{name: http, port: 9080, targetPort: 8080}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: late, namespace: mesh}
spec:
  parentRefs: [{group: '', kind: Service, name: late}]
  rules: [{matches: [{path: {value: /gone}}], backendRefs: [{name: gone, port: 80}]}, {backendRefs: [{name: late, port: 9080}]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: late, namespace: mesh}
spec: {action: DENY, rules: [{from: [{source: {notNamespaces: [mesh]}}], to: [{operation: {paths: [/own], ports: ['8080']}}]}]}
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn misconfigurations_are_diagnosed_and_suggested_commands_fix_them() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    let (exported, _) = clusters.with_reviews().await;
    let east = clusters.east;
    let pasted = async |printed: String| {
        assert!(printed.contains(&format!("--context {} ", east.context)), "{printed}");
        assert!(run_printed_commands(&printed, Path::new("."), &[("KUBECONFIG", &east.config)]).await > 0, "{printed}");
    };
    east.apply(MISTAKES).await;
    east.kubectl(["label", "namespace", "books", "isthmus.dev/inject=true"], "").await;
    east.wait_for_cli_output(&["problem", "list"], r#"Namespace books: label isthmus.dev/inject: "true""#).await;
    east.kubectl(["label", "namespace", "books", "isthmus.dev/inject-"], "").await;
    for words in ["did you mean isthmus.dev/failover?", r#""on" is not supported"#, "there is no Service mesh/gone"] {
        assert_eq!(east.wait_for_cli_output(&["problem", "list"], words).await.matches(words).count(), 1);
    }
    east.wait_for_cli_output(&["check"], "HTTPRoute mesh/late: there is no Service mesh/gone").await;

    // Repeat the lookup so that every CoreDNS replica sees the name before it is exported. curl exits with 6 if a name
    // does not resolve.
    let unresolved = async |name: &str| {
        let lookups = format!(
            "for _ in $(seq {CALLS_TO_REACH_BOTH_GATEWAYS}); do curl -s -m 1 -o /dev/null {name}:9080; echo $?; done"
        );
        east.exec("books", "client", &lookups).await.lines().filter(|status| *status == "6").count()
    };
    wait_until("the zone", async || unresolved(&exported).await == 0).await;
    wait_until("no such name", async || unresolved(NAME).await == CALLS_TO_REACH_BOTH_GATEWAYS).await;
    pasted(east.wait_for_cli_output(&["explain", "books/client", NAME], "no cluster exports").await).await;
    east.wait_for_cli_output(&["explain", "books/client", NAME], "DNS answers").await;
    let exports = async || east.kubectl(["-n", "mesh", "get", "serviceexport", "late"], "").await;
    wait_until("the export's state", async || exports().await.contains("Exported")).await;
    // Once both gateways know the name, no cache may still deny it.
    let lookups =
        format!("for _ in $(seq {CALLS_TO_REACH_BOTH_GATEWAYS}); do dig +short @{GATEWAY_DNS} {NAME}; done; true");
    let ask_gateways = ["-n", "books", "exec", "deployment/reviews", "--", "sh", "-c", &lookups];
    let is_address = |line: &&str| line.parse::<Ipv4Addr>().is_ok();
    let addresses = async || east.kubectl(ask_gateways, "").await.lines().filter(is_address).count();
    wait_until("the name at both gateways", async || addresses().await == CALLS_TO_REACH_BOTH_GATEWAYS).await;
    assert_eq!(unresolved(NAME).await, 0);

    // The client in `mesh` has a sidecar, and the one in `books` has none.
    let local = "late.mesh.svc.cluster.local";
    for (namespace, host, path, status, verdict) in [
        ("books", NAME, "/", "200", "✓ instance"),
        ("books", NAME, "/gone", "500", "✗ route     HTTPRoute mesh/late"),
        ("books", NAME, "/own", "403", "✗ policy"),
        ("books", local, "/gone", "200", "✓ instance"),
        ("books", local, "/own", "403", "✗ policy"),
        ("mesh", local, "/own", "200", "✓ instance"),
        ("mesh", local, "/gone", "500", "✗ route"),
    ] {
        east.wait_for_cli_output(
            &["explain", &format!("{namespace}/client"), host, "--request", &format!("GET {path}")],
            verdict,
        )
        .await;
        let curl = format!("curl -s -m 10 -o /dev/null -w '%{{http_code}}' {host}:9080{path} || true");
        wait_until(&curl, async || east.exec(namespace, "client", &curl).await == status).await;
    }
    pasted(east.wait_for_cli_output(&["service", "show", "mesh/none"], "service list").await).await;

    east.kubectl(["-n", "mesh", "delete", "serviceexport", "late"], "").await;
    east.delete(MISTAKES).await;
    wait_until("the withdrawal", async || unresolved(NAME).await == CALLS_TO_REACH_BOTH_GATEWAYS).await;
}
