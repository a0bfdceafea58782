//! The plan for a namespace that runs in another mesh.

use serde_json::{Value, json};

use super::{Clusters, Scope};

/// The pod stands for one of Istio's. It is never scheduled, which the plan does not need.
const LEGACY: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: legacy}
---
apiVersion: v1
kind: Pod
metadata: {name: web, namespace: legacy, labels: {app: web}}
spec:
  schedulingGates: [{name: example.com/never}]
  containers: [{name: web, image: web}, {name: istio-proxy, image: proxyv2, args: [proxy, sidecar]}]
---
apiVersion: v1
kind: Service
metadata: {name: web, namespace: legacy}
spec: {selector: {app: web}, ports: [{name: http, port: 80}]}
---
apiVersion: networking.istio.io/v1
kind: VirtualService
metadata: {name: plain, namespace: legacy}
spec: {hosts: [web], http: [{timeout: 1s, route: [{destination: {host: web}}]}]}
---
apiVersion: networking.istio.io/v1
kind: DestinationRule
metadata: {name: tuned, namespace: legacy}
spec: {host: web, trafficPolicy: {connectionPool: {http: {maxRequestsPerConnection: 1}}}}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: login, namespace: legacy}
spec: {action: CUSTOM, provider: {name: unknown}, rules: [{}]}
---
apiVersion: networking.istio.io/v1
kind: Gateway
metadata: {name: cross-network, namespace: legacy}
spec:
  selector: {istio: eastwestgateway}
  servers: [{port: {number: 15443, name: tls, protocol: TLS}, tls: {mode: AUTO_PASSTHROUGH}, hosts: ['*.local']}]
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn the_plan_validates_objects_as_the_gateways_do() {
    let Clusters { east, .. } = &Clusters::joined(Scope::CommonNamespaces).await;
    east.apply(LEGACY).await;
    let plan = east.isthmus(["migrate", "plan", "-n", "legacy", "-o", "json"]).await;
    east.kubectl(["delete", "namespace", "legacy"], "").await;
    let plan: Value = serde_json::from_str(&plan).expect("JSON");
    let namespace = &plan["namespaces"][0];
    assert_eq!(namespace["workloads"]["Pod web"]["istio"], 1, "{plan:#}");
    assert_eq!(namespace["unchanged"][0], "VirtualService plain", "{plan:#}");
    let different = namespace["different"].to_string();
    assert!(different.contains("maxRequestsPerConnection"), "{plan:#}");
    assert!(different.contains("chooses another gateway") && !different.contains("it is served"), "{plan:#}");
    assert_eq!(namespace["replace"][0]["object"], "AuthorizationPolicy login", "{plan:#}");
    assert!(plan["next"].to_string().contains("label namespace legacy"), "{plan:#}");
}

/// Linkerd's injector writes such annotations by itself, for ports that are opaque here too.
const OPAQUE: &str = "
apiVersion: v1
kind: Namespace
metadata: {name: opaque}
---
apiVersion: v1
kind: Service
metadata: {name: mysql, namespace: opaque, annotations: {config.linkerd.io/opaque-ports: '3306,7000'}}
spec: {ports: [{name: a, port: 3306}, {name: tcp, port: 7000}, {name: http, port: 80}]}
---
apiVersion: v1
kind: Service
metadata: {name: queue, namespace: opaque, annotations: {config.linkerd.io/opaque-ports: 7000-7009}}
spec: {ports: [{port: 7001}]}
";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn the_plan_names_only_those_opaque_ports_of_linkerd_that_would_be_inspected() {
    let Clusters { east, .. } = &Clusters::joined(Scope::CommonNamespaces).await;
    east.apply(OPAQUE).await;
    let plan = east.isthmus(["migrate", "plan", "-n", "opaque", "-o", "json"]).await;
    east.kubectl(["delete", "namespace", "opaque"], "").await;
    let plan: Value = serde_json::from_str(&plan).expect("JSON");
    let reason = "config.linkerd.io/opaque-ports has no effect: give port 7001 `appProtocol: tcp`";
    assert_eq!(plan["namespaces"][0]["replace"], json!([{ "object": "Service queue", "reasons": [reason] }]));
}
