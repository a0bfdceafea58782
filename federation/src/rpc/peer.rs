//! A gateway as a Raft peer: its address, and the check of a message's sender.
//!
//! A Raft message says which node sent it, and a vote counts for that node. The Raft library trusts the message, so the
//! claim is compared with the certificate of the connection that carried it.

use std::net::SocketAddr;

use isthmus_model::name::spiffe::{Principal, SpiffeId};
use isthmus_model::name::{ClusterName, Label};
use isthmus_model::registry::node::{Contact, NodeId};
use serde::{Deserialize, Serialize};
use tonic::Status;

/// A replica's address. It is part of the Raft membership, not looked up in the registry, because a replica that
/// restarts must find its peers before it knows what is committed. The Raft library requires a default value, which no
/// real member has: hence the `Option`.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct RaftPeer(pub Option<PeerAddress>);

/// A gateway as a peer.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct PeerAddress {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name, as in its SPIFFE ID.
    pub gateway: Label,
    /// Its east-west address.
    pub east_west: SocketAddr,
}

/// A gateway's cluster and name, which outlast a change of its address.
pub(crate) type GatewayKey = (ClusterName, Label);

impl PeerAddress {
    pub(crate) fn key(&self) -> GatewayKey {
        (self.cluster.clone(), self.gateway.clone())
    }
}

impl From<&isthmus_model::registry::node::NodeRecord> for PeerAddress {
    fn from(node: &isthmus_model::registry::node::NodeRecord) -> Self {
        Self { cluster: node.cluster.clone(), gateway: node.gateway.clone(), east_west: node.east_west }
    }
}

impl From<&Contact> for PeerAddress {
    fn from(contact: &Contact) -> Self {
        Self { cluster: contact.cluster.clone(), gateway: contact.gateway.clone(), east_west: contact.east_west }
    }
}

impl From<&isthmus_model::registry::node::NodeRecord> for RaftPeer {
    fn from(node: &isthmus_model::registry::node::NodeRecord) -> Self {
        Self(Some(node.into()))
    }
}

/// Checks that the gateway `caller` is the node `claimed`, which the Raft membership lists as `member`. A node outside
/// the membership cannot be checked, and passes.
///
/// # Errors
/// `PERMISSION_DENIED` when the node is another gateway.
pub(crate) fn check_sender(caller: &SpiffeId, claimed: NodeId, member: Option<&RaftPeer>) -> Result<(), Status> {
    let Some(RaftPeer(Some(member))) = member else { return Ok(()) };
    let same_gateway = matches!(&caller.principal, Principal::Gateway(name) if *name == member.gateway);
    if same_gateway && caller.trust_domain.cluster == member.cluster {
        return Ok(());
    }
    let cluster = &member.cluster;
    let gateway = &member.gateway;
    Err(Status::permission_denied(format!("node {claimed} is gateway {gateway} of {cluster}, not {caller}")))
}

/// A replica's display name.
pub(crate) fn peer_name(id: NodeId, peer: Option<&RaftPeer>) -> String {
    match peer {
        Some(RaftPeer(Some(address))) => format!("{}/{}", address.cluster, address.gateway),
        _ => format!("gateway {id}"),
    }
}

#[cfg(test)]
mod tests {
    use tonic::Code;

    use super::*;

    fn member(cluster: &str, gateway: &str) -> RaftPeer {
        let cluster = cluster.parse().expect("valid");
        let gateway = gateway.parse().expect("valid");
        RaftPeer(Some(PeerAddress { cluster, gateway, east_west: ([10, 0, 0, 1], 15_443).into() }))
    }

    fn verdict(caller: &str, member: Option<&RaftPeer>) -> Result<(), Code> {
        check_sender(&caller.parse().expect("valid"), 2, member).map_err(|status| status.code())
    }

    #[test]
    fn peer_certificate_must_match_the_claimed_sender() {
        let west = member("us-west", "gw-1");
        assert_eq!(verdict("spiffe://us-west.acme.mesh/gateway/gw-1", Some(&west)), Ok(()));
        for other in [
            "spiffe://us-east.acme.mesh/gateway/gw-1",
            "spiffe://us-west.acme.mesh/gateway/gw-2",
            "spiffe://us-west.acme.mesh/ns/gateway/sa/gw-1",
        ] {
            assert_eq!(verdict(other, Some(&west)), Err(Code::PermissionDenied), "{other}");
        }
    }

    #[test]
    fn a_sender_that_is_not_in_the_membership_yet_is_accepted() {
        assert_eq!(verdict("spiffe://us-west.acme.mesh/gateway/gw-1", None), Ok(()));
        assert_eq!(verdict("spiffe://us-west.acme.mesh/gateway/gw-1", Some(&RaftPeer(None))), Ok(()));
    }
}
