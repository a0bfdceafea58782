//! Routes of a service, at its callers' side: where its requests go, and what becomes of them on the way.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::client::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_model::name::ServiceName;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules::RouteName;
use isthmus_model::rules::authorization::{self as access, AccessRules, AuthorizationPolicy};
use isthmus_model::rules::http::{
    ByService, HeaderChange, HeaderField, HttpRoute, Match, NameValueMatch, Parent, PathMatch, PathRewrite, Redirect,
    RouteAction, RouteBackend, RouteRule, Scheme,
};
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::text::TextMatch;
use isthmus_model::service::{AppProtocol, ServicePort};
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{Coverage, Extent, Service, View};
use isthmus_proxy::listeners::ListenerRole;
use isthmus_proxy::metrics::{CalledService, Direction, KnownCluster, RequestLabels, ServiceLabels};
use isthmus_tests::harness::pace_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::mpsc;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, Outbound, SERVICE, TCP, echo, endpoint, exchange, reviews, status,
};

/// Another version of the service.
const NEXT: &str = "shop/next";
/// Takes what is sent there, and never answers.
pub(crate) const SILENT: &str = "shop/silent";

/// An application that answers with its name and the head of the request.
async fn mirror(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                loop {
                    let mut head = Vec::new();
                    while !head.ends_with(b"\r\n\r\n") {
                        let Ok(byte) = stream.read_u8().await else { return };
                        head.push(byte);
                    }
                    let text = format!("{name}|{}", String::from_utf8_lossy(&head).trim_end());
                    let length = text.len();
                    let answer = format!("HTTP/1.1 200 OK\r\nx-app: 1\r\ncontent-length: {length}\r\n\r\n{text}");
                    if stream.write_all(answer.as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    address
}

pub(crate) fn name(text: &str) -> ServiceName {
    text.parse().expect("valid")
}

fn insert(view: &mut Arc<View>, service: Service) {
    *view = Arc::new(View::clone(view).with_services([service]));
}

/// A client of the service, of its next version and of one that never answers, all without sidecars.
pub(crate) async fn client(federation: &Federation) -> Outbound {
    let tcp = echo().await;
    let at = |address| reviews(vec![endpoint(SERVICE, address, tcp, None)], vec![]);
    let client = federation.outbound("us-east", at(mirror("now").await)).await;
    let (silent, listener) = crate::federation::frozen().await;
    let next = Service { name: name(NEXT), ..at(mirror("next").await) };
    let silent = Service { name: name(SILENT), ..at(silent) };
    client.view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([next, silent])));
    let shutdown = federation.shutdown.clone();
    tokio::spawn(async move {
        shutdown.cancelled().await;
        drop(listener);
    });
    client
}

pub(crate) fn to(backends: &[(&str, u32)]) -> RouteAction {
    let backend = |(service, weight): &(&str, u32)| RouteBackend::new(name(service), HTTP, *weight);
    RouteAction::Forward(backends.iter().map(backend).collect())
}

pub(crate) fn below(path: &str) -> Match {
    Match { path: PathMatch::Prefix(path.to_owned()), ..Match::default() }
}

pub(crate) fn field(name: &str, value: &str) -> HeaderField {
    HeaderField { name: name.to_owned(), value: value.to_owned() }
}

fn has(name: &str, value: &str) -> NameValueMatch {
    NameValueMatch { name: name.to_owned(), value: TextMatch::Exact(value.to_owned()) }
}

pub(crate) fn rule(matched: Match, action: RouteAction) -> RouteRule {
    RouteRule::new(vec![matched], action)
}

/// The service, with these rules for its port of HTTP.
fn routed(service: &Service, rules: Vec<RouteRule>) -> Service {
    let parents = vec![Parent::Service { service: service.name.clone(), port: Some(HTTP) }];
    let route = HttpRoute { parents, rules: rules.into(), ..HttpRoute::default() };
    let key = RouteName::try_from("HTTPRoute shop/all".to_owned()).expect("valid");
    let routes =
        ByService::from_catalog(&OrdMap::unit(key, Arc::new(route))).routes_for(&service.name, &service.ports, None);
    Service { routes, ..service.clone() }
}

/// From now on, the service has these rules.
pub(crate) fn route(client: &Outbound, rules: Vec<RouteRule>) {
    client.view.send_modify(|view| {
        let service = routed(&view.services[&name(SERVICE)], rules);
        insert(view, service);
    });
}

pub(crate) async fn get(outbound: SocketAddr, target: &str, fields: &str) -> String {
    let text = format!(
        "GET http://{HOST}:{HTTP}{target} HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\n{fields}\r\n"
    );
    exchange(outbound, &text).await
}

/// The application that answered, and the line that it read.
pub(crate) fn answered(response: &str) -> (&str, &str) {
    let body = response.split_once("\r\n\r\n").map_or("", |(_, body)| body);
    let (name, head) = body.split_once('|').unwrap_or(("nobody", ""));
    (name, head.lines().next().unwrap_or_default())
}

#[tokio::test(flavor = "multi_thread")]
async fn requests_are_split_by_weight_and_counted_per_backend() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    route(&client, vec![rule(below("/"), to(&[(SERVICE, 3), (NEXT, 1)]))]);
    let mut next = 0;
    for _ in 0..200 {
        let response = get(client.address, "/", "").await;
        assert_eq!(status(&response), "200", "{response}");
        next += usize::from(answered(&response).0 == "next");
    }
    assert!((20..90).contains(&next), "{next} of 200, a quarter was to be");
    let counted = |service: &str| {
        let cluster = KnownCluster(Some("us-east".parse().expect("valid")));
        let service = CalledService::Service(service.parse().expect("valid"));
        let labels = RequestLabels { direction: Direction::Outbound, service, cluster, code: "2xx" };
        client.plane.metrics().requests.get_or_create(&labels).get()
    };
    assert_eq!((counted(NEXT), counted(SERVICE)), (next as u64, 200 - next as u64));
}

#[tokio::test(flavor = "multi_thread")]
async fn a_canary_gets_matching_requests_and_changes_apply_at_once() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let mut stream = TcpStream::connect(client.address).await.expect("connected");
    let canary = || Match { headers: vec![has("x-canary", "1")], ..Match::default() };
    let with_canary = vec![rule(Match::default(), to(&[(SERVICE, 1)])), rule(canary(), to(&[(NEXT, 1)]))];
    for (rules, fields, expected) in [
        (vec![], "x-canary: 1\r\n", "now"),
        (with_canary.clone(), "x-canary: 1\r\n", "next"),
        (with_canary.clone(), "x-canary: 2\r\n", "now"),
        (with_canary, "", "now"),
        (vec![rule(Match::default(), to(&[(NEXT, 1)]))], "", "next"),
        (vec![], "x-canary: 1\r\n", "now"),
    ] {
        route(&client, rules);
        // On one connection all the while.
        let text = format!("GET http://{HOST}:{HTTP}/ HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\n{fields}\r\n");
        stream.write_all(text.as_bytes()).await.expect("written");
        let head = crate::federation::read_head(&mut stream).await;
        let length = head.lines().find_map(|line| line.strip_prefix("content-length: ")).expect("a length");
        let mut body = vec![0; length.parse().expect("a number")];
        stream.read_exact(&mut body).await.expect("a body");
        let body = String::from_utf8_lossy(&body);
        assert!(body.starts_with(&format!("{expected}|")), "{fields}: {body}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn paths_are_matched_normalized_and_forwarded_unnormalized() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    // Without routes, paths go as they are.
    let response = get(client.address, "/a/%2e%2e//api/x?q=%2e", "").await;
    assert_eq!(answered(&response), ("now", "GET /a/%2e%2e//api/x?q=%2e HTTP/1.1"));
    let v2 = RouteRule { rewrite: Some(PathRewrite::Prefix("/".to_owned())), ..rule(below("/v2"), to(&[(NEXT, 1)])) };
    route(&client, vec![rule(below("/api"), to(&[(SERVICE, 1)])), v2]);
    for (target, expected) in [
        ("/api/x?q=/../%2e", ("now", "GET /api/x?q=/../%2e HTTP/1.1")),
        ("/v2/x/y?q", ("next", "GET /x/y?q HTTP/1.1")),
        ("/v2", ("next", "GET / HTTP/1.1")),
        ("/api/%2e%2e/v2/x", ("next", "GET /x HTTP/1.1")),
        ("//v2//x", ("next", "GET //x HTTP/1.1")),
        ("/%76%32/x%2fy", ("next", "GET /x%2fy HTTP/1.1")),
    ] {
        let response = get(client.address, target, "").await;
        assert_eq!(answered(&response), expected, "{target}: {response}");
    }
    for (target, expected) in
        [("/", "404"), ("/apis", "404"), ("/v2%2fx", "404"), ("/api/..%2fv2", "400"), ("/v2/..;/api", "400")]
    {
        let response = get(client.address, target, "").await;
        assert_eq!(status(&response), expected, "{target}: {response}");
    }
    // The other port has no routes: it is asked as ever.
    let text = format!("CONNECT {HOST}:{TCP} HTTP/1.1\r\nHost: {HOST}:{TCP}\r\n\r\n");
    let mut stream = TcpStream::connect(client.address).await.expect("connected");
    stream.write_all(text.as_bytes()).await.expect("written");
    assert_eq!(status(&crate::federation::read_head(&mut stream).await), "200");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_client_cannot_undo_the_header_changes_of_a_route() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let request_headers = HeaderChange {
        set: vec![field("x-version", "2")],
        add: vec![field("x-more", "b")],
        remove: vec!["x-secret".to_owned()],
        has_variables: false,
    };
    let response_headers =
        HeaderChange { set: vec![field("x-route", "ä")], remove: vec!["x-app".to_owned()], ..Default::default() };
    let changing = RouteRule { request_headers, response_headers, ..rule(below("/"), to(&[(NEXT, 1)])) };
    route(&client, vec![changing]);
    let fields =
        "X-Version: 1\r\nX-More: a\r\nX-Secret: 1\r\nX-Isthmus-Anything: 1\r\nConnection: x-version, x-more\r\n";
    let response = get(client.address, "/", fields).await;
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    assert!(head.contains("x-route: ä") && !head.contains("x-app"), "{head}");
    let body = body.to_ascii_lowercase();
    assert!(body.contains("x-version: 2") && body.contains("x-more: b"), "{body}");
    assert!(!body.contains("x-more: a") && !body.contains("secret") && !body.contains("isthmus"), "{body}");
    assert!(body.contains(&format!("host: {HOST}:{HTTP}")), "{body}");
    // Responses that the mesh generates are not the application's.
    let response_headers = HeaderChange { set: vec![field("x-route", "1")], ..Default::default() };
    route(&client, vec![RouteRule { response_headers, ..rule(below("/"), to(&[("shop/nobody", 1)])) }]);
    let response = get(client.address, "/", "").await;
    assert!(status(&response) == "500" && !response.contains("x-route"), "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_redirect_defaults_to_the_called_host() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let elsewhere = |scheme, host: Option<&str>, path: Option<&str>| {
        let path = path.map(|path| PathRewrite::Prefix(path.to_owned()));
        RouteAction::Redirect(Redirect {
            scheme,
            host: host.map(str::to_owned),
            port: None,
            derived_port: Default::default(),
            path,
            status: 307,
        })
    };
    let response_headers = HeaderChange { set: vec![field("x-route", "same")], ..Default::default() };
    let rules = vec![
        RouteRule { response_headers, ..rule(below("/same"), elsewhere(None, None, Some("/other"))) },
        rule(below("/host"), elsewhere(None, Some("next.shop.svc.clusterset.local"), None)),
        rule(below("/https"), elsewhere(Some(Scheme::Https), None, None)),
    ];
    route(&client, rules);
    for (target, expected) in [
        ("/same/x?q", format!("http://{HOST}:9080/other/x?q")),
        ("/host", "http://next.shop.svc.clusterset.local:9080/host".to_owned()),
        ("/https/a/../b", format!("https://{HOST}/https/b")),
    ] {
        let response = get(client.address, target, "").await;
        assert_eq!(status(&response), "307", "{response}");
        assert!(response.contains(&format!("location: {expected}\r\n")), "{target}: {response}");
        assert_eq!(response.contains("x-route: same"), target.starts_with("/same"), "{response}");
    }
}

#[tokio::test(start_paused = true)]
async fn misconfigured_route_returns_500_and_unavailable_service_503() {
    pace_clock();
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let empty = Service { name: name("shop/empty"), ..reviews(vec![], vec![]) };
    client.view.send_modify(|view| insert(view, empty));
    let tcp = RouteAction::Forward(vec![RouteBackend::new(name(SERVICE), TCP, 1)]);
    let hasty = RouteRule { timeout: Some(Duration::from_millis(100)), ..rule(below("/slow"), to(&[(SILENT, 1)])) };
    let rules = vec![
        rule(below("/nobody"), to(&[("shop/nobody", 1)])),
        rule(below("/no-http"), tcp),
        rule(below("/none"), to(&[])),
        rule(below("/weightless"), to(&[(NEXT, 0)])),
        rule(below("/empty"), to(&[("shop/empty", 1)])),
        hasty,
        rule(below("/itself"), to(&[(SERVICE, 1)])),
    ];
    route(&client, rules);
    for (target, expected) in [
        ("/nobody", "500"),
        ("/no-http", "500"),
        ("/none", "500"),
        ("/weightless", "500"),
        ("/empty", "503"),
        ("/slow", "504"),
        ("/itself", "200"),
    ] {
        let response = get(client.address, target, "").await;
        assert_eq!(status(&response), expected, "{target}: {response}");
    }
    // A backend has routes of its own, which are for those who call it.
    client.view.send_modify(|view| {
        let next = routed(&view.services[&name(NEXT)], vec![rule(below("/"), to(&[(SILENT, 1)]))]);
        insert(view, next);
    });
    route(&client, vec![rule(below("/"), to(&[(NEXT, 1)]))]);
    assert_eq!(answered(&get(client.address, "/", "").await).0, "next");
}

#[tokio::test(flavor = "multi_thread")]
async fn backend_missing_from_a_partial_view_returns_503() {
    let federation = Federation::found(&["us-east"]);
    let service = reviews(vec![endpoint(SERVICE, mirror("now").await, echo().await, None)], vec![]);
    let mut partial = federation.view("us-east", routed(&service, vec![rule(below("/"), to(&[(NEXT, 1)]))]));
    partial.coverage = Coverage::Partial { absent: Default::default(), absent_addresses: Default::default() };
    let (demand, mut questions) = mpsc::channel(8);
    let client = federation.outbound_asking(partial, demand);
    let response = get(client.address, "/", "").await;
    assert_eq!(status(&response), "503", "{response}");
    assert!(questions.recv().await.is_some(), "it was asked");
}

/// Clients without a sidecar, of a gateway's forward proxy and of a virtual address.
#[tokio::test(flavor = "multi_thread")]
async fn gateway_applies_mesh_routes_to_clients_without_a_sidecar() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let canary = Match { headers: vec![has("x-canary", "1")], ..Match::default() };
    route(&client, vec![rule(Match::default(), to(&[(SERVICE, 1)])), rule(canary, to(&[(NEXT, 1)]))]);
    let egress = federation.listen_as(&client, ListenerRole::ForwardProxy { sources: Arc::default() });
    let vip = federation
        .listen_as(&client, ListenerRole::Service { name: name(SERVICE), port: HTTP, extent: Extent::Clusterset });
    for (fields, expected) in [("x-canary: 1\r\n", "next"), ("", "now")] {
        let response = get(egress, "/", fields).await;
        assert_eq!(answered(&response).0, expected, "{response}");
        assert!(response.contains("x-forwarded-for: 127.0.0.1"), "{response}");
        let text = format!("GET / HTTP/1.1\r\nHost: as-it-is-called\r\nConnection: close\r\n{fields}\r\n");
        let response = exchange(vip, &text).await;
        assert_eq!(answered(&response).0, expected, "{response}");
    }
    // From outside, the gateway's own routes count alone.
    let ingress = federation.ingress(&client);
    let response = exchange(ingress, "GET / HTTP/1.1\r\nHost: a\r\nx-canary: 1\r\nConnection: close\r\n\r\n").await;
    assert_eq!(answered(&response).0, "now", "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn websocket_upgrade_is_routed_like_a_get_request() {
    const SWITCHED: &[u8] = b"HTTP/1.1 101 Switching Protocols\r\nConnection: Upgrade\r\nUpgrade: websocket\r\n\r\n";
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let asked = crate::federation::read_head(&mut stream).await;
            stream.write_all(&[SWITCHED, asked.as_bytes()].concat()).await.expect("written");
            let (mut read, mut write) = stream.split();
            let _ = tokio::io::copy(&mut read, &mut write).await;
            let _ = write.shutdown().await;
        }
    });
    // Behind a sidecar.
    let workload = federation.workload("us-east", address, echo().await).await;
    let chat = Service { name: name(SERVICE), ..reviews(vec![workload.endpoint.clone()], vec![]) };
    client.view.send_modify(|view| insert(view, chat));
    let matched = Match { method: Some("GET".to_owned()), ..below("/chat") };
    let rewrite = Some(PathRewrite::Full("/ws".to_owned()));
    route(&client, vec![RouteRule { rewrite, ..rule(matched, to(&[(SERVICE, 1)])) }]);
    let ask = async |path: &str| {
        let mut stream = TcpStream::connect(client.address).await.expect("connected");
        let request = format!(
            "GET http://{HOST}:{HTTP}{path} HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: Upgrade\r\n\
             Upgrade: websocket\r\nSec-WebSocket-Key: dGhlIHNhbXBsZSBub25jZQ==\r\nSec-WebSocket-Version: 13\r\n\r\nearly"
        );
        stream.write_all(request.as_bytes()).await.expect("written");
        (crate::federation::read_head(&mut stream).await, stream)
    };
    let (head, mut stream) = ask("/chat").await;
    assert_eq!(status(&head), "101", "{head}");
    let asked = crate::federation::read_head(&mut stream).await;
    assert!(asked.starts_with("GET /ws HTTP/1.1\r\n"), "{asked}");
    stream.shutdown().await.expect("half closed");
    let mut echoed = String::new();
    stream.read_to_string(&mut echoed).await.expect("the end is passed on");
    assert_eq!(echoed, "early");
    // One that is refused leaves a connection on which no request can follow.
    let (head, _stream) = ask("/other").await;
    assert!(status(&head) == "404" && head.contains("connection: close"), "{head}");
}

/// gRPC is HTTP/2 with its status in the trailers.
#[tokio::test(flavor = "multi_thread")]
async fn grpc_follows_routes_and_keeps_its_trailers() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let workload = federation.workload_as("us-west", NEXT, grpc_app().await, echo().await, true).await;
    let http2 = |text: &str, service: Service| {
        let ports = service.ports.iter().cloned();
        let ports = ports.map(|port| ServicePort { protocol: AppProtocol::Http2, ..port }).collect();
        Service { name: name(text), ports, ..service }
    };
    workload.view.send_modify(|view| insert(view, http2(NEXT, reviews(vec![workload.endpoint.clone()], vec![]))));
    let gateway = crate::federation::splicing_gateway(workload.address).await;
    let mut offer = crate::federation::remote("us-west", OtherRegion, gateway);
    offer.identities = [NEXT.parse().expect("valid")].into();
    let client = federation.outbound("us-east", http2(SERVICE, reviews(vec![], vec![]))).await;
    client.view.send_modify(|view| insert(view, http2(NEXT, reviews(vec![], vec![offer]))));
    client.view.send_modify(|view| insert(view, http2("shop/empty", reviews(vec![], vec![]))));
    let exact = |path: &str| Match { path: PathMatch::Exact(path.to_owned()), ..Match::default() };
    let empty = rule(exact("/shop.Reviews/Empty"), to(&[("shop/empty", 1)]));
    route(&client, vec![rule(exact("/shop.Reviews/Get"), to(&[(NEXT, 1)])), empty]);

    let stream = TcpStream::connect(client.address).await.expect("connected");
    let (mut send, connection) =
        http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await.expect("a connection");
    tokio::spawn(connection);
    let mut call = async |method: &str| {
        let request = http::Request::post(format!("http://{HOST}:{HTTP}/shop.Reviews/{method}"));
        let request = request.header("content-type", "application/grpc").header("te", "trailers");
        let request = request.body(Full::new(Bytes::from_static(b"\0\0\0\0\0"))).expect("a request");
        send.ready().await.expect("open");
        send.send_request(request).await.expect("an answer")
    };
    // A client that gets another status than 200 would take it for the network's fault.
    for (method, expected) in [("Empty", "14"), ("Unknown", "12")] {
        let refused = call(method).await;
        assert_eq!(
            (refused.status().as_u16(), refused.headers()["grpc-status"].as_bytes()),
            (200, expected.as_bytes())
        );
    }
    let nobody = AccessRules { action: access::AuthzAction::Allow, rules: vec![] };
    let policy = AuthorizationPolicy::new(vec![Selector::All], Arc::new(nobody));
    let before = workload.view.borrow().clone();
    let authorizations = OrdMap::unit("shop/nobody".to_owned().try_into().expect("valid"), policy);
    workload.view.send_replace(Arc::new(View { authorizations, ..View::clone(&before) }));
    assert_eq!(call("Get").await.headers()["grpc-status"], "7", "a policy denies it");
    workload.view.send_replace(before);
    let response = call("Get").await;
    assert_eq!(response.status(), 200);
    let collected = response.into_body().collect().await.expect("a body");
    assert_eq!(collected.trailers().map(|trailers| trailers["grpc-status"].clone()), Some("0".parse().expect("valid")));
    let text = String::from_utf8_lossy(&collected.to_bytes()).into_owned();
    assert_eq!(text, format!("http://{HOST}:{HTTP}/shop.Reviews/Get 5"));
}

/// An application of HTTP/2 that answers with what it was asked, and trailers.
async fn grpc_app() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let answer = service_fn(|request: http::Request<Incoming>| async move {
                let target = request.uri().to_string();
                let body = request.into_body().collect().await?.to_bytes();
                let trailers = [("grpc-status".parse().expect("valid"), "0".parse().expect("valid"))];
                let trailers = std::future::ready(Some(Ok(trailers.into_iter().collect())));
                let body = Full::new(Bytes::from(format!("{target} {}", body.len()))).with_trailers(trailers);
                Ok::<_, hyper::Error>(http::Response::new(body))
            });
            let connection = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(connection.serve_connection(TokioIo::new(stream), answer));
        }
    });
    address
}

#[tokio::test]
async fn repeated_header_is_matched_by_its_combined_value() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let with = |headers: Vec<NameValueMatch>, query: Vec<NameValueMatch>| Match { headers, query, ..below("/") };
    route(
        &client,
        vec![
            rule(with(vec![has("cookie", "a=1; b=2")], vec![]), to(&[(NEXT, 1)])),
            rule(with(vec![has("x-list", "a,b")], vec![has("q", "1")]), to(&[(NEXT, 1)])),
            rule(below("/"), to(&[(SERVICE, 1)])),
        ],
    );
    for (target, fields, expected) in [
        ("/", "Cookie: a=1\r\nCookie: b=2\r\n", "next"),
        ("/", "Cookie: a=1; b=2\r\n", "next"),
        ("/", "Cookie: a=1,b=2\r\n", "now"),
        ("/?q=1&q=2", "X-List: a\r\nX-List: b\r\n", "next"),
        ("/?q=2&q=1", "X-List: a,b\r\n", "now"),
        ("/?q=1", "X-List: a\r\nX-List: b\r\nX-List: c\r\n", "now"),
        ("/?q=1", "X-List: a\r\n", "now"),
    ] {
        let response = get(client.address, target, fields).await;
        assert_eq!(answered(&response).0, expected, "{target} {fields:?}: {response}");
    }
}

#[tokio::test]
async fn options_asterisk_request_follows_the_catch_all_rule() {
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    route(&client, vec![rule(below("/sub"), to(&[(SERVICE, 1)])), rule(below("/"), to(&[(NEXT, 1)]))]);
    let text = format!("OPTIONS * HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\n\r\n");
    let response = exchange(client.address, &text).await;
    assert_eq!(answered(&response), ("next", "OPTIONS * HTTP/1.1"), "{response}");
    let elsewhere = Redirect {
        scheme: None,
        host: Some("a.example".to_owned()),
        port: Some(80),
        derived_port: Default::default(),
        path: None,
        status: 302,
    };
    route(&client, vec![rule(below("/"), RouteAction::Redirect(elsewhere))]);
    let response = exchange(client.address, &text).await;
    assert!(response.to_ascii_lowercase().contains("location: http://a.example/\r\n"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn slow_client_gets_408_and_causes_no_ejection() {
    pace_clock();
    let federation = Federation::found(&["us-east"]);
    let client = client(&federation).await;
    let hasty = RouteRule { timeout: Some(Duration::from_millis(200)), ..rule(below("/"), to(&[(SERVICE, 1)])) };
    route(&client, vec![hasty]);
    for _ in 0..10 {
        let mut stream = TcpStream::connect(client.address).await.expect("connected");
        let head = format!("POST http://{HOST}:{HTTP}/ HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nContent-Length: 2\r\n\r\nx");
        stream.write_all(head.as_bytes()).await.expect("written");
        let answer = crate::federation::read_head(&mut stream).await;
        assert_eq!(status(&answer), "408", "{answer}");
    }
    let ejections = client.plane.metrics().ejections.get_or_create(&ServiceLabels { service: SERVICE.to_owned() });
    assert_eq!(ejections.get(), 0);
    assert_eq!(status(&get(client.address, "/", "").await), "200");
}
