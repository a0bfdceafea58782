//! Workloads: an application process, its sidecar process, and the manifests that describe them.

use std::net::{IpAddr, Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::{fs, io};

use isthmus_tests::harness::{Process, http, wait_until};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::federation::{Cluster, DOMAIN, host, is_ok, port, text};

/// Every application's HTTP port.
pub(crate) const HTTP: u16 = 9080;
/// Every application's port for lines over TCP; the server greets first.
pub(crate) const TCP: u16 = 7000;
/// A sidecar's forward proxy.
pub(crate) const OUTBOUND: u16 = 15_001;
/// A sidecar's port for inbound sessions.
pub(crate) const INBOUND: u16 = 15_006;
/// A sidecar's status port.
pub(crate) const SIDECAR_STATUS: u16 = 15_020;

/// The proxy beside the application.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Mesh {
    /// A sidecar.
    Sidecar,
    /// No sidecar: the gateway stands in.
    None,
}

/// The clusters that may call the service.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Offer {
    /// The federation.
    Exported,
    /// Only the service's own cluster.
    Private,
}

/// A service's only instance in a cluster.
pub(crate) struct Workload {
    pub(crate) service: &'static str,
    pub(crate) app: Process,
    pub(crate) sidecar: Option<Process>,
    ip: Ipv4Addr,
}

impl Workload {
    /// Starts the application and its sidecar, and writes their manifests.
    pub(crate) async fn run(cluster: &Cluster, service: &'static str, number: u8, mesh: Mesh, offer: Offer) -> Self {
        let ip = cluster.host(number);
        cluster.write(&format!("{service}.yaml"), &manifests(service, &[ip], mesh, offer));
        let app = application(cluster, service, ip).await;
        let sidecar = match mesh {
            Mesh::Sidecar => Some(sidecar(cluster, service, ip, "").await),
            Mesh::None => None,
        };
        Self { service, app, sidecar, ip }
    }

    /// The usual case: with a sidecar, exported.
    pub(crate) async fn exported(cluster: &Cluster, service: &'static str, number: u8) -> Self {
        Self::run(cluster, service, number, Mesh::Sidecar, Offer::Exported).await
    }

    /// Starts the application again.
    pub(crate) async fn revive_app(&mut self, cluster: &Cluster) {
        self.app = application(cluster, self.service, self.ip).await;
    }

    /// Starts the sidecar again, with the token that it had.
    pub(crate) async fn revive_sidecar(&mut self, cluster: &Cluster) {
        self.sidecar = Some(start_sidecar(cluster, self.service, self.ip).await);
    }

    /// Kills the sidecar as a crash would.
    pub(crate) async fn crash_sidecar(&mut self) {
        self.sidecar.take().expect("it has one").kill9().await.expect("it ran");
    }

    /// A port at its address.
    pub(crate) fn at(&self, port: u16) -> SocketAddr {
        (self.ip, port).into()
    }
}

/// A client that is not an instance of any service: only a sidecar.
pub(crate) struct Client {
    name: &'static str,
    sidecar: Process,
    ip: Ipv4Addr,
}

impl Client {
    /// Starts the sidecar.
    pub(crate) async fn run(cluster: &Cluster, name: &'static str, number: u8) -> Self {
        Self::run_with(cluster, name, number, "").await
    }

    /// Like `run`; `extra` goes into the sidecar's configuration.
    pub(crate) async fn run_with(cluster: &Cluster, name: &'static str, number: u8, extra: &str) -> Self {
        let ip = cluster.host(number);
        Self { name, sidecar: sidecar(cluster, name, ip, extra).await, ip }
    }

    /// Starts a sidecar at the site of `pods`, which runs no gateway, and attaches it to `gateways`.
    pub(crate) async fn run_at_site(pods: &Cluster, gateways: &[&Cluster], name: &'static str, extra: &str) -> Self {
        let ip = pods.host(30);
        let token = gateways[0].token("--workload", &format!("shop/{name}"), "1h").await;
        let controls: Vec<String> = gateways.iter().map(|gateway| gateway.at(port::CONTROL).to_string()).collect();
        configure(pods, name, ip, &format!("token: {}\ngateways: {controls:?}\n{extra}", text(&token["token"])));
        Self { name, sidecar: start_sidecar(pods, name, ip).await, ip }
    }

    /// Starts the sidecar with that token, without waiting for it.
    pub(crate) fn by_token(cluster: &Cluster, token: &str, name: &'static str, number: u8) -> Self {
        let ip = cluster.host(number);
        let control = cluster.at(port::CONTROL);
        configure(cluster, name, ip, &format!("token: {token}\ngateways: [\"{control}\"]\n"));
        Self { name, sidecar: spawn_sidecar(cluster, name), ip }
    }

    /// Stops the sidecar gracefully.
    pub(crate) async fn stop(&mut self) {
        self.sidecar.terminate().expect("it ran");
        self.sidecar.wait().await;
    }

    /// Starts the stopped sidecar again.
    pub(crate) fn start(&mut self, cluster: &Cluster) {
        self.sidecar = spawn_sidecar(cluster, self.name);
    }

    /// Starts the sidecar with the gateway's control socket instead of a token, without waiting for it.
    pub(crate) fn of_own_user(cluster: &Cluster, socket: &str, name: &'static str, number: u8) -> Self {
        let ip = cluster.host(number);
        let socket = cluster.path(socket);
        let introduction =
            format!("gateway_socket: {}\nfederation: {DOMAIN}\ncluster: {}\n", socket.display(), cluster.name);
        configure(cluster, name, ip, &introduction);
        Self { name, sidecar: spawn_sidecar(cluster, name), ip }
    }

    /// Kills it and starts it again, without waiting for it.
    pub(crate) async fn restart(&mut self, cluster: &Cluster) {
        self.sidecar.kill9().await.expect("it ran");
        self.sidecar = spawn_sidecar(cluster, self.name);
    }

    /// Whether it says that it is ready.
    pub(crate) async fn is_ready(&self) -> bool {
        is_ok(self.status()).await
    }

    /// The sidecar's process id.
    pub(crate) fn pid(&self) -> u32 {
        self.sidecar.pid().expect("it runs")
    }

    /// The sidecar's standard output: its access log.
    pub(crate) fn output(&self) -> String {
        self.sidecar.stdout()
    }

    /// The lines of its access log.
    pub(crate) fn lines(&self) -> Vec<Value> {
        self.output().lines().filter_map(|line| serde_json::from_str(line).ok()).collect()
    }

    /// Freezes the sidecar.
    pub(crate) fn pause(&self) {
        self.sidecar.pause().expect("it runs");
    }

    /// The sidecar's log, from standard error.
    pub(crate) fn log(&self) -> String {
        self.sidecar.stderr()
    }

    /// Sends requests for a service over one connection, which have to succeed. Each has another path, and claims to
    /// come from another workload.
    pub(crate) async fn send_many(&self, service: &str, numbers: Range<u32>) {
        let mut stream = BufReader::new(TcpStream::connect(self.outbound()).await.expect("connected")).lines();
        let host = format!("{}:{HTTP}", host(service));
        for number in numbers {
            let request = format!(
                "HEAD http://{host}/path-{number} HTTP/1.1\r\nHost: {host}\r\nx-isthmus-peer: odd-{number}/odd/v{number}\r\n\r\n"
            );
            stream.get_mut().write_all(request.as_bytes()).await.expect("written");
            let mut line = stream.next_line().await.expect("a response").expect("a status line");
            assert!(line.starts_with("HTTP/1.1 200 "), "{line}");
            while !line.is_empty() {
                line = stream.next_line().await.expect("a header").expect("a line");
            }
        }
    }

    /// The sidecar's forward proxy.
    pub(crate) fn outbound(&self) -> SocketAddr {
        (self.ip, OUTBOUND).into()
    }

    /// The sidecar's status port.
    pub(crate) fn status(&self) -> SocketAddr {
        (self.ip, SIDECAR_STATUS).into()
    }
}

/// Manifests of a service with an HTTP and a TCP port.
pub(crate) fn manifests(service: &str, addresses: &[Ipv4Addr], mesh: Mesh, offer: Offer) -> String {
    let sidecar = match mesh {
        Mesh::Sidecar => format!("    isthmus.dev/sidecar-port: \"{INBOUND}\"\n"),
        Mesh::None => String::new(),
    };
    let endpoints: String = addresses.iter().map(|address| format!("  - addresses: [\"{address}\"]\n")).collect();
    let export = match offer {
        Offer::Exported => format!("---\n{}", service_export(service)),
        Offer::Private => String::new(),
    };
    format!(
        "apiVersion: v1\nkind: Service\nmetadata: {{name: {service}, namespace: shop}}\nspec:\n  ports:\n  \
         - {{name: http, port: {HTTP}}}\n  - {{name: tcp, port: {TCP}}}\n\
         ---\napiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: {service}-1\n  namespace: shop\n  \
         labels: {{kubernetes.io/service-name: {service}}}\n  annotations:\n{sidecar}    \
         isthmus.dev/service-account: {service}\naddressType: IPv4\nendpoints:\n{endpoints}\
         ports:\n- {{name: http, port: {HTTP}}}\n- {{name: tcp, port: {TCP}}}\n{export}"
    )
}

/// The manifest that offers a service to the federation.
pub(crate) fn service_export(service: &str) -> String {
    format!(
        "apiVersion: multicluster.x-k8s.io/v1beta1\nkind: ServiceExport\nmetadata: {{name: {service}, namespace: shop}}\n"
    )
}

pub(crate) async fn application(cluster: &Cluster, service: &str, ip: Ipv4Addr) -> Process {
    let http = format!("{ip}:{HTTP}");
    let tcp = format!("{ip}:{TCP}");
    let args = ["sample-app", "--service", service, "--cluster", cluster.name, "--listen", &http, "--tcp-echo", &tcp];
    let app = cluster.spawn(&format!("{service}.app"), args);
    // Wait until the application listens: an instance is ready until its first probe, which would otherwise fail.
    app.wait_for_output("serving").await;
    app
}

/// Starts a sidecar with a token of its own; `extra` goes into its configuration. Waits until it is ready.
pub(crate) async fn sidecar(cluster: &Cluster, workload: &str, ip: Ipv4Addr, extra: &str) -> Process {
    let token = text(&cluster.token("--workload", &format!("shop/{workload}"), "1h").await["token"]);
    let control = cluster.at(port::CONTROL);
    configure(cluster, workload, ip, &format!("token: {token}\ngateways: [\"{control}\"]\n{extra}"));
    start_sidecar(cluster, workload, ip).await
}

/// Writes a sidecar's configuration: `some` plus the common settings.
pub(crate) fn configure(cluster: &Cluster, workload: &str, ip: Ipv4Addr, some: &str) {
    let config = format!("workload_address: {ip}\nmetrics: \"{ip}:{SIDECAR_STATUS}\"\n{some}");
    fs::write(cluster.path(&format!("{workload}.sidecar.yaml")), config).expect("written");
}

fn spawn_sidecar(cluster: &Cluster, workload: &str) -> Process {
    cluster.spawn(&format!("{workload}.sidecar"), ["proxy", "--config", &format!("{workload}.sidecar.yaml")])
}

pub(crate) async fn start_sidecar(cluster: &Cluster, workload: &str, ip: Ipv4Addr) -> Process {
    let process = spawn_sidecar(cluster, workload);
    if !cluster.is_apart() {
        let what = format!("the sidecar of {workload} in {} to be ready", cluster.name);
        wait_until(&what, async || is_ok((ip, SIDECAR_STATUS).into()).await).await;
    }
    process
}

/// Calls a service through a forward proxy. Any status but 200 is an error with the response's text.
pub(crate) async fn call(proxy: SocketAddr, service: &str) -> Result<Value, String> {
    let response = http::get_via_proxy(proxy, &format!("http://{}:{HTTP}/", host(service))).await;
    story(response)
}

/// Calls a service at its virtual address.
pub(crate) async fn call_vip(vip: IpAddr, service: &str) -> Result<Value, String> {
    story(http::get_as((vip, HTTP).into(), &format!("{}:{HTTP}", host(service)), "/").await)
}

fn story(response: io::Result<http::Response>) -> Result<Value, String> {
    let response = response.map_err(|error| error.to_string())?;
    if response.status != 200 {
        return Err(format!("{}: {}", response.status, response.body.trim()));
    }
    response.json().map_err(|error| error.to_string())
}

/// Waits until a service answers from `cluster`.
pub(crate) async fn answers_from(proxy: SocketAddr, service: &str, cluster: &str) {
    let what = format!("{service} to be answered by {cluster}");
    wait_until(&what, async || call(proxy, service).await.is_ok_and(|story| story["cluster"] == cluster)).await;
}

/// Reads the greeting of a TCP service, and then an echo.
pub(crate) async fn converse(stream: TcpStream) -> io::Result<String> {
    let mut lines = BufReader::new(stream).lines();
    let greeting = lines.next_line().await?.ok_or(io::ErrorKind::UnexpectedEof)?;
    lines.get_mut().write_all(b"again\n").await?;
    let echo = lines.next_line().await?.unwrap_or_default();
    assert_eq!(echo, "again");
    Ok(greeting)
}
