//! Clusters that cannot be dialed: dial-back, and relays.

use std::fs;
use std::time::Duration;

use isthmus_tests::harness::{HANG_GUARD, http, wait_until};
use isthmus_tests::wan::RoutedWan;
use tokio::io::AsyncReadExt;
use tokio::time::{sleep, timeout};

use super::{FROM_ROUTER, Site, found, join, listed, network, reconfigure, wait_for_path, wait_for_problem};
use crate::federation::{Cluster, host, metric, port};
use crate::load::Load;
use crate::workload::{Client, TCP, Workload, answers_from};

const DIAL_BACK: &str = "direct (dial-back)";

async fn relayed_connections(relay: &Cluster) -> Option<f64> {
    metric(relay.at(port::METRICS), "isthmus_connections", "direction=\"relay\"").await
}

async fn join_behind_nat(name: &'static str, wan: &RoutedWan, site: u8, via: &Cluster) -> Cluster {
    wan.put_behind_nat(site);
    join(Cluster::at_site(name, wan, site, ""), via).await
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn a_cluster_behind_nat_joins_as_a_guest_and_calls_work_both_ways() {
    let wan = network(2);
    let east = found(&wan, "").await;
    let shop = join_behind_nat("shop", &wan, 1, &east).await;
    let (east, mut shop) = tokio::join!(Site::run(east, ["reviews", "ratings"]), Site::run(shop, ["till", "stock"]));
    tokio::join!(east.assert_can_call(&shop), shop.assert_can_call(&east));
    wait_for_path(&east.cluster, "shop", DIAL_BACK).await;
    wait_for_path(&shop.cluster, "us-east", "direct").await;
    assert_eq!(listed(&east.cluster, "shop").await["role"], "guest");
    for site in [&east, &shop] {
        assert_eq!(site.cluster.status().await["problems"], 0, "{:?}", site.cluster.admin("/v1/problems").await);
    }

    // The guest's gateway reconnects after a restart.
    shop.cluster.crash().await;
    shop.cluster.start(None);
    wait_for_path(&shop.cluster, "us-east", "direct").await;
    east.assert_can_call(&shop).await;

    // Once the guest is reachable, it is dialed directly and gets the role from its join token.
    wan.heal();
    wait_for_path(&east.cluster, "shop", "direct").await;
    wait_until("a second keeper", async || listed(&east.cluster, "shop").await["role"] == "keeper").await;
    east.assert_can_call(&shop).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn two_clusters_call_each_other_through_a_third_until_one_is_fenced() {
    let wan = network(3);
    let east = found(&wan, "").await;
    let (shop, plant) = tokio::join!(join_behind_nat("shop", &wan, 1, &east), join_behind_nat("plant", &wan, 2, &east));
    let (shop, plant) = tokio::join!(Site::run(shop, ["till", "stock"]), Site::run(plant, ["press", "oven"]));
    tokio::join!(shop.assert_can_call(&plant), plant.assert_can_call(&shop));
    wait_for_path(&shop.cluster, "plant", "through us-east").await;
    assert_eq!(
        metric(east.at(port::METRICS), "isthmus_requests_total", "").await,
        Some(0.0),
        "the relay saw no request"
    );
    let explained = shop.cluster.ask(["explain", "shop/client", "shop/press"]).await.to_string();
    assert!(explained.contains("path: through us-east"), "{explained}");
    let overview = shop.cluster.admin("/v1/overview").await.expect("a page").to_string();
    assert!(overview.contains("\"path\":\"through us-east\""), "{overview}");

    // Freeze the fenced gateway, so that it cannot be the one that closes the tunnel.
    let tunnel = http::connect_via_proxy(shop.client.outbound(), &format!("{}:{TCP}", host("press"))).await;
    plant.cluster.gateway.as_ref().expect("it runs").pause().expect("paused");
    east.ask(["cluster", "fence", "plant", "--reason", "stolen"]).await;
    let ended = timeout(HANG_GUARD, tunnel.expect("open").read_to_end(&mut Vec::new())).await;
    assert!(ended.is_ok(), "the tunnel is cut");
    plant.cluster.gateway.as_ref().expect("it runs").resume().expect("resumed");
    drop(plant.client);
    wait_until("the relaying to end", async || relayed_connections(&east).await.is_some_and(|open| open <= 1.0)).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn a_firewall_between_two_members_is_bypassed_only_if_relay_and_target_agree() {
    let wan = network(3);
    wan.part(&[1], &[2]);
    let mut east = found(&wan, "east_west: {relay: false}").await;
    let at_site = |name, site| Cluster::at_site(name, &wan, site, "");
    let (west, mut eu) = tokio::join!(join(at_site("us-west", 1), &east), join(at_site("eu", 2), &east));
    wait_for_problem(
        &west,
        &[&format!("Tried: {} (", eu.at(port::EAST_WEST)), "us-east reaches the gateway", "east_west.relay"],
    )
    .await;

    // Make `eu` look like a member that joined with a version without relays.
    eu.crash().await;
    let file = fs::read_to_string(eu.path("data/node.json")).expect("readable");
    assert!(file.contains("\"indirect_paths\""), "{file}");
    fs::write(eu.path("data/node.json"), file.replace("\"indirect_paths\"", "\"unknown\"")).expect("written");
    east.crash().await;
    reconfigure(&east, "relay: false", "relay: true");
    east.start(None);
    eu.start(None);
    wait_for_path(&eu, "us-west", "through us-east").await;
    sleep(Duration::from_secs(3)).await;
    assert_eq!(listed(&west, "eu").await["reach"], "down", "an upgrade opens no way past the firewall");

    eu.crash().await;
    reconfigure(&eu, "listen:", "east_west: {relayed: true}\nlisten:");
    eu.start(None);
    wait_for_path(&west, "eu", "through us-east").await;
    wan.heal();
    tokio::join!(wait_for_path(&west, "eu", "direct"), wait_for_path(&eu, "us-west", "direct"));
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn joiner_syncs_the_registry_through_an_unadvertised_peer_address() {
    let wan = network(2);
    wan.put_behind_nat(1);
    let mut east = Cluster::at_site("us-east", &wan, 0, "found: true");
    let closed = east.at(port::EAST_WEST + 1);
    reconfigure(&east, "found: true", &format!("found: true\nadvertise: [\"{closed}\"]"));
    east.start(None);
    east.ready().await;
    let mut shop = Cluster::at_site("shop", &wan, 1, &format!("join: {{peers: [\"{}\"]}}", east.at(port::EAST_WEST)));
    shop.start(Some(&east.join_token("shop").await));
    wait_until("the registry to arrive", async || listed(&shop, "us-east").await.is_object()).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn unreachable_gateway_reports_the_cause_and_the_remedy() {
    let wan = network(2);
    wan.put_behind_nat(1);
    let east = found(&wan, "").await;
    let mut shop = Cluster::at_site("shop", &wan, 1, "east_west: {relayed: false}");
    shop.start(Some(&east.join_token("shop").await));
    let address = shop.at(port::EAST_WEST);
    wait_for_problem(&shop, &[&format!("has not reached it at {address}"), "set `east_west.relayed: true`"]).await;
    wait_for_problem(&east, &[&format!("Tried: {address} (")]).await;

    // The token is not needed again.
    shop.crash().await;
    reconfigure(&shop, "relayed: false", "relayed: true");
    shop.start(None);
    wait_for_path(&east, "shop", DIAL_BACK).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn no_request_fails_when_one_of_two_relays_stops_or_is_killed() {
    let wan = network(4);
    let mut east = found(&wan, "").await;
    let mut west = join(Cluster::at_site("us-west", &wan, 3, ""), &east).await;
    let (shop, plant) = tokio::join!(join_behind_nat("shop", &wan, 1, &east), join_behind_nat("plant", &wan, 2, &east));
    let _press = Workload::exported(&plant, "press", 20).await;
    let (client, at_relay) = tokio::join!(
        Client::run_with(&shop, "client", 30, FROM_ROUTER),
        Client::run_with(&west, "client", 30, FROM_ROUTER)
    );
    let has_both = async || {
        let endpoints = shop.admin("/v1/endpoints/shop/press?port=9080").await.unwrap_or_default().to_string();
        [0, 3].iter().all(|site| endpoints.contains(&format!("10.78.{site}.1:{}", port::EAST_WEST)))
    };
    wait_until("two relays", has_both).await;
    for client in [&client, &at_relay] {
        answers_from(client.outbound(), "press", "plant").await;
    }
    let loads =
        [(client.outbound(), 200), (at_relay.outbound(), 50)].map(|(proxy, rate)| Load::start(proxy, "press", rate));
    for is_killed in [false, true] {
        for relay in [&mut east, &mut west] {
            loads[0].wait_for_requests(100).await;
            match is_killed {
                true => relay.crash().await,
                false => {
                    relay.process().terminate().expect("it ran");
                    // The relay drains in time, because its sessions migrate to the other relay.
                    relay.wait_until_drained().await;
                }
            }
            loads[0].wait_for_requests(100).await;
            relay.start(None);
            wait_until("two relays again", has_both).await;
        }
    }
    for load in loads {
        assert_eq!(load.stop().await.failed, Vec::<String>::new());
    }
}
