//! Instances that are known by a host name, such as managed databases.
//!
//! Only `us-east`, at site 0, resolves the name and reaches the servers at site 2. `shop`, at site 1, is behind NAT. The
//! test's only thread runs in the router's namespace.

mod postgres;

use isthmus_tests::harness::{NameServer, http, wait_until};
use isthmus_tests::wan::RoutedWan;

use crate::databases::EchoConnection;
use crate::federation::{Cluster, host, port};
use crate::istio::object;
use crate::paths::{FROM_ROUTER, found, join, wait_for_problem};
use crate::workload::{Client, HTTP, TCP, Workload, answers_from, application, call, converse};

const NAME: &str = "orders.db.example.com";

/// Two clusters, the DNS server of the first, and the site of the servers.
struct ManagedHosts {
    east: Cluster,
    shop: Cluster,
    /// It runs no gateway.
    cloud: Cluster,
    dns: NameServer,
    wan: RoutedWan,
}

impl ManagedHosts {
    /// `extra` goes into the configuration of `us-east`. Sites 3 and 4 are free.
    async fn start(extra: &str) -> Self {
        let wan = RoutedWan::enter(5).expect("network namespaces");
        let dns = wan.start_name_server(0).await;
        wan.put_behind_nat(1);
        wan.part(&[1], &[2]);
        let east = found(&wan, extra).await;
        let shop = join(Cluster::at_site("shop", &wan, 1, ""), &east).await;
        Self { east, shop, cloud: Cluster::at_site("cloud", &wan, 2, ""), dns, wan }
    }

    /// Waits until `us-east` has exactly these instances for new connections.
    async fn wait_for_instances(&self, hosts: &[u8]) {
        let expected: Vec<String> = hosts.iter().map(|host| self.cloud.host(*host).to_string()).collect();
        wait_until(&format!("the instances {expected:?}"), async || {
            let page = self.east.admin("/v1/endpoints/shop/orders").await.unwrap_or_default().to_string();
            page.matches("10.78.2.").count() == expected.len() && expected.iter().all(|address| page.contains(address))
        })
        .await;
    }
}

fn short_form(more: &str) -> String {
    format!("service: shop/orders\nports: {{http: {HTTP}, tcp: {TCP}}}\ninstances: [{NAME}]\n{more}")
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn connections_outlast_a_changed_address_until_it_fails_its_check() {
    let hosts = ManagedHosts::start("").await;
    let ManagedHosts { east, shop, cloud, dns, wan } = &hosts;
    let _servers =
        tokio::join!(application(cloud, "first", cloud.host(11)), application(cloud, "second", cloud.host(12)));
    dns.set_addresses(NAME, &[cloud.host(11)]);
    east.write("orders.yaml", &short_form("health: {path: /, every: 500ms}\nclose_connections: true\n"));
    let (near, far) =
        tokio::join!(Client::run_with(east, "near", 30, FROM_ROUTER), Client::run_with(shop, "far", 30, FROM_ROUTER));
    let proxies = [near.outbound(), far.outbound(), east.at(port::EGRESS), shop.at(port::EGRESS)];
    let mut pooled = Vec::new();
    for proxy in proxies {
        pooled.push(EchoConnection::begin(proxy, "orders").await);
    }

    // New connections follow the answer. The address may be one of a rotation, so open ones stay.
    dns.set_addresses(NAME, &[cloud.host(12)]);
    hosts.wait_for_instances(&[12]).await;
    let authority = format!("{}:{TCP}", host("orders"));
    for (proxy, connection) in proxies.into_iter().zip(&mut pooled) {
        let greeting = async || {
            converse(http::connect_via_proxy(proxy, &authority).await.expect("open")).await.expect("a greeting")
        };
        wait_until(&format!("{proxy} to follow"), async || greeting().await.contains("second")).await;
        for _ in 0..10 {
            assert!(greeting().await.contains("second"), "{proxy}");
        }
        assert!(connection.is_alive().await, "{proxy}");
    }

    wan.firewall(&format!("-A FORWARD -d {} -p tcp --dport {HTTP} -j REJECT", cloud.host(11)));
    for (proxy, connection) in proxies.into_iter().zip(&mut pooled) {
        wait_until(&format!("the connection through {proxy} to end"), async || !connection.is_alive().await).await;
    }
    assert!(dns.take_queries().iter().all(|name| name == NAME), "search domains do not apply");
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn priorities_policies_and_export_to_apply_to_resolved_instances() {
    let hosts = ManagedHosts::start("").await;
    let ManagedHosts { east, shop, cloud, dns, wan } = &hosts;
    let (_server, _standby, far) = tokio::join!(
        application(cloud, "orders", cloud.host(11)),
        Workload::exported(shop, "orders", 20),
        Client::run_with(shop, "far", 30, FROM_ROUTER)
    );
    let standby =
        format!("service: shop/orders\nports: {{http: {HTTP}, tcp: {TCP}}}\ninstances: [{}]\n", shop.host(20));
    shop.write("orders.yaml", &format!("{standby}sidecar: true\npriority: 2\n"));
    dns.set_addresses(NAME, &[cloud.host(11)]);
    east.write("orders.yaml", &short_form("priority: 1\nhealth: {path: /, every: 500ms}\n"));
    answers_from(far.outbound(), "orders", "cloud").await;

    wan.part(&[0], &[2]);
    shop.sees("orders", "us-east", 0).await;
    let has_event = async || {
        answers_from(far.outbound(), "orders", "shop").await;
        shop.ask(["event", "list"]).await.to_string().contains("shop/orders")
    };
    wait_until("the standby's calls to be an event", has_event).await;
    wan.firewall("-I FORWARD -i site0 -o site2 -j ACCEPT");
    wan.firewall("-I FORWARD -i site2 -o site0 -j ACCEPT");
    answers_from(far.outbound(), "orders", "cloud").await;

    shop.remove("orders.yaml");
    let is_refused =
        async |status: &str| call(far.outbound(), "orders").await.is_err_and(|error| error.starts_with(status));
    let deny = "action: DENY, selector: {matchLabels: {app: orders}}, rules: [{}]";
    east.write("policy.yaml", &object("AuthorizationPolicy", "shop/orders", deny));
    wait_until("the policy to apply", async || is_refused("403").await).await;
    east.remove("policy.yaml");
    answers_from(far.outbound(), "orders", "cloud").await;
    east.write("orders.yaml", &short_form("export_to: [us-west]\n"));
    wait_until("the export to leave the caller out", async || is_refused("404").await).await;
    answers_from(east.at(port::EGRESS), "orders", "cloud").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn untrusted_namespace_needs_a_listed_name_and_an_outside_address() {
    let hosts = ManagedHosts::start(&format!("trusted_namespaces: []\ninstance_hosts: [shop/{NAME}]\n")).await;
    let ManagedHosts { east, cloud, dns, .. } = &hosts;
    east.write("books.yaml", &short_form("").replace("shop/", "books/"));
    wait_for_problem(east, &[&format!("add books/{NAME} to `instance_hosts`")]).await;
    assert!(dns.take_queries().is_empty());

    east.write("ledger.yaml", &format!("service: books/ledger\nport: 1\ninstances: [{}]\n", east.host(40)));
    // The port is opaque and has no health check, so nothing is dialed.
    east.write("orders.yaml", &format!("service: shop/orders\nports: {{tcp: {TCP}}}\ninstances: [{NAME}]\n"));
    for (address, reason) in
        [(east.host(1), "a gateway's"), (east.host(40), "the namespace books"), ([127, 0, 0, 9].into(), "loopback")]
    {
        dns.set_addresses(NAME, &[address]);
        wait_for_problem(east, &[&format!("resolves to {address}"), reason]).await;
        east.sees("orders", "us-east", 0).await;
    }
    dns.set_addresses(NAME, &[cloud.host(11)]);
    hosts.wait_for_instances(&[11]).await;
}
