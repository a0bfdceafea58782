//! `isthmus graph`: the dependencies between services.

use std::collections::BTreeMap;
use std::fmt::Write;

use isthmus_api::{Sum, TrafficReport};
use isthmus_model::name::ServiceName;

use super::table::printable;
use super::top::{called as called_service, caller, cluster, is_about, show_calls, without};
use crate::{Asker, CliError};

pub(super) const EXAMPLES: &str = "\
Examples:
  isthmus graph
  isthmus graph shop/reviews
  isthmus graph --dot | dot -Tsvg > graph.svg";

#[derive(Debug, clap::Args)]
pub(super) struct Args {
    /// Only callers and callees of this service: namespace/name
    #[arg(value_name = "SERVICE")]
    service: Option<String>,
    /// Print the graph in the language of Graphviz
    #[arg(long)]
    dot: bool,
}

pub(super) async fn run(asker: &Asker, args: &Args) -> Result<(), CliError> {
    let service = asker.namespace.qualify_any(args.service.as_deref())?;
    show_calls(asker, service.as_ref(), |traffic| text(service.as_ref(), args.dot, traffic)).await
}

fn text(service: Option<&ServiceName>, is_dot: bool, traffic: &TrafficReport) -> String {
    let mut callers: CallGraph<'_> = BTreeMap::new();
    for calls in &traffic.calls {
        if calls.per_second > 0.0 && is_about(calls, service) {
            let source = [caller(calls), calls.source_cluster.as_deref().unwrap_or_default()];
            let called = callers.entry(source).or_default();
            called.entry([called_service(calls), cluster(calls)]).or_default().add(calls);
        }
    }
    // Writing to a string cannot fail.
    let mut written = String::new();
    let _ = if is_dot { write_dot(&callers, &mut written) } else { write_list(&callers, &mut written) };
    if is_dot { written } else { written + &without(&traffic.silent_gateways) }
}

/// The callees of each caller. Both are keyed by name and cluster.
type CallGraph<'a> = BTreeMap<[&'a str; 2], BTreeMap<[&'a str; 2], Sum>>;

fn write_list(callers: &CallGraph<'_>, out: &mut String) -> std::fmt::Result {
    if callers.is_empty() {
        return writeln!(out, "No calls in the last ten seconds.");
    }
    let width = |part: usize| {
        let names = callers.values().flat_map(BTreeMap::keys).map(|called| called[part].chars().count());
        names.max().unwrap_or(0)
    };
    let [name_width, cluster_width] = [0, 1].map(width);
    for ([caller, cluster], called) in callers {
        writeln!(out, "{}", format!("{}  {}", printable(caller), cluster).trim_end())?;
        for ([service, cluster], sum) in called {
            let service = printable(service);
            let rate = sum.rate();
            let errors = sum.errors();
            writeln!(out, "  -> {service:name_width$}  {cluster:cluster_width$}  {rate:>6}/s  {errors:>7} errors")?;
        }
    }
    Ok(())
}

fn write_dot(callers: &CallGraph<'_>, out: &mut String) -> std::fmt::Result {
    // Rust and Graphviz escape quotes and backslashes alike.
    let node = |[name, cluster]: [&str; 2]| format!("{:?}", format!("{name} {cluster}").trim_end());
    writeln!(out, "digraph {{\n  rankdir=LR;\n  node [shape=box];")?;
    for (source, called) in callers {
        for (service, sum) in called {
            let label = format!("{}/s, {} errors", sum.rate(), sum.errors());
            let style = if sum.errors() == "0 %" { "" } else { ", style=dashed" };
            writeln!(out, "  {} -> {} [label={label:?}{style}];", node(*source), node(*service))?;
        }
    }
    writeln!(out, "}}")
}

#[cfg(test)]
mod tests {
    use isthmus_api::Calls;

    use super::*;

    #[test]
    fn graph_lists_each_caller_with_its_destinations() {
        let calls = |source: Option<&str>, service: &str, failed_per_second| Calls {
            source: source.map(str::to_owned),
            source_cluster: source.map(|_| "us-east".to_owned()),
            service: Some(service.to_owned()),
            cluster: Some("us-west".to_owned()),
            per_second: 50.0,
            failed_per_second,
            ..Calls::default()
        };
        let calls = vec![calls(Some("shop/web"), "shop/reviews", 5.0), calls(None, "shop/web", 0.0)];
        let traffic = TrafficReport { step_seconds: 10, calls, ..TrafficReport::default() };
        let shown = |service: Option<&str>, dot| {
            let service = service.map(|service| service.parse().expect("valid"));
            text(service.as_ref(), dot, &traffic)
        };
        let expected = "outside\n  -> shop/web      us-west      50/s      0 % errors\n\
                        shop/web  us-east\n  -> shop/reviews  us-west      50/s   10.0 % errors\n";
        assert_eq!(shown(None, false), expected);
        assert!(!shown(Some("shop/reviews"), false).contains("outside"));
        let edge = "\"shop/web us-east\" -> \"shop/reviews us-west\" [label=\"50/s, 10.0 % errors\", style=dashed];";
        assert!(shown(None, true).contains(edge), "{}", shown(None, true));
    }
}
