//! The sidecar of Istio that an instance has, by its labels and annotations.

use isthmus_model::service::selection::Labels;

use super::ReadOptions;

/// The label, with its value, by which Istio's clients decide to use mutual TLS with an instance.
pub const ISTIO_TLS_LABEL: (&str, &str) = ("security.istio.io/tlsMode", "istio");
/// Istio's list of the ports that are redirected: `*` means all, and an empty one none.
pub const INCLUDED_PORTS: &str = "traffic.sidecar.istio.io/includeInboundPorts";
/// Istio's list of the ports that are not.
pub const EXCLUDED_PORTS: &str = "traffic.sidecar.istio.io/excludeInboundPorts";

/// The ports of an instance that pass its sidecar of Istio.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub(crate) struct IstioSidecar {
    /// `None` for all.
    included: Option<Vec<u16>>,
    excluded: Vec<u16>,
}

impl IstioSidecar {
    /// Returns an instance's sidecar, if it has Istio's label and the gateways are set up for Istio.
    pub(crate) fn of(labels: &Labels, annotations: &Labels, options: &ReadOptions) -> Option<Self> {
        let (name, value) = ISTIO_TLS_LABEL;
        let ports = |name: &str| {
            let list = annotations.get(name).filter(|list| list.trim() != "*")?;
            Some(list.split(',').filter_map(|port| port.trim().parse().ok()).collect())
        };
        (options.has_istio && labels.get(name).is_some_and(|mode| mode == value))
            .then(|| Self { included: ports(INCLUDED_PORTS), excluded: ports(EXCLUDED_PORTS).unwrap_or_default() })
    }

    /// Whether connections to the application's `port` pass the sidecar.
    pub(crate) fn intercepts(&self, port: u16) -> bool {
        self.included.as_ref().map_or(!self.excluded.contains(&port), |included| included.contains(&port))
    }
}
