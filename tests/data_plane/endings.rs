//! Failures that neither refuse a connection nor answer with 5xx: hung instances, and gRPC statuses and stream endings.

use std::net::SocketAddr;
use std::time::Duration;

use bytes::Bytes;
use futures_util::future::join_all;
use h2::client::SendRequest;
use h2::server::SendResponse;
use http::{HeaderMap, Request, Response};
use isthmus_model::name::locality::Proximity::{OtherRegion, SameRegion};
use isthmus_model::rules::http::{Match, RouteAction, RouteBackend, RouteRule};
use isthmus_proxy::metrics::ServiceLabels;
use isthmus_tests::harness::pace_clock;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_util::sync::CancellationToken;

use crate::federation::{
    ANY_PORT, Federation, HOST, HTTP, Outbound, SERVICE, TCP, Workload, app, echo, endpoint, frozen, gateway, get,
    mortal_gateway, read_head, remote, request, reviews, service, splicing_gateway, status,
};

/// The time after which the callers give up.
const CALL_TIMEOUT: Duration = Duration::from_secs(1);
/// An empty gRPC message.
const MESSAGE: Bytes = Bytes::from_static(&[0; 5]);

/// A caller with one instance in its own cluster and one in another.
struct Sites {
    caller: Outbound,
    _instances: [Workload; 2],
    federation: Federation,
}

impl Sites {
    async fn new(near: SocketAddr, far: SocketAddr) -> Self {
        let federation = Federation::found(&["us-east", "us-west"]);
        let near = federation.workload("us-east", near, near).await;
        let far = federation.workload("us-west", far, far).await;
        let offer = remote("us-west", OtherRegion, splicing_gateway(far.address).await);
        let caller = federation.outbound("us-east", reviews(vec![near.endpoint.clone()], vec![offer])).await;
        Self { caller, _instances: [near, far], federation }
    }

    /// Puts both instances in other clusters. The returned sender freezes the nearer cluster's gateway.
    async fn remote(near: SocketAddr, far: SocketAddr) -> (Self, watch::Sender<bool>) {
        let federation = Federation::found(&["us-east", "us-north", "us-west"]);
        let near = federation.workload("us-north", near, near).await;
        let far = federation.workload("us-west", far, far).await;
        let (freezing, freeze) = gateway(near.address).await;
        let steady = splicing_gateway(far.address).await;
        let offers = vec![remote("us-north", SameRegion, freezing), remote("us-west", OtherRegion, steady)];
        let caller = federation.outbound("us-east", reviews(vec![], offers)).await;
        (Self { caller, _instances: [near, far], federation }, freeze)
    }

    async fn connect(&self) -> TcpStream {
        let mut stream = TcpStream::connect(self.caller.address).await.expect("connected");
        let connect = format!("CONNECT {HOST}:{TCP} HTTP/1.1\r\nhost: {HOST}:{TCP}\r\n\r\n");
        stream.write_all(connect.as_bytes()).await.expect("sent");
        read_head(&mut stream).await;
        stream
    }

    async fn assert_echo(&self) {
        let mut stream = self.connect().await;
        stream.write_u8(7).await.expect("sent");
        assert_eq!(stream.read_u8().await.expect("an echo"), 7);
    }

    fn ejections(&self) -> u64 {
        self.caller.plane.metrics().ejections.get_or_create(&ServiceLabels { service: SERVICE.to_owned() }).get()
    }
}

/// Asserts that the first call times out, and that after five calls at most two of the next twenty do.
async fn assert_fails_over(call: impl AsyncFn()) {
    let mut answered = Vec::new();
    while answered.len() < 25 {
        answered.push(timeout(CALL_TIMEOUT, call()).await.is_ok());
    }
    assert!(!answered[0] && answered[5..].iter().filter(|is| **is).count() >= 18, "{answered:?}");
}

#[tokio::test(start_paused = true)]
async fn requests_fail_over_from_a_hung_instance() {
    pace_clock();
    let (hanging, _held) = frozen().await;
    let sites = Sites::new(hanging, app("west").await).await;
    assert_fails_over(async || assert!(get(sites.caller.address, "/").await.contains("west|"))).await;
}

#[tokio::test(start_paused = true)]
async fn tcp_connections_fail_over_from_a_hung_instance() {
    pace_clock();
    let (hanging, _held) = frozen().await;
    let sites = Sites::new(hanging, echo().await).await;
    assert_fails_over(async || sites.assert_echo().await).await;
}

/// The client timeout is so short that only some calls last until a ping has confirmed their delivery.
#[tokio::test(start_paused = true)]
async fn hung_instance_is_ejected_even_with_short_client_timeouts() {
    pace_clock();
    let (hanging, _held) = frozen().await;
    let sites = Sites::new(hanging, app("west").await).await;
    let began = Instant::now();
    while timeout(CALL_TIMEOUT / 15, get(sites.caller.address, "/")).await.is_err() {
        assert!(began.elapsed() < 5 * CALL_TIMEOUT);
    }
    assert_eq!(sites.ejections(), 1);
}

/// The duration of a partition: longer than an instance may be unresponsive before it is suspected of hanging.
const PARTITION_DURATION: Duration = Duration::from_secs(4);

#[tokio::test(start_paused = true)]
async fn requests_lost_at_a_frozen_gateway_cause_no_ejection() {
    pace_clock();
    // Two cases: the client times out before the stall is detected, or a hedged attempt wins.
    for (patience, is_answered) in [(CALL_TIMEOUT / 5, false), (CALL_TIMEOUT, true)] {
        let (sites, freeze) = Sites::remote(app("north").await, app("west").await).await;
        let call = async || get(sites.caller.address, "/").await;
        assert!(call().await.contains("north|"));
        sleep(CALL_TIMEOUT / 10).await;
        freeze.send_replace(true);
        let lost = join_all((0..5).map(|_| timeout(patience, call()))).await;
        assert!(lost.iter().all(|answer| answer.is_ok() == is_answered), "{lost:?}");
        sleep(PARTITION_DURATION).await;
        freeze.send_replace(false);
        sleep(CALL_TIMEOUT).await;
        assert!(call().await.contains("north|"));
        assert_eq!(sites.ejections(), 0);
    }
}

#[tokio::test(start_paused = true)]
async fn route_timeouts_on_an_unresponsive_session_cause_no_ejection() {
    pace_clock();
    let (sites, freeze) = Sites::remote(app("north").await, app("west").await).await;
    let ingress = sites.federation.ingress(&sites.caller);
    let rule =
        RouteRule::new(vec![Match::default()], RouteAction::Forward(vec![RouteBackend::new(service(), HTTP, 1)]));
    sites.caller.route_ingress(RouteRule { timeout: Some(CALL_TIMEOUT), ..rule });
    let post = async || request(ingress, "POST", "/", "", "once").await;
    assert!(post().await.contains("north|"));
    freeze.send_replace(true);
    let lost = join_all((0..5).map(|_| post())).await;
    assert!(lost.iter().all(|answer| status(answer) == "504"), "{lost:?}");
    assert_eq!(sites.ejections(), 0);
}

#[tokio::test(start_paused = true)]
async fn tunnel_bytes_lost_at_a_frozen_gateway_cause_no_ejection() {
    pace_clock();
    // The near instance never answers: a late echo would clear a suspected hang before the test could observe it.
    let (mute, _held) = frozen().await;
    let (sites, freeze) = Sites::remote(mute, echo().await).await;
    let open = join_all((0..5).map(|_| sites.connect())).await;
    freeze.send_replace(true);
    let give_up = async |mut stream: TcpStream| {
        stream.write_u8(7).await.expect("sent");
        timeout(CALL_TIMEOUT, stream.read_u8()).await.expect_err("no echo");
    };
    join_all(open.into_iter().map(give_up)).await;
    sleep(PARTITION_DURATION).await;
    freeze.send_replace(false);
    sleep(CALL_TIMEOUT).await;
    let mut next = sites.connect().await;
    next.write_u8(7).await.expect("sent");
    timeout(CALL_TIMEOUT, next.read_u8()).await.expect_err("it is no probe, which the other instance would echo");
    assert_eq!(sites.ejections(), 0);
}

#[tokio::test(start_paused = true)]
async fn unused_connections_cause_no_ejection() {
    pace_clock();
    let sites = Sites::new(echo().await, echo().await).await;
    for _ in 0..8 {
        let _unused = sites.connect().await;
        sleep(CALL_TIMEOUT / 2).await;
    }
    sites.assert_echo().await;
    assert_eq!(sites.ejections(), 0);
}

/// Starts an application that hangs on `/poll`, and responds to all other requests with its name.
async fn long_poll_app(name: &'static str) -> SocketAddr {
    let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
    let address = listener.local_addr().expect("bound");
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            tokio::spawn(async move {
                if !read_head(&mut stream).await.contains("/poll") {
                    let answer = format!("HTTP/1.1 200 OK\r\nconnection: close\r\ncontent-length: 4\r\n\r\n{name}");
                    stream.write_all(answer.as_bytes()).await?;
                }
                stream.read_u8().await
            });
        }
    });
    address
}

#[tokio::test(start_paused = true)]
async fn long_polls_cause_no_ejection() {
    pace_clock();
    let sites = Sites::new(long_poll_app("east").await, long_poll_app("west").await).await;
    let began = Instant::now();
    while began.elapsed() < 5 * CALL_TIMEOUT {
        let polls = join_all((0..3).map(|_| timeout(CALL_TIMEOUT, get(sites.caller.address, "/poll")))).await;
        assert!(polls.iter().all(Result::is_err));
    }
    assert!(get(sites.caller.address, "/").await.ends_with("east"));
    assert_eq!(sites.ejections(), 0);
}

/// The way in which a gRPC server answers every call.
#[derive(Clone, Copy, Debug)]
enum Answer {
    /// Only headers, with this status.
    Headers(&'static str),
    /// A message, and trailers with this status.
    Trailers(&'static str),
    /// A message, an empty DATA frame, and trailers.
    Flushed,
    /// A message, and no end.
    Stream,
}

impl Answer {
    async fn send(self, mut respond: SendResponse<Bytes>) -> Result<(), h2::Error> {
        let head = Response::builder().header("content-type", "application/grpc");
        let status = match self {
            Self::Headers(status) => {
                return respond
                    .send_response(head.header("grpc-status", status).body(()).expect("valid"), true)
                    .map(drop);
            }
            Self::Trailers(status) => status,
            Self::Flushed | Self::Stream => "0",
        };
        let mut body = respond.send_response(head.body(()).expect("valid"), false)?;
        body.send_data(MESSAGE, false)?;
        match self {
            Self::Flushed => body.send_data(Bytes::new(), false)?,
            Self::Stream => std::future::pending().await,
            Self::Headers(_) | Self::Trailers(_) => {}
        }
        body.send_trailers(HeaderMap::from_iter([(
            "grpc-status".parse().expect("valid"),
            status.parse().expect("valid"),
        )]))
    }

    /// Starts the server. Its sockets close at once when the token is cancelled.
    async fn serve(self) -> (SocketAddr, CancellationToken) {
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let killed = CancellationToken::new();
        let address = listener.local_addr().expect("bound");
        tokio::spawn(killed.clone().run_until_cancelled_owned(async move {
            let mut connections = JoinSet::new();
            while let Ok((stream, _)) = listener.accept().await {
                stream.set_nodelay(true).expect("set");
                connections.spawn(async move {
                    let mut connection = h2::server::handshake(stream).await?;
                    while let Some((request, respond)) = connection.accept().await.transpose()? {
                        tokio::spawn(async move {
                            let mut body = request.into_body();
                            while body.data().await.transpose()?.is_some() {}
                            self.send(respond).await
                        });
                    }
                    Ok::<_, h2::Error>(())
                });
            }
        }));
        (address, killed)
    }
}

async fn channel(proxy: SocketAddr) -> SendRequest<Bytes> {
    let stream = TcpStream::connect(proxy).await.expect("connected");
    stream.set_nodelay(true).expect("set");
    let (send, connection) = h2::client::handshake(stream).await.expect("HTTP/2");
    tokio::spawn(connection);
    send
}

/// Returns the status of a call. `on_message` runs for each message of the response.
async fn call(channel: &SendRequest<Bytes>, on_message: impl Fn()) -> String {
    let request = Request::post(format!("http://{HOST}:{HTTP}/shop.Reviews/Get")).header("te", "trailers");
    let request = request.header("content-type", "application/grpc").body(()).expect("valid");
    let (response, mut body) = channel.clone().ready().await.expect("open").send_request(request, false).expect("sent");
    body.send_data(MESSAGE, true).expect("sent");
    let (head, mut body) = response.await.expect("a response").into_parts();
    while body.data().await.transpose().expect("no reset").is_some() {
        on_message();
    }
    let last = body.trailers().await.expect("no reset").unwrap_or(head.headers);
    last["grpc-status"].to_str().expect("text").to_owned()
}

#[tokio::test(start_paused = true)]
async fn grpc_calls_fail_over_on_server_errors_but_not_on_not_found() {
    pace_clock();
    let (sound, _running) = Answer::Trailers("0").serve().await;
    for (answer, moves) in [
        (Answer::Headers("14"), true),
        (Answer::Trailers("14"), true),
        (Answer::Trailers("13"), true),
        (Answer::Headers("5"), false),
    ] {
        let sites = Sites::new(answer.serve().await.0, sound).await;
        let channel = channel(sites.caller.address).await;
        let mut succeeded = 0;
        for _ in 0..100 {
            succeeded += u32::from(call(&channel, || ()).await == "0");
            sleep(Duration::from_millis(1)).await;
        }
        assert!(if moves { succeeded >= 90 } else { succeeded == 0 }, "{answer:?}: {succeeded}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn grpc_stream_ends_with_unavailable_if_server_or_gateway_dies() {
    let federation = Federation::found(&["us-east", "us-west"]);
    for (has_sidecar, gateway_dies) in [(false, false), (true, false), (true, true)] {
        let (server, kill_server) = Answer::Stream.serve().await;
        let far = federation.workload("us-west", server, server).await;
        let (gateway, kill_gateway) = mortal_gateway(far.address).await;
        let service = match has_sidecar {
            true => reviews(vec![], vec![remote("us-west", OtherRegion, gateway)]),
            false => reviews(vec![endpoint("shop/legacy", server, server, None)], vec![]),
        };
        let channel = channel(federation.outbound("us-east", service).await.address).await;
        let kill = if gateway_dies { kill_gateway } else { kill_server };
        assert_eq!(call(&channel, || kill.cancel()).await, "14", "{has_sidecar}, {gateway_dies}");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn an_empty_frame_before_the_trailers_fails_no_call() {
    let (flushing, _running) = Answer::Flushed.serve().await;
    let sites = Sites::new(flushing, Answer::Headers("5").serve().await.0).await;
    let channel = channel(sites.caller.address).await;
    for _ in 0..50 {
        assert_eq!(join_all((0..20).map(|_| call(&channel, || ()))).await, ["0"; 20]);
    }
}
