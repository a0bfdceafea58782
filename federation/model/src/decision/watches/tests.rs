use std::sync::Arc;

use super::*;
use crate::health::{Activity, Links};

/// A federation with one gateway per cluster: three voters, two more gateways that may vote, and guests. The last
/// gateway is the one under test.
struct World {
    clusters: Vec<ClusterName>,
    health: Vec<PeerHealth>,
    demand: Demand,
}

impl World {
    fn of(size: usize) -> Self {
        let clusters = (0..size).map(|id| format!("c{id}").parse().expect("valid")).collect();
        let up = PeerHealth { reach: Reach::Up, activity: Some(Activity::default()), ..PeerHealth::default() };
        Self { clusters, health: vec![up; size], demand: Demand::default() }
    }

    /// Formats the ids of the watched gateways: `!` marks fast heartbeats, and `*` the first hub.
    fn watches(&self, change: impl Fn(&mut Member<'_>)) -> String {
        let member = |(id, (cluster, health))| Member {
            id,
            cluster,
            health,
            role: if id < 5 { ClusterRole::Voter } else { ClusterRole::Guest },
            proximity: Proximity::OtherRegion,
            votes: id < 3,
            hearsay: Hearsay::Sufficient,
            is_dialable: Some(true),
            is_undialed: false,
            watcher: None,
            is_attached: false,
            was_watched: false,
        };
        let mut all: Vec<_> = (0..).zip(self.clusters.iter().zip(&self.health)).map(member).collect();
        all.iter_mut().for_each(change);
        let (own, others) = all.split_last().expect("a member");
        let situation =
            Situation { own, others, leader: Some(0), demand: &self.demand, is_missed: true, has_lost_sibling: false };
        let show = |(id, watch): (NodeId, Watch)| {
            format!("{id}{}{}", "*".repeat(watch.is_first_hub.into()), "!".repeat(watch.is_close.into()))
        };
        situation.watches().into_iter().map(show).collect::<Vec<_>>().join(" ")
    }
}

#[test]
fn an_idle_guest_watches_two_hubs_and_a_nearer_voter() {
    for size in [6, 1_000] {
        assert_eq!(World::of(size).watches(|_| {}), "0* 1");
    }
    assert_eq!(
        World::of(9).watches(|one| if one.id == 2 {
            one.proximity = Proximity::SameRegion
        }),
        "0* 1 2"
    );
}

#[test]
fn hubs_that_fail_are_replaced_and_a_guest_is_the_last_resort() {
    let mut world = World::of(9);
    world.health[0].reach = Reach::Down;
    world.health[1].links = Some(Arc::new(Links { relays: false, ..Links::default() }));
    assert_eq!(world.watches(|_| {}), "0 1 2* 3");
    assert_eq!(world.watches(|one| one.is_undialed = one.id < 4), "0 1 2 3 4*");
    let without_voters = |one: &mut Member<'_>| {
        one.is_undialed = one.id < 5;
        one.role = if one.id == 5 { ClusterRole::Untrusted } else { one.role };
    };
    assert_eq!(world.watches(without_voters), "0 1 2 3 4 6*");
}

#[test]
fn all_members_take_the_first_hub_of_any_member() {
    let mut world = World::of(9);
    world.health[4].activity = Some(Activity { is_rendezvous: true, ..Activity::default() });
    assert_eq!(world.watches(|_| {}), "0* 1 4");
}

#[test]
fn calls_and_shared_limits_make_a_watch_close_and_that_of_their_relays() {
    let mut world = World::of(9);
    let caller = Watch { is_calling: true, ..Watch::default() };
    assert_eq!(world.watches(|one| one.watcher = (one.id == 5).then_some(caller)), "0*! 1!");
    world.demand.clusters.insert(world.clusters[6].clone());
    world.health[7].activity = Some(Activity { uses_limits: true, ..Activity::default() });
    assert_eq!(world.watches(|_| {}), "0* 1 6!");
    world.demand.uses_limits = true;
    assert_eq!(world.watches(|one| one.is_undialed = one.id == 6), "0*! 1! 6! 7!");
}

#[test]
fn gateways_that_no_hub_hears_are_asked_within_limits() {
    for (reach, asked) in [(Reach::Unknown, ASKED_AT_ONCE), (Reach::Up, ASKED_MAX), (Reach::Down, ASKED_DOWN_MAX)] {
        let mut world = World::of(500);
        world.health[HUBS..].iter_mut().for_each(|health| health.reach = reach);
        assert_eq!(world.watches(|one| one.hearsay = Hearsay::Missing).split(' ').count(), HUBS + asked, "{reach:?}");
    }
}
