//! Gateways with several addresses, with names, and with addresses that change.

use std::collections::BTreeSet;

use isthmus_tests::harness::wait_until;
use isthmus_tests::wan::RoutedWan;

use super::{FROM_ROUTER, found, join, listed, network, reconfigure, wait_for_path, wait_for_problem};
use crate::federation::{Cluster, text};
use crate::load::Load;
use crate::registry::mint;
use crate::workload::{Client, Workload, answers_from};

/// Settings that disable relaying, so that a relay cannot mask a broken direct path.
const NO_RELAYS: &str = "east_west: {relayed: false, sidecars: direct}\n";

/// Adds a DNAT rule on the router from the address `public` to the gateway at `site`.
fn forward(wan: &RoutedWan, public: &str, site: u8) {
    wan.firewall(&format!("-t nat -A PREROUTING -d {public} -j DNAT --to-destination 10.78.{site}.1"));
}

/// Waits until the data planes of `cluster` reach the service `press` at exactly these hosts.
async fn wait_for_addresses(cluster: &Cluster, hosts: &[&str]) {
    let wanted: BTreeSet<String> = hosts.iter().map(|host| format!("{host}:15443")).collect();
    wait_until(&format!("{} to dial {hosts:?}", cluster.name), async || {
        let endpoints = cluster.admin("/v1/endpoints/shop/press?port=9080").await.unwrap_or_default();
        let levels = endpoints["levels"].as_array().into_iter().flatten();
        let all =
            levels.flat_map(|level| level["destinations"].as_array()).flatten().filter(|one| one["reach"] == "up");
        all.map(|one| text(&one["address"])).collect::<BTreeSet<_>>() == wanted
    })
    .await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn all_addresses_of_a_name_are_used_and_the_loss_of_a_zone_fails_no_request() {
    let wan = network(2);
    let zones = ["192.0.2.1", "192.0.2.2", "192.0.2.3"];
    zones.iter().for_each(|zone| forward(&wan, zone, 1));
    // The last two addresses, loopback and link-local, are invalid for a gateway and must be ignored.
    wan.set_hosts(0, "192.0.2.1 lb.test\n192.0.2.2 lb.test\n127.0.0.1 lb.test\n169.254.1.1 lb.test\n");
    let east = found(&wan, NO_RELAYS).await;
    let plant = join(Cluster::at_site("plant", &wan, 1, &format!("{NO_RELAYS}advertise: lb.test")), &east).await;
    let (_press, client) =
        tokio::join!(Workload::exported(&plant, "press", 20), Client::run_with(&east, "client", 30, FROM_ROUTER));
    wait_for_addresses(&east, &zones[..2]).await;
    answers_from(client.outbound(), "press", "plant").await;

    let load = Load::start(client.outbound(), "press", 100);
    let lose = |zone| wan.firewall(&format!("-A FORWARD -m conntrack --ctorigdst {zone} -j DROP"));
    lose(zones[0]);
    wait_for_addresses(&east, &zones[1..2]).await;
    wan.set_hosts(0, "192.0.2.2 lb.test\n192.0.2.3 lb.test\n");
    wait_for_addresses(&east, &zones[1..]).await;
    lose(zones[1]);
    wait_for_addresses(&east, &zones[2..]).await;
    load.wait_for_requests(100).await;
    assert_eq!(load.stop().await.failed, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, IPv6"]
async fn each_caller_uses_the_first_advertised_address_that_works() {
    let wan = network(3);
    let [_, six] = [0, 1].map(|site| wan.add_ipv6(site));
    forward(&wan, "192.0.2.1", 1);
    let private = "-A FORWARD -m conntrack --ctorigdst 10.78.1.1 -j DROP -i";
    wan.firewall(&format!("{private} site2"));
    let east = found(&wan, NO_RELAYS).await;
    let plant = Cluster::at_site("plant", &wan, 1, &format!("{NO_RELAYS}advertise: [10.78.1.1, \"{six}\", 192.0.2.1]"));
    reconfigure(&plant, "listen: {", "listen: {east_west: \"[::]:15443\", ");
    let (plant, far) = tokio::join!(join(plant, &east), join(Cluster::at_site("far", &wan, 2, NO_RELAYS), &east));
    let (_press, client) =
        tokio::join!(Workload::exported(&plant, "press", 20), Client::run_with(&east, "client", 30, FROM_ROUTER));
    tokio::join!(wait_for_addresses(&east, &["10.78.1.1"]), wait_for_addresses(&far, &["192.0.2.1"]));

    wan.firewall(&format!("{private} site0"));
    wait_for_addresses(&east, &[&format!("[{six}]")]).await;
    answers_from(client.outbound(), "press", "plant").await;
    wan.heal();
    tokio::join!(wait_for_addresses(&east, &["10.78.1.1"]), wait_for_addresses(&far, &["10.78.1.1"]));
}

/// Starts two clusters with these `advertise` settings, stops them, and restarts both at new IP addresses.
async fn readdressed_clusters(wan: &RoutedWan, advertise: [&str; 2]) -> [Cluster; 2] {
    let name = |host| {
        (0..2).for_each(|site| wan.set_hosts(site, &format!("10.78.0.{host} east.test\n10.78.1.{host} west.test\n")))
    };
    name(1);
    let east = found(wan, &format!("{NO_RELAYS}{}", advertise[0])).await;
    let west = join(Cluster::at_site("us-west", wan, 1, &format!("{NO_RELAYS}{}", advertise[1])), &east).await;
    let mut clusters = [east, west];
    for (site, cluster) in clusters.iter_mut().enumerate().rev() {
        cluster.process().terminate().expect("it ran");
        cluster.process().wait().await;
        reconfigure(cluster, &format!("address: 10.78.{site}.1"), &format!("address: 10.78.{site}.2"));
    }
    name(2);
    clusters.iter_mut().for_each(|cluster| cluster.start(None));
    clusters
}

async fn find_each_other([east, west]: &[Cluster; 2]) {
    tokio::join!(wait_for_path(east, "us-west", "direct"), wait_for_path(west, "us-east", "direct"));
    wait_until("the new addresses to be recorded", async || {
        listed(east, "us-west").await["gateways"][0]["east_west"] == "10.78.1.2:15443"
            && listed(west, "us-east").await["gateways"][0]["east_west"] == "10.78.0.2:15443"
    })
    .await;
    assert!(mint(west).await.is_some());
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn clusters_advertising_dns_names_reconnect_after_both_change_address() {
    let wan = network(2);
    find_each_other(&readdressed_clusters(&wan, ["advertise: east.test", "advertise: west.test"]).await).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn set_address_reconnects_clusters_after_both_change_ip_address() {
    let wan = network(2);
    let clusters = readdressed_clusters(&wan, ["", ""]).await;
    let west = &clusters[1];
    wait_for_problem(
        west,
        &["Tried: 10.78.0.1:15443 (Connection refused", "isthmus cluster set-address us-east ADDRESS"],
    )
    .await;
    west.assert_cli_fails(["cluster", "set-address", "us-east", "127.0.0.1"], "cannot be dialed by other clusters")
        .await;
    west.assert_cli_fails(["cluster", "set-address", "nowhere", "10.78.0.2"], "shows the members").await;
    assert_eq!(west.ask(["cluster", "set-address", "us-east", "10.78.0.2"]).await["gateway"], "gw-1");
    find_each_other(&clusters).await;
}
