use std::future::{pending, poll_fn};
use std::pin::{Pin, pin};

use http::header::CONTENT_LENGTH;
use http_body::{Body as HttpBody, Frame};
use tokio::io::duplex;
use tokio::sync::{mpsc, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};
use tokio_stream::wrappers::ReceiverStream;
use tokio_util::sync::CancellationToken;

use super::TransferDirection::{Incoming, Outgoing};
use super::*;
use crate::http::body::{BodyError, IncomingBody, Made};
use crate::http::h2::client::ServerKind;
use crate::http::h2::flow::SessionFlow;
use crate::http::h2::server::serve;
use crate::http::server::{Answering, Handler, PeerKind};
use crate::http::{Body, RequestBody};

const CHUNK: usize = 128 * 1024;
const LENGTH: u64 = 3 * CHUNK as u64;
const GATEWAY_BUFFER: usize = 8 << 20;
const CALLER: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/productpage";
const STRANGER: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/ratings";

type Source = mpsc::Sender<Result<Frame<Bytes>, BodyError>>;
type Sink = Pin<Box<dyn HttpBody<Data = Bytes, Error = BodyError>>>;
type Received = (Request<RequestBody>, oneshot::Sender<Response<Body>>);

/// A session to a data plane, whose requests the test answers.
struct TestSession {
    sender: Sender,
    requests: mpsc::UnboundedReceiver<Received>,
    connection: JoinHandle<()>,
    /// Makes the caller stop reading.
    freeze: CancellationToken,
}

impl TestSession {
    async fn open(served: &Arc<ServedSessions>, key: u8, caller: &str) -> Self {
        let key = Digest([key; 32]);
        let (near, far) = duplex(GATEWAY_BUFFER);
        let (received, requests) = mpsc::unbounded_channel();
        let handle: Handler = Arc::new(move |request| -> Answering {
            let (respond, response) = oneshot::channel();
            drop(received.send((request, respond)));
            Box::pin(async { response.await.unwrap_or_else(|_| Response::new(Body::empty())) })
        });
        let acceptor = Box::new(SuccessorAcceptor::new(served.clone(), key, caller.parse().expect("valid")));
        tokio::spawn(serve(Box::new(far), PeerKind::OtherCluster, Some(acceptor), pending(), handle));
        let server = ServerKind::OtherCluster(Arc::new(SessionFlow::default().with_key(Some(key))));
        let (sender, connection) = Sender::open(Box::new(near), server, |_| ()).await.expect("open");
        let freeze = CancellationToken::new();
        let frozen = freeze.clone();
        let connection = tokio::spawn(async move {
            let mut running = pin!(connection.run());
            if frozen.run_until_cancelled(&mut running).await.is_none() {
                pending().await
            }
        });
        Self { sender, requests, connection, freeze }
    }

    /// Begins a message with `length`, and passes its first chunk.
    async fn begin(&mut self, direction: TransferDirection, length: Option<u64>) -> TestTransfer {
        let (source, frames) = mpsc::channel(1);
        let body = Body::streamed(IncomingBody::Made(Made::new(Box::pin(ReceiverStream::new(frames)), length)));
        let (upload, download) = if direction == Outgoing { (body, Body::empty()) } else { (Body::empty(), body) };
        let request = Request::post("https://reviews.shop/").body(upload).expect("valid");
        let exchange = tokio::spawn(self.sender.clone().send(request).expect("sent"));
        let (request, respond) = self.requests.recv().await.expect("a request");

        let (headers, sink, respond): (_, Sink, _) = if direction == Outgoing {
            (request.headers().clone(), Box::pin(request.into_body()), Some(respond))
        } else {
            assert!(respond.send(Response::new(download)).is_ok());
            let response = exchange.await.expect("joined").expect("a response");
            (response.headers().clone(), Box::pin(response.into_body()), None)
        };
        assert_eq!(headers.get(CONTENT_LENGTH), length.map(HeaderValue::from).as_ref());
        assert!(!headers.contains_key("x-isthmus-length"));
        let mut transfer = TestTransfer { id: TransferId { direction, stream: 1 }, source, sink, _respond: respond };
        transfer.send(0).await;
        transfer.expect(0).await;
        transfer
    }

    async fn move_to(&self, target: &Self, transfer: &TestTransfer) -> MoveOutcome {
        let movable = self.sender.movable().expect("it has a key");
        movable.move_transfer(transfer.id, target.sender.clone(), Arc::new(())).await
    }
}

/// Both ends of a message's body.
struct TestTransfer {
    id: TransferId,
    source: Source,
    sink: Sink,
    _respond: Option<oneshot::Sender<Response<Body>>>,
}

impl TestTransfer {
    /// Sends a chunk of `byte`, and lets all tasks run: the paused clock advances only when they are idle.
    async fn send(&self, byte: u8) {
        assert!(self.source.send(Ok(Frame::data(vec![byte; CHUNK].into()))).await.is_ok());
        sleep(Duration::from_millis(1)).await;
    }

    async fn expect(&mut self, byte: u8) {
        let mut data = Vec::new();
        while data.len() < CHUNK {
            data.extend(next(&mut self.sink).await.expect("a frame").expect("unbroken").into_data().expect("data"));
        }
        assert!(data == vec![byte; CHUNK]);
    }
}

async fn next(sink: &mut Sink) -> Option<Result<Frame<Bytes>, BodyError>> {
    poll_fn(|cx| sink.as_mut().poll_frame(cx)).await
}

/// Reads to the end, and returns the error, if any.
async fn error_of(mut sink: Sink) -> Option<BodyError> {
    while !sink.is_end_stream() {
        if let Err(error) = next(&mut sink).await? {
            return Some(error);
        }
    }
    None
}

/// Returns a transfer that has moved, with its old and its new session.
async fn moved(direction: TransferDirection, length: Option<u64>) -> (TestTransfer, TestSession, TestSession) {
    let served = Arc::default();
    let mut old = TestSession::open(&served, 1, CALLER).await;
    let new = TestSession::open(&served, 2, CALLER).await;
    let mut transfer = old.begin(direction, length).await;
    assert_eq!(old.move_to(&new, &transfer).await, MoveOutcome::Moved);
    transfer.send(1).await;
    transfer.expect(1).await;
    (transfer, old, new)
}

#[tokio::test(start_paused = true)]
async fn moved_body_keeps_its_order_length_and_trailers() {
    for (direction, length) in [(Incoming, None), (Incoming, Some(LENGTH)), (Outgoing, None), (Outgoing, Some(LENGTH))]
    {
        let served = Arc::default();
        let mut old = TestSession::open(&served, 1, CALLER).await;
        let mut new = TestSession::open(&served, 2, CALLER).await;
        let mut transfer = old.begin(direction, length).await;

        // Data is unread in both streams.
        transfer.send(1).await;
        assert_eq!(old.move_to(&new, &transfer).await, MoveOutcome::Moved);
        transfer.send(2).await;
        transfer.expect(1).await;
        transfer.expect(2).await;

        // The application's own marker is stripped.
        let mut trailers = moved_trailers();
        trailers.insert("grpc-status", HeaderValue::from(0));
        assert!(transfer.source.send(Ok(Frame::trailers(trailers))).await.is_ok());
        let frame = next(&mut transfer.sink).await.expect("a frame").expect("unbroken");
        assert!(frame.into_trailers().expect("trailers").keys().eq(["grpc-status"]));
        assert!(new.requests.try_recv().is_err(), "the successor is no request");
    }
}

#[tokio::test(start_paused = true)]
async fn only_the_same_caller_at_the_same_process_can_move_a_stream() {
    for direction in [Incoming, Outgoing] {
        let served = Arc::default();
        let mut old = TestSession::open(&served, 1, CALLER).await;
        let mut transfer = old.begin(direction, None).await;
        let stranger = TestSession::open(&served, 2, STRANGER).await;
        let elsewhere = TestSession::open(&Arc::default(), 3, CALLER).await;
        for target in [&stranger, &elsewhere] {
            assert_eq!(old.move_to(target, &transfer).await, MoveOutcome::Misdirected);
        }

        transfer.send(1).await;
        transfer.expect(1).await;
        drop(transfer.source);
        assert!(error_of(transfer.sink).await.is_none());
    }
}

#[tokio::test(start_paused = true)]
async fn moved_body_fails_with_its_source_or_its_new_session() {
    for direction in [Incoming, Outgoing] {
        let (transfer, _old, _new) = moved(direction, None).await;
        assert!(transfer.source.send(Err(BodyError::Forbidden)).await.is_ok());
        assert!(error_of(transfer.sink).await.expect("an error").is_forbidden());

        let (transfer, _old, new) = moved(direction, None).await;
        new.connection.abort();
        assert!(error_of(transfer.sink).await.expect("an error").is_connection_loss());
    }
}

#[tokio::test(start_paused = true)]
async fn reader_that_gives_up_ends_the_source_of_a_moved_body() {
    for direction in [Incoming, Outgoing] {
        let (transfer, _old, _new) = moved(direction, None).await;
        let began = Instant::now();
        drop(transfer.sink);
        transfer.source.closed().await;
        assert_eq!(began.elapsed(), Duration::ZERO);
    }
}

#[tokio::test(start_paused = true)]
async fn body_that_differs_from_its_renamed_length_fails() {
    for direction in [Incoming, Outgoing] {
        for (length, is_right) in [(LENGTH - 1, false), (LENGTH, true), (LENGTH + 1, false)] {
            let (transfer, _old, _new) = moved(direction, Some(length)).await;
            transfer.send(2).await;
            drop(transfer.source);
            assert_eq!(error_of(transfer.sink).await.is_none(), is_right, "{direction:?} {length}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn ended_session_is_forgotten() {
    let served = Arc::<ServedSessions>::default();
    let session = TestSession::open(&served, 1, CALLER).await;
    sleep(Duration::from_millis(1)).await;
    assert_eq!(served.0.lock().len(), 1);
    session.connection.abort();
    sleep(Duration::from_millis(1)).await;
    assert!(served.0.lock().is_empty());
}

#[tokio::test(start_paused = true)]
async fn response_waits_for_a_ping_only_beside_other_streams() {
    for is_shared in [false, true] {
        let mut session = TestSession::open(&Arc::default(), 1, CALLER).await;
        let transfer = session.begin(Incoming, None).await;
        let _other = if is_shared { Some(session.begin(Outgoing, None).await) } else { None };
        session.freeze.cancel();

        let mut taken = 0;
        while transfer.source.capacity() > 0 {
            transfer.send(1).await;
            taken += CHUNK;
        }
        assert_eq!(taken < 512 << 10, is_shared, "{taken}");
    }
}

#[tokio::test(start_paused = true)]
async fn response_that_waits_for_a_ping_ends_with_its_session() {
    let mut session = TestSession::open(&Arc::default(), 1, CALLER).await;
    let transfer = session.begin(Incoming, None).await;
    let _other = session.begin(Outgoing, None).await;
    session.freeze.cancel();
    while transfer.source.capacity() > 0 {
        transfer.send(1).await;
    }

    session.connection.abort();
    timeout(Duration::from_secs(1), transfer.source.closed()).await.expect("the response is dropped");
}

#[tokio::test(start_paused = true)]
async fn moved_upload_holds_its_session_until_the_peer_has_read_it() {
    let served = Arc::default();
    let mut old = TestSession::open(&served, 1, CALLER).await;
    let new = TestSession::open(&served, 2, CALLER).await;
    let mut transfer = old.begin(Outgoing, None).await;
    let slot = Arc::new(());
    let movable = old.sender.movable().expect("it has a key");
    assert_eq!(movable.move_transfer(transfer.id, new.sender.clone(), slot.clone()).await, MoveOutcome::Moved);

    transfer.send(1).await;
    transfer.source = mpsc::channel(1).0;
    sleep(Duration::from_millis(1)).await;
    assert_eq!(Arc::strong_count(&slot), 2, "the upload is written, and not read");

    transfer.expect(1).await;
    assert!(error_of(transfer.sink).await.is_none());
    sleep(Duration::from_millis(1)).await;
    assert_eq!(Arc::strong_count(&slot), 1);
}
