//! One sample of everything that replicas send and store. The samples are the same in each version's fixtures.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::fixture;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{CarriedChange, Command, RegistryEntry, Signature};
use isthmus_model::registry::readmission::Readmission;
use isthmus_model::registry::takeover::SignedTakeover;
use isthmus_model::registry::terms::{MembershipTerms, TermsChange};
use isthmus_model::registry::token::{ClusterRole, Grant, Invitation, TokenId};
use isthmus_model::registry::trust::{RotationPhase, Succession};
use isthmus_model::registry::vip::VipTable;
use isthmus_model::service::{AppProtocol, Export, ExportedOptions, OtherPort, ServicePort, TransportProtocol};
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use openraft::raft::{AppendEntriesRequest, VoteRequest};
use openraft::{CommittedLeaderId, EntryPayload, Membership, SnapshotMeta, Vote};

use crate::raft::types::{LogEntry, LogId, RegistryRaft, StoredMembership, WriteBatch};
use crate::rpc::peer::{PeerAddress, RaftPeer};

fn valid<T: std::str::FromStr>(text: &str) -> T {
    text.parse().unwrap_or_else(|_| panic!("{text:?} is not valid"))
}

/// The index of a command's kind. A new kind must be added to [`commands`] too.
fn kind(command: &Command) -> usize {
    match command {
        Command::Found { .. } => 0,
        Command::MintToken { .. } => 1,
        Command::RevokeToken { .. } => 2,
        Command::RedeemToken { .. } => 3,
        Command::RequestCertificates { .. } => 4,
        Command::Issue { .. } => 5,
        Command::Reseal { .. } => 6,
        Command::StartRotation { .. } => 7,
        Command::Acknowledge { .. } => 8,
        Command::AdvanceRotation { .. } => 9,
        Command::AbortRotation => 10,
        Command::UpdateNode { .. } => 11,
        Command::Drain { .. } => 12,
        Command::Leave { .. } => 13,
        Command::Fence { .. } => 14,
        Command::Unfence { .. } => 15,
        Command::SetAdministrator { .. } => 16,
        Command::SetExport { .. } => 17,
        Command::WithdrawExport { .. } => 18,
        Command::SetKeepers { .. }
        | Command::SetExporters { .. }
        | Command::ReleaseAddresses { .. }
        | Command::SetRole { .. }
        | Command::ConfirmRole { .. }
        | Command::Merge { .. }
        | Command::SetTerms { .. }
        | Command::RemoveGateways { .. }
        | Command::DenyRetired
        | Command::ForgetExpiredKeys
        | Command::Readmit { .. }
        | Command::SkipGuests { .. }
        | Command::Declare { .. }
        | Command::Evacuate { .. }
        | Command::RecordRoles { .. }
        | Command::RequireSignatures => KINDS,
    }
}

/// The number of command kinds in protocol 3.
const KINDS: usize = 19;

fn export() -> Export {
    let named = ServicePort { name: Some(valid("web")), port: 9080, protocol: AppProtocol::Http };
    let bare = ServicePort { name: None, port: 5432, protocol: AppProtocol::Tcp };
    Export {
        ports: vec![named, bare],
        identities: BTreeSet::from([valid("shop/reviews")]),
        terminated: true,
        settings: None,
    }
}

fn tokens() -> Vec<Command> {
    let invitation = Invitation {
        cluster: None,
        region: Some(valid("us-west-1")),
        from: Some(valid("10.0.0.0/8")),
        uses: 3,
        ..Invitation::default()
    };
    let workload = Grant::Workload { cluster: valid("us-east"), workload: valid("shop/reviews") };
    let grants = [fixture::join("us-west"), Grant::Join(invitation), workload];
    let mint = |(number, grant): (u8, Grant)| Command::MintToken {
        id: TokenId::from_random([number; 8]),
        secret_hash: Digest([number; 32]),
        grant,
        expires_at: UnixMillis(1_900_000_000_000),
        gateway: valid("gw-1"),
        root: Digest([fixture::ROOT; 32]),
    };
    (1..).zip(grants).map(mint).collect()
}

/// Commands of every kind, in an order that the registry accepts.
fn commands() -> Vec<Command> {
    let west = || fixture::introduction("us-west", "gw-1", "us-west-1/a", 2);
    let exports = [
        Command::SetExport { service: valid("shop/reviews"), export: export() },
        Command::SetExport { service: valid("shop/ratings"), export: export() },
        Command::WithdrawExport { service: valid("shop/ratings") },
    ];
    let root = Digest([0xbb; 32]);
    let others = [
        Command::RevokeToken { id: TokenId::from_random([3; 8]) },
        Command::RedeemToken {
            id: TokenId::from_random([1; 8]),
            secret_hash: Digest([1; 32]),
            newcomer: west(),
            from: Some(valid("192.0.2.7")),
        },
        fixture::issue(2, 2, fixture::ROOT),
        Command::RequestCertificates { node: 1, requests: fixture::requests(3) },
        Command::Reseal { root: Digest([fixture::ROOT; 32]), envelopes: fixture::envelopes([1, 2]) },
        Command::UpdateNode {
            node: 1,
            east_west: valid("[2001:db8::1]:15443"),
            advertised: Vec::new(),
            control: Some(valid("10.0.0.5:15012")),
            locality: valid("us-east-1/b"),
        },
        Command::SetAdministrator { cluster: valid("us-west"), administrator: true },
        Command::Drain { cluster: valid("us-west"), draining: true },
        Command::StartRotation { root: fixture::root(0xbb, [1]) },
        Command::Acknowledge { node: 1, root, phase: RotationPhase::Distribute },
        Command::AdvanceRotation { root, from: RotationPhase::Distribute },
        Command::AbortRotation,
        Command::Fence { cluster: valid("us-west"), why: "its disk was sold".to_owned() },
        Command::Unfence { cluster: valid("us-west") },
        Command::Leave { cluster: valid("us-west") },
    ];
    let founder = fixture::introduction("us-east", "gw-1", "us-east-1/a", 1);
    let mut all = vec![fixture::found(valid("acme.mesh"), founder)];
    all.extend(tokens().into_iter().chain(exports).chain(others));
    let kinds: BTreeSet<usize> = all.iter().map(kind).collect();
    assert_eq!(kinds.len(), KINDS, "there is one of every kind");
    all
}

pub(super) fn log_id(index: u64) -> LogId {
    LogId::new(CommittedLeaderId::new(3, 1), index)
}

fn membership() -> Membership<u64, RaftPeer> {
    let peer = |cluster: &str, port: u16| {
        let east_west = ([10, 0, 0, 1], port).into();
        RaftPeer(Some(PeerAddress { cluster: valid(cluster), gateway: valid("gw-1"), east_west }))
    };
    Membership::new(
        vec![BTreeSet::from([1])],
        BTreeMap::from([(1, peer("us-east", 15_443)), (2, peer("us-west", 15_444))]),
    )
}

/// A log with entries of every kind.
pub(super) fn entries() -> Vec<LogEntry> {
    let normal = |(number, command): (u64, Command)| {
        let at = UnixMillis(1_800_000_000_000 + number);
        EntryPayload::Normal(RegistryEntry::new(valid("us-east"), at, command).into())
    };
    let own = [EntryPayload::Blank, EntryPayload::Membership(membership())];
    let payloads = own.into_iter().chain((0..).zip(commands()).map(normal));
    (1..).zip(payloads).map(|(index, payload)| LogEntry { log_id: log_id(index), payload }).collect()
}

/// An entry of several writes.
pub(super) fn several() -> LogEntry {
    let at = UnixMillis(1_800_000_000_000);
    let write = |command| RegistryEntry::new(valid("us-west"), at, command);
    let batch = WriteBatch::new(commands().into_iter().rev().take(2).map(write).collect());
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(batch) }
}

/// An entry with all settings that a service has in protocol 4.
pub(super) fn settings() -> LogEntry {
    let text = |text: &str| [(text.to_owned(), "yes".to_owned())].into();
    let settings = ExportedOptions {
        headless: true,
        affinity_secs: Some(10_800),
        is_node_local: true,
        traffic_distribution: Some("PreferClose".to_owned()),
        other_ports: vec![OtherPort { name: Some(valid("dns")), port: 53, transport: TransportProtocol::Udp }],
        labels: text("team"),
        annotations: text("contact"),
        ..ExportedOptions::default()
    };
    let export = Export { settings: Some(settings.into()), ..export() };
    let command = Command::SetExport { service: valid("shop/reviews"), export };
    let entry = RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command);
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(entry.into()) }
}

/// An entry that names the keepers of the root's key.
pub(super) fn keepers() -> LogEntry {
    let command = Command::SetKeepers { clusters: [valid("us-east")].into() };
    let entry = RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command);
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(entry.into()) }
}

/// An entry that releases addresses.
pub(super) fn releases() -> LogEntry {
    let command = Command::ReleaseAddresses { services: vec![valid("shop/ratings")] };
    let entry = RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command);
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(entry.into()) }
}

/// An entry that requires signatures, and one that has one.
pub(super) fn signed() -> LogEntry {
    let entry = |command| RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command);
    let signature = Signature { node: 1, number: 7, key: Blob(vec![0xcd; 91]), bytes: Blob(vec![0xab; 70]) };
    let signed = Command::WithdrawExport { service: valid("shop/reviews") };
    let batch = vec![entry(Command::RequireSignatures), RegistryEntry { signature: Some(signature), ..entry(signed) }];
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(WriteBatch::new(batch)) }
}

/// Returns a log entry with the commands of protocol 5, including each kind of change that is merged when a gateway
/// rejoins after a takeover.
pub(super) fn protocol_5_entry() -> LogEntry {
    let west = || valid::<ClusterName>("us-west");
    let node = fixture::member("us-west", "us-west-1", 2);
    let token = TokenId::from_random([1; 8]);
    let mut vips = VipTable::default();
    vips.assign(&valid("shop/reviews"));
    let changes = vec![
        CarriedChange::Fence(west(), "stolen".to_owned()),
        CarriedChange::Leave(west()),
        CarriedChange::Dismissal(west()),
        CarriedChange::Demotion(west(), ClusterRole::Guest),
        CarriedChange::Exporters(valid("shop"), [west()].into()),
        CarriedChange::Revocation(west(), token),
        CarriedChange::Denial(west(), Digest([2; 32]), UnixMillis(3)),
        CarriedChange::Renewal(2, node.issued[0].clone()),
        CarriedChange::Gateway(2, node.into(), ClusterRole::Voter),
        CarriedChange::Address(valid("shop/reviews"), vips.get(&valid("shop/reviews")).expect("assigned")),
        CarriedChange::Return { node: 2, merged: Some((Digest([4; 32]), 5)), is_later: true },
    ];
    let commands = [Command::SetRole { cluster: west(), role: ClusterRole::Witness }, Command::Merge { changes }];
    let batch = commands.map(|command| RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command));
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(WriteBatch::new(batch.into())) }
}

/// An entry with the commands of protocol 6.
pub(super) fn protocol_6_entry() -> LogEntry {
    let west = || valid::<ClusterName>("us-west");
    let blob = || Blob(vec![0xab; 3]);
    let terms = MembershipTerms { region: Some(valid("eu")), may_be_off: true, is_named: true };
    let request = Readmission {
        node: 2,
        requests: fixture::requests(2),
        key: Digest([2; 32]),
        public_key: blob(),
        signature: blob(),
    };
    let succession = Some(Succession { root: blob(), signer: blob(), signature: blob() });
    let commands = [
        Command::SetRole { cluster: west(), role: ClusterRole::Untrusted },
        Command::SetTerms { cluster: west(), change: TermsChange::Region(terms.region.clone()) },
        Command::SetTerms { cluster: west(), change: TermsChange::MayBeOff(true) },
        Command::RemoveGateways { nodes: [2].into(), grace_secs: 30 },
        Command::DenyRetired,
        Command::Readmit { request },
        Command::SkipGuests { root: Digest([7; 32]), nodes: [2].into(), succession },
        Command::Merge { changes: vec![CarriedChange::Terms(west(), terms), CarriedChange::Removal(2)] },
    ];
    let batch = commands.map(|command| RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command));
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(WriteBatch::new(batch.into())) }
}

/// An entry with the commands of protocol 8.
pub(super) fn protocol_8_entry() -> LogEntry {
    let command = Command::RecordRoles { voting: [valid("us-east")].into() };
    let entry = RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command);
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(entry.into()) }
}

/// [`registry`] after a takeover by its founder.
pub(super) fn registry_after_takeover() -> Registry {
    let before = registry();
    let takeover = before.prepare_takeover(1, Digest([4; 32])).expect("a keeper");
    let signed = SignedTakeover { takeover, key: Blob(vec![0xcd; 91]), signature: Blob(vec![0xab; 70]) };
    before.into_taken_over(signed, UnixMillis(1_900_000_000_000)).expect("taken over")
}

/// An entry that restricts the exporters of a service.
pub(super) fn exporters() -> LogEntry {
    let command = Command::SetExporters { scope: valid("shop/reviews"), clusters: [valid("us-east")].into() };
    let entry = RegistryEntry::new(valid("us-east"), UnixMillis(1_800_000_000_000), command);
    LogEntry { log_id: log_id(1), payload: EntryPayload::Normal(entry.into()) }
}

/// The registry after all of [`entries`].
pub(super) fn registry() -> Registry {
    registry_after(&entries())
}

pub(super) fn registry_after(entries: &[LogEntry]) -> Registry {
    let mut registry = Registry::default();
    for entry in entries {
        if let EntryPayload::Normal(batch) = &entry.payload {
            for entry in batch.entries() {
                // Some commands are refused, which is allowed here.
                let _ = registry.apply(entry);
            }
        }
    }
    registry
}

pub(super) fn vote() -> Vote<u64> {
    Vote::new_committed(3, 1)
}

pub(super) fn append() -> AppendEntriesRequest<RegistryRaft> {
    AppendEntriesRequest {
        vote: vote(),
        prev_log_id: Some(log_id(0)),
        entries: entries(),
        leader_commit: Some(log_id(2)),
    }
}

pub(super) fn vote_request() -> VoteRequest<u64> {
    VoteRequest { vote: Vote::new(4, 2), last_log_id: Some(log_id(7)) }
}

pub(super) fn meta() -> SnapshotMeta<u64, RaftPeer> {
    let last = entries().last().map(|entry| entry.log_id);
    let last_membership = StoredMembership::new(Some(log_id(2)), membership());
    SnapshotMeta { last_log_id: last, last_membership, snapshot_id: "3-1-27".to_owned() }
}
