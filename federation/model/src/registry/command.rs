//! The commands that can be proposed to the registry.
//!
//! A command carries everything needed to apply it, including the time, so that every replica applies it identically.
//! Each is idempotent: retrying after an ambiguous result is always safe.

use std::collections::BTreeSet;
use std::fmt;
use std::net::{IpAddr, SocketAddr};
use std::str::FromStr;

use serde::{Deserialize, Serialize};

use super::attribution::SignedAttribution;
use super::declaration::Declaration;
use super::node::{Introduction, Issued, NodeCertificates, NodeId, NodeRecord, Requests};
use super::readmission::Readmission;
use super::terms::{MembershipTerms, TermsChange};
use super::token::{ClusterRole, Grant, TokenId};
use super::trust::{Envelopes, Root, RotationPhase, Succession};
use super::vip::VipNumber;
use crate::name::host::HostPort;
use crate::name::locality::Locality;
use crate::name::{ClusterName, FederationDomain, Label, NameError, ServiceName};
use crate::service::Export;
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// A command with its authenticated author and the time at which the leader accepted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct RegistryEntry {
    /// The cluster whose gateway proposed the command. The leader sets it from the proposer's certificate. A cluster's
    /// own records can be changed only by entries with that cluster as the origin.
    pub origin: ClusterName,
    /// The leader's clock when it accepted the command.
    pub at: UnixMillis,
    /// The command.
    pub command: Command,
    /// Proves that a gateway of the originating cluster proposed the command. Present once the registry requires
    /// signatures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<Signature>,
    /// The person who ran the command, for the audit log.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub attribution: Option<Box<SignedAttribution>>,
}

impl RegistryEntry {
    /// An entry without a signature or an attribution.
    #[must_use]
    pub fn new(origin: ClusterName, at: UnixMillis, command: Command) -> Self {
        Self { origin, at, command, signature: None, attribution: None }
    }
}

/// A gateway's signature of a command that it proposed.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Signature {
    /// The gateway.
    pub node: NodeId,
    /// The gateway's sequence number. The registry accepts each number once, so the command cannot be replayed.
    pub number: u64,
    /// The key with which the gateway authenticates to other gateways (SubjectPublicKeyInfo, DER).
    pub key: Blob,
    /// The ECDSA signature, made with this key.
    pub bytes: Blob,
}

/// A change to the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Command {
    /// Creates the federation. Valid only as the registry's first entry.
    Found {
        /// The federation's domain.
        federation: FederationDomain,
        /// The federated root.
        root: Root,
        /// The first gateway.
        founder: Introduction,
        /// The certificates that the root signed for the first gateway.
        certificates: NodeCertificates,
        /// Whether the new federation starts with cluster roles and signed commands enabled.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        with_roles: bool,
    },
    /// Records a token. The registry learns only the hash of its secret.
    MintToken {
        /// Public part of the token.
        id: TokenId,
        /// SHA-256 of the secret part.
        secret_hash: Digest,
        /// The permission that the token grants.
        grant: Grant,
        /// The time of expiry.
        expires_at: UnixMillis,
        /// The gateway at which an operator requested the token.
        gateway: Label,
        /// The key digest of the root that the token pins.
        root: Digest,
    },
    /// Revokes a token.
    RevokeToken {
        /// The token's id.
        id: TokenId,
    },
    /// Redeems a join token and admits the gateway that presented it. The gateway is a member once it is certified.
    RedeemToken {
        /// The token's id.
        id: TokenId,
        /// SHA-256 of the secret that was presented.
        secret_hash: Digest,
        /// The gateway that presented the token.
        newcomer: Introduction,
        /// The newcomer's source address, as seen by the gateway that it contacted.
        from: Option<IpAddr>,
    },
    /// Requests a certificate renewal for a gateway of the proposing cluster.
    RequestCertificates {
        /// The gateway.
        node: NodeId,
        /// The certificate requests for its new keys.
        requests: Requests,
    },
    /// Records the certificates that answer a gateway's pending requests.
    Issue {
        /// The gateway.
        node: NodeId,
        /// The digest of the CA key in the certificate requests. It detects certificates issued late, for requests that
        /// have since been replaced.
        authority_key: Digest,
        /// The signed certificates.
        certificates: NodeCertificates,
    },
    /// Seals a root's key to a new set of gateways: the current keepers.
    Reseal {
        /// The digest of the root's key.
        root: Digest,
        /// The root's private key, sealed to each of these gateways.
        envelopes: Envelopes,
    },
    /// Sets the clusters that keep the roots' keys.
    SetKeepers {
        /// The keeper clusters. If empty, the cluster roles determine the keepers.
        clusters: BTreeSet<ClusterName>,
    },
    /// Sets a cluster's role.
    SetRole {
        /// The cluster.
        cluster: ClusterName,
        /// The cluster's new role.
        role: ClusterRole,
    },
    /// Reports that the origin has successfully dialed a cluster, which then gets its pending role.
    ConfirmRole {
        /// The cluster.
        cluster: ClusterName,
    },
    /// Makes the registry match a declaration.
    Declare {
        /// The declaration.
        declaration: Declaration,
        /// The gateway whose configuration contains the declaration.
        gateway: Label,
    },
    /// Carries changes over from a registry that this one has replaced.
    Merge {
        /// The changes, which are applied in order.
        changes: Vec<CarriedChange>,
    },
    /// Starts a root rotation.
    StartRotation {
        /// The new root.
        root: Root,
    },
    /// Reports that a gateway and its sidecars have completed a phase of the rotation.
    Acknowledge {
        /// The gateway.
        node: NodeId,
        /// The digest of the new root's key.
        root: Digest,
        /// The phase.
        phase: RotationPhase,
    },
    /// Advances the rotation once all gateways have completed a phase.
    AdvanceRotation {
        /// The digest of the new root's key.
        root: Digest,
        /// The phase to end.
        from: RotationPhase,
    },
    /// Aborts a rotation whose new root has not signed anything yet.
    AbortRotation,
    /// Updates the addresses or the locality of a gateway of the proposing cluster.
    UpdateNode {
        /// The gateway.
        node: NodeId,
        /// Its new east-west address.
        east_west: SocketAddr,
        /// As in [`NodeRecord::advertised`].
        #[serde(default, skip_serializing_if = "Vec::is_empty")]
        advertised: Vec<HostPort>,
        /// The new address of its control port, if its cluster's sidecars can reach it.
        control: Option<SocketAddr>,
        /// The new locality of its cluster.
        locality: Locality,
    },
    /// Starts or ends moving traffic away from a cluster.
    Drain {
        /// The cluster.
        cluster: ClusterName,
        /// Whether to start or to end the drain.
        draining: bool,
    },
    /// Moves a percentage of a cluster's calls to other clusters that run the same services.
    Evacuate {
        /// The cluster.
        cluster: ClusterName,
        /// The percentage of calls to move, up to 100; 0 ends the evacuation.
        percent: u8,
    },
    /// Ends a cluster's membership gracefully.
    Leave {
        /// The cluster.
        cluster: ClusterName,
    },
    /// Ends a cluster's membership immediately, and denies all of its keys.
    Fence {
        /// The cluster.
        cluster: ClusterName,
        /// The operator's reason.
        why: String,
    },
    /// Lifts a fence, unless the cluster has rejoined since.
    Unfence {
        /// The cluster.
        cluster: ClusterName,
    },
    /// Grants or removes the administrator role, which lets a cluster's operators act on other clusters.
    SetAdministrator {
        /// The cluster.
        cluster: ClusterName,
        /// Whether to grant or to remove the role.
        administrator: bool,
    },
    /// Exports a service of the proposing cluster to the federation, or changes the export.
    SetExport {
        /// The service.
        service: ServiceName,
        /// The export.
        export: Export,
    },
    /// Sets the clusters that may export a namespace or a service.
    SetExporters {
        /// The namespace or service that the rule covers.
        scope: ExportScope,
        /// The clusters that may export; empty to remove the rule.
        clusters: BTreeSet<ClusterName>,
    },
    /// Makes the registry accept only signed commands from this entry on.
    RequireSignatures,
    /// Releases the VIP numbers of services that have long been unexported, so that other services can use them.
    ReleaseAddresses {
        /// The services. Any that have been exported again keep their numbers.
        services: Vec<ServiceName>,
    },
    /// Changes the terms of a cluster.
    SetTerms {
        /// The cluster.
        cluster: ClusterName,
        /// The change.
        change: TermsChange,
    },
    /// Removes individual gateways. Each affected cluster must keep at least one gateway.
    RemoveGateways {
        /// The gateways.
        nodes: BTreeSet<NodeId>,
        /// The seconds for which workload certificates signed by these gateways stay trusted.
        grace_secs: u64,
    },
    /// Denies the keys whose grace period is over.
    DenyRetired,
    /// Drops the denied keys whose certificates have all expired.
    ForgetExpiredKeys,
    /// Requests new certificates on behalf of a gateway that cannot request them itself.
    Readmit {
        /// The gateway's readmission request.
        request: Readmission,
    },
    /// Lets a root rotation proceed without unreachable guest gateways.
    SkipGuests {
        /// The digest of the new root's key.
        root: Digest,
        /// The gateways.
        nodes: BTreeSet<NodeId>,
        /// The signed proof with which the skipped gateways verify the new root when they reconnect. Required in the
        /// first phase.
        succession: Option<Succession>,
    },
    /// Withdraws an export of the origin.
    WithdrawExport {
        /// The service.
        service: ServiceName,
    },
    /// Converts a stored registry without roles. Only the leader proposes it.
    RecordRoles {
        /// The clusters that vote.
        voting: BTreeSet<ClusterName>,
    },
}

impl Command {
    /// The protocol that introduced the command, if the last release lacks it. A field that changes the effect of a
    /// known command counts too.
    #[must_use]
    pub fn protocol(&self) -> Option<u32> {
        matches!(self, Self::RecordRoles { .. }).then_some(8)
    }
}

impl Command {
    /// Whether this is the final merge command for a gateway that rejoins after a takeover.
    #[must_use]
    pub fn completes_rejoin(&self) -> bool {
        matches!(self, Self::Merge { changes } if matches!(changes.last(), Some(CarriedChange::Return { .. })))
    }
}

/// A change that is carried over from a registry which a takeover has replaced.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum CarriedChange {
    /// A cluster was fenced, for this reason.
    Fence(ClusterName, String),
    /// A cluster left.
    Leave(ClusterName),
    /// A cluster lost its administrator rights.
    Dismissal(ClusterName),
    /// A cluster was demoted to this role.
    Demotion(ClusterName, ClusterRole),
    /// A cluster has these terms.
    Terms(ClusterName, MembershipTerms),
    /// Only these clusters may export. An empty set allows none.
    Exporters(ExportScope, BTreeSet<ClusterName>),
    /// A cluster's workload token or credential was revoked.
    Revocation(ClusterName, TokenId),
    /// A cluster's key is denied. Its last certificate expires at this time.
    Denial(ClusterName, Digest, UnixMillis),
    /// A gateway joined, with its cluster's role.
    Gateway(NodeId, Box<NodeRecord>, ClusterRole),
    /// A gateway was removed.
    Removal(NodeId),
    /// A gateway renewed its certificates.
    Renewal(NodeId, Issued),
    /// A service has this VIP number, which clients have already resolved.
    Address(ServiceName, VipNumber),
    /// A gateway has discarded its replaced registry. Every replica builds a snapshot at this entry, from which the
    /// gateway starts.
    Return {
        /// The gateway.
        node: NodeId,
        /// The lineage that a takeover began, and the revision up to which the replaced registry is merged.
        merged: Option<(Digest, u64)>,
        /// Whether the gateway's sidecars have seen a later takeover than this registry's. If so, this registry's epoch
        /// must advance past that takeover.
        is_later: bool,
    },
}

/// The namespace or service that an export rule covers: `shop`, or `shop/reviews`.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(try_from = "String", into = "String")]
pub enum ExportScope {
    /// The services of a namespace that have no rule of their own.
    Namespace(Label),
    /// One service.
    Service(ServiceName),
}

impl fmt::Display for ExportScope {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Namespace(namespace) => namespace.fmt(f),
            Self::Service(service) => service.fmt(f),
        }
    }
}

impl FromStr for ExportScope {
    type Err = NameError;

    fn from_str(text: &str) -> Result<Self, NameError> {
        if text.contains('/') { text.parse().map(Self::Service) } else { text.parse().map(Self::Namespace) }
    }
}

impl TryFrom<String> for ExportScope {
    type Error = NameError;

    fn try_from(text: String) -> Result<Self, NameError> {
        text.parse()
    }
}

impl From<ExportScope> for String {
    fn from(scope: ExportScope) -> Self {
        scope.to_string()
    }
}
