//! A call reaches only an instance that currently belongs to the called name.

use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, select_all};
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::service::headless::NamedInstance;
use isthmus_model::service::selection::{Labels, Selection, SidecarId, VariantId};
use isthmus_model::service::{AppProtocol, Endpoint};
use isthmus_model::view::Service;
use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::pace_clock;
use tokio::io::AsyncWriteExt;
use tokio::net::TcpListener;
use tokio::time::sleep;

use crate::federation::{
    Federation, HOST, HTTP, LOOPBACK, SERVICE, app, echo, endpoint, exchange, read_head, remote, reviews,
    splicing_gateway, status,
};

fn post(host: &str) -> String {
    format!("POST / HTTP/1.1\r\nHost: {host}:{HTTP}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n")
}

#[tokio::test(flavor = "multi_thread")]
async fn calls_to_a_private_service_stay_local_despite_a_remote_export_of_its_name() {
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
async fn tcp_tunnel_fails_over_to_a_cluster_that_declares_the_port_as_http() {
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

#[test]
fn subset_session_stops_matching_an_instance_after_a_label_change() {
    let labels = |version: &str| Labels::from([("version".to_owned(), version.to_owned())]);
    let cluster = "us-east".parse().expect("valid");
    let sidecar = (LOOPBACK, 15_006).into();
    let selection = Selection::Sidecar { id: SidecarId::of(sidecar), variant: Some(VariantId::of(&labels("v1"))) };
    for (version, fits) in [("v1", true), ("v2", false)] {
        let labels = Some(Arc::new(labels(version)));
        let service = reviews(vec![Endpoint { labels, ..endpoint(SERVICE, sidecar, sidecar, Some(15_006)) }], vec![]);
        assert_eq!(service.selected_or_fallback(&cluster, &selection).endpoints.len(), usize::from(fits), "a new one");
        assert_eq!(service.violates_selection(&cluster, &selection, LOOPBACK), !fits, "an open one");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn tunnel_to_a_named_instance_uses_its_current_address() {
    let federation = Federation::found(&["us-east"]);
    let servers = join_all(["127.0.0.1:0", "127.0.0.2:0"].map(TcpListener::bind)).await;
    let servers: Vec<_> = servers.into_iter().map(|bound| bound.expect("bound")).collect();
    let addresses: Vec<_> = servers.iter().map(|server| server.local_addr().expect("bound")).collect();
    let named = |number: usize| {
        let hostname = "db-0".parse().expect("valid");
        let ports = [(HTTP, HTTP)].into();
        let instance = NamedInstance { hostname, address: addresses[number].ip(), ports, addressable: false };
        let headless = Some([("us-east".parse().expect("valid"), [instance].into())].into());
        Service { headless, ..reviews(addresses.iter().map(|at| endpoint(SERVICE, *at, *at, None)).collect(), vec![]) }
    };
    let east = federation.outbound("us-east", named(0)).await;
    let mut tunnel = connect_via_proxy(east.address, &format!("db-0.us-east.{HOST}:{HTTP}")).await.expect("a tunnel");
    east.view.send_replace(Arc::new(federation.view("us-east", named(1))));
    tunnel.write_all(post(HOST).as_bytes()).await.expect("written");
    assert_eq!(select_all(servers.iter().map(|server| Box::pin(server.accept()))).await.1, 1);
}
