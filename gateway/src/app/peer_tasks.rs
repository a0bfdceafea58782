//! Starts the tasks that follow the other gateways and write to the registry.

use std::sync::Arc;

use isthmus_config::GatewayConfig;
use isthmus_federation::{Handle, addresses, exports, signing};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::PeerTable;
use isthmus_model::registry::node::NodeId;
use isthmus_sources::ObjectSource;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use super::GatewayContext;
use super::inputs::SharedWatch;
use crate::catch_up::CatchUp;
use crate::paths::PathTable;
use crate::peers::{PeerWatcher, adopt_voters_reports, copy_catalog, copy_token_keys, notify_when_leader_is_down};
use crate::quotas::Quotas;
use crate::state::AdminState;

/// Starts the tasks that watch the other gateways and sync `config` and `catalog` to the registry. Returns the quotas
/// and the peers' health.
pub(super) fn start_peer_tasks(
    handle: &Handle,
    own: NodeId,
    (config, catalog, paths): (&GatewayConfig, &SharedWatch<LocalCatalog>, &PathTable),
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> (Quotas, SharedWatch<PeerTable>) {
    let quotas = Quotas::new(handle.status());
    let (table, peers) = watch::channel(Arc::default());
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(adopt_voters_reports(handle.clone(), table.clone())));
    let watcher = PeerWatcher {
        own,
        cluster: config.cluster.clone(),
        registry: handle.registry(),
        dialer: handle.dialer().clone(),
        peer_protocols: handle.peer_protocols().clone(),
        quotas: quotas.clone(),
        table,
    };
    tasks.spawn(exports::sync(handle.clone(), own, catalog.clone(), peers.clone(), shutdown.clone()));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(watcher.run(paths.sources())));
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(notify_when_leader_is_down(handle.clone(), peers.clone())));
    tasks.spawn(addresses::keep_free(handle.clone(), shutdown.clone()));
    tasks.spawn(signing::require(handle.clone(), own, peers.clone(), shutdown.clone()));
    let declared = config.declare.clone().map(|declare| declare.0);
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(handle.clone().reconcile_declaration(declared)));
    (quotas, peers)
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
