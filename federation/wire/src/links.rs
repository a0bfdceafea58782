//! The parts of a health report that concern paths: a gateway's links, and the source addresses of its sidecars.

use std::collections::BTreeSet;
use std::net::{IpAddr, Ipv6Addr};
use std::time::Duration;

use isthmus_model::health::Links;
use isthmus_model::registry::NODES_MAX;

use crate::error::WireError;
use crate::{field, peer};

/// The most source addresses of one gateway's sidecars: twice the connections of its control port.
pub const SIDECAR_SOURCES_MAX: usize = 32_768;

/// Converts to the wire form.
#[must_use]
pub fn encode(links: &Links) -> peer::Links {
    let attached = links.attached.iter().map(|(node, round_trip)| peer::Attached {
        node: *node,
        round_trip_us: u32::try_from(round_trip.as_micros()).unwrap_or(u32::MAX),
    });
    peer::Links {
        relays: links.relays,
        attached: attached.collect(),
        undialed: links.undialed.iter().copied().collect(),
        absent: links.absent.iter().copied().collect(),
    }
}

/// Converts from the wire form.
///
/// # Errors
/// If a list has more entries than a federation has gateways.
pub fn decode(links: &peer::Links) -> Result<Links, WireError> {
    field::count("health.links", links.attached.len().max(links.undialed.len()).max(links.absent.len()), NODES_MAX)?;
    let attached = links.attached.iter().map(|one| (one.node, Duration::from_micros(one.round_trip_us.into())));
    Ok(Links {
        relays: links.relays,
        attached: attached.collect(),
        undialed: links.undialed.iter().copied().collect(),
        absent: links.absent.iter().copied().collect(),
    })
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
    fn links_and_sources_arrive_as_they_were_sent_unless_they_are_too_many() {
        let attached = [(7, Duration::from_millis(80))].into();
        let links = Links { relays: true, attached, undialed: [7, 8].into(), absent: [8].into() };
        assert_eq!(decode(&encode(&links)), Ok(links));
        assert!(decode(&peer::Links { absent: vec![1; NODES_MAX + 1], ..peer::Links::default() }).is_err());
        let sources = ["10.0.0.5", "2001:db8::1"].map(|source| source.parse().expect("valid")).into();
        assert_eq!(decode_sources(&encode_sources(&sources)), Ok(sources));
        for len in [15, 16 * (SIDECAR_SOURCES_MAX + 1)] {
            assert!(decode_sources(&peer::SidecarSources { addresses: vec![0; len] }).is_err());
        }
    }
}
