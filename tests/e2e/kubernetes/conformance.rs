//! The demands that the conformance suite of the Multi-Cluster Services API (KEP-1645), release v0.5.0, makes of two
//! clusters.

use isthmus_tests::harness::{wait_for, wait_until};
use serde_json::{Value, json};

use super::{Clusters, Kubernetes, Scope};

/// Servers that say their address before their clients say anything, and a client.
const PODS: &str = r#"
apiVersion: apps/v1
kind: StatefulSet
metadata: {name: hello, namespace: mcs}
spec:
  serviceName: pods
  replicas: 2
  selector: {matchLabels: {app: hello}}
  template:
    metadata: {labels: {app: hello}}
    spec:
      terminationGracePeriodSeconds: 0
      containers:
        - name: hello
          image: python:3-slim
          command:
            - python3
            - -c
            - |
              from socketserver import *
              class Hello(BaseRequestHandler):
                  def handle(self):
                      self.request.sendall(self.request.getsockname()[0].encode())
              ThreadingTCPServer(("", 42), Hello).serve_forever()
---
apiVersion: v1
kind: Pod
metadata: {name: client, namespace: mcs}
spec:
  terminationGracePeriodSeconds: 0
  containers: [{name: client, image: python:3-slim, command: [sleep, infinity]}]
"#;

/// Connects ten times, and prints what the servers say.
const CONNECT: &str =
    "import socket,sys\nfor _ in range(10): print(socket.create_connection(sys.argv[1:], 5).recv(99).decode())";

/// A Service of [`PODS`].
fn service(name: &str, spec: Value) -> Value {
    let mut service = json!({
        "apiVersion": "v1",
        "kind": "Service",
        "metadata": { "name": name, "namespace": "mcs", "labels": { "own": "yes" } },
        "spec": { "selector": { "app": "hello" }, "ports": [port("tcp", 42)] },
    });
    for (field, value) in spec.as_object().into_iter().flatten() {
        service["spec"][field] = value.clone();
    }
    service
}

fn port(name: &str, number: u16) -> Value {
    json!({ "name": name, "port": number, "protocol": name.trim_end_matches('2').to_uppercase(), "targetPort": 42 })
}

fn export(name: &str, label: &str) -> Value {
    json!({
        "apiVersion": "multicluster.x-k8s.io/v1beta1",
        "kind": "ServiceExport",
        "metadata": { "name": name, "namespace": "mcs" },
        "spec": { "exportedLabels": { "team": label }, "exportedAnnotations": { "contact": label } },
    })
}

impl Kubernetes {
    /// Waits until the ServiceImport `name` satisfies `is_right`, and returns it.
    async fn import(&self, name: &str, what: &str, is_right: impl Fn(&Value) -> bool) -> Value {
        wait_for(&format!("{name} in {}: {what}", self.context), async || {
            let found = ["-n", "mcs", "get", "serviceimport", name, "--ignore-not-found", "-o", "json"];
            let import: Value = serde_json::from_str(&self.kubectl(found, "").await).unwrap_or_default();
            is_right(&import).then_some(import)
        })
        .await
    }

    async fn wait_for_conflict(&self, name: &str, reasons: &str) {
        let object = format!("serviceexport/{name}");
        let reason = async || self.get("mcs", &object, ".status.conditions[?(@.type==\"Conflict\")].reason").await;
        wait_until(&format!("{name}: {reasons}"), async || reason().await == reasons).await;
    }

    async fn in_client(&self, command: &str) -> Vec<String> {
        let output = self.kubectl(["-n", "mcs", "exec", "client", "--", "sh", "-c", command], "").await;
        output.split_whitespace().map(str::to_owned).collect()
    }

    /// The answers of the cluster's DNS, sorted.
    async fn resolve(&self, kind: &str, name: &str) -> Vec<String> {
        let mut answers = self.in_client(&format!("dig +short {kind} {name}")).await;
        answers.sort();
        answers
    }

    /// The pods that answer at a service's port.
    async fn connect(&self, name: &str, port: u16) -> Vec<String> {
        // Each gateway and kube-proxy learn of a new service by themselves.
        let connect = format!("python3 -c '{CONNECT}' {} {port} || true", host(name));
        let ten_answers = async || Some(self.in_client(&connect).await).filter(|answers| answers.len() == 10);
        let mut answers = wait_for(&format!("{name}:{port} from {}", self.context), ten_answers).await;
        answers.sort();
        answers.dedup();
        answers
    }

    /// The addresses of the servers.
    async fn servers(&self) -> Vec<String> {
        let pods = ["-n", "mcs", "get", "pods", "-l", "app=hello", "-o", "jsonpath={.items[*].status.podIP}"];
        let mut addresses: Vec<String> = self.kubectl(pods, "").await.split(' ').map(str::to_owned).collect();
        addresses.sort();
        addresses
    }
}

fn host(service: &str) -> String {
    format!("{service}.mcs.svc.clusterset.local")
}

/// The names of what both clusters export.
const SHARED: [&str; 5] = ["labels", "union", "numbers", "names", "types"];

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn services_are_exported_and_imported_as_the_standard_says() {
    let Clusters { east, west, .. } = &Clusters::joined(Scope::OwnNamespaces).await;
    let clusters = [east, west];
    for cluster in clusters {
        cluster.apply(PODS).await;
    }
    for cluster in clusters {
        cluster.kubectl(["-n", "mcs", "rollout", "status", "statefulset/hello", "--timeout=5m"], "").await;
        cluster.kubectl(["-n", "mcs", "wait", "--for=condition=ready", "pod/client", "--timeout=5m"], "").await;
    }
    export_all(east, west).await;
    one_exporter(east, west).await;
    several_exporters(east, west).await;
    headless(east, west).await;
    withdraw(east, west).await;
}

/// Exports of us-east are the older ones.
async fn export_all(east: &Kubernetes, west: &Kubernetes) {
    let both = json!([port("tcp", 42), port("udp", 42)]);
    let affinity = json!({
        "ports": both,
        "sessionAffinity": "ClientIP",
        "sessionAffinityConfig": { "clientIP": { "timeoutSeconds": 10 } },
        "trafficDistribution": "PreferClose",
    });
    let alias = json!({ "type": "ExternalName", "externalName": "example.com", "selector": null, "ports": null });
    let mut objects = vec![
        service("alone", affinity),
        service("pods", json!({ "clusterIP": "None", "ports": both })),
        service("alias", alias),
        service("private", json!({})),
    ];
    objects.extend(SHARED.map(|name| service(name, json!({}))));
    let exported = SHARED.into_iter().chain(["alone", "pods", "alias"]);
    objects.extend(exported.map(|name| export(name, "first")));
    east.apply_all(&objects).await;
    for name in SHARED {
        west.import(name, "is there", Value::is_object).await;
    }
    let mut objects = vec![
        service("alone", json!({})),
        service("labels", json!({})),
        service("union", json!({ "ports": [port("tcp", 42), port("sctp", 142)] })),
        service("numbers", json!({ "ports": [port("tcp", 4242)] })),
        service("names", json!({ "ports": [port("tcp2", 4242)] })),
        service("types", json!({ "clusterIP": "None" })),
    ];
    objects.extend(SHARED.map(|name| export(name, if name == "labels" { "second" } else { "first" })));
    west.apply_all(&objects).await;
}

async fn one_exporter(east: &Kubernetes, west: &Kubernetes) {
    let servers = east.servers().await;
    for cluster in [east, west] {
        let import = cluster.import("alone", "its address", |import| import["spec"]["ips"].is_array()).await;
        let spec = &import["spec"];
        let metadata = &import["metadata"];
        let expected = json!({
            "type": "ClusterSetIP",
            "ips": spec["ips"],
            "ipFamilies": ["IPv4"],
            "ports": [
                { "name": "tcp", "port": 42, "protocol": "TCP" },
                { "name": "udp", "port": 42, "protocol": "UDP" },
            ],
            "sessionAffinity": "ClientIP",
            "sessionAffinityConfig": { "clientIP": { "timeoutSeconds": 10 } },
            "internalTrafficPolicy": "Cluster",
            "trafficDistribution": "PreferClose",
        });
        assert_eq!(*spec, expected);
        assert_eq!(
            (&metadata["labels"]["team"], &metadata["annotations"]["contact"]),
            (&json!("first"), &json!("first"))
        );
        assert!(metadata["labels"]["own"].is_null(), "only exported labels: {metadata}");
        let address = spec["ips"][0].as_str().expect("an address").to_owned();
        let name = host("alone");
        wait_until("its name", async || cluster.resolve("A", &name).await == [address.clone()]).await;
        let record = ["0", "0", "42", &format!("{name}.")];
        wait_until("its port", async || cluster.resolve("SRV", &name).await == record).await;
        let own = cluster.get("mcs", "service/alone", ".spec.clusterIP").await;
        assert_eq!(cluster.resolve("A", "alone.mcs.svc.cluster.local").await, [own]);
        let answers = cluster.connect("alone", 42).await;
        assert!(answers.iter().all(|answer| servers.contains(answer)), "only us-east exports it: {answers:?}");
        assert_eq!(cluster.slices("alone").await, [address]);
        for absent in ["private", "alias"] {
            assert!(cluster.resolve("A", &host(absent)).await.is_empty(), "{absent}");
            cluster.import(absent, "is not there", Value::is_null).await;
        }
    }
    let valid = ".status.conditions[?(@.type==\"Valid\")].status";
    assert_eq!(east.get("mcs", "serviceexport/alias", valid).await, "False");
}

impl Kubernetes {
    /// The addresses in the EndpointSlices of an imported service, sorted.
    async fn slices(&self, name: &str) -> Vec<String> {
        let label = format!("multicluster.kubernetes.io/service-name={name},multicluster.kubernetes.io/source-cluster");
        let path = "jsonpath={.items[*].endpoints[*].addresses[*]}";
        let addresses = self.kubectl(["-n", "mcs", "get", "endpointslices", "-l", &label, "-o", path], "").await;
        let mut addresses: Vec<String> = addresses.split_whitespace().map(str::to_owned).collect();
        addresses.sort();
        addresses
    }
}

/// The union of ports, and the older export where they disagree. Both clusters hear of it.
async fn several_exporters(east: &Kubernetes, west: &Kubernetes) {
    for (name, reasons, ports) in [
        ("labels", "LabelsConflict,AnnotationsConflict", &["tcp 42"][..]),
        ("union", "PortConflict", &["tcp 42", "sctp 142"]),
        ("numbers", "PortConflict", &["tcp 42"]),
        ("names", "PortConflict", &["tcp 42", "tcp2 4242"]),
        ("types", "TypeConflict", &["tcp 42"]),
    ] {
        for cluster in [east, west] {
            cluster.wait_for_conflict(name, reasons).await;
            let has_ports = |import: &Value| {
                let port = |port: &Value| format!("{} {}", port["name"].as_str().unwrap_or_default(), port["port"]);
                let found: Vec<String> = import["spec"]["ports"].as_array().into_iter().flatten().map(port).collect();
                found == ports
                    && import["metadata"]["labels"]["team"] == "first"
                    && import["spec"]["type"] == "ClusterSetIP"
            };
            cluster.import(name, "the union of both", has_ports).await;
        }
    }
    let servers = [east.servers().await, west.servers().await];
    for cluster in [east, west] {
        for (name, port, exporter) in [("numbers", 42, 0), ("names", 42, 0), ("names", 4242, 1)] {
            let answers = cluster.connect(name, port).await;
            let is_exporter = answers.iter().all(|answer| servers[exporter].contains(answer));
            assert!(is_exporter, "{name}:{port}: {answers:?}, exported by {:?}", servers[exporter]);
        }
    }
}

/// Each instance of a headless service has a name.
async fn headless(east: &Kubernetes, west: &Kubernetes) {
    let servers = east.servers().await;
    let name = host("pods");
    for cluster in [east, west] {
        let import = cluster.import("pods", "is headless", |import| import["spec"]["type"] == "Headless").await;
        assert!(import["spec"]["ips"].is_null(), "{import}");
        wait_until("all instances", async || cluster.resolve("A", &name).await.len() == 2).await;
        let addresses = cluster.resolve("A", &name).await;
        assert_eq!(
            addresses == servers,
            cluster.context == east.context,
            "other clusters give them addresses of their own"
        );
        wait_until("their slices", async || cluster.slices("pods").await == addresses).await;
        let records = cluster.in_client(&format!("dig +short SRV {name}")).await;
        for pod in ["hello-0", "hello-1"] {
            let address = east.get("mcs", &format!("pod/{pod}"), ".status.podIP").await;
            let name = format!("{pod}.us-east.{name}");
            let connect = format!("python3 -c '{CONNECT}' {name} 42 || true");
            wait_until(&name, async || cluster.in_client(&connect).await == [address.as_str(); 10]).await;
            assert!(records.contains(&format!("{name}.")), "{records:?}");
        }
        assert_eq!(records.len(), 8, "one for TCP and UDP: {records:?}");
    }
}

/// An import exists as long as somebody exports it.
async fn withdraw(east: &Kubernetes, west: &Kubernetes) {
    let withdraw = ["-n", "mcs", "delete", "serviceexports", "labels", "alone", "pods"];
    east.kubectl(withdraw, "").await;
    for cluster in [east, west] {
        for name in ["alone", "pods"] {
            cluster.import(name, "is gone", Value::is_null).await;
            wait_until("no slices", async || cluster.slices(name).await.is_empty()).await;
        }
        let is_second = |import: &Value| import["metadata"]["labels"]["team"] == "second";
        cluster.import("labels", "the other export is left", is_second).await;
    }
    west.kubectl(["-n", "mcs", "delete", "serviceexport", "labels"], "").await;
    east.import("labels", "is gone", Value::is_null).await;
    for cluster in [east, west] {
        cluster.kubectl(["delete", "namespace", "--wait=false", "mcs"], "").await;
    }
}
