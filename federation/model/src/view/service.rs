//! A service as a data plane sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::{Arc, OnceLock};

use super::RemoteBackend;
use crate::catalog::{Endpoint, Preference, ServicePort};
use crate::headless::{Instances, NamedInstance};
use crate::health::Capacity;
use crate::name::{ClusterName, Label, ServiceName};
use crate::rules::http::{ByNamespace, ServiceRoutes};
use crate::selection::{
    Labels, SIDECARS_PER_SERVICE_MAX, Selection, SidecarGroup, SidecarId, Sidecars, VARIANTS_PER_SERVICE_MAX, Variant,
    VariantId, Variants,
};
use crate::traffic::{LocalityShare, TrafficPolicy};

/// The instances of a headless service.
pub type InstancesByCluster = BTreeMap<ClusterName, Instances>;

/// The ClusterIPs of a service, and the service as calls to them see it.
#[derive(Clone, Debug, Default)]
pub struct ClusterIps {
    /// The addresses.
    pub addresses: Arc<[IpAddr]>,
    /// Made once, because a balancer recognises a service by its place in memory.
    own: OnceLock<Arc<Service>>,
}

impl From<Arc<[IpAddr]>> for ClusterIps {
    fn from(addresses: Arc<[IpAddr]>) -> Self {
        Self { addresses, own: OnceLock::new() }
    }
}

impl PartialEq for ClusterIps {
    fn eq(&self, other: &Self) -> bool {
        self.addresses == other.addresses
    }
}

impl Eq for ClusterIps {}

/// The instances of a subset.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Members {
    /// Where those of the own cluster are.
    pub addresses: BTreeSet<IpAddr>,
    /// Those of other clusters.
    pub elsewhere: Vec<RemoteVariant>,
    /// How requests to them are treated.
    pub traffic: Arc<TrafficPolicy>,
}

/// A part of a service's instances in another cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct RemoteVariant {
    /// The cluster.
    pub cluster: ClusterName,
    /// Which part; `None` for all.
    pub variant: Option<VariantId>,
    /// How much it can take.
    pub capacity: Capacity,
}

impl Members {
    /// Those of one of the service's other clusters.
    fn of<'a>(&'a self, remote: &'a RemoteBackend) -> impl Iterator<Item = RemoteBackend> + 'a {
        let there = self.elsewhere.iter().filter(|part| part.cluster == remote.cluster.name);
        there.map(|part| RemoteBackend { variant: part.variant, capacity: part.capacity, ..remote.clone() })
    }
}

/// Which instances of a service a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Extent {
    /// Those of all clusters that export it.
    Clusterset,
    /// Those of the own cluster, exported or not: local names keep their meaning (KEP-1645).
    Cluster,
    /// The one at this address, as clients of headless services and of StatefulSets choose it.
    Instance(IpAddr),
}

/// A service of the federation, or one that only the own cluster has.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Service {
    /// Its name.
    pub name: ServiceName,
    /// Its virtual address in the own cluster.
    pub vip: Option<IpAddr>,
    /// Addresses that mean its instances in the own cluster only.
    pub cluster_ips: ClusterIps,
    /// Set if this is the service as calls to one instance see it.
    pub instance: Option<IpAddr>,
    /// Its ports, merged over all offers and the own cluster: where two clusters disagree on a port, the older offer wins. What the own
    /// cluster says about the protocol of its own port stands for the own cluster.
    pub ports: Vec<ServicePort>,
    /// Whether any cluster offers it to the federation: whether its global name exists.
    pub federated: bool,
    /// Whether the own cluster offers it: whether other clusters may call it here.
    pub exported_here: bool,
    /// Instances in the own cluster, ready or not.
    pub endpoints: Arc<[Endpoint]>,
    /// Other clusters' offers, nearest first.
    pub remotes: Vec<RemoteBackend>,
    /// How requests to it are treated that the own cluster's clients send.
    pub traffic: Arc<TrafficPolicy>,
    /// Where requests go that the own cluster's clients send to it; none: to the service itself.
    pub routes: ServiceRoutes,
    /// The routes for clients in namespaces that have routes of their own for this service.
    pub consumer_routes: Arc<ByNamespace>,
    /// If its name stands for its instances, these. They take work.
    pub headless: Option<InstancesByCluster>,
    /// Whether a client stays with an instance (session affinity).
    pub keeps_clients: bool,
    /// Which instances of the own cluster its clients there call first.
    pub preference: Preference,
    /// Whether calls for the own cluster's instances go to other clusters while none of these is ready.
    pub fails_over: bool,
    /// Set if this is a subset of a service.
    pub subset: Option<Label>,
    /// The service as calls to each of its subsets see it.
    pub subsets: Arc<BTreeMap<Label, Arc<Self>>>,
}

impl Service {
    /// A service that nobody has.
    #[must_use]
    pub fn new(name: ServiceName) -> Self {
        Self {
            name,
            vip: None,
            cluster_ips: ClusterIps::default(),
            instance: None,
            ports: Vec::new(),
            federated: false,
            exported_here: false,
            endpoints: Arc::from([]),
            remotes: Vec::new(),
            traffic: TrafficPolicy::usual(),
            routes: ServiceRoutes::default(),
            consumer_routes: Arc::default(),
            headless: None,
            keeps_clients: false,
            preference: Preference::None,
            fails_over: false,
            subset: None,
            subsets: Arc::default(),
        }
    }

    /// The service with these subsets.
    #[must_use]
    pub fn with_subsets(self, subsets: &BTreeMap<Label, Members>) -> Self {
        let subset = |(name, members): (&Label, &Members)| {
            let is_in = |endpoint: &&Endpoint| members.addresses.contains(&endpoint.address);
            let endpoints: Arc<[Endpoint]> = self.endpoints.iter().filter(is_in).cloned().collect();
            let part = Self {
                subset: Some(name.clone()),
                ports: self.ports.clone(),
                remotes: self.remotes.iter().flat_map(|remote| members.of(remote)).collect(),
                traffic: members.traffic.clone(),
                keeps_clients: self.keeps_clients,
                preference: self.preference,
                // A version that the own cluster does not run has to come from elsewhere.
                fails_over: self.fails_over || (self.exported_here && endpoints.is_empty()),
                endpoints,
                ..Self::new(self.name.clone())
            };
            (name.clone(), Arc::new(part))
        };
        let subsets = Arc::new(subsets.iter().map(subset).collect());
        Self { subsets, ..self }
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
        };
        self.subsets.iter().map(|(name, subset)| (name.clone(), known(subset))).collect()
    }

    /// Whether a rule that names it means the own cluster's instances: if the call was for these, or the cluster does not export it, whatever
    /// others export under its name.
    #[must_use]
    pub fn stays_as_backend(&self, called: Extent) -> bool {
        !self.cluster_ips.addresses.is_empty() && (called == Extent::Cluster || !self.exported_here)
    }

    /// Whether calls to it may go to other clusters.
    #[must_use]
    pub fn spans_clusters(&self) -> bool {
        self.federated || !self.remotes.is_empty()
    }

    /// How much of the own cluster's instances there is, of those that `fit`.
    pub(super) fn own_capacity(&self, fit: impl Fn(&Endpoint) -> bool) -> Capacity {
        let count = |fits: &dyn Fn(&Endpoint) -> bool| {
            let endpoints = self.endpoints.iter().filter(|endpoint| fit(endpoint) && fits(endpoint));
            u32::try_from(endpoints.count()).unwrap_or(u32::MAX)
        };
        Capacity { ready: count(&|one| one.answers_any(&self.ports)), total: count(&|one| !one.secondary) }
    }

    /// The variants of the own cluster's instances.
    pub(super) fn own_variants(&self) -> Variants {
        let labels: BTreeSet<&Arc<Labels>> =
            self.endpoints.iter().filter_map(|endpoint| endpoint.labels.as_ref()).collect();
        let variant = |labels: &Arc<Labels>| Variant {
            labels: Labels::clone(labels),
            capacity: self.own_capacity(|endpoint| endpoint.labels.as_ref() == Some(labels)),
        };
        labels.into_iter().take(VARIANTS_PER_SERVICE_MAX).map(variant).collect()
    }

    /// The sidecars of the own cluster's instances that take work, by the `known` variants. None if there are too many to name each.
    pub(super) fn own_sidecars(&self, known: &Variants) -> Sidecars {
        let variant_of = |endpoint: &Endpoint| {
            let labels = endpoint.labels.as_deref()?;
            known.iter().any(|variant| variant.labels == *labels).then(|| VariantId::of(labels))
        };
        let mut groups: BTreeMap<Option<VariantId>, BTreeSet<SidecarId>> = BTreeMap::new();
        for endpoint in self.endpoints.iter().filter(|endpoint| endpoint.answers_any(&self.ports)) {
            let Some(port) = endpoint.sidecar_port else { continue };
            let id = SidecarId::of(SocketAddr::new(endpoint.address, port));
            groups.entry(variant_of(endpoint)).or_default().insert(id);
        }
        if groups.values().map(BTreeSet::len).sum::<usize>() > SIDECARS_PER_SERVICE_MAX {
            return Sidecars::default();
        }
        groups.into_iter().map(|(variant, ids)| SidecarGroup { variant, ids: ids.into_iter().collect() }).collect()
    }

    /// The service with the instances of the own `cluster` that another cluster selects.
    #[must_use]
    pub fn selected(&self, cluster: &ClusterName, selection: &Selection) -> Self {
        let named = match selection {
            Selection::Instance(hostname) => self.named(cluster, hostname).map(|instance| instance.address),
            _ => None,
        };
        let is_of = |endpoint: &Endpoint, variant: &Option<VariantId>| {
            variant.is_none() || endpoint.labels.as_deref().map(VariantId::of) == *variant
        };
        let is_meant = |endpoint: &&Endpoint| match selection {
            Selection::Instance(_) => Some(endpoint.address) == named,
            Selection::Any { variant, .. } => is_of(endpoint, variant),
            Selection::Plain { variant, .. } => endpoint.sidecar_port.is_none() && is_of(endpoint, variant),
            Selection::Sidecar { id, .. } => {
                endpoint.sidecar_port.is_some_and(|port| SidecarId::of(SocketAddr::new(endpoint.address, port)) == *id)
            }
        };
        Self { endpoints: self.endpoints.iter().filter(is_meant).cloned().collect(), ..self.clone() }
    }

    /// The same, or others of the variant if those take no work, which their caller does not know yet.
    #[must_use]
    pub fn selected_now(&self, cluster: &ClusterName, selection: &Selection) -> Self {
        let selected = self.selected(cluster, selection);
        let is_named = matches!(selection, Selection::Sidecar { .. } | Selection::Plain { .. });
        if is_named && !selected.endpoints.iter().any(Endpoint::takes_work) {
            self.selected(cluster, &selection.widened())
        } else {
            selected
        }
    }

    /// All addresses that stand for it.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        self.vip.into_iter().chain(self.cluster_ips.addresses.iter().copied())
    }

    /// What a call to one of its addresses is for.
    #[must_use]
    pub fn extent_of(&self, address: IpAddr) -> Extent {
        let is_instance = || {
            self.endpoints.iter().any(|endpoint| endpoint.address == address)
                || self.instances().any(|(_, instance)| instance.addressable && instance.address == address)
        };
        if self.cluster_ips.addresses.contains(&address) {
            Extent::Cluster
        } else if self.vip != Some(address) && is_instance() {
            Extent::Instance(address)
        } else {
            Extent::Clusterset
        }
    }

    /// The instances of a headless service, by cluster.
    pub fn instances(&self) -> impl Iterator<Item = (&ClusterName, &NamedInstance)> {
        let by_cluster = self.headless.iter().flatten();
        by_cluster.flat_map(|(cluster, instances)| instances.iter().map(move |instance| (cluster, instance)))
    }

    /// Whether workloads of `namespace` take `address` for an instance of the service, if it has one there. Otherwise a namespace could put its
    /// policies and routes on any address, by listing it in an EndpointSlice.
    #[must_use]
    pub fn owns(&self, address: IpAddr, namespace: Option<&Label>) -> bool {
        namespace.is_none_or(|namespace| *namespace == self.name.namespace)
            || self.endpoints.iter().any(|endpoint| endpoint.address == address && !endpoint.unconfirmed)
    }

    /// The instance that connections to `address` lead to, if it is of another cluster than `own`.
    #[must_use]
    pub fn elsewhere(&self, address: IpAddr, own: &ClusterName) -> Option<(&ClusterName, &NamedInstance)> {
        let mut there = self.instances().filter(|(_, instance)| instance.addressable && instance.address == address);
        there.find(|(cluster, _)| *cluster != own)
    }

    /// The instance of that name.
    #[must_use]
    pub fn named(&self, cluster: &ClusterName, hostname: &Label) -> Option<&NamedInstance> {
        self.headless.as_ref()?.get(cluster)?.iter().find(|instance| instance.hostname == *hostname)
    }

    /// The service as calls of that extent see it.
    #[must_use]
    pub fn within(self: &Arc<Self>, extent: Extent) -> Arc<Self> {
        match extent {
            Extent::Instance(address) => Arc::new(self.at(address)),
            Extent::Cluster if self.fails_over && !self.endpoints.iter().any(|own| own.ready) => self.clone(),
            Extent::Cluster if self.spans_clusters() => {
                let own = || Arc::new(Self { remotes: Vec::new(), federated: false, ..Self::clone(self) });
                self.cluster_ips.own.get_or_init(own).clone()
            }
            Extent::Cluster | Extent::Clusterset => self.clone(),
        }
    }

    /// The service with one instance. One of the own cluster gets what is for it whether it is ready or not: members of a database find each
    /// other before they are.
    fn at(&self, address: IpAddr) -> Self {
        let chosen = self.endpoints.iter().filter(|endpoint| endpoint.address == address);
        let chosen = chosen.map(|endpoint| Endpoint {
            ready: true,
            silent: BTreeSet::new(),
            secondary: false,
            unconfirmed: false,
            ..endpoint.clone()
        });
        let endpoints: Arc<[Endpoint]> = chosen.collect();
        let elsewhere = self.instances().find(|(_, instance)| endpoints.is_empty() && instance.address == address);
        let remotes =
            self.remotes.iter().filter(|remote| elsewhere.is_some_and(|(cluster, _)| *cluster == remote.cluster.name));
        Self {
            instance: Some(address),
            remotes: remotes
                .map(|remote| RemoteBackend { capacity: Capacity { ready: 1, total: 1 }, ..remote.clone() })
                .collect(),
            endpoints,
            federated: false,
            routes: ServiceRoutes::default(),
            preference: Preference::None,
            ..self.clone()
        }
    }

    /// Whether any cluster is known to have an instance, ready or not.
    #[must_use]
    pub fn has_instances(&self) -> bool {
        !self.endpoints.is_empty() || !self.remotes.is_empty()
    }

    /// The ports under its global name: those that a cluster exports.
    pub fn offered_ports(&self) -> impl Iterator<Item = &ServicePort> {
        self.ports
            .iter()
            .filter(|port| self.exported_here || self.remotes.iter().any(|remote| remote.ports.contains(&port.port)))
    }

    /// How requests to this port are treated.
    #[must_use]
    pub fn policy(&self, port: u16) -> &Arc<TrafficPolicy> {
        self.traffic.ports.get(&port).unwrap_or(&self.traffic)
    }

    /// How requests to this port are divided among localities. Calls for the own cluster's instances, or for one instance, are not.
    #[must_use]
    pub fn shares(&self, port: u16) -> &[LocalityShare] {
        if self.instance.is_some() || !self.spans_clusters() { &[] } else { &self.policy(port).shares }
    }

    /// The port that callers use under `number`.
    #[must_use]
    pub fn port(&self, number: u16) -> Option<&ServicePort> {
        self.ports.iter().find(|port| port.port == number)
    }
}
