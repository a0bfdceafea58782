//! A service as a data plane sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use super::extent::DerivedService;
use super::{AliasedInstance, BalancingRules, ClusterIps, Confinement, Extent, NamedCluster, RemoteBackend, Steering};
use crate::name::{ClusterName, Label, ServiceName};
use crate::rules::http::{RoutesByNamespace, ServiceRoutes};
use crate::rules::tenancy::OTHER_CLIENTS;
use crate::rules::traffic::{LocalityShare, TrafficPolicy};
use crate::service::headless::{NamedInstance, NamedInstances};
use crate::service::selection::{
    Labels, SIDECARS_PER_SERVICE_MAX, Selection, SidecarGroup, SidecarGroups, SidecarId, VARIANTS_PER_SERVICE_MAX,
    Variant, VariantId, Variants,
};
use crate::service::{
    AppProtocol, Capacity, EffectiveOptions, Endpoint, ExportTo, IDENTITIES_PER_EXPORT_MAX, ReportedServer,
    ReportedServers, ServicePort, TunnelRules,
};

/// The instances of a headless service.
pub type InstancesByCluster = BTreeMap<ClusterName, NamedInstances>;

/// The instances of a subset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// The addresses of the instances in the local cluster.
    pub addresses: BTreeSet<IpAddr>,
    /// The instances in other clusters.
    pub elsewhere: Vec<RemoteVariant>,
    /// The traffic policy for requests to the subset.
    pub traffic: Arc<TrafficPolicy>,
    /// The exporters and standbys that requests to the subset may not reach.
    pub confinement: Option<Arc<Confinement>>,
}

/// A service's traffic policy and subsets for the clients of one namespace.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct ConsumerTraffic {
    pub(super) traffic: Arc<TrafficPolicy>,
    pub(super) subsets: BTreeMap<Label, Members>,
}

/// A part of a service's instances in another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteVariant {
    /// The cluster.
    pub cluster: ClusterName,
    /// The variant; `None` for all instances.
    pub variant: Option<VariantId>,
    /// Its ready and total instances.
    pub capacity: Capacity,
}

impl Members {
    /// The backends of the subset's variants in the cluster of `remote`.
    fn backends_in<'a>(&'a self, remote: &'a RemoteBackend) -> impl Iterator<Item = RemoteBackend> + 'a {
        let there = self.elsewhere.iter().filter(|part| part.cluster == remote.cluster.name);
        there.map(|part| RemoteBackend { variant: part.variant, capacity: part.capacity, ..remote.clone() })
    }
}

/// A service of the federation, or one that only the local cluster has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its name.
    pub name: ServiceName,
    /// Its virtual address in the local cluster.
    pub vip: Option<IpAddr>,
    /// The addresses that select only its instances in the local cluster.
    pub cluster_ips: ClusterIps,
    /// The instance's address, if this copy of the service is restricted to one instance.
    pub instance: Option<IpAddr>,
    /// The reachable instances, if this copy of the service was built for calls to an [alias](crate::name::alias).
    pub alias: Option<Extent>,
    /// The exporting clusters that have a per-cluster name for this service.
    pub named_clusters: Vec<NamedCluster>,
    /// Its ports, merged over all exports and the local cluster. Where two clusters disagree on a port, the older
    /// export wins, except that a local port keeps its own protocol.
    pub ports: Vec<ServicePort>,
    /// The ports that are TCP or undeclared here, but that another cluster exports as HTTP and so accepts only HTTP on.
    pub contested_ports: Vec<u16>,
    /// Whether any cluster exports the service, so that its global name exists.
    pub federated: bool,
    /// Whether the local cluster exports the service, so that other clusters may call the local instances.
    pub exported_here: bool,
    /// The clusters that may call the local instances, if the export lists them.
    pub export_to: Option<Arc<ExportTo>>,
    /// Whether the service exists locally and is not exported. Its local names and route backends then resolve only to
    /// local instances, even if there are none and other clusters export the same name.
    pub is_private: bool,
    /// Instances in the local cluster, ready or not, sorted by address.
    pub endpoints: Arc<[Endpoint]>,
    /// The sorted [keys](Endpoint::instance_key) of the instances that start or stop in routine work. Set only on
    /// gateways.
    pub in_transition: Vec<SocketAddr>,
    /// The sorted addresses of the instances that are host names. Set only on gateways.
    pub host_addresses: Vec<IpAddr>,
    /// Other clusters' exports, nearest first.
    pub remotes: Vec<RemoteBackend>,
    /// Set if data residency has removed exports from `remotes`, or an active site cannot be called for another reason.
    pub confinement: Option<Arc<Confinement>>,
    /// The traffic policy for requests from the local cluster's clients.
    pub traffic: Arc<TrafficPolicy>,
    /// The routes for requests from the local cluster's clients. Without any, requests go to the service itself.
    pub routes: ServiceRoutes,
    /// The routes for clients in namespaces that have routes of their own for this service.
    pub consumer_routes: Arc<RoutesByNamespace>,
    /// The policy and subsets for clients in namespaces that follow other DestinationRules than the rest.
    pub consumer_traffic: Arc<BTreeMap<Label, ConsumerTraffic>>,
    /// The ready instances, if the service is headless.
    pub headless: Option<InstancesByCluster>,
    /// The instances of other clusters that get a virtual address here. Set only on gateways.
    pub aliased_instances: Arc<[AliasedInstance]>,
    /// Its options. A subset inherits them.
    pub options: EffectiveOptions,
    /// Set if affinity uses the portable hash, on which callers in all clusters agree. The value is the local cluster's
    /// name, which is a part of its instances' hashes.
    pub portable_affinity: Option<ClusterName>,
    /// Whether failover is enabled and the last ready local instances are terminating.
    pub is_terminating: bool,
    /// The unrestricted service, if this copy has only the local instances and failover is enabled. Only brownout
    /// failover uses it.
    pub alternatives: Option<Arc<Self>>,
    /// The shares, priorities and evacuations of the exporting clusters, if there are any.
    pub steering: Option<Arc<Steering>>,
    /// The cached copy of the service for [`Extent::Diverted`].
    pub diverted: DerivedService,
    /// The resolved [rules](Self::balancing) of its ports.
    pub balancing: BalancingRules,
    /// Set if this is a subset of a service.
    pub subset: Option<Label>,
    /// The service as calls to each of its subsets see it.
    pub subsets: Arc<BTreeMap<Label, Arc<Self>>>,
}

impl Service {
    /// A service without ports, instances or exports.
    #[must_use]
    pub fn new(name: ServiceName) -> Self {
        Self {
            name,
            vip: None,
            cluster_ips: ClusterIps::default(),
            instance: None,
            alias: None,
            named_clusters: Vec::new(),
            ports: Vec::new(),
            contested_ports: Vec::new(),
            federated: false,
            exported_here: false,
            export_to: None,
            is_private: false,
            endpoints: Arc::from([]),
            in_transition: Vec::new(),
            host_addresses: Vec::new(),
            remotes: Vec::new(),
            confinement: None,
            traffic: TrafficPolicy::shared_default(),
            routes: ServiceRoutes::default(),
            consumer_routes: Arc::default(),
            consumer_traffic: Arc::default(),
            headless: None,
            aliased_instances: Arc::default(),
            options: EffectiveOptions::default(),
            portable_affinity: None,
            is_terminating: false,
            alternatives: None,
            steering: None,
            diverted: DerivedService::default(),
            balancing: BalancingRules::default(),
            subset: None,
            subsets: Arc::default(),
        }
    }

    /// The service with these subsets.
    #[must_use]
    pub fn with_subsets(self, subsets: &BTreeMap<Label, Members>) -> Self {
        let subsets = subsets.iter().map(|(name, members)| (name.clone(), Arc::new(self.for_subset(name, members))));
        let subsets = Arc::new(subsets.collect());
        Self { subsets, ..self }
    }

    fn for_subset(&self, name: &Label, members: &Members) -> Self {
        let is_member = |endpoint: &&Endpoint| members.addresses.contains(&endpoint.address);
        let endpoints: Arc<[Endpoint]> = self.endpoints.iter().filter(is_member).cloned().collect();

        // A version that the local cluster does not run must be served by another cluster.
        let mut options = self.options.clone();
        options.local.fails_over |= self.exported_here && endpoints.is_empty();

        Self {
            subset: Some(name.clone()),
            ports: self.ports.clone(),
            contested_ports: self.contested_ports.clone(),
            steering: self.steering.clone(),
            in_transition: self.in_transition.clone(),
            is_terminating: self.is_terminating,
            remotes: self.remotes.iter().flat_map(|remote| members.backends_in(remote)).collect(),
            confinement: members.confinement.clone(),
            traffic: members.traffic.clone(),
            portable_affinity: self.portable_affinity.clone().filter(|_| !self.is_private),
            options,
            endpoints,
            ..Self::new(self.name.clone())
        }
    }

    /// The service as the clients in `namespace` see it; `None` if all see the same.
    #[must_use]
    pub fn for_clients_in(&self, namespace: Option<&Label>) -> Option<Self> {
        if self.consumer_routes.is_empty() && self.consumer_traffic.is_empty() {
            return None;
        }
        let routes = namespace.and_then(|own| self.consumer_routes.get(own)).unwrap_or(&self.routes).clone();
        let seen = Self { routes, consumer_routes: Arc::default(), consumer_traffic: Arc::default(), ..self.clone() };
        let others =
            || self.consumer_traffic.iter().find(|(name, _)| name.as_str() == OTHER_CLIENTS).map(|(_, own)| own);
        Some(match namespace.and_then(|own| self.consumer_traffic.get(own)).or_else(others) {
            Some(own) => Self { traffic: own.traffic.clone(), ..seen }.with_subsets(&own.subsets),
            None => seen,
        })
    }

    /// The members of its subsets.
    #[must_use]
    pub fn known_subsets(&self) -> BTreeMap<Label, Members> {
        let variant = |remote: &RemoteBackend| RemoteVariant {
            cluster: remote.cluster.name.clone(),
            variant: remote.variant,
            capacity: remote.capacity,
        };
        let known = |subset: &Self| Members {
            addresses: subset.endpoints.iter().map(|endpoint| endpoint.address).collect(),
            elsewhere: subset.remotes.iter().map(variant).collect(),
            traffic: subset.traffic.clone(),
            confinement: subset.confinement.clone(),
        };
        self.subsets.iter().map(|(name, subset)| (name.clone(), known(subset))).collect()
    }

    /// Whether a route backend that names this service resolves only to local instances. That is the case if the
    /// cluster does not export the service, or the call was to a ClusterIP.
    #[must_use]
    pub fn is_local_backend(&self, called: Extent) -> bool {
        self.is_private
            || (!self.cluster_ips.addresses.is_empty() && (called == Extent::Cluster || !self.exported_here))
    }

    /// Whether calls may reach the local instances. Only a cluster that exports a service contributes instances to it
    /// (KEP-1645), but a service that no cluster exports is still available within its own cluster.
    #[must_use]
    pub fn offers_local_instances(&self) -> bool {
        self.exported_here || !self.federated
    }

    /// Whether calls to it may go to other clusters, or would without data residency.
    #[must_use]
    pub fn spans_clusters(&self) -> bool {
        self.federated || !self.remotes.is_empty() || self.confinement.is_some()
    }

    /// Whether a local endpoint counts towards the capacity: as healthy, or else as lost.
    #[must_use]
    pub fn counts_endpoint(&self, endpoint: &Endpoint) -> bool {
        endpoint.has_healthy_port()
            || (!endpoint.secondary && self.in_transition.binary_search(&endpoint.instance_key()).is_err())
    }

    /// The capacity of the local instances that match `is_selected`.
    pub(super) fn local_capacity(&self, is_selected: impl Fn(&Endpoint) -> bool) -> Capacity {
        let count = |fits: &dyn Fn(&Endpoint) -> bool| {
            let endpoints = self.endpoints.iter().filter(|endpoint| is_selected(endpoint) && fits(endpoint));
            u32::try_from(endpoints.count()).unwrap_or(u32::MAX)
        };
        Capacity { ready: count(&|one| one.has_healthy_port()), total: count(&|one| self.counts_endpoint(one)) }
    }

    /// The identities that answer for the local instances, ready or not.
    pub(super) fn local_servers(&self) -> ReportedServers {
        let servers = self.endpoints.iter().map(|endpoint| match endpoint.sidecar_port {
            Some(_) => ReportedServer::Account(endpoint.workload.service_account.clone()),
            None => ReportedServer::Gateway,
        });
        BTreeSet::from_iter(servers).into_iter().take(IDENTITIES_PER_EXPORT_MAX).collect()
    }

    /// The variants of the local instances.
    pub(super) fn own_variants(&self) -> Variants {
        let labels: BTreeSet<&Arc<Labels>> =
            self.endpoints.iter().filter_map(|endpoint| endpoint.labels.as_ref()).collect();
        let variant = |labels: &Arc<Labels>| Variant {
            labels: Labels::clone(labels),
            capacity: self.local_capacity(|endpoint| endpoint.labels.as_ref() == Some(labels)),
        };
        labels.into_iter().take(VARIANTS_PER_SERVICE_MAX).map(variant).collect()
    }

    /// The sidecars of the healthy local instances, grouped by the `known` variants. Empty if there are too many to
    /// list.
    pub(super) fn local_sidecar_groups(&self, known: &Variants) -> SidecarGroups {
        let variant_of = |endpoint: &Endpoint| {
            let labels = endpoint.labels.as_deref()?;
            known.iter().any(|variant| variant.labels == *labels).then(|| VariantId::of(labels))
        };
        let mut groups: BTreeMap<Option<VariantId>, BTreeSet<SidecarId>> = BTreeMap::new();
        for endpoint in self.endpoints.iter().filter(|endpoint| endpoint.has_healthy_port()) {
            let Some(port) = endpoint.sidecar_port else { continue };
            let id = SidecarId::of(SocketAddr::new(endpoint.address, port));
            groups.entry(variant_of(endpoint)).or_default().insert(id);
        }
        if groups.values().map(BTreeSet::len).sum::<usize>() > SIDECARS_PER_SERVICE_MAX {
            return SidecarGroups::default();
        }
        groups.into_iter().map(|(variant, ids)| SidecarGroup { variant, ids: ids.into_iter().collect() }).collect()
    }

    /// The service restricted to the instances of the local `cluster` that another cluster selects.
    #[must_use]
    pub fn for_selection(&self, cluster: &ClusterName, selection: &Selection) -> Self {
        let named = match selection {
            Selection::Instance(hostname) => self.instance_named(cluster, hostname).map(|instance| instance.address),
            _ => None,
        };
        let has_id = |endpoint: &Endpoint, id: &SidecarId| {
            endpoint.sidecar_port.is_some_and(|port| SidecarId::of(SocketAddr::new(endpoint.address, port)) == *id)
        };
        let is_meant = |endpoint: &&Endpoint| match selection {
            Selection::Instance(_) => Some(endpoint.address) == named,
            Selection::Any { variant, .. } => endpoint.matches_variant(*variant),
            Selection::Plain { variant, .. } => endpoint.sidecar_port.is_none() && endpoint.matches_variant(*variant),
            Selection::Sidecar { id, variant } => has_id(endpoint, id) && endpoint.matches_variant(*variant),
            Selection::Exactly(id) => has_id(endpoint, id),
        };
        Self { endpoints: self.endpoints.iter().filter(is_meant).cloned().collect(), ..self.clone() }
    }

    /// Whether the instance at `address` in the local `cluster` no longer matches `selection`: its labels differ, or
    /// the selected host name has moved. Readiness is ignored.
    #[must_use]
    pub fn violates_selection(&self, cluster: &ClusterName, selection: &Selection, address: IpAddr) -> bool {
        match selection {
            Selection::Instance(hostname) => {
                let own = || {
                    self.instances()
                        .filter(|(of, _)| *of == cluster)
                        .map(|(_, one)| (one.hostname == *hostname, one.address == address))
                };
                own().any(|(has_name, is_there)| has_name != is_there) && !own().any(|both| both == (true, true))
            }
            Selection::Any { variant, .. } | Selection::Plain { variant, .. } | Selection::Sidecar { variant, .. } => {
                self.endpoints_at(address).first().is_some_and(|endpoint| !endpoint.matches_variant(*variant))
            }
            Selection::Exactly(_) => false,
        }
    }

    /// Like [`for_selection`](Self::for_selection), but falls back to the whole variant if the selected instances
    /// accept no traffic, which the caller may not know yet.
    #[must_use]
    pub fn selected_or_fallback(&self, cluster: &ClusterName, selection: &Selection) -> Self {
        let selected = self.for_selection(cluster, selection);
        let is_named = matches!(selection, Selection::Sidecar { .. } | Selection::Plain { .. });
        if is_named && !selected.endpoints.iter().any(Endpoint::accepts_traffic) {
            self.for_selection(cluster, &selection.widened())
        } else {
            selected
        }
    }

    /// The instances of a headless service, by cluster.
    pub fn instances(&self) -> impl Iterator<Item = (&ClusterName, &NamedInstance)> {
        let by_cluster = self.headless.iter().flatten();
        by_cluster.flat_map(|(cluster, instances)| instances.iter().map(move |instance| (cluster, instance)))
    }

    /// Whether workloads of `namespace` treat `address` as an instance of the service, given that it has one there.
    /// Without this check, a namespace could apply its policies and routes to any address by listing it in an
    /// EndpointSlice.
    #[must_use]
    pub fn has_instance_at(&self, address: IpAddr, namespace: Option<&Label>) -> bool {
        namespace.is_none_or(|namespace| *namespace == self.name.namespace)
            || self.endpoints.iter().any(|endpoint| endpoint.address == address && !endpoint.unconfirmed)
    }

    /// Whether calls for the local instances go to other clusters while none of these is ready.
    #[must_use]
    pub fn fails_over(&self) -> bool {
        self.options.local.fails_over
    }

    pub(super) fn tunnel_rules(&self) -> Option<&TunnelRules> {
        self.options.local.tunnels.as_deref()
    }

    /// Whether the local Service's `appProtocol` for `port` is HTTP.
    #[must_use]
    pub fn is_http_only(&self, port: u16) -> bool {
        self.tunnel_rules().is_some_and(|tunnels| tunnels.http_only.contains(&port))
    }

    /// Whether the local Service is marked as a forward proxy.
    #[must_use]
    pub fn is_forward_proxy(&self) -> bool {
        self.tunnel_rules().is_some_and(|tunnels| tunnels.is_forward_proxy)
    }

    /// Whether connections to a local instance are closed when the instance is removed from the service.
    #[must_use]
    pub fn closes_connections(&self) -> bool {
        self.tunnel_rules().is_some_and(|tunnels| tunnels.closes_connections)
    }

    /// The local instances at `address`: one, unless several processes there serve the same port of the service.
    #[must_use]
    pub fn endpoints_at(&self, address: IpAddr) -> &[Endpoint] {
        let from = &self.endpoints[self.endpoints.partition_point(|endpoint| endpoint.address < address)..];
        &from[..from.partition_point(|endpoint| endpoint.address == address)]
    }

    /// The instance reached at `address`, if it is in a cluster other than `own`.
    #[must_use]
    pub fn remote_instance_at(&self, address: IpAddr, own: &ClusterName) -> Option<(&ClusterName, &NamedInstance)> {
        let mut there = self.instances().filter(|(_, instance)| instance.addressable && instance.address == address);
        there.find(|(cluster, _)| *cluster != own)
    }

    /// Returns the instance with `hostname` in `cluster`.
    #[must_use]
    pub fn instance_named(&self, cluster: &ClusterName, hostname: &Label) -> Option<&NamedInstance> {
        self.headless.as_ref()?.get(cluster)?.iter().find(|instance| instance.hostname == *hostname)
    }

    /// Whether any cluster is known to have an instance, ready or not.
    #[must_use]
    pub fn has_instances(&self) -> bool {
        !self.endpoints.is_empty() || !self.remotes.is_empty()
    }

    /// The ports under its global name: those that a cluster exports, or all if an exporter is excluded.
    pub fn offered_ports(&self) -> impl Iterator<Item = &ServicePort> {
        let has_all = self.exported_here || self.confinement.is_some();
        self.ports
            .iter()
            .filter(move |port| has_all || self.remotes.iter().any(|remote| remote.ports.contains(&port.port)))
    }

    /// The traffic policy for this port.
    #[must_use]
    pub fn traffic_policy(&self, port: u16) -> &Arc<TrafficPolicy> {
        self.traffic.ports.get(&port).unwrap_or(&self.traffic)
    }

    /// Whether the Service or the traffic policy keeps the clients of this port at one instance.
    #[must_use]
    pub fn has_affinity(&self, port: u16) -> bool {
        self.options.has_session_affinity || self.traffic_policy(port).affinity.is_some()
    }

    /// The weights by which requests to this port are divided among localities. Empty for calls to one cluster,
    /// or to one instance.
    #[must_use]
    pub fn locality_shares(&self, port: u16) -> &[LocalityShare] {
        if self.is_split_across_clusters() { &self.traffic_policy(port).shares } else { &[] }
    }

    /// Returns the clusters' shares, priorities and evacuations. `None` for calls to one cluster, or to one instance.
    #[must_use]
    pub fn steering(&self) -> Option<&Steering> {
        self.steering.as_deref().filter(|_| self.is_split_across_clusters())
    }

    /// Returns the port `number` as the caller's data plane handles it. If clusters disagree on whether it carries
    /// HTTP, the protocol is detected per connection, because both TCP and HTTP ports accept HTTP requests.
    #[must_use]
    pub fn port_for_caller(&self, number: u16) -> Option<ServicePort> {
        let port = self.port(number)?;
        let protocol = if self.has_protocol_conflict(number) { AppProtocol::Detect } else { port.protocol };
        Some(ServicePort { protocol, ..port.clone() })
    }

    /// Whether `port` is not HTTP here, but a call may reach a cluster that accepts only HTTP on it.
    #[must_use]
    pub fn has_protocol_conflict(&self, port: u16) -> bool {
        self.contested_ports.contains(&port) && !self.remotes.is_empty()
    }

    /// The port that callers use under `number`.
    #[must_use]
    pub fn port(&self, number: u16) -> Option<&ServicePort> {
        self.ports.iter().find(|port| port.port == number)
    }
}
