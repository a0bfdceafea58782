//! Releases the virtual addresses of withdrawn services for reuse, after a quarantine.
//!
//! The registry records no time of a withdrawal. Every replica measures the quarantine on its own monotonic clock, so
//! that neither a new leader nor a wrong date changes its length.
//!
//! An address is released only after its service has been withdrawn for the whole quarantine without interruption.

use std::collections::HashMap;
use std::time::{Duration, SystemTime};

use isthmus_model::name::ServiceName;
use isthmus_model::registry::Registry;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::vip::{VipNumber, VipTable};
use isthmus_model::value::time::UnixMillis;
use tokio::time::{Instant, timeout};
use tokio_util::sync::CancellationToken;

use crate::node::Handle;
use crate::raft::status::{RegistryStatus, Role};

/// How long an address is quarantined. Clients that cached it must not reach another service; they query DNS again
/// within minutes.
const QUARANTINE: Duration = Duration::from_secs(3600);
/// How long after a drain no virtual address is released: the drained cluster still uses the addresses of its withdrawn
/// services.
const RELEASE_DELAY_AFTER_DRAIN: Duration = Duration::from_secs(7 * 24 * 3600);
const CHECK_INTERVAL: Duration = Duration::from_secs(60);
/// Maximum number of services in one command.
const RELEASED_AT_ONCE: usize = 500;

/// The withdrawn services that still have an address.
#[derive(Default)]
struct Quarantine {
    vips: VipTable,
    /// The time at which each service's latest withdrawal was first seen.
    since: HashMap<ServiceName, Instant>,
}

impl Quarantine {
    fn update(&mut self, vips: &VipTable) {
        let now = Instant::now();
        let since = |service: &ServiceName| {
            let known = self.since.get(service).filter(|_| vips.has_stayed_retired(&self.vips, service));
            (service.clone(), known.copied().unwrap_or(now))
        };
        self.since = vips.retired_services().map(since).collect();
        self.vips = vips.clone();
    }

    /// Returns the services to release, unless `is_in_use` reports that a cluster still uses their address.
    ///
    /// While there is room, a service keeps its address for its return, which helps clients that resolve a name only
    /// once. It does not keep a number beyond a /24, for which some clusters may have no address.
    fn due(&self, is_in_use: impl Fn(&ServiceName) -> bool) -> Vec<ServiceName> {
        let is_scarce = self.vips.is_scarce();
        let is_kept = |service| !is_scarce && self.vips.get(service).is_some_and(VipNumber::fits_smallest_range);
        let is_over = |service| self.since.get(service).is_some_and(|since| since.elapsed() >= QUARANTINE);
        let due = self.vips.retired_services().filter(|&service| is_over(service) && !is_kept(service));
        due.filter(|service| !is_in_use(service)).take(RELEASED_AT_ONCE).cloned().collect()
    }
}

/// Whether a recent drain prevents all releases.
#[must_use]
pub fn is_release_suspended(registry: &Registry, now: UnixMillis) -> bool {
    registry.latest_drain().is_some_and(|since| now.since(since) < RELEASE_DELAY_AFTER_DRAIN)
}

/// Follows the quarantine until `shutdown`, and releases addresses while this replica leads the registry.
pub async fn keep_free(handle: Handle, shutdown: CancellationToken) {
    shutdown.run_until_cancelled(Box::pin(release_when_due(handle))).await;
}

async fn release_when_due(handle: Handle) {
    let mut changes = handle.registry();
    let mut quarantine = Quarantine::default();
    let mut caught_up_in_term = None;
    loop {
        // A new leader may not have applied a service's last export and withdrawal yet.
        let RegistryStatus { role, term, last_log, .. } = *handle.status().borrow();
        if role == Role::Leader && caught_up_in_term != Some(term) && wait_until_applied(&handle, last_log).await {
            caught_up_in_term = Some(term);
        }
        let may_release = role == Role::Leader && caught_up_in_term == Some(term);

        let registry = changes.borrow_and_update().clone();
        quarantine.update(registry.vips());
        if may_release && !is_release_suspended(&registry, SystemTime::now().into()) {
            release(&handle, quarantine.due(|service| registry.is_address_withheld(service))).await;
        }

        // Many exports at once would use up the remaining addresses before the next check.
        let was_scarce = registry.vips().is_scarce();
        let becomes_scarce = changes.wait_for(|registry| !was_scarce && registry.vips().is_scarce());
        if let Ok(Err(_closed)) = timeout(CHECK_INTERVAL, becomes_scarce).await {
            return;
        }
    }
}

/// Returns whether the log was applied up to `index` within [`CHECK_INTERVAL`].
async fn wait_until_applied(handle: &Handle, index: u64) -> bool {
    let mut status = handle.status();
    timeout(CHECK_INTERVAL, status.wait_for(|status| status.applied >= index)).await.is_ok_and(|seen| seen.is_ok())
}

async fn release(handle: &Handle, services: Vec<ServiceName>) {
    if services.is_empty() {
        return;
    }
    let count = services.len();
    match handle.propose(Command::ReleaseAddresses { services }).await {
        Ok(_) => tracing::info!(count, "addresses of withdrawn services are free again"),
        Err(error) => tracing::debug!(%error, "addresses of withdrawn services are not released yet"),
    }
}

#[cfg(test)]
mod tests {
    use tokio::time::advance;

    use super::*;

    fn service(number: usize) -> ServiceName {
        format!("shop/s{number}").parse().expect("valid")
    }

    fn table_of(services: usize) -> VipTable {
        let mut vips = VipTable::default();
        (0..services).for_each(|number| vips.assign(&service(number)));
        vips
    }

    fn due(quarantine: &mut Quarantine, vips: &VipTable) -> Vec<ServiceName> {
        quarantine.update(vips);
        quarantine.due(|_| false)
    }

    #[tokio::test(start_paused = true)]
    async fn vip_quarantine_starts_when_its_service_is_withdrawn() {
        let first = service(0);
        let second = service(1);
        let mut vips = table_of(202);
        let mut quarantine = Quarantine::default();
        vips.retire(&first);
        assert!(due(&mut quarantine, &vips).is_empty());
        advance(QUARANTINE / 2).await;
        vips.retire(&second);
        assert!(due(&mut quarantine, &vips).is_empty());
        advance(QUARANTINE / 2).await;
        assert!(quarantine.due(|service| *service == first).is_empty());
        assert_eq!(due(&mut quarantine, &vips), std::slice::from_ref(&first));

        // A service that returns and is withdrawn again restarts its quarantine, even between two checks.
        vips.assign(&first);
        vips.retire(&first);
        assert!(due(&mut quarantine, &vips).is_empty());
        advance(QUARANTINE / 2).await;
        assert_eq!(due(&mut quarantine, &vips), [second]);
    }

    #[tokio::test(start_paused = true)]
    async fn a_withdrawn_service_keeps_its_address_while_there_is_room() {
        let cluster = "us-east".parse().expect("valid");
        let mut of_one_cluster = VipTable::default();
        (0..128).for_each(|number| of_one_cluster.assign_to(&cluster, &service(number)));

        for mut vips in [of_one_cluster, table_of(190)] {
            let mut quarantine = Quarantine::default();
            vips.retire(&service(0));
            vips.retire(&service(1));
            quarantine.update(&vips);
            advance(100 * QUARANTINE).await;
            assert!(due(&mut quarantine, &vips).is_empty());

            vips.assign_to(&cluster, &service(1_000));
            assert_eq!(due(&mut quarantine, &vips), [service(0), service(1)]);
        }
    }
}
