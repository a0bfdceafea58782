//! Keeps the registry's record of the local cluster's exports equal to the local catalog.
//!
//! There is no queue: the pending writes are the difference between the two, recomputed each time. Changes made without
//! a quorum are therefore coalesced, and written when the quorum returns. The difference starts from the last state in
//! which both matched, so changes by other clusters cost nothing here. A drained cluster exports nothing.
//!
//! One of a cluster's gateways writes for it ([`isthmus_model::health::export_writer`]). If it fails, the next one
//! writes its own catalog, which is the same once both have the same manifests. While any gateway of the federation
//! does not support a setting of a service, exports omit it. `CallerLists` has the rules for `export-to`.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use futures_util::StreamExt;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::PeerTable;
use isthmus_model::health::{drain, export_writer};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::exports::ClusterExports;
use isthmus_model::registry::node::NodeId;
use isthmus_model::service::ExportedOptions;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;

use crate::node::Handle;
use crate::raft::propose::ProposeError;
use crate::raft::protocol::{self, SETTINGS, STEERING, TERMS};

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
    let mut names_instances = false;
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
            // Version 0.2.0 cannot read instance names, so they are exported only once the registry has roles.
            // Exporting a service alone must not break compatibility with that version.
            if std::mem::replace(&mut names_instances, registry.roles().is_some()) != names_instances {
                agreed = None;
            }
            let mut commands = match &agreed {
                _ if !speaks => Vec::new(),
                Some((before, known)) => offered.diff_since(before, known, &record),
                None => offered.diff(&record),
            };
            if !names_instances {
                let unnamed = |command| with_settings(command, &record, |settings| settings.instances.clear());
                commands = commands.into_iter().filter_map(unnamed).collect();
            }
            let is_spoken =
                |protocol| commands.is_empty() || protocol::is_supported_by_all(protocol, &registry, own, &known);
            let spoken = [STEERING, SETTINGS].into_iter().find(|protocol| is_spoken(*protocol));
            let lists = match is_spoken(TERMS) {
                true => CallerLists::Replicated,
                false if enforces_caller_lists(&cluster, &registry, &known) => CallerLists::EnforcedLocally,
                false => CallerLists::Unsupported,
            };
            let plain = |command| compatible_command(command, &record, spoken, lists);
            let settled = speaks && commands.is_empty();
            // `isthmus problem list` says which exports are forbidden. They wait until the rule changes.
            let is_allowed = |command: &Command| match command {
                Command::SetExport { service, .. } => registry.may_export(&cluster, service),
                _ => true,
            };
            let commands = commands.into_iter().filter(is_allowed).filter_map(plain).collect();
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

/// The support for exports that list their callers (`export-to`).
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum CallerLists {
    /// All gateways can read the list in the registry.
    Replicated,
    /// Some gateway cannot, but this cluster refuses unlisted callers by its own catalog. A registered export stays,
    /// without its list, because a withdrawal would send the listed callers to a standby. A new export waits.
    EnforcedLocally,
    /// A gateway of this cluster would admit every caller, so the export is withdrawn.
    Unsupported,
}

/// Whether no gateway of `cluster` is known to ignore `export-to`. A gateway is judged once it has reported: otherwise
/// each start or join would withdraw exports.
fn enforces_caller_lists(cluster: &ClusterName, registry: &Registry, peers: &PeerTable) -> bool {
    let siblings = registry.members().filter(|(_, node)| node.cluster == *cluster).filter_map(|(id, _)| peers.get(id));
    siblings.filter(|peer| peer.protocol > 0 || peer.heard_at.is_some()).all(|peer| peer.protocol >= TERMS)
}

/// Returns the form of `command` that all gateways can read, if it changes `record`.
fn compatible_command(
    command: Command,
    record: &ClusterExports,
    spoken: Option<u32>,
    lists: CallerLists,
) -> Option<Command> {
    if let Command::SetExport { service, export } = &command
        && export.export_to().is_some()
        && lists != CallerLists::Replicated
    {
        if !record.contains_key(service) {
            return None;
        }
        if lists == CallerLists::Unsupported {
            return Some(Command::WithdrawExport { service: service.clone() });
        }
    }
    with_settings(command, record, |settings| {
        strip_unsupported_settings(settings, spoken);
        if lists != CallerLists::Replicated {
            settings.export_to = None;
        }
    })
}

/// Removes the settings that protocol version `spoken` does not support.
fn strip_unsupported_settings(settings: &mut ExportedOptions, spoken: Option<u32>) {
    match spoken {
        Some(STEERING) => {}
        Some(_) => {
            settings.claim = None;
            settings.has_cluster_name = false;
            settings.instances.clear();
        }
        None => *settings = ExportedOptions::default(),
    }
}

/// Applies `change` to the settings of a `SetExport` command. Returns `None` if the registry already has the resulting
/// export.
fn with_settings(command: Command, record: &ClusterExports, change: impl Fn(&mut ExportedOptions)) -> Option<Command> {
    let Command::SetExport { service, mut export } = command else { return Some(command) };
    export.settings.iter_mut().for_each(|settings| change(Arc::make_mut(settings)));
    export.settings.take_if(|settings| **settings == ExportedOptions::default());
    let is_known = record.get(&service).is_some_and(|known| known.export == export);
    (!is_known).then_some(Command::SetExport { service, export })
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

#[cfg(test)]
mod tests {
    use isthmus_model::name::ServiceName;
    use isthmus_model::registry::exports::RegisteredExport;
    use isthmus_model::service::Export;

    use super::*;

    #[test]
    fn beside_an_old_gateway_a_registered_export_stays_if_its_cluster_enforces_the_list() {
        let service: ServiceName = "shop/db".parse().expect("valid");
        let set = |export| Command::SetExport { service: service.clone(), export };
        let record = |export| {
            ClusterExports::unit(service.clone(), Arc::new(RegisteredExport { export, since: Default::default() }))
        };
        let settings = ExportedOptions { export_to: Some(Arc::default()), ..ExportedOptions::default() };
        let listing = set(Export { settings: Some(settings.into()), ..Export::default() });
        let registered = record(Export::default());
        let outdated = record(Export { terminated: true, ..Export::default() });

        for (lists, record, expected) in [
            (CallerLists::Replicated, &registered, Some(listing.clone())),
            (CallerLists::EnforcedLocally, &registered, None),
            (CallerLists::EnforcedLocally, &outdated, Some(set(Export::default()))),
            (CallerLists::EnforcedLocally, &ClusterExports::new(), None),
            (CallerLists::Unsupported, &registered, Some(Command::WithdrawExport { service: service.clone() })),
            (CallerLists::Unsupported, &ClusterExports::new(), None),
        ] {
            assert_eq!(compatible_command(listing.clone(), record, Some(STEERING), lists), expected, "{lists:?}");
        }
    }
}
