//! Clients that close their connection right after a request, as beacons and senders of logs do.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_proxy::http::detached::{CLOSE_WITHIN, DELIVERY_WITHIN};
use isthmus_tests::harness::pace_clock;
use isthmus_tests::hostile::Recorder;
use isthmus_tests::hostile::frames::{self, DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, frame};
use rustix::net::sockopt::set_tcp_cork;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::federation::{
    ANY_PORT, Federation, MANY_FILES_LOCK, SERVICE, endpoint, gateway, get, read_head, remote, reviews, status,
};
use crate::surfaces::{BALANCERS_HEADER, CLIENTS, Surfaces, Way, authority};

/// The time, on the paused clock, in which a request that is on its way arrives.
const SETTLED: Duration = Duration::from_millis(200);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Shape {
    Empty,
    Small,
    Chunked,
    /// More than a proxy reads ahead, and less than the kernel buffers.
    Large,
    Http2,
}

impl Shape {
    fn request(self) -> Vec<u8> {
        let http1 = |rest: &str| format!("POST / HTTP/1.1\r\nHost: {}\r\n{rest}", authority()).into_bytes();
        match self {
            Self::Empty => http1("\r\n"),
            Self::Small => http1("Content-Length: 2\r\n\r\nhi"),
            Self::Chunked => http1("Transfer-Encoding: chunked\r\n\r\n2\r\nhi\r\n0\r\n\r\n"),
            Self::Large => http1(&format!("Content-Length: 66000\r\n\r\n{}", "x".repeat(66_000))),
            Self::Http2 => {
                let head = frame(HEADERS, END_HEADERS, 1, &frames::request("POST", "/", &authority()));
                [PREFACE, &frame(SETTINGS, 0, 0, &[]), &head, &frame(DATA, END_STREAM, 1, b"hi")].concat()
            }
        }
    }
}

async fn connect(proxy: SocketAddr) -> TcpStream {
    TcpStream::connect(proxy).await.expect("connected")
}

/// Sends `request`, and holds its end back for the close that has to follow. Otherwise a busy machine could put a pause
/// between them.
async fn send(mut client: TcpStream, request: &[u8]) -> TcpStream {
    set_tcp_cork(&client, true).expect("set");
    client.write_all(request).await.expect("written");
    client
}

#[tokio::test(start_paused = true)]
async fn request_that_was_sent_whole_arrives_once_through_every_listener() {
    pace_clock();
    let surfaces = Surfaces::start().await;
    for way in CLIENTS {
        for shape in [Shape::Chunked, Shape::Empty, Shape::Small, Shape::Large, Shape::Http2] {
            // The recorder speaks HTTP/1, and a port without a protocol gets the client's version.
            if shape == Shape::Http2 && way.detects() {
                continue;
            }
            let mut client = connect(surfaces.address(way)).await;
            if way == Way::Balanced {
                client.write_all(BALANCERS_HEADER).await.expect("written");
            } else if way == Way::WithinConnect {
                let connect = format!("CONNECT {0} HTTP/1.1\r\nHost: {0}\r\n\r\n", authority());
                client.write_all(connect.as_bytes()).await.expect("written");
                read_head(&mut client).await;
            }
            drop(send(client, &shape.request()).await);

            let mut heard = Vec::new();
            let arriving = async {
                while heard.is_empty() {
                    sleep(Duration::from_millis(1)).await;
                    heard = surfaces.recorder.take();
                }
            };
            timeout(DELIVERY_WITHIN, arriving).await.unwrap_or_else(|_| panic!("{shape:?} at {way:?} is lost"));
            assert!(heard.len() == 1 && heard[0].body.is_empty() == (shape == Shape::Empty), "{shape:?} at {way:?}");
        }
    }
    sleep(SETTLED).await;
    assert!(surfaces.recorder.take().is_empty());
}

#[tokio::test(start_paused = true)]
async fn client_that_half_closes_gets_a_response_that_outlasts_the_second() {
    pace_clock();
    let surfaces = Surfaces::start().await;
    let request = format!("GET {} HTTP/1.1\r\nHost: {}\r\n\r\n", Recorder::LARGE_TARGET, authority());
    let mut client = send(connect(surfaces.east.address).await, request.as_bytes()).await;
    client.shutdown().await.expect("half closed");
    assert_eq!(status(&read_head(&mut client).await), "200");

    sleep(DELIVERY_WITHIN + SETTLED).await;
    assert_eq!(client.read_to_end(&mut Vec::new()).await.expect("an end"), Recorder::LARGE);
}

#[derive(Clone, Copy, Debug)]
enum Ending {
    Close,
    Reset,
    CloseAfterWaiting,
}

/// Returns how often a request arrives if the way to its instance is blocked for `blocked`.
async fn arrivals(shape: Shape, ending: Ending, is_warm: bool, blocked: Duration) -> usize {
    let federation = Federation::found(&["us-east", "us-west"]);
    let recorder = Recorder::start().await.expect("bound");
    let west = federation.workload("us-west", recorder.address(), recorder.address()).await;
    let (gateway, freeze) = gateway(west.address).await;
    let east = federation.outbound("us-east", reviews(vec![], vec![remote("us-west", OtherRegion, gateway)])).await;
    if is_warm {
        assert_eq!(status(&get(east.address, "/").await), "200");
        assert_eq!(recorder.take().len(), 1);
    }
    // Lets the other cases finish their setup, during which no proxy reads.
    sleep(SETTLED).await;

    freeze.send_replace(true);
    let mut client = send(connect(east.address).await, &shape.request()).await;
    set_tcp_cork(&client, matches!(ending, Ending::Close)).expect("set");
    match ending {
        Ending::Close => drop(client),
        Ending::Reset => {
            client.set_zero_linger().expect("set");
            drop(client);
        }
        Ending::CloseAfterWaiting => {
            sleep(2 * CLOSE_WITHIN).await;
            client.shutdown().await.expect("half closed");
        }
    }
    sleep(blocked).await;
    freeze.send_replace(false);
    sleep(DELIVERY_WITHIN).await;
    recorder.take().len()
}

#[tokio::test(start_paused = true)]
async fn only_a_prompt_close_lets_a_request_go_on_and_only_for_a_second() {
    let _files = MANY_FILES_LOCK.lock().await;
    pace_clock();
    let short = SETTLED;
    let long = DELIVERY_WITHIN + SETTLED;
    let mut cases = vec![(Shape::Large, Ending::Close, false, long, 0)];
    for (shape, is_warm) in
        [(Shape::Small, false), (Shape::Small, true), (Shape::Chunked, false), (Shape::Http2, false)]
    {
        cases.push((shape, Ending::Close, is_warm, short, 1));
        cases.push((shape, Ending::Close, is_warm, long, 0));
        cases.push((shape, Ending::Reset, is_warm, short, 0));
        cases.push((shape, Ending::CloseAfterWaiting, is_warm, short, 0));
    }
    let checks = cases.into_iter().map(async |(shape, ending, is_warm, blocked, expected)| {
        let count = arrivals(shape, ending, is_warm, blocked).await;
        assert_eq!(count, expected, "{shape:?}, {ending:?}, warm: {is_warm}, blocked for {blocked:?}");
    });
    join_all(checks).await;
}

/// A proxy that is stopped reads a request and its close together, however long the client has waited. The session is
/// cold, because an open one can take the request before the runtime reports the close.
#[tokio::test]
async fn request_that_was_given_up_while_its_proxy_stood_still_is_not_detached() {
    for (shape, is_half_close) in [(Shape::Small, true), (Shape::Http2, true), (Shape::Http2, false)] {
        let surfaces = Surfaces::start().await;
        // These calls block the only thread.
        let mut client = std::net::TcpStream::connect(surfaces.east.address).expect("connected");
        std::io::Write::write_all(&mut client, &shape.request()).expect("written");
        std::thread::sleep(SETTLED);
        if is_half_close {
            client.shutdown(std::net::Shutdown::Write).expect("half closed");
            client.set_nonblocking(true).expect("set");
            let _ = TcpStream::from_std(client).expect("registered").read_to_end(&mut Vec::new()).await;
        } else {
            drop(client);
            sleep(SETTLED).await;
        }
        assert_eq!(status(&get(surfaces.east.address, "/").await), "200");
        assert!(surfaces.recorder.take().iter().all(|request| request.head.starts_with(b"GET ")), "{shape:?}");
    }
}

/// The requests that an application has read, and its connections that have ended.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Counts {
    requests: usize,
    ended: usize,
}

/// Reads one request on each connection, and never answers. With `closes`, it then closes the connection.
fn mute_app(listener: TcpListener, closes: bool) -> watch::Receiver<Counts> {
    let (counts, watched) = watch::channel(Counts::default());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let counts = counts.clone();
            tokio::spawn(async move {
                read_head(&mut stream).await;
                counts.send_modify(|counts| counts.requests += 1);
                if !closes {
                    let _ = stream.read_to_end(&mut Vec::new()).await;
                }
                counts.send_modify(|counts| counts.ended += 1);
            });
        }
    });
    watched
}

#[tokio::test(start_paused = true)]
async fn detached_request_is_tried_until_an_instance_has_it_and_not_after() {
    pace_clock();
    let federation = Federation::found(&["us-east"]);
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(ANY_PORT).expect("bound");
    let address = socket.local_addr().expect("bound");
    let east = federation.outbound("us-east", reviews(vec![endpoint(SERVICE, address, address, None)], vec![])).await;
    // For a client that waits, a PUT is repeated after the application has closed its connection.
    let request = format!("PUT / HTTP/1.1\r\nHost: {}\r\n\r\n", authority());
    drop(send(connect(east.address).await, request.as_bytes()).await);

    sleep(DELIVERY_WITHIN / 2).await;
    let counts = mute_app(socket.listen(8).expect("listening"), true);
    sleep(DELIVERY_WITHIN).await;
    assert_eq!(counts.borrow().requests, 1);
}

/// If they counted as given up, the instance would get a concurrency limit, and later requests would expire in its
/// queue.
#[tokio::test(start_paused = true)]
async fn unanswered_detached_requests_end_and_cause_no_limit() {
    const REQUESTS: usize = 160;
    let _files = MANY_FILES_LOCK.lock().await;
    pace_clock();
    let check = async |has_sidecar: bool| {
        let federation = Federation::found(&["us-east"]);
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let address = listener.local_addr().expect("bound");
        let counts = mute_app(listener, false);
        let called = federation.workload("us-east", address, address).await;
        let instance = if has_sidecar { called.endpoint.clone() } else { endpoint(SERVICE, address, address, None) };
        let east = federation.outbound("us-east", reviews(vec![instance], vec![])).await;
        for _ in 0..REQUESTS {
            drop(send(connect(east.address).await, &Shape::Small.request()).await);
            sleep(Duration::from_millis(25)).await;
        }
        sleep(DELIVERY_WITHIN + SETTLED).await;
        assert_eq!(*counts.borrow(), Counts { requests: REQUESTS, ended: REQUESTS }, "sidecar: {has_sidecar}");
    };
    tokio::join!(check(false), check(true));
}
