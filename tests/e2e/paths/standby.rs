//! A standby gets calls by a decision, and never because the active site is slow or its report is old.

use std::net::SocketAddr;
use std::time::Duration;

use isthmus_tests::harness::wait_until;
use isthmus_tests::wan::{Conditions, RoutedWan};

use super::hubs::{guest, wait_until_up, with_priority, write_through};
use super::{FROM_ROUTER, found, network};
use crate::federation::{Cluster, port};
use crate::workload::{Client, call};

/// Sends a write through each proxy at once, and returns the clusters that have answered.
async fn write_twice([one, other]: [SocketAddr; 2]) -> [String; 2] {
    tokio::join!(write_through(one), write_through(other)).into()
}

async fn events(cluster: &Cluster) -> String {
    cluster.admin("/v1/events").await.unwrap_or_default().to_string()
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, TUN"]
async fn standby_of_a_distant_site_behind_nat_opens_only_after_a_lasting_loss() {
    let wan = RoutedWan::enter_with_lines(3, &[2]).expect("network namespaces");
    let east = found(&wan, "").await;
    wan.put_behind_nat(2);
    let (shop, plant) = tokio::join!(guest("shop", &wan, 1, &east), guest("plant", &wan, 2, &east));
    let (_active, _standby, client) = tokio::join!(
        with_priority(&plant, 1),
        with_priority(&east, 2),
        Client::run_with(&shop, "client", 30, FROM_ROUTER)
    );
    tokio::join!(shop.sees("press", "plant", 1), shop.sees("press", "us-east", 1), wait_until_up(&shop, &plant, false));
    let proxies = [client.outbound(), shop.at(port::EGRESS)];
    let distant = Conditions::millis(400);
    let cut = Conditions { loss: 1.0, ..distant };

    wan.line(2).set(distant);
    assert_eq!(write_twice(proxies).await, ["plant"; 2], "the first calls");

    wan.line(2).set(cut);
    let mend = async {
        tokio::time::sleep(Duration::from_millis(400)).await;
        wan.line(2).set(distant);
    };
    assert_eq!(tokio::join!(write_twice(proxies), mend).0, ["plant"; 2], "a short loss");

    // A write that is sent into the loss cannot be repeated, so a read goes first.
    wan.line(2).set(cut);
    let answer = call(client.outbound(), "press").await.expect("the call waits");
    assert_eq!(answer["cluster"], "us-east");
    assert_eq!(write_through(client.outbound()).await, "us-east");
    wait_until("the event", async || events(&shop).await.contains("no path reached the instances in plant")).await;
}

/// Lets the active site recover while the only hub is silent, and checks that the first write reaches it.
async fn recover_behind_a_silent_hub(has_standby: bool) {
    let wan = network(3);
    let east = found(&wan, "").await;
    let (shop, plant) = tokio::join!(guest("shop", &wan, 1, &east), guest("plant", &wan, 2, &east));
    let (mut active, client) =
        tokio::join!(with_priority(&plant, 1), Client::run_with(&shop, "client", 30, FROM_ROUTER));
    let mut standby = None;
    if has_standby {
        standby = Some(with_priority(&shop, 2).await);
        shop.sees("press", "shop", 1).await;
    }
    shop.sees("press", "plant", 1).await;
    active.app.kill9().await.expect("it ran");
    tokio::join!(shop.sees("press", "plant", 0), wait_until_up(&shop, &plant, false));

    wan.part(&[0], &[1, 2]);
    active.revive_app(&plant).await;
    plant.sees("press", "plant", 1).await;
    let proxy = if standby.is_some() { client.outbound() } else { shop.at(port::EGRESS) };
    assert_eq!(write_through(proxy).await, "plant");
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn site_with_an_old_summary_is_asked_before_its_standby_opens() {
    recover_behind_a_silent_hub(true).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn site_with_an_old_summary_is_asked_before_its_calls_fail() {
    recover_behind_a_silent_hub(false).await;
}
