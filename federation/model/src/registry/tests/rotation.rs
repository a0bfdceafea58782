//! Root rotation, and the keepers of the current root's key.

use super::*;
use crate::registry::trust::ENVELOPES_MAX;

const NEW: u8 = 0xbb;

fn start() -> Command {
    Command::StartRotation { root: fixture::root(NEW, [FOUNDER]) }
}

fn done(node: NodeId, phase: RotationPhase) -> Command {
    Command::Acknowledge { node, root: Digest([NEW; 32]), phase }
}

fn advance(from: RotationPhase) -> Command {
    Command::AdvanceRotation { root: Digest([NEW; 32]), from }
}

fn issuer(fed: &Federated) -> Digest {
    fed.registry.trust().expect("founded").issuer().key
}

#[test]
fn rotation_advances_only_after_every_gateway_completes_the_phase() {
    let mut fed = Federated::of_two();
    fed.refuses("us-west", start(), Refusal::NotAdministrator { origin: cluster("us-west") });
    fed.changes("us-east", start());
    fed.leaves_as_is("us-east", start());
    assert_eq!((fed.registry.root_certificates().len(), issuer(&fed)), (2, Digest([ROOT; 32])));

    fed.changes("us-east", done(1, RotationPhase::Distribute));
    fed.leaves_as_is("us-east", done(1, RotationPhase::Reissue));
    fed.refuses("us-east", done(2, RotationPhase::Distribute), Refusal::NotOwner { origin: cluster("us-east") });
    fed.refuses("us-east", advance(RotationPhase::Distribute), Refusal::RotationWaits { nodes: vec![2] });
    assert_eq!(fed.registry.rotation_waits_for(), [2]);
    fed.changes("us-west", done(2, RotationPhase::Distribute));
    fed.changes("us-east", advance(RotationPhase::Distribute));
    fed.leaves_as_is("us-east", advance(RotationPhase::Distribute));
    assert_eq!(issuer(&fed), Digest([NEW; 32]));
    assert_eq!(fed.registry.rotation_waits_for(), [1, 2]);

    // An acknowledgement is not enough: the gateway's certificates must be signed by the new root.
    for (origin, node, key) in [("us-east", 1, 11), ("us-west", 2, 12)] {
        fed.changes(origin, done(node, RotationPhase::Reissue));
        fed.changes(origin, Command::RequestCertificates { node, requests: requests(key) });
        assert!(matches!(fed.apply("us-east", advance(RotationPhase::Reissue)), Err(Refusal::RotationWaits { .. })));
        fed.refuses("us-east", issue(node, key, ROOT), Refusal::WrongIssuer);
        fed.changes("us-east", issue(node, key, NEW));
    }
    fed.changes("us-east", advance(RotationPhase::Reissue));
    fed.leaves_as_is("us-east", advance(RotationPhase::Reissue));
    let trust = fed.registry.trust().expect("founded");
    assert_eq!((trust.roots().len(), trust.issuer().key, trust.rotation()), (1, Digest([NEW; 32]), None));
    assert!(fed.registry.rotation_waits_for().is_empty());
    fed.refuses("us-east", start(), Refusal::SameRoot);
}

#[test]
fn rotation_does_not_wait_for_a_fenced_gateway() {
    let mut fed = Federated::of_two();
    fed.changes("us-east", start());
    fed.changes("us-east", done(1, RotationPhase::Distribute));
    fed.changes("us-east", Command::Fence { cluster: cluster("us-west"), why: String::new() });
    fed.changes("us-east", advance(RotationPhase::Distribute));
}

#[test]
fn unfence_is_refused_once_a_new_root_is_the_issuer() {
    let mut fed = Federated::of_two();
    let unfence = || Command::Unfence { cluster: cluster("us-west") };
    let fence = || Command::Fence { cluster: cluster("us-west"), why: String::new() };
    fed.changes("us-east", fence());
    fed.changes("us-east", start());
    // The old root still signs, so the cluster is reachable and takes part in the rotation.
    fed.changes("us-east", unfence());
    assert_eq!(fed.registry.rotation_waits_for(), [1, 2]);

    fed.changes("us-east", fence());
    fed.changes("us-east", done(1, RotationPhase::Distribute));
    fed.changes("us-east", advance(RotationPhase::Distribute));
    let missed = || Refusal::MissedRotation { cluster: cluster("us-west") };
    fed.refuses("us-east", unfence(), missed());
    fed.changes("us-east", done(1, RotationPhase::Reissue));
    fed.changes("us-east", Command::RequestCertificates { node: 1, requests: requests(11) });
    fed.changes("us-east", issue(1, 11, NEW));
    fed.changes("us-east", advance(RotationPhase::Reissue));
    fed.refuses("us-east", unfence(), missed());
}

#[test]
fn rotation_can_be_aborted_only_before_the_new_root_has_signed() {
    let mut fed = Federated::new();
    fed.leaves_as_is("us-east", Command::AbortRotation);
    fed.changes("us-east", start());
    fed.refuses("us-east", Command::StartRotation { root: fixture::root(9, [FOUNDER]) }, Refusal::RotationUnderWay);
    fed.changes("us-east", Command::AbortRotation);
    assert_eq!(fed.registry.root_certificates().len(), 1);
    fed.refuses("us-east", advance(RotationPhase::Distribute), Refusal::RootUnknown);
    fed.changes("us-east", start());
    fed.refuses("us-east", advance(RotationPhase::Reissue), Refusal::RotationUnderWay);
    fed.changes("us-east", done(1, RotationPhase::Distribute));
    fed.changes("us-east", advance(RotationPhase::Distribute));
    // The new root is the issuer but has signed nothing, so an abort is allowed: its key may be lost.
    fed.changes("us-east", Command::AbortRotation);
    assert_eq!(issuer(&fed), Digest([ROOT; 32]));
    fed.changes("us-east", start());
    fed.changes("us-east", done(1, RotationPhase::Distribute));
    fed.changes("us-east", advance(RotationPhase::Distribute));
    fed.changes("us-east", Command::RequestCertificates { node: 1, requests: requests(11) });
    fed.changes("us-east", issue(1, 11, NEW));
    fed.refuses("us-east", Command::AbortRotation, Refusal::RotationUnderWay);
}

#[test]
fn rotation_switches_between_sealed_and_offline_roots() {
    let mut fed = Federated::new();
    let offline = Root { custody: trust::Custody::Offline, ..fixture::root(NEW, []) };
    fed.changes("us-east", Command::StartRotation { root: offline });
    fed.changes("us-east", done(1, RotationPhase::Distribute));
    fed.changes("us-east", advance(RotationPhase::Distribute));
    fed.changes("us-east", Command::RequestCertificates { node: 1, requests: requests(11) });
    fed.refuses("us-east", issue(1, 11, ROOT), Refusal::WrongIssuer);
    fed.changes("us-east", issue(1, 11, NEW));
    fed.changes("us-east", done(1, RotationPhase::Reissue));
    fed.changes("us-east", advance(RotationPhase::Reissue));
    let trust = fed.registry.trust().expect("founded");
    assert_eq!((trust.roots().len(), &trust.issuer().custody), (1, &trust::Custody::Offline));
    let next = fixture::root(0xcc, [FOUNDER]);
    fed.changes("us-east", Command::StartRotation { root: next });
    let keeps = |key| fed.registry.trust().expect("founded").is_keeper(&Digest([key; 32]), FOUNDER);
    assert!(keeps(0xcc) && !keeps(NEW));
}

#[test]
fn retired_root_cannot_be_reused_while_its_certificates_may_be_valid() {
    let mut fed = Federated::new();
    let rotate = |fed: &mut Federated, root: u8, key: u8| {
        let advance = |from| Command::AdvanceRotation { root: Digest([root; 32]), from };
        let done = |phase| Command::Acknowledge { node: 1, root: Digest([root; 32]), phase };
        fed.changes("us-east", Command::StartRotation { root: fixture::root(root, [FOUNDER]) });
        fed.changes("us-east", done(RotationPhase::Distribute));
        fed.changes("us-east", advance(RotationPhase::Distribute));
        fed.changes("us-east", Command::RequestCertificates { node: 1, requests: requests(key) });
        fed.changes("us-east", issue(1, key, root));
        fed.changes("us-east", done(RotationPhase::Reissue));
        fed.changes("us-east", advance(RotationPhase::Reissue));
    };
    rotate(&mut fed, NEW, 11);
    let back = || Command::StartRotation { root: fixture::root(ROOT, [FOUNDER]) };
    fed.refuses("us-east", back(), Refusal::RootRetired);
    fed.now = UnixMillis(fed.now).saturating_add(RETIRED_ROOT_KEPT).0;
    // Certificates that the root signed before this rotation do not prevent an abort.
    fed.changes("us-east", back());
    fed.changes("us-east", done_by(ROOT, RotationPhase::Distribute));
    fed.changes("us-east", Command::AdvanceRotation { root: Digest([ROOT; 32]), from: RotationPhase::Distribute });
    fed.changes("us-east", Command::AbortRotation);
    assert_eq!(issuer(&fed), Digest([NEW; 32]));
}

fn done_by(root: u8, phase: RotationPhase) -> Command {
    Command::Acknowledge { node: 1, root: Digest([root; 32]), phase }
}

#[test]
fn only_keepers_reseal_a_roots_key_and_only_to_members() {
    let mut fed = Federated::of_two();
    let reseal = |keepers: &[NodeId]| Command::Reseal {
        root: Digest([ROOT; 32]),
        envelopes: fixture::envelopes(keepers.iter().copied()),
    };
    fed.refuses("us-west", reseal(&[2]), Refusal::NotKeeper { origin: cluster("us-west") });
    fed.refuses("us-east", reseal(&[1, 9]), Refusal::NodeUnknown { node: 9 });
    fed.refuses("us-east", reseal(&[]), limit_reached("gateways that keep the root's key", ENVELOPES_MAX));
    let unknown = Command::Reseal { root: Digest([9; 32]), envelopes: fixture::envelopes([1]) };
    fed.refuses("us-east", unknown, Refusal::NotKeeper { origin: cluster("us-east") });
    fed.changes("us-east", reseal(&[1, 2]));
    fed.leaves_as_is("us-west", reseal(&[1, 2]));
    let keeps = |fed: &Federated, node| fed.registry.trust().expect("founded").is_keeper(&Digest([ROOT; 32]), node);
    assert!(keeps(&fed, 2));
    fed.changes("us-east", Command::Fence { cluster: cluster("us-west"), why: String::new() });
    assert!(!keeps(&fed, 2), "nothing is sealed to one that is gone");
}
