//! A service's traffic policy applies to it at once, and to no other service.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ServiceName;
use isthmus_model::rules::traffic::{CircuitBreaker, OutlierDetection, TrafficPolicy};
use isthmus_model::view::{Service, View};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;

use crate::federation::{
    ANY_PORT, Federation, HTTP, Outbound, SERVICE, counting_app, echo, endpoint, exchange, reviews, status,
};

const OTHER: &str = "shop/ratings";

/// A failing application.
async fn failing_app() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut buffer = [0; 4096];
                while stream.read(&mut buffer).await.is_ok_and(|count| count > 0) {
                    let _ = stream.write_all(b"HTTP/1.1 500 Internal Server Error\r\ncontent-length: 0\r\n\r\n").await;
                }
            });
        }
    });
    address
}

/// A client of two services that both run at `apps`, without sidecars.
async fn client(federation: &Federation, apps: &[SocketAddr]) -> Outbound {
    let tcp = echo().await;
    let endpoints: Vec<_> = apps.iter().map(|app| endpoint(SERVICE, *app, tcp, None)).collect();
    let service = reviews(endpoints, vec![]);
    let other = Service { name: OTHER.parse().expect("valid"), ..service.clone() };
    let outbound = federation.outbound("us-east", service).await;
    outbound.view.send_modify(|view| view_with(view, other));
    outbound
}

fn view_with(view: &mut Arc<View>, service: Service) {
    *view = Arc::new(View::clone(view).with_services([service]));
}

fn treat(outbound: &Outbound, service: &str, traffic: TrafficPolicy) {
    let name: ServiceName = service.parse().expect("valid");
    outbound.view.send_modify(|view| {
        let known = Service::clone(&view.services[&name]);
        view_with(view, Service { traffic: Arc::new(traffic), ..known });
    });
}

async fn get(outbound: SocketAddr, service: &str, path: &str) -> String {
    let host = service.parse::<ServiceName>().expect("valid").host();
    let target = format!("{host}:{HTTP}");
    let text = format!("GET http://{target}{path} HTTP/1.1\r\nHost: {target}\r\nConnection: close\r\n\r\n");
    exchange(outbound, &text).await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_limit_applies_to_its_service_until_its_policy_changes() {
    let federation = Federation::found(&["us-east"]);
    let (app, mut begun) = counting_app("app").await;
    let client = client(&federation, &[app]).await;
    let one = CircuitBreaker { requests: 1, ..CircuitBreaker::default() };
    treat(&client, SERVICE, TrafficPolicy { limits: one, ..TrafficPolicy::default() });

    let address = client.address;
    for (service, expected) in [(SERVICE, "503"), (OTHER, "200")] {
        let before = *begun.borrow();
        let slow = tokio::spawn(async move { get(address, service, "/slow").await });
        begun.wait_for(|count| *count > before).await.expect("begun");
        let second = get(address, service, "/").await;
        assert_eq!(status(&second), expected, "{service}: {second}");
        assert_eq!(second.contains("1 requests to this service are under way"), expected == "503", "{second}");
        assert_eq!(status(&slow.await.expect("joined")), "200");
    }

    // Requests in flight do not keep the old limit in force.
    let before = *begun.borrow();
    let slow = tokio::spawn(async move { get(address, SERVICE, "/slow").await });
    begun.wait_for(|count| *count > before).await.expect("begun");
    treat(&client, SERVICE, TrafficPolicy::default());
    assert_eq!(status(&get(address, SERVICE, "/").await), "200");
    assert_eq!(status(&slow.await.expect("joined")), "200");
}

#[tokio::test(flavor = "multi_thread")]
async fn outlier_detection_threshold_applies_per_service() {
    let federation = Federation::found(&["us-east"]);
    let apps = [failing_app().await, counting_app("app").await.0];
    let client = client(&federation, &apps).await;
    // For longer than this test takes.
    let ejection = Duration::from_secs(600);
    let outliers =
        OutlierDetection { server_errors: 1, first: ejection, longest: ejection, ..OutlierDetection::default() };
    treat(&client, SERVICE, TrafficPolicy { outliers, ..TrafficPolicy::default() });

    let mut failed = [0, 0];
    for _ in 0..60 {
        for (service, failed) in [SERVICE, OTHER].into_iter().zip(&mut failed) {
            *failed += usize::from(status(&get(client.address, service, "/").await) == "500");
        }
    }
    let [strict, usual] = failed;
    assert_eq!(strict, 1, "one failure is enough");
    assert!(usual >= usize::try_from(OutlierDetection::default().server_errors).expect("small"), "{usual}");
}
