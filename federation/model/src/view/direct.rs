//! Selects the policies for direct calls: those that a proxy makes to an instance of its own cluster that has no
//! sidecar. No other proxy sees such a call, so the caller's proxy applies them.
//!
//! | the instance | policies |
//! | --- | --- |
//! | is a host name | all: it can never have a sidecar |
//! | is in an exported service | all but `ALLOW`, which is written for the callers that the export adds |
//! | otherwise | none: it is outside the mesh, as in Istio |
//!
//! Policies belong to the instance's address and port, so a second service with the same instance does not bypass them.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;

use super::{Coverage, PolicyTarget, Service, Site, View};
use crate::name::spiffe::SpiffeId;
use crate::name::{Label, NamespacedName, ServiceName};
use crate::rules::authentication::{JwtRule, RequestAuthentication};
use crate::rules::authorization::{AppliedPolicy, AuthorizationPolicy, AuthzAction, MTLS};
use crate::rules::selector::Selector;
use crate::service::Endpoint;

/// The policies for direct calls to one port of an instance. Their selectors only name a waypoint, if they have one.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DirectPolicies {
    /// The access policies.
    pub authorizations: OrdMap<NamespacedName, AuthorizationPolicy>,
    /// The rules for JWTs, whose claims the access policies can match.
    pub authentications: OrdMap<NamespacedName, RequestAuthentication>,
}

impl DirectPolicies {
    /// Returns the access policies, as a proxy at `site` applies them.
    pub fn access_rules<'a>(&'a self, site: &'a Site) -> impl Iterator<Item = AppliedPolicy<'a>> {
        self.authorizations.iter().map(|(name, policy)| {
            let waypoint = policy.selects.first().and_then(|selector| selector.split_waypoint().0);
            let waypoint = waypoint.map(|account| SpiffeId::workload(site.trust_domain(), account.clone()));
            AppliedPolicy { name, access_rules: &policy.says, waypoint }
        })
    }

    /// Returns the rules for JWTs.
    pub fn jwt_rules(&self) -> impl Iterator<Item = &JwtRule> {
        self.authentications.values().flat_map(|policy| policy.rules.iter())
    }
}

/// The instances of a service that have the same [`DirectPolicies`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct GuardedInstances {
    /// Their addresses and ports.
    pub addresses: BTreeSet<SocketAddr>,
    /// Whether the policies also apply when the workload connects to these addresses itself. They do not if another
    /// namespace only claims the addresses, or that namespace could cut workloads off from any host.
    pub is_confirmed: bool,
    /// The policies.
    pub policies: DirectPolicies,
}

/// A gateway's view, prepared for finding the policies of many instances.
pub struct DirectPolicyIndex<'a> {
    view: &'a View,
    /// The policies that bind the own cluster at every exported service. In most clusters, they are few or none.
    restricting: Vec<(&'a NamespacedName, &'a AuthorizationPolicy)>,
}

impl<'a> DirectPolicyIndex<'a> {
    /// Prepares a complete view.
    #[must_use]
    pub fn new(view: &'a View) -> Self {
        // Every proxy has a certificate, so a PeerAuthentication refuses none of these calls.
        let restricts = |(name, policy): &(&NamespacedName, &AuthorizationPolicy)| {
            !policy.says.action.is_allow() && !name.name.starts_with(MTLS)
        };
        Self { view, restricting: view.authorizations.iter().filter(restricts).collect() }
    }

    /// Groups the instances of `service` that have policies, for the sidecar of a workload in `namespace`.
    #[must_use]
    pub fn guarded_instances(&self, service: &Service, namespace: Option<&Label>) -> Vec<GuardedInstances> {
        let mut groups: Vec<GuardedInstances> = Vec::new();
        if !self.view.has_policies() {
            return groups;
        }
        for endpoint in service.endpoints.iter().filter(|endpoint| !endpoint.is_in_mesh()) {
            let is_confirmed = endpoint.is_confirmed_for(&service.name, namespace);
            for port in endpoint.ports.values() {
                let address = SocketAddr::new(endpoint.address, *port);
                let Some(policies) = self.policies_at(&service.name, address) else { continue };
                match groups.iter_mut().find(|group| group.is_confirmed == is_confirmed && group.policies == policies) {
                    Some(group) => drop(group.addresses.insert(address)),
                    None => groups.push(GuardedInstances { addresses: [address].into(), is_confirmed, policies }),
                }
            }
        }
        groups
    }

    /// Whether `service` has policies for the connections that a workload in `namespace` makes to `address`.
    #[must_use]
    pub fn guards(&self, service: &Service, address: IpAddr, namespace: Option<&Label>) -> bool {
        let confirmed =
            service.endpoints_at(address).iter().filter(|one| one.is_confirmed_for(&service.name, namespace));
        let mut ports = confirmed.flat_map(|endpoint| endpoint.ports.values());
        self.view.has_policies()
            && ports.any(|port| self.policies_at(&service.name, SocketAddr::new(address, *port)).is_some())
    }

    fn policies_at(&self, called: &ServiceName, address: SocketAddr) -> Option<DirectPolicies> {
        let view = self.view;
        let mut found = DirectPolicies::default();
        for (endpoint, is_host) in view.guarded_endpoints(called, address) {
            let target = PolicyTarget::Workload(Some(&endpoint.workload), endpoint.address);
            let resolve = |selectors: &[Selector]| {
                let selecting = selectors.iter().filter(|one| view.selects_port(one, target, address.port()));
                let waypoint = selecting.map(|selector| selector.split_waypoint().0).max()?;
                Some(vec![Selector::All.with_waypoint(waypoint.cloned())])
            };

            let allowing = is_host.then(|| view.authorizations.iter()).into_iter().flatten();
            let allowing = allowing.filter(|(_, policy)| policy.says.action.is_allow());
            for (name, policy) in self.restricting.iter().copied().chain(allowing) {
                let Some(selects) = resolve(&policy.selects) else { continue };
                let resolved = AuthorizationPolicy { selects, says: policy.says.clone(), is_broken: policy.is_broken };
                found.authorizations.insert(name.clone(), resolved);
            }
            for (name, policy) in &view.authentications {
                let Some(selects) = resolve(&policy.selects) else { continue };
                found
                    .authentications
                    .insert(name.clone(), RequestAuthentication { selects, rules: policy.rules.clone() });
            }
        }
        (found != DirectPolicies::default()).then_some(found)
    }
}

impl Endpoint {
    /// Whether workloads of `namespace` treat the endpoint as one of `service`; see [`Service::has_instance_at`].
    fn is_confirmed_for(&self, service: &ServiceName, namespace: Option<&Label>) -> bool {
        !self.unconfirmed || namespace == Some(&service.namespace)
    }
}

impl View {
    /// Returns the policies for a direct call of `service` to its instance at `address`, if there are any.
    #[must_use]
    pub fn direct_policies_at(&self, service: &ServiceName, address: SocketAddr) -> Option<DirectPolicies> {
        match self.coverage {
            Coverage::Complete => {
                let is_guarded = self.has_policies() && self.guarded_endpoints(service, address).next().is_some();
                is_guarded.then(|| DirectPolicyIndex::new(self).policies_at(service, address))?
            }
            Coverage::Partial { .. } => {
                let group = self.guarded.get(service)?.iter().find(|group| group.addresses.contains(&address))?;
                Some(group.policies.clone())
            }
        }
    }

    /// Returns the service whose policies apply if a sidecar's workload connects to `address`.
    #[must_use]
    pub fn guarded_service_at(&self, address: SocketAddr) -> Option<&Arc<Service>> {
        let has_it = |group: &GuardedInstances| group.is_confirmed && group.addresses.contains(&address);
        let (name, _) = self.guarded.iter().find(|(_, groups)| groups.iter().any(has_it))?;
        self.services.get(name)
    }

    /// Whether `policy` is an `ALLOW` that binds other clusters at an instance of `service`, but not the own one.
    #[must_use]
    pub fn binds_only_other_clusters(&self, policy: &AuthorizationPolicy, service: &Service) -> bool {
        let is_selected = |endpoint: &Endpoint| {
            let target = PolicyTarget::Workload(Some(&endpoint.workload), endpoint.address);
            let selects = |port: &u16| policy.selects.iter().any(|one| self.selects_port(one, target, *port));
            endpoint.ports.values().any(selects)
        };
        let is_exempt = |endpoint: &&Endpoint| !endpoint.is_in_mesh() && !service.is_host(endpoint);
        policy.says.action == AuthzAction::Allow
            && service.exported_here
            && service.endpoints.iter().filter(is_exempt).any(is_selected)
    }

    fn has_policies(&self) -> bool {
        !self.authorizations.is_empty() || !self.authentications.is_empty()
    }

    /// Returns the endpoints at `address` whose policies apply to direct calls of the service `called`, each with
    /// whether it is a host name.
    fn guarded_endpoints(&self, called: &ServiceName, address: SocketAddr) -> impl Iterator<Item = (&Endpoint, bool)> {
        let there = self.services_at(address.ip()).flat_map(move |service| {
            service.endpoints_at(address.ip()).iter().map(move |endpoint| (service, endpoint))
        });
        there.filter_map(move |(service, endpoint)| {
            let is_host = service.is_host(endpoint);
            let is_guarded = (service.exported_here || is_host)
                && !endpoint.is_in_mesh()
                && endpoint.ports.values().any(|port| *port == address.port())
                && endpoint.is_confirmed_for(&service.name, Some(&called.namespace));
            is_guarded.then_some((endpoint, is_host))
        })
    }
}

impl Service {
    fn is_host(&self, endpoint: &Endpoint) -> bool {
        self.host_addresses.binary_search(&endpoint.address).is_ok()
    }
}
