//! Measures a download and small requests through a relay, compared with plain TCP over the same two links.

use std::io;
use std::time::Duration;

use isthmus_tests::bench::{Quantity, Report, Samples};
use isthmus_tests::wan::{Conditions, Pair, Transfer, Way};
use tokio::task::block_in_place;

use super::{DRAIN_TIME, MEASURE_DURATION, REQUEST_INTERVAL, WARM_UP};

/// The rate of the slower link, in Mbit/s.
const BOTTLENECK_MBIT: u32 = 100;
/// The links from the client to the relay, and from the relay to the application.
const LINES: [Conditions; 2] = [Conditions::millis(30).mbit(300), Conditions::millis(50).mbit(BOTTLENECK_MBIT)];

pub(crate) async fn measure(mut pair: Pair) -> io::Result<Report> {
    pair.wan.line(0).set(LINES[0]);
    pair.start(LINES[1], 1).await?;
    let mut report = Report::default();
    let mut direct_p50 = Duration::ZERO;
    println!("| way | download | p50 of small requests |\n| --- | ---: | ---: |");
    for (name, way) in [("direct", Way::Direct), ("sidecars", Way::Sidecars), ("gateways", Way::Gateways)] {
        let route = pair.route(way, 0, Pair::HTTP).await;
        tokio::time::sleep(DRAIN_TIME).await;
        let times = block_in_place(|| {
            route.requests("GET", MEASURE_DURATION.div_duration_f64(REQUEST_INTERVAL) as u32, REQUEST_INTERVAL)
        });
        let p50 = times.into_iter().collect::<io::Result<Samples>>()?.percentile(50);
        let download = || route.transfer(Transfer::Download, 1, WARM_UP, || std::thread::sleep(MEASURE_DURATION));
        let (mbit, ()) = block_in_place(download)?;
        println!("| {name} | {mbit:.1} Mbit/s | {:.2} ms |", p50.as_secs_f64() * 1e3);
        if way == Way::Direct {
            direct_p50 = p50;
            continue;
        }
        let share = Quantity::Times(mbit / f64::from(BOTTLENECK_MBIT));
        report.at_least(format!("a download, of the slower line's rate: {name}"), share, Quantity::Times(0.85));
        report.at_most(
            format!("added to a request: {name}"),
            Quantity::Time(p50.saturating_sub(direct_p50)),
            Quantity::Time(Duration::from_millis(1)),
        );
    }
    Ok(report)
}
