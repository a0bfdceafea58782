//! A cluster that claims more instances of a service than serve it.

use std::net::Ipv4Addr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_tests::harness::wait_until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Mutex;
use tokio::task::JoinSet;
use tokio::time::sleep;

use crate::federation::{Cluster, port, start};
use crate::workload::{HTTP, Mesh, Offer, Workload, call, manifests};

const CLAIMED: u8 = 20;
/// The time that the single real instance takes per request. It serves requests one at a time.
const TAKES: Duration = Duration::from_millis(50);
const CALLS: usize = 60;

/// Answers one request at a time, whichever address it came to.
async fn serve(mut stream: TcpStream, cluster: &'static str, turn: Arc<Mutex<()>>) {
    let mut request = [0; 4096];
    while stream.read(&mut request).await.is_ok_and(|len| len > 0) {
        let _turn = turn.lock().await;
        sleep(TAKES).await;
        let story = format!("{{\"cluster\":\"{cluster}\"}}");
        let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{story}", story.len());
        if stream.write_all(answer.as_bytes()).await.is_err() {
            return;
        }
    }
}

/// Offers one instance of `details` as `count`.
async fn offer(cluster: &Cluster, count: u8) {
    let addresses: Vec<Ipv4Addr> = (100..100 + count).map(|host| cluster.host(host)).collect();
    let turn: Arc<Mutex<()>> = Arc::default();
    for address in &addresses {
        let listener = TcpListener::bind((*address, HTTP)).await.expect("the test's own address");
        let name = cluster.name;
        let turn = turn.clone();
        tokio::spawn(async move {
            while let Ok((stream, _)) = listener.accept().await {
                tokio::spawn(serve(stream, name, turn.clone()));
            }
        });
    }
    cluster.write("details.yaml", &manifests("details", &addresses, Mesh::None, Offer::Exported));
}

/// Returns how many calls go to us-west when each of `clients` clients calls sequentially.
async fn by_west(caller: &Cluster, clients: usize) -> usize {
    let proxy = caller.at(port::EGRESS);
    let client = || async move {
        let mut by_west = 0;
        for _ in 0..CALLS {
            by_west += usize::from(call(proxy, "details").await.expect("an answer")["cluster"] == "us-west");
        }
        by_west
    };
    let clients: JoinSet<usize> = (0..clients).map(|_| client()).collect();
    clients.join_all().await.into_iter().sum()
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine"]
async fn slow_cluster_gets_few_calls_regardless_of_advertised_instance_count() {
    let [east, west, eu] = start(["us-east", "us-west", "eu-central"]).await;
    let _details = Workload::exported(&east, "details", 20).await;
    offer(&west, CLAIMED).await;
    eu.sees("details", "us-east", 1).await;
    eu.sees("details", "us-west", CLAIMED.into()).await;
    for clients in [4, 16, 64] {
        // Balancing by instance count would send us-west 20 of 21 calls in every round. A single round may fail anyway,
        // because a stall of the test machine makes us-east look slow for some seconds.
        let has_few = async || 10 * by_west(&eu, clients).await < clients * CALLS;
        wait_until(&format!("us-west to get less than a tenth of the calls of {clients} clients"), has_few).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine"]
async fn cluster_gets_calls_by_real_capacity_not_advertised_instance_count() {
    let [east, west, eu] = start(["us-east", "us-west", "eu-central"]).await;
    offer(&east, 1).await;
    offer(&west, CLAIMED).await;
    eu.sees("details", "us-east", 1).await;
    eu.sees("details", "us-west", CLAIMED.into()).await;
    let by_west = by_west(&eu, 4).await;
    let all = 4 * CALLS;
    assert!(3 * by_west < 2 * all, "{by_west} of {all}");
}
