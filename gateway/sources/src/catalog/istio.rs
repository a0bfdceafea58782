//! Finds the ports on which a sidecar of Istio expects mutual TLS.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_model::service::selection::Labels;

use super::policies::{PolicyScope, is_ignored};
use super::scope::has_all;
use crate::object::{IstioSidecar, MtlsModeSpec, ObjectKey, PeerAuthenticationRecord};

/// The PeerAuthentications of a namespace and of the root namespaces.
#[derive(Default)]
pub(super) struct PeerAuthentications<'a>(pub(super) Vec<(&'a ObjectKey, &'a PeerAuthenticationRecord)>);

impl PeerAuthentications<'_> {
    /// Returns the service ports, of an instance's `ports`, on which its `sidecar` expects mutual TLS.
    pub(super) fn istio_ports(
        &self,
        sidecar: &IstioSidecar,
        labels: &Labels,
        ports: &BTreeMap<u16, u16>,
    ) -> BTreeSet<u16> {
        let takes_tls =
            |target: &u16| sidecar.intercepts(*target) && self.mtls_mode(labels, *target) != MtlsModeSpec::Disable;
        ports.iter().filter(|(_, target)| takes_tls(target)).map(|(port, _)| *port).collect()
    }

    /// Returns the mode that the narrowest scope sets for a workload's port.
    fn mtls_mode(&self, labels: &Labels, port: u16) -> MtlsModeSpec {
        let selecting = self
            .0
            .iter()
            .filter(|(key, record)| !is_ignored(key, record) && has_all(&record.selector.match_labels, &[labels]));
        let modes = selecting.map(|(key, record)| {
            let of_port = record.ports.get(&port).copied().filter(|mode| *mode != MtlsModeSpec::Unset);
            (PolicyScope::of(key, record), of_port.unwrap_or(record.mode))
        });
        modes.filter(|(_, mode)| *mode != MtlsModeSpec::Unset).max().map_or(MtlsModeSpec::Permissive, |(_, mode)| mode)
    }
}
