//! Version negotiation for the protocol between gateways.
//!
//! Each gateway supports a range of protocols and advertises it in every message. Replies use the latest protocol that
//! both support; until a peer's range is known, the earliest is used. Consecutive versions stay compatible, so that
//! gateways can be upgraded one at a time. Optional features within a protocol are named capabilities.
//!
//! | protocol | since | features |
//! | --- | --- | --- |
//! | 3 | 0.1.0 | Raft's messages as JSON of openraft 0.9; snapshots in chunks; several writes in one entry of the log |
//! | 4 | 0.2.0 | settings of exported services; clusters that keep the root's key; rules about exporters; released addresses; signed commands |
//! | 5 | 0.3.0 | roles of clusters; several voters in one cluster; takeovers; lists of addresses; relays; shares, priorities and names of exporting clusters; evacuations; names of instances; declarations and credentials |
//! | 6 | 0.4.0 | terms of clusters; untrusted clusters; `export-to`; removal and readmission of gateways; rotations without absent guests |
//! | 7 | 0.5.0 | the portable hash for session affinity; identities, the catalog's freshness, the registry's revision and other gateways' versions in health reports; copies of a sibling's state; dropping expired keys from the deny list; people in the audit log |
//!
//! Replicated data must mean the same everywhere: a kind of command that a protocol introduced ([`required_protocol`])
//! is written only when every replica supports that protocol, and a replica refuses any entry that it does not fully
//! understand ([`crate::raft::codec`]).

mod reports;

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;

use isthmus_model::health::PeerTable;
use isthmus_model::registry::audit::{AuditEvent, AuditRecord};
use isthmus_model::registry::command::Command;
use isthmus_model::registry::node::{Introduction, NodeId};
use isthmus_model::registry::token::Grant;
use isthmus_model::registry::{NODES_MAX, Registry};
use isthmus_wire::peer::{self, Capability};
use openraft::Membership;
use parking_lot::Mutex;
pub use reports::PeerProtocols;
use tokio::sync::watch;
use tonic::Status;

use crate::rpc::peer::{RaftPeer, peer_name};

/// The earliest protocol that this version speaks.
pub const EARLIEST: u32 = 3;
/// The latest protocol that this version speaks.
pub const LATEST: u32 = 7;

/// The protocol that added the portable hash for the session affinity of exported services.
pub(crate) const PORTABLE_AFFINITY: u32 = 7;
/// The protocol whose gateways accept takeovers and returns that a root on P-384 has signed.
pub const P384_ROOTS: u32 = 7;
/// The protocol that lets the leader drop expired keys from the deny list.
const KEY_EXPIRY: u32 = 7;
/// The protocol that added the person behind a command to log entries and audit records.
pub(crate) const ATTRIBUTIONS: u32 = 7;
/// The protocol version that added per-cluster terms (`SetTerms`), and [further commands](Command::needs_protocol_6).
pub const TERMS: u32 = 6;
/// The protocol that added roles and takeovers, and lets several gateways of one cluster vote.
pub(crate) const ROLES: u32 = 5;
/// The protocol that lets a gateway advertise several names and addresses.
pub const ADDRESS_LISTS: u32 = 5;
/// The protocol that added evacuations, and the shares, priorities and cluster names of exports.
pub const STEERING: u32 = 5;
/// The protocol that added settings to exports.
pub const SETTINGS: u32 = 4;
/// The protocol that lets administrators choose the keepers of the root key.
const KEEPERS: u32 = 4;
/// The protocol that lets administrators restrict which clusters export which services.
const EXPORTERS: u32 = 4;
/// The protocol that added signed commands.
pub(crate) const SIGNATURES: u32 = 4;
/// The protocol that added the reuse of withdrawn services' addresses.
const RELEASES: u32 = 4;
/// The protocol number that isthmus 0.1.0 puts on its messages until it has heard from the receiver, or after a
/// refusal. These are protocol 3 messages, and must be accepted as long as protocol 3 is supported.
pub const OPENING: u32 = 2;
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
        let peer::Spoken { earliest, latest, software, .. } = spoken.unwrap_or_default();
        let software = software.chars().filter(char::is_ascii_graphic).take(SOFTWARE_LEN_MAX).collect();
        Self { earliest, latest, software }
    }

    pub(crate) fn to_wire(&self) -> peer::Spoken {
        let Self { earliest, latest, software } = self.clone();
        // Isthmus 0.1.0 sends snapshots only to peers that advertise this capability.
        let capabilities = u64::from(Capability::SnapshotStream as u32);
        peer::Spoken { earliest, latest, capabilities, software }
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
        Incompatible(format!("{own_name} {own}, {peer} {theirs}: upgrade {outdated}"))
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

/// The protocol that introduced a kind of command. A new kind, or a field that changes the effect of a known kind, gets
/// the next protocol.
fn required_protocol(command: &Command) -> u32 {
    match command {
        Command::ForgetExpiredKeys => KEY_EXPIRY,
        Command::SetTerms { .. }
        | Command::SkipGuests { .. }
        | Command::Readmit { .. }
        | Command::DenyRetired
        | Command::RemoveGateways { .. } => TERMS,
        _ if command.needs_protocol_6() => TERMS,
        Command::SetExport { export, .. } if export.needs_protocol_5() => STEERING,
        Command::Evacuate { .. } => STEERING,
        Command::SetExport { export, .. } if export.settings.is_some() => SETTINGS,
        Command::MintToken { grant, .. } if needs_roles(grant) => ROLES,
        Command::Found { with_roles: true, .. }
        | Command::SetRole { .. }
        | Command::ConfirmRole { .. }
        | Command::Declare { .. }
        | Command::Merge { .. } => ROLES,
        Command::RedeemToken { newcomer: Introduction { advertised, .. }, .. }
        | Command::UpdateNode { advertised, .. }
            if !advertised.is_empty() =>
        {
            ADDRESS_LISTS
        }
        Command::SetKeepers { .. } => KEEPERS,
        Command::SetExporters { .. } => EXPORTERS,
        Command::ReleaseAddresses { .. } => RELEASES,
        Command::RequireSignatures => SIGNATURES,
        Command::Found { .. }
        | Command::MintToken { .. }
        | Command::RevokeToken { .. }
        | Command::RedeemToken { .. }
        | Command::RequestCertificates { .. }
        | Command::Issue { .. }
        | Command::Reseal { .. }
        | Command::StartRotation { .. }
        | Command::Acknowledge { .. }
        | Command::AdvanceRotation { .. }
        | Command::AbortRotation
        | Command::UpdateNode { .. }
        | Command::Drain { .. }
        | Command::Leave { .. }
        | Command::Fence { .. }
        | Command::Unfence { .. }
        | Command::SetAdministrator { .. }
        | Command::SetExport { .. }
        | Command::WithdrawExport { .. } => 3,
    }
}

fn needs_roles(grant: &Grant) -> bool {
    matches!(grant, Grant::Join(invitation) if invitation.role.is_some() || invitation.replaces || invitation.lasting.is_some())
}

/// The latest protocol whose features the registry uses. Every replica speaks it, or has to be upgraded.
#[must_use]
pub fn in_use(registry: &Registry) -> u32 {
    if registry.needs_protocol_7() {
        return KEY_EXPIRY;
    }
    if registry.terms().is_some() {
        return TERMS;
    }
    if registry.roles().is_some() || registry.tokens().values().any(|token| needs_roles(&token.grant)) {
        return ROLES;
    }
    if registry.nodes().values().any(|node| !node.advertised.is_empty()) {
        return ADDRESS_LISTS;
    }
    if !registry.evacuated_clusters().is_empty()
        || registry.audit().iter().any(|record| matches!(record.event, AuditEvent::Evacuated { .. }))
        || registry.exports().uses_steering()
    {
        return STEERING;
    }
    if registry.requires_signatures() {
        return SIGNATURES;
    }
    if registry.trust().is_some_and(|trust| trust.keepers().is_some()) {
        return KEEPERS;
    }
    if registry.vips().needs_protocol_4() {
        return RELEASES;
    }
    let is_new = |record: &AuditRecord| {
        matches!(
            record.event,
            AuditEvent::KeepersSet { .. } | AuditEvent::ExportersSet { .. } | AuditEvent::SignaturesRequired
        )
    };
    if !registry.export_rules().is_empty() || registry.audit().iter().any(is_new) {
        return EXPORTERS;
    }
    let mut exports = registry.exports().iter().flat_map(|(_, offers)| offers.values());
    if exports.any(|offer| offer.export.settings.is_some()) { SETTINGS } else { EARLIEST }
}

/// Whether every gateway supports `protocol`, according to the reports that gateway `own` has received.
#[must_use]
pub fn is_supported_by_all(protocol: u32, registry: &Registry, own: NodeId, known: &PeerTable) -> bool {
    blocking_gateways(protocol, registry, own, known).is_empty()
}

/// Returns the gateways that block the use of `protocol`: they do not support it, or neither gateway `own` nor a
/// voter has their report.
#[must_use]
pub fn blocking_gateways(protocol: u32, registry: &Registry, own: NodeId, known: &PeerTable) -> Vec<NodeId> {
    let lacks = |id: &NodeId| *id != own && known.get(id).is_none_or(|peer| peer.protocol < protocol);
    let lacking: Vec<NodeId> = registry.members().map(|(id, _)| *id).filter(lacks).collect();
    // The cheaper check comes first: `in_use` scans all exports.
    if lacking.is_empty() || in_use(registry) >= protocol { Vec::new() } else { lacking }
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

    /// Records that a replica requested readmission, which implies protocol 6. Without a valid certificate, it cannot
    /// report its version.
    pub(crate) fn record_readmission(&self, replica: NodeId) {
        self.forget_version_range(replica);
        self.last_known.record(replica, self.last_known.version_of(replica).max(TERMS));
    }

    /// The protocol to use with a replica.
    pub(crate) fn protocol_for(&self, replica: NodeId) -> u32 {
        self.reported
            .lock()
            .get(&replica)
            .and_then(|spoken| Spoken::supported().latest_common_version(spoken))
            .unwrap_or(EARLIEST)
    }

    /// The last known version of each gateway.
    pub(crate) fn last_known(&self) -> &PeerProtocols {
        &self.last_known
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
        let needed = required_protocol(command);
        let registry = self.registry();
        if needed > EARLIEST && needed <= in_use(&registry) {
            return Ok(());
        }
        // A gateway that the command removes does not need to understand the command.
        let is_subject = |id| matches!(command, Command::RemoveGateways { nodes, .. } if nodes.contains(&id));
        self.check_replicas(needed, |id| id == own || is_subject(id), replicas)
    }

    /// Whether a replica's latest version is older than `protocol`; `None` until it has reported its range.
    pub(crate) fn is_older_than(&self, replica: NodeId, protocol: u32) -> Option<bool> {
        self.reported.lock().get(&replica).map(|spoken| spoken.latest < protocol)
    }

    fn check_replicas(
        &self,
        needed: u32,
        is_exempt: impl Fn(NodeId) -> bool,
        replicas: &Membership<NodeId, RaftPeer>,
    ) -> Result<(), Unsupported> {
        if needed <= EARLIEST {
            return Ok(());
        }
        let known = self.reported.lock();
        let others = replicas.nodes().filter(|(id, _)| !is_exempt(**id));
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
        let own = spoken(3, 4);
        for (theirs, common) in
            [((2, 3), Some(3)), ((3, 3), Some(3)), ((3, 4), Some(4)), ((4, 5), Some(4)), ((1, 9), Some(4))]
        {
            assert_eq!(own.latest_common_version(&spoken(theirs.0, theirs.1)), common, "{theirs:?}");
        }
        let old = negotiate(&own, "us-east/gw-1", &spoken(2, 2), "us-west/gw-1").expect_err("too old");
        let expected = "us-east/gw-1 (isthmus 9.9.9) speaks protocols 3 to 4, us-west/gw-1 (isthmus 9.9.9) speaks protocol 2: \
                        upgrade us-west/gw-1";
        assert_eq!(old.to_string(), expected);
        let new = negotiate(&own, "us-east/gw-1", &spoken(5, 6), "us-west/gw-1").expect_err("too new");
        assert!(new.to_string().ends_with("speaks protocols 5 to 6: upgrade us-east/gw-1"), "{new}");
        assert_eq!(own.latest_common_version(&spoken(4, 3)), None, "a range that is none");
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
        let refused =
            |needed| protocols.check_replicas(needed, |id| id == 1, &membership).err().map(|error| error.to_string());
        let next = LATEST + 1;
        assert_eq!(refused(EARLIEST), None, "everyone who can be a replica knows it");
        assert!(refused(next).is_some_and(|why| why.contains("c2/gw-1 has not reported its version")));
        protocols.record_range(2, spoken(EARLIEST, next));
        assert!(refused(next).is_some_and(|why| why.contains("c3/gw-1")), "learners count: they have the registry too");
        protocols.record_range(3, Spoken::supported());
        assert!(refused(next).is_some_and(|why| why.ends_with("speaks protocols 3 to 7: upgrade it")));
        protocols.record_range(3, spoken(EARLIEST, next));
        assert_eq!(refused(next), None);
        assert_eq!((protocols.protocol_for(3), protocols.protocol_for(7)), (LATEST, EARLIEST));
        protocols.forget_version_range(3);
        assert_eq!(refused(next), None, "it spoke the protocol when it was last heard");
    }

    #[test]
    fn expired_keys_are_forgotten_only_among_gateways_of_protocol_7() {
        let nodes = BTreeMap::from([(2, RaftPeer::from(&fixture::member("c2", "r1", 1)))]);
        let membership = Membership::new(vec![BTreeSet::from([2])], nodes);
        let protocols = Protocols::new(watch::Sender::default().subscribe(), PeerProtocols::default());
        for (latest, is_written) in [(6, false), (7, true)] {
            protocols.record_range(2, spoken(EARLIEST, latest));
            assert_eq!(protocols.check_command(&Command::ForgetExpiredKeys, 1, &membership).is_ok(), is_written);
        }

        let found = fixture::found("acme.mesh".parse().expect("valid"), fixture::introduction("c1", "gw-1", "r1", 1));
        let mut registry = Registry::default();
        for (command, admits_protocol_6) in [(found, true), (Command::ForgetExpiredKeys, false)] {
            let entry = RegistryEntry::new("c1".parse().expect("valid"), Default::default(), command);
            registry.apply(&entry).expect("accepted");
            assert_eq!(check_newcomer(&registry, &spoken(EARLIEST, 6), "c3/gw-1").is_ok(), admits_protocol_6);
        }
    }
}
