//! Turns the addresses of host names into instances. Pure.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::catalog::host_access::{AddressGuard, ClusterInfrastructure, HostPermissions};
use isthmus_model::name::host::HostName;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{Label, NamespacedName, ServiceName};
use isthmus_model::rules::tenancy::SharedLimit;
use isthmus_model::service::{ENDPOINTS_PER_SERVICE_MAX, Endpoint, InstanceHosts, LocalService};
use isthmus_resolver::{KnownHost, LookupError, NXDOMAIN_GRACE};

use super::KnownHosts;
use crate::io::fetch::problems::FetchProblem;

/// The limit on the names that a gateway resolves. Each may need a query a second, and five sockets while DNS is silent.
const NAMES: SharedLimit = SharedLimit { limit: 512, unit: "host names of instances" };

fn services_with_hosts(catalog: &LocalCatalog) -> impl Iterator<Item = (&ServiceName, &LocalService, &InstanceHosts)> {
    catalog.services.iter().filter_map(|(name, service)| Some((name, service, service.hosts.as_deref()?)))
}

/// Returns the names to resolve. One that its namespace may not use causes no query.
pub(super) fn followed_names<'a>(catalog: &'a LocalCatalog, permissions: &HostPermissions) -> BTreeSet<&'a HostName> {
    let all = services_with_hosts(catalog)
        .flat_map(|(service, _, hosts)| hosts.names.iter().map(|name| (&service.namespace, name, 1)));
    NAMES.admit(all.filter(|(namespace, name, _)| permissions.check_name(namespace, name).is_ok()))
}

/// The inputs that decide the instances of all host names.
pub(super) struct InstanceBuilder<'a> {
    pub(super) known: &'a KnownHosts,
    pub(super) permissions: &'a HostPermissions,
    pub(super) infrastructure: &'a ClusterInfrastructure,
}

/// The result for the host names of one service.
#[derive(Default)]
struct ResolvedNames<'a> {
    /// The permitted addresses, each with its name and whether that is still in the answers.
    addresses: BTreeMap<IpAddr, (&'a HostName, bool)>,
    /// Whether a name is followed.
    has_permitted: bool,
    /// Whether a name waits for its first lookup.
    is_pending: bool,
    problems: Vec<String>,
}

impl InstanceBuilder<'_> {
    /// Returns `catalog` with the instances of its host names, and the problems of its services. `last` is the previous
    /// result.
    pub(super) fn apply(
        &self,
        catalog: &Arc<LocalCatalog>,
        last: &LocalCatalog,
    ) -> (Arc<LocalCatalog>, Vec<(NamespacedName, FetchProblem)>) {
        let mut problems = Vec::new();
        if services_with_hosts(catalog).next().is_none() {
            return (catalog.clone(), problems);
        }
        let known = self.known.values().flat_map(|host| addresses_of(host).map(|(address, _)| address));
        let former = last.services.values().flat_map(|service| service.resolved.keys().copied());
        let guard = AddressGuard::new(catalog, self.infrastructure, &self.permissions.trusted, known.chain(former));
        // Without the owners, a pod that no service has causes no new view.
        let mut next = LocalCatalog { address_owners: Arc::default(), ..LocalCatalog::clone(catalog) };

        for (name, service, hosts) in services_with_hosts(catalog) {
            let found = self.resolve_names(&name.namespace, hosts, &guard);
            let mut resolved = self.with_instances(&name.namespace, service, hosts, &found);
            // An edit that replaces an instance by a name must not leave the service empty until DNS answers.
            if let Some(before) =
                last.services.get(name).filter(|before| found.is_pending && before.ports == service.ports)
            {
                keep_instances(&mut resolved, before, &name.namespace, &guard);
            }
            add_to_subsets(&mut next, name, hosts, &resolved);
            next.services.insert(name.clone(), resolved);

            if !found.problems.is_empty() {
                let object = NamespacedName { namespace: name.namespace.clone(), name: name.name.to_string() };
                problems.push((object, found.problems.join("; ").into()));
            }
        }
        (Arc::new(next), problems)
    }

    fn resolve_names<'a>(
        &self,
        namespace: &Label,
        hosts: &'a InstanceHosts,
        guard: &AddressGuard<'_>,
    ) -> ResolvedNames<'a> {
        let ports = hosts.ports.values().copied().collect();
        let mut found = ResolvedNames::default();
        for name in &hosts.names {
            if let Err(unlisted) = self.permissions.check_name(namespace, name) {
                found.problems.push(unlisted.to_string());
                continue;
            }
            let Some(host) = self.known.get(name) else {
                found.problems.push(format!("{name}: {}", NAMES.left_out(namespace)));
                continue;
            };
            found.has_permitted = true;
            found.is_pending |= !host.was_looked_up() && host.addresses().is_empty();
            found.problems.extend(lookup_problem(name, host));

            let mut refusal = None;
            for (address, is_current) in addresses_of(host) {
                match guard.check(namespace, address, &ports) {
                    Ok(()) => found.addresses.entry(address).or_insert((name, false)).1 |= is_current,
                    Err(forbidden) if is_current => refusal = refusal.or(Some((address, forbidden))),
                    Err(_) => {}
                }
            }
            found.problems.extend(refusal.map(|(address, forbidden)| {
                format!("{name} resolves to {address}, which is {forbidden} and gets no calls: correct the DNS record")
            }));
        }
        found
    }

    fn with_instances(
        &self,
        namespace: &Label,
        service: &LocalService,
        hosts: &InstanceHosts,
        found: &ResolvedNames<'_>,
    ) -> LocalService {
        let listed: BTreeSet<IpAddr> = service.endpoints.iter().map(|endpoint| endpoint.address).collect();
        let room = ENDPOINTS_PER_SERVICE_MAX.saturating_sub(service.endpoints.len());
        let added = found.addresses.iter().filter(|(address, _)| !listed.contains(address)).take(room);

        let mut endpoints = service.endpoints.to_vec();
        endpoints.extend(added.clone().map(|(address, (_, is_current))| Endpoint {
            address: *address,
            ports: hosts.ports.clone(),
            sidecar_port: None,
            istio_ports: BTreeSet::new(),
            workload: WorkloadName { namespace: namespace.clone(), service_account: hosts.service_account.clone() },
            ready: true,
            silent: BTreeSet::new(),
            secondary: !is_current,
            unconfirmed: !self.permissions.trusted.contains(namespace),
            place: None,
            labels: None,
        }));
        endpoints.sort();
        LocalService {
            endpoints: endpoints.into(),
            resolved: added.map(|(address, (name, _))| (*address, (*name).clone())).collect(),
            // Without a permitted name, a team cannot make gateways on Kubernetes probe its EndpointSlices.
            hosts: service.hosts.clone().filter(|_| found.has_permitted),
            ..service.clone()
        }
    }
}

/// Gives `service` the instances that it had `before`, except the resolved ones that are no longer permitted.
fn keep_instances(service: &mut LocalService, before: &LocalService, namespace: &Label, guard: &AddressGuard<'_>) {
    let is_permitted = |endpoint: &&Endpoint| {
        !before.resolved.contains_key(&endpoint.address)
            || guard.check(namespace, endpoint.address, &endpoint.ports.values().copied().collect()).is_ok()
    };
    service.endpoints = before.endpoints.iter().filter(is_permitted).cloned().collect();
    let kept = service.endpoints.iter().filter_map(|endpoint| before.resolved.get_key_value(&endpoint.address));
    service.resolved = kept.map(|(address, name)| (*address, name.clone())).collect();
}

/// Returns the addresses of a host, each with whether the last answer has it.
fn addresses_of(host: &KnownHost) -> impl Iterator<Item = (IpAddr, bool)> {
    let current = host.addresses().iter().map(|address| (*address, true));
    current.chain(host.draining_addresses().map(|address| (address, false)))
}

fn lookup_problem(name: &HostName, host: &KnownHost) -> Option<String> {
    let error = host.problem()?;
    let is_denied = *error == LookupError::NoSuchName;
    let effect = match (host.addresses().is_empty(), is_denied) {
        (true, _) => "it has no instance".to_owned(),
        (false, true) => format!("its instances go after {} s", NXDOMAIN_GRACE.as_secs()),
        (false, false) => "its last answer stays in use".to_owned(),
    };
    let remedy =
        if is_denied { "check the name and its record" } else { "check the servers in the gateway's /etc/resolv.conf" };
    Some(format!("cannot resolve {name}, so {effect}: {error}; {remedy}"))
}

/// Adds the resolved instances of `service` to the subsets that select their labels.
fn add_to_subsets(catalog: &mut LocalCatalog, name: &ServiceName, hosts: &InstanceHosts, service: &LocalService) {
    let usual = catalog.subsets.get_mut(name).map(Arc::make_mut);
    let consumers = catalog.consumer_traffic.get_mut(name).map(Arc::make_mut);
    let of_consumers = consumers.into_iter().flat_map(BTreeMap::values_mut).map(|policy| &mut policy.subsets);
    for subset in usual.into_iter().chain(of_consumers).flat_map(BTreeMap::values_mut) {
        if subset.labels.iter().all(|(label, value)| hosts.labels.get(label) == Some(value)) {
            subset.addresses.extend(service.resolved.keys());
        }
    }
}
