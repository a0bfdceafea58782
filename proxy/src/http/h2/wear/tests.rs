use std::future::pending;
use std::time::Duration;

use bytes::Bytes;
use http::{Request, Response};
use proptest::prelude::*;
use tokio::io::{AsyncReadExt, AsyncWriteExt, DuplexStream, duplex};
use tokio::time::sleep;

use super::*;
use crate::http::Body;
use crate::http::h2::client::{ClientExchange, Sender, ServerKind};
use crate::http::h2::server::serve;
use crate::http::server::{Answering, PeerKind, RESETS_PROVOKED_MAX};

const HEADERS: u8 = 1;
const SETTINGS: u8 = 4;
const GOAWAY: u8 = 7;
const END_HEADERS: u8 = 4;
/// Header blocks: `:status: 200`, a POST for `http://a/`, and a request without a method.
const OK: &[u8] = b"\x88";
const POST: &[u8] = b"\x83\x86\x84\x01\x01a";
const MALFORMED: &[u8] = b"\x86\x84";

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Bytes {
    Frame { kind, flags, stream: stream.to_be_bytes(), payload: Bytes::copy_from_slice(payload) }.encode()
}

/// The other end of a connection, which reads and writes single frames.
struct RawPeer(DuplexStream);

impl RawPeer {
    /// Returns an application, and the proxy's connection to it.
    async fn application() -> (Self, Sender) {
        let (near, mut far) = duplex(1 << 16);
        let (sender, connection) = Sender::open(Box::new(near), ServerKind::Application, |_| ()).await.expect("open");
        tokio::spawn(connection.run());
        far.read_exact(&mut [0; PREFACE_LEN]).await.expect("a preface");
        let mut application = Self(far);
        application.send(&frame(SETTINGS, 0, 0, &[])).await;
        (application, sender)
    }

    /// Returns a client of the proxy, which answers each request after a second.
    async fn client(kind: PeerKind) -> Self {
        let (near, far) = duplex(1 << 16);
        let handle = |_| -> Answering {
            Box::pin(async {
                sleep(Duration::from_secs(1)).await;
                Response::new(Body::empty())
            })
        };
        tokio::spawn(serve(Box::new(near), kind, None, pending(), Arc::new(handle)));
        let mut client = Self(far);
        client.send(b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n").await;
        client.send(&frame(SETTINGS, 0, 0, &[])).await;
        client
    }

    async fn send(&mut self, bytes: &[u8]) {
        self.0.write_all(bytes).await.expect("the connection is open");
    }

    /// Returns the next frame of one of these types.
    async fn next_of(&mut self, kinds: &[u8]) -> (FrameHeader, Vec<u8>) {
        loop {
            let mut header = [0; HEADER_LEN];
            self.0.read_exact(&mut header).await.expect("the connection is open");
            let header = FrameHeader::parse(&header).expect("a whole header");
            let mut payload = vec![0; header.len];
            self.0.read_exact(&mut payload).await.expect("a whole frame");
            if kinds.contains(&header.kind) {
                return (header, payload);
            }
        }
    }

    /// Has `sender` begin a call, and returns it with its stream.
    async fn accept(&mut self, sender: &Sender) -> (ClientExchange, u32) {
        let request = Request::get("http://a/").body(Body::empty()).expect("valid");
        let call = sender.clone().send(request).expect("sent");
        (call, self.next_of(&[HEADERS]).await.0.stream)
    }
}

/// Cancels `calls` calls beside a long one, each of which crosses `frames` DATA frames with `payload`. Checks that the
/// long call ends well, and returns whether the connection takes further requests.
async fn is_open_after_cancellations(calls: usize, frames: usize, payload: &[u8]) -> bool {
    let (mut application, mut sender) = RawPeer::application().await;
    let (long_call, long_stream) = application.accept(&sender).await;

    for _ in 0..calls {
        let (call, stream) = application.accept(&sender).await;
        application.send(&frame(HEADERS, END_HEADERS, stream, OK)).await;
        drop(call.await.expect("a response"));
        application.next_of(&[RST_STREAM]).await;
        application.send(&frame(DATA, 0, stream, payload).repeat(frames)).await;
    }

    application.send(&frame(HEADERS, END_HEADERS | END_STREAM, long_stream, OK)).await;
    long_call.await.expect("the long call is unaffected");
    sender.is_open()
}

#[tokio::test(start_paused = true)]
async fn empty_frames_that_cross_cancellations_leave_the_connection_open() {
    assert!(is_open_after_cancellations(300, 1, b"").await);
    assert!(is_open_after_cancellations(3, EMPTY_RUN_MAX, b"").await);
}

#[tokio::test(start_paused = true)]
async fn small_frames_that_cross_cancellations_retire_the_connection_but_large_ones_do_not() {
    let frames = LOST_BUDGET_MAX / FRAME_OVERHEAD / 100;
    assert!(is_open_after_cancellations(90, frames, b"x").await);
    assert!(!is_open_after_cancellations(110, frames, b"x").await);
    assert!(is_open_after_cancellations(110, frames, &[0; FRAME_OVERHEAD]).await);
}

#[test]
fn small_frames_of_open_streams_cause_no_wear() {
    let mut meter = WearMeter::new(0, RESETS_PROVOKED_MAX);
    meter.record_reset(1, Reason::CANCEL);
    let same_slot = 1 + 2 * RESET_SLOTS as u32;
    for _ in 0..LOST_BUDGET_MAX / 100 {
        meter.on_passed(FrameHeader { len: 1, kind: DATA, flags: 0, stream: same_slot });
    }
    assert!(!meter.worn.initialized());
}

#[tokio::test(start_paused = true)]
async fn served_connection_tolerates_empty_frames_but_no_flood() {
    for kind in [PeerKind::SingleClient, PeerKind::SameCluster] {
        for (frames, expected) in [(EMPTY_RUN_MAX, HEADERS), (EMPTY_RUN_MAX + 200, GOAWAY)] {
            let mut client = RawPeer::client(kind).await;
            client.send(&frame(HEADERS, END_HEADERS, 1, POST)).await;
            client.send(&frame(DATA, 0, 1, b"").repeat(frames)).await;
            assert_eq!(client.next_of(&[HEADERS, GOAWAY]).await.0.kind, expected, "{kind:?}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn client_with_many_malformed_requests_is_asked_to_reconnect_and_its_streams_finish() {
    let mut client = RawPeer::client(PeerKind::SingleClient).await;
    client.send(&frame(HEADERS, END_HEADERS | END_STREAM, 1, POST)).await;
    for stream in (3..).step_by(2).take(RESETS_PROVOKED_MAX / 2) {
        client.send(&frame(HEADERS, END_HEADERS | END_STREAM, stream, MALFORMED)).await;
        assert_eq!(client.next_of(&[RST_STREAM, GOAWAY]).await.0.kind, RST_STREAM);
    }

    let (header, payload) = client.next_of(&[HEADERS, GOAWAY]).await;
    assert_eq!(header.kind, GOAWAY);
    assert_eq!(Reason::from((&payload[4..]).get_u32()), Reason::NO_ERROR);
    assert_eq!(client.next_of(&[HEADERS]).await.0.stream, 1);
}

proptest! {
    #[test]
    fn resets_are_found_for_any_write_size(
        frames in prop::collection::vec((1..100_u32, prop::option::of(0..30_usize)), 0..12),
        write_len in 1..60_usize,
    ) {
        let mut bytes = vec![RST_STREAM; PREFACE_LEN];
        let mut expected = Vec::new();
        for (stream, data_len) in frames {
            if let Some(len) = data_len {
                bytes.extend(frame(DATA, 0, stream, &vec![RST_STREAM; len]));
            } else {
                bytes.extend(frame(RST_STREAM, 0, stream, &u32::from(Reason::CANCEL).to_be_bytes()));
                expected.push((stream, Reason::CANCEL));
            }
        }

        let mut scanner = WearMeter::new(PREFACE_LEN, RESETS_PROVOKED_MAX).sent;
        let mut found = Vec::new();
        for mut written in bytes.chunks(write_len) {
            found.extend(std::iter::from_fn(|| scanner.next_reset(&mut written)));
        }
        prop_assert_eq!(found, expected);
    }
}
