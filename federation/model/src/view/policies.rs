//! Selects the policies, JWT rules, `Telemetry` objects and plug-ins that apply at a workload or at the ingress.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use super::{Service, View};
use crate::name::spiffe::{SpiffeId, WorkloadName};
use crate::name::{NamespacedName, ServiceName};
use crate::rules::authentication::JwtRule;
use crate::rules::authorization::AppliedPolicy;
use crate::rules::external::Egress;
use crate::rules::plugin::Plugin;
use crate::rules::selector::Selector;
use crate::rules::telemetry::Telemetry;

/// The place at which policies are applied to a request.
#[derive(Clone, Copy, Debug)]
pub enum PolicyTarget<'a> {
    /// At a workload with this address.
    Workload(Option<&'a WorkloadName>, IpAddr),
    /// At the ingress, through a route attached to these Gateways. Policies for all workloads do not apply there: they
    /// name callers by identity, which clients from outside do not have.
    Ingress(&'a [NamespacedName]),
}

impl View {
    /// The access policies that apply at a `port` of `target`.
    pub fn access_rules_for<'a>(
        &'a self,
        target: PolicyTarget<'a>,
        port: u16,
    ) -> impl Iterator<Item = AppliedPolicy<'a>> {
        self.authorizations.iter().filter_map(move |(name, policy)| {
            let selecting = policy.selects.iter().filter(|selector| self.selects_port(selector, target, port));
            let waypoint = selecting.map(|selector| selector.split_waypoint().0).max()?;
            let waypoint = waypoint.map(|account| SpiffeId::workload(self.site.trust_domain(), account.clone()));
            Some(AppliedPolicy { name, access_rules: &policy.says, waypoint })
        })
    }

    /// The JWT rules that apply at a `port` of `target`.
    pub fn jwt_rules_for<'a>(&'a self, target: PolicyTarget<'a>, port: u16) -> impl Iterator<Item = &'a JwtRule> {
        let applies = move |selectors: &[Selector]| selectors.iter().any(|one| self.selects_port(one, target, port));
        self.authentications
            .values()
            .filter(move |policy| applies(&policy.selects))
            .flat_map(|policy| policy.rules.iter())
    }

    /// Resolves `selectors` into equivalent selectors for the sidecar at `target`. The result is empty if none selects
    /// that sidecar.
    #[must_use]
    pub fn selectors_for_sidecar(&self, selectors: &[Selector], target: PolicyTarget<'_>) -> Vec<Selector> {
        // The selected ports for each waypoint; a value of `None` selects all ports.
        let mut scopes: BTreeMap<Option<&WorkloadName>, Option<BTreeSet<u16>>> = BTreeMap::new();
        for selector in selectors.iter().filter(|selector| self.selects(std::slice::from_ref(selector), target)) {
            let (waypoint, inner) = selector.split_waypoint();
            match (scopes.entry(waypoint).or_insert_with(|| Some(BTreeSet::new())), inner) {
                (Some(ports), Selector::TargetPorts(service)) => ports.extend(self.target_ports(service, target)),
                (ports, _) => *ports = None,
            }
        }
        let scopes = scopes.into_iter().filter(|(_, ports)| ports.as_ref().is_none_or(|ports| !ports.is_empty()));
        scopes
            .map(|(waypoint, ports)| ports.map_or(Selector::All, Selector::Ports).with_waypoint(waypoint.cloned()))
            .collect()
    }

    /// The `Telemetry` objects that apply at `target`.
    pub fn telemetry_for<'a>(
        &'a self,
        target: PolicyTarget<'a>,
    ) -> impl Iterator<Item = (&'a NamespacedName, &'a Telemetry)> {
        self.telemetry.iter().filter(move |(_, object)| self.selects(&object.selects, target))
    }

    /// The plug-ins that apply at `target`, in the order in which requests pass them.
    #[must_use]
    pub fn plugins_for<'a>(&'a self, target: PolicyTarget<'a>) -> Vec<(&'a NamespacedName, &'a Arc<Plugin>)> {
        let about = self.plugins.iter().filter(|(_, object)| self.selects(&object.selects, target));
        let mut plugins: Vec<_> = about.map(|(name, object)| (name, &object.plugin)).collect();
        plugins.sort_by_key(|(name, plugin)| plugin.sort_key(name));
        plugins
    }

    /// The limits on the calls of the workload at `target`.
    #[must_use]
    pub fn egress_for(&self, target: PolicyTarget<'_>) -> Option<&Arc<Egress>> {
        let about = self.egress_policies.values().filter(|policy| self.selects(&policy.selects, target));
        about.min_by_key(|policy| policy.rank()).map(|policy| &policy.egress)
    }

    /// Returns the service's target ports on the instance at `target`.
    fn target_ports(&self, service: &ServiceName, target: PolicyTarget<'_>) -> impl Iterator<Item = u16> + use<'_> {
        let endpoints = match (self.services.get(service), target) {
            (Some(service), PolicyTarget::Workload(_, address)) => service.endpoints_at(address),
            _ => &[],
        };
        endpoints.iter().flat_map(|endpoint| endpoint.ports.values().copied())
    }

    pub(super) fn selects_port(&self, selector: &Selector, target: PolicyTarget<'_>, port: u16) -> bool {
        self.selects(std::slice::from_ref(selector), target)
            && match selector.split_waypoint().1 {
                Selector::TargetPorts(service) => self.target_ports(service, target).any(|own| own == port),
                Selector::Ports(ports) => ports.contains(&port),
                _ => true,
            }
    }

    /// Whether any of the selectors selects `target`, at whichever port.
    fn selects(&self, selectors: &[Selector], target: PolicyTarget<'_>) -> bool {
        selectors.iter().any(|selector| match (selector, target) {
            (Selector::All | Selector::Ports(_), PolicyTarget::Workload(..))
            | (Selector::Ingress, PolicyTarget::Ingress(_)) => true,
            (Selector::Namespace(namespace), PolicyTarget::Workload(workload, _)) => {
                workload.is_some_and(|workload| workload.namespace == *namespace)
            }
            (Selector::Workload(name), PolicyTarget::Workload(workload, _)) => workload == Some(name),
            (Selector::Service(name) | Selector::TargetPorts(name), PolicyTarget::Workload(workload, address)) => {
                let owns =
                    |service: &Arc<Service>| service.has_instance_at(address, workload.map(|own| &own.namespace));
                self.has_instance(name, address) && self.services.get(name).is_none_or(owns)
            }
            (Selector::Addresses(namespace, addresses), PolicyTarget::Workload(workload, address)) => {
                addresses.contains(&address) && workload.is_none_or(|workload| workload.namespace == *namespace)
            }
            (Selector::Without(wider, narrower), _) => {
                self.selects(std::slice::from_ref(wider), target) && !self.selects(narrower, target)
            }
            (Selector::Waypoint(_, inner), _) => self.selects(std::slice::from_ref(inner), target),
            (Selector::Gateway(name), PolicyTarget::Ingress(gateways)) => gateways.contains(name),
            _ => false,
        })
    }
}
