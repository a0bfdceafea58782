//! The sidecar's configuration: one small YAML file, read and validated once.
//!
//! ```yaml
//! token_file: /var/run/isthmus/token    # or, inline, token: isthmus1.…
//! gateways: [10.0.0.5:15012]            # control ports; default: the contacts in the token
//!                                       # or, instead of a token and gateways, the gateway on the same machine:
//!                                       # gateway_socket: /run/isthmus/control.sock, federation: acme.mesh, cluster: us-east
//!                                       # or, in a Kubernetes pod, its service account:
//!                                       # service_account: {token_file: PATH, root: SHA-256, gateway: HOST:PORT}, federation, cluster
//! workload_address: 10.0.7.21           # as in the cluster's endpoints
//! outbound: 10.0.7.21:15001             # default: port 15001 of workload_address
//! outbound_sources: [172.17.0.0/16]     # clients on other machines that may call as this workload; default: none
//! outbound_policy: registry_only        # of external hosts, redirected connections reach only those of ServiceEntries; default: allow_any
//! zone: us-east-1a                      # and node: NAME; for services that prefer near instances
//! about: reviews-v1/reviews/v1          # workload, app and version in metrics; default: the service account, and latest
//! inbound: 10.0.7.21:15006              # default: port 15006 of workload_address
//! metrics: 127.0.0.1:15020              # /metrics and /readyz; default: port 15022 of workload_address, unless that is taken
//! state_dir: /var/lib/isthmus-proxy     # its key and certificate; default: a directory beside this file, sidecar.state for sidecar.yaml
//! workload_api:                         # the SPIFFE Workload API; default: none
//!   socket: /run/isthmus/workload.sock  # an absolute path
//!   uids: [1000]                        # users that get the certificate; default: the sidecar's own
//! istio: {address: HOST:PORT}           # istiod, for mutual TLS with the sidecars of Istio; default: none
//! drain_seconds: 5                      # at most
//! log: info                             # or target=level pairs: info,isthmus_proxy=debug
//! ```
//!
//! Unknown fields are errors. Nothing is read from the environment.

mod introduction;
mod pod;
mod workload_api;

use std::collections::BTreeMap;
use std::fmt;
use std::net::IpAddr;
use std::path::Path;
use std::time::Duration;

use introduction::Introduced;
pub use introduction::TokenSource;
use ipnet::IpNet;
use isthmus_model::service::Topology;
use isthmus_settings::istio;
use isthmus_settings::istio::IstioConfig;
use isthmus_settings::limits::{DRAIN_TIMEOUT_DEFAULT, DRAIN_TIMEOUT_MAX};
use isthmus_settings::section::{self, ConfigError, ConfigSection, Dialect, number, read_text, text};
use isthmus_settings::sidecar::{SidecarListeners, parse_network};
use tracing_subscriber::filter::{LevelFilter, Targets};
pub use workload_api::WorkloadApiConfig;

use crate::agent::AgentConfig;
use crate::app_health::AppHealthCheck;
use crate::listeners::OutboundPolicy;
use crate::net::redirect_check::RedirectTest;
use crate::observe::peer::WorkloadNames;
use crate::pipeline::context::{Inbound, Workload};
use crate::status::ApplicationMetrics;

const STRICT: &str = "strict";
const PERMISSIVE: &str = "permissive";
/// `outbound_policy`: redirected connections reach any external host.
pub const ALLOW_ANY: &str = "allow_any";
/// `outbound_policy`: redirected connections reach only hosts that a ServiceEntry lists.
pub const REGISTRY_ONLY: &str = "registry_only";
/// A valid configuration. `Display` writes it as YAML, without the token's secret.
#[derive(Clone, Debug)]
pub struct SidecarConfig {
    /// The workload's identity and its gateways.
    pub agent: AgentConfig,
    /// The token's source, if there is one.
    pub token_source: Option<TokenSource>,
    /// The listeners.
    pub listen: SidecarListeners,
    /// The address ranges of services. If no gateway answers, connections to these ranges are closed, and connections
    /// to other addresses pass through in plaintext.
    pub service_cidrs: Vec<IpNet>,
    /// The address ranges of pods. If no gateway answers, plaintext is sent to a pod only if it refuses connections on
    /// the sidecar's inbound port.
    pub pod_cidrs: Vec<IpNet>,
    /// Which external hosts the workload may call.
    pub outbound_policy: OutboundPolicy,
    /// The workload's zone and node, for services that prefer near instances.
    pub place: Topology,
    /// The workload's names in metrics.
    pub about: Option<WorkloadNames>,
    /// Whether callers must use mutual TLS (strict) or may use plaintext (permissive).
    pub inbound_mode: Inbound,
    /// The application's address.
    pub application_address: IpAddr,
    /// The SPIFFE Workload API, which gives the application the workload's certificate and key.
    pub workload_api: Option<WorkloadApiConfig>,
    /// The way to istiod, if the cluster also runs Istio.
    pub istio: Option<IstioConfig>,
    /// The application health checks, by container and kind.
    pub health_checks: BTreeMap<String, AppHealthCheck>,
    /// The application's metrics, which the status port serves with the sidecar's.
    pub application_metrics: Option<ApplicationMetrics>,
    /// The startup check that verifies the redirection of the pod's connections.
    pub redirect_test: Option<RedirectTest>,
    /// The time that requests have to finish after a signal.
    pub drain: Duration,
    /// The log filter.
    pub log: Targets,
}

impl SidecarConfig {
    /// Reads and validates the file at `path`, and the token file that it names.
    ///
    /// # Errors
    /// Every problem of the file.
    pub fn load(path: &Path) -> Result<Self, ConfigError> {
        let text = read_text(path).map_err(|problem| ConfigError { file: path.to_owned(), problems: vec![problem] })?;
        Self::parse(path, &text)
    }

    /// The sidecar's workload.
    #[must_use]
    pub fn workload(&self) -> Workload {
        let address = self.agent.workload_address;
        let application = self.application_address;
        let SidecarListeners { outbound, inbound, metrics, .. } = self.listen;
        let own_ports = [
            outbound.port(),
            inbound.port(),
            metrics.port(),
            self.listen.outbound_sources_address().map_or(0, |address| address.port()),
        ];
        Workload {
            address,
            other_address: self.agent.second_address,
            application,
            inbound: self.inbound_mode,
            own_ports,
        }
    }

    /// Parses and validates `text`. `path` names the file in errors, and a relative `token_file` is resolved against
    /// its directory.
    ///
    /// # Errors
    /// Every problem of the text.
    pub fn parse(path: &Path, text: &str) -> Result<Self, ConfigError> {
        let read = section::read(Dialect::Sidecar, text, |_| {}, |top| read(top, path));
        read.map_err(|problems| ConfigError { file: path.to_owned(), problems })
    }
}

fn read(top: &mut ConfigSection<'_>, path: &Path) -> Option<SidecarConfig> {
    let beside = path.parent().unwrap_or(Path::new(""));
    let introduced = introduction::read(top, beside);
    let own = top.required("workload_address", str::parse::<IpAddr>);
    let second_address = top.value("workload_addresses", |all| pod::other_family_address(all, own)).flatten();
    let listen = SidecarListeners::read(top, own);
    let [service_cidrs, pod_cidrs] = ["service_cidrs", "pod_cidrs"].map(|field| {
        let listed = top.list(field, usize::MAX, parse_network).unwrap_or_default();
        listed.into_iter().map(|network| network.value).collect()
    });
    let outbound_policy = top.value("outbound_policy", outbound_policy);
    let outbound_policy = outbound_policy.unwrap_or(OutboundPolicy::AllowAny);
    // The kubelet writes an empty string for an unknown value.
    let mut name = |field| top.value(field, text).filter(|name| !name.is_empty()).map(Into::into);
    let place = Topology { zone: name("zone"), node: name("node") };
    let about = top.value("about", str::parse);
    let inbound_mode = top.value("inbound_mode", inbound_mode).unwrap_or(Inbound::Strict);
    let application_address = top.value("application_address", |text| application_address(text, own)).or(own);
    let state_dir = top.value("state_dir", text);
    let state_dir = state_dir.map_or_else(|| path.with_extension("state"), |given| beside.join(given));
    let workload_api = top.optional_section("workload_api", workload_api::read);
    let istio = top.optional_section("istio", |section| istio::read(section, beside));
    let health_checks =
        top.section("probes", |checks| checks.named_sections(pod::read_health_check)).into_iter().collect();
    let application_metrics = top.optional_section("application_metrics", pod::read_application_metrics);
    let redirect_test = top.optional_section("redirect_test", pod::read_redirect_test);
    let drain = top.value("drain_seconds", drain).unwrap_or(DRAIN_TIMEOUT_DEFAULT);
    let log = top.value("log", log).unwrap_or_else(|| Targets::new().with_default(LevelFilter::INFO));
    let Introduced { trust_domain, introduction, token_source } = introduced?;
    let listen = listen?;
    // Sidecars may share the directory, so the file is named after the inbound address, which is unique on a machine.
    let identity_file = state_dir.join(format!("{}_{}.pem", listen.inbound.ip(), listen.inbound.port()));
    Some(SidecarConfig {
        agent: AgentConfig {
            trust_domain,
            introduction,
            workload_address: own?,
            second_address,
            identity_file: Some(identity_file),
            external_hosts: outbound_policy != OutboundPolicy::AllowAny,
        },
        token_source,
        listen,
        service_cidrs,
        pod_cidrs,
        outbound_policy,
        place,
        about,
        inbound_mode,
        application_address: application_address?,

        workload_api,
        istio,
        health_checks,
        application_metrics,
        redirect_test,
        drain,
        log,
    })
}

fn inbound_mode(text: &str) -> Result<Inbound, String> {
    match text {
        STRICT => Ok(Inbound::Strict),
        PERMISSIVE => Ok(Inbound::Permissive),
        _ => Err(format!("write {STRICT} or {PERMISSIVE}")),
    }
}

fn outbound_policy(text: &str) -> Result<OutboundPolicy, String> {
    match text {
        ALLOW_ANY => Ok(OutboundPolicy::AllowAny),
        REGISTRY_ONLY => Ok(OutboundPolicy::RegistryOnly),
        _ => Err(format!("write {ALLOW_ANY} or {REGISTRY_ONLY}")),
    }
}

/// Parses `application_address`. It must be on this machine: elsewhere, the sidecar would bypass the application's
/// protection.
fn application_address(text: &str, own: Option<IpAddr>) -> Result<IpAddr, &'static str> {
    let address = text.parse::<IpAddr>().ok();
    let is_here = |address: &IpAddr| own.is_none_or(|own| own == *address) || address.to_canonical().is_loopback();
    address.filter(is_here).ok_or("write a loopback address, or the workload_address itself")
}

fn drain(text: &str) -> Result<Duration, String> {
    let drain = number(text).map(Duration::from_secs).ok().filter(|drain| *drain <= DRAIN_TIMEOUT_MAX);
    drain.ok_or_else(|| format!("write a number of seconds, at most {}", DRAIN_TIMEOUT_MAX.as_secs()))
}

fn log(text: &str) -> Result<Targets, &'static str> {
    text.parse().map_err(|_| "use error, warn, info, debug, trace or off, or target=level pairs joined by commas")
}

impl fmt::Display for SidecarConfig {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let AgentConfig { trust_domain, introduction, .. } = &self.agent;
        introduction::write(f, trust_domain, introduction, self.token_source.as_ref())?;
        writeln!(f, "workload_address: {}", Quoted(&self.agent.workload_address))?;
        writeln!(f, "outbound: {}", Quoted(&self.listen.outbound))?;
        let sources: Vec<_> = self.listen.outbound_sources.iter().map(|network| Quoted(network).to_string()).collect();
        writeln!(f, "outbound_sources: [{}]", sources.join(", "))?;
        let policy = if self.outbound_policy == OutboundPolicy::AllowAny { ALLOW_ANY } else { REGISTRY_ONLY };
        writeln!(f, "outbound_policy: {policy}")?;
        if let Some(about) = &self.about {
            writeln!(f, "about: {about}")?;
        }
        writeln!(f, "inbound: {}", Quoted(&self.listen.inbound))?;
        let mode = if self.inbound_mode == Inbound::Strict { STRICT } else { PERMISSIVE };
        writeln!(f, "inbound_mode: {mode}")?;
        writeln!(f, "application_address: {}", Quoted(&self.application_address))?;
        let prefix = if self.listen.metrics_optional { "# optional: " } else { "" };
        writeln!(f, "{prefix}metrics: {}", Quoted(&self.listen.metrics))?;
        if let Some(directory) = self.agent.identity_file.as_deref().and_then(Path::parent) {
            writeln!(f, "state_dir: {directory:?}")?;
        }
        match &self.workload_api {
            Some(workload_api) => write!(f, "{workload_api}")?,
            None => writeln!(f, "# workload_api: not served")?,
        }
        self.istio.iter().try_for_each(|istio| istio.fmt(f))?;
        writeln!(f, "drain_seconds: {}", self.drain.as_secs())?;
        writeln!(f, "log: {}", Quoted(&self.log))
    }
}

/// A value that is displayed in quotes. Unquoted, an IPv6 address in brackets would be a YAML flow sequence.
struct Quoted<T>(T);

impl<T: fmt::Display> fmt::Display for Quoted<T> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.0)
    }
}

#[cfg(test)]
mod tests;
