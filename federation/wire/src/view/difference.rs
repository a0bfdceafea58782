//! The gateway's side: computes a sidecar's next view and the update that leads to it.

use std::collections::{BTreeMap, HashSet};
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::rules::external::ExternalHosts;
use isthmus_model::service::Endpoint;
use isthmus_model::service::headless::NamedInstance;
use isthmus_model::value::map::OrdMap;
use isthmus_model::view::{Coverage, DirectPolicyIndex, PolicyTarget, RemoteBackend, Service, Site, View};

use super::{Asked, authentication, authorization, direct, encode, external, plugins};
use crate::control;

/// Returns the next view of a sidecar that has `from` and subscribes to `asked`, given the gateway's `full` view, and
/// the update that leads to it. The update is `None` if the sidecar is up to date.
///
/// `from` starts as [`View::empty`] with partial coverage and the site of `full`, which is fixed for a stream; after
/// that it is the previous result. Unchanged services are recognised by pointer equality first. Every call checks all
/// policies for whether they apply to the workload.
#[must_use]
pub fn difference(from: &View, full: &View, asked: &Asked) -> (View, Option<control::Update>) {
    let mut to = part(from, full, asked);
    if !roots_changed(from, &to) {
        // The epoch is only sent with the roots, so the sidecar keeps its old one.
        to.epoch = from.epoch;
    }
    let update = message(from, &to);
    if update.is_none() {
        // Without an update, the sidecar keeps its old generation.
        to.generation = from.generation;
    }
    (to, update)
}

/// Returns a sidecar's part of `full`: its subscriptions, the services that it already has, and those at its own
/// address.
fn part(from: &View, full: &View, asked: &Asked) -> View {
    let (from_absent, from_absent_addresses) = absent(from);
    let namespace = asked.workload.as_ref().map(|workload| &workload.namespace);
    let names = from.services.keys().chain(from_absent.into_iter().flatten()).chain(&asked.services);
    let mut services: OrdMap<ServiceName, Arc<Service>> = essential_services(full);
    let mut absent = HashSet::new();
    for name in names {
        match full.services.get(name) {
            Some(service) => drop(services.insert(name.clone(), service.clone())),
            None => drop(absent.insert(name.clone())),
        }
    }
    let egress = asked
        .own_address
        .and_then(|own| full.egress_for(PolicyTarget::Workload(asked.workload.as_ref(), own)))
        .cloned();
    let is_restricted = asked.external_hosts || egress.as_ref().is_some_and(|egress| egress.registry_only);
    let index = (asked.rules_form >= direct::FORM).then(|| DirectPolicyIndex::new(full));
    let mut absent_addresses = HashSet::new();
    for address in from_absent_addresses.into_iter().flatten().chain(&asked.addresses) {
        match full.vips.get(address).and_then(|name| full.services.get(name)) {
            Some(service) => drop(services.insert(service.name.clone(), service.clone())),
            // The address may be an instance's, whose services say how to reach it.
            None => {
                absent_addresses.insert(*address);
                let there = with_instance_at(*address, full, namespace, is_restricted, index.as_ref());
                services.extend(there.map(|service| (service.name.clone(), service.clone())));
            }
        }
    }
    for own_address in asked.own_addresses() {
        for service in full.services_at(own_address) {
            let is_own = service.has_instance_at(own_address, namespace);
            if is_own || services.contains_key(&service.name) {
                let service = services.get(&service.name).unwrap_or(service);
                let visible = if is_own { service.clone() } else { without_endpoints_at(own_address, service) };
                services.insert(service.name.clone(), visible);
            }
        }
    }
    adapt(&mut services, full, asked);
    let guarded = index.map(|index| direct::for_sidecar(&index, &services, asked)).unwrap_or_default();
    let named = |service: &'_ Arc<Service>| -> Vec<_> {
        service.addresses().map(|address| (address, service.name.clone())).collect()
    };
    let vips: OrdMap<IpAddr, ServiceName> = services.values().flat_map(named).collect();
    let unimported = absent.iter().filter(|name| full.unimported.contains_key(*name));
    let unimported = unimported.map(|name| (name.clone(), ())).collect();
    let destination_limits = full.destination_limits.for_services(services.keys().chain(&absent));
    let coverage = Coverage::Partial { absent, absent_addresses };
    View {
        generation: full.generation,
        roots: full.roots.clone(),
        denied: full.denied.clone(),
        departures: full.departures.clone(),
        epoch: full.epoch,
        has_current_rules: full.has_current_rules,
        control_ports: full.control_ports.clone(),
        clusters: full.clusters.clone(),
        destination_limits,
        services,
        vips,
        unimported,
        agreement: full.agreement.clone(),
        authorizations: authorization::for_sidecar(full, asked),
        authentications: authentication::for_sidecar(full, asked),
        plugins: plugins::for_sidecar(full, asked),
        guarded,
        forwarders: full.forwarders.clone(),
        outside: external_hosts(full, asked),
        egress,
        ..View::empty(Site::clone(&full.site), coverage)
    }
}

/// Returns the services of the Kubernetes API and the cluster's DNS. A sidecar gets them without a subscription,
/// because it cannot subscribe while no gateway runs.
fn essential_services(full: &View) -> OrdMap<ServiceName, Arc<Service>> {
    const DNS: [&str; 3] = ["kube-dns", "coredns", "rke2-coredns-rke2-coredns"];
    let names = DNS.map(|name| ("kube-system", name)).into_iter().chain([("default", "kubernetes")]);
    let found = names.filter_map(|(namespace, name)| full.service(namespace, name));
    let found = found.filter(|service| !service.cluster_ips.addresses.is_empty());
    found.map(|service| (service.name.clone(), service.clone())).collect()
}

/// The services that a sidecar has to know for its workload's connections to an instance's `address`.
fn with_instance_at<'a>(
    address: IpAddr,
    full: &'a View,
    namespace: Option<&'a Label>,
    is_restricted: bool,
    index: Option<&'a DirectPolicyIndex<'a>>,
) -> impl Iterator<Item = &'a Arc<Service>> {
    let is_needed = move |service: &&Arc<Service>| {
        let has_sidecar = |one: &Endpoint| one.address == address && one.is_in_mesh();
        // A sidecar that restricts external hosts has to know which addresses are not external.
        if service.endpoints.iter().any(has_sidecar) {
            service.has_instance_at(address, namespace)
        } else {
            is_restricted || index.is_some_and(|index| index.guards_address(service, address, namespace))
        }
    };
    full.services_at(address).filter(is_needed).chain(full.elsewhere_at(address))
}

/// Gives the services the rules that apply to a sidecar's workload.
fn adapt(services: &mut OrdMap<ServiceName, Arc<Service>>, full: &View, asked: &Asked) {
    let namespace = asked.workload.as_ref().map(|workload| &workload.namespace);
    let consumed: Vec<_> = services.values().filter_map(|service| service.for_clients_in(namespace)).collect();
    services.extend(consumed.into_iter().map(|service| (service.name.clone(), Arc::new(service))));
    let own_routes = |service: &Arc<Service>| {
        let routes = service.routes.of_caller(asked.workload.as_ref(), asked.own_address)?;
        Some(Arc::new(Service { routes, ..Service::clone(service) }))
    };
    let selected: Vec<_> = services.values().filter_map(own_routes).collect();
    services.extend(selected.into_iter().map(|service| (service.name.clone(), service)));
    let distinct: Vec<_> = services.values().filter_map(|service| distinct(full, service)).collect();
    services.extend(distinct.into_iter().map(|service| (service.name.clone(), service)));
}

/// Returns the external hosts that a sidecar's workload may call.
fn external_hosts(full: &View, asked: &Asked) -> ExternalHosts {
    let own = asked.workload.as_ref().and_then(|workload| full.outside_by_namespace.get(&workload.namespace));
    own.unwrap_or(&full.outside).of_caller(asked.workload.as_ref(), asked.own_address)
}

/// Returns the service without its endpoints at `address`.
fn without_endpoints_at(address: IpAddr, service: &Service) -> Arc<Service> {
    let endpoints = service.endpoints.iter().filter(|endpoint| endpoint.address != address).cloned().collect();
    let subsets = service.known_subsets();
    Arc::new(Service { endpoints, ..service.clone() }.with_subsets(&subsets))
}

/// Returns the service without the remote instances whose addresses the local cluster also uses. `None` if there are no
/// such instances.
fn distinct(full: &View, service: &Service) -> Option<Arc<Service>> {
    let all = service.instances().count();
    if all == 0 || full.distinct_instances(service).count() == all {
        return None;
    }
    let mut clusters: BTreeMap<ClusterName, Vec<NamedInstance>> = BTreeMap::new();
    for (cluster, instance) in full.distinct_instances(service) {
        clusters.entry(cluster.clone()).or_default().push(instance.clone());
    }
    let headless = clusters.into_iter().map(|(cluster, instances)| (cluster, instances.into())).collect();
    Some(Arc::new(Service { headless: Some(headless), ..service.clone() }))
}

/// Returns the names and addresses that a view knows do not exist.
fn absent(view: &View) -> (Option<&HashSet<ServiceName>>, Option<&HashSet<IpAddr>>) {
    match &view.coverage {
        Coverage::Complete => (None, None),
        Coverage::Partial { absent, absent_addresses } => (Some(absent), Some(absent_addresses)),
    }
}

/// Returns the update from `from` to `to`. The pattern has no `..`, so that a new field cannot be forgotten.
fn message(from: &View, to: &View) -> Option<control::Update> {
    let View {
        generation,
        control_ports,
        clusters,
        destination_limits,
        unimported,
        agreement,
        outside,
        egress,
        authorizations,
        forwarders,
        authentications,
        guarded,
        plugins,
        has_current_rules,
        // `roots_changed`, `changed` and `absent` compare these. The epoch is sent with the roots.
        roots: _,
        denied: _,
        departures: _,
        epoch: _,
        services: _,
        coverage: _,
        // The site is fixed for a stream, and a sidecar builds its own index of addresses.
        site: _,
        vips: _,
        // Only gateways use these.
        local_instances: _,
        remote_instances: _,
        aliased_services: _,
        has_flat_network: _,
        offered: _,
        offered_instances: _,
        offered_variants: _,
        offered_sidecars: _,
        offered_servers: _,
        catalog: _,
        routes: _,
        ingress_ports: _,
        outside_by_namespace: _,
        egress_policies: _,
        telemetry: _,
        draining: _,
        is_evacuated: _,
    } = to;
    let (from_absent, from_absent_addresses) = absent(from);
    let (to_absent, to_absent_addresses) = absent(to);

    let update = control::Update {
        generation: 0,
        clusters: (from.clusters != *clusters).then(|| encode::clusters(clusters)),
        destination_limits: (from.destination_limits != *destination_limits)
            .then(|| Box::new(super::destination_limits::encode(destination_limits))),
        roots: roots_changed(from, to).then(|| encode::roots(to)),
        services: changed(from, to).into_iter().map(|service| encode::service(service)).collect(),
        absent: added(from_absent, to_absent),
        absent_addresses: added(from_absent_addresses, to_absent_addresses),
        control_ports: (from.control_ports != *control_ports).then(|| encode::control_ports(control_ports)),
        agreement: (from.agreement != *agreement).then(|| Box::new(encode::replica_freshness(agreement))),
        authorizations: (from.authorizations != *authorizations).then(|| authorization::encode(authorizations)),
        authentications: (from.authentications != *authentications).then(|| authentication::encode(authentications)),
        guarded: (from.guarded != *guarded).then(|| Box::new(direct::encode(guarded))),
        external_hosts: (from.outside != *outside || from.egress != *egress).then(|| Box::new(external::encode(to))),
        plugins: (from.plugins != *plugins).then(|| Box::new(plugins::encode(plugins))),
        unimported: (from.unimported != *unimported)
            .then(|| Box::new(control::Unimported { services: unimported.keys().map(ToString::to_string).collect() })),
        forwarders: (from.forwarders != *forwarders).then(|| Box::new(authorization::encode_forwarders(forwarders))),
        has_current_rules: (from.has_current_rules != *has_current_rules).then_some(*has_current_rules),
    };
    (update != control::Update::default()).then_some(control::Update { generation: *generation, ..update })
}

fn roots_changed(from: &View, to: &View) -> bool {
    from.roots != to.roots || from.denied != to.denied || from.departures != to.departures
}

/// Returns the services that are new or changed since `from`, sorted by name so that equal views give equal messages.
fn changed<'a>(from: &View, to: &'a View) -> Vec<&'a Arc<Service>> {
    let known = |service: &Arc<Service>| {
        from.services.get(&service.name).is_some_and(|known| Arc::ptr_eq(known, service) || same(known, service))
    };
    to.services.values().filter(|service| !known(service)).collect()
}

/// Whether two services have the same encoding. The pattern has no `..`, so that a new field cannot be forgotten.
fn same(service: &Service, other: &Service) -> bool {
    let Service {
        name,
        vip,
        cluster_ips,
        named_clusters,
        ports,
        contested_ports,
        federated,
        exported_here,
        export_to,
        is_private,
        endpoints,
        in_transition,
        remotes,
        confinement,
        traffic,
        routes,
        headless,
        options,
        portable_affinity,
        is_terminating,
        steering,
        subsets,
        // Only gateways use these.
        host_addresses: _,
        consumer_routes: _,
        consumer_traffic: _,
        aliased_instances: _,
        // Only the copies that a data plane derives use these.
        instance: _,
        alias: _,
        alternatives: _,
        diverted: _,
        balancing: _,
        subset: _,
    } = service;

    *name == other.name
        && *vip == other.vip
        && *cluster_ips == other.cluster_ips
        && *named_clusters == other.named_clusters
        && *ports == other.ports
        && *contested_ports == other.contested_ports
        && *federated == other.federated
        && *exported_here == other.exported_here
        && *export_to == other.export_to
        && *is_private == other.is_private
        && (Arc::ptr_eq(endpoints, &other.endpoints) || *endpoints == other.endpoints)
        && *in_transition == other.in_transition
        && remotes.len() == other.remotes.len()
        && remotes.iter().zip(&other.remotes).all(|(remote, other)| same_backend(remote, other))
        && *confinement == other.confinement
        && (Arc::ptr_eq(traffic, &other.traffic) || *traffic == other.traffic)
        && *routes == other.routes
        && *headless == other.headless
        && *options == other.options
        && *portable_affinity == other.portable_affinity
        && *is_terminating == other.is_terminating
        && *steering == other.steering
        && (Arc::ptr_eq(subsets, &other.subsets) || service.known_subsets() == other.known_subsets())
}

/// Whether two backends have the same encoding, in which they refer to their cluster only by name. Only the backends of
/// subsets have a `variant`.
fn same_backend(backend: &RemoteBackend, other: &RemoteBackend) -> bool {
    let RemoteBackend { cluster, ports, identities, gateway_terminates_tls, capacity, sidecars, variant: _ } = backend;

    cluster.name == other.cluster.name
        && *ports == other.ports
        && *identities == other.identities
        && *gateway_terminates_tls == other.gateway_terminates_tls
        && *capacity == other.capacity
        && *sidecars == other.sidecars
}

/// Members of `to` that `from` lacks, sorted.
fn added<T: Ord + std::hash::Hash + ToString>(from: Option<&HashSet<T>>, to: Option<&HashSet<T>>) -> Vec<String> {
    let mut added: Vec<&T> =
        to.into_iter().flatten().filter(|member| !from.is_some_and(|from| from.contains(*member))).collect();
    added.sort_unstable();
    added.into_iter().map(ToString::to_string).collect()
}
