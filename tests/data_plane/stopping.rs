//! A proxy that stops tells its HTTP/1 clients before it closes their connections.

use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::service::Endpoint;
use isthmus_tests::harness::{pace_clock, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;

use crate::federation::{Federation, HOST, HTTP, app, echo, read_head, reviews, status};
use crate::surfaces::in_the_clear;

/// Sends a request, which must succeed. Returns whether the response announces the close.
async fn is_last_response(client: &mut TcpStream) -> bool {
    let request = format!("HEAD / HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\n\r\n");
    client.write_all(request.as_bytes()).await.expect("written");
    let head = read_head(client).await;
    assert_eq!(status(&head), "200", "{head}");
    head.to_ascii_lowercase().contains("connection: close")
}

async fn kept_connection(address: SocketAddr) -> TcpStream {
    let mut client = TcpStream::connect(address).await.expect("connected");
    assert!(!is_last_response(&mut client).await, "nothing stops yet");
    client
}

#[tokio::test(start_paused = true)]
async fn kept_and_new_connections_get_one_more_response_after_the_port_has_closed() {
    pace_clock();
    for listener in 0..3 {
        let federation = Federation::found(&["us-east"]);
        let application = app("east").await;
        let workload = federation.workload("us-east", application, echo().await).await;
        let instance = Endpoint { sidecar_port: None, ..workload.endpoint.clone() };
        let outbound = federation.outbound("us-east", reviews(vec![instance], Vec::new())).await;
        let plaintext = in_the_clear(&federation, &workload, application);
        let address = [outbound.address, federation.ingress(&outbound), plaintext][listener];
        let unused = TcpStream::connect(address).await.expect("connected");
        let kept = kept_connection(address).await;

        federation.shutdown.cancel();
        wait_until("the port to close", async || TcpStream::connect(address).await.is_err()).await;

        for mut client in [unused, kept] {
            assert!(is_last_response(&mut client).await, "listener {listener}");
            assert!(client.read_u8().await.is_err(), "the connection ends");
        }
    }
}

#[tokio::test]
async fn keep_alive_connections_are_closed_while_a_pod_terminates() {
    let federation = Federation::found(&["us-east"]);
    let application = app("east").await;
    let workload = federation.workload("us-east", application, echo().await).await;
    let gateway = federation.outbound("us-east", reviews(vec![workload.endpoint.clone()], Vec::new())).await;

    let mut client = kept_connection(federation.ingress(&gateway)).await;
    gateway.plane.announce_shutdown();
    assert!(is_last_response(&mut client).await);

    let mut client = kept_connection(in_the_clear(&federation, &workload, application)).await;
    let terminating = Endpoint { ready: false, ..workload.endpoint.clone() };
    workload.view.send_replace(Arc::new(federation.view("us-east", reviews(vec![terminating], Vec::new()))));
    assert!(is_last_response(&mut client).await);
}
