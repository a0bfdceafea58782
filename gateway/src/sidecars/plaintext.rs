//! The plaintext clients of workloads, as their sidecars report them, for `isthmus check`.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::spiffe::WorkloadName;
use parking_lot::{Mutex, MutexGuard};
use tokio::time::Instant;

/// How long a report counts. Sidecars repeat theirs every ten minutes.
const REPORTED_FOR: Duration = Duration::from_secs(3600);
const WORKLOADS_MAX: usize = 1_024;
/// The most clients per workload. More would not help an operator.
const CLIENTS_MAX: usize = 64;

/// Clients by workload. Clones share them.
#[derive(Clone, Default)]
pub struct PlaintextTracker(Arc<Mutex<ClientsByWorkload>>);

type ClientsByWorkload = BTreeMap<WorkloadName, BTreeMap<IpAddr, Instant>>;

impl PlaintextTracker {
    /// Records a client of `workload`.
    pub(crate) fn record(&self, workload: &WorkloadName, client: IpAddr) {
        let mut calls = self.lock_calls();
        if calls.len() >= WORKLOADS_MAX && !calls.contains_key(workload) {
            return;
        }
        let clients = calls.entry(workload.clone()).or_default();
        if clients.len() < CLIENTS_MAX || clients.contains_key(&client) {
            clients.insert(client, Instant::now());
        }
    }

    /// Returns the clients of the last hour.
    #[must_use]
    pub fn recent_clients(&self) -> BTreeMap<WorkloadName, Vec<IpAddr>> {
        let recent = self.lock_calls();
        recent.iter().map(|(workload, clients)| (workload.clone(), clients.keys().copied().collect())).collect()
    }

    fn lock_calls(&self) -> MutexGuard<'_, ClientsByWorkload> {
        let mut calls = self.0.lock();
        calls.retain(|_, clients| {
            clients.retain(|_, at| at.elapsed() <= REPORTED_FOR);
            !clients.is_empty()
        });
        calls
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn reports_expire_and_are_bounded() {
        let calls = PlaintextTracker::default();
        let workload = "shop/reviews".parse().expect("valid");
        (0..200).for_each(|last| calls.record(&workload, [10, 0, 0, last].into()));
        assert_eq!(calls.recent_clients()[&workload].len(), CLIENTS_MAX);
        tokio::time::advance(REPORTED_FOR + Duration::from_secs(1)).await;
        assert!(calls.recent_clients().is_empty());
    }
}
