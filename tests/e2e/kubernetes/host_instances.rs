//! Services whose instances are host names. The cluster's DNS resolves `A-B-C-D.NAMESPACE.pod.cluster.local` to any
//! address, and the installation lets `books` use the names below `cluster.local`.

use isthmus_tests::harness::wait_until;

use super::{Clusters, Scope};

/// Returns the exported Service `books/managed`.
fn managed(host: &str, health_port: u16) -> String {
    format!(
        "
apiVersion: v1
kind: Service
metadata:
  name: managed
  namespace: books
  annotations: {{isthmus.dev/instance-hosts: {host}, isthmus.dev/health-check: '{{port: {health_port}}}'}}
spec: {{ports: [{{name: http, port: 80, targetPort: 8080}}, {{name: tcp-closed, port: 81}}]}}
---
{{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {{name: managed, namespace: books}}}}
"
    )
}

fn name_of(address: &str) -> String {
    format!("{}.books.pod.cluster.local", address.replace('.', "-"))
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn annotated_service_exports_a_host_unless_that_belongs_to_the_cluster() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    clusters.with_reviews().await;
    let Clusters { east, west, .. } = clusters;
    let pod = async |namespace| {
        east.get(namespace, "pods", ".items[?(@.metadata.labels.app==\"reviews\")].status.podIP").await
    };

    let status = async || east.get("books", "serviceexport/managed", ".status.conditions[*].message").await;
    let alias = "
apiVersion: v1
kind: Service
metadata: {name: managed, namespace: books}
spec: {type: ExternalName, externalName: db.example.com}
---
{apiVersion: multicluster.x-k8s.io/v1beta1, kind: ServiceExport, metadata: {name: managed, namespace: books}}
";
    east.apply(alias).await;
    wait_until("the status to name the annotation", async || status().await.contains("instance-hosts")).await;
    east.delete(alias).await;

    east.apply(&managed("'db.example.com/orders'", 80)).await;
    wait_until("the status to quote the value", async || status().await.contains("db.example.com/orders")).await;
    east.apply(&managed("db.example.com", 80)).await;
    wait_until("the status to name the setting", async || status().await.contains("`instance_hosts`")).await;

    for (host, reason) in [
        ("kubernetes.default.svc.cluster.local".to_owned(), "a Service's"),
        (name_of(&pod("mesh").await), "in use by the namespace mesh"),
        (name_of(&east.get("books", "pod/client", ".status.hostIP").await), "a node's"),
    ] {
        east.apply(&managed(&host, 80)).await;
        wait_until(reason, async || east.isthmus(["problem", "list"]).await.contains(reason)).await;
    }

    let own = name_of(&pod("books").await);
    east.apply(&managed(&own, 80)).await;
    for cluster in [east, west] {
        cluster.call("books", "http://managed.books.svc.clusterset.local/").await;
    }
    east.apply(&managed(&own, 81)).await;
    let has_failed = async || {
        let services: serde_json::Value =
            serde_json::from_str(&east.isthmus(["-o", "json", "service", "list"]).await).expect("JSON");
        let mut all = services["services"].as_array().into_iter().flatten();
        all.any(|service| service["name"] == "books/managed" && service["backends"][0]["ready"] == 0)
    };
    wait_until("the health check to fail", has_failed).await;
    east.delete(&managed(&own, 81)).await;
}
