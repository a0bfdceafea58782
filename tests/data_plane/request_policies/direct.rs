//! The caller's proxy applies the policies of the instances in its cluster that have no sidecar.

use isthmus_model::service::Endpoint;

use super::*;
use crate::authorization::{paths, principal};
use crate::federation::{LOOPBACK, Outbound, counting_app, service};

fn deny(rule: AuthzRule) -> AccessRules {
    AccessRules { action: AuthzAction::Deny, rules: vec![rule] }
}

async fn bare_service() -> Service {
    reviews(vec![endpoint(SERVICE, app("east").await, echo().await, None)], vec![])
}

async fn can_connect(caller: &Outbound) -> bool {
    connect_via_proxy(caller.address, &format!("{HOST}:{TCP}")).await.is_ok()
}

#[tokio::test(flavor = "multi_thread")]
async fn a_deny_binds_exported_services_and_an_allow_only_host_names() {
    let federation = Federation::found(&["us-east"]);
    let nobody = || AccessRules { action: AuthzAction::Allow, rules: Vec::new() };
    let caller = || principal("spiffe://us-east.acme.mesh/ns/shop/sa/productpage");
    for (exported_here, is_host, policy, passes) in [
        (true, false, deny(AuthzRule::default()), false),
        (true, false, deny(caller()), false),
        (true, false, deny(principal("spiffe://us-east.acme.mesh/ns/shop/sa/other")), true),
        (true, false, nobody(), true),
        (false, false, deny(AuthzRule::default()), true),
        (false, true, deny(AuthzRule::default()), false),
        (false, true, nobody(), false),
        (true, true, allow(caller()), true),
    ] {
        let host_addresses = if is_host { vec![LOOPBACK] } else { Vec::new() };
        let service = Service { exported_here, federated: exported_here, host_addresses, ..bare_service().await };
        let east = federation.outbound("us-east", service).await;
        say(&east.view, &Selector::All, vec![policy.clone()], vec![]);

        let local = "reviews.shop.svc.cluster.local";
        let request =
            format!("GET http://{local}:{HTTP}/ HTTP/1.1\r\nHost: {local}:{HTTP}\r\nConnection: close\r\n\r\n");
        let answered = status(&exchange(east.address, &request).await) == "200";
        let connected = connect_via_proxy(east.address, &format!("{local}:{TCP}")).await.is_ok();
        assert_eq!([answered, connected], [passes; 2], "exported: {exported_here}, host: {is_host}, {policy:?}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_denial_moves_no_call_and_binds_none_that_goes_elsewhere() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (application, requests) = counting_app("west").await;
    let west = federation.workload("us-west", application, echo().await).await;
    let remotes = vec![remote("us-west", OtherRegion, splicing_gateway(west.address).await)];
    let service = Service { remotes, ..bare_service().await };
    let east = federation.outbound("us-east", service.clone()).await;
    say(&east.view, &Selector::All, vec![deny(AuthzRule::default())], vec![]);
    for _ in 0..20 {
        assert_eq!(status(&get(east.address, "/", "").await), "403");
    }
    assert_eq!(*requests.borrow(), 0);

    let endpoints = service.endpoints.iter().map(|one| Endpoint { ready: false, ..one.clone() }).collect();
    let service = Service { endpoints, ..service };
    east.view.send_modify(|view| Arc::make_mut(view).insert(Arc::new(service)));
    assert!(get(east.address, "/", "").await.contains("west|"));
    assert!(can_connect(&east).await);
}

#[tokio::test(flavor = "multi_thread")]
async fn the_application_gets_the_request_that_was_authorized() {
    let federation = Federation::found(&["us-east"]);
    let east = mesh_routes::client(&federation).await;
    let issuer = Issuer::new();
    let anonymous = AuthzSource { token_principals: ValueMatch::none_of([Pattern::Any]), ..AuthzSource::default() };
    let policies = vec![deny(AuthzRule { from: vec![anonymous], ..AuthzRule::default() }), deny(paths(&["/admin"]))];
    say(&east.view, &Selector::Service(service()), policies, vec![issuer.1.clone()]);

    let valid = issuer.bearer(LATER);
    let expired = issuer.bearer(1);
    for (path, fields, expected) in [("/", "", "403"), ("/", &*expired, "401"), ("/a/../admin", &*valid, "403")] {
        assert_eq!(status(&get(east.address, path, fields).await), expected, "{path} {fields}");
    }
    let seen = get(east.address, "/a/../public?q", &format!("{valid}X-User: root\r\n")).await.to_lowercase();
    assert!(seen.contains("get /public?q http") && seen.contains("x-user: ann"), "{seen}");
    assert!(seen.contains("bearer") && !seen.contains("root"), "{seen}");
}

#[tokio::test(flavor = "multi_thread")]
async fn a_request_disguised_as_tcp_does_not_pass_jwt_rules() {
    let federation = Federation::found(&["us-east"]);
    let instance = endpoint(SERVICE, echo().await, echo().await, None);
    let east = federation.outbound("us-east", unsaid(reviews(vec![instance], vec![]))).await;
    let sent = "GET\t/\tHTTP/1.1\r\nX-User: root\r\n\r\n";
    for (rules, expected) in [(vec![Issuer::new().1], ""), (Vec::new(), sent)] {
        let selector = if rules.is_empty() { Selector::Ingress } else { Selector::All };
        say(&east.view, &selector, vec![], rules);
        let mut tunnel = connect_via_proxy(east.address, &format!("{HOST}:{HTTP}")).await.expect("a tunnel");
        tunnel.write_all(sent.as_bytes()).await.expect("written");
        let _ = tunnel.shutdown().await;
        let mut echoed = String::new();
        let _ = tunnel.read_to_string(&mut echoed).await;
        assert_eq!(echoed, expected);
    }
}

/// Has a service at `address` decide about the requests of `caller`. The policy selects that service too.
fn ask_at(caller: &Outbound, address: SocketAddr, authorizer: ExternalAuthorizer) {
    caller.view.send_modify(|view| Arc::make_mut(view).insert(Arc::new(checker(address))));
    let custom = AccessRules { action: AuthzAction::Custom(Arc::new(authorizer)), rules: vec![AuthzRule::default()] };
    say(&caller.view, &Selector::All, vec![custom], vec![]);
}

#[tokio::test(flavor = "multi_thread")]
async fn an_external_authorizer_decides_and_reads_a_body_that_streams() {
    let federation = Federation::found(&["us-east"]);
    let east = federation.outbound("us-east", bare_service().await).await;
    let header = |name: &str| vec![Pattern::of_texts(name).expect("valid")];
    let check = HttpCheck { path_prefix: "/check".to_owned(), from_request: header("x-pass"), ..HttpCheck::default() };
    ask_at(&east, http_checker().await, Arc::unwrap_or_clone(authorizer(CheckProtocol::Http(check), false)));
    assert_eq!(status(&get(east.address, "/a?b", "X-Pass: yes\r\n").await), "200");
    assert_eq!(status(&get(east.address, "/a?b", "").await), "302");
    assert!(!can_connect(&east).await);
    let own = format!("checker.auth.svc.cluster.local:{HTTP}");
    let to_checker =
        format!("GET http://{own}/check/a?b HTTP/1.1\r\nHost: {own}\r\nX-Pass: yes\r\nConnection: close\r\n\r\n");
    assert_eq!(
        status(&exchange(east.address, &to_checker).await),
        "302",
        "a client's request to the authorizer is checked"
    );

    let protocol = CheckProtocol::Http(HttpCheck { to_admitted: header("x-body"), ..HttpCheck::default() });
    let body = Some(BodyCheck { max_len: 4, allow_partial: true, as_bytes: false });
    ask_at(
        &east,
        body_checker().await,
        ExternalAuthorizer { body, ..Arc::unwrap_or_clone(authorizer(protocol, false)) },
    );
    for length in [6, 100_000] {
        let body = "a".repeat(length);
        let answer = request(east.address, "POST", "/", "", &body).await;
        assert!(answer.contains("x-body: aaaa-true\r\n") && answer.ends_with(&format!("|{body}")), "{length}");
    }
}
