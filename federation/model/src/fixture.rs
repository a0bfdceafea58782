//! Fake members, keys and certificates for tests of this crate and of those that depend on it.

use crate::name::FederationDomain;
use crate::registry::command::Command;
use crate::registry::node::{Introduction, NodeCertificates, NodeId, NodeRecord, PendingCsrs, Requests, SealingKey};
use crate::registry::token::{Grant, Invitation};
use crate::registry::trust::{Custody, Envelope, Envelopes, Root};
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// The node id of the founder.
pub const FOUNDER: NodeId = 1;

/// Requests for two keys that are unique to `key`.
#[must_use]
pub fn requests(key: u8) -> Requests {
    Requests {
        gateway_key: Digest([key; 32]),
        authority_key: Digest([!key; 32]),
        gateway: Blob(vec![1, key]),
        authority: Blob(vec![2, key]),
    }
}

/// A gateway on 127.0.11.`key`, with keys of its own.
///
/// # Panics
/// When a name is not valid.
#[must_use]
pub fn introduction(cluster: &str, gateway: &str, locality: &str, key: u8) -> Introduction {
    Introduction {
        cluster: cluster.parse().expect("a cluster name"),
        gateway: gateway.parse().expect("a label"),
        locality: locality.parse().expect("a locality"),
        east_west: ([127, 0, 11, key], 15443).into(),
        advertised: Vec::new(),
        sealing_key: SealingKey(Digest([key ^ 0x55; 32])),
        requests: requests(key),
    }
}

/// Certificates signed by the root with the key `root`. They never expire.
#[must_use]
pub fn certificates(root: u8) -> NodeCertificates {
    NodeCertificates {
        gateway: Blob(vec![3, root]),
        intermediate: Blob(vec![4, root]),
        root: Digest([root; 32]),
        not_after: UnixMillis(u64::MAX),
    }
}

/// An envelope for each of `keepers`.
#[must_use]
pub fn envelopes(keepers: impl IntoIterator<Item = NodeId>) -> Envelopes {
    let sealed = |keeper: NodeId| (keeper, Envelope { encapsulated: Blob(vec![5]), ciphertext: Blob(vec![6]) });
    Envelopes(keepers.into_iter().map(sealed).collect())
}

/// A root of the key `key`, sealed to `keepers`.
#[must_use]
pub fn root(key: u8, keepers: impl IntoIterator<Item = NodeId>) -> Root {
    let custody = Custody::Sealed { envelopes: envelopes(keepers) };
    Root { certificate: Blob(vec![0xde, 0xad, key]), key: Digest([key; 32]), custody }
}

/// The key of the first root.
pub const ROOT: u8 = 0xaa;

/// The command with which `founder` founds the federation and keeps the root's key.
#[must_use]
pub fn found(federation: FederationDomain, founder: Introduction) -> Command {
    Command::Found {
        federation,
        root: root(ROOT, [FOUNDER]),
        founder,
        certificates: certificates(ROOT),
        with_roles: false,
    }
}

/// Rewrites a `Found` command to the form in old logs, so that the registry has neither roles nor signatures.
pub fn disable_roles(founding: &mut Option<Command>) {
    if let Some(Command::Found { with_roles, .. }) = founding {
        *with_roles = false;
    }
}

/// The command that issues certificates for `requests(key)`.
#[must_use]
pub fn issue(node: NodeId, key: u8, root: u8) -> Command {
    Command::Issue { node, authority_key: Digest([!key; 32]), certificates: certificates(root) }
}

/// A token's grant: one gateway of `cluster`.
///
/// # Panics
/// When the name is not valid.
#[must_use]
pub fn join(cluster: &str) -> Grant {
    let cluster = Some(cluster.parse().expect("a cluster name"));
    Grant::Join(Invitation { cluster, ..Invitation::default() })
}

/// A certified member.
#[must_use]
pub fn member(cluster: &str, locality: &str, key: u8) -> NodeRecord {
    let introduction = introduction(cluster, "gw-1", locality, key);
    let at = UnixMillis(0);
    let mut node = NodeRecord::from_introduction(&introduction, at);
    node.pending = None;
    node.record_certificates(PendingCsrs { requests: introduction.requests, since: at }, certificates(ROOT), at);
    node
}
