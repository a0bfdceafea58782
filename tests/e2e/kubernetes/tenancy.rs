//! A team that writes objects in its own namespace harms no other one.

use isthmus_tests::harness::wait_until;

use super::{Clusters, SOON};

/// Objects of `outside` that aim at all Gateways, and at the pod at `ADDRESS`, which a Service lists as its own.
const OBJECTS: &str = "
apiVersion: v1
kind: Service
metadata: {name: claimed, namespace: outside}
spec: {ports: [{name: tcp, port: 8080}]}
---
apiVersion: discovery.k8s.io/v1
kind: EndpointSlice
metadata:
  name: claimed
  namespace: outside
  labels: {kubernetes.io/service-name: claimed}
  annotations: {isthmus.dev/sidecar-port: '15006'}
addressType: IPv4
ports: [{name: tcp, port: 8080}]
endpoints: [{addresses: [ADDRESS]}]
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: pod, namespace: outside}
spec: {action: DENY, rules: [{}], targetRefs: [{group: '', kind: Service, name: claimed}]}
---
apiVersion: security.istio.io/v1
kind: AuthorizationPolicy
metadata: {name: class, namespace: outside}
spec: {action: DENY, rules: [{}], targetRefs: [{group: gateway.networking.k8s.io, kind: GatewayClass, name: isthmus}]}
";

#[tokio::test(flavor = "multi_thread")]
async fn objects_of_one_namespace_stop_no_call_in_another() {
    let Some(clusters) = Clusters::joined().await else { return };
    clusters.with_reviews().await;
    let east = clusters.east;
    let pod = east.get("mesh", "endpointslices", ".items[0].endpoints[0].addresses[0]").await;
    let objects = OBJECTS.replace("ADDRESS", &pod);
    east.apply(&objects).await;
    let said =
        async |name: &str| east.get("outside", &format!("authorizationpolicy/{name}"), ".status.conditions[0]").await;
    wait_until(SOON, "one policy to be accepted", async || said("pod").await.contains("True")).await;
    wait_until(SOON, "the other one to be refused", async || said("class").await.contains("trusted_namespaces")).await;
    for target in ["reviews:9080".to_owned(), format!("{pod}:8080")] {
        let headers = east.exec("mesh", "client", &format!("curl -sS http://{target}/")).await;
        assert!(headers.contains("/ns/mesh/sa/default"), "{target}: {headers}");
    }
    east.delete(&objects).await;
}
