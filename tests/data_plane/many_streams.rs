//! More streams at once than an HTTP/2 application takes on one connection, or than a service takes requests.

use std::net::SocketAddr;

use bytes::Bytes;
use futures_util::future::join_all;
use h2::ext::Protocol;
use http::header::{ACCEPT, CONTENT_TYPE};
use http::{Method, Request, Response, StatusCode};
use http_body_util::Empty;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_model::rules::traffic::CircuitBreaker;
use isthmus_model::service::AppProtocol;
use isthmus_tests::harness::HANG_GUARD;
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::time::timeout;

use crate::federation::{ANY_PORT, Federation, HOST, HTTP, MANY_FILES_LOCK, endpoint, get, reviews, status};

/// The application's limit of concurrent streams per connection.
const STREAMS: u32 = 20;

/// An HTTP/2 application that never answers `/stay`, with how many of these are there.
async fn patient_app() -> (SocketAddr, watch::Receiver<u32>) {
    let (staying, count) = watch::channel(0);
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            let staying = staying.clone();
            let answer = service_fn(move |request: Request<hyper::body::Incoming>| {
                let staying = staying.clone();
                async move {
                    if request.uri().path() == "/stay" {
                        staying.send_modify(|count| *count += 1);
                        std::future::pending::<()>().await;
                    }
                    Ok::<_, hyper::Error>(Response::new(Empty::<Bytes>::new()))
                }
            });
            let mut builder = hyper::server::conn::http2::Builder::new(TokioExecutor::new());
            builder.max_concurrent_streams(STREAMS);
            tokio::spawn(builder.serve_connection(TokioIo::new(stream), answer));
        }
    });
    (address, count)
}

#[tokio::test(flavor = "multi_thread")]
async fn long_lived_streams_do_not_block_other_requests() {
    let _files = MANY_FILES_LOCK.lock().await;
    let federation = Federation::found(&["us-east"]);
    let (app, mut staying) = patient_app().await;
    let mut service = reviews(vec![endpoint(crate::federation::SERVICE, app, app, None)], vec![]);
    service.ports[1].protocol = AppProtocol::Http2;
    let east = federation.outbound("us-east", service).await;
    assert_eq!(status(&get(east.address, "/").await), "200", "and it has said how many streams it takes");
    for _ in 0..3 * STREAMS {
        let address = east.address;
        tokio::spawn(async move { get(address, "/stay").await });
    }
    let all = staying.wait_for(|count| *count == 3 * STREAMS);
    timeout(HANG_GUARD, all).await.expect("each has a stream").expect("the application runs");
    let answer = timeout(HANG_GUARD, get(east.address, "/")).await.expect("there is room on another connection");
    assert_eq!(status(&answer), "200", "{answer}");
}

/// An HTTP/2 application that begins each response with the content type that the client accepts, and never ends it.
async fn streaming_app() -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(serve_streams(stream));
        }
    });
    address
}

async fn serve_streams(stream: TcpStream) -> Result<(), h2::Error> {
    stream.set_nodelay(true).expect("set");
    let mut connection = h2::server::Builder::new().enable_connect_protocol().handshake::<_, Bytes>(stream).await?;
    let mut open = Vec::new();
    while let Some((request, mut respond)) = connection.accept().await.transpose()? {
        let head = Response::builder().header(CONTENT_TYPE, &request.headers()[ACCEPT]).body(()).expect("valid");
        open.push((request, respond.send_response(head, false)?));
    }
    Ok(())
}

/// Returns a request for a response of `content_type`, or for a WebSocket if that is empty.
fn subscription(content_type: &str) -> Request<()> {
    let request = Request::get(format!("http://{HOST}:{HTTP}/")).header(ACCEPT, content_type);
    let request = match content_type {
        "" => request.method(Method::CONNECT).extension(Protocol::from_static("websocket")),
        _ => request,
    };
    request.body(()).expect("valid")
}

#[tokio::test(flavor = "multi_thread")]
async fn established_streams_leave_room_for_requests_but_downloads_do_not() {
    const AT_ONCE: usize = 256;
    let federation = Federation::found(&["us-east"]);
    for (content_type, expected) in [
        ("", StatusCode::OK),
        ("application/grpc", StatusCode::OK),
        ("application/octet-stream", StatusCode::SERVICE_UNAVAILABLE),
    ] {
        let app = streaming_app().await;
        let mut service = reviews(vec![endpoint(crate::federation::SERVICE, app, app, None)], vec![]);
        service.ports[1].protocol = AppProtocol::Http2;
        let east = federation.outbound("us-east", service).await;
        let stream = TcpStream::connect(east.address).await.expect("connected");
        stream.set_nodelay(true).expect("set");
        let (channel, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
        tokio::spawn(connection);
        let open = async |content_type: &str| {
            let request = subscription(content_type);
            let is_whole = request.method() == Method::GET;
            let mut channel = channel.clone().ready().await.expect("open");
            let (response, sending) = channel.send_request(request, is_whole).expect("sent");
            (timeout(HANG_GUARD, response).await.expect("in time").expect("a response"), sending)
        };

        // The first stream opens the connection to the application, which the others share.
        let mut streams = vec![open(content_type).await];
        while let missing @ 1.. = CircuitBreaker::default().requests - streams.len() {
            streams.extend(join_all((0..missing.min(AT_ONCE)).map(|_| open(content_type))).await);
        }
        assert!(streams.iter().all(|(response, _)| response.status() == StatusCode::OK), "{content_type}");

        assert_eq!(open("text/plain").await.0.status(), expected, "{content_type}");
    }
}
