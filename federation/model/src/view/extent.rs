//! The instances that a call may reach, by the name or address that it uses.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::{Arc, OnceLock};

use super::{Confinement, RemoteBackend, Service, Steering};
use crate::name::alias::AliasId;
use crate::name::{ClusterName, ServiceName};
use crate::rules::http::ServiceRoutes;
use crate::service::{Capacity, EffectiveOptions, Endpoint, Preference};

/// The instances of a service that a call may reach.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum Extent {
    /// The instances of all clusters that export the service.
    Clusterset,
    /// The instances of the local cluster, exported or not. An export does not affect cluster-local names (KEP-1645).
    Cluster,
    /// The single instance at this address, for clients of headless services and StatefulSets.
    Instance(IpAddr),
    /// The instances of the exporting cluster with this alias.
    Exporter(AliasId),
    /// The instances of all clusters, for a call to the ClusterIP that Kubernetes has sent to a gateway.
    Diverted,
}

/// A cache for a restricted copy of a service. The copy is built once, because a balancer identifies a service by
/// pointer. Cloning yields an empty cache, because the cloned service may be modified.
#[derive(Debug, Default)]
pub struct DerivedService(OnceLock<Arc<Service>>);

impl DerivedService {
    fn get_or_build(&self, build: impl FnOnce() -> Service) -> Arc<Service> {
        self.0.get_or_init(|| Arc::new(build())).clone()
    }
}

impl Clone for DerivedService {
    fn clone(&self) -> Self {
        Self::default()
    }
}

impl PartialEq for DerivedService {
    fn eq(&self, _: &Self) -> bool {
        true
    }
}

impl Eq for DerivedService {}

/// The ClusterIPs of a service, with a cached copy of the service restricted to the local cluster.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterIps {
    /// The addresses.
    pub addresses: Arc<[IpAddr]>,
    local_service: DerivedService,
}

impl From<Arc<[IpAddr]>> for ClusterIps {
    fn from(addresses: Arc<[IpAddr]>) -> Self {
        Self { addresses, local_service: DerivedService::default() }
    }
}

/// An exporting cluster with a per-cluster service name, which reaches only that cluster's instances.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct NamedCluster {
    /// The cluster.
    pub cluster: ClusterName,
    /// Whether it is the local cluster.
    pub is_local: bool,
    /// The virtual address of the per-cluster name in the local cluster.
    pub vip: Option<IpAddr>,
    id: AliasId,
    service: DerivedService,
}

impl NamedCluster {
    /// Creates the entry for `cluster`'s export of `service`.
    #[must_use]
    pub fn new(service: &ServiceName, cluster: ClusterName, is_local: bool, vip: Option<IpAddr>) -> Self {
        Self {
            id: AliasId::for_service(service, Some(&cluster)),
            cluster,
            is_local,
            vip,
            service: DerivedService::default(),
        }
    }

    /// Returns the [`Extent`] of calls to the per-cluster name: only this cluster's instances.
    #[must_use]
    pub fn extent(&self) -> Extent {
        Extent::Exporter(self.id)
    }
}

impl Service {
    /// Returns the service's virtual addresses and ClusterIPs.
    pub fn addresses(&self) -> impl Iterator<Item = IpAddr> + '_ {
        let named = self.named_clusters.iter().filter_map(|named| named.vip);
        self.vip.into_iter().chain(self.cluster_ips.addresses.iter().copied()).chain(named)
    }

    /// Returns which of the service's instances a call to `address` may reach.
    #[must_use]
    pub fn extent_of(&self, address: IpAddr) -> Extent {
        let is_instance = || {
            self.endpoints.iter().any(|endpoint| endpoint.address == address)
                || self.instances().any(|(_, instance)| instance.addressable && instance.address == address)
        };
        if self.cluster_ips.addresses.contains(&address) {
            Extent::Cluster
        } else if let Some(named) = self.named_clusters.iter().find(|named| named.vip == Some(address)) {
            named.extent()
        } else if self.vip != Some(address) && is_instance() {
            Extent::Instance(address)
        } else {
            Extent::Clusterset
        }
    }

    /// Returns the entry of `cluster`, if its export has a per-cluster name.
    #[must_use]
    pub fn named_cluster(&self, cluster: &str) -> Option<&NamedCluster> {
        self.named_clusters.iter().find(|named| named.cluster.as_str() == cluster)
    }

    /// Whether failover is enabled and every local instance is unready or terminating.
    #[must_use]
    pub fn has_failed_over(&self) -> bool {
        self.fails_over() && (self.is_terminating || !self.endpoints.iter().any(|own| own.ready))
    }

    /// Whether calls to the service's ClusterIPs may currently go to other clusters.
    #[must_use]
    pub fn calls_may_leave_cluster(&self) -> bool {
        self.has_failed_over() || (self.fails_over() && self.steering().is_some_and(Steering::diverts_local_calls))
    }

    /// Returns the service including the remote clusters that brownout failover may use.
    #[must_use]
    pub fn with_alternatives(&self) -> &Self {
        self.alternatives.as_deref().unwrap_or(self)
    }

    /// Returns the service restricted to the instances in `extent`.
    #[must_use]
    pub fn for_extent(self: &Arc<Self>, extent: Extent) -> Arc<Self> {
        match extent {
            Extent::Instance(address) => Arc::new(self.for_instance(address)),
            Extent::Cluster if self.spans_clusters() && !self.calls_may_leave_cluster() => {
                self.cluster_ips.local_service.get_or_build(|| Self {
                    remotes: Vec::new(),
                    confinement: None,
                    federated: false,
                    // Another cluster's export of the same name must not move the clients of a private service.
                    portable_affinity: self.portable_affinity.clone().filter(|_| !self.is_private),
                    alternatives: self
                        .fails_over()
                        .then(|| Arc::new(Self { exported_here: true, ..Self::clone(self) })),
                    ..Self::clone(self)
                })
            }
            Extent::Cluster | Extent::Clusterset => self.clone(),
            Extent::Exporter(id) => match self.named_clusters.iter().find(|named| named.id == id) {
                Some(named) => named.service.get_or_build(|| self.for_exporter(extent, Some(named))),
                None => Arc::new(self.for_exporter(extent, None)),
            },
            Extent::Diverted => self.diverted.get_or_build(|| self.for_diverted_connections()),
        }
    }

    /// Returns the service restricted to one cluster, or without instances if the per-cluster name no longer exists.
    /// Routes are dropped, because their backends refer to all clusters.
    fn for_exporter(&self, extent: Extent, named: Option<&NamedCluster>) -> Self {
        let is_own = named.is_some_and(|named| named.is_local);
        let is_meant = |remote: &&RemoteBackend| named.is_some_and(|named| named.cluster == remote.cluster.name);
        let is_excluded = |by: &Arc<Confinement>| named.is_some_and(|named| by.excluded.contains(&named.cluster));
        Self {
            alias: Some(extent),
            confinement: self.confinement.clone().filter(is_excluded),
            exported_here: is_own,
            endpoints: if is_own { self.endpoints.clone() } else { Arc::from([]) },
            remotes: self.remotes.iter().filter(is_meant).cloned().collect(),
            routes: ServiceRoutes::default(),
            ..self.clone()
        }
    }

    /// The service restricted to the instances in `cluster`, for a dry run by a caller in `own`.
    #[must_use]
    pub fn only_in_cluster(&self, cluster: &ClusterName, own: &ClusterName) -> Self {
        let named = NamedCluster::new(&self.name, cluster.clone(), cluster == own, None);
        let options = EffectiveOptions { has_brownout_failover: false, ..self.options.clone() };
        Self { options, alternatives: None, ..self.for_exporter(named.extent(), Some(&named)) }
    }

    /// The service as callers in `own` would see it if `lost` had no instances.
    #[must_use]
    pub fn without_cluster(&self, lost: &ClusterName, own: &ClusterName) -> Self {
        let mut rest = if lost == own {
            Self { endpoints: Arc::from([]), ..self.with_alternatives().clone() }
        } else {
            self.clone()
        };
        rest.remotes.retain(|remote| remote.cluster.name != *lost);
        rest
    }

    /// Returns the service for ClusterIP calls that Kubernetes sent to a gateway. Kubernetes spreads connections evenly
    /// over the ready pods and the gateways, and the pods' connections count towards the local cluster's share. Routes
    /// are dropped, because they do not apply to those connections either.
    fn for_diverted_connections(&self) -> Self {
        let pods = self.endpoints.iter().filter(|own| own.accepts_traffic() && !self.is_terminating).count();
        let steering = self.steering.as_ref().filter(|_| self.calls_may_leave_cluster());
        Self {
            alias: Some(Extent::Diverted),
            // Calls to a cluster-local name prefer the local instances, exported or not.
            exported_here: true,
            steering: steering.map(|steering| Arc::new(steering.with_bypassing_pods(pods))),
            routes: ServiceRoutes::default(),
            ..self.clone()
        }
    }

    /// The service restricted to one instance. A local instance gets its traffic whether it is ready or not, because
    /// the members of a database find each other before they are ready.
    fn for_instance(&self, address: IpAddr) -> Self {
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
            confinement: None,
            options: EffectiveOptions {
                has_brownout_failover: false,
                preference: Preference::None,
                ..self.options.clone()
            },
            alternatives: None,
            remotes: remotes
                .map(|remote| RemoteBackend { capacity: Capacity { ready: 1, total: 1 }, ..remote.clone() })
                .collect(),
            endpoints,
            federated: false,
            routes: ServiceRoutes::default(),
            ..self.clone()
        }
    }
}
