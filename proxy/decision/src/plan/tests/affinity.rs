//! The mapping of an exported service's keys, as callers in different clusters compute it.

use isthmus_model::service::TrafficClaim;
use isthmus_model::service::affinity::portable_hash;
use isthmus_model::view::{ClusterSteering, Steering};

use super::*;

const USERS: usize = 3_000;
/// The number of a cluster that exports nothing.
const OUTSIDER: u8 = 9;

/// The export of one cluster. The clusters are named c1, c2 and so on, and all use the same addresses.
#[derive(Clone, Copy, Default)]
struct TestExport {
    sidecars: u8,
    plain: u8,
    steering: ClusterSteering,
}

/// A key's cluster, and its sidecar if the instance has one.
type KeyOwner = (ClusterName, Option<SidecarId>);

fn export(sidecars: u8, claim: Option<TrafficClaim>) -> TestExport {
    TestExport { sidecars, plain: 0, steering: ClusterSteering { claim, evacuated_permille: 0 } }
}

fn shared(sidecars: u8, permille: u16) -> TestExport {
    export(sidecars, Some(TrafficClaim::Share(permille)))
}

fn cluster(number: u8) -> ClusterName {
    format!("c{number}").parse().expect("a cluster name")
}

fn sidecar(host: u8) -> SidecarId {
    SidecarId::of(([127, 0, 11, host], 15006).into())
}

/// Returns the service as cluster `caller` sees it. Each caller knows another number of gateways.
fn seen_from(caller: u8, exports: &[TestExport]) -> Service {
    let mut seen = service(0, 0, Vec::new());
    let mut steering = Steering::default();
    for (number, export) in (1..).zip(exports) {
        let count = export.sidecars + export.plain;
        if number == caller {
            let instance =
                |host| Endpoint { sidecar_port: (host < export.sidecars).then_some(15006), ..endpoint(host, true) };
            seen.endpoints = (0..count).map(instance).collect();
            steering.own = Some(export.steering);
            continue;
        }
        let backend = remote(number, OtherRegion, &vec![Up; caller.into()], count.into(), count.into());
        let sidecars = Arc::new([SidecarGroup { variant: None, ids: (0..export.sidecars).map(sidecar).collect() }]);
        seen.remotes.push(RemoteBackend { sidecars, ..with_sidecars(backend, 0, 0) });
        steering.others.insert(cluster(number), export.steering);
    }
    let is_steered = exports.iter().any(|export| export.steering != ClusterSteering::default());
    let steering = is_steered.then(|| Arc::new(steering));
    seen.options.has_session_affinity = true;
    Service { portable_affinity: Some(cluster(caller)), steering, ..seen }
}

fn mapping(caller: u8, exports: &[TestExport]) -> Vec<KeyOwner> {
    let plan = plan(&seen_from(caller, exports), PORT, all_usable);
    let table = AffinityTable::new(&plan, &cluster(caller), PORT, |_, destination| match destination.key(PORT) {
        UpstreamKey::Local(address) => (cluster(caller), (address.port() == 15006).then(|| SidecarId::of(address))),
        UpstreamKey::Remote(cluster, _, Selection::Sidecar { id, .. }) => (cluster, Some(id)),
        UpstreamKey::Remote(cluster, ..) => (cluster, None),
    });
    let keys = (0..USERS).map(|user| portable_hash(format!("user{user}").as_bytes()));
    keys.map(|key| table.select(key).expect("an instance").clone()).collect()
}

#[track_caller]
fn assert_near(count: usize, expected: usize) {
    assert!(count.abs_diff(expected) <= 4 * expected.isqrt(), "{count} keys instead of {expected}");
}

#[test]
fn callers_in_all_clusters_map_hash_keys_identically() {
    let mut evacuated = shared(3, 500);
    evacuated.steering.evacuated_permille = 300;
    let cases = [
        vec![export(4, None)],
        vec![export(40, None)],
        vec![TestExport { plain: 5, ..export(3, None) }],
        vec![shared(12, 700), shared(12, 300)],
        // These shares leave a remainder.
        vec![shared(1, 100); 7],
        vec![shared(3, 500), evacuated],
        vec![export(3, Some(TrafficClaim::Priority(2))), export(3, Some(TrafficClaim::Priority(1)))],
    ];
    for (case, exports) in cases.iter().enumerate() {
        let expected = mapping(OUTSIDER, exports);
        for caller in 1..=3 {
            assert!(mapping(caller, exports) == expected, "case {case}, caller {caller}");
        }
    }
}

#[test]
fn adding_an_instance_moves_only_its_share_of_hash_keys() {
    for (mut exports, part) in [
        (vec![export(16, None)], USERS / 17),
        (vec![export(12, None), export(12, None)], USERS / 25),
        (vec![shared(4, 500), shared(12, 500)], USERS / 10),
        (vec![TestExport { plain: 5, ..export(4, None) }], USERS / 10),
    ] {
        let before = mapping(OUTSIDER, &exports);
        let added = (cluster(1), Some(sidecar(exports[0].sidecars)));
        exports[0].sidecars += 1;
        let after = mapping(OUTSIDER, &exports);

        assert!(before.iter().zip(&after).all(|(before, after)| before == after || *after == added));
        assert_near(after.iter().filter(|owner| **owner == added).count(), part);
    }
}

#[test]
fn losing_a_cluster_remaps_only_its_own_hash_keys() {
    let before = mapping(OUTSIDER, &[shared(2, 500), shared(2, 300), shared(2, 200)]);
    let after = mapping(OUTSIDER, &[shared(0, 500), shared(2, 300), shared(2, 200)]);
    assert!(before.iter().zip(&after).all(|(before, after)| (before == after) != (before.0 == cluster(1))));
}

#[test]
fn hash_keys_are_distributed_by_share_priority_and_locality() {
    for (caller, exports, in_second) in [
        (OUTSIDER, [shared(2, 900), shared(8, 100)], USERS / 10),
        (OUTSIDER, [export(2, None), export(6, None)], USERS * 3 / 4),
        (OUTSIDER, [export(2, Some(TrafficClaim::Priority(1))), export(8, Some(TrafficClaim::Priority(2)))], 0),
        (1, [export(2, None), export(8, None)], 0),
    ] {
        assert_near(mapping(caller, &exports).iter().filter(|(owner, _)| *owner == cluster(2)).count(), in_second);
    }
}

#[test]
fn the_mapping_is_the_same_in_every_release() {
    let expected = [(1, 3), (2, 1), (1, 1), (1, 1), (2, 1), (2, 1), (2, 2), (2, 0), (2, 3), (1, 3)];
    let expected = expected.map(|(number, host)| (cluster(number), Some(sidecar(host))));
    assert_eq!(mapping(OUTSIDER, &[shared(4, 700), shared(4, 300)])[..expected.len()], expected);
}
