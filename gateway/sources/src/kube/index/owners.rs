//! The owners of the cluster's addresses, against which gateways check the addresses of host names.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;

use isthmus_model::catalog::{AddressOwner, LocalCatalog};

use super::KubeIndex;
use crate::object::Object;

impl KubeIndex {
    /// Sets the owners in the next catalog. They change with every pod, so only a catalog that needs them has them.
    pub(super) fn update_address_owners(&mut self, next: &mut LocalCatalog) {
        self.has_host_names = next.services.values().any(|service| service.hosts.is_some());
        self.owners_changed = false;
        next.address_owners = if self.has_host_names { Arc::new(self.address_owners()) } else { Arc::default() };
    }

    fn address_owners(&self) -> BTreeMap<IpAddr, AddressOwner> {
        let mut owners = BTreeMap::new();
        for ((namespace, _), pod) in &self.pods {
            owners.extend(pod.addresses.iter().map(|address| (*address, AddressOwner::Pod(namespace.clone()))));
        }
        for known in self.objects.values() {
            if let Some(Object::Service(service)) = known.object.as_deref() {
                let addresses = service.cluster_ips.iter().chain(&service.external_ips);
                owners.extend(addresses.map(|address| (*address, AddressOwner::Service)));
            }
        }
        let imported = self.imports.services.values().flat_map(|import| &import.addresses);
        owners.extend(imported.map(|address| (*address, AddressOwner::Service)));
        let nodes = self.pods.values().flat_map(|pod| &pod.node_addresses);
        owners.extend(nodes.map(|address| (*address, AddressOwner::Node)));
        owners
    }
}
