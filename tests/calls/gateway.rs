//! The parts of a gateway that all simulated federations run: its links to other gateways, its relay, its view and its
//! listeners.

use std::net::{IpAddr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;

use isthmus_config::GatewayConfig;
use isthmus_federation::data_dir::DataDir;
use isthmus_federation::dial::{Dialer, Siblings};
use isthmus_federation::{RegistryStatus, publish, serve};
use isthmus_identity::LiveIdentity;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::health::{LocalHealth, PeerTable};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::node::NodeId;
use isthmus_model::rules::telemetry::{LogFilter, PerSide, TelemetrySettings};
use isthmus_model::view::View;
use isthmus_proxy::listeners::{BoundListener, ListenerRole};
use isthmus_proxy::net::preface::LoadBalancers;
use isthmus_proxy::{DataPlane, Metrics};
use isthmus_settings::sidecar::OUTBOUND_PORT;
use isthmus_wire::peer::health_server::HealthServer;
use isthmus_wire::peer::link_server::LinkServer;
use isthmus_wire::peer::relay_server::RelayServer;
use tempfile::TempDir;
use tokio::sync::{mpsc, watch};
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;
use tonic::service::Routes;

use super::federation::fixed;
use crate::listeners::control::ControlListener;
use crate::listeners::east_west::{EastWestListener, EastWestTargets};
use crate::peering::exchange::{HealthReporter, HealthService, LinkService};
use crate::peering::links::{Attacher, DialBackReceiver, InputChannels, LinkDriver, LinkDriverParts};
use crate::peering::paths::{GatewayConnector, Outbound, PathSettings, PathTable, Relay, RelayService};
use crate::sidecars::SidecarSources;
use crate::sidecars::quotas::Quotas;

/// Returns a gateway's configuration, with further `lines` of YAML.
pub(super) fn config(cluster: &ClusterName, address: IpAddr, lines: &str) -> GatewayConfig {
    let text =
        format!("federation: acme.mesh\ncluster: {cluster}\ndata_dir: d\nmanifests: m\naddress: {address}\n{lines}");
    GatewayConfig::parse(&text, Path::new("")).expect("valid")
}

pub(super) fn directory() -> TempDir {
    tempfile::tempdir().expect("a directory")
}

fn metrics() -> Metrics {
    Metrics::register(&mut Default::default())
}

/// Returns a data plane without an access log, which bypasses the test harness's output capture.
pub(super) fn data_plane(view: watch::Receiver<Arc<View>>, identity: LiveIdentity) -> DataPlane {
    let plane = DataPlane::new(view, None, identity, Arc::new(metrics()));
    let settings = TelemetrySettings { logged: PerSide::both(LogFilter::Off), ..TelemetrySettings::default() };
    plane.telemetry().set_settings(Arc::new(settings));
    plane
}

/// The state that a real gateway has after its enrollment.
pub(super) struct Member {
    pub(super) config: GatewayConfig,
    pub(super) data: PathBuf,
    pub(super) identity: LiveIdentity,
    pub(super) registry: watch::Receiver<Arc<Registry>>,
    /// The first voter is the leader.
    pub(super) voters: Vec<NodeId>,
    pub(super) siblings: Option<Siblings>,
}

pub(super) struct Gateway {
    pub(super) peers: watch::Receiver<Arc<PeerTable>>,
    pub(super) paths: PathTable,
    pub(super) relay: Relay,
    pub(super) sources: SidecarSources,
    member: Member,
    quotas: Quotas,
    dialed: DialBackReceiver,
    outbound: Outbound,
    shutdown: CancellationToken,
}

impl Gateway {
    /// Starts the gateway's links to the other gateways.
    pub(super) fn start(member: Member, shutdown: CancellationToken) -> Self {
        let Member { config, identity, registry, voters, .. } = &member;
        let own = registry.borrow().member(&config.cluster, &config.gateway).expect("a member").0;
        let status =
            fixed(RegistryStatus { leader: voters.first().copied(), voters: voters.clone(), ..Default::default() });
        let quotas = Quotas::new(status.clone());
        let paths = PathTable::default();
        let sources = SidecarSources::default();
        let settings = PathSettings::new(config, config.listen.control);
        let connector = GatewayConnector::new(config).without_environment_proxy();
        let dialer = Dialer::new(config.federation.clone(), identity.clone(), connector.direct_connector())
            .with_siblings(config.cluster.clone(), member.siblings.clone());

        let (table, peers) = watch::channel(Arc::default());
        let (attacher, dialed) = Attacher::new(dialer.clone(), connector.clone(), identity, shutdown.clone());
        let relay = Relay::new(true, registry.clone(), peers.clone(), &metrics());
        let driver = LinkDriver::new(LinkDriverParts {
            own,
            cluster: config.cluster.clone(),
            settings: settings.clone(),
            data: DataDir::open(&member.data).expect("opens"),
            inputs: InputChannels::new(registry.clone(), status, Default::default(), sources.clone(), &relay, &paths),
            dialer,
            connector: connector.clone(),
            relay: relay.clone(),
            attacher,
            quotas: quotas.clone(),
            paths: paths.clone(),
            table,
        });
        tokio::spawn(shutdown.clone().run_until_cancelled_owned(driver.run()));
        let known = (peers.clone(), paths.clone());
        let outbound = Outbound::new(&settings, sources.clone(), known, (connector, relay.clone()), &metrics());
        Self { peers, paths, relay, sources, member, quotas, dialed, outbound, shutdown }
    }

    /// Starts to publish the gateway's view.
    pub(super) fn publish_view(
        &self,
        catalog: watch::Receiver<Arc<LocalCatalog>>,
        health: watch::Receiver<Arc<LocalHealth>>,
    ) -> watch::Receiver<Arc<View>> {
        let inputs = publish::ViewInputs {
            site: Arc::new(self.member.config.site()),
            vip_range: None,
            ingress: None,
            pod_networks: Default::default(),
            has_flat_network: false,
            has_brownout_failover: true,
            has_overload_protection: true,
            shut_out: fixed(None),
            health_path: None,
            residency: self.member.config.data_residency.clone(),
            forwarders: Default::default(),
            registry: self.member.registry.clone(),
            catalog,
            peers: self.peers.clone(),
            targets: self.paths.watch_dial_targets(),
            health,
            history: Default::default(),
            status: fixed(Default::default()),
        };
        publish::start(inputs, self.shutdown.clone())
    }

    /// Serves the east-west port, the control port's forwarding, and the forward proxy, until the shutdown.
    pub(super) async fn serve(self, plane: DataPlane) {
        let routes = self.routes(&plane);
        let Self { member, relay, dialed, outbound, shutdown, .. } = self;
        let Member { config, siblings, .. } = member;

        let address = SocketAddr::new(config.listen.east_west.ip(), OUTBOUND_PORT);
        let role = ListenerRole::ForwardProxy { sources: Arc::default() };
        let forward_proxy = BoundListener::bind(address, plane.clone(), role).expect("bound");
        tokio::spawn(forward_proxy.serve(shutdown.clone()));
        let control = ControlListener::bind(config.listen.control).expect("bound");
        tokio::spawn(control.serve(plane.clone(), mpsc::channel(1).0, outbound, shutdown.clone()));

        let targets = EastWestTargets {
            gateway: config.gateway,
            siblings,
            gateway_server: serve::start(routes, serve::RpcLimits::GATEWAYS, &TaskTracker::new(), shutdown.clone()),
            newcomer_server: mpsc::channel(1).0,
            relay,
        };
        let listener = EastWestListener::bind(config.listen.east_west, LoadBalancers::new(&[], "")).expect("bound");
        listener.serve(plane, targets, dialed, shutdown).await;
    }

    fn routes(&self, plane: &DataPlane) -> Routes {
        let reporter = HealthReporter {
            view: plane.watch_view(),
            identity: plane.identity().clone(),
            quotas: self.quotas.clone(),
            live: Default::default(),
            watchers: self.paths.watchers().clone(),
        };
        let health = HealthService {
            replica: None,
            cluster: self.member.config.cluster.clone(),
            report: reporter.start(),
            quotas: self.quotas.clone(),
            paths: self.paths.clone(),
            sources: self.sources.clone(),
            shutdown: self.shutdown.clone(),
        };
        let relay = RelayService { relay: self.relay.clone(), shutdown: self.shutdown.clone() };
        Routes::new(HealthServer::new(health))
            .add_service(LinkServer::new(LinkService::default()))
            .add_service(RelayServer::new(relay))
    }
}
