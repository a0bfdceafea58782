//! Tests of the port behind a load balancer: client addresses, and the limits that connections count against.

use std::io;
use std::net::IpAddr;

use isthmus_federation::caller;
use isthmus_proxy::metrics::{DirectionLabels, ReasonLabels};
use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_tests::harness::HANG_GUARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpSocket;
use tokio::time::timeout;
use tokio_rustls::TlsConnector;
use tokio_rustls::client::TlsStream;
use tokio_rustls::rustls::pki_types::ServerName;
use tonic::transport::server::Connected;

use super::*;
use crate::fixture::gateway_and_client;

/// An address that is configured as a load balancer.
const BALANCER: [u8; 4] = [127, 0, 0, 2];
/// An address that is not configured as a load balancer.
const SOMEBODY: [u8; 4] = [127, 0, 0, 3];
/// One more than the limit on pending connections per source.
const TOO_MANY: usize = 513;
/// The limit on pending connections of all sources together.
const PENDING_MAX: usize = 1_024;

/// A running port.
struct Port {
    address: SocketAddr,
    metrics: Arc<Metrics>,
    newcomers: mpsc::Receiver<TerminatedStream>,
    relayed: mpsc::Sender<(TcpStream, CancellationToken)>,
    client: TlsConnector,
    shutdown: CancellationToken,
}

impl Port {
    fn serve() -> Self {
        let (plane, client) = gateway_and_client();
        let (newcomer_server, newcomers) = mpsc::channel(1);
        let (gateway_server, _) = mpsc::channel(1);
        let load_balancers = LoadBalancers::new(&[IpAddr::from(BALANCER).into()], "here");
        let listener = EastWestListener::bind(([0, 0, 0, 0], 0).into(), load_balancers).expect("a port");
        let address = ([127, 0, 0, 1], listener.local_addr().port()).into();
        let metrics = plane.metrics().clone();
        let shutdown = CancellationToken::new();
        let relay =
            Relay::new(true, watch::Sender::default().subscribe(), watch::Sender::default().subscribe(), &metrics);
        let gateway = "gw-1".parse().expect("valid");
        let targets = EastWestTargets { gateway, siblings: None, gateway_server, newcomer_server, relay };
        let (relayed, connections) = mpsc::channel(1);
        let dialed = DialBackReceiver { connections, relay_stopped: watch::Sender::default().subscribe() };
        tokio::spawn(listener.serve(plane, targets, dialed, shutdown.clone()));
        Self { address, metrics, newcomers, relayed, client, shutdown }
    }

    /// Connects from `source` and sends `words`.
    async fn connect(&self, source: [u8; 4], words: &[u8]) -> TcpStream {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.bind((source, 0).into()).expect("an address of the loopback");
        let mut stream = socket.connect(self.address).await.expect("connected");
        stream.write_all(words).await.expect("written");
        stream.into()
    }

    async fn handshake(&self, source: [u8; 4], words: &[u8]) -> io::Result<TlsStream<TcpStream>> {
        let name = ServerName::try_from("join.acme.mesh").expect("a name");
        let stream = self.connect(source, words).await;
        timeout(HANG_GUARD, self.client.connect(name, stream)).await.expect("it is taken or closed")
    }

    /// Returns the client address of the next session, as the join server sees it.
    async fn newcomer(&mut self) -> IpAddr {
        let stream = timeout(HANG_GUARD, self.newcomers.recv()).await.expect("in time").expect("handed over");
        let mut request = tonic::Request::new(());
        request.extensions_mut().insert(stream.connect_info());
        caller::source_address(&request).expect("known")
    }

    fn failed(&self, reason: FailureReason) -> u64 {
        self.metrics.handshakes_failed.get_or_create(&ReasonLabels { reason }).get()
    }

    fn open(&self) -> i64 {
        self.metrics.connections.get_or_create(&DirectionLabels { direction: Direction::EastWest }).get()
    }

    async fn until(&self, what: &str, holds: impl Fn(&Self) -> bool) {
        let waiting = async {
            while !holds(self) {
                tokio::time::sleep(Duration::from_millis(5)).await;
            }
        };
        assert!(timeout(HANG_GUARD, waiting).await.is_ok(), "{what}");
    }
}

impl Drop for Port {
    fn drop(&mut self) {
        self.shutdown.cancel();
    }
}

async fn assert_closed(mut stream: TcpStream) {
    let read = timeout(HANG_GUARD, stream.read(&mut [0; 64])).await.expect("it is closed at once");
    assert!(matches!(read, Ok(0) | Err(_)), "{read:?}");
}

fn version_1(client: [u8; 4]) -> Vec<u8> {
    format!("PROXY TCP4 {} 127.0.0.1 40000 15443\r\n", IpAddr::from(client)).into_bytes()
}

fn version_2(command: u8, client: [u8; 4]) -> Vec<u8> {
    let addresses = [&client[..], &[127, 0, 0, 1, 0x9C, 0x40, 0x3C, 0x53]].concat();
    [&b"\r\n\r\n\0\r\nQUIT\n"[..], &[0x20 | command, 0x11, 0, 12], &addresses].concat()
}

#[tokio::test]
async fn connection_via_load_balancer_is_attributed_to_the_proxy_header_client() {
    let mut port = Port::serve();
    let client = [192, 0, 2, 7];
    for (source, words, expected) in [
        (BALANCER, version_1(client), client),
        (BALANCER, version_2(1, client), client),
        // The load balancer's own health check.
        (BALANCER, version_2(0, client), BALANCER),
        (BALANCER, b"PROXY UNKNOWN\r\n".to_vec(), BALANCER),
        (SOMEBODY, Vec::new(), SOMEBODY),
    ] {
        let session = port.handshake(source, &words).await.expect("a handshake");
        assert_eq!(port.newcomer().await, IpAddr::from(expected), "{}", words.escape_ascii());
        drop(session);
    }
    port.until("every connection to be over", |port| port.open() == 0).await;
}

#[tokio::test]
async fn load_balancers_must_send_a_proxy_header_and_others_must_not() {
    let port = Port::serve();
    port.handshake(BALANCER, b"").await.expect_err("a ClientHello is no header");
    port.until("the missing header to be counted", |port| port.failed(FailureReason::ProxyHeader) == 1).await;
    assert_closed(port.connect(BALANCER, b"PROXY TCP4 192.0.2.7\r\n").await).await;
    port.until("the wrong header to be counted", |port| port.failed(FailureReason::ProxyHeader) == 2).await;
    // A header within a header, as two load balancers in a row would send, is no ClientHello.
    assert_closed(port.connect(BALANCER, &[version_1(SOMEBODY), version_1(SOMEBODY)].concat()).await).await;
    for words in [version_1(BALANCER), version_2(1, BALANCER)] {
        assert_closed(port.connect(SOMEBODY, &words).await).await;
    }
    port.until("each to be counted as no TLS", |port| port.failed(FailureReason::Tls) == 3).await;
    // A bare TCP check is not counted as a failure, with or without a header.
    drop((port.connect(BALANCER, b"").await, port.connect(BALANCER, &version_1(SOMEBODY)).await));
    port.until("every connection to be over", |port| port.open() == 0).await;
    assert_eq!((port.failed(FailureReason::ProxyHeader), port.failed(FailureReason::Tls)), (2, 3));
}

#[tokio::test]
#[ignore = "needs 12000 open files"]
async fn idle_client_behind_load_balancer_evicts_only_its_own_connections() {
    raise_file_limit();
    let mut port = Port::serve();
    let hostile = [192, 0, 2, 66];
    let good = [192, 0, 2, 7];
    let early = port.connect(BALANCER, &version_1(good)).await;
    let mut crowd = Vec::new();
    for _ in 0..TOO_MANY {
        crowd.push(port.connect(BALANCER, &version_1(hostile)).await);
    }
    port.until("its oldest to make room", |port| port.failed(FailureReason::Displaced) == 1).await;
    // Both connections of the good client succeed: a new one, and the one from before the flood.
    port.handshake(BALANCER, &version_1(good)).await.expect("a handshake");
    assert_eq!(port.newcomer().await, IpAddr::from(good));
    let name = ServerName::try_from("join.acme.mesh").expect("a name");
    port.client.connect(name, early).await.expect("a handshake");
    assert_eq!(port.newcomer().await, IpAddr::from(good));
    assert_eq!(port.failed(FailureReason::Displaced), 1);
}

#[tokio::test]
#[ignore = "needs 12000 open files"]
async fn load_balancer_connections_without_proxy_header_are_evicted_first() {
    raise_file_limit();
    let mut port = Port::serve();
    let mut crowd = Vec::new();
    for _ in 0..=PENDING_MAX {
        crowd.push(port.connect(BALANCER, b"").await);
    }
    port.until("its oldest to make room", |port| port.failed(FailureReason::Displaced) == 1).await;
    port.handshake(SOMEBODY, b"").await.expect("a handshake");
    assert_eq!(port.newcomer().await, IpAddr::from(SOMEBODY));
    port.until("the next to make room", |port| port.failed(FailureReason::Displaced) == 2).await;
}

#[tokio::test]
async fn join_over_relayed_connection_is_refused() {
    let port = Port::serve();
    let relay = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("bound");
    let dialed = TcpStream::connect(relay.local_addr().expect("bound")).await.expect("connected");
    let (mut stream, _) = relay.accept().await.expect("accepted");
    stream.write_all(b"PROXY TCP4 192.0.2.1 0.0.0.0 7 0\r\n").await.expect("written");
    port.relayed.send((dialed, CancellationToken::new())).await.expect("served");
    let name = ServerName::try_from("join.acme.mesh").expect("a name");
    port.client.connect(name, stream).await.expect_err("closed");
    assert_eq!(port.failed(FailureReason::Name), 1);
}

#[tokio::test]
async fn relay_counts_an_unknown_cluster_as_a_failure_but_not_a_detached_member() {
    let port = Port::serve();
    for (name, failures) in [("gw-1.gateway.us-west.acme.mesh", 0), ("gw-1.gateway.unknown.acme.mesh", 1)] {
        let stream = port.connect(SOMEBODY, b"").await;
        port.client.connect(ServerName::try_from(name).expect("a name"), stream).await.expect_err("closed");
        assert_eq!(port.failed(FailureReason::Name), failures, "{name}");
    }
}

#[tokio::test]
async fn only_gateways_of_another_federation_get_an_alert_for_an_unknown_name() {
    let port = Port::serve();
    for (name, gets_alert) in [
        ("gateway.us-east.other.mesh", true),
        ("join.other.mesh", true),
        ("gateway.shop.svc.us-east.acme.mesh", false),
        ("join.shop.svc.us-east.acme.mesh", false),
        ("gw-1.gateway.unknown.acme.mesh", false),
    ] {
        let stream = port.connect(SOMEBODY, b"").await;
        let error = port.client.connect(ServerName::try_from(name).expect("a name"), stream).await.expect_err("closed");
        assert_eq!(error.to_string().contains("UnrecognisedName"), gets_alert, "{name}: {error}");
    }
}
