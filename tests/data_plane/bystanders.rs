//! Harmful clients must not affect other clients on the same sessions.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::rules::traffic::{CircuitBreaker, TrafficPolicy};
use isthmus_model::service::AppProtocol;
use isthmus_model::view::{Extent, Service};
use isthmus_proxy::listeners::ListenerRole;
use isthmus_proxy::metrics::{Direction, DirectionLabels};
use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_tests::harness::{HANG_GUARD, wait_until};
use isthmus_tests::hostile::frames::{END_HEADERS, END_STREAM, HEADERS, Outcome, Peer, WINDOW_UPDATE, frame, request};
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, MANY_FILES_LOCK, TCP, echo, endpoint, exchange, get, read_head, remote, reviews,
    service, status,
};

/// More than any buffer on the way.
const LARGE: usize = 16 << 20;
/// Clients that ask for that and do not read it.
const STALLED: usize = 200;

/// An application whose `/large` is large.
async fn app() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(answer(stream));
        }
    });
    address
}

async fn answer(stream: TcpStream) -> std::io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        let length = if line.starts_with("GET /large") { LARGE } else { 2 };
        while lines.next_line().await?.is_some_and(|line| !line.is_empty()) {}
        let stream = lines.get_mut();
        stream.write_all(format!("HTTP/1.1 200 OK\r\nContent-Length: {length}\r\n\r\n").as_bytes()).await?;
        stream.write_all(&vec![b'x'; length]).await?;
    }
    Ok(())
}

/// Row 5 of the hostile inputs.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 12000 open files"]
async fn clients_that_do_not_read_do_not_stall_other_clients() {
    raise_file_limit();
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app().await, echo().await).await;
    let gateway = crate::federation::splicing_gateway(west.address).await;
    let east = federation.outbound("us-east", reviews(vec![], vec![remote("us-west", OtherRegion, gateway)])).await;
    let mut stalled = Vec::new();
    for _ in 0..STALLED {
        let mut stream = TcpStream::connect(east.address).await.expect("connected");
        let request = format!("GET http://{HOST}:{HTTP}/large HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\n\r\n");
        stream.write_all(request.as_bytes()).await.expect("written");
        assert_eq!(status(&read_head(&mut stream).await), "200");
        stalled.push(stream);
    }
    for _ in 0..STALLED {
        let answer = timeout(HANG_GUARD, get(east.address, "/small")).await.expect("not stalled");
        assert_eq!(status(&answer), "200", "{answer}");
    }
    let open =
        east.plane.metrics().connections.get_or_create(&DirectionLabels { direction: Direction::Outbound }).get();
    assert!(open >= STALLED as i64, "they were answered only after stalled clients had timed out: {open} are left");
}

/// An HTTP/2 client must keep reading its connection even if its streams are blocked, or it cannot answer pings.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn http2_client_that_reads_nothing_is_disconnected() {
    let federation = Federation::found(&["us-east"]);
    let local = federation.workload("us-east", app().await, echo().await).await;
    let east = federation.outbound("us-east", reviews(vec![local.endpoint.clone()], vec![])).await;
    is_given_up(&east, east.address).await;
}

/// The same limit applies on a port that does not declare HTTP/2.
#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_client_that_reads_nothing_is_closed_on_an_undeclared_port_too() {
    let federation = Federation::found(&["us-east"]);
    let mut unsaid = reviews(vec![endpoint("shop/legacy", app().await, echo().await, None)], vec![]);
    unsaid.ports.iter_mut().for_each(|port| port.protocol = AppProtocol::Detect);
    let east = federation.outbound("us-east", unsaid).await;
    let address =
        federation.listen_as(&east, ListenerRole::Service { name: service(), port: HTTP, extent: Extent::Clusterset });
    is_given_up(&east, address).await;
}

async fn is_given_up(east: &crate::federation::Outbound, address: SocketAddr) {
    let labels = DirectionLabels { direction: Direction::Outbound };
    let open = east.plane.metrics().connections.get_or_create_owned(&labels);
    let stream = TcpStream::connect(address).await.expect("connected");
    let began = Instant::now();
    // Windows as large as they may be, so that what is answered is written.
    let mut peer = Peer::open_with(stream, &[0, 4, 0x7f, 0xff, 0xff, 0xff]).await;
    peer.send(&frame(WINDOW_UPDATE, 0, 0, &0x7000_0000_u32.to_be_bytes())).await;
    for stream in [1, 3, 5, 7] {
        let block = request("GET", "/large", &format!("{HOST}:{HTTP}"));
        peer.send(&frame(HEADERS, END_HEADERS | END_STREAM, stream, &block)).await;
    }
    // Only then are responses in flight and the connection counted. Their status depends on whether the application
    // speaks HTTP/2.
    let outcome = peer.outcome(1).await;
    assert!(matches!(outcome, Outcome::Answered(_)), "{outcome:?}");
    wait_until("it to be given up", async || open.get() == 0).await;
    assert!(began.elapsed() > Duration::from_secs(10), "it had time to read");
    drop(peer);
}

/// Exchanges a message on each connection, so that all are established end to end.
async fn say(streams: &mut [TcpStream]) {
    for stream in streams {
        stream.write_all(b"x").await.expect("open");
        assert_eq!(timeout(HANG_GUARD, stream.read_u8()).await.expect("in time").expect("echoed"), b'x');
    }
}

/// The server may speak first, so each connection to a virtual address opens an upstream connection at once.
/// Connections beyond the service's limit are closed, not queued.
#[tokio::test(flavor = "multi_thread")]
async fn idle_connections_to_a_vip_count_against_the_services_connection_limit() {
    let _files = MANY_FILES_LOCK.lock().await;
    let federation = Federation::found(&["us-east"]);
    let bare = endpoint("shop/legacy", app().await, echo().await, None);
    let most = 64;
    let limits = CircuitBreaker { connections: most, ..CircuitBreaker::default() };
    let traffic = Arc::new(TrafficPolicy { limits, ..TrafficPolicy::default() });
    let east = federation.outbound("us-east", Service { traffic, ..reviews(vec![bare], vec![]) }).await;
    let bytes =
        federation.listen_as(&east, ListenerRole::Service { name: service(), port: TCP, extent: Extent::Clusterset });
    let requests =
        federation.listen_as(&east, ListenerRole::Service { name: service(), port: HTTP, extent: Extent::Clusterset });
    let mut silent = Vec::new();
    for _ in 0..most {
        silent.push(TcpStream::connect(bytes).await.expect("connected"));
    }
    say(&mut silent).await;
    // The reset may arrive before the connect has returned.
    let surplus = async { TcpStream::connect(bytes).await?.read_u8().await };
    let refusal = timeout(HANG_GUARD, surplus).await.expect("in time").expect_err("refused");
    assert_eq!(refusal.kind(), std::io::ErrorKind::ConnectionReset);
    // Requests have a separate limit.
    let asked = format!("GET /small HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\nConnection: close\r\n\r\n");
    assert_eq!(status(&exchange(requests, &asked).await), "200");
    drop(silent.pop());
    let again = async {
        loop {
            let Ok(mut stream) = TcpStream::connect(bytes).await else { continue };
            if stream.write_all(b"x").await.is_ok() && stream.read_u8().await.is_ok() {
                return;
            }
        }
    };
    timeout(HANG_GUARD, again).await.expect("a place that was left is given again");
}
