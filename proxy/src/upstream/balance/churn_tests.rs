//! Tests of the state that instances and services leave behind.

use std::net::Ipv4Addr;
use std::sync::Weak;

use isthmus_model::service::selection::{SidecarGroup, SidecarId};
use isthmus_model::service::{Capacity, Endpoint};

use super::load::UpstreamState;
use super::locality::targets::UNKNOWN_TARGET_TTL;
use super::outliers::FailureKind;
use super::tests::{PORT, balancer, remote, service, view_of};
use super::*;

/// A balancer that follows the versions of one service.
struct Follower {
    balancer: Balancer,
    service: Arc<Service>,
    now: Instant,
}

impl Follower {
    fn of(service: Arc<Service>) -> Self {
        Self { balancer: balancer(), service, now: Instant::now() }
    }

    fn change_to(&mut self, next: Arc<Service>) {
        let before = std::mem::replace(&mut self.service, next);
        self.balancer.record_view_changes(&view_of([before]), &view_of([self.service.clone()]), self.now);
    }

    fn pick(&self) -> Option<Pick> {
        let traffic = self.balancer.port_balancer(&self.service, PORT);
        traffic.pick(&self.service, PORT, &TriedDestinations::default(), self.balancer.random(), self.now)
    }

    /// Ejects the only destination, and returns its state.
    fn eject(&self) -> Weak<UpstreamState> {
        let pick = self.pick().expect("a destination");
        pick.record_failure(FailureKind::Connect, self.now);
        assert!(self.has_ejection());
        Arc::downgrade(pick.target())
    }

    fn has_ejection(&self) -> bool {
        !self.balancer.ejections(self.now).is_empty()
    }

    /// Sweeps before and after `pause`.
    fn rest(&mut self, view: &View, pause: Duration) {
        self.balancer.remove_unused(view, self.now);
        self.now += pause;
        self.balancer.remove_unused(view, self.now);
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
    let mut states = Vec::new();
    for number in 0..1_000 {
        follower.change_to(with_instance(|endpoint| endpoint.address = Ipv4Addr::from(0x0A01_0000 + number).into()));
        states.push(follower.eject());
    }
    assert_eq!(states.iter().filter_map(Weak::upgrade).count(), 1);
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
        let state = follower.eject();
        follower.change_to(next.clone());
        follower.pick();

        let view = view_of([next]);
        follower.rest(&view, UNKNOWN_TARGET_TTL / 2);
        assert!(state.upgrade().is_some());
        follower.rest(&view, UNKNOWN_TARGET_TTL / 2);
        assert_eq!(state.upgrade().is_none(), expires);
    }
}

#[test]
fn a_balancer_expires_only_if_it_is_unused_and_not_in_the_view() {
    let mut follower = Follower::of(service(1));
    let traffic = Arc::downgrade(&follower.balancer.port_balancer(&follower.service, PORT));
    follower.rest(&view_of([service(1)]), 100 * UNLISTED_BALANCER_TTL);
    assert!(traffic.upgrade().is_some(), "its service exists");

    let unknown = view_of([]);
    for _ in 0..4 {
        follower.pick();
        follower.rest(&unknown, UNLISTED_BALANCER_TTL / 2);
    }
    assert!(traffic.upgrade().is_some(), "it is called, like an external host");

    let open_call = follower.pick();
    follower.rest(&unknown, UNLISTED_BALANCER_TTL);
    drop(open_call);
    assert!(traffic.upgrade().is_some(), "a call was open");

    follower.rest(&unknown, UNLISTED_BALANCER_TTL);
    assert!(traffic.upgrade().is_none());
}
