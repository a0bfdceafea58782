//! Decides whether a change of the rules ends a connection or stream that is open.
//!
//! A new call is refused in case of doubt, but an open one ends only if a rule certainly forbids it. These end none:
//!
//! - a catalog that does not follow its source, because the rule that allows the call may be missing from it;
//! - a policy or an `export-to` that is broken, and so denies more than its author wrote;
//! - an instance that leaves one of its services, and so loses the export and the `ALLOW` policies of that service;
//! - an external authorizer, which is not asked again.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use imbl::ordmap::DiffItem;

use super::membership::{MembershipDenial, may_call};
use crate::name::spiffe::{SpiffeId, WorkloadName};
use crate::name::{NamespacedName, ServiceName};
use crate::rules::authorization::{
    AccessRequest, AppliedPolicy, AuthorizationPolicy, AuthzAction, AuthzDenial, evaluate_policies,
};
use crate::view::{PolicyTarget, RemoteCluster, Service, View};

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
    let enforced = applied.filter(|policy| policy.access_rules.action.logs_since().is_none());
    let (broken, mut sound): (Vec<_>, Vec<_>) = enforced.partition(|policy| all[policy.name].is_broken);
    if may_lack_policies || !broken.is_empty() {
        // A lost or broken policy may be the one that is meant to allow the call, but none could override a `DENY`.
        sound.retain(|policy| policy.access_rules.action == AuthzAction::Deny);
    }
    evaluate_policies(sound, access).err()
}

/// Whether `after` may forbid an open call that `before` does not. Changes of health and capacity, which are most, do
/// not.
#[must_use]
pub fn changes_access(before: &View, after: &View) -> bool {
    before.has_current_rules != after.has_current_rules
        || before.authorizations != after.authorizations
        || before.guarded != after.guarded
        || before.forwarders != after.forwarders
        || before.clusters.diff(&after.clusters).any(|change| match change {
            DiffItem::Update { old: (_, old), new: (_, new) } => !has_same_rights(old, new),
            DiffItem::Add(..) | DiffItem::Remove(..) => true,
        })
        || before.services.diff(&after.services).any(|change| match change {
            DiffItem::Update { old: (_, old), new: (_, new) } => !has_same_access(old, new),
            DiffItem::Add(_, service) | DiffItem::Remove(_, service) => !service.endpoints.is_empty(),
        })
}

fn has_same_rights(old: &RemoteCluster, new: &RemoteCluster) -> bool {
    old.trust == new.trust && old.locality.region == new.locality.region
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
