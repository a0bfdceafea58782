//! The roots and the rotation's progress, computed from a `GatewaySnapshot`.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::{Member, TokenState, ca as api};
use isthmus_identity::certificate_summary;
use isthmus_model::health::Reach;
use isthmus_model::name::ClusterName;
use isthmus_model::registry::node::{NodeId, NodeRecord};
use isthmus_model::registry::token::Token;
use isthmus_model::registry::trust::{Custody, Root, RotationPhase};
use isthmus_model::value::digest::Digest;

use crate::admin::tokens::token_state;
use crate::observe::state::{GatewaySnapshot, reach};

impl GatewaySnapshot {
    pub(in crate::admin) fn ca(&self) -> api::Ca {
        let trust = self.registry.trust();
        let signs = trust.map(|trust| trust.issuer().key);
        let roots = trust.map(|trust| trust.roots()).unwrap_or_default();
        api::Ca {
            roots: roots.iter().map(|root| self.root(root, signs)).collect(),
            rotation: self.rotation(),
            outdated_tokens: self.outdated_tokens(),
            exposed_to: self.exposed_to(),
            administrators: self
                .registry
                .federation()
                .iter()
                .flat_map(|it| it.administrators.iter().cloned())
                .collect(),
        }
    }

    fn exposed_to(&self) -> Vec<ClusterName> {
        let Some(trust) = self.registry.trust().filter(|trust| trust.keepers().is_none()) else { return Vec::new() };
        let can_open = |id: &NodeId| trust.roots().iter().any(|root| trust.is_keeper(&root.key, *id));
        let exposed =
            self.registry.members().filter(|(id, node)| can_open(id) && !self.registry.is_administrator(&node.cluster));
        let exposed: BTreeSet<ClusterName> = exposed.map(|(_, node)| node.cluster.clone()).collect();
        exposed.into_iter().collect()
    }

    fn root(&self, root: &Root, signs: Option<Digest>) -> api::Root {
        let (custody, keepers) = match &root.custody {
            Custody::Offline => (api::Custody::Offline, Vec::new()),
            Custody::Sealed { envelopes } => {
                let keepers: Vec<Member> = envelopes.0.keys().map(|id| self.member(*id)).collect();
                (api::Custody::Sealed, keepers)
            }
        };
        let (subject, not_after) = certificate_summary(&root.certificate.0)
            .map_or_else(|error| (error.to_string(), None), |(subject, not_after)| (subject, Some(not_after.into())));
        api::Root { key: root.key, subject, not_after, signs: signs == Some(root.key), custody, keepers }
    }

    fn rotation(&self) -> Option<api::Rotation> {
        let trust = self.registry.trust()?;
        let rotation = trust.rotation()?;
        let root = trust.roots().last()?;
        let waits_for: BTreeSet<NodeId> = self.registry.rotation_waits_for().into_iter().collect();
        let mut by_cluster: BTreeMap<&ClusterName, Vec<(NodeId, &NodeRecord)>> = BTreeMap::new();
        for (id, node) in self.registry.members() {
            by_cluster.entry(&node.cluster).or_default().push((*id, node));
        }
        let offline = rotation.phase == RotationPhase::Reissue && root.custody == Custody::Offline;
        let clusters = by_cluster.into_iter().map(|(name, nodes)| api::ClusterProgress {
            name: name.clone(),
            reach: reach(nodes.iter().map(|(id, _)| self.reach_of(*id))),
            done: nodes.iter().all(|(id, _)| !waits_for.contains(id)),
            unsigned: offline && nodes.iter().all(|(id, node)| !waits_for.contains(id) || node.pending.is_some()),
            skippable: !self.registry.role_of(name).may_vote()
                && nodes.iter().all(|(id, _)| !waits_for.contains(id) || self.reach_of(*id) == Reach::Down),
            skipped: nodes.iter().any(|(id, _)| rotation.skipped.contains(id) && !waits_for.contains(id)),
            gateways: nodes.iter().map(|(id, node)| progress(*id, node, self.reach_of(*id), &waits_for)).collect(),
        });
        let phase = rotation.phase;
        let started_at = rotation.started_at;
        Some(api::Rotation { root: root.key, phase, started_at, clusters: clusters.collect() })
    }

    /// Returns the clusters that have not completed `phase` of the rotation to `root`. Empty if that is not the current
    /// phase.
    pub(super) fn pending_clusters(&self, root: &Digest, phase: RotationPhase) -> Vec<api::ClusterProgress> {
        let rotation = self.rotation().filter(|rotation| (rotation.root, rotation.phase) == (*root, phase));
        rotation.iter().flat_map(api::Rotation::waits_for).cloned().collect()
    }

    /// Counts the open tokens that pin a root other than the signing root, which gateways present or soon will.
    fn outdated_tokens(&self) -> usize {
        let Some(issuer) = self.registry.trust().map(|trust| trust.issuer().key) else { return 0 };
        let open = |token: &&Token| token_state(token, self.now) == TokenState::Open;
        self.registry.tokens().values().filter(open).filter(|token| token.root != issuer).count()
    }
}

fn progress(id: NodeId, node: &NodeRecord, reach: Reach, waits_for: &BTreeSet<NodeId>) -> api::GatewayProgress {
    api::GatewayProgress {
        node: id,
        name: node.gateway.clone(),
        reach,
        done: !waits_for.contains(&id),
        certified_by: node.latest().map(|issued| issued.certificates.root),
    }
}
