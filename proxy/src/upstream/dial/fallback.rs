//! Opens a session through another gateway when the destination's address accepts no connection.
//!
//! A NetworkPolicy or a firewall may let only gateways out of the cluster, which no gateway can observe. And a relay may be
//! gone before the view says so. The session keeps its destination, so balancing and failover see no difference.

use std::collections::BTreeSet;
use std::future::pending;
use std::net::SocketAddr;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use isthmus_identity::tls::race::Progress;
use isthmus_model::health::Reach;
use isthmus_model::view::{Gateway, RemoteCluster, View};
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

/// The time for a connect before the fallbacks begin: longer than nearly every round trip.
const FIRST_AFTER: Duration = Duration::from_millis(500);
/// The time between two fallbacks, as in RFC 8305 §5.
const NEXT_AFTER: Duration = Duration::from_millis(250);

/// Whether the last session needed a fallback. The next one then begins them at once.
#[derive(Default)]
pub(in crate::upstream) struct Fallbacks(AtomicBool);

impl Fallbacks {
    /// Calls `open_at` without an address, and then with the fallbacks of `gateway` for as long as that first attempt has not
    /// connected according to `progress`. Returns the first success with its fallback, or the first attempt's error.
    pub(super) async fn open<T, E, F: Future<Output = Result<T, E>>>(
        &self,
        gateway: Option<&Gateway>,
        progress: &Progress,
        open_at: impl Fn(Option<SocketAddr>) -> F,
    ) -> Result<(T, Option<SocketAddr>), E> {
        let mut first = pin!(open_at(None));
        let Some(gateway) = gateway.filter(|gateway| !gateway.fallbacks.is_empty()) else {
            return Ok((first.await?, None));
        };
        let others = |delay| first_success(delay, &gateway.fallbacks, &open_at);
        let while_unconnected = async {
            tokio::select! {
                biased;
                _ = progress.wait_for_connect() => pending().await,
                opened = others(if self.0.load(Ordering::Relaxed) { Duration::ZERO } else { FIRST_AFTER }) => opened,
            }
        };
        let opened = tokio::select! {
            biased;
            opened = &mut first => opened.map(|opened| (opened, None)),
            Some(opened) = while_unconnected => Ok(opened),
        };
        let opened = match opened {
            // A relay accepts the connection before it knows whether it can pass it on.
            Err(error) if progress.connected_in().is_none() || gateway.is_indirect => {
                others(Duration::ZERO).await.ok_or(error)?
            }
            opened => opened?,
        };
        self.0.store(opened.1.is_some(), Ordering::Relaxed);
        Ok(opened)
    }
}

/// Opens a session at the addresses that `gateway` of `cluster` gets in the `view` while the first attempt has not connected.
/// A gateway that has just started finds the paths to its peers only after its sidecars have attached.
pub(super) async fn follow<T, E, F: Future<Output = Result<T, E>>>(
    (cluster, gateway): (&RemoteCluster, &Gateway),
    mut view: watch::Receiver<Arc<View>>,
    progress: &Progress,
    open_at: &impl Fn(Option<SocketAddr>) -> F,
) -> (T, Option<SocketAddr>) {
    let ways = |cluster: &RemoteCluster| -> Vec<SocketAddr> {
        let up = cluster.gateways.values().filter(|one| one.name == gateway.name && one.reach == Reach::Up);
        up.flat_map(|one| std::iter::once(&one.east_west).chain(&one.fallbacks)).copied().collect()
    };
    sleep(NEXT_AFTER).await;
    let mut tried: BTreeSet<SocketAddr> = ways(cluster).into_iter().chain([gateway.east_west]).collect();
    while progress.connected_in().is_none() {
        let mut new = view.borrow_and_update().clusters.get(&cluster.name).map(|now| ways(now)).unwrap_or_default();
        new.retain(|address| tried.insert(*address));
        if let Some(opened) = first_success(Duration::ZERO, &new, open_at).await {
            return opened;
        }
        if view.changed().await.is_err() {
            break;
        }
    }
    pending().await
}

/// Tries `addresses` after `delay`: the next one when one fails or is slow.
pub(super) async fn first_success<T, E, F: Future<Output = Result<T, E>>>(
    delay: Duration,
    addresses: &[SocketAddr],
    open_at: &impl Fn(Option<SocketAddr>) -> F,
) -> Option<(T, Option<SocketAddr>)> {
    sleep(delay).await;
    let (mut addresses, mut attempts) = (addresses.iter(), FuturesUnordered::new());
    loop {
        if let Some(address) = addresses.next().copied() {
            let opening = open_at(Some(address));
            attempts.push(async move { opening.await.ok().map(|opened| (opened, Some(address))) });
        }
        if let Some(opened) = timeout(NEXT_AFTER, attempts.next()).await.unwrap_or(Some(None))? {
            return Some(opened);
        }
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::Instant;

    use super::*;

    const NEVER: u64 = 1_000_000;

    /// Opens with attempts that take these milliseconds and succeed or not: the first, and two fallbacks with the ports 1
    /// and 2. Returns the port of the winner or of the error, 0 for the first, and the time.
    async fn run(fallbacks: &Fallbacks, script: [(u64, bool); 3]) -> (Result<u16, u16>, u128) {
        let at = |port| SocketAddr::from(([10, 0, 0, 1], port));
        let gateway = Gateway {
            name: "gw-1".parse().expect("valid"),
            east_west: at(0),
            is_indirect: false,
            fallbacks: vec![at(1), at(2)],
            reach: Reach::Up,
            keeps_clients: true,
            knows_sidecars: true,
        };
        let open_at = |fallback: Option<SocketAddr>| async move {
            let port = fallback.map_or(0, |fallback| fallback.port());
            let (millis, succeeds) = script[usize::from(port)];
            sleep(Duration::from_millis(millis)).await;
            if succeeds { Ok(port) } else { Err(port) }
        };
        let began = Instant::now();
        let opened = fallbacks.open(Some(&gateway), &Progress::default(), open_at).await;
        (opened.map(|(port, _)| port), began.elapsed().as_millis())
    }

    #[tokio::test(start_paused = true)]
    async fn only_the_first_session_behind_a_silent_firewall_waits() {
        let (fallbacks, script) = (Fallbacks::default(), [(NEVER, true), (80, true), (80, true)]);
        assert_eq!(run(&fallbacks, script).await, (Ok(1), 580));
        assert_eq!(run(&fallbacks, script).await, (Ok(1), 80));
        assert_eq!(run(&fallbacks, [(40, true), (80, true), (80, true)]).await, (Ok(0), 40), "the firewall is gone");
        assert_eq!(run(&fallbacks, script).await, (Ok(1), 580));
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_begins_the_fallbacks_and_is_the_error_if_they_fail() {
        assert_eq!(run(&Fallbacks::default(), [(1, false), (NEVER, true), (80, true)]).await, (Ok(2), 331));
        assert_eq!(run(&Fallbacks::default(), [(1, false), (1, false), (1, false)]).await, (Err(0), 3));
    }
}
