//! Writes after a pause: they wait for a ping, unless keepalive pings show that their session still works.

use std::time::Duration;

use isthmus_model::name::locality::Proximity::{OtherRegion, SameRegion};
use isthmus_tests::harness::pace_clock;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use crate::federation::{
    Federation, Outbound, Workload, counting_app, distant_gateway, echo, remote, request, reviews, splicing_gateway,
    status,
};

const ROUND_TRIP: Duration = Duration::from_millis(80);
/// A pause that outlasts the pings that follow every request.
const PAUSE: Duration = Duration::from_secs(8);

/// A caller, an application behind a gateway that can freeze, and a fallback in a farther cluster.
struct Clusters {
    east: Outbound,
    freeze: watch::Sender<bool>,
    requests_received: watch::Receiver<usize>,
    fallback_requests: watch::Receiver<usize>,
    _workloads: [Workload; 2],
    _federation: Federation,
}

impl Clusters {
    /// Opens a session through the gateway that can freeze, with a request of `method`.
    async fn after_first(method: &str) -> Self {
        let federation = Federation::found(&["us-east", "us-west", "us-north"]);
        let (app, requests_received) = counting_app("west").await;
        let west = federation.workload("us-west", app, echo().await).await;
        let (gateway, freeze) = distant_gateway(west.address, ROUND_TRIP / 2).await;

        let (fallback_app, fallback_requests) = counting_app("north").await;
        let north = federation.workload("us-north", fallback_app, echo().await).await;
        let fallback_gateway = splicing_gateway(north.address).await;

        let offers = vec![remote("us-west", SameRegion, gateway), remote("us-north", OtherRegion, fallback_gateway)];
        let east = federation.outbound("us-east", reviews(vec![], offers)).await;
        let clusters = Self {
            east,
            freeze,
            requests_received,
            fallback_requests,
            _workloads: [west, north],
            _federation: federation,
        };
        clusters.round_trips(method).await;
        clusters
    }

    /// Returns how many round trips a request takes.
    async fn round_trips(&self, method: &str) -> u128 {
        let began = Instant::now();
        let response = request(self.east.address, method, "/", "", "").await;
        assert_eq!(status(&response), "200", "{response}");
        began.elapsed().as_millis() / ROUND_TRIP.as_millis()
    }
}

#[tokio::test(start_paused = true)]
async fn write_after_a_short_pause_takes_one_round_trip() {
    pace_clock();
    let clusters = Clusters::after_first("POST").await;

    sleep(PAUSE).await;
    assert_eq!(clusters.round_trips("POST").await, 1);
}

#[tokio::test(start_paused = true)]
async fn write_waits_for_a_ping_if_the_session_carried_only_reads() {
    pace_clock();
    let clusters = Clusters::after_first("GET").await;

    sleep(PAUSE).await;
    assert_eq!(clusters.round_trips("POST").await, 2);
}

#[tokio::test(start_paused = true)]
async fn write_is_not_lost_in_a_session_that_died_during_a_pause() {
    pace_clock();
    let clusters = Clusters::after_first("POST").await;

    // The gateway freezes when only keepalive pings are left to notice it.
    sleep(PAUSE - Duration::from_millis(1_500)).await;
    clusters.freeze.send_replace(true);
    sleep(Duration::from_millis(1_500)).await;

    // A write that had been sent could not move to the fallback.
    clusters.round_trips("POST").await;
    assert_eq!(*clusters.fallback_requests.borrow(), 1);

    clusters.freeze.send_replace(false);
    sleep(2 * ROUND_TRIP).await;
    assert_eq!(*clusters.requests_received.borrow(), 1, "the frozen session held no copy");
}
