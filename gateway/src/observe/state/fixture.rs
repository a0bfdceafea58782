//! A federation of two clusters in memory, as the gateway of one of them sees it. For tests only.

use std::collections::{BTreeMap, BTreeSet};
use std::path::Path;
use std::sync::Arc;
use std::time::{Duration, SystemTime};

use isthmus_config::GatewayConfig;
use isthmus_federation::replicas::{ReplicaView, Replicas};
use isthmus_federation::status::Role;
use isthmus_federation::{ProposeError, RegistryStatus};
use isthmus_identity::{BearerToken, OpeningKey};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::fixture;
use isthmus_model::health::{LocalHealth, PeerHealth, PeerTable, Reach, ReplicaFreshness};
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::node::Introduction;
use isthmus_model::registry::outcome::{Outcome, Refusal};
use isthmus_model::service::{AppProtocol, Capacity, Endpoint, LocalService, ServicePort};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::ViewSources;
use isthmus_proxy::data_plane::EmptyServices;
use isthmus_sources::{Problem, ProblemSeverity, SourceState};
use parking_lot::Mutex;
use tokio::sync::watch;

use super::{AdminState, Fetched, Proposals};
use crate::listeners::vips::BoundListeners;
use crate::sidecars::live::Live;
use crate::sidecars::{PlaintextTracker, RefusedSidecars, SidecarTracker};

const CONFIG: &str = "
federation: acme.mesh
cluster: us-east
locality: us-east-1/a
data_dir: data
manifests: manifests
vip_range: 10.11.0.0/16
";

/// The state of us-east's gateway, and the registry behind it.
pub struct World {
    /// The state that the admin API reads.
    pub state: AdminState,
    /// The registry that proposals change.
    pub registry: Arc<Mutex<Registry>>,
    /// Publishes a changed registry.
    pub publish: watch::Sender<Arc<Registry>>,
}

fn introduction(cluster: &str, key: u8, port: u16) -> Introduction {
    let east_west = ([127, 0, 0, 1], port).into();
    Introduction { east_west, ..fixture::introduction(cluster, "gw-1", &format!("{cluster}-1"), key) }
}

fn catalog() -> LocalCatalog {
    let endpoint = |last: u8, ready| Endpoint {
        address: [127, 0, 11, last].into(),
        ports: BTreeMap::from([(80, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/reviews".parse().expect("valid"),
        ready,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    };
    let reviews = LocalService {
        ports: vec![ServicePort { name: None, port: 80, protocol: AppProtocol::Http }],
        endpoints: Arc::from([endpoint(21, true), endpoint(22, false)]),
        exported: true,
        ..LocalService::default()
    };
    let services = OrdMap::unit("shop/reviews".parse().expect("valid"), reviews);
    LocalCatalog { services, ..LocalCatalog::default() }
}

fn apply(registry: &mut Registry, origin: &str, command: Command) -> Result<Outcome, Refusal> {
    registry.apply(&RegistryEntry::new(origin.parse().expect("valid"), SystemTime::now().into(), command))
}

/// Returns a registry that us-east founded and us-west joined. Both export shop/reviews.
fn agreed() -> Registry {
    let federation = "acme.mesh".parse().expect("valid");
    let mut registry = Registry::default();
    let east = introduction("us-east", 1, 15443);
    let west = introduction("us-west", 2, 25443);
    let token = BearerToken::mint(federation, west.cluster.clone(), Vec::new(), Digest([0; 32]));
    let id = token.id;
    let secret_hash = token.secret.hash();
    let gateway = east.gateway.clone();
    let expires_at = UnixMillis::from(SystemTime::now()).saturating_add(Duration::from_secs(60));
    let grant = fixture::join("us-west");
    let steps = [
        fixture::found(token.federation, east),
        Command::MintToken {
            id: id.clone(),
            secret_hash,
            grant,
            expires_at,
            gateway,
            root: Digest([fixture::ROOT; 32]),
        },
        Command::RedeemToken { id, secret_hash, newcomer: west, from: None },
        fixture::issue(2, 2, fixture::ROOT),
    ];
    for step in steps.into_iter().chain(catalog().diff(&OrdMap::new())) {
        apply(&mut registry, "us-east", step).expect("accepted");
    }
    for step in catalog().diff(&OrdMap::new()) {
        apply(&mut registry, "us-west", step).expect("accepted");
    }
    registry
}

fn status() -> RegistryStatus {
    let now = UnixMillis::from(SystemTime::now());
    RegistryStatus {
        node: 1,
        role: Role::Leader,
        term: 3,
        leader: Some(1),
        voters: vec![1],
        learners: vec![2],
        last_log: 9,
        applied: 9,
        stale_since: Some(UnixMillis(now.0 - 12_000)),
        problems: Vec::new(),
        is_rolled_back: false,
    }
}

fn source() -> SourceState {
    let problem = Problem {
        file: Some("shop.yaml".to_owned()),
        line: Some(3),
        object: None,
        severity: ProblemSeverity::Error,
        reason: "broken".to_owned(),
        cause: None,
    };
    SourceState {
        catalog: Arc::new(catalog()),
        problems: vec![problem],
        problems_suppressed: 0,
        files: 1,
        scanned_at: SystemTime::now(),
        stale_since: None,
    }
}

/// Returns replicas with us-east as the leader and only voter, and us-west three entries behind.
fn replicas() -> Replicas {
    let replica = |node, votes, lag, heard_ms_ago| ReplicaView {
        node,
        votes,
        lag_entries: Some(lag),
        lag_ms: Some(lag * 100),
        heard_ms_ago,
    };
    Replicas {
        replicas: vec![replica(1, true, 0, None), replica(2, false, 3, Some(40))],
        quorum_margin: Some(0),
        snapshot: 5_000,
        purged: 4_000,
        file_bytes: 1_600_000,
        disk_free_bytes: 20_000_000_000,
    }
}

/// Returns a table in which us-west is up, with three of four instances ready.
fn peers() -> PeerTable {
    let capacity = Capacity { ready: 3, total: 4 };
    let west = PeerHealth {
        reach: Reach::Up,
        protocol: isthmus_federation::protocol::LATEST,
        heard_at: Some(SystemTime::now().into()),
        services: OrdMap::unit("shop/reviews".parse().expect("valid"), capacity),
        ..PeerHealth::default()
    };
    PeerTable::unit(2, west)
}

/// Returns listeners whose only virtual address is unbound, because it is not routed to the machine.
fn served() -> BoundListeners {
    let address = ([10, 11, 0, 1], 80).into();
    BoundListeners {
        bound: 0,
        redirect_rules_missing: false,
        unbound: BTreeMap::from([(address, "not available".to_owned())]),
    }
}

impl World {
    /// Two clusters with one exported service and some problems.
    #[must_use]
    pub fn sample() -> Self {
        let config = Arc::new(GatewayConfig::parse(CONFIG, Path::new("")).expect("valid"));
        let registry = agreed();
        let sources = ViewSources {
            site: Arc::new(config.site()),
            registry: Arc::new(registry.clone()),
            catalog: Arc::new(catalog()),
            peers: Arc::new(peers()),
            targets: Arc::default(),
            health: Arc::new(LocalHealth::default()),
            history: Default::default(),
            vip_range: config.vip_range,
            ingress: None,
            pod_networks: Arc::default(),
            has_flat_network: false,
            has_brownout_failover: true,
            has_overload_protection: true,
            health_path: None,
            residency: config.data_residency.clone(),
            shut_out: None,
            silences: Default::default(),
            forwarders: Arc::default(),
            agreement: ReplicaFreshness { leader: None, stale_since: None },
        };
        let snapshot = Arc::new(sources.build(7));
        let publish = watch::Sender::new(Arc::new(registry.clone()));
        let registry = Arc::new(Mutex::new(registry));
        let proposed = registry.clone();
        let published = publish.clone();
        let proposals = Proposals::new(move |command, _| {
            let mut registry = proposed.lock();
            let outcome = apply(&mut registry, "us-east", command);
            published.send_replace(Arc::new(registry.clone()));
            std::future::ready(outcome.map_err(ProposeError::from))
        });
        let state = AdminState {
            config,
            snapshots: watch::Sender::new(snapshot).subscribe(),
            registry: publish.subscribe(),
            status: watch::Sender::new(status()).subscribe(),
            source: watch::Sender::new(Arc::new(source())).subscribe(),
            catalog: watch::Sender::new(Arc::new(catalog())).subscribe(),
            peers: watch::Sender::new(Arc::new(peers())).subscribe(),
            vips: watch::Sender::new(Arc::new(served())).subscribe(),
            proposals,
            refused: RefusedSidecars::default(),
            empty_services: EmptyServices::default(),
            attached: SidecarTracker::default(),
            live: Live::default(),
            others: None,
            replica: None,
            plane: None,
            standing: watch::Sender::default().subscribe(),
            plaintext: PlaintextTracker::default(),
            fetched: Fetched::default(),
            plugins: watch::Sender::default().subscribe(),
            istiod: None,
            certificates: Default::default(),
            paths: Default::default(),
            replicas: Arc::new(replicas),
            opening_key: OpeningKey::generate().expect("made"),
            pod: None,
        };
        Self { state, registry, publish }
    }
}
