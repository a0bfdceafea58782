//! Keepalive pings, which distinguish a dead peer from an idle one.

use std::future::pending;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use h2::{Ping, PingPong};
use tokio::time::{sleep, timeout};

use crate::http::server::{PING_EVERY, PONG_WITHIN};

/// Counts the data frames received from a peer, as signs of life besides its answers to pings.
#[derive(Clone, Default)]
pub(super) struct Heard(Arc<AtomicU64>);

impl Heard {
    pub(super) fn note(&self) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }

    fn count(&self) -> u64 {
        self.0.load(Ordering::Relaxed)
    }
}

/// Resolves when the peer is silent: it has not answered a ping within [`PONG_WITHIN`], and nothing else has come. The answer may wait behind a
/// long upload.
pub(super) async fn until_silent(pings: Option<PingPong>, heard: Heard) {
    let Some(mut pings) = pings else { return pending().await };
    loop {
        sleep(PING_EVERY).await;
        let mut answer = pin!(pings.ping(Ping::opaque()));
        loop {
            let before = heard.count();
            match timeout(PONG_WITHIN, &mut answer).await {
                Ok(Ok(_)) => break,
                // The connection has ended, which its task sees.
                Ok(Err(_)) => return pending().await,
                Err(_) if heard.count() != before => {}
                Err(_) => return,
            }
        }
    }
}

/// Pings the peer at the interval `every`, so that it keeps sending. Never resolves.
pub(super) async fn keep_alive(pings: Option<PingPong>, every: Duration) {
    if let Some(mut pings) = pings {
        while pings.ping(Ping::opaque()).await.is_ok() {
            sleep(every).await;
        }
    }
    pending().await
}
