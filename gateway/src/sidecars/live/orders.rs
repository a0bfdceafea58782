//! Operators' orders to the sidecars of a service: taps and temporary access log filters.

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::rules::telemetry::LogFilter;
use isthmus_model::rules::tenancy::ElasticLimit;
use isthmus_model::view::View;
use isthmus_wire::observe::{Tap, Tapped, Watched};
use parking_lot::Mutex;
use tokio::sync::watch;
use tokio::time::Instant;

use crate::sidecars::is_instance_of;

/// The most concurrent taps, by namespace, so that one team's taps leave room for the others'.
const TAPS_MAX: ElasticLimit = ElasticLimit { per_user_max: 8, total_max: 32 };
/// A tap ends if its client has not asked for records for this long.
const ASKED_WITHIN: Duration = Duration::from_secs(10);
/// The longest duration of a tap.
const TAP_LASTS_MAX: Duration = Duration::from_secs(600);
/// The most records that are buffered between two polls.
const RECORDS_MAX: usize = 1_000;
/// The most services with a temporary log filter.
const LOGS_MAX: usize = 100;
/// The longest duration of a temporary log filter. A forgotten one would otherwise stay on for months.
pub const LOG_LASTS_MAX: Duration = Duration::from_secs(24 * 3600);

/// The reason why an order is refused.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum OrderError {
    /// The limit on concurrent taps is reached.
    #[error("too many taps run already: end one of them")]
    TooManyTaps,
    /// The tap has reached its longest duration.
    #[error("a tap ends after ten minutes")]
    Over,
    /// The tap's id belongs to a tap on another service, whose requests the client may have no right to see.
    #[error("a tap with this id watches another service: start the tap again")]
    OtherService,
    /// The limit on services with a temporary log filter is reached.
    #[error("more is logged for {LOGS_MAX} services already: wait until that ends")]
    TooManyLogs,
}

/// The orders of one gateway. Clones share them.
#[derive(Clone, Debug, Default)]
pub struct ObserveOrders {
    state: Arc<Mutex<ActiveOrders>>,
    changed: watch::Sender<()>,
}

#[derive(Debug, Default)]
struct ActiveOrders {
    taps: BTreeMap<u64, ActiveTap>,
    logs: BTreeMap<ServiceName, (LogFilter, Instant)>,
}

#[derive(Debug)]
struct ActiveTap {
    service: ServiceName,
    tap: Tap,
    began: Instant,
    asked: Instant,
    records: Vec<Vec<u8>>,
    seen: u64,
    answered: BTreeSet<IpAddr>,
}

impl ActiveTap {
    fn ends(&self) -> Instant {
        (self.asked + ASKED_WITHIN).min(self.began + TAP_LASTS_MAX)
    }
}

/// The orders for one sidecar.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Ordered {
    /// The sidecar's taps.
    pub taps: Vec<Tap>,
    /// The log filter that overrides the settings.
    pub logged: Option<LogFilter>,
    /// The time at which the first of these orders ends.
    pub until: Option<Instant>,
}

impl ObserveOrders {
    /// Starts or continues a tap on a service's instances, and calls `on_start` if it is new. Returns the records since
    /// the last poll.
    ///
    /// # Errors
    /// [`OrderError`].
    pub fn tap(&self, service: &ServiceName, tap: Tap, on_start: impl FnOnce()) -> Result<Watched, OrderError> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.taps.retain(|_, running| running.asked + ASKED_WITHIN > now);
        let own = state.taps.values().filter(|running| running.service.namespace == service.namespace).count();
        if !state.taps.contains_key(&tap.id) && !TAPS_MAX.has_room(own, state.taps.len()) {
            return Err(OrderError::TooManyTaps);
        }
        let running = state.taps.entry(tap.id).or_insert_with(|| {
            tracing::info!(%service, filter = tap.filter, "the requests to a service are watched");
            on_start();
            self.changed.send_replace(());
            let service = service.clone();
            ActiveTap { service, tap, began: now, asked: now, records: Vec::new(), seen: 0, answered: BTreeSet::new() }
        });
        if running.service != *service {
            return Err(OrderError::OtherService);
        }
        if running.began + TAP_LASTS_MAX <= now {
            return Err(OrderError::Over);
        }
        running.asked = now;
        Ok(Watched {
            records: std::mem::take(&mut running.records),
            seen: std::mem::take(&mut running.seen),
            sidecars: 0,
            answered: u32::try_from(running.answered.len()).unwrap_or(u32::MAX),
        })
    }

    /// Overrides the log filter of a service's workloads for `lasts`, inbound and outbound.
    ///
    /// # Errors
    /// [`OrderError::TooManyLogs`].
    pub fn log(&self, service: &ServiceName, filter: LogFilter, lasts: Duration) -> Result<(), OrderError> {
        let mut state = self.state.lock();
        let now = Instant::now();
        state.logs.retain(|_, (_, until)| *until > now);
        if !state.logs.contains_key(service) && state.logs.len() >= LOGS_MAX {
            return Err(OrderError::TooManyLogs);
        }
        tracing::info!(%service, %filter, ?lasts, "other requests are logged for a while");
        state.logs.insert(service.clone(), (filter, now + lasts.min(LOG_LASTS_MAX)));
        self.changed.send_replace(());
        Ok(())
    }

    /// Returns the orders for the sidecar with this `identity` at `address`.
    #[must_use]
    pub fn of(&self, view: &View, identity: &SpiffeId, address: IpAddr) -> Ordered {
        let state = self.state.lock();
        let now = Instant::now();
        let is_there = |service: &ServiceName| is_instance_of(view, service, identity, address);
        let taps = state.taps.values().filter(|running| running.ends() > now && is_there(&running.service));
        let logs = state.logs.iter().filter(|(service, (_, until))| *until > now && is_there(service));
        let ends = taps.clone().map(ActiveTap::ends).chain(logs.clone().map(|(_, (_, until))| *until));
        Ordered {
            until: ends.min(),
            taps: taps.map(|running| running.tap.clone()).collect(),
            logged: logs.map(|(_, (filter, _))| filter.clone()).next(),
        }
    }

    /// Stores the tap records of the sidecar at `from`.
    pub fn take(&self, from: IpAddr, tapped: Vec<Tapped>) {
        let mut state = self.state.lock();
        for Tapped { id, records, seen } in tapped {
            let Some(running) = state.taps.get_mut(&id) else { continue };
            running.answered.insert(from);
            running.seen += u64::from(seen);
            let room = RECORDS_MAX.saturating_sub(running.records.len());
            running.records.extend(records.into_iter().take(room));
        }
    }

    /// Returns a channel that signals each new order.
    #[must_use]
    pub fn watch(&self) -> watch::Receiver<()> {
        self.changed.subscribe()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::observe::state::fixture::World;

    fn workload(namespace: &str) -> SpiffeId {
        format!("spiffe://us-east.acme.mesh/ns/{namespace}/sa/default").parse().expect("valid")
    }

    #[test]
    fn a_service_that_lists_another_namespaces_pod_cannot_tap_it() {
        let orders = ObserveOrders::default();
        let service = "shop/reviews".parse::<ServiceName>().expect("valid");
        let mut view = View::clone(&World::sample().state.snapshots.borrow());
        let listed = Arc::make_mut(view.services.get_mut(&service).expect("known"));
        Arc::make_mut(&mut listed.endpoints)[0].unconfirmed = true;
        let address = listed.endpoints[0].address;
        orders.tap(&service, Tap::default(), || ()).expect("room");
        assert_eq!(orders.of(&view, &workload("bank"), address), Ordered::default());
        assert_eq!(orders.of(&view, &workload("shop"), address).taps.len(), 1);
    }

    #[tokio::test(start_paused = true)]
    async fn tap_and_log_orders_reach_only_the_services_instances_and_expire() {
        let orders = ObserveOrders::default();
        let service = "shop/reviews".parse::<ServiceName>().expect("valid");
        let here = IpAddr::from([127, 0, 11, 21]);
        let elsewhere = IpAddr::from([10, 0, 0, 2]);
        let view = World::sample().state.snapshots.borrow().clone();
        let id = workload("shop");
        let tap = || Tap { id: 1, filter: "all".to_owned(), ..Tap::default() };
        orders.tap(&service, tap(), || ()).expect("room");
        orders.log(&service, LogFilter::All, Duration::from_secs(60)).expect("room");
        assert_eq!(orders.of(&view, &id, elsewhere), Ordered::default());
        let ordered = orders.of(&view, &id, here);
        assert!(ordered.taps == [tap()] && ordered.logged == Some(LogFilter::All));
        orders.take(here, vec![Tapped { id: 1, records: vec![vec![7]], seen: 3 }]);
        let other = "bank/ledger".parse().expect("valid");
        assert_eq!(orders.tap(&other, tap(), || ()), Err(OrderError::OtherService));
        let seen = orders.tap(&service, tap(), || ()).expect("it runs");
        assert_eq!((seen.records.len(), seen.seen, seen.answered), (1, 3, 1));
        tokio::time::advance(ASKED_WITHIN).await;
        assert!(orders.of(&view, &id, here).taps.is_empty(), "nobody asks for it any more");
        tokio::time::advance(Duration::from_secs(60)).await;
        assert_eq!(orders.of(&view, &id, here), Ordered::default());
    }

    #[test]
    fn at_most_eight_taps_of_a_namespace_run_at_once() {
        let orders = ObserveOrders::default();
        let service = "shop/reviews".parse::<ServiceName>().expect("valid");
        let begin = |id| orders.tap(&service, Tap { id, ..Tap::default() }, || ()).map(drop);
        assert!((0..8).all(|id| begin(id).is_ok()) && begin(3).is_ok());
        assert_eq!(begin(9), Err(OrderError::TooManyTaps));
        let other = "bank/ledger".parse().expect("valid");
        assert!(orders.tap(&other, Tap { id: 9, ..Tap::default() }, || ()).is_ok());
    }
}
