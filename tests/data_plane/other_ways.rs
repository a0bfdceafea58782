//! Hedging: a stalled attempt makes a request try another destination as well, but does not fail the request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::join_all;
use isthmus_model::name::locality::Proximity::{OtherRegion, SameRegion};
use isthmus_model::rules::traffic::{CircuitBreaker, RetryBudget, TrafficPolicy};
use isthmus_model::view::Service;
use isthmus_proxy::net::handshake::HANDSHAKE_WITHIN;
use isthmus_tests::harness::{HANG_GUARD, pace_clock};
use tokio::io::AsyncWriteExt;
use tokio::net::{TcpListener, TcpSocket, TcpStream};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

use crate::federation::{
    ANY_PORT, Federation, Outbound, SERVICE, Workload, app, counting_app, distant_gateway, echo, endpoint, frozen,
    gateway, get, read_head, remote, request, reviews, splicing_gateway, status,
};
use crate::framing::{FINE, ways};

/// A near region behind a gateway that can freeze, and a far one whose application reads requests and never answers.
struct Regions {
    east: Outbound,
    freeze: watch::Sender<bool>,
    /// The number of requests that each application has received.
    near: watch::Receiver<usize>,
    far: watch::Receiver<usize>,
    _workloads: [Workload; 2],
    _federation: Federation,
}

impl Regions {
    async fn with(traffic: TrafficPolicy) -> Self {
        let federation = Federation::found(&["us-east", "us-west", "us-north"]);
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let (got, far) = watch::channel(0);
        let (answering, near) = counting_app("west").await;
        let west = federation.workload("us-west", answering, echo().await).await;
        let north = federation.workload("us-north", listener.local_addr().expect("bound"), echo().await).await;
        tokio::spawn(async move {
            let mut open = Vec::new();
            while let Ok((mut stream, _)) = listener.accept().await {
                read_head(&mut stream).await;
                got.send_modify(|count| *count += 1);
                open.push(stream);
            }
        });
        let (freezing, freeze) = gateway(west.address).await;
        let offers = vec![
            remote("us-west", SameRegion, freezing),
            remote("us-north", OtherRegion, splicing_gateway(north.address).await),
        ];
        let service = reviews(vec![], offers);
        let traffic = Arc::new(traffic);
        let east = federation.outbound("us-east", Service { traffic, ..service }).await;
        Self { east, freeze, near, far, _workloads: [west, north], _federation: federation }
    }

    /// Freezes the near gateway while its application has a request.
    async fn freeze_during_request(&mut self, method: &'static str) -> tokio::task::JoinHandle<String> {
        let address = self.east.address;
        let response = tokio::spawn(async move { request(address, method, "/slow", "", "").await });
        timeout(HANG_GUARD, self.near.wait_for(|count| *count == 1)).await.expect("in time").expect("running");
        self.freeze.send_replace(true);
        response
    }

    async fn wait_for_far_request(&mut self) {
        timeout(HANG_GUARD, self.far.wait_for(|count| *count == 1)).await.expect("in time").expect("running");
    }
}

#[tokio::test(start_paused = true)]
async fn original_attempt_continues_after_a_hedge_and_can_win() {
    pace_clock();
    let mut regions = Regions::with(TrafficPolicy::default()).await;
    let response = regions.freeze_during_request("GET").await;
    regions.wait_for_far_request().await;
    regions.freeze.send_replace(false);
    let response = timeout(HANG_GUARD, response).await.expect("in time").expect("joined");
    assert!(response.contains("\r\n\r\nwest|"), "{response}");
    assert_eq!(*regions.near.borrow(), 1);
}

#[tokio::test(start_paused = true)]
async fn writes_and_reads_over_the_retry_limits_are_not_hedged() {
    pace_clock();
    let usual = TrafficPolicy::default;
    let retries = RetryBudget { saved_max: 0, per_second: 0, per_request_permille: 0, ..RetryBudget::default() };
    let limits = CircuitBreaker { retries: 0, ..CircuitBreaker::default() };
    let reads =
        [TrafficPolicy { retries, ..usual() }, TrafficPolicy { limits, ..usual() }].map(|policy| ("GET", policy));
    for (method, policy) in ["POST", "PUT", "DELETE"].map(|method| (method, usual())).into_iter().chain(reads) {
        let mut regions = Regions::with(policy).await;
        let response = regions.freeze_during_request(method).await;
        sleep(Duration::from_secs(2)).await;
        regions.freeze.send_replace(false);
        assert_eq!(status(&timeout(HANG_GUARD, response).await.expect("in time").expect("joined")), "200");
        assert_eq!((*regions.near.borrow(), *regions.far.borrow()), (1, 0), "{method}");
    }
}

#[tokio::test(start_paused = true)]
async fn put_is_retried_only_if_the_application_closed_the_connection() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    // Behind a sidecar, a reset can only come from the application, so the PUT is retried there too.
    for (is_reset, expected) in [(false, ["200", "200"]), (true, ["200", "502"])] {
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let ways = ways(&federation, listener.local_addr().expect("bound")).await;
        tokio::spawn(async move {
            for answers in [false, true, false, true] {
                let (mut stream, _) = listener.accept().await.expect("accepted");
                read_head(&mut stream).await;
                if answers {
                    stream.write_all(FINE.as_bytes()).await.expect("written");
                } else if is_reset {
                    stream.set_zero_linger().expect("set");
                }
            }
        });
        for (east, expected) in ways.iter().zip(expected) {
            assert_eq!(status(&request(east.address, "PUT", "/", "", "").await), expected, "reset: {is_reset}");
        }
    }
}

/// Calls through the gateway that `gateway` starts for a workload.
async fn call_through(gateway: impl AsyncFnOnce(SocketAddr) -> SocketAddr) -> String {
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let offer = remote("us-west", OtherRegion, gateway(west.address).await);
    get(federation.outbound("us-east", reviews(vec![], vec![offer])).await.address, "/").await
}

#[tokio::test(start_paused = true)]
async fn request_succeeds_despite_a_slow_handshake() {
    pace_clock();
    let response = call_through(async |workload| distant_gateway(workload, Duration::from_secs(1)).await.0).await;
    assert_eq!(status(&response), "200", "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn dial_opens_a_second_connection_if_the_first_hangs() {
    let response = call_through(async |workload| {
        let listener = TcpListener::bind(ANY_PORT).await.expect("bound");
        let address = listener.local_addr().expect("bound");
        tokio::spawn(async move {
            let _stuck = listener.accept().await?;
            let (mut client, _) = listener.accept().await?;
            tokio::io::copy_bidirectional(&mut client, &mut TcpStream::connect(workload).await?).await
        });
        address
    })
    .await;
    assert_eq!(status(&response), "200", "{response}");
}

#[tokio::test(flavor = "multi_thread")]
async fn handshake_timeout_returns_503_with_an_mtu_hint() {
    let (address, _listener) = frozen().await;
    let response = call_through(async |_| address).await;
    assert!(status(&response) == "503" && response.contains("check the MTU"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn request_fails_over_if_all_local_sidecars_are_frozen() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    let offer = remote("us-west", OtherRegion, splicing_gateway(west.address).await);
    let sidecars = join_all((0..8).map(|_| frozen())).await;
    let local = sidecars.iter().map(|(at, _)| endpoint(SERVICE, *at, *at, Some(at.port()))).collect();
    let east = federation.outbound("us-east", reviews(local, vec![offer])).await;
    let response = request(east.address, "POST", "/", "", "body").await;
    assert!(response.contains("\r\n\r\nwest|"), "{response}");
}

#[tokio::test(start_paused = true)]
async fn request_is_not_sent_on_a_handshake_that_the_server_timed_out() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    // The frozen gateway forwards each ClientHello, and holds back the replies.
    let (late, freeze) = gateway(west.address).await;
    freeze.send_replace(true);
    let east = federation.outbound("us-east", reviews(vec![], vec![remote("us-west", OtherRegion, late)])).await;
    let thaw = async {
        sleep(HANDSHAKE_WITHIN + Duration::from_millis(200)).await;
        freeze.send_replace(false);
    };
    let (response, ()) = tokio::join!(request(east.address, "POST", "/", "", "once"), thaw);
    assert_eq!(status(&response), "200", "{response}");
}

#[tokio::test(start_paused = true)]
async fn pending_dial_uses_a_new_gateway_address_from_the_view() {
    pace_clock();
    let federation = Federation::found(&["us-east", "us-west"]);
    let west = federation.workload("us-west", app("west").await, echo().await).await;
    // A listener whose queue is full drops further connections, as a firewall does.
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.bind(ANY_PORT).expect("bound");
    let full = socket.listen(0).expect("listening");
    let hidden = full.local_addr().expect("bound");
    let _queued = TcpStream::connect(hidden).await.expect("connected");
    let through = |gateway| reviews(vec![], vec![remote("us-west", OtherRegion, gateway)]);
    let east = federation.outbound("us-east", through(hidden)).await;
    let found = Arc::new(federation.view("us-east", through(splicing_gateway(west.address).await)));
    let announce = async {
        sleep(Duration::from_millis(500)).await;
        east.view.send_replace(found);
    };
    let (response, ()) = tokio::join!(request(east.address, "POST", "/", "", "once"), announce);
    assert_eq!(status(&response), "200", "{response}");
}

#[tokio::test(start_paused = true)]
async fn write_cancelled_in_transit_never_reaches_the_application() {
    pace_clock();
    let regions = Regions::with(TrafficPolicy::default()).await;
    let post = || request(regions.east.address, "POST", "/", "", "");
    assert_eq!(status(&post().await), "200");
    regions.freeze.send_replace(true);
    timeout(Duration::from_millis(100), post()).await.expect_err("it is held back");
    sleep(Duration::from_millis(50)).await;
    regions.freeze.send_replace(false);
    sleep(Duration::from_secs(1)).await;
    assert_eq!((*regions.near.borrow(), *regions.far.borrow()), (1, 0));
}
