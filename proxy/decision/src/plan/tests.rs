//! Plans over one service with local endpoints and remote clusters at every distance.

mod affinity;
mod lookup;

use std::collections::{BTreeMap, BTreeSet};
use std::net::IpAddr;

use isthmus_model::health::Reach;
use isthmus_model::name::ServiceName;
use isthmus_model::rules::traffic::TrafficPolicy;
use isthmus_model::service::selection::{SidecarGroup, SidecarGroups, SidecarId, VariantId};
use isthmus_model::service::{AppProtocol, Capacity, ServicePort};
use isthmus_model::view::{Extent, GatewayEndpoint, RemoteCluster};
use proptest::prelude::*;

use super::*;

pub(super) const PORT: u16 = 9080;

/// Plans for a client whose zone and node are unknown.
fn plan(service: &Service, port: u16, usable: impl Fn(&UpstreamKey) -> bool) -> LocalityPlan {
    super::plan(service, port, None, usable)
}

fn name() -> ServiceName {
    "shop/reviews".parse().expect("a service name")
}

fn locality() -> Locality {
    "us-east-1".parse().expect("a locality")
}

fn endpoint(host: u8, ready: bool) -> Endpoint {
    Endpoint {
        address: [127, 0, 11, host].into(),
        ports: BTreeMap::from([(PORT, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/reviews".parse().expect("a workload"),
        ready,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    }
}

/// Returns a remote cluster with one gateway per element of `reaches`. `number` makes its name and addresses unique.
pub(super) fn remote(number: u8, proximity: Proximity, reaches: &[Reach], ready: u32, total: u32) -> RemoteBackend {
    let gateway = |(index, reach): (usize, &Reach)| {
        let index = u8::try_from(index).expect("few gateways");
        let east_west = SocketAddr::from(([127, 1, number, index], 15443));
        let name = format!("gw-{index}").parse().expect("a label");
        (
            NodeId::from(number) * 100 + NodeId::from(index),
            GatewayEndpoint {
                name,
                east_west,
                reach: *reach,
                has_health_stream: true,
                fallbacks: Vec::new(),
                is_indirect: false,
                is_refusing: false,
            },
        )
    };
    let cluster = RemoteCluster {
        trust: Default::default(),
        name: format!("c{number}").parse().expect("a cluster name"),
        locality: locality(),
        proximity,
        gateways: reaches.iter().enumerate().map(gateway).collect(),
    };
    RemoteBackend {
        cluster: Arc::new(cluster),
        ports: vec![PORT],
        identities: BTreeSet::new(),
        gateway_terminates_tls: false,
        capacity: Capacity { ready, total },
        variant: None,
        sidecars: SidecarGroups::default(),
    }
}

/// Returns a service with `total` local endpoints, of which `ready` are ready, and with `remotes`.
pub(super) fn service(ready: u8, total: u8, remotes: Vec<RemoteBackend>) -> Service {
    Service {
        vip: Some([127, 11, 0, 1].into()),
        ports: vec![ServicePort { name: None, port: PORT, protocol: AppProtocol::Http }],
        federated: true,
        exported_here: true,
        endpoints: (0..total).map(|host| endpoint(host, host < ready)).collect(),
        remotes,
        ..Service::new(name())
    }
}

fn shares(plan: &LocalityPlan) -> Vec<(Proximity, u32)> {
    plan.levels.iter().map(|level| (level.proximity, level.share)).collect()
}

fn all_usable(_: &UpstreamKey) -> bool {
    true
}

use Proximity::{OtherRegion, SameCluster, SamePlace, SameRegion, SameZone};
use Reach::{Down, Unknown, Up};

#[test]
fn a_healthy_cluster_keeps_all_of_its_traffic() {
    let service = service(3, 3, vec![remote(1, OtherRegion, &[Up], 10, 10)]);
    let plan = plan(&service, PORT, all_usable);
    assert_eq!(shares(&plan), [(SameCluster, 1_000), (OtherRegion, 0)]);
    assert_eq!(plan.levels[0].destinations.len(), 3);
}

#[test]
fn traffic_spills_proportionally_once_over_two_sevenths_of_instances_are_lost() {
    let at = |ready| shares(&plan(&service(ready, 10, vec![remote(1, OtherRegion, &[Up], 5, 5)]), PORT, all_usable));
    assert_eq!(at(8), [(SameCluster, 1_000), (OtherRegion, 0)]);
    assert_eq!(at(7), [(SameCluster, 980), (OtherRegion, 20)]);
    assert_eq!(at(5), [(SameCluster, 700), (OtherRegion, 300)]);
    assert_eq!(at(1), [(SameCluster, 140), (OtherRegion, 860)]);
    assert_eq!(at(0), [(OtherRegion, 1_000)]);
}

#[test]
fn overflow_goes_to_the_nearest_level_with_capacity() {
    let remotes = vec![
        remote(1, SameZone, &[Up], 1, 10),
        remote(2, SameRegion, &[Up], 5, 10),
        remote(3, OtherRegion, &[Up], 10, 10),
    ];
    let plan = plan(&service(1, 10, remotes), PORT, all_usable);
    assert_eq!(shares(&plan), [(SameCluster, 140), (SameZone, 140), (SameRegion, 700), (OtherRegion, 20)]);
}

#[test]
fn shares_are_normalized_when_total_capacity_is_insufficient() {
    let plan = plan(&service(1, 10, vec![remote(1, OtherRegion, &[Up], 2, 10)]), PORT, all_usable);
    assert_eq!(shares(&plan), [(SameCluster, 334), (OtherRegion, 666)]);
}

fn at(locality: &str, remote: RemoteBackend) -> RemoteBackend {
    let locality = locality.parse().expect("valid");
    RemoteBackend { cluster: Arc::new(RemoteCluster { locality, ..RemoteCluster::clone(&remote.cluster) }), ..remote }
}

#[test]
fn a_policy_divides_the_requests_among_localities() {
    let share = |region: &str, permille| LocalityShare {
        region: Some(region.parse().expect("valid")),
        zone: None,
        own: region == "r1",
        permille,
    };
    let policy = TrafficPolicy {
        shares: vec![share("r1", 700), share("r2", 200), share("r3", 100)],
        ..TrafficPolicy::default()
    };
    let remotes = [("r4", SameRegion), ("r2", OtherRegion), ("r3", OtherRegion)].into_iter().enumerate();
    let remotes = remotes.map(|(number, (region, proximity))| {
        at(region, remote(u8::try_from(number).expect("few"), proximity, &[Up], 5, 5))
    });
    let divided = Service { traffic: Arc::new(policy), ..service(10, 10, remotes.collect()) };
    let of = |ready: u8| {
        let endpoints = (0..10).map(|host| endpoint(host, host < ready)).collect();
        shares(&plan(&Service { endpoints, ..divided.clone() }, PORT, all_usable))
    };
    assert_eq!(of(10), [(SameCluster, 700), (OtherRegion, 200), (OtherRegion, 100)], "r4 gets none");
    assert_eq!(of(5), [(SameCluster, 621), (OtherRegion, 253), (OtherRegion, 126)]);
    assert_eq!(of(0), [(OtherRegion, 667), (OtherRegion, 333)]);
    // A call restricted to the local cluster never goes to another.
    let traffic = Arc::new(TrafficPolicy { shares: vec![share("r2", 1_000)], ..TrafficPolicy::default() });
    let elsewhere = Arc::new(Service { traffic, ..divided });
    assert_eq!(shares(&plan(&elsewhere, PORT, all_usable)), [(OtherRegion, 1_000)]);
    let own = elsewhere.for_extent(Extent::Cluster);
    assert_eq!(shares(&plan(&own, PORT, all_usable)), [(SameCluster, 1_000)]);
}

#[test]
fn only_level_gets_all_traffic_even_with_minimal_capacity() {
    let plan = plan(&service(0, 0, vec![remote(1, OtherRegion, &[Up], 1, 10_000)]), PORT, all_usable);
    assert_eq!(shares(&plan), [(OtherRegion, 1_000)]);
}

#[test]
fn cluster_share_depends_on_instances_and_not_on_gateway_count() {
    let remotes = |gateways: &[Reach]| {
        vec![
            remote(1, SameRegion, &[Up], 10, 10),
            remote(2, SameRegion, gateways, 0, 10),
            remote(3, OtherRegion, &[Up], 1, 1),
        ]
    };
    let expected = [(SameRegion, 700), (OtherRegion, 300)];
    assert_eq!(shares(&plan(&service(0, 0, remotes(&[Up])), PORT, all_usable)), expected);
    assert_eq!(shares(&plan(&service(0, 0, remotes(&[Up; 5])), PORT, all_usable)), expected);
}

#[test]
fn down_gateways_are_skipped_and_those_with_unknown_health_are_used() {
    let remotes = vec![remote(1, SameRegion, &[Down, Up], 4, 4), remote(2, SameRegion, &[Unknown], 1, 1)];
    let plan = plan(&service(0, 0, remotes), PORT, all_usable);
    let nodes: Vec<NodeId> = plan.levels[0]
        .destinations
        .iter()
        .filter_map(|destination| match destination {
            Upstream::Remote { node, .. } => Some(*node),
            Upstream::Local(_) => None,
        })
        .collect();
    assert_eq!(nodes, [101, 200]);
}

#[test]
fn ejected_destinations_lose_their_share_to_the_next_level() {
    let service = service(2, 2, vec![remote(1, OtherRegion, &[Up], 1, 1)]);
    let ejected = service.endpoints[0].clone();
    let ejected = Upstream::Local(ejected).key(PORT);
    let plan = plan(&service, PORT, |key| *key != ejected);
    assert_eq!(shares(&plan), [(SameCluster, 700), (OtherRegion, 300)]);
    assert!(plan.levels[0].destinations.iter().all(|destination| destination.key(PORT) != ejected));
}

#[test]
fn mostly_ejected_level_enters_panic_mode_unless_others_have_capacity() {
    let suspected = |last: u8| move |key: &UpstreamKey| !matches!(key, UpstreamKey::Local(at) if at.ip() <= IpAddr::from([127, 0, 11, last]));
    let destinations = |service: &Service, last: u8| plan(service, PORT, suspected(last)).levels[0].destinations.len();
    let alone = service(10, 10, vec![]);
    assert_eq!(destinations(&alone, 3), 6, "four of ten are suspected, six take it");
    assert_eq!(destinations(&alone, 6), 10, "seven of ten");
    let helped = service(10, 10, vec![remote(1, Proximity::OtherRegion, &[Reach::Up], 10, 10)]);
    assert_eq!(destinations(&helped, 6), 3, "the others can take the rest");
}

#[test]
fn ejections_are_ignored_when_no_destination_is_usable() {
    let service = service(1, 1, vec![remote(1, OtherRegion, &[Down], 1, 1)]);
    assert_eq!(shares(&plan(&service, PORT, |_| false)), [(SameCluster, 1_000)]);
    let down = self::service(0, 0, vec![remote(1, OtherRegion, &[Down], 1, 1)]);
    assert_eq!(shares(&plan(&down, PORT, |_| false)), [(OtherRegion, 1_000)], "a cluster that is down is tried too");
}

#[test]
fn topology_preference_puts_same_zone_or_node_instances_first() {
    let mut service = service(10, 10, vec![remote(1, OtherRegion, &[Up], 5, 5)]);
    let endpoints = service.endpoints.iter().enumerate();
    let placed =
        endpoints.map(|(at, endpoint)| Endpoint { place: Some(["a", "b"][at % 2].into()), ..endpoint.clone() });
    service.endpoints = placed.collect();
    service.options.preference = Preference::Zone;
    let shares_at = |service: &Service, here| shares(&super::plan(service, PORT, here, all_usable));
    assert_eq!(shares_at(&service, Some("a")), [(SamePlace, 1_000), (SameCluster, 0), (OtherRegion, 0)]);
    assert_eq!(shares_at(&service, Some("c")), [(SameCluster, 1_000), (OtherRegion, 0)]);
    service.options.preference = Preference::OnlyNode;
    assert_eq!(shares_at(&service, Some("a")), [(SamePlace, 1_000)]);
    assert_eq!(shares_at(&service, Some("c")), []);
    assert_eq!(shares_at(&service, None), [(SameCluster, 1_000), (OtherRegion, 0)], "the client's node is not known");
}

#[test]
fn plan_is_empty_without_ready_instances() {
    let service = service(0, 3, vec![remote(1, OtherRegion, &[Up], 0, 5), remote(2, SameZone, &[], 5, 5)]);
    let plan = plan(&service, PORT, all_usable);
    assert!(plan.levels.is_empty());
    assert_eq!(plan.failover_order(0).count(), 0);
}

#[test]
fn only_destinations_with_the_port_are_planned() {
    let mut service = service(1, 1, vec![remote(1, OtherRegion, &[Up], 1, 1)]);
    service.remotes[0].ports = vec![PORT, 9090];
    assert_eq!(shares(&plan(&service, 9090, all_usable)), [(OtherRegion, 1_000)]);
    assert!(plan(&service, 1, all_usable).levels.is_empty());
}

#[test]
fn first_level_is_chosen_by_share_and_fallbacks_by_proximity() {
    let remotes = vec![remote(1, SameZone, &[Up], 5, 10), remote(2, OtherRegion, &[Up], 9, 10)];
    let plan = plan(&service(1, 10, remotes), PORT, all_usable);
    let mut counted: BTreeMap<Proximity, u32> = BTreeMap::new();
    for random in 0..WHOLE {
        let order: Vec<Proximity> = plan.failover_order(random).map(|level| level.proximity).collect();
        *counted.entry(order[0]).or_default() += 1;
        assert_eq!(order.len(), 3, "every level is tried");
        assert!(order[1] < order[2], "the others nearest first");
    }
    assert_eq!(counted.into_iter().collect::<Vec<_>>(), shares(&plan));
    assert_eq!(plan.failover_order(WHOLE).next(), plan.failover_order(0).next(), "any random number will do");
}

#[test]
fn weights_divide_a_cluster_among_its_gateways_and_are_never_zero() {
    let weights = |gateways: &[Reach], ready| -> Vec<u32> {
        let plan = plan(&service(0, 0, vec![remote(1, OtherRegion, gateways, ready, ready)]), PORT, all_usable);
        plan.levels.iter().flat_map(|level| &level.destinations).map(Upstream::weight).collect()
    };
    assert_eq!(weights(&[Up, Up], 10), [5, 5]);
    assert_eq!(weights(&[Up, Up, Up], 1), [1, 1, 1]);
    assert_eq!(weights(&[Up], u32::MAX), [u32::MAX]);
}

/// Gives the backend named sidecars: `sidecars` of one variant, and `others` of another.
pub(super) fn with_sidecars(backend: RemoteBackend, sidecars: u64, others: u64) -> RemoteBackend {
    let group = |variant, ids: std::ops::Range<u64>| SidecarGroup { variant, ids: ids.map(SidecarId).collect() };
    let groups = [group(Some(VariantId(1)), 0..sidecars), group(Some(VariantId(2)), 100..100 + others)];
    RemoteBackend { sidecars: Arc::new(groups), ..backend }
}

fn selections(plan: &LocalityPlan) -> Vec<(Selection, u32)> {
    let all = plan.levels.iter().flat_map(|level| &level.destinations);
    let selection = |upstream: &Upstream| match upstream {
        Upstream::Remote { selection, .. } => (selection.clone(), upstream.weight()),
        Upstream::Local(_) => unreachable!("all are elsewhere"),
    };
    all.map(selection).collect()
}

#[test]
fn remote_sidecars_are_separate_destinations() {
    let backend =
        |sidecars, others, ready| with_sidecars(remote(1, OtherRegion, &[Up, Up], ready, ready), sidecars, others);
    let of = |backend| selections(&plan(&service(0, 0, vec![backend]), PORT, all_usable));
    let sidecar = |id| (Selection::Sidecar { id: SidecarId(id), variant: None }, 1);
    assert_eq!(of(backend(2, 1, 3)), [sidecar(0), sidecar(1), sidecar(100)]);
    let others = (Selection::Plain { variant: None, clients: None }, 4);
    assert_eq!(of(backend(2, 0, 10)), [sidecar(0), sidecar(1), others.clone(), others], "eight, behind two gateways");
    let variant = Some(VariantId(2));
    assert_eq!(
        of(RemoteBackend { variant, ..backend(2, 1, 1) }),
        [(Selection::Sidecar { id: SidecarId(100), variant }, 1)],
        "a subset's own"
    );
}

#[test]
fn remote_sidecars_are_reached_only_through_usable_gateways() {
    let backend = with_sidecars(remote(1, OtherRegion, &[Up, Up, Down], 20, 20), 20, 0);
    let gateways = |usable: &dyn Fn(&UpstreamKey) -> bool| -> BTreeSet<SocketAddr> {
        let plan = plan(&service(0, 0, vec![backend.clone()]), PORT, usable);
        assert_eq!((shares(&plan), plan.levels[0].destinations.len()), (vec![(OtherRegion, 1_000)], 20));
        plan.levels[0].destinations.iter().map(|destination| destination.key(PORT).address()).collect()
    };
    let [first, second] = [0, 1].map(|index| SocketAddr::from(([127, 1, 1, index], 15443)));
    assert_eq!(gateways(&all_usable), BTreeSet::from([first, second]));
    let without_first =
        |key: &UpstreamKey| *key != UpstreamKey::Remote("c1".parse().expect("valid"), first, Selection::ALL);
    assert_eq!(gateways(&without_first), BTreeSet::from([second]));
}

#[test]
fn service_with_session_affinity_selects_at_most_16_individual_sidecars() {
    let of = |sidecars: u32| {
        let backend = with_sidecars(remote(1, OtherRegion, &[Up], sidecars, sidecars), sidecars.into(), 0);
        let mut service = service(0, 0, vec![backend]);
        service.options.has_session_affinity = true;
        selections(&plan(&service, PORT, all_usable)).len()
    };
    assert_eq!((of(16), of(17)), (16, 1));
}

#[test]
fn upstream_key_is_the_dialed_address() {
    let meshed = endpoint(21, true);
    let plain = Endpoint { sidecar_port: None, ..meshed.clone() };
    assert_eq!(Upstream::Local(meshed).key(PORT), UpstreamKey::Local(([127, 0, 11, 21], 15006).into()));
    assert_eq!(Upstream::Local(plain).key(PORT), UpstreamKey::Local(([127, 0, 11, 21], 8080).into()));
}

fn any_remote(number: u8) -> impl Strategy<Value = RemoteBackend> {
    let proximity = prop::sample::select(vec![SameZone, SameRegion, OtherRegion]);
    let reaches = prop::collection::vec(prop::sample::select(vec![Unknown, Up, Down]), 0..4);
    let instances = || prop_oneof![0..20_u32, Just(u32::MAX)];
    (proximity, reaches, instances(), instances())
        .prop_map(move |(proximity, reaches, ready, total)| remote(number, proximity, &reaches, ready, total))
}

fn any_service() -> impl Strategy<Value = Service> {
    let remotes = (0..5_u8).map(|number| prop::option::of(any_remote(number))).collect::<Vec<_>>();
    (0..12_u8, 0..12_u8, remotes).prop_map(|(ready, total, remotes)| {
        let mut remotes: Vec<RemoteBackend> = remotes.into_iter().flatten().collect();
        remotes.sort_by_key(|remote| remote.cluster.proximity);
        service(ready.min(total), total, remotes)
    })
}

proptest! {
    #[test]
    fn shares_sum_to_the_total_and_levels_are_sorted_and_non_empty(service in any_service(), ejected in 0..12_u8) {
        let usable = |key: &UpstreamKey| match key {
            UpstreamKey::Local(address) => address.ip() != IpAddr::from([127, 0, 11, ejected]),
            UpstreamKey::Remote(..) => true,
        };
        let plan = plan(&service, PORT, usable);
        if !plan.levels.is_empty() {
            prop_assert_eq!(plan.levels.iter().map(|level| level.share).sum::<u32>(), WHOLE);
        }
        prop_assert!(plan.levels.is_sorted_by(|a, b| a.proximity < b.proximity));
        prop_assert!(plan.levels.iter().all(|level| !level.destinations.is_empty()));
        // There is a plan exactly if some instance is ready.
        let ready = service.endpoints.iter().any(|endpoint| endpoint.ready)
            || service.remotes.iter().any(|r| r.capacity.ready > 0 && !r.cluster.gateways.is_empty());
        prop_assert_eq!(plan.levels.is_empty(), !ready);
    }

    #[test]
    fn more_ready_local_instances_never_reduce_the_local_share(ready in 0..11_u8, remote_ready in 1..10_u32) {
        let local_share = |ready| {
            let plan = plan(&service(ready, 12, vec![remote(1, OtherRegion, &[Up], remote_ready, 10)]), PORT, all_usable);
            plan.levels.iter().find(|level| level.proximity == SameCluster).map_or(0, |level| level.share)
        };
        prop_assert!(local_share(ready) <= local_share(ready + 1));
    }
}
