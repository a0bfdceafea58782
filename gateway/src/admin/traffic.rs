//! The calls that the federation's data planes report, and the list of sidecars.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use isthmus_api as api;
use isthmus_decision::comparison::{self, MovedTraffic};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::rules::telemetry::{CallCounts, Edge};

use crate::observe::state::AdminState;
use crate::peering::exchange::PeerResponses;
use crate::sidecars::live::{DENIALS_COUNTED_FOR, Lookback, Observed, PRESENT, STEP};
use crate::sidecars::own_proxies;

/// Lists the sidecars of all gateways of the cluster.
pub(super) async fn proxies(state: &AdminState) -> api::Proxies {
    let PeerResponses { entries: mut proxies, silent } = match &state.others {
        Some(others) => others.sibling_sidecars().await,
        None => PeerResponses::default(),
    };
    proxies.extend(own_proxies(&state.attached, &state.config.gateway));
    // A sidecar that one gateway lists as silent may have attached to another gateway.
    let key = |proxy: &api::Proxy| (proxy.workload.clone(), proxy.address);
    let alive: BTreeSet<(String, IpAddr)> =
        proxies.iter().filter(|proxy| proxy.silent_for_ms.is_none()).map(key).collect();
    proxies.retain(|proxy| proxy.silent_for_ms.is_none() || !alive.contains(&key(proxy)));
    proxies.sort_by_key(key);
    api::Proxies { proxies, silent_gateways: silent }
}

/// Returns the federation's recent calls, as far as this gateway is allowed to see them.
pub(super) async fn traffic(state: &AdminState, with_history: bool) -> api::TrafficReport {
    report(state, &if with_history { Lookback::History { durations_of: None } } else { Lookback::Present }).await
}

/// Returns the recent calls with their history, which for `service` also has durations.
pub(super) async fn service_traffic(state: &AdminState, service: &ServiceName) -> api::TrafficReport {
    report(state, &Lookback::History { durations_of: Some(service.to_string()) }).await
}

async fn report(state: &AdminState, lookback: &Lookback) -> api::TrafficReport {
    let PeerResponses { entries, silent } = observe(state, lookback, |_| true).await;
    api::TrafficReport { silent_gateways: silent, ..merge_reports(entries) }
}

/// Returns the calls that this gateway knows, and the gateways of the clusters that `is_asked` selects.
pub(super) async fn observe(
    state: &AdminState,
    lookback: &Lookback,
    is_asked: impl Fn(&ClusterName) -> bool,
) -> PeerResponses<Observed> {
    let others = async {
        match &state.others {
            Some(others) => others.recent_calls(lookback, is_asked).await,
            None => PeerResponses::default(),
        }
    };
    let (own, mut all) = tokio::join!(state.live.look(|_| true, lookback), others);
    all.entries.extend(own);
    all
}

/// Lists the calls of which the mesh has lately denied some, the most denials first.
pub(super) async fn denied_calls(state: &AdminState) -> Vec<api::DeniedCalls> {
    let mut sums: BTreeMap<_, CallCounts> = BTreeMap::new();
    for Observed { edge, present, .. } in observe(state, &Lookback::Last(DENIALS_COUNTED_FOR), |_| true).await.entries {
        sums.entry([edge.source, edge.source_cluster, edge.service, edge.cluster]).or_default().add(&present);
    }
    let row = |(names, counts): ([Box<str>; 4], CallCounts)| {
        let [source, source_cluster, service, cluster] = names.map(known);
        let denied_by = counts.denials().collect();
        api::DeniedCalls {
            source,
            source_cluster,
            service,
            cluster,
            calls: counts.count,
            denied: counts.all_denied(),
            denied_by,
        }
    };
    let mut rows: Vec<_> = sums.into_iter().map(row).filter(|row| row.denied > 0).collect();
    rows.sort_by_key(|row| Reverse(row.denied));
    rows
}

/// Sums the calls to a service port that brownout failover shifts to other clusters: for all data planes of this
/// cluster, or only for the sidecar at `caller`.
pub(super) async fn moved_calls(
    state: &AdminState,
    service: &ServiceName,
    port: u16,
    caller: Option<IpAddr>,
) -> PeerResponses<api::MovedCalls> {
    let PeerResponses { entries: mut all, silent } = match &state.others {
        Some(others) => others.sibling_moved_calls(service, port, caller).await,
        None => PeerResponses::default(),
    };
    all.extend(state.live.comparisons.moved_calls(service, port, caller));
    let mut sums: BTreeMap<_, (u32, f64, comparison::Tally, comparison::Tally)> = BTreeMap::new();
    for MovedTraffic { from, to, share } in all {
        let (proxies, shares, near, far) = sums.entry((from.0, to.0)).or_default();
        *proxies += 1;
        *shares += share;
        *near += &from.1;
        *far += &to.1;
    }
    let percent = |share: f64| (100.0 * share).round() as u32;
    let results = |group: comparison::Group, sum: comparison::Tally| api::ClusterResults {
        cluster: group.unwrap_or_else(|| state.config.cluster.clone()),
        failed_percent: percent(sum.per_call(sum.failed)),
        late_percent: percent(sum.per_call(sum.late)),
        mean_ms: (sum.calls - sum.failed >= 1.0)
            .then(|| (1_000.0 * sum.seconds / (sum.calls - sum.failed)).round() as u32),
    };
    let moved = sums.into_iter().map(|((from, to), (proxies, shares, near, far))| api::MovedCalls {
        proxies,
        percent: percent(shares / f64::from(proxies)),
        from: results(from, near),
        to: results(to, far),
    });
    PeerResponses { entries: moved.collect(), silent }
}

/// Sums the calls by caller and destination, because their instances may report to different gateways.
fn merge_reports(observed: impl IntoIterator<Item = Observed>) -> api::TrafficReport {
    let mut sums: BTreeMap<Edge, Observed> = BTreeMap::new();
    for observed in observed {
        match sums.get_mut(&observed.edge) {
            None => drop(sums.insert(observed.edge.clone(), observed)),
            Some(sum) => {
                sum.present.add(&observed.present);
                for ((calls, failed), (more, more_failed)) in sum.steps.iter_mut().zip(observed.steps) {
                    *calls = calls.saturating_add(more);
                    *failed = failed.saturating_add(more_failed);
                }
                sum.step_durations
                    .resize(sum.step_durations.len().max(observed.step_durations.len()), Default::default());
                for (count, more) in
                    sum.step_durations.as_flattened_mut().iter_mut().zip(observed.step_durations.as_flattened())
                {
                    *count = count.saturating_add(*more);
                }
            }
        }
    }
    let mut rows: Vec<api::Calls> = sums.into_values().map(calls).collect();
    rows.sort_by(|one, other| other.per_second.total_cmp(&one.per_second));
    let (operations, calls) = rows.into_iter().partition(|row| row.route.is_some() || row.grpc_method.is_some());
    api::TrafficReport { step_seconds: STEP.as_secs(), calls, operations, silent_gateways: Vec::new() }
}

fn known(text: Box<str>) -> Option<String> {
    (!text.is_empty()).then(|| text.into_string())
}

fn calls(Observed { edge, present, steps, step_durations }: Observed) -> api::Calls {
    let (history, failed_history) = steps.into_iter().unzip();
    api::Calls {
        source: known(edge.source),
        source_cluster: known(edge.source_cluster),
        service: known(edge.service),
        cluster: known(edge.cluster),
        version: known(edge.version),
        route: known(edge.route),
        grpc_method: known(edge.grpc_method),
        tcp: edge.is_tcp,
        mutual_tls: edge.is_mutual_tls,
        per_second: f64::from(present.count) / PRESENT.as_secs_f64(),
        failed_per_second: f64::from(present.failed) / PRESENT.as_secs_f64(),
        denied_per_second: f64::from(present.all_denied()) / PRESENT.as_secs_f64(),
        denied_by: present.denials().collect(),
        p50_ms: present.quantile(0.5),
        p99_ms: present.quantile(0.99),
        durations: present.durations.to_vec(),
        history,
        failed_history,
        duration_history: step_durations,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn calls_reported_by_several_gateways_are_summed() {
        let observed = |source: &str, count| Observed {
            edge: Edge { source: source.into(), ..Edge::default() },
            present: CallCounts { count, failed: 1, ..CallCounts::default() },
            steps: vec![(count, 1), (0, 0)],
            step_durations: if count == 10 { Vec::new() } else { vec![[count; _]] },
        };
        let traffic = merge_reports([observed("a/a", 10), observed("a/b", 90), observed("a/a", 20)]);
        let rates: Vec<_> = traffic.calls.iter().map(|calls| (calls.per_second, calls.history.clone())).collect();
        assert_eq!(rates, [(9.0, vec![90, 0]), (3.0, vec![30, 0])]);
        assert_eq!(traffic.calls[1].duration_history[0][0], 20);
        assert_eq!((traffic.calls[1].failed_per_second, traffic.calls[1].p99_ms), (0.2, None));
    }
}
