//! Detects events from this gateway's data planes: unresponsive sidecars, and callers that avoid instances which are
//! reported as ready.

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

/// How long most calls must go to unplanned clusters before a failover is recorded. After a recovery, the failback and
/// its reports take up to 50 s.
const AVOIDED_FOR: Duration = Duration::from_secs(60);
/// The minimum interval between scans of the data planes' reports.
const LOOK_INTERVAL: Duration = Duration::from_secs(2);

#[derive(Default)]
pub(super) struct Callers {
    /// For each service, the time since which most calls have gone to clusters without a planned traffic share.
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

/// Returns a failover event if most responses came from clusters without a planned share, which means that callers have
/// ejected the planned clusters.
fn avoided(
    service: &Service,
    own: &ClusterName,
    answers: &BTreeMap<ClusterName, u64>,
) -> Option<(EventKey, Observation)> {
    // Skip services whose callers may choose a cluster deliberately: by instance name, cluster name or their own
    // traffic policy.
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
