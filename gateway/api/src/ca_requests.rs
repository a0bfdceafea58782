//! Certificate requests that wait for the root.

use isthmus_model::name::{ClusterName, FederationDomain, Label};
use isthmus_model::registry::node::{NodeId, Requests};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use serde::{Deserialize, Serialize};

use crate::ca_files::Signed;

/// The pending requests for the current signing root.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRequests {
    /// The federation.
    pub federation: FederationDomain,
    /// SHA-256 of the root's key (SPKI).
    pub root: Digest,
    /// Whether the root's key is with an operator. If not, voters sign by themselves.
    pub offline: bool,
    /// The pending requests, oldest first.
    pub requests: Vec<CaRequest>,
}

/// One gateway's requests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaRequest {
    /// The gateway's node id.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name.
    pub gateway: Label,
    /// The time of the request.
    pub since: UnixMillis,
    /// The time waited, in milliseconds.
    pub waiting_ms: u64,
    /// The expiry of its current certificates; null for a gateway that is joining.
    pub certificates_end: Option<UnixMillis>,
    /// Its certificate requests.
    pub requests: Requests,
}

/// The members' certificates.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaCertificates {
    /// The latest certificates of each certified gateway.
    pub members: Vec<Signed>,
}

/// Certificates that were accepted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct CaIssued {
    /// The gateway's node id.
    pub node: NodeId,
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name.
    pub gateway: Label,
    /// False if the certificates had been imported before.
    pub changed: bool,
    /// The certificates' expiry.
    pub certificates_end: UnixMillis,
}

/// The state of certificate issuance, for this gateway and all others.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issuance {
    /// Whether the root's key is with an operator; null before this gateway has heard of its federation.
    pub offline: Option<bool>,
    /// Gateways that wait for the root.
    pub waiting: usize,
    /// The longest wait, in milliseconds.
    pub longest_wait_ms: Option<u64>,
    /// The expiry of this gateway's own certificates.
    pub own_certificates_end: Option<UnixMillis>,
}
