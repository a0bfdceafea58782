//! Calls within one cluster, and routes for them.

use isthmus_tests::harness::{wait_and_confirm, wait_until};

use super::{Clusters, Kubernetes, Scope};

const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: reviews, namespace: mesh}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews}]
  rules:
    - filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: x-route, value: followed}]}}]
      backendRefs: [{name: reviews, port: 9080}]
";

/// A GRPCRoute, and a route for a service of another namespace.
const FURTHER_ROUTES: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: calls, namespace: mesh}
spec:
  parentRefs: [{group: '', kind: Service, name: calls}]
  rules:
    - matches: [{method: {service: shop.Reviews}}]
      backendRefs: [{name: reviews, port: 9080}]
---
apiVersion: gateway.networking.k8s.io/v1
kind: HTTPRoute
metadata: {name: consumer, namespace: mesh}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews, namespace: books}]
  rules:
    - filters: [{type: ResponseHeaderModifier, responseHeaderModifier: {set: [{name: x-route, value: consumer}]}}]
      backendRefs: [{name: reviews, namespace: books, port: 9080}]
";

impl Kubernetes {
    /// Waits until a route of the namespace `mesh` is accepted.
    async fn wait_for_route(&self, route: &str) {
        let accepted = ".status.parents[*].conditions[*].status";
        wait_until(route, async || self.get("mesh", route, accepted).await == "True True").await;
    }

    /// Applies [`ROUTE`], which adds a field to the answers of `mesh/reviews`.
    pub(super) async fn route(&self) {
        self.apply(ROUTE).await;
        self.wait_for_route("httproute/reviews").await;
        self.wait_for_field("http://reviews:9080/", "x-route: followed").await;
    }

    /// Waits until the client in `mesh` gets answers with this field. The gateway that accepts a route need not be the
    /// one that the client's sidecar is attached to.
    async fn wait_for_field(&self, url: &str, field: &str) {
        let call = async || self.call("mesh", &format!("-i {url}")).await;
        wait_and_confirm(field, call, |answer| answer.contains(field)).await;
    }

    /// Deletes it.
    pub(super) async fn unroute(&self) {
        self.delete(ROUTE).await;
        let is_in_effect = async || !self.call("mesh", "-i http://reviews:9080/").await.contains("x-route");
        wait_until("a change to be in effect", is_in_effect).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs Kubernetes"]
async fn unchanged_applications_call_each_other_over_mutual_tls() {
    let clusters = Clusters::joined(Scope::CommonNamespaces).await;
    clusters.with_reviews().await;
    let east = clusters.east;
    let headers = east.call("mesh", "http://reviews:9080/").await;
    let identity = "URI=spiffe://us-east.acme.mesh/ns/mesh/sa/default";
    assert!(headers.contains(identity), "{headers}");
    // As clients of headless services do.
    let pod = east.get("mesh", "endpointslices", ".items[0].endpoints[0].addresses[0]").await;
    let headers = east.call("mesh", &format!("http://{pod}:8080/")).await;
    assert!(headers.contains(identity), "{headers}");
    east.route().await;
    east.apply(FURTHER_ROUTES).await;
    for route in ["grpcroute/calls", "httproute/consumer"] {
        east.wait_for_route(route).await;
    }
    east.wait_for_field("http://reviews.books:9080/", "x-route: consumer").await;
    let file = tempfile::NamedTempFile::new().expect("created");
    std::fs::write(&file, ROUTE.replace("[{name: reviews, port: 9080}]", "[{name: rewievs, port: 9080}]"))
        .expect("written");
    let found = east.isthmus(["check", "-f", file.path().to_str().expect("text")]).await;
    assert!(found.contains("there is no Service mesh/rewievs"), "{found}");
    // A client without a sidecar.
    east.call("books", "http://reviews.mesh:9080/").await;
    east.wait_for_warning("mesh/default was called in plaintext within the last hour, by books/client").await;
    east.delete(FURTHER_ROUTES).await;
    east.unroute().await;
}
