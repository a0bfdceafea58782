//! Membership changes and the audit trail.

use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::audit::Record;
use isthmus_model::registry::token::ClusterRole;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

/// A cluster that is no member any more.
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
}

/// The changes of membership and trust, oldest first.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Audit {
    /// The last thousand records.
    pub records: Vec<Record>,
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
    /// The throughput of one connection to it.
    pub upload_bits_per_second: u64,
}
