//! The sidecar's composition: agent, data plane, its two listeners, a status port and the Workload API.
//!
//! Order matters twice. On start, everything is bound before anything serves, so that an address in use is an error and
//! leaves no half-started sidecar. On shutdown, the inbound port drains first, then the outbound port, and the agent
//! stops last: requests in flight may still need a lookup or a renewed certificate.

use std::io::Write;
use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, anyhow};
use clap::Parser;
use futures_util::future::join_all;
use isthmus_model::view::View;
use isthmus_settings::log::{SingleLineFormat, has_colours};
use isthmus_wire::plugin::MEMORY_MAX;
use prometheus_client::registry::Registry;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{SignalKind, signal};
use tokio_util::sync::CancellationToken;
use tracing::{info, warn};
use tracing_subscriber::filter::Targets;
use tracing_subscriber::layer::SubscriberExt;
use tracing_subscriber::util::SubscriberInitExt;

use crate::agent::{Agent, AgentHandle};
use crate::app_health::AppHealthChecks;
use crate::config::SidecarConfig;
use crate::data_plane::DataPlane;
use crate::istiod::Istiod;
use crate::listeners::{BoundListener, ClientSources, Inbound, ListenerRole, OutboundPolicy};
use crate::memory;
use crate::metrics::Metrics;
use crate::net::accept::{BindError, retry_while_in_use};
use crate::net::redirect_check::watch_rules;
use crate::net::socket::loopback;
use crate::net::unix;
use crate::redirect::{self, RedirectArgs};
use crate::status::{Scraper, StatusListener};
use crate::workload_api::WorkloadApi;

/// Index of the status port in `Workload::own_ports`.
const METRICS: usize = 2;
/// On shutdown, the outbound port closes once the application has begun no request for this long.
const LAST_CALL_WITHIN: Duration = Duration::from_secs(1);
/// The most worker threads: more than a sidecar's machine has to spare.
const THREADS_MAX: u16 = 64;

/// The sidecar proxy of Isthmus: gives one workload its identity, reaches services of the whole federation
/// for it, and admits callers from there.
#[derive(Clone, Debug, Parser)]
#[command(name = "isthmus-proxy", version, after_help = EXAMPLES, subcommand_negates_reqs = true, args_conflicts_with_subcommands = true)]
pub struct Args {
    /// Configuration file, YAML.
    #[arg(short, long, value_name = "FILE", required_unless_present = "config_text")]
    pub config: Option<PathBuf>,
    /// The configuration itself, in place of a file.
    #[arg(long, value_name = "YAML", conflicts_with = "config")]
    pub config_text: Option<String>,
    /// Print the effective configuration, without the token's secret, and exit.
    #[arg(long)]
    pub print_config: bool,
    /// Validate the configuration and exit.
    #[arg(long)]
    pub check: bool,
    /// The log level, instead of the configuration's, e.g. warn or info,isthmus_proxy=debug.
    #[arg(long, value_name = "LEVEL")]
    pub log: Option<Targets>,
    /// Worker threads. One, the calling thread itself, takes the least memory.
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = clap::value_parser!(u16).range(1..=i64::from(THREADS_MAX)))]
    pub threads: u16,
    /// A command that runs instead of the sidecar.
    #[command(subcommand)]
    pub command: Option<Command>,
}

/// Other things than running.
#[derive(Clone, Debug, clap::Subcommand)]
pub enum Command {
    /// Lead TCP connections through the sidecar, by nftables rules
    Redirect(RedirectArgs),
}

const EXAMPLES: &str = "\
Examples:
  A workload token, on one of the cluster's gateways:
    isthmus --admin unix:PATH token create --workload shop/reviews --ttl 720h > token
  The smallest configuration, sidecar.yaml:
    token_file: token
    gateways: [10.0.0.5:15012]
    workload_address: 10.0.7.21
  Validate it, see what it means, run it:
    isthmus-proxy --config sidecar.yaml --check
    isthmus-proxy --config sidecar.yaml --print-config
    isthmus-proxy --config sidecar.yaml
  Call a service of the federation through it:
    curl -x http://10.0.7.21:15001 http://reviews.shop.svc.clusterset.local:9080/

Signals:
  SIGTERM, SIGINT   stop accepting, let requests finish for drain_seconds, exit";

/// Returns a builder for a multi-threaded runtime that serves many clients fairly. Beyond 256 ready tasks, a Tokio
/// worker moves tasks to the global queue, which by default it polls only about every 200 µs. A few clients would then
/// starve the rest.
#[must_use]
pub fn multi_thread_builder() -> Builder {
    let mut builder = Builder::new_multi_thread();
    builder.global_queue_interval(2);
    builder.on_thread_park(memory::release_if_due);
    builder
}

/// The runtime for `threads` worker threads. One means only the calling thread: every thread costs a stack
/// and a malloc arena, and a sidecar should take few megabytes.
fn runtime(threads: u16) -> std::io::Result<Runtime> {
    let mut builder = match threads {
        0 | 1 => Builder::new_current_thread(),
        _ => multi_thread_builder(),
    };
    if threads > 1 {
        builder.worker_threads(usize::from(threads));
    }
    builder.enable_all().build()
}

/// Prints, validates, or runs the sidecar until SIGTERM or SIGINT, as `args` say. Sets up the process's log output.
///
/// This function blocks. The code of an `async fn` is generated by each crate that awaits it, so an async entry point
/// would have every binary compile the sidecar again, at that binary's optimization level.
///
/// # Errors
/// An invalid configuration, or an address that cannot be bound.
pub fn run(args: Args) -> anyhow::Result<()> {
    runtime(args.threads)?.block_on(execute(args))
}

async fn execute(args: Args) -> anyhow::Result<()> {
    if let Some(Command::Redirect(args)) = &args.command {
        return redirect::run(args);
    }
    let file = args.config.unwrap_or_else(|| "--config-text".into());
    let text = args.config_text;
    let mut config = match text {
        Some(text) => SidecarConfig::parse(&file, &text)?,
        None => SidecarConfig::load(&file)?,
    };
    config.log = args.log.unwrap_or(config.log);
    if args.print_config {
        write!(std::io::stdout(), "{config}").context("cannot write the configuration")?;
        return Ok(());
    }
    if args.check {
        writeln!(std::io::stdout(), "{}: valid", file.display()).context("cannot write the verdict")?;
        return Ok(());
    }
    start_log(config.log.clone());
    crate::net::accept::raise_file_limit();
    tokio::spawn(memory::watch(memory::SIDECAR_SIZE));
    let mut terminate = signal(SignalKind::terminate()).context("cannot listen for SIGTERM")?;
    let mut interrupt = signal(SignalKind::interrupt()).context("cannot listen for SIGINT")?;
    // Bind no listener until the redirection test has passed, so that the kubelet starts no other container before
    // then.
    if let Some(test) = &config.redirect_test {
        tokio::select! {
            () = test.run(config.agent.workload_address) => {}
            _ = terminate.recv() => return Ok(()),
        }
    }
    let bound = retry_while_in_use(async || BoundSidecar::bind(config.clone())).await;
    // The error's message already includes its causes, so the chain of sources is dropped.
    let sidecar = bound.map_err(|error| anyhow!("{error}"))?;
    let shutdown = CancellationToken::new();
    let stop = shutdown.clone();
    let signalled = async move {
        tokio::select! {
            _ = terminate.recv() => info!("SIGTERM: draining"),
            _ = interrupt.recv() => info!("SIGINT: draining"),
        }
        stop.cancel();
    };
    tokio::join!(Box::pin(sidecar.serve(shutdown)), signalled);
    Ok(())
}

/// Starts logging, for the rest of the process.
fn start_log(targets: Targets) {
    let lines = SingleLineFormat { has_colours: has_colours() };
    let stderr = tracing_subscriber::fmt::layer().with_writer(move || lines).with_ansi(lines.has_colours);
    if tracing_subscriber::registry().with(targets).with(stderr).try_init().is_err() {
        warn!("logging is already initialized, so the sidecar's log configuration is ignored");
    }
}

/// A configured address that cannot be bound.
#[derive(Debug, thiserror::Error)]
pub enum ListenError {
    /// One of the listeners.
    #[error("{field}: {source}")]
    Address {
        /// The configuration field that has the address.
        field: &'static str,
        /// The cause.
        source: BindError,
    },
    /// The Workload API's socket.
    #[error("workload_api: {0}")]
    WorkloadApi(#[from] unix::UnixBindError),
}

/// A sidecar whose addresses are bound.
pub struct BoundSidecar {
    /// The agent, which provides the identity and the view.
    pub agent: AgentHandle,
    agent_shutdown: CancellationToken,
    plane: DataPlane,
    /// The listeners at the configured addresses, followed by the listeners for the other IP family.
    outbound: Vec<BoundListener>,
    inbound: Vec<BoundListener>,
    status: Option<StatusListener>,
    workload_api: Option<WorkloadApi>,
    /// Whether the workload's connections are redirected to this process, so that it needs the names of services.
    is_redirected: bool,
    outbound_policy: OutboundPolicy,
    drain: Duration,
}

impl BoundSidecar {
    /// Binds all addresses, then starts attaching to a gateway. Must be called within a tokio runtime.
    ///
    /// # Errors
    /// When an address cannot be bound.
    pub fn bind(config: SidecarConfig) -> Result<Self, ListenError> {
        let failed = |field| move |source| ListenError::Address { field, source };
        let mut registry = Registry::default();
        let metrics = Arc::new(Metrics::register(&mut registry));
        let mut workload = config.workload();
        let health_checks =
            AppHealthChecks { application: Some(config.application_address), by_name: config.health_checks.clone() };
        let agent_shutdown = CancellationToken::new();
        let agent = Agent::start(config.agent.clone(), metrics.clone(), agent_shutdown.clone());
        // The agent has not run yet. This guard stops it if an address cannot be bound.
        let undo = agent_shutdown.clone().drop_guard();
        let istiod = config.istio.clone().map(|istio| Istiod::start(istio, &mut registry, &agent_shutdown));
        let plane = DataPlane::of_sidecar(
            &agent,
            metrics.clone(),
            config.place.clone(),
            config.pod_cidrs.clone(),
            config.about.clone(),
            istiod.clone(),
        );
        let outbound = bind_outbound(&config, &plane).map_err(failed("outbound"))?;
        if config.redirect_test.is_none() {
            let needs_rules = config.inbound_mode == Inbound::Strict && !config.application_address.is_loopback();
            let watching = watch_rules(metrics.redirection_lost.clone(), needs_rules);
            tokio::spawn(agent_shutdown.clone().run_until_cancelled_owned(watching));
        }
        let scraper = config.application_metrics.map(|metrics| Scraper::new(config.application_address, metrics));
        let status =
            StatusListener::bind(config.listen.metrics, metrics, registry, agent.state.clone(), istiod, health_checks);
        let status = match status {
            Ok(status) => Some(status.with_scraper(scraper)),
            Err(error) if config.listen.metrics_optional => {
                warn!(address = %config.listen.metrics, %error, "/metrics and /readyz are not served, because the port is taken; set `metrics` to a free address");
                // The port belongs to another process, perhaps to the application.
                workload.own_ports[METRICS] = 0;
                None
            }
            Err(source) => return Err(failed("metrics")(BindError { address: config.listen.metrics, source })),
        };
        let other = workload
            .in_other_family()
            .map(|other| (SocketAddr::new(other.address, config.listen.inbound.port()), other));
        let bind_inbound = |(address, workload)| {
            let bound = BoundListener::bind(address, plane.clone(), ListenerRole::Inbound(workload));
            bound.map(|bound| bound.while_ready(agent.watch_ready())).map_err(failed("inbound"))
        };
        let inbound =
            [(config.listen.inbound, workload)].into_iter().chain(other).map(bind_inbound).collect::<Result<_, _>>()?;
        let workload_api = config.workload_api.map(|config| WorkloadApi::bind(config, agent.clone())).transpose()?;
        undo.disarm();
        Ok(Self {
            agent,
            agent_shutdown,
            plane,
            outbound,
            inbound,
            status,
            workload_api,
            is_redirected: !config.service_cidrs.is_empty(),
            outbound_policy: config.outbound_policy,
            drain: config.drain,
        })
    }

    /// The address for applications' connections.
    #[must_use]
    pub fn outbound_addr(&self) -> SocketAddr {
        self.outbound[0].local_addr()
    }

    /// The address for tunnels.
    #[must_use]
    pub fn inbound_addr(&self) -> SocketAddr {
        self.inbound[0].local_addr()
    }

    /// The address of `/metrics` and `/readyz`.
    #[must_use]
    pub fn status_addr(&self) -> Option<SocketAddr> {
        self.status.as_ref().map(StatusListener::local_addr)
    }

    /// Serves until `shutdown`, then drains.
    pub async fn serve(self, shutdown: CancellationToken) {
        tokio::spawn(self.agent_shutdown.clone().run_until_cancelled_owned(isthmus_identity::clock::watch()));
        let plane = self.plane.clone();
        info!(outbound = %self.outbound_addr(), inbound = %self.inbound_addr(), status = ?self.status_addr(), "serving");
        // The status port and the Workload API keep serving until the listeners have drained.
        let drained = CancellationToken::new();
        let status = self.status.map(|status| status.serve(shutdown.clone(), drained.clone()));
        let workload_api = self.workload_api.map(|workload_api| workload_api.serve(drained.clone()));
        let draining = shutdown.clone();
        let listeners = async {
            // The application may need to send requests until it has answered its inbound ones.
            let outbound_shutdown = CancellationToken::new();
            let inbound = async {
                serve_all(self.inbound, &shutdown).await;
                self.plane.no_more_calls(LAST_CALL_WITHIN).await;
                outbound_shutdown.cancel();
            };
            let both = async { tokio::join!(serve_all(self.outbound, &outbound_shutdown), inbound) };
            let drain_timeout = async {
                draining.cancelled().await;
                tokio::time::sleep(self.drain).await;
            };
            tokio::select! {
                _ = both => {}
                () = drain_timeout => warn!(drain_secs = self.drain.as_secs(), "requests under way are cut off"),
            }
            self.agent_shutdown.cancel();
            drained.cancel();
        };
        let status = async {
            if let Some(status) = status {
                status.await;
            }
        };
        let workload_api = async {
            if let Some(workload_api) = workload_api {
                workload_api.await;
            }
        };
        let all =
            |view: &View| view.plugins.iter().map(|(name, object)| (name.clone(), object.plugin.clone())).collect();
        let extending = plane.run_plugins(Arc::new(self.agent.modules.clone()), MEMORY_MAX, all);
        let extending = Box::pin(drained.run_until_cancelled(extending));
        let exporting = Box::pin(plane.export_spans(drained.clone().cancelled_owned()));
        let probing = Box::pin(drained.run_until_cancelled(plane.answer_dry_runs(
            self.agent.dry_runs.clone(),
            self.is_redirected,
            self.outbound_policy,
        )));
        tokio::join!(Box::pin(listeners), status, Box::pin(workload_api), exporting, probing, extending);
        plane.telemetry().finish();
    }
}

/// Binds the configured outbound address, and any further addresses at which redirected connections arrive.
fn bind_outbound(config: &SidecarConfig, plane: &DataPlane) -> Result<Vec<BoundListener>, BindError> {
    let configured = config.listen.outbound;
    let sources = ClientSources::new(config.listen.outbound_sources.clone());
    let role = ListenerRole::Outbound {
        sources: Arc::new(sources),
        service_cidrs: config.service_cidrs.as_slice().into(),
        policy: config.outbound_policy,
    };
    let bind = |address| BoundListener::bind(address, plane.clone(), role.clone());
    let mut listeners = vec![bind(configured)?];
    // Also listen on the other IP family: a pod's rules redirect both, and some pods reach the internet over a family
    // that Kubernetes does not list. A bind error is ignored, because it means that the family is disabled.
    if config.redirect_test.is_some() {
        listeners.extend(bind(SocketAddr::new(loopback(configured.is_ipv4()), configured.port())));
    }
    // A bind error is only logged, because another sidecar on the machine may use this port.
    if let Some(address) = config.listen.outbound_sources_address().filter(|address| *address != configured) {
        listeners.extend(bind(address).inspect_err(|error| warn!(%error, "cannot listen for `outbound_sources`")));
    }
    Ok(listeners)
}

async fn serve_all(listeners: Vec<BoundListener>, shutdown: &CancellationToken) {
    join_all(listeners.into_iter().map(|listener| listener.serve(shutdown.clone()))).await;
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use isthmus_model::service::Topology;
    use isthmus_settings::sidecar::SidecarListeners;
    use isthmus_tests::harness::HANG_GUARD;
    use tokio::sync::watch;
    use tokio::time::timeout;

    use super::*;
    use crate::agent::tests::gateway::{FakeGateway, Federation, LIFETIME};
    use crate::agent::{AgentConfig, BootstrapAuth};
    use crate::config::{TokenSource, WorkloadApiConfig};
    use crate::net::unix::AllowedUsers;

    /// Returns a configuration with ephemeral ports on one loopback address.
    fn config(federation: &Federation, gateway: SocketAddr) -> SidecarConfig {
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        SidecarConfig {
            agent: AgentConfig {
                trust_domain: federation.trust_domain(),
                introduction: BootstrapAuth::Token { token: federation.token(), gateways: vec![gateway] },
                workload_address: any.ip(),
                second_address: None,
                identity_file: None,
                external_hosts: false,
            },
            token_source: Some(TokenSource::Inline),
            listen: SidecarListeners {
                outbound: any,
                outbound_sources: Vec::new(),
                inbound: any,
                metrics: any,
                metrics_optional: false,
            },
            service_cidrs: Vec::new(),
            pod_cidrs: Vec::new(),
            outbound_policy: OutboundPolicy::AllowAny,
            place: Topology::default(),
            about: None,

            inbound_mode: Inbound::Strict,
            application_address: any.ip(),

            workload_api: None,
            istio: None,
            health_checks: BTreeMap::new(),
            application_metrics: None,
            redirect_test: None,
            drain: Duration::from_secs(1),
            log: Targets::new(),
        }
    }

    #[tokio::test]
    async fn a_sidecar_gets_ready_and_stops_on_shutdown() {
        let federation = Federation::new("us-east");
        let (_facts, known) = watch::channel(federation.view());
        let gateway = FakeGateway::start(&federation, known, LIFETIME).await;
        let dir = tempfile::tempdir().expect("a directory");
        let socket = dir.path().join("workload.sock");
        let mut config = config(&federation, gateway.address);
        config.workload_api = Some(WorkloadApiConfig { socket: socket.clone(), callers: AllowedUsers::Owner });
        let sidecar = BoundSidecar::bind(config).expect("free ports");
        let agent = sidecar.agent.clone();
        let shutdown = CancellationToken::new();
        let addresses = [Some(sidecar.outbound_addr()), Some(sidecar.inbound_addr()), sidecar.status_addr()];
        let serving = tokio::spawn(sidecar.serve(shutdown.clone()));
        timeout(HANG_GUARD, agent.ready()).await.expect("in time");
        for address in addresses.into_iter().flatten() {
            // The inbound port opens a moment after the agent is ready.
            let listening = async { while tokio::net::TcpStream::connect(address).await.is_err() {} };
            timeout(HANG_GUARD, listening).await.expect("listening");
        }
        let client = spiffe::WorkloadApiClient::connect_to(format!("unix://{}", socket.display()));
        client.await.expect("listening").fetch_x509_svid().await.expect("certified");
        shutdown.cancel();
        timeout(HANG_GUARD, serving).await.expect("in time").expect("no panic");
        timeout(HANG_GUARD, agent.demand.closed()).await.expect("the agent ends too");
        assert!(!socket.exists(), "it takes its socket away");
    }

    #[tokio::test]
    async fn an_address_in_use_is_an_error_that_names_it() {
        let federation = Federation::new("us-east");
        let taken = std::net::TcpListener::bind("127.0.0.1:0").expect("a port");
        let address = taken.local_addr().expect("bound");
        for (field, spoil) in [
            ("outbound", (|config, taken| config.listen.outbound = taken) as fn(&mut SidecarConfig, SocketAddr)),
            ("inbound", |config, taken| config.listen.inbound = taken),
            ("metrics", |config, taken| config.listen.metrics = taken),
        ] {
            let mut config = config(&federation, address);
            spoil(&mut config, address);
            let error = BoundSidecar::bind(config).err().expect("taken").to_string();
            assert!(error.starts_with(&format!("{field}: cannot listen on {address}")), "{error}");
        }
        let mut config = config(&federation, address);
        let socket = std::path::PathBuf::from("/nonexistent/workload.sock");
        config.workload_api = Some(WorkloadApiConfig { socket, callers: AllowedUsers::Owner });
        let error = BoundSidecar::bind(config).err().expect("no directory").to_string();
        assert!(error.starts_with("workload_api: cannot create /nonexistent/workload.sock"), "{error}");
    }
}
