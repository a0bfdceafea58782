use isthmus_model::fixture::{PORT, service, view_of};
use prometheus_client::registry::Registry;

use super::*;

/// Returns a balancer that draws the same numbers in every run.
pub(super) fn balancer() -> Balancer {
    let metrics = Arc::new(Metrics::register(&mut Registry::default()));
    let rng = Rng(AtomicU64::new(0));
    let proxy = CallingProxy { seed: rng.next(), ..CallingProxy::default() };
    Balancer { proxy, rng, ..Balancer::new(metrics, Topology::default(), None, Arc::default()) }
}

#[test]
fn a_balancer_expires_only_if_it_is_unused_and_not_in_the_view() {
    let balancer = balancer();
    let call = || balancer.port_balancer(&service(1), PORT);
    let mut now = Instant::now();
    let mut rest = |view: &View, pause| {
        balancer.remove_unused(view, now);
        now += pause;
        balancer.remove_unused(view, now);
    };

    let traffic = Arc::downgrade(&call());
    rest(&view_of([service(1)]), 100 * UNLISTED_BALANCER_TTL);
    assert!(traffic.upgrade().is_some(), "its service exists");

    let unknown = view_of([]);
    for _ in 0..4 {
        call();
        rest(&unknown, UNLISTED_BALANCER_TTL / 2);
    }
    assert!(traffic.upgrade().is_some(), "it is called, like an external host");

    let open_call = call();
    rest(&unknown, UNLISTED_BALANCER_TTL);
    drop(open_call);
    assert!(traffic.upgrade().is_some(), "a call was open");

    rest(&unknown, UNLISTED_BALANCER_TTL);
    assert!(traffic.upgrade().is_none());
}
