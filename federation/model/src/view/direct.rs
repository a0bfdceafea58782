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
use crate::rules::external::is_private;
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

    /// Whether any of the policies does more than log.
    fn can_refuse(&self) -> bool {
        !self.authentications.is_empty() || self.authorizations.values().any(|policy| !policy.says.action.only_logs())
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
    /// namespace only claims the addresses, which could cut workloads off from any host, or if other hosts may have
    /// the same ones.
    pub by_address: bool,
    /// The policies.
    pub policies: DirectPolicies,
}

/// A gateway's view, prepared for finding the policies of many instances.
pub struct DirectPolicyIndex<'a> {
    view: &'a View,
    /// The policies that bind the own cluster at every exported service. In most clusters, they are few or none.
    restricting: Vec<(&'a NamespacedName, &'a AuthorizationPolicy)>,
    /// Whether no instance can have policies.
    is_empty: bool,
}

impl<'a> DirectPolicyIndex<'a> {
    /// Prepares a complete view.
    #[must_use]
    pub fn new(view: &'a View) -> Self {
        // Every proxy has a certificate, so a PeerAuthentication refuses none of these calls.
        let all = view.authorizations.iter().filter(|(name, _)| !name.name.starts_with(MTLS));
        let mut all = all.peekable();
        let is_empty = all.peek().is_none() && view.authentications.is_empty();
        Self { view, restricting: all.filter(|(_, policy)| !policy.says.action.is_allow()).collect(), is_empty }
    }

    /// Groups the instances of `service` that have policies, for the sidecar of a workload in `namespace`.
    #[must_use]
    pub fn guarded_instances(&self, service: &Service, namespace: Option<&Label>) -> Vec<GuardedInstances> {
        let mut groups: Vec<GuardedInstances> = Vec::new();
        for (address, by_address, policies) in self.guarded_ports(service, &service.endpoints, namespace) {
            match groups.iter_mut().find(|group| group.by_address == by_address && group.policies == policies) {
                Some(group) => drop(group.addresses.insert(address)),
                None => groups.push(GuardedInstances { addresses: [address].into(), by_address, policies }),
            }
        }
        groups
    }

    /// Whether `service` has policies for the connections that a workload in `namespace` makes to `address`.
    #[must_use]
    pub fn guards_address(&self, service: &Service, address: IpAddr, namespace: Option<&Label>) -> bool {
        self.guarded_ports(service, service.endpoints_at(address), namespace).any(|(_, by_address, _)| by_address)
    }

    /// Whether policies can refuse a direct call of `service`.
    #[must_use]
    pub fn restricts(&self, service: &Service) -> bool {
        self.guarded_ports(service, &service.endpoints, None).any(|(.., policies)| policies.can_refuse())
    }

    /// Lists the ports of `endpoints` that have policies, each with [`GuardedInstances::by_address`].
    fn guarded_ports(
        &self,
        service: &Service,
        endpoints: &[Endpoint],
        namespace: Option<&Label>,
    ) -> impl Iterator<Item = (SocketAddr, bool, DirectPolicies)> {
        let endpoints = if self.is_empty { &[] } else { endpoints };
        endpoints.iter().filter(|endpoint| !endpoint.is_in_mesh()).flat_map(move |endpoint| {
            // On the internet, a CDN or a load balancer has one address for many hosts.
            let is_public = !is_private(endpoint.address) && !endpoint.address.is_loopback();
            let is_shared = is_public && service.is_host(endpoint);
            let is_own_address = !is_shared && endpoint.is_confirmed_for(&service.name, namespace);
            endpoint.ports.values().filter_map(move |port| {
                let address = SocketAddr::new(endpoint.address, *port);
                let policies = self.policies_at(&service.name, address)?;
                Some((address, is_own_address && policies.can_refuse(), policies))
            })
        })
    }

    fn policies_at(&self, called: &ServiceName, address: SocketAddr) -> Option<DirectPolicies> {
        let view = self.view;
        let mut found = DirectPolicies::default();
        let mut allow_sets = Vec::new();
        for (endpoint, is_host) in view.guarded_endpoints(called, address) {
            let resolve = |(name, policy): (&NamespacedName, &AuthorizationPolicy)| {
                let selects = view.resolve_selectors(&policy.selects, endpoint, address.port())?;
                Some((
                    name.clone(),
                    AuthorizationPolicy { selects, says: policy.says.clone(), is_broken: policy.is_broken },
                ))
            };
            found.authorizations.extend(self.restricting.iter().copied().filter_map(resolve));
            if is_host {
                let allowing = view.authorizations.iter().filter(|(_, policy)| policy.says.action.is_allow());
                allow_sets.push((endpoint, allowing.filter_map(resolve).collect::<Vec<_>>()));
            }

            for (name, policy) in &view.authentications {
                let Some(selects) = view.resolve_selectors(&policy.selects, endpoint, address.port()) else { continue };
                // An exported application may check its local callers' tokens itself.
                let forwarding =
                    || policy.rules.iter().map(|rule| JwtRule { forwards: true, ..rule.clone() }).collect();
                let rules = if is_host { policy.rules.clone() } else { forwarding() };
                found.authentications.insert(name.clone(), RequestAuthentication { selects, rules });
            }
        }

        // One `ALLOW` admits a call, so those of several namespaces with the same host must not add up.
        let owner = allow_sets.into_iter().max_by_key(|(endpoint, policies)| {
            (!policies.is_empty(), !endpoint.unconfirmed, endpoint.workload.namespace == called.namespace)
        });
        found.authorizations.extend(owner.into_iter().flat_map(|(_, policies)| policies));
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
                let has_policies = !self.authorizations.is_empty() || !self.authentications.is_empty();
                let is_guarded = has_policies && self.guarded_endpoints(service, address).next().is_some();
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
        let has_it = |group: &GuardedInstances| group.by_address && group.addresses.contains(&address);
        let (name, _) = self.guarded.iter().find(|(_, groups)| groups.iter().any(has_it))?;
        self.services.get(name)
    }

    /// Whether `policy` is an `ALLOW` that binds other clusters at an instance of `service`, but not the own one.
    #[must_use]
    pub fn binds_only_other_clusters(&self, policy: &AuthorizationPolicy, service: &Service) -> bool {
        let is_selected = |endpoint: &Endpoint| {
            endpoint.ports.values().any(|port| self.resolve_selectors(&policy.selects, endpoint, *port).is_some())
        };
        let is_exempt = |endpoint: &&Endpoint| !endpoint.is_in_mesh() && !service.is_host(endpoint);
        policy.says.action == AuthzAction::Allow
            && service.exported_here
            && service.endpoints.iter().filter(is_exempt).any(is_selected)
    }

    /// Whether JWT rules apply to a direct call of a `port` of `service`, at any of its instances.
    #[must_use]
    pub fn has_direct_jwt_rules(&self, service: &Service, port: u16) -> bool {
        let has_rules = |endpoint: &Endpoint| {
            let address = endpoint.ports.get(&port).map(|port| SocketAddr::new(endpoint.address, *port));
            let policies = address.and_then(|address| self.direct_policies_at(&service.name, address));
            policies.is_some_and(|policies| !policies.authentications.is_empty())
        };
        (!self.authentications.is_empty() || !self.guarded.is_empty()) && service.endpoints.iter().any(has_rules)
    }

    /// Returns the selector that stands for `selectors` at a `port` of `endpoint`; `None` if they do not select it.
    fn resolve_selectors(&self, selectors: &[Selector], endpoint: &Endpoint, port: u16) -> Option<Vec<Selector>> {
        let target = PolicyTarget::Workload(Some(&endpoint.workload), endpoint.address);
        let selecting = selectors.iter().filter(|one| self.selects_port(one, target, port));
        let waypoint = selecting.map(|selector| selector.split_waypoint().0).max()?;
        Some(vec![Selector::All.with_waypoint(waypoint.cloned())])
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
