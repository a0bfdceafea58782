//! Tells lost instances from those that start or stop in routine work.
//!
//! Calls spill to other clusters by the ratio of healthy instances to all that count. An unhealthy instance counts only
//! if it stands for capacity that the service had: it was healthy itself, or it replaces an instance that was lost.
//! One state of the catalog cannot show that, so a gateway keeps this history, also across its restarts.

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use imbl::OrdMap;
use serde::{Deserialize, Serialize};

use super::ViewSources;
use crate::name::ServiceName;
use crate::service::{LocalService, Preference};
use crate::value::map::key;
use crate::value::time::UnixMillis;

/// How long after the removal of a healthy instance a new one counts as its replacement. A ReplicaSet replaces a pod at
/// once. A later instance is growth after a scale-down, which an autoscaler orders after 15 s at the earliest.
const REPLACED_WITHIN: Duration = Duration::from_secs(15);
/// How long a replacement may take to become healthy, or to appear after a lost instance was removed: a Deployment's
/// default `progressDeadlineSeconds`.
const PROGRESS_DEADLINE: Duration = Duration::from_secs(600);

/// The history of the local services whose calls can spill. Cheap to clone.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct ReadinessHistory {
    pub(super) services: OrdMap<ServiceName, Arc<ServiceReadiness>>,
}

impl ReadinessHistory {
    /// Records the instances in `sources`. With `before`, the sources of the last call, only changed services are
    /// visited. Without it, all are, which also applies the deadlines.
    pub fn record(&mut self, before: Option<&ViewSources>, sources: &ViewSources, now: UnixMillis) {
        let known = self.services.clone();
        let services = &sources.catalog.services;
        let names: BTreeSet<&ServiceName> = match before {
            Some(before) if before.health.unresponsive == sources.health.unresponsive => {
                let checks = before.health.passed.iter().zip(&sources.health.passed);
                let checked = checks.flat_map(|(was, is)| was.diff(is)).map(|item| &key(item).service);
                before.catalog.services.diff(services).map(key).chain(checked).collect()
            }
            _ => services.keys().chain(known.keys()).collect(),
        };

        for name in names {
            let last = known.get(name).map(Arc::as_ref);
            let next = services.get(name).filter(|local| can_spill(local)).map(|local| {
                let observed = observe(sources, name, local);
                last.map_or_else(|| ServiceReadiness::first(&observed), |last| last.next(&observed, now))
            });
            match next {
                next if next.as_ref() == last => {}
                Some(next) => drop(self.services.insert(name.clone(), Arc::new(next))),
                None => drop(self.services.remove(name)),
            }
        }
    }

    /// Whether time alone can change which instances count.
    #[must_use]
    pub fn has_deadlines(&self) -> bool {
        self.services.values().any(|service| service.removed.count > 0)
    }

    /// Returns the instances of a service that are starting or stopping in routine work.
    pub(super) fn in_transition(&self, name: &ServiceName) -> Vec<SocketAddr> {
        let phases = self.services.get(name).into_iter().flat_map(|service| &service.phases);
        let routine = phases.filter(|(_, phase)| matches!(phase, InstancePhase::Starting | InstancePhase::Stopping));
        routine.map(|(instance, _)| *instance).collect()
    }
}

/// Whether the service's calls can move to other clusters, zones or nodes.
fn can_spill(local: &LocalService) -> bool {
    let has_preference = local.settings.as_ref().is_some_and(|settings| settings.preference() != Preference::None);
    local.exported || local.options.fails_over || has_preference
}

/// The present state of an instance.
#[derive(Clone, Copy)]
enum ObservedState {
    Healthy,
    Unhealthy,
    Terminating,
}

type ObservedStates = BTreeMap<SocketAddr, ObservedState>;

fn observe(sources: &ViewSources, name: &ServiceName, local: &LocalService) -> ObservedStates {
    let mut observed = ObservedStates::new();
    for endpoint in sources.probed_endpoints(name, local).iter().filter(|endpoint| !endpoint.secondary) {
        let state = if local.terminating.contains(&endpoint.address) {
            ObservedState::Terminating
        } else if endpoint.has_healthy_port() {
            ObservedState::Healthy
        } else {
            ObservedState::Unhealthy
        };
        observed.insert(endpoint.instance_key(), state);
    }
    observed
}

/// The state of an instance, given its past.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "lowercase")]
enum InstancePhase {
    /// It has never been healthy, and stands for no loss.
    Starting,
    Serving,
    /// It has failed, or replaces a lost instance and is not healthy yet.
    Lost,
    /// It is lost and terminating, as on a dead node, and has no replacement yet.
    Evicted,
    /// It is terminating, and stands for no loss.
    Stopping,
}

impl InstancePhase {
    fn next(self, observed: ObservedState) -> Self {
        match (observed, self) {
            (ObservedState::Healthy, _) => Self::Serving,
            (ObservedState::Unhealthy, Self::Starting | Self::Stopping) => Self::Starting,
            (ObservedState::Unhealthy, Self::Serving | Self::Lost | Self::Evicted) => Self::Lost,
            (ObservedState::Terminating, Self::Lost | Self::Evicted) => Self::Evicted,
            (ObservedState::Terminating, Self::Starting | Self::Serving | Self::Stopping) => Self::Stopping,
        }
    }
}

/// Instances that have left, and that others may replace.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
struct Vacancies {
    count: usize,
    /// When the last one left.
    at: UnixMillis,
}

impl Vacancies {
    fn add(&mut self, now: UnixMillis) {
        self.count = self.count.saturating_add(1);
        self.at = now;
    }

    /// Fills up to `candidates` vacancies, and returns their number.
    fn fill(&mut self, candidates: usize) -> usize {
        let filled = self.count.min(candidates);
        self.count -= filled;
        filled
    }
}

/// The history of one service.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub(super) struct ServiceReadiness {
    phases: BTreeMap<SocketAddr, InstancePhase>,
    /// The instances that left while they were healthy.
    removed: Vacancies,
    /// The instances that left after they were lost.
    failed: Vacancies,
    /// The number of healthy instances that makes up for all losses.
    wanted: usize,
}

impl ServiceReadiness {
    /// Begins a history. Unhealthy instances count as lost: a needless spill does less harm than an overload.
    fn first(observed: &ObservedStates) -> Self {
        let phases = observed.iter().map(|(instance, state)| (*instance, InstancePhase::Serving.next(*state)));
        let mut first = Self { phases: phases.collect(), ..Self::default() };
        first.wanted = observed.len() - first.count(InstancePhase::Stopping);
        first
    }

    fn next(&self, observed: &ObservedStates, now: UnixMillis) -> Self {
        use InstancePhase::{Evicted, Lost, Serving, Starting, Stopping};

        let mut next = Self { phases: BTreeMap::new(), ..*self };
        if now.since(self.removed.at) >= REPLACED_WITHIN {
            next.removed.count = self.removed.count.min(self.count(Starting));
        }
        if now.since(self.failed.at) >= PROGRESS_DEADLINE {
            next.failed.count = 0;
        }

        let mut arrived = 0;
        for (instance, state) in observed {
            let was = self.phases.get(instance).copied().unwrap_or(Starting);
            let is = was.next(*state);
            arrived += usize::from(is == Serving && matches!(was, Starting | Stopping));
            next.phases.insert(*instance, is);
        }
        for (instance, was) in &self.phases {
            match (was, next.phases.get(instance)) {
                (Serving, None | Some(Stopping)) => next.removed.add(now),
                (Lost | Evicted, None) => next.failed.add(now),
                _ => {}
            }
        }

        arrived -= next.removed.fill(arrived);
        // A replacement may have come before the lost instance left, as when a rollout mends a crash.
        let is_restored = next.count(Serving) >= self.wanted;
        next.replace_lost(if is_restored { usize::MAX } else { arrived });
        let successors = next.replace_lost(next.count(Starting));
        next.change_phase(Starting, Lost, successors);

        let lost = next.replacements_beyond_routine(now);
        next.removed.fill(lost);
        next.change_phase(Starting, Lost, lost);

        let serving = next.count(Serving);
        if next.failed.count == 0 && next.count(Lost) + next.count(Evicted) == 0 {
            next.wanted = serving;
        } else if lost > 0 && serving > 0 {
            next.wanted = serving + next.count(Lost);
        }
        next
    }

    /// Lets up to `candidates` instances take the places of lost ones that have left. Returns their number.
    fn replace_lost(&mut self, candidates: usize) -> usize {
        let evicted = self.change_phase(InstancePhase::Evicted, InstancePhase::Stopping, candidates);
        evicted + self.failed.fill(candidates - evicted)
    }

    /// Returns how many starting instances count as lost, although no instance has failed.
    fn replacements_beyond_routine(&self, now: UnixMillis) -> usize {
        let serving = self.count(InstancePhase::Serving);
        let starting = self.count(InstancePhase::Starting);
        if serving == 0 {
            // The calls are elsewhere. They must not all return to the first instance that is healthy.
            return starting;
        }
        // A StatefulSet replaces one pod at a time. A Deployment by default swings between 125 and 75 % of its pods.
        let replacing = self.removed.count.min(starting);
        let missing = replacing + self.count(InstancePhase::Lost);
        let is_rollout = missing == 1 || missing < serving;
        if is_rollout && now.since(self.removed.at) < PROGRESS_DEADLINE { 0 } else { replacing }
    }

    fn count(&self, wanted: InstancePhase) -> usize {
        self.phases.values().filter(|phase| **phase == wanted).count()
    }

    /// Changes the phase of up to `limit` instances, and returns their number.
    fn change_phase(&mut self, from: InstancePhase, to: InstancePhase, limit: usize) -> usize {
        let mut changed = 0;
        for phase in self.phases.values_mut().filter(|phase| **phase == from).take(limit) {
            *phase = to;
            changed += 1;
        }
        changed
    }
}

#[cfg(test)]
mod tests;
