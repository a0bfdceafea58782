//! Switches the session affinity of exported services to the portable hash, once every gateway supports it.
//!
//! The switch moves nearly all clients, so it must happen only once. Each gateway records it in its data directory, and
//! does not switch back when an older gateway joins. A record in the registry would prevent a rollback of the upgrade.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use tokio::sync::watch;

use crate::member::EnrolledGateway;
use crate::member::data_dir::DataDir;
use crate::node::Handle;
use crate::raft::protocol::{PORTABLE_AFFINITY, PeerProtocols};

/// The other gateways' support for the portable hash.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum HashSupport {
    /// A gateway has reported an older protocol.
    Lacking,
    /// Some versions are unknown, and none is older. This is the state of a gateway that has just joined, because an
    /// upgraded one remembers the versions. It uses the portable hash, so that a join moves no clients.
    Presumed,
    /// All gateways have reported their support.
    Confirmed,
}

fn hash_support(own: NodeId, registry: &Registry, versions: &BTreeMap<NodeId, u32>) -> HashSupport {
    // A registry that is still replaying its log lacks the later members.
    let is_peer = |id: NodeId| id != own && (registry.nodes().contains_key(&id) || registry.predates_node(id));
    if versions.iter().any(|(id, version)| *version < PORTABLE_AFFINITY && is_peer(*id)) {
        return HashSupport::Lacking;
    }
    let all_reported = registry.members().all(|(id, _)| *id == own || versions.contains_key(id));
    if all_reported && registry.nodes().contains_key(&own) { HashSupport::Confirmed } else { HashSupport::Presumed }
}

fn reported_versions(protocols: &PeerProtocols) -> BTreeMap<NodeId, u32> {
    let gateways: Vec<NodeId> = protocols.0.borrow().keys().copied().collect();
    gateways.into_iter().map(|id| (id, protocols.version_of(id))).collect()
}

/// Watches whether exported services use the portable hash. The channel closes when the switch is final.
#[must_use]
pub fn watch_switch(handle: &Handle, member: &EnrolledGateway) -> watch::Receiver<bool> {
    start(member.node, member.data.clone(), handle.registry(), handle.peer_protocols().clone())
}

fn start(
    own: NodeId,
    data: DataDir,
    mut registry: watch::Receiver<Arc<Registry>>,
    protocols: PeerProtocols,
) -> watch::Receiver<bool> {
    if data.affinity_path().exists() {
        return watch::channel(true).1;
    }

    let mut versions = protocols.0.subscribe();
    let committed = registry.borrow_and_update().clone();
    let mut support = hash_support(own, &committed, &reported_versions(&protocols));
    let (sender, is_portable) = watch::channel(support != HashSupport::Lacking);

    tokio::spawn(async move {
        while support != HashSupport::Confirmed {
            tokio::select! {
                () = sender.closed() => return,
                Ok(()) = registry.changed() => {}
                Ok(()) = versions.changed() => {}
            }
            let committed = registry.borrow_and_update().clone();
            support = hash_support(own, &committed, &reported_versions(&protocols));
            let is_portable = support != HashSupport::Lacking;
            if sender.send_if_modified(|known| std::mem::replace(known, is_portable) != is_portable) {
                tracing::info!(is_portable, "the session affinity of exported services switches its hash");
            }
        }
        if let Err(error) = data.write_json(&data.affinity_path(), &PORTABLE_AFFINITY) {
            tracing::warn!(%error, "cannot record the switch of the affinity hash in the data directory");
        }
    });
    is_portable
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture::{self, FOUNDER};
    use isthmus_model::registry::command::RegistryEntry;
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    const OLDER: u32 = PORTABLE_AFFINITY - 1;

    fn founded() -> Arc<Registry> {
        let founding =
            fixture::found("acme.mesh".parse().expect("valid"), fixture::introduction("us-east", "gw-1", "r1", 1));
        let mut registry = Registry::default();
        registry.apply(&RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), founding)).expect("legal");
        Arc::new(registry)
    }

    #[tokio::test]
    async fn portable_hash_is_enabled_once_all_gateways_support_it_and_stays_enabled() {
        let directory = tempfile::tempdir().expect("a directory");
        let data = DataDir::open(directory.path()).expect("opens");
        let registry = watch::Sender::new(founded());
        let protocols = PeerProtocols::default();
        let restart = || start(FOUNDER, data.clone(), registry.subscribe(), protocols.clone());

        protocols.record(5, PORTABLE_AFFINITY);
        protocols.record(6, OLDER);
        let mut is_portable = restart();
        assert!(!*is_portable.borrow(), "a remembered version counts before the registry has its gateway");

        protocols.record(6, PORTABLE_AFFINITY);
        while is_portable.changed().await.is_ok() {}
        assert!(*is_portable.borrow());

        protocols.record(7, OLDER);
        assert!(*restart().borrow(), "an older gateway joined after the switch");
    }

    #[test]
    fn a_new_gateway_presumes_support_until_it_knows_the_versions() {
        let newcomer = 5;
        assert_eq!(hash_support(newcomer, &Registry::default(), &BTreeMap::new()), HashSupport::Presumed);
        assert_eq!(hash_support(newcomer, &founded(), &BTreeMap::new()), HashSupport::Presumed);
        assert_eq!(hash_support(newcomer, &founded(), &BTreeMap::from([(FOUNDER, OLDER)])), HashSupport::Lacking);
    }
}
