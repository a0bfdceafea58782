//! `isthmus top`: the rate, errors and latency of calls, by caller and service.

use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::time::Duration;

use isthmus_api::{Calls, Sum, TrafficReport};
use isthmus_model::name::ServiceName;

use super::table::Table;
use super::{Asker, CliError, Output, notify};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus top
  isthmus top shop/reviews
  isthmus top --once | head -5
  isthmus top -o json | jq '.calls[] | select(.failed_per_second > 0)'";

/// The refresh interval.
const INTERVAL: Duration = Duration::from_secs(2);
/// The escape sequence that clears the terminal and moves the cursor to the top.
const CLEAR: &str = "\x1b[2J\x1b[H";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Only calls that this service gets or makes: namespace/name
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    /// Print once and exit. This is the default if the output is not a terminal
    #[arg(long)]
    once: bool,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let service = asker.namespace.qualify_any(args.service.as_deref())?;
    let stays = !args.once && asker.output == Output::Table && stdout().is_terminal();
    let clear = if stays { CLEAR } else { "" };
    let show = async || {
        show_calls(asker, service.as_ref(), |traffic| format!("{clear}{}", table(service.as_ref(), traffic))).await
    };
    show().await?;
    if !stays {
        return Ok(());
    }
    loop {
        tokio::time::sleep(INTERVAL).await;
        if let Err(error) = show().await {
            notify(format_args!("isthmus: {error}"));
        }
    }
}

/// Prints the recent calls. Unless the command names a `service`, `-n` keeps those from or to its namespace.
pub(super) async fn show_calls(
    asker: &Asker,
    service: Option<&ServiceName>,
    table: impl FnOnce(&TrafficReport) -> String,
) -> Result<(), CliError> {
    match service {
        Some(_) => asker.show("/v1/traffic", table).await,
        None => asker.list("/v1/traffic", "calls", &["source", "service"], table).await,
    }
}

/// Whether the service gets or makes the calls.
pub(super) fn is_about(calls: &Calls, service: Option<&ServiceName>) -> bool {
    let Some(service) = service.map(ToString::to_string) else { return true };
    [&calls.source, &calls.service].into_iter().flatten().any(|end| *end == service)
}

fn table(service: Option<&ServiceName>, traffic: &TrafficReport) -> String {
    let mut sums: BTreeMap<[&str; 3], Sum> = BTreeMap::new();
    for calls in traffic.calls.iter().filter(|calls| calls.per_second > 0.0 && is_about(calls, service)) {
        sums.entry([caller(calls), called(calls), cluster(calls)]).or_default().add(calls);
    }
    let mut sums: Vec<_> = sums.into_iter().collect();
    sums.sort_by(|(_, one), (_, other)| other.per_second.total_cmp(&one.per_second));
    let mut table = Table::new(&["CALLER", "SERVICE", "CLUSTER", "CALLS/S", "ERRORS", "P50", "P99"]);
    for (names, sum) in &sums {
        let rate = sum.rate();
        let errors = sum.errors();
        let [median, high] =
            [0.5, 0.99].map(|share| sum.durations.quantile(share).map(milliseconds).unwrap_or_default());
        table.row(names.iter().map(|name| (*name).to_owned()).chain([rate, errors, median, high]));
    }
    let text = if sums.is_empty() { "No calls in the last ten seconds.\n".to_owned() } else { table.to_string() };
    text + &without(&traffic.silent_gateways)
}

/// Names the gateways that did not report.
pub(super) fn without(silent: &[String]) -> String {
    match silent {
        [] => String::new(),
        _ => format!("No answer from {}: what only they know is missing.\n", silent.join(", ")),
    }
}

pub(super) fn caller(calls: &Calls) -> &str {
    calls.source.as_deref().unwrap_or("outside")
}

pub(super) fn called(calls: &Calls) -> &str {
    calls.service.as_deref().unwrap_or("unknown")
}

/// Returns the calls' destination cluster.
pub(super) fn cluster(calls: &Calls) -> &str {
    calls.cluster.as_deref().unwrap_or_default()
}

fn milliseconds(milliseconds: f64) -> String {
    match milliseconds {
        short if short < 10.0 => format!("{short:.1} ms"),
        short if short < 1_000.0 => format!("{short:.0} ms"),
        long => format!("{:.1} s", long / 1_000.0),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn table_fits_80_columns_and_sums_rows_across_versions() {
        let mut durations = vec![0; 16];
        durations[3] = 90;
        durations[11] = 10;
        let calls = Calls {
            source: Some("shop/productpage".to_owned()),
            service: Some("shop/reviews".to_owned()),
            cluster: Some("eu-central".to_owned()),
            version: Some("v1".to_owned()),
            per_second: 617.25,
            failed_per_second: 12.0,
            durations,
            ..Calls::default()
        };
        let other_version = Calls { version: None, failed_per_second: 0.0, ..calls.clone() };
        let outside = Calls { service: Some("shop/other".to_owned()), per_second: 0.5, ..Calls::default() };
        let idle = Calls { per_second: 0.0, ..calls.clone() };
        let silent_gateways = vec!["us-west/gw-1".to_owned()];
        let traffic =
            TrafficReport { step_seconds: 10, calls: vec![calls, other_version, outside, idle], silent_gateways };
        let text = table(None, &traffic);
        let expected = "shop/productpage  shop/reviews  eu-central  1234     1.0 %   3.9 ms  2.4 s\n";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("outside ") && text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(text.ends_with("No answer from us-west/gw-1: what only they know is missing.\n"), "{text}");
        let of = |service: &str| table(Some(&service.parse().expect("valid")), &traffic).lines().count();
        assert_eq!([of("shop/productpage"), of("shop/other"), of("shop/none")], [3, 3, 2]);
    }
}
