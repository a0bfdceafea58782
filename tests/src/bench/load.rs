//! Steady open-loop traffic. Each request is sent at its scheduled time, regardless of earlier requests, and its
//! latency counts from that time. A closed loop would stop sending during a stall, and so under-report the very thing
//! that is measured (coordinated omission).

use std::collections::BTreeMap;
use std::io;
use std::net::SocketAddr;
use std::time::{Duration, Instant};

use tokio::sync::oneshot;
use tokio::task::JoinSet;
use tokio::time::{MissedTickBehavior, interval};

use super::samples::Samples;
use crate::harness::http;

/// The timing and outcome of a request.
#[derive(Debug)]
pub struct Request {
    /// The time at which the request was scheduled.
    pub due: Instant,
    /// The time from `due` until the complete response or an error.
    pub took: Duration,
    /// The cluster that answered with status 200, or the error.
    pub outcome: Result<String, String>,
}

impl Request {
    /// Returns the time of the response or error.
    #[must_use]
    pub fn ended(&self) -> Instant {
        self.due + self.took
    }
}

/// Returns the cluster that answered most of the `requests`. The balancer may send nearly all calls to one of two equal
/// clusters, so the loss of the other would measure nothing.
///
/// # Errors
/// When no request was answered.
pub fn busiest_cluster(requests: &[Request]) -> io::Result<String> {
    let mut answers = BTreeMap::<&str, usize>::new();
    for cluster in requests.iter().filter_map(|request| request.outcome.as_deref().ok()) {
        *answers.entry(cluster).or_default() += 1;
    }

    let busiest = answers.into_iter().max_by_key(|(_, count)| *count).map(|(cluster, _)| cluster.to_owned());
    busiest.ok_or_else(|| io::Error::other(format!("no request was answered: {:?}", requests.last())))
}

/// GETs of one URL through one forward proxy, until [`finish`](Self::finish).
#[derive(Debug)]
pub struct Load {
    stop: oneshot::Sender<()>,
    running: tokio::task::JoinHandle<Vec<Request>>,
}

impl Load {
    /// Starts sending `rate` requests per second.
    #[must_use]
    pub fn start(proxy: SocketAddr, url: &str, rate: u32) -> Self {
        let (stop, stopped) = oneshot::channel();
        let running = tokio::spawn(send(proxy, url.to_owned(), Duration::from_secs(1) / rate, stopped));
        Self { stop, running }
    }

    /// Stops sending, waits for outstanding responses, and returns all requests in the order of sending.
    ///
    /// # Panics
    /// When the sending task panicked.
    pub async fn finish(self) -> Vec<Request> {
        // Dropping the sender is enough to stop the task.
        drop(self.stop);
        self.running.await.expect("the traffic does not panic")
    }
}

async fn send(proxy: SocketAddr, url: String, period: Duration, mut stopped: oneshot::Receiver<()>) -> Vec<Request> {
    let mut under_way = JoinSet::new();
    let mut turn = interval(period);
    // Missed requests are sent at once, and their latency counts from their scheduled time.
    turn.set_missed_tick_behavior(MissedTickBehavior::Burst);
    loop {
        let due = tokio::select! {
            biased;
            _ = &mut stopped => break,
            due = turn.tick() => due.into_std(),
        };
        let url = url.clone();
        under_way.spawn(async move {
            let outcome = get(proxy, &url).await;
            Request { due, took: due.elapsed(), outcome }
        });
    }
    let mut requests = under_way.join_all().await;
    requests.sort_by_key(|request| request.due);
    requests
}

async fn get(proxy: SocketAddr, url: &str) -> Result<String, String> {
    let response = http::get_via_proxy(proxy, url).await.map_err(|error| error.to_string())?;
    if response.status != 200 {
        return Err(format!("{}: {}", response.status, response.body.trim()));
    }
    let story = response.json().map_err(|error| error.to_string())?;
    story["cluster"].as_str().map(str::to_owned).ok_or_else(|| format!("no cluster answered: {story}"))
}

/// Collects the latencies of requests.
impl<'a> FromIterator<&'a Request> for Samples {
    fn from_iter<T: IntoIterator<Item = &'a Request>>(requests: T) -> Self {
        requests.into_iter().map(|request| request.took).collect()
    }
}
