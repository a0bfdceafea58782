//! The names and addresses that may be instances. Nothing is resolved or dialed.

use std::sync::Arc;

use serde_json::json;

use super::*;
use crate::catalog::Imports;
use crate::service::LocalService;

fn parsed<T: FromStr<Err: fmt::Debug>>(text: &str) -> T {
    text.parse().expect(text)
}

#[test]
fn untrusted_namespace_needs_a_grant_for_each_name() {
    let grants = ["shop/orders.example.com.", "books/*.Books.example.com", "shared.example.com"].map(parsed).to_vec();
    let listed = HostPermissions { trusted: TrustedNamespaces::Listed([parsed("platform")].into()), grants };
    for (permissions, namespace, name, is_allowed) in [
        (&HostPermissions::default(), "shop", "orders.example.com", false),
        (&listed, "shop", "Orders.example.com.", true),
        (&listed, "books", "orders.example.com", false),
        (&listed, "shop", "orders.example.com.evil.org", false),
        (&listed, "books", "a.books.example.com", true),
        (&listed, "books", "ebooks.example.com", false),
        (&listed, "books", "shared.example.com", true),
        (&listed, "platform", "any.example.org", true),
    ] {
        assert_eq!(permissions.check_name(&parsed(namespace), &parsed(name)).is_ok(), is_allowed, "{namespace} {name}");
    }
    for invalid in ["*", "shop/*", "10.0.0.0/8", "10.0.0.1", "shop/db.example.com:5432", "a/b/c.example"] {
        assert!(invalid.parse::<HostGrant>().is_err(), "{invalid}");
    }
}

/// Returns a service with one instance, from the fields that differ from an instance without a sidecar on port 5432.
fn service(name: &str, address: &str, fields: &serde_json::Value) -> (ServiceName, LocalService) {
    let mut endpoint = json!({"address": address, "ports": {"5432": 5432}, "workload": name, "ready": true});
    endpoint.as_object_mut().expect("an object").extend(fields.as_object().cloned().unwrap_or_default());
    let endpoints = Arc::from([serde_json::from_value(endpoint).expect("an endpoint")]);
    (parsed(name), LocalService { endpoints, ..LocalService::default() })
}

fn check(catalog: &LocalCatalog, namespace: &str, address: &str) -> Result<(), ForbiddenAddress> {
    let infrastructure = ClusterInfrastructure {
        allows_loopback: false,
        gateways: [parsed("10.0.0.5")].into(),
        remote_gateways: ["10.0.0.6:5432", "10.0.0.7:15443"].map(parsed).into(),
        nodes: [parsed("203.0.113.1")].into(),
        service_ranges: vec![parsed("10.96.0.0/16")],
        pod_ranges: vec![parsed("10.64.0.0/16")],
    };
    let trusted = TrustedNamespaces::Listed([parsed("platform")].into());
    let address = parsed(address);
    AddressGuard::new(catalog, &infrastructure, &trusted, [address].into_iter()).check(
        &parsed(namespace),
        address,
        &[5432].into(),
    )
}

#[test]
fn no_namespace_reaches_the_clusters_own_addresses() {
    use ForbiddenAddress::{ApiServer, Gateway, Node, OtherNamespace, PodRange, Reserved, Service};

    let owners = [
        ("10.64.0.2", AddressOwner::Pod(parsed("books"))),
        ("172.16.0.2", AddressOwner::Pod(parsed("books"))),
        ("172.16.0.3", AddressOwner::Service),
        ("172.16.0.4", AddressOwner::Node),
    ];
    let catalog = LocalCatalog {
        services: [service("default/kubernetes", "172.16.0.9", &json!({"unconfirmed": true}))].into_iter().collect(),
        address_owners: Arc::new(owners.map(|(address, owner)| (parsed(address), owner)).into()),
        imports: Some(Imports::default()),
        ..LocalCatalog::default()
    };
    for (address, expected) in [
        ("172.16.5.5", Ok(())),
        ("2001:db8::1", Ok(())),
        ("10.0.0.7", Ok(())),
        ("127.0.0.1", Err(Reserved)),
        ("::1", Err(Reserved)),
        ("0.0.0.0", Err(Reserved)),
        ("169.254.169.254", Err(Reserved)),
        ("100.100.100.200", Err(Reserved)),
        ("fd00:ec2::254", Err(Reserved)),
        ("fe80::1", Err(Reserved)),
        ("64:ff9b::a9fe:a9fe", Err(Reserved)),
        ("10.0.0.5", Err(Gateway)),
        ("::ffff:10.0.0.5", Err(Gateway)),
        ("10.0.0.6", Err(Gateway)),
        ("203.0.113.1", Err(Node)),
        ("172.16.0.4", Err(Node)),
        ("64:ff9b::ac10:4", Err(Node)),
        ("172.16.0.9", Err(ApiServer)),
        ("10.96.0.1", Err(Service)),
        ("172.16.0.3", Err(Service)),
        ("10.64.0.1", Err(PodRange)),
        ("10.64.0.2", Err(OtherNamespace(parsed("books")))),
        ("172.16.0.2", Err(OtherNamespace(parsed("books")))),
    ] {
        for namespace in ["shop", "platform", "default"] {
            assert_eq!(check(&catalog, namespace, address), expected, "{address} for {namespace}");
        }
    }
    assert_eq!(check(&catalog, "books", "10.64.0.2"), Ok(()), "its own pod");
}

#[test]
fn instance_of_another_namespace_is_refused_unless_it_only_shares_the_machine() {
    let exporter = json!({"ports": {"9187": 9187}});
    let services = [
        service("books/db", "10.1.0.1", &json!({})),
        service("books/exporter", "10.1.0.2", &exporter),
        service("books/api", "10.1.0.3", &json!({"ports": {"80": 80}, "sidecar_port": 15006})),
        service("books/claim", "10.1.0.4", &json!({"unconfirmed": true})),
    ];
    let on_machines = LocalCatalog { services: services.into_iter().collect(), ..LocalCatalog::default() };
    let on_kubernetes = LocalCatalog { imports: Some(Imports::default()), ..on_machines.clone() };
    for (catalog, namespace, address, is_allowed) in [
        (&on_machines, "books", "10.1.0.1", true),
        (&on_machines, "platform", "10.1.0.1", false),
        (&on_machines, "platform", "10.1.0.2", true),
        (&on_machines, "shop", "10.1.0.2", false),
        (&on_machines, "platform", "10.1.0.3", false),
        (&on_machines, "shop", "10.1.0.4", false),
        (&on_kubernetes, "shop", "10.1.0.4", true),
    ] {
        assert_eq!(check(catalog, namespace, address).is_ok(), is_allowed, "{address} for {namespace}");
    }
}
