//! The tests: invariants that hold for every seed, and injected bugs that the simulation must find.

use std::num::NonZeroU64;
use std::time::Duration;

use futures_util::future::select_all;
use isthmus_federation::status::Role;
use isthmus_model::registry::command::Command;
use isthmus_model::service::{Export, ExportedOptions};
use isthmus_settings::registry::Timing;
use isthmus_tests::wan::{Fault as Lane, Shape};
use tokio::time::Instant;

use crate::hour::{Federation, hour};
use crate::ordeal::Trial;
use crate::seeds;
use crate::world::{World, simulate};

/// The deadline for every gateway to write again after a fault ends, in virtual time. It allows for one election that
/// fails (tests/README.md).
const RECOVERY_MAX: Duration = Duration::from_secs(6);
/// Seeds within which a known bug has to be found.
const BUG_SEARCH_SEEDS: u64 = 4;

#[test]
fn no_seed_finds_a_lost_or_contradictory_write() {
    let failures = seeds::run_all(seeds::asked_for(), RECOVERY_MAX);
    assert!(failures.is_empty(), "{}", failures.join("\n\n"));
}

/// Sorts the log's lines. Their order within a millisecond may differ, because encrypted messages vary in length.
fn in_order(events: &str) -> Vec<&str> {
    let mut lines: Vec<&str> = events.lines().collect();
    lines.sort_unstable();
    lines
}

#[test]
#[ignore = "needs a full run"]
fn same_seed_produces_the_same_event_log() {
    let first = seeds::run(7, Trial::Right).1;
    let second = seeds::run(7, Trial::Right).1;
    let first = in_order(&first);
    let second = in_order(&second);
    let difference = first.iter().zip(&second).find(|(first, second)| first != second);
    assert_eq!((difference, first.len()), (None, second.len()));
}

/// How long a write through a gateway takes.
async fn next_write(world: &World, through: usize) -> Duration {
    let began = Instant::now();
    let export = Export::default();
    let command = Command::SetExport { service: "ops/next".parse().expect("valid"), export };
    world.handle(through).propose(command).await.expect("written");
    began.elapsed()
}

#[test]
fn a_replica_catches_up_over_a_link_that_is_too_slow_for_a_full_batch() {
    simulate(1, async |world| {
        // Avoid snapshots, so that the replica catches up from the log.
        world.setting.entries_per_snapshot = NonZeroU64::new(1_000).expect("not zero");
        world.found(2).await;
        world.hosts[1].crash(usize::MAX).await;
        let annotations = [("note".to_owned(), "x".repeat(1_000))].into();
        let settings = Some(ExportedOptions { annotations, ..ExportedOptions::default() }.into());
        let export = Export { settings, ..Export::default() };
        for number in 0..200 {
            let service = format!("shop/s{number}").parse().expect("valid");
            world.handle(0).propose(Command::SetExport { service, export: export.clone() }).await.expect("written");
        }
        // At 1 Mbit/s, a full batch takes four heartbeat intervals.
        world.setting.wan.shape(0, 1, Shape { bandwidth: Some(125_000), ..world.setting.wan.shape_of(0, 1) });
        world.hosts[1].start().await;
        world.see(1, "all exports", |registry| registry.exports().len() == 200).await;
    });
}

#[test]
fn stopping_leader_transfers_leadership() {
    simulate(3, async |world| {
        world.found(5).await;
        world.write_everywhere("before").await;
        let successor = world.handle(0).hand_over().await.expect("handed over");
        world.hosts[0].crash(usize::MAX).await;
        let waited = next_write(world, 1).await;
        println!("node {successor} leads; the next write took {} ms", waited.as_millis());
        assert!(waited < Duration::from_millis(500), "nobody has to notice that it is gone");
    });
}

#[test]
fn leader_far_from_all_other_voters_transfers_leadership() {
    simulate(4, async |world| {
        world.found(5).await;
        for other in 1..5 {
            let far = Shape { delay: Duration::from_millis(120), ..Shape::default() };
            world.setting.wan.shape(0, other, far);
            world.setting.wan.shape(other, 0, far);
        }
        let mut status = world.handle(0).status();
        assert_eq!(status.borrow().role, Role::Leader);
        let elsewhere = status.wait_for(|status| status.leader.is_some_and(|leader| leader != status.node));
        let made_way = tokio::time::timeout(Duration::from_secs(180), elsewhere).await;
        assert!(made_way.is_ok_and(|seen| seen.is_ok()), "it leads still");
    });
}

#[test]
fn leader_that_can_send_but_not_receive_is_replaced() {
    simulate(5, async |world| {
        world.found(5).await;
        world.write_everywhere("before").await;
        for other in 1..5 {
            world.setting.wan.fault(other, 0, Lane::Blackhole);
        }
        // An entry that no voter acknowledges, which the leader would resend indefinitely.
        let pending = world.handle(0);
        let command = Command::Drain { cluster: "c0".parse().expect("valid"), draining: true };
        tokio::spawn(async move { pending.propose(command).await });
        let waited = next_write(world, 1).await;
        println!("another gateway writes after {} ms", waited.as_millis());
        assert_eq!(world.handle(1).status().borrow().term, 2, "another one leads");
    });
}

#[test]
fn idle_leader_with_short_timeouts_keeps_its_quorum() {
    simulate(8, async |world| {
        let [heartbeat, election_min, election_max] = [40, 120, 240].map(Duration::from_millis);
        world.setting.timing = Timing { heartbeat, election_min, election_max };
        world.found(3).await;
        // Timeouts grow with the round trips, until those of the short links have been measured.
        for (from, to) in [(0, 1), (0, 2), (1, 2)] {
            world.setting.wan.shape(from, to, Shape::default());
            world.setting.wan.shape(to, from, Shape::default());
        }
        tokio::time::sleep(Duration::from_secs(120)).await;

        let disturbances = (0..3).map(|host| {
            let mut status = world.handle(host).status();
            let term = status.borrow().term;
            Box::pin(async move {
                status.wait_for(|status| status.term != term || status.stale_since.is_some()).await.is_ok()
            })
        });
        let first = tokio::time::timeout(Duration::from_secs(60), select_all(disturbances)).await;
        assert!(first.is_err(), "a replica saw an election, or no quorum");
    });
}

#[test]
fn gateway_restarts_after_power_loss_at_any_point_of_catching_up() {
    simulate(6, async |world| {
        world.found(3).await;
        let last = |world: &World, host| world.handle(host).status().borrow().last_log;
        for syncs in 1.. {
            world.hosts[2].crash(0).await;
            let has = last(world, 0);
            while last(world, 0) < has + 2 * world.setting.entries_per_snapshot.get() {
                next_write(world, 0).await;
            }
            world.hosts[2].dies_after = Some(syncs);
            world.hosts[2].start().await;
            while world.hosts[2].is_on() && last(world, 2) < last(world, 0) {
                tokio::time::sleep(Duration::from_millis(1)).await;
            }
            if world.hosts[2].is_on() {
                println!("it lost its power after each of {syncs} syncs");
                assert!(syncs > 5, "it took no snapshot");
                break;
            }
        }
    });
}

#[test]
fn leader_partitioned_during_writes_accepts_writes_when_reelected() {
    simulate(7, async |world| {
        world.found(3).await;
        let mut status = world.handle(0).status();
        drop(status.wait_for(|status| status.voters.len() == 3).await.expect("it runs"));
        // The status lists the voters of a joint configuration too, in which no election succeeds without gateway 0.
        tokio::time::sleep(Duration::from_secs(2)).await;
        for other in 1..3 {
            world.setting.wan.fault(0, other, Lane::Blackhole);
            world.setting.wan.fault(other, 0, Lane::Blackhole);
        }
        // No quorum commits these writes. They are abandoned when another gateway leads.
        for number in 0..4 {
            let pending = world.handle(0);
            let command = Command::Drain { cluster: "c0".parse().expect("valid"), draining: number % 2 == 0 };
            tokio::spawn(async move { pending.propose(command).await });
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
        let mut other = world.handle(1).status();
        drop(other.wait_for(|status| status.leader.is_some_and(|leader| leader != 1)).await.expect("it runs"));
        let has = world.handle(0).status().borrow().last_log;
        while world.handle(1).status().borrow().last_log < has + 2 * world.setting.entries_per_snapshot.get() {
            next_write(world, 1).await;
        }
        world.setting.wan.heal();
        world.write_everywhere("healed").await;
        // Gateway 0 is nearer to the others than they are to each other, so another leader hands over to it.
        for other in 1..3 {
            world.setting.wan.shape(0, other, Shape::default());
            world.setting.wan.shape(other, 0, Shape::default());
        }
        tokio::time::sleep(Duration::from_secs(120)).await;
        for other in 1..3 {
            // The transfer fails harmlessly if this gateway is not the leader.
            let _ = world.handle(other).hand_over().await;
        }
        let leads = status.wait_for(|status| status.role == Role::Leader);
        drop(tokio::time::timeout(Duration::from_secs(5), leads).await.expect("it leads again"));
        for _ in 0..4 {
            let waited = next_write(world, 0).await;
            assert!(waited < Duration::from_secs(1), "it took {} ms", waited.as_millis());
        }
    });
}

/// Runs one seed, and describes the bug that it finds, if any.
fn finding(seed: u64, trial: Trial) -> Option<String> {
    match seeds::run(seed, trial).0 {
        Ok(judgement) => seeds::complaint(&judgement, Duration::MAX),
        Err(panic) => Some(panic),
    }
}

#[test]
#[ignore = "needs a full run"]
fn checker_detects_writes_acknowledged_before_sync() {
    let found = (0..BUG_SEARCH_SEEDS).find_map(|seed| finding(seed, Trial::LyingDisks));
    let found = found.expect("a seed finds it");
    println!("{found}");
    assert!(found.starts_with("not linearizable"), "something else was found");
}

#[test]
#[ignore = "needs a full run"]
fn checker_detects_a_token_that_admits_two_gateways() {
    let found = (0..BUG_SEARCH_SEEDS).find_map(|seed| finding(seed, Trial::ReusableTokens));
    let found = found.expect("a seed finds it");
    println!("{found}");
    assert!(found.contains("Token"), "something else was found");
}

#[test]
#[ignore = "needs a full run"]
fn twenty_clusters_keep_their_catalogs_consistent() {
    let federation = Federation { clusters: 20, exports: 10, lasts: Duration::from_secs(120) };
    println!("{}", simulate(1, async |world| hour(world, federation).await));
}

#[test]
#[ignore = "needs an optimized build, twenty minutes: `just sim-hour` runs it"]
fn two_hundred_clusters_keep_their_catalogs_consistent_for_an_hour() {
    let federation = Federation { clusters: 200, exports: 50, lasts: Duration::from_secs(3_600) };
    println!("{}", simulate(1, async |world| hour(world, federation).await));
}
