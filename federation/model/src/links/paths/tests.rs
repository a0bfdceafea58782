use std::sync::Arc;

use super::*;
use crate::fixture;
use crate::health::PeerHealth;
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

fn report_with_target(relay_round_trip: Option<Duration>) -> ReachabilityReport {
    ReachabilityReport {
        is_relay: true,
        connected: OrdMap::unit(TARGET, PeerReachability { relay_round_trip, ..PeerReachability::default() }),
        ..ReachabilityReport::default()
    }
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
            let verdict = if *answers { ProbeStatus::Answers } else { ProbeStatus::Failed("refused".to_owned()) };
            Probe { hop: hop.clone(), rank: *rank, verdict }
        };
        self.probes.insert(id, probes.iter().map(probe).collect());
        self
    }

    fn set_report(&mut self, id: NodeId, millis: u64, links: ReachabilityReport) -> &mut Self {
        let round_trip = Some(Duration::from_millis(millis));
        let links = Some(Arc::new(links));
        self.peers.insert(id, PeerHealth { reach: Reach::Up, round_trip, links, ..PeerHealth::default() });
        self
    }

    /// Adds a relay for the target. `to` and `beyond` are the round trips to the relay and from there to the target, in
    /// milliseconds.
    fn relay(&mut self, id: u8, to: u64, beyond: u64) -> &mut Self {
        let links = report_with_target(Some(Duration::from_millis(beyond)));
        self.member(id.into(), &[(0, direct(id), true)]).set_report(id.into(), to, links)
    }

    fn read<T>(&self, read: impl FnOnce(PathObservations<'_>) -> T) -> T {
        let Self { members, peers, probes, attached, avoided } = self;
        let cluster = &"c1".parse().expect("valid");
        read(PathObservations { own: OWN, cluster, members, peers, probes, attached, avoided })
    }

    fn paths(&self, last: Option<&Paths>) -> Paths {
        self.read(|seen| seen.choose_paths(|_| last)[&TARGET].clone())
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
fn all_reachable_addresses_of_the_best_rank_are_preferred() {
    let mut world = World::default();
    let probes = [(0, direct(1), false), (1, direct(2), true), (1, direct(3), false), (1, direct(4), true)];
    world.member(TARGET, &[&probes[..], &[(2, direct(5), true)]].concat()).relay(2, 1, 1).attached.insert(TARGET);
    assert_eq!(world.paths(None).preferred, [GatewayPath::Dial(direct(2)), GatewayPath::Dial(direct(4))]);
}

#[test]
fn nearest_relays_are_preferred_and_farther_relays_are_standby() {
    let mut world = unreachable_target();
    world.relay(2, 10, 190).relay(3, 40, 40).relay(4, 70, 20);
    let relay = |id: u8| GatewayPath::Relay(id.into(), direct(id));
    let paths = world.paths(None);
    assert_eq!(paths, Paths { preferred: vec![relay(3), relay(4)], standby: vec![relay(2)] });

    world.relay(4, 100, 20);
    assert_eq!(world.paths(None).preferred, [relay(3)]);
    assert_eq!(world.paths(Some(&paths)), paths, "noise moves no session");

    world.attached.insert(TARGET);
    assert_eq!(
        world.paths(None),
        Paths { preferred: vec![GatewayPath::DialBack], standby: [2, 3, 4].map(relay).into() }
    );
}

#[test]
fn relay_is_used_only_if_dialable_and_target_is_attached_to_it() {
    let mut world = unreachable_target();
    world.relay(2, 1, 1).member(2, &[(0, direct(2), false)]).attached.insert(2);
    assert_eq!(world.paths(None), Paths::default(), "no second relay");

    world.relay(2, 1, 1).set_report(2, 1, report_with_target(None));
    assert_eq!(world.paths(None), Paths::default());
}

#[test]
fn failed_relay_is_avoided_while_another_path_exists() {
    let mut world = unreachable_target();
    world.relay(2, 1, 1).relay(3, 100, 100).attached.insert(TARGET);
    let relay = |id: u8| GatewayPath::Relay(id.into(), direct(id));
    for (avoided, next) in [(OWN, relay(2)), (2, relay(3)), (3, GatewayPath::DialBack)] {
        world.avoided.insert((TARGET, avoided));
        assert_eq!(world.paths(None).preferred, [next]);
    }
}

#[test]
fn gateway_attaches_only_if_a_live_peer_cannot_dial_it() {
    let mut world = unreachable_target();
    world.member(2, &[]).set_report(
        2,
        1,
        ReachabilityReport { absent: [TARGET].into(), ..ReachabilityReport::default() },
    );
    assert!(!world.read(|seen| seen.needs_dial_back(false)));
    world.set_report(2, 1, report_with_target(None));
    assert!(world.read(|seen| seen.needs_dial_back(false)), "only gateway 2 hears it");

    world.set_report(
        2,
        1,
        ReachabilityReport { absent: [TARGET].into(), undialable: [OWN].into(), ..ReachabilityReport::default() },
    );
    assert!(world.read(|seen| seen.needs_dial_back(false)));
    world.peers.get_mut(&2).expect("known").reach = Reach::Down;
    assert_eq!([false, true].map(|is_attached| world.read(|seen| seen.needs_dial_back(is_attached))), [false, true]);
}

#[test]
fn gateway_with_relaying_off_advertises_no_relay_path() {
    let mut world = unreachable_target();
    world.set_report(TARGET, 0, ReachabilityReport::default()).attached.insert(TARGET);
    let links = |relays| world.read(|seen| seen.reachability_report(relays, |_| true, &ReachabilityReport::default()));
    assert_eq!(
        (links(true).relay_round_trip(TARGET), links(false).relay_round_trip(TARGET)),
        (Some(Duration::ZERO), None)
    );
    assert_eq!(links(false).undialable, [TARGET].into());
}

#[test]
fn sidecars_use_local_gateways_if_configured_or_without_direct_path() {
    let targets = |addresses: &[SocketAddr], fallbacks: &[SocketAddr], is_indirect| DialTargets {
        addresses: addresses.into(),
        fallbacks: fallbacks.into(),
        is_indirect,
        is_refusing: false,
    };
    let mut world = World::default();
    let controls = [(OWN, CONTROL), (2, address(102)), (3, address(103))];
    world.set_report(2, 0, ReachabilityReport::default()).set_report(
        3,
        0,
        ReachabilityReport { absent: [TARGET].into(), ..ReachabilityReport::default() },
    );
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
