//! A gateway's running replica of the registry.
//!
//! `supervisor` runs one Raft `instance` at a time. `takeover` and `follow` stop the instance, replace the registry and
//! start a new instance. The gateway's [`Handle`] stays valid throughout.
//!
//! A takeover has three steps:
//!
//! 1. `takeover` asks all members, has the root sign, and starts a registry with a new lineage.
//! 2. The other gateways refuse its Raft messages, and `follow` checks the signature against their own registry.
//! 3. Each of them stops its replica and reports its state. `peering` commits the restrictions that must stay in force,
//!    and responds with the snapshot from which that gateway starts.

mod announce;
mod context;
mod declaration;
mod file;
mod follow;
mod instance;
mod peering;
mod records;
mod rejoin_backoff;
mod succession;
mod supervisor;
mod takeover;

use std::sync::Arc;

use crate::raft::protocol::PeerProtocols;
use crate::raft::resignations::Resignation;
use crate::rpc::caller::GatewayCaller;
use context::NodeContext;
pub use file::StartError;
pub use follow::FollowError;
use isthmus_identity::LiveIdentity;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::attribution::Attribution;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::exposure::KeyHolders;
use isthmus_model::registry::node::NodeId;
use isthmus_model::registry::outcome::Outcome;
#[cfg(feature = "simulation")]
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::registry::takeover::SignedTakeover;
use isthmus_wire::peer::election_server::ElectionServer;
use isthmus_wire::peer::join_server::JoinServer;
use isthmus_wire::peer::peering_server::PeeringServer;
use isthmus_wire::peer::raft_server::RaftServer;
use isthmus_wire::peer::readmission_server::ReadmissionServer;
use isthmus_wire::peer::registry_server::RegistryServer;
use peering::PeeringService;
use supervisor::Supervisor;
pub use takeover::{TakeoverError, TakeoverPlan};
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::Status;
use tonic::service::Routes;

use crate::member::{EnrolledGateway, JoinService, ReadmissionService};
use crate::raft::config::ReplicaOptions;
use crate::raft::election::{ElectionService, NotHandedOver};
use crate::raft::network::MESSAGE_LEN_MAX;
use crate::raft::propose::{LeaderChecks, ProposeError, RegistryService};
use crate::raft::replicas::{Replicas, disk_usage};
use crate::raft::service::RaftService;
use crate::raft::status::RegistryStatus;
use crate::rpc::dial::Dialer;

/// A running replica. Its tasks end when the token that it was started with is cancelled.
pub struct LocalReplica {
    handle: Handle,
    tasks: TaskTracker,
}

/// Reads and writes the registry. Cheap to clone.
#[derive(Clone)]
pub struct Handle(Arc<Supervisor>);

impl Handle {
    /// Proposes a command and waits for its outcome.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose(&self, command: Command) -> Result<Outcome, ProposeError> {
        self.0.propose(command).await
    }

    /// Proposes a command that a person has run. The audit log names that person.
    ///
    /// # Errors
    /// [`ProposeError`].
    pub async fn propose_for(&self, command: Command, by: &Attribution) -> Result<Outcome, ProposeError> {
        self.0.propose_checked(command, LeaderChecks { attribution: Some(by), ..LeaderChecks::default() }).await
    }

    /// Proposes a command once. `None` if it is unknown whether the write was or will be committed.
    #[cfg(feature = "simulation")]
    pub async fn try_to_propose(&self, command: &Command) -> Option<Result<Outcome, Refusal>> {
        let proposer = self.0.running_instance()?.proposer.clone();
        proposer.try_once(command).await
    }

    /// Watches the committed state. Reads are local and may trail the leader.
    #[must_use]
    pub fn registry(&self) -> watch::Receiver<Arc<Registry>> {
        self.0.context.registry.subscribe()
    }

    /// Watches the registry's status.
    #[must_use]
    pub fn status(&self) -> watch::Receiver<RegistryStatus> {
        self.0.context.status.subscribe()
    }

    /// Transfers leadership to another voter before this gateway stops. Takes about a second, during which nothing is
    /// committed.
    ///
    /// # Errors
    /// [`NotHandedOver`]; the other voters then elect a leader once this gateway is gone.
    pub async fn hand_over(&self) -> Result<NodeId, NotHandedOver> {
        self.0.running_instance().ok_or(NotHandedOver::DoesNotLead)?.election.hand_over().await
    }

    /// Asks the leader to move this gateway's vote to a sibling gateway before shutdown. Returns whether the vote was
    /// moved.
    pub async fn hand_over_vote(&self) -> bool {
        announce::hand_over_vote(&self.0.context).await
    }

    /// Whether the gateway `node` has announced its shutdown in the last seconds.
    #[must_use]
    pub fn is_stopping(&self, node: NodeId) -> bool {
        self.0.context.resignations.resigned_gateways(Resignation::Stopping).contains(&node)
    }

    /// Previews a takeover by this gateway. With `despite_quorum`, a takeover is allowed even with a quorum, if all
    /// administrators are lost.
    ///
    /// # Errors
    /// [`TakeoverError`], if the takeover would be refused.
    pub async fn plan_takeover(&self, despite_quorum: bool) -> Result<TakeoverPlan, TakeoverError> {
        takeover::plan(&self.0, despite_quorum).await
    }

    /// Performs a registry takeover. It is either signed offline with the root key, or signed here with this gateway's
    /// copy of that key.
    ///
    /// # Errors
    /// [`TakeoverError`].
    pub async fn take_over(
        &self,
        signed: Option<SignedTakeover>,
        despite_quorum: bool,
        by: Option<Attribution>,
    ) -> Result<(), TakeoverError> {
        let supervisor = self.0.clone();
        // Spawn a task, so that a cancelled caller does not leave the replica stopped.
        tokio::spawn(async move { takeover::take_over(&supervisor, signed, despite_quorum, by).await })
            .await
            .map_err(file::start_error)?
    }

    /// Replaces this gateway's registry with the registry of `cluster`. The local cluster's other gateways then do the
    /// same.
    ///
    /// # Errors
    /// [`FollowError`].
    pub async fn follow_registry_of(&self, cluster: ClusterName) -> Result<(), FollowError> {
        let supervisor = self.0.clone();
        tokio::spawn(async move { follow::follow_chosen_registry(&supervisor, &cluster).await })
            .await
            .map_err(file::start_error)?
    }

    /// Checks that the caller's federation founding time, `theirs`, matches the local one.
    ///
    /// # Errors
    /// `FAILED_PRECONDITION` if the caller belongs to another founding, which is also reported as a problem.
    pub fn check_founding(&self, theirs: Option<u64>, caller: &GatewayCaller) -> Result<(), Status> {
        self.0.check_founding(theirs, caller)
    }

    /// Reports that the leader is unresponsive, so that missing heartbeats are no longer treated as a deliberate pause.
    pub fn report_leader_unresponsive(&self) {
        self.0.running_instance().inspect(|instance| instance.quorum.end_pause());
    }

    /// Whether a quorum has confirmed this replica since it started, and it has applied the entries that it received.
    #[must_use]
    pub fn has_caught_up(&self) -> bool {
        let is_confirmed = self.0.running_instance().is_some_and(|instance| instance.quorum.age().is_some());
        let status = self.status().borrow().clone();
        is_confirmed && status.applied >= status.last_log
    }

    /// Returns the replication progress of all replicas.
    #[must_use]
    pub fn replicas(&self) -> Replicas {
        self.0.running_instance().map(|instance| instance.replicating.current_state()).unwrap_or_else(|| {
            let (file_bytes, disk_free_bytes) = disk_usage(&self.0.context.data.registry_path());
            Replicas { file_bytes, disk_free_bytes, ..Replicas::default() }
        })
    }

    /// The cluster that this gateway writes for.
    #[must_use]
    pub fn cluster(&self) -> &ClusterName {
        &self.0.context.name.cluster
    }

    /// Returns the last known protocol versions of the other gateways.
    #[must_use]
    pub fn peer_protocols(&self) -> &PeerProtocols {
        &self.0.context.peer_protocols
    }

    /// Returns the clusters that this gateway knows to have had a root's key.
    #[must_use]
    pub fn key_holders(&self) -> KeyHolders {
        self.0.context.key_holders.lock().clone()
    }

    /// Channels to other gateways.
    #[must_use]
    pub fn dialer(&self) -> &Dialer {
        &self.0.context.dialer
    }
}

impl LocalReplica {
    /// Starts the replica of `member`. Its services must be served before others can reach it.
    ///
    /// # Errors
    /// [`StartError`].
    pub async fn start(
        member: &mut EnrolledGateway,
        identity: LiveIdentity,
        options: ReplicaOptions,
        shutdown: CancellationToken,
    ) -> Result<Self, StartError> {
        let context = NodeContext::new(member, identity, options, shutdown.clone());
        let supervisor = Arc::new(Supervisor::start(context, member.founding.take()).await?);
        let tasks = TaskTracker::new();
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(supervisor.clone().resume_after_errors()));
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(follow::follow_takeovers(supervisor.clone())));
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(records::persist_protocols(supervisor.context.clone())));
        let key_holders = records::persist_key_holders(supervisor.context.clone());
        tasks.spawn(shutdown.clone().run_until_cancelled_owned(key_holders));
        tasks.spawn(
            shutdown.clone().run_until_cancelled_owned(announce::ask_for_heartbeats(supervisor.context.clone())),
        );
        tasks.spawn(shutdown.run_until_cancelled_owned(announce::repeat_announcements(supervisor.context.clone())));
        Ok(Self { handle: Handle(supervisor), tasks })
    }

    /// The handle for reading and writing the registry.
    #[must_use]
    pub fn handle(&self) -> &Handle {
        &self.handle
    }

    /// The gRPC services for other gateways, to be served under the gateways' SNI.
    #[must_use]
    pub fn gateway_services(&self) -> Routes {
        let supervisor = &self.handle.0;
        self.join_services()
            .add_service(supervisor.service_proxy::<RaftServer<RaftService>>())
            .add_service(supervisor.service_proxy::<RegistryServer<RegistryService>>())
            .add_service(supervisor.service_proxy::<ElectionServer<ElectionService>>())
            .add_service(
                PeeringServer::new(PeeringService::new(supervisor.clone())).max_decoding_message_size(MESSAGE_LEN_MAX),
            )
    }

    /// The gRPC services for joins and readmissions, to be served under the federation's join SNI.
    #[must_use]
    pub fn join_services(&self) -> Routes {
        Routes::new(self.handle.0.service_proxy::<JoinServer<JoinService>>())
            .add_service(self.handle.0.service_proxy::<ReadmissionServer<ReadmissionService>>())
    }

    /// Stops replicating, once the token that it was started with is cancelled.
    pub async fn stop(self) {
        self.tasks.close();
        self.tasks.wait().await;
        self.handle.0.stop().await;
    }
}
