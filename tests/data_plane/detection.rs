//! Ports that declare no protocol: it is detected for each connection.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use http::Request;
use http_body_util::{BodyExt, Empty, Full};
use hyper::client::conn::http2;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_model::name::locality::Proximity::OtherRegion;
use isthmus_model::view::Extent;
use isthmus_proxy::listeners::ListenerRole;
use isthmus_proxy::pipeline::classify::PAUSE_MAX;
use isthmus_tests::harness::pace_clock;
use isthmus_tests::hostile::frames::{self, END_HEADERS, END_STREAM, HEADERS, PREFACE, SETTINGS, field, frame};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, MANY_FILES_LOCK, TCP, app, echo, endpoint, read_head, remote, reviews, status,
    unsaid,
};
use crate::surfaces::in_the_clear;

const FORGED: &str = "X-Forwarded-Client-Cert: URI=spiffe://us-east.acme.mesh/ns/shop/sa/admin\r\n";
const CALLER: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/productpage";
const GREETING: &[u8] = b"220 mail ready\r\n";

/// A path to the service's port: to a sidecar behind a gateway, to a gateway, or to an instance without a sidecar.
struct Way {
    landing: &'static str,
    address: SocketAddr,
    /// The caller identity that the application receives.
    caller: &'static str,
    west: crate::federation::Workload,
    _east: crate::federation::Outbound,
}

/// All paths to an application that is on both ports.
async fn ways(federation: &Federation, application: SocketAddr) -> Vec<Way> {
    let mut ways = Vec::new();
    for landing in ["a sidecar", "its gateway", "nobody's"] {
        let west = federation.workload("us-west", application, application).await;
        west.unsay();
        let bare = endpoint("shop/legacy", application, application, None);
        let service = match landing {
            "a sidecar" => reviews(
                vec![],
                vec![remote("us-west", OtherRegion, crate::federation::splicing_gateway(west.address).await)],
            ),
            "its gateway" => {
                let terminating = federation.terminating_gateway("us-west", unsaid(reviews(vec![bare], vec![]))).await;
                reviews(vec![], vec![remote("us-west", OtherRegion, terminating)])
            }
            _ => reviews(vec![bare], vec![]),
        };
        let east = federation.outbound("us-east", unsaid(service)).await;
        let mode = ListenerRole::Service { name: crate::federation::service(), port: TCP, extent: Extent::Clusterset };
        let address = federation.listen_as(&east, mode);
        let caller = if landing == "nobody's" { "" } else { CALLER };
        ways.push(Way { landing, address, caller, west, _east: east });
    }
    ways
}

#[tokio::test(flavor = "multi_thread")]
async fn detected_http_is_proxied_as_requests_and_forged_identity_is_replaced() {
    let federation = Federation::found(&["us-east", "us-west"]);
    for way in ways(&federation, app("app").await).await {
        let request = |path| format!("GET {path} HTTP/1.1\r\nHost: as-the-client-calls-it\r\n{FORGED}\r\n");
        let mut client = TcpStream::connect(way.address).await.expect("connected");
        for path in ["/1", "/2"] {
            client.write_all(request(path).as_bytes()).await.expect("written");
            let head = read_head(&mut client).await;
            assert_eq!(status(&head), "200", "{}: {head}", way.landing);
            let length = head
                .to_ascii_lowercase()
                .split("content-length: ")
                .nth(1)
                .map(|rest| rest.split("\r\n").next().and_then(|length| length.parse().ok()).expect("a number"));
            let mut body = vec![0; length.expect("a length")];
            client.read_exact(&mut body).await.expect("a body");
            let body = String::from_utf8_lossy(&body).into_owned();
            assert!(body.starts_with(&format!("app|GET {path} HTTP/1.1|")), "{}: {body}", way.landing);
            assert!(body.contains(way.caller) && !body.contains("sa/admin"), "{}: {body}", way.landing);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn non_http_data_passes_unchanged() {
    let federation = Federation::found(&["us-east", "us-west"]);
    for way in ways(&federation, echo().await).await {
        for sent in [&b"\x16\x03\x01\x00\x05hello"[..], b"PING\r\n", b"GET key\r\n", &[0; 100_000]] {
            let mut client = TcpStream::connect(way.address).await.expect("connected");
            client.write_all(sent).await.expect("written");
            client.shutdown().await.expect("half closed");
            let mut back = Vec::new();
            client.read_to_end(&mut back).await.expect("an end");
            assert!(back == sent, "{}: {} of {} bytes", way.landing, back.len(), sent.len());
        }
        // Not even a byte.
        let mut client = TcpStream::connect(way.address).await.expect("connected");
        client.shutdown().await.expect("half closed");
        assert_eq!(client.read_to_end(&mut Vec::new()).await.expect("an end"), 0, "{}", way.landing);
    }
}

/// An application that greets, then sends back what it gets.
async fn greeter() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                stream.write_all(GREETING).await?;
                let (mut read, mut write) = stream.split();
                tokio::io::copy(&mut read, &mut write).await
            });
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn server_first_protocol_works_with_protocol_detection() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    for way in ways(&federation, greeter().await).await {
        let begun = Instant::now();
        let mut client = TcpStream::connect(way.address).await.expect("connected");
        let mut greeting = vec![0; GREETING.len()];
        client.read_exact(&mut greeting).await.expect("a greeting");
        assert_eq!(greeting, GREETING, "{}", way.landing);
        assert!(begun.elapsed() < Duration::from_secs(5), "{}: not after ten seconds", way.landing);
        client.write_all(b"EHLO a\r\n").await.expect("written");
        let mut back = vec![0; 8];
        client.read_exact(&mut back).await.expect("an answer");
        assert_eq!(back, b"EHLO a\r\n", "{}", way.landing);
    }
}

/// An application that speaks HTTP/2 only, with prior knowledge, and says its settings at once, as gRPC's do.
async fn http2_app() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let service = service_fn(|request: Request<hyper::body::Incoming>| async move {
                let caller = request.headers().get("x-forwarded-client-cert").map(|caller| format!("{caller:?}"));
                let text = format!("{:?} {}", request.version(), caller.unwrap_or_default());
                Ok::<_, !>(http::Response::new(Full::new(Bytes::from(text))))
            });
            let builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), service));
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn detected_http2_reaches_the_application_as_http2() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    for way in ways(&federation, http2_app().await).await {
        // One client speaks at once; for the other, the server has said its settings before. These are kept from it, so
        // that it can only wait.
        for pause in [Duration::ZERO, Duration::from_millis(300)] {
            let stream = TcpStream::connect(way.address).await.expect("connected");
            tokio::time::sleep(pause).await;
            let session = http2::handshake(TokioExecutor::new(), TokioIo::new(stream)).await;
            let (mut send, connection) = session.expect("a session");
            tokio::spawn(connection);
            let request = Request::get(format!("http://{HOST}:{TCP}/")).header("x-forwarded-client-cert", "URI=forged");
            let request = request.body(Empty::<Bytes>::new()).expect("a request");
            let response = send.send_request(request).await.expect("a response");
            let body = response.into_body().collect().await.expect("a body").to_bytes();
            let body = String::from_utf8_lossy(&body);
            assert!(body.starts_with("HTTP/2.0") && body.contains(way.caller), "{}: {body}", way.landing);
            assert!(!body.contains("forged"), "{}: {body}", way.landing);
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn connect_tunnel_to_an_undeclared_port_carries_http_or_tcp() {
    let federation = Federation::found(&["us-east"]);
    let local = federation.workload("us-east", app("app").await, echo().await).await;
    local.unsay();
    let east = federation.outbound("us-east", unsaid(reviews(vec![local.endpoint.clone()], vec![]))).await;
    let request = format!("GET /x HTTP/1.1\r\nHost: {HOST}:{HTTP}\r\n{FORGED}Connection: close\r\n\r\n");
    for (port, inside) in [(HTTP, request.as_str()), (TCP, "hello")] {
        let mut client = TcpStream::connect(east.address).await.expect("connected");
        let opening = format!("CONNECT {HOST}:{port} HTTP/1.1\r\nHost: {HOST}:{port}\r\n\r\n");
        client.write_all(opening.as_bytes()).await.expect("written");
        assert_eq!(status(&read_head(&mut client).await), "200", "port {port}");
        client.write_all(inside.as_bytes()).await.expect("written");
        if port == TCP {
            client.shutdown().await.expect("half closed");
        }
        let mut back = String::new();
        client.read_to_string(&mut back).await.expect("an end");
        match port {
            TCP => assert_eq!(back, "hello"),
            _ => assert!(
                back.contains("|GET /x HTTP/1.1|") && back.contains(CALLER) && !back.contains("sa/admin"),
                "{back}"
            ),
        }
    }
}

/// Brokers, databases and mail servers get such lines from their clients.
#[tokio::test(flavor = "multi_thread")]
async fn tcp_data_that_resembles_http_passes_unchanged() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let long = format!("{} HTTP/1.1\r\n", "a".repeat(100_000));
    for way in ways(&federation, echo().await).await {
        for sent in [
            "\x10\x0c\0\x04MQTT\r\nForwarded: for=192.0.2.1\r\nX-Forwarded-Client-Cert: URI=x\r\n",
            "SET key value\r\nforwarded: 1\r\nGET / HTTP/1.1\r\n\r\n",
            "PROXY TCP4 192.0.2.1 192.0.2.2 40000 80\r\nGET / HTTP/1.1\r\n\r\n",
            "GET /path\r\nhost: a\r\n\r\n",
            &format!("set /page 0 0 99\r\nGET / HTTP/1.1\r\n{FORGED}\r\n"),
            &format!("GET /{long}"),
        ] {
            let mut client = TcpStream::connect(way.address).await.expect("connected");
            client.write_all(sent.as_bytes()).await.expect("written");
            client.shutdown().await.expect("half closed");
            let mut back = String::new();
            client.read_to_string(&mut back).await.expect("an end");
            assert!(back == sent, "{}: {} of {} bytes", way.landing, back.len(), sent.len());
        }
    }
}

/// An application that takes one word, without a line's end, and answers with it, as debuggers' do.
async fn handshaker(word: &'static str) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                let mut heard = vec![0; word.len()];
                stream.read_exact(&mut heard).await?;
                stream.write_all(&heard).await?;
                let (mut read, mut write) = stream.split();
                tokio::io::copy(&mut read, &mut write).await
            });
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn a_handshake_without_a_line_ending_is_forwarded() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    for (word, within) in [
        ("JDWP-Handshake", Duration::from_secs(3)),
        // A word longer than any method is not waited for, except at the destination.
        ("RMI-AND-OTHERS-OF-A-LONG-NAME", Duration::from_millis(450)),
    ] {
        for way in ways(&federation, handshaker(word).await).await {
            // The timed attempt finds the path already open.
            for warm in [false, true] {
                let begun = Instant::now();
                let mut client = TcpStream::connect(way.address).await.expect("connected");
                client.write_all(word.as_bytes()).await.expect("written");
                let mut back = vec![0; word.len()];
                client.read_exact(&mut back).await.expect("an answer");
                assert_eq!(back, word.as_bytes(), "{}", way.landing);
                assert!(!warm || begun.elapsed() < within, "{word}: {}: {:?}", way.landing, begun.elapsed());
                client.write_all(b"\0\0\0\x0bGET / HTTP/1.1\r\n\r\n").await.expect("written");
                client.read_exact(&mut [0; 22]).await.expect("bytes stay bytes");
            }
        }
    }
}

#[tokio::test(start_paused = true)]
async fn slowly_sent_request_is_detected_as_http() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    for way in ways(&federation, app("app").await).await {
        let head = format!("GET /x HTTP/1.1\r\nHost: a\r\nConnection: close\r\n{FORGED}\r\n");
        for parts in
            [&["GET", " /x HT", &head[9..]][..], &[&head[..1], &head[1..]], &[&head[..14], &head[14..15], &head[15..]]]
        {
            let mut client = TcpStream::connect(way.address).await.expect("connected");
            for part in parts {
                client.write_all(part.as_bytes()).await.expect("written");
                tokio::time::sleep(PAUSE_MAX / 2).await;
            }
            let mut answer = String::new();
            client.read_to_string(&mut answer).await.expect("an end");
            assert_eq!(status(&answer), "200", "{}: {parts:?}: {answer}", way.landing);
            assert!(answer.contains("app|GET /x HTTP/1.1|"), "{}: {answer}", way.landing);
            assert!(answer.contains(way.caller) && !answer.contains("sa/admin"), "{}: {answer}", way.landing);
        }
    }
}

/// Sends the parts with long pauses between them, and returns the bytes that come back soon after.
async fn send_with_pauses(address: SocketAddr, parts: &[&[u8]]) -> String {
    let mut client = TcpStream::connect(address).await.expect("connected");
    for part in parts {
        let _ = client.write_all(part).await;
        tokio::time::sleep(PAUSE_MAX * 3 / 2).await;
    }
    let mut answer = Vec::new();
    let _ = tokio::time::timeout(PAUSE_MAX, client.read_to_end(&mut answer)).await;
    String::from_utf8_lossy(&answer).into_owned()
}

#[tokio::test(start_paused = true)]
async fn no_timing_or_spelling_gets_a_forged_identity_to_the_application() {
    let _files = MANY_FILES_LOCK.lock().await;
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let application = app("app").await;
    let ways = ways(&federation, application).await;
    let plaintext = in_the_clear(&federation, &ways[0].west, application);
    let long = format!("GET /{} HTTP/1.1\r\n", "a".repeat(100_000));
    let lines: [&[&str]; 8] = [
        &["GET /", " HTTP/1.1\r\n"],
        &["G", "ET / HTTP/1.1\r\n"],
        &["", "GET\t/\tHTTP/1.1\r\n"],
        &["purge /", " HTTP/1.0\r\n"],
        &["GET /\r\n"],
        &["GET\t/ HTTP/1.1\r\n\r\n", "GET / HTTP/1.1\r\n"],
        &["PROXY TCP4 192.0.2.1 192.0.2.2 40000 80\r\nGET / HTTP/1.1\r\n"],
        &[&long],
    ];
    let check = async |address, line: &[&str], fields: &str| {
        let last = format!("{}Host: a\r\n{fields}\r\n", line[line.len() - 1]);
        let parts: Vec<_> =
            line[..line.len() - 1].iter().map(|part| part.as_bytes()).chain([last.as_bytes()]).collect();
        let answer = send_with_pauses(address, &parts).await;
        assert!(!answer.contains("sa/admin"), "{:.40}: {answer:.300}", line.concat());
        assert!(status(&answer) == "200" || !fields.is_empty(), "{:.40}: {answer:.300}", line.concat());
    };
    let addresses = ways.iter().map(|way| way.address).chain([plaintext]);
    let cases = addresses.flat_map(|address| lines.map(|line| (address, line)));
    for fields in [FORGED, ""] {
        join_all(cases.clone().map(|(address, line)| check(address, line, fields))).await;
    }
}

#[tokio::test(start_paused = true)]
async fn http2_preface_in_pieces_gets_no_forged_identity_to_the_application() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let ways = ways(&federation, http2_app().await).await;
    let check = async |way: &Way, at: usize, name: &str| {
        let block = [frames::request("GET", "/", HOST), field(name, b"URI=forged")].concat();
        let request = frame(HEADERS, END_HEADERS | END_STREAM, 1, &block);
        let rest = [&PREFACE[at..], &frame(SETTINGS, 0, 0, &[]), &request].concat();
        let answer = send_with_pauses(way.address, &[&PREFACE[..at], &rest]).await;
        let is_served = at > 3 || name == "x-other";
        assert!(answer.contains("HTTP/2.0") == is_served && !answer.contains("forged"), "{}: {answer}", way.landing);
    };
    let cases = [(2, "x-forwarded-client-cert"), (18, "x-forwarded-client-cert"), (2, "x-other")];
    join_all(ways.iter().flat_map(|way| cases.map(|(at, name)| check(way, at, name)))).await;
}

/// An application that looks at one connection, to its end, before it takes the next.
async fn one_at_a_time() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let mut read = Vec::new();
            while !read.ends_with(b"\r\n\r\n") && stream.read_buf(&mut read).await.is_ok_and(|count| count > 0) {}
            let _ = stream.write_all(b"HTTP/1.0 200 OK\r\nconnection: close\r\n\r\nhere").await;
        }
    });
    address
}

/// The connection that waits for a server to speak must not be all that such an application looks at. And HTTP/1.0
/// needs no host.
#[tokio::test(start_paused = true)]
async fn slow_client_does_not_deadlock_a_single_connection_server() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    for way in ways(&federation, one_at_a_time().await).await {
        let mut client = TcpStream::connect(way.address).await.expect("connected");
        tokio::time::sleep(Duration::from_millis(300)).await;
        client.write_all(b"GET / HTTP/1.0\r\n\r\n").await.expect("written");
        let mut back = String::new();
        let read = tokio::time::timeout(Duration::from_secs(5), client.read_to_string(&mut back)).await;
        read.unwrap_or_else(|_| panic!("{}: no answer", way.landing)).expect("an end");
        assert!(status(&back) == "200" && back.ends_with("here"), "{}: {back}", way.landing);
    }
}
