//! The read view of a data plane: immutable, indexed, and replaced as a whole.
//!
//! A gateway builds it from the registry, its own catalog and its peers' health reports. A sidecar gets the part that
//! it subscribed to, in the same type. [`Coverage`] distinguishes the two, so that a name that a sidecar has not asked
//! for is not mistaken for one that does not exist.
//!
//! Its persistent maps share their unchanged parts with the previous view: the next view costs only as much as the
//! change, and a reader that keeps the last one finds the change without a full scan. The maps are ordered, because
//! only ordered ones can be compared that way; a lookup among ten thousand names takes 0.2 µs.

mod balancing;
mod build;
mod builder;
mod destination_limits;
mod direct;
mod extent;
mod history;
mod ingress;
mod instances;
mod lookup;
mod policies;
mod remote;
mod residency;
mod service;
mod steering;

use std::collections::{BTreeSet, HashSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use imbl::OrdMap;

use crate::health::ReplicaFreshness;
use crate::name::locality::Locality;
use crate::name::{ClusterName, FederationDomain, Label, NameParts, NamespacedName, ServiceName, TrustDomain};
use crate::registry::Epoch;
use crate::registry::departure::DepartureTimes;
use crate::rules::authentication::RequestAuthentication;
use crate::rules::authorization::AuthorizationPolicy;
use crate::rules::external::{self, Egress, EgressPolicy, ExternalHosts};
use crate::rules::http::RouteTable;
use crate::rules::plugin::WasmPlugin;
use crate::rules::telemetry::Telemetry;
use crate::rules::tenancy::TrustedForwarders;
use crate::service::headless::{NamedInstance, NamedInstances};
use crate::service::selection::{SidecarGroups, SidecarId, Variants};
use crate::service::{AppProtocol, Capacity, ClusterTrust, ReportedServers, ServicePort};
use crate::value::digest::Digest;
use crate::value::freshness::CatalogFreshness;
use crate::value::time::UnixMillis;

pub use balancing::{Balancing, BalancingRules, ClusterRule, InstanceRule};
pub use build::ViewSources;
pub use builder::Builder;
pub use destination_limits::{DestinationLimits, ResidencyBorder};
pub use direct::{DirectPolicies, DirectPolicyIndex, GuardedInstances};
pub use extent::{ClusterIps, DerivedService, Extent, NamedCluster};
pub use history::ReadinessHistory;
pub use ingress::{ChainTls, FilterChain, ISTIO_PORT_OFFSET, IngressPort, IngressPortName, IngressPorts};
pub use instances::AliasedInstance;
pub use lookup::{Lookup, LookupKey};
pub use policies::PolicyTarget;
pub use remote::{GatewayEndpoint, RemoteBackend, RemoteCluster};
pub use residency::{Confinement, ResidencyVerdict};
pub use service::{ConsumerTraffic, InstancesByCluster, Members, RemoteVariant, Service};
pub use steering::{ClusterSteering, Steering};

/// The federation, cluster and locality of a view's reader.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Site {
    /// The federation.
    pub federation: FederationDomain,
    /// The local cluster.
    pub cluster: ClusterName,
    /// Its locality.
    pub locality: Locality,
}

impl Site {
    /// The local cluster's trust domain.
    #[must_use]
    pub fn trust_domain(&self) -> TrustDomain {
        self.federation.trust_domain(&self.cluster)
    }
}

/// The set of services that a view covers.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Coverage {
    /// All services: one that is not in the view does not exist.
    Complete,
    /// Only the requested services. The names and addresses in the sets are known not to exist.
    Partial {
        /// Names without a service.
        absent: HashSet<ServiceName>,
        /// Addresses that are not the virtual address of any service.
        absent_addresses: HashSet<IpAddr>,
    },
}

/// An instance's address and its service: the key of [`View::local_instances`] and [`View::remote_instances`].
/// `(address, None)` is the lower bound of a range query for an address.
pub type Home = (IpAddr, Option<ServiceName>);

/// The view. Cloning it is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct View {
    /// A counter that grows with every view that one process publishes.
    pub generation: u64,
    /// The reader's federation, cluster and locality.
    pub site: Arc<Site>,
    /// The federated roots, DER.
    pub roots: Arc<[Vec<u8>]>,
    /// The deny list: keys (SPKI, SHA-256) that are not trusted, even if they chain to a root.
    pub denied: Arc<BTreeSet<Digest>>,
    /// The other clusters that have left or were fenced.
    pub departures: Arc<DepartureTimes>,
    /// The version of the registry that `roots`, `denied` and `departures` come from.
    pub epoch: Epoch,
    /// The addresses at which the local cluster's sidecars reach the control ports of its gateways, sorted.
    pub control_ports: Arc<[SocketAddr]>,
    /// The other members.
    pub clusters: OrdMap<ClusterName, Arc<RemoteCluster>>,
    /// The rules that forbid destinations, by which open calls end.
    pub destination_limits: Arc<DestinationLimits>,
    /// Services by name.
    pub services: OrdMap<ServiceName, Arc<Service>>,
    /// The exported services that the local cluster does not import, because it lacks their namespace.
    pub unimported: OrdMap<ServiceName, ()>,
    /// Services by virtual address.
    pub vips: OrdMap<IpAddr, ServiceName>,
    /// The set of (address, service) pairs of local instances. Set only on gateways.
    pub local_instances: OrdMap<Home, ()>,
    /// The set of (address, service) pairs of headless services' instances in other clusters. Set only on gateways.
    pub remote_instances: OrdMap<Home, ()>,
    /// The services with [aliased instances](Service::aliased_instances). Set only on gateways.
    pub aliased_services: OrdMap<ServiceName, ()>,
    /// Whether instances in other clusters are all addressed by their real IPs rather than virtual ones. Set only on
    /// gateways.
    pub has_flat_network: bool,
    /// The local capacity of each exported service. Set only on gateways.
    pub offered: OrdMap<ServiceName, Capacity>,
    /// The local instances of each exported headless service. Set only on gateways.
    pub offered_instances: OrdMap<ServiceName, NamedInstances>,
    /// The local variants of each exported service. Set only on gateways.
    pub offered_variants: OrdMap<ServiceName, Variants>,
    /// The local sidecars of each exported service. Set only on gateways.
    pub offered_sidecars: OrdMap<ServiceName, SidecarGroups>,
    /// The local identities that answer for each exported service. Set only on gateways.
    pub offered_servers: OrdMap<ServiceName, ReportedServers>,
    /// The set of services that the view covers.
    pub coverage: Coverage,
    /// The registry's leader, and the staleness of the replicated state.
    pub agreement: ReplicaFreshness,
    /// The freshness of the local catalog. Set only on gateways.
    pub catalog: CatalogFreshness,
    /// Whether the rules follow their source, and the broken ones are marked. Only such rules end open calls.
    pub has_current_rules: bool,
    /// The routes of the ingress in `gateway.yaml`. Set only on gateways.
    pub routes: RouteTable,
    /// The ports of Gateway objects. Set only on gateways.
    pub ingress_ports: IngressPorts,
    /// The external hosts that may be called.
    pub outside: ExternalHosts,
    /// The external hosts by client namespace, for namespaces with entries of their own. Set only on gateways.
    pub outside_by_namespace: Arc<external::HostsByNamespace>,
    /// The limits on the calls of local workloads. Set only on gateways.
    pub egress_policies: OrdMap<NamespacedName, EgressPolicy>,
    /// The limits on the calls of the own workload. Set only on sidecars.
    pub egress: Option<Arc<Egress>>,
    /// The local cluster's authorization policies. A sidecar has those that select its workload.
    pub authorizations: OrdMap<NamespacedName, AuthorizationPolicy>,
    /// The callers that are trusted to report a request's original client.
    pub forwarders: Arc<TrustedForwarders>,
    /// The rules for the JWTs that local workloads accept. A sidecar has those that select its workload.
    pub authentications: OrdMap<NamespacedName, RequestAuthentication>,
    /// The instances without a sidecar whose policies the caller's proxy applies, by service. Set only on sidecars.
    pub guarded: OrdMap<ServiceName, Arc<[GuardedInstances]>>,
    /// The local cluster's telemetry settings. Set only on gateways, which send each data plane its effective settings.
    pub telemetry: OrdMap<NamespacedName, Telemetry>,
    /// The plug-ins of the local cluster's workloads. A sidecar has those of its workload.
    pub plugins: OrdMap<NamespacedName, WasmPlugin>,
    /// The time at which the local cluster began to drain. Set only on gateways.
    pub draining: Option<UnixMillis>,
    /// Whether the local cluster is wholly evacuated. Set only on gateways.
    pub is_evacuated: bool,
}

impl View {
    /// The service `namespace/name`. Both are in lower case.
    #[must_use]
    pub fn service(&self, namespace: &str, name: &str) -> Option<&Arc<Service>> {
        self.services.get(&(namespace, name) as &dyn NameParts)
    }

    /// The view of a reader that has received nothing yet.
    #[must_use]
    pub fn empty(site: Site, coverage: Coverage) -> Self {
        Self {
            generation: 0,
            site: Arc::new(site),
            roots: Arc::from([]),
            denied: Arc::default(),
            departures: Arc::default(),
            epoch: Epoch::default(),
            control_ports: Arc::from([]),
            clusters: OrdMap::new(),
            destination_limits: Arc::default(),
            services: OrdMap::new(),
            unimported: OrdMap::new(),
            vips: OrdMap::new(),
            local_instances: OrdMap::new(),
            remote_instances: OrdMap::new(),
            aliased_services: OrdMap::new(),
            has_flat_network: false,
            offered: OrdMap::new(),
            offered_instances: OrdMap::new(),
            offered_variants: OrdMap::new(),
            offered_sidecars: OrdMap::new(),
            offered_servers: OrdMap::new(),
            coverage,
            agreement: ReplicaFreshness::default(),
            catalog: CatalogFreshness::Current,
            has_current_rules: false,
            routes: RouteTable::default(),
            ingress_ports: IngressPorts::default(),
            outside: ExternalHosts::default(),
            outside_by_namespace: Arc::default(),
            egress_policies: OrdMap::new(),
            egress: None,
            authorizations: OrdMap::new(),
            forwarders: Arc::default(),
            authentications: OrdMap::new(),
            guarded: OrdMap::new(),
            telemetry: OrdMap::new(),
            plugins: OrdMap::new(),
            draining: None,
            is_evacuated: false,
        }
    }

    /// Returns this view with `services` added.
    #[must_use]
    pub fn with_services(mut self, services: impl IntoIterator<Item = Service>) -> Self {
        services.into_iter().for_each(|service| self.insert(Arc::new(service)));
        self
    }

    /// Whether a cluster is a member of the federation.
    #[must_use]
    pub fn is_member(&self, cluster: &ClusterName) -> bool {
        *cluster == self.site.cluster || self.clusters.contains_key(cluster)
    }

    /// Returns the trust level of callers from `cluster`. The local cluster is always trusted.
    #[must_use]
    pub fn trust_in(&self, cluster: &ClusterName) -> ClusterTrust {
        self.clusters.get(cluster).map(|other| other.trust).unwrap_or_default()
    }

    /// Whether to stop sending to `cluster` through its gateway at `east_west`, because that gateway is down or has
    /// left. A gateway that announced its shutdown counts as down. `false` for an unknown cluster.
    #[must_use]
    pub fn is_gateway_down(&self, cluster: &ClusterName, east_west: SocketAddr) -> bool {
        self.clusters.get(cluster).is_some_and(|cluster| cluster.live_gateways_at(east_west).next().is_none())
    }

    /// Whether the instance with this sidecar in another cluster has stopped serving `service`.
    #[must_use]
    pub fn is_sidecar_gone(&self, sidecar: SidecarId, cluster: &ClusterName, service: &ServiceName) -> bool {
        let remotes = self.services.get(service).into_iter().flat_map(|service| &service.remotes);
        let mut there = remotes.filter(|remote| remote.cluster.name == *cluster);
        // A gateway that has just started reports no sidecars, so an empty list proves nothing.
        let lacks = |remote: &RemoteBackend| {
            let mut groups = remote.sidecars.iter();
            groups.len() > 0 && groups.all(|group| group.ids.binary_search(&sidecar).is_err())
        };
        there.all(lacks)
    }

    /// The services that have a local instance at `address`, sorted by name.
    pub fn services_at(&self, address: IpAddr) -> impl Iterator<Item = &Arc<Service>> {
        names_at(&self.local_instances, address).filter_map(|name| self.services.get(name))
    }

    /// Returns the HTTP protocol that a Service's `appProtocol` declares for the workload of `namespace` at `address`.
    /// The declaration applies to calls through every Service that targets this address.
    #[must_use]
    pub fn declared_http_protocol(&self, address: SocketAddr, namespace: Option<&Label>) -> Option<AppProtocol> {
        let promised = |service: &Arc<Service>| {
            let tunnels = service.tunnel_rules().filter(|_| service.has_instance_at(address.ip(), namespace))?;
            let mut ports = service.endpoints_at(address.ip()).iter().flat_map(|endpoint| &endpoint.ports);
            let (port, _) = ports.find(|(port, own)| **own == address.port() && tunnels.http_only.contains(port))?;
            Some(service.port(*port)?.protocol)
        };
        match self.coverage {
            Coverage::Complete => self.services_at(address.ip()).find_map(promised),
            // Scan all services: a sidecar has no address index, and knows few services.
            Coverage::Partial { .. } => self.services.values().find_map(promised),
        }
    }

    /// The headless services with an instance in another cluster at `address`. Empty if a local instance has the same
    /// address, because the two could not be distinguished.
    pub fn elsewhere_at(&self, address: IpAddr) -> impl Iterator<Item = &Arc<Service>> {
        let is_own = names_at(&self.local_instances, address).next().is_some();
        let names = names_at(&self.remote_instances, address).filter(move |_| !is_own);
        let services = names.filter_map(|name| self.services.get(name));
        services.filter(move |service| service.remote_instance_at(address, &self.site.cluster).is_some())
    }

    /// The instances of a headless service, except remote ones whose address collides with a local instance's.
    pub fn distinct_instances<'a>(
        &'a self,
        service: &'a Service,
    ) -> impl Iterator<Item = (&'a ClusterName, &'a NamedInstance)> {
        let is_taken = |address| names_at(&self.local_instances, address).next().is_some();
        service
            .instances()
            .filter(move |(cluster, instance)| **cluster == self.site.cluster || !is_taken(instance.address))
    }

    /// The service and port served at `address` by an instance that has a sidecar, has policies or is in another
    /// cluster. Scans all instances: sidecars call this once per connection, and know few services.
    #[must_use]
    pub fn instance_at(&self, address: SocketAddr) -> Option<(&Arc<Service>, &ServicePort)> {
        let guarded = self.guarded_service_at(address);
        let own = self.services.values().find_map(|service| {
            let is_guarded = guarded.is_some_and(|guarded| guarded.name == service.name);
            let there = service.endpoints.iter().filter(|endpoint| endpoint.address == address.ip());
            let mut ports = there.filter(|endpoint| is_guarded || endpoint.is_in_mesh()).flat_map(|one| &one.ports);
            let (number, _) = ports.find(|(_, port)| **port == address.port())?;
            Some((service, service.port(*number)?))
        });
        own.or_else(|| {
            self.services.values().find_map(|service| {
                let (_, instance) = service.remote_instance_at(address.ip(), &self.site.cluster)?;
                Some((service, service.port(instance.service_port(address.port())?)?))
            })
        })
    }

    /// Whether a service has a local instance at `address`.
    #[must_use]
    pub fn has_instance(&self, service: &ServiceName, address: IpAddr) -> bool {
        self.local_instances.contains_key(&(address, Some(service.clone())))
    }

    /// The region of a cluster.
    #[must_use]
    pub fn region_of(&self, cluster: &ClusterName) -> Option<&str> {
        let locality = match self.clusters.get(cluster) {
            Some(cluster) => &cluster.locality,
            None if *cluster == self.site.cluster => &self.site.locality,
            None => return None,
        };
        Some(locality.region.as_str())
    }

    /// Inserts or replaces a service, and updates all indexes.
    pub fn insert(&mut self, service: Arc<Service>) {
        service.resolve_balancing();
        let name = &service.name;
        self.forget_address(name);
        for address in service.addresses() {
            self.vips.insert(address, name.clone());
        }
        let known = self.services.insert(name.clone(), service.clone());
        if !known.as_ref().is_some_and(|known| Arc::ptr_eq(&known.endpoints, &service.endpoints)) {
            known.iter().for_each(|known| self.forget_homes(known));
            for endpoint in &*service.endpoints {
                self.local_instances.insert((endpoint.address, Some(name.clone())), ());
            }
        }
        self.index_remote_instances(known.as_deref(), Some(&service));
        self.index_exported(&service);
        if !service.aliased_instances.is_empty() {
            self.aliased_services.insert(name.clone(), ());
        } else if known.is_some_and(|known| !known.aliased_instances.is_empty()) {
            self.aliased_services.remove(name);
        }
    }

    /// Removes a service and its index entries.
    fn remove(&mut self, name: &ServiceName) {
        self.forget_address(name);
        if let Some(known) = self.services.remove(name) {
            self.forget_homes(&known);
            self.index_remote_instances(Some(&known), None);
            self.aliased_services.remove(name);
            self.offered.remove(name);
            self.offered_instances.remove(name);
            self.offered_variants.remove(name);
            self.offered_sidecars.remove(name);
            self.offered_servers.remove(name);
        }
    }

    /// Updates the local capacity, variants, sidecars, identities and instances that are reported for a service.
    fn index_exported(&mut self, service: &Service) {
        if service.exported_here {
            self.offered.insert(service.name.clone(), service.local_capacity(|_| true));
        } else {
            self.offered.remove(&service.name);
        }
        let variants = if service.exported_here { service.own_variants() } else { Variants::default() };
        let sidecars =
            if service.exported_here { service.local_sidecar_groups(&variants) } else { SidecarGroups::default() };
        if variants.is_empty() {
            self.offered_variants.remove(&service.name);
        } else {
            self.offered_variants.insert(service.name.clone(), variants);
        }
        if sidecars.is_empty() {
            self.offered_sidecars.remove(&service.name);
        } else {
            self.offered_sidecars.insert(service.name.clone(), sidecars);
        }
        if service.exported_here && !service.endpoints.is_empty() {
            self.offered_servers.insert(service.name.clone(), service.local_servers());
        } else {
            self.offered_servers.remove(&service.name);
        }
        let instances = service.headless.as_ref().and_then(|headless| headless.get(&self.site.cluster));
        match instances.filter(|_| service.exported_here) {
            Some(instances) => drop(self.offered_instances.insert(service.name.clone(), instances.clone())),
            None => drop(self.offered_instances.remove(&service.name)),
        }
    }

    /// Updates the index of the addresses of a service's instances in other clusters.
    fn index_remote_instances(&mut self, before: Option<&Service>, now: Option<&Service>) {
        let headless = [before, now].map(|service| service.and_then(|service| service.headless.as_ref()));
        if headless[0] == headless[1] {
            return;
        }
        let own = self.site.cluster.clone();
        let instances = |service: Option<&Service>| -> Vec<Home> {
            let others = service.into_iter().flat_map(|service| service.instances().map(move |found| (service, found)));
            let others = others.filter(|(_, (cluster, _))| **cluster != own);
            others.map(|(service, (_, instance))| (instance.address, Some(service.name.clone()))).collect()
        };
        for home in instances(before) {
            self.remote_instances.remove(&home);
        }
        self.remote_instances.extend(instances(now).into_iter().map(|home| (home, ())));
    }

    fn forget_address(&mut self, name: &ServiceName) {
        let known = self.services.get(name).cloned();
        for address in known.iter().flat_map(|known| known.addresses()) {
            if self.vips.get(&address) == Some(name) {
                self.vips.remove(&address);
            }
        }
    }

    fn forget_homes(&mut self, service: &Service) {
        for endpoint in &*service.endpoints {
            self.local_instances.remove(&(endpoint.address, Some(service.name.clone())));
        }
    }
}

fn names_at(local_instances: &OrdMap<Home, ()>, address: IpAddr) -> impl Iterator<Item = &ServiceName> {
    let there = local_instances.range((address, None)..).map(|((home, name), ())| (home, name));
    there.take_while(move |(home, _)| **home == address).filter_map(|(_, name)| name.as_ref())
}
