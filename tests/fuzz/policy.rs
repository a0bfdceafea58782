//! Fuzzes the access decision against a one-sentence reference rule, and checks that other clusters cannot distinguish
//! an unexported service from a missing one.

use std::collections::{BTreeMap, BTreeSet};
use std::net::{IpAddr, SocketAddr};

use bolero::generator::*;
use isthmus_model::access::membership::{MembershipDenial, may_call, may_call_at};
use isthmus_model::name::ServiceName;
use isthmus_model::name::spiffe::SpiffeId;
use isthmus_model::service::Endpoint;
use isthmus_model::view::{Coverage, RemoteCluster, Service, Site, View};

use crate::seeded::{self, check};

/// An instance: its host, and its application's port for each of two service ports.
#[derive(Clone, Debug, TypeGenerator)]
struct Instance {
    #[generator(0..3_u8)]
    host: u8,
    ports: [Option<u16>; 2],
    ready: bool,
}

#[derive(Clone, Debug, TypeGenerator)]
struct Offered {
    #[generator(0..3_u8)]
    number: u8,
    exported: bool,
    #[generator(produce::<Vec<Instance>>().with().len(0..4_usize))]
    instances: Vec<Instance>,
}

#[derive(Clone, Debug, TypeGenerator)]
struct World {
    /// Whether each of three other clusters is a member.
    members: [bool; 3],
    #[generator(produce::<Vec<Offered>>().with().len(0..4_usize))]
    services: Vec<Offered>,
}

#[derive(Clone, Debug, TypeGenerator)]
struct Request {
    is_of_another_federation: bool,
    /// The caller's cluster, as an index into [`CLUSTERS`]. 0 is the local cluster.
    #[generator(0..4_usize)]
    cluster: usize,
    is_gateway: bool,
    #[generator(0..4_u8)]
    service: u8,
    #[generator(0..3_usize)]
    port: usize,
    #[generator(0..3_u8)]
    host: u8,
}

const CLUSTERS: [&str; 4] = ["own", "c1", "c2", "c3"];

fn address(host: u8) -> IpAddr {
    [127, 0, 11, host].into()
}

fn name(number: u8) -> ServiceName {
    format!("shop/s{number}").parse().expect("valid")
}

impl World {
    fn view(&self) -> View {
        let locality = "r0".parse().expect("valid");
        let site =
            Site { federation: "acme.mesh".parse().expect("valid"), cluster: "own".parse().expect("valid"), locality };
        let mut view = View::empty(site.clone(), Coverage::Complete);
        for (name, _) in CLUSTERS[1..].iter().zip(self.members).filter(|(_, member)| *member) {
            let locality = site.locality.clone();
            let proximity = locality.proximity(&locality);
            let cluster = RemoteCluster {
                trust: Default::default(),
                name: name.parse().expect("valid"),
                locality,
                proximity,
                gateways: BTreeMap::new(),
            };
            view.clusters.insert(cluster.name.clone(), cluster.into());
        }
        view.with_services(self.services.iter().map(Offered::service))
    }

    /// Returns the last definition of a service, which overrides earlier ones.
    fn service(&self, number: u8) -> Option<&Offered> {
        self.services.iter().rev().find(|service| service.number == number)
    }
}

impl Offered {
    fn service(&self) -> Service {
        let endpoint = |instance: &Instance| {
            let ports = (0..).zip(instance.ports).filter_map(|(port, app)| Some((port, app?)));
            Endpoint {
                address: address(instance.host),
                ports: ports.collect(),
                sidecar_port: None,
                workload: "shop/default".parse().expect("valid"),
                ready: instance.ready,
                silent: BTreeSet::new(),
                secondary: false,
                unconfirmed: false,
                istio_ports: BTreeSet::new(),
                place: None,
                labels: None,
            }
        };
        Service {
            federated: self.exported,
            exported_here: self.exported,
            endpoints: self.instances.iter().map(endpoint).collect(),
            ..Service::new(name(self.number))
        }
    }
}

impl Request {
    fn peer(&self) -> SpiffeId {
        let federation = if self.is_of_another_federation { "other.mesh" } else { "acme.mesh" };
        let path = if self.is_gateway { "gateway/gw-1" } else { "ns/shop/sa/productpage" };
        format!("spiffe://{}.{federation}/{path}", CLUSTERS[self.cluster]).parse().expect("valid")
    }

    fn is_of_member(&self, world: &World) -> bool {
        !self.is_of_another_federation && (self.cluster == 0 || world.members[self.cluster - 1])
    }

    /// Returns the addresses that the request may reach. The caller must be a member, the service must be exported or
    /// in the caller's cluster, and the instance must be on the request's host and have the port.
    fn may_land_on(&self, world: &World) -> BTreeSet<SocketAddr> {
        let service = world.service(self.service);
        let service = service.filter(|service| self.is_of_member(world) && (service.exported || self.cluster == 0));
        let here = service.into_iter().flat_map(|service| &service.instances);
        let here = here.filter(|instance| instance.host == self.host);
        let ports = here.filter_map(|instance| *instance.ports.get(self.port)?);
        ports.map(|port| SocketAddr::new(address(self.host), port)).collect()
    }

    fn decide(&self, view: &View) -> Result<SocketAddr, MembershipDenial> {
        let port = u16::try_from(self.port).expect("small");
        may_call_at(view, &self.peer(), &name(self.service), port, address(self.host))
    }
}

#[test]
fn decisions() {
    check!((World, Request), 15_000, |(world, request)| {
        let view = world.view();
        let may_land_on = request.may_land_on(world);
        let decision = request.decide(&view);
        match &decision {
            Ok(landed) => assert!(may_land_on.contains(landed), "{landed} of {may_land_on:?}"),
            Err(_) => assert!(may_land_on.is_empty(), "{decision:?}, and {may_land_on:?}"),
        }
        // Authorization does not depend on the host at which the request arrived.
        let authorized = may_call(&view, &request.peer(), &name(request.service)).map(|service| service.name.clone());
        let refused = |denial: &MembershipDenial| {
            matches!(denial, MembershipDenial::NotMember(_) | MembershipDenial::NotExported(_))
        };
        assert_eq!(authorized.is_err(), decision.as_ref().is_err_and(refused));
        assert_eq!(matches!(decision, Err(MembershipDenial::NotMember(_))), !request.is_of_member(world));
    });
}

#[test]
fn unexported_service_looks_nonexistent_to_other_clusters() {
    check!((World, Request), 5_000, |(world, request)| {
        let mut without = world.clone();
        without.services.retain(|service| service.number != request.service);
        let hidden = request.cluster != 0 && world.service(request.service).is_some_and(|service| !service.exported);
        if hidden {
            assert_eq!(request.decide(&world.view()), request.decide(&without.view()));
        }
    });
}

#[test]
fn removing_members_exports_or_instances_never_admits_a_request() {
    check!((World, Request, u8), 5_000, |(world, request, number)| {
        let before = request.decide(&world.view());
        let mut less = world.clone();
        let number = usize::from(*number);
        less.members[number % 3] = false;
        if let Some(service) = less.services.get_mut(number / 3 % 4) {
            service.exported = false;
            service.instances.truncate(number / 12);
        }
        assert!(before.is_ok() || request.decide(&less.view()).is_err(), "{before:?} before");
    });
}
