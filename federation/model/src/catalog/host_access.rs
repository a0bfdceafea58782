//! Decides which host names a namespace may use as instances, and which of their addresses.
//!
//! A gateway reaches more than a team does: NetworkPolicies and firewalls admit it. So an untrusted namespace needs the
//! operator's permission for each name. The owner of a name can point it anywhere at any time, so every answer is
//! checked too, for all namespaces. Data planes get the checked addresses, and never resolve these names themselves.

use std::collections::{BTreeMap, BTreeSet};
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use ipnet::IpNet;
use serde::{Serialize, Serializer};

use crate::catalog::{AddressOwner, LocalCatalog};
use crate::name::host::HostName;
use crate::name::{Label, ServiceName};
use crate::rules::external::{is_external, reached};
use crate::rules::http::HostPattern;
use crate::rules::tenancy::TrustedNamespaces;
use crate::service::Endpoint;

/// An entry of `instance_hosts`: `[NAMESPACE/]HOST`, where the host may be a wildcard.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct HostGrant {
    /// `None` for all namespaces.
    namespace: Option<Label>,
    host: HostPattern,
}

impl FromStr for HostGrant {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        const FORMS: &str =
            "write NAMESPACE/HOST, such as shop/db.example.com or shop/*.example.com, or HOST for all namespaces";
        let (namespace, host) = text.split_once('/').unwrap_or(("*", text));
        let namespace = TrustedNamespaces::read_entry(namespace).map_err(|_| FORMS)?;
        let host = host.trim_end_matches('.').to_ascii_lowercase().parse().map_err(|_| FORMS)?;
        Ok(Self { namespace, host })
    }
}

impl fmt::Display for HostGrant {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &self.namespace {
            Some(namespace) => write!(f, "{namespace}/{}", self.host),
            None => self.host.fmt(f),
        }
    }
}

impl Serialize for HostGrant {
    fn serialize<S: Serializer>(&self, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.collect_str(self)
    }
}

/// The operator's permissions for host names.
#[derive(Clone, Debug, Default)]
pub struct HostPermissions {
    /// The namespaces that may use any name.
    pub trusted: TrustedNamespaces,
    /// The names that other namespaces may use.
    pub grants: Vec<HostGrant>,
}

/// The refusal of a name that the operator has not listed.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error(
    "the namespace {0} may not use the host {1}: an operator must add {0}/{1} to `instance_hosts` in the gateways' configuration"
)]
pub struct UnlistedHost(Label, HostName);

impl HostPermissions {
    /// Checks whether the services of `namespace` may have `name` as an instance.
    ///
    /// # Errors
    /// If the namespace is not trusted, and no grant covers the name.
    pub fn check_name(&self, namespace: &Label, name: &HostName) -> Result<(), UnlistedHost> {
        let covers = |grant: &HostGrant| {
            grant.namespace.as_ref().is_none_or(|granted| granted == namespace) && grant.host.matches(name.as_str())
        };
        if self.trusted.contains(namespace) || self.grants.iter().any(covers) {
            return Ok(());
        }
        Err(UnlistedHost(namespace.clone(), name.clone()))
    }
}

/// The addresses of the cluster and the federation that the catalog does not list.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct ClusterInfrastructure {
    /// Whether instances may be on loopback, as in a federation on one machine.
    pub allows_loopback: bool,
    /// The addresses of this cluster's gateways.
    pub gateways: BTreeSet<IpAddr>,
    /// The gateways of other clusters. Their ports count too, because clusters reuse private addresses.
    pub remote_gateways: BTreeSet<SocketAddr>,
    /// The addresses of the nodes.
    pub nodes: BTreeSet<IpAddr>,
    /// The ranges of ClusterIPs and of virtual addresses.
    pub service_ranges: Vec<IpNet>,
    /// The ranges of pods, also those of other clusters.
    pub pod_ranges: Vec<IpNet>,
}

/// The reason why an address may not be an instance. The text completes "the address is".
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum ForbiddenAddress {
    /// See [`is_external`].
    #[error("a loopback, link-local, reserved or metadata address")]
    Reserved,
    /// It is a gateway's.
    #[error("a gateway's")]
    Gateway,
    /// It is a node's.
    #[error("a node's")]
    Node,
    /// It is the API server's.
    #[error("the Kubernetes API server's")]
    ApiServer,
    /// It leads to a Service.
    #[error("a Service's, or in the range of Services")]
    Service,
    /// It is in a range of pods, and the service's namespace has no pod there.
    #[error("in a range of pods")]
    PodRange,
    /// A pod or instance of this namespace has it.
    #[error("in use by the namespace {0}")]
    OtherNamespace(Label),
}

/// Checks addresses against one version of the catalog.
pub struct AddressGuard<'a> {
    catalog: &'a LocalCatalog,
    infrastructure: &'a ClusterInfrastructure,
    trusted: &'a TrustedNamespaces,
    /// The instances that manifests list at the addresses to check.
    listed: BTreeMap<IpAddr, Vec<(&'a ServiceName, &'a Endpoint)>>,
}

impl<'a> AddressGuard<'a> {
    /// Prepares to check `addresses`. `catalog` must have no resolved instances: namespaces may share a host.
    #[must_use]
    pub fn new(
        catalog: &'a LocalCatalog,
        infrastructure: &'a ClusterInfrastructure,
        trusted: &'a TrustedNamespaces,
        addresses: impl Iterator<Item = IpAddr>,
    ) -> Self {
        let mut listed: BTreeMap<_, Vec<_>> = addresses.flat_map(aliases).map(|alias| (alias, Vec::new())).collect();
        for (name, service) in &catalog.services {
            for endpoint in service.endpoints.iter() {
                if let Some(there) = listed.get_mut(&endpoint.address) {
                    there.push((name, endpoint));
                }
            }
        }
        Self { catalog, infrastructure, trusted, listed }
    }

    /// Checks whether a service of `namespace` may have an instance at `address`, with these `ports` there.
    ///
    /// # Errors
    /// The reason why it may not.
    pub fn check(&self, namespace: &Label, address: IpAddr, ports: &BTreeSet<u16>) -> Result<(), ForbiddenAddress> {
        if !is_external(address, self.infrastructure.allows_loopback) {
            return Err(ForbiddenAddress::Reserved);
        }
        for alias in aliases(address) {
            self.check_infrastructure(alias, ports)?;
            self.check_listed_instances(namespace, alias, ports)?;
            self.check_owner(namespace, alias)?;
        }
        Ok(())
    }

    fn check_infrastructure(&self, address: IpAddr, ports: &BTreeSet<u16>) -> Result<(), ForbiddenAddress> {
        let ClusterInfrastructure { gateways, remote_gateways, nodes, service_ranges, .. } = self.infrastructure;
        let is_remote_gateway = ports.iter().any(|port| remote_gateways.contains(&SocketAddr::new(address, *port)));
        if gateways.contains(&address) || is_remote_gateway {
            Err(ForbiddenAddress::Gateway)
        } else if nodes.contains(&address) {
            Err(ForbiddenAddress::Node)
        } else if service_ranges.iter().any(|range| range.contains(&address)) {
            Err(ForbiddenAddress::Service)
        } else {
            Ok(())
        }
    }

    fn check_listed_instances(
        &self,
        namespace: &Label,
        address: IpAddr,
        ports: &BTreeSet<u16>,
    ) -> Result<(), ForbiddenAddress> {
        for (service, endpoint) in self.listed.get(&address).into_iter().flatten() {
            if service.is_kubernetes_api() {
                return Err(ForbiddenAddress::ApiServer);
            }
            // On Kubernetes, a team could otherwise remove another team's instance by listing its address.
            let is_proven = !endpoint.unconfirmed || self.catalog.imports.is_none();
            // Trusted namespaces share machines, such as that of a database and its metrics exporter.
            let is_shared = self.trusted.contains(namespace)
                && !endpoint.is_in_mesh()
                && endpoint.ports.values().all(|port| !ports.contains(port));
            if service.namespace != *namespace && is_proven && !is_shared {
                return Err(ForbiddenAddress::OtherNamespace(service.namespace.clone()));
            }
        }
        Ok(())
    }

    fn check_owner(&self, namespace: &Label, address: IpAddr) -> Result<(), ForbiddenAddress> {
        let is_in_pod_range = || self.infrastructure.pod_ranges.iter().any(|range| range.contains(&address));
        match self.catalog.address_owners.get(&address) {
            Some(AddressOwner::Pod(owner)) if owner == namespace => Ok(()),
            Some(AddressOwner::Pod(owner)) => Err(ForbiddenAddress::OtherNamespace(owner.clone())),
            Some(AddressOwner::Service) => Err(ForbiddenAddress::Service),
            Some(AddressOwner::Node) => Err(ForbiddenAddress::Node),
            None if is_in_pod_range() => Err(ForbiddenAddress::PodRange),
            None => Ok(()),
        }
    }
}

/// Returns an address, and the one that a translator such as NAT64 makes of it.
fn aliases(address: IpAddr) -> [IpAddr; 2] {
    [address, reached(address)]
}

#[cfg(test)]
mod tests;
