//! A team that writes objects in its own namespace harms no other one.

use isthmus_tests::harness::wait_until;

use super::{Clusters, Scope};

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
#[ignore = "needs Kubernetes"]
async fn objects_of_one_namespace_stop_no_call_in_another() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    clusters.with_reviews().await;
    let east = clusters.east;
    let pod = east.get("mesh", "endpointslices", ".items[0].endpoints[0].addresses[0]").await;
    let objects = OBJECTS.replace("ADDRESS", &pod);
    east.apply(&objects).await;
    let said =
        async |name: &str| east.get("outside", &format!("authorizationpolicy/{name}"), ".status.conditions[0]").await;
    wait_until("one policy to be accepted", async || said("pod").await.contains("True")).await;
    wait_until("the other one to be refused", async || said("class").await.contains("trusted_namespaces")).await;
    for target in ["reviews:9080".to_owned(), format!("{pod}:8080")] {
        let headers = east.exec("mesh", "client", &format!("curl -sS http://{target}/")).await;
        assert!(headers.contains("/ns/mesh/sa/default"), "{target}: {headers}");
    }
    east.delete(&objects).await;
}

/// Returns the manifests of a Gateway in the namespace `outside` and of its parameters ConfigMap, which holds
/// `service`.
fn gateway(name: &str, service: &str) -> String {
    format!(
        "---
{{apiVersion: v1, kind: ConfigMap, metadata: {{name: {name}, namespace: outside}}, data: {{service: '{service}'}}}}
---
apiVersion: gateway.networking.k8s.io/v1
kind: Gateway
metadata: {{name: {name}, namespace: outside}}
spec:
  gatewayClassName: isthmus
  infrastructure: {{parametersRef: {{group: '', kind: ConfigMap, name: {name}}}}}
  listeners: [{{name: http, port: 80, protocol: HTTP, hostname: {name}.example.org}}]
"
    )
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn invalid_or_forbidden_gateway_parameters_fail_only_that_gateway() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    let east = clusters.east;
    let cases = [
        ("a", "metadata: {annotations: {example.com/public: true}}", "in quotes"),
        ("b", "metadata: {annotations: {example.org/public: a}}", "ingress_team_fields"),
        ("c", "spec: {loadBalancerIP: 192.0.2.7}", "ingress_team_fields"),
        ("d", "metadata: {annotations: {example.com/a b: a}}", "refused its Service"),
        ("e", "{metadata: {annotations: {example.com/team: e}}, spec: {type: ClusterIP}}", "Programmed"),
    ];
    let objects = cases.map(|(name, service, _)| gateway(name, service)).concat();
    east.apply(&objects).await;
    for (name, _, expected) in cases {
        let gateway = format!("gateways.gateway.networking.k8s.io/{name}");
        let says = async || {
            east.get("outside", &gateway, ".status.conditions[*]['reason', 'message']").await.contains(expected)
        };
        wait_until(&format!("{name} to say {expected}"), says).await;
    }
    let written = east.get("isthmus-system", "services", ".items[*].metadata.annotations").await;
    assert!(written.contains("outside/e.example.org/80/Http") && !written.contains("example.org/public"), "{written}");
    east.delete(&objects).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn editing_an_older_gateway_cannot_claim_another_namespaces_host() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    let east = clusters.east;
    let gateway = |namespace: &str, hosts: &str| {
        format!(
            "---\n{{apiVersion: networking.istio.io/v1, kind: Gateway, metadata: {{name: edited, namespace: {namespace}}}, \
             spec: {{servers: [{{port: {{name: http, number: 80, protocol: HTTP}}, hosts: [{hosts}]}}]}}}}\n"
        )
    };
    let services = async || east.get("isthmus-system", "services", ".items[*].metadata.annotations").await;
    for (namespace, hosts, claim) in [
        ("mesh", "old.example.org", "mesh/old.example.org/"),
        ("outside", "young.example.org", "outside/young.example.org/"),
        ("mesh", "young.example.org, free.example.org", "mesh/free.example.org/"),
    ] {
        east.apply(&gateway(namespace, hosts)).await;
        wait_until(claim, async || services().await.contains(claim)).await;
    }
    let claims = services().await;
    assert!(claims.contains("outside/young.example.org/") && !claims.contains("mesh/young"), "{claims}");
    east.delete(&(gateway("mesh", "a.example.org") + &gateway("outside", "a.example.org"))).await;
}
