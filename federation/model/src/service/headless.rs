//! Headless services: the service's name resolves to its instances, which also have names of their own (KEP-1645).

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use ipnet::IpNet;
use serde::{Deserialize, Serialize};

use crate::name::{CLUSTERSET_ZONE, ClusterName, Label, ServiceName};

/// Maximum number of instances of one headless service that are advertised to other clusters.
pub const INSTANCES_PER_SERVICE_MAX: usize = 1_000;
/// Maximum number of headless instances that one cluster advertises to other clusters.
pub const INSTANCES_PER_CLUSTER_MAX: usize = 10_000;
/// Maximum number of named instances in an export. Each uses one address of every cluster's `vip_range`.
pub const EXPORTED_INSTANCES_MAX: usize = 64;

/// A ready instance of a headless service.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NamedInstance {
    /// Its name within service and cluster: the pod's host name, or its address with dashes. The addresses of a
    /// dual-stack pod share it.
    pub hostname: Label,
    /// Its address.
    pub address: IpAddr,
    /// Service port → port on `address`.
    pub ports: BTreeMap<u16, u16>,
    /// Whether connections to `address` from other clusters are routed to this instance. Its cluster's claim is not
    /// enough: that cluster could claim any address and receive traffic meant for others.
    #[serde(default)]
    pub addressable: bool,
}

/// The pod networks of other clusters, as configured by the local cluster's operator.
pub type PodNetworks = Arc<[(IpNet, ClusterName)]>;

impl NamedInstance {
    /// Returns the service port that maps to the instance's `port`.
    #[must_use]
    pub fn service_port(&self, port: u16) -> Option<u16> {
        self.ports.iter().find(|(_, own)| **own == port).map(|(service, _)| *service)
    }
}

/// The instances of a headless service in one cluster.
pub type NamedInstances = Arc<[NamedInstance]>;

/// The name of an instance in DNS: `db-0.us-east.db.shop.svc.clusterset.local`.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct InstanceName {
    /// Its name within service and cluster.
    pub hostname: Label,
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its service.
    pub service: ServiceName,
}

impl InstanceName {
    /// The host name.
    #[must_use]
    pub fn host(&self) -> String {
        format!("{}.{}.{}", self.hostname, self.cluster, self.service.host())
    }

    /// Parses the host name of an instance. Folds case as [`ServiceName::from_host`] does.
    #[must_use]
    pub fn from_host(host: &str) -> Option<Self> {
        // Fail early: most names are service names, which have fewer labels.
        host.split('.').nth(CLUSTERSET_ZONE.split('.').count() + 4)?;
        let host = host.to_ascii_lowercase();
        let (hostname, rest) = host.split_once('.')?;
        let (cluster, service) = rest.split_once('.')?;
        let service = ServiceName::from_host(service)?;
        Some(Self { hostname: hostname.parse().ok()?, cluster: cluster.parse().ok()?, service })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn instances_have_names_below_their_service() {
        let name = InstanceName {
            hostname: "db-0".parse().expect("valid"),
            cluster: "us-east".parse().expect("valid"),
            service: "shop/db".parse().expect("valid"),
        };
        assert_eq!(name.host(), "db-0.us-east.db.shop.svc.clusterset.local");
        assert_eq!(InstanceName::from_host("DB-0.us-east.db.shop.svc.ClusterSet.local."), Some(name));
        for host in [
            "db.shop.svc.clusterset.local",
            "us-east.db.shop.svc.clusterset.local",
            "a.db-0.us-east.db.shop.svc.clusterset.local",
            "_http._tcp.db.shop.svc.clusterset.local",
        ] {
            assert_eq!(InstanceName::from_host(host), None, "{host}");
        }
    }
}
