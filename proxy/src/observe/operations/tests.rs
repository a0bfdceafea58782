//! Tests the limits on routes and gRPC methods.

use std::collections::BTreeMap;

use super::super::flow::NONE;
use super::super::pairs::{CallProtocol, PairEnd, PairKey, Pairs};
use super::*;

/// The calls of one data plane.
struct Caller {
    pairs: Pairs,
    operations: Operations,
    now: Instant,
}

impl Caller {
    fn new(max: usize) -> Self {
        Self { pairs: Pairs::new(100), operations: Operations::new(max), now: Instant::now() }
    }

    fn send(&self, service: &str, route: Option<&str>, path: Option<&str>, evidence: MethodEvidence) {
        let pair = self.pairs.get(PairKey {
            reporter: ReporterSide::Source,
            protocol: CallProtocol::Grpc,
            source: PairEnd::default(),
            destination: PairEnd { cluster: "us-west".parse().ok(), ..PairEnd::default() },
            service: CalledDestination::Service(service.parse().expect("valid")),
        });
        let target = path.map(|path| path.parse().expect("valid"));
        let call = self.operations.begin_call(&pair, route.map(Arc::from), target).expect("an operation");
        call.count(&pair, evidence, PairOutcome { code: 200, grpc_status: None, flag: NONE }, 0, self.now);
    }

    fn call(&self, path: &str, evidence: MethodEvidence) {
        self.send("shop/reviews", None, Some(path), evidence);
    }

    /// Calls 1,000 methods once each.
    fn make_up_methods(&self, name: &str, evidence: MethodEvidence) {
        (0..1_000).for_each(|number| self.call(&format!("/a.B/{name}{number}"), evidence));
    }

    /// Returns the calls since the last report, by route and method.
    fn report(&self) -> BTreeMap<String, u32> {
        let calls = self.operations.take_calls().into_iter();
        calls.map(|(edge, counts)| (format!("{}{}", edge.route, edge.grpc_method), counts.count)).collect()
    }
}

#[test]
fn method_is_listed_only_after_the_server_has_shown_that_it_exists() {
    let caller = Caller::new(1_000);
    caller.make_up_methods("MadeUp", MethodEvidence::None);
    caller.call("/users/42", MethodEvidence::Served);
    caller.call("/a.B/Broken?token=secret", MethodEvidence::Failed);
    caller.call("/a.B/Broken", MethodEvidence::None);
    assert_eq!(caller.report(), [("a.B/Broken".to_owned(), 2), ("other".to_owned(), 1_001)].into());
    assert!(caller.report().is_empty());
}

#[test]
fn server_that_fails_for_every_method_leaves_room_for_those_that_work() {
    let mut caller = Caller::new(1_000);
    caller.call("/a.B/Rare", MethodEvidence::Served);
    caller.now += SINGLE_CALL_KEPT;
    caller.make_up_methods("MadeUp", MethodEvidence::Failed);
    caller.call("/a.B/Late", MethodEvidence::Served);
    let report = caller.report();
    assert!(report.contains_key("a.B/Rare") && report.contains_key("a.B/Late"), "{report:?}");
    assert_eq!(report.len(), FAILED_METHODS_MAX + 3);
}

#[test]
fn repeated_made_up_methods_give_way_to_a_failing_one_once_they_are_idle() {
    let mut caller = Caller::new(1_000);
    caller.call("/a.B/Broken", MethodEvidence::Failed);
    caller.make_up_methods("MadeUp", MethodEvidence::Failed);
    caller.make_up_methods("MadeUp", MethodEvidence::Failed);
    caller.now += FAILED_METHOD_KEPT;
    caller.call("/a.B/Broken", MethodEvidence::Failed);
    caller.call("/a.B/Late", MethodEvidence::Failed);
    assert!(caller.report().contains_key("a.B/Late"));

    caller.make_up_methods("Further", MethodEvidence::Failed);
    caller.call("/a.B/Broken", MethodEvidence::None);
    assert!(caller.report().contains_key("a.B/Broken"), "a method that is called keeps its place");
}

#[test]
fn server_that_serves_every_method_keeps_those_that_are_called_again() {
    let mut caller = Caller::new(1_000);
    caller.call("/a.B/Broken", MethodEvidence::Failed);
    caller.call("/a.B/Broken", MethodEvidence::Failed);
    for round in ["First", "Second"] {
        caller.make_up_methods(round, MethodEvidence::Served);
        assert!(caller.report().len() <= METHODS_MAX + 1);
        caller.now += SINGLE_CALL_KEPT;
    }
    caller.call("/a.B/Late", MethodEvidence::Served);
    caller.call("/a.B/Broken", MethodEvidence::None);
    assert_eq!(Vec::from_iter(caller.report().into_keys()), ["a.B/Broken", "a.B/Late"]);
}

#[test]
fn series_are_limited_for_a_service_and_in_all_until_they_expire() {
    let mut caller = Caller::new(OPERATIONS_OF_SERVICE + 10);
    let call_routes = |caller: &Caller, service: &str| {
        (0..1_000).for_each(|rule| caller.send(service, Some(&format!("a/b#{rule}")), None, MethodEvidence::None));
        let report = caller.report();
        assert_eq!(report.values().sum::<u32>(), 1_000, "no call is lost");
        report.len() - 1
    };
    assert_eq!(call_routes(&caller, "shop/first"), OPERATIONS_OF_SERVICE);
    assert_eq!(call_routes(&caller, "shop/second"), 10);
    caller.now += SERIES_TTL;
    caller.operations.remove_expired(caller.now);
    assert_eq!(call_routes(&caller, "shop/second"), OPERATIONS_OF_SERVICE);

    caller.pairs.remove_expired(caller.now + SERIES_TTL);
    assert!(caller.operations.current().is_empty(), "they go with their pairs");
    assert_eq!(caller.operations.room.available_permits(), OPERATIONS_OF_SERVICE + 10);
}
