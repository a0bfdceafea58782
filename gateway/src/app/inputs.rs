//! Builds the inputs of the replica, the service source and the data plane from the gateway's configuration.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Context;
use isthmus_config::{ApiServer, CatalogSource, GatewayConfig, is_loopback};
use isthmus_federation::member::EnrolledGateway;
use isthmus_federation::own_identity::IdentityStatus;
use isthmus_federation::{Handle, ReplicaOptions, publish};
use isthmus_identity::{LiveIdentity, clock};
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::catalog::host_access::ClusterInfrastructure;
use isthmus_model::health::{LocalHealth, PeerTable, ShutOut};
use isthmus_model::registry::outcome::Refusal;
use isthmus_model::view::View;
use isthmus_proxy::istiod::Istiod;
use isthmus_proxy::net::accept::BindError;
use isthmus_proxy::net::accept::RedirectedPort;
use isthmus_proxy::net::preface::LoadBalancers;
use isthmus_proxy::{DataPlane, Metrics};
use isthmus_resolver::Resolver;
use isthmus_settings::registry::{Timing, Voting};
use isthmus_sources::{ObjectSource, ReadOptions, SourceState};
use prometheus_client::registry::Registry as MetricsRegistry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::discovery::hosts;
use crate::discovery::hosts::HostInputs;
use crate::discovery::plugins;
use crate::discovery::probe;
use crate::discovery::token_keys;
use crate::io::fetch::FetchAllowlist;
use crate::io::fetch::problems::FetchProblems;
use crate::io::state_file::StateFile;
use crate::kube::InPod;
use crate::listeners::east_west::EastWestListener;
use crate::listeners::expiry::HeldCertificates;
use crate::listeners::vips::VipBinding;
use crate::observe::state::Fetched;
use crate::peering::paths::{GatewayConnector, PathTable};

/// The file in the data directory that caches the services last read from the Kubernetes API.
const CATALOG_FILE: &str = "catalog.json";
/// The file in the data directory with the last valid versions of invalid manifests.
const MANIFESTS_FILE: &str = "last-valid-manifests";
/// The file in the data directory with the addresses that fail their probes.
const PROBES_FILE: &str = "failed-probes.json";

/// Binds the east-west port. The port stays closed if the gateway advertises no address, except in a pod, where the
/// cluster's other gateways dial it.
pub(super) fn bind_east_west(config: &GatewayConfig, is_in_pod: bool) -> Result<EastWestListener, BindError> {
    let load_balancers = LoadBalancers::new(&config.proxy_protocol.east_west, "proxy_protocol.east_west");
    let listener = EastWestListener::bind(config.listen.east_west, load_balancers)?;
    Ok(if config.has_no_address() && !is_in_pod { listener.with_port_closed() } else { listener })
}

pub(super) fn replica_options(
    config: &GatewayConfig,
    pod: Option<&InPod>,
    connector: &GatewayConnector,
    paths: &PathTable,
) -> ReplicaOptions {
    let raft = &config.raft;
    ReplicaOptions {
        timing: Timing { heartbeat: raft.heartbeat, election_min: raft.election_min, election_max: raft.election_max },
        voting: Voting { voters_max: raft.voters, replace_after: raft.voter_replace_after },
        snapshot_rate: raft.snapshot_rate,
        return_within: config.join.return_within,
        connect: connector.direct_connector(),
        siblings: pod.map(|pod| pod.siblings.clone()),
        discovered_addresses: Some(paths.watch_own_addresses()),
        ..ReplicaOptions::default()
    }
}

pub(super) type SharedWatch<T> = watch::Receiver<Arc<T>>;

/// Publishes why other clusters refuse this gateway, until its identity's task ends.
pub(super) fn watch_shut_out(
    mut standing: watch::Receiver<IdentityStatus>,
    identity: LiveIdentity,
) -> watch::Receiver<Option<ShutOut>> {
    let status = standing.borrow_and_update().clone();
    let (publish, shut_out) = watch::channel(why_shut_out(&status));
    tokio::spawn(async move {
        loop {
            let valid_for = identity.lifetime().and_then(|(_, end)| end.duration_since(clock::now()).ok());
            tokio::select! {
                changed = standing.changed() => if changed.is_err() { return },
                () = clock::pause(valid_for.unwrap_or(Duration::MAX)) => {}
            }
            let status = standing.borrow_and_update().clone();
            let why = why_shut_out(&status);
            publish.send_if_modified(|known| std::mem::replace(known, why) != why);
        }
    });
    shut_out
}

fn why_shut_out(status: &IdentityStatus) -> Option<ShutOut> {
    match status.refusal {
        Some(Refusal::Fenced { .. }) => Some(ShutOut::Fenced),
        Some(_) => Some(ShutOut::Removed),
        None => status.problem(clock::now().into()).map(|_| ShutOut::Expired),
    }
}

/// Collects the inputs of the view.
pub(super) fn view_inputs(
    (config, has_flat_network): (&GatewayConfig, bool),
    (member, handle): (&EnrolledGateway, &Handle),
    catalog: &SharedWatch<LocalCatalog>,
    peers: &SharedWatch<PeerTable>,
    paths: &PathTable,
    health: SharedWatch<LocalHealth>,
    shut_out: watch::Receiver<Option<ShutOut>>,
) -> publish::ViewInputs {
    publish::ViewInputs {
        site: Arc::new(config.site()),
        vip_range: config.vip_range,
        ingress: config.ingress.as_ref().map(|ingress| ingress.gateway.as_str().into()),
        health_path: config.ingress.as_ref().and_then(|ingress| ingress.health_path.clone()),
        pod_networks: config.pod_networks.iter().map(|(network, whose)| (*network, whose.clone())).collect(),
        has_flat_network,
        has_brownout_failover: config.brownout_failover,
        has_overload_protection: config.overload_protection,
        residency: config.data_residency.clone(),
        forwarders: Arc::new(config.objects.trusted_forwarders()),
        shut_out,
        registry: handle.registry(),
        catalog: catalog.clone(),
        peers: peers.clone(),
        targets: paths.watch_dial_targets(),
        health,
        history: watch::Sender::new(super::history::load(&member.data)),
        status: handle.status(),
    }
}

/// Returns where services listen for clients without a sidecar: in `vip_range`, or on ports assigned in Kubernetes.
pub(super) fn vip_bindings(
    config: &GatewayConfig,
    catalog: &watch::Receiver<Arc<LocalCatalog>>,
    shutdown: &CancellationToken,
) -> anyhow::Result<VipBinding> {
    Ok(match (&config.source, config.vip_range.zip(config.vip_port)) {
        (CatalogSource::Api(_), _) => VipBinding::Assigned(config.listen.east_west.ip(), catalog.clone()),
        (_, Some((range, port))) => {
            VipBinding::Redirected(RedirectedPort::start(range, port, shutdown.clone()).context("vip_port")?)
        }
        (_, None) => VipBinding::Virtual,
    })
}

/// Starts service discovery for the local cluster. Returns the object source, the service catalog, the instances'
/// health, and the fetched resources.
pub(super) async fn watch_services(
    config: &GatewayConfig,
    is_in_pod: bool,
    infrastructure: SharedWatch<ClusterInfrastructure>,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> anyhow::Result<(ObjectSource, SharedWatch<LocalCatalog>, SharedWatch<LocalHealth>, Fetched)> {
    let options = ReadOptions { has_gateways: is_in_pod && config.ingress.is_none(), ..config.manifest_rules() };
    let source = match &config.source {
        CatalogSource::Manifests(directory) => {
            ObjectSource::directory(directory, options, Some(config.data_dir.join(MANIFESTS_FILE))).await?
        }
        CatalogSource::Api(ApiServer::Kubernetes) => {
            ObjectSource::kubernetes(options, config.data_dir.join(CATALOG_FILE)).await?
        }
    };
    let catalog = catalog(source.state(), tasks, shutdown.clone());
    let allow_loopback = is_loopback(config.listen.east_west.ip());
    let servers = FetchAllowlist { allow_loopback, listed: config.objects.fetch_hosts.clone() };
    let problems = FetchProblems::default();
    let permissions = config.objects.host_permissions();
    let inputs = HostInputs { resolver: Resolver::default(), permissions, infrastructure, problems: problems.clone() };
    let catalog = hosts::resolved(catalog, inputs, &config.data_dir, tasks, shutdown).await;
    let unknown_keys = Arc::default();
    let (catalog, token_keys) = token_keys::resolved(
        catalog,
        &config.data_dir,
        servers.clone(),
        problems.clone(),
        Arc::clone(&unknown_keys),
        tasks,
        shutdown,
    )
    .await;
    let places = plugins::ProgramSources { directory: config.objects.plugins.clone(), servers };
    let (catalog, programs) = plugins::resolved(catalog, places, problems.clone(), tasks, shutdown);
    let file = StateFile::new(&config.data_dir, PROBES_FILE);
    let failed = watch::Sender::new(file.load());
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(file.save_changes(failed.subscribe())));
    let (catalog, health) = probe::start(catalog, failed, shutdown.clone()).await;
    Ok((source, catalog, health, Fetched { programs, token_keys, unknown_keys, problems }))
}

/// Starts recording the certificates of the service source and its catalog. The listeners add their own.
pub(super) fn watch_certificates(
    config: &GatewayConfig,
    catalog: SharedWatch<LocalCatalog>,
    tasks: &TaskTracker,
    shutdown: &CancellationToken,
) -> HeldCertificates {
    let certificates = HeldCertificates::default();
    if matches!(config.source, CatalogSource::Api(_)) {
        certificates.record_kubeconfig();
    }
    tasks.spawn(shutdown.clone().run_until_cancelled_owned(certificates.clone().follow_backends(catalog)));
    certificates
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
    fetched: &Fetched,
    shutdown: &CancellationToken,
) -> (DataPlane, MetricsRegistry) {
    let mut registry = MetricsRegistry::default();
    let mut metrics = Metrics::register_at_gateway(&mut registry);
    metrics.unknown_keys = fetched.unknown_keys.clone();
    let istiod = config.istio.clone().map(|istio| Istiod::start(istio, &mut registry, shutdown));
    (DataPlane::of_gateway(view, identity, Arc::new(metrics), config.client_limits, istiod), registry)
}
