//! Tests of each kind of allowed call, and of each denial.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use super::*;
use crate::name::locality::Proximity;
use crate::service::Endpoint;
use crate::view::{Coverage, RemoteCluster, Site};

const HERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 11, 21));
const ELSEWHERE: IpAddr = IpAddr::V4(std::net::Ipv4Addr::new(127, 0, 11, 99));
const OWN: &str = "spiffe://us-east.acme.mesh/ns/shop/sa/productpage";
const MEMBER: &str = "spiffe://us-west.acme.mesh/ns/shop/sa/productpage";

fn id(text: &str) -> SpiffeId {
    text.parse().expect("an identity")
}

fn name(text: &str) -> ServiceName {
    text.parse().expect("a service name")
}

/// `us-east`, which runs `shop/reviews` (exported) and `shop/internal` (not); `us-west` is a member.
fn view() -> View {
    let site = Site {
        federation: "acme.mesh".parse().expect("a domain"),
        cluster: "us-east".parse().expect("a cluster name"),
        locality: "us-east-1".parse().expect("a locality"),
    };
    let west = RemoteCluster {
        trust: Default::default(),
        name: "us-west".parse().expect("a cluster name"),
        locality: "us-west-2".parse().expect("a locality"),
        proximity: Proximity::OtherRegion,
        gateways: BTreeMap::new(),
    };
    let endpoint = Endpoint {
        address: HERE,
        ports: BTreeMap::from([(9080, 8080)]),
        sidecar_port: Some(15006),
        workload: "shop/reviews".parse().expect("a workload"),
        ready: false,
        silent: BTreeSet::new(),
        secondary: false,
        unconfirmed: false,
        istio_ports: BTreeSet::new(),
        place: None,
        labels: None,
    };
    let service = |text: &str, exported: bool| Service {
        federated: exported,
        exported_here: exported,
        endpoints: Arc::from([endpoint.clone()]),
        ..Service::new(name(text))
    };
    let mut view = View::empty(site, Coverage::Complete);
    view.clusters.insert(west.name.clone(), Arc::new(west));
    for (text, exported) in [("shop/reviews", true), ("shop/internal", false)] {
        view.services.insert(name(text), Arc::new(service(text, exported)));
    }
    view
}

fn ask(peer: &str, service: &str, port: u16, own_address: IpAddr) -> Result<SocketAddr, MembershipDenial> {
    may_call_at(&view(), &id(peer), &name(service), port, own_address)
}

#[test]
fn call_to_an_exported_service_resolves_to_the_application_port() {
    let app = Ok(SocketAddr::new(HERE, 8080));
    assert_eq!(ask(OWN, "shop/reviews", 9080, HERE), app);
    assert_eq!(ask(MEMBER, "shop/reviews", 9080, HERE), app);
    assert_eq!(ask("spiffe://us-west.acme.mesh/gateway/gw-1", "shop/reviews", 9080, HERE), app);
}

#[test]
fn an_unexported_service_is_only_for_its_own_cluster() {
    assert_eq!(ask(OWN, "shop/internal", 9080, HERE), Ok(SocketAddr::new(HERE, 8080)));
    let denied = ask(MEMBER, "shop/internal", 9080, HERE).expect_err("not exported");
    assert_eq!(denied, MembershipDenial::NotExported(name("shop/internal")));
    // A service that does not exist gets the same denial.
    assert_eq!(ask(MEMBER, "shop/absent", 9080, HERE), Err(MembershipDenial::NotExported(name("shop/absent"))));
    assert_eq!(ask(OWN, "shop/absent", 9080, HERE), Err(MembershipDenial::NotExported(name("shop/absent"))));
}

#[test]
fn caller_from_non_member_cluster_is_denied() {
    let denied = |cluster: &str| Err(MembershipDenial::NotMember(cluster.parse().expect("a cluster name")));
    let left = "spiffe://eu-central.acme.mesh/ns/shop/sa/productpage";
    assert_eq!(ask(left, "shop/reviews", 9080, HERE), denied("eu-central"));
    let namesake = "spiffe://us-west.evil.mesh/ns/shop/sa/productpage";
    assert_eq!(ask(namesake, "shop/reviews", 9080, HERE), denied("us-west"));
    let own_namesake = "spiffe://us-east.evil.mesh/ns/shop/sa/productpage";
    assert_eq!(ask(own_namesake, "shop/internal", 9080, HERE), denied("us-east"));
}

#[test]
fn call_to_an_unknown_port_or_a_non_instance_address_is_denied() {
    assert_eq!(ask(MEMBER, "shop/reviews", 22, HERE), Err(MembershipDenial::NoSuchPort(name("shop/reviews"), 22)));
    // The port of the application is not a port of the service.
    assert_eq!(ask(MEMBER, "shop/reviews", 8080, HERE), Err(MembershipDenial::NoSuchPort(name("shop/reviews"), 8080)));
    assert_eq!(ask(MEMBER, "shop/reviews", 9080, ELSEWHERE), Err(MembershipDenial::NotHere(name("shop/reviews"))));
}

#[test]
fn export_check_precedes_address_and_port_checks() {
    let denied = ask(MEMBER, "shop/internal", 22, ELSEWHERE);
    assert_eq!(denied, Err(MembershipDenial::NotExported(name("shop/internal"))));
    let view = view();
    assert!(may_call(&view, &id(MEMBER), &name("shop/reviews")).is_ok());
    assert!(may_call(&view, &id(MEMBER), &name("shop/internal")).is_err());
}
