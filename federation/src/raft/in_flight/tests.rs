//! Tests with a real Raft leader whose peers never answer, so that its commits take forever.

use std::collections::BTreeMap;
use std::future::pending;
use std::path::Path;
use std::time::Duration;

use isthmus_model::fixture;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::value::time::UnixMillis;
use openraft::error::{Fatal, RPCError, RaftError, ReplicationClosed, StreamingError};
use openraft::network::RPCOption;
use openraft::raft::{AppendEntriesRequest, AppendEntriesResponse, SnapshotResponse, VoteRequest, VoteResponse};
use openraft::storage::{RaftLogStorage, Snapshot};
use openraft::{ChangeMembers, Config, OptionalSend, RaftNetwork, RaftNetworkFactory, Vote};
use tokio::time::timeout;
use tokio_util::sync::CancellationToken;

use super::*;
use crate::raft::store;
use crate::raft::types::{RaftPeer, RegistryRaft};
use crate::raft::writer::Writer;

/// Longer than every timeout of a write or a change of voters. The clock is paused.
const LONG: Duration = Duration::from_secs(30);

struct SilentPeers;

impl RaftNetworkFactory<RegistryRaft> for SilentPeers {
    type Network = Self;

    async fn new_client(&mut self, _: NodeId, _: &RaftPeer) -> Self {
        Self
    }
}

type SilentResult<T> = Result<T, RPCError<NodeId, RaftPeer, RaftError<NodeId>>>;

impl RaftNetwork<RegistryRaft> for SilentPeers {
    async fn append_entries(
        &mut self,
        _: AppendEntriesRequest<RegistryRaft>,
        _: RPCOption,
    ) -> SilentResult<AppendEntriesResponse<NodeId>> {
        pending().await
    }

    async fn vote(&mut self, _: VoteRequest<NodeId>, _: RPCOption) -> SilentResult<VoteResponse<NodeId>> {
        pending().await
    }

    async fn full_snapshot(
        &mut self,
        _: Vote<NodeId>,
        _: Snapshot<RegistryRaft>,
        _: impl Future<Output = ReplicationClosed> + OptionalSend + 'static,
        _: RPCOption,
    ) -> Result<SnapshotResponse<NodeId>, StreamingError<RegistryRaft, Fatal<NodeId>>> {
        pending().await
    }
}

fn registry_with(ids: &[u8]) -> Arc<Registry> {
    let member = |id: &u8| (*id, fixture::member(&format!("c{id}"), "r1", *id));
    let nodes: BTreeMap<_, _> = ids.iter().map(member).collect();
    let mut stored = serde_json::to_value(Registry::default()).expect("serializable");
    stored["nodes"] = serde_json::to_value(nodes).expect("serializable");
    Arc::new(serde_json::from_value(stored).expect("a registry"))
}

/// Gateway 1 as the only voter, with the learners 2 to 5.
struct LoneLeader {
    in_flight: WritesInFlight,
    writer: Writer,
    registry: watch::Sender<Arc<Registry>>,
}

impl LoneLeader {
    async fn start(directory: &Path) -> Self {
        let (mut log, machine) = store::open(&directory.join("registry.redb"), &store::Disk::Real).expect("opens");
        let log_end = log.get_log_state().await.expect("readable").last_log_id;
        let config = Config { heartbeat_interval: 5_000, enable_tick: false, ..Config::default() };
        let raft = Raft::new(1, Arc::new(config), SilentPeers, log, machine).await.expect("starts");
        raft.initialize(BTreeMap::from([(1, RaftPeer(None))])).await.expect("initialized");
        raft.wait(None).applied_index_at_least(Some(1), "its first entry").await.expect("it leads");
        let learners = (2..=5).map(|id| (id, RaftPeer(None))).collect();
        raft.change_membership(ChangeMembers::AddNodes(learners), true).await.expect("it decides alone");

        let (writer, writing) = Writer::new(raft.clone(), CancellationToken::new());
        tokio::spawn(writing);
        let registry = watch::Sender::new(registry_with(&[1, 2, 3, 4, 5]));
        Self { in_flight: WritesInFlight::new(raft, registry.subscribe(), log_end), writer, registry }
    }

    /// Begins a change to the voters 1, 2 and 3, and gives up on it. No entry is committed afterwards.
    async fn stall(&self) {
        assert!(self.in_flight.begin_voter_change(&[1, 2, 3].into()));
        let change = self.in_flight.raft.change_membership(ChangeMembers::ReplaceAllVoters([1, 2, 3].into()), true);
        assert!(timeout(LONG, change).await.is_err());
        self.in_flight.end_voter_change();
    }

    /// Writes an entry with `reservation`, and returns whether it was settled before its proposer gave up.
    async fn write(&self, reservation: Result<WriteReservation, WriteObstacle>) -> bool {
        let entry = RegistryEntry::new("c1".parse().expect("valid"), UnixMillis(1), Command::AbortRotation);
        timeout(LONG, self.writer.write(entry, true, Some(reservation.expect("no obstacle")))).await.is_ok()
    }

    async fn obstacle_to_removing(&self, id: NodeId) -> Option<WriteObstacle> {
        self.in_flight.reserve_removal([id].into()).await.err()
    }
}

#[tokio::test(start_paused = true)]
async fn slow_removal_holds_back_only_the_changes_that_need_its_gateways() {
    let directory = tempfile::tempdir().expect("a directory");
    let leader = LoneLeader::start(directory.path()).await;
    leader.stall().await;
    assert!(!leader.write(leader.in_flight.reserve_removal([3, 4].into()).await).await);

    assert!(!leader.in_flight.begin_voter_change(&[1, 3, 4].into()));
    assert_eq!(leader.obstacle_to_removing(2).await, Some(WriteObstacle::VotesNeeded), "removals add up");
    assert_eq!(leader.obstacle_to_removing(3).await, None, "a retry");
    assert!(leader.in_flight.begin_voter_change(&[1, 2, 5].into()));
}

#[tokio::test(start_paused = true)]
async fn removal_waits_for_a_change_of_voters_that_needs_its_gateways() {
    let directory = tempfile::tempdir().expect("a directory");
    let leader = LoneLeader::start(directory.path()).await;
    assert!(leader.in_flight.begin_voter_change(&[1, 2, 3].into()));
    let both = async || leader.in_flight.reserve_removal([2, 3].into()).await.err();
    assert_eq!(both().await, Some(WriteObstacle::VotesNeeded), "the change is announced");

    leader.stall().await;
    assert_eq!(both().await, Some(WriteObstacle::VotesNeeded), "the change has timed out, and is in the log");
    assert_eq!(leader.obstacle_to_removing(2).await, None);
}

#[tokio::test(start_paused = true)]
async fn settled_removal_counts_only_if_the_registry_has_applied_it() {
    let directory = tempfile::tempdir().expect("a directory");
    let leader = LoneLeader::start(directory.path()).await;
    assert!(leader.write(leader.in_flight.reserve_removal([2, 3].into()).await).await);
    assert!(leader.in_flight.begin_voter_change(&[1, 2, 3].into()), "the registry refused the entry");

    leader.registry.send_replace(registry_with(&[1, 4, 5]));
    assert!(!leader.in_flight.begin_voter_change(&[1, 2, 3].into()), "the plan is outdated");
}

#[tokio::test(start_paused = true)]
async fn restarted_leader_first_applies_the_entries_of_its_earlier_start() {
    let directory = tempfile::tempdir().expect("a directory");
    let mut leader = LoneLeader::start(directory.path()).await;
    let applied = leader.in_flight.raft.metrics().borrow().last_applied.expect("an entry");
    leader.in_flight.log_end_at_start = Some(LogId { index: applied.index + 2, ..applied });

    assert_eq!(leader.obstacle_to_removing(5).await, Some(WriteObstacle::Inherited));
    assert_eq!(leader.in_flight.reserve_declaration(None).await.err(), Some(WriteObstacle::Inherited));
}

#[tokio::test(start_paused = true)]
async fn declaration_is_not_compared_while_another_is_in_flight() {
    let directory = tempfile::tempdir().expect("a directory");
    let leader = LoneLeader::start(directory.path()).await;
    let version = Some(declaration_version(&Registry::default()));
    assert!(leader.write(leader.in_flight.reserve_declaration(version).await).await);

    leader.stall().await;
    assert!(!leader.write(leader.in_flight.reserve_declaration(version).await).await);
    assert!(timeout(LONG, leader.in_flight.reserve_declaration(version)).await.is_err());
}
