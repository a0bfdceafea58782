//! A CustomResourceDefinition disappears under a running gateway, at a mock of the Kubernetes API.

use std::io;

use isthmus_tests::harness::wait_until;
use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufStream};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;

use crate::federation::{Cluster, DOMAIN};
use crate::recovery::wait_for_problem_text;

/// The group and version, the kind and the plural of each definition that the mock can serve.
const DEFINITIONS: [(&str, &str, &str); 2] = [
    ("multicluster.x-k8s.io/v1beta1", "ServiceExport", "serviceexports"),
    ("security.istio.io/v1", "AuthorizationPolicy", "authorizationpolicies"),
];

/// Answers a request of an empty cluster. `None` stands for 404.
fn answer(path: &str, has_definitions: bool) -> Option<Value> {
    if path == "/apis" {
        let group = |(api, ..): (&str, &str, &str)| {
            let (name, version) = api.split_once('/').expect("a version");
            json!({"name": name, "versions": [{"groupVersion": api, "version": version}]})
        };
        return Some(json!({"groups": if has_definitions { DEFINITIONS.map(group).to_vec() } else { Vec::new() }}));
    }
    match DEFINITIONS.into_iter().find(|(api, ..)| path.contains(api)) {
        Some(_) if !has_definitions => None,
        Some((api, kind, plural)) if path.ends_with(api) => {
            let resource = json!({"name": plural, "singularName": "", "namespaced": true, "kind": kind, "verbs": []});
            Some(json!({"groupVersion": api, "resources": [resource]}))
        }
        _ => Some(json!({"kind": "List", "apiVersion": "v1", "metadata": {"resourceVersion": "1"}, "items": []})),
    }
}

/// Serves one request. A watch ends when the definitions change, as it does at an API server.
async fn serve(stream: TcpStream, mut has_definitions: watch::Receiver<bool>) -> io::Result<()> {
    let mut stream = BufStream::new(stream);
    let mut head = String::new();
    while !head.ends_with("\r\n\r\n") && stream.read_line(&mut head).await? > 0 {}
    let target = head.split(' ').nth(1).unwrap_or_default();
    let (path, query) = target.split_once('?').unwrap_or((target, ""));
    let found = answer(path, *has_definitions.borrow_and_update());
    let is_watch = found.is_some() && query.contains("watch=true");
    let (status, body) = match found {
        Some(_) if is_watch => (200, String::new()),
        Some(body) => (200, body.to_string()),
        None => (404, json!({"kind": "Status", "status": "Failure", "reason": "NotFound", "code": 404}).to_string()),
    };
    stream.write_all(format!("HTTP/1.1 {status} X\r\nconnection: close\r\n\r\n{body}").as_bytes()).await?;
    stream.flush().await?;
    if is_watch {
        let _ = has_definitions.changed().await;
    }
    stream.shutdown().await
}

#[tokio::test(flavor = "multi_thread")]
async fn deleted_definitions_are_named_with_their_remedy_until_they_return() {
    let mut east = Cluster::new("us-east", "found: true");
    let listener = TcpListener::bind((east.host(9), 0)).await.expect("bound");
    let server = listener.local_addr().expect("an address");
    let (has_definitions, served) = watch::channel(true);
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, served.clone()));
        }
    });
    let kubeconfig = json!({
        "apiVersion": "v1",
        "kind": "Config",
        "current-context": "mock",
        "clusters": [{"name": "mock", "cluster": {"server": format!("http://{server}")}}],
        "contexts": [{"name": "mock", "context": {"cluster": "mock", "user": "gateway"}}],
        "users": [{"name": "gateway", "user": {}}],
    });
    std::fs::write(east.path("kubeconfig"), kubeconfig.to_string()).expect("written");
    let config = east.config(DOMAIN, "us-east", "found: true").replace("manifests: manifests", "source: kubernetes");
    let lines = config.lines().filter(|line| !line.starts_with("vip_range"));
    std::fs::write(east.path("gateway.yaml"), lines.collect::<Vec<_>>().join("\n")).expect("written");
    east.start_by(&["env", &format!("KUBECONFIG={}", east.path("kubeconfig").display())], None);
    east.ready().await;
    assert!(!east.cli_output("problem list").await.contains("CRD"), "kinds that were never served are not missed");

    has_definitions.send_replace(false);
    for kind in ["ServiceExport", "AuthorizationPolicy"] {
        wait_for_problem_text(&east, &format!("the CRD of {kind}")).await;
    }
    let problems = east.cli_output("problem list").await;
    for text in ["error: the CRD of ServiceExport", "apply the ServiceExports again", "warning: the CRD of Authoriz"] {
        assert!(problems.contains(text), "{problems}");
    }
    assert!(
        east.cli_output("problem list -n shop").await.contains("the CRD of ServiceExport"),
        "it concerns all teams"
    );
    let status = east.cli_output("status").await;
    assert!(status.contains("the CRD of ServiceExport (multicluster.x-k8s.io) is missing"), "{status}");

    has_definitions.send_replace(true);
    wait_until("the problems to end", async || !east.cli_output("problem list").await.contains("CRD")).await;
}
