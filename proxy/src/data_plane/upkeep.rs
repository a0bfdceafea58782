//! The data plane's background tasks. They apply changes of the view to its tables, and remove unused entries.

use std::collections::BTreeSet;
use std::sync::{Arc, Weak};
use std::time::Duration;

use isthmus_model::access::reauthorization::changes_access;
use isthmus_model::name::ServiceName;
use isthmus_model::value::map::DiffItem;
use isthmus_model::view::{Coverage, View};
use tokio::sync::watch;
use tokio::time::{Instant, sleep};

use super::DataPlaneState;

/// The interval between sweeps. A sweep visits every entry, and the entries' lifetimes are much longer.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);

/// Notifies the balancer of service changes, so that failback timers also run while there are no calls. In a sidecar,
/// also updates the known neighbouring pods. Wakes the open calls if their rules have changed.
pub(super) async fn propagate_view_changes(mut view: watch::Receiver<Arc<View>>, plane: Weak<DataPlaneState>) {
    let mut before = view.borrow_and_update().clone();
    while view.changed().await.is_ok() {
        let Some(plane) = plane.upgrade() else { return };
        let after = view.borrow_and_update().clone();
        plane.balancer.record_view_changes(&before, &after, Instant::now());
        let deleted = deleted_services(&before, &after);
        if plane.agent.is_some() {
            plane.neighbours.record_view_changes(&before, &after, &deleted);
        }
        if changes_access(&before, &after) {
            plane.access_changes.send_replace(());
        }

        if !deleted.is_empty() {
            plane.balancer.forget_services(&deleted);
            plane.limiters.forget_services(&deleted);
            plane.istio.iter().for_each(|istio| istio.forget_services(&deleted));
            plane.metrics.pairs.mark_deleted(&deleted);
        }
        before = after;
    }
}

/// Returns the services that `after` knows to be deleted. A partial view may also lack a service because the gateway
/// has not answered for it yet.
fn deleted_services(before: &View, after: &View) -> BTreeSet<ServiceName> {
    let is_absent = |name: &ServiceName| match &after.coverage {
        Coverage::Complete => true,
        Coverage::Partial { absent, .. } => absent.contains(name),
    };
    let removed = before.services.diff(&after.services).filter_map(|change| match change {
        DiffItem::Remove(name, _) => Some(name),
        DiffItem::Add(..) | DiffItem::Update { .. } => None,
    });
    removed.filter(|name| is_absent(name)).cloned().collect()
}

/// Removes expired entries from the tables, also while there are no calls, scrapes or changes.
pub(super) async fn sweep_tables(plane: Weak<DataPlaneState>) {
    loop {
        sleep(SWEEP_INTERVAL).await;
        let Some(plane) = plane.upgrade() else { return };
        let view = plane.view.borrow().clone();
        let now = Instant::now();
        plane.balancer.remove_unused(&view, now);
        plane.metrics.remove_expired(now);
        plane.limiter.remove_expired(now);
        plane.observer.examples.remove_expired(now);
        plane.tls_applications.remove_unused(now);
        plane.external_services.remove_unused();
        plane.resolver.remove_unused(now);
    }
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use isthmus_decision::overload::Arrival;
    use isthmus_identity::tls::LiveIdentity;
    use isthmus_model::fixture::{PORT, service, view_of};
    use isthmus_model::service::ConcurrencyLimit;
    use prometheus_client::registry::Registry;
    use tokio::task::yield_now;

    use super::*;
    use crate::observe::pairs::SERIES_TTL;
    use crate::{DataPlane, Metrics};

    /// A data plane that has called the only service of its view.
    struct Caller {
        plane: DataPlane,
        registry: Registry,
        views: watch::Sender<Arc<View>>,
    }

    impl Caller {
        async fn start() -> Self {
            let mut registry = Registry::default();
            let metrics = Arc::new(Metrics::register(&mut registry));
            let (views, view) = watch::channel(Arc::new(view_of([service(1)])));
            let plane = DataPlane::new(view, None, LiveIdentity::new(), metrics);
            plane.balancer().port_balancer(&service(1), PORT);
            yield_now().await;
            Self { plane, registry, views }
        }

        fn series_of_service(&self) -> usize {
            let mut text = String::new();
            prometheus_client::encoding::text::encode(&mut text, &self.registry).expect("text");
            text.matches("shop/reviews").count()
        }

        async fn publish(&self, view: View) {
            self.views.send_replace(Arc::new(view));
            yield_now().await;
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_balancer_leaves_with_its_service_but_not_with_an_unanswered_subscription() {
        let partial = |absent| Coverage::Partial { absent, absent_addresses: HashSet::new() };
        for (coverage, is_kept) in [
            (Coverage::Complete, false),
            (partial(HashSet::from([service(1).name.clone()])), false),
            (partial(HashSet::new()), true),
        ] {
            let caller = Caller::start().await;
            let balancer = Arc::downgrade(&caller.plane.balancer().port_balancer(&service(1), PORT));
            caller.publish(View { coverage: coverage.clone(), ..view_of([]) }).await;
            assert_eq!(balancer.upgrade().is_some(), is_kept, "{coverage:?}");
        }
    }

    #[tokio::test(start_paused = true)]
    async fn the_series_of_a_service_expire_a_day_after_its_deletion() {
        let caller = Caller::start().await;
        sleep(3 * SERIES_TTL).await;
        assert_eq!(caller.series_of_service(), 3, "the service exists");

        caller.publish(view_of([])).await;
        sleep(SERIES_TTL - 2 * SWEEP_INTERVAL).await;
        assert_eq!(caller.series_of_service(), 3);
        sleep(4 * SWEEP_INTERVAL).await;
        assert_eq!(caller.series_of_service(), 0);
    }

    #[tokio::test(start_paused = true)]
    async fn overload_series_stay_while_idle_and_leave_with_their_service() {
        let caller = Caller::start().await;
        let others = caller.series_of_service();
        let request = || {
            let limiter =
                caller.plane.limiters().for_instance(([10, 0, 0, 1], PORT).into(), ConcurrencyLimit::Adaptive);
            limiter.expect("a limiter").enter(&service(1).name, Arrival::default(), Some);
        };
        request();
        let all = caller.series_of_service();
        assert!(all > others);
        sleep(2 * SERIES_TTL).await;
        assert_eq!(caller.series_of_service(), all, "an autoscaler needs them");

        caller.publish(view_of([])).await;
        assert_eq!(caller.series_of_service(), others);

        caller.publish(view_of([service(1)])).await;
        request();
        assert_eq!(caller.series_of_service(), all, "the service is back");
    }
}
