//! `isthmus top`: the rate, errors and latency of calls, by caller and service, and by route and gRPC method.

use std::collections::BTreeMap;
use std::io::{IsTerminal, stdout};
use std::time::Duration;

use isthmus_api::{Calls, Sum, TrafficReport};
use isthmus_model::name::ServiceName;
use isthmus_model::rules::telemetry::Denial;

use super::table::Table;
use super::{Asker, CliError, Output, notify};

pub(super) const EXAMPLES: &str = "\
A second table divides the calls by route and gRPC method, the worst first. DENIED shows the calls
that the mesh itself denies; they are no errors.

Examples:
  isthmus top
  isthmus top shop/reviews
  isthmus top --once | head -5
  isthmus top -o json | jq '.calls[] | select(.failed_per_second > 0)'
  isthmus top -o json | jq '.operations[] | {service, route, grpc_method, failed_per_second}'";

/// The refresh interval.
const INTERVAL: Duration = Duration::from_secs(2);
/// The most routes and gRPC methods that are shown for all services together.
const OPERATIONS_SHOWN_MAX: usize = 10;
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
    // With -n, the service may be a caller or callee in a namespace that the user may not read.
    let client = match service.filter(|_| asker.namespace.0.is_none()) {
        Some(service) => asker.client.about(&service.namespace),
        None => asker.client.clone(),
    };
    let mut answer = client.get("/v1/traffic").await?;
    for list in ["calls", "operations"] {
        if let Some(rows) = answer.get_mut(list).filter(|_| service.is_none()) {
            asker.namespace.filter(rows, &["source", "service"]);
        }
    }
    asker.print(answer, table)
}

/// Whether the service gets or makes the calls.
pub(super) fn is_about(calls: &Calls, service: Option<&ServiceName>) -> bool {
    let Some(service) = service.map(ToString::to_string) else { return true };
    [&calls.source, &calls.service].into_iter().flatten().any(|end| *end == service)
}

fn table(service: Option<&ServiceName>, traffic: &TrafficReport) -> String {
    let mut pairs = sum_by(&traffic.calls, service, |calls| [caller(calls), called(calls), cluster(calls)]);
    pairs.sort_by(|(_, one), (_, other)| other.per_second.total_cmp(&one.per_second));
    let mut text = match pairs.as_slice() {
        [] => "No calls in the last ten seconds.\n".to_owned(),
        pairs => table_of_sums(["CALLER", "SERVICE", "CLUSTER"], pairs),
    };

    let mut operations = sum_by(&traffic.operations, service, |calls| {
        [called(calls), calls.route.as_deref().unwrap_or_default(), calls.grpc_method.as_deref().unwrap_or_default()]
    });
    operations.sort_by(|(_, one), (_, other)| one.worst_first(other));
    let shown = if service.is_some() { operations.len() } else { operations.len().min(OPERATIONS_SHOWN_MAX) };
    if shown > 0 {
        text += &format!("\n{}", table_of_sums(["SERVICE", "ROUTE", "GRPC METHOD"], &operations[..shown]));
    }
    if let further @ 1.. = operations.len() - shown {
        text += &format!("and {further} more: name a service to see all of its routes and methods\n");
    }
    text + &without(&traffic.silent_gateways)
}

/// Sums the current calls that `service` gets or makes, by their `names`.
fn sum_by<'a>(
    rows: &'a [Calls],
    service: Option<&ServiceName>,
    names: impl Fn(&'a Calls) -> [&'a str; 3],
) -> Vec<([&'a str; 3], Sum)> {
    let mut sums: BTreeMap<_, Sum> = BTreeMap::new();
    for calls in rows.iter().filter(|calls| calls.per_second > 0.0 && is_about(calls, service)) {
        sums.entry(names(calls)).or_default().add(calls);
    }
    sums.into_iter().collect()
}

/// Formats sums under their names. The column of denials appears only if there are some, so that most tables fit 80
/// columns.
fn table_of_sums(names: [&str; 3], sums: &[([&str; 3], Sum)]) -> String {
    let has_denials = sums.iter().any(|(_, sum)| sum.denied_per_second > 0.0);
    let heading = names.into_iter().chain(["CALLS/S", "ERRORS", "P50", "P99"]).chain(has_denials.then_some("DENIED"));
    let mut table = Table::new(&heading.collect::<Vec<_>>());
    for (names, sum) in sums {
        let [median, high] =
            [0.5, 0.99].map(|share| sum.durations.quantile(share).map(milliseconds).unwrap_or_default());
        let numbers = [sum.rate(), sum.errors(), median, high].into_iter().chain(has_denials.then(|| denials(sum)));
        table.row(names.iter().map(|name| (*name).to_owned()).chain(numbers));
    }
    table.to_string()
}

fn denials(sum: &Sum) -> String {
    if sum.denied_by.is_empty() {
        return "0 %".to_owned();
    }
    format!("{:.1} % ({})", sum.denials() * 100.0, reasons(&sum.denied_by))
}

/// Lists the reasons for denials.
pub(super) fn reasons<'a>(denials: impl IntoIterator<Item = &'a Denial>) -> String {
    denials.into_iter().map(|denial| denial.text()).collect::<Vec<_>>().join(", ")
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
        let traffic = TrafficReport {
            step_seconds: 10,
            calls: vec![calls, other_version, outside, idle],
            operations: Vec::new(),
            silent_gateways,
        };
        let text = table(None, &traffic);
        let expected = "shop/productpage  shop/reviews  eu-central  1234     1.0 %   3.9 ms  2.4 s\n";
        assert!(text.contains(expected), "{text}");
        assert!(text.contains("outside ") && text.lines().all(|line| line.len() <= 80), "{text}");
        assert!(text.ends_with("No answer from us-west/gw-1: what only they know is missing.\n"), "{text}");
        let of = |service: &str| table(Some(&service.parse().expect("valid")), &traffic).lines().count();
        assert_eq!([of("shop/productpage"), of("shop/other"), of("shop/none")], [3, 3, 2]);
    }

    #[test]
    fn failing_method_comes_first_and_denials_have_their_own_column() {
        let calls = Calls { service: Some("shop/reviews".to_owned()), per_second: 10.0, ..Calls::default() };
        let method = |number: usize| Calls { grpc_method: Some(format!("a.B/M{number:02}")), ..calls.clone() };
        let mut operations: Vec<_> = (0..12).map(method).collect();
        operations[11].failed_per_second = 10.0;
        let denied = Calls { denied_per_second: 5.0, denied_by: vec![Denial::Token], ..calls.clone() };
        let traffic = TrafficReport { calls: vec![denied], operations, ..TrafficReport::default() };

        let text = table(None, &traffic);
        let lines: Vec<String> =
            text.lines().map(|line| line.split_whitespace().collect::<Vec<_>>().join(" ")).collect();
        assert_eq!(lines[1], "outside shop/reviews - 10 0 % - - 50.0 % (token)", "{text}");
        assert_eq!(lines[4], "shop/reviews - a.B/M11 10 100.0 % - -", "{text}");
        assert!(lines[14].starts_with("and 2 more"), "{text}");
        assert_eq!(table(Some(&"shop/reviews".parse().expect("valid")), &traffic).matches("a.B/M").count(), 12);
    }
}
