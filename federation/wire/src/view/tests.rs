//! A property test of the protocol over random federations, and the views that other tests start from.

mod policies;
mod refusals;
mod routes;
mod updates;

use std::collections::{BTreeMap, BTreeSet};
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use isthmus_model::health::{Reach, ReplicaFreshness};
use isthmus_model::name::ClusterName;
use isthmus_model::registry::Epoch;
use isthmus_model::rules::FORM;
use isthmus_model::rules::http::ServiceRoutes;
use isthmus_model::rules::traffic::{Affinity, LocalityShare, TrafficPolicy};
use isthmus_model::service::headless::NamedInstance;
use isthmus_model::service::selection::{SidecarGroup, SidecarId, VariantId};
use isthmus_model::service::{
    AppProtocol, Capacity, EffectiveOptions, Endpoint, Preference, ServicePort, TrafficClaim,
};
use isthmus_model::value::digest::Digest;
use isthmus_model::value::map::OrdMap;
use isthmus_model::value::time::UnixMillis;
use isthmus_model::view::{
    ClusterSteering, Coverage, GatewayEndpoint, InstancesByCluster, Members, NamedCluster, PolicyTarget, RemoteBackend,
    RemoteCluster, RemoteVariant, Service, Site, Steering, View,
};
use proptest::collection::{btree_map, btree_set, hash_set, vec};
use proptest::prelude::*;
use prost::Message;

use super::*;
use policies::{authentications, authorizations};

type Clusters = isthmus_model::value::map::OrdMap<ClusterName, Arc<RemoteCluster>>;

const OWN_ADDRESS: [u8; 4] = [127, 1, 0, 1];

pub(super) fn site() -> Site {
    let valid = "valid";
    Site {
        federation: "acme.mesh".parse().expect(valid),
        cluster: "own".parse().expect(valid),
        locality: "r0/a".parse().expect(valid),
    }
}

pub(super) fn start() -> View {
    let coverage = Coverage::Partial { absent: HashSet::new(), absent_addresses: HashSet::new() };
    View::empty(site(), coverage)
}

pub(super) fn service_name(number: u8) -> ServiceName {
    format!("shop/s{number}").parse().expect("valid")
}

/// Virtual addresses move between services as `shift` changes, so that one may be taken over by another.
fn vip(number: u8, shift: u8) -> IpAddr {
    [10, 0, 0, (number + shift) % 8].into()
}

fn clusters() -> impl Strategy<Value = Clusters> {
    let reach = prop_oneof![Just(Reach::Unknown), Just(Reach::Up), Just(Reach::Down)];
    let gateway = (1..3_u16, reach).prop_map(|(port, reach)| GatewayEndpoint {
        name: "gw".parse().expect("valid"),
        east_west: SocketAddr::from(([127, 0, 0, 1], port)),
        reach,
        has_health_stream: reach == Reach::Up,
        fallbacks: Vec::new(),
        is_indirect: false,
        is_refusing: reach == Reach::Down,
    });
    let locality = prop::sample::select(vec!["r0/a", "r0/b", "r0", "r1/a"]);
    btree_map(0..4_u8, (locality, btree_map(1..4_u64, gateway, 0..3)), 0..4).prop_map(|clusters| {
        let cluster = |(number, (locality, gateways)): (u8, (&str, BTreeMap<u64, GatewayEndpoint>))| {
            let name: ClusterName = format!("c{number}").parse().expect("valid");
            let locality = locality.parse().expect("valid");
            let proximity = site().locality.proximity(&locality);
            (name.clone(), Arc::new(RemoteCluster { trust: Default::default(), name, locality, proximity, gateways }))
        };
        clusters.into_iter().map(cluster).collect()
    })
}

fn endpoint() -> impl Strategy<Value = Endpoint> {
    let ports = btree_map(80..82_u16, 8080..8083_u16, 0..3);
    // Only ready endpoints are probed.
    let state =
        prop_oneof![Just((false, BTreeSet::new())), btree_set(80..82_u16, 0..3).prop_map(|silent| (true, silent))];
    let sidecars = (prop::option::of(Just(15006)), btree_set(80..82_u16, 0..3));
    (1..5_u8, ports, sidecars, state).prop_map(|(host, ports, (sidecar_port, istio_ports), (ready, silent))| {
        let address = [127, 1, 0, host].into();
        let workload = "shop/default".parse().expect("valid");
        Endpoint {
            address,
            ports,
            sidecar_port,
            workload,
            ready,
            silent,
            secondary: !ready,
            unconfirmed: false,
            istio_ports,
            place: (!ready).then(|| "a".into()),
            labels: None,
        }
    })
}

/// The default policy, or one that differs in one part.
fn traffic() -> impl Strategy<Value = Arc<TrafficPolicy>> {
    (0..11_u8, 1..3_usize).prop_map(|(part, value)| {
        let mut policy = TrafficPolicy::default();
        match part {
            0 => policy.outliers.server_errors = u32::try_from(value).expect("small"),
            1 => policy.limits.requests = value,
            2 => policy.retries.saved_max = 0,
            3 => policy.warmup.slow_start = Duration::from_millis(value as u64),
            4 => policy.affinity = Some(Affinity::Header("x-user".to_owned())),
            5 => {
                let given = (value == 1).then(|| ("/a".to_owned(), Duration::from_secs(60)));
                policy.affinity = Some(Affinity::Cookie { name: "user".to_owned(), given });
            }
            6 => policy.affinity = Some(Affinity::Address),
            7 => policy.next_region = Some("r2".parse().expect("valid")),
            8 => {
                let share = |region: Option<&str>| LocalityShare {
                    region: region.map(|region| region.parse().expect("valid")),
                    zone: None,
                    own: region.is_none(),
                    permille: 500,
                };
                policy.shares = vec![share(None), share(Some("r2"))];
            }
            9 => {
                let mut port = TrafficPolicy::default();
                port.limits.requests = value;
                policy.ports = BTreeMap::from([(80, Arc::new(port))]);
            }
            _ => {}
        }
        Arc::new(policy)
    })
}

/// Headless instances at addresses that the local cluster does not use.
fn headless() -> impl Strategy<Value = Option<InstancesByCluster>> {
    let instance = |number: u8| NamedInstance {
        hostname: format!("db-{number}").parse().expect("valid"),
        address: [127, 2, 0, number].into(),
        ports: BTreeMap::from([(80, 8080)]),
        addressable: false,
    };
    let instances = vec(0..4_u8, 0..3).prop_map(move |numbers| numbers.into_iter().map(instance).collect::<Arc<[_]>>());
    let cluster = (0..4_u8).prop_map(|number| format!("c{number}").parse().expect("valid"));
    prop::option::weighted(0.2, btree_map(cluster, instances, 0..3))
}

/// A service without name, address and links.
fn offer() -> impl Strategy<Value = (Service, BTreeMap<u8, (bool, u32)>)> {
    let protocol = prop_oneof![
        Just(AppProtocol::Tcp),
        Just(AppProtocol::Http),
        Just(AppProtocol::Http2),
        Just(AppProtocol::Detect)
    ];
    let port = (prop::option::of(Just("web")), 80..82_u16, protocol).prop_map(|(name, port, protocol)| ServicePort {
        name: name.map(|name| name.parse().expect("valid")),
        port,
        protocol,
    });
    let remotes = btree_map(0..4_u8, (any::<bool>(), 0..3_u32), 0..4);
    let subset = (btree_set((1..5_u8).prop_map(|host| [127, 1, 0, host].into()), 0..3), traffic());
    let subset = subset.prop_map(|(addresses, traffic)| Members {
        addresses,
        elsewhere: std::vec![],
        traffic,
        confinement: None,
    });
    let subsets = btree_map(prop_oneof![Just("v1"), Just("v2")], subset, 0..3);
    let treated = (traffic(), routes::routes(), headless(), subsets);
    (vec(port, 0..3), any::<(bool, bool, bool)>(), vec(endpoint(), 0..3), remotes, treated).prop_map(
        |(
            ports,
            (federated, exported_here, has_session_affinity),
            endpoints,
            remotes,
            (traffic, routes, headless, subsets),
        )| {
            let subsets = subsets.into_iter().map(|(name, subset)| (name.parse().expect("valid"), subset)).collect();
            let name = service_name(0);
            let vip = federated.then(|| [0, 0, 0, 0].into());
            let endpoints = endpoints.into();
            let preference = if has_session_affinity { Preference::OnlyNode } else { Preference::Zone };
            let service = Service {
                vip,
                ports,
                federated,
                exported_here,
                endpoints,
                traffic,
                routes,
                headless,
                options: EffectiveOptions { has_session_affinity, preference, ..EffectiveOptions::default() },
                portable_affinity: exported_here.then(|| site().cluster),
                ..Service::new(name)
            };
            (service.with_subsets(&subsets), remotes)
        },
    )
}

/// Fills in `steering`, `named_clusters` and `protocol_conflict_ports` from the randomly generated fields of `service`.
fn add_steering(service: &mut Service, shift: u8) {
    let steered = || service.remotes.iter().filter(|remote| remote.gateway_terminates_tls);
    let standing = |remote: &RemoteBackend| {
        let claim = if shift == 0 { TrafficClaim::Share(125) } else { TrafficClaim::Priority(2) };
        (
            remote.cluster.name.clone(),
            ClusterSteering { claim: Some(claim), evacuated_permille: 500 * remote.capacity.ready },
        )
    };
    let own = service.exported_here.then(ClusterSteering::default);
    let others = steered().map(standing).collect();
    let standby_after = service.exported_here.then_some(std::time::Duration::from_millis(1_500));
    let steering = Steering {
        own,
        others,
        standby_after,
        prefers_local: service.options.has_session_affinity,
        ..Steering::default()
    };
    service.named_clusters =
        steered().map(|remote| NamedCluster::new(&service.name, remote.cluster.name.clone(), false, None)).collect();
    service.is_private = !service.exported_here && !service.endpoints.is_empty();
    service.contested_ports = steered().take(1).map(|_| 80).collect();
    service.steering = (!steering.others.is_empty()).then(|| Arc::new(steering));
}

fn link(
    mut service: Service,
    number: u8,
    shift: u8,
    remotes: &BTreeMap<u8, (bool, u32)>,
    clusters: &Clusters,
) -> Service {
    let remote = |(number, (terminated, ready)): (&u8, &(bool, u32))| {
        let cluster = clusters.get(format!("c{number}").as_str())?.clone();
        let identities = BTreeSet::from(["shop/default".parse().expect("valid")]);
        let capacity = Capacity { ready: *ready, total: 2 };
        Some(RemoteBackend {
            cluster,
            ports: std::vec![80],
            identities,
            gateway_terminates_tls: *terminated,
            capacity,
            variant: None,
            sidecars: Arc::new([SidecarGroup { variant: None, ids: vec![SidecarId((*ready).into())] }]),
        })
    };
    service.remotes = remotes.iter().filter_map(remote).collect();
    service.remotes.sort_by(|a, b| (a.cluster.proximity, &a.cluster.name).cmp(&(b.cluster.proximity, &b.cluster.name)));
    service.name = service_name(number);
    service.vip = service.vip.map(|_| vip(number, shift));
    add_steering(&mut service, shift);
    let variant = |remote: &RemoteBackend| RemoteVariant {
        cluster: remote.cluster.name.clone(),
        variant: remote.gateway_terminates_tls.then_some(VariantId(7)),
        capacity: remote.capacity,
    };
    let mut subsets = service.known_subsets();
    for members in subsets.values_mut() {
        members.elsewhere = service.remotes.iter().map(variant).collect();
    }
    service.with_subsets(&subsets)
}

/// A gateway's view, with every index and link as [`isthmus_model::view::Sources::build`] makes them.
fn full() -> impl Strategy<Value = View> {
    let agreement = prop_oneof![
        Just(ReplicaFreshness::default()),
        (1..3_u64).prop_map(|at| ReplicaFreshness { leader: Some(site().cluster), stale_since: Some(UnixMillis(at)) })
    ];
    let services = btree_map(0..8_u8, offer(), 0..8);
    let trust = (vec(vec(any::<u8>(), 0..3), 0..2), vec(0..3_u8, 0..3));
    let ports = vec((1..4_u16).prop_map(|port| SocketAddr::from(([127, 0, 0, 1], port))), 0..3);
    let epoch = (0..2_u64, 0..3_u64);
    let sent = (ports, epoch, authorizations(), authentications());
    (clusters(), services, trust, agreement, 0..2_u8, any::<u64>(), sent).prop_map(
        |(clusters, offers, (roots, denied), agreement, shift, generation, sent)| {
            let (ports, (restored_at, revision), authorizations, authentications) = sent;
            let services: Vec<Service> = offers
                .into_iter()
                .map(|(number, (service, remotes))| link(service, number, shift, &remotes, &clusters))
                .collect();
            let empty = View::empty(site(), Coverage::Complete);
            let roots = roots.into();
            let denied = Arc::new(denied.into_iter().map(|key| Digest([key; 32])).collect());
            let control_ports = ports.into();
            let epoch = Epoch { restored_at: UnixMillis(restored_at), revision };
            let known = View { generation, clusters, roots, denied, agreement, ..empty };
            View { control_ports, epoch, authorizations, authentications, ..known }.with_services(services)
        },
    )
}

fn asked() -> impl Strategy<Value = Asked> {
    let services = hash_set((0..10_u8).prop_map(service_name), 0..5);
    let addresses = hash_set((0..8_u8).prop_map(|number| vip(number, 0)), 0..4);
    (services, addresses, prop::option::of(Just(OWN_ADDRESS.into()))).prop_map(|(services, addresses, own_address)| {
        Asked {
            services,
            addresses,
            own_address,
            second_address: None,
            workload: Some("shop/default".parse().expect("valid")),
            rules_form: FORM,
            external_hosts: true,
        }
    })
}

/// Checks that every subscription is answered, and that everything in the sidecar's view matches the full view.
fn check_answers(view: &View, full: &View, asked: &Asked) -> Result<(), TestCaseError> {
    let Coverage::Partial { absent, absent_addresses } = &view.coverage else {
        return Err(TestCaseError::fail("the view of a sidecar is partial"));
    };
    for name in &asked.services {
        prop_assert_eq!(view.services.get(name), full.services.get(name));
        prop_assert_eq!(absent.contains(name), !full.services.contains_key(name));
    }
    for address in &asked.addresses {
        prop_assert_eq!(view.vips.get(address), full.vips.get(address));
        prop_assert_eq!(absent_addresses.contains(address), !full.vips.contains_key(address));
    }
    for (name, service) in &full.services {
        let own = service.endpoints.iter().any(|endpoint| Some(endpoint.address) == asked.own_address);
        prop_assert!(!own || view.services.contains_key(name));
    }
    let here = PolicyTarget::Workload(None, OWN_ADDRESS.into());
    let there = asked.own_address.map(|own| PolicyTarget::Workload(asked.workload.as_ref(), own));
    let own = full.services.values().flat_map(|service| service.endpoints.iter().flat_map(|one| one.ports.values()));
    for port in own.copied().chain([1]) {
        let about = there.into_iter().flat_map(|target| full.access_rules_for(target, port));
        prop_assert_eq!(view.access_rules_for(here, port).collect::<Vec<_>>(), about.collect::<Vec<_>>());
        let about = there.into_iter().flat_map(|target| full.jwt_rules_for(target, port));
        prop_assert_eq!(view.jwt_rules_for(here, port).collect::<Vec<_>>(), about.collect::<Vec<_>>());
    }
    for (name, service) in &view.services {
        prop_assert_eq!(full.services.get(name), Some(service));
        for endpoint in service.endpoints.iter().filter(|endpoint| !endpoint.is_in_mesh()) {
            for address in endpoint.ports.values().map(|port| SocketAddr::new(endpoint.address, *port)) {
                prop_assert_eq!(view.direct_policies_at(name, address), full.direct_policies_at(name, address));
            }
        }
        for remote in &service.remotes {
            prop_assert!(Arc::ptr_eq(&remote.cluster, &view.clusters[&remote.cluster.name]));
        }
    }
    prop_assert_eq!(
        (&view.clusters, &view.roots, &view.denied, &view.agreement, &view.control_ports),
        (&full.clusters, &full.roots, &full.denied, &full.agreement, &full.control_ports)
    );
    Ok(())
}

proptest! {
    #[test]
    fn applying_deltas_reproduces_each_view(steps in vec((full(), asked()), 1..6)) {
        let mut gateway_has = start();
        let mut sidecar_has = start();
        let mut known = Asked::default();
        for (full, asked) in steps {
            known.services.extend(asked.services);
            known.addresses.extend(asked.addresses);
            known.own_address = known.own_address.or(asked.own_address);
            known.workload = asked.workload;
            known.rules_form = asked.rules_form;
            let (to, update) = difference(&gateway_has, &full, &known);
            if let Some(update) = update {
                let received = control::Update::decode(&*update.encode_to_vec()).expect("own message");
                sidecar_has = apply(&sidecar_has, received).expect("own message");
            }
            prop_assert_eq!(&sidecar_has, &to);
            check_answers(&sidecar_has, &full, &known)?;
            let (again, nothing) = difference(&to, &full, &known);
            prop_assert_eq!((&again, nothing), (&to, None));
            gateway_has = to;
        }
    }

    #[test]
    fn applying_arbitrary_bytes_does_not_panic(bytes in vec(any::<u8>(), 0..200)) {
        if let Ok(update) = control::Update::decode(&*bytes) {
            drop(apply(&start(), update));
        }
    }
}

fn one_cluster(reach: Reach) -> Clusters {
    let name = "gw".parse().expect("valid");
    let east_west = ([127, 0, 0, 1], 15443).into();
    let gateway = GatewayEndpoint {
        name,
        east_west,
        reach,
        has_health_stream: true,
        fallbacks: Vec::new(),
        is_indirect: false,
        is_refusing: false,
    };
    let name: ClusterName = "c0".parse().expect("valid");
    let locality = "r1/a".parse().expect("valid");
    let proximity = site().locality.proximity(&locality);
    let cluster = RemoteCluster {
        trust: Default::default(),
        name: name.clone(),
        locality,
        proximity,
        gateways: BTreeMap::from([(1, gateway)]),
    };
    Clusters::unit(name, Arc::new(cluster))
}

/// Two services, of which both have a backend in the one other cluster.
fn two_services(reach: Reach) -> View {
    let clusters = one_cluster(reach);
    let service = |number| {
        let name = service_name(number);
        let vip = Some(vip(number, 0));
        let endpoints = Arc::from([]);
        let ports = std::vec![ServicePort { name: None, port: 80, protocol: AppProtocol::Http }];
        let traffic = TrafficPolicy::shared_default();
        let service = Service {
            vip,
            ports,
            federated: true,
            exported_here: false,
            endpoints,
            remotes: Vec::new(),
            traffic,
            routes: ServiceRoutes::default(),
            ..Service::new(name)
        };
        link(service, number, 0, &BTreeMap::from([(0, (false, 1))]), &clusters)
    };
    let services = [service(1), service(2)];
    View { generation: 7, clusters, ..start() }.with_services(services)
}

pub(super) fn asking(numbers: &[u8]) -> Asked {
    Asked { services: numbers.iter().copied().map(service_name).collect(), ..Asked::default() }
}

/// Returns the view with a changed traffic policy for one service.
fn with_traffic(mut full: View, number: u8, change: impl FnOnce(&mut TrafficPolicy)) -> View {
    let mut service = Service::clone(&full.services[&service_name(number)]);
    change(Arc::make_mut(&mut service.traffic));
    full.insert(Arc::new(service));
    full
}
