//! The sidecar of an overloaded instance, as callers and operators see it. `tests/calls/overload.rs` checks the adaptive
//! limit; a fixed one does not depend on the machine's speed.

use std::net::Ipv4Addr;
use std::time::Duration;

use isthmus_tests::harness::Process;
use tokio::task::JoinSet;

use super::*;
use crate::federation::metric;
use crate::workload::{SIDECAR_STATUS, sidecar};

/// The time for which the instance works on a POST.
const WORK_TIME: Duration = Duration::from_millis(300);

/// The requests that an instance has at present, and the most that it has had at once.
#[derive(Default)]
struct Concurrency {
    present: AtomicU32,
    most: AtomicU32,
}

/// An instance with a sidecar and a limit of one request.
struct LimitedInstance {
    ip: Ipv4Addr,
    concurrency: Arc<Concurrency>,
    _sidecar: Process,
}

impl LimitedInstance {
    async fn run(cluster: &Cluster) -> Self {
        let ip = cluster.host(20);
        let concurrency = Arc::new(Concurrency::default());
        let listener = TcpListener::bind((ip, HTTP)).await.expect("bound");
        let shared = concurrency.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(answer(stream, shared.clone()));
            }
        });

        Self::set_limit(cluster, "1");
        Self { ip, concurrency, _sidecar: sidecar(cluster, "reviews", ip, "").await }
    }

    fn set_limit(cluster: &Cluster, limit: &str) {
        let plain = manifests("reviews", &[cluster.host(20)], Mesh::Sidecar, Offer::Exported);
        let annotated = format!("namespace: shop, annotations: {{isthmus.dev/concurrency-limit: '{limit}'}}");
        cluster.write("reviews.yaml", &plain.replacen("namespace: shop", &annotated, 1));
    }

    fn most_at_once(&self) -> u32 {
        self.concurrency.most.load(Ordering::Relaxed)
    }
}

async fn answer(stream: tokio::net::TcpStream, concurrency: Arc<Concurrency>) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        if line.starts_with("POST ") {
            let others = concurrency.present.fetch_add(1, Ordering::Relaxed);
            concurrency.most.fetch_max(others + 1, Ordering::Relaxed);
            tokio::time::sleep(WORK_TIME).await;
            concurrency.present.fetch_sub(1, Ordering::Relaxed);
        } else if line.is_empty() {
            lines.get_mut().write_all(b"HTTP/1.1 204 \r\n\r\n").await?;
        }
    }
    Ok(())
}

/// Keeps `callers` requests under way, until the result is dropped.
fn keep_calling(proxy: SocketAddr, callers: usize) -> JoinSet<()> {
    let caller = |_| async move {
        loop {
            post(proxy, "/work").await;
            tokio::time::sleep(WORK_TIME / 10).await;
        }
    };
    (0..callers).map(caller).collect()
}

async fn post(proxy: SocketAddr, path: &str) -> http::Response {
    let host = format!("{}:{HTTP}", host("reviews"));
    http::request(proxy, "POST", &format!("http://{host}{path}"), &host, "").await.expect("a response")
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn overload_refuses_calls_is_shown_everywhere_and_can_be_turned_off() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (instance, client) = tokio::join!(LimitedInstance::run(&west), Client::run(&east, "productpage", 30));
    east.sees("reviews", "us-west", 1).await;
    let _callers = keep_calling(client.outbound(), 12);

    wait_until("a refusal", async || {
        let response = post(client.outbound(), "/work").await;
        response.status == 503 && response.body.contains("is overloaded")
    })
    .await;
    assert_eq!(instance.most_at_once(), 1);
    assert_eq!(post(client.outbound(), "/grpc.health.v1.Health/Check").await.status, 204);
    assert_eq!(instance.most_at_once(), 2);

    let status = SocketAddr::from((instance.ip, SIDECAR_STATUS));
    wait_until("the overload to be shown", async || {
        let shown = east.ask(["service", "show", "shop/reviews"]).await;
        shown["overloads"][0]["cluster"] == "us-west"
            && metric(status, "isthmus_overload_demand_ratio", "shop/reviews").await > Some(1.0)
            && west.ask(["event", "list"]).await.to_string().contains("instances in us-west were overloaded")
    })
    .await;
    assert_eq!(metric(client.status(), "isthmus_ejections_total", "shop/reviews").await, Some(0.0));

    LimitedInstance::set_limit(&west, "off");
    wait_until("the limit to end", async || instance.most_at_once() >= 12).await;
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn evacuation_stops_when_the_receiving_cluster_refuses_calls() {
    let [east, west] = start(["us-east", "us-west"]).await;
    let (_near, instance, client) =
        tokio::join!(east.run_reviews(""), LimitedInstance::run(&west), Client::run(&east, "productpage", 30));
    tokio::join!(
        east.sees("reviews", "us-west", 1),
        east.sees("reviews", "us-east", 1),
        west.sees("reviews", "us-west", 1)
    );
    let _own_callers = keep_calling(west.at(port::EGRESS), 2);
    wait_until("a request to arrive", async || instance.most_at_once() == 1).await;

    let load = Load::start(client.outbound(), "reviews", 10);
    load.wait_for_requests(10).await;
    let args = ["cluster", "evacuate", "us-east", "--interval", "30s"];
    east.assert_cli_fails(args, "shop/reviews is overloaded: 1 instance in us-west").await;

    // The refused calls went back to the evacuated cluster.
    let report = load.stop().await;
    assert!(report.failed.is_empty(), "{:#?}", report.failed);
}
