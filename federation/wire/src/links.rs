//! The parts of a health report that concern paths: a gateway's links, and the source addresses of its sidecars.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use isthmus_model::health::{PeerReachability, ReachabilityReport};
use isthmus_model::registry::NODES_MAX;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::map::key;

use crate::error::WireError;
use crate::health::summary;
use crate::{field, peer};

/// The maximum number of sidecar source addresses per gateway: twice the connection limit of its control port.
pub const SIDECAR_SOURCES_MAX: usize = 32_768;

/// The gateway that receives a health stream.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct WatchingGateway {
    /// The watcher's node id.
    pub node: NodeId,
    /// Whether the watcher is in the sender's cluster.
    pub is_sibling: bool,
    /// Whether the sender is the watcher's hub.
    pub is_client: bool,
}

impl WatchingGateway {
    fn undialed_ids(self, links: &ReachabilityReport) -> Vec<NodeId> {
        links.undialable.get(&self.node).copied().into_iter().collect()
    }

    fn visible_entry(self, links: &ReachabilityReport, id: NodeId) -> Option<PeerReachability> {
        let heard = links.connected.get(&id)?.clone();
        Some(if self.is_client && id != self.node {
            heard
        } else {
            PeerReachability { is_hub_client: false, summary: None, ..heard }
        })
    }
}

fn saturating_micros(round_trip: Duration) -> u32 {
    u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX)
}

/// Returns the incremental update from the links that the watcher received `before` to `links`, or `None` if nothing
/// changed for the watcher.
#[must_use]
pub fn encode_changes(
    before: Option<(&ReachabilityReport, WatchingGateway)>,
    links: &ReachabilityReport,
    watcher: WatchingGateway,
) -> Option<peer::Links> {
    let head = |links: &ReachabilityReport| {
        let absent = if watcher.is_sibling { links.absent.iter().copied().collect() } else { Vec::new() };
        peer::Links { relays: links.is_relay, undialed: watcher.undialed_ids(links), absent, ..peer::Links::default() }
    };
    let touched: BTreeSet<NodeId> = match before {
        Some((old, was)) if was == watcher => old.connected.diff(&links.connected).map(key).copied().collect(),
        _ => before.iter().flat_map(|(old, _)| old.connected.keys()).chain(links.connected.keys()).copied().collect(),
    };
    let mut message = head(links);
    for node in touched {
        match (before.and_then(|(old, was)| was.visible_entry(old, node)), watcher.visible_entry(links, node)) {
            (old, new) if old == new => {}
            (_, None) => message.lost.push(node),
            (old, Some(PeerReachability { relay_round_trip, is_dialed, is_hub_client, summary })) => {
                let summary = summary::diff_field(old.and_then(|old| old.summary).as_ref(), summary.as_ref());
                message.heard.push(peer::Heard {
                    node,
                    attached_us: relay_round_trip.map(saturating_micros),
                    is_dialed,
                    is_client: is_hub_client,
                    summary,
                });
            }
        }
    }
    before.is_none_or(|(old, _)| head(old) != message).then_some(message)
}

/// Whether the links differ at most in their round trips.
#[must_use]
pub fn eq_ignoring_round_trips(old: &ReachabilityReport, new: &ReachabilityReport) -> bool {
    let timeless = |links: &ReachabilityReport, id: &NodeId| {
        links.connected.get(id).map(|heard| PeerReachability {
            relay_round_trip: heard.relay_round_trip.map(|_| Duration::ZERO),
            ..heard.clone()
        })
    };
    (old.is_relay, &old.undialable, &old.absent) == (new.is_relay, &new.undialable, &new.absent)
        && old.connected.diff(&new.connected).map(key).all(|id| timeless(old, id) == timeless(new, id))
}

/// Applies an incremental update to the `known` links, and returns the result.
///
/// # Errors
/// If a list has more entries than a federation has gateways.
pub fn apply_delta(known: &ReachabilityReport, message: &peer::Links) -> Result<ReachabilityReport, WireError> {
    let mut connected = known.connected.clone();
    message.lost.iter().for_each(|node| drop(connected.remove(node)));
    for &peer::Heard { node, attached_us, is_dialed, is_client: is_hub_client, ref summary } in &message.heard {
        let summary =
            summary::apply_field(connected.get(&node).and_then(|known| known.summary.as_ref()), summary.as_deref());
        let relay_round_trip = attached_us.map(|micros| Duration::from_micros(micros.into()));
        connected.insert(node, PeerReachability { relay_round_trip, is_dialed, is_hub_client, summary });
    }
    field::count("health.links", connected.len().max(message.undialed.len()).max(message.absent.len()), NODES_MAX)?;
    let [undialable, absent] = [&message.undialed, &message.absent].map(|ids| ids.iter().copied().collect());
    Ok(ReachabilityReport { is_relay: message.relays, connected, undialable, absent })
}

/// Converts source addresses to the wire form.
#[must_use]
pub fn encode_sources(sources: &BTreeSet<IpAddr>) -> peer::SidecarSources {
    let octets = |source: &IpAddr| match source {
        IpAddr::V4(four) => four.to_ipv6_mapped().octets(),
        IpAddr::V6(six) => six.octets(),
    };
    peer::SidecarSources { addresses: sources.iter().flat_map(octets).collect() }
}

/// Converts source addresses from the wire form.
///
/// # Errors
/// If there are too many, or one is cut off.
pub fn decode_sources(sources: &peer::SidecarSources) -> Result<BTreeSet<IpAddr>, WireError> {
    const FIELD: &str = "health.sidecar_sources";
    let (addresses, []) = sources.addresses.as_chunks::<16>() else {
        return Err(WireError::Malformed { field: FIELD });
    };
    field::count(FIELD, addresses.len(), SIDECAR_SOURCES_MAX)?;
    Ok(addresses.iter().map(|octets| Ipv6Addr::from(*octets).to_canonical()).collect())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn link_updates_are_incremental_and_carry_summaries_only_to_hub_clients() {
        let entry = PeerReachability {
            relay_round_trip: Some(Duration::from_millis(80)),
            is_hub_client: true,
            summary: Some([1].into()),
            ..PeerReachability::default()
        };
        let old = ReachabilityReport {
            is_relay: true,
            connected: (1..100_u64).map(|id| (id, entry.clone())).collect(),
            ..ReachabilityReport::default()
        };
        let [caller, client] = [false, true].map(|is_client| WatchingGateway { node: 0, is_sibling: false, is_client });
        let first =
            apply_delta(&ReachabilityReport::default(), &encode_changes(None, &old, caller).expect("the first"))
                .expect("valid");
        assert!(first.connected.values().all(|heard| heard.summary.is_none() && heard.relay_round_trip.is_some()));
        assert_eq!(
            apply_delta(&first, &encode_changes(Some((&old, caller)), &old, client).expect("the summaries")),
            Ok(old.clone())
        );

        for attached in [Some(Duration::from_millis(200)), None] {
            let measured = ReachabilityReport {
                connected: old.connected.update(4, PeerReachability { relay_round_trip: attached, ..entry.clone() }),
                ..old.clone()
            };
            assert_eq!(eq_ignoring_round_trips(&old, &measured), attached.is_some());
        }

        let new = ReachabilityReport {
            connected: old.connected.without(&3).update(4, PeerReachability { is_dialed: true, ..entry }),
            ..old.clone()
        };
        let message = encode_changes(Some((&old, client)), &new, client).expect("news");
        assert!(matches!(&message.heard[..], [peer::Heard { summary: None, .. }]), "{message:?}");
        assert_eq!(apply_delta(&old, &message), Ok(new));
        assert_eq!(
            encode_changes(
                Some((&old, client)),
                &ReachabilityReport { absent: [200].into(), undialable: [7].into(), ..old.clone() },
                client
            ),
            None
        );
    }

    #[test]
    fn sidecar_sources_round_trip_and_oversized_lists_are_refused() {
        assert!(
            apply_delta(
                &ReachabilityReport::default(),
                &peer::Links { absent: vec![1; NODES_MAX + 1], ..peer::Links::default() }
            )
            .is_err()
        );
        let sources = ["10.0.0.5", "2001:db8::1"].map(|source| source.parse().expect("valid")).into();
        assert_eq!(decode_sources(&encode_sources(&sources)), Ok(sources));
        for len in [15, 16 * (SIDECAR_SOURCES_MAX + 1)] {
            assert!(decode_sources(&peer::SidecarSources { addresses: vec![0; len] }).is_err());
        }
    }
}
