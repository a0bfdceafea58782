//! Open connections and streams end when the rules have forbidden them for 30 s, and for no other reason.

mod caller;
mod direct;

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use http::Request;
use http_body_util::{BodyExt, Empty};
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules::authorization::{
    AuthorizationPolicy, AuthzAction, AuthzAttribute, AuthzCondition, AuthzRule, ValueMatch,
};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::selector::Selector;
use isthmus_model::service::{ClusterTrust, ExportTo};
use isthmus_model::view::{RemoteBackend, Service, View};
use isthmus_tests::harness::{HANG_GUARD, pace_clock};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::{advance, sleep, timeout};

use crate::authorization::{CALLER, paths, principal, say};
use crate::federation::session::session;
use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, Outbound, TCP, Workload, echo, endpoint, read_head, remote, reviews, service,
    splicing_gateway, status,
};

/// The seconds for which a forbidden call certainly goes on, and those after which it has certainly ended.
const WITHIN_GRACE: u32 = 27;
const PAST_GRACE: u32 = 36;

type ViewChange = fn(&mut View);

/// An application that accepts a WebSocket at `/chat`, never answers at `/upload`, answers at once at `/early`, and
/// else begins an endless response. It goes on reading.
async fn streams() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let head = match read_head(&mut stream).await.split(' ').nth(1) {
                    Some("/chat") => "HTTP/1.1 101 OK\r\nconnection: upgrade\r\nupgrade: websocket\r\n\r\n",
                    Some("/upload") => "",
                    Some("/early") => "HTTP/1.1 200 OK\r\ncontent-length: 1\r\n\r\n",
                    _ => "HTTP/1.1 200 OK\r\ntransfer-encoding: chunked\r\n\r\n",
                };
                stream.write_all(head.as_bytes()).await?;
                tokio::io::copy(&mut stream, &mut tokio::io::sink()).await
            });
        }
    });
    address
}

/// Sends a request's first line and further `fields` to `proxy`.
async fn send(proxy: SocketAddr, line: &str, fields: &str) -> TcpStream {
    let mut stream = TcpStream::connect(proxy).await.expect("connected");
    let head = format!("{line} HTTP/1.1\r\nhost: {HOST}:{HTTP}\r\n{fields}\r\n");
    stream.write_all(head.as_bytes()).await.expect("written");
    stream
}

async fn open(proxy: SocketAddr, line: &str, fields: &str) -> TcpStream {
    let mut stream = send(proxy, line, fields).await;
    let head = read_head(&mut stream).await;
    assert!(["200", "101"].contains(&status(&head)), "{head}");
    stream
}

async fn tunnel(proxy: SocketAddr) -> TcpStream {
    open(proxy, &format!("CONNECT {HOST}:{TCP}"), "").await
}

async fn websocket(proxy: SocketAddr) -> TcpStream {
    open(proxy, "GET /chat", "connection: upgrade\r\nupgrade: websocket\r\n").await
}

/// Whether a stream has neither ended nor brought an answer.
async fn is_open(stream: &mut TcpStream) -> bool {
    timeout(Duration::from_millis(20), stream.read_u8()).await.is_err()
}

/// Lets time pass in steps, so that pings are answered in between.
async fn pass(seconds: u32) {
    for _ in 0..seconds {
        sleep(Duration::from_millis(5)).await;
        advance(Duration::from_millis(995)).await;
    }
}

fn change(view: &watch::Sender<Arc<View>>, change: impl FnOnce(&mut View)) {
    view.send_modify(|view| change(Arc::make_mut(view)));
}

fn change_service(view: &mut View, change: impl FnOnce(&mut Service)) {
    let mut changed = Service::clone(&view.services[&service()]);
    change(&mut changed);
    view.insert(Arc::new(changed));
}

fn add_broken_policy(view: &mut View) {
    let mut name = view.authorizations.keys().next().expect("a policy").clone();
    name.name = "broken".to_owned();
    view.authorizations.insert(name, AuthorizationPolicy::deny_all(vec![Selector::All]));
}

fn export_to_nobody(service: &mut Service) {
    service.export_to = Some(Arc::new(ExportTo::default()));
}

/// A workload in us-west, and the sidecar of its caller in us-east.
async fn pair(federation: &Federation) -> (Workload, Outbound) {
    let west = federation.workload("us-west", streams().await, echo().await).await;
    change(&west.view, |view| view.has_current_rules = true);
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    (west, federation.outbound("us-east", reviews(vec![], vec![offer])).await)
}

fn found() -> Federation {
    pace_clock();
    Federation::found(&["us-east", "us-west"])
}

#[tokio::test(start_paused = true)]
async fn a_new_deny_ends_every_kind_of_open_call_after_the_grace_period() {
    let federation = found();
    let (west, east) = pair(&federation).await;
    let mut upload = send(east.address, "POST /upload", "transfer-encoding: chunked\r\n").await;
    upload.write_all(b"1\r\nx\r\n").await.expect("written");
    let mut calls =
        [tunnel(east.address).await, websocket(east.address).await, open(east.address, "GET /events", "").await];
    pass(2).await;

    say(&west.view, &Selector::All, &[(AuthzAction::Deny, vec![principal(CALLER)])]);
    pass(WITHIN_GRACE).await;
    for call in calls.iter_mut().chain([&mut upload]) {
        assert!(is_open(call).await);
    }
    pass(PAST_GRACE - WITHIN_GRACE).await;
    assert_eq!(west.plane.metrics().forbidden_calls_ended.get(), 4);
    for call in &mut calls {
        assert!(timeout(HANG_GUARD, call.read_u8()).await.expect("an end").is_err());
    }
    assert_eq!(status(&read_head(&mut upload).await), "403");
}

#[tokio::test(start_paused = true)]
async fn a_stream_is_judged_by_its_own_request_and_reset_as_denied() {
    let federation = found();
    let (west, east) = pair(&federation).await;
    let mut public = open(east.address, "GET /public", "x-role: reader\r\n").await;
    let mut guest = open(east.address, "GET /public", "x-role: guest\r\n").await;
    let request = Request::get(format!("http://{HOST}:{HTTP}/admin")).body(Empty::<Bytes>::new()).expect("valid");
    let admin = session(&federation, west.address).await.send_request(request).await.expect("a response");

    let guests = ValueMatch::any_of([Pattern::Exact("guest".to_owned())]);
    let when = vec![AuthzCondition::Text(AuthzAttribute::Header("x-role".to_owned()), guests)];
    let denied = vec![paths(&["/admin"]), AuthzRule { when, ..AuthzRule::default() }];
    say(&west.view, &Selector::All, &[(AuthzAction::Deny, denied)]);
    pass(PAST_GRACE).await;
    assert!(is_open(&mut public).await);
    assert!(!is_open(&mut guest).await);
    let error = admin.into_body().collect().await.expect_err("a reset");
    assert!(format!("{error:?}").contains("INADEQUATE_SECURITY"), "{error:?}");
}

#[tokio::test(start_paused = true)]
async fn an_upload_that_outlasts_the_head_of_its_response_is_reset_as_denied() {
    let federation = found();
    let (west, east) = pair(&federation).await;
    let stream = TcpStream::connect(east.address).await.expect("connected");
    let (mut client, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    let mut calls = Vec::new();
    for path in ["/early", "/events"] {
        let request = Request::post(format!("http://{HOST}:{HTTP}{path}")).body(()).expect("valid");
        let (response, mut upload) = client.send_request(request, false).expect("sent");
        upload.send_data(Bytes::from_static(b"x"), false).expect("sent");
        calls.push((path, upload, response.await.expect("a response").into_body()));
    }

    say(&west.view, &Selector::All, &[(AuthzAction::Deny, vec![principal(CALLER)])]);
    pass(PAST_GRACE).await;
    assert_eq!(west.plane.metrics().forbidden_calls_ended.get(), 2);
    for (path, _, response) in &mut calls {
        let error = response.data().await.expect("no clean end").expect_err("a reset");
        assert_eq!(error.reason(), Some(h2::Reason::INADEQUATE_SECURITY), "{path}");
    }
}

#[tokio::test(start_paused = true)]
async fn policies_that_arrive_one_by_one_end_nothing() {
    let federation = found();
    let (west, east) = pair(&federation).await;
    let mut call = tunnel(east.address).await;
    let nobody = (AuthzAction::Allow, vec![]);
    for _ in 0..2 {
        say(&west.view, &Selector::All, std::slice::from_ref(&nobody));
        pass(WITHIN_GRACE).await;
        say(&west.view, &Selector::All, &[nobody.clone(), (AuthzAction::Allow, vec![principal(CALLER)])]);
        pass(5).await;
    }
    pass(PAST_GRACE).await;
    assert!(is_open(&mut call).await);
}

#[tokio::test(start_paused = true)]
async fn only_a_certain_denial_ends_a_connection() {
    let federation = found();
    let nobody = || (AuthzAction::Allow, vec![]);
    let everybody = || (AuthzAction::Allow, vec![AuthzRule::default()]);
    let deny = || (AuthzAction::Deny, vec![AuthzRule::default()]);
    let cases: [(_, _, ViewChange, _); 11] = [
        ("no policy allows it", nobody(), |_| (), true),
        ("a DENY beside a broken policy", deny(), add_broken_policy, true),
        ("export-to", everybody(), |view| change_service(view, export_to_nobody), true),
        ("no export", everybody(), |view| change_service(view, |service| service.exported_here = false), true),
        ("untrusted", everybody(), distrust_other_clusters, true),
        ("a broken policy", nobody(), add_broken_policy, false),
        ("a broken export-to", everybody(), |view| change_service(view, break_export_to), false),
        ("a saved catalog", deny(), |view| view.has_current_rules = false, false),
        ("a terminating pod", nobody(), |view| change_service(view, |service| service.endpoints = [].into()), false),
        ("a deleted service", everybody(), |view| view.services.clear(), false),
        ("a dry run", (AuthzAction::DryDeny, vec![AuthzRule::default()]), |_| (), false),
    ];
    let mut calls = Vec::new();
    for (what, policy, further_change, ends) in cases {
        let (west, east) = pair(&federation).await;
        let call = tunnel(east.address).await;
        say(&west.view, &Selector::All, &[policy]);
        change(&west.view, further_change);
        calls.push((what, call, ends, west, east));
    }
    pass(PAST_GRACE).await;
    for (what, call, ends, ..) in &mut calls {
        assert_eq!(is_open(call).await, !*ends, "{what}");
    }

    // The rule takes effect once the doubt is over.
    let (_, call, _, west, _) = calls.iter_mut().find(|(what, ..)| *what == "a saved catalog").expect("a case");
    change(&west.view, |view| view.has_current_rules = true);
    pass(PAST_GRACE).await;
    assert!(!is_open(call).await);
}

fn distrust_other_clusters(view: &mut View) {
    for name in view.clusters.clone().keys() {
        Arc::make_mut(&mut view.clusters[name]).trust = ClusterTrust::Untrusted;
    }
}

fn break_export_to(service: &mut Service) {
    export_to_nobody(service);
    service.options.local.has_broken_export_to = true;
}

#[tokio::test(start_paused = true)]
async fn a_gateway_ends_calls_by_the_policies_of_their_instance() {
    let federation = found();
    let instance = endpoint("shop/legacy", streams().await, echo().await, None);
    let gateway = federation.terminating("us-west", reviews(vec![instance], vec![])).await;
    change(&gateway.view, |view| view.has_current_rules = true);
    let offer = RemoteBackend { gateway_terminates_tls: true, ..remote("us-west", OtherRegion, gateway.address) };
    let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
    let mut calls = [tunnel(east.address).await, open(east.address, "GET /events", "").await];

    for (workload, stays) in [("shop/other", true), ("shop/legacy", false)] {
        say(&gateway.view, &Selector::Workload(workload.parse().expect("valid")), &[(AuthzAction::Allow, vec![])]);
        pass(PAST_GRACE).await;
        for call in &mut calls {
            assert_eq!(is_open(call).await, stays, "{workload}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_ingress_ends_the_calls_that_its_policies_forbid() {
    let federation = found();
    let (_west, east) = pair(&federation).await;
    change(&east.view, |view| view.has_current_rules = true);
    let ingress = federation.ingress(&east);
    let mut chat = websocket(ingress).await;
    let mut public = open(ingress, "GET /public", "").await;

    say(&east.view, &Selector::Ingress, &[(AuthzAction::Allow, vec![paths(&["/public", "/events"])])]);
    pass(PAST_GRACE).await;
    assert!(!is_open(&mut chat).await);

    // This one opens under a policy, which is another way through the ingress.
    let mut events = open(ingress, "GET /events", "").await;
    say(&east.view, &Selector::Ingress, &[(AuthzAction::Allow, vec![paths(&["/public"])])]);
    pass(PAST_GRACE).await;
    assert!(!is_open(&mut events).await);
    assert!(is_open(&mut public).await);
}
