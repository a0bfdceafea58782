//! Bulk transfers to another cluster get dedicated sessions, while small requests share sessions.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_proxy::upstream::session::SESSIONS_MAX;
use isthmus_tests::harness::HANG_GUARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{sleep, timeout};

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, MANY_FILES_LOCK, Outbound, TCP, Workload, app, echo, get, read_head, remote,
    request, reviews, splicing_gateway, status,
};

const MIB: usize = 1 << 20;

/// An application that begins a long response for `/long`, and never ends it.
async fn downloads() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let length = if read_head(&mut stream).await.contains("/long") { 100 * MIB } else { 0 };
                let head = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: {length}\r\n\r\n");
                stream.write_all(head.as_bytes()).await?;
                stream.read_u8().await
            });
        }
    });
    address
}

struct Call {
    east: Outbound,
    _west: Workload,
    _federation: Federation,
}

impl Call {
    async fn to(application: SocketAddr) -> Self {
        let federation = Federation::found(&["us-east", "us-west"]);
        let west = federation.workload("us-west", application, echo().await).await;
        let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
        let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
        Self { east, _west: west, _federation: federation }
    }

    async fn open(&self, request: &str) -> TcpStream {
        let mut stream = TcpStream::connect(self.east.address).await.expect("connected");
        stream.write_all(format!("{request} HTTP/1.1\r\nhost: {HOST}:{HTTP}\r\n\r\n").as_bytes()).await.expect("sent");
        assert_eq!(status(&read_head(&mut stream).await), "200");
        stream
    }

    fn sessions(&self) -> usize {
        usize::try_from(self.east.plane.metrics().tunnels.get()).expect("not negative")
    }

    /// Waits until there are `count` sessions. One more is tolerated, because a stall of the test machine may add a
    /// session.
    async fn wait_for_sessions(&self, count: usize) {
        let reached = async {
            while !(count..=count + 1).contains(&self.sessions()) {
                sleep(Duration::from_millis(10)).await;
            }
        };
        assert!(timeout(HANG_GUARD, reached).await.is_ok(), "{} sessions instead of {count}", self.sessions());
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn downloads_get_dedicated_sessions_up_to_the_limit() {
    let _files = MANY_FILES_LOCK.lock().await;
    let call = Call::to(downloads().await).await;
    let mut streams = vec![call.open("GET /long").await];
    for _ in 1..8 {
        streams.push(call.open("GET /long").await);
    }
    call.wait_for_sessions(8).await;
    assert_eq!(status(&get(call.east.address, "/").await), "200");
    call.wait_for_sessions(9).await;

    // Closing a session discards the rest of an abandoned download.
    streams.truncate(4);
    call.wait_for_sessions(5).await;
    for _ in 0..SESSIONS_MAX {
        streams.push(call.open("GET /long").await);
    }
    call.wait_for_sessions(SESSIONS_MAX).await;
}

#[tokio::test(flavor = "multi_thread")]
async fn large_uploads_and_tunnels_also_trigger_dedicated_sessions() {
    for is_tunnel in [false, true] {
        let call = Call::to(app("west").await).await;
        let connect = format!("CONNECT {HOST}:{TCP}");
        if is_tunnel {
            let (mut from, mut to) = call.open(&connect).await.into_split();
            let sent = vec![0; MIB];
            let mut echoed = vec![0; MIB];
            tokio::try_join!(to.write_all(&sent), from.read_exact(&mut echoed)).expect("echoed");
        } else {
            assert_eq!(status(&request(call.east.address, "POST", "/", "", &"x".repeat(MIB)).await), "200");
        }
        let _tunnels = join_all((0..4).map(|_| call.open(&connect))).await;
        call.wait_for_sessions(4).await;
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn small_requests_share_one_session_regardless_of_total_bytes() {
    let _files = MANY_FILES_LOCK.lock().await;
    let call = Call::to(app("west").await).await;
    let body = "x".repeat(16 << 10);
    for _ in 0..5 {
        let responses = join_all((0..32).map(|_| request(call.east.address, "POST", "/", "", &body))).await;
        assert!(responses.iter().all(|response| status(response) == "200"));
    }
    call.wait_for_sessions(1).await;
}
