//! `isthmus cluster test`: prints the round-trip time and throughput of the link to another cluster.

use isthmus_api::{LinkTest, time};

pub(super) const EXAMPLES: &str = "\
This gateway and one of the other cluster send to each other for four seconds each, over one TCP connection.
That fills the link, so other calls may be slower meanwhile.

Examples:
  isthmus cluster test us-west
  isthmus cluster test us-west -o json | jq .download_bits_per_second";

pub(super) fn format_report(test: &LinkTest) -> String {
    let LinkTest { cluster, gateway, round_trip_us, download_bits_per_second, upload_bits_per_second } = test;
    format!(
        "link to {cluster}, gateway {gateway}\nround trip  {}\ndownload    {}\nupload      {}\n",
        time::round_trip(*round_trip_us),
        format_rate(*download_bits_per_second),
        format_rate(*upload_bits_per_second),
    )
}

fn format_rate(bits_per_second: u64) -> String {
    let mbit = bits_per_second as f64 / 1e6;
    format!("{mbit:.*} Mbit/s", if mbit < 10.0 { 2 } else { 0 })
}
