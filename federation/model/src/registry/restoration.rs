//! Restoring the registry from a backup, on one gateway, after the replicas were lost.
//!
//! Entries committed after the backup are lost and unknown. Node ids and addresses that may have been assigned since
//! are skipped, and join tokens that may have been used since are revoked. The restored registry gets a random id, its
//! lineage, which distinguishes its replicas from those of the lost registry.

use std::collections::BTreeMap;

use super::audit::AuditEvent;
use super::node::{Introduction, NodeCertificates, NodeId, NodeRecord, PendingCsrs};
use super::outcome::Refusal;
use super::trust::{Custody, Envelope, Envelopes, Root, RotationPhase};
use super::{NODES_MAX, Registry, retain};
use crate::name::{ClusterName, Label};
use crate::registry::token::ClusterRole;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// Random bytes that uniquely identify a restored registry.
pub type Lineage = Digest;

/// The gateway that a registry is restored on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Survivor {
    /// The gateway has the keys recorded in the backup, and keeps its node id.
    Known(NodeId),
    /// The gateway has new keys, certified by the root. It replaces the gateway of the same name.
    Anew {
        /// Its keys and addresses.
        introduction: Box<Introduction>,
        /// The certificates that the root signed for it.
        certificates: NodeCertificates,
    },
}

/// The parameters of a restore.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Restoration {
    /// The lineage of the restored registry.
    pub lineage: Lineage,
    /// The gateway that the registry is restored on.
    pub survivor: Survivor,
    /// The time of the backup.
    pub taken_at: UnixMillis,
    /// The current time.
    pub at: UnixMillis,
}

impl Registry {
    /// The lineage of a restored registry; `None` before the founding, or if it was never restored.
    #[must_use]
    pub fn lineage(&self) -> Option<&Lineage> {
        self.federation()?.lineage.as_ref()
    }

    /// Returns the time at which the federation was founded. This time also identifies the first lineage.
    #[must_use]
    pub fn founded_at(&self) -> Option<UnixMillis> {
        Some(self.federation()?.founded_at)
    }

    /// The certified gateway of that name.
    #[must_use]
    pub fn member(&self, cluster: &ClusterName, gateway: &Label) -> Option<(NodeId, &NodeRecord)> {
        let named = |(_, node): &(&NodeId, &NodeRecord)| node.cluster == *cluster && node.gateway == *gateway;
        self.members().find(named).map(|(id, node)| (*id, node))
    }

    /// Turns this backup into the live registry, and returns it with the survivor's node id. `seal` seals a root's key
    /// to the survivor, which passes it on to the other keepers. The survivor's cluster becomes an
    /// administrator, because the previous administrators may not return.
    ///
    /// # Errors
    /// When the backup contains no federation, the survivor is not in it, or sealing fails.
    pub fn into_restored<E: From<Refusal>>(
        mut self,
        restoration: &Restoration,
        seal: impl Fn(NodeId, &Root) -> Result<Envelope, E>,
    ) -> Result<(Self, NodeId), E> {
        let at = restoration.at.max(self.now);
        self.begin_lineage(restoration.lineage, at)?;
        let id = match &restoration.survivor {
            Survivor::Known(id) => *id,
            Survivor::Anew { introduction, certificates } => {
                let id = self.admit_gateway(introduction, at);
                if let Some(node) = self.nodes.get_mut(&id) {
                    node.pending = None;
                    let answered = PendingCsrs { requests: introduction.requests.clone(), since: at };
                    node.record_certificates(answered, certificates.clone(), at);
                }
                id
            }
        };
        let survivor = self.nodes.get(&id).filter(|node| node.is_certified());
        let cluster = survivor.ok_or(Refusal::NodeUnknown { node: id })?.cluster.clone();
        self.record_role(&cluster, Some(ClusterRole::Keeper));
        let federation = self.federation_mut().ok_or(Refusal::NotFounded)?;
        federation.forks.clear();
        federation.administrators.insert(cluster.clone());
        federation.trust.add_keeper(&cluster);
        for root in federation.trust.roots().to_vec() {
            if matches!(root.custody, Custody::Sealed { .. }) {
                let envelopes = Envelopes(BTreeMap::from([(id, seal(id, &root)?)]));
                federation.trust.reseal(&root.key, &envelopes)?;
            }
        }
        self.record_audit_event(at, &cluster, AuditEvent::Restored { node: id, taken_at: restoration.taken_at });
        // Gateways certified after the backup have keys that it does not contain. They renew their certificates first.
        self.signatures = None;
        Ok((self, id))
    }

    /// Replaces an expired root in a copy that is about to be restored. A rotation cannot do that, because gateways
    /// without valid certificates have no quorum. Members keep their records, and are readmitted by their newest keys.
    ///
    /// # Errors
    /// When the copy contains no federation, or `root` was retired.
    pub fn with_replaced_root(mut self, by: &ClusterName, root: Root, at: UnixMillis) -> Result<Self, Refusal> {
        let at = at.max(self.now);
        let key = root.key;
        self.federation_mut().ok_or(Refusal::NotFounded)?.trust.replace_roots(root, at)?;
        // The new root would sign at once for joins that an offline root's operator has never approved.
        retain(&mut self.nodes, NodeRecord::is_certified);
        self.record_audit_event(at, by, AuditEvent::RotationStarted { root: key });
        self.record_audit_event(at, by, AuditEvent::RotationAdvanced { from: RotationPhase::Reissue });
        Ok(self)
    }

    /// Starts a new lineage. Skips the node ids and addresses, and revokes the join tokens, that the previous registry
    /// may have used after this state.
    pub(super) fn begin_lineage(&mut self, lineage: Lineage, at: UnixMillis) -> Result<(), Refusal> {
        let federation = self.federation_mut().ok_or(Refusal::NotFounded)?;
        federation.lineage = Some(lineage);
        federation.restored_at = Some(at);
        self.next_node += NODES_MAX as NodeId;
        self.vips.reserve_next_numbers();
        self.revoke_joins(at, |token| token.credential().is_none());
        self.now = at;
        self.revision += 1;
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::fixture::{self, FOUNDER, ROOT};
    use crate::registry::Epoch;
    use crate::registry::command::{Command, RegistryEntry};
    use crate::registry::token::{Grant, TokenId};

    const MINTED: UnixMillis = UnixMillis(1);
    const NOW: UnixMillis = UnixMillis(100);

    fn apply(registry: &mut Registry, command: Command) {
        let entry = RegistryEntry::new("us-east".parse().expect("valid"), MINTED, command);
        registry.apply(&entry).expect("a legal command");
    }

    fn mint(registry: &mut Registry, number: u8, grant: Grant) -> TokenId {
        let id = TokenId::from_random([number; 8]);
        let secret_hash = Digest([number; 32]);
        let gateway = "gw-1".parse().expect("valid");
        let expires_at = UnixMillis(u64::MAX);
        apply(
            registry,
            Command::MintToken { id: id.clone(), secret_hash, grant, expires_at, gateway, root: Digest([ROOT; 32]) },
        );
        id
    }

    /// us-east founded, us-west joined as node 2.
    fn copy() -> Registry {
        let mut registry = Registry::default();
        let founder = fixture::introduction("us-east", "gw-1", "r1", 1);
        apply(&mut registry, fixture::found("acme.mesh".parse().expect("valid"), founder));
        let id = mint(&mut registry, 1, fixture::join("us-west"));
        let newcomer = fixture::introduction("us-west", "gw-1", "r2", 2);
        apply(&mut registry, Command::RedeemToken { id, secret_hash: Digest([1; 32]), newcomer, from: None });
        apply(&mut registry, fixture::issue(2, 2, ROOT));
        registry
    }

    fn restoration(survivor: Survivor) -> Restoration {
        Restoration { lineage: Digest([42; 32]), survivor, taken_at: MINTED, at: NOW }
    }

    fn envelope() -> Envelope {
        Envelope { encapsulated: vec![1].into(), ciphertext: vec![2].into() }
    }

    fn restore(copy: Registry, survivor: Survivor) -> Result<(Registry, NodeId), Refusal> {
        copy.into_restored(&restoration(survivor), |_, _| Ok(envelope()))
    }

    #[test]
    fn restoring_gateway_keeps_its_node_id_and_becomes_the_only_keeper() {
        let mut before = copy();
        let open = mint(&mut before, 2, fixture::join("eu-central"));
        let workload = "shop/reviews".parse().expect("valid");
        let sidecars = mint(&mut before, 3, Grant::Workload { cluster: "us-east".parse().expect("valid"), workload });
        let (after, id) = restore(before.clone(), Survivor::Known(2)).expect("restored");
        assert_eq!(id, 2);
        assert_eq!((after.nodes(), after.exports()), (before.nodes(), before.exports()));
        assert_eq!(after.root_certificates(), before.root_certificates());
        assert_eq!(after.lineage(), Some(&Digest([42; 32])));
        assert!(after.is_administrator(&"us-west".parse().expect("valid")));
        assert!(after.is_administrator(&"us-east".parse().expect("valid")));
        let trust = after.trust().expect("founded");
        assert!(trust.is_keeper(&Digest([ROOT; 32]), 2) && !trust.is_keeper(&Digest([ROOT; 32]), FOUNDER));
        // A join token may have been used since the backup, so it is revoked. Workload tokens stay valid.
        assert_eq!(after.token(&open).expect("on record").revoked_at, Some(NOW));
        assert_eq!(after.token(&sidecars).expect("on record").revoked_at, None);
        assert_eq!(after.revision(), before.revision() + 1);
        // The epoch is newer however many entries were committed after the backup.
        assert!(after.epoch() > Epoch { revision: u64::MAX, ..before.epoch() });
        // Ids that may have been assigned since the backup are skipped.
        let mut later = after;
        let id = mint(&mut later, 4, fixture::join("eu-central"));
        let newcomer = fixture::introduction("eu-central", "gw-1", "r3", 3);
        apply(&mut later, Command::RedeemToken { id, secret_hash: Digest([4; 32]), newcomer, from: None });
        assert_eq!(later.nodes().keys().max(), Some(&(2 + NODES_MAX as NodeId + 1)));
    }

    #[test]
    fn restoring_gateway_with_new_keys_replaces_the_node_of_the_same_name() {
        let Command::Issue { certificates, .. } = fixture::issue(2, 9, ROOT) else { unreachable!("it issues") };
        let introduction = Box::new(fixture::introduction("us-west", "gw-1", "r2", 9));
        let (after, id) = restore(copy(), Survivor::Anew { introduction, certificates }).expect("restored");
        assert!(id > NODES_MAX as NodeId && !after.nodes().contains_key(&2));
        assert!(after.member(&"us-west".parse().expect("valid"), &"gw-1".parse().expect("valid")).is_some());
        assert!(after.denied().contains_key(&fixture::requests(2).gateway_key), "the lost keys are denied");
    }

    #[test]
    fn replaced_root_keeps_members_and_fences_and_drops_unsigned_joins() {
        let east: ClusterName = "us-east".parse().expect("valid");
        let mut before = copy();
        apply(&mut before, Command::Fence { cluster: "us-west".parse().expect("valid"), why: "stolen".to_owned() });
        let id = mint(&mut before, 2, fixture::join("eu-central"));
        let newcomer = fixture::introduction("eu-central", "gw-1", "r3", 3);
        apply(&mut before, Command::RedeemToken { id, secret_hash: Digest([2; 32]), newcomer, from: None });
        apply(&mut before, Command::StartRotation { root: fixture::root(0xbb, [FOUNDER]) });

        let root = fixture::root(0xcc, [FOUNDER]);
        let after = before.clone().with_replaced_root(&east, root.clone(), NOW).expect("replaced");
        let trust = after.trust().expect("founded");
        assert_eq!((trust.roots(), trust.rotation()), (&[root][..], None));
        assert_eq!(Vec::from_iter(after.nodes().keys()), [&FOUNDER]);
        assert_eq!((after.departed(), after.denied()), (before.departed(), before.denied()));

        // The same key may come with a new certificate, but a retired one may not return.
        let replace = |key| after.clone().with_replaced_root(&east, fixture::root(key, [FOUNDER]), NOW).map(drop);
        assert_eq!([replace(0xcc), replace(ROOT)], [Ok(()), Err(Refusal::RootRetired)]);
    }

    #[test]
    fn restore_is_refused_for_an_unfounded_registry_or_an_unknown_node() {
        let refused = restore(Registry::default(), Survivor::Known(1));
        assert!(matches!(refused, Err(Refusal::NotFounded)), "{refused:?}");
        let refused = restore(copy(), Survivor::Known(7));
        assert!(matches!(refused, Err(Refusal::NodeUnknown { node: 7 })), "{refused:?}");
    }
}
