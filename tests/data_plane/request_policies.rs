//! Policies that apply only to requests: tokens and external authorization.

mod direct;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use aws_lc_rs::signature::{ECDSA_P256_SHA256_FIXED_SIGNING, EcdsaKeyPair, KeyPair};
use bytes::Bytes;
use data_encoding::BASE64URL_NOPAD;
use http::{HeaderMap, HeaderValue, Request, Response};
use http_body::Frame;
use http_body_util::{BodyExt, StreamBody};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_model::name::NamespacedName;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules;
use isthmus_model::rules::authentication::{
    ClaimHeader, Jwk, JwtRule, Keys, PublicKey, RequestAuthentication, TokenPlace,
};
use isthmus_model::rules::authorization::{
    AccessRules, AuthorizationPolicy, AuthzAction, AuthzAttribute, AuthzCondition, AuthzRule, AuthzSource, ValueMatch,
};
use isthmus_model::rules::http::authorizer::{BodyCheck, CheckProtocol, ExternalAuthorizer, HttpCheck};
use isthmus_model::rules::http::{Cors, HttpRoute, Parent, RouteTable};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::selector::Selector;
use isthmus_model::rules::telemetry::{CallCounts, Denial};
use isthmus_model::rules::text::TextMatch;
use isthmus_model::service::{AppProtocol, ServicePort};
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{Service, View};
use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::{pace_clock, wait_until};
use isthmus_wire::ext_authz::{
    CheckRequest, CheckResponse, DeniedHttpResponse, HeaderValue as Value, HeaderValueOption, HttpStatus,
    OkHttpResponse, Status,
};
use jsonwebtoken::{Algorithm, EncodingKey, Header, encode};
use prost::Message;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, SERVICE, TCP, Workload, app, dead, echo, endpoint, exchange, frozen, read_head,
    remote, request, reviews, splicing_gateway, status, unsaid,
};
use crate::mesh_routes::{self, below, to};

const ISSUER: &str = "https://idp.example";
const CHECKER: &str = "auth/checker";

fn name(name: &str) -> NamespacedName {
    NamespacedName { namespace: "shop".parse().expect("valid"), name: name.to_owned() }
}

/// Has the policies apply at `selector`.
fn say(view: &watch::Sender<Arc<View>>, selector: &Selector, policies: Vec<AccessRules>, tokens: Vec<JwtRule>) {
    let selects = || vec![selector.clone()];
    let policy = |(number, says)| (name(&format!("p{number}")), AuthorizationPolicy::new(selects(), Arc::new(says)));
    let authorizations: OrdMap<_, _> = policies.into_iter().enumerate().map(policy).collect();
    let rules = RequestAuthentication { selects: selects(), rules: tokens.into() };
    let authentications = OrdMap::unit(name("tokens"), rules);
    view.send_modify(|view| *view = Arc::new(View { authorizations, authentications, ..View::clone(view) }));
}

#[tokio::test(flavor = "multi_thread")]
async fn request_disguised_as_tcp_cannot_bypass_jwt_rules_or_routes() {
    let federation = Federation::found(&["us-east"]);
    for has_route in [false, true] {
        let mirror = echo().await;
        let server = federation.workload("us-east", mirror, mirror).await;
        server.unsay();
        let client = federation.outbound("us-east", unsaid(reviews(vec![server.endpoint.clone()], vec![]))).await;
        if has_route {
            mesh_routes::route(&client, vec![mesh_routes::rule(below("/"), to(&[(SERVICE, 1)]))]);
        } else {
            say(&server.view, &Selector::All, Vec::new(), vec![Issuer::new().1]);
        }
        for (sent, passes) in [("GET\t/admin HTTP/1.1\r\n\r\n", false), ("PING\r\n", true)] {
            let mut tunnel = connect_via_proxy(client.address, &format!("{HOST}:{HTTP}")).await.expect("a tunnel");
            tunnel.write_all(sent.as_bytes()).await.expect("written");
            let _ = tunnel.shutdown().await;
            let mut back = String::new();
            let _ = tunnel.read_to_string(&mut back).await;
            assert_eq!(back, if passes { sent } else { "" }, "with a route: {has_route}");
        }
    }
}

/// An issuer with a key of its own, and the rule for its tokens.
struct Issuer(EncodingKey, JwtRule);

impl Issuer {
    fn new() -> Self {
        let pair = EcdsaKeyPair::generate(&ECDSA_P256_SHA256_FIXED_SIGNING).expect("a key");
        let (x, y) = pair.public_key().as_ref()[1..].split_at(32);
        let key = PublicKey::P256(BASE64URL_NOPAD.encode(x), BASE64URL_NOPAD.encode(y));
        let rule = JwtRule {
            issuer: ISSUER.to_owned(),
            audiences: Vec::new(),
            keys: Keys::Known(Arc::from([Jwk { id: None, algorithm: None, key }])),
            places: vec![TokenPlace::Header("authorization".to_owned(), "Bearer ".to_owned())],
            forwards: false,
            payload_header: None,
            claim_headers: vec![ClaimHeader { header: "x-user".to_owned(), claim: vec!["sub".to_owned()] }],
        };
        Self(EncodingKey::from_ec_der(pair.to_pkcs8v1().expect("encoded").as_ref()), rule)
    }

    /// The header with a token that ends at `end`.
    fn bearer(&self, end: u64) -> String {
        let claims = serde_json::json!({ "iss": ISSUER, "sub": "ann", "exp": end, "groups": ["staff"] });
        let token = encode(&Header::new(Algorithm::ES256), &claims, &self.0).expect("signed");
        format!("Authorization: Bearer {token}\r\n")
    }
}

/// The year 2100, in Unix time.
const LATER: u64 = 4_102_444_800;

fn allow(rule: AuthzRule) -> AccessRules {
    AccessRules { action: AuthzAction::Allow, rules: vec![rule] }
}

/// Requests with any valid token.
fn with_token() -> AuthzRule {
    let source = AuthzSource { token_principals: ValueMatch::any_of([Pattern::Any]), ..AuthzSource::default() };
    AuthzRule { from: vec![source], ..AuthzRule::default() }
}

async fn pair(federation: &Federation) -> (Workload, SocketAddr) {
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
    (west, east.address)
}

async fn get(outbound: SocketAddr, path: &str, fields: &str) -> String {
    request(outbound, "GET", path, fields, "").await
}

#[tokio::test(flavor = "multi_thread")]
async fn a_valid_token_is_admitted_and_an_invalid_one_refused() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    let issuer = Issuer::new();
    let valid = issuer.bearer(LATER);
    let expired = issuer.bearer(1);
    let forged = Issuer::new().bearer(LATER);
    say(&west.view, &Selector::All, vec![], vec![issuer.1.clone()]);
    for (fields, expected) in [("", "200"), (&*valid, "200"), (&*expired, "401"), (&*forged, "401")] {
        let response = get(east, "/", fields).await;
        assert_eq!(status(&response), expected, "{response}");
        assert_eq!(expected == "401", response.contains("www-authenticate: Bearer"), "{response}");
    }
    say(&west.view, &Selector::All, vec![allow(with_token())], vec![issuer.1.clone()]);
    for (fields, expected) in [("", "403"), (&*valid, "200"), (&*expired, "401")] {
        assert_eq!(status(&get(east, "/", fields).await), expected, "{fields}");
    }
    let group = |name: &str| {
        let wanted = ValueMatch::any_of([Pattern::of_texts(name).expect("valid")]);
        allow(AuthzRule {
            when: vec![AuthzCondition::Text(AuthzAttribute::Claim(vec!["groups".to_owned()]), wanted)],
            ..AuthzRule::default()
        })
    };
    for (name, expected) in [("staff", "200"), ("root", "403")] {
        say(&west.view, &Selector::All, vec![group(name)], vec![issuer.1.clone()]);
        assert_eq!(status(&get(east, "/", &valid).await), expected, "{name}");
    }
}

/// PIPELINE: at the ingress, a browser's question about other origins has no token, and the route answers it.
#[tokio::test(flavor = "multi_thread")]
async fn the_ingress_checks_tokens_for_the_gateways_that_a_policy_names() {
    let federation = Federation::found(&["us-east"]);
    let instance = endpoint("shop/legacy", app("app").await, echo().await, None);
    // Without an export, no policy applies at the instance.
    let service = Service { exported_here: false, federated: false, ..reviews(vec![instance], vec![]) };
    let east = federation.outbound("us-east", service).await;
    let ingress = federation.ingress(&east);
    let issuer = Issuer::new();
    let ask = async |fields: &str| {
        let response =
            exchange(ingress, &format!("GET / HTTP/1.1\r\nHost: a\r\n{fields}Connection: close\r\n\r\n")).await;
        status(&response).to_owned()
    };
    for (selector, expected) in [
        (Selector::Ingress, ["403", "401", "200"]),
        (Selector::Gateway(name("other")), ["200", "200", "200"]),
        (Selector::All, ["200", "200", "200"]),
    ] {
        say(&east.view, &selector, vec![allow(with_token())], vec![issuer.1.clone()]);
        let found = [ask("").await, ask(&issuer.bearer(1)).await, ask(&issuer.bearer(LATER)).await];
        assert_eq!(found, expected, "{selector:?}");
    }
    // A browser asks with no token whether a page may send one.
    say(&east.view, &Selector::Ingress, vec![allow(with_token())], vec![issuer.1.clone()]);
    let text = |text: &str| text.to_owned();
    let cors = Cors {
        origins: vec![TextMatch::Exact(text("https://a.example"))],
        credentials: true,
        methods: vec![text("PUT")],
        headers: vec![text("authorization")],
        exposed: Vec::new(),
        max_age: 60,
    };
    let rule =
        rules::http::RouteRule { cors: Some(Arc::new(cors)), ..mesh_routes::rule(below("/"), to(&[(SERVICE, 1)])) };
    let parents = vec![Parent::Gateway { gateway: text("public"), section: None }];
    let route = HttpRoute { parents, rules: [rule].into(), ..HttpRoute::default() };
    let named = text("HTTPRoute shop/all").try_into().expect("valid");
    let routes = RouteTable::for_gateway(&OrdMap::unit(named, Arc::new(route)), "public", None);
    east.view.send_modify(|view| *view = Arc::new(View { routes, ..View::clone(view) }));
    let question = "OPTIONS / HTTP/1.1\r\nHost: a\r\nOrigin: https://a.example\r\n\
                    Access-Control-Request-Method: PUT\r\nConnection: close\r\n\r\n";
    let answer = exchange(ingress, question).await;
    assert!(status(&answer) == "204" && answer.contains("access-control-allow-origin: https://a.example"), "{answer}");
    assert_eq!(ask("").await, "403");
}

fn authorizer(protocol: CheckProtocol, fail_open: bool) -> Arc<ExternalAuthorizer> {
    Arc::new(ExternalAuthorizer {
        service: CHECKER.parse().expect("valid"),
        port: HTTP,
        protocol,
        timeout: Duration::from_secs(5),
        fail_open,
        status_on_error: 503,
        body: None,
    })
}

/// The service that decides, at `address`.
fn checker(address: SocketAddr) -> Service {
    Service {
        ports: vec![ServicePort { name: None, port: HTTP, protocol: AppProtocol::Detect }],
        endpoints: Arc::from([endpoint(CHECKER, address, address, None)]),
        exported_here: true,
        ..Service::new(CHECKER.parse().expect("valid"))
    }
}

/// Has a service at `address` decide about requests to `workload`.
fn decides(workload: &Workload, address: SocketAddr, authorizer: Arc<ExternalAuthorizer>) {
    workload.view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([checker(address)])));
    let custom = AccessRules { action: AuthzAction::Custom(authorizer), rules: vec![AuthzRule::default()] };
    say(&workload.view, &Selector::All, vec![custom], vec![]);
}

/// Admits requests with `x-pass: yes` or `x-site: Zürich`, and sends others to a login.
async fn http_checker() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let head = read_head(&mut stream).await.to_lowercase();
            let may_pass = head.contains("x-pass: yes") || head.contains("x-site: zürich");
            let answer = if head.starts_with("get /check/a?b http/1.1") && may_pass {
                "200 OK\r\nX-User: ann\r\nX-Other: 1\r\nSet-Cookie: a=1"
            } else {
                "302 Found\r\nLocation: https://idp.example/login"
            };
            let answer = format!("HTTP/1.1 {answer}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn http_ext_authz_allows_or_denies_and_honors_fail_open() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    let header = |name: &str| vec![Pattern::of_texts(name).expect("valid")];
    let check = HttpCheck {
        path_prefix: "/check".to_owned(),
        from_request: header("x-pass"),
        to_application: header("x-user"),
        to_admitted: header("set-cookie"),
        ..HttpCheck::default()
    };
    decides(&west, http_checker().await, authorizer(CheckProtocol::Http(check.clone()), false));
    let admitted = get(east, "/a?b", "X-Pass: yes\r\nX-User: root\r\n").await;
    assert!(status(&admitted) == "200" && admitted.contains("set-cookie: a=1"), "{admitted}");
    let refused = get(east, "/a?b", "").await;
    assert!(status(&refused) == "302" && refused.contains("location: https://idp.example/login"), "{refused}");
    let (silent, _listener) = frozen().await;
    for (fail_open, expected) in [(false, "503"), (true, "200")] {
        let authorizer = authorizer(CheckProtocol::Http(check.clone()), fail_open);
        decides(&west, dead(), authorizer.clone());
        assert_eq!(status(&get(east, "/", "").await), expected, "{fail_open}");
        let hasty =
            ExternalAuthorizer { timeout: Duration::from_millis(100), ..ExternalAuthorizer::clone(&authorizer) };
        decides(&west, silent, Arc::new(hasty));
        assert_eq!(status(&get(east, "/", "").await), expected, "{fail_open}: it does not answer");
    }
}

/// An application that answers 403, and forges the mark of the mesh's own denials.
async fn forbidding_app() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            read_head(&mut stream).await;
            let answer = "HTTP/1.1 403 \r\nX-Isthmus-Denial: true\r\nContent-Length: 0\r\nConnection: close\r\n\r\n";
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn caller_counts_the_denials_of_another_cluster_with_their_reason_and_not_as_failures() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", forbidding_app().await, echo().await).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
    let assert_counted = async |cluster: &str, denial: Option<Denial>| {
        let mut sum = CallCounts::default();
        wait_until("the call to be counted", async || {
            for (edge, counts) in east.plane.take_calls().1 {
                assert_eq!((&*edge.service, &*edge.cluster), (SERVICE, cluster));
                sum.add(&counts);
            }
            sum.count > 0
        })
        .await;
        assert_eq!((sum.count, sum.failed, sum.denials().next()), (1, 0, denial));
    };

    let issuer = Issuer::new();
    say(&west.view, &Selector::All, vec![allow(with_token())], vec![issuer.1.clone()]);
    // With the valid token, the 403 is the application's.
    for (fields, denial) in
        [(issuer.bearer(LATER), None), (issuer.bearer(1), Some(Denial::Token)), (String::new(), Some(Denial::Policy))]
    {
        get(east.address, "/", &fields).await;
        assert_counted("us-west", denial).await;
    }
    say(&west.view, &Selector::All, vec![allow(with_token())], vec![]);
    connect_via_proxy(east.address, &format!("{HOST}:{TCP}")).await.expect_err("denied");
    assert_counted("us-west", Some(Denial::Policy)).await;

    // An authorizer's own response reaches the client, but not the mark by which the caller knows it.
    decides(&west, http_checker().await, authorizer(CheckProtocol::Http(HttpCheck::default()), false));
    let refused = get(east.address, "/", "").await;
    assert!(status(&refused) == "302" && !refused.contains("x-isthmus"), "{refused}");
    assert_counted("us-west", Some(Denial::Policy)).await;

    let forbidden = rules::http::DirectResponse { status: 403, body: String::new() };
    mesh_routes::route(&east, vec![mesh_routes::rule(below("/"), rules::http::RouteAction::Respond(forbidden))]);
    get(east.address, "/", "").await;
    assert_counted("", Some(Denial::Policy)).await;
}

/// Admits requests, and reports to the application how much of their bodies it got.
async fn body_checker() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let head = read_head(&mut stream).await.to_lowercase();
            let field = |name: &str| head.lines().find_map(|line| line.strip_prefix(name)).expect("a field").to_owned();
            let mut body = vec![0; field("content-length: ").parse().expect("a number")];
            stream.read_exact(&mut body).await.expect("a body");
            let echoed = format!("{}-{}", String::from_utf8_lossy(&body), field("x-envoy-auth-partial-body: "));
            let answer =
                format!("HTTP/1.1 200 OK\r\nX-Body: {echoed}\r\nContent-Length: 0\r\nConnection: close\r\n\r\n");
            let _ = stream.write_all(answer.as_bytes()).await;
        }
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
async fn ext_authz_gets_a_body_prefix_and_the_application_the_whole_body() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    let to_admitted = vec![Pattern::of_texts("x-body").expect("valid")];
    let protocol = CheckProtocol::Http(HttpCheck { to_admitted, ..HttpCheck::default() });
    let checker = body_checker().await;
    for (allow_partial, body, expected) in
        [(true, "abcdef", Ok("abcd-true")), (false, "abcd", Ok("abcd-false")), (false, "abcdef", Err("413"))]
    {
        let check = BodyCheck { max_len: 4, allow_partial, as_bytes: false };
        let authorizer = ExternalAuthorizer { body: Some(check), ..(*authorizer(protocol.clone(), false)).clone() };
        decides(&west, checker, Arc::new(authorizer));
        let answer = request(east, "POST", "/", "", body).await;
        match expected {
            Ok(echoed) => {
                assert!(answer.contains(&format!("x-body: {echoed}\r\n")) && answer.ends_with(body), "{answer}");
            }
            Err(refused) => assert_eq!(status(&answer), refused, "{answer}"),
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn route_level_ext_authz_allows_or_denies_requests() {
    let federation = Federation::found(&["us-east"]);
    let client = mesh_routes::client(&federation).await;
    let checker = checker(http_checker().await);
    client.view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([checker])));
    let from_request = vec![Pattern::of_texts("x-pass").expect("valid")];
    let check = HttpCheck { path_prefix: "/check".to_owned(), from_request, ..HttpCheck::default() };
    let authorizer = Some(authorizer(CheckProtocol::Http(check), false));
    let rule = mesh_routes::rule(below("/"), to(&[(SERVICE, 1)]));
    mesh_routes::route(&client, vec![rules::http::RouteRule { authorizer, ..rule }]);
    let admitted = mesh_routes::get(client.address, "/a?b", "X-Pass: yes\r\n").await;
    assert_eq!(status(&admitted), "200", "{admitted}");
    let refused = mesh_routes::get(client.address, "/a?b", "").await;
    assert!(status(&refused) == "302" && refused.contains("location: https://idp.example/login"), "{refused}");
}

#[tokio::test(flavor = "multi_thread")]
async fn http_ext_authz_gets_added_headers_with_utf8() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    let added = vec![rules::http::HeaderField { name: "x-site".to_owned(), value: "Zürich".to_owned() }];
    let check = HttpCheck { path_prefix: "/check".to_owned(), added, ..HttpCheck::default() };
    decides(&west, http_checker().await, authorizer(CheckProtocol::Http(check), false));

    let admitted = get(east, "/a?b", "").await;
    assert_eq!(status(&admitted), "200", "{admitted}");
}

fn header(key: &str, value: &str) -> HeaderValueOption {
    let value = Value { key: key.to_owned(), value: value.to_owned(), raw_value: Vec::new() };
    HeaderValueOption { header: Some(value), ..HeaderValueOption::default() }
}

async fn grpc_check(
    request: Request<Incoming>,
) -> Result<Response<impl http_body::Body<Data = Bytes, Error = hyper::Error>>, hyper::Error> {
    assert_eq!(request.uri().path(), "/envoy.service.auth.v3.Authorization/Check");
    let body = request.into_body().collect().await?.to_bytes();
    let asked = CheckRequest::decode(body.slice(5..)).expect("a question").attributes.expect("attributes");
    let http = asked.request.and_then(|request| request.http).expect("a request");
    let caller = asked.source.expect("a source").principal;
    let answer = if http.path == "/public" && http.method == "GET" && caller.ends_with("/sa/productpage") {
        let ok =
            OkHttpResponse { headers: vec![header("x-user", &http.headers["x-name"])], ..OkHttpResponse::default() };
        CheckResponse { status: Some(Status { code: 0 }), ok_response: Some(ok), denied_response: None }
    } else {
        let denied = DeniedHttpResponse {
            status: Some(HttpStatus { code: 429 }),
            headers: vec![header("retry-after", "9")],
            body: "later".to_owned(),
        };
        CheckResponse { status: Some(Status { code: 7 }), ok_response: None, denied_response: Some(denied) }
    };
    let mut message = vec![0];
    message.extend(u32::try_from(answer.encoded_len()).expect("short").to_be_bytes());
    message.extend(answer.encode_to_vec());
    let trailers: HeaderMap =
        [("grpc-status".parse().expect("valid"), HeaderValue::from_static("0"))].into_iter().collect();
    let frames = [Ok(Frame::data(Bytes::from(message))), Ok(Frame::trailers(trailers))];
    let mut response = Response::new(StreamBody::new(tokio_stream::iter(frames)));
    response.headers_mut().insert("content-type", HeaderValue::from_static("application/grpc"));
    Ok(response)
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_ext_authz_allows_or_denies_requests() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    decides(&west, listener.local_addr().expect("bound"), authorizer(CheckProtocol::Grpc, false));
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let serving = http2::Builder::new(TokioExecutor::new())
                .serve_connection(TokioIo::new(stream), service_fn(grpc_check));
            tokio::spawn(serving);
        }
    });
    let admitted = get(east, "/public", "X-Name: ann\r\nX-User: root\r\n").await;
    assert_eq!(status(&admitted), "200", "{admitted}");
    let refused = get(east, "/private", "").await;
    assert!(status(&refused) == "429" && refused.contains("retry-after: 9") && refused.ends_with("later"), "{refused}");
}
