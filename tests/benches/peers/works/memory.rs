//! A sidecar's memory use: idle, and with many idle client connections.

use std::io;
use std::time::Duration;

use isthmus_tests::bench::{Quantity, Report};
use tokio::time::sleep;

use crate::backends;
use crate::installed::Programs;
use crate::isthmus::{Cluster, OURS, OUTBOUND, Service, host};
use crate::load::crowd;
use crate::peer::Peer;
use crate::proxies;
use crate::stage::{HTTP, Stage, hosts, open_to_http};

const IDLE_MAX: Quantity = Quantity::Bytes(20_000_000);
const CONNECTED_MAX: Quantity = Quantity::Bytes(30_000_000);
/// Clients that stay connected.
const CLIENTS: usize = 1_000;
/// The time without requests after which a proxy counts as idle.
const IDLE_FOR: Duration = Duration::from_secs(3);
const SERVICE: &str = "plain";

pub(crate) async fn measure(programs: &Programs, report: &mut Report) -> io::Result<()> {
    let stage = Stage::new()?;
    let _backend = backends::nginx(&stage, programs).await?;
    let address = stage.ip(hosts::PLAIN);
    let service = Service { name: SERVICE, ports: &[("http", HTTP)], address, sidecar_port: None };
    let cluster = Cluster::start(&stage, hosts::GATEWAY, &[service.file()]).await?;
    let client = cluster.sidecar(&stage, "client", hosts::CLIENT).await?;
    let mut peers = vec![Peer::new(OURS, stage.at(hosts::CLIENT, OUTBOUND), vec![client])];
    peers.extend(proxies::envoy_hop(&stage, programs).await?);
    open_to_http(&peers, SERVICE).await?;
    let request = crowd::request(&format!("{}:{HTTP}", host(SERVICE)));
    for peer in &peers {
        sleep(IDLE_FOR).await;
        let idle = Quantity::Bytes(peer.resident()?);
        let connected = crowd::connect(peer, &request, CLIENTS).await.map_err(|error| peer.blamed(&error))?;
        sleep(IDLE_FOR).await;
        let many = Quantity::Bytes(peer.resident()?);
        drop(connected);
        let label = |what: &str| format!("memory: {}, {what}", peer.name);
        let alone = label("idle");
        let busy = label(&format!("{CLIENTS} idle clients"));
        if peer.name == OURS {
            report.below(alone.to_string(), idle, IDLE_MAX);
            report.below(busy.to_string(), many, CONNECTED_MAX);
        } else {
            report.figure(alone, idle);
            report.figure(busy, many);
        }
    }
    Ok(())
}
