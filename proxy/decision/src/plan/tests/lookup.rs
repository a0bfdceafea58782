//! Lookups of names and addresses, in complete and partial views.

use std::collections::HashSet;

use isthmus_model::view::{Coverage, Lookup, LookupKey, Site, View};

use super::*;

fn view(coverage: Coverage) -> View {
    let site = Site {
        federation: "acme.mesh".parse().expect("a domain"),
        cluster: "us-east".parse().expect("a cluster name"),
        locality: locality(),
    };
    let mut view = View::empty(site, coverage);
    let reviews = Arc::new(service(1, 1, Vec::new()));
    let internal: ServiceName = "shop/internal".parse().expect("a service name");
    let unfederated = Service { name: internal, vip: None, federated: false, ..service(1, 1, Vec::new()) };
    view.insert(reviews);
    view.insert(Arc::new(unfederated));
    view
}

#[test]
fn a_complete_view_reports_a_missing_service_as_absent() {
    let view = view(Coverage::Complete);
    let reviews = view.services[&name()].clone();
    let found = Lookup::Service(reviews.clone(), reviews.ports[0].clone());
    assert_eq!(view.find_host("Reviews.shop.svc.clusterset.local.", PORT, None), found);
    assert_eq!(view.find_address(([127, 11, 0, 1], PORT).into()), found);
    assert_eq!(view.find_host("reviews.shop.svc.clusterset.local", 1, None), Lookup::NoSuchPort(reviews));
    assert_eq!(view.find_host("absent.shop.svc.clusterset.local", PORT, None), Lookup::NotFound);
    assert_eq!(view.find_host("internal.shop.svc.clusterset.local", PORT, None), Lookup::NotFound);
    assert_eq!(view.find_address(([127, 11, 0, 2], PORT).into()), Lookup::NotFound);
    assert_eq!(view.find_host("example.com", PORT, None), Lookup::NotOurs);
}

#[test]
fn cluster_local_names_resolve_without_an_export() {
    let view = view(Coverage::Complete);
    let internal: ServiceName = "shop/internal".parse().expect("a service name");
    let internal = view.services[&internal].clone();
    let found = Lookup::Service(internal.clone(), internal.ports[0].clone());
    let shop = "shop".parse().expect("a label");
    for host in ["internal.shop", "internal.shop.svc", "internal.shop.svc.cluster.local.", "Internal"] {
        assert_eq!(view.find_host(host, PORT, Some(&shop)), found, "{host}");
    }
    for host in ["internal", "absent.shop", "internal.shop.example.com", "internal.svc"] {
        assert_eq!(view.find_host(host, PORT, None), Lookup::NotOurs, "{host}");
    }
}

#[test]
fn instance_address_routes_to_that_instance_even_if_not_ready() {
    let view = view(Coverage::Complete).with_services([service(1, 3, vec![remote(1, OtherRegion, &[Up], 5, 5)])]);
    let address = SocketAddr::from(([127, 0, 11, 2], 8080));
    let Lookup::Service(found, port) = view.find_address(address) else { panic!("it has a sidecar") };
    assert_eq!(port.port, PORT);
    let there = found.for_extent(found.extent_of(address.ip()));
    let plan = plan(&there, PORT, all_usable);
    let destinations: Vec<&Upstream> = plan.levels.iter().flat_map(|level| &level.destinations).collect();
    assert!(matches!(destinations[..], [Upstream::Local(endpoint)] if endpoint.address == address.ip()));
    assert_eq!(view.find_address((address.ip(), 8081).into()), Lookup::NotFound, "no service's port");
}

#[test]
fn a_partial_view_asks_for_unknown_services() {
    let absent: ServiceName = "shop/absent".parse().expect("a service name");
    let unknown: ServiceName = "shop/unknown".parse().expect("a service name");
    let no_vip = IpAddr::from([127, 11, 0, 2]);
    let unknown_vip = IpAddr::from([127, 11, 0, 3]);
    let view = view(Coverage::Partial { absent: HashSet::from([absent]), absent_addresses: HashSet::from([no_vip]) });
    assert_eq!(view.find_host("absent.shop.svc.clusterset.local", PORT, None), Lookup::NotFound);
    let asks = Lookup::NotRequested(LookupKey::Service(unknown));
    assert_eq!(view.find_host("unknown.shop.svc.clusterset.local", PORT, None), asks);
    assert_eq!(view.find_address((no_vip, PORT).into()), Lookup::NotFound);
    assert_eq!(view.find_address((unknown_vip, PORT).into()), Lookup::NotRequested(LookupKey::Address(unknown_vip)));
    // The service is already in the view but has no federation name, so the lookup fails without asking the gateway.
    assert_eq!(view.find_host("internal.shop.svc.clusterset.local", PORT, None), Lookup::NotFound);
}
