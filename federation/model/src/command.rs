//! The commands that can be proposed to the registry, and their results.
//!
//! A command carries everything needed to apply it, including the time, so that every replica applies it identically.
//! Each is idempotent: retrying after an ambiguous result is always safe.

use std::collections::BTreeSet;
use std::net::{IpAddr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::blob::Blob;
use crate::catalog::Export;
use crate::locality::Locality;
use crate::name::{ClusterName, FederationDomain, Label, ServiceName};
use crate::registry::exporters::ExportScope;
use crate::registry::node::{Certificates, NodeId, Requests, SealingKey};
use crate::registry::token::{Digest, Grant, TokenId};
use crate::registry::trust::{Envelopes, Phase, Root};
use crate::time::UnixMillis;

/// A command with its authenticated author and the time at which the leader accepted it.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Entry {
    /// The cluster whose gateway proposed it. Set by the leader from the proposer's certificate; a
    /// cluster's own records can be changed under no other origin.
    pub origin: ClusterName,
    /// The leader's clock when it accepted the command.
    pub at: UnixMillis,
    /// The command.
    pub command: Command,
    /// Proves that a gateway of the origin proposed it, once the registry requires signatures.
    #[serde(default, skip_serializing_if = "Option::is_none")]
    pub signature: Option<Signature>,
}

impl Entry {
    /// An entry without a signature.
    #[must_use]
    pub fn new(origin: ClusterName, at: UnixMillis, command: Command) -> Self {
        Self { origin, at, command, signature: None }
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

/// A gateway as it introduces itself when it founds or joins.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name within the cluster.
    pub gateway: Label,
    /// The cluster's locality.
    pub locality: Locality,
    /// The address at which other gateways and sidecars reach its east-west port.
    pub east_west: SocketAddr,
    /// The public key to which secrets for this gateway are sealed.
    pub sealing_key: SealingKey,
    /// Its certificate requests.
    pub requests: Requests,
}

/// A change to the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Command {
    /// Starts the federation. Only the first entry of a registry can be this.
    Found {
        /// The federation's domain.
        federation: FederationDomain,
        /// The federated root.
        root: Root,
        /// The first gateway.
        founder: Introduction,
        /// The certificates that the root signed for the first gateway.
        certificates: Certificates,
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
    /// Asks for new certificates for one of the origin's own gateways: a renewal.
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
        /// The authority key of the requests, which distinguishes a late answer to superseded requests.
        authority_key: Digest,
        /// The signed certificates.
        certificates: Certificates,
    },
    /// Seals a root's key to a new set of gateways: the current keepers, by default the voters.
    Reseal {
        /// The digest of the root's key.
        root: Digest,
        /// The root's private key, sealed to each of these gateways.
        envelopes: Envelopes,
    },
    /// Sets the clusters that keep the roots' keys.
    SetKeepers {
        /// The clusters; empty for the default, the voters.
        clusters: BTreeSet<ClusterName>,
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
        phase: Phase,
    },
    /// Advances the rotation once all gateways have completed a phase.
    AdvanceRotation {
        /// The digest of the new root's key.
        root: Digest,
        /// The phase to end.
        from: Phase,
    },
    /// Aborts a rotation whose new root has not signed anything yet.
    AbortRotation,
    /// Updates the addresses or the locality of one of the origin's own gateways.
    UpdateNode {
        /// The gateway.
        node: NodeId,
        /// Its new east-west address.
        east_west: SocketAddr,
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
    /// Exports a service of the origin to the federation, or changes the export.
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
    /// Releases the address numbers of services that have long been withdrawn, so that other services can use them.
    ReleaseAddresses {
        /// The services. Any that have been exported again keep their numbers.
        services: Vec<ServiceName>,
    },
    /// Withdraws an export of the origin.
    WithdrawExport {
        /// The service.
        service: ServiceName,
    },
}

/// The effect of a command.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Outcome {
    /// The registry changed.
    Changed,
    /// The registry was already in the requested state.
    Unchanged,
    /// The gateway is a member with this node id (also when it was admitted by an earlier attempt with
    /// the same key).
    Admitted {
        /// Its id among the registry's replicas.
        node: NodeId,
    },
}

/// The reason for which the registry refused a command. A refused command changes nothing.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error, Serialize, Deserialize)]
#[serde(tag = "kind", rename_all = "snake_case")]
pub enum Refusal {
    /// A second founding.
    #[error("the federation {federation} exists already: join it with a token instead of founding it")]
    AlreadyFounded {
        /// The existing federation.
        federation: FederationDomain,
    },
    /// Nothing can be done before the founding.
    #[error("the registry has no federation yet: start the founding gateway first")]
    NotFounded,
    /// The token's id is not in the registry.
    #[error("the token is unknown: it was never minted here, or its record is long expired; create a new one")]
    TokenUnknown,
    /// The id is known, but the secret does not match.
    #[error("the token's secret does not match: it was altered on the way; copy it again or create a new one")]
    TokenSecretMismatch,
    /// The token has expired.
    #[error("the token expired: create a new one, with a longer --ttl if needed")]
    TokenExpired,
    /// The token has admitted its maximum number of gateways.
    #[error("the token was used already: it admits no more gateways; create a new one")]
    TokenUsed,
    /// Revoked by an operator.
    #[error("the token was revoked: create a new one")]
    TokenRevoked,
    /// Minted for another cluster.
    #[error("the token is for cluster {granted}, not for {presented}: check `cluster` in the gateway's configuration")]
    TokenWrongCluster {
        /// The cluster that the token admits.
        granted: ClusterName,
        /// The cluster that presented it.
        presented: ClusterName,
    },
    /// Minted for another region.
    #[error("the token is for region {granted}, not for {presented}: check `locality` in the gateway's configuration")]
    TokenWrongRegion {
        /// The region that the token admits.
        granted: Label,
        /// The region that presented it.
        presented: Label,
    },
    /// Presented from a source address that the token does not allow.
    #[error("the token does not work from this address: it was created with --from; join from there")]
    TokenWrongSource,
    /// A workload token presented for a join, or the reverse.
    #[error("the token is of the wrong kind: joins take a --cluster token, sidecars a --workload token")]
    TokenWrongKind,
    /// A token with this id exists with different content.
    #[error("a token with this id exists already with other content")]
    TokenConflict,
    /// Not an address at which other machines reach a gateway.
    #[error("{address} is no address at which other clusters reach a gateway: check `address` and `advertise`")]
    BadAddress {
        /// The address.
        address: SocketAddr,
    },
    /// The key is on the deny list.
    #[error("the key belongs to a cluster that was fenced or left: start with an empty data directory and a new token")]
    KeyDenied,
    /// The key belongs to another gateway.
    #[error(
        "the key is that of gateway {gateway} in cluster {cluster}: a data directory cannot be copied, start this gateway with an empty one"
    )]
    KeyInUse {
        /// The cluster of the gateway that has the key.
        cluster: ClusterName,
        /// That gateway.
        gateway: Label,
    },
    /// The federation has no such gateway, or has replaced it.
    #[error("gateway {node} is not a member: it was replaced, left or was fenced; join again with a new token")]
    NodeUnknown {
        /// The gateway's node id.
        node: NodeId,
    },
    /// Only administrators may act on other clusters.
    #[error(
        "cluster {origin} may do this only to itself: ask in a cluster that administers the federation (`isthmus cluster list` marks them)"
    )]
    NotAdministrator {
        /// The cluster that proposed the command.
        origin: ClusterName,
    },
    /// The federation would be left without an administrator.
    #[error("cluster {cluster} is the last that administers the federation: make another one an administrator first")]
    LastAdministrator {
        /// The last administrator.
        cluster: ClusterName,
    },
    /// No remaining gateway could decrypt the root's key.
    #[error(
        "cluster {cluster} is the last that keeps the root's key: let others keep it first (`isthmus ca show`, `isthmus ca set-keepers`)"
    )]
    LastKeeper {
        /// The last keeper.
        cluster: ClusterName,
    },
    /// An export rule does not allow this cluster to export the service.
    #[error("cluster {origin} may not export {service}: see `isthmus export-rule list`")]
    NotExporter {
        /// The cluster that proposed the command.
        origin: ClusterName,
        /// The service.
        service: ServiceName,
    },
    /// A cluster does not fence itself.
    #[error("a cluster cannot fence itself: use `isthmus cluster leave`, or fence it from another cluster")]
    FencesItself,
    /// There is no fence to lift.
    #[error("cluster {cluster} is not fenced, or has joined anew since")]
    NotFenced {
        /// The cluster.
        cluster: ClusterName,
    },
    /// The root was replaced while the cluster was fenced, so it and the members do not trust each other's
    /// certificates.
    #[error(
        "cluster {cluster} missed a rotation of the root while it was fenced: let it join anew, with a new token and an empty data directory"
    )]
    MissedRotation {
        /// The fenced cluster.
        cluster: ClusterName,
    },
    /// There is no such cluster.
    #[error("cluster {cluster} is not a member: see `isthmus cluster list`")]
    ClusterUnknown {
        /// The cluster.
        cluster: ClusterName,
    },
    /// The root is not one of the federation's.
    #[error("the root is not one of the federation's: see `isthmus ca show`")]
    RootUnknown,
    /// The root's key is kept offline.
    #[error("the root's key is with the operator, not in the registry: use `isthmus csr sign` where it is")]
    RootOffline,
    /// Only a keeper of the root's key, or an administrator if the root is offline, may issue certificates.
    #[error("cluster {origin} does not keep the root's key")]
    NotKeeper {
        /// The cluster that is not a keeper.
        origin: ClusterName,
    },
    /// The certificates are signed by a root other than the current issuer.
    #[error("the certificates are not signed by the root that signs at present: see `isthmus ca show`")]
    WrongIssuer,
    /// The new root is the current root.
    #[error("this root is the federation's already")]
    SameRoot,
    /// The new root was retired too recently.
    #[error(
        "this root was replaced within the last 100 days, and what it signed then would be trusted again: make another one"
    )]
    RootRetired,
    /// Another rotation is in progress, or the rotation's state does not allow the command.
    #[error("a rotation of the root is under way: see `isthmus ca show`, go on with `isthmus ca rotate`")]
    RotationUnderWay,
    /// Some gateways have not completed the current phase.
    #[error("{} gateways have not done their part yet: see `isthmus ca show`", nodes.len())]
    RotationWaits {
        /// These gateways.
        nodes: Vec<NodeId>,
    },
    /// The origin may not change this record.
    #[error("cluster {origin} may change only its own records")]
    NotOwner {
        /// The cluster that proposed the command.
        origin: ClusterName,
    },
    /// The entry is not signed by a gateway of its origin, or was already applied.
    #[error("no gateway of cluster {origin} has signed the write")]
    NotSigned {
        /// The origin that the entry names.
        origin: ClusterName,
    },
    /// The origin is not a member.
    #[error("cluster {origin} is not a member of the federation")]
    NotMember {
        /// The cluster that proposed the command.
        origin: ClusterName,
    },
    /// A named bound was reached.
    #[error("the limit of {limit} {what} is reached")]
    LimitReached {
        /// The resource that is limited.
        what: String,
        /// The limit.
        limit: usize,
    },
}
