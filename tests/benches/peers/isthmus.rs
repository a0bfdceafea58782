//! Isthmus under test: clusters of one gateway, and sidecars.

use std::fs;
use std::io;
use std::net::Ipv4Addr;
use std::path::{Path, PathBuf};
use std::time::Duration;

use isthmus_tests::harness::{Process, Spawn, http};
use serde_json::Value;
use tokio::process::Command;
use tokio::time::{Instant, sleep};

use super::callgrind;
use super::stage::{Stage, TLS};

/// The environment variable that names another binary of the sidecar.
const SIDECAR: &str = "SIDECAR";
/// The label of Isthmus's rows.
pub(crate) const OURS: &str = "Isthmus";
/// The federation's domain.
const DOMAIN: &str = "acme.mesh";
/// The cluster that founds the federation.
const CLUSTER: &str = "bench";
/// The cluster that joins it, in a region of its own.
const OTHER_CLUSTER: &str = "other";
/// The gateway's ports, and a sidecar's.
const CONTROL: u16 = 15_012;
const READINESS: u16 = 15_021;
const STATUS: u16 = 15_020;
/// The client port of a sidecar and of a gateway's forward proxy.
pub(crate) const OUTBOUND: u16 = 15_001;
/// The port on which a sidecar accepts sessions.
pub(crate) const INBOUND: u16 = 15_006;
/// A gateway's DNS port.
pub(crate) const DNS: u16 = 15_053;
/// The port on which a gateway accepts sessions from other clusters.
pub(crate) const EAST_WEST: u16 = 15_443;
/// How long a process may take to get ready. A large catalog is read and agreed meanwhile.
const READY_WITHIN: Duration = Duration::from_secs(120);
/// The interval between readiness checks.
const LOOK_EVERY: Duration = Duration::from_millis(50);

/// Returns the gateway's binary; the sidecar's is beside it.
fn binary() -> &'static str {
    isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus"))
}

/// The global name of a service of the shop.
pub(crate) fn host(service: &str) -> String {
    format!("{service}.shop.svc.clusterset.local")
}

/// The server name under which other clusters call the service `tls`.
pub(crate) fn tls_sni() -> String {
    format!("tls.shop.svc.{CLUSTER}.{DOMAIN}")
}

/// How a gateway or a sidecar runs.
#[derive(Clone, Copy)]
pub(crate) enum Mode<'a> {
    /// With so many worker threads.
    Threads(u8),
    /// With the program's default: a gateway has one for each core.
    DefaultThreads,
    /// With one, under this Valgrind.
    Counted(&'a Path),
}

impl Mode<'_> {
    /// One worker thread, like the other proxies.
    pub(crate) const USUAL: Self = Self::Threads(1);

    fn threads(self) -> Option<String> {
        match self {
            Self::Threads(threads) => Some(threads.to_string()),
            Self::DefaultThreads => None,
            Self::Counted(_) => Some("1".to_owned()),
        }
    }

    fn spawn(self, name: &str, program: &Path, directory: &Path) -> Spawn {
        match self {
            Self::Threads(_) | Self::DefaultThreads => Spawn::new(name, program),
            Self::Counted(valgrind) => callgrind::spawn(valgrind, name, program, directory),
        }
    }
}

/// A running gateway.
pub(crate) struct Cluster {
    pub(crate) gateway: Process,
    ip: Ipv4Addr,
    directory: PathBuf,
}

impl Cluster {
    /// Starts a gateway that founds its federation; `manifests` are files by name.
    ///
    /// # Errors
    /// When it does not get ready.
    pub(crate) async fn start(stage: &Stage, host: u8, manifests: &[(String, String)]) -> io::Result<Self> {
        Self::start_with(stage, host, manifests, "", Mode::USUAL).await
    }

    /// As [`start`](Self::start), with further configuration.
    ///
    /// # Errors
    /// When it does not get ready.
    pub(crate) async fn start_with(
        stage: &Stage,
        host: u8,
        manifests: &[(String, String)],
        extra: &str,
        mode: Mode<'_>,
    ) -> io::Result<Self> {
        let settings = format!("cluster: {CLUSTER}\nlocality: bench-1/a\nfound: true\n{extra}");
        Self::launch(stage, host, manifests, &settings, &[], mode).await
    }

    /// Starts the gateway of a second cluster, which joins this one's federation.
    ///
    /// # Errors
    /// When it does not get ready.
    pub(crate) async fn invite(
        &self,
        stage: &Stage,
        host: u8,
        manifests: &[(String, String)],
        mode: Mode<'_>,
    ) -> io::Result<Self> {
        let token = self.token("--cluster", OTHER_CLUSTER).await?;
        let settings = format!("cluster: {OTHER_CLUSTER}\nlocality: bench-2/a\n");
        Self::launch(stage, host, manifests, &settings, &["--join", &token], mode).await
    }

    /// Starts a gateway with further `settings` in its configuration, and further `args`.
    async fn launch(
        stage: &Stage,
        host: u8,
        manifests: &[(String, String)],
        settings: &str,
        args: &[&str],
        mode: Mode<'_>,
    ) -> io::Result<Self> {
        let ip = stage.ip(host);
        let directory = stage.directory().join(format!("gateway-{host}"));
        fs::create_dir_all(directory.join("manifests"))?;
        for (name, manifest) in manifests {
            fs::write(directory.join("manifests").join(name), manifest)?;
        }
        let config = format!("federation: {DOMAIN}\ndata_dir: data\nmanifests: manifests\naddress: {ip}\n{settings}");
        fs::write(directory.join("gateway.yaml"), config)?;

        let mut spawn =
            mode.spawn("gateway", Path::new(binary()), &directory).args(["gateway", "--config", "gateway.yaml"]);
        if let Some(threads) = mode.threads() {
            spawn = spawn.env("TOKIO_WORKER_THREADS", threads);
        }
        let gateway = spawn.args(args).start(&directory)?;
        ready(&gateway, ip, READINESS).await?;
        Ok(Self { gateway, ip, directory })
    }

    /// Starts a sidecar of the workload at `host`.
    ///
    /// # Errors
    /// When it does not get ready.
    pub(crate) async fn sidecar(&self, stage: &Stage, workload: &str, host: u8) -> io::Result<Process> {
        self.sidecar_with(stage, workload, host, Mode::USUAL).await
    }

    /// As [`sidecar`](Self::sidecar), in another mode.
    ///
    /// # Errors
    /// When it does not get ready.
    pub(crate) async fn sidecar_with(
        &self,
        stage: &Stage,
        workload: &str,
        host: u8,
        mode: Mode<'_>,
    ) -> io::Result<Process> {
        let ip = stage.ip(host);
        let token = self.token("--workload", &format!("shop/{workload}")).await?;
        let config = format!(
            "token: {token}\ngateways: [\"{}:{CONTROL}\"]\nworkload_address: {ip}\nmetrics: \"{ip}:{STATUS}\"\n",
            self.ip
        );
        let file = format!("{workload}.yaml");
        fs::write(self.directory.join(&file), config)?;
        let beside = Some(Path::new(binary()).with_file_name("isthmus-proxy")).filter(|beside| beside.is_file());
        let spawn = if let Some(own) = std::env::var_os(SIDECAR).map(PathBuf::from).or(beside) {
            mode.spawn(workload, &own, &self.directory)
        } else {
            println!("  isthmus-proxy is not beside isthmus, so that sidecars are `isthmus proxy`");
            mode.spawn(workload, Path::new(binary()), &self.directory).args(["proxy"])
        };
        let threads = mode.threads().map(|threads| format!("--threads={threads}"));
        let sidecar = spawn.args(["--config", &file]).args(threads).start(&self.directory)?;
        ready(&sidecar, ip, STATUS).await?;
        Ok(sidecar)
    }

    /// Returns the directory of its processes' files.
    pub(crate) fn directory(&self) -> &Path {
        &self.directory
    }

    /// Waits until that many exports are agreed.
    ///
    /// # Errors
    /// When they are not in time.
    pub(crate) async fn agreed(&self, exports: usize) -> io::Result<()> {
        let admin = self.directory.join("data/admin.sock");
        let end = Instant::now() + READY_WITHIN;
        loop {
            let status = http::get_unix(&admin, "/v1/status").await?;
            let status: Value = status.json().map_err(io::Error::other)?;
            if status["services"] == exports {
                return Ok(());
            }
            if Instant::now() > end {
                let problem = format!("{exports} exports were not agreed, but {}", status["services"]);
                return Err(io::Error::other(format!("{problem}:\n{}", self.gateway.stderr())));
            }
            sleep(LOOK_EVERY).await;
        }
    }

    /// Creates a token for the workload or cluster `name`; `option` says which.
    async fn token(&self, option: &str, name: &str) -> io::Result<String> {
        let admin = format!("unix:{}", self.directory.join("data/admin.sock").display());
        let words = ["-o", "json", "token", "create", option, name, "--ttl", "1h"];
        let output = Command::new(binary()).env("ISTHMUS_ADMIN", admin).args(words).output().await?;
        let token: Value = serde_json::from_slice(&output.stdout)
            .map_err(|_| io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()))?;
        token["token"].as_str().map(str::to_owned).ok_or_else(|| io::Error::other("no token was told"))
    }
}

async fn ready(process: &Process, ip: Ipv4Addr, port: u16) -> io::Result<()> {
    let end = Instant::now() + READY_WITHIN;
    while !http::get((ip, port).into(), "/readyz").await.is_ok_and(|response| response.status == 200) {
        if Instant::now() > end {
            return Err(io::Error::other(format!("{ip} did not get ready:\n{}", process.stderr())));
        }
        sleep(LOOK_EVERY).await;
    }
    Ok(())
}

/// A service as manifests describe it.
pub(crate) struct Service<'a> {
    pub(crate) name: &'a str,
    /// Names and numbers; the name says the protocol.
    pub(crate) ports: &'a [(&'a str, u16)],
    /// Its only instance.
    pub(crate) address: Ipv4Addr,
    /// The inbound port of the instance's sidecar, if it has one.
    pub(crate) sidecar_port: Option<u16>,
}

impl Service<'_> {
    /// The usual file of a service that is alone in its file.
    pub(crate) fn file(&self) -> (String, String) {
        (format!("{}.yaml", self.name), self.manifest())
    }

    /// As [`file`](Self::file), but the instance has the service account of another service, whose instance it is too.
    pub(crate) fn file_as(&self, account: &str) -> (String, String) {
        (format!("{}.yaml", self.name), self.manifest_with(account, ""))
    }

    /// As [`file`](Self::file), but the instance is not ready.
    pub(crate) fn unready_file(&self) -> (String, String) {
        (format!("{}.yaml", self.name), self.manifest_with(self.name, ", conditions: {ready: false}"))
    }

    /// Service, endpoints and export.
    pub(crate) fn manifest(&self) -> String {
        self.manifest_with(self.name, "")
    }

    /// Returns the manifest with this service account, and with further fields of the endpoint.
    fn manifest_with(&self, account: &str, fields: &str) -> String {
        let Self { name, address, .. } = self;
        let ports: Vec<String> =
            self.ports.iter().map(|(name, port)| format!("{{name: {name}, port: {port}}}")).collect();
        let ports = ports.join(", ");
        let sidecar =
            self.sidecar_port.map(|port| format!("isthmus.dev/sidecar-port: \"{port}\", ")).unwrap_or_default();
        format!(
            "---\napiVersion: v1\nkind: Service\nmetadata: {{name: {name}, namespace: shop}}\nspec: {{ports: [{ports}]}}\n\
             ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: {name}-1\n  namespace: shop\n  \
             labels: {{kubernetes.io/service-name: {name}}}\n  \
             annotations: {{{sidecar}isthmus.dev/service-account: {account}}}\n\
             addressType: IPv4\nports: [{ports}]\nendpoints: [{{addresses: [\"{address}\"]{fields}}}]\n\
             ---\napiVersion: multicluster.x-k8s.io/v1beta1\nkind: ServiceExport\n\
             metadata: {{name: {name}, namespace: shop}}\n"
        )
    }
}

/// Returns the manifest of the service `tls`, whose instance terminates TLS in place of a sidecar: calls from other
/// clusters pass through the gateway undecrypted.
pub(crate) fn tls_service(address: Ipv4Addr) -> (String, String) {
    Service { name: "tls", ports: &[("tcp", TLS)], address, sidecar_port: Some(TLS) }.file()
}
