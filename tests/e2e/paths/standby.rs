//! A standby gets calls by a decision, and never because the active site is slow or its report is old.

use std::net::SocketAddr;
use std::time::Duration;

use isthmus_tests::harness::{wait_for, wait_until};
use isthmus_tests::wan::{Conditions, RoutedWan};

use super::hubs::{guest, wait_until_up, with_priority, write_through};
use super::{FROM_ROUTER, found, join, network, wait_for_path};
use crate::federation::{Cluster, port};
use crate::reports::CallCount;
use crate::workload::{Client, Mesh, Offer, Workload, answers_from, call};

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

/// Loses the active site, which relays to a standby behind NAT, and compares the calls with the forecast.
async fn lose_the_active_site_and_its_relay(has_second_relay: bool) {
    let wan = network(4);
    let mut east = found(&wan, "").await;
    let mut _west = None;
    if has_second_relay {
        _west = Some(join(Cluster::at_site("us-west", &wan, 3, ""), &east).await);
    }
    (1..3).for_each(|site| wan.put_behind_nat(site));
    let (shop, plant) = tokio::join!(guest("shop", &wan, 1, &east), guest("plant", &wan, 2, &east));
    let _instances = tokio::join!(
        with_priority(&east, 1),
        with_priority(&plant, 2),
        Workload::run(&plant, "oven", 21, Mesh::None, Offer::Exported)
    );
    let proxy = shop.at(port::EGRESS);
    shop.sees("press", "plant", 1).await;
    tokio::join!(answers_from(proxy, "press", "us-east"), answers_from(proxy, "oven", "plant"));

    // Both the caller and the relay know it, also of a service that the relay does not serve.
    let risks = "not the loss of us-east: shop/oven is reached only through its relays; \
                 shop/press is ready elsewhere only behind its relays";
    for cluster in [&shop, &east] {
        wait_until(risks, async || {
            let status = cluster.cli_output("status").await;
            if has_second_relay { !status.contains("its relays") } else { status.contains(risks) }
        })
        .await;
    }
    let forecast = shop.forecast("us-east", "press").await;
    if !has_second_relay {
        wait_for_path(&shop, "plant", "through us-east").await;
        assert!(shop.forecast("us-east", "oven").await.is_failure());
        let strict = "cluster test-failover us-east --strict";
        wait_for(strict, async || east.cli_output(strict).await.find("shop reaches plant only through us-east")).await;
    }

    east.crash().await;
    if has_second_relay {
        answers_from(proxy, "press", "plant").await;
    }
    forecast.assert_came_true(&CallCount::of(proxy, "press").await);
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn loss_of_the_only_relay_to_the_standby_is_forecast() {
    Box::pin(lose_the_active_site_and_its_relay(false)).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables"]
async fn standby_behind_a_second_relay_is_forecast_to_take_over() {
    Box::pin(lose_the_active_site_and_its_relay(true)).await;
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
