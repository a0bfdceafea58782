//! The machine of a guest with two hubs and one other guest, driven by hand.

use std::path::Path;

use isthmus_config::GatewayConfig;
use isthmus_federation::timers::QUIET_HEARTBEAT;
use isthmus_identity::{PrivateKey, sha256};
use isthmus_model::fixture;
use isthmus_model::health::{Activity, PeerReachability, Reach, SignedSummary};
use isthmus_model::links::paths::GatewayPath;
use isthmus_model::registry::command::{Command, RegistryEntry};
use isthmus_model::registry::token::{Grant, Invitation, TokenId};
use isthmus_model::value::digest::Digest;
use isthmus_wire::health::summary;
use isthmus_wire::peer::{self, HealthUpdate};

use super::state::PeerLinkState;
use super::*;
use crate::peering::timers::{
    ATTACH_DELAY, DETACH_DELAY, DIRECT_TRIAL_TIMEOUT, FAST_HEARTBEAT, RELAY_FALLBACK_ALLOWANCE, RELAY_STALL_TIMEOUT,
};

const HUBS: [NodeId; 2] = [1, 2];
const OWN: NodeId = 3;
const GUEST: NodeId = 4;

const MILLISECOND: Duration = Duration::from_millis(1);
/// More than the delay of a decision.
const MOMENT: Duration = Duration::from_millis(50);
/// The heartbeat timeout and the least hedge delay.
const FAST_TIMEOUT: Duration = Duration::from_millis(1_400);

/// Returns a registry of four gateways in four clusters, of which `GUEST` has `key`.
fn registry(key: &PrivateKey) -> Registry {
    let introduce = |node: NodeId| fixture::introduction(&format!("c{node}"), "gw-1", "r1", node as u8);
    let id = TokenId::from_random([1; 8]);
    let secret_hash = Digest([7; 32]);
    let mut commands = vec![
        fixture::found("acme.mesh".parse().expect("valid"), introduce(1)),
        Command::MintToken {
            id: id.clone(),
            secret_hash,
            grant: Grant::Join(Invitation { uses: 3, ..Invitation::default() }),
            expires_at: UnixMillis(2),
            gateway: introduce(1).gateway,
            root: Digest([fixture::ROOT; 32]),
        },
    ];
    for node in 2..=GUEST {
        let mut newcomer = introduce(node);
        if node == GUEST {
            newcomer.requests.gateway_key = sha256(&key.public());
        }
        commands.push(Command::RedeemToken { id: id.clone(), secret_hash, newcomer, from: None });
        commands.push(fixture::issue(node, node as u8, fixture::ROOT));
    }

    let mut registry = Registry::default();
    for command in commands {
        registry.apply(&RegistryEntry::new(introduce(1).cluster, UnixMillis(1), command)).expect("accepted");
    }
    registry
}

fn signed_summary(key: &PrivateKey, clock: u64, activity: peer::Activity) -> Option<SignedSummary> {
    let update = HealthUpdate { clock, activity: Some(activity), ..HealthUpdate::default() };
    summary::encode_signed(&update, UnixMillis(u64::MAX), key.public(), |text| key.sign(text).ok())
}

fn up() -> PeerHealth {
    let heard_at = Some(UnixMillis(1));
    PeerHealth { reach: Reach::Up, heard_at, activity: Some(Activity::default()), ..PeerHealth::default() }
}

struct Harness {
    machine: LinkMachine,
    inputs: LinkInputs,
    members: MemberContacts,
    now: Instant,
    plan: LinkPlan,
    decisions: usize,
    /// The key with which the guest signs its summaries.
    key: PrivateKey,
    /// The report of each hub that still answers. It is sent at every fast heartbeat.
    hubs: BTreeMap<NodeId, ReachabilityReport>,
}

impl Harness {
    /// Starts a machine whose hubs relay to the guest, and can dial it if it `is_dialed`.
    fn start(is_dialed: bool) -> Self {
        let config = "federation: acme.mesh\ncluster: c3\nlocality: r1\ndata_dir: d\nmanifests: m\naddress: 127.0.11.3";
        let config = GatewayConfig::parse(config, Path::new("")).expect("valid");
        let own = LocalGateway {
            id: OWN,
            cluster: config.cluster.clone(),
            settings: PathSettings::new(&config, config.listen.control),
            connector: GatewayConnector::new(&config).without_environment_proxy(),
        };
        let key = PrivateKey::generate().expect("a key");
        let registry = Arc::new(registry(&key));
        let others = registry.members().filter(|(id, _)| **id != OWN);
        let members = Arc::new(others.map(|(id, node)| (*id, node.contact())).collect());
        let inputs = LinkInputs { registry, leader: Some(1), voters: HUBS.to_vec(), ..LinkInputs::default() };

        let guest = PeerReachability {
            relay_round_trip: Some(Duration::ZERO),
            is_dialed,
            is_hub_client: true,
            summary: signed_summary(&key, 1, peer::Activity::default()),
        };
        let report = ReachabilityReport { is_relay: true, connected: OrdMap::unit(GUEST, guest), ..Default::default() };

        let now = Instant::now();
        let mut machine = LinkMachine::new(own, false, now);
        machine.tick(&members, &BTreeMap::new(), now);
        let plan = machine.decide(&inputs, now);
        let hubs = HUBS.map(|hub| (hub, report.clone())).into();
        let mut harness = Self { machine, inputs, members, now, plan, decisions: 0, key, hubs };
        harness.run_for(QUIET_HEARTBEAT);
        harness
    }

    /// Advances the time as the driver would, and lets the hubs report.
    fn run_for(&mut self, duration: Duration) {
        let end = self.now + duration;
        while self.now < end {
            for (hub, links) in self.hubs.clone() {
                self.send(hub, StreamEvent::Report(Box::new(PeerHealth { links: Some(links.into()), ..up() })));
            }
            self.now = self.machine.wake_at().max(self.now).min(self.now + FAST_HEARTBEAT).min(end);
            if self.machine.wake_at() > self.now {
                continue;
            }
            self.machine.tick(&self.members, &BTreeMap::new(), self.now);
            if self.machine.is_decision_due(self.now) {
                self.plan = self.machine.decide(&self.inputs, self.now);
                self.decisions += 1;
            }
        }
    }

    fn stream_of(&self, peer: NodeId) -> Option<StreamKey> {
        self.plan.streams.keys().find(|key| key.peer == peer).cloned()
    }

    fn send(&mut self, peer: NodeId, event: StreamEvent) {
        let key = self.stream_of(peer).expect("the peer is watched");
        self.machine.handle(LinkEvent::Stream(key, event), self.now);
    }

    fn fail(&mut self, peer: NodeId) {
        self.send(peer, StreamEvent::Failed { why: "refused".to_owned(), is_foreign: false });
    }

    fn set_calls_to_guest(&mut self, has_calls: bool) {
        let clusters = has_calls.then(|| "c4".parse().expect("valid")).into_iter().collect();
        self.inputs.demand = Arc::new(WatchDemand { clusters, uses_limits: false });
        self.machine.request_decision();
        self.run_for(MOMENT);
    }

    /// Returns a peer's state, after checking that the table agrees with it.
    fn state_of(&self, peer: NodeId) -> PeerLinkState {
        let state = self.machine.peers[&peer].state;
        let health = &self.machine.table()[&peer];
        assert_eq!((health.reach, health.has_health_stream()), (state.reach(), state.has_health_stream()));
        state
    }

    fn relay_to_guest(&self) -> Option<NodeId> {
        match self.plan.channels[&GUEST].route {
            ChannelRoute::Path(GatewayPath::Relay(relay, _)) => Some(relay),
            _ => None,
        }
    }
}

#[test]
fn idle_gateway_watches_only_its_hubs_and_heartbeats_cause_no_work() {
    let mut harness = Harness::start(true);
    assert_eq!(Vec::from_iter(harness.plan.streams.keys().map(|key| key.peer)), HUBS);
    assert!(harness.plan.probes.is_empty() && harness.plan.streams.values().all(|terms| !terms.watch.is_fast));
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Reported);

    harness.machine.take_changes();
    harness.decisions = 0;
    harness.run_for(10 * DECISION_AGE_MAX);
    let changes = harness.machine.take_changes();
    assert_eq!((changes.table, changes.wakes.len(), harness.decisions), (TableChange::Refreshed, 0, 10));
}

#[test]
fn second_decision_on_the_same_inputs_changes_nothing() {
    let mut harness = Harness::start(false);
    for has_calls in [true, false] {
        harness.set_calls_to_guest(has_calls);
        harness.machine.request_decision();
        let before = harness.machine.table().clone();
        assert_eq!(harness.machine.decide(&harness.inputs, harness.now), harness.plan);
        assert_eq!(*harness.machine.table(), before);
    }
}

#[test]
fn called_peer_is_down_exactly_when_its_report_is_overdue_and_up_at_the_next_one() {
    let mut harness = Harness::start(true);
    harness.set_calls_to_guest(true);
    harness.send(GUEST, StreamEvent::Report(Box::new(up())));
    harness.run_for(FAST_TIMEOUT - MILLISECOND);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Streaming);
    harness.run_for(MILLISECOND);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Retrying);

    harness.send(GUEST, StreamEvent::Report(Box::new(up())));
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Streaming);
}

#[test]
fn new_terms_shorten_the_wait_for_a_quiet_peer_only_until_it_accepts_them() {
    for (accepts, state) in [(true, PeerLinkState::Streaming), (false, PeerLinkState::Retrying)] {
        let mut harness = Harness::start(true);
        harness.hubs.remove(&1);
        harness.send(1, StreamEvent::Tuning);
        if accepts {
            harness.send(1, StreamEvent::Tuned);
        }
        harness.run_for(FAST_TIMEOUT);
        assert_eq!(harness.state_of(1), state);
    }
}

#[test]
fn activity_in_a_new_summary_changes_the_watches_at_once() {
    let mut harness = Harness::start(true);
    let summary = signed_summary(&harness.key, 2, peer::Activity { is_rendezvous: true, ..Default::default() });
    for report in harness.hubs.values_mut() {
        report.connected.get_mut(&GUEST).expect("it is connected").summary.clone_from(&summary);
    }
    harness.run_for(MOMENT);
    assert!(harness.plan.channels[&GUEST].terms.is_some_and(|terms| terms.is_hub));
}

#[test]
fn attempt_after_an_early_failure_gets_the_whole_time() {
    let mut harness = Harness::start(true);
    harness.set_calls_to_guest(true);
    let sample = LinkSample {
        round_trip: RoundTrip::from_sample(Duration::ZERO),
        default_address: harness.members[&GUEST].east_west,
        has_dial_failed: false,
        refuses_connections: false,
        refuses_votes: false,
    };
    harness.machine.tick(&harness.members, &[(GUEST, sample)].into(), harness.now);
    harness.run_for(DIRECT_TRIAL_TIMEOUT);
    harness.fail(GUEST);

    harness.run_for(RELAY_FALLBACK_ALLOWANCE + FAST_TIMEOUT - MILLISECOND);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Verifying);
    harness.run_for(MILLISECOND);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Retrying);
}

#[test]
fn broken_stream_marks_its_peer_down_only_if_it_cannot_be_reopened() {
    let mut harness = Harness::start(true);
    harness.hubs.remove(&1);
    harness.send(1, StreamEvent::Broken);
    harness.run_for(MOMENT);
    assert_eq!(harness.state_of(1), PeerLinkState::Reconnecting);
    harness.fail(1);
    assert_eq!(harness.state_of(1), PeerLinkState::Retrying);
}

#[test]
fn blocked_direct_path_keeps_its_fallbacks_and_moves_to_a_relay_while_the_peer_stays_up() {
    let mut harness = Harness::start(true);
    harness.set_calls_to_guest(true);
    harness.fail(GUEST);
    harness.run_for(DIRECT_TRIAL_TIMEOUT - 2 * MOMENT);
    assert_eq!(harness.relay_to_guest(), None);
    assert_eq!(harness.plan.targets[&GUEST].fallbacks.len(), HUBS.len());

    harness.run_for(2 * MOMENT);
    assert_eq!((harness.relay_to_guest(), harness.state_of(GUEST)), (Some(1), PeerLinkState::Verifying));
}

#[test]
fn relay_is_avoided_only_if_it_delivers_no_report() {
    for (delivers, relay) in [(true, 1), (false, 2)] {
        let mut harness = Harness::start(false);
        harness.set_calls_to_guest(true);
        for _ in 0..=RELAY_STALL_TIMEOUT.as_millis() / FAST_HEARTBEAT.as_millis() {
            assert_eq!(harness.relay_to_guest(), Some(1));
            if delivers {
                harness.send(GUEST, StreamEvent::Report(Box::new(up())));
            }
            harness.run_for(FAST_HEARTBEAT);
        }
        assert_eq!(harness.relay_to_guest(), Some(relay));
    }
}

#[test]
fn late_failure_of_an_ended_stream_is_ignored() {
    let mut harness = Harness::start(true);
    harness.set_calls_to_guest(true);
    let ended = harness.stream_of(GUEST).expect("it is watched");
    harness.set_calls_to_guest(false);
    harness.set_calls_to_guest(true);
    harness.send(GUEST, StreamEvent::Report(Box::new(up())));

    let failure = StreamEvent::Failed { why: "cancelled".to_owned(), is_foreign: false };
    harness.machine.handle(LinkEvent::Stream(ended, failure), harness.now);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Streaming);
}

#[test]
fn peer_that_the_hubs_lose_is_asked_before_it_is_down_and_gets_the_voters_version() {
    let mut harness = Harness::start(true);
    harness.hubs.values_mut().for_each(|report| report.connected.clear());
    harness.run_for(MOMENT);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Unknown);
    harness.run_for(Duration::from_secs(1));
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Connecting);
    harness.fail(GUEST);
    assert_eq!(harness.state_of(GUEST), PeerLinkState::Retrying);

    harness.inputs.protocols.insert(GUEST, ProtocolReport { protocol: 6, at: UnixMillis(1) });
    harness.run_for(MOMENT);
    assert_eq!(harness.machine.table()[&GUEST].protocol, 6);
}

#[test]
fn need_for_relays_follows_the_peers_reports_with_a_delay() {
    let mut harness = Harness::start(true);
    for (is_undialable, delay) in [(true, ATTACH_DELAY), (false, DETACH_DELAY)] {
        harness.hubs.get_mut(&1).expect("a hub").undialable = is_undialable.then_some(OWN).into_iter().collect();
        harness.run_for(delay - MOMENT);
        assert_eq!(harness.plan.needs_relays, !is_undialable);
        harness.run_for(2 * MOMENT);
        assert_eq!(harness.plan.needs_relays, is_undialable);
        assert_eq!(harness.plan.attachments.len(), if is_undialable { HUBS.len() } else { 0 });
    }
}

#[test]
fn data_planes_learn_of_a_refusal_only_while_no_other_path_works() {
    let mut harness = Harness::start(true);
    let [hub, _] = HUBS;
    let is_refusing = |harness: &mut Harness, refuses_connections| {
        let sample = LinkSample {
            round_trip: RoundTrip::default(),
            default_address: harness.members[&hub].east_west,
            has_dial_failed: false,
            refuses_connections,
            refuses_votes: false,
        };
        harness.machine.tick(&harness.members, &[(hub, sample)].into(), harness.now);
        harness.run_for(MOMENT);
        harness.plan.targets[&hub].is_refusing
    };
    assert!(!is_refusing(&mut harness, true), "its stream delivers");

    harness.hubs.remove(&hub);
    harness.fail(hub);
    assert!(is_refusing(&mut harness, true));
    assert!(!is_refusing(&mut harness, false), "it is only down");
}

#[test]
fn idle_breaks_shorten_other_heartbeats_only_behind_nat_and_without_an_outage() {
    let [hub, other_hub] = HUBS;
    for (is_behind_nat, has_crashed, reopening, is_shared) in [
        (true, false, MOMENT, true),
        (true, true, MOMENT, false),
        (true, false, 2 * FAST_TIMEOUT, false),
        (false, false, MOMENT, false),
    ] {
        let mut harness = Harness::start(true);
        harness.machine.own.settings.has_no_address = is_behind_nat;
        for _ in 0..2 {
            let report = harness.hubs.remove(&hub).expect("it reports");
            harness.run_for(QUIET_HEARTBEAT / 2);
            harness.send(hub, StreamEvent::Broken);
            if has_crashed {
                harness.fail(hub);
            }
            harness.run_for(reopening);
            harness.send(hub, StreamEvent::Opened);
            harness.hubs.insert(hub, report);
            harness.run_for(DECISION_AGE_MAX);
        }

        let other_terms = harness.plan.streams[&harness.stream_of(other_hub).expect("watched")];
        assert_eq!(other_terms.quiet_heartbeat < QUIET_HEARTBEAT / 2, is_shared, "{is_behind_nat}, {has_crashed}");
        assert_eq!(harness.plan.report.has_forgetful_nat, is_shared);
    }
}
