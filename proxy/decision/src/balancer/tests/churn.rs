//! The state that instances leave behind.

use std::net::Ipv4Addr;

use isthmus_model::service::{Capacity, Endpoint};

use super::*;
use crate::endpoint::UNKNOWN_ENDPOINT_TTL;

/// A balancer that follows the versions of one service.
struct Follower {
    fixture: Fixture,
    now: Instant,
}

impl Follower {
    fn of(service: Arc<Service>) -> Self {
        Self { fixture: Fixture::with_seed(service, 0), now: Instant::now() }
    }

    fn change_to(&mut self, next: Arc<Service>) {
        let before = std::mem::replace(&mut self.fixture.service, next);
        let roster = Roster::of(&self.fixture.service).without_replaced(&before);
        self.fixture.balancer.borrow_mut().remove_departed(Some(&roster), self.now);
    }

    /// Ejects the only destination, and returns its key.
    fn eject(&self) -> UpstreamKey {
        let mut choice = self.fixture.pick(self.now).expect("a destination");
        self.fixture.end(&mut choice, UNREACHABLE, self.now);
        assert!(self.has_ejection());
        key_of(choice)
    }

    fn has_ejection(&self) -> bool {
        self.fixture.balancer.borrow().ejections(self.now).next().is_some()
    }

    fn knows(&self, key: &UpstreamKey) -> bool {
        self.fixture.balancer.borrow().endpoints.get(key).is_some()
    }

    /// Sweeps before and after `pause`.
    fn rest(&mut self, pause: Duration) {
        self.change_to(self.fixture.service.clone());
        self.now += pause;
        self.change_to(self.fixture.service.clone());
    }
}

/// Returns a service whose only instance is changed by `change`.
fn with_instance(change: impl FnOnce(&mut Endpoint)) -> Arc<Service> {
    let base = service(1);
    let mut endpoint = base.endpoints[0].clone();
    change(&mut endpoint);
    Arc::new(Service { endpoints: Arc::new([endpoint]), ..Service::clone(&base) })
}

/// Returns a service of another cluster, which has `total` instances and lists the sidecars `ids`.
fn with_sidecars(ids: &[u64], total: u32) -> Arc<Service> {
    let mut backend = remote(1, total);
    backend.capacity = Capacity { ready: u32::try_from(ids.len().max(1)).expect("few"), total };
    backend.sidecars = Arc::new([SidecarGroup { variant: None, ids: ids.iter().copied().map(SidecarId).collect() }]);
    Arc::new(Service { remotes: vec![backend], ..Service::clone(&service(0)) })
}

#[test]
fn replaced_instances_leave_no_state() {
    let mut follower = Follower::of(service(1));
    for number in 0..1_000 {
        follower.change_to(with_instance(|endpoint| endpoint.address = Ipv4Addr::from(0x0A01_0000 + number).into()));
        follower.eject();
    }
    assert_eq!(follower.fixture.balancer.borrow().endpoints.len(), 1);
}

#[test]
fn only_an_instance_that_stays_in_its_service_keeps_its_ejection() {
    let other_workload = with_instance(|endpoint| endpoint.workload = "shop/other".parse().expect("valid"));
    let listed = with_sidecars(&[1], 1);
    for (first, meanwhile, is_kept, case) in [
        (service(1), service(0), false, "a reused address"),
        (service(1), other_workload, false, "another workload at the address"),
        (service(1), with_instance(|endpoint| endpoint.ready = false), true, "not ready"),
        (service(1), with_instance(|endpoint| endpoint.silent = [PORT].into()), true, "failed probes"),
        (service(1), service(3), true, "further instances"),
        (listed.clone(), with_sidecars(&[2], 1), false, "a replaced sidecar"),
        (listed.clone(), service(0), false, "a withdrawn export"),
        (listed.clone(), with_sidecars(&[2], 2), true, "an unhealthy sidecar"),
        (listed.clone(), with_sidecars(&[], 1), true, "no report of the cluster"),
    ] {
        let mut follower = Follower::of(first.clone());
        follower.eject();
        follower.change_to(meanwhile);
        follower.change_to(first);
        assert_eq!(follower.has_ejection(), is_kept, "{case}");
    }
}

#[test]
fn an_unlisted_sidecar_expires_but_an_unready_local_instance_does_not() {
    let unready = with_instance(|endpoint| endpoint.ready = false);
    for (first, next, expires) in [(with_sidecars(&[1], 1), with_sidecars(&[2], 2), true), (service(1), unready, false)]
    {
        let mut follower = Follower::of(first);
        let key = follower.eject();
        follower.change_to(next);
        follower.fixture.pick(follower.now);

        follower.rest(UNKNOWN_ENDPOINT_TTL / 2);
        assert!(follower.knows(&key));
        follower.rest(UNKNOWN_ENDPOINT_TTL / 2);
        assert_eq!(!follower.knows(&key), expires);
    }
}

#[test]
fn end_of_a_call_to_a_departed_instance_does_not_eject_its_successor() {
    let mut follower = Follower::of(service(1));
    let mut open_call = follower.fixture.pick(follower.now).expect("a destination");
    follower.change_to(service(0));
    follower.change_to(service(1));
    drop(follower.fixture.pick(follower.now));

    follower.fixture.end(&mut open_call, UNREACHABLE, follower.now);
    assert!(!follower.has_ejection());

    drop(open_call);
    follower.rest(Duration::ZERO);
    assert_eq!(follower.fixture.balancer.borrow().endpoints.len(), 1);
}
