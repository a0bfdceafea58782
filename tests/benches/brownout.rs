//! Compares Isthmus and Envoy by the share of calls that succeed in time while the near region is up but degraded.
//!
//! Isthmus uses its defaults. Envoy has a priority for each region, and outlier detection that is tuned for these
//! faults. All calls are POSTs, which neither proxy retries.

#[path = "peers/installed.rs"]
#[expect(dead_code, reason = "only Envoy is needed")]
mod installed;

use std::io;
use std::net::SocketAddr;
use std::path::Path;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::try_join_all;
use isthmus_model::service::affinity::score;
use isthmus_tests::bench::{Demo, Quantity, Report, run};
use isthmus_tests::harness::{Loopback, Process, Spawn, http, isthmus};
use serde_json::json;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpListener, TcpStream};
use tokio::sync::Semaphore;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until, timeout};

/// Calls per second.
const RATE: u32 = 40;
/// The timeline of a scenario, in seconds: calls begin, the fault begins, measurement begins, and the scenario ends.
const CALLS_AT: u32 = 5;
const FAULT_AT: u32 = 20;
const MEASURE_AT: u32 = 30;
const END_AT: u32 = 50;
const GOOD_LATENCY_MAX: Duration = Duration::from_millis(500);
const CALL_TIMEOUT: Duration = Duration::from_secs(3);
/// The clusters, and the milliseconds that their distance adds.
const REGIONS: [(&str, u64); 2] = [("us-east", 0), ("us-west", 40)];
const PORT: u16 = 8080;
/// The number of scenarios that run concurrently. This many leave two cores mostly idle.
const CONCURRENT_ROWS: usize = 4;

/// The instances of a region during the fault.
#[derive(Clone, Copy)]
struct Region {
    instances: usize,
    failing_percent: u64,
    latency_ms: u64,
    /// The calls that one instance works on at once.
    slots: usize,
}

const HEALTHY: Region = Region { instances: 3, failing_percent: 0, latency_ms: 20, slots: 1_000 };
const BROKEN: Region = Region { failing_percent: 100, ..HEALTHY };
const FLAKY: Region = Region { failing_percent: 30, ..HEALTHY };

/// Each fault with its targets: the minimum percentage of good calls, and the maximum percentage of calls to the far
/// region.
const ROWS: [(&str, [Region; 2], [usize; 2]); 8] = [
    ("answers 503", [BROKEN, HEALTHY], [98, 100]),
    (
        "the same, with 6 near and 2 far",
        [Region { instances: 6, ..BROKEN }, Region { instances: 2, ..HEALTHY }],
        [98, 100],
    ),
    ("fails 30 %", [FLAKY, HEALTHY], [97, 100]),
    ("takes 1 s", [Region { latency_ms: 1_000, ..HEALTHY }, HEALTHY], [95, 100]),
    ("serves half, and queues the rest", [Region { latency_ms: 150, slots: 1, ..HEALTHY }, HEALTHY], [95, 75]),
    ("fails 30 %, as the far one does", [FLAKY; 2], [0, 10]),
    ("takes 0.3 s, as the far one does", [Region { latency_ms: 300, ..HEALTHY }; 2], [0, 10]),
    ("is healthy", [HEALTHY; 2], [0, 0]),
];

fn main() -> ExitCode {
    run("brownout", Box::pin(brownout()))
}

async fn brownout() -> io::Result<Report> {
    let programs = installed::Programs::find();
    let mut report = Report::default();
    let demo = Demo::start(Path::new(isthmus(env!("CARGO_BIN_EXE_isthmus")))).await?;
    let proxies: Vec<Option<&Path>> = [None].into_iter().chain(programs.envoy.found().map(Some)).collect();
    println!("| the near region | Isthmus: good; far | Envoy, if `ENVOY` names it |\n| --- | ---: | ---: |");
    for rows in ROWS.chunks(CONCURRENT_ROWS) {
        let measuring = rows
            .iter()
            .map(|(_, regions, _)| try_join_all(proxies.iter().map(|envoy| measure(&demo, *regions, *envoy))));
        for ((name, _, [good, far]), seen) in rows.iter().zip(try_join_all(measuring).await?) {
            let cells: Vec<String> = seen.iter().map(|[good, far]| format!("{good} %; {far} %")).collect();
            println!("| {name} | {} |", cells.join(" | "));
            report.at_least(format!("{name}: % good"), Quantity::Count(seen[0][0]), Quantity::Count(*good));
            report.at_most(format!("{name}: % far"), Quantity::Count(seen[0][1]), Quantity::Count(*far));
        }
    }
    Ok(report)
}

/// Returns the percentage of good calls, rounded down, and of calls served by the far region, rounded up.
async fn measure(demo: &Demo, regions: [Region; 2], envoy: Option<&Path>) -> io::Result<[usize; 2]> {
    let block = Loopback::block();
    let began = Instant::now();
    let mut servers = JoinSet::new();
    let fresh = || SocketAddr::from((block.fresh(), PORT));
    let own = fresh();
    let addresses = regions.map(|region| (0..region.instances).map(|_| fresh()).collect::<Vec<_>>());
    let name = format!("app-{}", own.ip()).replace('.', "-");
    for ((place, region), addresses) in REGIONS.into_iter().zip(regions).zip(&addresses) {
        for address in addresses {
            let instance = Instance { place, region, slots: Semaphore::new(region.slots) };
            servers.spawn(Arc::new(instance).serve(TcpListener::bind(address).await?));
        }
        let instances: Vec<_> = addresses.iter().map(SocketAddr::ip).collect();
        let manifest = json!({"service": format!("shop/{name}"), "ports": {"http": PORT}, "instances": instances});
        std::fs::write(demo.cluster(place.0).manifests.join(format!("{name}.yaml")), manifest.to_string())?;
    }
    let process = envoy.map(|program| start_envoy(program, own, &addresses, demo.scratch())).transpose()?;
    let proxy = if process.is_some() { own } else { demo.cluster(REGIONS[0].0).workload("productpage").outbound };
    let mut calls = JoinSet::new();
    for number in CALLS_AT * RATE..END_AT * RATE {
        let due = began + Duration::from_secs(number.into()) / RATE;
        let host = format!("{name}.shop.svc.clusterset.local:{PORT}");
        sleep_until(due).await;
        calls.spawn(async move {
            let answer =
                timeout(CALL_TIMEOUT, http::request(proxy, "POST", &format!("http://{host}/{number}"), &host, ""))
                    .await;
            let answer = answer.ok()?.ok().filter(|_| number >= MEASURE_AT * RATE)?;
            Some([answer.status == 200 && due.elapsed() < GOOD_LATENCY_MAX, answer.body == REGIONS[1].0])
        });
    }
    let answers = calls.join_all().await;
    let counted = ((END_AT - MEASURE_AT) * RATE) as usize;
    let [good, far] = [0, 1].map(|index| 100 * answers.iter().flatten().filter(|answer| answer[index]).count());
    Ok([good / counted, far.div_ceil(counted)])
}

struct Instance {
    place: (&'static str, u64),
    region: Region,
    slots: Semaphore,
}

impl Instance {
    async fn serve(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            tokio::spawn(self.clone().answer(stream));
        }
    }

    /// Serves one connection. The sequence number in a request's path determines whether the fault has begun and
    /// whether the request fails.
    async fn answer(self: Arc<Self>, stream: TcpStream) -> io::Result<()> {
        let mut lines = BufReader::new(stream).lines();
        let (cluster, distance) = self.place;
        while let Some(line) = lines.next_line().await? {
            let number = line.strip_suffix(" HTTP/1.1").and_then(|start| start.rsplit('/').next()?.parse::<u32>().ok());
            let Some(number) = number else { continue };
            let region = if number < FAULT_AT * RATE { HEALTHY } else { self.region };
            let _slot = self.slots.acquire().await;
            sleep(Duration::from_millis(region.latency_ms + distance)).await;
            let status = if score(number, cluster) % 100 < region.failing_percent { 503 } else { 200 };
            let response = format!("HTTP/1.1 {status} \r\ncontent-length: {}\r\n\r\n{cluster}", cluster.len());
            lines.get_mut().write_all(response.as_bytes()).await?;
        }
        Ok(())
    }
}

fn start_envoy(
    program: &Path,
    own: SocketAddr,
    regions: &[Vec<SocketAddr>; 2],
    directory: &Path,
) -> io::Result<Process> {
    let socket = |at: &SocketAddr| json!({"socket_address": {"address": at.ip(), "port_value": at.port()}});
    let [near, far] = regions
        .each_ref()
        .map(|all| json!(all.iter().map(|at| json!({"endpoint": {"address": socket(at)}})).collect::<Vec<_>>()));
    let config = [("LISTEN", socket(&own)), ("NEAR", near), ("FAR", far)]
        .iter()
        .fold(include_str!("peers/config/envoy-brownout.yaml").to_owned(), |config, (name, value)| {
            config.replace(name, &value.to_string())
        });
    let args = ["--concurrency", "1", "--disable-hot-restart", "--config-yaml", &config];
    Spawn::new(&format!("envoy-{}", own.ip()), program).args(args).start(directory)
}
