//! Two clusters of real processes at the ends of a [`Line`]: `near` has a client, and `far` an application, each with a
//! sidecar and without.

use std::net::{Ipv4Addr, SocketAddr, TcpListener};
use std::path::{Path, PathBuf};
use std::{fs, io};

use tempfile::TempDir;
use tokio::process::Command;

use super::{Application, Conditions, Line, Route, RoutedWan};
use crate::harness::dns::{self, RecordType};
use crate::harness::{Process, Spawn, http, wait_for, wait_until};

/// The cluster names, indexed by site number.
const CLUSTERS: [&str; 3] = ["near", "far", "relay"];
const RELAY: u8 = 2;
/// The last address octets of a site's gateway, its workload with a sidecar, and its workload without one.
const GATEWAY: u8 = 1;
const MESHED: u8 = 10;
const PLAIN: u8 = 20;

/// A path from the client to the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Way {
    /// Plain TCP.
    Direct,
    /// Through both sidecars. The far gateway passes their TLS through.
    Sidecars,
    /// Through both gateways.
    Gateways,
}

/// The two clusters and their network. The thread that creates them enters the network namespace of `near`.
#[derive(Debug)]
pub struct Pair {
    processes: Vec<Process>,
    /// The far application.
    pub application: Application,
    binary: PathBuf,
    /// The site that founds the federation: `near`, or the relay.
    founder: u8,
    directory: TempDir,
    /// The network: site 0 is `near`, and site 1 is `far`.
    pub wan: RoutedWan,
}

impl Pair {
    /// The application's port for HTTP.
    pub const HTTP: u16 = 9080;
    /// The application's second port, which the mesh treats as opaque TCP.
    pub const TCP: u16 = 7001;

    /// Creates the network, on which nothing runs yet. `binary` is `isthmus`.
    ///
    /// # Errors
    /// The reason why this machine cannot set up the network.
    pub fn enter(binary: &Path) -> Result<Self, String> {
        Self::new(RoutedWan::enter_with_lines(2, &[1])?, 0, binary)
    }

    /// Like [`enter`](Self::enter), with a third cluster as a relay. Mesh traffic must use the relay; only plain TCP
    /// goes directly.
    ///
    /// # Errors
    /// The reason why this machine cannot set up the network.
    pub fn enter_with_relay(binary: &Path) -> Result<Self, String> {
        let wan = RoutedWan::enter_with_lines(3, &[0, 1])?;
        wan.firewall(&format!("-A FORWARD ! -o site{RELAY} -p tcp --dport 15443 -j DROP"));
        Self::new(wan, RELAY, binary)
    }

    fn new(wan: RoutedWan, founder: u8, binary: &Path) -> Result<Self, String> {
        wan.site(0).enter().map_err(|error| error.to_string())?;
        let directory = tempfile::tempdir().map_err(|error| error.to_string())?;
        Ok(Self {
            processes: Vec::new(),
            application: Application::default(),
            binary: binary.to_owned(),
            founder,
            directory,
            wan,
        })
    }

    /// The line between the clusters.
    #[must_use]
    pub fn line(&self) -> &Line {
        self.wan.line(1)
    }

    /// An address of a site.
    #[must_use]
    pub fn ip(&self, site: u8, host: u8) -> Ipv4Addr {
        Ipv4Addr::from_bits(self.wan.network(site).to_bits() + u32::from(host))
    }

    /// The address of the application that has no sidecar.
    #[must_use]
    pub fn plain_application(&self) -> Ipv4Addr {
        self.ip(1, PLAIN)
    }

    /// Starts the federation over a link with `conditions`, and exports `services` services with a sidecar and as many
    /// without.
    ///
    /// # Errors
    /// If a file cannot be written or a program cannot be started.
    pub async fn start(&mut self, conditions: Conditions, services: usize) -> io::Result<()> {
        self.line().set(conditions);
        for address in [MESHED, PLAIN].map(|host| self.ip(1, host)) {
            for port in [Self::HTTP, Self::TCP] {
                self.application.serve(self.wan.site(1).within(|| TcpListener::bind((address, port)))??);
            }
        }
        let founder = self.founder;
        self.gateway(founder, &[]).await?;
        for site in (0..RELAY).filter(|site| *site != founder) {
            let token = self.isthmus(founder, &["token", "create", "--cluster", CLUSTERS[usize::from(site)]]).await?;
            self.gateway(site, &["--join", token.trim()]).await?;
        }
        for (way, host) in [(Way::Sidecars, MESHED), (Way::Gateways, PLAIN)] {
            for name in (0..services).map(|number| service(way, number)) {
                let ports = format!("{{http: {}, tcp: {}}}", Self::HTTP, Self::TCP);
                let ip = self.ip(1, host);
                let manifest = format!(
                    "{{service: shop/{name}, ports: {ports}, instances: [\"{ip}\"], sidecar: {}, service_account: app}}\n",
                    host == MESHED
                );
                fs::write(self.path(1, &format!("manifests/{name}.yaml")), manifest)?;
            }
        }
        self.sidecar(1).await?;
        self.sidecar(0).await?;
        wait_until("near to see all instances", async || {
            let listed = http::get_unix(&self.path(0, "data/admin.sock"), "/v1/services").await;
            listed.is_ok_and(|listed| listed.body.matches("\"ready\":1").count() >= 2 * services)
        })
        .await;
        Ok(())
    }

    /// The route to a port of the service with this `number`.
    pub async fn route(&self, way: Way, number: usize, port: u16) -> Route {
        let name = format!("{}.shop.svc.clusterset.local", service(way, number));
        let address = match way {
            Way::Direct => (self.plain_application(), port).into(),
            Way::Sidecars => (self.ip(0, MESHED), 15_001).into(),
            Way::Gateways => {
                let server = (self.ip(0, GATEWAY), 15_053).into();
                let found = async || dns::query(server, &name, RecordType::A).await.ok()?.addresses().first().copied();
                SocketAddr::new(wait_for(&format!("{name} to have an address"), found).await, port)
            }
        };
        Route { address, host: format!("{name}:{port}"), uses_connect: way == Way::Sidecars && port == Self::TCP }
    }

    /// Runs a command against the gateway of `site`, and returns its output.
    ///
    /// # Errors
    /// If the command fails. The error holds its stderr.
    pub async fn isthmus(&self, site: u8, args: &[&str]) -> io::Result<String> {
        let admin = format!("unix:{}", self.path(site, "data/admin.sock").display());
        let output = Command::new(&self.binary).env("ISTHMUS_ADMIN", admin).args(args).output().await?;
        if !output.status.success() {
            return Err(io::Error::other(String::from_utf8_lossy(&output.stderr).into_owned()));
        }
        Ok(String::from_utf8_lossy(&output.stdout).into_owned())
    }

    /// The metrics port of the near gateway.
    #[must_use]
    pub fn metrics(&self) -> SocketAddr {
        (self.ip(0, GATEWAY), 15_020).into()
    }

    /// The logs of all processes.
    #[must_use]
    pub fn logs(&self) -> String {
        self.processes.iter().map(Process::stderr).collect()
    }

    fn path(&self, site: u8, name: &str) -> PathBuf {
        self.directory.path().join(CLUSTERS[usize::from(site)]).join(name)
    }

    async fn gateway(&mut self, site: u8, join: &[&str]) -> io::Result<()> {
        fs::create_dir_all(self.path(site, "manifests"))?;
        let cluster = CLUSTERS[usize::from(site)];
        let ip = self.ip(site, GATEWAY);
        let config = format!(
            "federation: acme.mesh\ncluster: {cluster}\nlocality: {cluster}/a\ndata_dir: data\nmanifests: manifests\n\
             address: {ip}\nvip_range: 127.77.0.0/24\nfound: {}\n",
            join.is_empty()
        );
        fs::write(self.path(site, "gateway.yaml"), config)?;
        self.run(site, &[&["gateway", "--config", "gateway.yaml"], join].concat(), (ip, 15_021).into()).await
    }

    async fn sidecar(&mut self, site: u8) -> io::Result<()> {
        let token = self.isthmus(site, &["token", "create", "--workload", "shop/app"]).await?;
        let ip = self.ip(site, MESHED);
        let gateway = self.ip(site, GATEWAY);
        let config = format!("token: {}\ngateways: [\"{gateway}:15012\"]\nworkload_address: {ip}\n", token.trim());
        fs::write(self.path(site, "sidecar.yaml"), config)?;
        self.run(site, &["proxy", "--config", "sidecar.yaml"], (ip, 15_022).into()).await
    }

    /// Starts the binary at a site, and waits until `status` says that it is ready.
    async fn run(&mut self, site: u8, args: &[&str], status: SocketAddr) -> io::Result<()> {
        let spawn = Spawn::new(args[0], Path::new("ip")).args(["netns", "exec", self.wan.namespace(site)]);
        self.processes.push(spawn.args([&self.binary]).args(args).start(&self.path(site, ""))?);
        let is_ready = async || http::get(status, "/readyz").await.is_ok_and(|response| response.status == 200);
        wait_until(&format!("{status} to be ready"), is_ready).await;
        Ok(())
    }
}

fn service(way: Way, number: usize) -> String {
    format!("{}-{number}", if way == Way::Sidecars { "meshed" } else { "plain" })
}
