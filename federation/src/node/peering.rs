//! The `Peering` gRPC service: reports this replica's state, and lets gateways rejoin after a takeover.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ClusterName;
use isthmus_model::name::spiffe::Principal;
use isthmus_model::registry::command::{CarriedChange, Command};
use isthmus_model::registry::merge::RejoinMode;
use isthmus_model::rules::external::is_metadata_service;
use isthmus_wire::peer::{Greeting, RejoinPiece, RejoinRequest, ReplicaState, peering_server};
use tokio::sync::{Mutex, mpsc};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::instance::COMMAND_LEN_MAX;
use super::rejoin_backoff::RejoinBackoff;
use super::supervisor::Supervisor;
use crate::raft::codec;
use crate::raft::lineage::lineage_mark;
use crate::raft::propose::ProposeError;
use crate::raft::resignations::Resignation;
use crate::raft::status::Role;
use crate::raft::types::{Encoded, SnapshotImage};
use crate::rpc::caller::{self, GatewayCaller};
use crate::rpc::peer::PeerAddress;

/// Maximum number of clusters that rejoin concurrently; keepers are exempt. Each rejoin holds a snapshot in memory.
/// Refused clusters retry.
const CONCURRENT_REJOINS_MAX: usize = 4;
/// How long a rejoining gateway may take to read one snapshot chunk.
const CHUNK_TIMEOUT: Duration = Duration::from_secs(15);
/// The size of a snapshot chunk in bytes. A chunk takes 2 s on a 1 Mbit/s link.
const CHUNK_LEN: usize = 256 << 10;

type RejoinItem = Result<RejoinPiece, Status>;

pub(super) struct PeeringService {
    supervisor: Arc<Supervisor>,
    /// The snapshot stream of each cluster with a rejoin in progress.
    rejoins: Mutex<BTreeMap<ClusterName, mpsc::WeakSender<RejoinItem>>>,
    /// Locked from planning a merge until its last write, so that the next merge is planned on the updated registry.
    merge_lock: Mutex<RejoinBackoff>,
}

impl PeeringService {
    pub(super) fn new(supervisor: Arc<Supervisor>) -> Self {
        Self { supervisor, rejoins: Mutex::default(), merge_lock: Mutex::default() }
    }

    /// Records the shutdown or address change that a member announces in its greeting.
    fn record_greeting(&self, caller: &GatewayCaller, greeting: &Greeting) {
        let context = &self.supervisor.context;
        let registry = self.supervisor.context.committed_registry();
        let Principal::Gateway(name) = &caller.id().principal else { return };
        let Some((id, node)) = registry.member(caller.cluster(), name) else { return };
        context.dialer.refusals().record_accepting(&PeerAddress::from(node).key());
        context.dialer.link(&node.into()).wake();
        if greeting.stopping {
            context.resignations.record(Resignation::Stopping, id);
        }
        // Accept the new address only if the registry would accept it.
        let is_valid =
            |address: &SocketAddr| registry.check_address(address).is_ok() && !is_metadata_service(address.ip());
        if let Some(east_west) = greeting.moved_to.parse().ok().filter(is_valid) {
            context.dialer.record_announced_address(PeerAddress { east_west, ..node.into() });
        }
    }

    /// Opens the snapshot stream for a rejoin, which occupies a slot until the sender is dropped. Keepers are exempt
    /// from the limit, so other clusters cannot block them.
    async fn admit_rejoin(
        &self,
        cluster: &ClusterName,
    ) -> Result<(mpsc::Sender<RejoinItem>, ReceiverStream<RejoinItem>), Status> {
        let is_keeper = self.supervisor.context.committed_registry().keeper_clusters().contains(cluster);
        let mut returns = self.rejoins.lock().await;
        returns.retain(|_, sender| sender.strong_count() > 0);
        if returns.contains_key(cluster) || (returns.len() >= CONCURRENT_REJOINS_MAX && !is_keeper) {
            return Err(Status::resource_exhausted("too many gateways are rejoining at once: try again"));
        }
        let (sender, receiver) = mpsc::channel(1);
        returns.insert(cluster.clone(), sender.downgrade());
        Ok((sender, receiver.into()))
    }

    /// Commits the changes from the caller's registry, and returns the resulting snapshot; `None` for a dry run.
    async fn merge_caller_registry(
        &self,
        caller: &GatewayCaller,
        request: RejoinRequest,
    ) -> Result<Option<SnapshotImage>, Status> {
        let context = &self.supervisor.context;
        let mut repeats = self.merge_lock.lock().await;
        if let Some(wait) = repeats.remaining_delay(request.node, Instant::now()) {
            let seconds = wait.as_secs() + 1;
            return Err(Status::resource_exhausted(format!(
                "this gateway rejoined too recently: try again in {seconds} s"
            )));
        }
        let conflict = |why: &dyn ToString| Status::failed_precondition(why.to_string());
        let report = codec::read(&request.report).map_err(|error| conflict(&error))?;
        let consent = if request.chosen { RejoinMode::Operator } else { RejoinMode::Automatic };
        let planned = context.committed_registry().plan_rejoin(
            &context.name.cluster,
            (caller.cluster(), request.node),
            &report,
            consent,
        );
        let changes = planned.map_err(|error| conflict(&error))?;
        if request.dry_run {
            return Ok(None);
        }
        repeats.record(request.node, Instant::now());
        let ended: Vec<_> = serde_json::from_slice(&request.ended_maintenance).unwrap_or_default();
        for command in context.committed_registry().maintenance_to_end(caller.cluster(), &ended) {
            if let Err(error) = self.supervisor.propose(command).await {
                tracing::warn!(%error, "cannot record that the rejoining cluster ended a drain or evacuation");
            }
        }
        let mut before = 0;
        // Only a keeper can commit a rejoin. A gateway that rejoins through a non-keeper has no changes to merge, and
        // gets the latest snapshot.
        let is_keeper = context.committed_registry().keeper_clusters().contains(&context.name.cluster);
        for changes in if is_keeper { split_into_batches(changes) } else { Vec::new() } {
            before = context.committed_registry().revision();
            self.supervisor.propose(Command::Merge { changes }).await.map_err(|error| match error {
                ProposeError::Refused(refusal) => conflict(&refusal),
                error @ ProposeError::NoQuorum { .. } => Status::unavailable(error.to_string()),
            })?;
        }
        let image = self.supervisor.running_instance().map(|instance| instance.snapshot.borrow().clone());
        let image = image.filter(|image| image.registry.revision() > before);
        image.map(Some).ok_or_else(|| Status::unavailable("the peer has not applied the rejoin yet"))
    }
}

/// Divides changes into commands that can be forwarded to the leader.
fn split_into_batches(changes: Vec<CarriedChange>) -> Vec<Vec<CarriedChange>> {
    let mut batches = Vec::<Vec<CarriedChange>>::new();
    let mut room = 0;
    for change in changes {
        let len = serde_json::to_vec(&change).map_or(0, |json| json.len());
        match batches.last_mut().filter(|_| len <= room) {
            Some(batch) => batch.push(change),
            None => {
                batches.push(vec![change]);
                room = COMMAND_LEN_MAX / 2;
            }
        }
        room = room.saturating_sub(len);
    }
    batches
}

#[tonic::async_trait]
impl peering_server::Peering for PeeringService {
    type RejoinStream = ReceiverStream<RejoinItem>;

    async fn greet(&self, request: Request<Greeting>) -> Result<Response<ReplicaState>, Status> {
        let caller = caller::calling_gateway(&request)?;
        self.supervisor.check_founding(request.get_ref().founded_at, &caller)?;
        self.record_greeting(&caller, request.get_ref());
        let context = &self.supervisor.context;
        let registry = context.committed_registry();
        let status = context.status.borrow().clone();
        let takes_part = status.role != Role::Stopped
            && self.supervisor.running_instance().is_some_and(|instance| instance.lineage().may_participate());
        Ok(Response::new(ReplicaState {
            lineage: lineage_mark(&registry).0,
            revision: registry.revision(),
            takes_part,
            has_quorum: takes_part && status.leader.is_some(),
            takeovers: registry.forks().iter().filter_map(|fork| serde_json::to_vec(&fork.signed).ok()).collect(),
            choice: context.choice.borrow().clone(),
        }))
    }

    async fn rejoin(&self, request: Request<RejoinRequest>) -> Result<Response<Self::RejoinStream>, Status> {
        let caller = caller::calling_gateway(&request)?;
        let (sender, pieces) = self.admit_rejoin(caller.cluster()).await?;
        let Some(image) = self.merge_caller_registry(&caller, request.into_inner()).await? else {
            return Ok(Response::new(pieces));
        };
        let encoded = self.supervisor.context.options.disk.run(move || Encoded::from_image(&image).ok()).await;
        let bytes = encoded.ok().flatten().ok_or_else(|| Status::internal("the snapshot cannot be encoded"))?.bytes;
        tokio::spawn(async move {
            for data in bytes.chunks(CHUNK_LEN) {
                if sender.send_timeout(Ok(RejoinPiece { data: data.to_vec() }), CHUNK_TIMEOUT).await.is_err() {
                    return;
                }
            }
        });
        Ok(Response::new(pieces))
    }
}
