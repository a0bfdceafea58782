//! The outbound policy `registryOnly`, on Kubernetes: a pod with a sidecar reaches external hosts only if a
//! ServiceEntry lists them. The API server of the other cluster is such a host, under a name that the test gives it.

use isthmus_tests::harness::wait_until;

use super::{Clusters, Scope};

const NAME: &str = "api.example.com";

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn only_listed_hosts_are_reached() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    clusters.with_reviews().await;
    let cluster = clusters.east;
    let other = clusters.west;
    let server = ["config", "view", "--minify", "-o", "jsonpath={.clusters[0].cluster.server}"];
    let server = other.kubectl(server, "").await;
    let address = server.trim_start_matches("https://").trim_end_matches('/');
    let (ip, port) = address.rsplit_once(':').expect("an address with a port");
    // The status, or 000 for a connection that was closed.
    let status = async |options: &str| {
        let curl = format!("curl -sk -m 10 -o /dev/null -w '%{{http_code}}' {options} || true");
        cluster.exec("mesh", "client", &curl).await
    };
    let named = format!("--resolve {NAME}:{port}:{ip} https://{NAME}:{port}/readyz");
    let unnamed = format!("https://{address}/readyz");
    for call in [&named, &unnamed] {
        assert_eq!(status(call).await, "000", "{call}");
    }
    assert_eq!(status(&format!("--resolve {NAME}:80:{ip} http://{NAME}/")).await, "403", "requests are answered");
    let inside = "https://kubernetes.default.svc/readyz";
    assert_ne!(status(inside).await, "000", "Services of the cluster are no external hosts");
    let entry = format!(
        "apiVersion: networking.istio.io/v1\nkind: ServiceEntry\nmetadata: {{name: api, namespace: mesh}}\nspec:\n  hosts: [{NAME}]\n  \
         resolution: STATIC\n  endpoints: [{{address: {ip}}}]\n  ports: [{{number: {port}, name: tls, protocol: TLS}}]\n"
    );
    cluster.apply(&entry).await;
    wait_until("the host to be reachable", async || status(&named).await != "000").await;
    assert_ne!(status(&unnamed).await, "000", "by its address too");
}
