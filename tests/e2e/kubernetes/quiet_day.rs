//! The short form of the [quiet day](crate::quiet_day): Kubernetes itself scales, rolls out and restarts.

use std::process::Stdio;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_tests::harness::HANG_GUARD;
use rand::rngs::StdRng;
use rand::seq::SliceRandom;
use rand::{Rng, SeedableRng};
use serde::Deserialize;
use serde_json::{Value, json};
use tokio::io::AsyncReadExt;
use tokio::process::Child;
use tokio::time::{Instant, sleep, timeout};

use super::pods::{NAMESPACES, client, export};
use super::{Clusters, Kubernetes, Scope};
use crate::quiet_day::{failover_events, seed, unix_millis};

/// The services in both clusters: an ordinary one, a sticky one, and one whose standby is us-west.
const WEB: &str = "quiet-web";
const CART: &str = "quiet-cart";
const DB: &str = "quiet-db";
/// How long a pod of [`WEB`] takes to start, in seconds.
const SLOW_START: &str = "25";
/// The longest pause before a chore.
const PAUSE_MAX: Duration = Duration::from_secs(15);

#[derive(Clone, Copy, Debug)]
enum Chore {
    /// Grows [`WEB`] from one pod to four, and shrinks it again.
    Scale,
    Rollout(&'static str),
    RestartGateways,
    Rotate,
}

/// The output of `calls.py`.
#[derive(Deserialize)]
struct CallReport {
    calls: u32,
    violations: Vec<String>,
}

/// The Deployment, Service and ServiceExport of `name`. The pods of [`DB`] have no sidecar.
fn objects(name: &str, cluster: &str) -> [Value; 3] {
    let metadata = json!({ "name": name, "namespace": "pods" });
    let startup = if name == WEB { SLOW_START } else { "0" };
    let container = json!({
        "name": "application", "image": "python:3-slim",
        "command": ["python3", "-c", include_str!("quiet_day/application.py"), cluster, startup],
        "readinessProbe": { "httpGet": { "path": "/ready", "port": 8080 }, "periodSeconds": 2, "timeoutSeconds": 10 },
        "lifecycle": { "preStop": { "exec": { "command": ["sleep", "5"] } } },
        "resources": { "requests": { "cpu": "20m" } },
    });
    let labels = json!({ "app": name, "isthmus.dev/inject": if name == DB { "disabled" } else { "enabled" } });
    let deployment = json!({
        "apiVersion": "apps/v1", "kind": "Deployment", "metadata": metadata,
        "spec": {
            "selector": { "matchLabels": { "app": name } },
            "template": { "metadata": { "labels": labels }, "spec": { "containers": [container] } },
        },
    });
    let service = json!({
        "apiVersion": "v1", "kind": "Service", "metadata": metadata,
        "spec": { "selector": { "app": name }, "ports": [{ "name": "http", "port": 80, "targetPort": 8080 }] },
    });
    let mut export = export(name);
    if name == DB {
        let priority = if cluster == "us-east" { "1" } else { "2" };
        export["metadata"]["annotations"] = json!({ "isthmus.dev/priority": priority });
    }
    [deployment, service, export]
}

fn global_name(service: &str) -> String {
    format!("{service}.pods.svc.clusterset.local")
}

async fn deploy(cluster: &Kubernetes, name: &str) {
    let sticky = json!({
        "apiVersion": "networking.istio.io/v1", "kind": "DestinationRule",
        "metadata": { "name": CART, "namespace": "pods" },
        "spec": {
            "host": global_name(CART),
            "trafficPolicy": { "loadBalancer": { "consistentHash": { "httpHeaderName": "x-user" } } },
        },
    });
    let services = [WEB, CART, DB];
    let all = services.iter().flat_map(|service| objects(service, name)).chain(NAMESPACES.map(client)).chain([sticky]);
    cluster.apply_all(&Vec::from_iter(all)).await;
    for service in services {
        cluster.roll_out(service).await;
    }
    for namespace in NAMESPACES {
        cluster.kubectl(["-n", namespace, "wait", "--for=condition=ready", "pod/client", "--timeout=5m"], "").await;
    }
}

/// Starts the calls of the client in `namespace`. They end when the child's input is closed.
async fn start_caller(cluster: &Kubernetes, name: &str, namespace: &str) -> Child {
    let exec = ["-n", namespace, "exec", "-i", "client", "-c", "client", "--", "python3", "-c"];
    let targets = [(WEB, name), (CART, name), (DB, "us-east")];
    let mut command = cluster.command("kubectl", exec);
    command.arg(include_str!("quiet_day/calls.py"));
    command.args(targets.map(|(service, expected)| format!("{}={expected}", global_name(service))));
    let mut caller = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn().expect("kubectl runs");
    let begun = timeout(HANG_GUARD, caller.stdout.as_mut().expect("piped").read_u8()).await;
    begun.expect("each service answers").expect("the calls begin");
    caller
}

async fn perform(cluster: &Kubernetes, chore: Chore) {
    match chore {
        Chore::Scale => {
            for replicas in ["--replicas=4", "--replicas=1"] {
                cluster.kubectl(["-n", "pods", "scale", "deployment", WEB, replicas], "").await;
                cluster.roll_out(WEB).await;
            }
        }
        Chore::Rollout(service) => {
            cluster.kubectl(["-n", "pods", "rollout", "restart", "deployment", service], "").await;
            cluster.roll_out(service).await;
        }
        Chore::RestartGateways => {
            cluster.kubectl(["-n", "isthmus-system", "rollout", "restart", "statefulset/isthmus"], "").await;
            cluster.wait_for_gateway_rollout().await;
        }
        Chore::Rotate => drop(cluster.isthmus(["ca", "rotate"]).await),
    }
}

/// Performs `chores` one after the other, in a random order and with random pauses.
async fn perform_shuffled(cluster: &Kubernetes, mut chores: Vec<Chore>, mut rng: StdRng) {
    let began = Instant::now();
    chores.shuffle(&mut rng);
    for chore in chores {
        sleep(rng.gen_range(Duration::ZERO..PAUSE_MAX)).await;
        println!("after {:.0?} in {}: {chore:?}", began.elapsed(), cluster.context);
        perform(cluster, chore).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes, five minutes: `just nightly` runs it"]
async fn routine_work_fails_and_moves_no_call() {
    let mut rng = StdRng::seed_from_u64(seed());
    let clusters = Clusters::joined(Scope::Exclusive).await;
    let Clusters { east, west, .. } = clusters;
    let named = [(east, "us-east"), (west, "us-west")];
    join_all(named.map(|(cluster, name)| deploy(cluster, name))).await;
    let mut callers = Vec::new();
    for (cluster, name) in named {
        for namespace in NAMESPACES {
            callers.push((format!("{namespace} in {name}"), start_caller(cluster, name, namespace).await));
        }
    }
    let began = unix_millis();

    // The lists overlap. `ca rotate` shares one with the restart of the gateway that it talks to.
    let lists = [
        (east, vec![Chore::Scale, Chore::Rollout(DB), Chore::Rollout(CART)]),
        (east, vec![Chore::RestartGateways, Chore::Rotate]),
        (west, vec![Chore::Rollout(WEB), Chore::Rollout(CART)]),
        (west, vec![Chore::RestartGateways]),
    ];
    join_all(lists.map(|(cluster, chores)| perform_shuffled(cluster, chores, StdRng::seed_from_u64(rng.r#gen()))))
        .await;

    let mut violations = Vec::new();
    for (place, caller) in callers {
        let output = timeout(HANG_GUARD, caller.wait_with_output()).await.expect("it ends").expect("it ran");
        let report: CallReport = serde_json::from_slice(&output.stdout).expect("what the program prints");
        println!("{place}: {} calls, {} violations", report.calls, report.violations.len());
        violations.extend(report.violations.iter().map(|call| format!("{place}: {call}")));
    }
    let at_standby = west.kubectl(["-n", "pods", "logs", &format!("deployment/{DB}")], "").await;
    let at_standby = at_standby.lines().filter(|line| ["GET", "POST"].contains(line));
    violations.extend(at_standby.map(|method| format!("a {method} reached the standby")));
    for (cluster, name) in named {
        let listed = serde_json::from_str(&cluster.isthmus(["event", "list", "-o", "json"]).await).expect("JSON");
        violations.extend(failover_events(listed, began).iter().map(|event| format!("{name} has the event {event}")));
    }
    assert!(violations.is_empty(), "{violations:#?}");
}
