//! A federation in memory, as one of its gateways sees it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use isthmus_model::catalog::LocalCatalog;
use isthmus_model::fixture::{self, ROOT};
use isthmus_model::health::{PeerHealth, PeerTable, Reach, ReplicaFreshness};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::{Introduction, NodeId, Requests, SealingKey};
use isthmus_model::registry::token::{Grant, Invitation, TokenId};
use isthmus_model::service::{AppProtocol, Capacity, Endpoint, Export, LocalService, ServicePort};
use isthmus_model::value::blob::Blob;
use isthmus_model::value::digest::Digest;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{Site, ViewSources};

/// Clusters in the federation, with one gateway each.
pub(crate) const CLUSTERS: usize = 200;

pub(crate) fn cluster(number: usize) -> ClusterName {
    format!("cluster-{number}").parse().expect("valid")
}

pub(crate) fn service(number: usize) -> ServiceName {
    format!("team-{}/service-{number:05}", number % 100).parse().expect("valid")
}

pub(crate) fn export(port: u16) -> Export {
    let ports = [("http", port, AppProtocol::Http), ("grpc", port + 1, AppProtocol::Http2)];
    let ports =
        ports.map(|(name, port, protocol)| ServicePort { name: Some(name.parse().expect("valid")), port, protocol });
    let identities = ["shop/reviews", "shop/reviews-canary"].map(|identity| identity.parse().expect("valid"));
    Export { ports: ports.into(), identities: identities.into(), ..Export::default() }
}

/// An entry as the leader writes it into the log.
pub(crate) fn entry(origin: usize, command: Command) -> RegistryEntry {
    RegistryEntry::new(cluster(origin), UnixMillis(1_790_000_000_000), command)
}

/// Returns a digest that is unique to gateway `number` and `which`.
fn key(number: usize, which: u8) -> Digest {
    let mut digest = [which; 32];
    digest[..8].copy_from_slice(&(number as u64).to_be_bytes());
    Digest(digest)
}

fn introduction(number: usize) -> Introduction {
    let requests = Requests {
        gateway_key: key(number, 1),
        authority_key: key(number, 2),
        // As large as real ones.
        gateway: Blob(vec![1; 350]),
        authority: Blob(vec![2; 350]),
    };
    let [high, low] = (number as u16).to_be_bytes();
    Introduction {
        cluster: cluster(number),
        gateway: "gw-1".parse().expect("valid"),
        locality: format!("region-{}/zone-{}", number % 5, number % 3).parse().expect("valid"),
        east_west: ([127, 9, high, low], 15443).into(),
        sealing_key: SealingKey(key(number, 3)),
        requests,
        advertised: Vec::new(),
    }
}

/// Returns the registry of a federation with `exports` services, each exported by one cluster.
pub(crate) fn registry(exports: usize) -> Registry {
    let mut registry = Registry::default();
    let mut apply = |origin, command| registry.apply(&entry(origin, command)).expect("a legal command");
    apply(0, fixture::found("acme.mesh".parse().expect("valid"), introduction(0)));
    let id = TokenId::from_random([1; 8]);
    let secret_hash = Digest([7; 32]);
    let root = Digest([ROOT; 32]);
    let grant = Grant::Join(Invitation { uses: CLUSTERS as u32, ..Invitation::default() });
    let expires_at = UnixMillis(u64::MAX);
    let gateway = "gw-1".parse().expect("valid");
    apply(0, Command::MintToken { id: id.clone(), secret_hash, grant, expires_at, gateway, root });
    for number in 1..CLUSTERS {
        let newcomer = introduction(number);
        let authority_key = newcomer.requests.authority_key;
        apply(0, Command::RedeemToken { id: id.clone(), secret_hash, newcomer, from: None });
        let mut certificates = fixture::certificates(ROOT);
        certificates.gateway = Blob(vec![3; 700]);
        certificates.intermediate = Blob(vec![4; 700]);
        apply(0, Command::Issue { node: number as NodeId + 1, authority_key, certificates });
    }
    for number in 0..exports {
        apply(number % CLUSTERS, Command::SetExport { service: service(number), export: export(8080) });
    }
    registry
}

/// Returns the sources of the first cluster's gateway. Its own services have two instances each, and every other
/// gateway has reported the capacity of its services.
pub(crate) fn sources(registry: Registry, exports: usize) -> ViewSources {
    let mut catalog = LocalCatalog::default();
    let mut peers: BTreeMap<NodeId, PeerHealth> = BTreeMap::new();
    for number in 0..exports {
        let owner = number % CLUSTERS;
        if owner == 0 {
            let ports = export(8080).ports;
            let endpoints = endpoints(number);
            let local = LocalService { ports, endpoints, exported: true, ..LocalService::default() };
            catalog.services.insert(service(number), local);
        } else {
            let heard = peers.entry(owner as NodeId + 1).or_default();
            heard.reach = Reach::Up;
            heard.heard_at = Some(UnixMillis(1));
            heard.services.insert(service(number), Capacity { ready: 2, total: 2 });
        }
    }
    let introduction = introduction(0);
    let federation = "acme.mesh".parse().expect("valid");
    let site = Site { federation, cluster: introduction.cluster, locality: introduction.locality };
    ViewSources {
        site: Arc::new(site),
        registry: Arc::new(registry),
        catalog: Arc::new(catalog),
        peers: Arc::new(peers.into_iter().collect::<PeerTable>()),
        health: Arc::default(),
        history: Default::default(),
        vip_range: Some("10.0.0.0/15".parse().expect("valid")),
        ingress: None,
        pod_networks: Arc::default(),
        has_flat_network: false,
        has_brownout_failover: true,
        has_overload_protection: true,
        health_path: None,
        residency: Default::default(),
        shut_out: None,
        silences: Default::default(),
        forwarders: Arc::default(),
        agreement: ReplicaFreshness::default(),
        targets: Default::default(),
    }
}

fn endpoints(number: usize) -> Arc<[Endpoint]> {
    let [_, _, high, low] = (number as u32).to_be_bytes();
    let endpoint = |which: u8| Endpoint {
        address: [10, 100 + which, high, low].into(),
        ports: BTreeMap::from([(8080, 8080), (8081, 8081)]),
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
    [endpoint(0), endpoint(1)].into()
}
