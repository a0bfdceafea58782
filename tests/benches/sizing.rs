//! Measures what streams cost a sidecar and a gateway, and what sidecars cost their gateway
//! (docs/how-to/sizing.md). Needs 20,000 open files. `--bench sizing -- streams` or `sidecars` measures one part.

#[path = "../e2e/memory/cgroup.rs"]
#[allow(dead_code, reason = "shared with the end-to-end tests, which use all of it")]
mod cgroup;
#[path = "../e2e/memory/crowd.rs"]
mod crowd;
#[path = "../e2e/federation.rs"]
#[allow(dead_code, clippy::panic, reason = "shared with the end-to-end tests, which use all of it")]
mod federation;
#[path = "peers/processor.rs"]
#[expect(dead_code, reason = "only the CPU time is needed")]
mod processor;
#[path = "../e2e/memory/stage.rs"]
#[allow(dead_code, reason = "shared with the end-to-end tests, which use all of it")]
mod stage;
#[path = "../e2e/workload.rs"]
#[allow(dead_code, clippy::panic, reason = "shared with the end-to-end tests, which use all of it")]
mod workload;

use std::io;
use std::net::Ipv4Addr;
use std::process::ExitCode;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime};

use crowd::StreamKind;
use federation::{Cluster, port, resident, start, text};
use isthmus_identity::BearerToken;
use isthmus_proxy::Metrics;
use isthmus_proxy::agent::{Agent, AgentConfig, AgentHandle, BootstrapAuth};
use isthmus_proxy::net::accept::raise_file_limit;
use isthmus_tests::bench::Quantity::{Bytes, Time};
use isthmus_tests::bench::{Report, run};
use isthmus_tests::harness::{anonymous, peak, wait_until};
use isthmus_tests::wan::Way;
use processor::Used;
use prometheus_client::registry::Registry;
use stage::Stage;
use tokio::time::sleep;
use tokio_util::sync::CancellationToken;

/// The time within which a proxy returns freed memory.
const SETTLE_TIME: Duration = Duration::from_secs(12);
const MEASURED_SECS: u32 = 30;
const LOADS: [(StreamKind, usize); 6] = [
    (StreamKind::KeepAlive, 5_000),
    (StreamKind::WebSocket, 5_000),
    (StreamKind::Events, 5_000),
    (StreamKind::Download, 800),
    (StreamKind::Upload, 800),
    (StreamKind::Tunnel, 800),
];
const SIDECARS: u32 = 2_000;
const SIDECARS_PER_WORKLOAD: u32 = 20;

fn main() -> ExitCode {
    run("sizing", Box::pin(sizing()))
}

async fn sizing() -> io::Result<Report> {
    raise_file_limit();
    let mut report = Report::default();
    if is_chosen("streams") {
        for (kind, count) in LOADS {
            streams(&mut report, kind, count).await?;
        }
    }
    if is_chosen("sidecars") {
        sidecars(&mut report).await?;
    }
    Ok(report)
}

fn is_chosen(part: &str) -> bool {
    let chosen: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    chosen.is_empty() || chosen.iter().any(|word| word == part)
}

/// Measures the heap of the larger of the two proxies on each way.
async fn streams(report: &mut Report, kind: StreamKind, count: usize) -> io::Result<()> {
    let stage = Stage::start(None).await;
    for way in [Way::Sidecars, Way::Gateways] {
        let used = || stage.pids(way).map(anonymous).into_iter().max().unwrap_or_default();
        let idle = used();
        let crowd = stage.crowd(way, kind, count).await;
        if let Some(refusal) = crowd.refusals.first() {
            return Err(io::Error::other(refusal.clone()));
        }
        sleep(SETTLE_TIME).await;
        let busy = used();
        drop(crowd);
        sleep(SETTLE_TIME).await;

        let name = format!("{count} × {kind:?} through {way:?}");
        report.figure(format!("{name}: added while open"), Bytes(busy.saturating_sub(idle)));
        report.figure(format!("{name}: left afterwards"), Bytes(used().saturating_sub(idle)));
    }
    Ok(())
}

/// Attaches idle sidecars to one gateway. Only their agents run, all in this process.
async fn sidecars(report: &mut Report) -> io::Result<()> {
    let [mut cluster] = start(["us-east"]).await;
    let shutdown = CancellationToken::new();
    let _stop = shutdown.clone().drop_guard();
    let mut agents = Vec::new();
    for workload in 0..SIDECARS / SIDECARS_PER_WORKLOAD {
        let token = cluster.token("--workload", &format!("shop/w{workload}"), "1h").await;
        let token: BearerToken = text(&token["token"]).parse().map_err(io::Error::other)?;
        for number in (0..SIDECARS_PER_WORKLOAD).map(|number| workload * SIDECARS_PER_WORKLOAD + number) {
            agents.push(start_agent(&cluster, token.clone(), number, &shutdown));
        }
    }
    wait_until_attached(&agents, SystemTime::UNIX_EPOCH).await;
    sleep(SETTLE_TIME).await;

    let gateway = pid(&mut cluster)?;
    let before = Used::by([gateway])?;
    sleep(Duration::from_secs(MEASURED_SECS.into())).await;
    let cpu = Used::by([gateway])?.since(&before) / MEASURED_SECS;
    report.figure(format!("{SIDECARS} idle sidecars: their gateway's CPU time, each second"), Time(cpu));
    report.figure(format!("{SIDECARS} idle sidecars: their gateway, resident"), Bytes(resident(gateway)));

    cluster.crash().await;
    let crashed = SystemTime::now();
    let began = Instant::now();
    cluster.start(None);
    let ((), most) = peak(pid(&mut cluster)?, wait_until_attached(&agents, crashed)).await;
    report.figure("the gateway is killed and starts: until all are attached", Time(began.elapsed()));
    report.figure("the gateway is killed and starts: most memory", Bytes(most));
    Ok(())
}

fn start_agent(cluster: &Cluster, token: BearerToken, number: u32, shutdown: &CancellationToken) -> AgentHandle {
    let config = AgentConfig {
        trust_domain: token.federation.trust_domain(&cluster.name.parse().expect("a cluster's name")),
        introduction: BootstrapAuth::Token { token, gateways: vec![cluster.at(port::CONTROL)] },
        workload_address: Ipv4Addr::from_bits(Ipv4Addr::new(127, 250, 0, 1).to_bits() + number).into(),
        second_address: None,
        identity_file: None,
        external_hosts: false,
    };
    Agent::start(config, Arc::new(Metrics::register(&mut Registry::default())), shutdown.clone())
}

async fn wait_until_attached(agents: &[AgentHandle], after: SystemTime) {
    let is_attached = |agent: &AgentHandle| {
        let state = agent.state.borrow().clone();
        state.gateway.is_some() && state.since > after && state.is_ready(SystemTime::now())
    };
    wait_until("all sidecars to be attached", async || agents.iter().all(is_attached)).await;
}

fn pid(cluster: &mut Cluster) -> io::Result<u32> {
    cluster.process().pid().ok_or_else(|| io::Error::other("the gateway has ended"))
}
