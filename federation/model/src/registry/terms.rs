//! A cluster's terms: its membership settings other than its role. Its join token or an administrator sets them, never
//! the cluster itself.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

use super::Registry;
use super::audit::AuditEvent;
use super::outcome::{Outcome, Refusal};
use super::token::Invitation;
use crate::name::locality::Locality;
use crate::name::{ClusterName, Label};
use crate::value::time::UnixMillis;

/// The membership settings of one cluster, other than its role.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipTerms {
    /// The region of the cluster's gateways, which overrides their configuration.
    pub region: Option<Label>,
    /// Whether the cluster may be switched off without an alert.
    pub may_be_off: bool,
    /// Whether an administrator is known to have chosen the cluster's name.
    pub is_named: bool,
}

/// The membership settings of each member, and of each cluster that can rejoin without a token.
pub type TermsByCluster = BTreeMap<ClusterName, MembershipTerms>;

/// An administrator's change of a cluster's terms.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum TermsChange {
    /// Sets [`MembershipTerms::region`].
    Region(Option<Label>),
    /// Sets [`MembershipTerms::may_be_off`].
    MayBeOff(bool),
}

impl Invitation {
    /// Returns the terms of a new cluster that joins with this invitation.
    pub(super) fn membership_terms(&self) -> MembershipTerms {
        let region = self.region.clone().filter(|_| self.binds_region);
        MembershipTerms { region, may_be_off: self.may_be_off, is_named: self.cluster.is_some() }
    }
}

impl Registry {
    /// The membership settings of all clusters; `None` until a command has needed them.
    #[must_use]
    pub fn terms(&self) -> Option<&TermsByCluster> {
        self.federation()?.terms.as_ref()
    }

    /// The terms of a cluster.
    #[must_use]
    pub fn terms_of(&self, cluster: &ClusterName) -> MembershipTerms {
        self.terms().and_then(|all| all.get(cluster)).cloned().unwrap_or_default()
    }

    /// Returns the locality to record for a gateway of `cluster`: `stated`, with the region from the cluster's terms if
    /// they set a region.
    #[must_use]
    pub fn effective_locality(&self, cluster: &ClusterName, stated: &Locality) -> Locality {
        Locality { region: self.terms_of(cluster).region.unwrap_or_else(|| stated.region.clone()), ..stated.clone() }
    }

    /// Whether an administrator is known to have chosen the name of `cluster`. An administrator cluster, such as the
    /// founder, could give itself any name. Without terms, only the join tokens that are still on record tell.
    #[must_use]
    pub fn is_named_by_administrator(&self, cluster: &ClusterName) -> bool {
        self.is_administrator(cluster)
            || if self.terms().is_some() { self.terms_of(cluster).is_named } else { self.is_named_by_tokens(cluster) }
    }

    /// Stores a cluster's membership settings, and applies their region to its gateways. Does nothing if the registry
    /// does not support these settings yet.
    pub(super) fn record_terms(&mut self, cluster: &ClusterName, terms: MembershipTerms) {
        let Some(all) = self.federation_mut().and_then(|federation| federation.terms.as_mut()) else { return };
        all.insert(cluster.clone(), terms);
        for (id, mut node) in self.nodes.clone().into_iter().filter(|(_, node)| node.cluster == *cluster) {
            node.locality = self.effective_locality(cluster, &node.locality);
            self.nodes.insert(id, node);
        }
    }

    /// Removes the terms of `departed_cluster` and of clusters that left earlier. A cluster keeps its terms while it
    /// has a credential with which to rejoin.
    pub(super) fn forget_terms(&mut self, departed_cluster: &ClusterName) {
        let Some(mut all) = self.terms().cloned() else { return };
        all.retain(|cluster, _| {
            (cluster != departed_cluster && (self.is_member(cluster) || self.was_fenced(cluster)))
                || !self.credentials_of(cluster).is_empty()
        });
        if let Some(federation) = self.federation_mut() {
            federation.terms = Some(all);
        }
    }

    pub(super) fn set_terms(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        change: &TermsChange,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator(origin)?;
        self.check_member_cluster(cluster)?;
        let changed = |terms: MembershipTerms| match change.clone() {
            TermsChange::Region(region) => MembershipTerms { region, ..terms },
            TermsChange::MayBeOff(may_be_off) => MembershipTerms { may_be_off, ..terms },
        };
        if changed(self.terms_of(cluster)) == self.terms_of(cluster) {
            return Ok(Outcome::Unchanged);
        }
        self.enable_terms();
        self.record_terms(cluster, changed(self.terms_of(cluster)));
        self.record_audit_event(at, origin, AuditEvent::TermsSet { cluster: cluster.clone(), change: change.clone() });
        Ok(Outcome::Changed)
    }
}
