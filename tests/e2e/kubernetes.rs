//! Kubernetes clusters. `ISTHMUS_TEST_KUBECONFIG` names the kubeconfig of two clusters, in which the image of the chart
//! runs the binary of this build. Their pods may have the same addresses, and only those of the first can be reached
//! from here. Their namespaces `shop`, `books`, `mcs`, `mesh`, `bookinfo`, `pods`, `outside`, `hub`, `laptop`, `plain`,
//! `labeled`, `mixed`, `restricted`, `limited`, `legacy`, `opaque`, `isthmus-system` and `isthmus-node` are made and
//! deleted.
//!
//! The clusters are joined once. Tests that stay in different namespaces run at the same time, and the others alone.

mod administration;
mod bookinfo;
mod clock;
mod conformance;
mod databases;
mod diagnosis;
mod door;
mod gitops;
mod host_instances;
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
mod platforms;
mod pods;
mod quiet_day;
mod quotas;
mod readers;
mod restore;
mod restricted;
mod steering;
mod tenancy;

use std::process::Stdio;

use isthmus_tests::harness::{HANG_GUARD, wait_for, wait_for_ok, wait_until};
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

/// Enough consecutive calls to reach both gateways of a cluster. Their Service picks a gateway at random, and each
/// gateway sees changes independently.
const CALLS_TO_REACH_BOTH_GATEWAYS: usize = 20;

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

/// Two clusters that are joined.
struct Clusters {
    east: &'static Kubernetes,
    west: &'static Kubernetes,
    /// The configuration of the DNS of us-west before it joined.
    dns: &'static str,
    /// Whether [`Self::with_reviews`] has run.
    has_reviews: &'static OnceCell<()>,
    _turn: Turn,
}

/// The state of the clusters while they are joined.
struct Joined {
    dns: String,
    has_reviews: OnceCell<()>,
}

static JOINED: Mutex<Option<&'static Joined>> = Mutex::const_new(None);

/// The part of the clusters that a test needs for itself.
#[derive(Clone, Copy)]
enum Scope {
    /// Namespaces that no other test uses.
    OwnNamespaces,
    /// The test uses shared state: the namespaces `books`, `mesh` and `outside`, and us-east's ingress and problem
    /// list.
    CommonNamespaces,
    /// The test needs the clusters to itself, because it changes gateways or members, or needs an idle machine.
    Exclusive,
}

/// A guard that reserves a [`Scope`] of the clusters until it is dropped.
struct Turn {
    clusters: &'static [Kubernetes; 2],
    _locks: Vec<MutexGuard<'static, ()>>,
}

impl Turn {
    /// Reserves `scope`. Only one test per shared scope runs at a time, because two control planes leave no capacity
    /// for more on two cores.
    async fn take(scope: Scope) -> Self {
        static CLUSTERS: OnceCell<[Kubernetes; 2]> = OnceCell::const_new();
        static LOCKS: [Mutex<()>; 3] = [const { Mutex::const_new(()) }; 3];
        let [exclusive, common, own] = &LOCKS;
        let locks = match scope {
            Scope::OwnNamespaces => vec![own.lock().await],
            Scope::CommonNamespaces => vec![common.lock().await],
            // Take `exclusive` first, so that waiting exclusive tests do not stop other tests from running
            // concurrently.
            Scope::Exclusive => vec![exclusive.lock().await, common.lock().await, own.lock().await],
        };
        Self { clusters: CLUSTERS.get_or_init(Kubernetes::first_two).await, _locks: locks }
    }

    /// Takes both clusters for a test that installs Isthmus itself.
    async fn unjoined() -> Self {
        let turn = Self::take(Scope::Exclusive).await;
        *JOINED.lock().await = None;
        turn
    }
}

impl Clusters {
    async fn joined(scope: Scope) -> Self {
        let turn = Turn::take(scope).await;
        let clusters @ [east, west] = turn.clusters;
        let mut joined = JOINED.lock().await;
        if joined.is_none() {
            tokio::join!(east.prepare(), west.prepare());
            let dns = west.dns().await;
            joining::install(clusters).await;
            *joined = Some(Box::leak(Box::new(Joined { dns, has_reviews: OnceCell::new() })));
        }
        let Joined { dns, has_reviews } = joined.expect("they have joined");
        Self { east, west, dns, has_reviews, _turn: turn }
    }

    /// Runs [`REVIEWS`] in both clusters, also with sidecars in us-east, and exports it from both, first from us-east.
    /// Returns its name, and its address for pods without a sidecar in us-west.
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
    /// The first two contexts of the kubeconfig, in the order of their names.
    async fn first_two() -> [Self; 2] {
        let config = std::env::var("ISTHMUS_TEST_KUBECONFIG").expect("ISTHMUS_TEST_KUBECONFIG is set");
        let mut contexts = Command::new("kubectl");
        let contexts =
            contexts.env("KUBECONFIG", &config).args(["config", "get-contexts", "-o", "name"]).output().await;
        let contexts = String::from_utf8(contexts.expect("kubectl is installed").stdout).expect("text");
        let mut contexts = contexts.lines().map(str::to_owned);
        [(); 2].map(|()| Self { config: config.clone(), context: contexts.next().expect("two contexts") })
    }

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

    /// Runs an `isthmus` command that contacts no cluster, and returns its stdout.
    async fn isthmus_offline<'a>(&self, args: impl IntoIterator<Item = &'a str>) -> String {
        let output = Command::new(crate::federation::binary()).args(args).output().await.expect("it ran");
        assert!(output.status.success(), "{output:?}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Waits until `isthmus check` prints `words` and succeeds. It rightly fails while a stalled gateway is not ready.
    async fn wait_for_warning(&self, words: &str) {
        wait_for_ok(words, async || {
            let output = self.command(crate::federation::binary(), ["check"]).output().await.expect("it ran");
            let warns = output.status.success() && String::from_utf8_lossy(&output.stdout).contains(words);
            if warns { Ok(()) } else { Err(output) }
        })
        .await;
    }

    async fn shell(&self, script: &str, arguments: &[&str]) -> String {
        let mut shell = Command::new("sh");
        shell.env("KUBECONFIG", &self.config).args(["-c", script, "sh", &self.context]).args(arguments);
        let output = shell.stdout(Stdio::piped()).spawn().expect("sh runs").wait_with_output().await.expect("it ran");
        assert!(output.status.success(), "{script}");
        String::from_utf8(output.stdout).expect("text")
    }

    /// Runs the script `ISTHMUS_TEST_MACHINES` for the cluster of context `$1`. With `off` or `on` as `$2` it switches
    /// the power of node `$3`. With `down` it deletes the cluster; with `up` it starts it, and prints the path of its
    /// kubeconfig last. With `stop` and `kit` it ends the controller of load balancers and volumes.
    async fn run_machines_script(&self, arguments: &[&str]) -> String {
        self.shell(&std::env::var("ISTHMUS_TEST_MACHINES").expect("`.ci/losses` sets it"), arguments).await
    }

    async fn wait_for_gateway_rollout(&self) {
        self.kubectl(["-n", "isthmus-system", "rollout", "status", "statefulset/isthmus"], "").await;
    }

    async fn apply(&self, manifest: &str) {
        let file = tempfile::NamedTempFile::new().expect("created");
        std::fs::write(&file, manifest).expect("written");
        let path = file.path().to_str().expect("text");
        // The API server refuses a pod until a controller has given its new namespace a service account.
        let output = wait_for("kubectl apply", async || {
            let output = self.command("kubectl", ["apply", "-f", path]).output().await.expect("it is installed");
            let is_early = String::from_utf8_lossy(&output.stderr).contains("error looking up service account");
            (!is_early).then_some(output)
        })
        .await;
        assert!(output.status.success(), "{output:?}");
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

    /// Stops the background calls once there are at least 200. Returns one line per call, which is `200` on success.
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
            "limited",
            "legacy",
            "opaque",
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
