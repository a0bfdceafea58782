//! The traffic of a site that the federation keeps refusing, as its router counts it.

use std::fs;
use std::net::SocketAddr;
use std::time::Duration;

use isthmus_tests::wan::RoutedWan;
use tokio::time::{interval, sleep};

use crate::federation::{Cluster, host, port};
use crate::recovery::wait_for_problem_text;
use crate::takeover::{take_over, wait_for_keepers};
use crate::workload::{Client, HTTP, Mesh, Offer, Workload, answers_from, call};

const SHOP_SITE: u8 = 1;
const MINUTE: Duration = Duration::from_secs(60);
const MEASURED_MINUTES: u32 = 2;
const MINUTES_PER_MONTH: u32 = 30 * 24 * 60;
const BYTES_PER_MONTH_MAX: u64 = 1_000_000_000;

const INIT: &str = "init --config gateway.yaml --root-cert root/root.crt --root-key root/root.key";

async fn run(cluster: &Cluster, command: &str) {
    let mut process = cluster.spawn("command", command.split(' '));
    assert!(process.wait().await.success(), "{}", process.stderr());
}

/// Returns a founder and its guest, with Raft's default timing.
async fn hub_and_shop(wan: &RoutedWan) -> [Cluster; 2] {
    let mut hub = Cluster::at_site("hub", wan, 0, "raft: {}\nfound: true");
    let mut shop = Cluster::at_site("shop", wan, SHOP_SITE, "raft: {}");
    run(&hub, "ca create --federation acme.mesh --out root").await;
    run(&hub, INIT).await;
    hub.start(None);
    hub.ready().await;
    hub.admit(&mut shop, &["--cluster", "shop", "--role", "guest"]).await;

    shop.write("till.yaml", &format!("{{service: shop/till, ports: {{tcp: 7000}}, instances: [{}]}}", shop.host(9)));
    hub.vip("till").await;
    [hub, shop]
}

async fn assert_cheap_after_a_minute(wan: &RoutedWan) {
    sleep(MINUTE).await;
    let before = wan.bytes_of(SHOP_SITE).expect("counted");
    sleep(MEASURED_MINUTES * MINUTE).await;
    let bytes = wan.bytes_of(SHOP_SITE).expect("counted") - before;

    let per_month = bytes * u64::from(MINUTES_PER_MONTH / MEASURED_MINUTES);
    println!("{} MB a month", per_month / 1_000_000);
    assert!((1..BYTES_PER_MONTH_MAX).contains(&per_month), "{per_month} bytes a month");
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, curl, four minutes: `just nightly` runs it"]
async fn fenced_site_that_keeps_calling_stays_below_a_gigabyte_and_returns_after_undo() {
    let wan = RoutedWan::enter(3).expect("a network");
    let [hub, mut shop] = hub_and_shop(&wan).await;
    // The fence takes away the relay to this cluster, so that dials to it time out.
    let mut depot = Cluster::at_site("depot", &wan, 2, "raft: {}");
    wan.put_behind_nat(2);
    hub.admit(&mut depot, &["--cluster", "depot", "--role", "guest"]).await;
    let _stock = Workload::run(&depot, "stock", 10, Mesh::None, Offer::Exported).await;
    let _reviews = Workload::run(&hub, "reviews", 10, Mesh::None, Offer::Exported).await;
    let client = Client::run_with(&shop, "client", 11, "outbound_sources: [10.79.0.0/16]\n").await;
    answers_from(client.outbound(), "reviews", "hub").await;
    answers_from(client.outbound(), "stock", "depot").await;

    shop.crash().await;
    hub.ask(["cluster", "fence", "shop", "--reason", "lost"]).await;
    shop.start(None);
    wait_for_problem_text(&shop, "is fenced").await;

    // The calls begin inside the site, so that the router does not count them.
    let keep_calling = async |proxy: SocketAddr, service| {
        let mut seconds = interval(Duration::from_secs(1));
        loop {
            seconds.tick().await;
            let mut curl = tokio::process::Command::new("ip");
            curl.args(["netns", "exec", wan.namespace(SHOP_SITE), "curl", "--noproxy", "", "--proxy"]);
            curl.arg(proxy.to_string()).arg(format!("http://{}:{HTTP}/", host(service)));
            let output = curl.output().await.expect("curl runs");
            assert!(String::from_utf8_lossy(&output.stdout).contains("cannot be reached"), "{output:?}");
        }
    };
    tokio::select! {
        () = assert_cheap_after_a_minute(&wan) => {}
        () = keep_calling(client.outbound(), "reviews") => {}
        () = keep_calling(client.outbound(), "stock") => {}
        () = keep_calling(shop.at(port::EGRESS), "reviews") => {}
    }
    for service in ["reviews", "stock"] {
        let error = call(client.outbound(), service).await.expect_err("fenced");
        assert!(error.contains("keeps refusing"), "{error}");
    }

    hub.ask(["cluster", "fence", "shop", "--undo"]).await;
    answers_from(client.outbound(), "reviews", "hub").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, four minutes: `just nightly` runs it"]
async fn site_whose_hub_has_founded_again_stays_below_a_gigabyte_and_both_report_it() {
    let wan = RoutedWan::enter(2).expect("a network");
    let [mut hub, shop] = hub_and_shop(&wan).await;
    hub.crash().await;
    fs::remove_dir_all(hub.path("data")).expect("removed");
    run(&hub, INIT).await;
    hub.start(None);

    assert_cheap_after_a_minute(&wan).await;
    for cluster in [&hub, &shop] {
        wait_for_problem_text(cluster, "hub/gw-1 has founded the federation again").await;
    }
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, four minutes: `just nightly` runs it"]
async fn site_that_missed_a_recovery_stays_below_a_gigabyte_and_returns_after_discard() {
    let wan = RoutedWan::enter(2).expect("a network");
    let [mut hub, mut shop] = hub_and_shop(&wan).await;
    hub.crash().await;
    run(&hub, "registry recover --config gateway.yaml --force").await;
    hub.start(None);

    assert_cheap_after_a_minute(&wan).await;
    wait_for_problem_text(&shop, "registry discard").await;

    shop.crash().await;
    shop.discard_registry().await;
    shop.start(None);
    let _reviews = Workload::run(&hub, "reviews", 10, Mesh::None, Offer::Exported).await;
    shop.sees("reviews", "hub", 1).await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, four minutes: `just nightly` runs it"]
async fn site_whose_takeover_is_not_followed_stays_below_a_gigabyte() {
    let wan = RoutedWan::enter(2).expect("a network");
    let [hub, shop] = hub_and_shop(&wan).await;
    hub.ask(["cluster", "set-role", "shop", "keeper"]).await;
    wait_for_keepers(&shop, 2).await;
    wan.part(&[0], &[SHOP_SITE]);
    take_over(&shop).await;
    hub.ask(["cluster", "set-role", "shop", "guest"]).await;
    wan.heal();

    assert_cheap_after_a_minute(&wan).await;
    wait_for_problem_text(&hub, "does not follow the takeover by shop").await;
}
