//! Authorization at the destination: for each request, for TCP, in a tunnel, and at a gateway.

use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::name::NamespacedName;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules::authorization::{
    AccessRules, AuthorizationPolicy, AuthzAction, AuthzOperation, AuthzRule, AuthzSource, ValueMatch,
};
use isthmus_model::rules::pattern::Pattern;
use isthmus_model::rules::selector::Selector;
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{RemoteBackend, View};
use tokio::io::AsyncWriteExt;
use tokio::net::TcpStream;
use tokio::sync::watch;

use crate::federation::{
    Federation, HOST, SERVICE, TCP, Workload, app, echo, endpoint, exchange, get, read_head, remote, request, reviews,
    splicing_gateway, status,
};

pub(crate) const CALLER: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/productpage";

pub(crate) fn paths(texts: &[&str]) -> AuthzRule {
    let paths = ValueMatch::any_of(texts.iter().map(|text| Pattern::of_paths(text).expect("a path")));
    AuthzRule { to: vec![AuthzOperation { paths, ..AuthzOperation::default() }], ..AuthzRule::default() }
}

pub(crate) fn principal(text: &str) -> AuthzRule {
    let principals = ValueMatch::any_of([Pattern::of_principals(text).expect("a principal")]);
    AuthzRule { from: vec![AuthzSource { principals, ..AuthzSource::default() }], ..AuthzRule::default() }
}

/// Replaces the policies of the workloads that `selector` selects.
pub(crate) fn say(view: &watch::Sender<Arc<View>>, selector: &Selector, policies: &[(AuthzAction, Vec<AuthzRule>)]) {
    let policy = |(number, (action, rules)): (usize, &(AuthzAction, Vec<AuthzRule>))| {
        let name = NamespacedName { namespace: "shop".parse().expect("valid"), name: format!("p{number}") };
        let says = Arc::new(AccessRules { action: action.clone(), rules: rules.clone() });
        (name, AuthorizationPolicy::new(vec![selector.clone()], says))
    };
    let authorizations: OrdMap<_, _> = policies.iter().enumerate().map(policy).collect();
    view.send_modify(|view| *view = Arc::new(View { authorizations, ..View::clone(view) }));
}

/// A workload in another cluster, and a client of it.
async fn pair(federation: &Federation) -> (Workload, SocketAddr) {
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
    (west, east.address)
}

async fn connect(outbound: SocketAddr, port: u16, said: &str) -> String {
    exchange(outbound, &format!("CONNECT {HOST}:{port} HTTP/1.1\r\nHost: {HOST}:{port}\r\n\r\n{said}")).await
}

#[tokio::test(flavor = "multi_thread")]
async fn each_request_is_authorized_by_the_current_policies() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    assert_eq!(status(&get(east, "/admin").await), "200", "nothing is said");

    let selector = Selector::Workload(SERVICE.parse().expect("valid"));
    let page = (AuthzAction::Allow, vec![principal(CALLER)]);
    let admin = (AuthzAction::Deny, vec![paths(&["/admin", "/admin/*"])]);
    say(&west.view, &selector, &[page.clone(), admin.clone()]);
    assert_eq!(status(&get(east, "/public").await), "200");
    for path in ["/admin", "/admin/x", "//admin", "/public/../admin", "/%61dmin", "/admin;x", "/admin%2Fx"] {
        let response = get(east, path).await;
        assert_eq!(status(&response), "403", "{path}: {response}");
        assert!(response.contains("AuthorizationPolicy") && !response.contains("x-isthmus"), "{response}");
    }
    assert_eq!(status(&get(east, "/public/..;/admin").await), "400", "readers differ");
    let response = get(east, "/a/.//../public/%7Eme?q=/../x").await;
    assert!(response.contains("west|GET /public/~me?q=/../x HTTP/1.1|"), "what was judged is passed on: {response}");
    assert_eq!(status(&connect(east, TCP, "").await), "503", "bytes may be a request for /admin");

    say(&west.view, &selector, &[(AuthzAction::Allow, vec![paths(&["/public/*"])])]);
    for (path, expected) in
        [("/public/x", "200"), ("/public/../admin", "403"), ("/public/..%2Fadmin", "400"), ("//admin", "403")]
    {
        assert_eq!(status(&get(east, path).await), expected, "{path}");
    }

    // A workload of the same name in another cluster.
    say(&west.view, &selector, &[(AuthzAction::Allow, vec![principal("spiffe://us-west.acme.mesh/*")])]);
    assert_eq!(status(&get(east, "/public").await), "403");
    say(&west.view, &selector, &[(AuthzAction::Allow, vec![principal("spiffe://us-eastxacme.mesh.mesh/ns/shop/*")])]);
    assert_eq!(status(&get(east, "/public").await), "403");
    // A policy for another workload.
    say(&west.view, &Selector::Workload("shop/other".parse().expect("valid")), &[(AuthzAction::Allow, vec![])]);
    let response = get(east, "/a/..//public").await;
    assert!(response.contains("west|GET /a/..//public HTTP/1.1|"), "no rule is about its path: {response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn no_rule_opens_an_unexported_service() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload_as("us-west", SERVICE, app("west").await, echo().await, false).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
    say(&west.view, &Selector::All, &[(AuthzAction::Allow, vec![AuthzRule::default()])]);
    assert_eq!(status(&get(east.address, "/").await), "403");
}

#[tokio::test(flavor = "multi_thread")]
async fn tcp_is_authorized_by_the_rules_that_apply_to_tcp() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (west, east) = pair(&federation).await;
    let page = (AuthzAction::Allow, vec![principal(CALLER)]);
    for (policies, expected) in [
        (vec![page.clone()], "200"),
        (vec![(AuthzAction::Allow, vec![paths(&["/*"])])], "503"),
        (vec![page, (AuthzAction::Deny, vec![paths(&["/admin"])])], "503"),
    ] {
        say(&west.view, &Selector::All, &policies);
        let mut stream = TcpStream::connect(east).await.expect("connected");
        let opening = format!("CONNECT {HOST}:{TCP} HTTP/1.1\r\nHost: {HOST}:{TCP}\r\n\r\n");
        stream.write_all(opening.as_bytes()).await.expect("written");
        assert_eq!(status(&read_head(&mut stream).await), expected, "{policies:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_gateway_authorizes_for_instances_without_a_sidecar() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let tcp = echo().await;
    let open = endpoint("shop/open", app("open").await, tcp, None);
    let closed = endpoint("shop/closed", app("closed").await, tcp, None);
    let gateway = federation.terminating("us-west", reviews(vec![open, closed], vec![])).await;
    let offer = RemoteBackend { gateway_terminates_tls: true, ..remote("us-west", OtherRegion, gateway.address) };
    let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
    let nobody = [(AuthzAction::Allow, vec![])];

    say(&gateway.view, &Selector::Workload("shop/closed".parse().expect("valid")), &nobody);
    for number in 0..20 {
        let response = get(east.address, &format!("/{number}")).await;
        assert!(response.contains("\r\n\r\nopen|"), "{response}");
    }
    say(&gateway.view, &Selector::Service(crate::federation::service()), &nobody);
    let response = request(east.address, "POST", "/", "", "body").await;
    assert_eq!(status(&response), "403", "{response}");
}
