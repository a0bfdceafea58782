//! The gateway's configuration: one YAML file, read and validated once, then passed down as values.
//!
//! All problems of a file are reported at once, each with its line; an unknown field is a problem. Nothing is read from
//! the environment, and nothing is reloaded: settings that change at run time are in the manifests and the registry.
//! [`GatewayConfig`] prints itself as an equivalent file.

mod backup;
pub mod declare;
mod display;
pub mod duration;
mod east_west;
pub mod kube;
pub mod machine;
mod objects;
mod pod;
mod providers;
mod read;
mod residency;
pub mod size;
mod telemetry;
mod timing;

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};
use std::num::NonZeroU64;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

pub use backup::BackupSchedule;
pub use east_west::{Advertise, EastWestConfig, ProxyUrl};
use ipnet::IpNet;
use isthmus_identity::BearerToken;
use isthmus_model::name::host::HostPort;
use isthmus_model::name::locality::Locality;
use isthmus_model::name::spiffe::WorkloadName;
use isthmus_model::name::{ClusterName, FederationDomain, Label, TrustDomain};
use isthmus_model::registry::voters::VOTERS_DEFAULT;
use isthmus_model::rules::residency::DataResidency;
use isthmus_model::view::Site;
use isthmus_settings::istio::IstioConfig;
use isthmus_settings::limits::ClientLimits;
use isthmus_settings::registry::{
    GatewayAddresses, GatewayName, JoinTimeouts, READMISSION_WINDOW_DEFAULT, SNAPSHOT_RATE_DEFAULT, Timing, Voting,
};
pub use isthmus_settings::section::ConfigError;
use isthmus_settings::section::read_text;
pub use isthmus_settings::tree::ConfigProblem;
use isthmus_sources::{OwnListeners, ReadOptions};
pub use objects::{FetchHost, ObjectSettings};
pub use pod::{GatewayPod, PodOutboundPolicy, RedirectBy};
pub use providers::ExtensionProviders;
use serde::Serialize;
pub use telemetry::{AccessLogConfig, Prometheus, TracingConfig};

/// The socket that serves this machine's sidecars without a token.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct ControlSocketConfig {
    /// The socket's path. Anyone who can write to its directory can replace it.
    pub path: PathBuf,
    /// The workload of each user's processes.
    pub workloads: Users,
}

/// The workload of each user's processes, by user id.
pub type Users = BTreeMap<u32, WorkloadName>;

/// A validated configuration. Serializes to the shape of the file.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct GatewayConfig {
    /// The federation's domain.
    pub federation: FederationDomain,
    /// The gateway's cluster.
    pub cluster: ClusterName,
    /// The gateway's name within the cluster.
    pub gateway: Label,
    /// The cluster's locality.
    pub locality: Locality,
    /// Whether the gateway founds the federation when its data directory is empty and it has no token.
    pub found: bool,
    /// The directory for keys, certificates, the registry's log and the admin socket.
    pub data_dir: PathBuf,
    /// The source of the cluster's services.
    #[serde(flatten)]
    pub source: CatalogSource,
    /// The settings for objects of the catalog.
    #[serde(flatten)]
    pub objects: ObjectSettings,
    /// The listeners' addresses.
    pub listen: Listen,
    /// The load balancers that send the PROXY protocol.
    pub proxy_protocol: ProxyProtocol,
    /// The socket that serves this machine's sidecars without a token.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub control_socket: Option<ControlSocketConfig>,
    /// The east-west addresses for peers, if they differ from the listener's.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub advertise: Option<Advertise>,
    /// The paths to and from other clusters that are not direct.
    pub east_west: EastWestConfig,
    /// The range of virtual addresses; without one, services have none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip_range: Option<IpNet>,
    /// The port to which nftables redirects all connections to `vip_range`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub vip_port: Option<u16>,
    /// Ports of local services that skip protocol detection when their Service names no protocol.
    pub opaque_ports: BTreeSet<u16>,
    /// The listeners for external clients.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub ingress: Option<Ingress>,
    /// The limits for each client without a sidecar.
    pub client_limits: ClientLimits,
    /// Proxies whose `X-Forwarded-*` fields are kept.
    pub trusted_proxies: Vec<IpNet>,
    /// The networks whose clients may use the forward proxy.
    pub egress_sources: Vec<IpNet>,
    /// The pod networks of other clusters, for connections to their instances of headless services.
    pub pod_networks: BTreeMap<IpNet, ClusterName>,
    /// Whether other clusters' instances are reached at their real addresses. By default they are not.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub flat_network: Option<bool>,
    /// Whether this cluster's calls move away from a cluster that is up, but performs worse than another.
    pub brownout_failover: bool,
    /// Whether this cluster's instances have an adaptive concurrency limit, unless their Service sets another.
    pub overload_protection: bool,
    /// The rules that confine this cluster's calls to some regions and clusters.
    #[serde(skip_serializing_if = "DataResidency::is_empty")]
    pub data_residency: Arc<DataResidency>,
    /// The settings for connecting to istiod, if the cluster also runs Istio. The sidecars of new pods get them too.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub istio: Option<IstioConfig>,
    /// DNS forwarding for names outside the federation.
    pub dns: Dns,
    /// External authorization services.
    #[serde(rename = "extensionProviders")]
    pub providers: ExtensionProviders,
    /// Whether the admin port shows the dashboard.
    pub dashboard: bool,
    /// Which requests are logged.
    pub access_log: AccessLogConfig,
    /// The collector for spans.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub tracing: Option<TracingConfig>,
    /// The Prometheus server with the dashboard's older data.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub prometheus: Option<Prometheus>,
    /// The backup schedule.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub backup: Option<BackupSchedule>,
    /// The lifetime of a workload's certificate.
    #[serde(with = "duration::text")]
    pub workload_certificate_ttl: Duration,
    /// The registry's timing.
    pub raft: RaftConfig,
    /// The peers and timeouts for joining.
    pub join: Join,
    /// The credentials, export rules, keepers and administrators that this gateway writes to the registry while its
    /// cluster is an administrator.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub declare: Option<declare::Declare>,
    /// The time that in-flight requests get to finish after a signal to stop.
    #[serde(with = "duration::text")]
    pub drain: Duration,
}

impl GatewayConfig {
    /// Returns a copy with an absolute manifest directory, for processes with another working directory.
    #[must_use]
    pub fn with_absolute_paths(&self) -> Self {
        let mut config = self.clone();
        if let CatalogSource::Manifests(directory) = &mut config.source
            && let Ok(absolute) = std::path::absolute(&directory)
        {
            *directory = absolute;
        }
        config
    }
}

/// The source of a cluster's services.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub enum CatalogSource {
    /// A directory of manifests.
    #[serde(rename = "manifests")]
    Manifests(PathBuf),
    /// An API server.
    #[serde(rename = "source")]
    Api(ApiServer),
}

/// An API server that has objects like those in manifests.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum ApiServer {
    /// The API server of the pod's cluster, or of the current context of `KUBECONFIG`.
    Kubernetes,
}

/// The listeners. Port 0 lets the kernel choose.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Listen {
    /// Between clusters: gateways and sidecars of other clusters (15443).
    pub east_west: SocketAddr,
    /// DNS over UDP and TCP (15053).
    pub dns: SocketAddr,
    /// Identity and views for sidecars (15012).
    pub control: SocketAddr,
    /// The forward proxy for clients without a sidecar (15001).
    pub egress: SocketAddr,
    /// The read-only admin API; loopback only (15000).
    pub admin: SocketAddr,
    /// Metrics (15020).
    pub metrics: SocketAddr,
    /// Readiness (15021).
    pub readiness: SocketAddr,
}

impl Listen {
    /// Every listener by its name in the file.
    #[must_use]
    pub fn all(&self) -> [(&'static str, SocketAddr); 7] {
        [
            ("east_west", self.east_west),
            ("dns", self.dns),
            ("control", self.control),
            ("egress", self.egress),
            ("admin", self.admin),
            ("metrics", self.metrics),
            ("readiness", self.readiness),
        ]
    }
}

/// Ingress: external requests, routed by HTTPRoutes to services of the federation.
///
/// Addresses and keys belong to the machine, so its operator configures them here. Routes belong to applications and
/// change with them, so they are manifests.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Ingress {
    /// The name by which HTTPRoutes attach to it (`parentRefs.name`).
    pub gateway: String,
    /// The address of the TLS listener, `https`.
    pub https: SocketAddr,
    /// The address of the plaintext listener, `http`.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub http: Option<SocketAddr>,
    /// The directory of certificates and keys: `NAME.crt` and `NAME.key`, PEM.
    pub certificates: PathBuf,
    /// The time without progress after which a request and its response are aborted.
    #[serde(with = "duration::text")]
    pub stream_idle_timeout: Duration,
    /// Whether clients need TLS 1.3.
    pub tls13_only: bool,
    /// The HTTP path for external health checks. It returns 200 while this cluster should receive the requested host's
    /// traffic.
    pub health_path: Option<Arc<str>>,
}

/// Load balancers that send the PROXY protocol, by listener. Their headers are trusted, and connections from their
/// addresses must have one.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize)]
pub struct ProxyProtocol {
    /// Load balancers in front of the east-west port.
    pub east_west: Vec<IpNet>,
    /// Load balancers in front of the ingress listeners.
    pub ingress: Vec<IpNet>,
}

/// DNS for names that are not the federation's.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Dns {
    /// The upstream resolvers. If there are none, queries for such names are refused.
    pub upstreams: Vec<SocketAddr>,
    /// The clients whose queries are forwarded; others are refused.
    pub forward_for: Vec<IpNet>,
    /// Whether a gateway in a pod configures the cluster's DNS to forward the federation's names.
    pub configure: bool,
}

/// The registry's timing. The defaults fit a WAN whose round trips stay under 400 ms.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
pub struct RaftConfig {
    /// The leader's heartbeat interval, and its timeout for an answer. It must exceed the longest round trip, or
    /// nothing can be committed.
    #[serde(with = "duration::text")]
    pub heartbeat: Duration,
    /// The shortest election timeout.
    #[serde(with = "duration::text")]
    pub election_min: Duration,
    /// The longest election timeout; each follower draws its own between the two.
    #[serde(with = "duration::text")]
    pub election_max: Duration,
    /// The most voters: 1, 3, 5 or 7. The leader's configuration applies.
    pub voters: usize,
    /// The time a voter may be silent before another gateway replaces it.
    #[serde(with = "duration::text")]
    pub voter_replace_after: Duration,
    /// The total rate at which this gateway sends snapshots of the registry, in bytes a second.
    #[serde(with = "size::text")]
    pub snapshot_rate: NonZeroU64,
}

impl Default for RaftConfig {
    fn default() -> Self {
        let Timing { heartbeat, election_min, election_max } = Timing::default();
        Self {
            heartbeat,
            election_min,
            election_max,
            voters: VOTERS_DEFAULT,
            voter_replace_after: Voting::default().replace_after,
            snapshot_rate: SNAPSHOT_RATE_DEFAULT,
        }
    }
}

/// The peers and timeouts for joining.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Join {
    /// Gateways of other clusters, to which this gateway presents its credential. It does not found a federation while
    /// any of them responds.
    #[serde(skip_serializing_if = "Vec::is_empty")]
    pub peers: Vec<HostPort>,
    /// The timeout for one attempt at one contact.
    #[serde(with = "duration::text")]
    pub attempt: Duration,
    /// The timeout for all attempts, after which the gateway exits.
    #[serde(with = "duration::text")]
    pub deadline: Duration,
    /// How long after its certificate has expired a gateway can still rejoin without a token.
    #[serde(with = "duration::text")]
    pub return_within: Duration,
}

impl Default for Join {
    fn default() -> Self {
        Self {
            peers: Vec::new(),
            attempt: Duration::from_secs(5),
            deadline: Duration::from_secs(60),
            return_within: READMISSION_WINDOW_DEFAULT,
        }
    }
}

impl Join {
    /// Returns the timeouts for joining: per attempt, and overall.
    #[must_use]
    pub fn timeouts(&self) -> JoinTimeouts {
        JoinTimeouts { attempt: self.attempt, deadline: self.deadline }
    }

    /// Returns `token` with `peers` appended to its contacts. A credential has no contacts of its own.
    #[must_use]
    pub fn with_peers(&self, mut token: BearerToken) -> BearerToken {
        token.contacts.extend(self.peers.iter().cloned());
        token
    }
}

impl GatewayConfig {
    /// Reads and validates a file. Relative paths in it are relative to the file.
    ///
    /// # Errors
    /// Every problem of the file; a file that cannot be read has its one problem at line 1.
    pub fn load(file: &Path) -> Result<Self, ConfigError> {
        Self::load_for_pod(None, file)
    }

    /// Like [`load`](Self::load), but `pod` supplies the gateway's name and address, which the file omits because all
    /// gateways of a cluster share it.
    ///
    /// # Errors
    /// Every problem of the file, as for [`load`](Self::load).
    pub fn load_for_pod(pod: Option<&GatewayPod>, file: &Path) -> Result<Self, ConfigError> {
        let fail = |problems| ConfigError { file: file.to_owned(), problems };
        let text = read_text(file).map_err(|problem| fail(vec![problem]))?;
        let base = file.parent().unwrap_or(Path::new(""));
        read::parse_config(&text, base, pod).map_err(fail)
    }

    /// Validates the text of a file in the directory `base`.
    ///
    /// # Errors
    /// Every problem of the text, by line.
    pub fn parse(text: &str, base: &Path) -> Result<Self, Vec<ConfigProblem>> {
        read::parse_config(text, base, None)
    }

    /// Returns the gateway's federation, cluster and locality.
    #[must_use]
    pub fn site(&self) -> Site {
        Site { federation: self.federation.clone(), cluster: self.cluster.clone(), locality: self.locality.clone() }
    }

    /// Returns the gateway's identity, given the bound east-west address. Names are not resolved.
    #[must_use]
    pub fn gateway_name(&self, bound: SocketAddr) -> GatewayName {
        let hosts = self.advertised_hosts(bound);
        let GatewayAddresses { east_west, advertised } =
            GatewayAddresses::new(hosts.iter().find_map(HostPort::address), hosts);
        GatewayName {
            federation: self.federation.clone(),
            cluster: self.cluster.clone(),
            gateway: self.gateway.clone(),
            locality: self.locality.clone(),
            east_west,
            advertised,
            control: self.control_contact(),
        }
    }

    /// Returns the control address for sidecars on other machines. `None` when the kernel chooses the port, or when the
    /// port is local to this machine but the gateway is not.
    #[must_use]
    pub fn control_contact(&self) -> Option<SocketAddr> {
        let mut control = self.listen.control;
        let east_west = self.advertised_addresses().next().unwrap_or(self.listen.east_west);
        if control.ip().is_unspecified() {
            control.set_ip(east_west.ip());
        }
        let reachable = is_loopback(east_west.ip()) || !is_loopback(control.ip());
        (reachable && control.port() != 0 && !control.ip().is_unspecified()).then_some(control)
    }

    /// Returns the east-west names and addresses to advertise, given the bound address.
    #[must_use]
    pub fn advertised_hosts(&self, bound: SocketAddr) -> Vec<HostPort> {
        self.advertise.as_ref().map_or_else(|| vec![bound.into()], |advertise| advertise.0.clone())
    }

    /// Whether `advertise` says that other clusters cannot dial the gateway.
    #[must_use]
    pub fn has_no_address(&self) -> bool {
        self.advertise.as_ref().is_some_and(|advertise| advertise.0.is_empty())
    }

    /// Returns the IP addresses in `advertise`.
    pub fn advertised_addresses(&self) -> impl Iterator<Item = SocketAddr> {
        self.advertise.iter().flat_map(|advertise| &advertise.0).filter_map(HostPort::address)
    }

    /// Returns the options for validating endpoints in manifests, including the gateway's own listener addresses. A
    /// wildcard listener is assumed to be on the first advertised address.
    #[must_use]
    pub fn manifest_rules(&self) -> ReadOptions {
        let advertised = self.advertised_addresses().next().map(|advertised| advertised.ip());
        let listeners = self.listen.all().map(|(_, listener)| match advertised {
            Some(ip) if listener.ip().is_unspecified() => SocketAddr::new(ip, listener.port()),
            _ => listener,
        });
        let mut own = OwnListeners::default();
        for (slot, listener) in own.iter_mut().zip(listeners.into_iter().chain(self.advertised_addresses())) {
            *slot = Some(listener);
        }
        let allow_loopback = is_loopback(self.listen.east_west.ip());
        let ingress = self.ingress.as_ref().map(|ingress| ingress.gateway.clone());
        let trust_domain = TrustDomain { cluster: self.cluster.clone(), federation: self.federation.clone() };
        let trust_domain = Some(trust_domain);
        let opaque_ports = self.opaque_ports.clone();
        let locality = Some(self.locality.clone());
        let providers = self.providers.0.clone();
        ReadOptions {
            is_federation_unknown: false,
            allow_loopback,
            own,
            trust_domain,
            ingress,
            has_gateways: false,
            has_istio: self.istio.is_some(),
            ingress_services: self.objects.ingress_services,
            aliases: self.objects.aliases.clone(),
            opaque_ports,
            locality,
            providers,
            trusted: self.objects.trusted_namespaces.clone(),
        }
    }

    /// Returns the path of the admin API's socket, which also accepts writes.
    #[must_use]
    pub fn admin_socket(&self) -> PathBuf {
        self.data_dir.join(ADMIN_SOCKET)
    }
}

/// The admin socket's name in the data directory.
pub const ADMIN_SOCKET: &str = "admin.sock";

/// Whether only processes of this machine can reach an address: 127.0.0.0/8 or ::1.
#[must_use]
pub fn is_loopback(address: IpAddr) -> bool {
    address.to_canonical().is_loopback()
}

#[cfg(test)]
mod tests;
