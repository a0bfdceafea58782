//! A call reaches an instance that its name means at that moment.

use std::time::Duration;

use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::service::AppProtocol;
use isthmus_model::view::Service;
use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::pace_clock;
use tokio::io::AsyncWriteExt;
use tokio::time::sleep;

use crate::federation::{
    Federation, HOST, HTTP, SERVICE, app, echo, endpoint, exchange, read_head, remote, reviews, splicing_gateway,
    status,
};

fn post(host: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: {host}:{HTTP}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn a_private_service_keeps_its_calls_although_another_cluster_exports_its_name() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let own = endpoint(SERVICE, app("east").await, echo().await, None);
    for (instances, expected) in [(vec![own], "east|"), (vec![], "HTTP/1.1 503")] {
        let private = Service { exported_here: false, is_private: true, ..reviews(instances, vec![offer.clone()]) };
        let east = federation.outbound("us-east", private).await;
        for (entry, host, expected) in [
            (federation.ingress(&east), "shop.example", expected),
            (east.address, "reviews", expected),
            (east.address, "reviews.shop.svc.cluster.local", expected),
            (east.address, HOST, "west|"),
        ] {
            let response = exchange(entry, &post(host)).await;
            assert!(response.contains(expected), "{host}: {response}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_tunnel_fails_over_to_a_cluster_that_calls_its_port_http() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let mut service = reviews(vec![], vec![remote("us-west", OtherRegion, splicing_gateway(west.address).await)]);
    service.ports.iter_mut().for_each(|port| port.protocol = AppProtocol::Tcp);
    let east = federation.outbound("us-east", Service { contested_ports: vec![HTTP], ..service }).await;
    for pause in [Duration::ZERO, Duration::from_secs(2)] {
        let mut tunnel = connect_via_proxy(east.address, &format!("{HOST}:{HTTP}")).await.expect("a tunnel");
        sleep(pause).await;
        tunnel.write_all(post(HOST).as_bytes()).await.expect("written");
        assert_eq!(status(&read_head(&mut tunnel).await), "200", "after {pause:?}");
    }
}
