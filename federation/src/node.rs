//! A gateway's running replica of the registry.

use std::collections::BTreeMap;
use std::future::pending;
use std::net::SocketAddr;
use std::num::NonZeroU64;
use std::sync::Arc;
use std::time::Duration;

use isthmus_identity::{INTERMEDIATE_LIFETIME, LiveIdentity};
#[cfg(feature = "simulation")]
use isthmus_model::command::Refusal;
use isthmus_model::command::{Command, Outcome};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_wire::peer::election_server::ElectionServer;
use isthmus_wire::peer::join_server::JoinServer;
use isthmus_wire::peer::raft_server::RaftServer;
use isthmus_wire::peer::registry_server::RegistryServer;
use tokio::sync::watch;
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use crate::member::data_dir::{DataDir, DataDirError, NodeFile};
use crate::member::{JoinService, Keeper, Member};
use crate::raft::config::{Options, raft_config};
use crate::raft::election::{Election, ElectionService, NotHandedOver};
use crate::raft::leadership::Leadership;
use crate::raft::lineage::{self, LineageCheck, RolledBack};
use crate::raft::network::{MESSAGE_LEN_MAX, Network};
use crate::raft::peer_state::PeerStates;
use crate::raft::problems::ReplicationProblems;
use crate::raft::propose::{Local, ProposeError, Proposer, RegistryService};
use crate::raft::protocol::Protocols;
use crate::raft::quota::Quotas;
use crate::raft::replicas::{Growth, Replicating};
use crate::raft::service::RaftService;
use crate::raft::signature::Signer;
use crate::raft::snapshot::{self, Agreement, Receiver, Sending};
use crate::raft::status::{self, QuorumAck, RegistryStatus};
use crate::raft::store::{self, Disk, LogStore, StateMachine};
use crate::raft::types::Raft;
use crate::raft::writer::{Suspension, Writer};
use crate::raft::{clocks, membership};
use crate::rpc::dial::Dialer;
use crate::rpc::peer::{Peer, PeerAddress};

/// The size of a JSON command for the largest export (64 ports and 64 identities), with headroom.
const COMMAND_LEN_MAX: usize = 64 << 10;
/// How long a gateway that is being replaced may hold on to the data directory.
const PREDECESSOR_PATIENCE: Duration = Duration::from_secs(5);
const REOPEN_PAUSE: Duration = Duration::from_millis(20);

/// An error in starting a replica.
#[derive(Debug, thiserror::Error)]
pub enum StartError {
    /// The registry file could not be opened.
    #[error(transparent)]
    Store(#[from] store::OpenError),
    /// The registry file that this gateway had is missing.
    #[error(
        "the registry at {path}, which this gateway had, is gone. If a restore or a recovery was interrupted, run it again. \
         If the disk was lost and most voters are up, move the data directory away and join again with a new token. If most \
         voters are lost, recover on one that is left (isthmus registry recover) or restore a backup. If that was done on \
         another gateway: isthmus registry discard"
    )]
    RegistryGone {
        /// The file's path.
        path: String,
    },
    /// The registry file is not the one that this gateway had.
    #[error(
        "the registry at {path} is not the one that this gateway had: put the data directory together again as it was"
    )]
    RegistrySwapped {
        /// The file's path.
        path: String,
    },
    /// The data directory could not be read or updated.
    #[error(transparent)]
    DataDir(#[from] DataDirError),
    /// The Raft timing is invalid.
    #[error("raft timing: {0}: `heartbeat` must be below `election_min`, and that below `election_max`")]
    Timing(#[from] Box<openraft::ConfigError>),
    /// The Raft library stopped.
    #[error("the registry's replica stopped: {0}; check the disk under the data directory")]
    Raft(String),
}

/// A running replica. Its tasks end when the token that it was started with is cancelled.
pub struct Replica {
    handle: Handle,
    raft: Raft,
    quorum: QuorumAck,
    lineage: LineageCheck,
    problems: ReplicationProblems,
    log: LogStore,
    receiver: Receiver,
    tasks: TaskTracker,
}

/// Reads and writes the registry. Cheap to clone.
#[derive(Clone)]
pub struct Handle {
    proposer: Proposer,
    registry: watch::Receiver<Arc<Registry>>,
    status: watch::Receiver<RegistryStatus>,
    replicating: Replicating,
    election: Election,
}

impl Handle {
    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.proposer.propose(command).await
    }

    /// Proposes a command once. `None` if it is unknown whether the write was or will be committed.
    #[cfg(feature = "simulation")]
    pub async fn try_to_propose(&self, command: &Command) -> Option<Result<Outcome, Refusal>> {
        self.proposer.try_once(command).await
    }

    /// Watches the committed state. Reads are local and may trail the leader.
    #[must_use]
    pub fn registry(&self) -> watch::Receiver<Arc<Registry>> {
        self.registry.clone()
    }

    /// Watches the registry's status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<RegistryStatus> {
        self.status.clone()
    }

    /// Transfers leadership to another voter before this gateway stops. Takes about a second, during which nothing is
    /// committed.
    ///
    /// # Errors
    /// [`NotHandedOver`]; the other voters then elect a leader once this gateway is gone.
    pub async fn hand_over(&self) -> Result<NodeId, NotHandedOver> {
        self.election.hand_over().await
    }

    /// Gives access to the replicas' progress.
    #[must_use]
    pub fn replicating(&self) -> &Replicating {
        &self.replicating
    }

    /// The cluster that this gateway writes for.
    #[must_use]
    pub fn cluster(&self) -> &ClusterName {
        &self.proposer.cluster
    }

    /// Channels to other gateways.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.proposer.dialer
    }
}

impl Replica {
    /// Starts the replica of `member`. Its services must be served before others can reach it.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
        member: &mut Member,
        identity: LiveIdentity,
        options: Options,
        shutdown: CancellationToken,
    ) -> Result<Self, StartError> {
        let Options { timing, voting, clocks, connect, disk, snapshot_rate, entries_per_snapshot, .. } = options;
        let (log, machine) = own_store(member, &disk, entries_per_snapshot).await?;
        let (registry, due, digests) = (machine.watch(), machine.due(), machine.digests());
        let (rolled_back, problems) = (RolledBack::new(), ReplicationProblems::default());
        let lineage = lineage_check(member, registry.clone(), rolled_back.clone(), problems.clone())?;
        let signer = Signer::new(member.node, identity.clone(), registry.clone());
        let dialer = Dialer::new(member.name.federation.clone(), identity, connect);
        let dialer = dialer.with_siblings(member.name.cluster.clone(), options.siblings);
        let quorum = QuorumAck::default();
        let config = Arc::new(raft_config(&member.name.federation, timing, entries_per_snapshot)?);
        let protocols = Protocols::new(registry.clone());
        let network = Network {
            dialer: dialer.clone(),
            quorum: quorum.clone(),
            lineage: lineage.clone(),
            clocks: clocks.clone(),
            protocols: protocols.clone(),
            sending: Sending::new(snapshot_rate),
            rest: Suspension::default(),
            problems: problems.clone(),
            peer_states: PeerStates::default(),
            log: log.clone(),
        };
        let raft = Raft::new(member.node, config, network.clone(), log.clone(), machine).await.map_err(fatal)?;
        let (publish, status) = watch::channel(RegistryStatus::default());
        let (writer, writing) = Writer::new(raft.clone(), shutdown.clone());
        let election = Election::new(raft.clone(), writer.clone(), network, timing);
        let agreement = Agreement::new(dialer.clone(), lineage.clone(), registry.clone(), voting.seats);
        let receiver = Receiver::new(raft.clone(), disk, digests, agreement);
        let local = Local::new(&raft, &clocks, &lineage, protocols, Quotas::new(registry.clone()), writer);
        let proposer = Proposer { cluster: member.name.cluster.clone(), signer, local, dialer };
        let growth = Growth::default();
        let replicating = Replicating {
            raft: raft.clone(),
            clocks: clocks.clone(),
            growth: growth.clone(),
            file: member.data.registry(),
            lately: timing.election_max,
        };
        let handle = Handle { proposer, registry: registry.clone(), status, replicating, election: election.clone() };
        let tasks = TaskTracker::new();
        let sources = status::StatusSources {
            raft: raft.clone(),
            quorum: quorum.clone(),
            growth,
            clocks: clocks.clone(),
            lineage: lineage.clone(),
            patience: timing.election_max,
        };
        tasks.spawn(status::keep(sources, publish, shutdown.clone()));
        // Wait for the first real status, so that no caller sees the default one.
        let mut first = handle.status();
        let _ = first.wait_for(|status| status.node == member.node).await;
        tasks.spawn(clocks::keep(raft.clone(), clocks.clone(), shutdown.clone()));
        tasks.spawn(writing);
        tasks.spawn(snapshot::build(raft.clone(), due, shutdown.clone()));
        tasks.spawn(election.keep(shutdown.clone()));
        tasks.spawn(membership::keep(raft.clone(), clocks, voting, timing.election_max, registry, shutdown.clone()));
        let replica = Self { handle, raft, quorum, lineage, problems, log, receiver, tasks };
        replica.start_member_tasks(member, rolled_back, options.outside, shutdown).await?;
        Ok(replica)
    }

    /// Starts a member's tasks other than replication.
    async fn start_member_tasks(
        &self,
        member: &mut Member,
        rolled_back: RolledBack,
        outside: Option<watch::Receiver<Option<SocketAddr>>>,
        shutdown: CancellationToken,
    ) -> Result<(), StartError> {
        self.keep_root(member, &shutdown);
        if let Some(founding) = member.founding.take() {
            self.initialize(member).await?;
            self.tasks.spawn(found(self.handle.clone(), founding, member.data.clone(), shutdown.clone()));
        }
        let known = self.handle.registry();
        self.tasks.spawn(keep_lineage(member.data.clone(), known, shutdown.clone()));
        self.tasks.spawn(record_rollback(member.data.clone(), self.lineage.clone(), rolled_back, shutdown.clone()));
        self.tasks.spawn(announce(self.handle.clone(), member.node, member.name.clone(), outside, shutdown));
        Ok(())
    }

    /// Starts the task that signs and seals with the root key whenever that key is sealed to this gateway.
    fn keep_root(&self, member: &Member, shutdown: &CancellationToken) {
        let keeper = Keeper {
            node: member.node,
            federation: member.name.federation.clone(),
            opening_key: member.opening_key.clone(),
            lifetime: INTERMEDIATE_LIFETIME,
            proposer: self.handle.proposer.clone(),
        };
        let metrics = self.raft.metrics();
        let leadership = move || {
            let metrics = metrics.borrow().clone();
            (metrics.state.is_leader(), metrics.membership_config.membership().voter_ids().collect())
        };
        self.tasks.spawn(keeper.keep(leadership, self.handle.registry(), shutdown.clone()));
    }

    /// Initializes Raft with this replica as the only voter, unless it is already initialized.
    async fn initialize(&self, member: &Member) -> Result<(), StartError> {
        if self.raft.is_initialized().await.map_err(fatal)? {
            return Ok(());
        }
        let name = &member.name;
        let address =
            PeerAddress { cluster: name.cluster.clone(), gateway: name.gateway.clone(), east_west: name.east_west };
        let first = BTreeMap::from([(member.node, Peer(Some(address)))]);
        self.raft.initialize(first).await.map_err(fatal)
    }

    /// The handle for reading and writing the registry.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// The gRPC services for other gateways, to be served under the gateways' SNI.
    #[must_use]
    pub fn gateway_services(&self) -> Routes {
        let local = &self.handle.proposer.local;
        let leadership = Leadership::new(self.handle.dialer().clone(), self.lineage.clone(), self.handle.registry());
        let raft = RaftService {
            raft: self.raft.clone(),
            quorum: self.quorum.clone(),
            lineage: self.lineage.clone(),
            clocks: local.clocks.clone(),
            protocols: local.protocols.clone(),
            election: self.handle.election.clone(),
            leadership: leadership.clone(),
            receiver: self.receiver.clone(),
            problems: self.problems.clone(),
            log: self.log.clone(),
        };
        let raft =
            RaftServer::new(raft).max_decoding_message_size(MESSAGE_LEN_MAX).max_encoding_message_size(MESSAGE_LEN_MAX);
        let elections = ElectionService::new(self.handle.election.clone(), leadership);
        let registry = RegistryServer::new(RegistryService(local.clone())).max_decoding_message_size(COMMAND_LEN_MAX);
        let elections = ElectionServer::new(elections).max_decoding_message_size(COMMAND_LEN_MAX);
        Routes::new(raft).add_service(registry).add_service(elections).add_service(self.join_server())
    }

    /// The gRPC service for newcomers, to be served under the federation's join SNI.
    #[must_use]
    pub fn join_services(&self) -> Routes {
        Routes::new(self.join_server())
    }

    fn join_server(&self) -> JoinServer<JoinService> {
        let proposer = self.handle.proposer.clone();
        let federation = proposer.dialer.federation().clone();
        let service = JoinService::new(federation, proposer, self.handle.registry.clone());
        JoinServer::new(service).max_decoding_message_size(COMMAND_LEN_MAX)
    }

    /// Stops replicating, once the token that it was started with is cancelled.
    pub async fn stop(self) {
        self.tasks.close();
        self.tasks.wait().await;
        if let Err(error) = self.raft.shutdown().await {
            tracing::warn!(%error, "the registry's replica did not stop cleanly");
        }
    }
}

fn fatal(error: impl std::fmt::Display) -> StartError {
    StartError::Raft(error.to_string())
}

/// The lineage check, with what the data directory records of this gateway.
fn lineage_check(
    member: &Member,
    registry: watch::Receiver<Arc<Registry>>,
    rolled_back: RolledBack,
    problems: ReplicationProblems,
) -> Result<LineageCheck, DataDirError> {
    let file = member.data.read_node()?;
    if file.as_ref().is_some_and(|file| file.rolled_back) {
        rolled_back.cancel();
    }
    let discarded = file.map(|file| file.discarded).unwrap_or_default();
    let own_name = format!("{}/{}", member.name.cluster, member.name.gateway);
    Ok(LineageCheck::new(own_name, registry, discarded, rolled_back, problems))
}

/// Records in the data directory that it was rolled back, so that the gateway knows after a restart.
async fn record_rollback(data: DataDir, lineage: LineageCheck, rolled_back: RolledBack, shutdown: CancellationToken) {
    if shutdown.run_until_cancelled(rolled_back.cancelled()).await.is_none() {
        return;
    }
    tracing::error!("{}", lineage.rollback_message());
    if let Err(error) = data.update_node(NodeFile::with_rollback) {
        tracing::error!(%error, "cannot record that the data directory was rolled back");
    }
}

/// Records the registry's lineage in the data directory whenever it changes.
async fn keep_lineage(data: DataDir, mut registry: watch::Receiver<Arc<Registry>>, shutdown: CancellationToken) {
    loop {
        let noted = registry.borrow_and_update().clone();
        if let Err(error) = data.update_node(|file| file.with_lineage(lineage::mark(&noted))) {
            tracing::error!(%error, "the lineage of the registry could not be written down");
        }
        let known = noted.lineage().copied();
        let other = |registry: &Arc<Registry>| registry.lineage().copied() != known;
        tokio::select! {
            () = shutdown.cancelled() => return,
            changed = registry.wait_for(other) => if changed.is_err() { return },
        }
    }
}

/// Proposes the founding until it is committed. After a restart, replaying the log usually suffices; repeating the
/// founding changes nothing.
async fn found(handle: Handle, founding: Command, data: DataDir, shutdown: CancellationToken) {
    while handle.registry.borrow().federation().is_none() {
        tokio::select! {
            () = shutdown.cancelled() => return,
            result = handle.propose(founding.clone()) => match result {
                Ok(_) => tracing::info!(cluster = %handle.proposer.cluster, "founded the federation"),
                Err(error) => tracing::warn!(%error, "the federation is not on record yet"),
            },
        }
    }
    // With the founding committed, this gateway is an ordinary member.
    if let Err(error) = data.forget_founding() {
        tracing::warn!(%error, "a file that is not needed any more stays");
    }
}

/// Updates the registry whenever this gateway's addresses or locality differ from the recorded ones.
async fn announce(
    handle: Handle,
    node: NodeId,
    name: crate::member::GatewayName,
    mut outside: Option<watch::Receiver<Option<SocketAddr>>>,
    shutdown: CancellationToken,
) {
    let mut registry = handle.registry();
    loop {
        let agreed = registry.borrow_and_update().clone();
        let east_west = match &mut outside {
            Some(outside) => *outside.borrow_and_update(),
            None => Some(name.east_west),
        };
        let outdated = agreed.nodes().get(&node).and_then(|known| {
            let east_west = east_west.unwrap_or(known.east_west);
            let is_same =
                (known.east_west, known.control) == (east_west, name.control) && known.locality == name.locality;
            (!is_same).then_some(east_west)
        });
        if let Some(east_west) = outdated {
            let (control, locality) = (name.control, name.locality.clone());
            match handle.propose(Command::UpdateNode { node, east_west, control, locality }).await {
                Ok(_) => tracing::info!(%east_west, "told the federation this gateway's address"),
                Err(error) => tracing::warn!(%error, "this gateway's address is not agreed yet"),
            }
        }
        let moved = async {
            let changed = match &mut outside {
                Some(outside) => outside.changed().await.is_ok(),
                None => false,
            };
            if !changed {
                pending::<()>().await;
            }
        };
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = moved => {}
            changed = registry.changed() => if changed.is_err() { return },
        }
    }
}

/// Opens the gateway's store. A gateway that had a registry never starts with an empty one: as a voter it would have
/// forgotten entries that it acknowledged.
async fn own_store(member: &Member, disk: &Disk, interval: NonZeroU64) -> Result<(LogStore, StateMachine), StartError> {
    let (path, shown) = (member.data.registry(), || member.data.registry().display().to_string());
    let known = member.data.read_node()?.and_then(|file| file.registry);
    if known.is_some() && !path.exists() {
        return Err(StartError::RegistryGone { path: shown() });
    }
    let (log, machine) = open_store(member, disk).await?;
    let found = log.id().map_err(fatal)?;
    if known.is_some() && found != known {
        return Err(StartError::RegistrySwapped { path: shown() });
    }
    if let Some(found) = found {
        member.data.update_node(|file| file.with_registry(found))?;
    }
    // Left over if a recovery was killed in its last step.
    member.data.remove(&member.data.recovery())?;
    Ok((log, machine.with_interval(interval)))
}

/// Opens the store, waiting a little for a predecessor that is still finishing its requests.
async fn open_store(member: &Member, disk: &Disk) -> Result<(LogStore, StateMachine), store::OpenError> {
    let path = member.data.registry();
    let deadline = Instant::now() + PREDECESSOR_PATIENCE;
    loop {
        match store::open(&path, disk) {
            Err(store::OpenError::InUse { .. }) if Instant::now() < deadline => {
                tokio::time::sleep(REOPEN_PAUSE).await;
            }
            result => return result,
        }
    }
}
