//! Tests TCP transparency: each end of a connection observes the other end's behavior as it would without the mesh.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules::traffic::{Keepalive, TcpSettings, TrafficPolicy};
use isthmus_model::service::{Endpoint, TunnelRules};
use isthmus_model::view::{Extent, Service, View};
use isthmus_proxy::listeners::ListenerRole;
use isthmus_tests::harness::pace_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep, timeout};

use crate::federation::{
    ANY_PORT, Federation, MANY_FILES_LOCK, Outbound, SERVICE, TCP, Workload, endpoint, remote, reviews, service,
    splicing_gateway, unsaid,
};

/// The deadline on the paused clock for one end to observe the other's action. After 10 s, a timeout would close the
/// connection anyway.
const OBSERVE_TIMEOUT: Duration = Duration::from_secs(8);
/// A payload length that exceeds all buffers on the path.
const LARGE_PAYLOAD_LEN: usize = 48 << 20;

/// The paths from a client to a server.
#[derive(Clone, Copy, Debug)]
enum Way {
    WithoutMesh,
    ToPlainInstance,
    ToSidecar,
    /// To a sidecar of another cluster, on a port that declares no protocol.
    Undeclared,
    ToOtherCluster,
    ToOtherGateway,
}

const MESH_PATHS: [Way; 5] =
    [Way::ToPlainInstance, Way::ToSidecar, Way::Undeclared, Way::ToOtherCluster, Way::ToOtherGateway];

/// A server, and the address at which a client reaches it.
struct Line {
    entry: SocketAddr,
    server: Option<TcpListener>,
    /// The data plane in the server's own cluster that monitors the server instance.
    watcher: Option<Outbound>,
    _running: (Workload, Option<Outbound>, Federation),
}

impl Line {
    async fn new(way: Way, change: impl Fn(Service) -> Service) -> Self {
        let federation = Federation::found(&["us-east", "us-west"]);
        let server = TcpListener::bind(ANY_PORT).await.expect("bound");
        let app = server.local_addr().expect("bound");
        let workload =
            federation.workload(if matches!(way, Way::ToSidecar) { "us-east" } else { "us-west" }, app, app).await;
        let plain = reviews(vec![endpoint(SERVICE, app, app, None)], vec![]);
        let mut gateway = None;
        let behind = |gateway| reviews(vec![], vec![remote("us-west", OtherRegion, gateway)]);
        let called = match way {
            Way::WithoutMesh | Way::ToPlainInstance => plain,
            Way::ToSidecar => reviews(vec![workload.endpoint.clone()], vec![]),
            Way::Undeclared => {
                workload.unsay();
                unsaid(behind(splicing_gateway(workload.address).await))
            }
            Way::ToOtherCluster => behind(splicing_gateway(workload.address).await),
            Way::ToOtherGateway => {
                behind(gateway.insert(federation.terminating("us-west", change(plain)).await).address)
            }
        };
        let caller = federation.outbound("us-east", change(called)).await;
        let through = federation
            .listen_as(&caller, ListenerRole::Service { name: service(), port: TCP, extent: Extent::Clusterset });
        let entry = if matches!(way, Way::WithoutMesh) { app } else { through };
        let (watcher, other) = if gateway.is_some() { (gateway, Some(caller)) } else { (Some(caller), None) };
        Self { entry, server: Some(server), watcher, _running: (workload, other, federation) }
    }

    /// Returns the client's and the server's end, after a byte each way.
    async fn open(&self) -> (TcpStream, TcpStream) {
        let mut client = TcpStream::connect(self.entry).await.expect("connected");
        let (mut server, _) = self.server.as_ref().expect("it listens").accept().await.expect("accepted");
        server.write_u8(1).await.expect("written");
        client.read_u8().await.expect("a greeting");
        client.write_u8(1).await.expect("written");
        server.read_u8().await.expect("an answer");
        (client, server)
    }
}

/// Reads from `end` until EOF, an error or a timeout. Returns the byte count and that outcome as text.
async fn read_outcome(end: &mut TcpStream) -> String {
    let mut count = 0;
    let mut space = vec![0; 1 << 16];
    loop {
        match timeout(OBSERVE_TIMEOUT, end.read(&mut space)).await {
            Ok(Ok(0)) => return format!("{count}, end"),
            Ok(Ok(more)) => count += more,
            Ok(Err(error)) => return format!("{count}, {:?}", error.kind()),
            Err(_) => return format!("{count}, silence"),
        }
    }
}

/// Writes single bytes to `end`, and returns as text whether the writes begin to fail.
async fn write_outcome(end: &mut TcpStream) -> &'static str {
    let writing = async {
        while end.write_u8(0).await.is_ok() {
            sleep(Duration::from_millis(20)).await;
        }
    };
    if timeout(OBSERVE_TIMEOUT, writing).await.is_ok() { "writes fail" } else { "writes go on" }
}

/// An action that one end performs on its connection.
#[derive(Clone, Copy, Debug)]
enum SocketAction {
    Close,
    HalfClose,
    Reset,
    ResetAfterData,
    ResetAfterHalfClose,
    CloseWithUnreadData,
    Idle,
    Stall,
}

/// Performs `act` on `actor`, and returns a description of the effect on `other`.
async fn observe(act: SocketAction, mut actor: TcpStream, mut other: TcpStream) -> io::Result<String> {
    let reset = |end: TcpStream| socket2::SockRef::from(&end).set_linger(Some(Duration::ZERO));
    Ok(match act {
        SocketAction::Close => {
            actor.write_all(&[0; 9]).await?;
            drop(actor);
            format!("{}; {}", read_outcome(&mut other).await, write_outcome(&mut other).await)
        }
        SocketAction::HalfClose => {
            actor.shutdown().await?;
            let seen = read_outcome(&mut other).await;
            other.write_all(&[0; 9]).await?;
            drop(other);
            format!("{seen}; {}", read_outcome(&mut actor).await)
        }
        SocketAction::Reset | SocketAction::ResetAfterData => {
            actor.write_all(&[0; 9_000][..if matches!(act, SocketAction::Reset) { 0 } else { 9_000 }]).await?;
            reset(actor)?;
            read_outcome(&mut other).await
        }
        SocketAction::ResetAfterHalfClose => {
            actor.shutdown().await?;
            let seen = read_outcome(&mut other).await;
            reset(actor)?;
            format!("{seen}; {}", write_outcome(&mut other).await)
        }
        SocketAction::CloseWithUnreadData => {
            other.write_all(&[0; 9]).await?;
            actor.peek(&mut [0]).await?;
            actor.write_all(&[0; 9]).await?;
            drop(actor);
            read_outcome(&mut other).await
        }
        SocketAction::Idle => {
            sleep(Duration::from_secs(1)).await;
            actor.write_all(&[0; 9]).await?;
            drop(actor);
            read_outcome(&mut other).await
        }
        SocketAction::Stall => {
            let long = vec![0; LARGE_PAYLOAD_LEN];
            let sending = async { other.write_all(&long).await.and(other.shutdown().await).map(|()| Instant::now()) };
            let (sent, (resumed, seen)) = tokio::join!(sending, async {
                sleep(Duration::from_secs(1)).await;
                (Instant::now(), read_outcome(&mut actor).await)
            });
            format!("{}; {seen}", if sent? >= resumed { "writes wait" } else { "writes end" })
        }
    })
}

#[tokio::test(start_paused = true)]
async fn tcp_close_reset_and_backpressure_behave_as_without_the_mesh() {
    pace_clock();
    let _files = MANY_FILES_LOCK.lock().await;
    let stalled = format!("writes wait; {LARGE_PAYLOAD_LEN}, end");
    let table = [
        (SocketAction::Close, "9, end; writes fail"),
        (SocketAction::HalfClose, "0, end; 9, end"),
        (SocketAction::Reset, "0, ConnectionReset"),
        (SocketAction::ResetAfterData, "9000, ConnectionReset"),
        (SocketAction::ResetAfterHalfClose, "0, end; writes fail"),
        (SocketAction::CloseWithUnreadData, "9, ConnectionReset"),
        (SocketAction::Idle, "9, end"),
        (SocketAction::Stall, &stalled),
    ];
    let tried = [Way::WithoutMesh].into_iter().chain(MESH_PATHS).map(async |way| {
        let line = Line::new(way, |service| service).await;
        let mut rows = Vec::new();
        for ((act, expected), is_client) in table.into_iter().flat_map(|row| [(row, true), (row, false)]) {
            let (client, server) = line.open().await;
            let (actor, other) = if is_client { (client, server) } else { (server, client) };
            rows.push(async move {
                let seen = observe(act, actor, other).await.unwrap_or_else(|error| error.to_string());
                (seen != expected).then(|| format!("{way:?}, {act:?} by the client: {is_client}: {seen}"))
            });
        }
        join_all(rows).await
    });
    let wrong: Vec<String> = join_all(tried).await.into_iter().flatten().flatten().collect();
    assert!(wrong.is_empty(), "{wrong:#?}");
}

#[tokio::test(start_paused = true)]
async fn empty_connection_reaches_server_and_refused_connection_is_reset() {
    pace_clock();
    for way in MESH_PATHS {
        let mut line = Line::new(way, |service| service).await;
        drop(TcpStream::connect(line.entry).await.expect("connected"));
        let accepted = timeout(OBSERVE_TIMEOUT, line.server.take().expect("it listens").accept()).await;
        assert_eq!(read_outcome(&mut accepted.expect("in time").expect("accepted").0).await, "0, end", "{way:?}");
        let refused = match TcpStream::connect(line.entry).await {
            Ok(mut client) => read_outcome(&mut client).await,
            Err(error) => format!("0, {:?}", error.kind()),
        };
        assert_eq!(refused, "0, ConnectionReset", "{way:?}");
    }
}

/// The seconds until the keepalive probe of the socket from `local` to `peer`, if it has that timer (proc_net(5)).
async fn next_probe(local: SocketAddr, peer: SocketAddr) -> Option<u64> {
    // Wait until all data is acknowledged: until then, the table shows the retransmission timer instead of the
    // keepalive timer.
    sleep(Duration::from_millis(500)).await;
    let ends = format!(":{:04X} 0100007F:{:04X} ", local.port(), peer.port());
    let table = std::fs::read_to_string("/proc/net/tcp");
    let timer = table.ok()?.lines().find(|line| line.contains(&ends))?.split_whitespace().nth(5)?.to_owned();
    Some(u64::from_str_radix(timer.strip_prefix("02:")?, 16).ok()? / 100)
}

fn with_tcp(tcp: TcpSettings) -> impl Fn(Service) -> Service {
    move |service| Service { traffic: Arc::new(TrafficPolicy { tcp, ..TrafficPolicy::default() }), ..service }
}

#[tokio::test(flavor = "multi_thread")]
async fn keepalive_is_on_for_both_sides_and_policy_changes_only_upstream() {
    let rule = TcpSettings { keepalive: Keepalive::new(200, 0, 0), idle_timeout: None };
    for (way, tcp, expected) in [
        (Way::ToPlainInstance, TcpSettings::default(), 1..=20),
        (Way::ToPlainInstance, rule, 180..=200),
        (Way::ToOtherGateway, rule, 180..=200),
    ] {
        let line = Line::new(way, with_tcp(tcp)).await;
        let (client, server) = line.open().await;
        let [to_client, to_server] =
            [&client, &server].map(|end| next_probe(end.peer_addr().expect("open"), end.local_addr().expect("open")));
        let probes = tokio::join!(to_client, to_server);
        assert!(matches!(probes, (Some(1..=20), Some(seconds)) if expected.contains(&seconds)), "{way:?}: {probes:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn tcp_idle_timeout_closes_idle_connections() {
    pace_clock();
    let rule = TcpSettings { idle_timeout: Some(Duration::from_secs(2)), ..TcpSettings::default() };
    let tried = MESH_PATHS.map(async |way| {
        let line = Line::new(way, with_tcp(rule)).await;
        let (mut client, mut server) = line.open().await;
        assert_eq!(read_outcome(&mut client).await, "0, end", "{way:?}");
        assert_ne!(read_outcome(&mut server).await, "0, silence", "{way:?}");
    });
    join_all(tried).await;
}

#[tokio::test(start_paused = true)]
async fn connections_to_unready_instance_are_reset_only_with_close_connections() {
    pace_clock();
    let ways = [Way::ToPlainInstance, Way::ToSidecar, Way::ToOtherGateway];
    let cases = ways.into_iter().flat_map(|way| [(way, true, false), (way, false, false)]);
    // Within a cluster, an instance that fails its probes gets the connection as the last resort.
    let cases = cases.chain([(Way::ToPlainInstance, true, true), (Way::ToSidecar, true, true)]);
    let tried = cases.map(async |(way, closes_connections, is_silent)| {
        let tunnels = Some(Arc::new(TunnelRules { closes_connections, ..TunnelRules::default() }));
        let probed = |one: &Endpoint| Endpoint {
            silent: one.ports.keys().copied().filter(|_| is_silent).collect(),
            ..one.clone()
        };
        let change = |mut service: Service| {
            service.options.local.tunnels.clone_from(&tunnels);
            service.endpoints = service.endpoints.iter().map(probed).collect();
            service
        };
        let line = Line::new(way, change).await;
        let (mut client, mut server) = line.open().await;
        line.watcher.as_ref().expect("there is one").view.send_modify(|view| {
            let known = Service::clone(&view.services[&service()]);
            let endpoints =
                known.endpoints.iter().map(|endpoint| Endpoint { ready: false, ..endpoint.clone() }).collect();
            *view = Arc::new(View::clone(view).with_services([Service { endpoints, ..known }]));
        });
        if closes_connections {
            assert_eq!(
                [read_outcome(&mut client).await, read_outcome(&mut server).await],
                ["0, ConnectionReset"; 2],
                "{way:?}"
            );
        } else {
            sleep(Duration::from_millis(500)).await;
            server.shutdown().await.expect("open");
            assert_eq!(read_outcome(&mut client).await, "0, end", "{way:?}");
        }
    });
    join_all(tried).await;
}
