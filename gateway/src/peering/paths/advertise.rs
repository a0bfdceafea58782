//! Turns the names and addresses that this gateway advertises into its record in the registry.

use std::net::SocketAddr;
use std::time::Duration;

use isthmus_federation::Handle;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::node::NodeId;
use isthmus_runtime::grid::sleep_about;
use isthmus_settings::registry::GatewayAddresses;
use tokio::sync::watch;
use tokio::time::Instant;

use super::PathTable;
use super::connect::resolve;

const POLL_INTERVAL: Duration = Duration::from_millis(500);
/// How often the advertised names are resolved for the registry's record, and the retry delay while none resolves.
const RESOLVE_INTERVAL: Duration = Duration::from_secs(30);
const RESOLVE_RETRY_DELAY: Duration = Duration::from_secs(2);

/// The names and addresses to advertise.
pub(crate) struct AdvertisedHosts {
    /// The hosts, or `None` while they are unknown.
    pub(crate) hosts: watch::Receiver<Option<Vec<HostPort>>>,
    pub(crate) allows_loopback: bool,
}

/// Returns an address of the first host that resolves. Prefers `known` if it is among the results, because DNS returns
/// addresses in any order.
pub(crate) async fn first_address(
    hosts: &[HostPort],
    known: Option<SocketAddr>,
    allows_loopback: bool,
) -> Option<SocketAddr> {
    for host in hosts {
        if let Ok(found) = resolve(host, allows_loopback).await {
            return known.filter(|known| found.contains(known)).or(found.first().copied());
        }
    }
    None
}

/// Publishes the addresses of gateway `own` in `state`, for ever.
pub(crate) async fn publish_addresses(advertised: AdvertisedHosts, (handle, own): (Handle, NodeId), state: PathTable) {
    let mut resolved = None::<(Vec<HostPort>, Instant)>;
    let mut first = None;
    loop {
        let hosts = advertised.hosts.borrow().clone();
        let registry = handle.registry().borrow().clone();
        if let Some(hosts) = hosts {
            let recorded = registry.nodes().get(&own).map(|node| node.east_west);
            let every = if first.is_some() { RESOLVE_INTERVAL } else { RESOLVE_RETRY_DELAY };
            if resolved.as_ref().is_none_or(|(known, at)| *known != hosts || at.elapsed() >= every) {
                first = first_address(&hosts, recorded, advertised.allows_loopback).await;
                resolved = Some((hosts.clone(), Instant::now()));
            }
            let addresses = GatewayAddresses::new(first.or(recorded.filter(|_| !hosts.is_empty())), hosts);
            state.0.addresses.send_replace(Some(addresses));
        }
        sleep_about(POLL_INTERVAL).await;
    }
}
