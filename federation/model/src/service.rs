//! Local services and their exports: ports, endpoints and settings.

pub mod affinity;
mod export_to;
pub mod headless;
mod health_check;
mod hosts;
mod options;
pub mod selection;
mod settings;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::host::HostName;
use crate::name::spiffe::WorkloadName;
use crate::name::{ClusterName, Label, ServiceName};

pub use export_to::{ClusterPattern, ClusterTrust, EXPORT_TO_MAX, ExportTo};
use headless::{INSTANCES_PER_SERVICE_MAX, NamedInstance, NamedInstances};
pub use health_check::{CheckKey, HealthCheck, HealthProtocol};
pub use hosts::{HOSTS_PER_SERVICE_MAX, InstanceHosts};
pub use options::{ConcurrencyLimit, EffectiveOptions, LocalOptions, StandbyConnections, TunnelRules};
use selection::{Labels, VariantId};
pub use settings::{
    EXPORTED_LABELS_LEN_MAX, EXPORTED_LABELS_MAX, ExportedOptions, OtherPort, Preference, Topology, TrafficClaim,
    TransportProtocol,
};

/// The default opaque ports, on which protocol detection is skipped. On most of them the server speaks first, so a
/// client would wait; the others belong to stores and caches that carry much traffic and never HTTP. The list includes
/// all of Linkerd's. Of Istio's, DNS (53) and MongoDB (27017) are not needed: their clients speak first, with zeros
/// among their first bytes. A forward proxy (3128) does receive HTTP, but for other hosts, so that it says little about
/// the service.
pub const OPAQUE_PORTS: [u16; 14] = [21, 22, 25, 110, 143, 587, 3128, 3306, 4222, 4444, 5432, 6379, 9300, 11211];

/// Ports per service. Kubernetes itself has no limit; nobody is known to use more than a few dozen.
pub const PORTS_PER_SERVICE_MAX: usize = 64;
/// Distinct workload identities behind one exported service.
pub const IDENTITIES_PER_EXPORT_MAX: usize = 64;
/// Server identities in one cluster's health report: few enough that the largest report fits the 32 MiB that earlier
/// versions accept.
pub const SERVERS_PER_CLUSTER_MAX: usize = 40_000;
/// Endpoints of one service in one cluster (ten full EndpointSlices).
pub const ENDPOINTS_PER_SERVICE_MAX: usize = 10_000;

/// The application protocol of a port (`appProtocol`, KEP-3726, or the port name's prefix).
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
pub enum AppProtocol {
    /// HTTP/1.1 to the application.
    Http,
    /// HTTP/2 with prior knowledge (`kubernetes.io/h2c`, `grpc`).
    Http2,
    /// Opaque bytes.
    #[default]
    Tcp,
    /// Undeclared: detected from each connection's first bytes.
    Detect,
}

impl AppProtocol {
    /// Whether the port carries only HTTP requests, which are routed individually.
    #[must_use]
    pub fn is_http(self) -> bool {
        matches!(self, Self::Http | Self::Http2)
    }
}

/// A port that a service offers to its callers.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct ServicePort {
    /// The port's name; SRV records need it.
    pub name: Option<Label>,
    /// The number that callers use.
    pub port: u16,
    /// Its application protocol.
    pub protocol: AppProtocol,
}

/// One instance of a service in its own cluster.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Endpoint {
    /// The address of the workload.
    pub address: IpAddr,
    /// Service port → port on `address`.
    pub ports: BTreeMap<u16, u16>,
    /// The port of the sidecar's inbound listener on `address`; `None` when the workload has none.
    pub sidecar_port: Option<u16>,
    /// The service ports on which a sidecar of Istio expects mutual TLS. Empty if the workload has none.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub istio_ports: BTreeSet<u16>,
    /// The identity that the workload runs as.
    pub workload: WorkloadName,
    /// `conditions.ready`: whether it accepts new traffic.
    pub ready: bool,
    /// Service ports that fail the gateway's probes. Only a hint: they are still used if there is no other endpoint.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub silent: BTreeSet<u16>,
    /// Whether new traffic goes to another address, while open connections stay: this is an additional address of a
    /// dual-stack pod, or one that has just left its host's DNS answers. In a sidecar, it is set for every endpoint that does not count towards its service's capacity.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub secondary: bool,
    /// Whether the only evidence that the address belongs to an untrusted namespace is that namespace's own
    /// EndpointSlice. The address may really be another team's pod, or an external database. Set only on gateways.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub unconfirmed: bool,
    /// Its zone or node, depending on its service's [`Preference`].
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub place: Option<Box<str>>,
    /// The labels by which other clusters select the endpoint; `None` if it has none.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub labels: Option<Arc<Labels>>,
}

impl Endpoint {
    /// Whether the endpoint is ready and not a secondary address.
    #[must_use]
    pub fn accepts_traffic(&self) -> bool {
        self.ready && !self.secondary
    }

    /// Identifies the instance within its service. The port tells several processes at one address apart.
    #[must_use]
    pub fn instance_key(&self) -> SocketAddr {
        SocketAddr::new(self.address, self.ports.values().next().copied().unwrap_or_default())
    }

    /// Whether the endpoint has the labels of `variant`. `None` matches every endpoint.
    #[must_use]
    pub fn matches_variant(&self, variant: Option<VariantId>) -> bool {
        variant.is_none() || self.labels.as_deref().map(VariantId::of) == variant
    }

    /// Whether the endpoint expects mutual TLS, because it has an Isthmus or Istio sidecar.
    #[must_use]
    pub fn is_in_mesh(&self) -> bool {
        self.sidecar_port.is_some() || !self.istio_ports.is_empty()
    }

    /// Whether the endpoint accepts new traffic on `port` and has not failed its probes there.
    #[must_use]
    pub fn is_healthy_on(&self, port: u16) -> bool {
        self.accepts_traffic() && self.ports.contains_key(&port) && !self.silent.contains(&port)
    }

    /// Whether the endpoint accepts new traffic on any port. A failed probe affects only its own port: a database still
    /// serves when its metrics exporter is down.
    #[must_use]
    pub fn has_healthy_port(&self) -> bool {
        self.accepts_traffic() && !self.fails_all_probes()
    }

    /// Whether all of its ports fail their probes.
    #[must_use]
    pub fn fails_all_probes(&self) -> bool {
        !self.ports.is_empty() && self.ports.keys().all(|port| self.silent.contains(port))
    }
}

/// A service as its own cluster knows it.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct LocalService {
    /// Its ports, sorted by number.
    pub ports: Vec<ServicePort>,
    /// Its instances, sorted by address.
    pub endpoints: Arc<[Endpoint]>,
    /// Whether a `ServiceExport` of the same name exists.
    pub exported: bool,
    /// The additional addresses of dual-stack pods, each mapped to the pod's first one. Such a pod is one instance.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub dual_stack: BTreeMap<IpAddr, IpAddr>,
    /// Its ClusterIPs, if the source is a Kubernetes API.
    #[serde(default, skip_serializing_if = "<[IpAddr]>::is_empty")]
    pub cluster_ips: Arc<[IpAddr]>,
    /// Its other settings; `None` for the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<ExportedOptions>>,
    /// Host names of instances, where they have one.
    #[serde(default, skip_serializing_if = "BTreeMap::is_empty")]
    pub hostnames: BTreeMap<IpAddr, Label>,
    /// Its options that are not exported.
    #[serde(flatten)]
    pub options: LocalOptions,
    /// Whether its ready endpoints are all terminating, and count as ready only because there are no others.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub is_terminating: bool,
    /// The addresses of its terminating endpoints.
    #[serde(default, skip_serializing_if = "BTreeSet::is_empty")]
    pub terminating: BTreeSet<IpAddr>,
    /// The health check of its instances, in addition to connecting to their ports.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub health: Option<Arc<HealthCheck>>,
    /// The host names whose addresses are further instances.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub hosts: Option<Arc<InstanceHosts>>,
    /// The endpoints that a gateway has resolved from these names, each with its name.
    #[serde(skip)]
    pub resolved: BTreeMap<IpAddr, HostName>,
}

impl LocalService {
    /// The ready endpoints.
    pub fn ready_endpoints(&self) -> impl Iterator<Item = &Endpoint> {
        self.endpoints.iter().filter(|endpoint| endpoint.ready)
    }

    /// The export that describes this service to the federation.
    #[must_use]
    pub fn to_export(&self) -> Export {
        let identities: BTreeSet<_> =
            self.endpoints.iter().filter(|e| e.sidecar_port.is_some()).map(|e| &e.workload).collect();
        Export {
            ports: self.ports.clone(),
            identities: identities.into_iter().take(IDENTITIES_PER_EXPORT_MAX).cloned().collect(),
            // Host names count even without an address, so that no answer of DNS needs a write to the registry.
            terminated: self.hosts.is_some() || self.endpoints.iter().any(|e| e.sidecar_port.is_none()),
            settings: self.settings.clone(),
        }
    }

    /// Whether the service is headless: its name resolves to its instances.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.headless)
    }

    /// The name of the instance at `address`.
    #[must_use]
    pub fn hostname_of(&self, address: IpAddr) -> Option<Label> {
        self.hostnames.get(&address).cloned().or_else(|| address.to_string().replace(['.', ':'], "-").parse().ok())
    }

    /// The named instances of those `endpoints` that are ready and do not fail all probes.
    #[must_use]
    pub fn named_instances(&self, endpoints: &[Endpoint]) -> NamedInstances {
        let mut instances: Vec<NamedInstance> = Vec::new();
        for endpoint in endpoints.iter().filter(|endpoint| endpoint.ready && !endpoint.fails_all_probes()) {
            let address = endpoint.address;
            let ports = &endpoint.ports;
            // Endpoints are sorted by address. Several processes at one address are one instance.
            if let Some(last) = instances.last_mut().filter(|last| last.address == address) {
                last.ports.extend(ports);
                continue;
            }
            let Some(hostname) = self.hostname_of(address) else { continue };
            instances.push(NamedInstance { hostname, address, ports: ports.clone(), addressable: false });
            if instances.len() == INSTANCES_PER_SERVICE_MAX {
                break;
            }
        }
        instances.into()
    }
}

/// The number of ready and total instances that a cluster has for a service.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Capacity {
    /// Ready instances.
    pub ready: u32,
    /// Ready and lost instances, without those that start or stop in routine work.
    pub total: u32,
}

/// An identity that answers for a service, as its cluster reports it outside the registry. It can name neither another
/// cluster nor another namespace.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum ReportedServer {
    /// The cluster's gateways, for instances without a sidecar.
    Gateway,
    /// A service account in the service's namespace.
    Account(Label),
}

impl ReportedServer {
    /// Returns the service account, unless gateways answer.
    #[must_use]
    pub fn account(&self) -> Option<&Label> {
        if let Self::Account(account) = self { Some(account) } else { None }
    }
}

/// The identities that answer for one service in one cluster.
pub type ReportedServers = Arc<[ReportedServer]>;

/// A cluster's export of a service. Endpoints are not included: callers connect to the cluster's gateway, which knows
/// them. Health does not go through the registry either.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Export {
    /// The exported ports.
    pub ports: Vec<ServicePort>,
    /// The workloads that may answer for the service (secure naming).
    pub identities: BTreeSet<WorkloadName>,
    /// Whether the exporting cluster's gateway may terminate TLS on behalf of instances without a sidecar.
    pub terminated: bool,
    /// The service's other settings; `None` for the defaults.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub settings: Option<Arc<ExportedOptions>>,
}

impl Export {
    /// The approximate size of the export in the registry's file, in bytes.
    #[must_use]
    pub fn estimated_size(&self) -> usize {
        let port = |port: &ServicePort| 60 + port.name.as_ref().map_or(0, |name| name.as_str().len());
        let identity =
            |workload: &WorkloadName| 4 + workload.namespace.as_str().len() + workload.service_account.as_str().len();
        let ports: usize = self.ports.iter().map(port).sum();
        let identities: usize = self.identities.iter().map(identity).sum();
        120 + ports + identities + self.settings.as_ref().map_or(0, |settings| settings.size())
    }

    /// Whether the service is headless: its name resolves to its instances.
    #[must_use]
    pub fn is_headless(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.headless)
    }

    /// Whether the export has a per-cluster name and virtual address, which reach only this cluster's instances.
    #[must_use]
    pub fn has_cluster_name(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.has_cluster_name)
    }

    /// The host names of the instances that get a virtual address.
    pub fn instance_hostnames(&self) -> impl Iterator<Item = &Label> {
        self.settings.iter().flat_map(|settings| &settings.instances)
    }

    /// Returns the per-cluster and per-instance names that get a virtual address when `cluster` exports `service`.
    pub fn aliases<'a>(
        &'a self,
        service: &'a ServiceName,
        cluster: &'a ClusterName,
    ) -> impl Iterator<Item = ServiceName> + 'a {
        let own = self.has_cluster_name().then(|| service.alias(Some(cluster)));
        own.into_iter().chain(self.instance_hostnames().map(|hostname| service.instance_alias(cluster, hostname)))
    }

    /// Returns the traffic share or priority that the export requests.
    #[must_use]
    pub fn traffic_claim(&self) -> Option<TrafficClaim> {
        self.settings.as_ref()?.claim
    }

    /// Returns the clusters that may call the export, if it has an allowlist.
    #[must_use]
    pub fn export_to(&self) -> Option<&ExportTo> {
        self.settings.as_ref()?.export_to.as_deref()
    }

    /// Whether it has a share, a priority, or names of its cluster or instances.
    #[must_use]
    pub fn steers(&self) -> bool {
        self.settings.as_ref().is_some_and(|settings| settings.steers())
    }
}
