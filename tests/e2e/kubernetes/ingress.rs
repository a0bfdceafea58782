//! Requests from outside through a Gateway. With curl and openssl.

use std::net::SocketAddr;
use std::process::Stdio;

use isthmus_tests::harness::{http, wait_for, wait_until};
use tokio::io::{AsyncBufReadExt, BufReader};

use super::{CALLS_TO_REACH_BOTH_GATEWAYS, Clusters, Scope};
use crate::edge::{certify, run};

const INGRESS: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {name: public, namespace: mesh}
spec:
  gatewayClassName: isthmus
  listeners:
    - name: web
      port: 80
      protocol: HTTP
      hostname: '*.example.com'
      allowedRoutes: {namespaces: {from: Selector, selector: {matchLabels: {kubernetes.io/metadata.name: mesh}}}}
    - {name: other, port: 8080, protocol: HTTP}
    - name: tls
      port: 443
      protocol: HTTPS
      hostname: '*.example.com'
      tls: {certificateRefs: [{name: wildcard, namespace: books}]}
---
apiVersion: gateway.networking.k8s.io/v1
kind: ReferenceGrant
metadata: {name: wildcard, namespace: books}
spec:
  from: [{group: gateway.networking.k8s.io, kind: Gateway, namespace: mesh}]
  to: [{group: '', kind: Secret, name: wildcard}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: public, namespace: mesh}
spec:
  parentRefs: [{name: public}]
  rules:
  - backendRefs: [{name: reviews, port: 9080}]
  - matches: [{path: {value: /moved}}]
    filters: [{type: RequestRedirect, requestRedirect: {hostname: example.org}}]
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, curl, openssl"]
async fn gateway_resource_gets_an_address_and_serves_ingress_requests() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    clusters.with_reviews().await;
    let cluster = clusters.east;
    let directory = tempfile::tempdir().expect("created");
    let file = |name: &str| directory.path().join(name).display().to_string();
    let key = file("tls.key");
    let certificate = file("tls.crt");
    certify(&key, &certificate, "DNS:*.example.com").await;
    let secret = ["-n", "books", "create", "secret", "tls", "wildcard", "--key", &key, "--cert", &certificate];
    cluster.kubectl(secret, "").await;
    cluster.apply(INGRESS).await;
    // Read the address for each attempt, because a new load balancer's first address may be replaced.
    let address = wait_for("answers at the Gateway's address", async || {
        let ip = cluster.get("mesh", "gateway/public", ".status.addresses[*].value").await;
        let address = SocketAddr::new(ip.parse().ok()?, 80);
        for _ in 0..CALLS_TO_REACH_BOTH_GATEWAYS {
            http::get_as(address, "www.example.com", "/").await.ok().filter(|answer| answer.status == 200)?;
        }
        Some(address)
    })
    .await;
    assert_eq!(http::get_as(address, "example.org", "/").await.expect("an answer").status, 404);
    let other = http::get_as((address.ip(), 8080).into(), "example.org", "/moved").await.expect("an answer");
    assert_eq!(other.field("location"), Some("http://example.org:8080/moved"));
    let moved = http::get_as(address, "www.example.com", "/moved").await.expect("an answer");
    assert_eq!(moved.field("location"), Some("http://example.org/moved"), "the port is the Gateway's, not the pod's");

    // The ingress also works through a port-forward, for clusters without a load balancer, such as `kind`.
    let services = cluster.kubectl(["-n", "isthmus-system", "get", "services", "--show-kind"], "").await;
    let service = services.lines().find(|line| line.contains(&format!(" {} ", address.ip())));
    let service = service.and_then(|line| line.split(' ').next()).expect("the Gateway's Service");
    let mut forward = cluster.command("kubectl", ["-n", "isthmus-system", "port-forward", service, ":80"]);
    let mut forward = forward.stdout(Stdio::piped()).spawn().expect("it runs");
    let mut lines = BufReader::new(forward.stdout.take().expect("piped")).lines();
    let line = lines.next_line().await.expect("text").expect("a line");
    let local = line.split(' ').find_map(|word| word.parse().ok()).expect("an address");
    assert_eq!(http::get_as(local, "www.example.com", "/").await.expect("an answer").status, 200);

    // HTTPS works with a certificate from another namespace, once that namespace grants access.
    let tls = async || cluster.get("mesh", "gateway/public", ".status.listeners[2].conditions[1].reason").await;
    wait_until("a remark about the Secret", async || tls().await == "InvalidCertificateRef").await;
    let role = ["create", "role", "isthmus-certificates", "--verb=get", "--resource=secrets"];
    cluster.kubectl(["-n", "books"].into_iter().chain(role), "").await;
    let binding = ["create", "rolebinding", "isthmus-certificates", "--role=isthmus-certificates"];
    let binding = binding.into_iter().chain(["--serviceaccount=isthmus-system:isthmus"]);
    cluster.kubectl(["-n", "books"].into_iter().chain(binding), "").await;
    wait_until("the certificate", async || tls().await == "ResolvedRefs").await;
    let resolve = format!("www.example.com:443:{}", address.ip());
    let answer = run("curl", &["-sSk", "--resolve", &resolve, "https://www.example.com/"]).await.expect("curl runs");
    assert!(answer.status.success(), "{}", String::from_utf8_lossy(&answer.stderr));
    cluster.delete(INGRESS).await;
}
