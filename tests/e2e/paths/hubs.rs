//! Guests that do not call each other learn of each other's health only through their hubs.

use std::net::SocketAddr;

use isthmus_tests::harness::{http, wait_until};
use isthmus_tests::wan::{Conditions, RoutedWan};

use super::{found, join, listed, network, wait_for_path};
use crate::federation::{Cluster, host, port};
use crate::workload::{HTTP, Mesh, Offer, Workload, answers_from, call};

pub(super) async fn guest(name: &'static str, wan: &RoutedWan, site: u8, via: &Cluster) -> Cluster {
    let mut guest = Cluster::at_site(name, wan, site, "");
    via.admit(&mut guest, &["--cluster", name, "--role", "guest"]).await;
    guest
}

/// Waits until `cluster` sees `other` as up: by a direct health stream if `is_watched`, and otherwise through a hub.
/// Only a direct stream reports a round trip.
pub(super) async fn wait_until_up(cluster: &Cluster, other: &Cluster, is_watched: bool) {
    wait_until(&format!("{} to know {}, watched: {is_watched}", cluster.name, other.name), async || {
        let gateway = &listed(cluster, other.name).await["gateways"][0];
        gateway["reach"] == "up" && gateway["round_trip_us"].is_u64() == is_watched
    })
    .await;
}

pub(super) async fn with_priority(cluster: &Cluster, priority: u8) -> Workload {
    let workload = Workload::run(cluster, "press", 20, Mesh::None, Offer::Private).await;
    let rest = format!("instances: [{}], priority: {priority}", cluster.host(20));
    cluster.write("press.yaml", &format!("{{service: shop/press, ports: {{http: {HTTP}}}, {rest}}}"));
    workload
}

/// Sends one write, and returns the cluster that has answered.
pub(super) async fn write_through(proxy: SocketAddr) -> String {
    let authority = format!("{}:{HTTP}", host("press"));
    let response =
        http::request(proxy, "POST", &format!("http://{authority}/"), &authority, "1").await.expect("a response");
    assert_eq!(response.status, 200, "{}", response.body);
    crate::federation::text(&response.json().expect("JSON")["cluster"])
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn idle_guests_connect_only_to_hubs_but_still_route_by_health_and_priority() {
    let wan = network(5);
    let mut east = found(&wan, "").await;
    let _west = join(Cluster::at_site("us-west", &wan, 1, ""), &east).await;
    (2..5).for_each(|site| wan.put_behind_nat(site));
    let (shop, plant, depot) =
        tokio::join!(guest("shop", &wan, 2, &east), guest("plant", &wan, 3, &east), guest("depot", &wan, 4, &east));
    let (mut active, _standby) = tokio::join!(with_priority(&plant, 1), with_priority(&depot, 2));
    tokio::join!(
        shop.sees("press", "plant", 1),
        shop.sees("press", "depot", 1),
        wait_until_up(&shop, &plant, false),
        wait_until_up(&shop, &depot, false)
    );
    wait_until("two connections to each hub", async || wan.connections_of(2) == 4).await;

    // Health updates still propagate without the first hub and without a quorum.
    east.crash().await;
    active.app.kill9().await.expect("it ran");
    tokio::join!(shop.sees("press", "plant", 0), wait_for_path(&shop, "depot", "through us-west"));
    assert_eq!(write_through(shop.at(port::EGRESS)).await, "depot");
    tokio::join!(wait_until_up(&shop, &depot, true), wait_until_up(&shop, &plant, true));
    active.revive_app(&plant).await;
    answers_from(shop.at(port::EGRESS), "press", "plant").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn first_call_is_relayed_around_a_new_firewall_and_failover_needs_no_hub() {
    let wan = network(4);
    let mut east = found(&wan, "").await;
    let (shop, plant, depot) =
        tokio::join!(guest("shop", &wan, 1, &east), guest("plant", &wan, 2, &east), guest("depot", &wan, 3, &east));
    tokio::join!(wait_until_up(&shop, &plant, false), wait_until_up(&plant, &shop, false));
    plant.gateway.as_ref().expect("it runs").wait_for_output("attached to a gateway").await;
    let mut active = with_priority(&plant, 1).await;
    shop.sees("press", "plant", 1).await;
    let _standby = with_priority(&depot, 2).await;
    shop.sees("press", "depot", 1).await;
    wan.part(&[1], &[2]);
    assert_eq!(write_through(shop.at(port::EGRESS)).await, "plant");
    wait_for_path(&shop, "plant", "through us-east").await;

    east.crash().await;
    // `depot` has never called `plant`.
    wait_until_up(&depot, &plant, true).await;
    active.app.kill9().await.expect("it ran");
    depot.sees("press", "plant", 0).await;
    assert_eq!(write_through(depot.at(port::EGRESS)).await, "depot");
    answers_from(shop.at(port::EGRESS), "press", "depot").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, a full run"]
async fn first_call_between_high_latency_guests_succeeds_with_two_relays() {
    let wan = RoutedWan::enter_with_lines(4, &[2, 3]).expect("network namespaces");
    let east = found(&wan, "").await;
    let _west = join(Cluster::at_site("us-west", &wan, 1, ""), &east).await;
    for site in [2, 3] {
        wan.put_behind_nat(site);
        wan.line(site).set(Conditions::millis(1_200));
    }
    let (shop, plant) = tokio::join!(guest("shop", &wan, 2, &east), guest("plant", &wan, 3, &east));
    let _press = Workload::run(&plant, "press", 20, Mesh::None, Offer::Exported).await;
    tokio::join!(shop.sees("press", "plant", 1), wait_until_up(&shop, &plant, false));
    call(shop.at(port::EGRESS), "press").await.expect("the first call");
    wait_until_up(&shop, &plant, true).await;
}
