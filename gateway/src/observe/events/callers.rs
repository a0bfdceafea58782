//! Detects events from this gateway's data planes: unresponsive sidecars, overloads, calls to standbys, and callers
//! that avoid instances which are reported as ready.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_api::{EventKey, EventKind, Severity};
use isthmus_decision::comparison::MovedTraffic;
use isthmus_decision::plan::cluster_shares;
use isthmus_decision::plan::standby::{SkipNotice, SkipReason, decide_standby};
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::view::Service;
use tokio::time::Instant;

use super::Observations;
use super::services::{Portion, TrafficShift, failover_event, join_truncated};
use crate::observe::state::{AdminState, GatewaySnapshot};
use crate::sidecars::live::Observation;

/// How long most calls must go to unplanned clusters before a failover is recorded. After a recovery, the failback and
/// its reports take up to 50 s.
const AVOIDANCE_DURATION_MIN: Duration = Duration::from_secs(60);
/// The minimum interval between scans of the data planes' reports.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct CallerEvents {
    /// For each service, the time since which most calls have gone to clusters without a planned traffic share.
    avoided_since: BTreeMap<ServiceName, Instant>,
    last_scan: Option<(Instant, Observations)>,
}

impl CallerEvents {
    pub(super) fn current_observations(&mut self, state: &AdminState, now: &GatewaySnapshot) -> Observations {
        let own = &now.config.cluster;
        let mut states = self.scan_reports(state, now);
        states.extend(state.live.standby_calls().iter().filter_map(|notice| standby_failover(notice, own)));
        states
    }

    fn scan_reports(&mut self, state: &AdminState, now: &GatewaySnapshot) -> Observations {
        if let Some((_, states)) = self.last_scan.as_ref().filter(|(at, _)| at.elapsed() < SCAN_INTERVAL) {
            return states.clone();
        }
        let own = &now.config.cluster;
        let mut states = unresponsive_sidecars(state);
        states.extend(state.live.overloads.list().into_iter().map(|report| overload_event(report.service, own)));
        let earlier = std::mem::take(&mut self.avoided_since);
        for (name, answers) in state.live.calls_by_service_and_cluster() {
            let Some(found) =
                now.snapshot.services.get(&name).and_then(|service| unplanned_failover(service, own, &answers))
            else {
                continue;
            };
            let since = earlier.get(&name).copied().unwrap_or_else(Instant::now);
            states.extend((since.elapsed() >= AVOIDANCE_DURATION_MIN).then_some(found));
            self.avoided_since.insert(name, since);
        }
        for (name, MovedTraffic { from: (left, results), to: (to, _), .. }) in state.live.comparisons.all_moved_calls()
        {
            let [left, to] = [&left, &to].map(|cluster| cluster.as_ref().unwrap_or(own));
            if now.snapshot.services.contains_key(&name) && now.snapshot.is_member(left) && now.snapshot.is_member(to) {
                let cause = format!(
                    "the instances in {left} {}",
                    if results.failed >= results.late { "fail calls" } else { "are slow" }
                );
                states.extend([failover_event(
                    &name,
                    TrafficShift { portion: Portion::Some, from: own, left, to: to.as_str(), cause },
                )]);
            }
        }
        self.last_scan.insert((Instant::now(), states)).1.clone()
    }
}

fn overload_event(service: ServiceName, own: &ClusterName) -> (EventKey, Observation) {
    let key = EventKey {
        service: Some(service),
        kind: EventKind::Overload,
        cluster: Some(own.clone()),
        detail: String::new(),
    };
    let what = format!("instances in {own} were overloaded, and their proxies shed calls");
    (key, Observation::new(Severity::Notice, what))
}

/// Returns the event for a data plane's decision to call a standby.
fn standby_failover(notice: &SkipNotice, own: &ClusterName) -> Option<(EventKey, Observation)> {
    let (standby, reason) = notice.failover.as_ref()?;
    let left = notice.skipped.as_ref().unwrap_or(own);
    let to = standby.as_ref().unwrap_or(own).as_str();
    let portion = if *reason == SkipReason::HangProbe { Portion::Single } else { Portion::Percent(100) };
    let cause = match reason {
        SkipReason::OpenCall => "connections that failed over to the standby were still open".to_owned(),
        SkipReason::NoInstance => format!("{left} reported no healthy instance"),
        SkipReason::Failing => format!("the instances in {left} hang or fail every call"),
        SkipReason::Unreachable => format!("no path reached the instances in {left}"),
        SkipReason::Refusing => format!("the instances in {left} refused connections"),
        SkipReason::HangProbe => format!("clients gave up their calls to {left}"),
    };
    let portion = if *reason == SkipReason::OpenCall { Portion::Some } else { portion };
    Some(failover_event(&notice.service, TrafficShift { portion, from: own, left, to, cause }))
}

/// Returns a failover event if most responses came from clusters without a planned share, which means that callers have
/// ejected the planned clusters.
fn unplanned_failover(
    service: &Service,
    own: &ClusterName,
    responses: &BTreeMap<ClusterName, u64>,
) -> Option<(EventKey, Observation)> {
    // Skip services whose callers may choose a cluster deliberately: by instance name, cluster name or their own
    // traffic policy.
    let has_parts =
        service.headless.is_some() || !service.named_clusters.is_empty() || !service.consumer_traffic.is_empty();
    if has_parts || responses.keys().all(|cluster| cluster == own) {
        return None;
    }
    let parts = std::iter::once(service).chain(service.subsets.values().map(AsRef::as_ref));
    let planned = |part, port| cluster_shares(&decide_standby(part, port, |_| None).restrict(part), port, own);
    let shares: BTreeMap<_, _> =
        parts.flat_map(|part| part.ports.iter().flat_map(move |port| planned(part, port.port))).collect();
    let is_unplanned = |cluster: &&ClusterName| {
        !shares.contains_key(*cluster) && service.remotes.iter().any(|one| one.cluster.name == **cluster)
    };
    let unplanned = || responses.keys().filter(is_unplanned);
    let (left, _) = shares.iter().max_by_key(|(_, share)| **share)?;
    (2 * unplanned().map(|cluster| responses[cluster]).sum::<u64>() > responses.values().sum::<u64>()).then(|| {
        let cause = format!("callers avoid the instances in {left}, although these count as ready");
        failover_event(
            &service.name,
            TrafficShift { portion: Portion::Most, from: own, left, to: &join_truncated(unplanned(), " and "), cause },
        )
    })
}

fn unresponsive_sidecars(state: &AdminState) -> Observations {
    let silent = state.attached.list().into_iter().filter(|sidecar| sidecar.silent_for.is_some());
    let observed = silent.filter_map(|sidecar| {
        let detail = sidecar.identity.as_workload()?.to_string();
        let what = format!("the sidecar of {detail} at {} did not answer", sidecar.address);
        Some((
            EventKey { service: None, kind: EventKind::SidecarSilent, cluster: None, detail },
            Observation::new(Severity::Notice, what),
        ))
    });
    observed.collect()
}
