//! A running Raft instance on the registry's database file, with its tasks and gRPC services.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_identity::INTERMEDIATE_LIFETIME;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_wire::peer::election_server::ElectionServer;
use isthmus_wire::peer::join_server::JoinServer;
use isthmus_wire::peer::raft_server::RaftServer;
use isthmus_wire::peer::readmission_server::ReadmissionServer;
use isthmus_wire::peer::registry_server::RegistryServer;
use openraft::storage::RaftLogStorage;
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use super::context::NodeContext;
use super::file::{self, StartError, start_error};
use super::records;
use crate::member::data_dir::{DataDirError, IndirectPaths};
use crate::member::{JoinService, ReadmissionService, RootKeyKeeper};
use crate::raft::config::{ReplicaOptions, raft_config};
use crate::raft::election::{Election, ElectionService};
use crate::raft::in_flight::WritesInFlight;
use crate::raft::leadership::Leadership;
use crate::raft::lineage::{LineageCheck, RolledBack};
use crate::raft::network::{MESSAGE_LEN_MAX, RaftClientFactory};
use crate::raft::pace::AdaptiveTiming;
use crate::raft::peer_state::PeerStates;
use crate::raft::problems::ReplicationProblems;
use crate::raft::propose::{Local, Proposer, RegistryService};
use crate::raft::protocol::Protocols;
use crate::raft::quota::WriteQuotas;
use crate::raft::replicas::{LogGrowth, ReplicationMonitor};
use crate::raft::service::RaftService;
use crate::raft::signature::Signer;
use crate::raft::snapshot::{self, Receiver, SnapshotVerifier, TransferLimits};
use crate::raft::status::{self, QuorumAck, RegistryStatus};
use crate::raft::store::{Checkpoint, LogStore};
use crate::raft::types::{Raft, SnapshotImage};
use crate::raft::writer::{Suspension, Writer};
use crate::raft::{clocks, membership};
use crate::rpc::peer::{PeerAddress, RaftPeer};

/// The size of a JSON command for the largest export (64 ports and 64 identities), with headroom.
pub(super) const COMMAND_LEN_MAX: usize = 64 << 10;

/// A running replica.
pub(super) struct RaftInstance {
    pub(super) proposer: Proposer,
    pub(super) election: Election,
    pub(super) quorum: QuorumAck,
    pub(super) replicating: ReplicationMonitor,
    /// The state of the latest snapshot.
    pub(super) snapshot: watch::Receiver<SnapshotImage>,
    pub(super) services: Routes,
    /// Cancelled when the replica stops.
    pub(super) stop: CancellationToken,
    tasks: TaskTracker,
    checkpoint: Checkpoint,
}

impl RaftInstance {
    /// Opens the file and starts Raft. With `founding`, an empty replica becomes the only voter.
    pub(super) async fn start(context: &Arc<NodeContext>, founding: Option<Command>) -> Result<Self, StartError> {
        let ReplicaOptions { timing, voting, clocks, disk, entries_per_snapshot, return_within, .. } =
            context.options.clone();
        let (mut log, machine) = file::open_store(context).await?;
        let log_end = log.get_log_state().await.map_err(start_error)?.last_log_id;
        let registry = machine.watch();
        let due = machine.watch_next_snapshot();
        let digests = machine.digests();
        let checkpoint = machine.checkpoint();
        let rolled_back = RolledBack::new();
        let stop = context.shutdown.child_token();
        let network = build_network(context, registry.clone(), log.clone(), rolled_back.clone(), founding.is_some())?;
        let RaftClientFactory { dialer, quorum, lineage, protocols, problems, pace, .. } = network.clone();
        let config = Arc::new(raft_config(&context.name.federation, timing, entries_per_snapshot)?);
        let raft = Raft::new(context.node, config, network.clone(), log.clone(), machine).await.map_err(start_error)?;
        network.state.get_or_init(|| raft.server_metrics());
        if founding.is_some() {
            initialize_as_sole_voter(&raft, context).await?;
        }
        let (writer, writing) = Writer::new(raft.clone(), stop.clone());
        let election = Election::new(raft.clone(), writer.clone(), network);
        let agreement = SnapshotVerifier::new(dialer.clone(), lineage.clone(), registry.clone(), voting.voters_max);
        let service = RaftService {
            raft: raft.clone(),
            quorum: quorum.clone(),
            lineage: lineage.clone(),
            clocks: clocks.clone(),
            protocols: protocols.clone(),
            election: election.clone(),
            leadership: Leadership::new(dialer.clone(), lineage.clone(), registry.clone()),
            receiver: Receiver::new(raft.clone(), disk, digests, agreement),
            problems,
            log,
        };
        let file = context.data.registry_path();
        let lately = timing.election_max;
        let replicating = ReplicationMonitor {
            raft: raft.clone(),
            clocks: clocks.clone(),
            growth: LogGrowth::default(),
            file,
            lately,
        };
        let quotas = WriteQuotas::new(registry.clone());
        let resignations = context.resignations.clone();
        let in_flight = WritesInFlight::new(raft.clone(), registry.clone(), log_end);
        let local = Local { raft, clocks, protocols, quotas, writer, lineage, resignations, in_flight, return_within };
        let signer = Signer::new(context.node, context.identity.clone(), registry.clone());
        let proposer = Proposer { cluster: context.name.cluster.clone(), signer, local, dialer };
        let indirect_paths = context.data.read_node()?.and_then(|file| file.indirect_paths);
        let services = build_rpc_services(service, &proposer, registry, context.status.subscribe(), indirect_paths);
        let instance = Self {
            proposer,
            election,
            quorum,
            replicating,
            snapshot: due,
            services,
            stop,
            tasks: TaskTracker::new(),
            checkpoint,
        };
        instance.spawn(writing);
        instance.start_raft_tasks(context, pace);
        instance.start_member_tasks(context, rolled_back, founding);
        Ok(instance)
    }

    pub(super) fn raft(&self) -> &Raft {
        &self.proposer.local.raft
    }

    pub(super) fn lineage(&self) -> &LineageCheck {
        &self.proposer.local.lineage
    }

    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.stop.clone().run_until_cancelled_owned(task));
    }

    fn start_raft_tasks(&self, context: &NodeContext, pace: AdaptiveTiming) {
        let local = self.proposer.local.clone();
        let stop = || self.stop.clone();
        let ReplicationMonitor { raft, clocks, growth, lately, .. } = self.replicating.clone();
        self.spawn(clocks::monitor_clock(raft.clone(), clocks.clone(), stop()));
        self.spawn(snapshot::build_due_snapshots(raft.clone(), self.snapshot.clone(), stop()));
        let sources = status::StatusSources {
            raft,
            quorum: self.quorum.clone(),
            growth,
            clocks,
            lineage: local.lineage.clone(),
            pace,
        };
        self.spawn(status::publish_status(sources, context.status.clone(), stop()));
        self.spawn(membership::reconcile_membership(
            self.proposer.clone(),
            context.options.voting,
            lately,
            context.registry.subscribe(),
            stop(),
        ));
        // Not cancelled like the other tasks: this task must stop the heartbeats itself on shutdown.
        self.tasks.spawn(self.election.clone().run(stop()));
    }

    fn start_member_tasks(&self, context: &Arc<NodeContext>, rolled_back: RolledBack, founding: Option<Command>) {
        let keeper = RootKeyKeeper {
            node: context.node,
            federation: context.name.federation.clone(),
            opening_key: context.opening_key.clone(),
            lifetime: INTERMEDIATE_LIFETIME,
            proposer: self.proposer.clone(),
        };
        let metrics = self.raft().metrics();
        let leadership = move || {
            let metrics = metrics.borrow().clone();
            (metrics.state.is_leader(), metrics.membership_config.membership().voter_ids().collect())
        };
        self.spawn(keeper.run(leadership, context.registry.subscribe(), self.stop.clone()));
        if let Some(founding) = founding {
            self.spawn(records::propose_founding(context.clone(), self.proposer.clone(), founding));
        }
        self.spawn(records::persist_lineage(context.data.clone(), context.registry.subscribe()));
        self.spawn(records::record_rollback(context.data.clone(), self.lineage().clone(), rolled_back));
        self.spawn(records::deny_retired_keys(context.clone(), self.proposer.clone()));
        self.spawn(records::forget_expired_keys(context.clone(), self.proposer.clone()));
        self.spawn(records::propose_addresses(context.clone(), self.proposer.clone()));
    }

    /// Stops Raft. The file is closed when the last reference to this instance is dropped.
    pub(super) async fn shut_down(&self) {
        self.stop.cancel();
        self.tasks.close();
        self.tasks.wait().await;
        if let Err(error) = self.raft().shutdown().await {
            tracing::warn!(%error, "the registry's replica did not stop cleanly");
        }
        self.checkpoint.write().await;
    }
}

/// Builds the Raft network layer, with the lineage and rollback state from the data directory.
fn build_network(
    context: &NodeContext,
    registry: watch::Receiver<Arc<Registry>>,
    log: LogStore,
    rolled_back: RolledBack,
    is_founder: bool,
) -> Result<RaftClientFactory, DataDirError> {
    let file = context.data.read_node()?;
    let problems = ReplicationProblems::default();
    if file.as_ref().is_some_and(|file| file.rolled_back) {
        rolled_back.cancel();
    }
    let (discarded, mut origin) = file.map(|file| (file.discarded, file.origin)).unwrap_or_default();
    origin.is_founder = is_founder;
    Ok(RaftClientFactory {
        pace: AdaptiveTiming::new(context.options.timing),
        dialer: context.dialer.clone(),
        quorum: QuorumAck::default(),
        lineage: LineageCheck::new(
            context.own_name(),
            registry.clone(),
            discarded,
            origin,
            rolled_back,
            problems.clone(),
        ),
        clocks: context.options.clocks.clone(),
        protocols: Protocols::new(registry, context.peer_protocols.clone()),
        sending: TransferLimits::new(context.options.snapshot_rate),
        rest: Suspension::default(),
        problems,
        peer_states: PeerStates::default(),
        state: Arc::default(),
        log,
    })
}

/// Initializes Raft with this replica as the only voter, unless it is already initialized.
async fn initialize_as_sole_voter(raft: &Raft, NodeContext { node, name, .. }: &NodeContext) -> Result<(), StartError> {
    if raft.is_initialized().await.map_err(start_error)? {
        return Ok(());
    }
    let address =
        PeerAddress { cluster: name.cluster.clone(), gateway: name.gateway.clone(), east_west: name.east_west };
    raft.initialize(BTreeMap::from([(*node, RaftPeer(Some(address)))])).await.map_err(start_error)
}

fn build_rpc_services(
    raft: RaftService,
    proposer: &Proposer,
    registry: watch::Receiver<Arc<Registry>>,
    status: watch::Receiver<RegistryStatus>,
    indirect_paths: Option<IndirectPaths>,
) -> Routes {
    let elections = ElectionService::new(raft.election.clone(), raft.leadership.clone());
    let readmissions = ReadmissionService {
        proposer: proposer.clone(),
        registry: registry.clone(),
        quorum: raft.quorum.clone(),
        last_write_at: Mutex::default(),
    };
    let joins =
        JoinService::new(proposer.dialer.federation().clone(), proposer.clone(), registry, status, indirect_paths);
    let raft =
        RaftServer::new(raft).max_decoding_message_size(MESSAGE_LEN_MAX).max_encoding_message_size(MESSAGE_LEN_MAX);
    Routes::new(raft)
        .add_service(
            RegistryServer::new(RegistryService(proposer.local.clone())).max_decoding_message_size(COMMAND_LEN_MAX),
        )
        .add_service(ElectionServer::new(elections).max_decoding_message_size(COMMAND_LEN_MAX))
        .add_service(JoinServer::new(joins).max_decoding_message_size(COMMAND_LEN_MAX))
        .add_service(ReadmissionServer::new(readmissions).max_decoding_message_size(COMMAND_LEN_MAX))
        .prepare()
}
