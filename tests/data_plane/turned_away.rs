//! Requests that an HTTP/2 application reports as unprocessed are sent to it again.

use std::net::SocketAddr;
use std::sync::Arc;

use isthmus_model::service::AppProtocol;
use isthmus_model::view::{Service, View};
use isthmus_proxy::metrics::ServiceLabels;
use isthmus_tests::hostile::frames::{
    END_HEADERS, END_STREAM, GOAWAY, HEADERS, PREFACE, RST_STREAM, SETTINGS, frame, read_frame,
};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};

use crate::federation::{ANY_PORT, Federation, Outbound, Workload, echo, endpoint, request, reviews, status};

const ACK: u8 = 1;
const REFUSED_STREAM: u32 = 7;
/// HPACK's static table (RFC 7541 appendix A): `:status: 200`.
const OK: &[u8] = &[0x88];
/// The streams of the second and third request of a connection (RFC 9113 §5.1.1). The first one opens it.
const TAKEN: u32 = 3;
const TURNED_AWAY: u32 = 5;

/// The refusal of the first connection's third request.
#[derive(Clone, Copy, Debug)]
enum Turn {
    /// A GOAWAY that names the previous stream as the last one processed.
    GoAway,
    /// The stream is refused.
    Refused,
}

impl Turn {
    fn frame(self) -> Vec<u8> {
        match self {
            Self::GoAway => frame(GOAWAY, 0, 0, &[TAKEN.to_be_bytes(), [0; 4]].concat()),
            Self::Refused => frame(RST_STREAM, 0, TURNED_AWAY, &REFUSED_STREAM.to_be_bytes()),
        }
    }
}

/// An application that answers all but the third request of its first connection.
async fn fickle_app(turn: Turn) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        let mut turn = Some(turn);
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve(stream, turn.take()));
        }
    });
    address
}

async fn serve(mut stream: TcpStream, turn: Option<Turn>) {
    let (mut read, mut write) = stream.split();
    let mut preface = [0; PREFACE.len()];
    read.read_exact(&mut preface).await.expect("a preface");
    write.write_all(&frame(SETTINGS, 0, 0, &[])).await.expect("written");
    while let Some(received) = read_frame(&mut read).await {
        let answer = |stream| frame(HEADERS, END_HEADERS | END_STREAM, stream, OK);
        let reply = match (received.kind, turn, received.of) {
            (SETTINGS, _, _) if received.flags & ACK == 0 => frame(SETTINGS, ACK, 0, &[]),
            // Both are under way before either hears anything.
            (HEADERS, Some(_), TAKEN) => continue,
            (HEADERS, Some(turn), TURNED_AWAY) => [answer(TAKEN), turn.frame()].concat(),
            (HEADERS, _, stream) => answer(stream),
            _ => continue,
        };
        if write.write_all(&reply).await.is_err() {
            return;
        }
    }
}

fn http2(mut service: Service) -> Service {
    service.ports[1].protocol = AppProtocol::Http2;
    service
}

/// Opens a connection to the application, and then has two requests on it at once, of which it turns one away.
async fn all_are_answered(east: &Outbound, method: &str, body: &str) {
    let send = || request(east.address, method, "/", "", body);
    let first = send().await;
    let (one, other) = tokio::join!(send(), send());
    for answer in [first, one, other] {
        assert_eq!(status(&answer), "200", "{method}: {answer}");
    }
    let labels = ServiceLabels { service: crate::federation::SERVICE.to_owned() };
    assert_eq!(east.plane.metrics().ejections.get_or_create(&labels).get(), 0, "{method}");
}

const REQUESTS: [(&str, &str); 2] = [("GET", ""), ("POST", "body")];

#[tokio::test(flavor = "multi_thread")]
async fn unprocessed_requests_are_retried_without_a_sidecar() {
    let federation = Federation::found(&["us-east"]);
    for turn in [Turn::GoAway, Turn::Refused] {
        for (method, body) in REQUESTS {
            let app = fickle_app(turn).await;
            let bare = endpoint(crate::federation::SERVICE, app, app, None);
            let east = federation.outbound("us-east", http2(reviews(vec![bare], vec![]))).await;
            all_are_answered(&east, method, body).await;
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn unprocessed_requests_are_retried_behind_a_sidecar() {
    let federation = Federation::found(&["us-east"]);
    for turn in [Turn::GoAway, Turn::Refused] {
        for (method, body) in REQUESTS {
            let Workload { endpoint, view, .. } =
                federation.workload("us-east", fickle_app(turn).await, echo().await).await;
            let service = http2(reviews(vec![endpoint], vec![]));
            view.send_modify(|view| *view = Arc::new(View::clone(view).with_services([service.clone()])));
            let east = federation.outbound("us-east", service).await;
            all_are_answered(&east, method, body).await;
        }
    }
}
