//! Bulk transfers that began together on a congested session move to sessions of their own.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_tests::harness::HANG_GUARD;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{OwnedReadHalf, OwnedWriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Barrier;
use tokio::time::{interval, timeout};
use tokio_util::sync::CancellationToken;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, Outbound, SERVICE, TCP, app, counting_app, echo, endpoint, get, read_head,
    remote, request, reviews, status,
};

const TRANSFERS: usize = 3;
/// The bytes of a transfer. Together they take 7 s on one narrow connection.
const LENGTH: usize = 4 << 20;
/// A narrow connection carries so many bytes in each tick.
const TICK_BYTES: usize = 16 * 1024;
const TICK: Duration = Duration::from_millis(10);

/// Returns a text in which no part repeats, so that a lost or misplaced chunk shows.
fn content(len: usize) -> String {
    (0..len / 8).map(|number| format!("{number:08}")).collect()
}

/// An application that answers exactly [`TRANSFERS`] requests, once all have arrived.
async fn downloads(declares_length: bool) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    let length = if declares_length { format!("content-length: {LENGTH}\r\n") } else { String::new() };
    let response = Arc::new(format!("HTTP/1.1 200 OK\r\nconnection: close\r\n{length}\r\n{}", content(LENGTH)));
    let arrived = Arc::new(Barrier::new(TRANSFERS));
    tokio::spawn(async move {
        for _ in 0..TRANSFERS {
            let (mut stream, _) = listener.accept().await.expect("accepted");
            let response = response.clone();
            let arrived = arrived.clone();
            tokio::spawn(async move {
                read_head(&mut stream).await;
                arrived.wait().await;
                stream.write_all(response.as_bytes()).await
            });
        }
    });
    address
}

/// A caller whose connections to us-west each have a low rate, as on a lossy link, until `widen` is cancelled.
struct NarrowLink {
    east: Outbound,
    widen: CancellationToken,
}

impl NarrowLink {
    async fn to(federation: &Federation, west: SocketAddr) -> Self {
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let offer = remote("us-west", OtherRegion, listener.local_addr().expect("bound"));
        let widen = CancellationToken::new();
        let wide = widen.clone();
        tokio::spawn(async move {
            while let Ok((client, _)) = listener.accept().await {
                let (from_client, to_client) = client.into_split();
                let (from_west, to_west) = TcpStream::connect(west).await.expect("connected").into_split();
                tokio::spawn(carry(from_client, to_west, wide.clone()));
                tokio::spawn(carry(from_west, to_client, wide.clone()));
            }
        });
        Self { east: federation.outbound("us-east", reviews(vec![], vec![offer])).await, widen }
    }

    fn moved(&self) -> u64 {
        self.east.plane.metrics().transfers_moved.get()
    }

    /// Runs [`TRANSFERS`] copies of `transfer`, and widens the link once all but one can have moved.
    async fn expect_moves(&self, transfer: impl AsyncFn()) {
        let widening = async {
            let mut ticks = interval(TICK);
            while self.moved() < TRANSFERS as u64 - 1 {
                ticks.tick().await;
            }
            self.widen.cancel();
            std::future::pending().await
        };
        let transfers = timeout(HANG_GUARD, join_all((0..TRANSFERS).map(|_| transfer())));
        tokio::select! {
            ended = transfers => drop(ended.expect("the transfers end")),
            () = widening => {}
        }
        assert!(self.widen.is_cancelled(), "only {} transfers have moved", self.moved());
    }

    /// Downloads with HTTP/1.0, whose response has no chunks.
    async fn begin_download(&self) -> (String, TcpStream) {
        let mut stream = TcpStream::connect(self.east.address).await.expect("connected");
        stream.write_all(format!("GET / HTTP/1.0\r\nhost: {HOST}:{HTTP}\r\n\r\n").as_bytes()).await.expect("sent");
        (read_head(&mut stream).await, stream)
    }
}

async fn carry(mut from: OwnedReadHalf, mut to: OwnedWriteHalf, wide: CancellationToken) -> io::Result<()> {
    to.as_ref().set_nodelay(true)?;
    let mut buffer = vec![0; TICK_BYTES];
    while let count @ 1.. = from.read(&mut buffer).await? {
        let _ = timeout(TICK, wide.cancelled()).await;
        to.write_all(&buffer[..count]).await?;
    }
    Ok(())
}

async fn read_text(mut stream: impl AsyncReadExt + Unpin) -> String {
    let mut text = String::new();
    stream.read_to_string(&mut text).await.expect("read");
    text
}

#[tokio::test]
async fn downloads_move_with_and_without_a_length() {
    let expected = content(LENGTH);
    for declares_length in [true, false] {
        let federation = Federation::found(&["us-east", "us-west"]);
        let west = federation.workload("us-west", downloads(declares_length).await, echo().await).await;
        let link = NarrowLink::to(&federation, west.address).await;
        let download = async || {
            let (head, stream) = link.begin_download().await;
            assert_eq!(head.contains(&format!("content-length: {LENGTH}\r\n")), declares_length, "{head}");
            assert!(!head.contains("x-isthmus"), "{head}");
            assert!(read_text(stream).await == expected);
        };
        link.expect_moves(download).await;
    }
}

#[tokio::test]
async fn uploads_move_and_arrive_once() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let (application, requests) = counting_app("west").await;
    let west = federation.workload("us-west", application, echo().await).await;
    let link = NarrowLink::to(&federation, west.address).await;
    let body = content(LENGTH);
    link.expect_moves(async || assert!(request(link.east.address, "POST", "/", "", &body).await.ends_with(&body)))
        .await;
    assert_eq!(*requests.borrow(), TRANSFERS);
}

#[tokio::test]
async fn tunnels_move_and_keep_their_half_close() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let link = NarrowLink::to(&federation, west.address).await;
    let sent = content(LENGTH);
    let opened = Barrier::new(TRANSFERS);
    let tunnel = async || {
        let mut stream = TcpStream::connect(link.east.address).await.expect("connected");
        let connect = format!("CONNECT {HOST}:{TCP} HTTP/1.1\r\nhost: {HOST}:{TCP}\r\n\r\n");
        stream.write_all(connect.as_bytes()).await.expect("sent");
        assert_eq!(status(&read_head(&mut stream).await), "200");
        opened.wait().await;

        let (from, mut to) = stream.split();
        let sending = async {
            to.write_all(sent.as_bytes()).await.expect("sent");
            to.shutdown().await.expect("shut down");
        };
        assert!(tokio::join!(sending, read_text(from)).1 == sent);
    };
    link.expect_moves(tunnel).await;
}

#[tokio::test]
async fn medium_calls_on_a_congested_session_stay_there() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let link = NarrowLink::to(&federation, west.address).await;
    assert_eq!(status(&get(link.east.address, "/").await), "200");
    let body = content(128 << 10);
    let responses = join_all((0..12).map(|_| request(link.east.address, "POST", "/", "", &body))).await;
    assert!(responses.iter().all(|response| response.ends_with(&body)));
    assert_eq!(link.moved(), 0);
}

#[tokio::test]
async fn downloads_from_a_peer_that_selects_plain_http2_stay() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let instance = endpoint(SERVICE, downloads(true).await, echo().await, None);
    let west = federation.terminating_gateway("us-west", reviews(vec![instance], vec![])).await;
    let link = NarrowLink::to(&federation, west).await;
    let expected = content(LENGTH);
    let download = async || {
        let (_, mut stream) = link.begin_download().await;
        // The link stays narrow for longer than a move takes.
        let mut first = vec![0; LENGTH / 4];
        stream.read_exact(&mut first).await.expect("read");
        link.widen.cancel();
        first.extend(read_text(stream).await.bytes());
        assert!(first == expected.as_bytes());
    };
    join_all((0..TRANSFERS).map(|_| download())).await;
    assert_eq!(link.moved(), 0);
}
