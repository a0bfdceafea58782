//! The runs with random faults, while a rule for data residency keeps the calls of `c0` from `c2`.
//!
//! The rule covers all services but `db-read`, and `kv-next`, which gets its calls by the route of `kv`. The ledger
//! checks that no covered call is executed in `c2`, and that the standby of `orders` gets none without a reason.

use std::sync::Arc;
use std::time::Duration;

use isthmus_model::registry::command::Command;
use isthmus_model::registry::terms::TermsChange;
use isthmus_model::rules::RouteName;
use isthmus_model::rules::http::{HttpRoute, Match, Parent, RouteAction, RouteBackend, RouteRule};
use tokio::time::sleep;

use super::applications::port;
use super::federation::{GATEWAYS, Program};
use super::ledger::{Call, Kind, Ledger};
use super::network::Network;
use super::world::{MACHINES, World};
use super::{check_seeds, clients, faults, seeds};

pub(super) const RULE: &str = "data_residency: \
    [{name: home, services: [shop/kv, shop/db, shop/orders, shop/stock, shop/pay, shop/set], regions: [r1]}]";
/// The cluster outside the rule's region.
pub(super) const EXCLUDED: u8 = 2;

pub(super) fn covers(kind: Kind) -> bool {
    kind != Kind::ToReplica
}

/// Returns the command without which `c1` would not match the rule.
pub(super) fn bind_region() -> Command {
    Command::SetTerms { cluster: "c1".parse().expect("valid"), change: TermsChange::Region("r1".parse().ok()) }
}

/// Returns the route that divides the requests for `kv` between it and `kv-next`.
pub(super) fn route() -> (RouteName, Arc<HttpRoute>) {
    let backends = ["shop/kv", "shop/kv-next"].map(|name| RouteBackend::new(name.parse().expect("valid"), port::KV, 1));
    let route = HttpRoute {
        parents: vec![Parent::Service { service: backends[0].service.clone(), port: Some(port::KV) }],
        rules: Arc::new([RouteRule::new(vec![Match::default()], RouteAction::Forward(backends.into()))]),
        ..HttpRoute::default()
    };
    ("HTTPRoute shop/kv".to_owned().try_into().expect("valid"), Arc::new(route))
}

fn run(seed: u64, kinds: &[Kind], faults: impl AsyncFnOnce(&Arc<World>)) -> Ledger {
    Network::run(seed, async |network| {
        let world = World::start_confined(network).await;
        tokio::join!(clients::run(&world, kinds), faults(&world));
        std::mem::take(&mut *world.ledger())
    })
}

#[test]
fn no_seed_lets_a_call_cross_the_border() {
    let seeds = seeds(2);
    check_seeds(&seeds, "sim-residency", |seed| {
        let ledger = run(seed, &Kind::ALL, faults::run);
        println!("seed {seed}: {}", if seeds.end - seeds.start == 1 { ledger.events() } else { ledger.summary() });
        ledger.check()
    });
}

#[test]
fn only_uncovered_calls_fail_over_when_the_allowed_clusters_are_lost() {
    const LOST_AFTER: Duration = Duration::from_secs(2);
    let lose_allowed_clusters = async |world: &Arc<World>| {
        sleep(LOST_AFTER).await;
        for process in
            [(Program::Application, MACHINES[0]), (Program::Gateway, GATEWAYS[1]), (Program::Gateway, GATEWAYS[2])]
        {
            let pid = world.running().pids[&process];
            world.network.kill(pid);
        }
    };

    check_seeds(&seeds(1), "sim-residency", |seed| {
        let ledger = run(seed, &[Kind::Post, Kind::ImpatientOrder, Kind::ToReplica], lose_allowed_clusters);
        let calls = |kind| ledger.calls.iter().filter(move |call| call.kind == kind);
        let is_abroad = |call: &Call| call.executions.iter().any(|one| one.host.0 == EXCLUDED);
        let names_rule = |call: &Call| call.result.contains("rule home excludes c2");

        let expectations = [
            (calls(Kind::Post).any(|call| call.result == "200"), "the allowed clusters served no call"),
            (!calls(Kind::Post).any(is_abroad), "a call crossed the border"),
            (calls(Kind::Post).next_back().is_some_and(names_rule), "the last call did not name the rule"),
            (calls(Kind::ImpatientOrder).all(names_rule), "the standby of an excluded site was tried"),
            (calls(Kind::ToReplica).next_back().is_some_and(is_abroad), "an uncovered call did not fail over"),
        ];
        match expectations.iter().find(|(holds, _)| !holds) {
            Some((_, violation)) => Err(format!("{violation}\n{}", ledger.events())),
            None => Ok(()),
        }
    });
}
