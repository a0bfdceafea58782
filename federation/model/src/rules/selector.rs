//! The workloads to which a policy, a telemetry setting or a plug-in applies.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;

use serde::{Deserialize, Serialize};

use crate::name::spiffe::WorkloadName;
use crate::name::{Label, NamespacedName, ServiceName};

/// Selects workloads of the local cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub enum Selector {
    /// All workloads. A sidecar's view has only the policies that apply to its workload, most with this selector.
    All,
    /// The workloads of a namespace.
    Namespace(Label),
    /// Workloads with this service account.
    Workload(WorkloadName),
    /// The instances of a service, regardless of the name by which they are called.
    Service(ServiceName),
    /// The instances of a service, only at the service's target ports.
    TargetPorts(ServiceName),
    /// A sidecar's workload at these ports. Sidecars receive [`TargetPorts`](Self::TargetPorts) resolved to this form.
    Ports(BTreeSet<u16>),
    /// The workloads of the inner selector, for a policy that Istio would apply in the waypoint with this account.
    Waypoint(WorkloadName, Box<Self>),
    /// The workloads of a namespace that have one of these addresses.
    Addresses(Label, Arc<BTreeSet<IpAddr>>),
    /// The workloads of the first selector that none of the others selects.
    Without(Box<Self>, Arc<[Self]>),
    /// Ingress requests that use a route of this Gateway.
    Gateway(NamespacedName),
    /// All ingress requests.
    Ingress,
}

impl Selector {
    /// Wraps the selector in [`Self::Waypoint`], or returns it unchanged if `waypoint` is `None`.
    #[must_use]
    pub fn with_waypoint(self, waypoint: Option<WorkloadName>) -> Self {
        match waypoint {
            Some(waypoint) => Self::Waypoint(waypoint, Box::new(self)),
            None => self,
        }
    }

    /// Returns the waypoint, if there is one, and the selector without it.
    #[must_use]
    pub fn split_waypoint(&self) -> (Option<&WorkloadName>, &Self) {
        match self {
            Self::Waypoint(waypoint, inner) => (Some(waypoint), inner),
            other => (None, other),
        }
    }
}
