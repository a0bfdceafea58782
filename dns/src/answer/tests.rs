use std::collections::HashSet;
use std::sync::Arc;

use isthmus_model::service::{AppProtocol, Endpoint, ServicePort};
use isthmus_model::view::Site;

use super::*;

fn service(name: &str, vip: Option<&str>, ports: &[(Option<&str>, u16)]) -> Service {
    let port = |(name, port): &(Option<&str>, u16)| ServicePort {
        name: name.map(|name| name.parse().expect("a label")),
        port: *port,
        protocol: AppProtocol::Tcp,
    };
    Service {
        vip: vip.map(|vip| vip.parse().expect("an address")),
        ports: ports.iter().map(port).collect(),
        federated: true,
        exported_here: true,
        ..Service::new(name.parse().expect("a service name"))
    }
}

/// A federation with a service of each kind.
fn view(coverage: Coverage) -> View {
    let services = [
        service("shop/reviews", Some("10.96.0.1"), &[(Some("http"), 9080), (Some("grpc"), 9090), (None, 9999)]),
        service("shop/six", Some("fd00::1"), &[(None, 80)]),
        service("full/exhausted", None, &[(Some("http"), 80)]),
        Service { federated: false, ..service("home/private", Some("10.96.0.9"), &[(Some("http"), 80)]) },
    ];
    let site = Site {
        federation: "acme.mesh".parse().expect("a domain"),
        cluster: "us-east".parse().expect("a label"),
        locality: "us-east-1/a".parse().expect("a locality"),
    };
    View::empty(site, coverage).with_services(services)
}

fn ask_in(view: &View, name: &str, kind: RecordType) -> DnsAnswer {
    let name = LowerName::from(hickory_proto::rr::Name::from_ascii(name).expect("a domain name"));
    let has_namespace = |namespace: &str| {
        view.services.values().any(|service| service.federated && service.name.namespace.as_str() == namespace)
    };
    answer(view, has_namespace, &name, kind)
}

fn ask(name: &str, kind: RecordType) -> DnsAnswer {
    ask_in(&view(Coverage::Complete), name, kind)
}

fn ports(ports: &[u16]) -> DnsAnswer {
    let host = "reviews.shop.svc.clusterset.local".to_owned();
    let target = SrvTarget { host, address: [10, 96, 0, 1].into(), ports: ports.to_vec() };
    DnsAnswer::Records(AnswerData::Targets(vec![target]))
}

fn found(addresses: &[&str]) -> DnsAnswer {
    let address = |text: &&str| text.parse().expect("an address");
    DnsAnswer::Records(AnswerData::Addresses(addresses.iter().map(address).collect()))
}

const REVIEWS: &str = "reviews.shop.svc.clusterset.local.";

#[test]
fn service_resolves_only_in_the_address_family_of_its_vip() {
    let four = found(&["10.96.0.1"]);
    assert_eq!(ask(REVIEWS, RecordType::A), four);
    assert_eq!(ask("ReViews.SHOP.svc.ClusterSet.LOCAL.", RecordType::A), four);
    assert_eq!(ask(REVIEWS, RecordType::AAAA), DnsAnswer::NoData);
    let six = found(&["fd00::1"]);
    assert_eq!(ask("six.shop.svc.clusterset.local.", RecordType::AAAA), six);
    assert_eq!(ask("six.shop.svc.clusterset.local.", RecordType::A), DnsAnswer::NoData);
    assert_eq!(ask(REVIEWS, RecordType::MX), DnsAnswer::NoData);
}

#[test]
fn named_ports_have_srv_records() {
    assert_eq!(ask("_http._tcp.reviews.shop.svc.clusterset.local.", RecordType::SRV), ports(&[9080]));
    assert_eq!(ask("_GRPC._TCP.reviews.shop.svc.clusterset.local.", RecordType::SRV), ports(&[9090]));
    assert_eq!(ask(REVIEWS, RecordType::SRV), ports(&[9080, 9090]), "all named ports at the service's own name");
    assert_eq!(ask("_http._tcp.reviews.shop.svc.clusterset.local.", RecordType::A), DnsAnswer::NoData);
    assert_eq!(ask("six.shop.svc.clusterset.local.", RecordType::SRV), DnsAnswer::NoData, "unnamed ports have none");
    for absent in ["_https._tcp", "http._tcp", "_http._udp", "_._tcp", "_udp", "_9999._tcp", "_x._http._tcp"] {
        assert_eq!(ask(&format!("{absent}.{REVIEWS}"), RecordType::SRV), DnsAnswer::NxDomain, "{absent}");
    }
}

#[test]
fn instances_of_headless_services_have_names() {
    let instance = |hostname: &str, address: &str| NamedInstance {
        hostname: hostname.parse().expect("a label"),
        address: address.parse().expect("an address"),
        ports: [(80, 8080)].into(),
        addressable: false,
    };
    let clusters = [
        ("us-east", vec![instance("db-0", "10.0.0.1")]),
        // The address of `db-1` is in use in the local cluster too.
        ("us-west", vec![instance("db-0", "10.1.0.1"), instance("db-1", "10.0.0.9"), instance("db-0", "fd00::2")]),
    ];
    let clusters = clusters.map(|(cluster, instances)| (cluster.parse().expect("a label"), instances.into()));
    let db = Service { headless: Some(clusters.into()), ..service("shop/db", None, &[(Some("http"), 80)]) };
    let own = Endpoint {
        address: [10, 0, 0, 9].into(),
        ports: [(80, 80)].into(),
        sidecar_port: None,
        workload: "shop/other".parse().expect("valid"),
        ready: true,
        silent: Default::default(),
        secondary: false,
        unconfirmed: false,
        istio_ports: Default::default(),
        place: None,
        labels: None,
    };
    let other = Service { endpoints: Arc::from([own]), ..service("shop/other", None, &[]) };
    let view = view(Coverage::Complete).with_services([db, other]);
    let ask = |name: &str, kind| ask_in(&view, &format!("{name}db.shop.svc.clusterset.local."), kind);
    assert_eq!(ask("", RecordType::A), found(&["10.0.0.1", "10.1.0.1"]));
    assert_eq!(ask("", RecordType::AAAA), found(&["fd00::2"]));
    assert_eq!(ask("DB-0.us-west.", RecordType::A), found(&["10.1.0.1"]));
    assert_eq!(ask("db-0.us-west.", RecordType::AAAA), found(&["fd00::2"]));
    assert_eq!(ask("us-west.", RecordType::A), DnsAnswer::NoData, "there are names below it");
    for absent in ["db-1.us-west.", "db-1.us-east.", "us-north.", "x.db-0.us-west."] {
        assert_eq!(ask(absent, RecordType::A), DnsAnswer::NxDomain, "{absent}");
    }
    let target = |cluster: &str, address: &str| SrvTarget {
        host: format!("db-0.{cluster}.db.shop.svc.clusterset.local"),
        address: address.parse().expect("an address"),
        ports: vec![8080],
    };
    let targets = vec![target("us-east", "10.0.0.1"), target("us-west", "10.1.0.1"), target("us-west", "fd00::2")];
    let srv = DnsAnswer::Records(AnswerData::Targets(targets));
    assert_eq!((ask("", RecordType::SRV), ask("_http._tcp.", RecordType::SRV)), (srv.clone(), srv));
}

#[test]
fn empty_non_terminals_return_nodata() {
    for name in ["svc.clusterset", "shop.svc.clusterset", "_tcp.reviews.shop.svc.clusterset"] {
        assert_eq!(ask(&format!("{name}.local."), RecordType::A), DnsAnswer::NoData, "{name}");
    }
    for name in ["_tcp.six.shop.svc", "home.svc", "nowhere.svc", "other", "a.dns-version"] {
        assert_eq!(ask(&format!("{name}.clusterset.local."), RecordType::A), DnsAnswer::NxDomain, "{name}");
    }
}

#[test]
fn unfederated_names_do_not_exist() {
    for name in ["private.home", "unknown.shop", "us-east.reviews.shop", "pod.us-east.reviews.shop", "a\\.b.shop"] {
        for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV, RecordType::TXT] {
            let name = format!("{name}.svc.clusterset.local.");
            assert_eq!(ask(&name, kind), DnsAnswer::NxDomain, "{name}");
        }
    }
}

#[test]
fn zone_has_soa_ns_and_version_records() {
    assert_eq!(ask("clusterset.local.", RecordType::SOA), DnsAnswer::Records(AnswerData::Soa));
    assert_eq!(ask("clusterset.local.", RecordType::NS), DnsAnswer::Records(AnswerData::Ns));
    assert_eq!(ask("clusterset.local.", RecordType::A), DnsAnswer::Records(AnswerData::Server(AddressFamily::V4)));
    assert_eq!(ask("dns-version.clusterset.local.", RecordType::TXT), DnsAnswer::Records(AnswerData::SchemaVersion));
    assert_eq!(ask("dns-version.clusterset.local.", RecordType::A), DnsAnswer::NoData);
    assert_eq!(ask(REVIEWS, RecordType::SOA), DnsAnswer::NoData);
}

#[test]
fn any_query_gets_a_minimal_answer() {
    for (name, expected) in [
        (REVIEWS, DnsAnswer::Records(AnswerData::Exists)),
        ("clusterset.local.", DnsAnswer::Records(AnswerData::Exists)),
        ("1.0.96.10.in-addr.arpa.", DnsAnswer::Records(AnswerData::Exists)),
        ("unknown.shop.svc.clusterset.local.", DnsAnswer::NxDomain),
        ("example.com.", DnsAnswer::NotOurs),
    ] {
        assert_eq!(ask(name, RecordType::ANY), expected, "{name}");
    }
}

#[test]
fn exported_service_without_a_vip_is_answered_as_unavailable() {
    let name = "exhausted.full.svc.clusterset.local.";
    for kind in [RecordType::A, RecordType::AAAA, RecordType::SRV] {
        assert_eq!(ask(name, kind), DnsAnswer::Unavailable, "{kind}");
    }
    assert_eq!(ask(name, RecordType::TXT), DnsAnswer::NoData);
}

#[test]
fn virtual_addresses_have_ptr_records() {
    let reviews = DnsAnswer::Records(AnswerData::Host("shop/reviews".parse().expect("a service name")));
    assert_eq!(ask("1.0.96.10.in-addr.arpa.", RecordType::PTR), reviews);
    let six = format!("1.{}0.0.d.f.ip6.arpa.", "0.".repeat(27));
    assert_eq!(ask(&six, RecordType::PTR), DnsAnswer::Records(AnswerData::Host("shop/six".parse().expect("valid"))));
    for name in ["9.0.96.10.in-addr.arpa.", "2.0.96.10.in-addr.arpa.", "96.10.in-addr.arpa.", "x.arpa.", "arpa."] {
        assert_eq!(ask(name, RecordType::PTR), DnsAnswer::NotOurs, "{name}");
    }
    assert_eq!(ask("1.0.96.10.in-addr.arpa.", RecordType::TXT), DnsAnswer::NotOurs);
}

#[test]
fn names_outside_the_zone_are_not_answered_and_meta_types_are_refused() {
    for name in [".", "local.", "example.com.", "xclusterset.local.", "clusterset.local.example.", "clusterset."] {
        assert_eq!(ask(name, RecordType::A), DnsAnswer::NotOurs, "{name}");
        for kind in [RecordType::AXFR, RecordType::IXFR, RecordType::TSIG, RecordType::OPT] {
            assert_eq!(ask(name, kind), DnsAnswer::Refused, "{name} {kind}");
            assert_eq!(ask(REVIEWS, kind), DnsAnswer::Refused, "{kind}");
        }
    }
}

#[test]
fn a_partial_view_gives_no_nxdomain_for_unsubscribed_names() {
    let absent = HashSet::from(["shop/gone".parse().expect("a service name")]);
    let partial = view(Coverage::Partial { absent, absent_addresses: HashSet::new() });
    let name = |service: &str| format!("{service}.svc.clusterset.local.");
    assert_eq!(ask_in(&partial, &name("gone.shop"), RecordType::A), DnsAnswer::NxDomain);
    assert_eq!(ask_in(&partial, &name("other.shop"), RecordType::A), DnsAnswer::Unavailable);
    assert_eq!(ask_in(&partial, &name("elsewhere"), RecordType::A), DnsAnswer::Unavailable);
    assert_eq!(ask_in(&partial, &name("shop"), RecordType::A), DnsAnswer::NoData);
}
