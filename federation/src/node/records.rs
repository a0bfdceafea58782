//! The tasks that keep a gateway's records current, in its data directory and in the registry.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::departure::DENIED_BY_ITSELF_MAX;
use isthmus_runtime::grid::{sleep_about, timeout_about};
use isthmus_settings::registry::GatewayAddresses;
use tokio::sync::watch;
use tokio::time::sleep;

use super::context::NodeContext;
use crate::member::data_dir::{DataDir, NodeFile};
use crate::raft::lineage::{self, BootstrapTrust, LineageCheck, RolledBack};
use crate::raft::propose::{ProposeError, Proposer};

/// How often the gateway's address is compared with its record, while the registry does not change.
const CHECK_INTERVAL: Duration = Duration::from_millis(500);
/// The retry delay after the registry refuses an address. Each attempt adds an entry to the Raft log.
const REFUSAL_RETRY_DELAY: Duration = Duration::from_secs(30);
/// How often a long deny list is searched for expired keys. They were denied for months.
const KEY_EXPIRY_INTERVAL: Duration = Duration::from_secs(60);

/// Waits until a rollback of the data directory is detected, and persists that fact so that it survives a restart.
pub(super) async fn record_rollback(data: DataDir, lineage: LineageCheck, rolled_back: RolledBack) {
    rolled_back.cancelled().await;
    tracing::error!("{}", lineage.rollback_message());
    if let Err(error) = data.update_node(NodeFile::with_rollback) {
        tracing::error!(%error, "cannot record that the data directory was rolled back");
    }
}

/// Saves the registry's lineage and bootstrap trust metadata to the data directory whenever they change.
pub(super) async fn persist_lineage(data: DataDir, mut registry: watch::Receiver<Arc<Registry>>) {
    loop {
        let noted = registry.borrow_and_update().clone();
        let note = |mut file: NodeFile| {
            file.origin = BootstrapTrust::from_registry(&noted)
                .filter(|_| !noted.predates_node(file.node))
                .unwrap_or(file.origin);
            file.with_lineage(lineage::lineage_mark(&noted))
        };
        if let Err(error) = data.update_node(note) {
            tracing::error!(%error, "cannot save the registry's lineage in the data directory");
        }
        let shared =
            |registry: &Registry| registry.federation().map(|federation| std::ptr::from_ref(federation).addr());
        if registry.wait_for(|registry| shared(registry) != shared(&noted)).await.is_err() {
            return;
        }
    }
}

/// Records the clusters that get a root's key, and saves them in the data directory.
pub(super) async fn persist_key_holders(context: Arc<NodeContext>) {
    let mut registry = context.registry.subscribe();
    loop {
        let noted = registry.borrow_and_update().clone();
        let mut holders = context.key_holders.lock().clone();
        if holders.update(&noted) {
            context.key_holders.lock().clone_from(&holders);
            if let Err(error) = context.data.write_json(&context.data.key_holders_path(), &holders) {
                tracing::warn!(%error, "cannot save the holders of the root's key in the data directory");
            }
        }
        if registry.wait_for(|registry| registry.trust() != noted.trust()).await.is_err() {
            return;
        }
    }
}

/// Saves the members' protocol versions in the data directory whenever they change.
pub(super) async fn persist_protocols(context: Arc<NodeContext>) {
    let data = &context.data;
    let mut changes = context.peer_protocols.0.subscribe();
    if !changes.borrow().is_empty() {
        changes.mark_changed();
    }
    while changes.changed().await.is_ok() {
        let registry = context.committed_registry();
        let is_member = |id| registry.nodes().contains_key(&id) || registry.predates_node(id);
        context.peer_protocols.0.send_if_modified(|all| {
            *all = all.clone().into_iter().filter(|(id, _)| is_member(*id)).collect();
            false
        });

        let reports = context.peer_protocols.reports();
        let versions: BTreeMap<_, _> = reports.iter().map(|(id, report)| (*id, report.protocol)).collect();
        let times: BTreeMap<_, _> = reports.iter().map(|(id, report)| (*id, report.at)).collect();
        // The times come last, so that a crash cannot give an old version a new time.
        let written = data.write_json(&data.protocols_path(), &versions);
        if let Err(error) = written.and_then(|()| data.write_json(&data.protocol_times_path(), &times)) {
            tracing::warn!(%error, "cannot save the other gateways' protocol versions in the data directory");
        }
        sleep(CHECK_INTERVAL).await;
    }
}

/// While this gateway is the leader, proposes denying the keys of removed gateways once their grace period ends.
pub(super) async fn deny_retired_keys(context: Arc<NodeContext>, proposer: Proposer) {
    let mut registry = context.registry.subscribe();
    while registry.wait_for(|registry| registry.next_retirement().is_some()).await.is_ok() {
        let is_due = context
            .committed_registry()
            .next_retirement()
            .is_some_and(|due| due <= context.options.clocks.local_time());
        let leads = context.status.borrow().leader == Some(context.node);
        if is_due
            && leads
            && let Err(error) = proposer.propose(Command::DenyRetired).await
        {
            tracing::warn!(%error, "denying the key of a removed gateway failed; retrying");
        }
        sleep_about(CHECK_INTERVAL).await;
    }
}

/// While this gateway is the leader, proposes dropping expired keys from the deny list when they hold a cluster at its
/// limit.
pub(super) async fn forget_expired_keys(context: Arc<NodeContext>, proposer: Proposer) {
    let mut registry = context.registry.subscribe();
    while registry.wait_for(|registry| registry.denied().len() >= DENIED_BY_ITSELF_MAX).await.is_ok() {
        let leads = context.status.borrow().leader == Some(context.node);
        if leads
            && context.committed_registry().is_limited_by_expired_keys(context.options.clocks.local_time())
            && let Err(error) = proposer.propose(Command::ForgetExpiredKeys).await
        {
            tracing::warn!(%error, "dropping expired keys from the deny list failed; retrying");
        }
        sleep(KEY_EXPIRY_INTERVAL).await;
    }
}

/// Proposes the command that creates the federation until it is committed. After a restart, replaying the log usually
/// suffices; the command is idempotent.
pub(super) async fn propose_founding(context: Arc<NodeContext>, proposer: Proposer, founding: Command) {
    while context.committed_registry().federation().is_none() {
        match proposer.propose(founding.clone()).await {
            Ok(_) => tracing::info!(cluster = %proposer.cluster, "founded the federation"),
            Err(error) => tracing::warn!(%error, "committing the federation's founding failed; retrying"),
        }
    }
    // With the founding committed, this gateway is an ordinary member.
    if let Err(error) = context.data.forget_founding() {
        tracing::warn!(%error, "cannot remove the obsolete founding.json from the data directory");
    }
}

/// Proposes this gateway's addresses and locality for as long as they differ from the recorded ones.
pub(super) async fn propose_addresses(context: Arc<NodeContext>, proposer: Proposer) {
    let node = context.node;
    let mut registry = context.registry.subscribe();
    loop {
        let agreed = context.committed_registry();
        let locality = &agreed.effective_locality(&context.name.cluster, &context.name.locality);
        let known = agreed.nodes().get(&node).map(|known| {
            let addresses = GatewayAddresses { east_west: known.east_west, advertised: known.advertised.clone() };
            (addresses, known.control, &known.locality)
        });
        // Omit a control address that the registry would refuse: a gateway without an external address may listen only
        // on loopback.
        let control = context.name.control.filter(|control| agreed.check_address(control).is_ok());
        let present =
            known.as_ref().map(|(known, ..)| (context.addresses().unwrap_or_else(|| known.clone()), control, locality));
        if let Some((GatewayAddresses { east_west, advertised }, ..)) =
            present.filter(|present| Some(present) != known.as_ref())
        {
            let command = Command::UpdateNode { node, east_west, advertised, control, locality: locality.clone() };
            match proposer.propose(command).await {
                Ok(_) => tracing::info!(%east_west, "updated this gateway's address in the registry"),
                Err(ProposeError::Refused(refusal)) => {
                    tracing::error!(%refusal, "the registry refuses this gateway's address");
                    sleep(REFUSAL_RETRY_DELAY).await;
                }
                Err(error) => tracing::warn!(%error, "committing this gateway's address failed; retrying"),
            }
        }
        let _ = timeout_about(CHECK_INTERVAL, registry.changed()).await;
    }
}
