//! The inputs of a gateway's parts, from its configuration: membership, options of the replica, services and the data plane.

use std::net::SocketAddr;
use std::sync::Arc;

use anyhow::Context;
use isthmus_config::{ApiServer, CatalogSource, GatewayConfig, is_loopback};
use isthmus_federation::data_dir::{DataDir, DataDirError};
use isthmus_federation::member::{self, EnrollError, GatewayName, Member};
use isthmus_federation::own_identity::Ways;
use isthmus_federation::{Handle, Options, Timing, Voting, publish};
use isthmus_identity::{BearerToken, LiveIdentity};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::{LocalHealth, PeerTable};
use isthmus_model::view::View;
use isthmus_proxy::istiod::Istiod;
use isthmus_proxy::net::accept::BindError;
use isthmus_proxy::net::preface::LoadBalancers;
use isthmus_proxy::{DataPlane, Metrics};
use isthmus_sources::{ReadOptions, Source, SourceState};
use prometheus_client::registry::Registry as MetricsRegistry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::east_west::{Connector, EastWestListener};
use crate::fetch::Servers;
use crate::fetch::problems::FetchProblems;
use crate::kube::{EARLY_PAUSE, InPod};
use crate::paths::PathState;
use crate::paths::advertise::first_address;
use crate::state::Fetched;
use crate::vips::Places;
use crate::{plugins, probe, token_keys};

/// The file in the data directory that caches the services last read from the Kubernetes API.
const CATALOG_FILE: &str = "catalog.json";

/// A gateway without an address has no open port, unless it is in a pod, whose siblings dial it.
pub(super) fn bind_east_west(config: &GatewayConfig, is_in_pod: bool) -> Result<EastWestListener, BindError> {
    let load_balancers = LoadBalancers::new(&config.proxy_protocol.east_west, "proxy_protocol.east_west");
    let listener = EastWestListener::bind(config.listen.east_west, load_balancers)?;
    Ok(if config.has_no_address() && !is_in_pod { listener.closed() } else { listener })
}

/// Resumes the membership in the data directory, or founds or joins a federation.
pub(super) async fn enroll(
    config: &GatewayConfig,
    east_west: SocketAddr,
    join: Option<BearerToken>,
    pod: Option<&InPod>,
    connector: &Connector,
) -> anyhow::Result<Member> {
    let data = DataDir::open(&config.data_dir)?;
    let mut name = config.gateway_name(east_west);
    if let Some(member) = member::resume(&name, &data)? {
        if join.is_some() {
            tracing::info!("this gateway is a member already; the token is not needed");
        }
        return Ok(member);
    }
    let first = first_address(&config.advertised(east_west), None, connector.allows_loopback).await;
    name.east_west = first.unwrap_or(name.east_west);
    let directory = config.data_dir.display();
    match (join, pod) {
        (Some(token), _) => {
            let joined = join_with(token, (&name, &data), config, connector).await;
            joined.with_context(|| format!("cannot join {} as {}", name.federation, name.cluster))
        }
        (None, Some(pod)) => Ok(pod.enroll(&name, &data, config, connector).await?),
        (None, None) if config.found => {
            let peer =
                member::find_peer(&name, &config.join.peers, config.join.patience(), &connector.for_join()).await;
            if let Some(peer) = peer {
                anyhow::bail!("the federation answers at {peer}, and is not founded again: join with --join @FILE");
            }
            member::found(&name, &data).context("cannot found the federation")
        }
        (None, None) if data.founding_request().exists() => anyhow::bail!(
            "the founding waits for its root, whose key is offline: go on with `isthmus init --signed FILE`"
        ),
        (None, None) => anyhow::bail!(
            "{directory} is empty: join with --join @TOKEN_FILE (from `isthmus token create --cluster {}` at a member), \
             or start a new federation with `isthmus init` or `found: true`",
            config.cluster
        ),
    }
}

/// Joins with a token. A credential, which has no contacts of its own, waits for as long as it is too early.
async fn join_with(
    token: BearerToken,
    (name, data): (&GatewayName, &DataDir),
    config: &GatewayConfig,
    connector: &Connector,
) -> Result<Member, EnrollError> {
    let is_credential = token.contacts.is_empty() && !config.join.peers.is_empty();
    let token = config.join.with_peers(token);
    loop {
        match member::join(name, data, &token, config.join.patience(), &connector.for_join()).await {
            Err(error) if is_credential && error.is_early() => tracing::warn!("the credential waits: {error}"),
            joined => return joined,
        }
        tokio::time::sleep(EARLY_PAUSE).await;
    }
}

pub(super) fn options(
    config: &GatewayConfig,
    pod: Option<&InPod>,
    connector: &Connector,
    paths: &PathState,
) -> Options {
    let raft = &config.raft;
    Options {
        timing: Timing { heartbeat: raft.heartbeat, election_min: raft.election_min, election_max: raft.election_max },
        voting: Voting { voters_max: raft.voters, replace_after: raft.voter_replace_after },
        snapshot_rate: raft.snapshot_rate,
        return_within: config.join.return_within,
        connect: connector.direct(),
        siblings: pod.map(|pod| pod.siblings.clone()),
        outside: Some(paths.addresses()),
        ..Options::default()
    }
}

/// The ways on which a gateway asks for its readmission.
pub(super) fn ways(config: &GatewayConfig, member: &Member, connector: &Connector) -> Result<Ways, DataDirError> {
    let connector =
        if member.data.is_new_installation()? { connector.clone() } else { connector.clone().without_environment() };
    Ok(Ways { connectors: connector.for_join(), peers: config.join.peers.clone() })
}

pub(super) type Watched<T> = watch::Receiver<Arc<T>>;

/// Collects the inputs of the view.
pub(super) fn view_inputs(
    config: &GatewayConfig,
    (member, handle): (&Member, &Handle),
    catalog: &Watched<LocalCatalog>,
    peers: &Watched<PeerTable>,
    paths: &PathState,
    health: Watched<LocalHealth>,
) -> Result<publish::Inputs, DataDirError> {
    Ok(publish::Inputs {
        site: Arc::new(config.site()),
        vip_range: config.vip_range,
        ingress: config.ingress.as_ref().map(|ingress| ingress.gateway.as_str().into()),
        health_path: config.ingress.as_ref().and_then(|ingress| ingress.health_path.clone()),
        pod_networks: config.pod_networks.iter().map(|(network, whose)| (*network, whose.clone())).collect(),
        has_flat_network: config.flat_network.unwrap_or(!member.data.is_new_installation()?),
        compares_clusters: config.brownout_failover,
        forwarders: Arc::new(config.objects.forwarders()),
        registry: handle.registry(),
        catalog: catalog.clone(),
        peers: peers.clone(),
        targets: paths.targets(),
        health,
        status: handle.status(),
    })
}

/// Returns where services listen for clients without a sidecar: in `vip_range`, or on ports assigned in Kubernetes.
pub(super) fn places(config: &GatewayConfig, catalog: &watch::Receiver<Arc<LocalCatalog>>) -> Places {
    match &config.source {
        CatalogSource::Manifests(_) => Places::Virtual,
        CatalogSource::Api(_) => Places::Assigned(config.listen.east_west.ip(), catalog.clone()),
    }
}

/// Starts the source of the cluster's services. Also returns their catalog, the health of their instances, and the
/// fetched resources.
pub(super) async fn services(
    config: &GatewayConfig,
    is_in_pod: bool,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> anyhow::Result<(Source, Watched<LocalCatalog>, Watched<LocalHealth>, Fetched)> {
    let options = ReadOptions { has_gateways: is_in_pod && config.ingress.is_none(), ..config.manifest_rules() };
    let source = match &config.source {
        CatalogSource::Manifests(directory) => Source::directory(directory, options).await?,
        CatalogSource::Api(ApiServer::Kubernetes) => {
            Source::kubernetes(options, config.data_dir.join(CATALOG_FILE)).await?
        }
    };
    let catalog = catalog(source.state(), tasks, shutdown.clone());
    let allow_loopback = is_loopback(config.listen.east_west.ip());
    let (servers, problems) =
        (Servers { allow_loopback, listed: config.objects.fetch_hosts.clone() }, FetchProblems::default());
    let catalog = token_keys::resolved(catalog, servers.clone(), problems.clone(), tasks, shutdown);
    let places = plugins::Places { directory: config.objects.plugins.clone(), servers };
    let (catalog, programs) = plugins::resolved(catalog, places, problems.clone(), tasks, shutdown);
    let (catalog, health) = match &config.source {
        CatalogSource::Manifests(_) => probe::start(catalog, shutdown.clone()).await,
        CatalogSource::Api(_) => (catalog, probe::without_probes(shutdown.clone())),
    };
    Ok((source, catalog, health, Fetched { programs, problems }))
}

/// Returns a channel with only the catalog of the source's state.
pub(super) fn catalog(
    mut source: watch::Receiver<Arc<SourceState>>,
    tasks: &TaskTracker,
    shutdown: CancellationToken,
) -> watch::Receiver<Arc<LocalCatalog>> {
    let (publish, catalog) = watch::channel(source.borrow_and_update().catalog.clone());
    let follow = async move {
        while source.changed().await.is_ok() {
            let next = source.borrow_and_update().catalog.clone();
            publish.send_if_modified(|known| {
                let news = !Arc::ptr_eq(known, &next);
                *known = next;
                news
            });
        }
    };
    tasks.spawn(async move { shutdown.run_until_cancelled(follow).await });
    catalog
}

/// Returns the gateway's data plane, and the registry that has its metrics.
pub(super) fn data_plane(
    config: &GatewayConfig,
    view: watch::Receiver<Arc<View>>,
    identity: LiveIdentity,
    shutdown: &CancellationToken,
) -> (DataPlane, MetricsRegistry) {
    let mut registry = MetricsRegistry::default();
    let metrics = Arc::new(Metrics::register_at_gateway(&mut registry));
    let istiod = config.istio.clone().map(|istio| Istiod::start(istio, &mut registry, shutdown));
    (DataPlane::of_gateway(view, identity, metrics, config.client_limits, istiod), registry)
}
