//! The overview page: whether calls fail, where, since when, and the command to run next.

use std::collections::{BTreeMap, BTreeSet};

use isthmus_api::time::{moment, span};
use isthmus_api::{
    Calls, ClusterTraffic, Event, Link, Overview, Problem, Proxy, Severity, Sum, TrafficReport, Verdict, WorstCalls,
};
use isthmus_model::health::Reach;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::value::time::UnixMillis;

use super::{OUTSIDE, UNKNOWN};
use crate::observe::state::GatewaySnapshot;

/// The most rows in the list of failing or slow calls.
const WORST_MAX: usize = 8;
/// The most events on the page.
const EVENTS_MAX: usize = 12;
/// The share of failed calls that the verdict mentions: the usual alert threshold, also in Istio.
const FAILURES_NOTABLE: f64 = 0.01;
/// The share of failed calls that makes the verdict `Bad`.
const FAILURES_BAD: f64 = 0.05;
/// The rate, in calls per second, below which the share of failures is not significant.
const RATE_NOTABLE: f64 = 0.5;

/// Builds the overview page.
pub(crate) fn overview(
    now: &GatewaySnapshot,
    traffic: &TrafficReport,
    sidecars: &[Proxy],
    events: Vec<Event>,
) -> Overview {
    let clusters = traffic_by_cluster(now, &traffic.calls);
    let mut worst = worst(&traffic.calls);
    for calls in &mut worst {
        calls.command = explain_command(now, sidecars, calls).unwrap_or_else(|| top(calls));
    }
    // Commands with it are pasted in any directory.
    let socket = now.config.admin_socket();
    Overview {
        federation: now.config.federation.clone(),
        cluster: now.config.cluster.clone(),
        socket: std::path::absolute(&socket).unwrap_or(socket).display().to_string(),
        verdict: health_summary(now, &clusters, &traffic.calls, &worst, &events),
        links: links(&traffic.calls),
        clusters,
        worst,
        events: events.into_iter().take(EVENTS_MAX).collect(),
    }
}

/// Returns the CLI command that explains these calls, or `None` if the caller has no sidecar in this cluster.
fn explain_command(now: &GatewaySnapshot, sidecars: &[Proxy], calls: &WorstCalls) -> Option<String> {
    let from: ServiceName = calls.source.parse().ok()?;
    let to: ServiceName = calls.service.parse().ok()?;
    let instances = now.snapshot.services.get(&from).map(|service| &service.endpoints[..]).unwrap_or_default();
    let is_caller = |sidecar: &Proxy| {
        sidecar.workload == calls.source || instances.iter().any(|instance| instance.address == sidecar.address)
    };
    let is_here = calls.source_cluster.as_deref() == Some(now.config.cluster.as_str());
    (is_here && sidecars.iter().any(is_caller)).then(|| format!("isthmus explain {from} {to}"))
}

/// Returns the command that lists these calls. Sidecars report the names, so only valid ones go into it.
fn top(calls: &WorstCalls) -> String {
    let named = [&calls.service, &calls.source].into_iter().find_map(|name| name.parse::<ServiceName>().ok());
    named.map_or_else(|| "isthmus top".to_owned(), |name| format!("isthmus top {name}"))
}

fn traffic_by_cluster(now: &GatewaySnapshot, calls: &[Calls]) -> Vec<ClusterTraffic> {
    let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
    for calls in calls {
        // Calls without a response count for the caller's cluster, whose data planes found no other cluster.
        if let Some(cluster) = calls.cluster.as_ref().or(calls.source_cluster.as_ref()) {
            sums.entry(cluster).or_default().add(calls);
        }
    }
    let traffic = |cluster: isthmus_api::Cluster| {
        let sum = sums.remove(cluster.name.as_str()).unwrap_or_default();
        let heard_at = cluster.gateways.iter().filter_map(|gateway| gateway.heard_at).max();
        let served = calls.iter().filter(|calls| calls.cluster.as_deref() == Some(cluster.name.as_str()));
        let called: BTreeSet<_> =
            served.filter(|calls| calls.per_second > 0.0).flat_map(|calls| &calls.service).collect();
        ClusterTraffic {
            called: called.len(),
            region: cluster.locality.region.as_str().to_owned(),
            reach: cluster.reach,
            heard_at: heard_at.filter(|_| cluster.reach == Reach::Down),
            round_trip_us: cluster.round_trip_us().filter(|_| cluster.name != now.config.cluster),
            path: now.paths_to(cluster.name.as_str()).filter(|_| cluster.name != now.config.cluster),
            exports: cluster.exports,
            per_second: sum.per_second,
            failed_per_second: sum.failed_per_second,
            name: cluster.name,
        }
    };
    now.clusters().clusters.into_iter().map(traffic).collect()
}

fn links(calls: &[Calls]) -> Vec<Link> {
    let mut sums: BTreeMap<(&str, &str), Sum> = BTreeMap::new();
    for calls in calls {
        if let (Some(from), Some(to)) = (&calls.source_cluster, &calls.cluster)
            && from != to
        {
            sums.entry((from, to)).or_default().add(calls);
        }
    }
    let link = |((from, to), sum): ((&str, &str), Sum)| Link {
        from: from.to_owned(),
        to: to.to_owned(),
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
    };
    sums.into_iter().filter(|(_, sum)| sum.per_second > 0.0).map(link).collect()
}

fn worst(calls: &[Calls]) -> Vec<WorstCalls> {
    type Key<'a> = (&'a str, Option<&'a String>, &'a str, Option<&'a String>);
    let mut sums: BTreeMap<Key<'_>, Sum> = BTreeMap::new();
    for calls in calls.iter().filter(|calls| calls.per_second > 0.0) {
        let source = calls.source.as_deref().unwrap_or(OUTSIDE);
        let service = calls.service.as_deref();
        let key = (source, calls.source_cluster.as_ref(), service.unwrap_or(UNKNOWN), calls.cluster.as_ref());
        sums.entry(key).or_default().add(calls);
    }
    let mut worst: Vec<_> = sums.into_iter().collect();
    // Sort by the number of failures: 100 of 1,000 matter more than 1 of 2.
    worst.sort_by(|(_, one), (_, other)| {
        let slowness = |sum: &Sum| sum.p99_ms().unwrap_or_default();
        other.failed_per_second.total_cmp(&one.failed_per_second).then(slowness(other).total_cmp(&slowness(one)))
    });
    let row = |((source, source_cluster, service, cluster), sum): (Key<'_>, Sum)| WorstCalls {
        source: source.to_owned(),
        source_cluster: source_cluster.cloned(),
        service: service.to_owned(),
        cluster: cluster.cloned(),
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
        p99_ms: sum.p99_ms(),
        command: String::new(),
    };
    worst.into_iter().take(WORST_MAX).map(row).collect()
}

/// Summarizes the worst known problem in a sentence.
fn health_summary(
    now: &GatewaySnapshot,
    clusters: &[ClusterTraffic],
    calls: &[Calls],
    worst: &[WorstCalls],
    events: &[Event],
) -> Verdict {
    let mut sum = Sum::default();
    calls.iter().for_each(|calls| sum.add(calls));
    let callers = match (sum.failures(), sum.per_second > 0.0) {
        (_, false) => "There are no calls at present.".to_owned(),
        (failures, true) if sum.denied_per_second > 0.0 => {
            format!(
                "Callers see {:.1} % errors, and the mesh denies {:.1} % of their calls.",
                failures * 100.0,
                sum.denials() * 100.0
            )
        }
        (0.0, true) => format!("None of {} calls a second fails.", whole(sum.per_second)),
        (failures, true) => format!("Callers see {:.1} % errors.", failures * 100.0),
    };
    let verdict = |severity, text: String, command: &str| Verdict {
        severity,
        text,
        command: (!command.is_empty()).then(|| command.to_owned()),
    };
    let problems = now.problems().problems;
    let outage = problems.iter().find(|problem| problem.is_outage());
    let down: Vec<_> = clusters.iter().filter(|cluster| cluster.reach == Reach::Down).collect();
    // To a fenced cluster, all others seem to be down.
    if let [first, ..] = down.as_slice()
        && !now.is_fenced()
    {
        let names = down.iter().map(|cluster| cluster.name.as_str()).collect::<Vec<_>>().join(", ");
        let verb = if down.len() == 1 { "does" } else { "do" };
        let since = since(now.now, first.heard_at);
        let text = format!("{names} {verb} not answer{since}. {}{callers}", failover_summary(now, &first.name));
        return verdict(if outage.is_some() { Severity::Bad } else { Severity::Notice }, text, "isthmus cluster list");
    }
    if let Some(Problem { about: Some(about), reason, .. }) = outage {
        let text = format!("The {about} has a problem{}: {reason}. {callers}", since(now.now, now.status.stale_since));
        return verdict(Severity::Bad, text, "isthmus problem list");
    }
    let failing = worst.first().filter(|calls| {
        calls.per_second >= RATE_NOTABLE && calls.failed_per_second / calls.per_second >= FAILURES_NOTABLE
    });
    if let Some(calls) = failing {
        let share = calls.failed_per_second / calls.per_second;
        let text =
            format!("{:.0} % of the calls from {} to {} fail. {callers}", share * 100.0, calls.source, calls.service);
        let severity = if share >= FAILURES_BAD { Severity::Bad } else { Severity::Notice };
        return verdict(severity, text, &top(calls));
    }
    if let Some(event) = events.iter().find(|event| event.affects_calls()) {
        let service = event.key.service.as_ref().map(|service| format!("{service}: ")).unwrap_or_default();
        return verdict(event.severity, format!("{service}{}. {callers}", event.text), "isthmus event list");
    }
    match problems.iter().filter(|problem| problem.severity != "notice").count() {
        0 => verdict(Severity::Good, format!("All clusters answer. {callers}"), ""),
        1 => verdict(Severity::Notice, format!("There is 1 problem to look at. {callers}"), "isthmus problem list"),
        count => verdict(
            Severity::Notice,
            format!("There are {count} problems to look at. {callers}"),
            "isthmus problem list",
        ),
    }
}

/// Describes how many services of an unreachable `cluster` have failed over to other clusters, and how many have not.
fn failover_summary(now: &GatewaySnapshot, cluster: &ClusterName) -> String {
    let mut had = now.snapshot.services.values().filter(|service| {
        service.remotes.iter().any(|remote| remote.cluster.name == *cluster && remote.capacity.ready > 0)
    });
    let serves = |service: &isthmus_model::view::Service| {
        let is_near = service.endpoints.iter().any(|endpoint| endpoint.has_healthy_port());
        let others = service.remotes.iter().filter(|remote| remote.cluster.name != *cluster);
        is_near || others.into_iter().any(|remote| remote.capacity.ready > 0)
    };
    let (moved, lost) = had.by_ref().fold(
        (0, 0),
        |(moved, lost), service| {
            if serves(service) { (moved + 1, lost) } else { (moved, lost + 1) }
        },
    );
    let services = |count: usize| if count == 1 { "1 service".to_owned() } else { format!("{count} services") };
    match (moved, lost) {
        (0, 0) => String::new(),
        (moved, 0) => format!("Other clusters serve its {}. ", services(moved)),
        (0, lost) => format!("Nobody else has its {}. ", services(lost)),
        (moved, lost) => format!("Other clusters serve {} of it; nobody else has {lost}. ", services(moved)),
    }
}

fn since(now: UnixMillis, at: Option<UnixMillis>) -> String {
    let Some(at) = at else { return String::new() };
    let time = moment(at);
    // Show only the hours and minutes, in UTC. The elapsed time implies the date.
    let time = time.get(11..16).unwrap_or(&time);
    format!(" since {time} UTC ({})", span(now.0.saturating_sub(at.0)))
}

fn whole(rate: f64) -> String {
    if rate < 10.0 { format!("{rate:.1}") } else { format!("{rate:.0}") }
}
