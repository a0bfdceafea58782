//! Kubernetes clusters. `ISTHMUS_TEST_KUBECONFIG` names the kubeconfig of one or more pairs, whose pods can be reached from here, and in which
//! the image of the chart runs the binary of this build. Their namespaces `shop`, `books`, `mcs`, `mesh`, `bookinfo`, `pods`, `outside`, `hub`,
//! `laptop`, `plain`, `labeled`, `mixed`, `restricted`, `isthmus-system` and `isthmus-node` are made and deleted.
//!
//! The clusters of a pair are joined once. Each test then takes whichever pair is free, in any order.

mod administration;
mod bookinfo;
mod clock;
mod conformance;
mod databases;
mod door;
mod gitops;
mod ingress;
mod joining;
mod listeners;
mod losses;
mod machines;
mod mesh;
mod migrate;
mod monitoring;
mod outages;
mod outbound;
mod pods;
mod quotas;
mod restricted;
mod steering;
mod tenancy;

use std::process::Stdio;

use futures_util::future::select_all;
use isthmus_tests::harness::{HANG_GUARD, wait_for, wait_until};
use isthmus_tests::skip;
use serde_json::{Value, json};
use tokio::io::AsyncWriteExt;
use tokio::process::Command;
use tokio::sync::{Mutex, MutexGuard, OnceCell};
use tokio::time::timeout;

use crate::federation::host;
use crate::workload::service_export;

/// A Service whose pod answers with the headers that it gets, and a client's pod.
const REVIEWS: &str = r#"
apiVersion: apps/v1
kind: Deployment
metadata: {name: reviews, namespace: shop}
spec:
  selector: {matchLabels: {app: reviews}}
  template:
    metadata: {labels: {app: reviews}}
    spec:
      terminationGracePeriodSeconds: 10
      containers:
        - name: reviews
          # The program ends at once. Until then, its callers hear that it goes.
          lifecycle: {preStop: {exec: {command: [sleep, "3"]}}}
          image: python:3-slim
          command:
            - python3
            - -c
            - |
              from http.server import *
              class Echo(BaseHTTPRequestHandler):
                  def do_GET(self):
                      self.send_response(200)
                      self.end_headers()
                      self.wfile.write(str(self.headers).encode())
              ThreadingHTTPServer(("", 8080), Echo).serve_forever()
          readinessProbe: {httpGet: {path: /, port: 8080}}
---
apiVersion: v1
kind: Service
metadata: {name: reviews, namespace: shop}
spec: {selector: {app: reviews}, ports: [{name: http, port: 9080, targetPort: 8080}]}
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: shop}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: client, image: curlimages/curl, command: [sleep, infinity]}]
"#;

const GATEWAY_API: &str = "gateway.networking.k8s.io";
const ISTIO: &str = "networking.istio.io";

/// A kind of another project, without its schema.
fn definition((group, kind, plural, scope): (&str, &str, &str, &str)) -> Value {
    let schema = json!({ "openAPIV3Schema": { "type": "object", "x-kubernetes-preserve-unknown-fields": true } });
    json!({
        "apiVersion": "apiextensions.k8s.io/v1",
        "kind": "CustomResourceDefinition",
        "metadata": {
            "name": format!("{plural}.{group}"),
            "annotations": { "api-approved.kubernetes.io": "unapproved, for tests" },
        },
        "spec": {
            "group": group,
            "names": { "kind": kind, "plural": plural },
            "scope": scope,
            "versions": [{ "name": "v1", "served": true, "storage": true, "subresources": { "status": {} }, "schema": schema }],
        },
    })
}

const NAMESPACES: &str = "\
apiVersion: v1
kind: Namespace
metadata: {name: books}
---
apiVersion: v1
kind: Namespace
metadata: {name: mcs}
---
apiVersion: v1
kind: Namespace
metadata:
  name: mesh
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: Namespace
metadata:
  name: pods
  labels: {isthmus.dev/inject: enabled}
---
apiVersion: v1
kind: Namespace
metadata: {name: outside}
";

/// Two clusters that are joined, for one test at a time.
struct Clusters {
    east: &'static Kubernetes,
    west: &'static Kubernetes,
    /// The configuration of the DNS of us-west before it joined.
    dns: &'static str,
    /// Whether [`Self::with_reviews`] has run.
    has_reviews: &'static OnceCell<()>,
    _turn: Turn,
}

/// The state of a pair while its clusters are joined.
struct Joined {
    dns: String,
    has_reviews: OnceCell<()>,
}

/// Two clusters, and the right to use them.
struct Pair {
    clusters: [Kubernetes; 2],
    joined: Mutex<Option<&'static Joined>>,
}

/// A pair that no other test uses while this value lives.
struct Turn {
    clusters: &'static [Kubernetes; 2],
    joined: MutexGuard<'static, Option<&'static Joined>>,
}

impl Turn {
    /// Waits for the first pair that is free. `None`, out loud, if there are no clusters.
    async fn take() -> Option<Self> {
        static PAIRS: OnceCell<Vec<Pair>> = OnceCell::const_new();
        let Ok(config) = std::env::var("ISTHMUS_TEST_KUBECONFIG") else {
            skip("ISTHMUS_TEST_KUBECONFIG does not name Kubernetes clusters");
            return None;
        };
        let turn = async |pair: &'static Pair| Self { clusters: &pair.clusters, joined: pair.joined.lock().await };
        let pairs = PAIRS.get_or_init(|| Pair::all_in(&config)).await;
        Some(select_all(pairs.iter().map(|pair| Box::pin(turn(pair)))).await.0)
    }
}

impl Pair {
    /// Pairs the contexts of a kubeconfig, in the order of their names.
    async fn all_in(config: &str) -> Vec<Self> {
        let mut contexts = Command::new("kubectl");
        let contexts = contexts.env("KUBECONFIG", config).args(["config", "get-contexts", "-o", "name"]).output().await;
        let contexts = String::from_utf8(contexts.expect("kubectl is installed").stdout).expect("text");
        let contexts: Vec<&str> = contexts.lines().collect();
        assert!(contexts.len() >= 2, "{config} has fewer than two contexts");
        let cluster = |context: &str| Kubernetes { config: config.to_owned(), context: context.to_owned() };
        let pair = |contexts: &[&str; 2]| Self { clusters: contexts.map(cluster), joined: Mutex::default() };
        contexts.as_chunks().0.iter().map(pair).collect()
    }
}

impl Clusters {
    /// `None`, out loud, if there are none.
    async fn joined() -> Option<Self> {
        let mut turn = Turn::take().await?;
        let clusters @ [east, west] = turn.clusters;
        if turn.joined.is_none() {
            tokio::join!(east.prepare(), west.prepare());
            let dns = west.dns().await;
            joining::install(clusters).await;
            *turn.joined = Some(Box::leak(Box::new(Joined { dns, has_reviews: OnceCell::new() })));
        }
        let Joined { dns, has_reviews } = (*turn.joined)?;
        Some(Self { east, west, dns, has_reviews, _turn: turn })
    }

    /// Runs [`REVIEWS`] in both clusters, also with sidecars in us-east, and exports it from both, first from us-east. Returns its name, and its
    /// address for pods without a sidecar in us-west.
    async fn with_reviews(&self) -> (String, String) {
        let export = service_export("reviews").replace("shop", "books");
        let run = async || {
            tokio::join!(self.east.run_reviews("books"), self.west.run_reviews("books"), self.east.run_reviews("mesh"));
            self.east.apply(&export).await;
        };
        self.has_reviews.get_or_init(run).await;
        let address = self.west.imported().await;
        // It is gone once the cluster has left.
        self.west.apply(&export).await;
        self.west.wait_for_condition("Ready").await;
        (host("reviews").replace("shop", "books"), address)
    }
}

/// A cluster of the test.
struct Kubernetes {
    config: String,
    context: String,
}

impl Kubernetes {
    fn command<'a>(&self, program: &str, args: impl IntoIterator<Item = &'a str>) -> Command {
        let mut command = Command::new(program);
        command.env("KUBECONFIG", &self.config).args(["--context", &self.context]).args(args).kill_on_drop(true);
        command
    }

    /// Runs a program with `input`, and returns what it prints.
    async fn run<'a>(&self, program: &str, args: impl IntoIterator<Item = &'a str>, input: &str) -> String {
        let mut command = self.command(program, args);
        let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("it is installed");
        running.stdin.take().expect("piped").write_all(input.as_bytes()).await.expect("read");
        let output = timeout(HANG_GUARD, running.wait_with_output()).await;
        let output = output.map_err(|_| &command).expect("it ends in time").expect("it ran");
        assert!(output.status.success(), "{command:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    async fn kubectl<'a>(&self, args: impl IntoIterator<Item = &'a str>, input: &str) -> String {
        self.run("kubectl", args, input).await
    }

    async fn isthmus<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> String {
        self.run(crate::federation::binary(), args, "").await
    }

    /// A command that asks no cluster.
    async fn isthmus_alone<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> String {
        let output = Command::new(crate::federation::binary()).args(args).output().await.expect("it ran");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    async fn shell(&self, script: &str, arguments: &[&str]) -> String {
        let mut shell = Command::new("sh");
        shell.env("KUBECONFIG", &self.config).args(["-c", script, "sh", &self.context]).args(arguments);
        let output = shell.stdout(Stdio::piped()).spawn().expect("sh runs").wait_with_output().await.expect("it ran");
        assert!(output.status.success(), "{script}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Runs the script `ISTHMUS_TEST_MACHINES` for the cluster of context `$1`. With `off` or `on` as `$2` it switches the power
    /// of node `$3`. With `down` it deletes the cluster; with `up` it starts it, and prints the path of its kubeconfig last.
    /// With `stop` and `kit` it ends the controller of load balancers and volumes.
    async fn machines(&self, arguments: &[&str]) -> String {
        self.shell(&std::env::var("ISTHMUS_TEST_MACHINES").expect("`.ci/losses` sets it"), arguments).await
    }

    async fn has_all_gateways(&self) {
        self.kubectl(["-n", "isthmus-system", "rollout", "status", "statefulset/isthmus"], "").await;
    }

    async fn apply(&self, manifest: &str) {
        self.kubectl(["apply", "-f", "-"], manifest).await;
    }

    async fn delete(&self, manifest: &str) {
        self.kubectl(["delete", "-f", "-"], manifest).await;
    }

    async fn apply_all(&self, objects: &[Value]) {
        self.apply(&json!({ "apiVersion": "v1", "kind": "List", "items": objects }).to_string()).await;
    }

    /// Applies [`REVIEWS`] in a namespace, and waits until it runs.
    async fn run_reviews(&self, namespace: &str) {
        self.apply(&REVIEWS.replace("shop", namespace)).await;
        let rolled_out = ["-n", namespace, "rollout", "status", "deployment/reviews", "--timeout=5m"];
        self.kubectl(rolled_out, "").await;
        self.kubectl(["-n", namespace, "wait", "--for=condition=ready", "pod/client", "--timeout=5m"], "").await;
    }

    /// Calls from a client's pod until the call succeeds, and returns the response.
    async fn call(&self, namespace: &str, options: &str) -> String {
        let curl = format!("curl -sS --fail --retry 30 --retry-all-errors --retry-delay 1 {options}");
        self.exec(namespace, "client", &curl).await
    }

    /// Has a client's pod call again and again, also while the API server is away.
    async fn start_calls(&self, namespace: &str, options: &str) {
        let call = format!("curl -s -m 10 -o /dev/null -w '%{{http_code}} %{{errormsg}}\\n' {options}");
        let script = format!(
            "(until test -f /tmp/end; do {call}; sleep 0.02; done; mv /tmp/end /tmp/ended) > /tmp/calls 2>&1 &"
        );
        self.exec(namespace, "client", &script).await;
    }

    /// Ends the calls, after 200 at least. Returns a line for each, `200` if all was well.
    async fn end_calls(&self, namespace: &str) -> Vec<String> {
        let script = "until [ $(wc -l < /tmp/calls) -gt 200 ]; do sleep 0.5; done; \
            touch /tmp/end; until test -f /tmp/ended; do sleep 0.1; done; rm /tmp/ended; cat /tmp/calls";
        let calls = self.exec(namespace, "client", script).await;
        calls.lines().map(|call| call.trim().to_owned()).collect()
    }

    /// Runs a script in a container of a client's pod.
    async fn exec(&self, namespace: &str, container: &str, script: &str) -> String {
        self.kubectl(["-n", namespace, "exec", "client", "-c", container, "--", "sh", "-c", script], "").await
    }

    /// The address of `books/reviews` for pods without a sidecar.
    async fn imported(&self) -> String {
        wait_for("a ServiceImport", async || {
            let objects = self.kubectl(["-n", "books", "get", "serviceimports", "-o", "name"], "").await;
            if !objects.contains("reviews") {
                return None;
            }
            let address = self.get("books", "serviceimport/reviews", ".spec.ips[0]").await;
            Some(address).filter(|address| !address.is_empty())
        })
        .await
    }

    /// Waits for a condition of the export of `books/reviews`.
    async fn wait_for_condition(&self, kind: &str) {
        let path = format!(".status.conditions[?(@.type==\"{kind}\")].status");
        let holds = async || self.get("books", "serviceexport/reviews", &path).await == "True";
        wait_until(kind, holds).await;
    }

    /// Creates the namespaces, empty, and the kinds of other projects.
    async fn prepare(&self) {
        // An interrupted run leaves its gateways.
        let _ = self.command(crate::federation::binary(), ["uninstall", "--purge", "--force"]).output().await;
        let namespaces = [
            "shop",
            "books",
            "mcs",
            "mesh",
            "bookinfo",
            "pods",
            "outside",
            "hub",
            "laptop",
            "plain",
            "labeled",
            "mixed",
            "restricted",
            "isthmus-system",
            "isthmus-node",
        ];
        self.kubectl(["delete", "namespace", "--ignore-not-found"].into_iter().chain(namespaces), "").await;
        let kinds = [
            (GATEWAY_API, "GatewayClass", "gatewayclasses", "Cluster"),
            (GATEWAY_API, "Gateway", "gateways", "Namespaced"),
            (GATEWAY_API, "GRPCRoute", "grpcroutes", "Namespaced"),
            (GATEWAY_API, "HTTPRoute", "httproutes", "Namespaced"),
            (GATEWAY_API, "ListenerSet", "listenersets", "Namespaced"),
            (GATEWAY_API, "TCPRoute", "tcproutes", "Namespaced"),
            (GATEWAY_API, "TLSRoute", "tlsroutes", "Namespaced"),
            (GATEWAY_API, "ReferenceGrant", "referencegrants", "Namespaced"),
            (ISTIO, "DestinationRule", "destinationrules", "Namespaced"),
            (ISTIO, "Gateway", "gateways", "Namespaced"),
            (ISTIO, "ServiceEntry", "serviceentries", "Namespaced"),
            (ISTIO, "VirtualService", "virtualservices", "Namespaced"),
            ("security.istio.io", "AuthorizationPolicy", "authorizationpolicies", "Namespaced"),
            ("about.k8s.io", "ClusterProperty", "clusterproperties", "Cluster"),
        ];
        self.apply_all(&kinds.map(definition)).await;
        self.apply(NAMESPACES).await;
    }

    async fn get(&self, namespace: &str, object: &str, path: &str) -> String {
        self.kubectl(["-n", namespace, "get", object, "-o", &format!("jsonpath={{{path}}}")], "").await
    }

    /// The configuration of the cluster's DNS.
    async fn dns(&self) -> String {
        let maps = ["get", "configmap", "coredns", "node-local-dns", "kube-dns", "--ignore-not-found"];
        let options = ["-n", "kube-system", "-o", "jsonpath={.items[*].data}"];
        self.kubectl(maps.into_iter().chain(options), "").await
    }
}
