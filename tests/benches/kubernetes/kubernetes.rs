//! Measures a gateway that reads a large Kubernetes cluster: the time of the initial sync, its memory, and the time
//! until a pod change reaches a calling sidecar. If a cluster is available, also measures the cost of a call through
//! kube-proxy.

mod api;
mod kube_proxy;

use std::fs;
use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use api::{ApiServer, PODS, SERVICES};
use isthmus_tests::bench::{Quantity, Report, Samples, run};
use isthmus_tests::harness::{Loopback, Spawn, http, peak, resident, wait_until};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::process::Command;
use tokio::time::sleep;

/// With this many samples, the 99th percentile excludes the two slowest.
const CHANGES: usize = 200;
/// The polling interval.
const PACE: Duration = Duration::from_millis(1);
/// Time after which the memory for the initial lists has been released.
const SETTLED_AFTER: Duration = Duration::from_secs(10);
/// The timeout of every step.
const PATIENCE: Duration = Duration::from_secs(120);
/// The targets.
const KNOWN_WITHIN: Quantity = Quantity::Time(Duration::from_secs(60));
const MEMORY_MAX: Quantity = Quantity::Bytes(250 << 20);
const SHOWN_WITHIN: Quantity = Quantity::Time(Duration::from_millis(300));

fn main() -> ExitCode {
    run("kubernetes", Box::pin(kubernetes()))
}

async fn kubernetes() -> io::Result<Report> {
    let isthmus = Path::new(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")));
    let block = Loopback::block();
    let directory = tempfile::tempdir()?;
    let directory = directory.path();
    let apps = [block.address(20, 8_080), block.address(21, 8_080)];
    for app in apps {
        serve(app).await?;
    }
    let api = ApiServer::start(block.address(2, 6_443), apps[0]).await?;
    let write = |name: &str, text: String| fs::write(directory.join(name), text);
    write(
        "kubeconfig",
        format!(
            "apiVersion: v1\nkind: Config\ncurrent-context: large\n\
             clusters: [{{name: large, cluster: {{server: 'http://{}'}}}}]\n\
             contexts: [{{name: large, context: {{cluster: large, user: gateway}}}}]\nusers: [{{name: gateway, user: {{}}}}]\n",
            block.address(2, 6_443)
        ),
    )?;
    let own = block.ip(1);
    write(
        "gateway.yaml",
        format!(
            "federation: acme.mesh\ncluster: us-east\nlocality: us-east-1\ndata_dir: data\nsource: kubernetes\naddress: {own}\nfound: true\n"
        ),
    )?;

    let begun = Instant::now();
    let gateway = Spawn::new("gateway", isthmus).args(["gateway", "--config", "gateway.yaml"]);
    let gateway = gateway.env("KUBECONFIG", directory.join("kubeconfig")).start(directory)?;
    let pid = gateway.pid().ok_or_else(|| io::Error::other("the gateway has ended"))?;
    let ((), most) = peak(pid, until_ready(block.address(1, 15_021))).await;
    let known = begun.elapsed();
    sleep(SETTLED_AFTER).await;
    let settled = resident(pid);

    let token = ["--admin", "unix:data/admin.sock", "token", "create", "--workload", "team-0/client", "--ttl", "1h"];
    let token = Command::new(isthmus).args(token).current_dir(directory).output().await?.stdout;
    let token = String::from_utf8_lossy(&token);
    let client = block.ip(30);
    write("sidecar.yaml", format!("token: {}\ngateways: ['{own}:15012']\nworkload_address: {client}\n", token.trim()))?;
    let _sidecar = Spawn::new("sidecar", isthmus).args(["proxy", "--config", "sidecar.yaml"]).start(directory)?;
    until_ready(block.address(30, 15_022)).await;

    let mut shown = Vec::new();
    for number in 0..CHANGES {
        let next = apps[(number + 1) % 2];
        let begun = Instant::now();
        api.replace_first(next);
        while !is_at(block.address(30, 15_001), next).await {
            if begun.elapsed() > PATIENCE {
                return Err(io::Error::new(io::ErrorKind::TimedOut, "a changed pod did not show"));
            }
            sleep(PACE).await;
        }
        shown.push(begun.elapsed());
    }
    let shown: Samples = shown.into_iter().collect();
    let mut report = Report::default();
    report.below(format!("{PODS} pods and {SERVICES} Services known after"), Quantity::Time(known), KNOWN_WITHIN);
    report.below("gateway, resident, at most until then", Quantity::Bytes(most), MEMORY_MAX);
    report.below("gateway, resident, settled", Quantity::Bytes(settled), MEMORY_MAX);
    report.figure("a changed pod at its caller's sidecar: p50", Quantity::Time(shown.percentile(50)));
    report.below("a changed pod at its caller's sidecar: p99", Quantity::Time(shown.percentile(99)), SHOWN_WITHIN);
    kube_proxy::compare(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")), &mut report).await?;
    Ok(report)
}

async fn until_ready(address: SocketAddr) {
    let is_ready = async || http::get(address, "/readyz").await.is_ok_and(|response| response.status == 200);
    wait_until("readiness", is_ready).await;
}

/// Starts an application that responds with its address. Returns its port.
async fn serve(address: SocketAddr) -> io::Result<u16> {
    let listener = TcpListener::bind(address).await?;
    let port = listener.local_addr()?.port();
    let answer = address.to_string();
    let answer = format!("HTTP/1.1 200 OK\r\ncontent-length: {}\r\n\r\n{answer}", answer.len());
    tokio::spawn(async move {
        while let Ok((mut stream, _)) = listener.accept().await {
            let answer = answer.clone();
            tokio::spawn(async move {
                // Each request arrives in a single read.
                let mut request = [0; 4_096];
                while stream.read(&mut request).await.is_ok_and(|count| count > 0) {
                    if stream.write_all(answer.as_bytes()).await.is_err() {
                        return;
                    }
                }
            });
        }
    });
    Ok(port)
}

/// Whether the sidecar sends calls of `service-0` to `address`.
async fn is_at(sidecar: SocketAddr, address: SocketAddr) -> bool {
    let response = http::get_via_proxy(sidecar, "http://service-0.team-0.svc.cluster.local/").await;
    response.is_ok_and(|response| response.body == address.to_string())
}
