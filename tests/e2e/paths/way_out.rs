//! Egress through gateways: a firewall keeps the sidecars at site 2 from connecting to other clusters directly.

use std::net::SocketAddr;

use isthmus_tests::harness::{Spawn, wait_for};
use isthmus_tests::wan::RoutedWan;

use super::{FROM_ROUTER, found, join, network, reconfigure, wait_for_path};
use crate::federation::{Cluster, DOMAIN, port};
use crate::load::Load;
use crate::workload::{Client, Workload, call};

/// Whether a TLS handshake from `site` to `address` arrives at the service `press` of the cluster `plant`.
async fn leads_to_press(wan: &RoutedWan, site: u8, address: SocketAddr, directory: &std::path::Path) -> bool {
    let name = format!("press.shop.svc.plant.{DOMAIN}");
    let args = ["netns", "exec", wan.namespace(site), "openssl", "s_client", "-connect", &address.to_string()];
    let spawn = Spawn::new(&format!("openssl-{site}-{address}"), "ip".as_ref()).args(args).args(["-servername", &name]);
    let mut openssl = spawn.start(directory).expect("it runs");
    openssl.wait().await;
    openssl.stdout().contains("BEGIN CERTIFICATE")
}

async fn assert_egress_through_gateways(settings: &str) {
    let wan = network(5);
    wan.part(&[2], &[1]);
    let mut first = found(&wan, settings).await;
    let second = Cluster::at_site("us-east", &wan, 3, &format!("gateway: gw-2\n{settings}"));
    let (second, plant) = tokio::join!(join(second, &first), join(Cluster::at_site("plant", &wan, 1, ""), &first));
    let pods = Cluster::at_site("us-east", &wan, 2, "");
    let gateways = [&first, &second];
    let (_press, client) = tokio::join!(
        Workload::exported(&plant, "press", 20),
        Client::run_at_site(&pods, &gateways, "client", FROM_ROUTER)
    );
    for gateway in gateways {
        gateway.sees("press", "plant", 1).await;
    }
    wait_for_path(&first, "plant", "direct").await;
    let story = wait_for("an answer", async || call(client.outbound(), "press").await.ok()).await;
    assert_eq!(story["caller"], format!("spiffe://us-east.{DOMAIN}/ns/shop/sa/client"), "TLS has passed unopened");

    // Each gateway forwards outbound TLS only for its cluster's sidecars, and never on the east-west port.
    for gateway in gateways {
        let leads = async |site, port| leads_to_press(&wan, site, gateway.at(port), pods.directory()).await;
        let found = tokio::join!(leads(2, port::CONTROL), leads(4, port::CONTROL), leads(2, port::EAST_WEST));
        assert_eq!(found, (true, false, false));
    }

    let load = Load::start(client.outbound(), "press", 100);
    load.wait_for_requests(50).await;
    first.crash().await;
    load.wait_for_requests(100).await;
    assert_eq!(load.stop().await.failed, Vec::<String>::new());
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, openssl"]
async fn firewalled_sidecars_fall_back_to_egress_through_their_gateways() {
    assert_egress_through_gateways("").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, openssl"]
async fn sidecars_egress_through_their_gateways_if_configured() {
    assert_egress_through_gateways("east_west: {sidecars: gateway}").await;
}

#[tokio::test]
#[ignore = "needs root, ip, iptables, openssl"]
async fn gateway_without_advertised_address_forwards_for_sidecars_on_other_hosts() {
    let wan = network(3);
    let east = found(&wan, "").await;
    let shop = Cluster::at_site("shop", &wan, 1, "advertise: []\neast_west: {sidecars: gateway}");
    reconfigure(&shop, "listen: {", "listen: {east_west: 0.0.0.0, control: 0.0.0.0, ");
    let shop = join(shop, &east).await;
    let pods = Cluster::at_site("shop", &wan, 2, "");
    let (_press, client) = tokio::join!(Workload::exported(&east, "press", 20), async {
        Client::run_at_site(&pods, &[&shop], "client", FROM_ROUTER).await
    });
    wait_for("an answer", async || call(client.outbound(), "press").await.ok()).await;
}
