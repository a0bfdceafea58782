//! The audit log of changes to the federation's membership and trust.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use imbl::Vector;
use serde::{Deserialize, Serialize};

use super::attribution::Attribution;
use super::command::ExportScope;
use super::node::NodeId;
use super::terms::TermsChange;
use super::token::{ClusterRole, TokenId};
use super::trust::RotationPhase;
use crate::name::{ClusterName, Label};
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// Maximum number of records (some kilobytes). Older events are found in the gateways' logs, which report the same.
pub const RECORDS_MAX: usize = 1_000;

/// An event that an operator may want to review later.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "event", rename_all = "snake_case")]
pub enum AuditEvent {
    /// The federation was founded.
    Founded,
    /// The registry was restored from a backup.
    Restored {
        /// The gateway that it was restored on.
        node: NodeId,
        /// The time of the backup.
        taken_at: UnixMillis,
    },
    /// A gateway took the registry over.
    TakenOver {
        /// The gateway.
        node: NodeId,
        /// The last revision that the gateway knew to be committed.
        revision: u64,
    },
    /// After a takeover, a gateway discarded its replaced registry and rejoined this registry.
    Returned {
        /// The gateway's cluster.
        cluster: ClusterName,
        /// The gateway's name.
        gateway: Label,
    },
    /// A cluster's role was set.
    RoleSet {
        /// The cluster.
        cluster: ClusterName,
        /// The cluster's new role.
        role: ClusterRole,
    },
    /// A new declaration was applied.
    Declared,
    /// A token was minted.
    TokenMinted {
        /// The token's id.
        token: TokenId,
        /// The gateway that minted it.
        gateway: Label,
    },
    /// A token was revoked.
    TokenRevoked {
        /// The token's id.
        token: TokenId,
    },
    /// A gateway was admitted with a token.
    TokenRedeemed {
        /// The token's id.
        token: TokenId,
        /// The gateway's cluster.
        cluster: ClusterName,
        /// The gateway's name.
        gateway: Label,
        /// The node id assigned to the gateway.
        node: NodeId,
        /// The gateway's source address.
        from: Option<IpAddr>,
    },
    /// A root signed a gateway's certificates.
    Certified {
        /// The gateway.
        node: NodeId,
        /// The gateway's cluster.
        cluster: ClusterName,
        /// The digest of the key of the gateway's intermediate CA.
        authority_key: Digest,
        /// The digest of the signing root's key.
        root: Digest,
    },
    /// A root's key was sealed to a new set of gateways.
    Resealed {
        /// The digest of the root's key.
        root: Digest,
        /// The gateways that can decrypt the key.
        keepers: Vec<NodeId>,
    },
    /// The clusters that keep the roots' keys were set.
    KeepersSet {
        /// The keeper clusters. If empty, the cluster roles determine the keepers.
        clusters: BTreeSet<ClusterName>,
    },
    /// An export rule was set or removed.
    ExportersSet {
        /// The namespace or service that the rule covers.
        scope: ExportScope,
        /// The clusters that may export; empty if the rule was removed.
        clusters: BTreeSet<ClusterName>,
    },
    /// From this point on, commands must be signed by the gateways that propose them.
    SignaturesRequired,
    /// A root rotation was started.
    RotationStarted {
        /// The digest of the new root's key.
        root: Digest,
    },
    /// A phase of a rotation was completed.
    RotationAdvanced {
        /// The completed phase.
        from: RotationPhase,
    },
    /// A rotation was aborted.
    RotationAborted,
    /// A cluster began or stopped draining.
    Drained {
        /// The cluster.
        cluster: ClusterName,
        /// Whether the drain began or ended.
        draining: bool,
    },
    /// A cluster's evacuation percentage changed.
    Evacuated {
        /// The cluster.
        cluster: ClusterName,
        /// The new percentage of calls that go to other clusters.
        percent: u8,
    },
    /// The terms of a cluster were changed.
    TermsSet {
        /// The cluster.
        cluster: ClusterName,
        /// The change.
        change: TermsChange,
    },
    /// A gateway was removed.
    GatewayRemoved {
        /// The gateway's cluster.
        cluster: ClusterName,
        /// The gateway's name.
        gateway: Label,
    },
    /// A gateway without a valid certificate was readmitted.
    Readmitted {
        /// The gateway's cluster.
        cluster: ClusterName,
        /// The gateway's name.
        gateway: Label,
    },
    /// A root rotation proceeded without waiting for unreachable guests.
    GuestsSkipped {
        /// The skipped guest clusters.
        clusters: BTreeSet<ClusterName>,
    },
    /// A cluster left.
    Left {
        /// The cluster.
        cluster: ClusterName,
    },
    /// A cluster was fenced.
    Fenced {
        /// The cluster.
        cluster: ClusterName,
        /// The operator's reason.
        why: String,
    },
    /// A fence was lifted.
    Unfenced {
        /// The cluster.
        cluster: ClusterName,
    },
    /// A cluster gained or lost the administrator role.
    AdministratorSet {
        /// The cluster.
        cluster: ClusterName,
        /// Whether the role was granted or removed.
        administrator: bool,
    },
}

/// An event with its author.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct AuditRecord {
    /// The time of the event.
    pub at: UnixMillis,
    /// The cluster whose gateway proposed the command.
    pub origin: ClusterName,
    /// The person who ran the command. Absent for what gateways do by themselves.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub by: Option<Attribution>,
    /// The event.
    #[serde(flatten)]
    pub event: AuditEvent,
}

impl AuditRecord {
    /// The cluster that caused the record. Other clusters propose redemptions and certificates on its behalf.
    fn caused_by(&self) -> &ClusterName {
        match &self.event {
            AuditEvent::TokenRedeemed { cluster, .. }
            | AuditEvent::Returned { cluster, .. }
            | AuditEvent::Readmitted { cluster, .. }
            | AuditEvent::Certified { cluster, .. } => cluster,
            _ => &self.origin,
        }
    }
}

/// Returns the number of `records` that the log already had when it was `earlier`. They come first, because records are
/// evicted anywhere, but added only at the end.
#[must_use]
pub fn count_known(records: &Vector<AuditRecord>, earlier: &Vector<AuditRecord>) -> usize {
    if records.ptr_eq(earlier) {
        return records.len();
    }
    let mut earlier = earlier.iter();
    records.iter().take_while(|record| earlier.any(|known| known == *record)).count()
}

/// Evicts the oldest record of the cluster that caused the most, if the log is full. A cluster that floods the log
/// therefore evicts its own records, and at most those of another cluster that exceed half of the log.
pub(super) fn make_room(records: &mut Vector<AuditRecord>) {
    if records.len() < RECORDS_MAX {
        return;
    }
    let mut counts: BTreeMap<&ClusterName, usize> = BTreeMap::new();
    for record in records.iter() {
        *counts.entry(record.caused_by()).or_default() += 1;
    }
    let busiest = counts.into_iter().max_by_key(|(_, count)| *count).map(|(cluster, _)| cluster);
    let oldest = busiest.and_then(|busiest| records.iter().position(|record| record.caused_by() == busiest));
    records.remove(oldest.unwrap_or(0));
}
