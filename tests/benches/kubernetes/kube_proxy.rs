//! Measures the cost of calling an imported service from a client without a sidecar: through the service's address,
//! which kube-proxy translates, and directly at the gateway's port, which is the cost of a virtual address without
//! Kubernetes.
//!
//! The figure is the CPU time of the whole machine, which also runs the cluster. `ISTHMUS_TEST_KUBECONFIG` names a
//! cluster whose pods this machine can reach, and whose pods reach this machine at the API server's address.

use std::fs;
use std::io;
use std::net::{IpAddr, SocketAddr};
use std::process::Stdio;
use std::time::{Duration, Instant};

use isthmus_tests::bench::{Quantity, Report, Samples};
use serde_json::Value;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::process::Command;
use tokio::time::sleep;

use super::{PATIENCE, serve};

const CALLS: u32 = 10_000;
const ROUNDS: usize = 9;
const RATIO_MAX: Quantity = Quantity::Times(1.3);
/// The unit of `/proc/stat` (`USER_HZ`).
const TICK_MS: u64 = 10;
const NAMESPACE: &str = "isthmus-bench";
const HOST: &str = "web.isthmus-bench.svc.clusterset.local";

/// The cluster of the kubeconfig's first context.
struct Cluster {
    config: String,
    context: String,
}

impl Cluster {
    async fn run(&self, program: &str, args: &[&str], input: &str) -> io::Result<String> {
        let mut command = Command::new(program);
        command.env("KUBECONFIG", &self.config).args(["--context", &self.context]).args(args);
        let mut running = command.stdin(Stdio::piped()).stdout(Stdio::piped()).spawn()?;
        if let Some(mut stdin) = running.stdin.take() {
            stdin.write_all(input.as_bytes()).await?;
        }
        let output = running.wait_with_output().await?;
        if output.status.success() { Ok(text(output.stdout)) } else { Err(io::Error::other(format!("{command:?}"))) }
    }

    async fn get(&self, args: &[&str]) -> io::Result<Value> {
        let found = self.run("kubectl", &[&["get", "-o", "json"], args].concat(), "").await?;
        serde_json::from_str(&found).map_err(io::Error::other)
    }

    /// Returns the address of the imported service and the gateway's address and port to which it leads.
    async fn import(&self) -> io::Result<Option<[SocketAddr; 2]>> {
        let imports = self.get(&["-n", NAMESPACE, "serviceimports"]).await?;
        let Some(address) = imports["items"][0]["spec"]["ips"][0].as_str() else { return Ok(None) };
        let services = self.get(&["-n", "isthmus-system", "services"]).await?;
        let services = services["items"].as_array().into_iter().flatten();
        let port = services.filter(|service| service["spec"]["clusterIP"] == address);
        let port = port.filter_map(|service| service["spec"]["ports"][0]["targetPort"].as_u64()).next();
        let gateway = self.get(&["-n", "isthmus-system", "pod", "isthmus-0"]).await?;
        let gateway = gateway["status"]["podIP"].as_str().and_then(|ip| ip.parse::<IpAddr>().ok());
        let (Ok(address), Some(gateway), Some(port)) = (address.parse::<IpAddr>(), gateway, port) else {
            return Ok(None);
        };
        let port = u16::try_from(port).map_err(io::Error::other)?;
        Ok(Some([SocketAddr::new(address, 80), SocketAddr::new(gateway, port)]))
    }
}

fn text(bytes: Vec<u8>) -> String {
    String::from_utf8_lossy(&bytes).into_owned()
}

/// Adds the figures to `report`, if there is a cluster.
pub(super) async fn compare(isthmus: &str, report: &mut Report) -> io::Result<()> {
    let Ok(config) = std::env::var("ISTHMUS_TEST_KUBECONFIG") else {
        eprintln!("skipped: ISTHMUS_TEST_KUBECONFIG does not name a cluster for the cost of kube-proxy");
        return Ok(());
    };
    let mut contexts = Command::new("kubectl");
    let contexts = contexts.env("KUBECONFIG", &config).args(["config", "get-contexts", "-o", "name"]).output().await?;
    let context = text(contexts.stdout).lines().next().unwrap_or_default().to_owned();
    let cluster = Cluster { config, context };
    let server = ["config", "view", "--minify", "-o", "jsonpath={.clusters[0].cluster.server}"];
    let server = cluster.run("kubectl", &server, "").await?;
    let machine: SocketAddr = server.trim_start_matches("https://").parse().map_err(io::Error::other)?;
    let port = serve(SocketAddr::new(machine.ip(), 0)).await?;
    let found = ["install", "--federation", "acme.mesh", "--cluster", "bench", "--found"];
    cluster.run(isthmus, &found, "").await?;
    cluster.run("kubectl", &["apply", "-f", "-"], &manifest(machine.ip(), port)).await?;
    let begun = Instant::now();
    let targets = loop {
        match cluster.import().await? {
            Some(targets) if call(targets[0], 1).await.is_ok() => break targets,
            _ if begun.elapsed() > PATIENCE => return Err(io::Error::other("the service has no address that answers")),
            _ => sleep(Duration::from_millis(200)).await,
        }
    };
    let mut costs = [Vec::new(), Vec::new()];
    for _ in 0..ROUNDS {
        for (target, costs) in targets.iter().zip(&mut costs) {
            let before = busy()?;
            call(*target, CALLS).await?;
            costs.push((busy()? - before) / CALLS);
        }
    }
    let [service, straight] = costs.map(|costs| costs.into_iter().collect::<Samples>().percentile(50));
    report.figure("CPU of a call through a service's address", Quantity::Time(service));
    report.figure("the same straight to the gateway's port", Quantity::Time(straight));
    let ratio = Quantity::Times(service.as_secs_f64() / straight.as_secs_f64());
    report.at_most("service's address ÷ gateway's port", ratio, RATIO_MAX);
    cluster.run(isthmus, &["uninstall", "--force", "--purge"], "").await?;
    cluster.run("kubectl", &["delete", "namespace", NAMESPACE], "").await.map(drop)
}

/// A Service whose only instance is this process.
fn manifest(machine: IpAddr, port: u16) -> String {
    format!(
        "apiVersion: v1\nkind: Namespace\nmetadata: {{name: {NAMESPACE}}}\n---\n\
         apiVersion: v1\nkind: Service\nmetadata: {{name: web, namespace: {NAMESPACE}}}\nspec: {{ports: [{{name: http, port: 80}}]}}\n---\n\
         apiVersion: discovery.k8s.io/v1\nkind: EndpointSlice\nmetadata:\n  name: web\n  namespace: {NAMESPACE}\n  \
         labels: {{kubernetes.io/service-name: web}}\naddressType: IPv4\nports: [{{name: http, port: {port}}}]\n\
         endpoints: [{{addresses: [{machine}], conditions: {{ready: true}}}}]\n---\n\
         apiVersion: multicluster.x-k8s.io/v1beta1\nkind: ServiceExport\nmetadata: {{name: web, namespace: {NAMESPACE}}}\n"
    )
}

/// Makes sequential calls on one connection.
async fn call(address: SocketAddr, calls: u32) -> io::Result<()> {
    let mut stream = TcpStream::connect(address).await?;
    stream.set_nodelay(true)?;
    let request = format!("GET / HTTP/1.1\r\nhost: {HOST}\r\n\r\n");
    let mut answer = [0; 4_096];
    for _ in 0..calls {
        stream.write_all(request.as_bytes()).await?;
        // A response arrives in a single read.
        let count = stream.read(&mut answer).await?;
        if !answer[..count].starts_with(b"HTTP/1.1 200") {
            return Err(io::Error::other(format!("{address}: {}", text(answer[..count].to_vec()))));
        }
    }
    Ok(())
}

/// Returns the total busy time of the machine's processors.
fn busy() -> io::Result<Duration> {
    let statistics = fs::read_to_string("/proc/stat")?;
    // user, nice, system, idle, iowait, irq, softirq
    let ticks = statistics.split_whitespace().skip(1).take(7).enumerate().filter(|(kind, _)| !matches!(kind, 3 | 4));
    let worked = ticks.map(|(_, ticks)| ticks.parse::<u64>()).sum::<Result<u64, _>>().map_err(io::Error::other)?;
    Ok(Duration::from_millis(worked * TICK_MS))
}
