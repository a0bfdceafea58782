//! Background traffic to the bookshop from each cluster, so that the dashboard and `isthmus top` have something to
//! show.

use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::join_all;
use tokio::time::{MissedTickBehavior, interval};

use super::http;
use super::layout::{HTTP_PORT, Layout, service_name};

/// The interval between visits in each cluster: long enough not to load a laptop.
const INTERVAL: Duration = Duration::from_millis(100);

/// Sends requests until the future is dropped. Failures are left for the dashboard to show.
pub(super) async fn visit(layout: &Layout) {
    let host = format!("{}:{HTTP_PORT}", service_name("productpage").host());
    let url = format!("http://{host}/");
    let visits = async |gateway: SocketAddr| {
        let mut due = interval(INTERVAL);
        due.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            due.tick().await;
            let _ = http::get(gateway, &host, &url).await;
        }
    };
    join_all(layout.clusters.iter().map(|cluster| visits(cluster.config.listen.egress))).await;
}
