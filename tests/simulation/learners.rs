//! Learners get log entries immediately but heartbeats rarely, and still detect a lost quorum.

use std::time::Duration;

use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_model::registry::command::Command;
use isthmus_model::registry::token::ClusterRole;
use isthmus_tests::wan::Fault;
use tokio::time::{sleep, timeout};

use crate::world::{World, simulate};

const STEP: Duration = Duration::from_millis(250);

/// An election timeout plus a few round trips.
const ELECTION_WAIT: Duration = Duration::from_secs(5);

/// Starts three voters, with host 0 as the leader, and one learner. Returns the learner's host index.
async fn with_learner(world: &mut World) -> usize {
    world.found(4).await;
    sleep(ELECTION_WAIT).await;
    let status = world.handle(0).status().borrow().clone();
    assert_eq!((status.leader, status.learners.len()), (Some(1), 1));
    status.learners[0] as usize - 1
}

async fn becomes_stale(world: &World, host: usize, is_stale: bool, within: Duration) -> bool {
    timeout(within, world.handle(host).status().wait_for(|status| status.stale_since.is_some() == is_stale))
        .await
        .is_ok()
}

#[test]
fn learners_get_fewer_heartbeats_than_voters_without_becoming_stale() {
    simulate(1, async |world| {
        let learner = with_learner(world).await;
        let mut heard = [0; 4];
        for _ in 0..120 {
            assert!(!becomes_stale(world, learner, true, STEP).await);
            for (count, replica) in heard.iter_mut().zip(world.handle(0).replicas().replicas) {
                *count += u32::from(replica.heard_ms_ago.is_some_and(|ago| u128::from(ago) < STEP.as_millis()));
            }
        }
        assert!(
            (1..4).all(|host| if host == learner { (2..=3).contains(&heard[host]) } else { heard[host] >= 38 }),
            "{heard:?}"
        );
        assert!(world.write_everywhere("news").await < Duration::from_secs(1));

        // The leader notifies the learner when it loses its quorum.
        for voter in (1..4).filter(|host| *host != learner) {
            world.hosts[voter].crash(usize::MAX).await;
        }
        assert!(becomes_stale(world, learner, true, ELECTION_WAIT).await);
    });
}

#[test]
fn learner_lost_between_heartbeats_is_not_promoted_and_catches_up_later() {
    simulate(2, async |world| {
        let learner = with_learner(world).await;
        let voter = if learner == 1 { 2 } else { 1 };
        world.setting.wan.fault(0, learner, Fault::Blackhole);
        let demotion = Command::SetRole { cluster: world.hosts[voter].name.cluster.clone(), role: ClusterRole::Guest };
        world.handle(0).propose(demotion).await.expect("agreed");
        assert!(becomes_stale(world, learner, true, QUIET_HEARTBEAT + ELECTION_WAIT).await);
        assert!(!world.handle(0).status().borrow().voters.contains(&(learner as u64 + 1)));

        world.hosts[learner].crash(usize::MAX).await;
        world.setting.wan.heal();
        sleep(Duration::from_secs(120)).await;
        world.hosts[learner].start().await;
        sleep(ELECTION_WAIT).await;
        assert!(becomes_stale(world, learner, false, STEP).await);
    });
}

#[test]
fn a_learner_that_restarts_ends_the_leaders_backoff() {
    simulate(4, async |world| {
        let learner = with_learner(world).await;
        world.hosts[learner].crash(usize::MAX).await;
        sleep(Duration::from_secs(120)).await;
        world.hosts[learner].start().await;
        assert!(world.write_everywhere("news").await < Duration::from_secs(2));
    });
}

#[test]
fn a_new_leader_finds_the_end_of_a_learners_log() {
    simulate(3, async |world| {
        let learner = with_learner(world).await;
        // The leader's log probing covers batches that the learner has completely, partly, and not at all.
        for missed in [0, 3, 80] {
            world.hosts[learner].crash(usize::MAX).await;
            for number in 0..missed {
                let service = format!("ops/s{missed}-{number}").parse().expect("valid");
                world
                    .handle(0)
                    .propose(Command::SetExport { service, export: Default::default() })
                    .await
                    .expect("agreed");
            }
            let leader = world.handle(0).status().borrow().leader.expect("a leader") as usize - 1;
            world.hosts[leader].crash(usize::MAX).await;
            sleep(ELECTION_WAIT).await;
            world.hosts[leader].start().await;
            world.hosts[learner].start().await;
            assert!(world.write_everywhere(&format!("after-{missed}")).await < ELECTION_WAIT);
        }
        world.settle(0).await;
    });
}
