//! A service's calls by route and gRPC method, in `top`, `tap`, the access log and the metrics.

use std::time::Duration;

use bytes::Bytes;
use h2::client::SendRequest;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use isthmus_tests::harness::{Process, wait_for, wait_until};
use serde_json::Value;
use tokio::net::{TcpListener, TcpStream};

use crate::federation::{Cluster, binary, host, metric, start};
use crate::workload::{Client, HTTP, Mesh, Offer, SIDECAR_STATUS, manifests, sidecar};

pub(super) const LIST: &str = "shop.Reviews/List";
pub(super) const ADD: &str = "shop.Reviews/Add";
pub(super) const ROUTE: &str = "
apiVersion: gateway.networking.k8s.io/v1
kind: GRPCRoute
metadata: {name: reviews, namespace: shop}
spec:
  parentRefs: [{group: '', kind: Service, name: reviews, port: 9080}]
  rules:
  - {name: writes, matches: [{method: {service: shop.Reviews, method: Add}}], backendRefs: [{name: reviews, port: 9080}]}
  - {backendRefs: [{name: reviews, port: 9080}]}
";

/// Runs and exports `reviews` as a gRPC server, whose method [`ADD`] answers with `add_status`. Returns its sidecar.
pub(super) async fn grpc_reviews(cluster: &Cluster, add_status: u16) -> Process {
    let address = cluster.host(20);
    let listener = TcpListener::bind((address, HTTP)).await.expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.set_nodelay(true).expect("a socket");
                let mut connection = h2::server::handshake(stream).await?;
                while let Some((request, respond)) = connection.accept().await.transpose()? {
                    answer(&request.uri().path()[1..], add_status, respond)?;
                }
                Ok::<_, h2::Error>(())
            });
        }
    });
    let objects = manifests("reviews", &[address], Mesh::Sidecar, Offer::Exported);
    cluster.write("reviews.yaml", &objects.replace("name: http", "name: grpc"));
    sidecar(cluster, "reviews", address, "").await
}

fn answer(method: &str, add_status: u16, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
    let status = match method {
        LIST => 0,
        ADD => add_status,
        _ => 12,
    };
    let head = Response::builder().header("content-type", "application/grpc").body(()).expect("valid");
    let mut trailers = HeaderMap::new();
    trailers.insert("grpc-status", status.into());
    respond.send_response(head, false)?.send_trailers(trailers)
}

/// A gRPC client of `reviews`.
pub(super) struct GrpcClient(SendRequest<Bytes>);

impl GrpcClient {
    pub(super) async fn connect(client: &Client) -> Self {
        let stream = TcpStream::connect(client.outbound()).await.expect("connected");
        stream.set_nodelay(true).expect("a socket");
        let (sender, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        tokio::spawn(connection);
        Self(sender)
    }

    /// Calls a method, and returns the status.
    pub(super) async fn call(&self, method: &str) -> String {
        let request = Request::post(format!("http://{}:{HTTP}/{method}", host("reviews")));
        let request =
            request.header("content-type", "application/grpc").header("te", "trailers").body(()).expect("valid");
        let mut sender = self.0.clone().ready().await.expect("open");
        let (head, mut body) =
            sender.send_request(request, true).expect("sent").0.await.expect("a response").into_parts();
        let fields = body.trailers().await.expect("an end").unwrap_or(head.headers);
        fields["grpc-status"].to_str().expect("a number").to_owned()
    }

    /// Calls both methods in turn, until dropped.
    pub(super) async fn keep_calling(&self) {
        loop {
            self.call(LIST).await;
            self.call(ADD).await;
            tokio::time::sleep(Duration::from_millis(20)).await;
        }
    }
}

/// Returns the table that a command prints, with single blanks between its cells.
pub(super) async fn printed(cluster: &Cluster, arguments: &[&str]) -> String {
    let admin = format!("unix:{}", cluster.path("data/admin.sock").display());
    let output = tokio::process::Command::new(binary()).env("ISTHMUS_ADMIN", admin).args(arguments).output().await;
    let text = String::from_utf8(output.expect("the binary runs").stdout).expect("text");
    println!("{text}");
    text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ") + "\n").collect()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn failing_grpc_method_is_named_everywhere_and_made_up_ones_nowhere() {
    let [east, west] = start(["us-east", "us-west"]).await;
    east.write("route.yaml", ROUTE);
    let (reviews, client) = tokio::join!(grpc_reviews(&west, 13), Client::run(&east, "productpage", 30));
    let grpc = GrpcClient::connect(&client).await;
    wait_until("the service to answer", async || {
        grpc.call("shop.Reviews/Missing").await;
        metric(client.status(), "istio_requests_total", "destination_workload=\"reviews\"").await > Some(0.0)
    })
    .await;
    // More methods than a service may have, before the first call of a real one.
    for number in 0..200 {
        assert_eq!(grpc.call(&format!("shop.Reviews/MadeUp{number}")).await, "12");
    }

    let logged = async {
        let is_internal = |line: &Value| line["grpc_status"] == "INTERNAL" && line["path"] == format!("/{ADD}");
        let line = wait_for("a line of the caller", async || client.lines().into_iter().find(is_internal)).await;
        assert!(line["route_name"] == "shop/reviews#writes" && line["response_code"] == 200, "{line}");
        wait_until("a line of the called sidecar", async || reviews.stdout().contains("\"grpc_status\":\"INTERNAL\""))
            .await;
    };
    let tapped = wait_until("the tap to show a call", async || {
        let text = printed(&west, &["tap", "shop/reviews", "--grpc-status", "INTERNAL", "--for", "2s"]).await;
        assert!(text.lines().all(|line| line.contains(&format!("/{ADD} 200 grpc=INTERNAL "))), "{text}");
        !text.is_empty()
    });
    let listed = async |cluster: &Cluster| {
        wait_until("top to name the methods", async || {
            let text = printed(cluster, &["top", "shop/reviews"]).await;
            assert!(!text.contains("MadeUp"), "{text}");
            let has = |row: String, errors| text.lines().any(|line| line.starts_with(&row) && line.contains(errors));
            has(format!("shop/reviews shop/reviews#writes {ADD} "), " 100.0 % ")
                && has(format!("shop/reviews shop/reviews#1 {LIST} "), " 0 % ")
        })
        .await;
    };
    tokio::select! {
        _ = async { tokio::join!(logged, tapped, listed(&east), listed(&west)) } => {}
        () = grpc.keep_calling() => unreachable!("it goes on"),
    }
    assert_eq!(east.ask(["top", "-n", "bank"]).await["operations"], Value::Array(Vec::new()));

    for address in [client.status(), (west.host(20), SIDECAR_STATUS).into()] {
        let count = async |labels: &str| metric(address, "isthmus_operation_requests_total", labels).await;
        assert!(count(&format!("\"{ADD}\",response_code=\"200\",grpc_response_status=\"13\"")).await > Some(0.0));
        assert!(count(&format!("\"{LIST}\",response_code=\"200\",grpc_response_status=\"0\"")).await > Some(0.0));
        assert!(count("grpc_method=\"other\"").await > Some(200.0));
        assert_eq!(count("MadeUp").await, Some(0.0));
    }
}
