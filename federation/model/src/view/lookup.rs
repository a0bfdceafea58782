//! Finds the service and port for the name or address that a client called.

use std::net::{IpAddr, SocketAddr};
use std::sync::Arc;

use crate::name::{ClusterName, Label, ServiceName};
use crate::service::ServicePort;
use crate::service::headless::{InstanceName, NamedInstance};
use crate::view::{Coverage, Extent, Service, View};

/// The result of looking up a name or an address in a view.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Lookup {
    /// A service of the federation with this port.
    Service(Arc<Service>, ServicePort),
    /// The service exists, the port does not.
    NoSuchPort(Arc<Service>),
    /// A federation name that no cluster exports, or an address that belongs to no service.
    NotFound,
    /// The view is partial and has not requested this name or address yet.
    NotRequested(LookupKey),
    /// Not a name of the federation at all.
    NotOurs,
}

impl Lookup {
    fn for_service_port(service: Arc<Service>, port: u16) -> Self {
        match service.port_for_caller(port) {
            Some(found) => Self::Service(service, found),
            None => Self::NoSuchPort(service),
        }
    }

    /// Restricts the result to exported ports, the only ones that a service's global name and address have.
    fn require_exported_port(self) -> Self {
        match self {
            Self::Service(service, found) if service.offered_ports().all(|port| port.port != found.port) => {
                Self::NoSuchPort(service)
            }
            found => found,
        }
    }
}

/// A name or address that a partial view must request from its gateway.
#[derive(Clone, Debug, PartialEq, Eq, Hash)]
pub enum LookupKey {
    /// A service by name.
    Service(ServiceName),
    /// A service by virtual address.
    Address(IpAddr),
}

impl View {
    /// Resolves `host`:`port` for a client in `namespace`. `host` has no port and no brackets. A service's federation
    /// name exists only if a cluster exports it; its cluster-local names always exist.
    #[must_use]
    pub fn find_host(&self, host: &str, port: u16, namespace: Option<&Label>) -> Lookup {
        if let Some(name) = ServiceName::from_host(host) {
            return match self.find_service(&name, port) {
                Lookup::Service(service, _) | Lookup::NoSuchPort(service) if !service.federated => Lookup::NotFound,
                found => found.require_exported_port(),
            };
        }
        if let Some(name) = InstanceName::from_host(host) {
            return self.find_instance(&name, port);
        }
        if let Some((name, cluster)) = ServiceName::from_host_in(host) {
            return self.find_in_cluster(&name, &cluster, port);
        }
        match ServiceName::from_cluster_host(host, namespace).map(|name| self.find_service(&name, port)) {
            // The name may belong to an external host.
            None | Some(Lookup::NotFound) => Lookup::NotOurs,
            Some(found) => found,
        }
    }

    /// Looks up the service restricted to `cluster`. Returns `NotFound` unless the service has a host name for that
    /// cluster.
    fn find_in_cluster(&self, name: &ServiceName, cluster: &ClusterName, port: u16) -> Lookup {
        let found = self.find_service(name, port);
        let (Lookup::Service(service, _) | Lookup::NoSuchPort(service)) = found else { return found };
        let Some(named) = service.named_cluster(cluster.as_str()) else { return Lookup::NotFound };
        Lookup::for_service_port(service.for_extent(named.extent()), port).require_exported_port()
    }

    /// Returns the service narrowed to one instance. `port` is the instance's own port, as for clients that connect to
    /// its address.
    fn find_instance(&self, name: &InstanceName, port: u16) -> Lookup {
        let found = self.find_service(&name.service, port);
        let (Lookup::Service(service, _) | Lookup::NoSuchPort(service)) = found else { return found };
        // Later stages identify the instance by its address alone, so the address must be unique.
        let is_only = |instance: &&NamedInstance| {
            service.instances().filter(|(_, other)| other.address == instance.address).count() == 1
        };
        let instance =
            service.instance_named(&name.cluster, &name.hostname).filter(|_| service.federated).filter(is_only);
        let Some(instance) = instance else { return Lookup::NotFound };
        let there = service.for_extent(Extent::Instance(instance.address));
        match instance.service_port(port) {
            Some(port) => Lookup::for_service_port(there, port),
            None => Lookup::NoSuchPort(there),
        }
    }

    /// Looks up the service `name` by the address and port of one of its instances in another cluster.
    #[must_use]
    pub fn find_remote_instance(&self, name: &ServiceName, address: SocketAddr) -> Lookup {
        let found = self.services.get(name).and_then(|service| {
            let (_, instance) = service.remote_instance_at(address.ip(), &self.site.cluster)?;
            Some(Lookup::for_service_port(service.clone(), instance.service_port(address.port())?))
        });
        found.unwrap_or(Lookup::NotFound)
    }

    /// Looks up a service by name, exported or not.
    #[must_use]
    pub fn find_service(&self, name: &ServiceName, port: u16) -> Lookup {
        match self.services.get(name) {
            Some(service) => Lookup::for_service_port(service.clone(), port),
            None => match &self.coverage {
                Coverage::Partial { absent, .. } if !absent.contains(name) => {
                    Lookup::NotRequested(LookupKey::Service(name.clone()))
                }
                _ => Lookup::NotFound,
            },
        }
    }

    /// Looks up a service by its virtual address, or by the address of an instance with a sidecar.
    #[must_use]
    pub fn find_address(&self, address: SocketAddr) -> Lookup {
        if let Some(name) = self.vips.get(&address.ip()) {
            let found = self.find_service(name, address.port());
            let is_global =
                self.services.get(name).is_some_and(|service| service.extent_of(address.ip()) != Extent::Cluster);
            return if is_global { found.require_exported_port() } else { found };
        }
        match self.instance_at(address) {
            Some((service, port)) => Lookup::Service(service.clone(), port.clone()),
            None => match &self.coverage {
                Coverage::Partial { absent_addresses, .. } if !absent_addresses.contains(&address.ip()) => {
                    Lookup::NotRequested(LookupKey::Address(address.ip()))
                }
                _ => Lookup::NotFound,
            },
        }
    }
}
