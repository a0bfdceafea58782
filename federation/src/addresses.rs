//! Releases the virtual addresses of withdrawn services for reuse, after a quarantine.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use isthmus_model::name::ServiceName;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::vip::VipTable;
use isthmus_model::value::time::UnixMillis;
use tokio::time::{Instant, sleep};
use tokio_util::sync::CancellationToken;

use crate::node::Handle;
use crate::raft::status::Role;

/// How long an address is quarantined. Clients that cached it must not reach another service; they query DNS again
/// within minutes.
const QUARANTINE: Duration = Duration::from_secs(3600);
/// Addresses that are assigned before any is released: those of a /24, the smallest useful range. After a release,
/// earlier versions cannot read the registry.
const RELEASE_FROM: usize = 200;
/// How long after a drain no virtual address is released: the drained cluster still uses the addresses of its withdrawn
/// services.
const RELEASE_DELAY_AFTER_DRAIN: Duration = Duration::from_secs(7 * 24 * 3600);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of services in one command.
const RELEASED_AT_ONCE: usize = 500;

/// The time at which each service was first seen withdrawn.
#[derive(Default)]
struct Quarantine(HashMap<ServiceName, Instant>);

impl Quarantine {
    /// Returns the services whose quarantine is over, except those whose address `is_in_use`.
    fn due(&mut self, vips: &VipTable, is_in_use: impl Fn(&ServiceName) -> bool) -> Vec<ServiceName> {
        let now = Instant::now();
        let since = |service: &ServiceName| (service.clone(), self.0.get(service).copied().unwrap_or(now));
        self.0 = vips.retired_services().map(since).collect();
        let surplus = vips.len().saturating_sub(RELEASE_FROM).min(RELEASED_AT_ONCE);
        let is_due = |service: &&ServiceName| self.0.get(*service).is_some_and(|since| now - *since >= QUARANTINE);
        vips.retired_services().filter(is_due).filter(|service| !is_in_use(service)).take(surplus).cloned().collect()
    }
}

/// Releases addresses while this replica leads the registry. A new leader restarts the quarantine.
pub async fn keep_free(handle: Handle, shutdown: CancellationToken) {
    let mut quarantine = Quarantine::default();
    while shutdown.run_until_cancelled(sleep(CHECK_INTERVAL)).await.is_some() {
        if handle.status().borrow().role != Role::Leader {
            quarantine = Quarantine::default();
            continue;
        }
        let registry = handle.registry().borrow().clone();
        let services = quarantine.due(registry.vips(), |service| registry.is_address_withheld(service));
        let is_held = |since: UnixMillis| UnixMillis::from(SystemTime::now()).since(since) < RELEASE_DELAY_AFTER_DRAIN;
        if services.is_empty() || registry.latest_drain().is_some_and(is_held) {
            continue;
        }
        let count = services.len();
        match handle.propose(Command::ReleaseAddresses { services }).await {
            Ok(_) => tracing::info!(count, "addresses of withdrawn services are free again"),
            Err(error) => tracing::debug!(%error, "addresses of withdrawn services are not released yet"),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test(start_paused = true)]
    async fn vip_quarantine_starts_when_its_service_is_withdrawn() {
        let service = |name: &str| -> ServiceName { format!("shop/{name}").parse().expect("valid") };
        let first = service("first");
        let second = service("second");
        let mut vips = VipTable::default();
        let mut quarantine = Quarantine::default();
        vips.assign(&first);
        vips.assign(&second);
        (0..RELEASE_FROM).for_each(|number| vips.assign(&service(&format!("other-{number}"))));
        vips.retire(&first);
        assert!(quarantine.due(&vips, |_| false).is_empty());
        tokio::time::advance(QUARANTINE / 2).await;
        vips.retire(&second);
        assert!(quarantine.due(&vips, |_| false).is_empty());
        tokio::time::advance(QUARANTINE / 2).await;
        assert!(quarantine.due(&vips, |service| *service == first).is_empty());
        assert_eq!(quarantine.due(&vips, |_| false), std::slice::from_ref(&first));
        // A service that returns and is withdrawn again restarts its quarantine.
        vips.assign(&first);
        assert!(quarantine.due(&vips, |_| false).is_empty());
        vips.retire(&first);
        assert!(quarantine.due(&vips, |_| false).is_empty());
        tokio::time::advance(QUARANTINE / 2).await;
        assert_eq!(quarantine.due(&vips, |_| false), [second]);
    }
}
