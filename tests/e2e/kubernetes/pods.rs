//! Calls between clusters follow the pods.

use std::collections::BTreeMap;
use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_tests::harness::{HANG_GUARD, wait_and_confirm, wait_until};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Child;
use tokio::time::{sleep, timeout};

use super::{Clusters, Kubernetes, Scope};

/// Where pods have a sidecar, and where not.
pub(super) const NAMESPACES: [&str; 2] = ["pods", "outside"];
/// The CPU request of an application, and of its sidecar: together that of a gateway. A busy node shares its time by
/// requests, and a pod with much less than its neighbours misses its probes.
const CPU: &str = "50m";

/// The output of `calls.py`.
#[derive(Debug, Deserialize)]
struct Calls {
    /// The number of answers of each pod.
    pods: BTreeMap<String, u32>,
    failed: Vec<String>,
}

impl Calls {
    fn assert_served(&self) {
        let answered: u32 = self.pods.values().sum();
        assert!(self.failed.is_empty(), "{} failed, {answered} did not: {:#?}", self.failed.len(), self.failed);
    }

    /// Asserts that `pods` pods answered, each between 2/3 and 3/2 of an equal share of the calls.
    fn assert_equal_shares(&self, pods: u32) {
        let all: u32 = self.pods.values().sum();
        let is_fair = |count: u32| 3 * count * pods >= 2 * all && 2 * count * pods <= 3 * all;
        assert_eq!(self.pods.len(), pods as usize, "{self:?}");
        assert!(self.pods.values().all(|count| is_fair(*count)), "{self:?}");
    }
}

impl Clusters {
    /// Calls a service in us-east from two clients in us-west, with and without a sidecar. Runs for at least `seconds`,
    /// and until `meanwhile` completes.
    async fn call(&self, service: &str, rate: u32, seconds: u32, meanwhile: impl Future<Output = ()>) -> [Calls; 2] {
        let url = format!("http://{service}.pods.svc.clusterset.local:80/");
        let rate = rate.to_string();
        let seconds = seconds.to_string();
        let begin = async |namespace: &str| {
            let exec = ["-n", namespace, "exec", "-i", "client", "-c", "client", "--"];
            let program = ["python3", "-c", include_str!("pods/calls.py"), &url, &rate, &seconds];
            let mut command = self.west.command("kubectl", exec.into_iter().chain(program));
            let mut client = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("kubectl runs");
            client.stdout.as_mut().expect("piped").read_u8().await.expect("the calls begin");
            client
        };
        let end = async |client: Child| {
            // This closes the client's input.
            let output = timeout(HANG_GUARD, client.wait_with_output()).await.expect("it ends").expect("it ran");
            serde_json::from_slice(&output.stdout).expect("what the program prints")
        };
        let (meshed, outside) = tokio::join!(begin(NAMESPACES[0]), begin(NAMESPACES[1]));
        meanwhile.await;
        tokio::join!(end(meshed), end(outside)).into()
    }

    /// Waits until `count` pods whose names begin with `prefix` have answered the calls that each client is making.
    async fn until_answered_by(&self, count: usize, prefix: &str) {
        let script = format!("until [ $(ls /tmp | grep -c ^answered-by-{prefix}) -ge {count} ]; do sleep 0.2; done");
        for namespace in NAMESPACES {
            self.west.exec(namespace, "client", &script).await;
        }
    }

    /// Replaces the pods of earlier tests by those of a new service, exports it, and waits until both clients reach it.
    async fn run(&self, name: &str, replicas: u32, delay: &str, labels: Value) {
        // The node has no room for the pods of all tests.
        self.east.kubectl(["-n", "pods", "delete", "deployments", "--all"], "").await;
        self.east.apply_all(&[deployment(name, name, replicas, delay, labels), service(name), export(name)]).await;
        self.west.apply_all(&NAMESPACES.map(client)).await;
        self.east.roll_out(name).await;
        for namespace in NAMESPACES {
            let script = format!(
                "import urllib.request as u; u.urlopen('http://{name}.pods.svc.clusterset.local:80/', timeout=5)"
            );
            let answers = async || {
                let command = ["-n", namespace, "exec", "client", "-c", "client", "--", "python3", "-c", &script];
                self.west.command("kubectl", command).output().await.is_ok_and(|output| output.status.success())
            };
            wait_until(&format!("{name} to answer a client in {namespace}"), answers).await;
        }
    }
}

impl Kubernetes {
    pub(super) async fn roll_out(&self, deployment: &str) {
        let status = ["-n", "pods", "rollout", "status", &format!("deployment/{deployment}"), "--timeout=5m"];
        self.kubectl(status, "").await;
    }
}

/// A pod in us-west whose container only waits.
pub(super) fn client(namespace: &str) -> Value {
    let container = json!({ "name": "client", "image": "python:3-slim", "command": ["sleep", "infinity"] });
    json!({
        "apiVersion": "v1", "kind": "Pod", "metadata": { "name": "client", "namespace": namespace },
        "spec": { "terminationGracePeriodSeconds": 0, "containers": [container] },
    })
}

fn service(name: &str) -> Value {
    let ports =
        json!([{ "name": "http", "port": 80, "targetPort": 8080 }, { "name": "grpc", "port": 81, "targetPort": 9090 }]);
    json!({
        "apiVersion": "v1", "kind": "Service", "metadata": { "name": name, "namespace": "pods" },
        "spec": { "selector": { "app": name }, "ports": ports },
    })
}

pub(super) fn export(name: &str) -> Value {
    json!({ "apiVersion": "multicluster.x-k8s.io/v1alpha1", "kind": "ServiceExport", "metadata": { "name": name, "namespace": "pods" } })
}

/// Pods with the label `app`, and further labels.
fn deployment(name: &str, app: &str, replicas: u32, delay: &str, labels: Value) -> Value {
    let container = json!({
        "name": "application", "image": "python:3-slim",
        "command": ["python3", "-c", include_str!("pods/application.py"), delay],
        // With the default timeout of a second, one stall of the machine takes all pods out of the Service.
        "readinessProbe": {
            "httpGet": { "path": "/ready", "port": 8080 }, "periodSeconds": 1, "failureThreshold": 1, "timeoutSeconds": 10,
        },
        "resources": { "requests": { "cpu": CPU } },
    });
    let mut all = json!({ "app": app, "deployment": name });
    for (label, value) in labels.as_object().into_iter().flatten() {
        all[label] = value.clone();
    }
    json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": { "name": name, "namespace": "pods" },
        "spec": {
            "replicas": replicas,
            "selector": { "matchLabels": { "deployment": name } },
            "template": {
                "metadata": { "labels": all, "annotations": { "isthmus.dev/sidecar-cpu": CPU } },
                "spec": { "terminationGracePeriodSeconds": 15, "containers": [container] },
            },
        },
    })
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, a full run"]
async fn a_rolling_update_fails_no_call_from_another_cluster() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.run("rolling", 3, "0", json!({})).await;
    let update = async {
        clusters.until_answered_by(3, "rolling").await;
        clusters.east.kubectl(["-n", "pods", "rollout", "restart", "deployment/rolling"], "").await;
        clusters.east.roll_out("rolling").await;
        clusters.until_answered_by(6, "rolling").await;
        let pods =
            async || clusters.east.kubectl(["-n", "pods", "get", "pods", "-l", "app=rolling", "-o", "name"], "").await;
        wait_until("the old pods to be gone", async || pods().await.lines().count() == 3).await;
    };
    let calls = clusters.call("rolling", 15, 0, update).await;
    calls.iter().for_each(Calls::assert_served);
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, two minutes: `just nightly` runs it"]
async fn a_pod_that_left_its_service_gets_no_call_from_another_cluster() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    // Run one more pod than will leave: with no other pod left, terminating pods would still get calls.
    clusters.run("leaving", 4, "0", json!({})).await;
    for why in ["another label", "not ready", "it ignores SIGTERM"] {
        let [calls, _] = clusters.call("leaving", 15, 1, async {}).await;
        let pod = calls.pods.into_keys().next().expect("one that answers");
        let leave = async {
            let touch = async |file: &str| {
                let touch = ["-n", "pods", "exec", &pod, "-c", "application", "--", "touch", file];
                clusters.east.kubectl(touch, "").await;
            };
            clusters.until_answered_by(1, &pod).await;
            if why == "it ignores SIGTERM" {
                touch("/tmp/stubborn").await;
                // With this grace period the pod outlives the test's wait, and so could still answer.
                clusters
                    .east
                    .kubectl(["-n", "pods", "delete", "pod", &pod, "--wait=false", "--grace-period=3600"], "")
                    .await;
            } else if why == "not ready" {
                touch("/tmp/unready").await;
                let condition = async || {
                    let path = ".status.conditions[?(@.type==\"Ready\")].status";
                    clusters.east.get("pods", &format!("pod/{pod}"), path).await == "False"
                };
                wait_until("the pod to be unready", condition).await;
            } else {
                clusters.east.kubectl(["-n", "pods", "label", "pod", &pod, "app-"], "").await;
            }
            // The pod must stop getting calls even though the running clients have open connections to it.
            let script = format!("rm -f /tmp/answered-by-{pod}; sleep 3; ls /tmp");
            let answered =
                async || join_all(NAMESPACES.map(|namespace| clusters.west.exec(namespace, "client", &script))).await;
            wait_and_confirm(why, answered, |pods| !pods.concat().contains(&pod)).await;
        };
        clusters.call("leaving", 15, 0, leave).await.iter().for_each(Calls::assert_served);
    }
    // Force the deletion, because the kubelet does not shorten a grace period that has begun.
    clusters.east.kubectl(["-n", "pods", "delete", "pods", "--all", "--force"], "").await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, an idle machine, a full run"]
async fn replicas_get_equal_shares_of_calls_from_another_cluster() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.run("equal", 3, "0.1", json!({})).await;
    for calls in clusters.call("equal", 20, 30, async {}).await {
        calls.assert_served();
        calls.assert_equal_shares(3);
    }
}

/// Sends all calls to the pods of one version.
const SUBSET: &str = "
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: parted, namespace: pods}
spec:
  host: parted
  trafficPolicy: {loadBalancer: {simple: LEAST_REQUEST}}
  subsets: [{name: v2, labels: {version: v2}}]
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: parted, namespace: pods}
spec:
  hosts: [parted]
  http: [{route: [{destination: {host: parted, subset: v2}}]}]
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, an idle machine, a full run"]
async fn the_pods_of_a_subset_get_equal_shares() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.run("parted", 1, "0.1", json!({ "version": "v1" })).await;
    clusters.east.apply_all(&[deployment("second", "parted", 2, "0.1", json!({ "version": "v2" }))]).await;
    clusters.east.roll_out("second").await;
    clusters.west.apply_all(&[service("parted"), export("parted")]).await;
    clusters.west.apply(SUBSET).await;
    let is_followed = |calls: &Calls| calls.failed.is_empty() && calls.pods.keys().all(|pod| pod.starts_with("second"));
    wait_until("the route", async || clusters.call("parted", 20, 1, async {}).await.iter().all(is_followed)).await;
    for calls in clusters.call("parted", 20, 15, async {}).await {
        assert!(is_followed(&calls), "{calls:?}");
        calls.assert_equal_shares(2);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, an idle machine, a full run"]
async fn pods_with_and_without_a_sidecar_get_equal_shares() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.run("mixed", 1, "0.1", json!({})).await;
    let without = deployment("plain", "mixed", 3, "0.1", json!({ "isthmus.dev/inject": "disabled" }));
    clusters.east.apply_all(&[without]).await;
    clusters.east.roll_out("plain").await;
    // Until the other cluster knows the new pods, and their slow start is over.
    clusters.call("mixed", 20, 13, async {}).await;
    // Long, because callers follow the latencies, which differ by chance for some seconds.
    for calls in clusters.call("mixed", 20, 60, async {}).await {
        calls.assert_served();
        calls.assert_equal_shares(4);
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn a_service_moves_to_other_pods_without_a_failed_call() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.run("blue", 2, "0", json!({})).await;
    clusters.east.apply_all(&[deployment("green", "green", 2, "0", json!({}))]).await;
    clusters.east.roll_out("green").await;
    let moves = async {
        clusters.until_answered_by(2, "blue").await;
        for app in ["green", "blue", "green"] {
            let selector = format!("{{\"spec\": {{\"selector\": {{\"app\": \"{app}\"}}}}}}");
            clusters.east.kubectl(["-n", "pods", "patch", "service", "blue", "-p", &selector], "").await;
            tokio::join!(clusters.until_answered_by(2, app), sleep(Duration::from_secs(3)));
        }
    };
    for calls in clusters.call("blue", 15, 0, moves).await {
        calls.assert_served();
        assert_eq!(calls.pods.len(), 4, "{calls:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, three minutes: `just nightly` runs it"]
async fn gateway_restarts_abort_no_in_flight_response() {
    let clusters = Clusters::joined(Scope::Exclusive).await;
    clusters.run("slow", 2, "1", json!({})).await;
    let restart = async {
        let both = [clusters.east, clusters.west].map(async |cluster| {
            for action in ["restart", "status"] {
                cluster.kubectl(["-n", "isthmus-system", "rollout", action, "statefulset/isthmus"], "").await;
            }
        });
        let [east, west] = both;
        tokio::join!(east, west);
    };
    let calls = clusters.call("slow", 10, 0, restart).await;
    calls.iter().for_each(Calls::assert_served);
}
