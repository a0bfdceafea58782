use std::sync::Arc;

use super::*;
use crate::health::{Activity, ReachabilityReport};

/// A federation with one gateway per cluster: three voters, two more gateways that may vote, and guests. The last
/// gateway is the one under test.
struct World {
    clusters: Vec<ClusterName>,
    health: Vec<PeerHealth>,
    demand: WatchDemand,
    needs_dial_back: bool,
}

impl World {
    fn of(size: usize) -> Self {
        let clusters = (0..size).map(|id| format!("c{id}").parse().expect("valid")).collect();
        let up = PeerHealth { reach: Reach::Up, activity: Some(Activity::default()), ..PeerHealth::default() };
        Self { clusters, health: vec![up; size], demand: WatchDemand::default(), needs_dial_back: true }
    }

    /// Formats the ids of the watched gateways: `!` marks fast heartbeats, and `*` the first hub.
    fn watches(&self, change: impl Fn(&mut WatchCandidate<'_>)) -> String {
        let member = |(id, (cluster, health))| WatchCandidate {
            id,
            cluster,
            health,
            role: if id < 5 { ClusterRole::Voter } else { ClusterRole::Guest },
            proximity: Proximity::OtherRegion,
            is_voter: id < 3,
            refuses_votes: false,
            hub_coverage: HubCoverage::Sufficient,
            is_dialable: Some(true),
            all_probes_failed: false,
            inbound_watch: None,
            is_attached: false,
            was_watched: false,
        };
        let mut all: Vec<_> = (0..).zip(self.clusters.iter().zip(&self.health)).map(member).collect();
        all.iter_mut().for_each(change);
        let (own, others) = all.split_last().expect("a member");
        let situation = WatchInputs {
            own,
            others,
            leader: Some(0),
            demand: &self.demand,
            needs_dial_back: self.needs_dial_back,
            has_lost_sibling: false,
        };
        let show = |(id, watch): (NodeId, WatchTerms)| {
            format!("{id}{}{}", "*".repeat(watch.is_first_hub.into()), "!".repeat(watch.is_fast.into()))
        };
        situation.choose_watches().into_iter().map(show).collect::<Vec<_>>().join(" ")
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
    world.health[1].links = Some(Arc::new(ReachabilityReport { is_relay: false, ..ReachabilityReport::default() }));
    assert_eq!(world.watches(|_| {}), "0 1 2* 3");
    assert_eq!(world.watches(|one| one.all_probes_failed = one.id < 4), "0 1 2 3 4*");
    let without_voters = |one: &mut WatchCandidate<'_>| {
        one.all_probes_failed = one.id < 5;
        one.role = if one.id == 5 { ClusterRole::Untrusted } else { one.role };
    };
    assert_eq!(world.watches(without_voters), "0 1 2 3 4 6*");
}

#[test]
fn rendezvous_hub_of_another_member_is_also_watched() {
    let mut world = World::of(9);
    world.health[4].activity = Some(Activity { is_rendezvous: true, ..Activity::default() });
    assert_eq!(world.watches(|_| {}), "0* 1 4");
}

#[test]
fn called_peers_their_relays_and_rate_limit_peers_get_fast_heartbeats() {
    let mut world = World::of(9);
    let caller = WatchTerms { is_calling: true, ..WatchTerms::default() };
    assert_eq!(world.watches(|one| one.inbound_watch = (one.id == 5).then_some(caller)), "0*! 1!");
    world.demand.clusters.insert(world.clusters[6].clone());
    world.health[7].activity = Some(Activity { uses_limits: true, ..Activity::default() });
    assert_eq!(world.watches(|_| {}), "0* 1 6!");
    world.demand.uses_limits = true;
    assert_eq!(world.watches(|one| one.all_probes_failed = one.id == 6), "0*! 1! 6! 7!");
}

#[test]
fn direct_watches_of_gateways_unknown_to_hubs_are_bounded() {
    for (reach, asked) in [
        (Reach::Unknown, FALLBACK_WATCHES_PENDING_MAX),
        (Reach::Up, FALLBACK_WATCHES_MAX),
        (Reach::Down, FALLBACK_WATCHES_DOWN_MAX),
    ] {
        let mut world = World::of(500);
        world.health[HUBS_TARGET..].iter_mut().for_each(|health| health.reach = reach);
        assert_eq!(
            world.watches(|one| one.hub_coverage = HubCoverage::Missing).split(' ').count(),
            HUBS_TARGET + asked,
            "{reach:?}"
        );
    }
}

#[test]
fn voter_that_refuses_votes_gets_fast_heartbeats_only_for_calls_and_a_foreign_one_never() {
    let mut world = World::of(3);
    let watches = |world: &World, refusing| world.watches(|one| one.refuses_votes = Some(one.id) == refusing);
    world.needs_dial_back = false;
    assert_eq!(watches(&world, None), "0*! 1!");
    assert_eq!(watches(&world, Some(1)), "0*! 1");

    world.demand.clusters.insert(world.clusters[1].clone());
    assert_eq!(watches(&world, Some(1)), "0*! 1!");

    world.health[1].is_foreign = true;
    assert_eq!(watches(&world, None), "0*! 1");
}

#[test]
fn voter_behind_nat_watches_its_relays_slowly_only_if_all_voters_refuse_it() {
    assert_eq!(World::of(3).watches(|one| one.refuses_votes = one.id == 1), "0*! 1!");
    assert_eq!(World::of(3).watches(|one| one.refuses_votes = true), "0* 1");
}
