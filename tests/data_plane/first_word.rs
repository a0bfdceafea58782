//! The start of a session: data sent before the server's first frame, and its fate when that frame is a refusal or
//! comes from an identity that the caller does not know yet.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::ClientAuth;
use isthmus_model::name::locality::Proximity::{OtherRegion, SameRegion};
use isthmus_proxy::http::replay::REPLAYED_MAX;
use isthmus_tests::harness::http::connect_via_proxy;
use isthmus_tests::harness::pace_clock;
use isthmus_tests::wan::Link;
use tokio::io::{AsyncReadExt, AsyncWriteExt, copy_bidirectional};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;
use tokio_rustls::TlsAcceptor;

use crate::federation::{
    ANY_PORT, Federation, HOST, SERVICE, TCP, app, counting_app, echo, remote, request, reviews, splicing_gateway,
    status,
};

/// The preface and settings of a data plane are shorter than this, and with a request they are longer.
const REQUEST_LEN_MIN: usize = 100;
/// The simulated round trip. It is much longer than a tick of the paused clock, so that round trips can be counted.
const ROUND_TRIP: Duration = Duration::from_millis(400);

#[tokio::test(start_paused = true)]
async fn first_call_takes_three_round_trips_or_four_if_body_is_not_replayable() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let link = Link::start(ANY_PORT, splicing_gateway(west.address).await).await.expect("a free port");
    link.delay(ROUND_TRIP / 2);
    let long = "x".repeat(usize::try_from(REPLAYED_MAX).expect("some kilobytes") + 1);
    let first = async |method: Option<&str>, body: &str| {
        let offer = remote("us-west", OtherRegion, link.address());
        let east = federation.outbound("us-east", reviews(vec![], vec![offer])).await;
        let began = Instant::now();
        match method {
            Some(method) => assert_eq!(status(&request(east.address, method, "/", "", body).await), "200"),
            None => drop(connect_via_proxy(east.address, &format!("{HOST}:{TCP}")).await.expect("a tunnel")),
        }
        began.elapsed().div_duration_f32(ROUND_TRIP).round()
    };
    let get = Some("GET");
    let post = Some("POST");
    let (get, connect, post, upload) =
        tokio::join!(first(get, ""), first(None, ""), first(post, "body"), first(post, &long));
    assert_eq!([get, connect, post], [3.0; 3], "TCP, TLS, and the request");
    assert!(upload >= 4.0, "it also waits for the server's first frame: {upload}");
}

/// The behaviour of a server that serves nobody, after the client has finished the TLS handshake.
#[derive(Clone, Copy, Debug)]
pub(crate) enum Turn {
    /// Rejects the client's certificate as from an unknown issuer.
    Unknown,
    /// Closes the session cleanly after checking the client's identity.
    Away,
    /// Closes the session silently after receiving the request.
    Silent,
    /// Never sends anything.
    Mute,
    /// Answers the request with these bytes and nothing else.
    Saying(&'static [u8]),
}

impl Turn {
    /// Whether the caller can be sure that its request was not processed.
    fn is_refusal(self) -> bool {
        match self {
            Self::Unknown | Self::Away => true,
            Self::Silent | Self::Mute => false,
            Self::Saying(words) => words == GOING,
        }
    }
}

/// The HTTP/2 frames of a server that accepts nothing: SETTINGS, and a GOAWAY with no stream processed (RFC 9113 §6.8).
const GOING: &[u8] = b"\0\0\0\x04\0\0\0\0\0\0\0\x08\x07\0\0\0\0\0\0\0\0\0\0\0\0\0";

/// A server with the expected identity that serves nobody.
pub(crate) async fn turning(federation: &Federation, turn: Turn) -> SocketAddr {
    let identity = federation.identity("us-west", SERVICE);
    if let Turn::Unknown = turn {
        identity.set_trust(Federation::found(&["us-east", "us-west"]).bundle());
    }
    let acceptor = TlsAcceptor::from(identity.server_config(ClientAuth::Required, &[b"h2"]));
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            // Set `TCP_NODELAY` as data planes do: a reset would discard bytes that Nagle's algorithm still holds back.
            stream.set_nodelay(true).expect("set");
            let handshake = acceptor.accept(stream);
            tokio::spawn(async move {
                let Ok(mut session) = handshake.await else { return };
                if let Turn::Away = turn {
                    return session.shutdown().await.expect("written");
                }
                // Read the request first: anything sent earlier would stop the client from sending it.
                let mut read = Vec::new();
                while read.len() < REQUEST_LEN_MIN && matches!(session.read_buf(&mut read).await, Ok(1..)) {}
                match turn {
                    Turn::Unknown | Turn::Away | Turn::Silent => return,
                    Turn::Mute => {}
                    Turn::Saying(words) => session.write_all(words).await.expect("written"),
                }
                std::future::pending().await
            });
        }
        drop(identity);
    });
    address
}

#[tokio::test(flavor = "multi_thread")]
#[ignore = "needs more time"]
async fn a_refused_request_fails_over_unless_repeating_it_is_unsafe() {
    let federation = Federation::found(&["us-east", "us-west", "us-north"]);
    let (north, begun) = counting_app("north").await;
    let north = federation.workload("us-north", north, echo().await).await;
    let far = splicing_gateway(north.address).await;
    let nonsense = Turn::Saying(b"HTTP/1.1 400 Bad Request\r\n\r\n");
    for turn in [Turn::Unknown, Turn::Away, Turn::Silent, Turn::Mute, nonsense, Turn::Saying(GOING)] {
        let refusing = turning(&federation, turn).await;
        // As it comes to the caller through a gateway, too.
        for (way, near) in [("itself", refusing), ("a gateway", splicing_gateway(refusing).await)] {
            for method in ["GET", "POST", "CONNECT"] {
                let offers = vec![remote("us-west", SameRegion, near), remote("us-north", OtherRegion, far)];
                let east = federation.outbound("us-east", reviews(vec![], offers)).await;
                if method == "CONNECT" {
                    connect_via_proxy(east.address, &format!("{HOST}:{TCP}")).await.expect("a tunnel");
                    continue;
                }
                let before = *begun.borrow();
                let response = request(east.address, method, "/", "", "body").await;
                let answered = usize::from(method == "GET" || turn.is_refusal());
                let expected = ["HTTP/1.1 502", "\r\n\r\nnorth|"][answered];
                assert!(response.contains(expected), "{method} to {turn:?} by {way}: {response}");
                assert_eq!(*begun.borrow() - before, answered, "{method} to {turn:?} by {way}: once");
            }
        }
    }
}

/// The other cluster's gateway may pass sessions to a new instance before the caller learns its identity from the
/// registry. The caller then rejects the instance and has no other destination.
#[tokio::test(flavor = "multi_thread")]
async fn request_is_retried_until_the_view_has_a_new_instances_identity() {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let offer = remote("us-west", OtherRegion, listener.local_addr().expect("bound"));
    let mut unheard = offer.clone();
    unheard.identities = BTreeSet::from(["shop/earlier".parse().expect("valid")]);
    let east = federation.outbound("us-east", reviews(vec![], vec![unheard])).await;
    let view = east.view.clone();
    let known = federation.view("us-east", reviews(vec![], vec![offer]));
    tokio::spawn(async move {
        for number in 0..2 {
            let (mut client, _) = listener.accept().await.expect("accepted");
            let mut upstream = TcpStream::connect(west.address).await.expect("connected");
            // Ends when the caller has turned it away.
            let _ = copy_bidirectional(&mut client, &mut upstream).await;
            if number == 0 {
                view.send_replace(Arc::new(known.clone()));
            }
        }
    });
    let response = request(east.address, "POST", "/", "", "body").await;
    assert!(response.contains("\r\n\r\nwest|"), "{response}");
}
