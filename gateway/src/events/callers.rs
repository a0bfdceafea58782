//! The states that only this gateway's data planes show: silent sidecars, and calls that avoid instances which count as ready.

use std::collections::BTreeMap;
use std::time::Duration;

use isthmus_api::{EventKey, EventKind, Severity};
use isthmus_model::decision::comparison::Moved;
use isthmus_model::decision::plan::cluster_shares;
use isthmus_model::name::{ClusterName, ServiceName};
use isthmus_model::view::Service;
use tokio::time::Instant;

use super::Observations;
use super::services::{Move, failover, joined};
use crate::live::Observation;
use crate::state::{AdminState, GatewaySnapshot};

/// How long most calls must contradict the plan. After a recovery, the failback and its reports take up to 50 s.
const AVOIDED_FOR: Duration = Duration::from_secs(60);
/// The least time between two looks at all reports.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Callers {
    /// The time since which most calls of a service go to clusters that have no share.
    avoided_since: BTreeMap<ServiceName, Instant>,
    last: Option<(Instant, Observations)>,
}

impl Callers {
    pub(super) fn states(&mut self, state: &AdminState, now: &GatewaySnapshot) -> Observations {
        if let Some((_, states)) = self.last.as_ref().filter(|(at, _)| at.elapsed() < LOOK_INTERVAL) {
            return states.clone();
        }
        let own = &now.config.cluster;
        let (mut states, earlier) = (silent_sidecars(state), std::mem::take(&mut self.avoided_since));
        for (name, answers) in state.live.answers() {
            let Some(found) = now.snapshot.services.get(&name).and_then(|service| avoided(service, own, &answers))
            else {
                continue;
            };
            let since = earlier.get(&name).copied().unwrap_or_else(Instant::now);
            states.extend((since.elapsed() >= AVOIDED_FOR).then_some(found));
            self.avoided_since.insert(name, since);
        }
        for (name, Moved { from: (left, results), to: (to, _), .. }) in state.live.comparisons.all_moved() {
            let [left, to] = [&left, &to].map(|cluster| cluster.as_ref().unwrap_or(own));
            if now.snapshot.services.contains_key(&name) && now.snapshot.is_member(left) && now.snapshot.is_member(to) {
                let cause = format!(
                    "the instances in {left} {}",
                    if results.failed >= results.late { "fail calls" } else { "are slow" }
                );
                states.extend([failover(&name, Move { part: "some ", from: own, left, to: to.as_str(), cause })]);
            }
        }
        self.last.insert((Instant::now(), states)).1.clone()
    }
}

/// Describes the failover if clusters without a share gave most `answers`: callers have ejected the others.
fn avoided(
    service: &Service,
    own: &ClusterName,
    answers: &BTreeMap<ClusterName, u64>,
) -> Option<(EventKey, Observation)> {
    // Such callers choose a cluster on purpose.
    let has_parts =
        service.headless.is_some() || !service.named_clusters.is_empty() || !service.consumer_traffic.is_empty();
    if has_parts || answers.keys().all(|cluster| cluster == own) {
        return None;
    }
    let parts = std::iter::once(service).chain(service.subsets.values().map(AsRef::as_ref));
    let shares: BTreeMap<_, _> =
        parts.flat_map(|part| part.ports.iter().flat_map(|port| cluster_shares(part, port.port, own))).collect();
    let is_unplanned = |cluster: &&ClusterName| {
        !shares.contains_key(*cluster) && service.remotes.iter().any(|one| one.cluster.name == **cluster)
    };
    let unplanned = || answers.keys().filter(is_unplanned);
    let (left, _) = shares.iter().max_by_key(|(_, share)| **share)?;
    (2 * unplanned().map(|cluster| answers[cluster]).sum::<u64>() > answers.values().sum::<u64>()).then(|| {
        let cause = format!("callers avoid the instances in {left}, although these count as ready");
        failover(&service.name, Move { part: "most ", from: own, left, to: &joined(unplanned(), " and "), cause })
    })
}

fn silent_sidecars(state: &AdminState) -> Observations {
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
