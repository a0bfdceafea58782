//! Floods of individually valid frames, on every listener of the data plane that accepts HTTP/2: the connection ends or
//! stalls, little reaches the application, memory stays flat, and existing clients are still served. The same holds for
//! messages that only announce an excessive size. One test in its own process, because memory is measured per process.

#![allow(missing_docs, dead_code, unused_imports)] // the modules are those of `data_plane`, and not all of them is used

mod data_plane {
    pub(crate) mod federation;
    pub(crate) mod surfaces;
}

use std::time::{Duration, Instant};

use data_plane::{federation, surfaces};
use federation::{HOST, TCP, get, status};
use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::{HANG_GUARD, peak, resident};
use isthmus_tests::hostile::frames::{END_HEADERS, END_STREAM, HEADERS, Outcome, Peer, WINDOW_UPDATE, frame, request};
use isthmus_tests::hostile::http2::{self, Flood};
use isthmus_tests::hostile::{Recorder, Request, grpc};
use surfaces::{Surfaces, Way, authority};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};

/// Requests of one flood that may reach the application: some begin before they are too many.
const REACHED_MAX: usize = 2_000;
/// How long a flood that need not end goes on: many times what the sockets' buffers hold.
const LASTS: Duration = Duration::from_secs(1);
/// How much the process may grow by one flood: its buffers on both ends, and what the allocator keeps.
const GROWTH_MAX: u64 = 48 << 20;
/// The same by a message that announces up to 4 GiB, or would unpack to as much.
const ANNOUNCED_MAX: u64 = 8 << 20;
/// Streams of one connection. Those of two listeners are fewer than an application may have connections.
const STREAMS: u32 = 400;
/// The growth by a client that reads none of these. Both data planes on the way are in this process, and each stream
/// has a buffer and a frame at the listener (64 and 128 KiB) beside what windows allow.
const UNREAD_MAX: u64 = 320 << 20;
/// Uploads to an application that reads none of them, and how long each is.
const UPLOADS: usize = 450;
const UPLOAD_LEN: u64 = 2 << 20;
/// The time within which all uploads have stalled.
const SENT_WITHIN: Duration = Duration::from_secs(5);
/// How much the process may grow by them: it is both data planes on the way, and a sidecar has 256 MiB.
const UPLOADS_MAX: u64 = 256 << 20;
/// Requests of a bystander meanwhile.
const MEANWHILE: usize = 10;

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs 12000 open files, a full run"]
async fn floods_use_bounded_resources_and_do_not_affect_other_clients() {
    isthmus_proxy::net::accept::raise_file_limit();
    let surfaces = Surfaces::start().await;
    let floods = http2::floods("/", &authority());
    // Listeners that detect the protocol serve it like their counterparts, except for HTTP/2 within HTTP/2.
    for way in Way::all().filter(|way| !way.detects()) {
        for flood in &floods {
            flooded(&surfaces, way, flood).await;
        }
    }
    for way in Way::all() {
        announced(&surfaces, way).await;
    }
    // With protocol detection, the application would have to speak HTTP/2 too.
    for way in Way::all().filter(|way| !way.detects()) {
        unread(&surfaces, way).await;
    }
    stuck(&surfaces).await;
}

/// Uploads of many clients over the sessions between two data planes, to an application that hangs.
async fn stuck(surfaces: &Surfaces) {
    let address = surfaces.east.address;
    // This tunnel has used part of its window by the time that windows shrink.
    let mut tunnel = connect_via_proxy(address, &format!("{HOST}:{TCP}")).await.expect("a tunnel");
    let mut echo = async |length: usize| {
        let (mut from, mut to) = tunnel.split();
        let sent = vec![7; length];
        let mut back = vec![0; length];
        let both = async { tokio::try_join!(to.write_all(&sent), from.read_exact(&mut back)) };
        timeout(HANG_GUARD, both).await.expect("the tunnel goes on").expect("unbroken");
    };
    echo(300 << 10).await;
    let before = resident(std::process::id());
    let uploading = async {
        let mut clients = JoinSet::new();
        for _ in 0..UPLOADS {
            clients.spawn(async move {
                let mut stream = TcpStream::connect(address).await.expect("connected");
                let authority = authority();
                let target = Recorder::UNREAD_TARGET;
                let head = format!(
                    "POST http://{authority}{target} HTTP/1.1\r\nHost: {authority}\r\nContent-Length: {UPLOAD_LEN}\r\n\r\n"
                );
                stream.write_all(head.as_bytes()).await.expect("written");
                let _ = tokio::io::copy(&mut tokio::io::repeat(0).take(UPLOAD_LEN), &mut stream).await;
                std::future::pending::<()>().await;
            });
        }
        sleep(SENT_WITHIN).await;
        for _ in 0..MEANWHILE {
            let answer = timeout(HANG_GUARD, get(address, "/")).await.expect("served meanwhile");
            assert_eq!(status(&answer), "200", "{answer}");
        }
        echo(100 << 10).await;
        clients
    };
    let (clients, most) = peak(std::process::id(), uploading).await;
    let grown = most.saturating_sub(before);
    println!("{UPLOADS} uploads that are not read: {} MiB", grown >> 20);
    assert!(grown < UPLOADS_MAX, "grew by {grown}");
    drop(clients);
}

async fn flooded(surfaces: &Surfaces, way: Way, Flood { what, frames, ends }: &Flood) {
    let mut bystander = surfaces.bystander(way).await;
    assert!(bystander.is_served().await);
    drop(surfaces.recorder.take());
    let before = resident(std::process::id());
    let began = Instant::now();
    let flooding = async {
        let mut peer = surfaces.peer(way).await;
        if *ends {
            peer.send(frames).await;
            return peer.outcome(u32::MAX).await;
        }
        // Without reading, until nothing more is taken.
        let sending = async { while peer.send(frames).await {} };
        let _ = timeout(LASTS, sending).await;
        assert!(bystander.is_served().await, "{what} at {way:?}: the bystander, while it is there");
        Outcome::Silence
    };
    let (outcome, most) = peak(std::process::id(), flooding).await;
    let grown = most.saturating_sub(before);
    let took = began.elapsed();
    let reached = surfaces.recorder.take().len();
    println!(
        "{what} at {way:?}: {outcome:?} after {took:?}, {reached} requests reached the application, {} KiB",
        grown >> 10
    );
    // Some are errors of the whole connection before they are too many.
    assert!(!ends || matches!(outcome, Outcome::GoAway(_) | Outcome::Closed), "{what} at {way:?}: {outcome:?}");
    assert!(reached < REACHED_MAX, "{what} at {way:?}: {reached} reached the application");
    assert!(grown < GROWTH_MAX, "{what} at {way:?}: grew by {grown}");
    assert!(bystander.is_served().await, "{what} at {way:?}: the bystander");
    assert_eq!(status(&get(surfaces.east.address, "/").await), "200", "{what} at {way:?}");
}

/// Row 8: messages of gRPC are the service's to read. Nobody on the way looks at what they announce: they arrive as
/// they are.
async fn announced(surfaces: &Surfaces, way: Way) {
    let mut bystander = surfaces.bystander(way).await;
    for message in &grpc::MESSAGES {
        assert!(bystander.is_served().await);
        drop(surfaces.recorder.take());
        let before = resident(std::process::id());
        let (status, most) = peak(std::process::id(), call(surfaces, way, message)).await;
        // The application speaks HTTP/1, and has taken the preface of HTTP/2 for requests.
        let heard: Vec<Request> =
            surfaces.recorder.take().into_iter().filter(|call| call.head.starts_with(b"POST ")).collect();
        let note = format!("{} at {way:?}: {status}, {heard:?}", message.what);
        let as_it_is = |call: &Request| call.body == message.bytes && call.says(grpc::CONTENT_TYPE);
        assert!(status == 200 && heard.len() == 1 && heard.iter().all(as_it_is), "{note}");
        let grown = most.saturating_sub(before);
        assert!(grown < ANNOUNCED_MAX, "{note}: grew by {grown}");
        assert!(bystander.is_served().await, "{note}: the bystander");
    }
}

/// The status that a call with that message is answered with, or 0.
async fn call(surfaces: &Surfaces, way: Way, message: &grpc::Message) -> u16 {
    // With protocol detection, the application would have to speak HTTP/2 too.
    if !way.detects() {
        let mut peer = surfaces.peer(way).await;
        peer.send(&message.in_http2("/", &authority())).await;
        return match peer.outcome(1).await {
            Outcome::Answered(status) => status,
            _ => 0,
        };
    }
    let mut stream = surfaces.open(way).await;
    stream.write_all(&message.in_http1("/", &authority())).await.expect("written");
    let mut answer = Vec::new();
    timeout(HANG_GUARD, stream.read_to_end(&mut answer)).await.expect("an end in time").expect("an end");
    status(&String::from_utf8_lossy(&answer)).parse().unwrap_or(0)
}

/// A connection with windows as large as they may be, and as many large answers as it may ask for, which are not read.
async fn unread(surfaces: &Surfaces, way: Way) {
    let mut bystander = surfaces.bystander(way).await;
    let before = resident(std::process::id());
    let began = Instant::now();
    let holding = async {
        // SETTINGS_INITIAL_WINDOW_SIZE, then the connection's.
        let mut peer = Peer::open_with(surfaces.open(way).await, &[0, 4, 0x7f, 0xff, 0xff, 0xff]).await;
        peer.send(&frame(WINDOW_UPDATE, 0, 0, &0x7000_0000_u32.to_be_bytes())).await;
        let block = request("GET", Recorder::LARGE_TARGET, &authority());
        // At the ingress a source may have as many requests as one connection, and the bystander shares this source.
        let others = u32::from(way.is_edge());
        for number in 0..STREAMS - others {
            peer.send(&frame(HEADERS, END_HEADERS | END_STREAM, 2 * number + 1, &block)).await;
        }
        for _ in 0..MEANWHILE {
            let served = timeout(HANG_GUARD, bystander.is_served()).await;
            assert!(served.is_ok_and(|served| served), "{way:?}: the bystander");
        }
        peer
    };
    let (peer, most) = peak(std::process::id(), holding).await;
    let grown = most.saturating_sub(before);
    let took = began.elapsed();
    println!("unread at {way:?}: {} MiB, {took:?}", grown >> 20);
    assert!(grown < UNREAD_MAX, "{way:?}: grew by {grown}");
    drop(peer);
}
