//! Pods under the pod security level `restricted`, while their node's agent is absent, restarts, and loses its power.
//! `.ci/losses` gives the first cluster three nodes.

use std::collections::BTreeSet;
use std::time::Duration;

use isthmus_tests::harness::wait_until;
use tokio::time::sleep;

use super::{Kubernetes, Turn};
use crate::federation::DOMAIN;

const CLIENTS: usize = 50;

/// A server and its clients. Each client container calls the server as its first action. The server accepts plaintext
/// too, and logs for each call whether it used mutual TLS, the calling pod, and when the container started.
const WORKLOADS: &str = r#"
apiVersion: v1
kind: Namespace
metadata:
  name: restricted
  labels: {isthmus.dev/inject: enabled, pod-security.kubernetes.io/enforce: restricted}
---
apiVersion: v1
kind: Service
metadata: {name: server, namespace: restricted}
spec: {selector: {app: server}, ports: [{name: http, port: 80, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: server, namespace: restricted, labels: {app: server}}
spec:
  nodeName: FIRST_NODE
  terminationGracePeriodSeconds: 0
  securityContext: {runAsNonRoot: true, runAsUser: 1337, seccompProfile: {type: RuntimeDefault}}
  containers:
    - name: server
      image: python:3-slim
      securityContext: {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
      command:
        - python3
        - -c
        - |
          import os
          from http.server import *
          class Note(BaseHTTPRequestHandler):
              def do_GET(self):
                  way = "mutual" if self.headers["x-forwarded-client-cert"] else "plaintext"
                  os.write(1, f"{way} {self.path}\n".encode())
                  self.send_response_only(204)
                  self.end_headers()
          ThreadingHTTPServer(("", 8080), Note).serve_forever()
---
apiVersion: apps/v1
kind: Deployment
metadata: {name: clients, namespace: restricted}
spec:
  replicas: 0
  selector: {matchLabels: {app: client}}
  template:
    metadata: {labels: {app: client}}
    spec:
      terminationGracePeriodSeconds: 0
      securityContext: {runAsNonRoot: true, runAsUser: 1337, seccompProfile: {type: RuntimeDefault}}
      initContainers:
        - name: first
          image: curlimages/curl
          securityContext: &confined {allowPrivilegeEscalation: false, capabilities: {drop: [ALL]}}
          command: [bash, -c, 'until curl -sf -m 20 http://server/first/$HOSTNAME; do sleep 1; done']
      containers:
        - name: client
          image: curlimages/curl
          securityContext: *confined
          command: [bash, -c, 'until curl -sf -m 20 http://server/client/$HOSTNAME/$(date +%s); do sleep 1; done; sleep infinity']
"#;

impl Kubernetes {
    async fn kubectl_restricted(&self, args: &str) -> String {
        self.kubectl(["-n", "restricted"].into_iter().chain(args.split(' ')), "").await
    }

    async fn kubectl_agents(&self, args: &str) -> String {
        self.kubectl(["-n", "isthmus-node"].into_iter().chain(args.split(' ')), "").await
    }

    /// Returns the number of client container starts that the server has logged. Fails if any call came in plaintext.
    async fn client_start_count(&self) -> usize {
        let calls = self.kubectl_restricted("logs server -c server").await;
        assert!(!calls.contains("plaintext"), "{calls}");
        calls.lines().filter(|line| line.starts_with("mutual /client/")).collect::<BTreeSet<_>>().len()
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes with several nodes, four minutes: `just nightly` runs it"]
async fn no_container_runs_before_its_pod_is_redirected() {
    let Turn { clusters: [cluster, _], .. } = &Turn::unjoined().await;
    cluster.prepare().await;
    let nodes = cluster.kubectl(["get", "nodes", "-o", "jsonpath={.items[*].metadata.name}"], "").await;
    let first = nodes.split(' ').next().expect("a node");
    let last = nodes.rsplit(' ').next().expect("a node");
    let install =
        ["install", "--federation", DOMAIN, "--cluster", "us-east", "--found", "--set", "inject.redirectBy=node"];
    cluster.isthmus(install).await;
    cluster.apply(&WORKLOADS.replace("FIRST_NODE", first)).await;
    cluster.kubectl_restricted("wait --for=condition=ready pod/server --timeout=5m").await;

    // Without agents, pods wait, and both they and `check` say why.
    let select = |value| {
        format!(
            r#"patch daemonset isthmus-node -p {{"spec":{{"template":{{"spec":{{"nodeSelector":{{"none":{value}}}}}}}}}}}"#
        )
    };
    cluster.kubectl_agents(&select(r#""none""#)).await;
    cluster.kubectl_agents("wait --for=delete pods --all --timeout=5m").await;
    cluster.kubectl_restricted("scale deployment/clients --replicas=10").await;
    let waiting = async || {
        let logs = ["-n", "restricted", "logs", "-l", "app=client", "-c", "isthmus-proxy"];
        let logs = cluster.command("kubectl", logs).output().await.expect("it ran").stdout;
        String::from_utf8_lossy(&logs).matches("waiting until the node's agent").count() >= 10
    };
    wait_until("the sidecars to wait", waiting).await;
    assert_eq!(cluster.kubectl_restricted("logs server -c server").await, "");
    let found = cluster.command(crate::federation::binary(), ["check"]).output().await.expect("it ran").stdout;
    assert!(String::from_utf8_lossy(&found).contains("0 of 0 node agents run"));

    // The other pods start while the agents are replaced again and again.
    cluster.kubectl_agents(&select("null")).await;
    cluster.kubectl_restricted(&format!("scale deployment/clients --replicas={CLIENTS}")).await;
    for _ in 0..3 {
        sleep(Duration::from_secs(8)).await;
        cluster.kubectl_agents("delete pods --all --grace-period=1").await;
    }
    wait_until("all clients to call", async || cluster.client_start_count().await == CLIENTS).await;

    // After a reboot, each pod has a new network namespace, and the kubelet starts its containers again.
    let there = cluster
        .kubectl_restricted(&format!("get pods -l app=client -o name --field-selector spec.nodeName={last}"))
        .await;
    let again = there.lines().count();
    assert!(again >= 10, "{there}");
    cluster.run_machines_script(&["off", last]).await;
    cluster.run_machines_script(&["on", last]).await;
    wait_until("that node's clients to call again", async || cluster.client_start_count().await >= CLIENTS + again)
        .await;
    cluster.prepare().await;
}
