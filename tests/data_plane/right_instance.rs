//! A call reaches an instance that its name means at that moment.

use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::view::Service;

use crate::federation::{
    Federation, HOST, HTTP, SERVICE, app, echo, endpoint, exchange, remote, reviews, splicing_gateway,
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
