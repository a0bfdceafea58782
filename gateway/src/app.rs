//! The gateway's startup and shutdown.
//!
//! The order matters: bind the listeners whose addresses others know, establish membership, start the replica, then the
//! readers of the view, and report readiness last.

mod direct_only;
mod enroll;
mod history;
mod infrastructure;
mod inputs;
mod path_discovery;
mod peer_tasks;
mod signals;
mod stop;

use std::ops::ControlFlow;
use std::sync::Arc;

use anyhow::Context;
use enroll::{enroll, join_again};
use futures_util::future::OptionFuture;
use infrastructure::watch_infrastructure;
use inputs::{
    bind_east_west, data_plane, replica_options, view_inputs, vip_bindings, watch_certificates, watch_services,
    watch_shut_out,
};
use isthmus_config::{GatewayConfig, GatewayPod};
use isthmus_dns::{DnsConfig, DnsServer};
use isthmus_federation::own_identity::{OwnIdentity, PeerDialOptions};
use isthmus_federation::{Handle, LocalReplica, publish, serve};
use isthmus_identity::{BearerToken, CLOCK_SKEW, LiveIdentity};
use isthmus_model::view::View;
use isthmus_proxy::DataPlane;
use isthmus_proxy::listeners::{BoundListener, ClientSources, ListenerRole};
use isthmus_proxy::net::accept::retry_while_in_use;
use isthmus_proxy::net::unix::UnixServer;
use isthmus_sources::ObjectSource;
use isthmus_wire::control::control_server::ControlServer;
use isthmus_wire::observe::diagnosis_server::DiagnosisServer;
use isthmus_wire::observe::traffic_server::TrafficServer;
use isthmus_wire::peer::health_server::HealthServer;
use isthmus_wire::peer::link_server::LinkServer;
use isthmus_wire::peer::relay_server::RelayServer;
use isthmus_wire::peer::sibling_server::SiblingServer;
use path_discovery::PathComponents;
use peer_tasks::start_registry_tasks;
use prometheus_client::registry::Registry as MetricsRegistry;
use tokio::sync::watch;
use tokio_util::sync::CancellationToken;
use tokio_util::task::TaskTracker;

use crate::admin::backups;
use crate::admin::{AdminServer, DiagnosisService, invite_sibling, reader_router};
use crate::discovery::catch_up::{CatchUp, Knowledge};
use crate::discovery::plugins;
use crate::kube::{InPod, LeaderInputs};
use crate::listeners::control::{self, ControlListener, ControlService};
use crate::listeners::east_west::{EastWestListener, EastWestTargets};
use crate::listeners::ingress;
use crate::listeners::vips::VipListeners;
use crate::observe::events;
use crate::observe::own_telemetry;
use crate::observe::state::AdminState;
use crate::observe::telemetry::{Exposition, TelemetryListeners};
use crate::peering::exchange::{
    HealthReporter, HealthService, LinkService, OtherGateways, SiblingService, TrafficService, publish_demand,
};
use crate::peering::links::DialBackReceiver;
use crate::peering::paths::{GatewayConnector, Outbound, PathTable, Relay, RelayService};
use crate::sidecars::live::Live;
use crate::sidecars::quotas::Quotas;
use crate::sidecars::rotation::OwnRotation;
use crate::sidecars::{PlaintextTracker, RefusedSidecars, SidecarSources};

/// The largest control message from a sidecar, such as a subscription to services or a certificate request.
const CONTROL_MESSAGE_LEN_MAX: usize = 1 << 20;

/// Runs a gateway until SIGTERM or SIGINT. Blocks instead of being `async`; [`isthmus_proxy::app::run`] says why.
///
/// # Errors
/// The reason why the gateway did not start.
pub fn run(config: GatewayConfig, join: Option<BearerToken>, pod: Option<GatewayPod>) -> anyhow::Result<()> {
    let config = Arc::new(config);
    // Start a new runtime after each rejoin, so that no task of the previous membership survives.
    loop {
        let serving = serve_membership(config.clone(), join.clone(), pod.clone());
        if isthmus_proxy::workers::block_on(None, serving)??.is_break() {
            return Ok(());
        }
    }
}

/// Runs the gateway. Returns `Break` after a shutdown signal, or `Continue` if the gateway has rejoined and must
/// restart as a new member.
async fn serve_membership(
    config: Arc<GatewayConfig>,
    join: Option<BearerToken>,
    pod: Option<GatewayPod>,
) -> anyhow::Result<ControlFlow<()>> {
    isthmus_proxy::net::accept::raise_file_limit();
    tokio::spawn(isthmus_proxy::memory::watch(isthmus_proxy::memory::GATEWAY_SIZE));
    let stop = CancellationToken::new();
    let shutdown = CancellationToken::new();
    let tasks = TaskTracker::new();
    tasks.spawn(signals::cancel_on_signal(stop.clone()));
    tokio::spawn(isthmus_identity::clock::watch());
    let started = tokio::select! {
        started = Box::pin(RunningGateway::start(config, join.clone(), pod, shutdown.clone())) => started,
        () = stop.cancelled() => return Ok(ControlFlow::Break(())),
    };
    let gateway = started.inspect_err(|_| stop.cancel())?;
    if stop.run_until_cancelled(Box::pin(join_again(&gateway.state, join))).await.is_some() {
        tracing::warn!("this gateway has joined again with new keys; restarting");
        shutdown.cancel();
        let drain = gateway.context.config.drain;
        gateway.finish(drain).await;
        return Ok(if stop.is_cancelled() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) });
    }
    tracing::info!("stopping");
    let drain = gateway.leave().await;
    gateway.finish(drain).await;
    Ok(ControlFlow::Break(()))
}

/// A running gateway.
struct RunningGateway {
    replica: LocalReplica,
    context: GatewayContext,
    state: AdminState,
    catch_up: CatchUp,
    outbound: Outbound,
    /// Cancelled to stop the tasks that another gateway of the cluster can take over.
    leaving: CancellationToken,
    /// The source of services, which watches the manifests or the Kubernetes API until dropped.
    source: ObjectSource,
}

/// The state that the listeners and tasks share.
struct GatewayContext {
    config: Arc<GatewayConfig>,
    view: watch::Receiver<Arc<View>>,
    plane: DataPlane,
    quotas: Quotas,
    paths: PathTable,
    sources: SidecarSources,
    knowledge: watch::Sender<Knowledge>,
    tasks: TaskTracker,
    shutdown: CancellationToken,
    /// The listeners that carry calls.
    listener_tasks: TaskTracker,
    /// Drains the listeners for clients without a sidecar, at the shutdown or before it.
    close_client_ports: CancellationToken,
}

impl RunningGateway {
    /// Starts a gateway. When this returns, every listener is bound and served.
    ///
    /// # Errors
    /// The reason why the gateway did not start.
    async fn start(
        config: Arc<GatewayConfig>,
        join: Option<BearerToken>,
        pod: Option<GatewayPod>,
        shutdown: CancellationToken,
    ) -> anyhow::Result<Self> {
        let pod = OptionFuture::from(pod.map(|pod| InPod::watch(pod, &config, &shutdown))).await.transpose()?;
        let east_west = retry_while_in_use(async || bind_east_west(&config, pod.is_some())).await?;
        let control = retry_while_in_use(async || ControlListener::bind(config.listen.control)).await?;
        let connector = GatewayConnector::new(&config);
        let paths = PathTable::default();
        let mut member = enroll(&config, east_west.local_addr(), join, pod.as_ref(), &connector).await?;
        let direct_only::EffectiveSettings { config, connector, has_flat_network } =
            direct_only::apply_defaults(config, connector, &member.data)?;
        let admin = retry_while_in_use(async || AdminServer::bind(&config).await).await?;
        let control_socket = config.control_socket.as_ref().map(control::bind).transpose().context("control_socket")?;

        let tasks = TaskTracker::new();
        let identity = LiveIdentity::new();
        let (own_identity, authority) = OwnIdentity::start(&member, identity.clone())?;
        let options = replica_options(&config, pod.as_ref(), &connector, &paths);
        let replica = LocalReplica::start(&mut member, identity.clone(), options, shutdown.clone()).await?;
        let handle = replica.handle().clone();
        let standing = own_identity.membership_status();
        let ways = PeerDialOptions { connectors: connector.join_connectors(), peers: config.join.peers.clone() };
        tasks.spawn(own_identity.run(handle.clone(), ways, shutdown.clone()));
        let rotation = OwnRotation::new(member.node, handle.clone(), identity.clone(), authority);

        let infrastructure = watch_infrastructure(config.clone(), handle.registry(), pod.as_ref(), &tasks, &shutdown);
        let (source, catalog, health, fetched) =
            watch_services(&config, pod.is_some(), infrastructure, &tasks, &shutdown).await?;
        let quotas = Quotas::new(handle.status());
        let (peer_table, peers) = watch::channel(Arc::default());
        start_registry_tasks(&handle, member.node, (&config, &catalog, &peers), &tasks, &shutdown);
        let shut_out = watch_shut_out(standing.clone(), identity.clone());
        let inputs =
            view_inputs((&config, has_flat_network), (&member, &handle), &catalog, &peers, &paths, health, shut_out);
        tasks.spawn(history::save_on_change(config.data_dir.clone(), inputs.history.subscribe(), shutdown.clone()));
        let view = publish::start(inputs, shutdown.clone());

        let (plane, mut metrics) = data_plane(&config, view, identity, &fetched, &shutdown);
        let bindings = vip_bindings(&config, &catalog, &shutdown)?;
        let vips = VipListeners::new(plane.clone(), bindings, config.trusted_proxies.clone());
        let context = GatewayContext::new(config, plane, quotas, paths, tasks, shutdown);
        let bound = [east_west.local_addr(), control.local_addr()];
        let PathComponents { relay, dialed, outbound } =
            context.start_path_discovery((&member, &handle), peer_table, connector, bound, pod.as_ref());
        let replicating = handle.clone();
        let state = AdminState {
            config: context.config.clone(),
            snapshots: context.view.clone(),
            registry: handle.registry(),
            status: handle.status(),
            standing,
            source: source.state(),
            catalog: catalog.clone(),
            peers: peers.clone(),
            vips: vips.served(),
            replicas: Arc::new(move || replicating.replicas()),
            replica: Some(handle.clone()),
            plane: Some(context.plane.clone()),
            refused: RefusedSidecars::default(),
            empty_services: context.plane.empty_services().clone(),
            attached: rotation.attached().clone(),
            live: Live::default(),
            others: Some(OtherGateways::new(handle.clone(), member.node, handle.cluster().clone(), peers.clone())),
            plaintext: PlaintextTracker::default(),
            fetched,
            plugins: context.plane.plugins().states(),
            paths: context.paths.clone(),
            istiod: context.plane.istiod().cloned(),
            certificates: watch_certificates(&context.config, catalog, &context.tasks, &context.shutdown),
            proposals: handle.clone().into(),
            opening_key: member.opening_key.clone(),
            pod: pod.clone(),
        };
        own_telemetry::start(&state, &context.plane, &context.tasks, &context.shutdown);
        context.serve_gateways(east_west, (relay, dialed), &replica, &state);
        context.serve_sidecars(control, control_socket, outbound.clone(), rotation, &state);
        let catch_up = context.catch_up(member.node, &handle, &source, &state).await;
        let leaving = context.shutdown.child_token();
        if let Some(pod) = pod {
            context.serve_kubernetes(pod, &state, &handle, &leaving).await?;
        }
        context.serve_clients(vips, &mut metrics, &state).await?;
        context.serve_operators(admin, state.clone(), metrics).await?;
        context.announce();
        Ok(Self { replica, context, state, catch_up, outbound, leaving, source })
    }
}

impl GatewayContext {
    fn new(
        config: Arc<GatewayConfig>,
        plane: DataPlane,
        quotas: Quotas,
        paths: PathTable,
        tasks: TaskTracker,
        shutdown: CancellationToken,
    ) -> Self {
        Self {
            config,
            view: plane.watch_view(),
            plane,
            quotas,
            paths,
            sources: SidecarSources::default(),
            knowledge: watch::Sender::new(Knowledge::Incomplete),
            tasks,
            listener_tasks: TaskTracker::new(),
            close_client_ports: shutdown.child_token(),
            shutdown,
        }
    }

    /// Runs `task` until shutdown.
    fn spawn(&self, task: impl Future<Output = ()> + Send + 'static) {
        self.tasks.spawn(self.shutdown.clone().run_until_cancelled_owned(task));
    }

    /// Serves the east-west port: other gateways, joining gateways, and sessions for this cluster's services.
    fn serve_gateways(
        &self,
        listener: EastWestListener,
        (relay, dialed): (Relay, DialBackReceiver),
        replica: &LocalReplica,
        state: &AdminState,
    ) {
        self.spawn(self.quotas.clone().report_own_usage(self.plane.clone()));
        let view = self.view.clone();
        let quotas = self.quotas.clone();
        let live = state.live.clone();
        self.spawn(publish_demand(live.clone(), quotas.clone(), view.clone(), self.paths.clone()));
        let identity = self.plane.identity().clone();
        let watchers = self.paths.watchers().clone();
        let health = HealthServer::new(HealthService {
            replica: Some(replica.handle().clone()),
            cluster: self.config.cluster.clone(),
            report: HealthReporter { view, identity, quotas, live, watchers }.start(),
            quotas: self.quotas.clone(),
            paths: self.paths.clone(),
            sources: self.sources.clone(),
            shutdown: self.shutdown.clone(),
        });
        let relays = RelayServer::new(RelayService { relay: relay.clone(), shutdown: self.shutdown.clone() });
        let traffic = TrafficServer::new(TrafficService {
            live: state.live.clone(),
            attached: state.attached.clone(),
            own: (self.config.cluster.clone(), self.config.gateway.clone()),
            registry: state.registry.clone(),
            view: self.view.clone(),
        });
        let routes = replica.gateway_services().add_service(health).add_service(traffic);
        let routes = routes.add_service(LinkServer::new(LinkService::default())).add_service(relays);
        let routes = routes.add_service(DiagnosisServer::new(DiagnosisService(state.clone())));
        let routes = routes.add_service(SiblingServer::new(SiblingService {
            cluster: self.config.cluster.clone(),
            token_keys: state.fetched.token_keys.clone(),
            source: state.source.clone(),
            shutdown: self.shutdown.clone(),
        }));
        let gateway_server = serve::start(routes, serve::RpcLimits::GATEWAYS, &self.tasks, self.shutdown.clone());
        let newcomer_server = serve::start(
            replica.join_services(),
            serve::RpcLimits::JOINING_GATEWAYS,
            &self.tasks,
            self.shutdown.clone(),
        );
        let gateway = self.config.gateway.clone();
        let siblings = state.pod.as_ref().map(|pod| pod.siblings.clone());
        let targets = EastWestTargets { gateway, siblings, gateway_server, newcomer_server, relay };
        self.listener_tasks.spawn(listener.serve(self.plane.clone(), targets, dialed, self.shutdown.clone()));
    }

    /// Starts the Kubernetes tasks: inviting sibling gateways, injecting sidecars and, on the leader, writing objects.
    async fn serve_kubernetes(
        &self,
        pod: InPod,
        state: &AdminState,
        replica: &Handle,
        leaving: &CancellationToken,
    ) -> anyhow::Result<()> {
        let inviter = state.clone();
        let contact = self.config.listen.east_west;
        let inviting = pod.clone().invite(Box::new(move |ttl| Box::pin(invite_sibling(inviter.clone(), contact, ttl))));
        self.tasks.spawn(leaving.clone().run_until_cancelled_owned(inviting));
        if let Some(injector) = state.injector() {
            injector.serve(reader_router(state.clone()), self.shutdown.clone()).await?;
        }
        let proxies = ingress::FrontProxies::from_config(&self.config);
        let unusable_secrets = match self.config.ingress {
            None => {
                plugins::wait_for_ingress_programs(&self.plane, &state.fetched.problems).await;
                let certificates = state.certificates.clone();
                pod.serve_ingress(&self.plane, proxies, certificates, &self.listener_tasks, &self.close_client_ports)
                    .await
            }
            Some(_) => watch::Sender::default().subscribe(),
        };
        let leading = pod.lead(LeaderInputs {
            cluster: self.config.cluster.clone(),
            registry: state.registry.clone(),
            source: state.source.clone(),
            view: self.view.clone(),
            peers: state.peers.clone(),
            unusable_secrets,
            knowledge: self.knowledge.subscribe(),
            fetch_problems: state.fetched.problems.clone(),
            ingress: self.config.ingress.as_ref().map(|ingress| ingress.gateway.clone()),
            objects: Arc::new(self.config.objects.clone()),
            configures_dns: self.config.dns.configure,
            replica: replica.clone(),
            certificate_ttl: self.config.workload_certificate_ttl + CLOCK_SKEW,
        });
        self.tasks.spawn(leaving.clone().run_until_cancelled_owned(leading));
        Ok(())
    }

    /// Serves the control port and socket, and runs root rotations, which wait for the attached sidecars.
    fn serve_sidecars(
        &self,
        listener: ControlListener,
        socket: Option<UnixServer>,
        outbound: Outbound,
        rotation: OwnRotation,
        state: &AdminState,
    ) {
        let users = self.config.control_socket.as_ref().map(|socket| socket.workloads.clone());
        let service = ControlService::new(control::ControlContext {
            site: self.config.site(),
            authority: rotation.authority().clone(),
            certificate_ttl: self.config.workload_certificate_ttl,
            users: users.unwrap_or_default(),
            registry: state.registry.clone(),
            view: self.view.clone(),
            knowledge: self.knowledge.subscribe(),
            attached: rotation.attached().clone(),
            sources: self.sources.clone(),
            reviewer: state.pod.as_ref().map(|pod| pod.reviewer(&self.config.site().trust_domain())),
            refused: state.refused.clone(),
            empty_services: state.empty_services.clone(),
            plaintext: state.plaintext.clone(),
            unknown_keys: state.fetched.unknown_keys.clone(),
            quotas: self.quotas.clone(),
            live: state.live.clone(),
            programs: state.fetched.programs.clone(),
            telemetry: Arc::new(self.config.telemetry()),
            shutdown: self.shutdown.clone(),
        });
        self.tasks.spawn(rotation.run(self.shutdown.clone()));
        let control = ControlServer::new(service).max_decoding_message_size(CONTROL_MESSAGE_LEN_MAX);
        if let Some(socket) = socket {
            self.tasks.spawn(socket.serve(control.clone(), self.shutdown.clone()));
        }
        let routes = tonic::service::Routes::new(control);
        let server = serve::start(
            routes,
            serve::RpcLimits::for_unauthenticated(control::STREAMS_PER_CONNECTION),
            &self.tasks,
            self.shutdown.clone(),
        );
        self.listener_tasks.spawn(listener.serve(self.plane.clone(), server, outbound, self.shutdown.clone()));
    }

    /// Serves DNS, the forward proxy and the virtual addresses for clients without a sidecar, and the ingress.
    async fn serve_clients(
        &self,
        vips: VipListeners,
        metrics: &mut MetricsRegistry,
        AdminState { fetched, certificates, .. }: &AdminState,
    ) -> anyhow::Result<()> {
        let dns_metrics = Arc::new(isthmus_dns::DnsMetrics::default());
        dns_metrics.register(metrics.sub_registry_with_prefix("isthmus"));
        let listen = self.config.listen.dns;
        let advertised = self.config.advertised_addresses().next().map(|advertised| advertised.ip());
        let dns = DnsConfig {
            listen: vec![listen],
            servers: if listen.ip().is_unspecified() { advertised.into_iter().collect() } else { vec![listen.ip()] },
            upstreams: self.config.dns.upstreams.clone(),
            forward_for: self.config.dns.forward_for.clone(),
            ..DnsConfig::default()
        };
        let bind = async || DnsServer::bind(dns.clone(), self.view.clone(), dns_metrics.clone()).await;
        let dns = retry_while_in_use(bind).await?;
        self.tasks.spawn(dns.serve(self.shutdown.clone()));
        let sources = Arc::new(ClientSources::of_gateway(self.config.egress_sources.clone()));
        let role = ListenerRole::ForwardProxy { sources };
        let bind = async || BoundListener::bind(self.config.listen.egress, self.plane.clone(), role.clone());
        let egress = retry_while_in_use(bind).await?;
        let trusted = &self.config.trusted_proxies;
        self.listener_tasks.spawn(egress.with_trusted_proxies(trusted.clone()).serve(self.close_client_ports.clone()));
        self.listener_tasks.spawn(vips.run(self.close_client_ports.clone()));
        let extending =
            plugins::run(self.plane.clone(), fetched.programs.clone(), self.config.objects.plugin_memory.get());
        // Plug-ins run until the runtime ends, because requests still arrive after the shutdown has begun.
        tokio::spawn(extending);
        if let Some(config) = &self.config.ingress {
            plugins::wait_for_ingress_programs(&self.plane, &fetched.problems).await;
            let proxies = ingress::FrontProxies::from_config(&self.config);
            ingress::start(
                config,
                proxies,
                certificates.clone(),
                &self.plane,
                &self.listener_tasks,
                &self.close_client_ports,
            )
            .await?;
        }
        Ok(())
    }

    /// Serves the admin API, metrics and readiness, and starts scheduled backups and the history of events.
    async fn serve_operators(
        &self,
        admin: AdminServer,
        state: AdminState,
        metrics: MetricsRegistry,
    ) -> anyhow::Result<()> {
        if let Some(schedule) = self.config.backup.clone() {
            self.spawn(backups::keep(state.clone(), schedule));
        }
        let telemetry = retry_while_in_use(async || TelemetryListeners::bind(&self.config.listen).await).await?;
        let metrics = Exposition::new(state.clone(), metrics, self.plane.metrics().clone());
        self.tasks.spawn(telemetry.serve(state.clone(), metrics.clone(), self.shutdown.clone()));
        self.tasks.spawn(events::start_journal(state.clone(), self.shutdown.clone()));
        self.tasks.spawn(admin.serve(state, metrics, self.shutdown.clone()));
        Ok(())
    }

    fn announce(&self) {
        let GatewayConfig { federation, cluster, gateway, listen, .. } = &*self.config;
        tracing::info!(%federation, %cluster, %gateway, east_west = %listen.east_west, dns = %listen.dns, "serving");
    }
}
