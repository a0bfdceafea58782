//! The clusters whose operators may act on other clusters.

use std::collections::BTreeSet;

use super::audit::AuditEvent;
use super::outcome::{Outcome, Refusal};
use super::token::ClusterRole;
use super::{Federation, Registry};
use crate::name::ClusterName;
use crate::value::time::UnixMillis;

impl Registry {
    /// Whether a cluster's operators may act on other clusters.
    #[must_use]
    pub fn is_administrator(&self, cluster: &ClusterName) -> bool {
        self.federation.as_ref().is_some_and(|federation| federation.administrators.contains(cluster))
    }

    pub(super) fn check_administrator(&self, origin: &ClusterName) -> Result<(), Refusal> {
        if self.is_administrator(origin) { Ok(()) } else { Err(Refusal::NotAdministrator { origin: origin.clone() }) }
    }

    /// Checks that `origin` is an administrator and that all `clusters` are members.
    pub(super) fn check_administrator_and_members(
        &self,
        origin: &ClusterName,
        clusters: &BTreeSet<ClusterName>,
    ) -> Result<(), Refusal> {
        self.check_administrator(origin)?;
        let unknown = clusters.iter().find(|cluster| !self.is_member(cluster));
        unknown.map_or(Ok(()), |cluster| Err(Refusal::ClusterUnknown { cluster: cluster.clone() }))
    }

    pub(super) fn set_administrator(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        administrator: bool,
        at: UnixMillis,
    ) -> Result<Outcome, Refusal> {
        self.check_administrator(origin)?;
        if administrator && !self.is_member(cluster) {
            return Err(Refusal::ClusterUnknown { cluster: cluster.clone() });
        }
        if administrator {
            self.check_trusted(cluster)?;
        }
        if self.is_administrator(cluster) == administrator {
            return Ok(Outcome::Unchanged);
        }
        if !administrator && self.is_last_administrator(cluster) {
            return Err(Refusal::LastAdministrator { cluster: cluster.clone() });
        }
        self.record_administrator(origin, cluster, administrator, at);
        self.restrict_credentials(cluster, ClusterRole::Keeper, administrator);
        Ok(Outcome::Changed)
    }

    pub(super) fn is_last_administrator(&self, cluster: &ClusterName) -> bool {
        self.federation().is_some_and(|federation| federation.administrators.iter().eq([cluster]))
    }

    pub(super) fn record_administrator(
        &mut self,
        origin: &ClusterName,
        cluster: &ClusterName,
        administrator: bool,
        at: UnixMillis,
    ) {
        let Some(Federation { administrators, .. }) = self.federation_mut() else { return };
        if administrator {
            administrators.insert(cluster.clone());
        } else {
            administrators.remove(cluster);
        }
        self.record_audit_event(at, origin, AuditEvent::AdministratorSet { cluster: cluster.clone(), administrator });
    }
}
