//! Fixed faults of the active site of `orders`, each with the seconds in which its standby must and may get calls.

mod failback;

use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use tokio::time::{Instant, sleep};

use super::federation::{GATEWAYS, Host, Program};
use super::ledger::{Call, Kind};
use super::network::{Network, Outage};
use super::world::{MACHINES, WRITERS, World};
use super::{check_seeds, clients, seeds};

/// Runs one client while `fault` happens. Its first and its last call at the standby must be within these seconds after
/// the fault's start; `None` allows no such call.
fn expect(kind: Kind, at_standby: Option<&[Range<f64>; 2]>, fault: impl AsyncFn(&Arc<World>) + Sync) {
    check_seeds(&seeds(1), "sim-standby", |seed| {
        let (fault_at, calls) = Network::run(seed, async |network| {
            let world = World::start(network).await;
            let faulting = async {
                sleep(Duration::from_secs(3)).await;
                let fault_at = world.now();
                fault(&world).await;
                fault_at
            };
            let kinds = [kind];
            let (fault_at, ()) = tokio::join!(faulting, clients::run(&world, &kinds));
            (fault_at, std::mem::take(&mut world.ledger().calls))
        });

        let executions =
            calls.iter().flat_map(|call| &call.executions).filter(|one| Some(one.host.0) != kind.active_site());
        let times: Vec<f64> = executions.map(|one| one.at.saturating_sub(fault_at).as_secs_f64()).collect();
        let seen = times.first().zip(times.last());
        // While the client waits for a response that the fault has cut off, it makes no call that could fail over.
        let cut_off = calls.iter().rfind(|call| call.began <= fault_at).filter(|call| call.result != "200");
        let waited = cut_off.map_or(0.0, |call| call.ended.saturating_sub(fault_at).as_secs_f64());
        let is_in_time = match at_standby {
            Some([first, last]) => {
                seen.is_some_and(|seen| (first.start..first.end + waited).contains(seen.0) && last.contains(seen.1))
            }
            None => seen.is_none(),
        };
        // The call that is under way when the fault begins may be lost.
        let is_lost = |call: &&Call| call.began > fault_at && call.result != "200";
        let lost = calls.iter().find(is_lost).filter(|_| kind != Kind::ImpatientOrder).map(Call::describe);
        (is_in_time && lost.is_none()).then_some(()).ok_or(format!("{kind:?} at the standby: {seen:?}; lost: {lost:?}"))
    });
}

async fn restart(world: &Arc<World>, program: Program, millis: u64) {
    let host = if program == Program::Gateway { GATEWAYS[3] } else { MACHINES[3] };
    restart_at(world, program, host, millis).await;
}

async fn restart_at(world: &Arc<World>, program: Program, host: Host, millis: u64) {
    let pid = world.running().pids[&(program, host)];
    world.network.kill(pid);
    sleep(Duration::from_millis(millis)).await;
    world.launch(program, host);
}

#[test]
fn repeated_short_outages_do_not_open_the_standby() {
    for kind in [Kind::ImpatientOrder, Kind::OrderOverTcp] {
        expect(kind, None, async |world| {
            for millis in [400, 400, 400, 900, 900, 1_500] {
                world.cut_off(GATEWAYS[3], millis).await;
                sleep(Duration::from_secs(2)).await;
            }
        });
    }
}

#[test]
fn calls_wait_for_a_short_restart() {
    for program in [Program::Gateway, Program::Application] {
        expect(Kind::OrderOverTcp, None, async |world| restart(world, program, 1_500).await);
    }
}

#[test]
fn restart_of_one_gateway_while_another_is_unreachable_does_not_open_the_standby() {
    expect(Kind::Stock, None, async |world| {
        let restart = restart_at(world, Program::Gateway, GATEWAYS[2], 1_700);
        tokio::join!(world.cut_off(GATEWAYS[1], 6_000), restart);
    });
}

#[test]
fn unreachable_site_fails_over_after_the_standby_delay_until_it_recovers() {
    for kind in [Kind::ImpatientOrder, Kind::OrderOverTcp] {
        expect(kind, Some(&[3.0..6.0, 18.0..23.0]), async |world| world.cut_off(GATEWAYS[3], 20_000).await);
    }
}

#[test]
fn site_that_a_relay_still_reaches_keeps_the_calls() {
    expect(Kind::ImpatientOrder, None, async |world| {
        world.cut_links(GATEWAYS[3], [WRITERS, GATEWAYS[0]], 20_000).await
    });
}

#[test]
fn site_that_only_the_callers_gateway_has_lost_keeps_the_calls() {
    for kind in [Kind::ImpatientOrder, Kind::OrderOverTcp] {
        expect(kind, None, async |world| {
            // The active site attaches itself to the others once one of them has failed to dial it.
            let outage = Outage { until: Instant::now() + Duration::from_secs(4), drops: true };
            world.network.interrupt(GATEWAYS[1].ip(), GATEWAYS[3].ip(), outage);
            sleep(Duration::from_secs(4)).await;

            let outage = Outage { until: Instant::now() + Duration::from_secs(12), drops: true };
            for other in &GATEWAYS[1..] {
                world.network.interrupt(other.ip(), GATEWAYS[0].ip(), outage);
            }
        });
    }
}

#[test]
fn site_that_refuses_connections_fails_over_after_the_standby_delay() {
    for program in [Program::Gateway, Program::Application] {
        expect(Kind::OrderOverTcp, Some(&[3.0..6.0, 8.0..21.0]), async |world| restart(world, program, 10_000).await);
    }
}

#[test]
fn callers_own_outage_does_not_open_a_standby_that_recovers_first() {
    expect(Kind::ImpatientOrder, None, async |world| {
        let cut = |gateway: usize, millis| world.cut_off(GATEWAYS[gateway], millis);
        tokio::join!(cut(1, 12_000), cut(2, 12_000), cut(3, 13_000));
    });
}
