//! The caller's proxy ends the calls whose destination must not get them any more, and no others. The called sides
//! never learn of a rule here.

use std::collections::BTreeSet;

use isthmus_model::name::ClusterName;
use isthmus_model::rules::http::{Match, RouteAction, RouteBackend, RouteRule, ServiceRoute, ServiceRoutes};
use isthmus_model::service::{Capacity, StandbyConnections, TrafficClaim};
use isthmus_model::view::{ClusterSteering, Confinement, Coverage, Extent, NamedCluster, ResidencyBorder, Steering};
use isthmus_proxy::listeners::ListenerRole;

use super::*;
use crate::federation::unsaid;
use crate::mesh_routes::name;

/// The seconds after which a call at a standby has certainly ended, if the active site has been back for so long.
const PAST_FAILBACK: u32 = 40;

/// Opens a call of each kind. The last one is an upload without a response.
async fn every_kind(proxy: SocketAddr) -> [TcpStream; 4] {
    let mut upload = send(proxy, "POST /upload", "transfer-encoding: chunked\r\n").await;
    upload.write_all(b"1\r\nx\r\n").await.expect("written");
    let calls = [tunnel(proxy).await, websocket(proxy).await, open(proxy, "GET /events", "").await, upload];
    pass(2).await;
    calls
}

/// Counts the calls that are open. Each can be counted as ended only once.
async fn count_open(calls: &mut [TcpStream]) -> usize {
    let mut count = 0;
    for call in calls {
        count += usize::from(is_open(call).await);
    }
    count
}

fn cluster(name: &str) -> ClusterName {
    name.parse().expect("valid")
}

fn withdraw_exports(view: &mut View) {
    change_service(view, |service| service.remotes.clear());
}

fn set_export_rule(view: &mut View, exporter: &str) {
    let rules = &mut Arc::make_mut(&mut view.destination_limits).export_rules;
    rules.insert("shop".parse().expect("valid"), BTreeSet::from([cluster(exporter)]));
}

#[tokio::test(start_paused = true)]
async fn calls_into_an_untrusted_cluster_end_after_the_grace_period() {
    let federation = found();
    let (_west, east) = pair(&federation).await;
    let mut calls = every_kind(east.address).await;

    change(&east.view, distrust_other_clusters);
    change(&east.view, |view| view.services.clear());
    pass(WITHIN_GRACE).await;
    assert_eq!(count_open(&mut calls).await, 4);
    pass(PAST_GRACE - WITHIN_GRACE).await;
    assert_eq!(count_open(&mut calls).await, 0);
    assert_eq!(east.plane.metrics().forbidden_calls_ended.get(), 4);
}

#[tokio::test(start_paused = true)]
async fn only_a_certain_ban_of_the_export_ends_a_connection() {
    let federation = found();
    let make_witness: ViewChange = |view| {
        Arc::make_mut(&mut view.destination_limits).witnesses.insert(cluster("us-west"));
    };
    let forget_service: ViewChange = |view| {
        view.services.clear();
        view.coverage = Coverage::Partial { absent: [].into(), absent_addresses: [].into() };
    };
    let cases: [(_, &[ViewChange], _); 6] = [
        ("an export rule", &[withdraw_exports, |view| set_export_rule(view, "us-east")], true),
        ("a witness", &[withdraw_exports, make_witness], true),
        ("a drain", &[withdraw_exports], false),
        (
            "a drain of an untrusted cluster that a rule names",
            &[withdraw_exports, distrust_other_clusters, |view| set_export_rule(view, "us-west")],
            false,
        ),
        ("an untrusted cluster that still exports", &[distrust_other_clusters], false),
        ("a view without the service's rule", &[distrust_other_clusters, forget_service], false),
    ];
    let mut calls = Vec::new();
    for (what, changes, ends) in cases {
        let (west, east) = pair(&federation).await;
        let call = tunnel(east.address).await;
        changes.iter().for_each(|one| change(&east.view, *one));
        calls.push((what, call, ends, west, east));
    }
    pass(PAST_GRACE).await;
    for (what, call, ends, ..) in &mut calls {
        assert_eq!(is_open(call).await, !*ends, "{what}");
    }
}

fn set_border(view: &mut View, covered: &str, allowed: &str) {
    let border = ResidencyBorder {
        rule: "home".parse().expect("valid"),
        namespaces: BTreeSet::new(),
        services: BTreeSet::from([name(covered)]),
        allowed: BTreeSet::from([cluster(allowed)]),
    };
    Arc::make_mut(&mut view.destination_limits).borders = Arc::new([border]);
}

/// Returns the service `shop/pay`, whose routes lead to the usual one.
fn routed_service() -> Service {
    let route = |port, server_names| {
        let backends = vec![RouteBackend::new(service(), port, 1)];
        let rules = Arc::from([RouteRule::new(vec![Match::default()], RouteAction::Forward(backends))]);
        ServiceRoute { ports: Arc::from([port]), rules, server_names, in_order: false, clients: None }
    };
    let routes = ServiceRoutes::new(vec![route(TCP, Some(Arc::from([]))), route(HTTP, None)]).expect("few");
    Service { name: name("shop/pay"), routes, ..reviews(vec![], vec![]) }
}

#[tokio::test(start_paused = true)]
async fn data_residency_ends_the_calls_that_a_route_has_led_to_another_service() {
    let federation = found();
    let (_west, east) = pair(&federation).await;
    change(&east.view, |view| view.insert(Arc::new(routed_service())));
    let [requests, connections] = [HTTP, TCP].map(|port| {
        federation.listen_as(&east, ListenerRole::Service { name: name("shop/pay"), port, extent: Extent::Clusterset })
    });
    let mut upload = send(requests, "POST /upload", "transfer-encoding: chunked\r\n").await;
    upload.write_all(b"1\r\nx\r\n").await.expect("written");
    let connection = TcpStream::connect(connections).await.expect("connected");
    let mut routed = [connection, websocket(requests).await, open(requests, "GET /events", "").await];
    let mut direct = every_kind(east.address).await;

    for (covered, allowed) in [("shop/pay", "us-west"), ("shop/other", "us-east")] {
        change(&east.view, |view| set_border(view, covered, allowed));
        pass(2).await;
        assert_eq!(count_open(&mut routed).await, 3, "{covered}");
    }

    // The rule holds even if the route is gone by then.
    change(&east.view, |view| view.insert(Arc::new(Service { routes: ServiceRoutes::default(), ..routed_service() })));
    change(&east.view, |view| set_border(view, "shop/pay", "us-east"));
    pass(2).await;
    assert_eq!(count_open(&mut routed).await, 0);
    assert_eq!(status(&read_head(&mut upload).await), "503");
    assert_eq!(count_open(&mut direct).await, 4, "the backend's other callers share the session");

    change(&east.view, withdraw_exports);
    change(&east.view, |view| set_border(view, "shop/reviews", "us-east"));
    pass(2).await;
    assert_eq!(count_open(&mut direct).await, 0, "a cluster that drains is excluded too");
}

#[tokio::test(start_paused = true)]
async fn data_residency_ends_a_stream_at_the_ingress_whose_rule_has_a_covered_backend() {
    let federation = found();
    let (_west, east) = pair(&federation).await;
    let ingress = federation.ingress(&east);
    let backends = vec![RouteBackend::new(service(), HTTP, 1_000_000), RouteBackend::new(name("shop/pay"), HTTP, 1)];
    east.route_ingress(RouteRule::new(vec![Match::default()], RouteAction::Forward(backends)));
    let mut calls = [websocket(ingress).await, open(ingress, "GET /events", "").await];

    change(&east.view, |view| set_border(view, "shop/pay", "us-east"));
    pass(3).await;
    assert_eq!(count_open(&mut calls).await, 0);
}

/// Like [`pass`], in steps within which a ping's answer still confirms its session.
async fn pass_with_probes(seconds: u32) {
    for _ in 0..2 * seconds {
        sleep(Duration::from_millis(3)).await;
        advance(Duration::from_millis(497)).await;
    }
}

/// A caller in us-east, an active site in us-west, and a standby in eu-west that has a name of its own.
struct Sites {
    east: Outbound,
    _workloads: [Workload; 2],
}

fn with_standby() -> Federation {
    pace_clock();
    Federation::found(&["us-east", "us-west", "eu-west"])
}

impl Sites {
    /// Begins with `first` applied to the view.
    async fn start(federation: &Federation, first: ViewChange) -> Self {
        let west = federation.workload("us-west", streams().await, echo().await).await;
        let europe = federation.workload("eu-west", streams().await, echo().await).await;
        let offers = vec![
            remote("us-west", OtherRegion, splicing_gateway(west.address).await),
            remote("eu-west", OtherRegion, splicing_gateway(europe.address).await),
        ];
        let mut called = Service { exported_here: false, ..reviews(vec![], offers) };
        called.options.standby_connections = Some(StandbyConnections::End);
        called.named_clusters = vec![NamedCluster::new(&service(), cluster("eu-west"), false, None)];
        let east = federation.outbound("us-east", called).await;
        change(&east.view, |view| set_priorities(view, [1, 2]));
        change(&east.view, first);
        Self { east, _workloads: [west, europe] }
    }
}

fn set_priorities(view: &mut View, priorities: [u8; 2]) {
    let steering = |priority| ClusterSteering { claim: Some(TrafficClaim::Priority(priority)), evacuated_permille: 0 };
    let others = ["us-west", "eu-west"].map(cluster).into_iter().zip(priorities.map(steering)).collect();
    change_service(view, |service| service.steering = Some(Arc::new(Steering { others, ..Steering::default() })));
}

fn fail_active_site(view: &mut View) {
    change_service(view, |service| service.remotes[0].capacity = Capacity { ready: 0, total: 1 });
}

fn recover_active_site(view: &mut View) {
    change_service(view, |service| service.remotes[0].capacity = Capacity { ready: 1, total: 1 });
}

#[tokio::test(start_paused = true)]
async fn calls_at_a_standby_end_when_the_active_site_has_stayed_back() {
    let federation = with_standby();
    let Sites { east, .. } = &Sites::start(&federation, fail_active_site).await;
    let mut calls = every_kind(east.address).await;
    pass_with_probes(PAST_FAILBACK).await;

    change(&east.view, recover_active_site);
    pass_with_probes(WITHIN_GRACE).await;
    change(&east.view, fail_active_site);
    pass_with_probes(4).await;
    change(&east.view, recover_active_site);
    pass_with_probes(WITHIN_GRACE).await;
    assert_eq!(count_open(&mut calls).await, 4, "the site flaps");
    let notices = east.plane.metrics().skip_notices.take();
    assert!(notices.iter().any(|one| format!("{:?}", one.failover).contains("OpenCall")), "{notices:?}");

    pass_with_probes(PAST_FAILBACK - WITHIN_GRACE).await;
    assert_eq!(count_open(&mut calls).await, 0);
    assert_eq!(east.plane.metrics().forbidden_calls_ended.get(), 0);
}

/// An HTTP/2 application that begins a response to each request, and ends none.
async fn grpc_streams() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        let (stream, _) = listener.accept().await.expect("accepted");
        let mut connection = h2::server::handshake(stream).await.expect("HTTP/2");
        let mut calls = Vec::new();
        while let Some(Ok((request, mut respond))) = connection.accept().await {
            calls.push((request, respond.send_response(http::Response::new(()), false)));
        }
    });
    address
}

/// Makes a workload with these applications the standby's instance.
async fn replace_standby(federation: &Federation, east: &Outbound, http: SocketAddr, tcp: SocketAddr) -> Workload {
    let workload = federation.workload("eu-west", http, tcp).await;
    let offer = remote("eu-west", OtherRegion, splicing_gateway(workload.address).await);
    change(&east.view, |view| {
        view.clusters.insert(cluster("eu-west"), offer.cluster.clone());
        change_service(view, |service| service.remotes[1] = offer);
    });
    workload
}

#[tokio::test(start_paused = true)]
async fn grpc_stream_at_a_standby_ends_as_unavailable() {
    let federation = with_standby();
    let Sites { east, .. } = &Sites::start(&federation, fail_active_site).await;
    let _standby = replace_standby(&federation, east, grpc_streams().await, echo().await).await;
    let stream = TcpStream::connect(east.address).await.expect("connected");
    let (mut client, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    let request = Request::post(format!("http://{HOST}:{HTTP}/events")).header("content-type", "application/grpc");
    let (response, mut upload) = client.send_request(request.body(()).expect("valid"), false).expect("sent");
    upload.send_data(Bytes::from_static(b"x"), false).expect("sent");
    let mut response = response.await.expect("a response").into_body();

    change(&east.view, recover_active_site);
    pass_with_probes(PAST_FAILBACK).await;
    let trailers = timeout(Duration::from_millis(20), response.trailers()).await.expect("an end").expect("no reset");
    assert_eq!(trailers.expect("trailers")["grpc-status"], "14");
}

#[tokio::test(start_paused = true)]
async fn only_a_failover_to_a_standby_ends_a_connection() {
    let federation = with_standby();
    let keep: ViewChange = |view| {
        recover_active_site(view);
        change_service(view, |service| service.options.standby_connections = Some(StandbyConnections::Keep));
    };
    let fail_peer: ViewChange = |view| {
        fail_active_site(view);
        set_priorities(view, [1, 1]);
    };
    let evacuate: ViewChange = |view| {
        change_service(view, |service| {
            let steering = Arc::make_mut(service.steering.as_mut().expect("priorities"));
            steering.others.get_mut(&cluster("us-west")).expect("listed").evacuated_permille = 1_000;
        });
    };
    let recover_excluded_site: ViewChange = |view| {
        let active_sites = BTreeSet::from([cluster("us-west")]);
        let closed_standbys = BTreeSet::from([cluster("eu-west")]);
        change_service(view, |service| {
            service.remotes.remove(0);
            service.confinement =
                Some(Arc::new(Confinement { active_sites, closed_standbys, ..Confinement::default() }));
        });
    };
    let cases: [(_, ViewChange, ViewChange, _); 7] = [
        ("an active site that the caller may not call", fail_active_site, recover_excluded_site, true),
        ("the end of an evacuation", evacuate, |view| set_priorities(view, [1, 2]), true),
        ("an evacuation", evacuate, |_| (), false),
        ("the annotation", fail_active_site, keep, false),
        ("a failover within a priority", fail_peer, recover_active_site, false),
        ("a change of priorities", |_| (), |view| set_priorities(view, [2, 1]), false),
        ("a failure of its own site", |_| (), fail_active_site, false),
    ];
    let mut calls = Vec::new();
    for (what, first, later, ends) in cases {
        let sites = Sites::start(&federation, first).await;
        let call = tunnel(sites.east.address).await;
        change(&sites.east.view, later);
        calls.push((what, call, ends, sites));
    }

    let sites = Sites::start(&federation, fail_active_site).await;
    let named =
        open(sites.east.address, &format!("CONNECT reviews.shop.eu-west.cluster.clusterset.local:{TCP}"), "").await;
    change(&sites.east.view, recover_active_site);
    calls.push(("the standby's own name", named, false, sites));

    // A drained site has no export, and so the service has no priorities. The connection waits for its protocol.
    let sites = Sites::start(&federation, |_| ()).await;
    let whole = unsaid(Service::clone(&sites.east.plane.view().services[&service()]));
    let drained = Service { steering: None, remotes: whole.remotes[1..].to_vec(), ..whole.clone() };
    change(&sites.east.view, |view| view.insert(Arc::new(drained)));
    let unused = tunnel(sites.east.address).await;
    pass_with_probes(2).await;
    change(&sites.east.view, |view| view.insert(Arc::new(whole)));
    calls.push(("the end of a drain", unused, true, sites));

    pass_with_probes(PAST_FAILBACK).await;
    for (what, call, ends, _) in &mut calls {
        assert_eq!(is_open(call).await, !*ends, "{what}");
    }
}

#[tokio::test(start_paused = true)]
async fn connection_that_awaits_an_answer_ends_after_it_or_at_the_deadline() {
    let federation = with_standby();
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let Sites { east, .. } = &Sites::start(&federation, fail_active_site).await;
    let _standby = replace_standby(&federation, east, streams().await, listener.local_addr().expect("bound")).await;
    let mut answered = tunnel(east.address).await;
    let (mut server, _) = listener.accept().await.expect("accepted");
    let mut unanswered = tunnel(east.address).await;
    for call in [&mut answered, &mut unanswered] {
        call.write_all(b"COMMIT").await.expect("written");
    }

    change(&east.view, recover_active_site);
    pass_with_probes(PAST_FAILBACK).await;
    server.write_all(b"!").await.expect("written");
    assert_eq!(answered.read_u8().await.expect("the answer"), b'!');
    pass_with_probes(4).await;
    assert!(!is_open(&mut answered).await);

    pass_with_probes(245).await;
    assert!(is_open(&mut unanswered).await);
    pass_with_probes(20).await;
    assert!(!is_open(&mut unanswered).await);
}
