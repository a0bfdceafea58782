//! Measures the resource use per site as the federation grows, with real gateways in network namespaces.
//!
//! | part | load |
//! | --- | --- |
//! | `idle` | two hubs and up to 100 guests; one hub is killed, and then all restart |
//! | `calls` | one call a second to another cluster with 1 and with 16 sidecars |
//! | `loss` | exports of a guest that is called, and its loss |
//! | `far` | the first call between two guests on long links |

#[path = "../e2e/federation.rs"]
#[allow(dead_code, clippy::panic, reason = "shared with the end-to-end tests, which use all of it")]
mod federation;
#[path = "peers/processor.rs"]
mod processor;
#[path = "../e2e/workload.rs"]
#[allow(dead_code, clippy::panic, reason = "shared with the end-to-end tests, which use all of it")]
mod workload;

use std::io;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use federation::{Cluster, host, port, resident};
use futures_util::future::join_all;
use isthmus_tests::bench::Quantity::{Bytes, Count, Time, Times};
use isthmus_tests::bench::{Load, Report, Samples, busiest_cluster, run_on_network};
use isthmus_tests::harness::wait_until;
use isthmus_tests::wan::{Conditions, RoutedWan};
use processor::{Used, memory};
use tokio::time::sleep;
use workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, application, call, manifests, sidecar};

/// The number of hubs. They occupy the lowest site numbers.
const HUBS: u8 = 2;

/// The guest counts to measure. All guests are behind NAT, except the one at [`OPEN_SITE`].
const GUESTS: [u8; 4] = [1, 3, 10, 100];
const OPEN_SITE: u8 = HUBS + 2;

/// The number of guests that join concurrently.
const CONCURRENT_JOINS: usize = 4;

const SETTLE_TIME: Duration = Duration::from_secs(10);
const MEASURED_SECS: u32 = 60;
const MONTH_SECS: u64 = 30 * 24 * 3600;

/// The round trip of a long link.
const LONG_LINK: Conditions = Conditions::millis(1_200);

/// Lets the benchmark call a sidecar from the router.
const FROM_ROUTER: &str = "outbound_sources: [10.79.0.0/16]\n";

fn main() -> ExitCode {
    let parts: Vec<String> = std::env::args().skip(1).filter(|word| !word.starts_with('-')).collect();
    let is_chosen = |name: &str| parts.is_empty() || parts.iter().any(|part| part == name);
    let codes = [
        is_chosen("idle").then(|| run_on_network("fleet, idle", RoutedWan::enter(HUBS + GUESTS[3]), idle)),
        is_chosen("calls").then(|| run_on_network("fleet, calls", RoutedWan::enter(HUBS), calls)),
        is_chosen("loss").then(|| run_on_network("fleet, loss", RoutedWan::enter(HUBS + 3), loss)),
        is_chosen("far").then(|| run_on_network("fleet, far", RoutedWan::enter_with_lines(HUBS + 2, &[2, 3]), far)),
    ];
    codes.into_iter().flatten().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS)
}

/// A cluster with three exports, and Raft's default timing.
fn site(wan: &RoutedWan, site: u8) -> Cluster {
    let cluster = Cluster::at_site(format!("s{site}").leak(), wan, site, &format!("raft: {{}}\nfound: {}", site == 0));
    for name in ["till", "stock", "door"] {
        cluster.write(
            &format!("{name}.yaml"),
            &format!("{{service: shop/{name}-{site}, ports: {{tcp: 7000}}, instances: [{}]}}", cluster.host(9)),
        );
    }
    cluster
}

/// Starts the hubs if `fleet` is empty, and adds guests until there are `guests`.
async fn grow(mut fleet: Vec<Cluster>, wan: &RoutedWan, guests: u8) -> Vec<Cluster> {
    if fleet.is_empty() {
        let [mut first, mut second] = [0, 1].map(|number| site(wan, number));
        first.start(None);
        first.ready().await;
        first.admit(&mut second, &["--cluster", "s1"]).await;
        fleet = vec![first, second];
    }
    for numbers in Vec::from_iter(fleet.len() as u8..HUBS + guests).chunks(CONCURRENT_JOINS) {
        let join = async |number: &u8| {
            if *number != OPEN_SITE {
                wan.put_behind_nat(*number);
            }
            let mut guest = site(wan, *number);
            let options = ["--cluster", guest.name, "--role", "guest"];
            fleet[0].admit(&mut guest, &options).await;
            guest
        };
        let joined = join_all(numbers.iter().map(join)).await;
        fleet.extend(joined);
    }
    wait_until_all_up(&fleet, true).await;
    fleet
}

/// Waits until each gateway reports as many clusters up as `fleet` has and, if `has_quorum`, a registry leader.
async fn wait_until_all_up(fleet: &[Cluster], has_quorum: bool) {
    for cluster in fleet {
        wait_until(&format!("{} to know all others", cluster.name), async || {
            let status = cluster.admin("/v1/status").await.unwrap_or_default();
            status["clusters"]["up"] == fleet.len() && (!has_quorum || !status["registry"]["leader"].is_null())
        })
        .await;
    }
}

fn pid(cluster: &Cluster) -> u32 {
    cluster.gateway.as_ref().and_then(|gateway| gateway.pid()).expect("it runs")
}

/// The cost of one idle site.
struct Cost {
    bytes_per_month: u64,
    connections: usize,
    cpu_per_second: Duration,
}

async fn costs(fleet: &[Cluster], wan: &RoutedWan) -> io::Result<Vec<Cost>> {
    let count = || {
        (0..)
            .zip(fleet)
            .map(|(site, cluster)| Ok((wan.bytes_of(site)?, Used::by([pid(cluster)])?)))
            .collect::<io::Result<Vec<_>>>()
    };
    // Wait for the newest guests' exports to reach all gateways. The wait grows with the fleet, which shares one
    // machine.
    sleep(SETTLE_TIME + Duration::from_millis(500) * fleet.len() as u32).await;
    let before = count()?;
    sleep(Duration::from_secs(MEASURED_SECS.into())).await;
    let costs = (0..).zip(count()?).zip(before).map(|((site, after), before)| Cost {
        bytes_per_month: (after.0 - before.0) * MONTH_SECS / u64::from(MEASURED_SECS),
        connections: wan.connections_of(site),
        cpu_per_second: after.1.since(&before.1) / MEASURED_SECS,
    });
    Ok(costs.collect())
}

async fn idle(wan: RoutedWan) -> io::Result<Report> {
    let mut report = Report::default();
    let mut fleet = Vec::new();
    let mut first = None;
    for guests in GUESTS {
        fleet = grow(fleet, &wan, guests).await;
        let costs = costs(&fleet, &wan).await?;
        let label = |what: &str| format!("{guests} guests: {what}");
        let mut sorted = Vec::from_iter(&costs[HUBS.into()..]);
        sorted.sort_by_key(|cost| cost.bytes_per_month);
        let median = sorted[sorted.len() / 2];
        let most = sorted.iter().map(|cost| cost.connections).max().unwrap_or_default();
        let (bytes, connections) = *first.get_or_insert((median.bytes_per_month, most));
        report.at_most(label("a guest's link in a month, median"), Bytes(median.bytes_per_month), Bytes(1_000_000_000));
        report.at_most(
            label("that, for the only guest's"),
            Times(median.bytes_per_month as f64 / bytes as f64),
            Times(1.25),
        );
        if let Some(open) = costs.get(usize::from(OPEN_SITE)) {
            report.at_most(
                label("the link of a guest with an open port"),
                Bytes(open.bytes_per_month),
                Bytes(1_000_000_000),
            );
        }
        report.at_most(label("a guest's connections, at most"), Count(most), Count(connections));
        report.at_most(label("a hub's connections"), Count(costs[0].connections), Count(8 * usize::from(guests)));
        for (who, cost, cluster) in [("guest", median, &fleet[usize::from(HUBS)]), ("hub", &costs[0], &fleet[0])] {
            report.figure(label(&format!("a {who}'s CPU time, each second")), Time(cost.cpu_per_second));
            report.figure(label(&format!("a {who}'s memory")), Bytes(resident(pid(cluster))));
        }
        println!("  {guests} guests are measured");
    }
    let last = fleet[fleet.len() - 1].name;
    let _press = Workload::run(&fleet[fleet.len() - 1], "press", 20, Mesh::None, Offer::Exported).await;
    for cluster in &fleet[..fleet.len() - 1] {
        cluster.sees("press", last, 1).await;
    }
    fleet[0].crash().await;
    let killed = Instant::now();
    call(fleet[2].at(port::EGRESS), "press").await.map_err(io::Error::other)?;
    report.figure("a hub is killed: the first call between two guests", Time(killed.elapsed()));
    wait_until_all_up(&fleet[1..], false).await;
    report.figure("a hub is killed: all know it, and each other", Time(killed.elapsed()));
    join_all(fleet[1..].iter_mut().map(Cluster::crash)).await;
    let restarted = Instant::now();
    fleet.iter_mut().for_each(|cluster| cluster.start(None));
    wait_until_all_up(&fleet, true).await;
    report.figure("all restart: all know each other, and the leader", Time(restarted.elapsed()));
    report.figure("all restart: a hub's most memory", Bytes(memory("VmHWM:", [pid(&fleet[0])])?));
    Ok(report)
}

fn url(service: &str) -> String {
    format!("http://{}:{HTTP}/", host(service))
}

async fn calls(wan: RoutedWan) -> io::Result<Report> {
    let fleet = grow(Vec::new(), &wan, 0).await;
    let mut report = Report::default();
    let mut first = None;
    let client = Client::run_with(&fleet[0], "client", 10, FROM_ROUTER).await;
    let called = &fleet[1];
    let mut instances = Vec::new();
    for sidecars in [1, 16] {
        let addresses = Vec::from_iter((0..sidecars).map(|number| called.host(20 + number)));
        called.write("press.yaml", &manifests("press", &addresses, Mesh::Sidecar, Offer::Exported));
        for address in &addresses[instances.len()..] {
            instances
                .push((application(called, "press", *address).await, sidecar(called, "press", *address, "").await));
        }
        fleet[0].sees("press", called.name, sidecars.into()).await;
        let mut bytes = 0;
        // The first load opens a session to each sidecar.
        for (rate, seconds) in [(50, 5), (1, MEASURED_SECS / 2)] {
            let before = wan.bytes_of(1)?;
            let load = Load::start(client.outbound(), &url("press"), rate);
            sleep(Duration::from_secs(seconds.into())).await;
            load.finish()
                .await
                .into_iter()
                .try_for_each(|request| request.outcome.map(drop))
                .map_err(io::Error::other)?;
            bytes = (wan.bytes_of(1)? - before) / u64::from(seconds);
        }
        report.figure(format!("{sidecars} sidecars: connections"), Count(wan.connections_of(1)));
        report.figure(format!("{sidecars} sidecars: all bytes on the link, for each call"), Count(bytes as usize));
        report.at_most(
            format!("{sidecars} sidecars: that, for one's"),
            Times(bytes as f64 / *first.get_or_insert(bytes) as f64),
            Times(2.0),
        );
    }
    Ok(report)
}

/// Runs the scenarios of the `propagation` and `region_loss` benchmarks between guest clusters.
async fn loss(wan: RoutedWan) -> io::Result<Report> {
    let mut fleet = grow(Vec::new(), &wan, 3).await;
    let mut report = Report::default();
    let mut exports = Vec::new();
    let [_, _, caller, first, second] = &mut fleet[..] else { return Err(io::ErrorKind::NotFound.into()) };
    let (client, ..) = &tokio::join!(
        Client::run_with(caller, "client", 10, FROM_ROUTER),
        Workload::exported(first, "press", 20),
        Workload::exported(second, "press", 20)
    );
    answers_from(client.outbound(), "press", first.name).await;
    for name in (0..200).map(|number| format!("new-{number}")) {
        let began = Instant::now();
        first.write("new.yaml", &manifests(&name, &[first.host(20)], Mesh::None, Offer::Exported));
        while call(client.outbound(), &name).await.is_err() && began.elapsed() < SETTLE_TIME {
            sleep(Duration::from_millis(1)).await;
        }
        exports.push(began.elapsed());
    }
    let exports = Samples::from_iter(exports);
    report.figure("an export, until a call succeeds: p50", Time(exports.percentile(50)));
    report.below(
        "an export, until a call succeeds: p99",
        Time(exports.percentile(99)),
        Time(Duration::from_millis(100)),
    );
    for (how, is_killed) in [("frozen", false), ("killed", true)] {
        let scout = Load::start(client.outbound(), &url("press"), 200);
        sleep(SETTLE_TIME / 2).await;
        let is_first_busiest = busiest_cluster(&scout.finish().await)? == first.name;
        let lost = if is_first_busiest { &mut *first } else { &mut *second };

        let load = Load::start(client.outbound(), &url("press"), 200);
        sleep(SETTLE_TIME / 2).await;
        if is_killed {
            lost.crash().await
        } else {
            lost.process().pause()?
        }
        sleep(SETTLE_TIME / 2).await;
        let requests = load.finish().await;
        report.exactly(
            format!("its gateway is {how}: failed"),
            Count(requests.iter().filter(|one| one.outcome.is_err()).count()),
            Count(0),
        );
        report.below(
            format!("its gateway is {how}: slowest"),
            Time(Samples::from_iter(&requests).max()),
            Time(Duration::from_millis(500)),
        );
        if !is_killed {
            lost.process().resume()?;
            answers_from(client.outbound(), "press", lost.name).await;
        }
    }
    Ok(report)
}

async fn far(wan: RoutedWan) -> io::Result<Report> {
    [2, 3].into_iter().for_each(|site| wan.line(site).set(LONG_LINK));
    let began = Instant::now();
    let mut report = Report::default();
    let fleet = grow(Vec::new(), &wan, 2).await;
    report.figure("both have joined, and know each other", Time(began.elapsed()));
    let _press = Workload::run(&fleet[3], "press", 20, Mesh::None, Offer::Exported).await;
    fleet[2].sees("press", fleet[3].name, 1).await;
    for which in ["first", "second"] {
        sleep(2 * SETTLE_TIME).await;
        let began = Instant::now();
        call(fleet[2].at(port::EGRESS), "press").await.map_err(io::Error::other)?;
        report.figure(
            format!("the {which} call, in round trips between the two"),
            Times(began.elapsed().div_duration_f64(2 * LONG_LINK.round_trip)),
        );
    }
    Ok(report)
}
