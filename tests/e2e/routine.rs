//! Routine work fails no call, and moves none to another cluster.

use isthmus_tests::harness::wait_until;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::federation::{host, port, start};
use crate::workload::{HTTP, Workload, answers_from};

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs an idle machine"]
async fn a_stopping_gateway_passes_a_last_request_to_another_cluster() {
    let [mut east, west] = start(["us-east", "us-west"]).await;
    let _instance = Workload::exported(&west, "reviews", 20).await;
    let proxy = east.at(port::EGRESS);
    answers_from(proxy, "reviews", "us-west").await;
    let request = format!("HEAD / HTTP/1.1\r\nHost: {}:{HTTP}\r\n\r\n", host("reviews"));
    let mut client = TcpStream::connect(proxy).await.expect("connected");
    client.write_all(request.as_bytes()).await.expect("written");
    client.peek(&mut [0]).await.expect("a response");

    east.process().terminate().expect("it ran");
    wait_until("the port to close", async || TcpStream::connect(proxy).await.is_err()).await;
    client.write_all(request.as_bytes()).await.expect("written");

    let mut responses = String::new();
    client.read_to_string(&mut responses).await.expect("an orderly end");
    assert_eq!(responses.matches("HTTP/1.1 200").count(), 2, "{responses}");
    assert_eq!(responses.matches("connection: close").count(), 1, "{responses}");
    east.wait_until_drained().await;
}
