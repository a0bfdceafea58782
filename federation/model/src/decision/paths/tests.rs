use std::sync::Arc;

use super::*;
use crate::fixture;
use crate::value::map::OrdMap;

const OWN: NodeId = 1;
const TARGET: NodeId = 9;
const CONTROL: SocketAddr = address(101);

const fn address(host: u8) -> SocketAddr {
    SocketAddr::new(std::net::IpAddr::V4(std::net::Ipv4Addr::new(10, 0, 0, host)), 15_443)
}

fn direct(host: u8) -> Hop {
    Hop::Direct(address(host))
}

fn hears_target(attached: Option<Duration>) -> Links {
    Links { relays: true, heard: OrdMap::unit(TARGET, Heard { attached, ..Heard::default() }), ..Links::default() }
}

/// The network as observed by gateway 1 of cluster `c1`.
#[derive(Default)]
struct World {
    members: BTreeMap<NodeId, Contact>,
    peers: PeerTable,
    probes: BTreeMap<NodeId, Vec<Probe>>,
    attached: BTreeSet<NodeId>,
    avoided: BTreeSet<(NodeId, NodeId)>,
}

impl World {
    /// Adds a gateway of a cluster of its own, with probes of `(rank, hop, answers)`.
    fn member(&mut self, id: NodeId, probes: &[(usize, Hop, bool)]) -> &mut Self {
        self.members.insert(id, fixture::member(&format!("c{id}"), "r1", 1).contact());
        let probe = |(rank, hop, answers): &(usize, Hop, bool)| {
            let verdict = if *answers { Verdict::Answers } else { Verdict::Failed("refused".to_owned()) };
            Probe { hop: hop.clone(), rank: *rank, verdict }
        };
        self.probes.insert(id, probes.iter().map(probe).collect());
        self
    }

    fn reports(&mut self, id: NodeId, millis: u64, links: Links) -> &mut Self {
        let (round_trip, links) = (Some(Duration::from_millis(millis)), Some(Arc::new(links)));
        self.peers.insert(id, PeerHealth { reach: Reach::Up, round_trip, links, ..PeerHealth::default() });
        self
    }

    /// Adds a relay for the target. `to` and `beyond` are the round trips to the relay and from there to the target, in
    /// milliseconds.
    fn relay(&mut self, id: u8, to: u64, beyond: u64) -> &mut Self {
        let links = hears_target(Some(Duration::from_millis(beyond)));
        self.member(id.into(), &[(0, direct(id), true)]).reports(id.into(), to, links)
    }

    fn read<T>(&self, read: impl FnOnce(Observations<'_>) -> T) -> T {
        let (Self { members, peers, probes, attached, avoided }, cluster) = (self, &"c1".parse().expect("valid"));
        read(Observations { own: OWN, cluster, members, peers, probes, attached, avoided })
    }

    fn paths(&self, last: Option<&Paths>) -> Paths {
        self.read(|seen| seen.choose(|_| last)[&TARGET].clone())
    }

    fn targets(&self, sidecars: SidecarPath, controls: &[(NodeId, SocketAddr)]) -> DialTargets {
        self.read(|seen| seen.dial_targets(TARGET, &self.paths(None), sidecars, controls))
    }
}

fn unreachable_target() -> World {
    let mut world = World::default();
    world.member(TARGET, &[(0, direct(9), false)]);
    world
}

#[test]
fn the_first_entry_that_answers_wins_with_all_its_addresses() {
    let mut world = World::default();
    let probes = [(0, direct(1), false), (1, direct(2), true), (1, direct(3), false), (1, direct(4), true)];
    world.member(TARGET, &[&probes[..], &[(2, direct(5), true)]].concat()).relay(2, 1, 1).attached.insert(TARGET);
    assert_eq!(world.paths(None).preferred, [Path::Dial(direct(2)), Path::Dial(direct(4))]);
}

#[test]
fn the_nearest_relays_share_the_sessions_and_others_stand_by() {
    let mut world = unreachable_target();
    world.relay(2, 10, 190).relay(3, 40, 40).relay(4, 70, 20);
    let relay = |id: u8| Path::Relay(id.into(), direct(id));
    let paths = world.paths(None);
    assert_eq!(paths, Paths { preferred: vec![relay(3), relay(4)], standby: vec![relay(2)] });

    world.relay(4, 100, 20);
    assert_eq!(world.paths(None).preferred, [relay(3)]);
    assert_eq!(world.paths(Some(&paths)), paths, "noise moves no session");

    world.attached.insert(TARGET);
    assert_eq!(world.paths(None), Paths { preferred: vec![Path::DialBack], standby: [2, 3, 4].map(relay).into() });
}

#[test]
fn a_relay_counts_only_if_it_is_dialed_and_hears_the_target() {
    let mut world = unreachable_target();
    world.relay(2, 1, 1).member(2, &[(0, direct(2), false)]).attached.insert(2);
    assert_eq!(world.paths(None), Paths::default(), "no second relay");

    world.relay(2, 1, 1).reports(2, 1, hears_target(None));
    assert_eq!(world.paths(None), Paths::default());
}

#[test]
fn a_relay_that_does_not_deliver_is_avoided_while_there_is_another() {
    let mut world = unreachable_target();
    world.relay(2, 1, 1).relay(3, 100, 100).attached.insert(TARGET);
    let relay = |id: u8| Path::Relay(id.into(), direct(id));
    for (avoided, next) in [(OWN, relay(2)), (2, relay(3)), (3, Path::DialBack)] {
        world.avoided.insert((TARGET, avoided));
        assert_eq!(world.paths(None).preferred, [next]);
    }
}

#[test]
fn a_gateway_attaches_for_a_live_member_and_not_for_a_dead_one() {
    let mut world = unreachable_target();
    world.member(2, &[]).reports(2, 1, Links { absent: [TARGET].into(), ..Links::default() });
    assert!(!world.read(|seen| seen.is_missed(false)));
    world.reports(2, 1, hears_target(None));
    assert!(world.read(|seen| seen.is_missed(false)), "only gateway 2 hears it");

    world.reports(2, 1, Links { absent: [TARGET].into(), undialed: [OWN].into(), ..Links::default() });
    assert!(world.read(|seen| seen.is_missed(false)));
    world.peers.get_mut(&2).expect("known").reach = Reach::Down;
    assert_eq!([false, true].map(|is_attached| world.read(|seen| seen.is_missed(is_attached))), [false, true]);
}

#[test]
fn a_gateway_that_does_not_relay_reports_no_attachment() {
    let mut world = unreachable_target();
    world.reports(TARGET, 0, Links::default()).attached.insert(TARGET);
    let links = |relays| world.read(|seen| seen.links(relays, |_| true, &Links::default()));
    assert_eq!((links(true).attached(TARGET), links(false).attached(TARGET)), (Some(Duration::ZERO), None));
    assert_eq!(links(false).undialed, [TARGET].into());
}

#[test]
fn sidecars_go_through_their_gateways_where_they_have_no_address_or_are_told_to() {
    let targets = |addresses: &[SocketAddr], fallbacks: &[SocketAddr], is_indirect| DialTargets {
        addresses: addresses.into(),
        fallbacks: fallbacks.into(),
        is_indirect,
    };
    let (mut world, controls) = (World::default(), [(OWN, CONTROL), (2, address(102)), (3, address(103))]);
    world.reports(2, 0, Links::default()).reports(3, 0, Links { absent: [TARGET].into(), ..Links::default() });
    let own = [CONTROL, address(102)];
    world.member(TARGET, &[(0, direct(9), true)]);
    assert_eq!(world.targets(SidecarPath::Auto, &controls), targets(&[address(9)], &own, false));
    assert_eq!(world.targets(SidecarPath::Direct, &controls), targets(&[address(9)], &[], false));
    assert_eq!(world.targets(SidecarPath::Gateway, &controls), targets(&own, &[], true));
    world.member(TARGET, &[(0, Hop::Proxy(address(9).into()), true)]);
    assert_eq!(world.targets(SidecarPath::Direct, &controls), targets(&own, &[], true));

    world.member(TARGET, &[]).relay(4, 1, 1).attached.insert(TARGET);
    assert_eq!(world.targets(SidecarPath::Auto, &controls), targets(&own, &[address(4)], true));
    assert_eq!(world.targets(SidecarPath::Auto, &[]), targets(&[address(4)], &[], true), "the only gateway stops");
}
