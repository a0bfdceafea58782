//! Version negotiation for the protocol between gateways.
//!
//! Each gateway supports the last release's protocol and its own, and advertises that range in every message. So
//! gateways can be upgraded one at a time. Replies use the latest protocol that both support; until a peer's range is
//! known, the earliest is used.
//!
//! | protocol | adds |
//! | --- | --- |
//! | 7 | nothing: it is that of the last release |
//! | 8 | the command that records the roles of a stored registry |
//!
//! Replicated data must mean the same everywhere: a command that a protocol introduced ([`Command::protocol`]) is
//! written only when every replica supports that protocol, and a replica refuses any entry that it does not fully
//! understand ([`crate::raft::codec`]).

mod reports;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use isthmus_model::LAST_RELEASE;
use isthmus_model::health::PeerTable;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::{NODES_MAX, Registry};
use isthmus_wire::peer;
use openraft::Membership;
use parking_lot::Mutex;
pub use reports::PeerProtocols;
use tokio::sync::watch;
use tonic::Status;

use crate::rpc::peer::{RaftPeer, peer_name};

/// The earliest protocol that this version speaks.
pub const EARLIEST: u32 = 7;
/// The latest protocol that this version speaks.
pub const LATEST: u32 = 8;

/// Characters of another gateway's version that are shown.
const SOFTWARE_LEN_MAX: usize = 32;

/// A gateway's range of supported protocols, and its software version.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Spoken {
    earliest: u32,
    latest: u32,
    software: String,
}

impl Spoken {
    /// Returns the range of protocol versions that this build supports.
    #[must_use]
    pub fn supported() -> Self {
        Self { earliest: EARLIEST, latest: LATEST, software: env!("CARGO_PKG_VERSION").to_owned() }
    }

    /// Converts from the wire form. A message without a range has no protocol in common with any gateway.
    pub(crate) fn from_wire(spoken: Option<peer::Spoken>) -> Self {
        let peer::Spoken { earliest, latest, software } = spoken.unwrap_or_default();
        let software = software.chars().filter(char::is_ascii_graphic).take(SOFTWARE_LEN_MAX).collect();
        Self { earliest, latest, software }
    }

    pub(crate) fn to_wire(&self) -> peer::Spoken {
        let Self { earliest, latest, software } = self.clone();
        peer::Spoken { earliest, latest, software }
    }

    /// Returns the latest protocol version that both sides support, if any.
    pub(crate) fn latest_common_version(&self, other: &Self) -> Option<u32> {
        let common = self.latest.min(other.latest);
        (common >= self.earliest.max(other.earliest)).then_some(common)
    }
}

impl fmt::Display for Spoken {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        if !self.software.is_empty() {
            write!(f, "(isthmus {}) ", self.software)?;
        }
        match (self.earliest, self.latest) {
            (earliest, latest) if earliest == latest => write!(f, "speaks protocol {latest}"),
            (earliest, latest) => write!(f, "speaks protocols {earliest} to {latest}"),
        }
    }
}

/// Two gateways that have no protocol in common, and which one to upgrade.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("{0}")]
pub(crate) struct Incompatible(String);

/// The protocol for messages between `own` and the gateway called `peer`.
pub(crate) fn negotiate(own: &Spoken, own_name: &str, theirs: &Spoken, peer: &str) -> Result<u32, Incompatible> {
    own.latest_common_version(theirs).ok_or_else(|| {
        let outdated = if own.latest < theirs.latest { own_name } else { peer };
        let step = if theirs.latest < EARLIEST { format!(" to {LAST_RELEASE} first") } else { String::new() };
        Incompatible(format!("{own_name} {own}, {peer} {theirs}: upgrade {outdated}{step}"))
    })
}

/// Whether a newcomer can read the registry.
pub(crate) fn check_newcomer(registry: &Registry, spoken: &Spoken, newcomer: &str) -> Result<(), Incompatible> {
    let needed = in_use(registry);
    if spoken.latest >= needed {
        return Ok(());
    }
    Err(Incompatible(format!("the registry needs protocol {needed}, and {newcomer} {spoken}: upgrade {newcomer}")))
}

impl From<Incompatible> for Status {
    fn from(apart: Incompatible) -> Self {
        Self::failed_precondition(apart.to_string())
    }
}

/// The latest protocol whose commands the registry's log may have. Every replica speaks it, or has to be upgraded.
fn in_use(registry: &Registry) -> u32 {
    registry.protocol().unwrap_or(EARLIEST)
}

/// Returns the gateways that block the use of `protocol`: they do not support it, or neither gateway `own` nor a
/// voter has their report.
#[must_use]
pub fn blocking_gateways(protocol: u32, registry: &Registry, own: NodeId, known: &PeerTable) -> Vec<NodeId> {
    let lacks = |id: &NodeId| *id != own && known.get(id).is_none_or(|peer| peer.protocol < protocol);
    registry.members().map(|(id, _)| *id).filter(lacks).collect()
}

/// The protocol ranges that other replicas last advertised. Clones share them.
#[derive(Clone, Debug)]
pub struct Protocols {
    reported: Arc<Mutex<BTreeMap<NodeId, Spoken>>>,
    last_known: PeerProtocols,
    registry: watch::Receiver<Arc<Registry>>,
}

/// The error when a replica does not, or may not, support the protocol version that a command needs.
#[derive(Debug, thiserror::Error)]
pub(crate) enum Unsupported {
    #[error("this change needs protocol {needed} on every gateway, but {gateway} {spoken}: upgrade it")]
    Outdated { needed: u32, gateway: String, spoken: Spoken },
    #[error(
        "this change needs protocol {needed} on every gateway, but {gateway} has not reported its version: start it, or see `isthmus problem list`"
    )]
    Unknown { needed: u32, gateway: String },
}

impl Protocols {
    /// Starts with no known ranges. `registry` shows which protocols are in use.
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>, last_known: PeerProtocols) -> Self {
        Self { reported: Arc::default(), last_known, registry }
    }

    /// Records a member's protocol range.
    pub(crate) fn record_range(&self, replica: NodeId, spoken: Spoken) {
        let mut known = self.reported.lock();
        if known.get(&replica) == Some(&spoken) {
            return;
        }
        // Members come and go; there are never more at once.
        if known.len() >= NODES_MAX && !known.contains_key(&replica) {
            known.clear();
        }
        tracing::info!(replica, "the gateway {spoken}");
        self.last_known.record(replica, spoken.latest);
        known.insert(replica, spoken);
    }

    /// Forgets the range of a replica that refused a message, because its version may have changed. The next message
    /// uses the earliest protocol, and the response advertises the range again.
    pub(crate) fn forget_version_range(&self, replica: NodeId) {
        self.reported.lock().remove(&replica);
    }

    /// The protocol to use with a replica.
    pub(crate) fn protocol_for(&self, replica: NodeId) -> u32 {
        self.reported
            .lock()
            .get(&replica)
            .and_then(|spoken| Spoken::supported().latest_common_version(spoken))
            .unwrap_or(EARLIEST)
    }

    /// The committed state.
    pub(crate) fn registry(&self) -> Arc<Registry> {
        self.registry.borrow().clone()
    }

    /// Checks that every replica supports `command`.
    ///
    /// # Errors
    /// Names the first replica that does not support the command, or whose protocol range is unknown.
    pub(crate) fn check_command(
        &self,
        command: &Command,
        own: NodeId,
        replicas: &Membership<NodeId, RaftPeer>,
    ) -> Result<(), Unsupported> {
        let Some(needed) = command.protocol().filter(|needed| *needed > in_use(&self.registry())) else {
            return Ok(());
        };
        let known = self.reported.lock();
        let others = replicas.nodes().filter(|(id, _)| **id != own);
        for (id, peer) in others {
            let gateway = || peer_name(*id, Some(peer));
            match known.get(id) {
                Some(spoken) if spoken.latest >= needed => {}
                Some(spoken) => {
                    return Err(Unsupported::Outdated { needed, gateway: gateway(), spoken: spoken.clone() });
                }
                None if self.last_known.version_of(*id) >= needed => {}
                None => return Err(Unsupported::Unknown { needed, gateway: gateway() }),
            }
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use isthmus_model::fixture;
    use isthmus_model::registry::command::RegistryEntry;

    use super::*;

    fn spoken(earliest: u32, latest: u32) -> Spoken {
        Spoken { earliest, latest, software: "9.9.9".to_owned() }
    }

    #[test]
    fn negotiation_picks_latest_common_protocol_or_names_the_outdated_gateway() {
        let own = spoken(7, 8);
        for (theirs, common) in [((3, 7), 7), ((7, 7), 7), ((7, 8), 8), ((8, 9), 8), ((1, 20), 8)] {
            assert_eq!(own.latest_common_version(&spoken(theirs.0, theirs.1)), Some(common), "{theirs:?}");
        }
        let old = negotiate(&own, "us-east/gw-1", &spoken(6, 6), "us-west/gw-1").expect_err("too old");
        let expected = "us-east/gw-1 (isthmus 9.9.9) speaks protocols 7 to 8, us-west/gw-1 (isthmus 9.9.9) speaks protocol 6: \
                        upgrade us-west/gw-1 to 0.5.0 first";
        assert_eq!(old.to_string(), expected);
        let new = negotiate(&own, "us-east/gw-1", &spoken(9, 10), "us-west/gw-1").expect_err("too new");
        assert!(new.to_string().ends_with("speaks protocols 9 to 10: upgrade us-east/gw-1"), "{new}");
        assert_eq!(own.latest_common_version(&spoken(8, 7)), None, "a range that is none");
    }

    #[test]
    fn missing_protocol_range_is_incompatible_and_long_version_is_truncated() {
        assert_eq!(Spoken::supported().latest_common_version(&Spoken::from_wire(None)), None);
        let long = peer::Spoken { software: "1.0\n".repeat(1_000), ..Spoken::supported().to_wire() };
        assert_eq!(Spoken::from_wire(Some(long)).software.len(), SOFTWARE_LEN_MAX);
    }

    #[test]
    fn a_command_that_a_replica_does_not_know_is_not_written() {
        let nodes: BTreeMap<NodeId, RaftPeer> =
            (1..=3).map(|id| (id, RaftPeer::from(&fixture::member(&format!("c{id}"), "r1", 1)))).collect();
        let membership = Membership::new(vec![BTreeSet::from([1, 2])], nodes);
        let protocols = Protocols::new(watch::Sender::default().subscribe(), PeerProtocols::default());
        let refused = || protocols.check_command(&record_roles(), 1, &membership).err().map(|error| error.to_string());
        assert!(protocols.check_command(&Command::DenyRetired, 1, &membership).is_ok(), "every replica knows it");
        assert!(refused().is_some_and(|why| why.contains("c2/gw-1 has not reported its version")));
        protocols.record_range(2, Spoken::supported());
        assert!(refused().is_some_and(|why| why.contains("c3/gw-1")), "learners count: they have the registry too");
        protocols.record_range(3, spoken(3, EARLIEST));
        assert!(refused().is_some_and(|why| why.ends_with("speaks protocols 3 to 7: upgrade it")));
        protocols.record_range(3, Spoken::supported());
        assert_eq!(refused(), None);
        assert_eq!((protocols.protocol_for(3), protocols.protocol_for(7)), (LATEST, EARLIEST));
        protocols.forget_version_range(3);
        assert_eq!(refused(), None, "it spoke the protocol when it was last heard");
    }

    fn record_roles() -> Command {
        Command::RecordRoles { voting: BTreeSet::new() }
    }

    #[test]
    fn the_last_release_joins_until_the_log_has_a_command_that_it_lacks() {
        let found = fixture::found("acme.mesh".parse().expect("valid"), fixture::introduction("c1", "gw-1", "r1", 1));
        let mut registry = Registry::default();
        for (command, is_admitted) in [(found, true), (record_roles(), false)] {
            let entry = RegistryEntry::new("c1".parse().expect("valid"), Default::default(), command);
            registry.apply(&entry).expect("accepted");
            assert_eq!(check_newcomer(&registry, &spoken(3, EARLIEST), "c3/gw-1").is_ok(), is_admitted);
        }
    }
}
