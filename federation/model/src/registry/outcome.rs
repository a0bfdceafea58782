//! The results of commands: an effect, or the reason for a refusal.

use std::net::SocketAddr;

use serde::{Deserialize, Serialize};

use super::node::NodeId;
use super::token::ClusterRole;
use crate::name::{ClusterName, FederationDomain, Label, ServiceName};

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
    /// The token was presented for an existing member that has more rights than the token grants, or that the token
    /// neither names nor has admitted.
    #[error(
        "cluster {cluster} is a member already, and the token may not add a gateway to it (its role is {present}): check `cluster` in the gateway's configuration, or create a token with --cluster {cluster}"
    )]
    TokenWrongRole {
        /// The cluster that presented the token.
        cluster: ClusterName,
        /// The cluster's current role.
        present: ClusterRole,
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
    #[error("{address} cannot be dialed by other clusters: check `address` and `advertise`")]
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
    /// A running gateway has the newcomer's name.
    #[error(
        "cluster {cluster} already has a running gateway named {gateway}: give this one another name with `gateway` in its configuration, or replace the other one with a token from `isthmus token create --cluster {cluster} --replace`"
    )]
    NameInUse {
        /// The cluster.
        cluster: ClusterName,
        /// The name.
        gateway: Label,
    },
    /// A credential was presented for a cluster that was recently reachable.
    #[error(
        "cluster {cluster} is a member, and its credential admits a gateway only after all its former gateways have been unreachable for {silence_secs} s"
    )]
    ClusterAnswers {
        /// The cluster.
        cluster: ClusterName,
        /// The seconds for which the cluster must be unreachable before the credential is accepted.
        silence_secs: u64,
    },
    /// A token that is not bound to a cluster was used to join under a reserved cluster name.
    #[error(
        "the cluster name {cluster} is reserved by a declaration, a token, a rule or a former member: join with the cluster's credential, or with `isthmus token create --cluster {cluster}`"
    )]
    NameDeclared {
        /// The cluster.
        cluster: ClusterName,
    },
    /// A conditional declaration was meant to replace one that is not in force any more. Only the leader refuses so.
    #[error("another declaration was applied first")]
    DeclarationChanged,
    /// A credential or a gateway of a fenced cluster asks to be admitted.
    #[error(
        "cluster {cluster} is fenced: lift the fence with `isthmus cluster fence {cluster} --undo` in an administrator cluster, or join with a new token"
    )]
    Fenced {
        /// The cluster.
        cluster: ClusterName,
    },
    /// The federation has no such gateway, or has replaced it.
    #[error(
        "gateway {node} is not a member: it has left, or was removed, replaced or fenced; join again with a new token"
    )]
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
        "cluster {cluster} is the last keeper of the root's key: make another cluster a keeper first (`isthmus ca show`, `isthmus cluster set-role NAME keeper`)"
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
    /// An untrusted cluster can neither administer the federation nor hold the root CA's key.
    #[error(
        "cluster {cluster} is untrusted: give it another role first, with `isthmus cluster set-role {cluster} ROLE`"
    )]
    Untrusted {
        /// The cluster.
        cluster: ClusterName,
    },
    /// A cluster would be left without a gateway.
    #[error(
        "cluster {cluster} has no other gateway: start this one again. If the whole cluster is gone for good, remove it with `isthmus cluster leave {cluster} --now`"
    )]
    LastGateway {
        /// The cluster.
        cluster: ClusterName,
    },
    /// A gateway that requests readmission did not sign with its newest recorded key.
    #[error(
        "the registry has a different key for this gateway, because the gateway's data directory is an old copy or was cloned: join again with a new token"
    )]
    KeyOutdated,
    /// A gateway requests readmission later than the leader's `join.return_within` allows.
    #[error(
        "the gateway's certificate has been expired for longer than the voters' `join.return_within`: join again with a new token"
    )]
    ReturnsTooLate,
    /// A named bound was reached.
    #[error("the limit of {limit} {what} is reached")]
    LimitReached {
        /// The resource that is limited.
        what: String,
        /// The limit.
        limit: usize,
    },
}
