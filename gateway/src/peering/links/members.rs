//! The other gateways: from the registry, or from the saved seeds until the registry is available.

use std::collections::BTreeMap;
use std::sync::Arc;

use isthmus_federation::data_dir::DataDir;
use isthmus_model::name::ClusterName;
use isthmus_model::name::host::HostPort;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::{Contact, NodeId};

use super::machine::MemberContacts;

pub(super) struct MemberSource {
    own: NodeId,
    cluster: ClusterName,
    /// The addresses of `join.peers`.
    join_peers: Vec<HostPort>,
    data: DataDir,
    seeds: BTreeMap<NodeId, Contact>,
    /// The registry from which `contacts` were read.
    registry: Option<Arc<Registry>>,
    pub(super) contacts: MemberContacts,
}

impl MemberSource {
    pub(super) fn new(own: NodeId, cluster: ClusterName, join_peers: Vec<HostPort>, data: DataDir) -> Self {
        let seeds = data.read_json(&data.seeds_path()).unwrap_or_else(|error| {
            tracing::warn!(%error, "cannot read the seeds file; it will be rewritten from the registry");
            None
        });
        let seeds = seeds.unwrap_or_default();
        Self { own, cluster, join_peers, data, seeds, registry: None, contacts: MemberContacts::default() }
    }

    /// Reads the contacts again if the registry's gateways have changed, and returns whether it did.
    pub(super) fn refresh(&mut self, registry: &Arc<Registry>) -> bool {
        let last = self.registry.replace(registry.clone());
        if last.is_some_and(|last| last.nodes().ptr_eq(registry.nodes())) {
            return false;
        }

        let mut contacts = if registry.predates_node(self.own) {
            self.seeds_with_join_peers()
        } else {
            self.save_seeds(registry);
            registry.members().map(|(id, node)| (*id, node.contact())).collect()
        };
        contacts.remove(&self.own);
        self.contacts = Arc::new(contacts);
        true
    }

    /// Returns the seeds, extended by the `join.peers` addresses that no seed advertises. A load balancer can forward a
    /// join before the gateways behind it know its address. The TLS handshake shows which seed an address belongs to.
    fn seeds_with_join_peers(&self) -> BTreeMap<NodeId, Contact> {
        let unknown = self.join_peers.iter().filter(|host| self.seeds.values().all(|seed| !seed.hosts.contains(host)));
        let mut seeds = self.seeds.clone();
        for seed in seeds.values_mut().filter(|seed| seed.cluster != self.cluster) {
            seed.hosts.extend(unknown.clone().cloned());
        }
        seeds
    }

    /// Saves the seeds to disk, for a start after `isthmus registry discard`.
    fn save_seeds(&mut self, registry: &Registry) {
        let seeds = registry.seed_contacts(self.own);
        if seeds != self.seeds {
            if let Err(error) = self.data.write_json(&self.data.seeds_path(), &seeds) {
                tracing::warn!(%error, "cannot save the other gateways' addresses to the seeds file");
            }
            self.seeds = seeds;
        }
    }
}
