//! Route features besides choosing a backend: retries, per-attempt timeouts, CORS, host rewrites, per-backend headers.

use std::net::SocketAddr;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use isthmus_model::rules::http::{
    BackendHeaders, Cors, HeaderChange, Match, PathMatch, Retry, RouteAction, RouteBackend, RouteRule, WEIGHT_MAX,
};
use isthmus_model::rules::text::TextMatch;
use isthmus_model::view::{Service, View};
use isthmus_tests::harness::pace_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::mpsc;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, SERVICE, echo, endpoint, exchange, read_head, reviews, status,
};
use crate::mesh_routes::{SILENT, answered, below, client, field, get, name, route, rule, to};

/// An application that answers with these statuses, one after the other, and then with 200. For 0, it closes the
/// connection. Returns how many it gave.
async fn answering(statuses: &'static [u16]) -> (SocketAddr, Arc<AtomicUsize>) {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let count = Arc::<AtomicUsize>::default();
    let counted = count.clone();
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counted = counted.clone();
            tokio::spawn(async move {
                while !read_head(&mut stream).await.is_empty() {
                    let status = statuses.get(counted.fetch_add(1, Ordering::Relaxed)).unwrap_or(&200);
                    let answer = format!("HTTP/1.1 {status} Status\r\nContent-Length: 0\r\n\r\n");
                    if *status == 0 || stream.write_all(answer.as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    (address, count)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_is_sent_again_after_the_statuses_that_its_route_lists() {
    let federation = Federation::found(&["us-east"]);
    for (statuses, attempts, codes, expected) in [
        (&[503, 503][..], 2, &[503][..], ("200", 3)),
        (&[503, 503], 1, &[503], ("503", 2)),
        (&[503, 500], 5, &[503], ("500", 2)),
        (&[503], 5, &[], ("503", 1)),
        (&[500, 502, 500, 502], 5, &[500, 502], ("200", 5)),
    ] {
        let (address, count) = answering(statuses).await;
        let service = reviews(vec![endpoint(SERVICE, address, echo().await, None)], vec![]);
        let client = federation.outbound("us-east", service).await;
        let retry = Retry { attempts, codes: codes.to_vec(), grpc_codes: Vec::new(), pause: Duration::ZERO };
        route(&client, vec![RouteRule { retry: Some(retry), ..rule(below("/"), to(&[(SERVICE, 1)])) }]);
        // Whatever the method is.
        let text = format!(
            "POST http://{HOST}:{HTTP}/ HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\nContent-Length: 0\r\n\r\n"
        );
        let response = exchange(client.address, &text).await;
        assert_eq!((status(&response), count.load(Ordering::Relaxed)), expected, "{statuses:?} {codes:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn attempt_on_a_reused_connection_counts_against_the_retry_limit() {
    let federation = Federation::found(&["us-east"]);
    let (address, count) = answering(&[503, 0, 503, 503, 503]).await;
    let service = reviews(vec![endpoint(SERVICE, address, echo().await, None)], vec![]);
    let client = federation.outbound("us-east", service).await;
    let retry = Retry { attempts: 3, codes: vec![503], grpc_codes: Vec::new(), pause: Duration::from_millis(20) };
    route(&client, vec![RouteRule { retry: Some(retry), ..rule(below("/"), to(&[(SERVICE, 1)])) }]);
    let response = get(client.address, "/", "").await;
    assert_eq!((status(&response), count.load(Ordering::Relaxed)), ("503", 4));
}

#[tokio::test(start_paused = true)]
async fn per_try_timeout_returns_504() {
    pace_clock();
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let hasty = rule(below("/"), to(&[(SILENT, 1)]));
    let retry = Some(Retry { attempts: 2, codes: vec![504], grpc_codes: Vec::new(), pause: Duration::ZERO });
    for retry in [None, retry] {
        let attempt_timeout = Some(Duration::from_millis(50));
        route(&client, vec![RouteRule { attempt_timeout, retry, ..hasty.clone() }]);
        let response = get(client.address, "/", "").await;
        assert_eq!(status(&response), "504", "{response}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn route_rewrites_the_host_and_sets_backend_headers() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let set = |name, value| HeaderChange { set: vec![field(name, value)], ..HeaderChange::default() };
    let headers = BackendHeaders { request: set("x-to", "now"), response: set("x-from", "now") };
    let backend = RouteBackend { headers: Some(Arc::new(headers)), ..RouteBackend::new(name(SERVICE), HTTP, 1) };
    let matched = Match { path: PathMatch::Regex("/v[0-9]+/.*".parse().expect("valid")), ..Match::default() };
    let renamed =
        RouteRule { host: Some("www.example.com".to_owned()), ..rule(matched, RouteAction::Forward(vec![backend])) };
    route(&client, vec![renamed]);
    let response = get(client.address, "/v2/users", "").await;
    assert_eq!(answered(&response).0, "now", "{response}");
    assert!(response.contains("Host: www.example.com") && response.contains("x-to: now"), "{response}");
    assert!(response.contains("x-from: now"), "{response}");
    assert_eq!(status(&get(client.address, "/vx/users", "").await), "404");
}

/// An application that takes requests whose body is `hello`. Returns what it read.
async fn greeted() -> (SocketAddr, mpsc::Receiver<String>) {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let (sink, seen) = mpsc::channel(8);
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut request = Vec::new();
            while !request.ends_with(b"\r\n\r\nhello") && stream.read_buf(&mut request).await.is_ok_and(|read| read > 0)
            {
            }
            let _ = stream.write_all(b"HTTP/1.1 500 No\r\nContent-Length: 0\r\nConnection: close\r\n\r\n").await;
            let _ = sink.send(String::from_utf8_lossy(&request).into_owned()).await;
        }
    });
    (address, seen)
}

#[tokio::test(flavor = "multi_thread")]
async fn a_mirror_gets_copies_that_the_client_does_not_notice() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let (address, mut copies) = greeted().await;
    let copied = reviews(vec![endpoint(SERVICE, address, echo().await, None)], vec![]);
    let copied = Service { name: name("shop/copied"), ..copied };
    client.view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([copied])));
    let mirrors = [("shop/copied", 0), (SILENT, WEIGHT_MAX), ("shop/missing", WEIGHT_MAX), ("shop/copied", WEIGHT_MAX)];
    let mirrors = mirrors.map(|(service, share)| RouteBackend::new(name(service), HTTP, share));
    let secret = HeaderChange { set: vec![field("authorization", "for-reviews")], ..HeaderChange::default() };
    let headers = Some(Arc::new(BackendHeaders { request: secret, ..BackendHeaders::default() }));
    let backend = RouteBackend { headers, ..RouteBackend::new(name(SERVICE), HTTP, 1) };
    route(
        &client,
        vec![RouteRule { mirrors: mirrors.to_vec(), ..rule(below("/"), RouteAction::Forward(vec![backend])) }],
    );
    for _ in 0..3 {
        let text = format!(
            "POST http://{HOST}:{HTTP}/a?b HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\nContent-Length: 5\r\n\r\nhello"
        );
        let response = exchange(client.address, &text).await;
        assert_eq!((status(&response), answered(&response).0), ("200", "now"), "{response}");
        assert!(response.contains("for-reviews"), "{response}");
        let copy = copies.recv().await.expect("a copy");
        assert!(!copy.contains("for-reviews"), "what is changed for one backend is not for others: {copy}");
        assert!(copy.starts_with("POST /a?b HTTP/1.1\r\n") && copy.contains(&format!("{HOST}:{HTTP}")), "{copy}");
    }
    assert!(copies.try_recv().is_err(), "each request is copied once");
}

#[tokio::test(flavor = "multi_thread")]
async fn cors_headers_are_sent_only_to_allowed_origins() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let below_example = TextMatch::Regex(r"https://.+\.example\.com".parse().expect("valid"));
    let text = |texts: &[&str]| texts.iter().map(|text| (*text).to_owned()).collect();
    let cors = Cors {
        origins: vec![TextMatch::Exact("https://example.org".to_owned()), below_example],
        credentials: true,
        methods: text(&["GET", "PUT"]),
        headers: text(&["*"]),
        exposed: text(&["x-app"]),
        max_age: 60,
    };
    route(&client, vec![RouteRule { cors: Some(Arc::new(cors)), ..rule(below("/"), to(&[(SERVICE, 1)])) }]);
    for (origin, is_permitted) in
        [("https://example.org", true), ("https://www.example.com", true), ("https://example.com.evil.org", false)]
    {
        let response = get(client.address, "/", &format!("Origin: {origin}\r\n")).await;
        assert_eq!(answered(&response).0, "now", "{response}");
        let allowed = format!("access-control-allow-origin: {origin}\r\n");
        assert_eq!(response.contains(&allowed), is_permitted, "{response}");
        assert_eq!(response.contains("access-control-expose-headers: x-app"), is_permitted, "{response}");
        let asked = format!(
            "OPTIONS http://{HOST}:{HTTP}/ HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\nOrigin: {origin}\r\n\
             Access-Control-Request-Method: PUT\r\nAccess-Control-Request-Headers: x-own\r\n\r\n"
        );
        let response = exchange(client.address, &asked).await;
        assert_eq!((status(&response), response.contains(&allowed)), ("204", is_permitted), "{response}");
        assert_eq!(response.contains("access-control-allow-methods: GET, PUT"), is_permitted, "{response}");
        assert_eq!(response.contains("access-control-allow-headers: x-own"), is_permitted, "{response}");
    }
    let response = get(client.address, "/", "").await;
    assert!(response.contains("vary: Origin") && !response.contains("access-control"), "no page asked: {response}");
}
