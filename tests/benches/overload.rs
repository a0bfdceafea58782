//! Compares Isthmus, Envoy and HAProxy by the share of calls that succeed while a service gets more than it can answer.
//!
//! Two regions have three instances with two workers each, and run at two thirds of their capacity. An instance queues
//! further calls, and does not notice that a caller has gone. Isthmus has no settings, and its gateways protect the
//! instances. Each peer stands in front of one region, and the callers of a dead region turn to the other one at once.

#[path = "peers/installed.rs"]
#[expect(dead_code, reason = "only Envoy and HAProxy are needed")]
mod installed;

use std::io;
use std::net::SocketAddr;
use std::ops::Range;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use isthmus_settings::sidecar::OUTBOUND_PORT;
use isthmus_tests::bench::{Demo, Quantity, Report, run};
use isthmus_tests::harness::{Loopback, Process, Spawn, http, isthmus};
use rand::rngs::StdRng;
use rand::{Rng, SeedableRng};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// The first region dies, if one does.
const REGIONS: [&str; 2] = ["us-east", "us-west"];
const PORT: u16 = 8080;
const INSTANCES: usize = 3;
const WORKERS: usize = 2;
/// A call's median time in seconds, and the deviation of its logarithm.
const MEDIAN_SECS: f64 = 0.2;
const SIGMA: f64 = 0.3;
/// The calls per second in each region.
const RATE: f64 = 19.1;
const PATIENCE: Duration = Duration::from_secs(2);
/// The timeline, in seconds: calls begin when new instances have their whole share, and the fault follows.
const CALLS_AT: f64 = 12.0;
const FAULT_AT: f64 = 42.0;
const SPIKE: Range<f64> = FAULT_AT..FAULT_AT + 10.0;

#[derive(Clone, Copy, PartialEq, Eq)]
enum Case {
    /// The instances of one region die.
    Survivor,
    /// The load triples for ten seconds, and callers try three times.
    Spike,
}

impl Case {
    fn measured(self) -> Range<f64> {
        let start = if self == Self::Survivor { FAULT_AT + 15.0 } else { SPIKE.end + 20.0 };
        start..start + 60.0
    }
}

#[derive(Clone, Copy)]
enum Proxy<'a> {
    Isthmus,
    Envoy { program: &'a Path, is_adaptive: bool },
    Haproxy(&'a Path),
}

struct Call {
    region: usize,
    at: f64,
    is_good: bool,
}

fn main() -> ExitCode {
    run("overload", Box::pin(overload()))
}

async fn overload() -> io::Result<Report> {
    let programs = installed::Programs::find();
    let demo = Demo::start(Path::new(isthmus(env!("CARGO_BIN_EXE_isthmus")))).await?;
    let mut proxies = vec![("Isthmus", Proxy::Isthmus)];
    if let Some(program) = programs.envoy.found() {
        proxies.push(("Envoy", Proxy::Envoy { program, is_adaptive: false }));
        proxies.push(("with adaptive concurrency", Proxy::Envoy { program, is_adaptive: true }));
    }
    proxies.extend(programs.haproxy.found().map(|program| ("HAProxy, told the workers", Proxy::Haproxy(program))));

    let measure_all =
        |case| try_join_all(proxies.iter().map(|(_, proxy)| measure(&demo, *proxy, case)).collect::<Vec<_>>());
    let (survivors, spikes) = tokio::try_join!(measure_all(Case::Survivor), measure_all(Case::Spike))?;

    let before = CALLS_AT..FAULT_AT - PATIENCE.as_secs_f64();
    let rows = [
        ("before the loss", &survivors, before, None, 100),
        ("from 15 s after it", &survivors, Case::Survivor.measured(), None, 62),
        ("… of the survivor's own callers", &survivors, Case::Survivor.measured(), Some(1), 90),
        ("from 20 s after a spike", &spikes, Case::Spike.measured(), None, 95),
    ];

    let names: Vec<_> = proxies.iter().map(|(name, _)| *name).collect();
    println!("| good calls | {} |\n| --- |{}", names.join(" | "), " ---: |".repeat(names.len()));
    let mut report = Report::default();
    for (name, results, during, region, target) in rows {
        let percents: Vec<_> = results.iter().map(|calls| percent_good(calls, &during, region)).collect();
        let cells: Vec<_> = percents.iter().map(|percent| format!("{percent} %")).collect();
        println!("| {name} | {} |", cells.join(" | "));
        report.at_least(format!("{name}: % good"), Quantity::Count(percents[0]), Quantity::Count(target));
    }
    Ok(report)
}

/// Returns the percentage of good calls, rounded down.
fn percent_good(calls: &[Call], during: &Range<f64>, region: Option<usize>) -> usize {
    let meant = || calls.iter().filter(|call| during.contains(&call.at) && region.is_none_or(|own| own == call.region));
    100 * meant().filter(|call| call.is_good).count() / meant().count().max(1)
}

async fn measure(demo: &Demo, proxy: Proxy<'_>, case: Case) -> io::Result<Vec<Call>> {
    let block = Loopback::block();
    let began = Instant::now();
    let fresh = || SocketAddr::from((block.fresh(), PORT));
    let name = format!("app-{}", fresh().ip()).replace('.', "-");

    let mut regions = Vec::new();
    for region in REGIONS {
        let addresses: Vec<_> = (0..INSTANCES).map(|_| fresh()).collect();
        let mut servers = JoinSet::new();
        for address in &addresses {
            servers.spawn(serve(TcpListener::bind(address).await?));
        }
        let (entrance, process) =
            start_proxy(demo, proxy, Service { name: &name, region, addresses: &addresses }, fresh())?;
        regions.push((entrance, servers, process));
    }

    let mut calls = JoinSet::new();
    for (at, region, work_secs) in draw_calls(case) {
        sleep_until(began + Duration::from_secs_f64(at)).await;
        let is_dead = case == Case::Survivor && at >= FAULT_AT;
        if is_dead {
            regions[0].1.abort_all();
        }

        let entrance = regions[if is_dead && !matches!(proxy, Proxy::Isthmus) { 1 } else { region }].0;
        let host = format!("{name}.shop.svc.clusterset.local:{PORT}");
        let tries = if case == Case::Spike { 3 } else { 1 };
        calls.spawn(async move { Call { region, at, is_good: call(entrance, &host, work_secs, tries).await } });
    }
    Ok(calls.join_all().await)
}

/// Returns each call's time, region and work, which are the same for all proxies.
fn draw_calls(case: Case) -> Vec<(f64, usize, f64)> {
    let mut rng = StdRng::seed_from_u64(0);
    let mut calls = Vec::new();
    let mut at = CALLS_AT;
    while at < case.measured().end {
        let rate = 2.0 * RATE * if case == Case::Spike && SPIKE.contains(&at) { 3.0 } else { 1.0 };
        at -= rng.gen_range(f64::EPSILON..1.0).ln() / rate;

        let radius = (-2.0 * rng.gen_range(f64::EPSILON..1.0).ln()).sqrt();
        let normal = radius * rng.gen_range(0.0..std::f64::consts::TAU).cos();
        calls.push((at, rng.gen_range(0..REGIONS.len()), MEDIAN_SECS * (SIGMA * normal).exp()));
    }
    calls
}

async fn call(proxy: SocketAddr, host: &str, work_secs: f64, tries: u32) -> bool {
    let target = format!("http://{host}/{work_secs:.4}");
    for _ in 0..tries {
        let answer = timeout(PATIENCE, http::request(proxy, "POST", &target, host, "")).await;
        if matches!(answer, Ok(Ok(answer)) if answer.status == 200) {
            return true;
        }
    }
    false
}

async fn serve(listener: TcpListener) {
    let workers = Arc::new(Semaphore::new(WORKERS));
    let mut connections = JoinSet::new();
    while let Ok((stream, _)) = listener.accept().await {
        while connections.try_join_next().is_some() {}
        connections.spawn(answer(stream, workers.clone()));
    }
}

/// Serves one connection. A request's path has the seconds that its work takes.
async fn answer(stream: TcpStream, workers: Arc<Semaphore>) -> io::Result<()> {
    let mut lines = BufReader::new(stream).lines();
    while let Some(line) = lines.next_line().await? {
        let work = line.strip_suffix(" HTTP/1.1").and_then(|start| start.rsplit('/').next()?.parse().ok());
        let Some(work_secs) = work else { continue };
        let _worker = workers.acquire().await;
        sleep(Duration::from_secs_f64(work_secs)).await;
        lines.get_mut().write_all(b"HTTP/1.1 200 OK\r\ncontent-length: 0\r\n\r\n").await?;
    }
    Ok(())
}

/// The instances of a service in one region.
#[derive(Clone, Copy)]
struct Service<'a> {
    name: &'a str,
    region: &'a str,
    addresses: &'a [SocketAddr],
}

/// Puts a proxy in front of `service`, and returns the address for its region's callers. A peer listens at `own`.
fn start_proxy(
    demo: &Demo,
    proxy: Proxy<'_>,
    Service { name, region, addresses }: Service<'_>,
    own: SocketAddr,
) -> io::Result<(SocketAddr, Option<Process>)> {
    let peer = match proxy {
        Proxy::Isthmus => {
            let cluster = demo.cluster(region);
            let instances: Vec<_> = addresses.iter().map(SocketAddr::ip).collect();
            let manifest = json!({"service": format!("shop/{name}"), "ports": {"http": PORT}, "instances": instances});
            std::fs::write(cluster.manifests.join(format!("{name}.yaml")), manifest.to_string())?;
            return Ok((SocketAddr::new(cluster.dns.ip(), OUTBOUND_PORT), None));
        }
        Proxy::Envoy { program, is_adaptive } => {
            let socket = |at: &SocketAddr| json!({"socket_address": {"address": at.ip(), "port_value": at.port()}});
            let endpoints: Vec<_> = addresses.iter().map(|at| json!({"endpoint": {"address": socket(at)}})).collect();
            let config = include_str!("peers/config/envoy-overload.yaml")
                .replace("LISTEN", &socket(&own).to_string())
                .replace("ENDPOINTS", &json!(endpoints).to_string())
                .replace("IS_ADAPTIVE", &is_adaptive.to_string());
            let args = ["--concurrency", "1", "--disable-hot-restart", "--config-yaml", &config];
            Spawn::new(&format!("envoy-{}", own.ip()), program).args(args)
        }
        Proxy::Haproxy(program) => {
            let servers: String =
                addresses.iter().map(|at| format!("  server {} {at} maxconn {WORKERS}\n", at.ip())).collect();
            let config =
                include_str!("peers/config/haproxy-overload.cfg").replace("LISTEN", &own.to_string()) + &servers;
            let file = format!("haproxy-{}.cfg", own.ip());
            std::fs::write(demo.scratch().join(&file), config)?;
            Spawn::new(&format!("haproxy-{}", own.ip()), program).args(["-f", &file])
        }
    };
    Ok((own, Some(peer.start(demo.scratch())?)))
}
