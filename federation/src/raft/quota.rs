//! Per-cluster quotas, so that no member fills the registry or delays the others.
//!
//! The leader enforces them, and not [`Registry::apply`], whose results must be the same in all versions.

use std::collections::HashMap;
use std::sync::Arc;

use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::outcome::Refusal;
use parking_lot::Mutex;
use tokio::sync::{OwnedSemaphorePermit, Semaphore, watch};

/// Gateways of one cluster: a tenth of what a federation can have.
const GATEWAYS_PER_CLUSTER_MAX: usize = 100;
/// Bytes of one cluster's exports: 50,000 services of the usual size take half.
const EXPORT_BYTES_PER_CLUSTER_MAX: usize = 32 << 20;
/// Bytes of all exports. With everything else, a registry has to fit into a backup (256 MiB).
const EXPORT_BYTES_MAX: usize = 224 << 20;
/// Concurrent writes of one cluster at the leader. Further writes wait for a permit before they are queued.
const WRITES_PER_CLUSTER_MAX: usize = 64;
/// The number of tracked clusters at which those without pending writes are dropped.
const COUNTED_MAX: usize = 1_024;

/// The quotas of one replica. Clones share them.
#[derive(Clone)]
pub(crate) struct WriteQuotas {
    registry: watch::Receiver<Arc<Registry>>,
    writes: Arc<Mutex<HashMap<ClusterName, Arc<Semaphore>>>>,
}

impl WriteQuotas {
    pub(crate) fn new(registry: watch::Receiver<Arc<Registry>>) -> Self {
        Self { registry, writes: Arc::default() }
    }

    /// Waits for a write permit for `origin`. Never returns `None`, because the semaphore is never closed.
    pub(crate) async fn acquire_permit(&self, origin: &ClusterName) -> Option<OwnedSemaphorePermit> {
        let turns = {
            let mut writes = self.writes.lock();
            if writes.len() >= COUNTED_MAX {
                writes.retain(|_, turns| Arc::strong_count(turns) > 1);
            }
            let new = || Arc::new(Semaphore::new(WRITES_PER_CLUSTER_MAX));
            writes.entry(origin.clone()).or_insert_with(new).clone()
        };
        turns.acquire_owned().await.ok()
    }

    /// Whether this is an administrator's command, which may be meant to stop a member that floods the log. Gateways'
    /// automatic writes are not urgent.
    pub(crate) fn is_urgent(&self, origin: &ClusterName, command: &Command) -> bool {
        let is_operators = matches!(
            command,
            Command::Drain { .. }
                | Command::Evacuate { .. }
                | Command::Leave { .. }
                | Command::Fence { .. }
                | Command::Unfence { .. }
                | Command::SetAdministrator { .. }
                | Command::SetKeepers { .. }
                | Command::SetRole { .. }
                | Command::SetExporters { .. }
                | Command::RevokeToken { .. }
        );
        is_operators && self.registry.borrow().is_administrator(origin)
    }

    /// Checks `command` against the quotas of `origin`.
    ///
    /// # Errors
    /// [`Refusal::LimitReached`], or [`Refusal::NotExporter`].
    pub(crate) fn check_command(&self, origin: &ClusterName, command: &Command) -> Result<(), Refusal> {
        let registry = self.registry.borrow().clone();
        check_quotas(&registry, origin, command)
    }
}

fn check_quotas(registry: &Registry, origin: &ClusterName, command: &Command) -> Result<(), Refusal> {
    let limit = |what: &str, limit| Err(Refusal::LimitReached { what: what.to_owned(), limit });
    match command {
        Command::RedeemToken { newcomer, .. } => {
            let others = registry.nodes().values().filter(|node| node.cluster == newcomer.cluster);
            let others = others.filter(|node| node.gateway != newcomer.gateway).count();
            if others >= GATEWAYS_PER_CLUSTER_MAX {
                return limit("gateways of one cluster", GATEWAYS_PER_CLUSTER_MAX);
            }
        }
        Command::SetExport { service, export } => {
            // Refused here too, so that it does not fill the log.
            if !registry.may_export(origin, service) {
                return Err(Refusal::NotExporter { origin: origin.clone(), service: service.clone() });
            }
            let exports = registry.exports();
            let known = exports.of_cluster(origin).and_then(|offered| offered.get(service));
            let before = known.map_or(0, |known| known.export.estimated_size());
            let size = export.estimated_size();
            // An export that does not grow is always accepted.
            if size > before && exports.size_of(origin) - before + size > EXPORT_BYTES_PER_CLUSTER_MAX {
                return limit("bytes of exports of one cluster", EXPORT_BYTES_PER_CLUSTER_MAX);
            }
            if size > before && exports.size() - before + size > EXPORT_BYTES_MAX {
                return limit("bytes of exports of all clusters", EXPORT_BYTES_MAX);
            }
        }
        _ => {}
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use isthmus_model::fixture;
    use isthmus_model::registry::command::RegistryEntry;
    use isthmus_model::registry::token::{Grant, Invitation, TokenId};
    use isthmus_model::service::{Export, ExportedOptions};
    use isthmus_model::value::digest::Digest;
    use isthmus_model::value::time::UnixMillis;

    use super::*;

    fn founded() -> Registry {
        let mut registry = Registry::default();
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        let found = fixture::found("acme.mesh".parse().expect("valid"), founder);
        apply(&mut registry, found);
        registry
    }

    fn apply(registry: &mut Registry, command: Command) {
        let entry = RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), command);
        registry.apply(&entry).expect("a legal command");
    }

    #[test]
    fn one_cluster_cannot_fill_the_registry() {
        let mut registry = founded();
        // As many bytes of labels and annotations as a service can export.
        let texts = (0..4).map(|number| (format!("a{number}"), "x".repeat(4_000))).collect();
        let settings = ExportedOptions { annotations: texts, ..ExportedOptions::default() };
        let export = Export { settings: Some(settings.into()), ..Export::default() };
        let set = |number: usize| Command::SetExport {
            service: format!("shop/s{number}").parse().expect("valid"),
            export: export.clone(),
        };
        let own = "us-east".parse().expect("valid");
        let other = "us-west".parse().expect("valid");
        let taken = (0..50_000).find(|number| {
            let refused = check_quotas(&registry, &own, &set(*number)).is_err();
            if !refused {
                apply(&mut registry, set(*number));
            }
            refused
        });
        let taken = taken.expect("there is a limit");
        assert!((1_900..2_100).contains(&taken), "{taken} of 16 kB");
        assert_eq!(check_quotas(&registry, &own, &set(0)), Ok(()), "the same again");
        assert_eq!(check_quotas(&registry, &other, &set(taken)), Ok(()), "others have room");
        apply(&mut registry, Command::WithdrawExport { service: "shop/s0".parse().expect("valid") });
        assert_eq!(check_quotas(&registry, &own, &set(taken)), Ok(()), "there is room again");
    }

    #[test]
    fn join_beyond_the_per_cluster_gateway_quota_is_refused() {
        let mut registry = founded();
        let redeem = |number: u8| Command::RedeemToken {
            id: TokenId::from_random([1; 8]),
            secret_hash: Digest([0; 32]),
            newcomer: fixture::introduction("us-east", &format!("gw-{number}"), "r1", number),
            from: None,
        };
        let mint = Command::MintToken {
            id: TokenId::from_random([1; 8]),
            secret_hash: Digest([0; 32]),
            grant: Grant::Join(Invitation {
                cluster: Some("us-east".parse().expect("valid")),
                uses: 200,
                ..Invitation::default()
            }),
            expires_at: UnixMillis(u64::MAX),
            gateway: "gw-1".parse().expect("valid"),
            root: Digest([fixture::ROOT; 32]),
        };
        apply(&mut registry, mint);
        let own = "us-east".parse().expect("valid");
        for number in 2..=100 {
            assert_eq!(check_quotas(&registry, &own, &redeem(number)), Ok(()));
            apply(&mut registry, redeem(number));
        }
        assert!(check_quotas(&registry, &own, &redeem(101)).is_err());
        assert_eq!(check_quotas(&registry, &own, &redeem(100)), Ok(()), "a known gateway comes again");
    }

    #[tokio::test]
    async fn cluster_at_its_write_quota_does_not_block_other_clusters() {
        let quotas = WriteQuotas::new(watch::Sender::default().subscribe());
        let greedy = "us-east".parse().expect("valid");
        let other = "us-west".parse().expect("valid");
        let mut turns = Vec::new();
        for _ in 0..WRITES_PER_CLUSTER_MAX {
            turns.push(quotas.acquire_permit(&greedy).await);
        }
        tokio::select! {
            biased;
            _ = quotas.acquire_permit(&greedy) => panic!("it has its turns"),
            turn = quotas.acquire_permit(&other) => assert!(turn.is_some()),
        }
        turns.pop();
        assert!(quotas.acquire_permit(&greedy).await.is_some());
    }
}
