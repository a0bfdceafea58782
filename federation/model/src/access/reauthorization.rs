//! Decides whether a change of the rules ends a connection or stream that is open.
//!
//! A new call is refused in case of doubt, but an open one ends only if a rule certainly forbids it. These end none:
//!
//! - a catalog that does not follow its source, because the rule that allows the call may be missing from it;
//! - a policy or an `export-to` that is broken, and so denies more than its author wrote;
//! - an instance that leaves one of its services, and so loses the export and the `ALLOW` policies of that service;
//! - an external authorizer, which is not asked again.
//!
//! The called side applies the rules that protect it ([`EstablishedCall`]). Those that protect the caller apply in the
//! caller's proxy, which cannot rely on a cluster that it must not call ([`export_ban`], [`crossed_border`]). A missing
//! export proves nothing to the caller: its cluster may drain, or its `export-to` may be broken.
//!
//! The expiry of a certificate ends no open call. A cluster's departure ends its sessions at once, and a rule ends a
//! call only after it has forbidden it for 30 s.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::membership::{MembershipDenial, may_call};
use crate::name::spiffe::{SpiffeId, WorkloadName};
use crate::name::{ClusterName, Label, NamespacedName, ServiceName};
use crate::rules::authorization::{
    AccessRequest, AppliedPolicy, AuthorizationPolicy, AuthzAction, AuthzDenial, evaluate_policies,
};
use crate::service::ClusterTrust;
use crate::view::{PolicyTarget, RemoteCluster, ResidencyBorder, Service, View};

/// How long an open call may be forbidden before it ends. The policies of one change arrive one by one, and the first
/// `ALLOW` policy forbids the callers of all others.
pub const FORBIDDEN_GRACE: Duration = Duration::from_secs(30);

/// The reason why an open call is no longer allowed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Revocation {
    /// The caller's cluster may not call the service.
    #[error(transparent)]
    Membership(MembershipDenial),
    /// An authorization policy forbids the call.
    #[error(transparent)]
    Policy(AuthzDenial),
}

/// An open call, with the attributes that it had at its opening.
pub struct EstablishedCall<'a> {
    /// The peer of the call's session, if it has one.
    pub peer: Option<&'a SpiffeId>,
    /// The place whose policies apply.
    pub target: PolicyTarget<'a>,
    /// The attributes that policies match.
    pub access: AccessRequest<'a>,
}

impl<'a> EstablishedCall<'a> {
    /// A call to the instance of `workload` at `address`.
    #[must_use]
    pub fn at_instance(
        peer: Option<&'a SpiffeId>,
        workload: Option<&'a WorkloadName>,
        address: IpAddr,
        access: AccessRequest<'a>,
    ) -> Self {
        let access = AccessRequest { destination: Some(address), ..access };
        Self { peer, target: PolicyTarget::Workload(workload, address), access }
    }

    /// Returns the reason for which `view` certainly forbids the call, if it does.
    #[must_use]
    pub fn revocation(&self, view: &View) -> Option<Revocation> {
        if !view.has_current_rules {
            return None;
        }
        let by_membership = self.membership_denial(view).map(Revocation::Membership);
        by_membership.or_else(|| self.policy_denial(view).map(Revocation::Policy))
    }

    /// Whether the called instance is no longer in `service`.
    fn has_left(&self, view: &View, service: &ServiceName) -> bool {
        let PolicyTarget::Workload(_, address) = self.target else { return false };
        view.services.get(service).is_none_or(|found| found.endpoints_at(address).is_empty())
    }

    fn membership_denial(&self, view: &View) -> Option<MembershipDenial> {
        let name = self.access.services.first().filter(|name| !self.has_left(view, name))?;
        let denial = may_call(view, self.peer?, name).err()?;
        let is_in_doubt = matches!(denial, MembershipDenial::NotExported(_))
            && view.services.get(name)?.options.local.has_broken_export_to;
        (!is_in_doubt).then_some(denial)
    }

    fn policy_denial(&self, view: &View) -> Option<AuthzDenial> {
        let applied = view.access_rules_for(self.target, self.access.port);
        let has_left_a_service = self.access.services.iter().any(|name| self.has_left(view, name));
        certain_denial(applied, &view.authorizations, has_left_a_service, &self.access)
    }
}

/// Returns the reason for which `view` certainly forbids a direct call of `service` to its instance at `address`.
#[must_use]
pub fn direct_revocation(
    view: &View,
    service: &ServiceName,
    address: SocketAddr,
    access: &AccessRequest<'_>,
) -> Option<Revocation> {
    let policies = view.direct_policies_at(service, address).filter(|_| view.has_current_rules)?;
    certain_denial(policies.access_rules(&view.site), &policies.authorizations, false, access).map(Revocation::Policy)
}

/// Evaluates the `applied` policies among `all` that are not in doubt.
fn certain_denial<'a>(
    applied: impl Iterator<Item = AppliedPolicy<'a>>,
    all: &OrdMap<NamespacedName, AuthorizationPolicy>,
    may_lack_policies: bool,
    access: &AccessRequest<'_>,
) -> Option<AuthzDenial> {
    let enforced = applied.filter(|policy| !policy.access_rules.action.only_logs());
    let (broken, mut sound): (Vec<_>, Vec<_>) = enforced.partition(|policy| all[policy.name].is_broken);
    if may_lack_policies || !broken.is_empty() {
        // A lost or broken policy may be the one that is meant to allow the call, but none could override a `DENY`.
        sound.retain(|policy| policy.access_rules.action == AuthzAction::Deny);
    }
    evaluate_policies(sound, access).err()
}

/// The reason why a cluster may not export a service.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ExportBan {
    /// The cluster is untrusted, and no export rule covers the service.
    #[error("the called cluster is untrusted")]
    Untrusted,
    /// The cluster is a witness.
    #[error("the called cluster is a witness")]
    Witness,
    /// The export rule of the service does not name the cluster.
    #[error("an export rule excludes the called cluster")]
    Rule,
}

/// Returns the reason for which `view` certainly forbids `cluster` to serve `service`, if it does. These rules come
/// from the registry, so the state of the catalog casts no doubt on them.
#[must_use]
pub fn export_ban(view: &View, service: &ServiceName, cluster: &ClusterName) -> Option<ExportBan> {
    let limits = &view.destination_limits;
    let ban = match limits.exporters_of(service) {
        _ if limits.witnesses.contains(cluster) => ExportBan::Witness,
        Some(exporters) if !exporters.contains(cluster) => ExportBan::Rule,
        None if view.trust_in(cluster) != ClusterTrust::Trusted => ExportBan::Untrusted,
        Some(_) | None => return None,
    };
    // The registry has no forbidden export, so one in the view proves a rule that the view lacks.
    let mut remotes = view.services.get(service).into_iter().flat_map(|service| &service.remotes);
    let is_exported = remotes.any(|remote| remote.cluster.name == *cluster);
    (view.covers(service) && !is_exported).then_some(ban)
}

/// A place outside the local cluster to which a route has led a call.
#[derive(Clone, Copy, Debug)]
pub enum RoutedDestination<'a> {
    /// Another member.
    Cluster(&'a ClusterName),
    /// An external host, whose location is unknown.
    ExternalHost,
}

/// Returns the name of a rule for data residency that covers one of a route's `services`, and excludes `destination`.
#[must_use]
pub fn crossed_border<'a>(
    view: &'a View,
    services: &[ServiceName],
    destination: RoutedDestination<'_>,
) -> Option<&'a Label> {
    let is_crossed = |border: &&ResidencyBorder| {
        let is_allowed = matches!(destination, RoutedDestination::Cluster(cluster) if border.allowed.contains(cluster));
        !is_allowed && services.iter().any(|service| border.covers(service))
    };
    view.destination_limits.borders.iter().find(is_crossed).map(|border| &border.rule)
}

/// Whether `after` may forbid an open call that `before` does not, or shows that a call is at a standby. Changes of
/// health and capacity, which are most, do neither.
#[must_use]
pub fn changes_access(before: &View, after: &View) -> bool {
    before.has_current_rules != after.has_current_rules
        || before.authorizations != after.authorizations
        || before.guarded != after.guarded
        || before.forwarders != after.forwarders
        || before.destination_limits.borders != after.destination_limits.borders
        || before.clusters.diff(&after.clusters).any(|change| match change {
            DiffItem::Update { old: (_, old), new: (_, new) } => !has_same_rights(old, new),
            DiffItem::Add(..) | DiffItem::Remove(..) => true,
        })
        || before.services.diff(&after.services).any(|change| match change {
            DiffItem::Update { old: (_, old), new: (_, new) } => {
                !has_same_access(old, new) || !has_same_sites(old, new)
            }
            DiffItem::Add(_, service) | DiffItem::Remove(_, service) => {
                !service.endpoints.is_empty() || service.steering.is_some()
            }
        })
}

fn has_same_rights(old: &RemoteCluster, new: &RemoteCluster) -> bool {
    old.trust == new.trust && old.locality.region == new.locality.region
}

/// Whether a service and its subsets have the same priorities, and as many clusters to which these apply.
fn has_same_sites(old: &Service, new: &Service) -> bool {
    let has_same_counts = || {
        let [old, new] = [old, new].map(|whole| whole.subsets.values().map(|subset| subset.remotes.len()));
        old.eq(new)
    };
    old.steering == new.steering
        && (new.steering.is_none() || (old.remotes.len() == new.remotes.len() && has_same_counts()))
}

/// Whether a service admits the same clusters, and has the same instances, which policies select by their service.
fn has_same_access(old: &Service, new: &Service) -> bool {
    let has_same_instances = || {
        let [old, new] =
            [old, new].map(|service| service.endpoints.iter().map(|one| (one.address, &one.ports, &one.workload)));
        old.eq(new)
    };
    old.exported_here == new.exported_here
        && old.export_to == new.export_to
        && old.host_addresses == new.host_addresses
        && old.options.local.has_broken_export_to == new.options.local.has_broken_export_to
        && (Arc::ptr_eq(&old.endpoints, &new.endpoints) || has_same_instances())
}
