//! The federation of docs/how-to/gitops.md: two clusters are made from files alone, and each in turn is deleted and
//! built again.
//!
//! Their load balancers behave as that of k3s, which gives an address only to a Service with a ready pod. The test
//! takes the last two clusters of `.ci/losses`.

use std::fs::{read_to_string, write};
use std::path::Path;
use std::time::Duration;

use isthmus_tests::harness::wait_until;
use serde_json::{Value, json};
use tokio::time::sleep;

use super::{Kubernetes, Turn};
use crate::federation::{DOMAIN, host};
use crate::interop::installed;
use crate::vault::{Vault, isthmus};
use crate::workload::service_export;

const SYSTEM: &str = "isthmus-system";
const NAMES: [&str; 2] = ["us-east", "us-west"];

/// The files of one cluster.
struct Files {
    chart: String,
    secrets: Vec<Value>,
}

impl Kubernetes {
    /// Deletes the cluster, and starts an empty one.
    async fn rebuilt(&self) -> Self {
        self.run_machines_script(&["down"]).await;
        let config = self.run_machines_script(&["up"]).await.lines().last().expect("a kubeconfig").to_owned();
        Self { config, context: self.context.clone() }
    }

    async fn address(&self) -> String {
        self.kubectl(["get", "nodes", "-o", "jsonpath={.items[0].status.addresses[0].address}"], "").await
    }

    /// Applies the chart before the Secrets that it needs.
    async fn apply_files(&self, Files { chart, secrets }: &Files) {
        let namespace = |name| json!({ "apiVersion": "v1", "kind": "Namespace", "metadata": { "name": name } });
        self.apply_all(&[SYSTEM, "books"].map(namespace)).await;
        self.apply(chart).await;
        self.apply_all(secrets).await;
    }

    /// Once one gateway is ready, sets the node's address as the Service's load balancer address. Then waits for the
    /// second gateway.
    async fn assign_load_balancer(&self) {
        let is_ready = async || !self.get(SYSTEM, "statefulset/isthmus", ".status.readyReplicas").await.is_empty();
        wait_until("a ready gateway", is_ready).await;
        self.kubectl(["-n", SYSTEM, "wait", "--for=jsonpath={.status.phase}=Bound", "pvc", "--all"], "").await;
        self.run_machines_script(&["stop", "kit"]).await;
        let status =
            json!({ "status": { "loadBalancer": { "ingress": [{ "ip": self.address().await }] } } }).to_string();
        let patch = ["-n", SYSTEM, "patch", "service/isthmus-eastwest", "--subresource=status", "-p", &status];
        // Repeat the patch: the load balancer controller removes the address until it has stopped.
        let has_stayed = async || {
            sleep(Duration::from_secs(1)).await;
            self.kubectl(patch, "").await.contains("no change")
        };
        wait_until("the address to stay", has_stayed).await;
        self.wait_for_gateway_rollout().await;
    }

    async fn wait_for_log(&self, text: &str) {
        let has_said = async || {
            let log = self.command("kubectl", ["-n", SYSTEM, "logs", "isthmus-0"]).output().await.expect("it ran");
            String::from_utf8_lossy(&log.stdout).contains(text)
        };
        wait_until(text, has_said).await;
    }

    async fn roots(&self) -> Value {
        let ca: Value = serde_json::from_str(&self.isthmus(["ca", "show", "-o", "json"]).await).expect("JSON");
        ca["roots"].as_array().into_iter().flatten().map(|root| root["key"].clone()).collect()
    }
}

/// Makes the root and the credentials, and renders the chart for each cluster, before anything runs.
async fn files(helm: &Path, addresses: [String; 2]) -> [Files; 2] {
    let vault = Vault::new(DOMAIN).await;
    let mut credentials = Vec::new();
    for name in NAMES {
        let root =
            ["credential", "create", name, "--federation", DOMAIN, "--root-cert", "root/root.crt", "--out", name];
        let rights = ["--role", "keeper", "--administrator", "--silence", "10s"];
        let created = isthmus(vault.path(), &[&root[..], &rights].concat()).await;
        credentials.push(serde_json::from_slice::<Value>(&created.stdout).expect("an entry"));
    }
    let read = |file: &str| read_to_string(vault.path().join(file)).expect("written");
    let secret = |name: &str, data: Value| json!({ "apiVersion": "v1", "kind": "Secret", "metadata": { "name": name, "namespace": SYSTEM }, "stringData": data });
    [0, 1].map(|own| {
        let config = json!({
            "federation": DOMAIN, "cluster": NAMES[own], "locality": NAMES[own], "found": own == 0,
            "join": { "peers": [addresses[1 - own]], "deadline": "20s" },
            "declare": { "credentials": credentials, "export_rules": [{ "scope": "books", "clusters": NAMES }] },
        });
        let values = json!({ "config": config, "eastWest": { "loadBalancerClass": "example.com/k3s" }, "inject": { "redirectBy": "node" } });
        write(vault.path().join("values.json"), values.to_string()).expect("written");
        let chart = concat!(env!("CARGO_MANIFEST_DIR"), "/../../deploy/chart");
        let template = ["template", "isthmus", chart, "--include-crds", "--kube-version=1.34.0", "--values=values.json"];
        let render = || std::process::Command::new(helm).current_dir(vault.path()).args(template).output().expect("it ran");
        assert_eq!(render(), render());
        let mut secrets = vec![secret("isthmus-credential", json!({ "token": read(NAMES[own]) }))];
        let root = json!({ "root.crt": read("root/root.crt"), "root.key": read("root/root.key") });
        secrets.extend((own == 0).then(|| secret("isthmus-root", root)));
        Files { chart: String::from_utf8(render().stdout).expect("text"), secrets }
    })
}

/// Exports a service from `server`, and asserts that `client` can call it.
async fn call(client: &Kubernetes, server: &Kubernetes) {
    tokio::join!(client.run_reviews("books"), server.run_reviews("books"));
    server.apply(&service_export("reviews").replace("shop", "books")).await;
    let name = host("reviews").replace("shop", "books");
    let address = client.imported().await;
    let answer = client.call("books", &format!("--resolve {name}:9080:{address} http://{name}:9080/")).await;
    assert!(answer.contains(&name), "{answer}");
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes to destroy, five minutes: `just nightly` runs it"]
async fn clusters_installed_by_gitops_rejoin_after_a_rebuild() {
    let Turn { clusters: [any, _], .. } = &Turn::unjoined().await;
    let [helm] = installed(["helm"]);
    let contexts = any.kubectl(["config", "get-contexts", "-o", "name"], "").await;
    let mut last =
        contexts.lines().rev().map(|context| Kubernetes { config: any.config.clone(), context: context.to_owned() });
    let west = last.next().expect("a cluster");
    let east = last.next().expect("a cluster");
    let east = east.rebuilt().await;
    let west = west.rebuilt().await;
    let [east_files, west_files] = files(Path::new(&helm), [east.address().await, west.address().await]).await;

    west.apply_files(&west_files).await;
    east.apply_files(&east_files).await;
    tokio::join!(east.assign_load_balancer(), west.assign_load_balancer());
    call(&west, &east).await;
    let roots = east.roots().await;
    for (cluster, files) in [(&east, &east_files), (&west, &west_files)] {
        // Nothing that the gateways have written differs from the files.
        assert_eq!(cluster.kubectl(["diff", "-f", "-"], &files.chart).await, "");
        cluster.apply_files(files).await;
        assert_eq!(cluster.kubectl(["get", "jobs", "--all-namespaces", "-o", "name"], "").await, "");
    }

    let west = west.rebuilt().await;
    west.apply_files(&west_files).await;
    west.assign_load_balancer().await;
    call(&west, &east).await;
    west.wait_for_fault_tolerance("any one gateway, and us-west; if us-east is lost, take over in us-west").await;

    // The founder holds the majority of votes, so its loss requires a manual takeover.
    let east = east.rebuilt().await;
    east.apply_files(&east_files).await;
    east.wait_for_log("isthmus registry takeover").await;
    west.isthmus(["registry", "takeover", "--yes"]).await;
    east.assign_load_balancer().await;
    call(&east, &west).await;
    assert_eq!(east.roots().await, roots);
}
