//! Selects the gateway that writes a cluster's exports, as a pure function.
//!
//! All gateways of a cluster get the same manifests, but not at the same moment. If each wrote its own state, they
//! would revert each other's changes. So only one writes: the oldest that is not known to be down or without a quorum,
//! in which case it could not write. A gateway whose catalog is not current reports the same flag, `stale`.

use crate::health::{PeerTable, Reach};
use crate::registry::Registry;
use crate::registry::node::NodeId;

/// Whether gateway `own` writes its cluster's exports, judging by its peers' health. An older gateway that has not
/// reported since this one started is assumed to be up, because its first report may be about to arrive.
#[must_use]
pub fn is_speaker(own: NodeId, registry: &Registry, peers: &PeerTable) -> bool {
    let Some(cluster) = registry.nodes().get(&own).map(|node| &node.cluster) else { return false };
    let mut older = registry.members().filter(|(id, node)| **id < own && node.cluster == *cluster);
    older.all(|(id, _)| peers.get(id).is_some_and(|peer| peer.reach == Reach::Down || peer.stale))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{self, ROOT};
    use crate::health::PeerHealth;
    use crate::registry::command::{Command, RegistryEntry};
    use crate::registry::node::Introduction;
    use crate::registry::token::TokenId;
    use crate::value::digest::Digest;
    use crate::value::time::UnixMillis;

    /// `us-east` with gateways 1 and 3, and `us-west` with gateway 2.
    fn registry() -> Registry {
        let mut registry = Registry::default();
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        let mut apply = |command| {
            let entry = RegistryEntry::new("us-east".parse().expect("valid"), UnixMillis(1), command);
            registry.apply(&entry).expect("legal")
        };
        apply(fixture::found("acme.mesh".parse().expect("valid"), founder));
        for (key, cluster, name) in [(2, "us-west", "gw-1"), (3, "us-east", "gw-2")] {
            let id = TokenId::from_random([key; 8]);
            let secret_hash = Digest([7; 32]);
            let gateway = "gw-1".parse().expect("valid");
            let root = Digest([ROOT; 32]);
            let grant = fixture::join(cluster);
            let expires_at = UnixMillis(9);
            apply(Command::MintToken { id: id.clone(), secret_hash, grant, expires_at, gateway, root });
            let newcomer: Introduction = fixture::introduction(cluster, name, "r1", key);
            apply(Command::RedeemToken { id, secret_hash, newcomer, from: None });
            apply(fixture::issue(u64::from(key), key, ROOT));
        }
        registry
    }

    #[test]
    fn oldest_live_gateway_of_a_cluster_is_its_export_writer() {
        let registry = registry();
        let seen = |reach| PeerTable::unit(1, PeerHealth { reach, ..PeerHealth::default() });
        assert!(is_speaker(1, &registry, &PeerTable::new()) && is_speaker(2, &registry, &seen(Reach::Up)));
        assert!(!is_speaker(3, &registry, &PeerTable::new()), "the older one was not heard of yet");
        assert!(!is_speaker(3, &registry, &seen(Reach::Up)));
        assert!(is_speaker(3, &registry, &seen(Reach::Down)));
        let stale = PeerHealth { reach: Reach::Up, stale: true, ..PeerHealth::default() };
        assert!(is_speaker(3, &registry, &PeerTable::unit(1, stale)), "the older one cannot write");
        assert!(!is_speaker(9, &registry, &PeerTable::new()), "no member");
    }
}
