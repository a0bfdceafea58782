//! Virtual addresses in a /24, while services come and go.

use std::collections::BTreeMap;
use std::net::IpAddr;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use isthmus_federation::status::Role;
use isthmus_model::catalog::LocalCatalog;
use isthmus_model::name::ServiceName;
use isthmus_model::service::{AppProtocol, LocalService, ServicePort};
use tokio::time::{Instant, advance, sleep};

use crate::world::{World, simulate};

const MINUTE: Duration = Duration::from_secs(60);
const QUARANTINE: Duration = Duration::from_secs(3_600);
/// Longer than an election and a write.
const SETTLE_TIME: Duration = Duration::from_secs(6);

fn name(number: usize) -> ServiceName {
    format!("pr-{number}/web").parse().expect("valid")
}

impl World {
    /// Replaces the exports of the first cluster. Returns the addresses of those that have one.
    async fn export_only(&self, numbers: Range<usize>) -> Vec<IpAddr> {
        let ports = vec![ServicePort { name: None, port: 80, protocol: AppProtocol::Http }];
        let service = LocalService { ports, exported: true, ..LocalService::default() };
        let services = numbers.clone().map(|number| (name(number), service.clone())).collect();
        let catalog = LocalCatalog { services, ..LocalCatalog::default() };
        self.hosts[0].catalog.as_ref().expect("it has one").send_replace(Arc::new(catalog));
        self.see(0, "the exports", |registry| {
            let exports = registry.exports();
            exports.len() == numbers.len() && numbers.clone().all(|number| exports.contains_key(&name(number)))
        })
        .await;

        // Let the view follow.
        sleep(Duration::from_millis(10)).await;
        let view = self.hosts[0].view().expect("it publishes").borrow().clone();
        numbers.filter_map(|number| view.services[&name(number)].vip).collect()
    }

    fn has_number(&self, number: usize) -> bool {
        self.handle(0).registry().borrow().vips().get(&name(number)).is_some()
    }
}

/// Lets `time` pass in one step, in which each gateway checks the quarantine once.
async fn skip(time: Duration) {
    advance(time).await;
    sleep(Duration::from_millis(200)).await;
}

#[test]
fn four_hundred_and_fifty_services_in_turn_get_addresses_and_none_within_its_quarantine() {
    simulate(1, async |world| {
        world.found_with_catalogs(1).await;
        let mut used_until = BTreeMap::<IpAddr, Instant>::new();
        for first in (0..450).step_by(10) {
            let addresses = world.export_only(first..first + 10).await;
            assert_eq!(addresses.len(), 10, "from service {first} on");
            let mut reused = addresses.iter().filter_map(|address| used_until.get(address));
            assert!(reused.all(|until| until.elapsed() >= QUARANTINE), "from service {first} on");

            skip(5 * MINUTE).await;
            used_until.extend(addresses.into_iter().map(|address| (address, Instant::now())));
        }
    });
}

#[test]
fn addresses_that_were_kept_for_a_return_are_freed_during_a_burst_of_exports() {
    simulate(1, async |world| {
        world.found_with_catalogs(1).await;
        world.export_only(0..120).await;
        world.export_only(0..0).await;
        skip(MINUTE).await;
        skip(2 * QUARANTINE).await;
        assert!(world.has_number(0), "there is room");

        assert_eq!(world.export_only(200..380).await.len(), 180);
    });
}

#[test]
fn a_service_without_an_address_gets_one_after_it_was_withdrawn_for_an_hour() {
    simulate(1, async |world| {
        world.found_with_catalogs(1).await;
        world.export_only(0..195).await;
        assert_eq!(world.export_only(200..201).await.len(), 0, "the quarantine counts against the quota");
        skip(MINUTE).await;
        skip(QUARANTINE).await;
        assert!(!world.has_number(0));

        world.export_only(0..0).await;
        skip(MINUTE).await;
        skip(QUARANTINE).await;
        assert_eq!(world.export_only(200..201).await.len(), 1);
    });
}

#[test]
fn a_new_leader_continues_the_quarantine() {
    simulate(1, async |world| {
        world.found_with_catalogs(3).await;
        world.export_only(0..130).await;
        world.export_only(1..130).await;
        sleep(SETTLE_TIME).await;
        skip(MINUTE).await;
        skip(50 * MINUTE).await;
        sleep(SETTLE_TIME).await;

        let leader = (0..3).map(|host| world.handle(host)).find(|one| one.status().borrow().role == Role::Leader);
        leader.expect("a leader").hand_over().await.expect("handed over");
        sleep(SETTLE_TIME).await;
        skip(MINUTE).await;
        assert!(world.has_number(0), "the quarantine is not over");

        skip(10 * MINUTE).await;
        world.see(0, "the release", |registry| registry.vips().get(&name(0)).is_none()).await;
    });
}
