//! The parts of a health report that concern paths: a gateway's links, and the source addresses of its sidecars.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use isthmus_model::health::{Heard, Links};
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
pub struct Watcher {
    /// The watcher's node id.
    pub node: NodeId,
    /// Whether the watcher is in the sender's cluster.
    pub is_sibling: bool,
    /// Whether the sender is the watcher's hub.
    pub is_client: bool,
}

impl Watcher {
    fn undialed(self, links: &Links) -> Vec<NodeId> {
        links.undialed.get(&self.node).copied().into_iter().collect()
    }

    fn entry(self, links: &Links, id: NodeId) -> Option<Heard> {
        let heard = links.heard.get(&id)?.clone();
        Some(if self.is_client && id != self.node { heard } else { Heard { is_client: false, summary: None, ..heard } })
    }
}

fn micros(round_trip: Duration) -> u32 {
    u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX)
}

/// Returns the incremental update from the links that the watcher received `before` to `links`, or `None` if nothing
/// changed for the watcher.
#[must_use]
pub fn changes(before: Option<(&Links, Watcher)>, links: &Links, watcher: Watcher) -> Option<peer::Links> {
    let head = |links: &Links| {
        let absent = if watcher.is_sibling { links.absent.iter().copied().collect() } else { Vec::new() };
        peer::Links { relays: links.relays, undialed: watcher.undialed(links), absent, ..peer::Links::default() }
    };
    let touched: BTreeSet<NodeId> = match before {
        Some((old, was)) if was == watcher => old.heard.diff(&links.heard).map(key).copied().collect(),
        _ => before.iter().flat_map(|(old, _)| old.heard.keys()).chain(links.heard.keys()).copied().collect(),
    };
    let mut message = head(links);
    for node in touched {
        match (before.and_then(|(old, was)| was.entry(old, node)), watcher.entry(links, node)) {
            (old, new) if old == new => {}
            (_, None) => message.lost.push(node),
            (old, Some(Heard { attached, is_dialed, is_client, is_outdated, summary })) => {
                let summary = summary::change(old.and_then(|old| old.summary).as_ref(), summary.as_ref());
                message.heard.push(peer::Heard {
                    node,
                    attached_us: attached.map(micros),
                    is_dialed,
                    is_client,
                    is_outdated,
                    summary,
                });
            }
        }
    }
    before.is_none_or(|(old, _)| head(old) != message).then_some(message)
}

/// Whether the links differ at most in their round trips.
#[must_use]
pub fn are_alike(old: &Links, new: &Links) -> bool {
    let timeless = |links: &Links, id: &NodeId| {
        links.heard.get(id).map(|heard| Heard { attached: heard.attached.map(|_| Duration::ZERO), ..heard.clone() })
    };
    (old.relays, &old.undialed, &old.absent) == (new.relays, &new.undialed, &new.absent)
        && old.heard.diff(&new.heard).map(key).all(|id| timeless(old, id) == timeless(new, id))
}

/// Applies an incremental update to the `known` links, and returns the result.
///
/// # Errors
/// If a list has more entries than a federation has gateways.
pub fn apply(known: &Links, message: &peer::Links) -> Result<Links, WireError> {
    let mut heard = known.heard.clone();
    message.lost.iter().for_each(|node| drop(heard.remove(node)));
    for &peer::Heard { node, attached_us, is_dialed, is_client, is_outdated, ref summary } in &message.heard {
        let summary = summary::after(heard.get(&node).and_then(|known| known.summary.as_ref()), summary.as_deref());
        let attached = attached_us.map(|micros| Duration::from_micros(micros.into()));
        heard.insert(node, Heard { attached, is_dialed, is_client, is_outdated, summary });
    }
    field::count("health.links", heard.len().max(message.undialed.len()).max(message.absent.len()), NODES_MAX)?;
    let [undialed, absent] = [&message.undialed, &message.absent].map(|ids| ids.iter().copied().collect());
    Ok(Links { relays: message.relays, heard, undialed, absent })
}

/// Encodes `links` for protocol 5, which sends full lists instead of changes.
#[must_use]
pub fn encode_lists(links: &Links, watcher: Watcher) -> peer::Links {
    let attached =
        |(node, heard): (&NodeId, &Heard)| Some(peer::Attached { node: *node, round_trip_us: micros(heard.attached?) });
    let (attached, absent) =
        (links.heard.iter().filter_map(attached).collect(), links.absent.iter().copied().collect());
    peer::Links { relays: links.relays, attached, undialed: watcher.undialed(links), absent, ..peer::Links::default() }
}

/// Converts from the whole lists of protocol 5, whose gateways watch all `members`.
///
/// # Errors
/// As [`apply`].
pub fn decode_lists(message: &peer::Links, members: impl Iterator<Item = NodeId>) -> Result<Links, WireError> {
    let mut links = apply(&Links::default(), message)?;
    let attached = message.attached.iter().map(|one| (one.node, Some(Duration::from_micros(one.round_trip_us.into()))));
    for (node, attached) in
        members.map(|node| (node, None)).chain(attached).filter(|(node, _)| !links.absent.contains(node))
    {
        links.heard.insert(
            node,
            Heard { attached, is_dialed: attached.is_none(), is_client: true, is_outdated: true, summary: None },
        );
    }
    Ok(links)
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
    fn a_watcher_gets_only_changes_and_summaries_only_from_its_hub() {
        let entry = Heard {
            attached: Some(Duration::from_millis(80)),
            is_client: true,
            summary: Some([1].into()),
            ..Heard::default()
        };
        let old =
            Links { relays: true, heard: (1..100_u64).map(|id| (id, entry.clone())).collect(), ..Links::default() };
        let [caller, client] = [false, true].map(|is_client| Watcher { node: 0, is_sibling: false, is_client });
        let first = apply(&Links::default(), &changes(None, &old, caller).expect("the first")).expect("valid");
        assert!(first.heard.values().all(|heard| heard.summary.is_none() && heard.attached.is_some()));
        assert_eq!(
            apply(&first, &changes(Some((&old, caller)), &old, client).expect("the summaries")),
            Ok(old.clone())
        );

        for attached in [Some(Duration::from_millis(200)), None] {
            let measured = Links { heard: old.heard.update(4, Heard { attached, ..entry.clone() }), ..old.clone() };
            assert_eq!(are_alike(&old, &measured), attached.is_some());
        }

        let new = Links { heard: old.heard.without(&3).update(4, Heard { is_dialed: true, ..entry }), ..old.clone() };
        let message = changes(Some((&old, client)), &new, client).expect("news");
        assert!(matches!(&message.heard[..], [peer::Heard { summary: None, .. }]), "{message:?}");
        assert_eq!(apply(&old, &message), Ok(new));
        assert_eq!(
            changes(Some((&old, client)), &Links { absent: [200].into(), undialed: [7].into(), ..old.clone() }, client),
            None
        );

        let listed = decode_lists(&encode_lists(&Links { absent: [200].into(), ..old.clone() }, caller), 200..202)
            .expect("valid");
        assert_eq!((listed.attached(7), listed.heard.len()), (old.attached(7), 100));
    }

    #[test]
    fn sources_arrive_as_they_were_sent_and_long_lists_are_refused() {
        assert!(
            apply(&Links::default(), &peer::Links { absent: vec![1; NODES_MAX + 1], ..peer::Links::default() })
                .is_err()
        );
        let sources = ["10.0.0.5", "2001:db8::1"].map(|source| source.parse().expect("valid")).into();
        assert_eq!(decode_sources(&encode_sources(&sources)), Ok(sources));
        for len in [15, 16 * (SIDECAR_SOURCES_MAX + 1)] {
            assert!(decode_sources(&peer::SidecarSources { addresses: vec![0; len] }).is_err());
        }
    }
}
