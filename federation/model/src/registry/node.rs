//! Members: the gateways of the federation, their keys and their certificates.

use std::net::{IpAddr, Ipv6Addr, SocketAddr};

use serde::{Deserialize, Serialize};

use crate::name::host::HostPort;
use crate::name::locality::Locality;
use crate::name::{ClusterName, Label};
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;

/// A gateway's number among the registry's replicas. Never reused.
pub type NodeId = u64;

/// Maximum number of certificate pairs kept per gateway: enough for quarterly renewals and a rotation or two.
pub const ISSUED_MAX: usize = 8;

/// Maximum number of names and addresses that one gateway advertises.
pub const ADVERTISED_MAX: usize = 8;
/// The placeholder for a gateway without an east-west address, because the stored record requires one. It is in the
/// discard prefix (RFC 6666).
pub const NO_ADDRESS: SocketAddr = SocketAddr::new(IpAddr::V6(Ipv6Addr::new(0x100, 0, 0, 0, 0, 0, 0, 0)), 15_443);

/// A gateway's identity and the addresses at which to dial it, as recorded in the registry.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Contact {
    /// The gateway's cluster.
    pub cluster: ClusterName,
    /// The gateway's name within the cluster.
    pub gateway: Label,
    /// As in [`NodeRecord::east_west`].
    pub east_west: SocketAddr,
    /// The host names and addresses to try, in order. Empty if the gateway advertises no address.
    pub hosts: Vec<HostPort>,
}

/// An X25519 public key (RFC 7748), to which a secret can be sealed for one gateway.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct SealingKey(pub Digest);

/// A gateway's certificate requests (PKCS#10, RFC 2986, DER) and the digests of their keys.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Requests {
    /// SHA-256 of the key (SPKI) with which the gateway authenticates to other gateways.
    pub gateway_key: Digest,
    /// SHA-256 of the key (SPKI) that signs its cluster's workloads.
    pub authority_key: Digest,
    /// The request for the gateway key.
    pub gateway: Blob,
    /// The request for the authority key.
    pub authority: Blob,
}

impl Requests {
    /// Whether both are for the same keys.
    #[must_use]
    pub fn same_keys(&self, other: &Self) -> bool {
        self.gateway_key == other.gateway_key && self.authority_key == other.authority_key
    }
}

/// The details that a gateway submits when it founds or joins a federation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Introduction {
    /// The gateway's cluster.
    pub cluster: ClusterName,
    /// The gateway's name within the cluster.
    pub gateway: Label,
    /// The cluster's locality.
    pub locality: Locality,
    /// The address at which other gateways and sidecars reach its east-west port.
    pub east_west: SocketAddr,
    /// All host names and addresses of the east-west port, in order; empty if `east_west` is the only address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advertised: Vec<HostPort>,
    /// The public key to which secrets for this gateway are sealed.
    pub sealing_key: SealingKey,
    /// The gateway's certificate requests.
    pub requests: Requests,
}

/// Certificate requests that the root has not signed yet.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct PendingCsrs {
    /// The requests.
    pub requests: Requests,
    /// The time of the requests.
    pub since: UnixMillis,
}

/// The certificates that a root signed for a gateway.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeCertificates {
    /// The gateway's own certificate, DER.
    pub gateway: Blob,
    /// Its cluster's intermediate, DER.
    pub intermediate: Blob,
    /// SHA-256 of the signing root's key (SPKI).
    pub root: Digest,
    /// The earlier of the two certificates' expiry times.
    pub not_after: UnixMillis,
}

/// Certificates with the keys that they are for.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Issued {
    /// As in [`Requests::gateway_key`].
    pub gateway_key: Digest,
    /// As in [`Requests::authority_key`].
    pub authority_key: Digest,
    /// The certificates.
    pub certificates: NodeCertificates,
    /// The time at which the registry recorded them.
    pub at: UnixMillis,
}

/// The authority key of a replaced gateway. The workload certificates that it signed are still trusted.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Inherited {
    /// As in [`Requests::authority_key`].
    pub authority_key: Digest,
    /// The expiry of the key's certificate.
    pub not_after: UnixMillis,
}

/// A gateway that belongs to the federation.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct NodeRecord {
    /// Its cluster.
    pub cluster: ClusterName,
    /// Its name within the cluster, as in its SPIFFE ID.
    pub gateway: Label,
    /// The cluster's locality.
    pub locality: Locality,
    /// The address at which peers reach the gateway's east-west port, or [`NO_ADDRESS`].
    pub east_west: SocketAddr,
    /// All host names and addresses of the east-west port, in order; empty if `east_west` is the only address.
    #[serde(default, skip_serializing_if = "Vec::is_empty")]
    pub advertised: Vec<HostPort>,
    /// The address at which its cluster's sidecars reach its control port, once it has reported one.
    pub control: Option<SocketAddr>,
    /// The public key to which secrets for this gateway are sealed.
    pub sealing_key: SealingKey,
    /// The time of its admission.
    pub joined_at: UnixMillis,
    /// The certificate requests that are not signed yet.
    pub pending: Option<PendingCsrs>,
    /// The certificates issued to it, oldest first.
    pub issued: Vec<Issued>,
    /// The authority keys of its predecessors of the same name.
    pub inherited: Vec<Inherited>,
}

impl NodeRecord {
    pub(crate) fn from_introduction(newcomer: &Introduction, at: UnixMillis) -> Self {
        Self {
            cluster: newcomer.cluster.clone(),
            gateway: newcomer.gateway.clone(),
            locality: newcomer.locality.clone(),
            east_west: newcomer.east_west,
            advertised: newcomer.advertised.clone(),
            control: None,
            sealing_key: newcomer.sealing_key,
            joined_at: at,
            pending: Some(PendingCsrs { requests: newcomer.requests.clone(), since: at }),
            issued: Vec::new(),
            inherited: Vec::new(),
        }
    }

    /// Returns the identity and addresses needed to dial this gateway.
    #[must_use]
    pub fn contact(&self) -> Contact {
        let only = (self.advertised.is_empty() && self.east_west != NO_ADDRESS).then(|| self.east_west.into());
        let hosts = self.advertised.iter().cloned().chain(only).collect();
        Contact { cluster: self.cluster.clone(), gateway: self.gateway.clone(), east_west: self.east_west, hosts }
    }

    /// Whether this is the record of the gateway that introduces itself, perhaps under an older key.
    #[must_use]
    pub fn is_gateway(&self, newcomer: &Introduction) -> bool {
        self.cluster == newcomer.cluster && self.gateway == newcomer.gateway
    }

    pub(super) fn has_name_of(&self, other: &Self) -> bool {
        self.cluster == other.cluster && self.gateway == other.gateway
    }

    /// Whether the gateway was ever certified. Until then it cannot act, and no member relies on it.
    #[must_use]
    pub fn is_certified(&self) -> bool {
        !self.issued.is_empty()
    }

    /// The latest certificates.
    #[must_use]
    pub fn latest(&self) -> Option<&Issued> {
        self.issued.last()
    }

    /// The certificates for the keys of `requests`.
    #[must_use]
    pub fn issued_for(&self, requests: &Requests) -> Option<&Issued> {
        let same = |issued: &&Issued| {
            issued.gateway_key == requests.gateway_key && issued.authority_key == requests.authority_key
        };
        self.issued.iter().rev().find(same)
    }

    /// Whether this gateway has pending or issued certificates for the keys of `requests`.
    #[must_use]
    pub fn has_requested(&self, requests: &Requests) -> bool {
        self.pending.as_ref().is_some_and(|pending| pending.requests.same_keys(requests))
            || self.issued_for(requests).is_some()
    }

    /// The digests of all its keys: pending, issued and inherited.
    pub fn keys(&self) -> impl Iterator<Item = Digest> + '_ {
        let inherited = self.inherited.iter().map(|inherited| inherited.authority_key);
        let waiting =
            self.pending.iter().flat_map(|waiting| [waiting.requests.gateway_key, waiting.requests.authority_key]);
        let issued = self.issued.iter().flat_map(|issued| [issued.gateway_key, issued.authority_key]);
        waiting.chain(issued).chain(inherited)
    }

    /// Digests of the keys with which it, and its predecessors of the same name, signed workload certificates.
    pub fn authority_keys(&self) -> impl Iterator<Item = Digest> + '_ {
        let issued = self.issued.iter().map(|issued| issued.authority_key);
        issued.chain(self.inherited.iter().map(|inherited| inherited.authority_key))
    }

    /// The authority keys that a replacement of this gateway inherits, so that a lost disk does not invalidate its
    /// workloads' certificates.
    pub(super) fn inherited_keys(&self, at: UnixMillis) -> Vec<Inherited> {
        let own = self
            .issued
            .iter()
            .rev()
            .map(|issued| Inherited { authority_key: issued.authority_key, not_after: issued.certificates.not_after });
        let mut inheritance: Vec<Inherited> = own.chain(self.inherited.iter().cloned()).collect();
        inheritance.retain(|inherited| inherited.not_after > at);
        inheritance.truncate(ISSUED_MAX);
        inheritance
    }

    /// Records the certificates that answer the pending requests.
    pub(crate) fn record_certificates(&mut self, pending: PendingCsrs, certificates: NodeCertificates, at: UnixMillis) {
        let Requests { gateway_key, authority_key, .. } = pending.requests;
        self.record_issued_certificates(Issued { gateway_key, authority_key, certificates, at }, at);
    }

    pub(super) fn record_issued_certificates(&mut self, issued: Issued, now: UnixMillis) {
        self.issued.retain(|issued| issued.certificates.not_after > now);
        if self.issued.len() >= ISSUED_MAX {
            self.issued.remove(0);
        }
        self.issued.push(issued);
    }
}
