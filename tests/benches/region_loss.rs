//! Measures the effect on calls of losing a remote region: all its processes are killed at once, or its gateway is
//! frozen.
//!
//! `ratings` does not run in us-east, so the sidecars there call it in us-west and eu-central. The region that answers
//! most requests is lost. Latency counts from a request's scheduled time, see [`Load`].

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use isthmus_tests::bench::{
    ClusterPart, Demo, Load, Quantity, Report, Request, Samples, Signal, busiest_cluster, run, signal,
};
use tokio::time::sleep;

/// The URL that is called.
const URL: &str = "http://ratings.shop.svc.clusterset.local:9080/";
/// Requests per second.
const RATE: u32 = 200;
/// Duration of the traffic before the loss, which warms up the sessions and shows which region answers.
const BEFORE: Duration = Duration::from_secs(3);
/// Duration of the traffic after the loss.
const AFTER: Duration = Duration::from_secs(7);
/// The first part of [`AFTER`], whose requests count towards the event.
const EVENT: Duration = Duration::from_secs(3);
/// Repetitions of each kind of loss, each in a new federation.
const ROUNDS: usize = 3;
/// The latency target for the slowest request during the loss of the region.
const LATENCY_MAX: Duration = Duration::from_millis(500);

fn main() -> ExitCode {
    run("region_loss", Box::pin(region_loss()))
}

async fn region_loss() -> io::Result<Report> {
    let mut report = Report::default();
    let killed = rounds("killed", |region| region.pids().try_for_each(|pid| signal(pid, Signal::KILL))).await?;
    report_on(&mut report, "region killed", &killed);
    let frozen = rounds("frozen", |region| signal(region.gateway_pid, Signal::STOP)).await?;
    report_on(&mut report, "gateway frozen", &frozen);
    Ok(report)
}

/// The traffic around one loss.
struct Round {
    requests: Vec<Request>,
    lost: String,
    at: Instant,
}

async fn rounds(what: &str, lose: impl Fn(&ClusterPart) -> io::Result<()>) -> io::Result<Vec<Round>> {
    let mut rounds = Vec::new();
    for number in 0..ROUNDS {
        let demo = Demo::start(Path::new(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")))).await?;
        let round = round(&demo, &lose).await?;
        drop(demo);
        println!("  {what} {}: {round}", number + 1);
        rounds.push(round);
    }
    Ok(rounds)
}

async fn round(demo: &Demo, lose: impl Fn(&ClusterPart) -> io::Result<()>) -> io::Result<Round> {
    let proxy = demo.cluster("us-east").workload("productpage").outbound;
    let scout = Load::start(proxy, URL, RATE);
    sleep(BEFORE / 2).await;
    let lost = busiest_cluster(&scout.finish().await)?;
    let load = Load::start(proxy, URL, RATE);
    sleep(BEFORE).await;
    let at = Instant::now();
    lose(demo.cluster(&lost))?;
    sleep(AFTER).await;
    Ok(Round { requests: load.finish().await, lost, at })
}

impl Round {
    fn failed(&self) -> usize {
        self.requests.iter().filter(|request| request.outcome.is_err()).count()
    }

    /// Requests that were answered before the loss.
    fn before(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| request.ended() < self.at)
    }

    /// The lost region's share of the responses before the loss, in percent.
    fn share(&self) -> usize {
        let by_lost = self.before().filter(|request| request.outcome.as_deref() == Ok(&self.lost)).count();
        by_lost * 100 / self.before().count().max(1)
    }

    /// Requests that were in flight at the loss, or scheduled shortly after it.
    fn event(&self) -> impl Iterator<Item = &Request> {
        self.requests.iter().filter(|request| request.ended() >= self.at && request.due < self.at + EVENT)
    }
}

impl std::fmt::Display for Round {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        let event: Samples = self.event().collect();
        let over = |limit: Duration| self.event().filter(|request| request.took > limit).count();
        write!(
            f,
            "{} lost, which gave {} % of the answers; {} requests, {} failed, slowest {} ms, {} over 100 ms, {} over 500 ms",
            self.lost,
            self.share(),
            self.requests.len(),
            self.failed(),
            event.max().as_millis(),
            over(Duration::from_millis(100)),
            over(LATENCY_MAX),
        )?;
        let failure = self.requests.iter().find_map(|request| request.outcome.as_ref().err());
        failure.map_or(Ok(()), |failure| write!(f, "; first failure: {failure}"))
    }
}

fn report_on(report: &mut Report, what: &str, rounds: &[Round]) {
    let sent = rounds.iter().map(|round| round.requests.len()).sum();
    report.figure(format!("{what}: requests in {} rounds", rounds.len()), Quantity::Count(sent));
    let failed = rounds.iter().map(Round::failed).sum();
    report.exactly(format!("{what}: failed"), Quantity::Count(failed), Quantity::Count(0));
    let before =
        rounds.iter().map(|round| round.before().collect::<Samples>().percentile(99)).max().unwrap_or_default();
    report.figure(format!("{what}: p99 before"), Quantity::Time(before));
    let event: Samples = rounds.iter().flat_map(Round::event).collect();
    let seconds = EVENT.as_secs();
    report.figure(format!("{what}: p99 in the {seconds} s after"), Quantity::Time(event.percentile(99)));
    let slowest = Quantity::Time(event.max());
    let limit = Quantity::Time(LATENCY_MAX);
    report.below(format!("{what}: slowest in the {seconds} s after"), slowest, limit);
}
