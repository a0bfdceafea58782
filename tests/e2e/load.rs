//! Steady background traffic during a test, with the outcome of every request.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::{Duration, Instant};

use isthmus_tests::harness::wait_until;
use parking_lot::Mutex;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};
use tokio_util::sync::CancellationToken;

use crate::federation::text;
use crate::workload::call;

/// Concurrent clients. Each sends its next request when the last is answered, but not before its turn.
const CLIENTS: u32 = 16;

/// The outcome of a request: the cluster that answered it, or the error.
struct Sample {
    began: Instant,
    outcome: Result<String, String>,
}

/// GETs of one service through one proxy, at a steady rate until it is dropped.
pub(crate) struct Load {
    samples: Arc<Mutex<Vec<Sample>>>,
    began: Instant,
    clients: JoinSet<()>,
    stop: CancellationToken,
}

/// A summary of the traffic so far.
#[derive(Debug)]
pub(crate) struct Report {
    /// The errors of the requests that were not answered with 200.
    pub(crate) failed: Vec<String>,
}

impl Load {
    /// Starts sending `rate` requests a second.
    pub(crate) fn start(proxy: SocketAddr, service: &'static str, rate: u32) -> Self {
        let samples: Arc<Mutex<Vec<Sample>>> = Arc::default();
        let stop = CancellationToken::new();
        let mut clients = JoinSet::new();
        for number in 0..CLIENTS {
            let samples = samples.clone();
            let stop = stop.clone();
            clients.spawn(async move {
                let period = Duration::from_secs(1) * CLIENTS / rate;
                let mut turn = interval(period);
                turn.set_missed_tick_behavior(MissedTickBehavior::Skip);
                turn.reset_after(period * number / CLIENTS);
                while stop.run_until_cancelled(turn.tick()).await.is_some() {
                    let began = Instant::now();
                    let outcome = call(proxy, service).await.map(|story| text(&story["cluster"]));
                    let sample = Sample { began, outcome };
                    samples.lock().push(sample);
                }
            });
        }
        Self { samples, began: Instant::now(), clients, stop }
    }

    /// Waits until a request that began from now on is answered by `cluster`.
    pub(crate) async fn reaches(&self, cluster: &str) {
        let from = Instant::now();
        let what = format!("traffic to reach {cluster}");
        wait_until(&what, async || self.any_since(from, |sample| sample.outcome.as_deref() == Ok(cluster))).await;
    }

    /// Waits until that many requests that began from now on have ended, so that a change had its effect on
    /// them.
    pub(crate) async fn wait_for_requests(&self, requests: usize) {
        let from = Instant::now();
        wait_until("traffic to go on", async || {
            let samples = self.samples.lock();
            samples.iter().filter(|sample| sample.began >= from).count() >= requests
        })
        .await;
    }

    /// Waits until that many consecutive requests were answered by clusters other than `cluster`.
    pub(crate) async fn leaves(&self, cluster: &str, requests: usize) {
        let what = format!("traffic to leave {cluster}");
        wait_until(&what, async || {
            let samples = self.samples.lock();
            let last = samples.iter().rev().take(requests);
            last.filter(|sample| matches!(&sample.outcome, Ok(by) if by != cluster)).count() == requests
        })
        .await;
    }

    fn any_since(&self, from: Instant, wanted: impl Fn(&Sample) -> bool) -> bool {
        let samples = self.samples.lock();
        samples.iter().any(|sample| sample.began >= from && wanted(sample))
    }

    /// Stops once every request in flight has ended, and returns the report.
    pub(crate) async fn stop(self) -> Report {
        self.stop.cancel();
        self.clients.join_all().await;
        let samples = self.samples.lock();
        let failed = samples.iter().filter_map(|sample| {
            let error = sample.outcome.as_ref().err()?;
            Some(format!("after {:?}: {error}", sample.began.duration_since(self.began)))
        });
        Report { failed: failed.collect() }
    }
}
