//! The list of services, worst first, and the page of one service with its callers and destinations.

use std::collections::BTreeMap;

use isthmus_api::{
    self as api, Calls, ChartStep, Event, Instances, OperationRow, ServicePage, ServiceRow, ServiceRows, Sum,
    TrafficReport,
};
use isthmus_model::name::ServiceName;
use isthmus_model::rules::telemetry::CallCounts;

use super::rules::rule_rows;
use super::{OUTSIDE, UNKNOWN, parts};
use crate::observe::state::GatewaySnapshot;
use crate::sidecars::live::STEPS;
use crate::sidecars::live::prometheus::RANGES;

/// The most rows per page.
const ROWS_MAX: usize = 100;

/// Returns a page of the services whose name contains `search`, the worst first.
pub(crate) fn service_rows(now: &GatewaySnapshot, traffic: &TrafficReport, search: &str, page: usize) -> ServiceRows {
    let mut sums: BTreeMap<&str, Sum> = BTreeMap::new();
    for calls in &traffic.calls {
        if let Some(service) = &calls.service {
            sums.entry(service).or_default().add(calls);
        }
    }
    let search = search.trim().to_lowercase();
    let wanted = now.services().services.into_iter().filter(|service| service.name.to_string().contains(&search));
    let mut rows: Vec<ServiceRow> = wanted
        .map(|service| {
            let sum = sums.remove(service.name.to_string().as_str()).unwrap_or_default();
            row(service, sum)
        })
        .collect();
    let badness = |row: &ServiceRow| {
        let is_lost = row.clusters.iter().all(|cluster| cluster.ready == 0);
        (row.failed_per_second, f64::from(u8::from(is_lost)), row.per_second)
    };
    rows.sort_by(|one, other| {
        let one = badness(one);
        let other = badness(other);
        other.0.total_cmp(&one.0).then(other.1.total_cmp(&one.1)).then(other.2.total_cmp(&one.2))
    });
    let total = rows.len();
    ServiceRows { total, services: rows.into_iter().skip(page.saturating_mul(ROWS_MAX)).take(ROWS_MAX).collect() }
}

fn row(service: api::Service, sum: Sum) -> ServiceRow {
    let instances = |backend: api::Backend| Instances {
        cluster: backend.cluster,
        ready: backend.ready,
        total: backend.total,
        reach: backend.reach,
    };
    ServiceRow {
        name: service.name,
        clusters: service.backends.into_iter().map(instances).collect(),
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
        denied_per_second: sum.denied_per_second,
        p99_ms: sum.p99_ms(),
        history: sum.history,
    }
}

/// Returns the page of one service, or `None` if the service is unknown.
pub(crate) fn service(
    now: &GatewaySnapshot,
    traffic: &TrafficReport,
    events: Vec<Event>,
    name: &ServiceName,
) -> Option<ServicePage> {
    let known = now.services().services.into_iter().find(|service| service.name == *name)?;
    let endpoints = now.endpoints(name, None).ok()?;
    let text = name.to_string();
    let gets = || traffic.calls.iter().filter(|calls| calls.service.as_ref() == Some(&text));
    let makes = traffic.calls.iter().filter(|calls| calls.source.as_ref() == Some(&text));
    let mut sum = Sum::default();
    gets().for_each(|calls| sum.add(calls));
    let within = |name: &str, cluster: Option<&String>| match cluster {
        Some(cluster) => format!("{name} ({cluster})"),
        None => name.to_owned(),
    };
    let caller =
        |calls: &Calls| Some(within(calls.source.as_deref().unwrap_or(OUTSIDE), calls.source_cluster.as_ref()));
    let called = |calls: &Calls| Some(within(calls.service.as_deref().unwrap_or(UNKNOWN), calls.cluster.as_ref()));
    Some(ServicePage {
        service: row(known, sum),
        callers: parts(gets(), caller),
        calls: parts(makes, called),
        versions: parts(gets(), |calls| calls.version.clone()),
        clusters: parts(gets(), |calls| calls.cluster.clone()),
        operations: operation_rows(traffic.operations.iter().filter(|calls| calls.service.as_ref() == Some(&text))),
        step_seconds: traffic.step_seconds,
        chart: chart(gets()),
        rules: rule_rows(now, name),
        events: events
            .into_iter()
            .filter(|event| event.key.service.as_ref().is_none_or(|about| about == name))
            .collect(),
        endpoints,
        ranges: now.config.prometheus.iter().flat_map(|_| RANGES).collect(),
    })
}

/// Sums calls by route and gRPC method, the worst first.
fn operation_rows<'a>(operations: impl Iterator<Item = &'a Calls>) -> Vec<OperationRow> {
    let mut sums: BTreeMap<_, Sum> = BTreeMap::new();
    for calls in operations {
        sums.entry((&calls.route, &calls.grpc_method)).or_default().add(calls);
    }
    let mut sums = Vec::from_iter(sums);
    sums.sort_by(|(_, one), (_, other)| one.worst_first(other));
    let rows = sums.into_iter().take(ROWS_MAX).map(|((route, grpc_method), sum)| OperationRow {
        route: route.clone(),
        grpc_method: grpc_method.clone(),
        per_second: sum.per_second,
        failed_per_second: sum.failed_per_second,
        denied_per_second: sum.denied_per_second,
        p99_ms: sum.p99_ms(),
    });
    rows.collect()
}

/// Returns the errors and the latency of these calls in each step of the history.
fn chart<'a>(calls: impl Iterator<Item = &'a Calls>) -> Vec<ChartStep> {
    let mut sums = vec![CallCounts::default(); STEPS];
    for calls in calls {
        for (step, (sum, (count, failed))) in
            sums.iter_mut().zip(calls.history.iter().zip(&calls.failed_history)).enumerate()
        {
            let durations = calls.duration_history.get(step).copied().unwrap_or_default();
            sum.add(&CallCounts { count: *count, failed: *failed, durations, ..CallCounts::default() });
        }
    }
    let step = |sum: &CallCounts| ChartStep {
        calls: sum.count,
        failed: sum.failed.min(sum.count),
        p50_ms: sum.quantile(0.5),
        p99_ms: sum.quantile(0.99),
    };
    sums.iter().map(step).collect()
}
