//! Measures a download beside clients of another service that do not read.

use std::io;

use isthmus_tests::bench::{Quantity, Report};
use isthmus_tests::wan::{Conditions, Pair, Transfer, Way};
use tokio::task::block_in_place;

use super::{DRAIN_TIME, MEASURE_DURATION, WARM_UP};

const LINE: Conditions = Conditions::millis(60).mbit(300);
const WAITING: usize = 300;
/// The least throughput beside them, as a multiple of the throughput alone.
const THROUGHPUT_MIN: f64 = 0.5;

pub(super) async fn measure(mut pair: Pair) -> io::Result<Report> {
    pair.start(LINE, 2).await?;
    let mut report = Report::default();
    for way in [Way::Sidecars, Way::Gateways] {
        let measured = pair.route(way, 0, Pair::HTTP).await;
        let crowded = pair.route(way, 1, Pair::HTTP).await;
        let download = || {
            std::thread::sleep(DRAIN_TIME);
            let wait = || std::thread::sleep(MEASURE_DURATION);
            measured.transfer(Transfer::Download, 1, WARM_UP, wait).map(|(mbit, ())| mbit)
        };

        let alone = block_in_place(download)?;
        let _waiting = block_in_place(|| crowded.unread_downloads(WAITING))?;
        let beside = block_in_place(download)?;
        println!("  {way:?}: {alone:.1} Mbit/s alone, {beside:.1} Mbit/s beside {WAITING} waiting downloads");
        report.at_least(format!("{way:?}"), Quantity::Times(beside / alone), Quantity::Times(THROUGHPUT_MIN));
    }
    Ok(report)
}
