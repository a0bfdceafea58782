//! Starts the tasks that follow the other gateways and write to the registry.

use std::sync::Arc;

use isthmus_config::GatewayConfig;
use isthmus_federation::{Handle, addresses, exports, migration};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::{PeerTable, Reach};
use isthmus_model::registry::node::NodeId;
use isthmus_sources::ObjectSource;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::GatewayContext;
use super::inputs::SharedWatch;
use crate::discovery::catch_up::CatchUp;
use crate::observe::audit;
use crate::observe::state::AdminState;
use crate::peering::exchange::{copy_catalog, copy_token_keys};

/// Starts the tasks that sync `config` and `catalog` to the registry, and that act on the health of `peers`.
pub(super) fn start_registry_tasks(
    handle: &Handle,
    own: NodeId,
    (config, catalog, peers): (&GatewayConfig, &SharedWatch<LocalCatalog>, &SharedWatch<PeerTable>),
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) {
    tasks.spawn(exports::sync(handle.clone(), own, catalog.clone(), peers.clone(), shutdown.clone()));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(notify_when_leader_is_down(handle.clone(), peers.clone())));
    tasks.spawn(addresses::keep_free(handle.clone(), shutdown.clone()));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(migration::record_roles(
        handle.clone(),
        own,
        peers.clone(),
    )));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(migration::require_signatures(handle.clone())));
    let log_audit = audit::log_records(config.data_dir.clone(), handle.registry());
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(log_audit));
    let declared = config.declare.clone().map(|declare| declare.0);
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(handle.clone().reconcile_declaration(declared)));
}

/// Notifies the local Raft learner when its leader is down. The learner would otherwise wait for the next of its
/// infrequent heartbeats.
async fn notify_when_leader_is_down(handle: Handle, mut peers: SharedWatch<PeerTable>) {
    let mut reported = None;
    while peers.changed().await.is_ok() {
        let leader = handle.status().borrow().leader;
        let lost = leader.filter(|leader| peers.borrow().get(leader).is_some_and(|peer| peer.reach == Reach::Down));
        if lost.is_some() && lost != reported {
            handle.report_leader_unresponsive();
        }
        reported = lost;
    }
}

impl GatewayContext {
    /// Starts the tasks that copy missing state from siblings, and that track this gateway's knowledge. Waits for the
    /// first answers.
    pub(super) async fn catch_up(
        &self,
        own: NodeId,
        replica: &Handle,
        source: &ObjectSource,
        state: &AdminState,
    ) -> CatchUp {
        let catch_up = CatchUp {
            own,
            replica: replica.clone(),
            view: self.view.clone(),
            peers: state.peers.clone(),
            has_asked_for_keys: Arc::default(),
        };
        if let Some(fallback) = source.fallback() {
            self.spawn(copy_catalog(catch_up.clone(), fallback));
        }
        self.spawn(copy_token_keys(catch_up.clone(), state.fetched.token_keys.clone()));
        self.spawn(catch_up.clone().publish(self.knowledge.clone()));
        catch_up.wait_for_first_answers().await;
        catch_up
    }
}
