//! Membership changes and the audit trail.

use isthmus_model::name::host::HostPort;
use isthmus_model::name::{ClusterName, Label, ServiceName};
use isthmus_model::registry::audit::AuditRecord;
use isthmus_model::registry::terms::TermsChange;
use isthmus_model::registry::token::{ClusterRole, TokenId};
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// A cluster that is not a member any more.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Departed {
    /// Its name.
    pub cluster: ClusterName,
    /// The reason it was fenced; null if it left.
    pub fenced_because: Option<String>,
    /// The cluster whose operator removed it.
    pub by: ClusterName,
    /// The time of departure.
    pub at: UnixMillis,
}

/// A change to a cluster's membership, such as `{"fence":{"why":"its machine was stolen"}}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase", deny_unknown_fields)]
pub enum MembershipChange {
    /// Moves traffic away, or lets it come back.
    Drain {
        /// True to drain, false to undo it.
        draining: bool,
    },
    /// Moves a part of the calls to other clusters that have the same services.
    Evacuate {
        /// The percentage of calls to move, up to 100; 0 ends the evacuation.
        percent: u8,
    },
    /// Ends the membership.
    Leave {},
    /// Ends the membership and trust in all keys, at once.
    Fence {
        /// The reason.
        why: String,
    },
    /// Sets the cluster's role.
    Role {
        /// The role.
        role: ClusterRole,
    },
    /// Changes the cluster's membership settings: its fixed region, or whether it may be offline without an alert.
    Terms(TermsChange),
    /// Reverts a fence.
    Unfence {},
    /// Grants or revokes the right of the cluster's operators to act on other clusters.
    Administer {
        /// Whether the cluster is an administrator.
        administrator: bool,
    },
}

/// The result of a membership change.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct MembershipChanged {
    /// The cluster.
    pub cluster: ClusterName,
    /// False if nothing changed.
    pub changed: bool,
    /// Whether the change takes the right to the root's key from a cluster that is known to have had that key.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub has_had_root_key: bool,
    /// The open tokens that the fenced or untrusted cluster has used, and with which it can join under another name.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub open_tokens: Vec<TokenId>,
}

/// The gateways to remove, or those that were removed: `{"gateways":["us-west/gw-3"]}`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct GatewayRemoval {
    /// Each as `cluster/gateway`.
    pub gateways: Vec<String>,
}

/// The services whose calls an evacuation would move.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct EvacuationPlan {
    /// The cluster.
    pub cluster: ClusterName,
    /// The percentage of the cluster's calls that is already evacuated.
    pub evacuated_percent: u8,
    /// The services that the cluster exports.
    pub services: Vec<EvacuatedService>,
    /// The services whose calls from the asked cluster stay because of its data residency. Other clusters' calls move.
    #[serde(default)]
    pub confined: Vec<ServiceName>,
    /// The clusters in which instances of these services are overloaded.
    #[serde(default)]
    pub overloads: Vec<crate::Overload>,
}

/// The instances of a service that an evacuated cluster exports.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct EvacuatedService {
    /// The service.
    pub service: ServiceName,
    /// The number of ready instances in the evacuated cluster.
    pub ready: u32,
    /// The ready instances in other clusters that are reachable and not evacuated.
    pub ready_elsewhere: u32,
}

impl EvacuatedService {
    /// Returns the factor by which the load on other clusters' instances grows if `percent` of this cluster's calls
    /// move to them. Returns `None` if there are no such instances, or the factor is at most 2: two equal clusters are
    /// usually sized for each other's load.
    #[must_use]
    pub fn overload_factor(&self, percent: u8) -> Option<f64> {
        let load = 1.0 + f64::from(self.ready) * f64::from(percent) / 100.0 / f64::from(self.ready_elsewhere);
        (self.ready_elsewhere > 0 && load > 2.0).then_some(load)
    }
}

/// The exported services that would suffer from the loss of a cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ClusterLoss {
    /// The cluster.
    pub cluster: ClusterName,
    /// The services whose callers can reach ready instances only in this cluster.
    pub only_there: Vec<ServiceName>,
    /// The services that are ready elsewhere, but that some callers reach there only through this cluster's relays.
    /// Services that this cluster also serves are in `only_there` too.
    #[serde(default)]
    pub only_through: Vec<ServiceName>,
    /// The services whose remaining instances would get more than twice their current load.
    pub overloaded: Vec<EvacuatedService>,
}

/// A rule of `data_residency`, and its effect on the other clusters.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct ResidencyRule {
    /// The rule's name.
    pub name: Label,
    /// The namespaces that it covers.
    pub namespaces: Vec<Label>,
    /// The single services that it covers.
    pub services: Vec<ServiceName>,
    /// The other clusters that may get their calls.
    pub allowed: Vec<ClusterName>,
    /// The remaining clusters.
    pub excluded: Vec<ClusterName>,
}

/// The changes of membership and trust, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audit {
    /// The last thousand records.
    pub records: Vec<AuditRecord>,
}

/// The measurements of the link to another cluster.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct LinkTest {
    /// The other cluster.
    pub cluster: ClusterName,
    /// The gateway at the other end.
    pub gateway: Label,
    /// The median round trip, in microseconds.
    pub round_trip_us: u64,
    /// The throughput of one connection from the other cluster.
    pub download_bits_per_second: u64,
    /// The throughput of one connection to the other cluster.
    pub upload_bits_per_second: u64,
}

/// The addresses at which an operator expects another cluster's gateways.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(deny_unknown_fields)]
pub struct AddressHint {
    /// Names or addresses.
    pub addresses: Vec<HostPort>,
}

/// The gateway that responded at an address from an [`AddressHint`].
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AddressFound {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name.
    pub gateway: Label,
}
