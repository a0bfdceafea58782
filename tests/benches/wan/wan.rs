//! Measures throughput and fairness between two clusters, compared with plain TCP and a pair of Envoys on the same
//! link. Needs root.
//!
//! `--bench wan -- 1 9` measures only these rows. Row 13 is the path through a relay, and row 14 a download beside
//! waiting ones.

#[path = "../peers/config.rs"]
mod config;
mod crowded;
mod envoy;
#[path = "../peers/installed.rs"]
#[expect(dead_code, reason = "only Envoy is needed")]
mod installed;
mod relayed;
#[path = "../peers/trust.rs"]
#[expect(dead_code, reason = "only Envoy's certificates are needed")]
mod trust;

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::time::Duration;

use envoy::Envoys;
use installed::Programs;
use isthmus_tests::bench::{Quantity, Report, Samples, run_on_network};
use isthmus_tests::wan::{Conditions, Pair, Route, Transfer, Way};
use tokio::task::{block_in_place, spawn_blocking};

/// The time for TCP to reach the link's rate, and the duration of the measurement that follows.
const WARM_UP: Duration = Duration::from_secs(5);
const MEASURE_DURATION: Duration = Duration::from_secs(10);
/// The time in which the first transfers of a service must have moved to connections of their own.
const FIRST_WARM_UP: Duration = Duration::from_secs(10);
/// The interval of small requests.
const REQUEST_INTERVAL: Duration = Duration::from_millis(50);
/// The time for the link's queues to drain.
const DRAIN_TIME: Duration = Duration::from_secs(2);

const FAST: Conditions = Conditions::millis(80).mbit(300);
const FAR: Conditions = Conditions::millis(200).mbit(300);
const NARROW: Conditions = Conditions::millis(80).mbit(20);
const LOSSY: Conditions = Conditions { loss: 0.01, ..FAST };

#[derive(Clone, Copy, PartialEq, Eq)]
enum Load {
    Downloads(usize),
    Uploads(usize),
    Tunnels(usize),
}

/// One benchmark case: a link and its load. Lossy links use Reno; other links use the machine's congestion control.
struct Row {
    name: &'static str,
    line: Conditions,
    load: Load,
    /// The least throughput, as a multiple of plain TCP's.
    throughput_min: f64,
    /// The maximum p50 latency of small requests during the load, as a multiple of plain TCP's. `None` if none are
    /// sent.
    p50_max: Option<f64>,
    /// Whether the load is the first of its service.
    is_first: bool,
}

const fn row(name: &'static str, line: Conditions, load: Load, throughput_min: f64, p50_max: Option<f64>) -> Row {
    Row { name, line, load, throughput_min, p50_max, is_first: false }
}

/// A row for the first transfers of a service, which begin on one connection.
const fn first_row(name: &'static str, load: Load) -> Row {
    Row { is_first: true, ..row(name, LOSSY, load, 0.7, None) }
}

const ROWS: [Row; 12] = [
    row("one download; 300 Mbit/s, 80 ms", FAST, Load::Downloads(1), 0.85, None),
    row("one upload; 300 Mbit/s, 80 ms", FAST, Load::Uploads(1), 0.85, None),
    row("one tunnel; 300 Mbit/s, 80 ms", FAST, Load::Tunnels(1), 0.85, None),
    row("one download; 300 Mbit/s, 200 ms", FAR, Load::Downloads(1), 0.85, None),
    row("one upload; 300 Mbit/s, 200 ms", FAR, Load::Uploads(1), 0.85, None),
    row("one tunnel; 300 Mbit/s, 200 ms", FAR, Load::Tunnels(1), 0.85, None),
    row("eight downloads; 300 Mbit/s, 200 ms", FAR, Load::Downloads(8), 0.85, None),
    row("one download; 20 Mbit/s, 80 ms", NARROW, Load::Downloads(1), 0.85, Some(1.25)),
    row("eight downloads; 80 ms, 1 % loss", LOSSY, Load::Downloads(8), 0.7, Some(1.5)),
    first_row("the first eight downloads; 80 ms, 1 % loss", Load::Downloads(8)),
    first_row("the first eight uploads; 80 ms, 1 % loss", Load::Uploads(8)),
    first_row("the first eight tunnels; 80 ms, 1 % loss", Load::Tunnels(8)),
];

fn main() -> ExitCode {
    let binary = Path::new(isthmus_tests::harness::isthmus(env!("CARGO_BIN_EXE_isthmus")));
    let codes = [
        (1..=ROWS.len()).any(is_chosen).then(|| run_on_network("wan", Pair::enter(binary), wan)),
        is_chosen(ROWS.len() + 1)
            .then(|| run_on_network("wan, relayed", Pair::enter_with_relay(binary), relayed::measure)),
        is_chosen(ROWS.len() + 2).then(|| run_on_network("wan, crowded", Pair::enter(binary), crowded::measure)),
    ];
    codes.into_iter().flatten().find(|code| *code != ExitCode::SUCCESS).unwrap_or(ExitCode::SUCCESS)
}

/// Whether the row with this number is to be measured.
fn is_chosen(row: usize) -> bool {
    let chosen: Vec<usize> = std::env::args().filter_map(|word| word.parse().ok()).collect();
    chosen.is_empty() || chosen.contains(&row)
}

async fn wan(mut pair: Pair) -> io::Result<Report> {
    pair.start(Conditions::millis(2), ROWS.len()).await?;
    let programs = Programs::find();
    if programs.envoy.found().is_none() {
        println!("  Envoy is not installed and left out; ENVOY names its binary");
    }
    let mut report = Report::default();
    println!("| line and load | direct | sidecars | gateways | Envoy |\n| --- | ---: | ---: | ---: | ---: |");
    for (number, row) in ROWS.iter().enumerate().filter(|(at, _)| is_chosen(at + 1)) {
        pair.line().set(row.line);
        if row.line.loss > 0.0 {
            pair.wan.sysctl("net.ipv4.tcp_congestion_control=reno").map_err(io::Error::other)?;
        }
        let port = if matches!(row.load, Load::Tunnels(_)) { Pair::TCP } else { Pair::HTTP };
        let mut measured = Vec::new();
        for way in [Way::Direct, Way::Sidecars, Way::Gateways] {
            let route = pair.route(way, number, port).await;
            if row.line.loss > 0.0 && !row.is_first {
                // After one long stream, each request of the service begins on a connection of its own.
                block_in_place(|| route.transfer(Transfer::Download, 1, DRAIN_TIME, || ()))?;
            }
            measured.push(measure(&pair, route, row).await?);
        }
        if let Some(program) = programs.envoy.found() {
            // Start new Envoys for each row, because a connection keeps its congestion control algorithm.
            let _envoys = Envoys::start(program, &pair).await?;
            match measure(&pair, Envoys::route(&pair, port), row).await {
                Ok(figures) => measured.push(figures),
                // With packet loss, some downloads through Envoy get no response for 30 s.
                Err(error) => println!("  Envoy has no figure: {error}"),
            }
        }
        report_row(&mut report, row, &measured);
    }
    Ok(report)
}

/// The Mbit/s of a row's load, and the p50 of its small requests.
type Measured = (f64, Duration);

async fn measure(pair: &Pair, route: Route, row: &'static Row) -> io::Result<Measured> {
    let application = pair.application.clone();
    let host = route.host.clone();
    let measuring = move || {
        let (transfer, streams) = match row.load {
            Load::Downloads(streams) | Load::Tunnels(streams) => (Transfer::Download, streams),
            Load::Uploads(streams) => (Transfer::Upload(&application), streams),
        };
        std::thread::sleep(DRAIN_TIME);
        let warm_up = if row.is_first { FIRST_WARM_UP } else { WARM_UP };
        route.transfer(transfer, streams, warm_up, || {
            if row.p50_max.is_none() {
                std::thread::sleep(MEASURE_DURATION);
                return Duration::ZERO;
            }
            let times =
                route.requests("GET", MEASURE_DURATION.div_duration_f64(REQUEST_INTERVAL) as u32, REQUEST_INTERVAL);
            times.into_iter().map(|time| time.unwrap_or(Duration::MAX)).collect::<Samples>().percentile(50)
        })
    };
    spawn_blocking(measuring).await?.map_err(|error| io::Error::other(format!("{}, to {host}: {error}", row.name)))
}

/// Prints a row of the table, and reports its ratios. `measured` is in the order of the columns.
fn report_row(report: &mut Report, row: &Row, measured: &[Measured]) {
    let cells = |cell: fn(&Measured) -> String| measured.iter().map(cell).collect::<Vec<_>>().join(" | ");
    println!("| {} | {} |", row.name, cells(|(mbit, _)| format!("{mbit:.1} Mbit/s")));
    if row.p50_max.is_some() {
        let cell = |(_, p50): &Measured| match *p50 {
            Duration::MAX => "most fail".to_owned(),
            p50 => format!("{} ms", p50.as_millis()),
        };
        println!("| p50 of small requests beside that | {} |", cells(cell));
    }
    let (direct_mbit, direct_p50) = measured[0];
    for (way, (mbit, p50)) in ["sidecars", "gateways"].into_iter().zip(&measured[1..]) {
        let name = row.name;
        let times = Quantity::Times;
        report.at_least(format!("{name}: {way}"), times(mbit / direct_mbit), times(row.throughput_min));
        if let Some(most) = row.p50_max {
            report.at_most(format!("{name}: {way}, p50"), times(p50.div_duration_f64(direct_p50)), times(most));
        }
    }
}
