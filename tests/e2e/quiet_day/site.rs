//! A cluster with two gateways, of which one always runs.

use std::net::{Ipv4Addr, SocketAddr};
use std::time::Duration;

use isthmus_tests::harness::{Process, wait_for_ok};
use isthmus_tests::wan::RoutedWan;
use serde_json::Value;
use tokio::sync::{Mutex, RwLock, RwLockReadGuard, watch};
use tokio::time::sleep;

use super::callers::Proxy;
use super::plan::CLUSTERS;
use crate::federation::{Cluster, port, text};
use crate::workload::{configure, start_sidecar};

/// Raft has its default timing, and sidecars renew their certificates all day long.
pub(super) const GATEWAY_CONFIG: &str = "raft: {}\nworkload_certificate_ttl: 2m\n";
/// How long before its stop a gateway gets no new connections from callers without a sidecar.
const DEREGISTRATION_DELAY: Duration = Duration::from_secs(1);

pub(super) struct Site {
    pub(super) number: u8,
    /// Each is locked for writing while it restarts.
    gateways: [RwLock<Cluster>; 2],
    restarting: Mutex<()>,
    controls: [SocketAddr; 2],
    /// The gateways that take new connections, as a load balancer would list them.
    pub(super) egress: watch::Sender<Vec<Proxy>>,
}

impl Site {
    /// Adds a second gateway to `first`, which runs.
    pub(super) async fn complete(first: Cluster, wan: &RoutedWan, number: u8) -> Self {
        let mut second = Cluster::replica_at_site(&first, wan, number, GATEWAY_CONFIG);
        second.start(Some(&create_token(&first, "--cluster", first.name).await));
        second.ready().await;
        let gateways = [first, second];
        Self {
            number,
            restarting: Mutex::default(),
            controls: gateways.each_ref().map(|gateway| gateway.at(port::CONTROL)),
            egress: watch::Sender::new(gateways.iter().map(egress_of).collect()),
            gateways: gateways.map(RwLock::new),
        }
    }

    pub(super) fn name(&self) -> &'static str {
        CLUSTERS[usize::from(self.number)]
    }

    /// Returns a running gateway, which does not restart while the guard is held.
    pub(super) fn gateway(&self) -> RwLockReadGuard<'_, Cluster> {
        self.running_gateways().last().expect("one gateway always runs")
    }

    pub(super) fn running_gateways(&self) -> impl Iterator<Item = RwLockReadGuard<'_, Cluster>> {
        self.gateways.iter().filter_map(|gateway| gateway.try_read().ok())
    }

    /// Restarts a gateway with the program under test, as docs/how-to/restart-a-gateway.md says.
    pub(super) async fn restart(&self, index: usize) {
        let _turn = self.restarting.lock().await;
        let mut gateway = self.gateways[index].write().await;
        self.egress.send_modify(|proxies| proxies.retain(|proxy| proxy.address != gateway.at(port::EGRESS)));
        sleep(DEREGISTRATION_DELAY).await;

        gateway.other_binary = None;
        gateway.restart().await;
        self.egress.send_modify(|proxies| proxies.push(egress_of(&gateway)));
    }

    /// Starts a sidecar that knows both gateways, and waits until it is ready. The test may call through it.
    pub(super) async fn start_sidecar(&self, account: &str, ip: Ipv4Addr) -> Process {
        let gateway = self.gateway();
        let token = create_token(&gateway, "--workload", &format!("shop/{account}")).await;
        let name = format!("{account}-{ip}");
        let controls = self.controls.map(|control| control.to_string());
        let config = format!("token: {token}\ngateways: {controls:?}\noutbound_sources: [10.79.0.0/16]\n");
        configure(&gateway, &name, ip, &config);
        start_sidecar(&gateway, &name, ip).await
    }
}

fn egress_of(gateway: &Cluster) -> Proxy {
    Proxy { address: gateway.at(port::EGRESS), announces_close: gateway.other_binary.is_none() }
}

/// Creates a token. It retries, because the registry takes no writes while its leader changes.
pub(super) async fn create_token(gateway: &Cluster, flag: &str, holder: &str) -> String {
    wait_for_ok("a token", async || {
        let output = gateway.cli(["token", "create", flag, holder]).await;
        let created = serde_json::from_slice::<Value>(&output.stdout).ok().filter(|_| output.status.success());
        created.map(|created| text(&created["token"])).ok_or(output)
    })
    .await
}
