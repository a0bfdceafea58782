//! Fake members, keys, certificates and services for tests of this crate and of those that depend on it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use crate::health::Reach;
use crate::name::FederationDomain;
use crate::name::locality::Proximity;
use crate::registry::command::Command;
use crate::registry::node::{Introduction, NodeCertificates, NodeId, NodeRecord, PendingCsrs, Requests, SealingKey};
use crate::registry::token::{Grant, Invitation};
use crate::registry::trust::{Custody, Envelope, Envelopes, Root};
use crate::service::selection::SidecarGroups;
use crate::service::{AppProtocol, Capacity, ClusterTrust, Endpoint, ServicePort};
use crate::value::blob::Blob;
use crate::value::digest::Digest;
use crate::value::time::UnixMillis;
use crate::view::{Coverage, GatewayEndpoint, RemoteBackend, RemoteCluster, Service, Site, View};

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

/// The port of [`service`].
pub const PORT: u16 = 80;

/// Returns `shop/reviews`, exported here, with this many instances that have sidecars.
#[must_use]
pub fn service(endpoints: u8) -> Arc<Service> {
    let endpoint = |last: u8| Endpoint {
        address: [10, 0, 0, last].into(),
        ports: BTreeMap::from([(PORT, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/reviews".parse().expect("valid"),
        ready: true,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    };
    Arc::new(Service {
        ports: vec![ServicePort { name: None, port: PORT, protocol: AppProtocol::Http }],
        federated: true,
        exported_here: true,
        endpoints: (1..=endpoints).map(endpoint).collect(),
        ..Service::new("shop/reviews".parse().expect("valid"))
    })
}

/// Returns another cluster with `instances` instances behind its only gateway.
#[must_use]
pub fn remote(number: u8, instances: u32) -> RemoteBackend {
    let east_west = ([10, 1, 0, number], 15443).into();
    let gateway = GatewayEndpoint {
        name: "gw-1".parse().expect("valid"),
        east_west,
        reach: Reach::Up,
        has_health_stream: true,
        fallbacks: Vec::new(),
        is_indirect: false,
        is_refusing: false,
    };
    let cluster = RemoteCluster {
        trust: ClusterTrust::default(),
        name: format!("cluster-{number}").parse().expect("valid"),
        locality: "r2".parse().expect("valid"),
        proximity: Proximity::OtherRegion,
        gateways: BTreeMap::from([(1, gateway)]),
    };
    RemoteBackend {
        cluster: Arc::new(cluster),
        ports: vec![PORT],
        identities: BTreeSet::new(),
        gateway_terminates_tls: false,
        capacity: Capacity { ready: instances, total: instances },
        variant: None,
        sidecars: SidecarGroups::default(),
    }
}

/// Returns the complete view of `us-east` with these services.
#[must_use]
pub fn view_of<const N: usize>(services: [Arc<Service>; N]) -> View {
    let site = Site {
        federation: "acme.mesh".parse().expect("valid"),
        cluster: "us-east".parse().expect("valid"),
        locality: "r1".parse().expect("valid"),
    };
    let services = services.into_iter().map(|service| (service.name.clone(), service)).collect();
    View { services, ..View::empty(site, Coverage::Complete) }
}
