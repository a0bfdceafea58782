//! Keeps the registry's record of the local cluster's exports equal to the local catalog.
//!
//! There is no queue: the pending writes are the difference between the two, recomputed each time. Changes made without
//! a quorum are therefore coalesced, and written when the quorum returns. The difference starts from the last state in
//! which both matched, so changes by other clusters cost nothing here. A drained cluster exports nothing.
//!
//! One of a cluster's gateways writes for it ([`isthmus_model::health::export_writer`]). If it fails, the next one
//! writes its own catalog, which is the same once both have the same manifests.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::PeerTable;
use isthmus_model::health::{drain, export_writer};
use isthmus_model::registry::command::Command;
use isthmus_model::registry::exports::ClusterExports;
use isthmus_model::registry::node::NodeId;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::node::Handle;
use crate::raft::propose::ProposeError;

/// Concurrent writes: enough to fill a WAN round trip, few enough not to crowd out other clusters.
const WRITES_AT_ONCE: usize = 16;
/// Pause after an unconfirmed or refused write, and between checks of the time while draining.
const RETRY_PAUSE: Duration = Duration::from_secs(1);

/// Syncs the exports to the registry until shutdown, while gateway `own` is its cluster's designated writer (speaker).
pub async fn sync(
    handle: Handle,
    own: NodeId,
    mut catalog: watch::Receiver<Arc<LocalCatalog>>,
    mut peers: watch::Receiver<Arc<PeerTable>>,
    shutdown: CancellationToken,
) {
    let cluster = handle.cluster().clone();
    let mut registry = handle.registry();
    let nothing = Arc::new(LocalCatalog::default());
    // The catalog and the registry's record when they last matched.
    let mut agreed: Option<(Arc<LocalCatalog>, ClusterExports)> = None;
    let mut draining;
    loop {
        let commands = {
            let registry = registry.borrow_and_update().clone();
            let catalog = catalog.borrow_and_update().clone();
            // Before the founding or the first replicated entry, the registry knows no member at all.
            let known = peers.borrow_and_update().clone();
            draining = registry.draining_since(&cluster);
            let drained = draining.is_some_and(|since| drain::is_over(since, SystemTime::now().into()));
            // A frozen catalog may be older than the registry's record. A drain does not depend on the catalog.
            let is_informed = drained || catalog.freshness.is_current();
            let speaks = is_informed && export_writer::is_speaker(own, &registry, &known);
            let offered = if drained { &nothing } else { &catalog };
            let record = registry.exports_of(&cluster);
            let commands = match &agreed {
                _ if !speaks => Vec::new(),
                Some((before, known)) => offered.diff_since(before, known, &record),
                None => offered.diff(&record),
            };
            let settled = speaks && commands.is_empty();
            // `isthmus problem list` says which exports are forbidden. They wait until the rule changes.
            let is_allowed = |command: &Command| match command {
                Command::SetExport { service, .. } => registry.may_export(&cluster, service),
                _ => true,
            };
            let commands = commands.into_iter().filter(is_allowed).collect();
            agreed = settled.then(|| (offered.clone(), record)).or(agreed);
            commands
        };
        let settled = tokio::select! {
            () = shutdown.cancelled() => return,
            settled = write(&handle, commands) => settled,
        };
        tokio::select! {
            () = shutdown.cancelled() => return,
            () = tokio::time::sleep(RETRY_PAUSE), if !settled || draining.is_some() => {}
            changed = peers.changed() => if changed.is_err() { return },
            changed = catalog.changed() => if changed.is_err() { return },
            changed = registry.changed(), if settled => if changed.is_err() { return },
        }
    }
}

/// Writes all commands. Returns whether all were accepted.
async fn write(handle: &Handle, commands: Vec<Command>) -> bool {
    let writes = commands.into_iter().map(|command| async move {
        let what = match &command {
            Command::SetExport { service, .. } | Command::WithdrawExport { service } => service.clone(),
            _ => return true,
        };
        match handle.propose(command).await {
            Ok(_) => true,
            Err(ProposeError::Refused(refusal)) => {
                tracing::error!(service = %what, %refusal, "the federation refused an export");
                false
            }
            Err(error) => {
                tracing::warn!(service = %what, %error, "an export is not agreed yet");
                false
            }
        }
    });
    let results = futures_util::stream::iter(writes).buffer_unordered(WRITES_AT_ONCE);
    results.fold(true, |all, taken| std::future::ready(all && taken)).await
}
