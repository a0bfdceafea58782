//! The last known protocol version of each gateway, so that an upgraded gateway blocks no feature while it is off.

use std::collections::BTreeMap;
use std::time::SystemTime;

use isthmus_identity::CLOCK_SKEW;
use isthmus_model::health::{PeerTable, ProtocolReport, Reach};
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use tokio::sync::watch;

/// The newest report of each gateway, from itself or from a voter. It is persisted. Clones share the state.
#[derive(Clone, Debug, Default)]
pub struct PeerProtocols(
    /// Notifies only when a version changes.
    pub(crate) watch::Sender<OrdMap<NodeId, ProtocolReport>>,
);

impl PeerProtocols {
    /// Restores the saved reports. One without a time is older than all others.
    pub(crate) fn restore(versions: BTreeMap<NodeId, u32>, times: &BTreeMap<NodeId, UnixMillis>) -> Self {
        let reports = versions
            .into_iter()
            .map(|(id, protocol)| (id, ProtocolReport { protocol, at: times.get(&id).copied().unwrap_or_default() }));
        Self(watch::Sender::new(reports.collect()))
    }

    /// Returns all reports.
    #[must_use]
    pub fn reports(&self) -> OrdMap<NodeId, ProtocolReport> {
        self.0.borrow().clone()
    }

    /// Returns a gateway's last reported protocol version; 0 if it has never reported.
    #[must_use]
    pub fn version_of(&self, gateway: NodeId) -> u32 {
        self.0.borrow().get(&gateway).map_or(0, |report| report.protocol)
    }

    /// Records the protocol that a running member reports.
    pub fn record(&self, gateway: NodeId, protocol: u32) {
        let report = ProtocolReport { protocol, at: SystemTime::now().into() };
        self.0.send_if_modified(|all| all.insert(gateway, report).is_none_or(|known| known.protocol != protocol));
    }

    /// Adopts the voters' newer reports about the members that are not up. Other gateways are not believed: a false
    /// version would let the leader write entries that a replica cannot read.
    pub fn adopt_from_voters(&self, voters: &[NodeId], registry: &Registry, peers: &PeerTable, now: UnixMillis) {
        let is_absent = |id: &NodeId| peers.get(id).is_none_or(|peer| peer.reach != Reach::Up);
        for id in registry.members().map(|(id, _)| *id).filter(is_absent) {
            let reports = voters.iter().filter_map(|voter| peers.get(voter)?.protocol_reports.get(&id));
            // A report from a clock that is far ahead would outrank all true ones.
            for report in reports.filter(|report| report.at.since(now) <= CLOCK_SKEW) {
                self.adopt_if_newer(id, *report);
            }
        }
    }

    fn adopt_if_newer(&self, gateway: NodeId, report: ProtocolReport) {
        self.0.send_if_modified(|all| {
            // A saved report may have no time. Upgrades are more common than downgrades.
            if all.get(&gateway).is_some_and(|known| (known.at, known.protocol) >= (report.at, report.protocol)) {
                return false;
            }
            all.insert(gateway, report).is_none_or(|known| known.protocol != report.protocol)
        });
    }
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture::{self, FOUNDER};
    use isthmus_model::health::PeerHealth;
    use isthmus_model::registry::command::RegistryEntry;

    use super::*;

    #[test]
    fn the_newest_report_of_any_voter_counts_for_an_absent_gateway() {
        let found = fixture::found("acme.mesh".parse().expect("valid"), fixture::introduction("shop", "gw-1", "r1", 1));
        let mut registry = Registry::default();
        registry.apply(&RegistryEntry::new("shop".parse().expect("valid"), UnixMillis(0), found)).expect("founded");
        let protocols = PeerProtocols::default();

        for (sender, protocol, at, reach, expected, why) in [
            (4, 6, 10, Reach::Down, 0, "the sender has no vote"),
            (2, 6, 10, Reach::Down, 6, "a voter knows it"),
            (3, 5, 9, Reach::Down, 6, "an older report"),
            (3, 5, 11, Reach::Unknown, 5, "a downgrade"),
            (2, 7, u64::MAX, Reach::Down, 5, "a wrong clock"),
            (2, 7, 12, Reach::Up, 5, "the gateway speaks for itself"),
        ] {
            let protocol_reports = OrdMap::unit(FOUNDER, ProtocolReport { protocol, at: UnixMillis(at) });
            let mut peers = PeerTable::unit(sender, PeerHealth { protocol_reports, ..PeerHealth::default() });
            peers.insert(FOUNDER, PeerHealth { reach, ..PeerHealth::default() });
            protocols.adopt_from_voters(&[2, 3], &registry, &peers, UnixMillis(20));
            assert_eq!(protocols.version_of(FOUNDER), expected, "{why}");
        }
    }
}
