//! More requests at once than an HTTP/2 application takes streams on one connection.

use std::net::SocketAddr;

use bytes::Bytes;
use http_body_util::Empty;
use hyper::service::service_fn;
use hyper_util::rt::{TokioExecutor, TokioIo};
use isthmus_model::service::AppProtocol;
use isthmus_tests::harness::HANG_GUARD;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::time::timeout;

use crate::federation::{ANY_PORT, Federation, MANY_FILES_LOCK, endpoint, get, reviews, status};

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
            let answer = service_fn(move |request: http::Request<hyper::body::Incoming>| {
                let staying = staying.clone();
                async move {
                    if request.uri().path() == "/stay" {
                        staying.send_modify(|count| *count += 1);
                        std::future::pending::<()>().await;
                    }
                    Ok::<_, hyper::Error>(http::Response::new(Empty::<Bytes>::new()))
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
